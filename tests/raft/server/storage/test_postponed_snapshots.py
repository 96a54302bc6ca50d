"""Tests that a snapshot is postponed while a queue older than version 5 removes expired items.

A snapshot taken during the removal would not restore the exact state.
"""

import asyncio

import pytest

from copycat.coordination import DistributedQueue
from copycat.raft.machine import timers
from copycat.raft.machine.executor import CommittedBlock, LogExecutor, Outcome
from copycat.raft.server.storage import snapshots
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from tests.raft.server.held_levels import hold_levels


@pytest.mark.parametrize(("version", "postpone_ms", "waits"), [(4, 30_000, True), (4, 0, False), (5, 30_000, False)])
def test_snapshot_is_postponed_for_limited_time_while_old_queue_expires_items(
    version: int, postpone_ms: int, waits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    hold_levels(monkeypatch, {4: 19, 5: 22}[version], {"copycat.queue": version})  # levels that had these versions
    monkeypatch.setattr(timers, "TIMERS_PER_BLOCK_MAX", 1)
    monkeypatch.setattr(snapshots, "SNAPSHOT_POSTPONEMENT_MS_MAX", postpone_ms)
    apply = LogExecutor.apply

    async def is_taken_after_expiry(cluster: SimulatedCluster) -> bool:
        jobs = await (await cluster.client()).create("jobs", DistributedQueue[int])
        await asyncio.gather(*(jobs.put(number, ttl=1) for number in range(30)))
        server = cluster.nodes["a"].server
        assert server is not None
        assert server.driver is not None
        taker = server.driver.snapshots.taker
        late: list[int] = []  # indices at which expired items were left
        asked: list[asyncio.Future[int]] = []

        def apply_and_ask(executor: LogExecutor, block: CommittedBlock) -> list[Outcome]:
            outcomes = apply(executor, block)
            if executor.has_overdue_timers:
                late.append(executor.applied_index)
                if not asked:
                    asked.append(taker.request_snapshot())
            return outcomes

        monkeypatch.setattr(LogExecutor, "apply", apply_and_ask)
        await asyncio.sleep(3)
        return asked[0].result() > late[-1]

    assert simulate(is_taken_after_expiry, members=1, resources=[DistributedQueue]) == waits


def test_receiving_leader_snapshot_resets_postponement_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        server = cluster.nodes["a"].server
        assert server is not None
        assert server.driver is not None
        taker, executor = server.driver.snapshots.taker, server.driver.executor
        monkeypatch.setattr(snapshots, "is_snapshot_exact", lambda _executor: False)
        assert taker.should_postpone(executor, 0)

        taker.on_snapshot_installed(executor.applied_index, 0)

        assert taker.should_postpone(executor, snapshots.SNAPSHOT_POSTPONEMENT_MS_MAX)

    simulate(scenario, members=1)
