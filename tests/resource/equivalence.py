"""The property that a snapshot changes nothing, checked for one seed or in a campaign.

    python -m tests.resource.equivalence FIRST_SEED COUNT

Each seed draws tiny bounds, levels and a log. These replicas apply the log, and must agree in results, events, answers
to queries, and state:

- the reference, which is never restored and answers no query before the end;
- one that is never restored, answers queries, and takes snapshots lazily while it applies further blocks;
- some that are restored from a lazy snapshot, or from a snapshot of any other replica.
"""

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from random import Random
from typing import Any, Final

import pytest

from copycat.builtin_resources import BUILTIN_RESOURCES
from copycat.collections import cache, map_machine
from copycat.collections import set as set_
from copycat.coordination.locks import LIST_REQUESTS_WITH_KEYS
from copycat.coordination.wait_queue import LIST_REQUESTS, WaitQueueMachine
from copycat.raft.machine.executor import AdminCommandApplied, LogExecutor, Results, SessionRegistered
from copycat.raft.machine.snapshot import capture, capture_in_steps, restore
from copycat.raft.machine.tables import run_to_completion
from copycat.raft.protocol.entries import ItemKind, iterate_items
from copycat.raft.protocol.operations import OperationFailure
from copycat.raft.protocol.rights import Caller
from copycat.raft.protocol.wire import (
    decode_chunks,
    decode_operations,
    decode_results,
    encode_chunks,
    encode_operations,
)
from copycat.resource import operations as catalog
from copycat.resource.loading import state_machine_classes
from copycat.testing.local import ResourceReplica
from copycat.testing.replicas import Block
from copycat.testing.state_dump import dump_replica, replica_differences
from tests.resource.equivalence_workload import RESOURCES, Notes, Workload

BLOCKS: Final = 60
MACHINES: Final = state_machine_classes([*BUILTIN_RESOURCES, Notes])

BOUNDS: Final = {
    "ADMIN_HISTORY_MAX": (2, 5),
    "HISTORY_BYTES_MAX": (400,),
    "CHUNK_KEYS": (1, 2),
    "ENTRIES_COPIED_PER_STEP": (1, 3),
    "HISTORY_CHANGES_MAX": (2, 6),
    "DAY_MS": (20, 200),
    "EVENTS_BYTES_MAX": (2_000,),
    "EVENTS_COUNT_MAX": (16, 64),
    "SMALL_STATE_OBJECTS_MAX": (2,),
    "OBJECTS_FREED_PER_STEP": (1, 3),
    "REMOVE_AT_ONCE_MAX": (0, 2),
    "REMOVALS_PER_MS": (1, 2),
    "RESTORE_WINDOW_MS": (10, 300),
    "CACHED_KEYS_MAX": (1, 4),
    "PACKED_VALUE_BYTES_MAX": (0, 1),
    "PRUNE_INTERVAL_KEYS": (1, 2),
    "PRUNE_RADIUS_KEYS": (1, 3),
    "PAGE_SCANNED_KEYS_MAX": (1, 3),
    "PAGE_BYTES": (40,),
    "PAGE_BYTES_MAX": (40,),
    "PAGE_CHANGES_MAX": (1, 3),
    "PAGE_ITEMS_MAX": (1, 3),
    "PAGE_KEYS_MAX": (1, 3),
    "PART_BYTES": (1, 60),
    "EXPIRED_SKIPS_MAX": (1, 2, 3),
    "RESULTS_PART_BYTES": (30,),
    "RESTORE_BATCH_SIZE": (1, 2),
    "SORT_BATCH_KEYS": (1, 3),
    "SESSION_WINDOW": (20,),
    "STALE_HEAP_ENTRIES_ALLOWED": (1, 3),
    "TIMERS_PER_BLOCK_MAX": (1, 2, 5),
    "FAIR_SHARE_TIMERS": (1, 2),
    "RESOURCES_SIZED_PER_STEP": (1,),
    "_SESSIONS_PER_PART": (1,),
    "_STALE_TARGETS_MAX": (0,),
}
"""Tiny values for module constants. A value applies to every constant of that name in the `BOUNDED` packages."""

BOUNDED: Final = ("raft.machine", "raft.protocol.expiries", "resource", "collections", "coordination", "etcd.machine")

CURSORS: Final = {
    ("copycat.map", map_machine.PAGE): 4,
    ("copycat.map", map_machine.RANGE): 6,
    ("copycat.set", set_.PAGE): 4,
    ("copycat.set", set_.RANGE): 6,
    ("copycat.cache", cache.PAGE): 4,
    ("copycat.cache", cache.KEYS): 4,
}
"""The position of the cursor in the queries for a page of keys. Members sort keys on demand, so they may end a page at
different keys. All pages together must be the same."""


def draw_bounds(random: Random) -> dict[str, int]:
    """Draw tiny values for most bounds; the others keep their defaults."""
    return {name: random.choice(values) for name, values in BOUNDS.items() if random.random() < 0.8}


@contextmanager
def bounded(bounds: dict[str, int], package: str = "copycat") -> Iterator[None]:
    """Set these constants in the modules of `package` that are loaded."""
    prefixes = tuple(f"{package}.{each}" for each in BOUNDED)
    modules = [module for name, module in sys.modules.items() if name.startswith(prefixes)]
    with pytest.MonkeyPatch.context() as patch:
        for name, bound in bounds.items():
            owners = [module for module in modules if name in vars(module)]
            assert owners, f"no module has the bound {name}"
            for module in owners:
                patch.setattr(module, name, bound)
        yield


def new_executor() -> LogExecutor:
    """Make a replica of all built-in machines, at the first levels."""
    return ResourceReplica(MACHINES, {}).executor


def check_seed(seed: int) -> set[tuple[str, int | str]]:
    """Check the property. Consecutive seeds concentrate on the types of resources in turn.

    Returns:
        The operations that succeeded and the timers that were set, by type, and the acts that were done.

    Raises:
        AssertionError: Two replicas differ.
    """
    random = Random(seed)
    bounds = draw_bounds(random)
    reference = new_executor()
    newest = reference.machines.levels
    levels = newest if random.random() < 0.75 else {name: random.randint(1, each) for name, each in newest.items()}
    if levels["copycat.queue"] < 5:
        bounds.pop("EXPIRED_SKIPS_MAX", None)  # at these versions, a snapshot does change what happens at this bound
    types = list(dict.fromkeys([RESOURCES[seed % len(RESOURCES)], *random.sample(RESOURCES, 2)]))
    run = _Run(random, reference, Workload(random, reference, types, levels, newest))
    with bounded(bounds):
        try:
            for _ in range(BLOCKS):
                run.step()
            run.finish()
        except Exception as error:
            error.add_note(f"seed {seed}, index {reference.applied_index}, types {types}, bounds {bounds}")
            raise
    return run.exercised


class _LazySnapshot:
    """A snapshot that is written a few records at a time, and the blocks that have been applied since it began."""

    def __init__(self, executor: LogExecutor, expected: list[list[Any]]) -> None:
        self.expected = expected
        self.left = encode_chunks(run_to_completion(capture_in_steps(executor)), 1)
        self.chunks: list[bytes] = []
        self.blocks: list[tuple[Block, Any]] = []  # each with its effects on the reference


class _Run:
    """The replicas of one seed."""

    def __init__(self, random: Random, reference: LogExecutor, workload: Workload) -> None:
        self.exercised: set[tuple[str, int | str]] = set()
        self._random = random
        self._reference = reference
        self._workload = workload
        self._queried = new_executor()
        self._restored: list[LogExecutor] = []
        self._lazy: _LazySnapshot | None = None

    def step(self) -> None:
        """Apply a block on all replicas, and perhaps ask queries, and take or restore a snapshot."""
        random, block = self._random, self._workload.next_block()
        effects = _apply(self._reference, block)
        self._note_exercised(block, effects[0])
        if self._lazy is not None:
            self._lazy.blocks.append((block, effects))
            list(islice(self._queried.capture_before_applying(block), random.randrange(4)))
        for executor in (self._queried, *self._restored):
            assert _apply(executor, block) == effects, "results or events differ"
        for _ in range(random.choice([0, 0, 2, 6])):
            self._compare_query([self._queried, *(each for each in self._restored if random.random() < 0.8)])
        if random.random() < 0.35:
            records = self._compare_snapshots()
            self._restore(_records(random.choice([self._queried, *self._restored])))
            self._lazy = self._lazy or _LazySnapshot(self._queried, records)
        self._continue_lazy_snapshot(random.choice([0, 3, 30]))

    def finish(self) -> None:
        """Compare the final states in depth, also as those of a cluster that is restored from a backup."""
        self._continue_lazy_snapshot(sys.maxsize)
        executors = [self._reference, self._queried, *self._restored]
        for _ in range(20):
            self._compare_query(executors)
        self._compare_objects(executors[1:])
        for executor in executors:
            executor.restart_as_new_cluster(1 << 30)
        self._compare_snapshots()

    def _restore(self, records: list[list[Any]], blocks: list[tuple[Block, Any]] | None = None) -> None:
        """Add a replica that begins with a snapshot. It usually replaces the youngest, so that one lives long."""
        executor = new_executor()
        restore(executor, records)
        for block, effects in blocks or ():
            assert _apply(executor, block) == effects, "results or events differ after a lazy snapshot"
        if self._random.random() < 0.2:
            self._compare_objects([executor])
        if len(self._restored) == 2:
            del self._restored[self._random.random() < 0.8]
        self._restored.append(executor)

    def _continue_lazy_snapshot(self, count: int) -> None:
        lazy = self._lazy
        if lazy is None:
            return
        chunks = list(islice(lazy.left, count))
        lazy.chunks += filter(None, chunks)
        if len(chunks) < count:
            self._lazy = None
            records = list(decode_chunks(lazy.chunks))
            assert records == lazy.expected, "a lazy snapshot holds later changes"
            self._restore(records, lazy.blocks)

    def _compare_snapshots(self) -> list[list[Any]]:
        expected = _records(self._reference)
        for executor in (self._queried, *self._restored):
            for found, record in zip(_records(executor), expected, strict=True):
                assert found == record, f"snapshots differ: {found} and {record}"
        return expected

    def _compare_objects(self, executors: list[LogExecutor]) -> None:
        """Compare all attributes that are not `Derived`, which finds those that no snapshot holds."""
        expected = dump_replica(self._reference)
        for executor in executors:
            differences = replica_differences(expected, dump_replica(executor))
            assert not differences, f"states differ: {differences}"

    def _compare_query(self, executors: list[LogExecutor]) -> None:
        session, caller, operation = self._workload.next_query()
        if self._random.random() < 0.2:  # a client that stops after one page leaves the keys half sorted
            _ask(self._random.choice([self._queried, *self._restored]), session, caller, operation)
            return
        first, *others = [_whole_answer(executor, session, caller, operation) for executor in executors]
        assert all(each == first for each in others), f"answers to {operation} differ: {first} and {others}"
        self._note_operation(operation, first)

    def _note_exercised(self, block: Block, outcomes: list[Any]) -> None:
        runs = [each for each in outcomes if isinstance(each, Results)]
        results = {
            (run.session, at): each
            for run in runs
            for at, each in enumerate(decode_results(run.data), run.first_sequence)
        }
        batches = [item for item in iterate_items(block.body) if item[0] == ItemKind.COMMANDS]
        senders = [item[1] for item in batches]
        for _, session, first, _, _, blob in batches:
            if senders.count(session) > 1:
                continue  # a refused batch that is sent again may have the same sequence numbers as a new one
            for sequence, operation in enumerate(decode_operations(blob), first):
                if (session, sequence) in results:
                    self._note_operation(operation, results[session, sequence])
        acts = [each.command for each in outcomes if isinstance(each, AdminCommandApplied) and each.refusal is None]
        self.exercised.update(("copycat.access", act) for act in acts)
        hosts = self._reference.machines.hosts
        timers, _ = self._reference.context.timers.capture_pending()
        self.exercised.update((hosts[timer.target].machine.type_name, timer.method) for timer in timers)

    def _note_operation(self, operation: list[Any], result: Any) -> None:
        host = self._reference.machines.hosts.get(operation[0])
        if host is None or isinstance(result, OperationFailure):
            return
        self.exercised.add((host.machine.type_name, operation[2]))
        if (operation[0], operation[2]) == (catalog.CATALOG, catalog.TOGETHER) and isinstance(result, list):
            for step, each in zip(decode_operations(operation[3]), result, strict=True):
                self._note_operation(step, each)


def _records(executor: LogExecutor) -> list[list[Any]]:
    return list(decode_chunks(encode_chunks(capture(executor))))


def _apply(executor: LogExecutor, block: Block) -> tuple[list[Any], list[Any]]:
    """Apply a block, and return its outcomes and the events that wait for the sessions that got some."""
    outcomes = [each.session.id if isinstance(each, SessionRegistered) else each for each in executor.apply(block)]
    events: list[Any] = []
    for session_id in executor.take_published():
        session = executor.sessions.get(session_id)
        batches = [] if session is None or session.events is None else session.events.unacknowledged_batches()
        events.append((session_id, [(batch.index, batch.previous_index, [*batch.events]) for batch in batches]))
    return outcomes, events


def _ask(executor: LogExecutor, session: int, caller: Caller, operation: list[Any]) -> Any:
    data = executor.query(executor.sessions.get(session), encode_operations([operation]), 1, caller)
    return decode_results(data or b"")[0]


def _whole_answer(executor: LogExecutor, session: int, caller: Caller, operation: list[Any]) -> Any:
    """Return the answer to a query; for a page of keys, the contents of all pages."""
    answer = _ask(executor, session, caller, operation)
    if isinstance(answer, OperationFailure):
        return answer
    host = executor.machines.hosts[operation[0]]
    if (
        isinstance(host.machine, WaitQueueMachine)
        and operation[2] in (LIST_REQUESTS, LIST_REQUESTS_WITH_KEYS)
        and host.version < host.machine._first_version_with_request_ages
    ):
        return [*answer[:2], [row[:2] + row[3:] for row in answer[2] + answer[3]]]  # without the ages
    place = CURSORS.get((host.machine.type_name, operation[2]))
    if place is None:
        return answer
    contents = answer[1:]
    for _ in range(100):
        if answer[0] is None:
            return contents
        answer = _ask(executor, session, caller, [*operation[:place], answer[0], *operation[place + 1 :]])
        contents += answer[1:]
    raise AssertionError(f"the pages of {operation} do not end")


if __name__ == "__main__":
    logging.disable()  # thousands of commands fail on purpose
    first_seed, count = map(int, sys.argv[1:])
    for each in range(first_seed, first_seed + count):
        check_seed(each)
    sys.stdout.write(f"{count} seeds from {first_seed} on: no replica differed\n")
