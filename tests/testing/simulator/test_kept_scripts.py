"""Tests of the saved simulation scripts, `scripts/*.txt`.

Each script demonstrates one situation. Run a script with `copycat simulate --script FILE`.
"""

from pathlib import Path

import pytest

from copycat_trials.seeds.run import run_seed
from copycat_trials.seeds.script import parse

SCRIPTS = sorted((Path(__file__).parent / "scripts").glob("*.txt"))

QUICK = {"removed_while_it_asks_for_its_vote"}

pytestmark = pytest.mark.simulation


@pytest.mark.nightly_after(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "file", [pytest.param(file, id=file.stem, marks=[pytest.mark.long] * (file.stem not in QUICK)) for file in SCRIPTS]
)
def test_saved_scripts_run_without_problems(file: Path) -> None:
    script = parse(file.read_text(encoding="utf-8"))

    report = script.run()

    assert not report.problems, report
    assert report.actions == list(script.actions)
    assert report.ok > 0.5 * report.invoked > 50


@pytest.mark.parametrize("file", SCRIPTS, ids=lambda file: file.stem)
def test_saved_scripts_have_a_description_and_canonical_formatting(file: Path) -> None:
    text = file.read_text(encoding="utf-8")
    script = parse(text)

    assert len(script.about) > 60
    assert str(script) == text
    assert max(map(len, text.splitlines())) <= 120


def test_at_least_five_saved_scripts_exist() -> None:
    assert len(SCRIPTS) >= 5


@pytest.mark.nightly
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(8000500, id="a delayed put replaces a dead item"),
        pytest.param(10000574, id="a learner is dead for good"),
        pytest.param(9000970, id="a deposed leader receives a removal"),
    ],
)
def test_seeds_that_reach_a_rare_state_run_without_problems(seed: int) -> None:
    report = run_seed(seed, seconds=5)

    assert not report.problems, report
