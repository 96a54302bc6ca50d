"""The command line of the benchmarks: `python -m benchmarks NAME...`, or `make bench ARGS="NAME..."`."""

import asyncio
import shlex
import subprocess
import sys
import tempfile
from argparse import ArgumentParser, Namespace, RawDescriptionHelpFormatter
from collections.abc import Sequence
from pathlib import Path

from benchmarks import ROOT, published
from benchmarks.cases.checkouts import regressions, takeover, writes
from benchmarks.cases.cluster import (
    commands,
    failover,
    gateway,
    large_state,
    latency,
    locks,
    peers,
    quotas,
    ratios,
    reads,
    scale,
    sessions,
    sustained,
    tls,
    topics,
    traffic,
)
from benchmarks.cases.host import cache, cache_growth, calls, frameworks, machines, startup, threads
from benchmarks.cases.micro import contention, core, etcd, resources, serializer, storage, wire
from benchmarks.harness.benchmark import Benchmark, Options, run
from benchmarks.reporting.performance_page import CHART_FILE, draw_peers_chart, fill_summary_tables
from benchmarks.reporting.report import format_page, format_section, write_report
from copycat.cli.command import positive_integer, positive_number
from copycat.errors import CopycatError
from copycat.util.loop_thread import new_event_loop

RESULTS = ROOT / "benchmarks" / "results"
RESULTS_PAGE = RESULTS / "README.md"
PERFORMANCE_PAGE = ROOT / "docs" / "reference" / "performance.md"
DEFAULT_OUTPUT_DIR = ROOT / "build" / "benchmarks"
DEFAULT_BASELINE_PROGRAM = "benchmarks/ceiling.py"
PAGE_COMMAND = "page"
PUBLISHED_COMMAND = "published"
COMMANDS = {
    PAGE_COMMAND: "Regenerate the result pages from benchmarks/results.",
    PUBLISHED_COMMAND: "Run every published benchmark. With --out benchmarks/results, also regenerate the pages.",
}
DEFAULT_BENCHMARKS = ("commands", "reads")
ALIASES = {"alone": "latency", "crowds": "contention", "life": "sustained", "secured": "tls", "tenfold": "large_state"}
"""Former names of benchmarks, which the command line still accepts."""

BENCHMARKS: Sequence[Benchmark] = (
    cache.BENCHMARK,
    cache_growth.BENCHMARK,
    takeover.BENCHMARK,
    machines.BENCHMARK,
    commands.BENCHMARK,
    reads.BENCHMARK,
    latency.BENCHMARK,
    locks.BENCHMARK,
    failover.BENCHMARK,
    sessions.BENCHMARK,
    topics.BENCHMARK,
    resources.BENCHMARK,
    scale.BENCHMARK,
    large_state.BENCHMARK,
    contention.BENCHMARK,
    sustained.BENCHMARK,
    startup.BENCHMARK,
    threads.BENCHMARK,
    calls.BENCHMARK,
    writes.BENCHMARK,
    regressions.BENCHMARK,
    tls.BENCHMARK,
    ratios.BENCHMARK,
    peers.BENCHMARK,
    traffic.BENCHMARK,
    frameworks.BENCHMARK,
    quotas.BENCHMARK,
    gateway.BENCHMARK,
    storage.BENCHMARK,
    wire.BENCHMARK,
    serializer.BENCHMARK,
    core.BENCHMARK,
    etcd.BENCHMARK,
)


def make_parser() -> ArgumentParser:
    descriptions = {benchmark.name: benchmark.description for benchmark in BENCHMARKS} | COMMANDS
    names = "\n".join(f"  {name:12} {description}" for name, description in descriptions.items())
    parser = ArgumentParser(
        prog="python -m benchmarks",
        description="Measures Copycat on this machine. Each benchmark writes NAME.json and NAME.svg.",
        epilog=f"benchmarks:\n{names}",
        formatter_class=RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help=f"benchmarks to run ({' '.join(DEFAULT_BENCHMARKS)}); see below"
    )
    parser.add_argument("--rounds", type=positive_integer, help="the number of rounds for each median (usually 3)")
    parser.add_argument("--seconds", type=positive_number, help="the duration of each measurement (usually 3)")
    parser.add_argument(
        "--patience",
        type=positive_number,
        default=0.0,
        metavar="S",
        help="the total seconds to wait for the machine to be idle (0)",
    )
    parser.add_argument("--only", default="", metavar="TEXT", help="run only cases whose names contain TEXT")
    parser.add_argument(
        "--out",
        type=Path,
        default=DEFAULT_OUTPUT_DIR,
        metavar="DIR",
        help="the directory for results (build/benchmarks)",
    )
    parser.add_argument("--data", type=Path, metavar="DIR", help="the servers' data directory, on the disk to measure")
    parser.add_argument(
        "--ceiling",
        type=shlex.split,
        default=(str(ROOT / DEFAULT_BASELINE_PROGRAM),),
        metavar="PATH",
        help=(f"the baseline program for writes ({DEFAULT_BASELINE_PROGRAM}), or '' for none; see harness/baseline.py"),
    )
    parser.add_argument(
        "--against", type=Path, metavar="DIR", help="the other checkout, for regressions, takeover and writes"
    )
    parser.add_argument("--tiny", action="store_true", help="use tiny sizes, only to check that the benchmark runs")
    parser.add_argument(
        "--from",
        dest="first",
        choices=[each.name for each in published.RUNS],
        default=published.RUNS[0].name,
        metavar="NAME",
        help=f"for {PUBLISHED_COMMAND}: skip the benchmarks before NAME",
    )
    parser.add_argument(
        "--minutes",
        type=positive_number,
        help=f"for {PUBLISHED_COMMAND}: stop before the first benchmark that is not expected to end within this time",
    )
    parser.set_defaults(known=list(descriptions))
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmarks named on the command line.

    Returns:
        The exit status: 0 on success, 1 if a benchmark failed, 130 if interrupted. Wrong usage exits with 2.
    """
    parser = make_parser()
    parsed = parser.parse_args(arguments)
    names = [ALIASES.get(name, name) for name in parsed.names]
    unknown = [name for name in names if name not in parsed.known]
    if unknown:
        parser.error(f"there is no benchmark {', '.join(unknown)}; there are {', '.join(parsed.known)}")
    if parsed.ceiling and not Path(parsed.ceiling[0]).is_file():
        parser.error(f"--ceiling: there is no file {parsed.ceiling[0]}")
    if parsed.against is not None and not (parsed.against / "src" / "copycat").is_dir():
        parser.error(f"--against: {parsed.against} is not a checkout of Copycat: it has no src/copycat")
    if PUBLISHED_COMMAND in names and (parsed.rounds or parsed.seconds or parsed.only or parsed.against):
        parser.error(f"{PUBLISHED_COMMAND} does not accept --rounds, --seconds, --only or --against")
    is_complete = True
    command_line = reproducible_arguments(sys.argv[1:] if arguments is None else arguments)
    try:
        for name in names or DEFAULT_BENCHMARKS:
            if name == PAGE_COMMAND:
                write_pages()
            elif name == PUBLISHED_COMMAND:
                is_complete = run_published(parsed)
            else:
                run_and_report(next(each for each in BENCHMARKS if each.name == name), parsed, command_line)
    except CopycatError as error:
        print(f"benchmarks: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0 if is_complete else 1


def write_pages() -> None:
    """Regenerate the pages, and the chart of the performance page, from the stored results."""
    RESULTS_PAGE.write_text(format_page(BENCHMARKS, RESULTS), encoding="utf-8")
    (RESULTS / CHART_FILE).write_text(draw_peers_chart(RESULTS), encoding="utf-8")
    page = fill_summary_tables(PERFORMANCE_PAGE.read_text(encoding="utf-8"), RESULTS)
    PERFORMANCE_PAGE.write_text(page, encoding="utf-8")


def run_published(parsed: Namespace) -> bool:
    """Measure the published benchmarks, and return whether all of them were measured completely."""
    options = list(published.TINY_ARGUMENTS if parsed.tiny else ())
    if parsed.patience:
        options += ["--patience", f"{parsed.patience:g}"]
    if parsed.data is not None:
        options += ["--data", str(parsed.data.resolve())]
    directory = parsed.out.resolve()
    published.compile_modules()
    try:
        return published.measure_published(
            published.runs_from(parsed.first), directory, options, minutes_max=parsed.minutes
        )
    finally:
        if directory == RESULTS.resolve():  # also after Ctrl-C, so that the pages match the results so far
            write_pages()


def reproducible_arguments(arguments: Sequence[str]) -> str:
    """Return the command line without machine-specific paths, so that others can repeat it.

    `--out` and its value are dropped. An absolute path after `--ceiling`, `--against` or `--data` is reduced to its
    name.
    """
    kept: list[str] = []
    wanted = True
    for each in arguments:
        if wanted and each != "--out":
            is_elsewhere = kept[-1:] in (["--ceiling"], ["--against"], ["--data"]) and Path(each).is_absolute()
            kept.append(Path(each).name if is_elsewhere else each)
        wanted = each != "--out"
    return shlex.join(kept)


def run_and_report(benchmark: Benchmark, parsed: Namespace, command_line: str) -> None:
    """Run a benchmark, write its report to the output directory, and print the results."""

    def log_progress(text: str) -> None:
        print(text, file=sys.stderr, flush=True)

    options = Options(
        directory=parsed.data if parsed.data is not None else Path(tempfile.gettempdir()),
        rounds=parsed.rounds or benchmark.rounds,
        seconds=parsed.seconds or benchmark.seconds,
        idle_wait_seconds=parsed.patience,
        ceiling=parsed.ceiling,
        other_checkout=parsed.against,
        only=parsed.only,
        tiny=parsed.tiny,
    )
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        report = runner.run(run(benchmark, options, log_progress))
    report["command"] = f"python -m benchmarks {command_line}".strip()
    report["commit"] = current_commit()
    if parsed.against is not None:
        report["other_commit"] = current_commit(parsed.against)
    write_report(benchmark, report, parsed.out)
    print(format_section(benchmark, report))


def current_commit(root: Path = ROOT) -> str | None:
    """Return the hash of the checked-out commit, or None outside a git repository.

    A "+" is appended if tracked files have uncommitted changes. Changes to the results and their pages do not count.
    """
    generated = [f":!{path.relative_to(ROOT).as_posix()}" for path in (RESULTS, PERFORMANCE_PAGE)]
    try:
        name = run_git(root, "describe", "--always", "--exclude=*")
        is_changed = run_git(root, "status", "--porcelain", "--untracked-files=no", "--", ".", *generated)
    except OSError, subprocess.CalledProcessError:
        return None
    return name + "+" if is_changed else name


def run_git(root: Path, *arguments: str) -> str:
    """Run git in the checkout `root` and return its output.

    Raises:
        OSError: If git is not installed.
        CalledProcessError: If the command fails.
    """
    done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=True)
    return done.stdout.strip()


if __name__ == "__main__":
    sys.exit(main())
