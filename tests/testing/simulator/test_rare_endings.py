"""Tests that the final checks of a simulation accept what the manual allows."""

from dataclasses import replace

import pytest

from copycat.raft.core import snapshot_transfer
from copycat.testing.simulator.node import status_of
from copycat_trials.seeds.run import Report, _wait_for_replay_of_quorum, run_scenario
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
