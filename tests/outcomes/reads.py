"""The rows of the calls that change nothing: queries, waits for a condition, listeners, watches and mirrors."""

import asyncio
from contextlib import aclosing
from functools import partial

from copycat.atomic import DistributedCounter
from copycat.coordination import (
    DistributedLeaderElection,
    DistributedLock,
    DistributedLocks,
    DistributedReadWriteLock,
    DistributedSemaphore,
)
from tests.outcomes.row import (
    CACHE,
    GROUP,
    MAP,
    QUEUE,
    SET,
    TOPIC,
    VALUE,
    Bank,
    Kind,
    Row,
    calling,
    name_of,
    write_later,
)

FILL = {
    MAP: lambda handle: handle.put("a", 1),
    CACHE: lambda handle: handle.put("a", 1),
    SET: lambda handle: handle.add("a"),
    VALUE: lambda handle: handle.set(1),
    DistributedCounter: lambda handle: handle.set(1),
    QUEUE: lambda handle: handle.put("a"),
}


async def fill(cell):
    if write := FILL.get(cell.row.resource):
        await write(cell.observed)


def read(resource, method, call, **options):
    options = {"calls": name_of(resource, method), "prepare": fill} | options
    return Row(kind=Kind.READ, resource=resource, call=call, **options)


# -- queries -----------------------------------------------------------------------------------------------------------


def query(resource, method, *arguments, shown=lambda result: result):
    """Return the row of a query. `shown` drops the parts of the result that differ from run to run."""

    async def call(cell):
        return shown(await calling(method, *arguments)(cell))

    return read(resource, method, call)


async def list_dead_items(cell):
    return [each async for each in cell.handle.dead(timeout=cell.timeout)]


async def list_taken_items(cell):
    return [each.item for each in await cell.handle.taken(timeout=cell.timeout)]


async def take_item(cell):
    await fill(cell)
    scope = cell.observed.take()
    await scope.__aenter__()
    return scope


QUERIES = [
    *(query(MAP, each) for each in ("is_empty", "items", "keys", "size", "values")),
    *(query(MAP, each, "a") for each in ("contains_key", "get", "ttl")),
    query(MAP, "contains_value", 1),
    query(MAP, "entry", "a", shown=lambda entry: entry.value),
    query(MAP, "get_many", ["a", "b"]),
    query(MAP, "get_or_default", "b", 0),
    *(query(SET, each) for each in ("is_empty", "members", "size")),
    query(SET, "contains", "a"),
    *(query(CACHE, each) for each in ("figures", "keys", "size")),
    *(query(CACHE, each, "a") for each in ("get", "ttl")),
    query(CACHE, "get_many", ["a", "b"]),
    query(VALUE, "get"),
    query(VALUE, "entry", shown=lambda entry: entry.value),
    query(DistributedCounter, "get"),
    *(query(QUEUE, each) for each in ("peek", "size")),
    query(QUEUE, "waiting", shown=len),
    read(QUEUE, "dead", list_dead_items),
    read(QUEUE, "taken", list_taken_items, prepare=take_item),
    query(GROUP, "members"),
    *(query(DistributedLock, "is_locked"), query(DistributedReadWriteLock, "is_locked")),
    read(DistributedLock, "locked", lambda cell: cell.limited_handle.locked()),
    query(DistributedLocks[int], "is_locked", 7),
    query(DistributedSemaphore, "in_use"),
    query(DistributedLeaderElection, "epoch"),
    query(DistributedLeaderElection, "is_leader", 1),
    read(Bank, "", lambda cell: cell.limited_handle.total(), calls="Resource.query"),
]

# -- waits -------------------------------------------------------------------------------------------------------------


async def fill_later(cell):
    write_later(cell, partial(fill, cell))


async def empty_later(cell):
    await fill(cell)
    write_later(cell, cell.observed.get)


async def publish_until_heard(cell):
    async def publish():
        while cell.ended is None:
            await cell.observed.publish("m")
            await asyncio.sleep(0.5)

    write_later(cell, publish)


async def first_message(cell):
    async with aclosing(cell.limited_handle.messages()) as messages:
        return await anext(messages)


async def has_subscriber(cell):
    return await cell.observed.publish("m") > 0


WAITS = [
    read(VALUE, "wait_for", calling("wait_for", bool), prepare=fill_later),
    read(DistributedCounter, "wait_for", calling("wait_for", bool), prepare=fill_later),
    read(QUEUE, "join", calling("join"), prepare=empty_later),
    read(TOPIC, "messages", first_message, prepare=publish_until_heard, is_left=has_subscriber, is_repeatable=False),
]

# -- listeners, watches and mirrors ------------------------------------------------------------------------------------


def listener(resource, method, **options):
    async def listen(cell):
        (await getattr(cell.limited_handle, method)(lambda _: None)).close()

    return read(resource, method, listen, **options)


async def watch(cell):
    async with cell.limited_handle.watch():
        cell.enter()


def mirror(resource, contents, mirror_name=None):
    """Return the row of a mirror, in whose block the caller waits for the mirror in both ways."""

    async def call(cell):
        async with cell.limited_handle.mirror() as local:
            cell.enter()
            await cell.timed(local.reached(timeout=cell.timeout))
            await cell.timed(local.wait_for(lambda _: contents(local), timeout=cell.timeout))
            return contents(local)

    waits = f" {mirror_name}.reached {mirror_name}.wait_for" if mirror_name else ""
    return read(resource, "mirror", call, calls=name_of(resource, "mirror") + waits)


STREAMS = [
    *(listener(MAP, each) for each in ("on_add", "on_remove", "on_update")),
    *(listener(SET, each) for each in ("on_add", "on_remove")),
    *(listener(each, "on_change") for each in (VALUE, DistributedCounter)),
    listener(QUEUE, "on_dead"),
    listener(TOPIC, "on_message", is_left=has_subscriber),
    *(read(each, "watch", watch) for each in (MAP, SET)),
    mirror(MAP, dict, "MapMirror"),
    mirror(CACHE, dict),
    mirror(SET, set, "SetMirror"),
    mirror(VALUE, lambda local: local.value, "ValueMirror"),
]

READS = [*QUERIES, *WAITS, *STREAMS]
