"""Tests that a small request for a huge result uses little memory, and that its command still takes effect."""

import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from tools.release.released import HERE

from copycat.collections import map_machine
from copycat.errors import ProtocolError
from copycat.etcd import machine as etcd
from copycat.etcd.messages import UNBOUNDED_RANGE_END, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from copycat.raft.machine.snapshot import SnapshotRecordKind, capture, restore
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.operations import RESULT_TOO_LARGE
from copycat.raft.protocol.wire import (
    FRAGMENT_KIND,
    decode_chunks,
    decode_events,
    decode_results,
    encode_chunks,
    encode_events,
    encode_msgpack,
    encode_operations,
)
from copycat.raft.server.machines import new_executor
from copycat.resource.manager import ResourceManager
from copycat.resource.operations import CATALOG, TOGETHER
from tests.resource.large_results import ASK, LISTEN, MIB, PUBLISH, RAISE, Member, amplifier

COUNT = 200
"""Each request here asks for about so many MiB."""

Request = Callable[[Member], list[list[Any]]]


@contextmanager
def little_memory(mebibytes: int = 64) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak // MIB < mebibytes


@pytest.fixture
def member() -> Member:
    member = Member(HERE)
    member.run(member.put(b"large", bytes(MIB)), member.write(PutRequest(b"large", bytes(MIB))))
    return member


def kinds(outcomes: list[Any]) -> set[str]:
    return {result.kind for run in outcomes for result in decode_results(run.data)}


def transaction(*requests: Any) -> TxnRequest:
    return TxnRequest(success=requests)


RANGES = transaction(*[transaction(*[RangeRequest(b"large")] * 20)] * (COUNT // 20))
PAST_RANGES = transaction(PutRequest(b"large"), *[RangeRequest(b"large", revision=2)] * COUNT)
PUTS = transaction(*[PutRequest(b"large", prev_kv=True, ignore_value=True)] * COUNT)


def conflict(member: Member) -> list[Any]:
    """A transaction of the map whose reads are out of date, so that it returns the present values."""
    return [CATALOG, 0, TOGETHER, encode_operations([[member.map, 0, map_machine.WRITE, [b"large", 1] * COUNT, []]])]


COMMANDS: dict[str, Request] = {
    "etcd ranges": lambda member: [member.write(RANGES)],
    "etcd ranges in the past": lambda member: [member.write(PAST_RANGES)],
    "etcd puts with prev_kv": lambda member: [member.write(PUTS)],
    "etcd within a transaction": lambda member: [[CATALOG, 0, TOGETHER, encode_operations([member.write(RANGES)])]],
    "a batch of etcd": lambda member: [member.write(transaction(RangeRequest(b"large")))] * COUNT,
    "a batch of a map": lambda member: [member.put(b"large", b"", map_machine.PUT_IF_ABSENT)] * COUNT,
    "a conflict": lambda member: [conflict(member)],
    "references": lambda member: [member.returning("nested", MIB, COUNT)],
    "a batch of lists": lambda member: [member.returning("list", MIB, 2)] * (COUNT // 2),
    "a batch of texts": lambda member: [member.returning("text", MIB)] * COUNT,
    "a batch of methods": lambda member: [member.typed("bytes", MIB - 10, 1)] * COUNT,
    "a batch of errors": lambda member: [[member.amplifier, 0, RAISE, MIB]] * COUNT,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", COMMANDS)
def test_oversized_command_result_is_refused_without_being_allocated(name: str, member: Member) -> None:
    batch = member.batch(*COMMANDS[name](member))
    with little_memory():
        outcomes = member.apply(batch)

    assert kinds(outcomes) == {RESULT_TOO_LARGE}


def test_method_runs_but_its_oversized_result_is_not_allocated(member: Member) -> None:
    with little_memory():
        outcomes = member.run(member.typed("nested", MIB, COUNT))

    assert kinds(outcomes) == {"TooLargeError"}
    assert member.executor.machines.machine(member.amplifier).calls == 1


@pytest.mark.parametrize("level", [1, None])
@pytest.mark.parametrize(
    ("shape", "each", "count"), [("nested", COUNT, 1), ("list", 2, COUNT // 2), ("bytes", 1, COUNT)]
)
def test_single_machine_server_does_not_allocate_oversized_result(
    shape: str, each: int, count: int, level: int | None
) -> None:
    member = Member(HERE, level, is_single=True)
    with little_memory():
        outcomes = member.run(*[member.returning(shape, MIB, each)] * count)

    assert kinds(outcomes) == {RESULT_TOO_LARGE}
    assert member.executor.machines.hosts[0].machine.calls == count


QUERIES: dict[str, Request] = {
    "etcd ranges": lambda member: [member.read(RANGES)],
    "a batch of etcd": lambda member: [member.read(RangeRequest(b"large"))] * COUNT,
    "get_many": lambda member: [[member.map, 0, map_machine.GET_MANY, [b"large"] * COUNT]],
    "a batch of gets": lambda member: [[member.map, 0, map_machine.GET, b"large"]] * COUNT,
    "a batch of entries": lambda member: [[member.map, 0, map_machine.ENTRY, b"large"]] * COUNT,
    "a batch of pages": lambda member: [[member.map, 0, map_machine.PAGE, b"", b"", map_machine.ITEMS]] * COUNT,
    "a batch of changes": lambda member: [[member.etcd, 0, etcd.CHANGES, 1]] * COUNT,
    "references": lambda member: [member.returning("nested", MIB, COUNT, ASK)],
}


@pytest.mark.parametrize("name", QUERIES)
def test_oversized_query_result_is_refused_without_being_allocated(name: str, member: Member) -> None:
    queries = QUERIES[name](member)
    with little_memory():
        answer = member.ask(*queries)

    if len(queries) > 1:
        assert answer is None
    else:
        assert [each.kind for each in decode_results(answer or b"")] == [RESULT_TOO_LARGE]
    assert decode_results(member.ask([member.map, 0, map_machine.GET, b"large"]) or b"") == [bytes(MIB)]


def test_millions_of_malformed_queries_use_little_memory(member: Member) -> None:
    count = 2_000_000
    with little_memory():
        assert member.executor.query(None, bytes(count), count) is None


@pytest.mark.long
@pytest.mark.parametrize("kept", [0, 100])
def test_etcd_delete_range_does_not_copy_oversized_previous_values(kept: int, member: Member) -> None:
    member.run([member.etcd, 0, etcd.KEEP, kept])
    member.fill_etcd(80, MIB)
    with little_memory():
        outcomes = member.run(member.write(DeleteRangeRequest(UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END, prev_kv=True)))

    assert kinds(outcomes) == {RESULT_TOO_LARGE}
    assert len(member.executor.machines.machine(member.etcd)) == 0


@pytest.mark.long
@pytest.mark.parametrize("is_one_block", [True, False])
def test_equal_unacknowledged_results_share_memory(is_one_block: bool, member: Member) -> None:
    sessions = [member.register() for _ in range(10)]
    put = member.put(b"large", b"", map_machine.PUT_IF_ABSENT)
    batches = [member.batch(put, put, session=each, acknowledges=False) for each in sessions * (COUNT // 20)]
    with little_memory():
        for block in [batches] if is_one_block else [[each] for each in batches]:
            member.apply(*block)

    runs = [run for each in sessions for run in member.executor.sessions.get(each).stored_results]
    assert len(runs) == COUNT
    assert all(decode_results(run.data) == [bytes(MIB)] for run in runs)


@pytest.mark.long
def test_equal_results_and_events_share_memory_after_restore(member: Member) -> None:
    put = member.put(b"large", b"", map_machine.PUT_IF_ABSENT)
    member.apply(*[member.batch(put, acknowledges=False) for _ in range(COUNT)])
    member.apply(*[member.batch([member.amplifier, 1, LISTEN], session=member.register()) for _ in range(COUNT)])
    member.apply(member.batch([member.amplifier, 0, PUBLISH, False, MIB, 1], acknowledges=False))
    classes = [map_machine.MapMachine, etcd.EtcdMachine, amplifier(HERE)]
    restored = new_executor(lambda *given: ResourceManager(*given, classes), member.executor.machines.codec)
    with little_memory():
        restore(restored, decode_chunks(encode_chunks(capture(member.executor))))

    assert [each.stored_results for each in restored.sessions] == [
        each.stored_results for each in member.executor.sessions
    ]


@pytest.mark.long
def test_event_for_many_handles_is_stored_once(member: Member) -> None:
    member.run(*[[member.amplifier, instance, LISTEN] for instance in range(COUNT)])
    with little_memory():
        member.run([member.amplifier, 0, PUBLISH, False, MIB, 1])
        member.hashes()
        snapshot_bytes = sum(map(len, encode_chunks(capture(member.executor))))

    assert snapshot_bytes > COUNT * MIB


@pytest.mark.long
def test_event_for_many_handles_is_stored_once_after_restore(member: Member) -> None:
    member.run(*[[member.amplifier, instance, LISTEN] for instance in range(100, 100 + COUNT)])
    member.run([member.amplifier, 0, PUBLISH, False, MIB // 4, 1], [member.amplifier, 0, PUBLISH, False, 1000, 1])
    classes = [map_machine.MapMachine, etcd.EtcdMachine, amplifier(HERE)]
    restored = new_executor(lambda *given: ResourceManager(*given, classes), member.executor.machines.codec)
    with little_memory(24):
        restore(restored, decode_chunks(encode_chunks(capture(member.executor))))

    hashes = member.hashes()
    member.executor = restored
    assert member.hashes() == hashes


@pytest.mark.parametrize("last", [b"", b"short", "no event", [b"nested"]])
def test_events_record_decodes_from_chunks_of_any_size(last: Any) -> None:
    record = [
        SnapshotRecordKind.EVENTS,
        70_000,
        3,
        [*(encode_msgpack([5, each, 1, bytes(1100)]) for each in (1, 300, 1)), last],
    ]
    data = encode_msgpack(record)

    def read(data: bytes, size: int) -> list[list[Any]]:
        pieces = [[FRAGMENT_KIND, data[at : at + size], at + size < len(data)] for at in range(0, len(data), size)]
        return list(decode_chunks([encode_msgpack(pieces)]))

    for size in (1, 7, 1200, len(data)):
        assert read(data, size) == [record]
        for damaged in (data[:-1], data[:2000], data + encode_msgpack(b"more")):
            with pytest.raises(ProtocolError):
                read(damaged, size)


def test_shared_event_is_addressed_to_each_handles_instance_id(member: Member) -> None:
    instances = (300, 1, 70_000)
    member.run(*[[member.amplifier, instance, LISTEN] for instance in instances])
    member.run([member.amplifier, 0, PUBLISH, False, 2000, 1])

    frame = encode_events(
        member.session, 0, member.executor.sessions.get(member.session).events.unacknowledged_batches()
    )
    ((_, *events),) = decode_events(frame)
    assert events == [[member.amplifier, instance, 1, bytes(2000)] for instance in instances]


@pytest.mark.parametrize("may_miss", [True, False])
@pytest.mark.parametrize("level", [Level.EARLY_KEEP_ALIVES - 1, Level.EARLY_KEEP_ALIVES])
def test_oversized_event_is_not_allocated(level: int, may_miss: bool) -> None:
    member = Member(HERE, level)
    member.run([member.amplifier, 1, LISTEN], [member.amplifier, 2, LISTEN])
    with little_memory():
        member.run([member.amplifier, 0, PUBLISH, may_miss, MIB, COUNT])

    session = member.executor.sessions.get(member.session)
    if may_miss or level >= Level.EARLY_KEEP_ALIVES:
        assert session.has_overflowed != may_miss
    else:
        assert session is None
