"""Format benchmark results as JSON files, SVG charts and Markdown pages."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.idle import IDLE_UTILIZATION_MAX
from benchmarks.reporting.charts import bar_chart, curve_chart, line_chart
from benchmarks.reporting.figures import Column
from copycat.cli.text import format_number, markdown_table

Report = Mapping[str, Any]

BUSY_MACHINE_WARNING = (
    "**The machine was busy with other work during this run.** Competition for CPUs makes the results worse, "
    "especially throughput. Ratios within the table are more reliable than its absolute figures."
)

PAGE_HEADER = """\
# Benchmarks

The results of `make bench`; see [how to measure](../../docs/reference/performance.md#measure-your-own). Compare
figures within a table, not between tables or machines. *Ceiling* is a [minimal baseline](../ceiling.py): a
replicated write in Python, without elections, sessions or snapshots.

A ratio is computed within each round, and its table shows the median and the range over the rounds. That median can
differ from the quotient of the two results above it, because their medians may come from different rounds.
"""

NO_RESULTS_TEXT = """
There are no results for this version. To add yours, run this command on an otherwise idle machine:

```
make bench ARGS="published --out benchmarks/results"
```
"""


def write_report(benchmark: Benchmark, report: Report, directory: Path) -> list[Path]:
    """Write a report to NAME.json and its chart to NAME.svg, and return both paths."""
    directory.mkdir(parents=True, exist_ok=True)
    texts = {
        "json": json.dumps(report, indent=1) + "\n",
        "svg": draw_chart(benchmark, report),
    }
    paths = []
    for suffix, text in texts.items():
        path = directory / f"{benchmark.name}.{suffix}"
        path.write_text(text, encoding="utf-8")
        paths.append(path)
    return paths


def format_section(benchmark: Benchmark, report: Report, *, include_machine: bool = True) -> str:
    """Format a report as Markdown: the benchmark's description, the result tables, and how they were measured."""
    parts = [benchmark.description, format_table(benchmark.columns, report["results"])]
    if report["ratios"]:
        parts.append(format_ratio_table(report["ratios"]))
    parts += report["notes"]
    if was_busy(report):
        parts.append(BUSY_MACHINE_WARNING)
    parts.append(describe_run(report) + (f" On {describe_machine(report)}." if include_machine else ""))
    return "\n\n".join(parts) + "\n"


def was_busy(report: Report) -> bool:
    """Return whether other programs competed with the benchmark for the CPUs."""
    return (report["busy_before"] or 0.0) > IDLE_UTILIZATION_MAX


def format_table(columns: Sequence[Column], results: Sequence[Report]) -> str:
    """Format results as a Markdown table. Columns without any value are omitted."""
    shown = [column for column in columns if any(result.get(column.key) is not None for result in results)]
    rows = [
        [result["case"], *(format_number(result.get(column.key), column.digits) for column in shown)]
        for result in results
    ]
    return markdown_table(["", *(column.heading for column in shown)], rows)


def format_ratio_table(ratios: Sequence[Report]) -> str:
    """Format ratios as a Markdown table, with a column for goals if any ratio has a goal."""
    keys = ["median", "least", "most"]
    if any("goal" in ratio for ratio in ratios):
        keys.append("goal")
    rows = [[ratio["ratio"], *(format_ratio(ratio.get(key)) for key in keys)] for ratio in ratios]
    return markdown_table(["ratio", *keys], rows)


def format_ratio(ratio: float | None) -> str:
    """Format a ratio with two decimal places: with three below 0.1, and with none from 100 on."""
    if ratio is not None and ratio >= 100:
        return format_number(ratio)
    return format_number(ratio, 3 if ratio is not None and 0 < ratio < 0.1 else 2)


def describe_run(report: Report) -> str:
    """Return a sentence with the command, release, commit, date and number of rounds of a report."""
    at = f" at {report['commit']}" if report["commit"] else ""
    if report.get("other_commit"):
        at += f" against {report['other_commit']}"
    rounds = f"; medians of {report['rounds']} rounds" if report["rounds"] > 1 else ""
    release = report["machine"]["copycat"]
    return f"`{report['command']}` with Copycat {release}{at}, {report['date'].split()[0]}{rounds}."


def describe_machine(report: Report) -> str:
    """Describe the machine that produced a report: its CPU count, operating system and Python version."""
    machine = report["machine"]
    return f"{machine['cpus']} CPUs, {machine['system']}, Python {machine['python']}"


def draw_chart(benchmark: Benchmark, report: Report) -> str:
    """Draw the chart of a report as SVG."""
    column = benchmark.chart.column
    title = f"{benchmark.name}: {column.heading}"
    points = [(result["case"], result.get(column.key)) for result in report["results"]]
    known = [(name, float(value)) for name, value in points if value is not None]
    if benchmark.chart.kind == "bars":
        return bar_chart(title, known, column.digits)
    series: dict[str, list[tuple[float, float]]] = {}
    for name, value in known:
        line, _, number = name.rpartition(" ")
        series.setdefault(line, []).append((float(number.replace(",", "")), value))
    if benchmark.chart.kind == "curves":
        return curve_chart(title, series, benchmark.chart.x_label, benchmark.chart.goal)
    return line_chart(title, series, column.digits)


def format_page(benchmarks: Sequence[Benchmark], directory: Path) -> str:
    """Return a Markdown page with all reports in `directory`, in the order of `benchmarks`.

    The page links to the charts by file name, so it must be saved in the same directory.
    """
    paths = [(benchmark, directory / f"{benchmark.name}.json") for benchmark in benchmarks]
    reports = [(benchmark, json.loads(path.read_text(encoding="utf-8"))) for benchmark, path in paths if path.is_file()]
    if not reports:
        return PAGE_HEADER + NO_RESULTS_TEXT
    machines = {describe_machine(report) for _, report in reports}
    is_one = len(machines) == 1
    parts = [PAGE_HEADER, *(f"Measured on {machine}.\n" for machine in machines if is_one)]
    for benchmark, report in reports:
        text = format_section(benchmark, report, include_machine=not is_one)
        parts.append(f"## {benchmark.name}\n\n{text}\n![{benchmark.name}]({benchmark.name}.svg)\n")
    return "\n".join(parts)
