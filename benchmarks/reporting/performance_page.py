"""Fill the tables of docs/reference/performance.md from the committed benchmark results."""

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks.cases.host import cache, calls
from benchmarks.reporting.figures import Column
from benchmarks.reporting.report import BUSY_MACHINE_WARNING, Report, format_ratio, was_busy

TABLE_PATTERN: Final = re.compile(
    r"(<!-- make bench ARGS=page writes the table (\w+) -->\n).*?(<!-- to here -->)", re.S
)
RESULT_PATTERN: Final = re.compile(r"\{(\w+): ([^}]+): (\w+): ([^}]+)\}")
"""A result in a template: `{benchmark: case: key: format}`."""

TAKEOVER_TEMPLATE: Final = """\
| Writes when the keeper is killed | Time until the next put returns |
|---|---:|
| one put at a time | {takeover: this checkout: one put at a time: seconds: .1f} s |
| 1,000 puts at once | {takeover: this checkout: 1,000 puts at once: seconds: .1f} s |
"""
PEERS_TEMPLATE: Final = """\
| Question | Copycat | etcd | ZooKeeper |
|---|---:|---:|---:|
| How long does one write take? | {peers: Copycat: put, 1: median_ms: .1f} ms | \
{peers: etcd: put, 1: median_ms: .1f} ms | \
{peers: ZooKeeper: put, 1: median_ms: .1f} ms |
| How many writes a second, with 64 at once? | {peers: Copycat: put, 64: per_second: ,.0f} | \
{peers: etcd: put, 64: per_second: ,.0f} | \
{peers: ZooKeeper: put, 64: per_second: ,.0f} |
| How long does it take to lock and unlock? | {peers: Copycat: lock and unlock, 1: median_ms: .1f} ms | \
{peers: etcd: lock and unlock, 1: median_ms: .1f} ms | \
{peers: ZooKeeper: lock and unlock, 1: median_ms: .1f} ms |
"""
CLUSTER_TEMPLATE: Final = """\
| Question | Answer |
|---|---|
| How many writes a second from one busy client? | \
{commands: put 100 B, 1 × 1,024: per_second: ,.0f} with 1,024 at once |
| How long does one read take? | {reads: linearizable, leader, 1: median_ms: .1f} ms; \
{reads: serializable, leader, 1: median_ms: .2f} ms if it \
[may be slightly old](../how-to/choose-a-consistency-level.md) |
| How many reads a second? | {reads: linearizable, leader, 1: per_second: ,.0f} one after another, \
{reads: linearizable, leader, 1,024: per_second: ,.0f} with 1,024 at once |
| How soon does a waiting process get a released lock? | {locks: hand-off between 2 sessions: median_ms: .1f} ms |
| How soon is the lock of a killed process free? | At once where processes [share a \
directory](../how-to/share-a-directory.md), elsewhere after its session timeout, 5 s by default |
| How long do writes stop when the leader is killed? | \
{failover: leader killed, a client of any server: median_ms: .0f} ms, \
{failover: leader killed, a client of any server: worst_ms: .0f} ms at worst |
| What do idle clients cost? | 10,000 take \
{sessions: idle sessions with a connection each 10,000: percent_leader: .0f} % of the leader's processor, and \
{sessions: idle sessions with a connection each 10,000: kib_per_session: .1f} KiB of its memory each |
| How long does a start take? | {startup: import copycat: ms: .0f} ms for `import copycat`, \
{startup: one replica on disk, to its first write: ms: .0f} ms to the first write on disk |
"""
TEMPLATES: Final = {"takeover": TAKEOVER_TEMPLATE, "peers": PEERS_TEMPLATE, "cluster": CLUSTER_TEMPLATE}

COMPARISON_HEADER: Final = "| | Copycat | Redis `always` | Redis `everysec` | diskcache |\n|---|---:|---:|---:|---:|\n"
UNITS: Final = {calls.MEMORY_MIB: "MiB", calls.BYTES_PER_KEY: "bytes"}
"""The units of the results that are not microseconds."""

LABEL_SUFFIXES: Final = {cache.P99_US: ", 99th percentile", cache.TOTAL_CPU: ", processor time"}


def fill_summary_tables(page: str, directory: Path) -> str:
    """Return `page` with its tables regenerated from the result files in `directory`.

    Raises:
        KeyError: If the tables refer to a result that is missing.
    """
    reports = {path.stem: json.loads(path.read_text(encoding="utf-8")) for path in directory.glob("*.json")}
    formatters = {"cache": format_cache_table, "cache_growth": format_growth_table, "calls": format_calls_table}

    def format_result(found: re.Match[str]) -> str:
        benchmark, case, key, form = found.groups()
        return format(results_by_case(reports[benchmark])[case][key], form)

    def format_table(found: re.Match[str]) -> str:
        begin, name, end = found.groups()
        table = (
            RESULT_PATTERN.sub(format_result, TEMPLATES[name]) if name in TEMPLATES else formatters[name](reports[name])
        )
        warning = f"{BUSY_MACHINE_WARNING}\n\n" if name in reports and was_busy(reports[name]) else ""
        return f"{begin}\n{table}\n{warning}{end}"

    return TABLE_PATTERN.sub(format_table, page)


def results_by_case(report: Report) -> dict[str, Report]:
    return {result["case"]: result for result in report["results"]}


def format_cache_table(report: Report) -> str:
    """Format a report of `cache` as a table with a column for each system."""
    return COMPARISON_HEADER + "".join(
        format_comparison(report, name, column, calls.COPYCAT, peers) for name, column, _, peers in cache.COMPARISONS
    )


def format_calls_table(report: Report) -> str:
    """Format a report of `calls` as a table with a column for each system."""
    return COMPARISON_HEADER + "".join(
        format_comparison(report, row.name, row.column, system, [peer for ours, peer in row.goals if ours == system])
        for row in calls.ROWS
        for system in row.systems
        if system not in calls.PEERS
    )


def format_comparison(report: Report, workload: str, column: Column, system: str, peers: Sequence[str]) -> str:
    """Format the line that compares a variant of Copycat with `peers`, or return "" if it was not measured.

    The ratios are computed from the rounded figures, so that a reader who divides two cells gets the printed ratio.
    """
    results = results_by_case(report)
    figures = {
        name: round(figure, 1) if figure < 20 else round(figure)
        for name in (system, *peers)
        if (figure := results.get(f"{name}: {workload}", {}).get(column.key)) is not None
    }
    if system not in figures:
        return ""
    unit = UNITS.get(column, "µs")
    cells = [
        workload + system.removeprefix(calls.COPYCAT) + LABEL_SUFFIXES.get(column, ""),
        f"{figures[system]:,} {unit}",
    ]
    for peer in calls.PEERS:
        theirs = figures.get(peer)
        cells.append(f"{theirs:,} {unit} ({format_ratio(figures[system] / theirs)})" if theirs else "–")
    return f"| {' | '.join(cells)} |\n"


def format_growth_table(report: Report) -> str:
    """Format the ratios of a report of `cache_growth`."""
    cells = " | ".join(format_ratio(ratio["median"]) for ratio in report["ratios"])
    return f"| Mean | 99th percentile | Processor time |\n|---:|---:|---:|\n| {cells} |\n"
