"""`copycat simulate`: what it says, and what it calls too little."""

import json
import os
import re
import signal
import subprocess
import threading
from collections import Counter
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from copycat.cli.main import main
from copycat.cli.simulate import (
    COVERED_SEED_FRACTION_MIN,
    SEEDS_MIN_FOR_COVERAGE_CHECK,
    SPECIAL_CONDITION_PREDICATES,
    find_coverage_gaps,
    format_failure,
    format_report,
    summarize_reports,
)
from copycat.testing.simulator.marks import MARKS
from copycat_trials.faults import FAULTS
from copycat_trials.nemesis import Action
from copycat_trials.seeds.run import FAULT_PHASE_SECONDS, Report, Settings, run_seed
from copycat_trials.seeds.script import Script, parse
from copycat_trials.seeds.workers import Job, Workers
from copycat_trials.workload.ledger import LedgerMachine
from tests.support.command_line import copycat, finish, start
from tests.support.waiting import block_until


@pytest.fixture(scope="module")
def report() -> Report:
    return run_seed(1, seconds=2)


def ample(seed: int, **changes: float) -> Report:
    """A report of a seed in which enough happened."""
    facts = {"seconds": 65.0, "elections": 3, "invoked": 300, "ok": 280, **changes}
    settings = Settings.of_seed(seed)
    report = Report(seed=seed, settings=settings, **facts)  # type: ignore[arg-type]  # numbers all
    report.actions = [Action(at=1.0, fault=name, arguments={}) for name in FAULTS]
    report.marks = Counter(MARKS)
    return report


@pytest.mark.long
def test_failed_seed_report_includes_the_commands_to_rerun_and_shrink(report: Report) -> None:
    bad = replace(report, problems=["25: a token is gone"])

    assert format_failure(bad, FAULT_PHASE_SECONDS).splitlines() == [
        "seed 1 failed; run it again: copycat simulate --seed 1",
        "  25: a token is gone",
        "  shrink it: copycat simulate --seed 1 --shrink",
    ]
    assert "--seconds 5" in format_failure(bad, 5)
    assert "seed 1: failed" in format_report(bad)
    assert summarize_reports([report, bad], 2, 1.0)["failed"] == [1]


@pytest.mark.long
@pytest.mark.parametrize(
    ("changes", "what"),
    [
        ({"seconds": 10.0}, "a median of less than 60 simulated s"),
        ({"invoked": 150, "ok": 140}, "a median of less than 200 operations"),
        ({"ok": 100}, "operations acknowledged"),
        ({"elections": 1}, "another leader in only 0"),
    ],
)
def test_coverage_report_flags_events_that_occurred_too_rarely(changes: dict[str, float], what: str) -> None:
    assert find_coverage_gaps([ample(seed) for seed in range(SEEDS_MIN_FOR_COVERAGE_CHECK)], FAULT_PHASE_SECONDS) == []

    (found,) = find_coverage_gaps(
        [ample(seed, **changes) for seed in range(SEEDS_MIN_FOR_COVERAGE_CHECK)], FAULT_PHASE_SECONDS
    )

    assert what in found


@pytest.mark.slow
def test_coverage_report_flags_a_fault_that_never_occurred() -> None:
    reports = [ample(seed) for seed in range(SEEDS_MIN_FOR_COVERAGE_CHECK)]
    for report in reports:
        report.actions = [action for action in report.actions if action.fault != "wipe"]

    assert find_coverage_gaps(reports, FAULT_PHASE_SECONDS) == ["the fault 'wipe' in 0 seeds"]


def reports_with_drawn_data_loss(seeds: range) -> list[Report]:
    """Return ample reports, in which the rarest fault occurs only if the seed's settings have it."""
    reports = [ample(seed) for seed in seeds]
    for report in reports:
        if "forget" not in report.settings.faults:
            report.actions = [action for action in report.actions if action.fault != "forget"]
    return reports


@pytest.mark.long
def test_coverage_report_accepts_every_range_of_seeds_despite_chance() -> None:
    reports = reports_with_drawn_data_loss(range(91_000_000, 91_002_000))

    for first in range(0, len(reports), SEEDS_MIN_FOR_COVERAGE_CHECK):
        assert find_coverage_gaps(reports[first : first + SEEDS_MIN_FOR_COVERAGE_CHECK], FAULT_PHASE_SECONDS) == []
    assert find_coverage_gaps(reports[:200], FAULT_PHASE_SECONDS) == []


@pytest.mark.long
def test_seeds_draw_each_condition_and_data_loss_often_enough() -> None:
    settings = [Settings.of_seed(seed) for seed in range(2000)]
    conditions = {**SPECIAL_CONDITION_PREDICATES, "data loss": lambda drawn: "forget" in drawn.faults}

    counts = {what: sum(map(holds, settings)) for what, holds in conditions.items()}

    assert min(counts.values()) >= COVERED_SEED_FRACTION_MIN * len(settings), counts


@pytest.mark.long
def test_coverage_report_flags_a_fault_that_occurred_in_few_of_many_seeds() -> None:
    reports = [ample(seed) for seed in range(1000)]
    for report in reports[30:]:
        report.actions = [action for action in report.actions if action.fault != "wipe"]

    assert find_coverage_gaps(reports, FAULT_PHASE_SECONDS) == ["the fault 'wipe' in 30 seeds"]


@pytest.mark.slow
def test_coverage_report_flags_a_mark_that_was_never_reached() -> None:
    reports = [ample(seed) for seed in range(SEEDS_MIN_FOR_COVERAGE_CHECK)]
    for report in reports:
        del report.marks["a hole was refilled"]

    assert find_coverage_gaps(reports, FAULT_PHASE_SECONDS) == ["never: a hole was refilled"]


@pytest.mark.slow
def test_undecided_history_is_reported_as_a_shortcoming() -> None:
    reports = [ample(seed) for seed in range(SEEDS_MIN_FOR_COVERAGE_CHECK)]
    reports[7].checked["unknown verdicts"] += 1

    assert find_coverage_gaps(reports, FAULT_PHASE_SECONDS) == ["1 histories that the checker did not decide in time"]


@pytest.mark.long
def test_coverage_is_not_required_for_a_small_number_of_seeds(report: Report) -> None:
    assert find_coverage_gaps([report], 2) == []


def test_simulate_prints_progress_to_stderr(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    bad = replace(ample(1), problems=["25: a token is gone"])
    monkeypatch.setattr(Workers, "run_all", lambda *_: iter([ample(0), bad, ample(2)]))
    monkeypatch.setattr("copycat.cli.simulate.PROGRESS_INTERVAL_SECONDS", -1)  # between two lines

    assert main(["simulate", "--seeds", "3"]) == 1
    assert capsys.readouterr().err.splitlines() == ["1 of 3 seeds, 0 failed", "2 of 3 seeds, 1 failed"]


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.nightly
def test_parallel_run_reproduces_the_trace_of_a_seed(report: Report) -> None:
    done = copycat("simulate", "--seed", "1", "--seeds", "2", "--seconds", "2", "--jobs", "2", "--json")

    assert done.returncode == 0, done.stderr
    whole = json.loads(done.stdout)
    assert (whole["seeds"], whole["failed"], whole["shortcomings"]) == (2, [], [])
    assert whole["reports"][0]["trace"] == report.trace
    assert whole["invoked"] == sum(each["invoked"] for each in whole["reports"])


def count_workers(process: "subprocess.Popen[str]") -> int:
    listing = subprocess.run(["ps", "-ww", "-eo", "pgid,command"], capture_output=True, text=True, check=True)
    lines = [line.split(maxsplit=1) for line in listing.stdout.splitlines()]
    return sum(group == str(process.pid) and "spawn_main" in str(command) for group, *command in lines)


@pytest.mark.long
@pytest.mark.process
@pytest.mark.slow
def test_ctrl_c_stops_simulate_and_all_its_workers() -> None:
    process = start("simulate", "--seeds", "100", "--jobs", "2")
    try:
        block_until(lambda: count_workers(process) == 2)
        os.killpg(process.pid, signal.SIGINT)  # as a terminal does
        said = process.communicate()
    finally:
        finish(process)
    assert (process.returncode, said) == (130, ("", ""))
    block_until(lambda: count_workers(process) == 0)


@pytest.mark.long
@pytest.mark.process
@pytest.mark.slow
def test_workers_exit_when_simulate_is_terminated() -> None:
    process = start("simulate", "--seeds", "100", "--jobs", "2")
    try:
        block_until(lambda: count_workers(process) == 2)
        process.terminate()
        block_until(lambda: count_workers(process) == 0)
    finally:
        finish(process)


def spin() -> None:
    while True:
        pass


def spin_with_the_gil() -> None:
    re.match(r"(a+)+$", "a" * 64 + "b")


def block() -> None:
    threading.Event().wait()


def job_of(run, seed: int) -> Job:
    return Job(run, Report(seed=seed, settings=Settings()))


@pytest.mark.long
@pytest.mark.process
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("hang", [spin_with_the_gil, spin, block])
def test_hanging_seed_fails_with_its_stack_and_later_seeds_run(hang, capfd: pytest.CaptureFixture[str]) -> None:
    with Workers(1, timeout=1) as workers:
        hung, later = workers.run_all([job_of(hang, 4), job_of(partial(Report, seed=5, settings=Settings()), 5)])

    assert format_failure(hung, FAULT_PHASE_SECONDS).splitlines() == [
        "seed 4 failed; run it again: copycat simulate --seed 4",
        "  the run exceeded its time limit of 1 s. Standard error shows where it was",
    ]
    assert f" in {hang.__name__}\n" in capfd.readouterr().err
    assert (later.seed, later.problems) == (5, [])


@pytest.mark.long
@pytest.mark.process
def test_seed_whose_process_dies_fails_and_reports_keep_their_order() -> None:
    jobs = [job_of(partial(Report, seed=seed, settings=Settings()), seed) for seed in range(4)]
    jobs[1] = job_of(partial(os._exit, 7), 1)

    with Workers(2, timeout=600) as workers:
        reports = list(workers.run_all(jobs))

    assert [report.seed for report in reports] == [0, 1, 2, 3]
    assert [report.problems for report in reports] == [[], ["the process of the run ended with status 7"], [], []]


@pytest.mark.long
@pytest.mark.process
@pytest.mark.nightly_after(2)
@pytest.mark.parametrize(
    ("arguments", "last_line"),
    [
        (["--seeds", "2", "--jobs", "1"], "2 of 2 seeds failed"),
        (["--shrink", "--write", "script.txt"], "cannot be shrunk or saved"),
        (["--seed", "3", "--schedule", "copies"], "Standard error shows where it was"),
    ],
)
def test_simulate_exits_with_1_if_a_seed_exceeds_the_timeout(
    arguments: list[str], last_line: str, tmp_path: Path, capsys, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)

    assert main(["simulate", "--timeout", "0.01", *arguments]) == 1

    shown = capsys.readouterr().out
    assert "exceeded its time limit of 0.01 s" in shown
    assert shown.endswith(f"{last_line}\n")
    assert not list(tmp_path.iterdir())


# -- simulate script ---------------------------------------------------------------------------------------------------
#
# `copycat simulate --script`, `--write` and `--shrink`: one simulation, written down.


TEXT = "copycat-simulation/1\nseed 5\nseconds 3\n\n       1 kill members=a,b,c until 2\n"


@pytest.mark.nightly
def test_simulate_runs_a_script_file_and_reports_its_trace(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "script.txt"
    file.write_text(TEXT)

    assert main(["simulate", "--script", str(file)]) == 0

    assert capsys.readouterr().out.startswith(f"seed 5: ok, trace {parse(TEXT).run().trace}")


@pytest.mark.long
@pytest.mark.nightly
def test_seed_flag_overrides_the_seed_of_a_script(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "script.txt"
    file.write_text(TEXT)

    assert main(["simulate", "--script", str(file), "--seed", "6", "--json"]) == 0

    whole = json.loads(capsys.readouterr().out)
    assert (whole["seed"], whole["problems"]) == (6, [])
    assert whole["script"] == TEXT.replace("seed 5", "seed 6")


@pytest.mark.long
@pytest.mark.nightly
def test_write_flag_saves_the_faults_of_a_seed_as_a_script(tmp_path: Path) -> None:
    file = tmp_path / "script.txt"

    assert main(["simulate", "--seed", "1", "--seconds", "2", "--write", str(file)]) == 0

    report = run_seed(1, seconds=2)
    assert report.actions
    assert file.read_text() == str(Script.of(report))


@pytest.mark.nightly
@pytest.mark.long
def test_shrink_flag_minimizes_a_failing_seed_and_writes_the_script(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    append = LedgerMachine._append
    monkeypatch.setattr(LedgerMachine, "_append", lambda *arguments: append(*arguments) + 1)
    monkeypatch.setattr(Workers, "run", lambda _, job: job.run())  # a child process would lack the bug
    file = tmp_path / "script.txt"

    status = main(["simulate", "--seed", "0", "--seconds", "4", "--shrink", "--tries", "20", "--write", str(file)])

    small = parse(file.read_text())
    shown = capsys.readouterr().out
    assert status == 1
    assert shown.startswith("seed 0: failed")
    assert "of 20: " in shown
    assert shown.endswith(f"\n{small}\n")
    assert small.actions == ()
    assert (small.settings.clients, small.settings.members) == (1, 1)
    assert re.match(r"\d+: client-1\b", small.about)  # by whichever judge saw it first
    assert small.settings.pace == Settings().pace


@pytest.mark.long
@pytest.mark.nightly
def test_shrink_flag_does_nothing_for_a_passing_seed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["simulate", "--seed", "1", "--seconds", "2", "--shrink"]) == 0
    assert " of 200: " not in capsys.readouterr().out


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--script", "absent.txt"], "absent.txt cannot be read: No such file or directory"),
        (["--script", "wrong.txt"], "wrong.txt: line 2: there is no setting explode"),
        (["--script", "wrong.txt", "--seconds", "5"], "leave out --seconds"),
        (["--seed", "3", "--seeds", "2", "--shrink"], "name it with --seed, not --seeds"),
        pytest.param(
            ["--seconds", "1", "--write", "absent/script.txt"], "script.txt cannot be written", marks=pytest.mark.long
        ),
        (["--shrink", "--tries", "0"], "'0' is not a positive integer"),
    ],
)
def test_invalid_arguments_or_script_are_a_usage_error(
    arguments: list[str],
    message: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("wrong.txt").write_text("copycat-simulation/1\nexplode\n")

    with pytest.raises(SystemExit) as ended:
        main(["simulate", *arguments])

    assert ended.value.code == 2
    assert message in capsys.readouterr().err
