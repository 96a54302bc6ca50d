"""Tests that snapshots and comparisons of a large state span many event-loop iterations, yet reflect one instant."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import Enum
from functools import partial
from pathlib import Path
from typing import Any, get_origin

import pytest

from copycat import CopycatReplica, Storage
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import DistributedQueue
from copycat.errors import SerializationError
from copycat.io import serializer
from copycat.io.serializer import CHUNK_TARGET_BYTES, Serializer
from copycat.io.transport import LocalTransport
from copycat.raft.machine import host, timers
from copycat.raft.machine.snapshot import SnapshotRecordKind
from copycat.raft.machine.tables import run_to_completion
from copycat.raft.protocol.entries import FragmentedPart
from copycat.raft.protocol.wire import FRAGMENT_BYTES, decode_chunks, encode_chunks, encode_msgpack
from copycat.raft.server import driver
from copycat.raft.server.machines import ScanPause
from copycat.raft.server.storage import snapshots
from copycat.resource import StateMachine, command, query


class Color(Enum):
    RED = "red"


@dataclass
class Job:
    id: int
    turns: int = 0


class Jobs(StateMachine, name="test.many jobs"):
    """Each command changes every job: a snapshot of two moments has jobs that differ."""

    jobs: dict[int, Job]

    def __init__(self) -> None:
        self.jobs = {number: Job(number) for number in range(1000)}

    @command
    def turn(self) -> None:
        for job in self.jobs.values():
            job.turns += 1

    @query
    def turns(self) -> list[int]:
        return sorted({job.turns for job in self.jobs.values()})


@pytest.mark.long
async def test_snapshot_capture_delays_commands_without_blocking_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(driver, "SCAN_SECONDS_PER_TURN", 0)  # one step in each turn
    monkeypatch.setattr("copycat.io.exact.writer.COLUMN_ITEMS_MAX", 64)

    def replica() -> CopycatReplica:
        storage = Storage(tmp_path)
        return CopycatReplica("a", "a=a:1", storage=storage, transport=LocalTransport(), thread=False, resources=[Jobs])

    async with replica() as cc:
        jobs: Any = await cc.create("jobs", Jobs)
        await jobs.turn()
        server = cc.server
        assert server.driver is not None
        taken = asyncio.ensure_future(server.take_snapshot())
        while not server.driver._pending_scans:  # noqa: ASYNC110  # it changes in some turn
            await asyncio.sleep(0)
        applied = server.driver.executor.applied_index
        turning = [asyncio.ensure_future(jobs.turn()) for _ in range(5)]
        turns = 0
        while server.driver._pending_scans:
            assert server.driver.executor.applied_index == applied
            await asyncio.sleep(0)
            turns += 1
        assert turns > 3
        await asyncio.gather(*turning)
        assert await taken == applied
    for file in tmp_path.glob("*.log"):
        assert file.stat().st_size  # what came after the snapshot is applied again
    async with replica() as cc:
        assert await (await cc.create("jobs", Jobs)).turns() == [6]


@pytest.mark.long
@pytest.mark.parametrize("is_written", [False, True])
@pytest.mark.parametrize("kind", [DistributedMap, DistributedSet, DistributedCache, DistributedQueue])
async def test_large_resource_is_copied_over_many_event_loop_iterations(
    kind: Any, is_written: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The copy is incremental whether the snapshot writer or a command triggers it."""
    for module in (timers, host):
        monkeypatch.setattr(module, "ENTRIES_COPIED_PER_STEP", 10)
    monkeypatch.setattr(driver, "SCAN_SECONDS_PER_TURN", 0)
    monkeypatch.setattr(snapshots, "ENCODE_SECONDS_PER_JOB", 0)
    make, steps, turn = timers.IncrementalCopier.run_steps, Counter[int](), 0

    def counted(copies: timers.IncrementalCopier) -> Iterator[None]:
        for _ in make(copies):
            steps[turn] += 1
            yield None

    monkeypatch.setattr(timers.IncrementalCopier, "run_steps", counted)
    async with CopycatReplica("a", "a=a:1", storage=Storage(tmp_path), transport=LocalTransport(), thread=False) as cc:
        much = await cc.create("much", kind)
        add = getattr(much, "put", None) or much.add
        add = partial(add, value=0) if kind in (DistributedMap, DistributedCache) else add
        await asyncio.gather(*(add(number, ttl=3600) for number in range(1000)))
        taken, written = asyncio.ensure_future(cc.server.take_snapshot()), []
        while not taken.done():
            turn += 1
            written += [add(-turn)] if is_written and turn % 10 == 1 else []
            await asyncio.sleep(0)
        await asyncio.gather(taken, *written)

    assert steps.total() >= 200
    assert max(steps.values()) <= 10


@pytest.mark.long
@pytest.mark.parametrize("to_compare", [False, True])
def test_incremental_encoding_takes_small_steps_and_matches_full_encoding(to_compare: bool) -> None:
    encode, whole = Serializer().encode_attribute, Serializer().encode_state
    for value in ({number: Job(number) for number in range(50_000)}, [b"x" * 10_000] * 1000, {"a": 1}, [], "text"):
        count = sum(1 for _ in encode(value, to_compare=to_compare))
        data = run_to_completion(encode(value, to_compare=to_compare))

        assert count >= len(data) // (4 * CHUNK_TARGET_BYTES)
        if not to_compare:
            assert data == whole(value)


@dataclass
class Sorts:
    """Every field can only be replaced."""

    number: int
    text: str | None
    share: float
    color: Color
    born: date
    price: Decimal
    raw: bytes = b""


@dataclass
class Tagged:
    tags: list[str]


@dataclass
class Mistaken:
    """Its field is annotated as what cannot change."""

    name: str


def large() -> dict[str, Any]:
    """Attributes that are copied, and others that are encoded at once."""
    return {
        "jobs": {number: Job(number) for number in range(300)},
        "sorts": [
            Sorts(2**70, "ä", float("nan"), Color.RED, date(2026, 1, 1), Decimal("1.50")),
            *(Sorts(number, None, 0.5, Color.RED, date(2026, 1, 1), Decimal(number)) for number in range(300)),
        ],
        "tagged": [Tagged(["a"]) for _ in range(300)],
        "mixed": [Job(1), *(Tagged([]) for _ in range(300))],
        "flat": dict.fromkeys(range(300), "text"),
        "nested": {number: [number] for number in range(300)},
        "keyed": {("a", number): Job(number) for number in range(300)},
    }


@pytest.mark.parametrize("name", large())
def test_snapshot_copy_is_unaffected_by_later_mutations(name: str) -> None:
    value, serializer = large()[name], Serializer().register(Color, id=2000)
    expected = serializer.encode_state(value)

    pieces = run_to_completion(serializer.copy_attribute(value))
    for each in [*(value.values() if isinstance(value, dict) else value)]:
        if isinstance(each, Job | Sorts):
            vars(each).update(dict.fromkeys(vars(each), -1))
        elif isinstance(each, Tagged):
            each.tags.append("later")
        elif isinstance(each, list):
            each.append(-1)
    value.clear()

    assert b"".join(pieces) == expected


def test_mutable_value_in_field_annotated_as_immutable_raises_serialization_error() -> None:
    strange: Any = ["a list"]
    pieces = run_to_completion(Serializer().copy_attribute([Mistaken(strange) for _ in range(100)]))

    with pytest.raises(SerializationError, match="a field of Mistaken holds a list"):
        b"".join(pieces)


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        ({number: Job(number) for number in range(200)}, dict[int, Job]),
        ([Tagged(["a"]) for _ in range(200)], list[Tagged]),
        ({("a", number): Color.RED for number in range(200)}, dict[tuple[str, int], Color]),
        ((1,) * 200, list[int]),  # another kind than it was encoded of
    ],
)
def test_large_attribute_decodes_incrementally_to_original_value(
    value: Any, kind: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(serializer, "CHUNK_TARGET_BYTES", 100)
    monkeypatch.setattr(serializer, "SNAPSHOT_CHUNK_ITEMS_MAX", 64)
    data = run_to_completion(Serializer().encode_attribute(value))

    found: Any = Serializer().decode_state(data, kind)

    assert found == (list(value) if isinstance(value, tuple) else value)
    assert type(found) is get_origin(kind)


def test_snapshot_part_encodes_identically_from_pieces_or_whole() -> None:
    for sizes in ([], [1, 2], [300] * 3, [70_000], [FRAGMENT_BYTES, 0, 5], [FRAGMENT_BYTES * 2 - 7, 9]):
        pieces = [bytes([number]) * size for number, size in enumerate(sizes)]
        whole = [SnapshotRecordKind.PART, encode_msgpack(["name", b"".join(pieces)])]

        chunks = [*encode_chunks([[SnapshotRecordKind.PART, FragmentedPart("name", pieces)]])]

        assert chunks == [*encode_chunks([whole])]
        assert [*decode_chunks(chunks)] == [whole]


@pytest.mark.stalls
async def test_slow_command_and_slow_snapshot_are_logged_with_resource_name(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(driver, "SLOW_OPERATION_MS", 0)  # everything counts as slow
    monkeypatch.setattr("copycat.raft.server.machines.SLOW_OPERATION_MS", 0)
    # Only the steps for the resource take time, whatever the real clock says.
    record_step = ScanPause.record_step
    monkeypatch.setattr(ScanPause, "record_step", lambda pause, part, _: record_step(pause, part, "jobs" in str(part)))

    async with CopycatReplica("a", "a=a:1", transport=LocalTransport(), thread=False, resources=[Jobs]) as cc:
        jobs: Any = await cc.create("jobs", Jobs)
        caplog.clear()
        for _ in range(3):
            await jobs.turn()
        await cc.server.take_snapshot()

    said = [record.getMessage() for record in caplog.records if "took" in record.getMessage()]
    assert len([each for each in said if "1 of turn on 'jobs'" in each]) == 1
    assert any("; resource 'jobs' of type" in each and "for a snapshot" in each for each in said)
