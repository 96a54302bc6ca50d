"""The simulator can fail: what a user's state machine does wrong is found, by the first seeds.

Mistakes in the product itself are in tests/canaries."""

from itertools import count

import pytest

from copycat.resource import Commit
from copycat_trials.seeds.run import run_seed
from copycat_trials.workload import workload

pytestmark = pytest.mark.simulation

SEEDS = range(12)
SECONDS = 20.0


def found() -> str:
    """What is wrong with the first seed that fails."""
    for seed in SEEDS:
        report = run_seed(seed, seconds=SECONDS, options={"check_interval": 0})  # or members notice it first
        if report.problems:
            return report.problems[0]
    return ""


@pytest.mark.long
def test_simulator_detects_nondeterministic_command_results(monkeypatch: pytest.MonkeyPatch) -> None:
    numbers = count()
    monkeypatch.setattr(workload.LedgerMachine, "_append", lambda *_: next(numbers))

    assert "6: two members had different outcomes at one index" in found()


@pytest.mark.long
def test_simulator_detects_diverging_state_behind_identical_results(monkeypatch: pytest.MonkeyPatch) -> None:
    numbers = count()

    def append(machine: workload.LedgerMachine, _commit: object, token: str) -> int:
        machine.entries.append(f"{token} {next(numbers)}")
        return 0

    monkeypatch.setattr(workload.LedgerMachine, "_append", append)

    assert "30: " in found()


@pytest.mark.nightly
@pytest.mark.long
def test_simulator_detects_a_query_result_inconsistent_with_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    look, numbers = workload.LedgerMachine._look, count()

    def look_behind(machine: workload.LedgerMachine, commit: Commit) -> list[int | str]:
        index, entries, last = look(machine, commit)
        return [index, entries, "another" if next(numbers) % 50 == 49 else last]

    monkeypatch.setattr(workload.LedgerMachine, "_look", look_behind)

    assert "but the log has" in found()
