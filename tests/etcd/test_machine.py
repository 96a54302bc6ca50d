"""Tests of the etcd state machine: keys, leases, history and deterministic replay.

`test_like_etcd` compares the responses with those of real etcd.
"""

from random import Random
from typing import Any

import pytest

from copycat.errors import ApplicationError
from copycat.etcd import machine
from copycat.etcd import machine as order
from copycat.etcd.machine import (
    CHANGES,
    COMPACT,
    CURRENT_REVISION,
    GRANT,
    KEEP_ALIVE,
    LISTEN,
    NEWS,
    READ,
    RESTORE_REVISION_BUMP,
    REVOKE,
    SIZE,
    TIME_TO_LIVE,
    TXN_DEPTH_MAX,
    UNLISTEN,
    WRITE,
    EtcdMachine,
    SortedKeys,
)
from copycat.etcd.messages import (
    UNBOUNDED_RANGE_END,
    Compare,
    CompareResult,
    CompareTarget,
    DeleteRangeRequest,
    EtcdRefusal,
    KeyValue,
    LeaseResponse,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResponseOp,
    SizeResponse,
    TimeToLiveResponse,
    TxnRequest,
    TxnResponse,
    encode_message,
    message_decoder,
    range_contains,
)
from copycat.resource import state as history
from copycat.testing import StateMachineHarness
from tests.etcd.requests import LEASE, Requests

decode: Any = message_decoder(ResponseOp)  # type: ignore[arg-type]  # a union is decoded like a class
ALL = RangeRequest(UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END)


class Store:
    """The machine, asked in its messages."""

    def __init__(self) -> None:
        self.harness = StateMachineHarness(EtcdMachine)

    def write(self, request: RequestOp) -> Any:
        """Its answer, or the refusal's number."""
        answer = self.harness.apply(WRITE, encode_message(request))
        return answer if isinstance(answer, int) else decode(answer)

    def read(self, request: RequestOp) -> Any:
        """As `write`."""
        answer = self.harness.query(READ, encode_message(request))
        return answer if isinstance(answer, int) else decode(answer)

    def lease(self, operation: int, *arguments: int) -> Any:
        answer = self.harness.apply(operation, *arguments)
        return answer if isinstance(answer, int) else message_decoder(LeaseResponse)(answer)

    def time_to_live(self, lease: int) -> TimeToLiveResponse:
        return message_decoder(TimeToLiveResponse)(self.harness.query(TIME_TO_LIVE, lease))

    @property
    def keys(self) -> list[bytes]:
        return [each.key for each in self.read(ALL).kvs]


@pytest.fixture
def store() -> Store:
    return Store()


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_range_at_a_past_revision_returns_the_historical_values(
    seed: int, monkeypatch: pytest.MonkeyPatch, store: Store
) -> None:
    monkeypatch.setattr(history, "HISTORY_CHANGES_MAX", 60)
    random = Random(seed)
    requests = Requests(random)
    past: dict[int, tuple[KeyValue, ...]] = {1: ()}
    for number in range(300):
        if number % 50 == 0:
            store.lease(REVOKE, LEASE)
            store.lease(GRANT, LEASE, 600)
        else:
            store.write(requests.any())
        present = store.read(ALL)
        requests.revision = present.revision
        assert past.setdefault(present.revision, present.kvs) == present.kvs
        then = random.randint(max(1, present.revision - 80), present.revision)
        answer = store.read(RangeRequest(UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END, revision=then))
        if isinstance(answer, int):
            assert answer == EtcdRefusal.COMPACTED.number
            assert store.harness.query(CHANGES, then - 1) > then
        else:
            assert answer.kvs == past[then]

    assert [*past] == [*range(1, present.revision + 1)]
    store.harness.check_replay()


@pytest.mark.slow
def test_refused_transaction_changes_nothing(store: Store) -> None:
    store.write(PutRequest(b"a", b"1"))
    wrong = PutRequest(b"b", lease=5)
    nested = TxnRequest(failure=(wrong,), compare=(Compare(b"a"),))

    for request in (wrong, TxnRequest(success=(PutRequest(b"a", b"2"), DeleteRangeRequest(b"b"), nested))):
        assert store.write(request) == EtcdRefusal.LEASE_NOT_FOUND.number

    assert store.read(ALL) == RangeResponse(2, (KeyValue(b"a", b"1", 2, 2, 1),), count=1)


def test_nested_transaction_compares_against_the_state_before_the_transaction(store: Store) -> None:
    is_new = Compare(b"a", CompareTarget.CREATE)
    inner = TxnRequest((is_new,), success=(PutRequest(b"b", b"inner"),))

    answer = store.write(TxnRequest((is_new,), success=(PutRequest(b"a"), inner, RangeRequest(b"b"))))

    assert isinstance(answer, TxnResponse)
    assert [each.revision for each in answer.responses] == [2, 2, 2]
    assert answer.responses[1].succeeded
    assert answer.responses[2].kvs == (KeyValue(b"b", b"inner", 2, 2, 1),)


def test_range_is_paginated_unless_it_is_inside_a_transaction(store: Store) -> None:
    for number in range(5):
        store.write(PutRequest(b"%d" % number, bytes(machine.PAGE_BYTES // 2)))

    page = store.read(ALL)
    (whole,) = store.read(TxnRequest(success=(ALL,))).responses

    assert ([each.key for each in page.kvs], page.more, page.count) == ([b"0", b"1"], True, 5)
    assert (len(whole.kvs), whole.more, whole.count) == (5, False, 5)


@pytest.mark.long
def test_keys_of_an_ended_lease_are_deleted_in_a_single_revision(store: Store) -> None:
    session = store.harness.session()
    store.harness.apply(LISTEN, session=session)
    assert store.lease(GRANT, LEASE, 1) == LeaseResponse(1, machine.LEASE_TTL_SECONDS_MIN)
    assert store.lease(GRANT, LEASE, 5) == EtcdRefusal.LEASE_EXISTS.number
    for key in (b"c", b"a", b"b", b"stays"):
        store.write(PutRequest(key, lease=LEASE))
    store.write(PutRequest(b"stays"))

    store.harness.advance(1.5)
    assert store.lease(KEEP_ALIVE, LEASE) == LeaseResponse(6, 2)
    store.harness.advance(1.5)
    assert store.time_to_live(LEASE) == TimeToLiveResponse(6, 0, 2, (b"a", b"b", b"c"))
    store.harness.advance(0.5)

    assert store.keys == [b"stays"]
    assert store.time_to_live(LEASE) == TimeToLiveResponse(7)
    assert store.lease(KEEP_ALIVE, LEASE) == LeaseResponse(7, 0)
    assert store.lease(REVOKE, LEASE) == EtcdRefusal.LEASE_NOT_FOUND.number
    _, _, *changes = store.harness.query(CHANGES, 6)
    assert changes[::4] == [7, 7, 7]
    assert changes[1::4] == [b"a", b"b", b"c"]
    assert [event.arguments for event in store.harness.events(session)] == [(each,) for each in range(2, 8)]
    store.harness.check_replay()


def test_listener_receives_one_event_per_revision(store: Store) -> None:
    session = store.harness.session()
    store.harness.apply(LISTEN, session=session)
    store.write(TxnRequest(success=(PutRequest(b"a"), PutRequest(b"b"))))
    store.write(DeleteRangeRequest(b"none"))
    store.write(TxnRequest(success=(ALL,)))
    store.write(DeleteRangeRequest(b"a", b"c"))
    store.harness.apply(UNLISTEN, session=session)
    store.write(PutRequest(b"a"))

    assert [(event.id, event.arguments) for event in store.harness.events(session)] == [(NEWS, (2,)), (NEWS, (3,))]


def test_compacted_revisions_cannot_be_read_or_watched(store: Store) -> None:
    for value in (b"1", b"2", b"3"):
        store.write(PutRequest(b"a", value))

    def compact(revision: int) -> Any:
        return store.harness.apply(COMPACT, revision)

    assert isinstance(compact(3), bytes)
    assert [compact(revision) for revision in (5, 3, 2)] == [
        EtcdRefusal.FUTURE_REVISION.number,
        EtcdRefusal.COMPACTED.number,
        EtcdRefusal.COMPACTED.number,
    ]
    assert store.read(RangeRequest(b"a", revision=3)).kvs[0].value == b"2"
    assert store.read(RangeRequest(b"a", revision=2)) == EtcdRefusal.COMPACTED.number
    assert store.harness.query(CHANGES, 1) == 3
    assert store.harness.query(CHANGES, 2)[2::4] == [3, 4]
    assert store.harness.query(CHANGES, CURRENT_REVISION) == 4


def test_revision_exceeding_the_history_limit_is_readable_until_the_next_write(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "HISTORY_CHANGES_MAX", 3)
    store.write(TxnRequest(success=tuple(PutRequest(b"%d" % number) for number in range(5))))

    assert store.read(RangeRequest(UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END, revision=2)).count == 5
    store.write(PutRequest(b"a"))
    assert (
        store.read(RangeRequest(UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END, revision=2)) == EtcdRefusal.COMPACTED.number
    )
    assert store.harness.query(CHANGES, 2)[2:4] == [3, b"a"]


@pytest.mark.long
def test_keep_command_sets_the_number_of_retained_revisions(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "HISTORY_CHANGES_MAX", 3)
    monkeypatch.setattr(history, "HISTORY_BYTES_MAX", 100)

    def kept() -> int:
        """The first revision that can be watched from."""
        return int(store.harness.query(CHANGES, -5))

    store.harness.apply(machine.KEEP, 10)
    for _ in range(20):
        store.write(PutRequest(b"a", bytes(30)))
    assert kept() == 21 - 10 + 1
    assert store.harness.query(CHANGES, 11)[2::4] == [*range(12, 22)]
    assert store.read(RangeRequest(b"a", revision=12)).count == 1
    store.harness.check_replay()

    store.write(PutRequest(b"a", bytes(200)))  # more than an answer has room for
    assert kept() == 23
    for _ in range(5):
        store.write(PutRequest(b"a"))
    store.harness.apply(machine.KEEP, 4)
    assert kept() == 24
    store.harness.apply(machine.KEEP, 0)
    assert kept() == 25
    store.harness.check_replay()


def test_restore_from_backup_skips_revisions_to_avoid_reusing_them(store: Store) -> None:
    store.write(PutRequest(b"a", b"1"))

    store.harness.machine.restored_from_backup()
    answer = store.write(PutRequest(b"b"))

    assert answer.revision == RESTORE_REVISION_BUMP + 3
    assert store.read(RangeRequest(b"a")).kvs == (KeyValue(b"a", b"1", 2, 2, 1),)
    assert store.harness.query(CHANGES, 2) == RESTORE_REVISION_BUMP + 2


def test_store_size_is_the_total_bytes_of_keys_and_values(store: Store) -> None:
    store.write(PutRequest(b"abc", b"12"))
    store.write(PutRequest(b"abc", b"1234"))
    store.write(PutRequest(b"d", b"1"))
    store.write(DeleteRangeRequest(b"d"))

    assert message_decoder(SizeResponse)(store.harness.query(SIZE)) == SizeResponse(5, 7)


def nested(levels: int) -> TxnRequest:
    request = TxnRequest()
    for _ in range(levels - 1):
        request = TxnRequest(success=(request,))
    return request


@pytest.mark.parametrize("levels", [TXN_DEPTH_MAX + 1, 150, 5000])
def test_too_deeply_nested_transaction_fails_with_value_error(store: Store, levels: int) -> None:
    data = b"\x94\x03\x90\x91" * (levels - 1) + b"\x94\x03\x90\x90\x90" + b"\x90" * (levels - 1)
    assert levels > 200 or data == encode_message(nested(levels))
    assert isinstance(store.write(nested(TXN_DEPTH_MAX)), TxnResponse)

    with pytest.raises(ApplicationError) as failure:
        store.harness.apply(WRITE, data)
    assert failure.value.kind == "ValueError"


@pytest.mark.parametrize(
    ("operation", "arguments"),
    [
        *((WRITE, (wrong,)) for wrong in (b"", b"\x91\x05", b"\xff", encode_message(RangeRequest("a")), 1, None)),
        *((GRANT, wrong) for wrong in ((0, 5), (1, None), ("a", 5), (1.5, 5), (1, machine.LEASE_TTL_SECONDS_MAX + 1))),
        *((COMPACT, (wrong,)) for wrong in (None, b"1", 0.5)),
        (
            WRITE,
            (encode_message(TxnRequest((Compare(b"a", CompareTarget.VERSION, CompareResult.LESS, b""),))),),
        ),
        (machine.ANNOUNCE, ("a", 1)),
        *((machine.KEEP, (wrong,)) for wrong in (None, -1, True, machine.HISTORY_REVISIONS_MAX + 1)),
    ],
)
def test_malformed_operation_is_refused_and_changes_nothing(store: Store, operation: int, arguments: Any) -> None:
    store.write(PutRequest(b"a", b"1"))

    with pytest.raises(ApplicationError):
        store.harness.apply(operation, *arguments)
    assert store.read(ALL) == RangeResponse(2, (KeyValue(b"a", b"1", 2, 2, 1),), count=1)
    store.harness.check_replay()


def test_a_query_cannot_write(store: Store) -> None:
    for request in (PutRequest(b"a"), TxnRequest(success=(DeleteRangeRequest(b"a"),))):
        with pytest.raises(ApplicationError, match="cannot write"):
            store.read(request)


# -- order -------------------------------------------------------------------------------------------------------------
#
# Keys stay in order, however they come and go.


@pytest.mark.parametrize("seed", range(3))
def test_ordered_key_index_iterates_and_counts_ranges_correctly(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(order, "CHUNK_KEYS", 4)
    random = Random(seed)
    names = [b"%03d" % number for number in range(60)]
    there = set(random.sample(names, 30))
    keys = SortedKeys(there)
    for step in range(600):
        name = random.choice(names)
        # They grow to many, and fall to none, in turn.
        if name in there and (step // 150 % 2 or random.random() < 0.1):
            there.remove(name)
            keys.remove(name)
        elif name not in there and not step // 150 % 2:
            there.add(name)
            keys.add(name)
        first, end = random.choice(names), random.choice([*names, UNBOUNDED_RANGE_END])
        expected = sorted(each for each in there if range_contains(first, end, each))
        assert list(keys.iterate(first, end)) == expected
        assert keys.count(first, end) == len(expected)
