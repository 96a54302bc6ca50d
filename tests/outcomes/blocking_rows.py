"""A sample of the blocking API: a call of each kind, which `blocking_calls.py` repeats while it interrupts it."""

from collections.abc import Callable
from dataclasses import dataclass

from copycat import blocking
from tests.support.waiting import becomes_true

RELEASE_SECONDS_MAX = 20  # longer than a session, in case a release was lost with a killed server
STOCK = 100


@dataclass(frozen=True)
class BlockingRow:
    """`call(cell, cc, handle)` makes the call. `find_problem` reads the truth through `cell.observed`."""

    calls: str
    resource: type
    call: Callable

    def refill(self, cell):
        """Supply what the next calls use up."""


@dataclass(frozen=True)
class Write(BlockingRow):
    count_effects: Callable

    def find_problem(self, cell):
        count = self.count_effects(cell.observed)
        if not cell.returned_count <= count <= cell.returned_count + cell.unknown_count:
            return f"{count} effects of {cell.returned_count} successes and {cell.unknown_count} unknown outcomes"
        return None


@dataclass(frozen=True)
class Claim(BlockingRow):
    is_held: Callable

    def find_problem(self, cell):
        is_free = becomes_true(lambda: not self.is_held(cell.observed), seconds=RELEASE_SECONDS_MAX)
        return None if is_free else "it is still held"


@dataclass(frozen=True)
class Items(BlockingRow):
    """Each item is a number, and is its own id."""

    def refill(self, cell):
        if cell.observed.size() < STOCK // 2:
            numbers = range(cell.put_count, cell.put_count + STOCK)
            for pending in [cell.observed.start.put(each, id=each) for each in numbers]:
                pending.get()
            cell.put_count += STOCK

    def find_problem(self, cell):
        queue = cell.observed

        def waiting():
            return [each.item for each in queue.waiting(1000)]

        def missing():
            return set(range(cell.put_count)) - {*cell.received, *waiting(), *(each.item for each in queue.dead())}

        if not becomes_true(lambda: not queue.taken() and not missing(), seconds=RELEASE_SECONDS_MAX):
            return f"items {missing()} are missing, of which {len(queue.taken())} are still taken"
        cancellations = {each: queue.start.cancel(each) for each in waiting()}
        without_id = [item for item, pending in cancellations.items() if not pending.get()]
        return f"items {without_id} have lost their ids" if without_id else None


def increment(old):
    return (old or 0) + 1


def transact(cell, cc, handle):
    cc.transaction(lambda t: t.use(handle).put("a", increment(t.use(handle).get("a"))))


def entering(make_scope):
    def call(cell, cc, handle):
        with make_scope(handle):
            pass

    return call


def get(cell, cc, queue):
    cell.received.extend(map(queue.get, [False]))  # no signal handler can run between the return and the append


def take(cell, cc, queue):
    with queue.take(timeout=0) as job:
        cell.received.append(job.item)


def take_many(cell, cc, queue):
    with queue.take_many(3, timeout=0) as jobs:
        cell.received.extend([job.item for job in jobs])


def count_in_map(handle):
    return handle.get("a", 0)


MAP = blocking.DistributedMap[str, int]
QUEUE = blocking.DistributedQueue[int]
COUNTER = blocking.DistributedCounter
LOCKS = blocking.DistributedLocks[int]

BLOCKING_ROWS = [
    Write("DistributedCounter.add", COUNTER, lambda cell, cc, counter: counter.add(), COUNTER.get),
    Write("DistributedCounter.start Pending.get", COUNTER, lambda cell, cc, it: it.start.add().get(), COUNTER.get),
    Write("DistributedMap.update", MAP, lambda cell, cc, handle: handle.update("a", increment), count_in_map),
    Write("Copycat.transaction", MAP, transact, count_in_map),
    Write("DistributedQueue.put", QUEUE, lambda cell, cc, queue: queue.put(1), lambda queue: queue.size()),
    Claim("DistributedLock.hold", blocking.DistributedLock, entering(lambda lock: lock), lambda lock: lock.is_locked()),
    Claim("DistributedLocks.hold", LOCKS, entering(lambda locks: locks.hold(1)), lambda locks: locks.is_locked(1)),
    Claim(
        "hold_all",
        LOCKS,
        entering(lambda locks: blocking.hold_all(locks.hold(1), locks.hold(2))),
        lambda locks: locks.is_locked(1) or locks.is_locked(2),
    ),
    Claim(
        "DistributedReadWriteLock.read",
        blocking.DistributedReadWriteLock,
        entering(lambda rules: rules.read()),
        lambda rules: rules.is_locked(),
    ),
    Claim(
        "DistributedSemaphore.hold",
        blocking.DistributedSemaphore,
        entering(lambda permits: permits.hold(limit=1)),
        lambda permits: permits.in_use(),
    ),
    Claim(
        "DistributedLeaderElection.run",
        blocking.DistributedLeaderElection,
        lambda cell, cc, election: election.run(lambda term: None),
        lambda election: election.epoch(),
    ),
    Claim(
        "DistributedGroup.join",
        blocking.DistributedGroup[str],
        entering(lambda group: group.join("worker", "info")),
        lambda group: group.members(),
    ),
    Items("DistributedQueue.get", QUEUE, get),
    Items("DistributedQueue.take", QUEUE, take),
    Items("DistributedQueue.take_many", QUEUE, take_many),
]
