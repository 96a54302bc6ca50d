"""The resources of the table, and what a second client does to feed them, to compete for them, and to inspect them."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from copycat import atomic, blocking, collections, coordination
from copycat.resource import EventStream, StateMachine, command

KEY = "key"


class Bell(StateMachine):
    rings = EventStream[int]()

    @command
    def ring(self, number: int) -> None:
        self.rings.publish(number)


class ProgramError(Exception):
    """An error that the program itself raises."""


@dataclass(frozen=True)
class Resource:
    """A resource class.

    Attributes:
        feed: Causes one event or item, given the cell and a number.
        hold: Returns the scope that excludes other holders, given a handle.
        is_held: Asks for something that is true while an item, a lock, a leadership or a membership is held.
    """

    cls: type
    feed: Callable | None = None
    hold: Callable | None = None
    is_held: Callable | None = None

    @property
    def blocking_cls(self):
        return getattr(blocking, self.cls.__name__, self.cls)


def by_calls(*calls):
    """Return a `feed` that makes each of the `calls` with the observer's handle and the number."""

    async def feed(cell, number):
        for each in calls:
            await cell.call(each, cell.observed, number)

    return feed


async def set_item_aside(cell, number):
    await cell.call(cell.observed.put, number)
    with suppress(ProgramError):
        async with cell.entered(cell.observed.take(attempts=1)):
            raise ProgramError


def put(handle, number):
    return handle.put(number, number)


def add(handle, number):
    return handle.add(number)


def remove(handle, number):
    return handle.remove(number)


MAP = Resource(collections.DistributedMap, by_calls(put))
MAP_UPDATES = Resource(collections.DistributedMap, by_calls(put, lambda it, number: it.put(number, -1)))
MAP_REMOVALS = Resource(collections.DistributedMap, by_calls(put, remove))
CACHE = Resource(collections.DistributedCache, by_calls(put))
SET = Resource(collections.DistributedSet, by_calls(add))
SET_REMOVALS = Resource(collections.DistributedSet, by_calls(add, remove))
VALUE = Resource(atomic.DistributedAtomicValue, by_calls(lambda it, number: it.set(number)))
COUNTER = Resource(atomic.DistributedCounter, by_calls(lambda it, _: it.add(1)))
TOPIC = Resource(coordination.DistributedTopic, by_calls(lambda it, number: it.publish(number)))
BELL = Resource(Bell, by_calls(lambda it, number: it.ring(number)))
QUEUE = Resource(coordination.DistributedQueue, by_calls(lambda it, n: it.put(n)), is_held=lambda it: it.taken())
DEAD_ITEMS = Resource(coordination.DistributedQueue, set_item_aside)
GROUP = Resource(coordination.DistributedGroup, is_held=lambda it: it.members())
ELECTION = Resource(coordination.DistributedLeaderElection, None, lambda it: it.lead(), lambda it: it.epoch())
LOCK = Resource(coordination.DistributedLock, None, lambda it: it.hold(), lambda it: it.is_locked())
LOCKS = Resource(coordination.DistributedLocks, None, lambda it: it.hold(KEY), lambda it: it.is_locked(KEY))
READ_WRITE_LOCK = Resource(
    coordination.DistributedReadWriteLock, None, lambda it: it.write(), lambda it: it.is_locked()
)
SEMAPHORE = Resource(coordination.DistributedSemaphore, None, lambda it: it.hold(limit=1), lambda it: it.in_use())
