"""Explore all plans with up to a given number of faults.

The first fault is tried at each step of a fault-free run, and each further fault at each step of the resulting run. The
work is divided into parts by the first fault. Finished parts are recorded in a file, so that a search can be resumed.
The search starts over if any module of Copycat has changed.
"""

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, dataclass, field
from functools import partial
from hashlib import blake2b
from math import inf
from multiprocessing import Pool
from pathlib import Path
from time import monotonic
from typing import Final

import copycat
import copycat_trials
from copycat_trials.seeds.shrink import problem_signature
from tools.search import core, members
from tools.search.plan import Plan, PlanError, PlannedFault, PlanRunner

TARGETS: Final[dict[str, tuple[PlanRunner, tuple[str, ...]]]] = {
    "core": (core.run_plan, tuple(core.WORKLOADS)),
    "members": (members.run_plan, tuple(members.WORKLOADS)),
}
"""For each search target, the function that runs a plan on it, and the names of its workloads."""


@dataclass(slots=True)
class SearchPart:
    """The combined results of all plans that start with the same faults.

    Attributes:
        prefix: The plan, as text, that all plans of this part extend.
        findings: For each type of failure, the first plan that caused it and the description of the failure.
    """

    prefix: str
    schedules: int = 0
    merged_count: int = 0
    equivalent_count: int = 0
    findings: dict[str, tuple[str, str]] = field(default_factory=dict)

    def add(self, other: "SearchPart") -> None:
        self.schedules += other.schedules
        self.merged_count += other.merged_count
        self.equivalent_count += other.equivalent_count
        self.findings = other.findings | self.findings


@dataclass(frozen=True, slots=True)
class FaultFilter:
    """A filter for the faults that the search tries next.

    Attributes:
        kinds: The fault types to try. An empty set means all types.
        every: Try only every n-th of the matching faults.
    """

    kinds: frozenset[str] = frozenset()
    every: int = 1

    def select(self, faults: Iterable[PlannedFault]) -> list[PlannedFault]:
        return [each for each in faults if not self.kinds or each.kind in self.kinds][:: self.every]

    def __str__(self) -> str:
        return "-".join([str(self.every), *sorted(self.kinds)])


NO_FILTER: Final = FaultFilter()


def run(plan: Plan) -> str:
    """Run one plan, and return a description of the failure, or "" if the plan passes.

    Raises:
        PlanError: If the target or workload is unknown, or if a fault does not match the run.
    """
    play, workloads = TARGETS.get(plan.target, (None, ()))
    if play is None or plan.workload not in workloads:
        raise PlanError(f"there is no {plan.target} {plan.workload}")
    return play(plan, 0, None).problem


def single_fault_plans(target: str, workload: str, choice: FaultFilter = NO_FILTER) -> list[Plan]:
    """Return all plans for a workload that have exactly one fault.

    Raises:
        PlanError: If the workload fails even without faults.
    """
    plan = Plan(target, workload)
    outcome = TARGETS[target][0](plan, 1, None)
    if outcome.problem:
        raise PlanError(f"{target} {workload} fails even without faults: {outcome.problem}")
    return [plan.with_faults(fault) for fault in choice.select(outcome.next_faults)]


def explore(
    plan: Plan, faults_left: int, choice: FaultFilter = NO_FILTER, seen: dict[int, int] | None = None
) -> SearchPart:
    """Run `plan` and every extension of it with up to `faults_left` more faults."""
    part = SearchPart(str(plan))
    plans = [(plan, faults_left)]
    while plans:
        plan, faults_left = plans.pop()
        outcome = TARGETS[plan.target][0](plan, faults_left, seen)
        part.schedules += 1
        part.merged_count += outcome.is_merged
        part.equivalent_count += outcome.equivalent_count
        if outcome.problem:
            if problem_signature(outcome.problem) not in part.findings:
                smaller = shrink_plan(plan, outcome.problem)
                part.findings[problem_signature(outcome.problem)] = (str(smaller), outcome.problem)
        elif faults_left:
            faults = choice.select(outcome.next_faults)
            tolerated = (
                members.find_tolerated_faults(plan, faults) if (plan.target, faults_left) == ("members", 1) else set()
            )
            part.schedules += len(tolerated)
            plans += [
                (plan.with_faults(fault), faults_left - 1) for fault in reversed(faults) if fault not in tolerated
            ]
    return part


def shrink_plan(plan: Plan, problem: str) -> Plan:
    """Return `plan` without the faults that are not needed to cause the same type of failure."""
    for position in range(len(plan.faults)):
        smaller = Plan(plan.target, plan.workload, (*plan.faults[:position], *plan.faults[position + 1 :]))
        try:
            if problem_signature(run(smaller)) == problem_signature(problem):
                return shrink_plan(smaller, problem)
        except PlanError:  # without the removed fault, a later fault's step never occurs
            continue
    return plan


def search(
    target: str,
    workload: str,
    faults_max: int,
    *,
    choice: FaultFilter = NO_FILTER,
    processes: int = 1,
    seconds: float = inf,
    folder: Path | None = None,
    on_part: Callable[[SearchPart], object] = lambda _part: None,
) -> tuple[SearchPart, int]:
    """Explore all plans with up to `faults_max` faults.

    Args:
        seconds: The time after which no new part of the search is started.
        folder: The directory for the file that records finished parts. If None, progress is not saved.
        on_part: Called with the results of each part when it finishes.

    Returns:
        The combined results, and the number of parts that remain.
    """
    plans = single_fault_plans(target, workload, choice)
    whole = SearchPart(f"{target} {workload}", schedules=1)
    done = set()
    file = None if folder is None else folder / f"{target}-{workload}-{faults_max}-{choice}-{source_hash()}.jsonl"
    if file is not None and file.exists():
        for line in file.read_text(encoding="utf-8").splitlines():
            known = SearchPart(**json.loads(line))
            done.add(known.prefix)
            whole.add(known)
    to_do = [plan for plan in plans if str(plan) not in done]
    left = len(to_do)
    for part in _map_over_plans(
        partial(_explore_part, faults_max - 1, choice, monotonic() + seconds), to_do, processes
    ):
        if part is None:
            continue
        left -= 1
        whole.add(part)
        on_part(part)
        if file is not None:
            file.parent.mkdir(parents=True, exist_ok=True)
            with file.open("a", encoding="utf-8") as lines:
                lines.write(json.dumps(asdict(part)) + "\n")
    return whole, left


def source_hash() -> str:
    """Return a hash of the source code of `copycat` and `copycat_trials`."""
    digest = blake2b(digest_size=6)
    for package in (copycat, copycat_trials):
        for path in sorted(Path(package.__path__[0]).rglob("*.py")):
            digest.update(path.read_bytes())
    return digest.hexdigest()


_SEEN_STATES: dict[int, int] = {}
"""The states that this process has explored in the current search. See `plan.PlanRunner`."""


def _explore_part(faults_left: int, choice: FaultFilter, deadline: float, plan: Plan) -> SearchPart | None:
    """Explore one part of a search in a worker process. Return None if the deadline has passed."""
    return explore(plan, faults_left, choice, _SEEN_STATES if faults_left else None) if monotonic() < deadline else None


def _map_over_plans(
    work: Callable[[Plan], SearchPart | None], plans: Iterable[Plan], processes: int
) -> Iterator[SearchPart | None]:
    _SEEN_STATES.clear()
    if processes == 1:
        yield from map(work, plans)
    else:
        with Pool(processes) as pool:
            yield from pool.imap_unordered(work, plans)
