"""A state that cannot be stored is tried ever more seldom, and the attempts leave no files behind."""

import asyncio
from itertools import pairwise
from typing import Any

import pytest

from copycat.errors import SnapshotError
from copycat.raft.server import driver, snapshots
from copycat.resource import StateMachine, command
from copycat.testing import simulate

pytestmark = pytest.mark.usefixtures("no_early_snapshots")


class Shelf(StateMachine):
    content: Any = None

    @command
    def put(self, is_storable: bool) -> None:
        self.content = [[1], [2] if is_storable else iter([2])]


def pauses(monkeypatch, *periods, attempt_seconds=0.0):
    """Return the seconds between the attempts, for each period in which the state cannot be stored."""
    found, times = [], []
    on_failure = snapshots.SnapshotTaker._on_failure

    def record(taker, error, began_ms):
        times.append(began_ms / 1000)
        taker._began_seconds -= attempt_seconds
        on_failure(taker, error, began_ms)

    async def scenario(cluster):
        shelf = await (await cluster.client()).create("shelf", Shelf)
        server = cluster.nodes[cluster.leader()].server
        for seconds in periods:
            await shelf.put(False)
            with pytest.raises(SnapshotError):
                await server.take_snapshot()
            for _ in range(seconds):
                await asyncio.sleep(1)
                await shelf.put(False)
            found.append([later - earlier for earlier, later in pairwise(times)])
            times.clear()
            await shelf.put(True)
            await server.take_snapshot()

    monkeypatch.setattr(snapshots.SnapshotTaker, "_on_failure", record)
    simulate(scenario, seed=1, members=1, resources=[Shelf])
    return found


def test_pause_doubles_up_to_its_limit_and_a_success_resets_it(monkeypatch):
    monkeypatch.setattr(snapshots, "SNAPSHOT_RETRY_MS_MAX", 30_000)

    assert pauses(monkeypatch, 95, 15) == [pytest.approx([10, 20, 30, 30], abs=2), pytest.approx([10], abs=2)]


def test_attempts_take_a_hundredth_of_the_time(monkeypatch):
    assert pauses(monkeypatch, 60, attempt_seconds=0.5) == [pytest.approx([50], abs=3)]


def test_retries_start_no_log_files(monkeypatch):
    monkeypatch.setattr(driver, "SCAN_SECONDS_PER_TURN", 0)  # as with a large state, the failure comes in a later turn

    async def scenario(cluster):
        shelf = await (await cluster.client()).create("shelf", Shelf)
        server = cluster.nodes[cluster.leader()].server
        counts = []
        for _ in range(5):
            await shelf.put(False)
            counts.append(len(server.driver.log._segments))
            with pytest.raises(SnapshotError):
                await server.take_snapshot()
        return counts

    assert simulate(scenario, seed=1, members=1, resources=[Shelf]) == [1, 2, 2, 2, 2]
