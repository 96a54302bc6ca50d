"""Fault plans: a workload and the faults to inject at its numbered steps, in a text format that can be replayed.

    # A new leader must not lose entries that the old leader committed.
    core writes
    26 crash b VoteRequest
    31 drop c Append

The first line names a search target (`search.TARGETS`) and one of its workloads. Each other line is a fault: the number
of the step before which it is injected, its type, and the member and event of that step. If a later release needs a few
more steps, the fault is injected before the next matching event.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Self

from copycat.errors import UsageError


class PlanError(UsageError, ValueError):
    """A plan cannot be parsed, or its faults do not match the steps of the run."""


@dataclass(frozen=True, slots=True)
class PlannedFault:
    """A fault of type `kind`, injected at `member` just before step number `step`, whose event is `event`."""

    step: int
    kind: str
    member: str
    event: str

    def __str__(self) -> str:
        return f"{self.step} {self.kind} {self.member} {self.event}"


@dataclass(frozen=True, slots=True)
class Plan:
    """A search target, one of its workloads, and the faults to inject, in order."""

    target: str
    workload: str
    faults: tuple[PlannedFault, ...] = ()

    def __str__(self) -> str:
        return "\n".join([f"{self.target} {self.workload}", *map(str, self.faults)])

    def with_faults(self, *faults: PlannedFault) -> Self:
        """Return a copy of this plan with `faults` appended."""
        return type(self)(self.target, self.workload, (*self.faults, *faults))

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a plan from text in which newlines or semicolons separate the lines.

        Raises:
            PlanError: If the text is malformed.
        """
        lines = [line.split() for line in text.replace(";", "\n").splitlines()]
        lines = [words for words in lines if words and not words[0].startswith("#")]
        try:
            (target, workload), *faults = lines
            return cls(target, workload, tuple(PlannedFault(int(step), *words) for step, *words in faults))
        except ValueError, TypeError:
            raise PlanError(
                "a plan begins with a target and a workload, such as `core writes`; each other line is a fault, such "
                f"as `26 crash b VoteRequest`: {text!r}"
            ) from None


@dataclass(slots=True, kw_only=True)
class PlanOutcome:
    """The result of running one plan.

    Attributes:
        problem: A description of the violated invariant, or "" if the run passed.
        next_faults: The faults that could be appended to the plan.
        steps: The number of steps in the run.
        is_merged: Whether the run stopped early, because it reached a state that another run had already explored.
        equivalent_count: The number of faults omitted from `next_faults`, because they were already tried in an
            equivalent situation.
    """

    problem: str = ""
    next_faults: list[PlannedFault] = field(default_factory=list)
    steps: int = 0
    is_merged: bool = False
    equivalent_count: int = 0


PlanRunner = Callable[[Plan, int, dict[int, int] | None], PlanOutcome]
"""A function `run_plan(plan, faults_left, seen)` that runs one plan.

`faults_left` is the number of further faults that the search will append to the plan. `seen` maps the hash of each
explored state to the `faults_left` with which it was explored. If `seen` is None, equal states are not merged.
"""
