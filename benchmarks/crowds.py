"""Check that the cost of applying an operation does not grow with the number of waiters, items or watchers.

One in-memory replica applies each command in a separate block, as it would for a client that waits for each result.
"""

import statistics
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import count
from typing import Any

from benchmarks.benchmark import Benchmark, Case, Options, Picture, Plan
from benchmarks.figures import Column
from copycat.cli.measuring import Figures
from copycat.collections import DistributedMap
from copycat.collections import map_machine as maps
from copycat.coordination import DistributedLock, DistributedQueue, DistributedSemaphore, queue_machine
from copycat.coordination.claim_queue import CLAIM, RELEASE, WITHDRAW
from copycat.io.serializer import encode_key, encode_value
from copycat.raft.protocol.entries import ItemKind
from copycat.raft.protocol.wire import decode_results, encode_operations
from copycat.resource import Resource
from copycat.resource.operations import CATALOG, CREATE
from copycat.testing.local import Replicas

SIZES = (100, 10_000, 100_000)
EACH = 100  # background waiters, items or watchers per session
REPEATED = 300
SERIES = 5

CPU_US = Column("cpu_us", "CPU µs", 1)
VALUE = encode_value("x" * 100)


class Scene:
    """An in-memory replica with one resource, and the sessions that use that resource."""

    def __init__(self, kind: type[Resource]) -> None:
        machine = kind.machine_class()
        self._replicas = Replicas(kind)
        self._sequences: dict[int, int] = {}
        self.requests = count(1)
        self.own = self.begin()
        entry = self._apply(self.own, [CATALOG, 0, CREATE, "x", machine.type_name, machine.type_version, 1])
        self._target: int = entry[0][0]
        self.machine: Any = self._replicas.replicas[0].machine(self._target)

    def begin(self) -> int:
        """Register a new session, and return its ID."""
        session = self._replicas.register()
        self._sequences[session] = 0
        return session

    def end(self, session: int) -> None:
        self._replicas.end(session)
        self._replicas.blocks[:-1] = []

    def do(self, session: int, operation_id: int, *arguments: Any) -> Any:
        """Apply one command to the resource, and return its result."""
        return self._apply(session, [self._target, 1, operation_id, *arguments])[0]

    def fill(self, size: int, operation_id: int, arguments: Callable[[int], tuple[Any, ...]]) -> None:
        """Apply `size` commands from new sessions, with up to `COMMANDS_PER_SESSION` commands from each session."""
        for first in range(0, size, EACH):
            session = self.begin()
            numbers = range(first, min(first + EACH, size))
            self._apply(session, *([self._target, 1, operation_id, *arguments(number)] for number in numbers))

    def _apply(self, session: int, *operations: list[Any]) -> list[Any]:
        sequence = self._sequences[session]
        self._sequences[session] += len(operations)
        blob = encode_operations(list(operations))
        outcome: Any = self._replicas.append(ItemKind.COMMANDS, session, sequence + 1, sequence, len(operations), blob)
        self._replicas.blocks[:-1] = []
        return decode_results(outcome.data)


# -- what is measured --------------------------------------------------------------------------------------------------


def line(kind: type[Resource], *terms: int) -> Callable[[int], Callable[[], object]]:
    """Set up joining and leaving the wait queue of a held lock or semaphore that has many other waiters."""

    def make(size: int) -> Callable[[], object]:
        scene = Scene(kind)
        scene.do(scene.own, CLAIM, 0, -1, *terms)
        scene.fill(size, CLAIM, lambda number: (number + 1, -1, *terms))

        def wait_and_leave() -> None:
            request = next(scene.requests)
            scene.do(scene.own, CLAIM, request, -1, *terms)
            scene.do(scene.own, WITHDRAW, request)

        return wait_and_leave

    return make


def hand_over(size: int) -> Callable[[], object]:
    """Set up a lock with `size` requests, whose holder releases it to the next waiter and then requests it again."""
    scene = Scene(DistributedLock)
    scene.fill(size, CLAIM, lambda number: (number + 1, -1))

    def release() -> None:
        holder = scene.machine._holder
        scene.do(holder.session.id, RELEASE, scene.machine._token)
        scene.do(holder.session.id, CLAIM, size + next(scene.requests), -1)

    return release


def come_and_go(size: int) -> Callable[[], object]:
    """Set up opening and closing a session while other sessions have `size` requests queued for a lock."""
    scene = Scene(DistributedLock)
    scene.fill(size, CLAIM, lambda number: (number + 1, -1))
    return lambda: scene.end(scene.begin())


def put_item(size: int) -> Callable[[], object]:
    scene = Scene(DistributedQueue)
    scene.fill(size, queue_machine.PUT, lambda _: (VALUE, 0, 0))
    return lambda: scene.do(scene.own, queue_machine.PUT, VALUE, 0, 0)


def do_item(size: int) -> Callable[[], object]:
    """Set up taking and finishing an item of a queue. Each call also puts an item, so the size stays constant."""
    scene = Scene(DistributedQueue)
    scene.fill(size, queue_machine.PUT, lambda _: (VALUE, 0, 0))

    def put_take_and_finish() -> None:
        scene.do(scene.own, queue_machine.PUT, VALUE, 0, 0)
        token, *_ = scene.do(scene.own, CLAIM, next(scene.requests), -1, 0, 5)
        scene.do(scene.own, queue_machine.DONE, token)

    return put_take_and_finish


def put_watched(size: int) -> Callable[[], object]:
    """Set up a put to a map that has `size` watches on different prefixes, only one of which matches the key."""
    scene = Scene(DistributedMap)
    scene.fill(size, maps.WATCH, lambda number: (encode_key(f"{number:07}/"),))
    key = encode_key("0000000/flag")
    return lambda: scene.do(scene.own, maps.PUT, key, VALUE, 0, 0)


def put_listened_to(size: int) -> Callable[[], object]:
    """Set up a put to a map that has `size` listeners on different keys, only one of which matches."""
    scene = Scene(DistributedMap)
    scene.fill(size, maps.LISTEN, lambda number: (maps.UPDATED, encode_key(number)))
    key = encode_key(0)
    return lambda: scene.do(scene.own, maps.PUT, key, VALUE, 0, 0)


SCENES: dict[str, Callable[[int], Callable[[], object]]] = {
    "lock: wait in line, and leave it; waiters": line(DistributedLock),
    "lock: release for the next, and ask again; waiters": hand_over,
    "semaphore: wait in line, and leave it; waiters": line(DistributedSemaphore, 1, 1),
    "a session begins and ends; waiters of others": come_and_go,
    "queue: put; items": put_item,
    "queue: put, take and have done; items": do_item,
    "map: put, one hears; watchers": put_watched,
    "map: put, one hears; listeners": put_listened_to,
}


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    def case(scene: str, size: int) -> Case:
        async def measure() -> Figures:
            return {"cpu_us": time_of(SCENES[scene](size), options.pick(REPEATED, 1))}

        return Case(f"{scene} {size:,}", measure)

    yield Plan([case(scene, size) for scene in SCENES for size in options.pick(SIZES, (3,))])


def time_of(act: Callable[[], object], repeated: int) -> float:
    """Return the CPU time of one call in microseconds, as the median of several series of calls."""
    series = []
    for _ in range(SERIES):
        began = time.thread_time()
        for _ in range(repeated):
            act()
        series.append((time.thread_time() - began) / repeated * 1e6)
    return statistics.median(series)


BENCHMARK = Benchmark(
    name="crowds",
    question="The CPU time to apply an operation, by the number of other waiters, items or watchers.",
    columns=(CPU_US,),
    picture=Picture(CPU_US, "lines"),
    prepare=prepare,
)
