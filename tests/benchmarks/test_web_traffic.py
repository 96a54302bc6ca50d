"""`tools.endurance.traffic` runs, and its checks notice the faults that they look for."""

import math
from dataclasses import replace
from pathlib import Path

import pytest
from tools.endurance.traffic.__main__ import (
    BURST,
    LEADER_KILL,
    PHASES,
    RESTART,
    STEADY,
    WORKERS,
    CampaignFigures,
    PhaseFigures,
    TrafficCampaign,
)

CALM = PhaseFigures(name="", requests=9, failed=0, p99_ms_by_second=[9], final_p99_ms=9, new_terms=0, locks_lost=0)


def campaign_with(phase: str, **changes: float) -> CampaignFigures:
    phases = [replace(CALM, name=name, **(changes if name == phase else {})) for name in PHASES]
    return CampaignFigures(capacity=2, load=1, phases=phases, equal_mirrors=WORKERS)


@pytest.mark.parametrize(
    ("phase", "changes", "problem"),
    [
        (STEADY, {"final_p99_ms": 900}, "the 99th percentile ends above 250 ms"),
        (STEADY, {"failed": 1}, "requests failed"),
        (BURST, {"new_terms": 1}, "there was an election"),
        (BURST, {"locks_lost": 1}, "locks were lost"),
        (LEADER_KILL, {"final_p99_ms": 101}, "the 99th percentile ends above 100 ms"),
        (RESTART, {"final_p99_ms": math.inf}, "the 99th percentile ends above 100 ms"),
        (RESTART, {"failed": 5, "new_terms": 1, "locks_lost": 5}, None),
    ],
)
def test_campaign_fails_for_what_a_phase_must_not_cause(phase: str, changes: dict, problem: str | None) -> None:
    assert campaign_with(phase, **changes).find_problems() == ([f"{phase}: {problem}"] if problem else [])


def test_campaign_fails_unless_every_mirror_equals_the_map() -> None:
    figures = replace(campaign_with(STEADY), equal_mirrors=WORKERS - 1)

    assert figures.find_problems() == ["a mirror differs from the map"]


@pytest.mark.parametrize(("p99_ms", "seconds"), [([5, 9], 0), ([5, 900, 500, 5], 3), ([5, math.inf, 500], None)])
def test_recovery_is_counted_from_the_worst_second_on(p99_ms: list[float], seconds: int | None) -> None:
    assert replace(CALM, p99_ms_by_second=p99_ms).seconds_to_recover(100) == seconds


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.long
@pytest.mark.nightly
async def test_site_answers_after_each_fault_and_its_mirrors_end_equal(tmp_path: Path) -> None:
    figures = await TrafficCampaign(tmp_path, phase_seconds=4).run(load_max=50)

    assert [phase.final_p99_ms < math.inf for phase in figures.phases] == [True] * len(PHASES)
    assert [phase.new_terms > 0 for phase in figures.phases[2:]] == [True, True]
    assert figures.equal_mirrors == WORKERS
