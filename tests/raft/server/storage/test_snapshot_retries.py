"""A state that cannot be stored is tried ever more seldom, and the attempts leave no files behind."""

import asyncio
from dataclasses import dataclass
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest

from copycat.errors import SnapshotError
from copycat.raft.server import driver
from copycat.raft.server.storage import snapshots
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


@dataclass
class Jar:
    def __post_init__(self):
        self.lid = SimpleNamespace(turns=0)


class Pantry(StateMachine):
    jars: list[Jar] | None = None

    @command
    def turn(self, turns: int) -> None:
        self.jars = self.jars or [Jar() for _ in range(300)]
        self.jars[-1].lid.turns = turns


@pytest.mark.slow
def test_proven_loss_is_shown_and_retried_without_a_capture_until_it_ends(monkeypatch):
    captures = []
    capture = snapshots.capture_in_steps
    monkeypatch.setattr(snapshots, "capture_in_steps", lambda *a, **k: captures.append(1) or capture(*a, **k))

    async def scenario(cluster):
        pantry = await (await cluster.client()).create("pantry", Pantry)
        server = cluster.nodes[cluster.leader()].server
        await pantry.turn(1)
        with pytest.raises(SnapshotError, match="COPYCAT_LOSSY_SNAPSHOTS"):
            await server.take_snapshot()
        for _ in range(40):
            await asyncio.sleep(1)
            await pantry.turn(1)
        assert {each.name for each in server.health.problems.current} == {"no_snapshot", "unsafe_state"}
        assert (len(captures), server.driver.snapshots.taker.newest_snapshot_index) == (1, 0)

        await pantry.turn(0)
        await asyncio.sleep(50)
        assert {each.name for each in server.health.problems.current} == {"unsafe_state"}
        assert len(captures) == 2

    simulate(scenario, seed=1, members=1, resources=[Pantry])
