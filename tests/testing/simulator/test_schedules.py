"""Tests that clusters survive the directed fault schedules with any seed, and that the schedules find injected bugs."""

import pytest

from copycat_trials.seeds.schedules import SCHEDULES, run_schedule
from tests.canaries.canary import Canary
from tests.canaries.registry import CANARIES
from tests.canaries.returning import RETURNING
from tests.canaries.search import search
from tests.canaries.traffic import TRAFFIC
from tests.support.seeds import seeds

pytestmark = [pytest.mark.simulation, pytest.mark.slow]


@pytest.mark.nightly_after(2)
@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(3, quick=1))
@pytest.mark.parametrize("name", SCHEDULES)
def test_cluster_survives_each_directed_schedule(name: str, seed: int) -> None:
    report = run_schedule(name, seed)

    assert not report.problems, report
    assert report.ok > 0


FOUND = {
    "What a member says counts, though it was put back": 7,
    "A member that was put back has everything once it has what any leader had": 7,
    "A promise is as long as the setting of who has given it": 6,
    "Of two who ask for one election both go on": 20,
}
"""The seed that found a mistake last, where that was a late one: the search begins there."""


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("canary", RETURNING, ids=lambda canary: canary.name)
def test_injected_bug_is_found_within_thirty_seeds(canary: Canary) -> None:
    assert search(canary, FOUND.get(canary.name, 0), seeds=30).seed is not None


@pytest.mark.nightly
@pytest.mark.long
@pytest.mark.parametrize("canary", [each for each in CANARIES if each.simulation == "masses"], ids=lambda it: it.name)
def test_unbounded_work_per_loop_iteration_is_found_by_the_first_seed(canary: Canary) -> None:
    assert search(canary, 0, seeds=1).seed == 0


@pytest.mark.nightly
@pytest.mark.long
@pytest.mark.parametrize("canary", [each for each in CANARIES if each.simulation == "sick"], ids=lambda it: it.name)
def test_sick_member_that_blocks_the_others_is_found_within_ten_seeds(canary: Canary) -> None:
    assert search(canary, 0, seeds=10).seed is not None


@pytest.mark.nightly
@pytest.mark.long
@pytest.mark.parametrize(
    "canary", [each for each in CANARIES if each.simulation in ("commands", "recycling")], ids=lambda it: it.name
)
def test_bug_in_a_deployment_is_found_within_ten_seeds(canary: Canary) -> None:
    assert search(canary, 0, seeds=10).seed is not None


@pytest.mark.nightly
@pytest.mark.long
@pytest.mark.parametrize("canary", TRAFFIC, ids=lambda it: it.name)
def test_bug_under_open_loop_load_is_found_within_three_seeds(canary: Canary) -> None:
    assert search(canary, 0, seeds=3).seed is not None


def test_recorded_seeds_refer_to_existing_canaries() -> None:
    assert FOUND.keys() <= {canary.name for canary in RETURNING}
