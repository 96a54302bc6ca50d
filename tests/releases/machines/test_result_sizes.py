"""This release and 0.9.0 keep the same bytes for results around every size limit, and have the same state hashes.

0.9.0 encodes every result before it looks at the size, so it is the reference for the sizes that are now calculated.
"""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from tools.release.released import HERE, Release, released

from copycat.collections import map_machine
from copycat.etcd import machine as etcd
from copycat.etcd.messages import (
    UNBOUNDED_RANGE_END,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    SortOrder,
    SortTarget,
    TxnRequest,
)
from copycat.raft.protocol.entries import RESULT_BYTES_MAX, RESULTS_BYTES_MAX, SPLIT_RESULTS_BYTES_MAX
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.operations import RESULT_TOO_LARGE
from copycat.raft.protocol.wire import decode_results, encode_operations
from copycat.resource.operations import CATALOG, TOGETHER
from tests.resource.large_results import ASK, LISTEN, MIB, PUBLISH, RAISE, SHAPES, Member

pytestmark = pytest.mark.timeout(180)

NEWEST_OF_0_9 = Level.METRICS_RIGHT
LEVELS = [
    NEWEST_OF_0_9,
    *(pytest.param(each, marks=pytest.mark.long) for each in (1, 2, Level.DEPTH_LIMITED, Level.RESULTS_IN_PARTS - 1)),
]
BYTES_IN_ANSWER = 6  # the headers of the array and of large bytes


class Pair:
    """A member of this release and one of 0.9.0. Each step is done by both, which must agree."""

    def __init__(self, level: int = NEWEST_OF_0_9, *, is_single: bool = False) -> None:
        self.new = Member(HERE, level, is_single=is_single)
        self.old = Member(released("8ba5934e"), level, is_single=is_single)

    def run(self, *operations: list[Any]) -> list[bool]:
        """Apply a batch, and return for each result whether it was too large."""
        new, old = (member.run(*operations) for member in (self.new, self.old))
        is_same = list(map(_fields, new)) == list(map(_fields, old))  # pytest would print megabytes
        assert is_same, [str(_fields(each))[:200] for each in (*new[:2], *old[:2])]
        return [_is_too_large(each) for run in new if hasattr(run, "data") for each in decode_results(run.data)]

    def ask(self, *operations: list[Any]) -> list[bool] | None:
        """Run a batch of queries, and return the same as `run`, or None if there was no answer."""
        new, old = (member.ask(*operations) for member in (self.new, self.old))
        is_same = new == old
        assert is_same, (new and new[:200], old and old[:200])
        return None if new is None else list(map(_is_too_large, decode_results(new)))

    def each(self, step: Callable[[Member], object]) -> None:
        step(self.new)
        step(self.old)

    def check_states(self) -> None:
        assert self.new.hashes() == self.old.hashes()


def _fields(outcome: Any) -> tuple[Any, ...]:
    return tuple(outcome) if isinstance(outcome, tuple) else (outcome.session, int(outcome.why))


def _is_too_large(result: Any) -> bool:
    return getattr(result, "kind", "") == RESULT_TOO_LARGE


@pytest.mark.long
@pytest.mark.parametrize("level", LEVELS)
def test_a_single_result_becomes_too_large_at_the_same_byte(level: int) -> None:
    pair = Pair(level)
    largest = RESULTS_BYTES_MAX - BYTES_IN_ANSWER

    for size in (largest, largest + 1, RESULT_BYTES_MAX + 1):
        assert pair.run(pair.new.returning("bytes", size)) == [size > largest]
        assert pair.ask(pair.new.returning("bytes", size, operation_id=ASK)) == [size > largest]
    pair.check_states()


@pytest.mark.long
def test_a_batch_exceeds_its_limit_at_the_same_byte() -> None:
    pair = Pair()
    first = pair.new.returning("list", MIB, 12)
    first_size = 1 + 12 * (MIB + 5)
    largest = SPLIT_RESULTS_BYTES_MAX - 1 - 2 * first_size - 5

    assert pair.run(first, first, pair.new.returning("bytes", largest)) == [False] * 3
    assert pair.run(first, first, pair.new.returning("bytes", largest + 1)) == [True, True, False]
    pair.check_states()


@pytest.mark.long
def test_in_a_batch_of_two_one_result_may_exceed_the_limit_of_a_single_result() -> None:
    pair = Pair()
    largest = SPLIT_RESULTS_BYTES_MAX // 2 - 100 - BYTES_IN_ANSWER - 1
    other = pair.new.returning("list", MIB, 17)

    assert pair.run(pair.new.returning("list", largest), other) == [False, True]
    assert pair.run(other, pair.new.returning("list", largest + 1)) == [True, True]


@pytest.mark.nightly_after(4)
@pytest.mark.long
@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("is_single", [False, pytest.param(True, marks=pytest.mark.long)])
def test_results_and_errors_of_every_shape_are_the_same(level: int, is_single: bool) -> None:
    pair = Pair(level, is_single=is_single)
    member = pair.new

    for shape in SHAPES:
        pair.run(member.returning(shape, MIB, 17))
        pair.run(member.typed(shape, MIB // 4, 5))
        pair.ask(member.returning(shape, MIB, 17, ASK))
    mixed = [member.returning(shape, size) for size in (10, 300_000, 3 * MIB) for shape in SHAPES]
    mixed += [[member.amplifier, 0, RAISE, size] for size in (10, 3 * MIB)]
    assert set(pair.run(*[member.returning("list", MIB, 11)] * 3, *mixed)) == {True, False}
    pair.check_states()


@pytest.mark.slow
@pytest.mark.parametrize("level", LEVELS)
def test_batches_of_a_map_are_the_same(level: int) -> None:
    pair = Pair(level)
    member = pair.new
    pair.run(member.put(b"large", bytes(MIB - 100)), member.put(b"small", b"1"))
    get = [member.map, 0, map_machine.GET, b"large"]

    assert pair.ask(*[get] * 15) == [False] * 15
    assert pair.ask(*[get] * 16) is None
    assert pair.ask([member.map, 0, map_machine.GET_MANY, [b"large"] * 17]) == [True]
    absent = [member.put(key, b"", map_machine.PUT_IF_ABSENT) for key in (b"large", b"small")]
    assert pair.run(*absent * 33) == [True, False] * 33
    pair.check_states()


EVERY_KEY = RangeRequest(UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END)
RANGES = (
    EVERY_KEY,
    EVERY_KEY,
    RangeRequest(b"k00001"),
    RangeRequest(b"none"),
    RangeRequest(UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END, limit=3),
    RangeRequest(UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END, limit=(1 << 64) - 1, keys_only=True),
    RangeRequest(UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END, count_only=True),
    RangeRequest(UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END, revision=20),
    RangeRequest(
        UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END, limit=17, sort_order=SortOrder.DESCEND, sort_target=SortTarget.MOD
    ),
    RangeRequest(UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END, limit=2, sort_target=SortTarget.VALUE, keys_only=True),
    RangeRequest(UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END, min_mod_revision=10, max_create_revision=15),
)


@pytest.mark.long
@pytest.mark.parametrize("kept", [0, 100])
def test_etcd_transactions_have_the_same_sizes_and_effects(kept: int) -> None:
    pair = Pair()
    member = pair.new
    pair.run([member.etcd, 0, etcd.KEEP, kept])
    pair.each(lambda each: each.fill_etcd(30, 100_000))
    put = PutRequest(b"k00002", prev_kv=True, ignore_value=True)
    delete = DeleteRangeRequest(b"k00010", b"k00028", prev_kv=True)
    reads = TxnRequest(success=RANGES)

    assert pair.ask(member.read(reads)) == [False]
    assert pair.ask(member.read(TxnRequest(success=(reads, reads)))) == [True]
    assert pair.run(member.write(TxnRequest(success=(put, reads)))) == [False]
    assert pair.run(member.write(TxnRequest(success=(reads, reads, put, reads, delete, reads)))) == [True]
    pair.check_states()
    many = member.write(TxnRequest(success=(*[put] * 170, PutRequest(b"new"))))
    assert pair.run([CATALOG, 0, TOGETHER, encode_operations([many])]) == [True]
    pair.check_states()


@pytest.mark.long
def test_oversized_key_list_of_a_lease_fails_in_both_releases() -> None:
    pair = Pair()
    member = pair.new
    pair.run([member.etcd, 0, etcd.GRANT, 1, 60])
    pair.run(*[member.write(PutRequest(bytes([number]) * MIB, lease=1)) for number in range(17)])

    assert pair.ask([member.etcd, 0, etcd.TIME_TO_LIVE, 1]) == [True]


@pytest.mark.slow
@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("may_miss", [True, False])
def test_large_events_leave_the_same_state_and_snapshot(level: int, may_miss: bool) -> None:
    pair = Pair(level)
    target = pair.new.amplifier
    pair.run(*[[target, instance, LISTEN] for instance in (300, 1, 70_000)])

    for size, count in ((10, 1), (200_000, 1), (100, 20), (MIB, 17)):
        pair.run([target, 0, PUBLISH, may_miss, size, count])
        pair.check_states()
        new, old = (_snapshot(member) for member in (pair.new, pair.old))
        is_same = new == old
        assert is_same


OVERSIZED_RESULT = """
import asyncio, os, sys
import copycat
from copycat.errors import TooLargeError
from copycat.etcd.messages import PutRequest, RangeRequest, TxnRequest
from copycat.etcd.store import EtcdStore

async def main(directory, step):
    async with copycat.open(directory) as cc:
        store = await cc.create("etcd", EtcdStore)
        if step == "read":
            print((await store.range(RangeRequest(b"done"))).count, open("/proc/self/status").read(), flush=True)
            return
        await store.put(PutRequest(b"large", bytes(1_000_000)))
        ranges = TxnRequest(success=(RangeRequest(b"large"),) * 50)
        try:
            await store.txn(TxnRequest(success=(PutRequest(b"done"), *[ranges] * 4)))
        except TooLargeError as error:
            print(error.outcome.name, flush=True)
        os._exit(0)  # without a snapshot

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.process
@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="reads the peak memory of a process from /proc")
def test_a_directory_of_0_9_with_an_oversized_result_starts_with_little_memory(tmp_path: Path) -> None:
    def run(release: Release, step: str) -> str:
        command = [sys.executable, "-c", OVERSIZED_RESULT, str(tmp_path), step]
        return subprocess.check_output(command, env=release.environment(), text=True)

    assert run(released("8ba5934e"), "write") == "APPLIED\n"

    count, status = run(HERE, "read").split(maxsplit=1)

    assert count == "1"
    assert int(status.split("VmHWM:")[1].split()[0]) * 1024 < 150 * MIB


def _snapshot(member: Member) -> list[bytes]:
    records = member.release.module("raft.machine.snapshot").capture(member.executor)
    return list(member.release.module("raft.protocol.wire").encode_chunks(records))
