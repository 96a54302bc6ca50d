"""Tests that the servers' state comparisons report no false divergence under any fault."""

import pytest

from copycat.raft.server.checks.state_checks import StateChecks
from copycat_trials.seeds.run import run_seed
from tests.support.seeds import seeds

pytestmark = pytest.mark.simulation

SECONDS = 15.0


@pytest.mark.nightly
@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(6, quick=1))
def test_state_checks_report_no_divergence_under_random_faults(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    agreed: list[int] = []
    agrees = StateChecks._record_agreement

    def noted(checks: StateChecks, index: int, *, is_complete: bool) -> None:
        agreed.append(index)
        agrees(checks, index, is_complete=is_complete)

    monkeypatch.setattr(StateChecks, "_record_agreement", noted)
    report = run_seed(seed, seconds=SECONDS, options={"check_interval": 0.5})
    assert not report.problems, report
    assert len(set(agreed)) >= 5 or report.settings.members == 1
