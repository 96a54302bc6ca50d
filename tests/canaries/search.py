"""Looks for a canary: seed after seed of the simulator, until one fails.

Each search is a process of its own, `python -m tests.canaries.search`, for the mistake stays in a process for good.
"""

import faulthandler
import json
import logging
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from functools import partial
from importlib import import_module
from random import Random
from typing import Any

from tests.canaries.canary import SOURCE, Canary, inject
from tests.canaries.registry import by_name

SECONDS = 20.0
"""Of faults in a seed. Short ones, and more of them, find more in the same time."""
SEEDS_MAX = 200
"""The budget of one search. It counts seeds instead of time, so that the result is the same on every machine."""
SEED_TIMEOUT_SECONDS = 600.0
"""The real time after which a seed counts as hung. The search then prints its stack, and fails."""

SIMULATIONS = {
    "cluster": ("copycat_trials.seeds.run", "run_seed"),
    "shared directory": ("tools.host_simulator.run", "run_shared_seed"),
    "cached function": ("tools.host_simulator.caches", "run_function_cache_seed"),
    "get_many": ("tools.host_simulator.caches", "run_get_many_seed"),
    "fences": ("tests.coordination.stalled_holders", "run_fences_seed"),
    "interrupted transfer": ("tests.testing.simulator.rare_endings", "run_interrupted_transfer_seed"),
    "needed replay": ("tests.testing.simulator.rare_endings", "run_needed_replay_seed"),
    "lease transfer": ("tests.testing.directed.lease_transfer", "run_lease_transfer_seed"),
    "late repeats": ("tests.testing.directed.late_repeats", "run_late_repeats_seed"),
}
"""What runs a seed: a module, and its function. All others are directed schedules."""

ALONE = {
    "losses": "with_data_loss",
    "standstills": "with_leader_stalls",
    "scans": "with_sessions_ending_in_scans",
    "repairs": "with_repairs",
}
"""Of clusters a part that is searched for itself, because few seeds have it: how their settings are drawn."""

BURST_ALONE = {"work": ("value",), "election_timeout_ms": 500, "heartbeat_ms": 100, "lease_ms": 250, "pace": 1.0}

RESTRICTED = {
    "corruption": {"work": ("map",), "faults": ("rot",)},  # 20 seconds of mixed faults seldom damage a log
    "atomic groups": {"work": ("guards", "transactions")},  # other workloads raise before a checker can report the bug
    "queues": {"work": ("queue", "workers")},  # without knobs, because their replay of snapshots would fail first
    **{f"burst of {name}": {**BURST_ALONE, "bursts": (name,)} for name in ("reads", "queries", "responses")},
}
"""Simulations with only some workloads or faults: how their settings differ from the defaults."""

IN_VAIN = re.compile(r"waited [\d.]+ s for")
"""How the simulator says that the cluster did not recover: invariant 34."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """The result of one search for a canary.

    Attributes:
        seed: The seed that found the canary, or None if no seed found it within the budget.
        problem: The first failure of that seed that one of the canary's judges has reported.
        skipped_seeds: The seeds that failed in a way that none of the canary's judges reports, such as a crash. They
            do not count as findings, and must pass without the canary.
    """

    seed: int | None
    seeds: int
    cpu_seconds: float
    problem: str = ""
    skipped_seeds: list[int] = field(default_factory=list)


class SearchError(Exception):
    """The search itself went wrong, or what failed was not what had to."""


def search(canary: Canary | None, first: int, *, seeds: int = SEEDS_MAX, simulation: str = "cluster") -> Finding:
    """Try the seeds from `first` on; None: of this simulation, without any mistake. Raises SearchError."""
    name, simulation = (canary.name, canary.simulation) if canary is not None else ("", simulation)
    child = subprocess.run(
        [sys.executable, "-m", "tests.canaries.search", name, simulation, str(first), str(seeds)],
        cwd=SOURCE.parent,
        env={**os.environ, "PYTHONPATH": f"{SOURCE}{os.pathsep}{SOURCE.parent}"},
        capture_output=True,
        text=True,
        check=False,
    )
    if child.returncode:
        *_, last_seed_output = re.split(r"^(?=seed \d+$)", child.stderr, flags=re.MULTILINE)
        raise SearchError(f"{name}: {last_seed_output.strip()}")
    return Finding(**json.loads(child.stdout))


def judge_of(problem: str, canary: Canary) -> str | None:
    """Which of the canary's judges this problem is the word of; None when it speaks of something else."""
    return next((judge for judge in canary.judges if _speaks(judge, problem)), None)


def _speaks(judge: str, problem: str) -> bool:
    if judge == "34" and IN_VAIN.search(problem):
        return True
    if judge == "30" and "DivergenceError" in problem:  # the members' own state check can precede the simulator's
        return True
    return bool(re.search(rf"(?<![\w.]){judge}: ", problem)) if judge.isdecimal() else judge in problem


def _look(canary: Canary | None, simulation: str, first: int, seeds: int) -> Finding:
    if canary is not None:
        inject(canary)
    run = _runner(simulation)  # only now: with the canary in it

    logging.disable(logging.CRITICAL)
    started = time.process_time()
    tried = 0
    skipped = []
    while tried < seeds:
        print(f"seed {first + tried}", file=sys.stderr, flush=True)  # shown only if the search fails
        faulthandler.dump_traceback_later(SEED_TIMEOUT_SECONDS, exit=True)
        report = run(first + tried)
        faulthandler.cancel_dump_traceback_later()
        tried += 1
        spent = round(time.process_time() - started, 2)
        for problem in report.problems:
            if canary is not None and judge_of(problem, canary):
                return Finding(seed=report.seed, seeds=tried, cpu_seconds=spent, problem=problem, skipped_seeds=skipped)
        if report.problems and canary is None:
            raise SearchError(f"seed {report.seed} fails without a canary: {'; '.join(report.problems)}")
        if report.problems:
            skipped.append(report.seed)
    return Finding(seed=None, seeds=tried, cpu_seconds=round(time.process_time() - started, 2), skipped_seeds=skipped)


def _runner(simulation: str) -> Callable[[int], Any]:
    """What simulates a seed, and returns its report."""
    if simulation in SIMULATIONS:
        module, function = SIMULATIONS[simulation]
        return partial(getattr(import_module(module), function), seconds=SECONDS)
    if simulation in ALONE:
        return partial(_run_alone, ALONE[simulation])
    if simulation in RESTRICTED:
        run = import_module("copycat_trials.seeds.run")
        return partial(run.run_seed, seconds=SECONDS, settings=run.Settings(**RESTRICTED[simulation]))
    return partial(import_module("copycat_trials.seeds.schedules").run_schedule, simulation)


def _run_alone(draw: str, seed: int) -> Any:
    run = import_module("copycat_trials.seeds.run")
    chooser = Random(f"{seed}/settings")
    return run.run_seed(seed, seconds=SECONDS, settings=getattr(run.Settings.draw(chooser), draw)(chooser))


def _main() -> int:
    name, simulation, first, seeds = sys.argv[1:]
    try:
        finding = _look(by_name(name) if name else None, simulation, int(first), int(seeds))
    except SearchError as error:
        print(error, file=sys.stderr)
        return 1
    print(json.dumps(asdict(finding)))
    return 0


if __name__ == "__main__":
    sys.exit(_main())
