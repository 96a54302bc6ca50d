"""Tests of the check of the leader's log, after a follower has died during a snapshot transfer."""

import pytest

from copycat.raft.core import snapshot_transfer
from tests.testing.simulator.interrupted_transfer import run_interrupted_transfer_seed

pytestmark = [pytest.mark.simulation, pytest.mark.long]


def test_leader_may_retain_its_log_until_the_transfer_times_out():
    report = run_interrupted_transfer_seed(0)

    assert report.problems == []
    assert report.seconds > snapshot_transfer.PROGRESS_TIMEOUT_MS / 1000
