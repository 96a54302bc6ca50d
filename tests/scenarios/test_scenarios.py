"""Tests that run the scenario scripts of the Raft core, which also serve as documentation.

Each step of a script is a command, a line `----`, and the expected output. `pytest tests/scenarios --rewrite` replaces
the expected output with the actual output. Commit only changes that you understand.
"""

import re
from pathlib import Path

import pytest

from tests.scenarios.runner import ScenarioRunner

SCRIPTS = sorted(Path(__file__).parent.glob("*.txt"))
COMMAND = re.compile(r"^(?P<command>[^#\s].*\n(?:[^#\s].*\n)*?)----\n(?P<outcome>(?:[^\n]+\n)*)", re.MULTILINE)


def performed(script: str) -> str:
    """The script with what really happens."""
    runner = ScenarioRunner()

    def act(match: re.Match[str]) -> str:
        command, *more = match["command"].splitlines()
        return f"{match['command']}----\n" + "".join(f"{line}\n" for line in runner.perform(command, more))

    return COMMAND.sub(act, script)


@pytest.mark.slow
@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_scenario_script_matches_its_recorded_output(path: Path, rewrite: bool) -> None:
    script = path.read_text(encoding="utf-8")
    happened = performed(script)
    if rewrite:
        path.write_text(happened, encoding="utf-8")
    else:
        assert happened.splitlines() == script.splitlines()


def test_at_least_25_scenario_scripts_exist() -> None:
    assert len(SCRIPTS) >= 25


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_scenario_script_starts_with_comment_citing_its_source(path: Path) -> None:
    lines = path.read_text(encoding="utf-8").splitlines()
    comment = [line for line in lines[: lines.index("")] if line.startswith("# ")]
    assert 2 <= len(comment) == lines.index("") <= 4
    assert re.search(r"(dissertation|protocol|reliability|paper) ", " ".join(comment))


def test_wrong_recorded_output_is_detected_and_rewrite_is_stable() -> None:
    script = "cluster\na\n----\nok\n\nwait 500\n----\nnothing happens\n"
    assert performed(script) != script
    assert performed(performed(script)) == performed(script)


def test_readme_documents_every_scenario_command() -> None:
    page = (Path(__file__).parent / "README.md").read_text(encoding="utf-8")
    commands = [name.removeprefix("do_") for name in vars(ScenarioRunner) if name.startswith("do_")]
    assert len(commands) > 15
    assert not [name for name in commands if not re.search(rf"`{name}\b", page)]
