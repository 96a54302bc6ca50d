"""Tests that a leadership transfer ends the old leader's lease."""

import pytest

from tests.testing.directed.lease_transfer import run_lease_transfer_seed

pytestmark = [pytest.mark.simulation, pytest.mark.long]


def test_partitioned_leader_serves_no_stale_lease_read_after_a_transfer():
    report = run_lease_transfer_seed(0)

    assert report.problems == []
    assert report.elections == 2
