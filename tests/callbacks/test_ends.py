"""A closed listener, watch, mirror or team begins nothing more, and its waits end at once."""

import asyncio
import sys
from contextlib import suppress

import pytest

from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedMap
from copycat.coordination import DistributedGroup, DistributedQueue, DistributedTopic
from copycat.errors import ClosedError
from copycat.resource import event_stream
from copycat.testing import simulate
from tests.callbacks.inventory import ASYNCIO, BLOCKING
from tests.callbacks.programs import in_apis


async def put_all(program, handle, keys):
    for key in keys:
        await program.call(handle.put, key, 1)
    await program.on_loop(asyncio.sleep, 0)


def keys_in(step):
    return [change.key for change in step]


# -- listeners ---------------------------------------------------------------------------------------------------------


@in_apis(ASYNCIO)
async def test_async_callback_that_closes_its_listener_runs_once_for_the_keys_of_one_command(program):
    async def hear_once(change):
        listener.close()
        heard.append(change.key)

    seats, heard = await program.create(DistributedMap), []
    await put_all(program, seats, "abc")
    listener = await seats.on_remove(hear_once)
    await seats.clear()
    await program.settle()
    assert heard == ["a"]


@in_apis(ASYNCIO)
async def test_coroutine_of_a_plain_callback_runs_although_that_callback_closed_its_listener(program):
    async def store(message):
        stored.append(message)

    def hear_once(message):
        listener.close()
        return store(message)

    topic, stored = await program.create(DistributedTopic), []
    listener = await topic.on_message(hear_once)
    await topic.publish("only")
    await program.settle()
    assert stored == ["only"]


@in_apis(ASYNCIO)
async def test_exception_in_a_listeners_block_skips_its_waiting_calls(program):
    topic, begun = await program.create(DistributedTopic), []
    callback, release = program.slow(begun.append)
    with suppress(KeyError), await topic.on_message(callback):
        for number in (1, 2):
            await topic.publish(number)
        raise KeyError
    release()
    await program.settle()
    assert begun == [1]


@pytest.mark.parametrize("is_deleted", [False, True])
@in_apis()
async def test_closing_the_handle_skips_the_waiting_calls(program, is_deleted):
    topic, begun = await program.create(DistributedTopic), []
    callback, release = program.slow(begun.append)
    await program.call(topic.on_message, callback)
    for number in (1, 2):
        await program.call(topic.publish, number)
    await program.until(lambda: begun)
    if is_deleted:
        await program.call(program.cc.delete, topic.path)
    await program.call(topic.close)
    release()
    await program.settle()
    assert begun == [1]


# -- mirrors -----------------------------------------------------------------------------------------------------------


@in_apis()
async def test_closing_a_mirror_skips_its_waiting_calls(program):
    seats, begun = await program.create(DistributedMap), []
    callback, release = program.slow(lambda step: begun.extend(keys_in(step)))
    local, _ = await program.keep_open(seats.mirror(on_change=callback))
    await put_all(program, seats, "ab")
    await program.call(local.reached)
    await program.until(lambda: begun)
    local.close()
    release()
    await program.settle()
    assert begun == ["a"]


@in_apis()
async def test_end_of_a_mirrors_block_waits_for_its_calls_which_can_still_read_it(program):
    async def release_during_the_exit():
        await program.until(lambda: getattr(local, "_awaited", local)._listener.is_closed)
        release()

    seats, sizes = await program.create(DistributedMap), []
    callback, release = program.slow(after=lambda _: sizes.append(len(local)))
    local, leave = await program.enter(seats.mirror(on_change=callback))
    await put_all(program, seats, "abc")
    await program.call(local.reached)
    program.in_background(release_during_the_exit())
    await leave()
    assert (sizes, program.logged()) == ([3, 3, 3], [])


@in_apis()
async def test_end_of_a_mirrors_block_skips_the_calls_that_are_too_late_and_warns(program, monkeypatch):
    monkeypatch.setattr(event_stream, "MIRROR_EXIT_SECONDS", 0.01)
    seats, begun = await program.create(DistributedMap), []
    callback, release = program.slow(lambda step: begun.extend(keys_in(step)))
    local, leave = await program.enter(seats.mirror(on_change=callback))
    await put_all(program, seats, "ab")
    await program.call(local.reached)
    await program.until(lambda: begun)
    await leave()
    release()
    await program.settle()
    assert (begun, len(program.logged("its waiting calls are skipped"))) == (["a"], 1)


@in_apis(ASYNCIO)
async def test_cancellation_does_not_wait_for_the_calls_of_a_mirror(program):
    async def follow():
        async with seats.mirror(on_change=program.slow()[0]):
            await put_all(program, seats, "ab")
            await asyncio.Event().wait()

    seats = await program.create(DistributedMap)
    began = program.now()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(follow(), 1)
    assert program.now() - began == pytest.approx(1)


@in_apis()
async def test_view_that_was_closed_before_its_block_cannot_be_entered(program):
    group = await program.create(DistributedGroup)
    for view in (await program.create(DistributedMap)).mirror(), group.join("ann"):
        view.close()
        with pytest.raises(ClosedError):
            await program.enter(view)
    assert await program.call(group.members) == {}


# -- watches -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("closed", ["watch", "handle", "Copycat"])
@in_apis()
async def test_closed_watch_drops_the_rest_of_its_page_and_keeps_its_version(program, closed):
    seats = await program.create(DistributedMap)
    first, _ = await program.keep_open(seats.watch())
    await put_all(program, seats, "abc")
    watch = seats.watch(after=first.version)
    (change,) = await program.next(watch)
    await program.call({"watch": watch, "handle": seats, "Copycat": program.cc}[closed].close)
    if closed == "watch":
        assert await program.next(watch) == "the end"
    else:
        with pytest.raises(ClosedError):
            await program.next(watch)
    assert watch.version == change.version


@pytest.mark.parametrize("iterations", range(4))
@in_apis(ASYNCIO)
async def test_repeated_close_of_a_waiting_watch_is_harmless_and_swallows_no_cancellation(program, iterations):
    watch = (await program.create(DistributedMap)).watch()
    step = asyncio.create_task(program.next(watch))
    await program.settle()
    await watch.close()
    for _ in range(iterations):
        await asyncio.sleep(0)
    await watch.close()
    was_cancelled = step.cancel()
    await asyncio.wait([step])
    assert step.cancelled() if was_cancelled else step.result() == "the end"


@pytest.mark.parametrize("interrupted", ["_take_batch", "add_page", "_decode_change"])
@in_apis(BLOCKING)
async def test_blocking_watch_misses_nothing_after_an_interruption(program, interrupted):
    def interrupt(frame, event, _argument):
        if event == "return" and frame.f_code.co_name == interrupted:
            raise KeyboardInterrupt  # which also removes this function

    seats = await program.create(DistributedMap)
    with seats.watch() as watch:
        await put_all(program, seats, "ab")
        sys.setprofile(interrupt)
        with pytest.raises(KeyboardInterrupt):
            next(watch)
        seats.put("c", 1)
        assert [keys_in(next(watch)) for _ in range(3)] == [["a"], ["b"], ["c"]]


# -- outages -----------------------------------------------------------------------------------------------------------


async def enter(scope):
    async with scope:
        await asyncio.Event().wait()


async def prepare_reached(handle):
    local = await handle.mirror().__aenter__()
    return lambda: local.reached(timeout=None)


async def prepare_step(handle):
    return (await handle.watch().__aenter__()).__anext__


async def prepare_join(queue):
    await queue.put("report")
    joining = asyncio.ensure_future(queue.join())
    await asyncio.sleep(1)
    return lambda: queue._emptied_subscription.tell_gap("a reason to ask again") or joining


WAITS = {
    "listener": (DistributedTopic, lambda topic: topic.on_message(print)),
    "messages": (DistributedTopic, lambda topic: anext(topic.messages())),
    "wait_for": (DistributedAtomicValue, lambda value: value.wait_for(bool)),
    "queue.join": (DistributedQueue, lambda queue: queue.join()),
    "start of a watch": (DistributedMap, lambda seats: anext(seats.watch())),
    "start of a mirror": (DistributedMap, lambda seats: enter(seats.mirror())),
    "start of a team": (DistributedGroup, lambda group: enter(group.join("ann"))),
}
PREPARED_WAITS = {
    "query of queue.join": (DistributedQueue, prepare_join),
    "step of a watch": (DistributedMap, prepare_step),
    "reached of a map": (DistributedMap, prepare_reached),
    "reached of a value": (DistributedAtomicValue, prepare_reached),
}


def test_waits_end_with_their_handle_in_an_outage():
    async def scenario(cluster):
        cc = await cluster.client()
        handles = {name: await cc.create(name, kind) for name, (kind, _) in (WAITS | PREPARED_WAITS).items()}
        prepared = {name: await prepare(handles[name]) for name, (_, prepare) in PREPARED_WAITS.items()}
        cluster.crash(cluster.leader())
        waits = {name: asyncio.ensure_future(wait(handles[name])) for name, (_, wait) in WAITS.items()}
        waits |= {name: asyncio.ensure_future(wait()) for name, wait in prepared.items()}
        await asyncio.sleep(1)
        for handle in handles.values():
            await handle.close()
        await asyncio.sleep(0.1)
        return {name: wait.done() and type(wait.exception()) for name, wait in waits.items()}

    assert simulate(scenario, members=1) == dict.fromkeys(WAITS | PREPARED_WAITS, ClosedError)


@pytest.mark.parametrize("seconds", [0.0, 0.003, 0.005, 0.007, 0.009, 0.011])
def test_team_that_is_closed_at_any_step_of_its_start_leaves_no_member(seconds):
    async def scenario(cluster):
        group = await (await cluster.client()).create("workers", DistributedGroup)
        team = group.join("ann")
        asyncio.get_running_loop().call_later(seconds, team.close)
        with pytest.raises(ClosedError):
            async with team:
                await team.wait_for(lambda _: False, timeout=5)
        return await group.members()

    assert simulate(scenario, members=1) == {}
