"""Tests that the final checks of a simulation accept what the manual allows."""

import asyncio
from dataclasses import replace

import pytest

from copycat.collections import DistributedMap
from copycat.raft.core import snapshot_transfer
from copycat.testing.simulator.node import status_of
from copycat_trials.seeds.run import Report, Settings, _wait_for_replay_of_quorum, run_scenario, run_seed
from tests.testing.simulator.rare_endings import (
    REPLAY_SETTINGS,
    miss_slow_commands,
    run_interrupted_transfer_seed,
    run_needed_replay_seed,
)

pytestmark = [pytest.mark.simulation, pytest.mark.long]


def test_leader_may_retain_its_log_until_the_transfer_times_out():
    report = run_interrupted_transfer_seed(0)

    assert report.problems == []
    assert report.seconds > snapshot_transfer.PROGRESS_TIMEOUT_MS / 1000


@pytest.mark.parametrize(
    ("seed", "changes"),
    [
        pytest.param(0, {"members": 4}, id="four voters"),
        pytest.param(2, {"election_timeout_ms": 300, "heartbeat_ms": 60, "lease_ms": 210}, id="long last command"),
    ],
)
def test_leader_may_step_down_until_its_quorum_has_replayed_slow_commands(seed, changes):
    report = run_needed_replay_seed(seed, settings=replace(REPLAY_SETTINGS, **changes))

    assert report.problems == []
    assert report.elections > 1


def test_stable_period_does_not_wait_for_a_member_that_the_quorum_does_not_need():
    applied_indexes = {}

    async def play(cluster, _workload):
        crashed, other = await miss_slow_commands(cluster, 20.0)
        applied_indexes["missed"] = status_of(cluster.nodes[other].server).applied_index
        cluster.start(crashed)
        await cluster.until(lambda: status_of(cluster.nodes[crashed].server) is not None, 10.0, "the restart")
        await _wait_for_replay_of_quorum(cluster)
        applied_indexes["replayed"] = status_of(cluster.nodes[crashed].server).applied_index

    report = run_scenario(Report(seed=0, settings=REPLAY_SETTINGS), play)

    assert report.problems == []
    assert applied_indexes["replayed"] < applied_indexes["missed"]


def run_with_slow_watchers(monkeypatch, seconds_per_change, *, seconds, latency):
    watch = DistributedMap.watch

    async def watch_slowly(flags, **options):
        async for changes in watch(flags, **options):
            yield changes
            await asyncio.sleep(seconds_per_change)

    monkeypatch.setattr(DistributedMap, "watch", watch_slowly)
    times = {"election_timeout_ms": 2000, "heartbeat_ms": 250, "lease_ms": 1000, "session_timeout": 5.0}
    return run_seed(0, seconds=seconds, settings=Settings(work=("watch",), faults=(), latency=latency, **times))


def test_watcher_on_a_slow_link_may_take_long_to_catch_up(monkeypatch):
    report = run_with_slow_watchers(monkeypatch, 1.2, seconds=60, latency=(0.17, 0.2))

    assert report.problems == []


@pytest.mark.parametrize(
    ("seconds_per_change", "latency"),
    [pytest.param(3600, (0.17, 0.2), id="stopped"), pytest.param(3, (0.0001, 0.001), id="slow on a fast link")],
)
def test_watcher_that_is_slower_than_its_link_is_reported(monkeypatch, seconds_per_change, latency):
    (problem,) = run_with_slow_watchers(monkeypatch, seconds_per_change, seconds=10, latency=latency).problems

    assert "for all events to be received" in problem
