"""Tests of the command that measures all published benchmarks."""

import json
from collections.abc import Sequence
from pathlib import Path

import pytest
from benchmarks import published
from benchmarks.__main__ import PERFORMANCE_PAGE, RESULTS, main, make_parser
from benchmarks.published import RUNS, PublishedRun, measure_published

THREE_RUNS = [PublishedRun(name, "--rounds 3", 2.0) for name in ("first", "second", "third")]


class FakeProcesses:
    """Benchmarks that each take three minutes of virtual time."""

    def __init__(self, *, failing: str = "", notes: Sequence[str] = ()) -> None:
        self.started: list[str] = []
        self._failing = failing
        self._notes = notes

    def execute(self, arguments: Sequence[str]) -> int:
        name = arguments[0]
        self.started.append(name)
        if name == self._failing:
            return 1
        Path(arguments[-1], f"{name}.json").write_text(json.dumps({"notes": self._notes}))
        return 0

    def measure(self, directory: Path, minutes_max: float | None = None) -> bool:
        return measure_published(
            THREE_RUNS, directory, minutes_max=minutes_max, execute=self.execute, clock=lambda: 180 * len(self.started)
        )


def test_every_stored_result_has_a_published_run_with_valid_options() -> None:
    assert sorted(run.name for run in RUNS) == sorted(path.stem for path in RESULTS.glob("*.json"))
    for run in RUNS:
        assert make_parser().parse_args(run.options.split()).rounds


def test_benchmarks_behind_the_tables_of_the_performance_page_run_first() -> None:
    page = PERFORMANCE_PAGE.read_text(encoding="utf-8")

    is_shown = [f"[`{run.name}`]" in page for run in RUNS]

    assert is_shown[0]
    assert is_shown == sorted(is_shown, reverse=True)


def test_later_benchmarks_run_after_a_failure(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert not FakeProcesses(failing="second").measure(tmp_path)

    assert capsys.readouterr().out.splitlines() == [
        "first, 3.0 minutes: measured",
        "second, 3.0 minutes: failed with exit status 1",
        "third, 3.0 minutes: measured",
    ]


@pytest.mark.parametrize(
    ("note", "is_complete"),
    [
        ("Values have 100 bytes.", True),
        ("etcd was left out: aetcd is not installed.", False),
        ("put was not measured in round 2: the leader changed", False),
    ],
)
def test_missing_peer_or_measurement_makes_the_run_incomplete(note: str, is_complete: bool, tmp_path: Path) -> None:
    assert FakeProcesses(notes=[note]).measure(tmp_path) == is_complete


def test_run_stops_before_a_benchmark_that_would_exceed_the_time(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    processes = FakeProcesses()

    assert not processes.measure(tmp_path, minutes_max=7)

    assert processes.started == ["first", "second"]
    assert "Continue with --from third, for about 2 minutes." in capsys.readouterr().out


@pytest.mark.nightly
@pytest.mark.process
@pytest.mark.slow
@pytest.mark.long
def test_command_measures_from_the_named_benchmark_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(published, "compile_modules", lambda: None)
    last = RUNS[-1].name

    assert main(["published", "--tiny", "--from", last, "--out", str(tmp_path)]) == 0

    assert sorted(path.name for path in tmp_path.iterdir()) == [f"{last}.json", f"{last}.svg"]
