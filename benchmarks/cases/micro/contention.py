"""Check that the cost of applying an operation does not grow with the number of waiters, items or watchers.

One in-memory replica applies each command in a separate block, as it would for a client that waits for each result.
"""

import statistics
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import count
from typing import Any

from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.reporting.figures import Column
from copycat.cli.measuring import Measurements
from copycat.collections import DistributedMap
from copycat.collections import map_machine as maps
from copycat.coordination import DistributedLock, DistributedQueue, DistributedSemaphore, queue_machine
from copycat.coordination.wait_queue import ACQUIRE, RELEASE, WITHDRAW
from copycat.io.serializer import encode_key, encode_value
from copycat.raft.protocol.entries import ItemKind
from copycat.raft.protocol.wire import decode_results, encode_operations
from copycat.resource import Resource
from copycat.resource.operations import CATALOG, CREATE
from copycat.testing.local import Replicas

SIZES = (100, 10_000, 100_000)
COMMANDS_PER_SESSION = 100  # background waiters, items or watchers per session
CALLS_PER_SERIES = 300
SERIES_COUNT = 5

CPU_US = Column("cpu_us", "CPU µs", 1)
VALUE = encode_value("x" * 100)


class ResourceFixture:
    """An in-memory replica with one resource, and the sessions that use that resource."""

    def __init__(self, resource_type: type[Resource]) -> None:
        machine = resource_type.machine_class()
        self._replicas = Replicas(resource_type)
        self._sequences: dict[int, int] = {}
        self.request_ids = count(1)
        self.main_session = self.open_session()
        entry = self._apply(self.main_session, [CATALOG, 0, CREATE, "x", machine.type_name, machine.type_version, 1])
        self._resource_id: int = entry[0][0]
        self.machine: Any = self._replicas.replicas[0].machine(self._resource_id)

    def open_session(self) -> int:
        """Register a new session, and return its ID."""
        session = self._replicas.register()
        self._sequences[session] = 0
        return session

    def close_session(self, session: int) -> None:
        self._replicas.end(session)
        self._replicas.blocks[:-1] = []

    def apply_command(self, session: int, operation_id: int, *arguments: Any) -> Any:
        """Apply one command to the resource, and return its result."""
        return self._apply(session, [self._resource_id, 1, operation_id, *arguments])[0]

    def populate(self, size: int, operation_id: int, arguments: Callable[[int], tuple[Any, ...]]) -> None:
        """Apply `size` commands from new sessions, with up to `COMMANDS_PER_SESSION` commands from each session."""
        for first in range(0, size, COMMANDS_PER_SESSION):
            session = self.open_session()
            numbers = range(first, min(first + COMMANDS_PER_SESSION, size))
            self._apply(session, *([self._resource_id, 1, operation_id, *arguments(number)] for number in numbers))

    def _apply(self, session: int, *operations: list[Any]) -> list[Any]:
        sequence = self._sequences[session]
        self._sequences[session] += len(operations)
        blob = encode_operations(list(operations))
        outcome: Any = self._replicas.append(ItemKind.COMMANDS, session, sequence + 1, sequence, len(operations), blob)
        self._replicas.blocks[:-1] = []
        return decode_results(outcome.data)


# -- what is measured --------------------------------------------------------------------------------------------------


def setup_wait_and_withdraw(kind: type[Resource], *terms: int) -> Callable[[int], Callable[[], object]]:
    """Set up joining and leaving the wait queue of a held lock or semaphore that has many other waiters."""

    def setup(size: int) -> Callable[[], object]:
        scene = ResourceFixture(kind)
        scene.apply_command(scene.main_session, ACQUIRE, 0, -1, *terms)
        scene.populate(size, ACQUIRE, lambda number: (number + 1, -1, *terms))

        def wait_and_leave() -> None:
            request = next(scene.request_ids)
            scene.apply_command(scene.main_session, ACQUIRE, request, -1, *terms)
            scene.apply_command(scene.main_session, WITHDRAW, request)

        return wait_and_leave

    return setup


def setup_lock_handoff(size: int) -> Callable[[], object]:
    """Set up a lock with `size` requests, whose holder releases it to the next waiter and then requests it again."""
    scene = ResourceFixture(DistributedLock)
    scene.populate(size, ACQUIRE, lambda number: (number + 1, -1))

    def release() -> None:
        holder = scene.machine._holder
        scene.apply_command(holder.session.id, RELEASE, scene.machine._fencing_token)
        scene.apply_command(holder.session.id, ACQUIRE, size + next(scene.request_ids), -1)

    return release


def setup_session_churn(size: int) -> Callable[[], object]:
    """Set up opening and closing a session while other sessions have `size` requests queued for a lock."""
    scene = ResourceFixture(DistributedLock)
    scene.populate(size, ACQUIRE, lambda number: (number + 1, -1))
    return lambda: scene.close_session(scene.open_session())


def setup_queue_put(size: int) -> Callable[[], object]:
    scene = ResourceFixture(DistributedQueue)
    scene.populate(size, queue_machine.PUT, lambda _: (VALUE, 0, 0))
    return lambda: scene.apply_command(scene.main_session, queue_machine.PUT, VALUE, 0, 0)


def setup_queue_cycle(size: int) -> Callable[[], object]:
    """Set up taking and finishing an item of a queue. Each call also puts an item, so the size stays constant."""
    scene = ResourceFixture(DistributedQueue)
    scene.populate(size, queue_machine.PUT, lambda _: (VALUE, 0, 0))

    def put_take_and_finish() -> None:
        scene.apply_command(scene.main_session, queue_machine.PUT, VALUE, 0, 0)
        token, *_ = scene.apply_command(scene.main_session, ACQUIRE, next(scene.request_ids), -1, 0, 5)
        scene.apply_command(scene.main_session, queue_machine.DONE, token)

    return put_take_and_finish


def setup_put_with_watchers(size: int) -> Callable[[], object]:
    """Set up a put to a map that has `size` watches on different prefixes, only one of which matches the key."""
    scene = ResourceFixture(DistributedMap)
    scene.populate(size, maps.WATCH, lambda number: (encode_key(f"{number:07}/"),))
    key = encode_key("0000000/flag")
    return lambda: scene.apply_command(scene.main_session, maps.PUT, key, VALUE, 0, 0)


def setup_put_with_listeners(size: int) -> Callable[[], object]:
    """Set up a put to a map that has `size` listeners on different keys, only one of which matches."""
    scene = ResourceFixture(DistributedMap)
    scene.populate(size, maps.LISTEN, lambda number: (maps.UPDATED, encode_key(number)))
    key = encode_key(0)
    return lambda: scene.apply_command(scene.main_session, maps.PUT, key, VALUE, 0, 0)


SETUPS_BY_CASE: dict[str, Callable[[int], Callable[[], object]]] = {
    "lock: wait in line, and leave it; waiters": setup_wait_and_withdraw(DistributedLock),
    "lock: release for the next, and ask again; waiters": setup_lock_handoff,
    "semaphore: wait in line, and leave it; waiters": setup_wait_and_withdraw(DistributedSemaphore, 1, 1),
    "a session begins and ends; waiters of others": setup_session_churn,
    "queue: put; items": setup_queue_put,
    "queue: put, take and have done; items": setup_queue_cycle,
    "map: put, one hears; watchers": setup_put_with_watchers,
    "map: put, one hears; listeners": setup_put_with_listeners,
}


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    def case(scene: str, size: int) -> Case:
        async def measure() -> Measurements:
            return {"cpu_us": cpu_us_per_call(SETUPS_BY_CASE[scene](size), options.full_or_tiny(CALLS_PER_SERIES, 1))}

        return Case(f"{scene} {size:,}", measure)

    yield Plan([case(scene, size) for scene in SETUPS_BY_CASE for size in options.full_or_tiny(SIZES, (3,))])


def cpu_us_per_call(act: Callable[[], object], repeated: int) -> float:
    """Return the CPU time of one call in microseconds, as the median of several series of calls."""
    series = []
    for _ in range(SERIES_COUNT):
        began = time.thread_time()
        for _ in range(repeated):
            act()
        series.append((time.thread_time() - began) / repeated * 1e6)
    return statistics.median(series)


BENCHMARK = Benchmark(
    name="contention",
    description="The CPU time to apply an operation, by the number of other waiters, items or watchers.",
    columns=(CPU_US,),
    chart=ChartSpec(CPU_US, "lines"),
    prepare=prepare,
)
