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
from copycat_trials.seeds.shrink import kind
from tools.search import core, members
from tools.search.plan import Mishap, Plan, PlanError, Play

GROUNDS: Final[dict[str, tuple[Play, tuple[str, ...]]]] = {
    "core": (core.play, tuple(core.WORKLOADS)),
    "members": (members.play, tuple(members.WORKLOADS)),
}
"""For each search target, the function that runs a plan on it, and the names of its workloads."""


@dataclass(slots=True)
class SearchPart:
    """The combined results of all plans that start with the same faults.

    Attributes:
        prefix: The plan, as text, that all plans of this part extend.
        findings: For each type of failure, the first plan that caused it and the description of the failure.
    """

    begins: str
    schedules: int = 0
    merged: int = 0
    alike: int = 0
    findings: dict[str, tuple[str, str]] = field(default_factory=dict)

    def add(self, other: "SearchPart") -> None:
        self.schedules += other.schedules
        self.merged += other.merged
        self.alike += other.alike
        self.findings = other.findings | self.findings


@dataclass(frozen=True, slots=True)
class Choice:
    """A filter for the faults that the search tries next.

    Attributes:
        kinds: The fault types to try. An empty set means all types.
        every: Try only every n-th of the matching faults.
    """

    kinds: frozenset[str] = frozenset()
    every: int = 1

    def of(self, mishaps: Iterable[Mishap]) -> list[Mishap]:
        return [each for each in mishaps if not self.kinds or each.kind in self.kinds][:: self.every]

    def __str__(self) -> str:
        return "-".join([str(self.every), *sorted(self.kinds)])


ALL: Final = Choice()


def run(plan: Plan) -> str:
    """Run one plan, and return a description of the failure, or "" if the plan passes.

    Raises:
        PlanError: If the target or workload is unknown, or if a fault does not match the run.
    """
    play, workloads = GROUNDS.get(plan.ground, (None, ()))
    if play is None or plan.workload not in workloads:
        raise PlanError(f"there is no {plan.ground} {plan.workload}")
    return play(plan, 0, None).problem


def first_mishaps(ground: str, workload: str, choice: Choice = ALL) -> list[Plan]:
    """Return all plans for a workload that have exactly one fault.

    Raises:
        PlanError: If the workload fails even without faults.
    """
    plan = Plan(ground, workload)
    outcome = GROUNDS[ground][0](plan, 1, None)
    if outcome.problem:
        raise PlanError(f"{ground} {workload} fails even without faults: {outcome.problem}")
    return [plan.then(mishap) for mishap in choice.of(outcome.branches)]


def explore(plan: Plan, left: int, choice: Choice = ALL, seen: dict[int, int] | None = None) -> SearchPart:
    """Run `plan` and every extension of it with up to `faults_left` more faults."""
    part = SearchPart(str(plan))
    plans = [(plan, left)]
    while plans:
        plan, left = plans.pop()
        outcome = GROUNDS[plan.ground][0](plan, left, seen)
        part.schedules += 1
        part.merged += outcome.is_merged
        part.alike += outcome.alike
        if outcome.problem:
            if kind(outcome.problem) not in part.findings:
                smaller = shrunk(plan, outcome.problem)
                part.findings[kind(outcome.problem)] = (str(smaller), outcome.problem)
        elif left:
            mishaps = choice.of(outcome.branches)
            borne = members.borne(plan, mishaps) if (plan.ground, left) == ("members", 1) else set()
            part.schedules += len(borne)
            plans += [(plan.then(mishap), left - 1) for mishap in reversed(mishaps) if mishap not in borne]
    return part


def shrunk(plan: Plan, problem: str) -> Plan:
    """Return `plan` without the faults that are not needed to cause the same type of failure."""
    for place in range(len(plan.mishaps)):
        smaller = Plan(plan.ground, plan.workload, (*plan.mishaps[:place], *plan.mishaps[place + 1 :]))
        try:
            if kind(run(smaller)) == kind(problem):
                return shrunk(smaller, problem)
        except PlanError:  # without the removed fault, a later fault's step never occurs
            continue
    return plan


def search(
    ground: str,
    workload: str,
    mishaps: int,
    *,
    choice: Choice = ALL,
    processes: int = 1,
    seconds: float = inf,
    folder: Path | None = None,
    tell: Callable[[SearchPart], object] = lambda _part: None,
) -> tuple[SearchPart, int]:
    """Explore all plans with up to `faults_max` faults.

    Args:
        seconds: The time after which no new part of the search is started.
        folder: The directory for the file that records finished parts. If None, progress is not saved.
        on_part: Called with the results of each part when it finishes.

    Returns:
        The combined results, and the number of parts that remain.
    """
    plans = first_mishaps(ground, workload, choice)
    whole = SearchPart(f"{ground} {workload}", schedules=1)
    done = set()
    file = None if folder is None else folder / f"{ground}-{workload}-{mishaps}-{choice}-{version()}.jsonl"
    if file is not None and file.exists():
        for line in file.read_text(encoding="utf-8").splitlines():
            known = SearchPart(**json.loads(line))
            done.add(known.begins)
            whole.add(known)
    to_do = [plan for plan in plans if str(plan) not in done]
    left = len(to_do)
    for part in _explored(partial(_explore, mishaps - 1, choice, monotonic() + seconds), to_do, processes):
        if part is None:
            continue
        left -= 1
        whole.add(part)
        tell(part)
        if file is not None:
            file.parent.mkdir(parents=True, exist_ok=True)
            with file.open("a", encoding="utf-8") as lines:
                lines.write(json.dumps(asdict(part)) + "\n")
    return whole, left


def version() -> str:
    """Return a hash of the source code of `copycat` and `copycat_trials`."""
    digest = blake2b(digest_size=6)
    for package in (copycat, copycat_trials):
        for path in sorted(Path(package.__path__[0]).rglob("*.py")):
            digest.update(path.read_bytes())
    return digest.hexdigest()


_SEEN: dict[int, int] = {}
"""The states that this process has explored in the current search. See `plan.PlanRunner`."""


def _explore(left: int, choice: Choice, end: float, plan: Plan) -> SearchPart | None:
    """Explore one part of a search in a worker process. Return None if the deadline has passed."""
    return explore(plan, left, choice, _SEEN if left else None) if monotonic() < end else None


def _explored(
    work: Callable[[Plan], SearchPart | None], plans: Iterable[Plan], processes: int
) -> Iterator[SearchPart | None]:
    _SEEN.clear()
    if processes == 1:
        yield from map(work, plans)
    else:
        with Pool(processes) as pool:
            yield from pool.imap_unordered(work, plans)
