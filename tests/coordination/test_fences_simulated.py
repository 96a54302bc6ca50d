"""No update under a lock is lost, wherever in its block a holder stalls."""

from collections import Counter

import pytest

from copycat_trials.workload.fences import STALL_POINTS, WRITERS, FencesWorkload
from tests.coordination.stalled_holders import run_fences_seed

pytestmark = pytest.mark.simulation

SEEDS_PER_CASE = 25


def check_seeds(seeds: range) -> Counter[str]:
    checked: Counter[str] = Counter()
    for seed in seeds:
        report = run_fences_seed(seed)
        assert not report.problems, f"seed {seed}"
        checked += report.checked
    return checked


@pytest.mark.long
@pytest.mark.nightly
def test_stale_writes_are_refused():
    checked = check_seeds(range(3))
    assert checked[f"{FencesWorkload.path}: no update is lost"]
    assert checked[f"{FencesWorkload.path}: refused"]


@pytest.mark.nightly
@pytest.mark.timeout(900)  # 25 seeds take minutes on a busy host
@pytest.mark.parametrize("first", range(0, 200, SEEDS_PER_CASE))
def test_no_update_is_lost_wherever_the_session_expires(first):
    checked = check_seeds(range(first, first + SEEDS_PER_CASE))
    assert [point for point in STALL_POINTS if not checked[f"{FencesWorkload.path}: expired {point}"]] == []
    assert [writer for writer in WRITERS if not checked[f"{FencesWorkload.path}: refused from {writer}"]] == []


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("writer", WRITERS)
def test_writers_lose_updates_without_strict_locks(monkeypatch, writer):
    monkeypatch.setattr(FencesWorkload, "strict_locks", False)
    monkeypatch.setattr(FencesWorkload, "writers", (writer,))
    assert any("an update is lost" in problem for seed in range(30) for problem in run_fences_seed(seed).problems)
