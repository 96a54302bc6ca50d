"""Measure every benchmark whose results are in benchmarks/results: `python -m benchmarks published`.

Each benchmark runs in a process of its own, so that it neither inherits the memory of earlier benchmarks nor can stop
later ones. That process writes the result when it finishes.
"""

import compileall
import json
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import copycat
from benchmarks import ROOT

TINY_ARGUMENTS = ("--tiny", "--rounds", "1", "--seconds", "0.05")
INCOMPLETE_NOTES = ("was left out", "was not measured")
"""The phrases by which a report's notes say that it lacks a system or a measurement."""


@dataclass(frozen=True, slots=True)
class PublishedRun:
    """A published benchmark, and the options with which it is measured.

    Attributes:
        minutes: An estimate of the run's duration on two idle cores.
    """

    name: str
    options: str
    minutes: float


RUNS = (
    # The figures of the README and of docs/reference/performance.md come first.
    PublishedRun("peers", "--rounds 3 --seconds 2", 5.0),  # in shorter runs, ZooKeeper's JVM has little time to warm up
    PublishedRun("traffic", "--rounds 3", 5.0),
    PublishedRun("machines", "--rounds 3", 6.5),
    PublishedRun("locks", "--rounds 3 --seconds 1", 0.75),
    PublishedRun("failover", "--rounds 1", 2.25),  # a round has 20 failovers for each row
    PublishedRun("startup", "--rounds 3", 2.75),
    PublishedRun("sessions", "--rounds 3", 3.75),
    PublishedRun("cache", "--rounds 3", 2.25),
    PublishedRun("calls", "--rounds 5", 3.0),
    PublishedRun("takeover", "--rounds 3", 1.0),
    # These are shown only in benchmarks/results/README.md.
    PublishedRun("commands", "--rounds 3 --seconds 1", 2.25),
    PublishedRun("gateway", "--rounds 3 --seconds 1", 3.0),
)


def runs_from(first: str) -> Sequence[PublishedRun]:
    """Return the run of the benchmark `first`, and all later runs."""
    return RUNS[[run.name for run in RUNS].index(first) :]


def compile_modules() -> None:
    """Write the bytecode of Copycat and of the workers, as an installer would.

    With `PYTHONDONTWRITEBYTECODE`, each new process would otherwise compile them, and starts would seem slower.
    """
    for package in (Path(copycat.__file__).parent, ROOT / "benchmarks"):
        compileall.compile_dir(package, quiet=1)


def run_in_new_process(arguments: Sequence[str]) -> int:
    """Run `python -m benchmarks` with `arguments`, and return its exit status."""
    with subprocess.Popen([sys.executable, "-m", "benchmarks", *arguments], cwd=ROOT) as process:
        try:
            return process.wait()
        except KeyboardInterrupt:
            process.wait()  # Ctrl-C has reached the benchmark too, which needs time to stop its servers
            raise


def measure_published(
    runs: Sequence[PublishedRun],
    directory: Path,
    options: Sequence[str] = (),
    *,
    minutes_max: float | None = None,
    execute: Callable[[Sequence[str]], int] = run_in_new_process,
    clock: Callable[[], float] = time.monotonic,
) -> bool:
    """Measure `runs` in order, even after a failure, and print a summary.

    Args:
        directory: The directory for the results.
        options: Further options for every benchmark, which override those of its run.
        minutes_max: Stop before the first run that is not expected to end within this time. None means no limit.

    Returns:
        Whether every run was measured completely.
    """
    began = clock()
    summary = []
    complete_count = 0
    try:
        for run in runs:
            run_began = clock()
            if minutes_max is not None and (run_began - began) / 60 + run.minutes > minutes_max:
                minutes_left = sum(each.minutes for each in runs[runs.index(run) :])
                summary.append(f"Out of time. Continue with --from {run.name}, for about {minutes_left:.0f} minutes.")
                break
            status = execute([run.name, *run.options.split(), *options, "--out", str(directory)])
            problem = f"failed with exit status {status}" if status else find_gap(directory / f"{run.name}.json")
            complete_count += problem is None
            summary.append(f"{run.name}, {(clock() - run_began) / 60:.1f} minutes: {problem or 'measured'}")
    finally:
        print("\n".join(summary), flush=True)
    return complete_count == len(runs)


def find_gap(report: Path) -> str | None:
    """Return the first note in which a report says that it is incomplete, or None if there is no such note."""
    notes: list[str] = json.loads(report.read_text(encoding="utf-8"))["notes"]
    return next((note for note in notes if any(phrase in note for phrase in INCOMPLETE_NOTES)), None)
