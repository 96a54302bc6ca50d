"""Tests of the exact output of a benchmark run: Markdown reports, JSON files and charts."""

import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

from benchmarks.__main__ import BENCHMARKS, PERFORMANCE_PAGE, RESULTS, RESULTS_PAGE, reproducible_arguments
from benchmarks.harness.benchmark import Benchmark, ChartSpec, Options, Plan
from benchmarks.reporting.charts import bar_chart, grouped_bar_chart, line_chart
from benchmarks.reporting.figures import CPU_LEADER, MEDIAN_MS, PER_SECOND, Ratio, compute_ratio
from benchmarks.reporting.performance_page import CHART_FILE, draw_peers_chart, fill_summary_tables
from benchmarks.reporting.report import (
    BUSY_MACHINE_WARNING,
    NO_RESULTS_TEXT,
    PAGE_HEADER,
    format_page,
    format_section,
    write_report,
)


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    yield Plan([])


BENCHMARK = Benchmark(
    name="puts",
    description="How many puts?",
    columns=(PER_SECOND, MEDIAN_MS, CPU_LEADER),
    chart=ChartSpec(PER_SECOND),
    prepare=prepare,
)
REPORT: dict[str, Any] = {
    "benchmark": "puts",
    "machine": {"copycat": "0.1.0", "python": "3.12.1", "system": "Linux", "cpus": 2},
    "date": "2026-01-02 03:04 UTC",
    "load_before": 0.25,
    "busy_before": 0.125,
    "rounds": 3,
    "seconds": 3.0,
    "notes": ["A note."],
    "command": "python -m benchmarks puts",
    "commit": "0123abc",
    "results": [
        {"case": "keys 10", "per_second": 1234.5, "median_ms": 0.456, "cpu_us_leader": None},
        {"case": "keys 1,000", "per_second": None, "median_ms": 12.0, "cpu_us_leader": None},
    ],
    "ratios": [{"ratio": "one / other", "median": 0.5, "least": 0.25, "most": 2.0}],
    "measured": [],
}
SECTION = """\
How many puts?

|  | per second | median ms |
| --- | ---: | ---: |
| keys 10 | 1,234 | 0.46 |
| keys 1,000 | – | 12.00 |

| ratio | median | least | most |
| --- | ---: | ---: | ---: |
| one / other | 0.50 | 0.25 | 2.00 |

A note.

`python -m benchmarks puts` with Copycat 0.1.0 at 0123abc, 2026-01-02; medians of 3 rounds.\
"""
MACHINE = "2 CPUs, Linux, Python 3.12.1"


def test_report_section_contains_tables_notes_command_and_machine() -> None:
    assert format_section(BENCHMARK, REPORT) == f"{SECTION} On {MACHINE}.\n"


def test_report_section_shows_the_goal_next_to_its_ratio() -> None:
    ratio = Ratio(name="a / b", key="us", case="a", baseline_case="b", goal=0.05)
    ratios = [*REPORT["ratios"], compute_ratio(ratio, [{"a": {"us": 3.9}, "b": {"us": 100}}])]

    text = format_section(BENCHMARK, {**REPORT, "ratios": ratios})

    assert "| one / other | 0.50 | 0.25 | 2.00 | – |\n| a / b | 0.039 | 0.039 | 0.039 | 0.050 |\n" in text


def test_report_section_warns_when_the_machine_was_busy() -> None:
    assert f"A note.\n\n{BUSY_MACHINE_WARNING}\n\n`python" in format_section(BENCHMARK, {**REPORT, "busy_before": 0.5})
    assert BUSY_MACHINE_WARNING not in format_section(BENCHMARK, {**REPORT, "busy_before": None})


def test_write_saves_the_report_as_json_and_an_svg_chart(tmp_path: Path) -> None:
    paths = write_report(BENCHMARK, REPORT, tmp_path / "results")

    assert [path.name for path in paths] == ["puts.json", "puts.svg"]
    assert json.loads(paths[0].read_text(encoding="utf-8")) == REPORT
    assert ElementTree.fromstring(paths[1].read_text(encoding="utf-8")).tag.endswith("svg")


def test_results_page_includes_only_benchmarks_that_have_results(tmp_path: Path) -> None:
    write_report(BENCHMARK, REPORT, tmp_path)
    absent = Benchmark(name="gets", description="?", columns=(), chart=ChartSpec(PER_SECOND), prepare=prepare)

    text = format_page([absent, BENCHMARK], tmp_path)

    assert text.startswith("# Benchmarks\n\n")
    assert text.endswith(f"\nMeasured on {MACHINE}.\n\n## puts\n\n{SECTION}\n\n![puts](puts.svg)\n")
    assert "## gets" not in text
    assert format_page([absent], tmp_path) == PAGE_HEADER + NO_RESULTS_TEXT


def test_documentation_pages_match_the_stored_benchmark_results() -> None:
    """Otherwise: python -m benchmarks page."""
    answers = PERFORMANCE_PAGE.read_text(encoding="utf-8")

    assert RESULTS_PAGE.read_text(encoding="utf-8") == format_page(BENCHMARKS, RESULTS)
    assert answers == fill_summary_tables(answers, RESULTS)
    assert (RESULTS / CHART_FILE).read_text(encoding="utf-8") == draw_peers_chart(RESULTS)


def test_summary_table_names_its_release_and_shows_a_dash_for_a_failed_case(tmp_path: Path) -> None:
    results = [{"case": "this checkout: one put at a time", "seconds": 0.52}]
    report = {**REPORT, "benchmark": "takeover", "results": results, "busy_before": 0.9}
    (tmp_path / "takeover.json").write_text(json.dumps(report))

    page = fill_summary_tables("<!-- make bench ARGS=page writes the table takeover -->\n<!-- to here -->", tmp_path)

    assert "| one put at a time | 0.5 s |\n| 1,000 puts at once | – s |\n" in page
    assert f"README.md#takeover) with Copycat 0.1.0.\n\n{BUSY_MACHINE_WARNING}\n" in page


def test_each_ratio_on_the_performance_page_is_the_quotient_of_its_cells() -> None:
    page = PERFORMANCE_PAGE.read_text(encoding="utf-8").replace(",", "")
    cells = [
        (float(ours), float(theirs), ratio)
        for ours, others in re.findall(r"^\|[^|]+\| ([\d.]+) \w+ \|(.*)", page, re.M)
        for theirs, ratio in re.findall(r"([\d.]+) \w+ \(([\d.]+)\)", others)
    ]

    assert cells
    for ours, theirs, ratio in cells:
        assert round(ours / theirs, len(ratio.partition(".")[2])) == float(ratio)


def test_bar_length_is_proportional_to_value() -> None:
    drawn = bar_chart("a < b", [("one", 100.0), ("half", 50.0)])

    assert ">a &lt; b</text>" in drawn
    assert '<rect x="300" y="34" width="370.0" height="14" fill="#3465a4"/>' in drawn
    assert '<rect x="300" y="54" width="185.0" height="14" fill="#3465a4"/>' in drawn
    assert 'text-anchor="end" fill="#222">half</text>' in drawn
    assert 'text-anchor="start" fill="#222">50</text>' in drawn
    ElementTree.fromstring(drawn)


def test_grouped_bars_share_one_scale_and_a_name_keeps_its_colour() -> None:
    drawn = grouped_bar_chart("calls", {"writes": {"ours": 50.0, "theirs": 25.0}, "reads": {"theirs": 100.0}})

    assert re.findall(r'width="([\d.]+)" height="14" fill="(#\w+)"', drawn) == [
        ("280.0", "#3465a4"),
        ("140.0", "#c4501b"),
        ("560.0", "#c4501b"),
    ]
    ElementTree.fromstring(drawn)


def test_line_chart_has_logarithmic_x_axis_and_zero_based_y_axis() -> None:
    drawn = line_chart("costs", {"keys": [(1, 0.0), (10, 5.0), (100, 10.0)], "sessions": [(1, 10.0)]}, 1)

    assert '<polyline points="80.0,294.0 375.0,164.0 670.0,34.0" fill="none" stroke="#3465a4"' in drawn
    assert '<polyline points="80.0,34.0" fill="none" stroke="#c4501b"' in drawn
    assert drawn.count(">10.0</text>") == 1  # the top of the scale
    assert ">100</text>" in drawn
    ElementTree.fromstring(drawn)


def test_charts_with_empty_or_zero_data_are_well_formed_svg() -> None:
    for drawn in (bar_chart("empty", []), line_chart("empty", {}), bar_chart("zero", [("none", 0.0)])):
        ElementTree.fromstring(drawn)


def test_line_chart_takes_x_value_from_the_number_ending_the_case_name(tmp_path: Path) -> None:
    curve = Benchmark(
        name="puts",
        description="?",
        columns=(MEDIAN_MS,),
        chart=ChartSpec(MEDIAN_MS, "lines"),
        prepare=prepare,
    )
    write_report(curve, REPORT, tmp_path)

    drawn = (tmp_path / "puts.svg").read_text(encoding="utf-8")
    assert '<polyline points="80.0,' in drawn
    assert ">keys</text>" in drawn


def test_reported_command_line_omits_local_paths() -> None:
    given = ["ratios", "--out", "benchmarks/results", "--ceiling", "/home/ann/thin.py --flush inline", "--rounds", "5"]
    assert reproducible_arguments(given) == "ratios --ceiling 'thin.py --flush inline' --rounds 5"
