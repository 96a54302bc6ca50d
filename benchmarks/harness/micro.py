"""Support for micro-benchmarks, which time small pieces of code with pyperf in separate processes.

Each micro-benchmark module can also be run directly, and accepts pyperf's options:
`python -m benchmarks.cases.micro.wire --case "decode 256 puts"`.
"""

import asyncio
import importlib.util
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks import ROOT
from benchmarks.harness.benchmark import Benchmark, BenchmarkError, Case, ChartSpec, Options, Plan
from benchmarks.reporting.figures import MICROSECONDS
from copycat.cli.measuring import Measurements

FULL_PYPERF_ARGUMENTS = ("--processes", "3", "--values", "3")
TINY_PYPERF_ARGUMENTS = ("--debug-single-value",)


@dataclass(frozen=True, slots=True)
class Timer:
    """One case of a micro-benchmark.

    Attributes:
        setup: Prepares the case, and returns the function to time.
        count: The number of operations that each call of that function performs.
    """

    setup: Callable[[], Callable[[], Any]]
    count: int = 1


def micro_benchmark(name: str, description: str, timers: Mapping[str, Timer]) -> Benchmark:
    """Create a benchmark that has one case for each of `timers`."""

    @asynccontextmanager
    async def prepare(options: Options) -> AsyncIterator[Plan]:
        if importlib.util.find_spec("pyperf") is None:
            yield Plan([], notes=["pyperf is not installed: it comes with `pip install -e '.[dev]'`."])
        else:
            yield Plan([case(options, each) for each in timers])

    def case(options: Options, timer: str) -> Case:
        return Case(timer, lambda: measure(options, f"benchmarks.cases.micro.{name}", timer))

    return Benchmark(
        name=name, description=description, columns=(MICROSECONDS,), chart=ChartSpec(MICROSECONDS), prepare=prepare
    )


async def measure(options: Options, module: str, timer: str) -> Measurements:
    """Time one case with pyperf in a subprocess, and return the median in microseconds."""
    import pyperf

    with tempfile.TemporaryDirectory(dir=options.directory) as directory:
        found = Path(directory) / "found.json"
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", module, "--case", timer, "--copy-env", "--quiet", "--output", str(found)),
            *options.full_or_tiny(FULL_PYPERF_ARGUMENTS, TINY_PYPERF_ARGUMENTS),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            cwd=ROOT,
        )
        _, errors = await process.communicate()
        if process.returncode:
            raise BenchmarkError(f"{module}, {timer}: {errors.decode()[-1000:]}")
        (benchmark,) = pyperf.BenchmarkSuite.load(str(found)).get_benchmarks()
        return {"us": benchmark.median() * 1e6}


def time_with_pyperf(module: str, timers: Mapping[str, Timer]) -> None:
    """Run a micro-benchmark module as a program: time the case given by `--case`, or else all cases."""
    import pyperf

    def forward_case_option(command: list[str], given: Any) -> None:
        if given.case:
            command += ["--case", given.case]

    runner = pyperf.Runner(program_args=("-m", module), add_cmdline_args=forward_case_option)
    runner.argparser.add_argument("--case", help="time only this case")
    given = runner.parse_args()
    for name, timer in timers.items():
        if given.case in (None, name):
            runner.bench_time_func(name, time_loops, timer, inner_loops=timer.count)


def time_loops(loops: int, timer: Timer) -> float:
    """Return the seconds that `loops` calls take, excluding the setup."""
    call = timer.setup()
    began = time.perf_counter()
    for _ in range(loops):
        call()
    return time.perf_counter() - began
