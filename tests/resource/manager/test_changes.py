"""Tests that the change tracker reports every key whose answer a block has changed.

`python -m tests.resource.manager.test_changes FIRST_SEED COUNT` runs more seeds.
"""

import logging
import sys
from collections import Counter
from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

from copycat.atomic import DistributedCounter, counter
from copycat.collections import DistributedCache, DistributedMap, cache, map_machine
from copycat.collections.map_machine import MapMachine
from copycat.coordination import DistributedLock
from copycat.raft.machine.changes import NO_ANSWER, Changes, ChangeTracker
from copycat.raft.machine.executor import LogExecutor
from copycat.raft.machine.snapshot import capture
from copycat.raft.protocol.wire import decode_results, encode_operations
from copycat.resource import Commit, Executor
from copycat.resource.operations import CATALOG, DELETE
from tests.resource.equivalence import bounded, draw_bounds, new_executor
from tests.resource.equivalence_workload import ADMIN, KEYS, PART, Workload
from tests.resource.manager.logs import Log

KEYED_TYPES = ["copycat.map", "copycat.cache", "copycat.set"]
TYPES = [*KEYED_TYPES, "copycat.value", "copycat.counter"]


@pytest.fixture(autouse=True)
def quiet(caplog: pytest.LogCaptureFixture) -> None:
    """Many commands fail on purpose, and each would be logged with its traceback."""
    caplog.set_level(logging.CRITICAL, "copycat")


def query_all_keys(executor: LogExecutor) -> Iterator[tuple[tuple[int, bytes], list[Any]]]:
    """Yield the results of `get`, and of `entry` if there is one, for every key of every resource."""
    for target, host in executor.machines.hosts.items():
        name = host.machine.type_name
        ids = [map_machine.GET, map_machine.ENTRY] if name == "copycat.map" else [map_machine.GET]
        for key in [*KEYS, PART] if name in KEYED_TYPES else [b""] if name in TYPES else []:
            queries = [[target, 0, each, key] if key else [target, 0, each] for each in ids]
            yield (
                (target, key),
                decode_results(executor.query(None, encode_operations(queries), len(ids), ADMIN) or b""),
            )


def check_seed(seed: int) -> Counter[str]:
    """Apply a random log with and without a tracker, and return how often keys and whole resources were reported."""
    random = Random(seed)
    bounds = draw_bounds(random)
    reference = new_executor()
    tracked = new_executor()
    reports: list[Changes] = []
    tracker = tracked.track_changes(reports.append)
    newest = reference.machines.levels
    levels = newest if random.random() < 0.75 else {name: random.randint(1, each) for name, each in newest.items()}
    workload = Workload(random, reference, list(dict.fromkeys([TYPES[seed % 5], random.choice(TYPES)])), levels, newest)
    counts = Counter[str]()
    before: dict[tuple[int, bytes], list[Any]] = {}
    with bounded(bounds):
        for _ in range(60):
            block = workload.next_block()
            reference.apply(block)
            tracked.apply(block)
            changes = reports.pop()
            where = f"seed {seed}, index {reference.applied_index}, changes {changes}"
            after = dict(query_all_keys(reference))
            for (target, key), answer in before.items():
                if after.get((target, key)) != answer:
                    keys = changes.get(target, ())
                    assert keys is None or key in keys, f"{key!r} of resource {target} was not reported: {where}"
                    counts["whole" if keys is None else "key"] += 1
            for (target, key), answer in after.items():
                assert tracker.read(target, key) == answer[0], where
            before = after
        assert list(capture(tracked)) == list(capture(reference)), f"tracking changed the state: seed {seed}"
    return counts


@pytest.mark.slow
def test_every_changed_answer_is_reported_in_random_logs() -> None:
    counts = sum(map(check_seed, range(5)), Counter[str]())

    assert counts["key"] > 50
    assert counts["whole"] > 50


@pytest.mark.nightly_after(8)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(5, 30))
def test_every_changed_answer_is_reported_in_more_random_logs(seed: int) -> None:
    assert check_seed(seed)


class TrackedLog(Log):
    """A log with one resource, whose first replica has a change tracker."""

    def __init__(self, resource: Any) -> None:
        super().__init__(resource)
        self.executor = self.replicas.replicas[0].executor
        self.reports: list[Changes] = []
        self.tracker: ChangeTracker = self.executor.track_changes(self.reports.append)

    def changes_of(self, *arguments: Any) -> set[bytes] | None:
        self.apply([self.target, 0, *arguments])
        return self.reports[-1][self.target]


def test_map_reports_only_the_keys_that_were_written() -> None:
    log = TrackedLog(DistributedMap)

    assert log.changes_of(map_machine.PUT, b"sa", b"\x01", 0, 0) == {b"sa"}
    assert log.changes_of(map_machine.PUT_IF_ABSENT, b"sa", b"\x02", 0, 0) == set()
    assert log.changes_of(map_machine.REMOVE, b"sb") == set()
    assert log.changes_of(map_machine.REMOVE, b"sa") == {b"sa"}
    assert log.changes_of(map_machine.CLEAR) is None


def test_read_that_saw_an_entry_expire_ahead_of_the_log_invalidates_its_resource() -> None:
    log = TrackedLog(DistributedMap)
    log.changes_of(map_machine.PUT, b"sa", b"\x01", 1000, 0)
    with log.executor.reading_at(log.executor.context.time + 2000):
        pass

    assert log.changes_of(map_machine.REMOVE, b"sb") is None
    assert log.changes_of(map_machine.REMOVE, b"sb") == set()


def test_machine_that_cannot_vouch_for_its_keys_is_reported_as_a_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    log = TrackedLog(DistributedCounter)
    machine = log.executor.machines.hosts[log.target].machine
    monkeypatch.setattr(type(machine), "_start_recording_keys", lambda _: set())
    log.tracker.before_change(log.target, is_whole=False)
    log.tracker.report()

    assert log.reports[-1] == {log.target: None}


def test_cache_reports_evicted_keys() -> None:
    log = TrackedLog(DistributedCache)
    log.changes_of(cache.SET_LIMIT, 300)
    log.changes_of(cache.PUT, b"sa", b"\x01", 0)
    log.changes_of(cache.PUT, b"sb", b"\x01", 0)

    assert log.changes_of(cache.PUT, b"sc", b"\x01", 0) == {b"sa", b"sc"}


def test_new_command_of_a_built_in_machine_cannot_change_entries_unnoticed(monkeypatch: pytest.MonkeyPatch) -> None:
    def rename(machine: MapMachine, _commit: Commit, old: bytes, new: bytes) -> None:
        machine._entries.update({new: machine._entries[old]})
        del machine._entries[old]

    log = TrackedLog(DistributedMap)
    monkeypatch.setitem(log.executor.machines.hosts[log.target].table.commands, 99, rename)
    log.changes_of(map_machine.PUT, b"sa", b"\x01", 0, 0)

    assert log.changes_of(99, b"sa", b"sb") == {b"sa", b"sb"}


def test_subclass_of_a_built_in_machine_is_reported_as_a_whole_and_is_not_read() -> None:
    class Maskable(MapMachine, name="acme.maskable", version=MapMachine.latest_version, upgrades=1):
        def configure(self, executor: Executor) -> None:
            super().configure(executor)
            executor.register_command(99, self._mask)

        def _mask(self, commit: Commit) -> None: ...

    class MaskableMap(DistributedMap[str, int], machine=Maskable): ...

    log = TrackedLog(MaskableMap)

    assert log.changes_of(99) is None
    assert log.tracker.read(log.target, b"sa") is NO_ANSWER


def test_deleted_resource_is_reported_as_a_whole_even_after_a_write_in_the_same_block() -> None:
    log = TrackedLog(DistributedMap)
    log.apply([log.target, 0, map_machine.PUT, b"sa", b"\x01", 0, 0], [CATALOG, 0, DELETE, "x", 0])

    assert log.reports[-1][log.target] is None
    assert log.tracker.read(log.target, b"sa") is NO_ANSWER


def test_restore_from_a_backup_reports_every_resource_as_a_whole() -> None:
    log = TrackedLog(DistributedMap)
    log.executor.restart_as_new_cluster(1 << 30)

    assert log.reports == [{CATALOG: None, log.target: None}]


def test_lock_has_no_plain_read() -> None:
    log = TrackedLog(DistributedLock)

    assert log.tracker.read(log.target, b"") is NO_ANSWER


def test_counter_is_reported_as_a_whole() -> None:
    log = TrackedLog(DistributedCounter)

    assert log.changes_of(counter.SET_WITH_TTL, 1, 500) is None


if __name__ == "__main__":
    logging.disable()
    first_seed, count = map(int, sys.argv[1:])
    total = sum(map(check_seed, range(first_seed, first_seed + count)), Counter[str]())
    sys.stdout.write(f"{count} seeds: every changed answer was reported, {dict(total)}\n")
