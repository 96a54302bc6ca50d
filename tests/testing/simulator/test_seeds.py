"""Tests of real clusters in virtual time, under the random faults of a fixed set of seeds."""

from functools import cache

import pytest

from copycat.testing.simulator.marks import MARKS
from copycat_trials.seeds.run import Report, run_seed
from tests.seeds import seeds

SEEDS = seeds(10, quick=2)
SECONDS = 20.0

MORE_SEEDS, MORE_SECONDS = range(20, 36), 5.0

pytestmark = [pytest.mark.simulation, pytest.mark.slow]


@cache
def report_of(seed: int) -> Report:
    """What became of a seed: it is run once, for all tests that ask."""
    return run_seed(seed, seconds=SECONDS if seed not in MORE_SEEDS else MORE_SECONDS)


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_cluster_recovers_from_random_faults_without_losing_acknowledged_writes(seed: int) -> None:
    report = report_of(seed)

    assert not report.problems, report
    assert report.ok > 0.5 * report.invoked > 0
    assert report.seconds >= SECONDS
    assert report.elections >= 1


@pytest.mark.parametrize("seed", SEEDS)
def test_every_reached_coverage_mark_is_registered(seed: int) -> None:
    report = report_of(seed)

    assert report.marks
    assert set(report.marks) <= set(MARKS)
    assert report.messages["Append"] > 0 or report.settings.members == 1


@pytest.mark.long
@pytest.mark.parametrize("seed", MORE_SEEDS)
def test_cluster_recovers_from_short_fault_runs_on_additional_seeds(seed: int) -> None:
    report = report_of(seed)

    assert not report.problems, report
    assert report.ok > 0


@pytest.mark.long
def test_different_seeds_produce_different_traces_and_settings() -> None:
    reports = [report_of(seed) for seed in MORE_SEEDS[-3:]]

    assert len({report.trace for report in reports}) == len(reports)
    assert len({report.settings for report in reports}) == len(reports)


@pytest.mark.long
def test_previously_isolated_leader_may_step_down_just_after_healing() -> None:
    """It had been cut off, and everybody still followed it. Only from the next one on is there to be no election."""
    assert run_seed(200039, seconds=15).problems == []
