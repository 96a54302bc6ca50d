"""Each public way to hold something. A row's `hold(cell)` calls `cell.body(guard)` as the holder, in either API."""

from collections.abc import Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from enum import Enum
from importlib.util import find_spec

from copycat import blocking, coordination
from copycat.collections import DistributedMap
from copycat.coordination import (
    DistributedGroup,
    DistributedLeaderElection,
    DistributedLock,
    DistributedLocks,
    DistributedQueue,
    DistributedReadWriteLock,
    DistributedSemaphore,
)
from copycat.errors import CopycatError
from tests.callbacks.inventory import APIS, ASYNCIO, BLOCKING

PATH = "held"
KEY = 7
MEMBER_NAME = "ann"


class Kind(Enum):
    BLOCK = "the block of a lock or a semaphore"
    CALLER = "the caller of acquire, lock or try_lock"
    LEADER = "the body of run, keep or lead"
    CANDIDATE = "the callback of on_election"
    RUN = "a periodic run"
    JOB = "a job of a queue"
    MEMBER = "a member of a group"
    DJANGO = "the holder of Django's cache.lock"


@dataclass(frozen=True)
class Holder:
    """One way to hold something.

    Attributes:
        name: The public call.
        resource: The class of what is held.
        succeed: Returns the scope in which a successor excludes this holder, given the successor's asyncio handle.
        is_of_location: Whether the holder's Copycat is that of a `Location`, which needs a real server.
    """

    name: str
    kind: Kind
    resource: type
    hold: Callable
    succeed: Callable | None
    apis: tuple[str, ...] = APIS
    has_lease: bool = False
    has_guard: bool = True
    is_on_thread: bool = False
    is_of_location: bool = False

    def __str__(self):
        return self.name + "(thread=True)" * self.is_on_thread + " of a Location" * self.is_of_location


def run_to_end(coroutine):
    """Run a coroutine of a blocking program, which never suspends."""
    with suppress(StopIteration):
        coroutine.send(None)


@asynccontextmanager
async def entered(cell, scope):
    if cell.api == ASYNCIO:
        async with scope as value:
            yield value
    else:
        with scope as value:
            yield value


def in_block(make_scope, guard_of=lambda value: value):
    async def hold(cell):
        async with entered(cell, make_scope(cell)) as value:
            await cell.body(guard_of(value))

    return hold


def by_calls(method, *key):
    async def hold(cell):
        token = await cell.call(getattr(cell.handle, method), *key)
        cell.unlock = lambda: cell.handle.unlock(*key)
        try:
            await cell.body(None if token is True else cell.handle.guard(token))
        finally:
            with suppress(CopycatError):
                await cell.call(cell.unlock)

    return hold


def as_function(start, guard_of=lambda _, value: value):
    """Return a `hold` that passes a function to `start(cell, function, **options)`."""

    async def hold(cell):
        async def coroutine_function(value):
            await cell.body(guard_of(cell, value))

        if cell.api == BLOCKING:
            cell.started = start(cell, lambda value: run_to_end(coroutine_function(value)))
        elif cell.holder.is_on_thread:
            await cell.call(start, cell, lambda value: cell.run_from_thread(coroutine_function(value)), thread=True)
        else:
            cell.started = await cell.call(start, cell, coroutine_function)

    return hold


def periodic(method):
    def start(cell, function, **options):
        return getattr(cell.program.cc, method)(PATH, function, every=86400, first_run_now=True, **options)

    return as_function(start, lambda _, run: run.term)


def all_together(cell):
    module = coordination if cell.api == ASYNCIO else blocking
    return module.hold_all(cell.other_lock.hold(), cell.handle.hold(**cell.lease))


def with_item(hold):
    async def put_and_hold(cell):
        await cell.call(cell.handle.put, 1)
        await hold(cell)

    return put_and_hold


def django_lock(cell):
    from copycat.django import Cache

    return Cache(cell.url, {"OPTIONS": {"PATH": PATH}}).lock(KEY, timeout=cell.lease.get("lease"))


async def by_django_calls(cell):
    lock = django_lock(cell)
    assert lock.acquire()
    try:
        await cell.body(None)
    finally:
        with suppress(CopycatError):
            lock.release()


def block(resource, method, succeed, *arguments, kind=Kind.BLOCK, **options):
    hold = in_block(lambda cell: getattr(cell.handle, method)(*arguments, **options, **cell.lease))
    return Holder(f"{resource.__name__}.{method}", kind, resource, hold, succeed, has_lease=True)


def caller(resource, method, *key):
    hold = by_calls(method, *key)
    name = f"{resource.__name__}.{method}"
    return Holder(name, Kind.CALLER, resource, hold, lambda locks: locks.hold(*key), has_guard=method != "acquire")


def elected(name, kind, hold):
    return Holder(name, kind, DistributedLeaderElection, hold, DistributedLeaderElection.lead)


def job(method, hold):
    return Holder(f"DistributedQueue.{method}", Kind.JOB, DistributedQueue, with_item(hold), None)


_ENTER = Holder("", Kind.BLOCK, DistributedLock, in_block(lambda cell: cell.handle), DistributedLock.hold)
_WITH_THREAD_OPTION = [
    elected("DistributedLeaderElection.run", Kind.LEADER, as_function(lambda cell, f, **o: cell.handle.run(f, **o))),
    elected("DistributedLeaderElection.keep", Kind.LEADER, as_function(lambda cell, f, **o: cell.handle.keep(f, **o))),
    elected("Copycat.run_periodic", Kind.RUN, periodic("run_periodic")),
    elected("Copycat.start_periodic", Kind.RUN, periodic("start_periodic")),
    job("run", as_function(lambda cell, f, **o: cell.handle.run(f, **o))),
]
HOLDERS = [
    replace(_ENTER, name="DistributedLock.__aenter__", apis=(ASYNCIO,)),
    replace(_ENTER, name="DistributedLock.__enter__", apis=(BLOCKING,)),
    replace(_ENTER, name="hold_all", hold=in_block(all_together, lambda both: both[1]), has_lease=True),
    block(DistributedLock, "hold", DistributedLock.hold),
    block(DistributedLocks, "hold", lambda locks: locks.hold(KEY), KEY),
    block(DistributedReadWriteLock, "read", DistributedReadWriteLock.write),
    block(DistributedReadWriteLock, "write", DistributedReadWriteLock.write),
    block(DistributedSemaphore, "hold", lambda semaphore: semaphore.hold(limit=1), limit=1),
    block(DistributedLeaderElection, "lead", DistributedLeaderElection.lead, kind=Kind.LEADER),
    caller(DistributedLock, "acquire"),
    caller(DistributedLock, "lock"),
    caller(DistributedLock, "try_lock"),
    caller(DistributedLocks, "lock", KEY),
    caller(DistributedLocks, "try_lock", KEY),
    elected(
        "DistributedLeaderElection.on_election",
        Kind.CANDIDATE,
        as_function(
            lambda cell, f: cell.handle.on_election(f, on_lost=cell.as_callback(lambda: cell.on_lost())),
            lambda cell, epoch: cell.handle.guard(epoch),
        ),
    ),
    *_WITH_THREAD_OPTION,
    *(replace(each, apis=(ASYNCIO,), is_on_thread=True) for each in _WITH_THREAD_OPTION),
    job("take", in_block(lambda cell: cell.handle.take())),
    job("take_many", in_block(lambda cell: cell.handle.take_many(2), lambda items: items[0])),
    Holder(
        "DistributedGroup.join",
        Kind.MEMBER,
        DistributedGroup,
        in_block(lambda cell: cell.handle.join(MEMBER_NAME), lambda _: None),
        None,
        has_guard=False,
    ),
]
HOLDERS += [
    replace(each, apis=(BLOCKING,), is_of_location=True)
    for each in HOLDERS
    if each.resource is DistributedLock and BLOCKING in each.apis
]
if find_spec("django"):
    HOLDERS += [
        Holder(name, Kind.DJANGO, DistributedMap, hold, None, (BLOCKING,), has_guard=False, is_of_location=True)
        for name, hold in [("CacheLock.__enter__", in_block(django_lock)), ("CacheLock.acquire", by_django_calls)]
    ]
