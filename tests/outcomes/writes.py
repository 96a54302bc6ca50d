"""The rows of the calls that change a resource."""

import asyncio
from dataclasses import replace
from functools import partial

from copycat import FunctionCache, PersistenceMode
from copycat.atomic import DistributedCounter
from copycat.collections import DistributedCache
from copycat.coordination import DistributedLock
from tests.outcomes.row import CACHE, MAP, QUEUE, SET, TOPIC, VALUE, Bank, Kind, Row, calling, name_of

RIVAL_AMOUNT = 100
"""What a conflicting write adds. The caller adds 1, so the remainder of the sum counts the caller's writes."""


def commands_of(resource, state, prepare=None):
    """Return a function that makes the row of a method of `resource`, given the method's name and arguments."""

    def row(method, *arguments, **options):
        return Row(
            calls=name_of(resource, method),
            resource=resource,
            prepare=prepare,
            call=calling(method, *arguments, **options),
            state=state,
            is_single_command=method != "update",
        )

    return row


def increment(old):
    return (old or 0) + 1


async def map_state(cell):
    return sorted(await cell.observed.items())


async def set_state(cell):
    return sorted(await cell.observed.members())


async def cache_state(cell):
    found = await cell.observed.get_many(["a", "b"])
    has_ttl = "a" in found and await cell.observed.ttl("a") is not None
    return sorted(found.items()), has_ttl, (await cell.observed.figures()).limit_bytes


async def queue_state(cell):
    return sorted(each.item for each in await cell.observed.waiting()), [
        each.item async for each in cell.observed.dead()
    ]


async def set_value(cell):
    await cell.observed.set(1)
    return (await cell.observed.entry()).version


async def put_dead_and_waiting_item(cell):
    await cell.observed.put("dead")
    try:
        async with cell.observed.take(attempts=1):
            raise ValueError
    except ValueError:
        await cell.observed.put("a", id="a")


async def listen(cell):
    heard = []
    await cell.observed.on_message(heard.append)
    return heard


async def heard(cell):
    return list(cell.prepared)


on_map = commands_of(MAP, map_state, lambda cell: cell.observed.put("a", 1))
on_set = commands_of(SET, set_state, lambda cell: cell.observed.add("a"))
on_cache = commands_of(CACHE, cache_state, lambda cell: cell.observed.put("a", 1))
on_value = commands_of(VALUE, lambda cell: cell.observed.get(), set_value)
on_counter = commands_of(DistributedCounter, lambda cell: cell.observed.get())
on_queue = commands_of(QUEUE, queue_state, put_dead_and_waiting_item)
on_topic = commands_of(TOPIC, heard, listen)

COMMANDS = [
    on_map("put", "a", 2),
    replace(on_map("put", "b", 2, mode=PersistenceMode.EPHEMERAL), variant="ephemeral", ends_with_session=True),
    on_map("insert", "b", 2),
    on_map("put_if_absent", "b", 2),
    on_map("add", "a"),
    on_map("replace", "a", 1, 2),
    on_map("remove", "a"),
    on_map("discard", "a"),
    on_map("touch", "a", ttl=0.01),
    on_map("clear"),
    on_map("update", "a", increment),
    on_set("add", "b"),
    on_set("remove", "a"),
    on_set("clear"),
    on_cache("put", "a", 2),
    on_cache("insert", "b", 2),
    on_cache("put_if_absent", "b", 2),
    on_cache("add", "a"),
    on_cache("add_if_present", "a"),
    on_cache("replace", "a", 2),
    on_cache("remove", "a"),
    on_cache("touch", "a", ttl=9999),
    on_cache("clear"),
    on_cache("set_limit", 1 << 20),
    on_value("set", 2),
    on_value("get_and_set", 2),
    on_value("compare_and_set", 1, 2),
    replace(on_value("replace"), call=lambda cell: calling("replace", 2, version=cell.prepared)(cell)),
    on_value("update", increment),
    on_counter("add"),
    on_counter("get_and_add"),
    on_counter("set", 7),
    on_queue("put", "b"),
    on_queue("put_all", ["b", "c"]),
    on_queue("cancel", "a"),
    on_queue("clear"),
    on_queue("revive"),
    on_queue("discard"),
    on_topic("publish", "m"),
    Row(
        calls="Resource.command",
        resource=Bank,
        call=lambda cell: cell.limited_handle.deposit(5),
        state=lambda cell: cell.observed.total(),
        is_single_command=True,
    ),
]

# -- calls that repeat after a conflict --------------------------------------------------------------------------------


async def transact(cell, conflicts):
    async def add(t):
        old = await t.use(cell.handle).get("a")
        cell.function_runs += 1
        if cell.function_runs <= conflicts:
            began = cell.cluster.now
            await asyncio.shield(cell.start_on_observer(add_as_rival(cell)))
            cell.function_seconds += cell.cluster.now - began
        t.use(cell.handle).put("a", increment(old))
        t.use(cell.mine["jobs"]).put("job")
        t.submit(cell.mine["bank"], Bank.deposit(1))

    await cell.cc.transaction(add, timeout=cell.timeout)


async def update_with_conflicts(cell):
    def add(old):
        cell.function_runs += 1
        if cell.function_runs <= 3:
            cell.start_on_observer(add_as_rival(cell))  # this write comes first, because the observer's link is faster
        return increment(old)

    await cell.handle.update("a", add, timeout=cell.timeout)


async def add_as_rival(cell):
    await cell.observed.add("a", RIVAL_AMOUNT)


async def count_increments(cell):
    return await cell.observed.get("a", 0) % RIVAL_AMOUNT


async def transaction_state(cell):
    return await count_increments(cell), await cell.theirs["bank"].total(), await cell.theirs["jobs"].size()


async def holds_retry_lock(cell):
    path = cell.path("copycat/transactions")
    return await cell.observer.exists(path) and await (await cell.observer.get(path, DistributedLock)).is_locked()


CONFLICTS = [
    *(
        Row(
            calls="Copycat.transaction MapView.get",
            variant=f"{conflicts} conflicts",
            others={"bank": Bank, "jobs": QUEUE},
            call=partial(transact, conflicts=conflicts),
            state=transaction_state,
            is_left=holds_retry_lock,
        )
        for conflicts in (0, 3)
    ),
    Row(
        calls="DistributedMap.update",
        variant="3 conflicts",
        call=update_with_conflicts,
        state=count_increments,
        is_left=holds_retry_lock,
    ),
]

# -- cached functions --------------------------------------------------------------------------------------------------

COMPUTATION_WAIT_SECONDS = 2


async def define_function(cell):
    @FunctionCache(cell.cc).memoize(ttl=None, name="f")
    async def function(number: int) -> int:
        cell.function_runs += 1
        await asyncio.sleep(0.003)
        return number + 1

    return function


async def cache_result(cell):
    function = await define_function(cell)
    await cell.on_caller(function, 1)
    return function


async def count_results(cell):
    path = cell.path("functions/f")
    return await cell.observer.exists(path) and await (await cell.observer.get(path, DistributedCache)).size()


async def holds_computation_lock(cell):
    """Return whether another process has to wait for the result."""
    if not await cell.observer.exists(cell.path("functions/f/locks")):
        return False
    cluster, name = cell.cluster, f"other-{cell.name}"
    other = await cluster.client(name, namespace=cell.name)

    @FunctionCache(other).memoize(ttl=None, name="f", lock_timeout=COMPUTATION_WAIT_SECONDS)
    async def function(number: int) -> int:
        return number + 1

    began = cluster.now
    await cluster.run_on(name, function(1))
    has_waited = cluster.now - began > 0.95 * COMPUTATION_WAIT_SECONDS
    await cluster.run_on(name, other.close())
    return has_waited


cached = partial(Row, calls="FunctionCache.memoize", state=count_results, uses_handle=False, uses_default_timeout=True)

CACHED_FUNCTIONS = [
    cached(
        kind=Kind.CACHED, prepare=define_function, call=lambda cell: cell.prepared(1), is_left=holds_computation_lock
    ),
    cached(variant="invalidate", prepare=cache_result, call=lambda cell: cell.prepared.invalidate(1)),
    cached(variant="invalidate_all", prepare=cache_result, call=lambda cell: cell.prepared.invalidate_all()),
]

WRITES = [*COMMANDS, *CONFLICTS, *CACHED_FUNCTIONS]
