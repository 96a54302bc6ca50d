"""Tests that a transaction refuses what would give a wrong result: plain handles, unread results and lost lifetimes."""

import asyncio
import contextvars
import operator
import threading
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from multiprocessing import get_context

import pytest

from copycat import PersistenceMode, blocking
from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import DistributedLeaderElection, DistributedLock, DistributedQueue, DistributedTopic
from copycat.errors import ApplicationError, SerializationError, UsageError
from copycat.resource import StateMachine, command, query
from copycat.resource.attempts import running_attempts
from copycat.util.fences import enclosing_fences, exempt_from_fences
from tests.support.levels import released_levels
from tests.support.replicas import Replicas, connect, local_client
from tests.support.rivals import as_rival
from tests.support.virtual_time import virtual
from tests.support.waiting import block_until

EPHEMERAL = PersistenceMode.EPHEMERAL


class Jar(StateMachine, name="tests.jar"):
    coins: int = 0

    @command
    def drop(self) -> None:
        self.coins += 1

    @query
    def count(self) -> int:
        return self.coins


KINDS = {
    "map": DistributedMap[str, int],
    "set": DistributedSet[str],
    "value": DistributedAtomicValue[int],
    "counter": DistributedCounter,
    "queue": DistributedQueue[str],
    "jar": Jar,
    "cache": DistributedCache[str, int],
    "lock": DistributedLock,
    "topic": DistributedTopic[int],
}


async def open_all(replicas=None):
    cc = await connect(replicas or Replicas(*KINDS.values()))
    return cc, {name: await cc.create(name, kind) for name, kind in KINDS.items()}


# -- plain handles -----------------------------------------------------------------------------------------------------

PLAIN_CALLS = {
    "get": ("map", lambda m: m.get("a"), r"t\.use\(handle\)\.get\("),
    "put": ("map", lambda m: m.put("a", 1, mode=EPHEMERAL), r"t\.use\(handle\)\.put\("),
    "copy": ("map", lambda m: m.with_timeout(5).remove("a"), r"t\.use\(handle\)\.remove\("),
    "update": ("map", lambda m: m.update("a", lambda _: 1), r"t\.use"),
    "keys": ("map", lambda m: m.keys(), r"use t\.use\(handle\), which has add, contains_key, get, insert, .*, or"),
    "delete": ("map", lambda m: m.delete(), r"t\.use"),
    "contains": ("set", lambda s: s.contains("a"), r"\.contains\("),
    "set": ("value", lambda v: v.set(1), r"\.set\("),
    "wait_for": ("counter", lambda c: c.wait_for(bool), r"t\.use"),
    "add": ("counter", lambda c: c.add(), r"\.add\("),
    "queue put": ("queue", lambda q: q.put("a"), r"\.put\("),
    "queue get": ("queue", lambda q: q.get(), r"t\.use"),
    "command": ("jar", lambda j: j.drop(), r"t\.submit"),
}


@pytest.mark.parametrize("call", PLAIN_CALLS)
@pytest.mark.parametrize("is_in_task", [False, True])
@virtual
async def test_plain_call_is_not_sent_and_fails_the_transaction_although_its_error_is_caught(call, is_in_task):
    replicas = Replicas(*KINDS.values())
    cc, handles = await open_all(replicas)
    other, others = await open_all(replicas)
    name, make_call, advice = PLAIN_CALLS[call]
    caught = []

    async def misuse(handle):
        try:
            await make_call(handle)
        except UsageError as error:
            caught.append(error)

    async def function(t):
        t.use(handles["counter"]).add()
        for handle in handles[name], others[name]:
            await (asyncio.create_task(misuse(handle)) if is_in_task else misuse(handle))

    calls = [len(local_client(each).calls) for each in (cc, other)]
    with pytest.raises(UsageError, match=advice):
        await cc.transaction(function)

    assert len(caught) == 2
    assert [len(local_client(each).calls) for each in (cc, other)] == calls
    assert await handles["counter"].get() == 0
    assert not enclosing_fences.get()
    assert not running_attempts


@virtual
async def test_function_cannot_put_back_an_item_or_nest_a_transaction():
    cc, handles = await open_all()
    await handles["queue"].put("a")

    async with handles["queue"].take() as job:
        with pytest.raises(UsageError, match="put_back"):
            await cc.transaction(lambda t: handles["queue"].put_back(job))
        with pytest.raises(UsageError, match=r"call function\(t\)"):
            await cc.transaction(lambda t: cc.transaction(lambda inner: inner.use(handles["counter"]).add()))

    assert (await handles["queue"].size(), await handles["counter"].get()) == (0, 0)


@virtual
async def test_function_may_use_what_has_no_view_and_start_work_that_is_no_part_of_it():
    cc, handles = await open_all()
    stock = handles["map"]
    plug_in = exempt_from_fences(await cc.create("plug-in", DistributedMap[str, int]))
    has_ended = asyncio.Event()

    async def write_later():
        await has_ended.wait()
        await stock.put("later", 1)

    async def function(t):
        await handles["topic"].on_message(lambda number: stock.put("plain listener", number))
        await handles["topic"].on_message(record)
        async with handles["lock"].hold(), stock.mirror() as local:
            await handles["cache"].put("a", await handles["jar"].count())
            await plug_in.put("a", await plug_in.size())
            await handles["topic"].publish(1)
            await local.wait_for(lambda seen: len(seen) == 2)
        keys = await asyncio.create_task(list_keys(), context=contextvars.Context())
        t.use(stock).put("keys", len(keys))
        return asyncio.create_task(write_later())

    async def record(number):
        await stock.put("async listener", number)

    async def list_keys():
        return await stock.keys()

    later = await cc.transaction(function)
    has_ended.set()
    await later

    assert dict(await stock.items()) == {"plain listener": 1, "async listener": 1, "keys": 2, "later": 1}


@virtual
async def test_function_may_trigger_a_periodic_job():
    cc, handles = await open_all(Replicas(*KINDS.values(), DistributedLeaderElection))
    has_run = asyncio.Event()

    async def job():
        has_run.set()

    async def function(t):
        t.use(handles["counter"]).add()
        return await cc.trigger_periodic("job")

    await cc.start_periodic("job", job, every=10**9, coalesce=False)
    await asyncio.sleep(5)  # until the job's leader has stored its schedule

    assert await cc.transaction(function)
    await has_run.wait()
    assert await handles["counter"].get() == 1
    await cc.close()


@virtual
async def test_lock_that_the_function_takes_still_fences_its_caller():
    cc, handles = await open_all()

    await cc.transaction(lambda t: handles["lock"].lock())

    assert [type(each).__name__ for each in enclosing_fences.get()] == ["CallerFence"]
    await handles["lock"].unlock()


@pytest.mark.slow
def test_blocking_function_cannot_use_plain_handles_even_for_local_reads(tmp_path):
    with blocking.open(tmp_path, shared=True) as cc, blocking.open() as elsewhere:
        stock = cc.create("stock", blocking.DistributedMap[str, list[int]])
        unrelated = elsewhere.create("stock", blocking.DistributedCounter)
        jar = cc.create("sold", blocking.DistributedCounter)
        stock.put("a", [1])
        reads = stock._awaited._local_reader
        block_until(lambda: stock.get("a") and reads.hits)

        def sell(t, call):
            t.use(jar).add()
            with suppress(UsageError):
                started.append(call())

        started = []
        for call in (
            lambda: stock.get("a"),
            lambda: stock.get_many(["a"]),
            lambda: "a" in stock.as_dict(),
            lambda: list(stock.keys()),
            lambda: stock.update("a", lambda _: [2]),
            lambda: cc.transaction(lambda t: None),
            lambda: stock.start.remove("a"),
            lambda: stock.start.put("a", [2]),
        ):
            with pytest.raises(UsageError, match="no part of the transaction"):
                cc.transaction(lambda t, call=call: sell(t, call))
        assert [type(each.exception()) for each in started] == [UsageError] * 2
        assert (stock.get("a"), jar.get()) == ([1], 0)

        def use_others(t):
            thread = threading.Thread(target=contextvars.Context().run, args=(jar.add, 5))
            thread.start()
            thread.join()
            return unrelated.add(), elsewhere.transaction(lambda inner: inner.use(unrelated).add())

        assert (cc.transaction(use_others), jar.get()) == ((1, 2), 5)


@pytest.mark.slow
@pytest.mark.posix
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_worker_process_that_the_function_has_forked_may_use_plain_handles(tmp_path):
    with blocking.open(tmp_path, shared=True) as cc, ProcessPoolExecutor(1, get_context("fork")) as pool:
        sold = cc.create("sold", blocking.DistributedCounter)
        cc.transaction(lambda t: t.use(sold).add(pool.submit(abs, -1).result()))

        assert pool.submit(sell_in_own_client, tmp_path).result() == 2


def sell_in_own_client(directory):
    with blocking.open(directory, shared=True) as cc:
        return cc.transaction(lambda t: t.use(cc.create("sold", blocking.DistributedCounter)).add())


# -- the results of writes ---------------------------------------------------------------------------------------------

WRITES = {
    "map put": ("map", lambda m: m.put("a", 1)),
    "map remove": ("map", lambda m: m.remove("a")),
    "set add": ("set", lambda s: s.add("a")),
    "set remove": ("set", lambda s: s.remove("a")),
    "counter add": ("counter", lambda c: c.add()),
    "queue put": ("queue", lambda q: q.put("a")),
}


@pytest.mark.parametrize("write", WRITES)
@virtual
async def test_unread_result_refuses_every_use(write):
    cc, handles = await open_all()
    name, call = WRITES[write]
    binary = operator.eq, operator.ne, operator.lt, operator.ge, operator.add, operator.sub, operator.mod, operator.or_

    async def function(t):
        result = call(t.use(handles[name]))
        for use in bool, str, int, float, format, operator.neg, operator.index, round:
            with pytest.raises(UsageError, match="has not read the result"):
                use(result)
        for use in binary:
            for arguments in (result, 1), (1, result):
                with pytest.raises(UsageError, match="has not read the result"):
                    use(*arguments)
        with pytest.raises(SerializationError):
            t.use(untyped).put("result", result)
        assert "unread result" in repr(result)

    untyped = await cc.create("map", DistributedMap)
    await cc.transaction(function)


@virtual
async def test_result_is_that_of_its_own_write_and_is_validated():
    cc, handles = await open_all()
    runs = []

    async def function(t):
        counter = t.use(handles["counter"])
        stock = t.use(handles["map"])
        runs.append(await asyncio.gather(counter.add(), counter.add(2), stock.put("a", 1), stock.remove("a")))
        if len(runs) == 1:
            await as_rival(handles["map"].put, "a", 7)
        return t.use(handles["set"]).add("a")

    assert await cc.transaction(function) is True
    assert runs == [[1, 3, None, 1], [1, 3, 7, 1]]


@virtual
async def test_result_cannot_be_read_in_a_later_run_or_for_a_queue():
    cc, handles = await open_all()
    results = []

    async def function(t):
        results.append(t.use(handles["counter"]).add())
        if await t.use(handles["map"]).get("a") is None:
            return await as_rival(handles["map"].put, "a", 1)
        with pytest.raises(UsageError, match="earlier run"):
            await results[0]
        with pytest.raises(UsageError, match="not known before the commit"):
            await t.use(handles["queue"]).put("a")
        return t.use(handles["queue"]).put("b")

    returned = await cc.transaction(function)

    with pytest.raises(UsageError, match="not known before the commit"):
        bool(returned)
    with pytest.raises(UsageError, match="has ended"):
        await results[1]


@pytest.mark.slow
def test_blocking_remove_returns_the_previous_value_and_removes_one_of_another_type():
    with blocking.open() as cc:
        stock = cc.create("stock", blocking.DistributedMap[str, int])
        names = cc.create("names", blocking.DistributedSet[str])
        stock.put("a", 0)
        cc.create("stock", blocking.DistributedMap[str, str]).put("text", "x")

        def function(t):
            with pytest.raises(UsageError, match=r"first call t\.use\(handle\)\.contains"):
                bool(t.use(names).add("a"))
            return [t.use(stock).remove(key) for key in ("a", "a", "text")]

        first, second, undecodable = cc.transaction(function)

        assert (first, second, stock.size()) == (0, None, 0)
        assert undecodable is not None
        assert cc.transaction(lambda t: t.use(names).add("a")) is False


@virtual
async def test_views_check_the_keys_of_reads_and_removals():
    cc, handles = await open_all()

    for name, method in ("map", "get"), ("map", "remove"), ("set", "contains"), ("set", "remove"):
        with pytest.raises(SerializationError):
            await cc.transaction(lambda t, name=name, method=method: getattr(t.use(handles[name]), method)(7))


@pytest.mark.parametrize("name", ["value", "counter"])
@virtual
async def test_view_does_not_pass_for_its_value(name):
    cc, handles = await open_all()

    async def function(t):
        view = t.use(handles[name])
        for use in bool, lambda view: view == 0, lambda view: view != "a":
            with pytest.raises(TypeError, match=r"await view\.get\(\)"):
                use(view)
        assert view in {view}

    await cc.transaction(function)


# -- lifetimes ---------------------------------------------------------------------------------------------------------


class Entry:
    """The one entry of a map, a value or a set, through its handle or its view."""

    def __init__(self, name, target):
        self.name = name
        self.target = target

    def write(self, **options):
        if self.name == "map":
            return self.target.put("a", 1, **options)
        return self.target.set(1, **options) if self.name == "value" else self.target.add("a", **options)

    async def exists(self):
        if self.name == "set":
            return await self.target.contains("a")
        return await (self.target.get("a") if self.name == "map" else self.target.get()) is not None


async def rewrite(cc, name, handle, *writes):
    async def function(t):
        entry = Entry(name, t.use(handle))
        for options in writes:
            await entry.exists()
            entry.write(**options)

    await cc.transaction(function)


@pytest.mark.parametrize("name", ["map", "value", "set"])
@pytest.mark.parametrize("lifetime", [{"ttl": 5}, {"mode": EPHEMERAL}])
@pytest.mark.parametrize(
    ("writes", "outcome"),
    [
        ([{}], "refused"),
        ([{"keep_ttl": True}, {}], "refused"),
        ([{}, {"keep_ttl": True}], "refused"),
        ([{"keep_ttl": False, "ttl": 5}, {}], "refused"),
        ([{"keep_ttl": True}], "ends"),
        ([{"ttl": 5, "mode": EPHEMERAL}], "ends"),
        ([{"keep_ttl": False}], "stays"),
        ([{"keep_ttl": False}, {}], "stays"),
    ],
)
@virtual
async def test_write_after_a_read_ends_a_lifetime_only_if_told_to(name, lifetime, writes, outcome):
    replicas = Replicas(*KINDS.values())
    owner, owned = await open_all(replicas)
    await Entry(name, owned[name]).write(**lifetime)

    if outcome == "refused":
        with pytest.raises(ApplicationError, match="keep_ttl=False"):
            await rewrite(owner, name, owned[name], *writes)
    else:
        await rewrite(owner, name, owned[name], *writes)

    await owner.close()
    replicas.advance(6)
    _, handles = await open_all(replicas)
    assert await Entry(name, handles[name]).exists() == (outcome == "stays")


@pytest.mark.parametrize("name", ["map", "value", "set"])
@pytest.mark.parametrize("is_old", [False, True])
@virtual
async def test_write_without_a_read_or_below_level_35_is_not_refused(name, is_old):
    replicas = Replicas(*KINDS.values())
    if is_old:
        replicas = Replicas(*KINDS.values(), levels=released_levels(replicas.replicas[0].manager.levels, 34))
    cc, handles = await open_all(replicas)
    entry = Entry(name, handles[name])
    await entry.write(ttl=5)

    async def write(t):
        Entry(name, t.use(handles[name])).write(**({"keep_ttl": True} if name == "set" else {}))

    await (rewrite(cc, name, handles[name], {}) if is_old else cc.transaction(write))

    replicas.advance(6)
    assert await entry.exists() == (name != "set")
