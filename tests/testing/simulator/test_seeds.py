"""Tests of real clusters in virtual time, under the random faults of a fixed set of seeds."""

import pytest

from copycat.testing.simulator.marks import MARKS
from copycat_trials.seeds.run import run_seed
from tests.support.seeds import seeds

SEEDS = seeds(6, quick=1)
SECONDS = 20.0

pytestmark = [pytest.mark.simulation, pytest.mark.slow]


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("seed", SEEDS)
def test_cluster_recovers_from_random_faults_without_losing_acknowledged_writes(seed: int) -> None:
    report = run_seed(seed, seconds=SECONDS)

    assert not report.problems, report
    assert report.ok > 0.5 * report.invoked > 0
    assert report.seconds >= SECONDS
    assert report.elections >= 1
    assert report.marks
    assert set(report.marks) <= set(MARKS)
    assert report.messages["Append"] > 0 or report.settings.members == 1


@pytest.mark.nightly
@pytest.mark.long
def test_different_seeds_produce_different_traces_and_settings() -> None:
    reports = [run_seed(seed, seconds=5) for seed in (33, 34, 35)]

    assert [report.problems for report in reports] == [[], [], []]
    assert len({report.trace for report in reports}) == len(reports)
    assert len({report.settings for report in reports}) == len(reports)


@pytest.mark.nightly
@pytest.mark.long
def test_previously_isolated_leader_may_step_down_just_after_healing() -> None:
    """The followers still followed the isolated leader. Only the next leader must keep its leadership."""
    assert run_seed(200039, seconds=15).problems == []


@pytest.mark.long
@pytest.mark.parametrize("seed", [42, 28, 43, 56, 60, 67])
@pytest.mark.nightly
def test_seed_with_repairs_passes_and_its_script_repeats_it(seed: int) -> None:
    report = run_seed(seed, seconds=8)

    assert not report.problems, report
    assert report.marks["a member was repaired"]
    assert run_seed(seed, seconds=8, actions=report.actions).trace == report.trace
