"""The order in which callbacks finish, and the backlog of a slow callback."""

import asyncio
from contextlib import nullcontext

import pytest

import copycat
from copycat.collections import DistributedMap
from copycat.coordination import DistributedTopic
from copycat.util import listeners
from tests.callbacks.functions import ROWS
from tests.callbacks.inventory import ASYNCIO, BLOCKING
from tests.callbacks.programs import assert_stated, in_apis, run
from tests.callbacks.sources import for_each

PAGE = "topics/callbacks.md"

OF_ONE_VALUE = (
    "DistributedMap.on_update(callback)",
    "DistributedAtomicValue.on_change(callback)",
    "DistributedAtomicValue.mirror(on_change)",
    "DistributedCounter.on_change(callback)",
)


def is_of_data(row):
    return (
        row.name.startswith("Distributed")
        and row.name.endswith(("(callback)", "(on_change)"))
        and "Election" not in row.name
    )


@pytest.mark.parametrize("has_lock", [True, False])
@for_each(ROWS, lambda row: row.api == ASYNCIO and is_of_data(row))
def test_tasks_overlap_unless_they_hold_a_lock_and_an_overtaken_change_is_reported_once(row, has_lock):
    """Awaiting the tasks one by one would hang a callback that waits for a later event."""
    assert_stated(PAGE, "later tasks overlap it, and may finish first")

    async def check(program):
        lock = asyncio.Lock() if has_lock else nullcontext()
        delays = [3, 2, 1]
        finished = []

        async def store(_event):
            seconds = delays.pop(0)
            async with lock:
                await asyncio.sleep(seconds)
                finished.append(seconds)

        _, cause = await row.prepare(program, store)
        for number in (1, 2, 3):
            await cause(number)
            await program.settle()
        await asyncio.sleep(10)
        assert finished == ([3, 2, 1] if has_lock else [1, 2, 3])
        is_of_one_key = row.name in OF_ONE_VALUE or row.name == "DistributedMap.on_remove(callback)"
        assert len(program.logged("after a newer change")) == (is_of_one_key and not has_lock)

    run(row.api, check)


@pytest.mark.parametrize("has_lock", [True, False])
@in_apis(ASYNCIO)
async def test_async_on_gap_overwrites_a_newer_change_unless_both_hold_a_lock(program, has_lock):
    assert_stated(PAGE, "Without that lock, an older value can overwrite a newer one.")
    flags = await program.create(DistributedMap)
    lock = asyncio.Lock() if has_lock else nullcontext()
    known = {}

    async def copy_change(change):
        async with lock:
            known[change.key] = change.new

    async def reload():
        async with lock:
            loaded = {key: value async for key, value in flags.items()}
            await asyncio.sleep(1)
            known.update(loaded)

    await flags.put("key", "old")
    await flags.on_update(copy_change, on_gap=reload)
    await program.lose_session()
    await flags.put("key", "new")
    await asyncio.sleep(2)
    assert known == {"key": "new" if has_lock else "old"}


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


@for_each(ROWS, is_of_data)
def test_backlog_is_reported_whenever_it_doubles_and_loses_no_event(row, monkeypatch):
    assert_stated(PAGE, "**This backlog has no limit,** and no event is dropped.")
    monkeypatch.setattr(listeners, "BACKLOG_WARNING_BYTES", 2 * listeners.EVENT_BYTES_MIN)

    async def check(program):
        finished = []
        callback, release = program.slow(after=finished.append)
        listener, cause = await row.prepare(program, callback)

        async def cause_events(numbers):
            for number in numbers:
                await cause(number)
                await program.call(getattr(listener, "reached", lambda: None))  # a mirror may merge changes

        await cause_events(range(1, 7))
        await program.until(lambda: len(program.logged("does not keep up")) == 2)  # at 2 and at 4 events
        release()
        await program.until(lambda: len(finished) == 6)
        for number in range(7, 13):
            await cause_events([number])
            await program.settle()
        assert (len(finished), len(program.logged("does not keep up"))) == (12, 2)

    run(row.api, check)


@in_apis()
async def test_listener_with_on_gap_absorbs_a_burst_of_large_messages(program, monkeypatch):
    """A topic keeps no messages, so `on_gap` could not recover the messages that a limit had dropped."""
    monkeypatch.setattr(listeners, "BACKLOG_WARNING_BYTES", 50_000)
    topic = await program.create(DistributedTopic)
    indexed = []
    index, release = program.slow(after=lambda document: indexed.append(document[0]))
    await program.call(topic.on_message, index, on_gap=lambda: indexed.append("gap"))
    for number in range(9):
        await program.call(topic.publish, bytes([number]) * 10_000)
    release()
    await program.settle()
    assert (indexed, len(program.logged("does not keep up"))) == (list(range(9)), 1)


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
