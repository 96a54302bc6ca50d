"""Tests of the `EtcdStore` handle: complete range responses, etcd's errors, and the stream of changes."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from copycat.errors import ConfigurationError, NotYetSupportedError, Outcome, OverloadedError, UnknownResourceError
from copycat.etcd import machine
from copycat.etcd.messages import (
    UNBOUNDED_RANGE_END,
    Compare,
    DeleteRangeRequest,
    EtcdError,
    EtcdRefusal,
    KeyEvent,
    KeyValue,
    PutRequest,
    RangeRequest,
    RequestOp,
    SortOrder,
    SortTarget,
    TxnRequest,
)
from copycat.etcd.store import EtcdStore
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, NEWEST_LEVEL
from copycat.resource import state as history
from tests.support.claims import client, handles
from tests.support.replicas import Replicas
from tests.support.waiting import turns

ALL = UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(EtcdStore, count=2)


@pytest.fixture
async def store(replicas: Replicas) -> EtcdStore:
    (store,) = await handles(replicas, EtcdStore, 1)
    return store


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "PAGE_BYTES", 3 * machine.RECORD_OVERHEAD_BYTES)


async def fill(store: EtcdStore, count: int = 10) -> None:
    """Keys from "0" on, the last one first, each with its number as value."""
    for number in reversed(range(count)):
        await store.put(PutRequest(b"%d" % number, b"%d" % number))


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize(
    ("request_", "keys", "more"),
    [
        (RangeRequest(*ALL), b"0123456789", False),
        (RangeRequest(*ALL, limit=5), b"01234", True),
        (RangeRequest(*ALL, limit=10), b"0123456789", False),
        (RangeRequest(*ALL, limit=4, sort_order=SortOrder.DESCEND), b"9876", True),
        (RangeRequest(*ALL, limit=4, sort_order=SortOrder.ASCEND, sort_target=SortTarget.CREATE), b"9876", True),
        (RangeRequest(*ALL, limit=4, sort_target=SortTarget.CREATE), b"4321", True),
        (RangeRequest(*ALL, 0, 0, SortOrder.DESCEND, SortTarget.VALUE, keys_only=True), b"9876543210", False),
        (RangeRequest(*ALL, limit=2, min_mod_revision=4, max_create_revision=8), b"34", True),
        (RangeRequest(b"3", b"7", revision=6), b"56", False),
    ],
)
async def test_range_combines_all_pages_into_one_response(
    store: EtcdStore, request_: RangeRequest, keys: bytes, more: bool
) -> None:
    await fill(store)

    answer = await store.range(request_)

    assert b"".join(each.key for each in answer.kvs) == keys
    assert all(bool(each.value) is not request_.keys_only for each in answer.kvs)
    assert answer.more is more


@pytest.mark.usefixtures("small_pages")
async def test_all_pages_of_a_range_are_read_at_the_same_revision(store: EtcdStore) -> None:
    await fill(store)
    reading = asyncio.ensure_future(store.range(RangeRequest(*ALL)))
    await asyncio.sleep(0)
    await store.delete_range(DeleteRangeRequest(*ALL))

    answer = await reading

    assert (len(answer.kvs), answer.revision, answer.count) == (10, 11, 10)


@pytest.mark.usefixtures("small_pages")
async def test_range_restarts_if_its_revision_is_compacted_between_pages(store: EtcdStore) -> None:
    await fill(store)
    reading = asyncio.ensure_future(store.range(RangeRequest(*ALL)))
    await asyncio.sleep(0)
    await store.put(PutRequest(b"0", b"new"))
    await store.compact(12)

    answer = await reading

    assert (len(answer.kvs), answer.kvs[0].value, answer.revision) == (10, b"new", 12)
    with pytest.raises(EtcdError, match="has been compacted"):
        await store.range(RangeRequest(*ALL, revision=11))


@pytest.mark.usefixtures("small_pages")
async def test_range_raises_overloaded_error_if_its_revision_is_repeatedly_compacted(store: EtcdStore) -> None:
    await fill(store)
    reading = asyncio.ensure_future(store.range(RangeRequest(*ALL)))
    while not reading.done():
        await store.compact((await store.put(PutRequest(b"0"))).revision)

    with pytest.raises(OverloadedError, match="ask for less at a time"):
        await reading


PUTS = (PutRequest(b"a"), PutRequest(b"b"))


@pytest.mark.parametrize(
    ("request_", "refusal"),
    [
        (PutRequest(b""), EtcdRefusal.NO_KEY),
        (DeleteRangeRequest(b""), EtcdRefusal.NO_KEY),
        (TxnRequest((Compare(b""),)), EtcdRefusal.NO_KEY),
        (TxnRequest(failure=(RangeRequest(b""),)), EtcdRefusal.NO_KEY),
        (PutRequest(b"a", b"1", ignore_value=True), EtcdRefusal.VALUE_PROVIDED),
        (PutRequest(b"a", lease=1, ignore_lease=True), EtcdRefusal.LEASE_PROVIDED),
        (TxnRequest(success=(RangeRequest(b"a"),) * 129), EtcdRefusal.TOO_MANY_OPERATIONS),
        (
            TxnRequest(success=(RangeRequest(b"a"), TxnRequest(failure=(RangeRequest(b"a"),) * 127))),
            EtcdRefusal.TOO_MANY_OPERATIONS,
        ),
        (TxnRequest(success=(*PUTS, PutRequest(b"a"))), EtcdRefusal.DUPLICATE_KEY),
        (TxnRequest(failure=(*PUTS, DeleteRangeRequest(b"b"))), EtcdRefusal.DUPLICATE_KEY),
        (TxnRequest(success=(DeleteRangeRequest(b"aa", UNBOUNDED_RANGE_END), *PUTS)), EtcdRefusal.DUPLICATE_KEY),
        (TxnRequest(success=(*PUTS, TxnRequest(success=(PutRequest(b"b"),)))), EtcdRefusal.DUPLICATE_KEY),
        (TxnRequest(success=(*PUTS, TxnRequest(failure=(DeleteRangeRequest(b"b"),)))), EtcdRefusal.DUPLICATE_KEY),
    ],
)
async def test_invalid_request_raises_etcd_error_before_it_is_submitted(
    store: EtcdStore, request_: RequestOp, refusal: EtcdRefusal
) -> None:
    call: Any = {PutRequest: store.put, DeleteRangeRequest: store.delete_range, TxnRequest: store.txn}[type(request_)]

    with pytest.raises(EtcdError, match=refusal.text) as error:
        call(request_)
    assert error.value.refusal is refusal


async def test_both_branches_of_a_nested_transaction_may_put_the_same_key(store: EtcdStore) -> None:
    either = TxnRequest(success=(PutRequest(b"a"),), failure=(PutRequest(b"a"),))

    assert (await store.txn(TxnRequest(success=(either, PutRequest(b"b"))))).succeeded


async def test_etcd_error_has_outcome_not_applied(store: EtcdStore) -> None:
    with pytest.raises(EtcdError) as error:
        await store.put(PutRequest(b"a", lease=5))

    assert error.value.outcome is Outcome.NOT_APPLIED
    assert error.value.refusal is EtcdRefusal.LEASE_NOT_FOUND


async def test_grant_lease_rejects_zero_id_and_excessive_ttl(store: EtcdStore) -> None:
    with pytest.raises(ConfigurationError, match="choose a random id"):
        store.grant_lease(0, 5)
    with pytest.raises(EtcdError, match="too large lease TTL"):
        store.grant_lease(1, machine.LEASE_TTL_SECONDS_MAX + 1)


async def test_urls_returns_the_addresses_announced_by_each_gateway(store: EtcdStore) -> None:
    await store.announce_urls("a", ["http://127.0.0.1:1", "http://127.0.0.1:2"])
    await store.announce_urls("b", [])

    assert (await store.urls()).urls == {"a": ("http://127.0.0.1:1", "http://127.0.0.1:2"), "b": ()}


class Seen:
    """What comes of following a store."""

    def __init__(self, parts: AsyncIterator[tuple[int, list[KeyEvent]]]) -> None:
        self.upto = 0
        self.keys: list[bytes] = []
        self.task = asyncio.ensure_future(self._take(parts))

    async def _take(self, parts: AsyncIterator[tuple[int, list[KeyEvent]]]) -> None:
        async for self.upto, events in parts:
            self.keys += [event.kv.key for event in events]


async def test_follow_yields_every_change(replicas: Replicas) -> None:
    store, other = await handles(replicas, EtcdStore, 2)
    await store.put(PutRequest(b"0"))
    seen = Seen(store.follow())
    await turns()
    assert (seen.upto, seen.keys) == (2, [])

    await other.txn(TxnRequest(success=PUTS))
    await turns()
    client(store).expire()
    await other.put(PutRequest(b"c"))
    await turns()
    await other.delete_range(DeleteRangeRequest(b"a", b"c"))
    await turns()

    assert (seen.upto, seen.keys) == (5, [b"a", b"b", b"c", b"a", b"b"])
    await store.delete()
    await turns()
    with pytest.raises(UnknownResourceError):
        await seen.task


async def test_follow_from_a_future_revision_skips_earlier_changes(store: EtcdStore) -> None:
    assert await store.changes(5) == (5, [])
    seen = Seen(store.follow(5))
    await turns()

    await fill(store, 7)
    await turns()

    assert (seen.upto, seen.keys) == (8, [b"2", b"1", b"0"])
    seen.task.cancel()


async def test_reading_compacted_changes_raises_error_with_compact_revision(
    store: EtcdStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "HISTORY_CHANGES_MAX", 4)
    await fill(store, 7)

    upto, events = await store.changes(4)

    assert upto == 8
    assert [event.kv.mod_revision for event in events] == [5, 6, 7, 8]
    with pytest.raises(EtcdError) as error:
        await store.changes(3)
    assert error.value.compact_revision == 5
    with pytest.raises(EtcdError, match="has been compacted"):
        await Seen(store.follow(3)).task


async def test_keep_rejects_invalid_counts_and_requires_a_newer_feature_level(store: EtcdStore) -> None:
    for wrong in (-1, 1.5, True, machine.HISTORY_REVISIONS_MAX + 1):
        with pytest.raises(ConfigurationError, match=r"1 to 1,000,000 revisions, or 0"):
            store.set_history_length(wrong)  # type: ignore[arg-type]  # the point
    before = Replicas(EtcdStore, count=1, levels={CORE_LEVEL_NAME: NEWEST_LEVEL, "copycat.etcd": 1})
    (old,) = await handles(before, EtcdStore, 1)
    with pytest.raises(NotYetSupportedError):
        await old.set_history_length(100)


async def test_key_event_contains_the_new_and_previous_values(store: EtcdStore) -> None:
    await store.put(PutRequest(b"a", b"1"))
    await store.put(PutRequest(b"a", b"2"))
    await store.delete_range(DeleteRangeRequest(b"a"))

    _, events = await store.changes(1)

    first, second = KeyValue(b"a", b"1", 2, 2, 1), KeyValue(b"a", b"2", 2, 3, 2)
    gone = KeyValue(b"a", mod_revision=4)
    assert events == [KeyEvent(first), KeyEvent(second, first), KeyEvent(gone, second)]
    assert [event.is_delete for event in events] == [False, False, True]
