"""The definition of a benchmark, and the runner that measures its cases.

Each round measures every case once, so a temporary slowdown of the machine affects all cases. Results on one machine
vary from hour to hour by more than most differences of interest. Cases that are compared are therefore measured in the
same run, and ratios are computed within each round before their median is taken.

Existing runners do not fit: asv needs a dedicated machine, and pytest-benchmark times functions inside the test
process.
"""

import asyncio
import os
import statistics
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from benchmarks.harness.idle import SAMPLE_S, IdleWaiter
from benchmarks.reporting.figures import Column, Ratio, compute_ratio
from copycat.cli.measuring import Measurements, describe_host, median_measurements
from copycat.errors import CopycatError

T = TypeVar("T")

DEFAULT_ROUNDS = 3
DEFAULT_SECONDS = 3.0


class BenchmarkError(CopycatError):
    """A measurement failed. The message gives the reason."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The command-line options that apply to all benchmarks.

    Attributes:
        directory: The directory for the servers' data. It determines which disk is measured.
        seconds: The duration of each measurement.
        idle_wait_seconds: The total number of seconds to wait for the machine to become idle before measurements.
        ceiling: The baseline program and its first arguments (see `baseline`). If empty, no baseline is measured.
        other_checkout: The root of the checkout that the benchmarks in `cases.checkouts` compare with this checkout.
        only: Measure only the cases whose names contain this text.
        tiny: Use tiny sizes, which only show that the benchmark runs.
    """

    directory: Path
    rounds: int = DEFAULT_ROUNDS
    seconds: float = DEFAULT_SECONDS
    idle_wait_seconds: float = 0.0
    ceiling: Sequence[str] = ()
    other_checkout: Path | None = None
    only: str = ""
    tiny: bool = False

    def full_or_tiny(self, full: T, tiny: T) -> T:
        """Return `tiny` if the `--tiny` option is set, and `full` otherwise."""
        return tiny if self.tiny else full


@dataclass(frozen=True, slots=True)
class Case:
    """A named measurement that is taken once per round.

    Attributes:
        measure: Returns a dict of results, whose keys are those of the benchmark's columns.
        first_round_only: Skip the later rounds, because the case is slow and its results hardly vary.
        is_needed: Returns False if other results have made the case pointless. It is asked before each measurement, and
            at the end, when such a case is left out of the results.
    """

    name: str
    measure: Callable[[], Awaitable[Measurements]]
    first_round_only: bool = field(default=False, kw_only=True)
    is_needed: Callable[[], bool] = field(default=lambda: True, kw_only=True)


async def do_nothing() -> None:
    """Do nothing. This is the default for `Plan.before_round`."""


@dataclass(slots=True)
class Plan:
    """The cases of a benchmark in the order of measurement, and a hook that runs before each round.

    Attributes:
        notes: Remarks to print with the results, for example that a system was skipped because it is not installed.
        alternates_order: Reverse the cases in every second round, so that no case always follows the same other case.
        ratios: Ratios in addition to those of the benchmark, for cases whose names depend on the options.
        conclude: Returns a last note, given the results.
    """

    cases: Sequence[Case]
    before_round: Callable[[], Awaitable[None]] = do_nothing
    notes: list[str] = field(default_factory=list)
    alternates_order: bool = False
    ratios: Sequence[Ratio] = ()
    conclude: Callable[[Sequence[Measurements]], str] | None = None


@dataclass(frozen=True, slots=True)
class ChartSpec:
    """The column to plot for a benchmark, and the type of chart.

    Attributes:
        kind: "bars" draws a bar for each case. "lines" takes the number at the end of a case's name as the x value, and
            the text before that number as the name of the line. "curves" does the same, with a logarithmic y axis.
        x_label: For "curves", the meaning of the x values.
        goal: For "curves", a y value to mark.
    """

    column: Column
    kind: str = "bars"
    x_label: str = field(default="", kw_only=True)
    goal: float | None = field(default=None, kw_only=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class Benchmark:
    """A benchmark: its description, its result columns, and the code that sets it up.

    Attributes:
        prepare: Returns a context manager that starts the system under test, yields the plan, and stops the system.
        rounds: The default of `--rounds`.
        seconds: The default of `--seconds`.
        overtime_seconds: How long a case may take beyond twice `--seconds`, before it counts as hung.
    """

    name: str
    description: str
    columns: Sequence[Column]
    chart: ChartSpec
    prepare: Callable[[Options], AbstractAsyncContextManager[Plan]]
    ratios: Sequence[Ratio] = ()
    rounds: int = DEFAULT_ROUNDS
    seconds: float = DEFAULT_SECONDS
    overtime_seconds: float = 1800.0


async def run(benchmark: Benchmark, options: Options, log_progress: Callable[[str], None]) -> dict[str, Any]:
    """Measure all cases of a benchmark, and return the report as JSON-compatible values.

    A case that hangs or raises `CopycatError` is omitted from that round, and the report's notes say why. Errors
    from `benchmark.prepare` propagate.

    Args:
        log_progress: Called with a line of text before each measurement.

    Raises:
        BenchmarkError: If there is no case to measure.
    """
    began = time.time()
    load = os.getloadavg()[0]
    async with benchmark.prepare(options) as plan:
        cases = [case for case in plan.cases if options.only in case.name]
        if not cases:
            why = f"no case has {options.only!r} in its name" if options.only else " ".join(plan.notes)
            raise BenchmarkError(f"{benchmark.name}: there is nothing to measure: {why}")
        rounds: list[dict[str, Measurements]] = []
        quiet = IdleWaiter(options.idle_wait_seconds, sample=min(SAMPLE_S, options.seconds / 5))
        for number in range(1, options.rounds + 1):
            await plan.before_round()
            rounds.append({})
            for case in reversed(cases) if plan.alternates_order and number % 2 == 0 else cases:
                if (case.first_round_only and number > 1) or not case.is_needed():
                    continue
                log_progress(f"{benchmark.name}, round {number} of {options.rounds}: {case.name}")
                await quiet.wait()
                try:
                    rounds[-1][case.name] = await measure_within(case, 2 * options.seconds + benchmark.overtime_seconds)
                except CopycatError as error:  # keep the results of the other cases
                    plan.notes.append(f"{case.name} was not measured in round {number}: {error}")
        results = [{"case": case.name, **case_medians(case.name, rounds)} for case in cases if case.is_needed()]
        notes = [*plan.notes, *([plan.conclude(results)] if plan.conclude else [])]
    return {
        "benchmark": benchmark.name,
        "machine": describe_host(),
        "date": time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(began)),
        "load_before": round(load, 2),
        "busy_before": round(statistics.median(quiet.utilizations), 2) if quiet.utilizations else None,
        "rounds": options.rounds,
        "seconds": options.seconds,
        "notes": notes,
        "results": results,
        "ratios": [
            found for ratio in (*benchmark.ratios, *plan.ratios) if (found := compute_ratio(ratio, rounds)) is not None
        ],
        "measured": rounds,
    }


async def measure_within(case: Case, seconds: float) -> Measurements:
    """Measure a case. If it hangs, cancel it, which kills its processes, and raise BenchmarkError."""
    limit = asyncio.timeout(seconds)
    try:
        async with limit:
            return await case.measure()
    except TimeoutError:
        if not limit.expired():
            raise
        raise BenchmarkError(f"it did not finish within {seconds:g} s") from None


def case_medians(case: str, rounds: Sequence[Mapping[str, Measurements]]) -> Measurements:
    """Return a case's medians over the rounds that measured it, or an empty dict if no round did."""
    measured = [each[case] for each in rounds if case in each]
    return median_measurements(measured) if measured else {}
