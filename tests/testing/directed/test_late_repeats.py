"""Tests that the id of a completed item keeps a repeated put out of its queue."""

import pytest

from tests.testing.directed.late_repeats import run_late_repeats_seed

pytestmark = [pytest.mark.simulation, pytest.mark.long]


def test_put_that_is_repeated_after_its_item_was_completed_adds_nothing():
    assert run_late_repeats_seed(6).problems == []  # with this seed, the canary of this rule is found
