"""Tests that every member delivers the same queue item while expired items are still being removed."""

from random import Random
from typing import Any

import pytest

from copycat.coordination import DistributedQueue, queue_index, queue_machine
from copycat.coordination.queue_index import ExpiringItems
from copycat.coordination.queue_machine import LIST_TAKEN, LIST_WAITING, PUT_WITH_OPTIONS
from copycat.coordination.wait_queue import ACQUIRE, REFUSED, WAITING
from copycat.raft.machine import timers
from copycat.raft.machine.executor import Results
from copycat.raft.machine.snapshot import capture, restore
from copycat.raft.protocol.entries import ItemKind, pack_types
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, NEWEST_LEVEL
from copycat.raft.protocol.wire import decode_chunks, decode_results, encode_chunks, encode_operations
from copycat.resource.operations import CATALOG, CREATE
from copycat.testing.local import Replicas

TYPE = "copycat.queue"


@pytest.fixture(autouse=True)
def small_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_machine, "EXPIRED_SKIPS_MAX", 10)
    monkeypatch.setattr(timers, "TIMERS_PER_BLOCK_MAX", 1)


class Backlog:
    """A queue with 25 items that have just expired, and behind them two that have not."""

    def __init__(self, version: int) -> None:
        self.log = Replicas(DistributedQueue, levels={CORE_LEVEL_NAME: NEWEST_LEVEL, TYPE: version})
        self.session = self.log.register()
        self.sequence = 0
        self.queue = self.command(CATALOG, CREATE, "jobs", TYPE, 1, 1)[0]
        for value, ttl_ms in [*[(b"expired", 5)] * 25, (b"first", 60_000), (b"second", 0)]:
            self.command(self.queue, PUT_WITH_OPTIONS, 0, value, 0, ttl_ms, None, 0)
        self.log.time += 5

    def command(self, target: int, *operation: Any) -> Any:
        """Apply a command in a block of its own. The log checks that all replicas have the same result."""
        self.sequence += 1
        blob = encode_operations([[target, 1, *operation]])
        outcome = self.log.append(ItemKind.COMMANDS, self.session, self.sequence, self.sequence - 1, 1, blob)
        assert isinstance(outcome, Results)
        return decode_results(outcome.data)[0]

    def claim(self, wait_ms: int = 0) -> Any:
        """Return the value of the item that is granted, or REFUSED or WAITING."""
        result = self.command(self.queue, ACQUIRE, self.sequence, wait_ms, 0, 1)
        return result[-1] if isinstance(result, list) else result

    def add_restored_replica(self) -> None:
        replica = self.log.make()
        restore(replica.executor, decode_chunks(encode_chunks(capture(self.log.replicas[0].executor))))
        self.log.replicas.append(replica)

    def values(self, query: int) -> list[list[bytes]]:
        """Return the values that NEXT or TAKEN shows on each replica."""
        blob = encode_operations([[self.queue, 1, query, 10]])
        return [decode_results(each.executor.query(None, blob, 1) or b"")[0][1::5] for each in self.log.replicas]


def test_claim_skips_any_number_of_expired_items() -> None:
    backlog = Backlog(version=5)
    assert backlog.claim() == b"first"
    backlog.add_restored_replica()

    assert backlog.values(LIST_WAITING) == [[b"second"]] * 2
    assert [backlog.claim(), backlog.claim()] == [b"second", REFUSED]


def test_version_4_still_skips_a_limited_number_of_expired_items() -> None:
    backlog = Backlog(version=4)

    assert [backlog.claim() for _ in range(3)] == [REFUSED, REFUSED, b"first"]


def test_replicas_that_skipped_different_expired_items_agree_after_upgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_machine, "EXPIRED_SKIPS_MAX", 3)
    backlog = Backlog(version=4)
    assert backlog.claim(wait_ms=-1) == WAITING
    backlog.add_restored_replica()

    backlog.log.append(ItemKind.LEVEL, 0, 0, 0, 1, pack_types([(TYPE, 5)]))

    assert backlog.values(LIST_TAKEN) == [[b"first"]] * 2
    assert backlog.claim() == b"second"
    one, other = (list(encode_chunks(capture(each.executor))) for each in backlog.log.replicas)
    assert one == other


@pytest.mark.parametrize("seed", range(10))
def test_the_index_of_expiring_items_agrees_with_a_sorted_list(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_index, "STALE_HEAP_ENTRIES_ALLOWED", seed)
    random = Random(seed)
    executor = Replicas().replicas[0].manager.hosts[CATALOG]
    index = ExpiringItems()
    untils: dict[int, int] = {}
    now = 0
    for id_ in random.sample(range(1, 1000), 300):
        untils[id_] = now + random.randint(1, 8)
        index.add(id_, untils[id_])
        now += random.random() < 0.2
        if random.random() < 0.3:
            index.remove_expiring_at(executor, now - random.randrange(3))
        alive = sorted(each for each, until in untils.items() if until > now)
        assert list(index.iter_unexpired_ids(now, 5)) == alive[:5]
        if alive and random.random() < 0.4:
            assert index.peek(now) == index.pop() == alive[0]
            del untils[alive[0]]
        elif alive and random.random() < 0.4:
            cancelled = random.choice(alive)
            index.remove(cancelled, untils.pop(cancelled))
