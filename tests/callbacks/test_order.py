"""The order in which callbacks finish, and the backlog of a slow callback."""

import asyncio
from contextlib import AsyncExitStack
from functools import partial

import pytest

import copycat
from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import DistributedLeaderElection, DistributedTopic
from copycat.errors import ClosedError
from copycat.raft import ClientState
from copycat.testing import simulate
from copycat.util import listeners
from copycat.util.fences import enclosing_fences
from tests.callbacks.functions import ROWS
from tests.callbacks.inventory import ASYNCIO, BLOCKING
from tests.callbacks.programs import in_apis, run
from tests.callbacks.sources import for_each

OF_SEVERAL_KEYS = (
    "DistributedMap.on_add(callback)",
    "DistributedSet.on_add(callback)",
    "DistributedSet.on_remove(callback)",
)
"""The rows whose events each have another key."""


def is_of_data(row):
    return (
        row.name.startswith("Distributed")
        and row.name.endswith(("(callback)", "(on_change)"))
        and "Election" not in row.name
    )


@for_each(ROWS, lambda row: row.api == ASYNCIO and (is_of_data(row) or row.name == "Subscription.add(callback)"))
def test_calls_overlap_only_if_their_keys_differ(row):
    async def check(program):
        delays = [3, 2, 1]
        finished = []

        async def store(_event):
            seconds = delays.pop(0)
            await asyncio.sleep(seconds)
            finished.append(seconds)

        _, cause = await row.prepare(program, store)
        for number in (1, 2, 3):
            await cause(number)
            await program.settle()
        await asyncio.sleep(20)
        assert finished == ([1, 2, 3] if row.name in OF_SEVERAL_KEYS else [3, 2, 1])
        assert program.logged() == []

    run(row.api, check)


@in_apis(ASYNCIO)
async def test_states_of_the_client_finish_in_order(program):
    states = []

    async def store(state):
        await asyncio.sleep(0 if state.name == "CONNECTED" else 1)
        states.append(state.name)

    program.cc.on_state_change(store)
    program.client.suspend()
    program.client.resume()
    await asyncio.sleep(2)
    assert states == ["SUSPENDED", "CONNECTED"]


@pytest.mark.parametrize("resource", [DistributedMap, DistributedSet])
@in_apis(ASYNCIO)
async def test_plain_on_remove_follows_on_add_of_its_key_only(program, resource):
    handle = await program.create(resource)
    add = handle.add if resource is DistributedSet else lambda key: handle.put(key, 1)
    steps = []
    on_add, release = program.slow(after=lambda _: steps.append("added"))
    await add("other")
    await handle.on_add(on_add)
    await handle.on_add(lambda _: steps.append("seen"))
    await handle.with_timeout(60).on_remove(lambda event: steps.append(f"removed {getattr(event, 'key', event)}"))
    await add("key")
    await handle.remove("key")
    await handle.remove("other")
    assert steps == ["seen", "removed other"]
    release()
    await program.settle()
    assert steps[2:] == ["added", "removed key"]


@in_apis(ASYNCIO)
async def test_callback_may_wait_for_a_mirror_of_its_own_handle(program):
    flags = await program.create(DistributedMap)
    local, _ = await program.keep_open(flags.mirror())
    seen = []

    async def wait_for_removal(_change):
        await local.wait_for(lambda it: "last" in it and "key" not in it)
        seen.append(program.now())

    await flags.on_add(wait_for_removal, key="key", on_gap=lambda: None)
    await flags.put("key", 1)
    await program.lose_session()
    await asyncio.gather(flags.remove("key"), flags.put("last", 1))
    await program.settle()
    assert seen == [program.now()]


@in_apis(ASYNCIO)
async def test_wait_of_ten_seconds_is_logged_once(program):
    topic = await program.create(DistributedTopic)
    await topic.on_message(asyncio.sleep)
    await asyncio.gather(*map(topic.publish, (6, 0)))
    await asyncio.sleep(5)
    await asyncio.gather(*map(topic.publish, (30, 0, 0)))
    await asyncio.sleep(9)
    assert program.logged() == []
    await asyncio.sleep(60)
    assert len(program.logged("has waited 10 s for an earlier callback")) == 1


@pytest.mark.parametrize("ending", ["close", "delete"])
@in_apis()
async def test_close_skips_the_waiting_calls_but_a_deletion_does_not(program, ending):
    topic = await program.create(DistributedTopic)
    begun = []
    callback, release = program.slow(begun.append)
    listener = await program.call(topic.on_message, callback)
    for number in (1, 2):
        await program.call(topic.publish, number)
    await program.until(lambda: begun)
    await program.call(listener.close if ending == "close" else topic.delete)
    release()
    await program.settle()
    assert begun == ([1] if ending == "close" else [1, 2])


@pytest.mark.parametrize("last", [1, 2])
@in_apis(ASYNCIO)
async def test_callback_that_closes_its_listener_is_not_called_again(program, last):
    topic = await program.create(DistributedTopic)
    begun = []
    callback, release = program.slow(begun.append, lambda number: number == last and listener.close())
    listener = await topic.on_message(callback)
    for number in (1, 2, 3):
        await topic.publish(number)
    release()
    await program.settle()
    assert begun == [1, 2][:last]


@in_apis(ASYNCIO)
async def test_end_of_a_listeners_block_skips_no_earlier_event_of_another_key(program):
    async def store(change):
        if change.key == "state":
            await asyncio.sleep(0.5)
            is_done.set()
        else:
            await asyncio.sleep(1)
            stored.append(change.new)

    job, stored, is_done = await program.create(DistributedMap), [], asyncio.Event()
    await job.put("progress", 0)
    await job.put("state", "running")
    with await job.on_update(store):
        for key, value in [("progress", 50), ("progress", 100), ("state", "done")]:
            await job.put(key, value)
        await is_done.wait()
    await job.put("progress", 0)
    await asyncio.sleep(5)
    assert stored == [50, 100]


@pytest.mark.slow
async def test_state_callback_that_closes_its_copycat_hears_of_that_close():
    states = []

    async def close_in_an_outage(state):
        states.append(state.name)
        if state is ClientState.SUSPENDED:
            await cc.close()
            has_closed.set()

    has_closed = asyncio.Event()
    async with copycat.open() as cc:
        cc.on_state_change(close_in_an_outage)
        cc._client._state_listeners.notify(ClientState.SUSPENDED)
        await has_closed.wait()
    assert states == ["SUSPENDED", "CLOSED"]


@in_apis(ASYNCIO)
async def test_async_on_gap_follows_earlier_changes_and_precedes_later_changes_of_any_kind(program):
    flags = await program.create(DistributedMap)
    steps = []

    async def take_time(step):
        await asyncio.sleep(1)
        steps.append(step)

    await flags.put("old", 0)
    await flags.on_add(lambda change: take_time(change.key), on_gap=lambda: take_time("gap"))
    await flags.on_update(lambda _: steps.append("update"))
    await flags.put("first", 1)
    await program.lose_session()
    await flags.put("old", 1)
    await flags.put("last", 1)
    await asyncio.sleep(5)
    assert steps == ["first", "gap", "update", "last"]


@in_apis(BLOCKING)
async def test_change_during_a_blocking_on_gap_follows_it(program):
    flags = await program.create(DistributedMap)
    steps = []
    reload, release = program.slow(lambda: steps.append("reloading"), lambda: steps.append("reloaded"))
    flags.put("key", "old")
    flags.on_update(lambda change: steps.append(change.new), on_gap=reload)
    await program.on_loop(program.client.expire)
    await program.until(lambda: steps)
    flags.put("key", "new")
    release()
    await program.settle()
    assert steps == ["reloading", "reloaded", "new"]


@for_each(ROWS, lambda row: is_of_data(row) and "mirror" not in row.name)
def test_full_backlog_misses_events_until_it_has_room_again(row, monkeypatch):
    monkeypatch.setattr(listeners, "BACKLOG_BYTES_MAX", 4 * listeners.EVENT_BYTES_MIN)

    async def check(program):
        finished = []
        callback, release = program.slow(after=finished.append)
        _, cause = await row.prepare(program, callback)
        for number in range(1, 9):
            await cause(number)
        release()
        await program.settle()
        assert len(finished) == 4
        for number in range(9, 15):
            await cause(number)
            await program.settle()
        assert (len(finished), len(program.logged("does not keep up"))) == (10, 1)

    run(row.api, check)


@in_apis()
async def test_on_gap_stands_in_the_place_of_the_large_messages_that_were_missed(program, monkeypatch):
    monkeypatch.setattr(listeners, "BACKLOG_BYTES_MAX", 30_000)
    topic = await program.create(DistributedTopic)
    indexed = []
    others = []
    index, release = program.slow(after=lambda document: indexed.append(document[0]))
    await program.call(topic.on_message, index, on_gap=lambda: indexed.append("gap"))
    if program.api == ASYNCIO:  # in the blocking API, a slow listener delays all others
        await topic.on_message(others.append)
    for number in range(9):
        await program.call(topic.publish, bytes([number]) * 10_000)
    release()
    await program.settle()
    await program.call(topic.publish, bytes([9]))
    await program.settle()
    assert (indexed, len(others)) == ([0, 1, 2, "gap", 9], 10 if program.api == ASYNCIO else 0)


@pytest.mark.parametrize("resource", [DistributedMap, DistributedCache, DistributedSet, DistributedAtomicValue])
@in_apis()
async def test_mirror_merges_the_changes_beyond_a_full_backlog(program, resource, monkeypatch):
    monkeypatch.setattr(listeners, "BACKLOG_BYTES_MAX", 2 * listeners.EVENT_BYTES_MIN)
    handle = await program.create(resource)
    calls = []
    on_change, release = program.slow(after=calls.append)
    opening = await program.call(handle.mirror, on_change=on_change, on_gap=lambda: calls.append("gap"))
    local, _ = await program.keep_open(opening)

    async def write(key, value):
        if resource is DistributedAtomicValue:
            await program.call(handle.set, value)
        elif value is None:
            await program.call(handle.remove, key)
        else:
            await program.call(*((handle.add, key) if resource is DistributedSet else (handle.put, key, value)))
        await program.call(local.reached)

    for key, value in [("a", 1), ("b", 2), ("c", 3), ("a", None), ("c", None), ("b", None), ("b", 4), ("d", 5)]:
        await write(key, value)
    release()
    await program.settle()
    await write("e", 6)
    await program.settle()
    if resource is DistributedAtomicValue:
        assert calls == [1, 2, 5, 6]
    elif resource is DistributedSet:
        merged = [(each.member, each.is_added) for each in calls[2]]
        assert (len(calls), merged) == (4, [("a", False), ("d", True)])
    else:
        merged = [(each.key, each.old, each.new) for each in calls[2]]
        assert (len(calls), merged) == (4, [("a", 1, None), ("b", 2, 4), ("d", None, 5)])
    assert program.logged() == []


@pytest.mark.parametrize("resource", [DistributedMap, DistributedSet])
@in_apis(ASYNCIO)
async def test_mirror_calls_on_change_although_the_merged_changes_cancel_each_other_out(program, resource, monkeypatch):
    monkeypatch.setattr(listeners, "BACKLOG_BYTES_MAX", listeners.EVENT_BYTES_MIN)
    handle = await program.create(resource)
    add = handle.add if resource is DistributedSet else lambda key: handle.put(key, 1)
    drawn = []

    async def redraw(_changes):
        await asyncio.sleep(2)
        drawn.append(set(local))
        await asyncio.sleep(2)

    local, _ = await program.keep_open(handle.mirror(on_change=redraw))
    await add("lasting")
    await add("brief")
    await asyncio.sleep(3)
    await handle.remove("brief")
    await asyncio.sleep(10)
    assert drawn == [{"lasting", "brief"}, {"lasting"}]


@in_apis()
async def test_refused_callback_leaves_no_registration_behind(program):
    topic = await program.create(DistributedTopic)
    with pytest.raises(TypeError):
        await program.call(topic.on_message, lambda _first, _second: None)
    assert await program.call(topic.publish, 1) == 0


@pytest.mark.parametrize("is_registered_by_leader", [True, False])
@in_apis()
async def test_calls_that_run_at_once_or_wait_have_only_the_fences_of_their_registration(
    program, is_registered_by_leader
):
    topic = await program.create(DistributedTopic)
    election = await program.create(DistributedLeaderElection)
    fence_counts = []

    def record(*_):
        fence_counts.append(len(enclosing_fences.get()))

    callback, release = program.slow(record)
    listen = partial(program.call, topic.on_message, callback, on_gap=record)
    if not is_registered_by_leader:
        await listen()
    async with AsyncExitStack() as stack:
        scope = election.lead()
        if program.api == ASYNCIO:
            await stack.enter_async_context(scope)
        else:
            stack.enter_context(scope)
        if is_registered_by_leader:
            await listen()
        for number in (1, 2):
            await program.call(topic.publish, number)
    await program.on_loop(program.client.expire)
    release()
    await program.until(lambda: len(fence_counts) == 3)
    assert fence_counts == 3 * [int(is_registered_by_leader)]


@pytest.mark.slow
@in_apis(ASYNCIO, is_real=True)
async def test_memoized_function_returns_its_result_although_unless_returns_a_coroutine(program):
    """A TypeError would fail every call of a program that works, without a cache, on earlier releases."""

    async def is_empty(result):
        return not result

    @copycat.FunctionCache(program.cc).memoize(ttl=60, name="double", unless=lambda result: is_empty(result))
    async def double(number):
        return 2 * number

    assert [await double(2), await double(2)] == [4, 4]
    assert len(program.logged("unless= must return True or False, not a coroutine")) == 1


def test_call_that_outlasts_its_mirror_reads_the_last_contents_but_cannot_wait():
    saved, errors = [], []

    async def scenario(cluster):
        prices = await (await cluster.client()).create("prices", DistributedMap[str, int])

        async def save(_changes):
            await asyncio.sleep(5)
            saved.append(dict(local))
            errors.extend(await asyncio.gather(local.wait_for(lambda _: False), return_exceptions=True))

        async with prices.mirror(on_change=save) as local:
            for price in range(3):
                await prices.put("tea", price)
                await asyncio.sleep(0.5)
        await asyncio.sleep(20)
        with pytest.raises(ClosedError):
            dict(local)

    simulate(scenario, members=1)

    assert saved == [{"tea": 2}]
    assert [type(each) for each in errors] == [ClosedError]
