"""The columns of benchmark result tables, and ratios between results of the same round."""

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from copycat.cli.measuring import Measurements


@dataclass(frozen=True, slots=True)
class Column:
    """A column of a result table.

    Attributes:
        key: The key of the value in a case's results.
        heading: The text in the table's header.
        digits: The number of decimal places to show.
    """

    key: str
    heading: str
    digits: int = 0


PER_SECOND = Column("per_second", "per second")
MEDIAN_MS = Column("median_ms", "median ms", 2)
P99_MS = Column("p99_ms", "p99 ms", 2)
WORST_MS = Column("worst_ms", "worst ms", 1)
CPU_LEADER = Column("cpu_us_leader", "leader µs", 1)
CPU_FOLLOWER = Column("cpu_us_follower", "follower µs", 1)
CPU_CLIENT = Column("cpu_us_client", "client µs", 1)
MICROSECONDS = Column("us", "µs", 3)

LOAD_COLUMNS = (PER_SECOND, MEDIAN_MS, P99_MS, CPU_LEADER, CPU_FOLLOWER, CPU_CLIENT)
"""The main results of `copycat.cli.measuring.measure`. The µs columns show CPU time per operation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Ratio:
    """A ratio of two results from the same round: the result `key` of `case`, divided by a result of `baseline_case`.

    Attributes:
        baseline_key: The key of the denominator. None means the same as `key`.
        goal: The highest ratio that the project aims for, if any.
    """

    name: str
    key: str
    case: str
    baseline_case: str
    baseline_key: str | None = None
    goal: float | None = None


def compute_ratio(ratio: Ratio, rounds: Sequence[Mapping[str, Measurements]]) -> dict[str, Any] | None:
    """Compute a ratio in each round that measured both cases, and return its median, minimum, maximum and goal.

    Return None if no round measured both cases, if a value is missing, or if a denominator is zero.
    """
    found: list[float] = []
    for measured in rounds:
        if ratio.case not in measured or ratio.baseline_case not in measured:
            continue
        numerator = measured[ratio.case].get(ratio.key)
        denominator = measured[ratio.baseline_case].get(ratio.baseline_key or ratio.key)
        if numerator is None or not denominator:
            return None
        found.append(numerator / denominator)
    if not found:
        return None
    return {
        "ratio": ratio.name,
        "median": round(statistics.median(found), 3),
        "least": round(min(found), 3),
        "most": round(max(found), 3),
        **({} if ratio.goal is None else {"goal": ratio.goal}),
    }
