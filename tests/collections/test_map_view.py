"""Tests of the calls of a map's view that read and then write: `contains_key`, `insert`, `add` and `update`.

tests/test_transaction_equivalence.py compares their results and lifetimes with those of the handle.
"""

import asyncio
import threading
from contextlib import suppress
from dataclasses import dataclass

import pytest

from copycat import REMOVE, blocking
from copycat.collections import DistributedMap
from copycat.errors import ApplicationError, ConfigurationError, SerializationError, UsageError
from tests.support.levels import released_levels
from tests.support.replicas import Replicas, connect
from tests.support.rivals import as_rival

CALLS = {
    "contains_key": lambda view: view.contains_key("key"),
    "insert": lambda view: view.insert("key", 1),
    "add": lambda view: view.add("key"),
    "update": lambda view: view.update("key", lambda old: (old or 0) + 1),
}


async def open_stock(replicas=None):
    cc = await connect(replicas or Replicas(DistributedMap))
    return cc, await cc.create("stock", DistributedMap[str, int])


@pytest.mark.parametrize("name", CALLS)
async def test_call_without_await_fails_the_transaction(name):
    cc, stock = await open_stock()

    async def forget(t):
        CALLS[name](t.use(stock))
        t.use(stock).put("other", 1)

    async def branch(t):
        if CALLS[name](t.use(stock)):
            raise KeyError("the wrong branch")

    async def leave_to_a_task(t):
        tasks.append(asyncio.create_task(CALLS[name](t.use(stock))))

    tasks = []
    for function in (forget, branch, leave_to_a_task):
        with pytest.raises(UsageError, match=f"has not awaited {name} on 'stock'"):
            await cc.transaction(function)
    with pytest.raises(UsageError, match="has ended"):
        await tasks[0]
    assert await stock.is_empty()


async def test_cancelled_call_writes_nothing_and_fails_no_transaction():
    cc, stock = await open_stock()

    async def cancel(t):
        task = asyncio.create_task(t.use(stock).add("cancelled"))
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
        return await t.use(stock).add("key")

    assert await cc.transaction(cancel) == 1
    assert await stock.keys() == ["key"]


async def test_concurrent_calls_for_one_key_see_each_other():
    cc, stock = await open_stock()

    async def race(t):
        inserted = await asyncio.gather(*(t.use(stock).insert("once", number) for number in range(3)))
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(CALLS[name](t.use(stock))) for name in ("add", "update", "add", "update")]
        return sorted(inserted), sorted(task.result() for task in tasks)

    assert await cc.transaction(race) == ([False, False, True], [1, 2, 3, 4])


@pytest.mark.parametrize(("name", "result"), [("contains_key", True), ("insert", False), ("add", 8), ("update", 8)])
async def test_call_conflicts_with_another_write_of_its_key(name, result):
    cc, stock = await open_stock()

    async def call(t):
        found = await CALLS[name](t.use(stock))
        await as_rival(lambda: stock.insert("key", 7))
        return found

    assert await cc.transaction(call) == result


async def test_call_of_a_failed_attempt_cannot_write_in_the_next_attempt():
    cc, stock = await open_stock()
    calls = []

    async def fail_once(t):
        calls.append(t.use(stock).add("key"))
        if await t.use(stock).get("ready") is None:
            await as_rival(lambda: stock.put("ready", 1))
            raise KeyError("not ready")
        with pytest.raises(UsageError, match="belongs to an earlier run"):
            await calls[0]
        return await calls[1]

    assert await cc.transaction(fail_once) == await stock.get("key") == 1


@pytest.mark.parametrize("level", [34, 35])
async def test_add_keeps_a_lifetime_and_update_ends_none_in_silence(level):
    replicas = Replicas(DistributedMap)
    if level == 34:
        replicas = Replicas(DistributedMap, levels=released_levels(replicas.replicas[0].manager.levels, level))
    cc, stock = await open_stock(replicas)
    for key in ("added", "kept", "key"):
        await stock.put(key, 1, ttl=10)

    assert await cc.transaction(lambda t: t.use(stock).add("added")) == 2
    assert await cc.transaction(lambda t: t.use(stock).update("kept", abs, keep_ttl=True)) == 1
    if level == 35:
        with pytest.raises(ApplicationError, match="keep_ttl"):
            await cc.transaction(lambda t: CALLS["update"](t.use(stock)))
    await cc.transaction(lambda t: t.use(stock).update("key", abs, keep_ttl=False))

    replicas.advance(11)
    assert await stock.items() == [("key", 1)]


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (lambda view: view.contains_key(1), SerializationError, "str"),
        (lambda view: view.insert("full", "text"), SerializationError, "int"),
        (lambda view: view.insert("full", 1, ttl=-1), ConfigurationError, "ttl"),
        (lambda view: view.add("key", 1.5), ConfigurationError, "64-bit int"),
        (lambda view: view.add("text"), TypeError, "no whole number"),
        (lambda view: view.add("full"), ValueError, "beyond its 64 bits"),
        (lambda view: view.add("key", ttl=5), TypeError, r"write await view\.insert\(key, 0, ttl="),
        (lambda view: view.update("key", lambda _: REMOVE, keep_ttl=5), ConfigurationError, "keep_ttl"),
        (lambda view: view.update("key", lambda _: None), TypeError, r"copycat\.REMOVE"),
        (lambda view: view.update("key", asyncio.sleep), TypeError, "plain function"),
        (lambda view: view.update("key", lambda _: [view.put("key", 1), 2][1]), UsageError, "would be lost"),
        (lambda view: view.put_if_absent("key", 1), AttributeError, r"write await view\.insert"),
        (lambda view: "key" in view, TypeError, r"write await view\.contains_key"),
        (lambda view: view["key"], TypeError, r"write await view\.get"),
        (lambda view: view.keys(), AttributeError, "before or after the transaction"),
    ],
)
async def test_mistake_raises_and_writes_nothing(call, error, text):
    cc, stock = await open_stock()
    untyped = await cc.create("stock", DistributedMap)
    await untyped.put("full", 2**63 - 1)
    await untyped.put("text", "text")
    before = await untyped.items()

    with pytest.raises(error, match=text):
        await cc.transaction(lambda t: call(t.use(stock)))
    assert await untyped.items() == before


async def test_update_and_insert_keep_the_fields_of_a_newer_program():
    @dataclass
    class Old:
        count: int

    @dataclass
    class New:
        count: int
        colour: str = "lost"

    cc = await connect(Replicas(DistributedMap))
    old, new = [await cc.create("fruit", DistributedMap[str, kind]) for kind in (Old, New)]
    await new.put("updated", New(1, "red"))
    await new.put("moved", New(5, "green"))

    async def edit(t):
        view = t.use(old)
        assert not await view.insert("updated", Old(9))
        await view.update("updated", lambda found: Old(found.count + 1))
        await view.insert("renamed", await view.remove("moved"))

    await cc.transaction(edit)
    assert await new.items() == [("renamed", New(5, "green")), ("updated", New(2, "red"))]


@pytest.mark.slow
def test_blocking_view_returns_results_and_calls_the_function_on_the_callers_thread():
    def double(number):
        assert threading.get_ident() == caller
        return 2 * number

    def edit(t):
        view = t.use(stock)
        inserted = view.insert("key", 1), view.insert("key", 9)
        updated = view.update("key", double), view.update("old", lambda _: REMOVE)
        return inserted, updated, view.add("key", 3), view.contains_key("old")

    caller = threading.get_ident()
    with blocking.open() as cc:
        stock = cc.create("stock", blocking.DistributedMap[str, int])
        stock.put("old", 1)
        assert cc.transaction(edit) == ((True, False), (2, None), 5, False)
        assert list(stock.items()) == [("key", 5)]
        with pytest.raises(AttributeError, match=r"write view\.insert"):
            cc.transaction(lambda t: t.use(stock).put_if_absent("key", 1))


@pytest.mark.slow
def test_blocking_transaction_uses_a_handle_of_a_users_subclass():
    class Stock(blocking.DistributedMap[str, int], of=DistributedMap):
        pass

    with blocking.open() as cc:
        stock = cc.create("stock", Stock)
        assert cc.transaction(lambda t: t.use(stock).add("key")) == stock.get("key") == 1
