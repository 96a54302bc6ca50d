"""Plans: a workload, and mishaps at numbered steps of it, as text that people can read, run again and keep.

    # A new leader must not lose what the old one was answered.
    core writes
    26 crash b VoteRequest
    31 drop c Append

The first line names a ground (`search.GROUNDS`) and one of its workloads. Each other line is a mishap: the number of
the step that it comes before, its kind, and what was about to happen where. If a release takes a few steps more, the
mishap comes before the next such event.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Self

from copycat.errors import UsageError


class PlanError(UsageError, ValueError):
    """A plan that cannot be read, or does not fit the run."""


@dataclass(frozen=True, slots=True)
class Mishap:
    """`kind` happens to `member` before step number `step`, which is `event`."""

    step: int
    kind: str
    member: str
    event: str

    def __str__(self) -> str:
        return f"{self.step} {self.kind} {self.member} {self.event}"


@dataclass(frozen=True, slots=True)
class Plan:
    """Mishaps in a workload, in order."""

    ground: str
    workload: str
    mishaps: tuple[Mishap, ...] = ()

    def __str__(self) -> str:
        return "\n".join([f"{self.ground} {self.workload}", *map(str, self.mishaps)])

    def then(self, *mishaps: Mishap) -> Self:
        """Return the plan with these at its end."""
        return type(self)(self.ground, self.workload, (*self.mishaps, *mishaps))

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read a plan; a semicolon ends a line, too. Raises PlanError."""
        lines = [line.split() for line in text.replace(";", "\n").splitlines()]
        lines = [words for words in lines if words and not words[0].startswith("#")]
        try:
            (ground, workload), *mishaps = lines
            return cls(ground, workload, tuple(Mishap(int(step), *words) for step, *words in mishaps))
        except (ValueError, TypeError):
            raise PlanError(
                "a plan begins with a ground and a workload, such as `core writes`; each other line is a mishap, such "
                f"as `26 crash b VoteRequest`: {text!r}"
            ) from None


@dataclass(slots=True, kw_only=True)
class PlanOutcome:
    """The end of a run.

    Attributes:
        problem: what must not be; "" when all is well.
        branches: the mishaps that could come next.
        steps: how many there were.
        is_merged: it came to a state from which others went on before.
        alike: how many mishaps are left out of `branches`, because others were in the same situation before.
    """

    problem: str = ""
    branches: list[Mishap] = field(default_factory=list)
    steps: int = 0
    is_merged: bool = False
    alike: int = 0


Play = Callable[[Plan, int, dict[int, int] | None], PlanOutcome]
"""`play(plan, left, seen)` runs a plan. `left`: how many mishaps more will be tried.

`seen`: the states met so far, and how many were left there; None: equal states are not merged.
"""
