"""Tests that the final checks of a simulation accept what the manual allows."""

import pytest

from copycat.raft.core import snapshot_transfer
from tests.testing.simulator.rare_endings import run_interrupted_transfer_seed, run_needed_replay_seed

pytestmark = [pytest.mark.simulation, pytest.mark.long]


def test_leader_may_retain_its_log_until_the_transfer_times_out():
    report = run_interrupted_transfer_seed(0)

    assert report.problems == []
    assert report.seconds > snapshot_transfer.PROGRESS_TIMEOUT_MS / 1000


def test_leader_may_step_down_until_its_quorum_has_replayed_slow_commands():
    report = run_needed_replay_seed(0)

    assert report.problems == []
    assert report.elections > 1
