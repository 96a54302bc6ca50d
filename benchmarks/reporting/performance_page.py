"""Fill the tables of docs/reference/performance.md, and draw its chart, from the committed benchmark results."""

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks.cases.cluster import traffic
from benchmarks.cases.host import cache, calls, machines
from benchmarks.cases.host.machines import FORK, INDEXED, PICKLED
from benchmarks.harness.peer_servers import ETCD, REDIS_CLIENT_NOTE_PREFIX, ZOOKEEPER
from benchmarks.reporting.charts import grouped_bar_chart
from benchmarks.reporting.figures import P99_MS, PER_SECOND, Column
from benchmarks.reporting.report import BUSY_MACHINE_WARNING, Report, format_ratio, was_busy
from copycat.cli.text import format_number

TABLE_PATTERN: Final = re.compile(
    r"(<!-- make bench ARGS=page writes the table (\w+) -->\n).*?(<!-- to here -->)", re.S
)
RESULT_PATTERN: Final = re.compile(r"\{(\w+): ([^}]+): (\w+): ([^}]+)\}")
"""A result in a template: `{benchmark: case: key: format}`."""

PEERS_TEMPLATE: Final = """\
| Question | Copycat | etcd | ZooKeeper |
|---|---:|---:|---:|
| How long does one write take? | {peers: Copycat: put, 1: median_ms: .1f} ms | \
{peers: etcd: put, 1: median_ms: .1f} ms | \
{peers: ZooKeeper: put, 1: median_ms: .1f} ms |
| How long does one read take? | {peers: Copycat: get, 1: median_ms: .2f} ms | \
{peers: etcd: get, 1: median_ms: .2f} ms | – |
| And a read that [may be slightly old](../how-to/choose-a-consistency-level.md)? | \
{peers: Copycat: stale get, 1: median_ms: .2f} ms | \
{peers: etcd: stale get, 1: median_ms: .2f} ms | \
{peers: ZooKeeper: stale get, 1: median_ms: .2f} ms |
| How long does it take to lock and unlock? | {peers: Copycat: lock and unlock, 1: median_ms: .1f} ms | \
{peers: etcd: lock and unlock, 1: median_ms: .1f} ms | \
{peers: ZooKeeper: lock and unlock, 1: median_ms: .1f} ms |
"""
CLUSTER_TEMPLATE: Final = """\
| Question | Answer |
|---|---|
| How many writes a second from one busy client? | \
{peers: Copycat: put, 1,024: per_second: ,.0f} with 1,024 in flight |
| How soon does a waiting process get a released lock? | {locks: hand-off between 2 sessions: median_ms: .1f} ms |
| How soon does it get the lock of a killed process? | \
{locks: holder killed, session of 5 s: median_ms: ,.0f} ms with the default session timeout of 5 s |
| How long do writes stop when the leader is killed? | \
{failover: leader killed, a client of any server: median_ms: ,.0f} ms; \
{failover: leader killed, a client of any server: worst_ms: ,.0f} ms at worst |
| And when the leader freezes? | \
{failover: leader stopped, a client of any server: median_ms: ,.0f} ms; \
{failover: leader stopped, a client of any server: worst_ms: ,.0f} ms at worst |
| What do idle clients cost? | 2,500 take \
{sessions: idle sessions with a connection each 2,500: percent_leader: .0f} % of the leader's processor, and \
{sessions: idle sessions with a connection each 2,500: kib_per_session: .1f} KiB of its memory each |
"""
TAKEOVER_TEMPLATE: Final = """\
| Writes when the keeper is killed | Time until the next put returns |
|---|---:|
| one put at a time | {takeover: this checkout: one put at a time: seconds: .1f} s |
| 1,000 puts at once | {takeover: this checkout: 1,000 puts at once: seconds: .1f} s |
"""
STARTUP_TEMPLATE: Final = """\
| Program | Time |
|---|---:|
| `import copycat` | {startup: import copycat: ms: ,.0f} ms |
| Open a new directory, write, and close | {startup: one replica on disk, to its first write: ms: ,.0f} ms |
| Open a shared directory that others use, lock, write, and close | \
{startup: lock, write and end, in a directory that others use: ms: ,.0f} ms |
"""
TEMPLATES: Final = {
    "peers": PEERS_TEMPLATE,
    "cluster": CLUSTER_TEMPLATE,
    "takeover": TAKEOVER_TEMPLATE,
    "startup": STARTUP_TEMPLATE,
}

CHART_FILE: Final = "three_servers.svg"
CHART_SYSTEMS: Final = (calls.COPYCAT, ETCD.name, ZOOKEEPER.name)
CHART_WORKLOADS: Final = {
    "Writes, 64 at once": "put, 64",
    "Reads, 1,024 at once": "get, 1,024",
    "Reads that may be slightly old, 1,024 at once": "stale get, 1,024",
}
"""For the heading of each group of bars, the workload of the benchmark `peers`."""

MACHINES_ROWS: Final = (
    ("Command, with its share of snapshots", machines.COMMAND_US, "µs", ()),
    ("Query", machines.QUERY_US, "µs", ()),
    ("Repeated query, `cached=True`", machines.REPEATED_US, "µs", ()),
    ("Longest pause during a snapshot", machines.PAUSE_MS, "ms", ()),
    ("Longest pause, indexed", machines.PAUSE_MS, "ms", (INDEXED,)),
    ("Longest pause, indexed, with a fork", machines.PAUSE_MS, "ms", (INDEXED, FORK)),
    ("Longest pause, pickled", machines.PAUSE_MS, "ms", (PICKLED,)),
    ("Longest pause, pickled, with a fork", machines.PAUSE_MS, "ms", (PICKLED, FORK)),
    ("Whole snapshot, indexed", machines.SNAPSHOT_MS, "ms", (INDEXED,)),
    ("Whole snapshot, indexed, with a fork", machines.SNAPSHOT_MS, "ms", (INDEXED, FORK)),
    ("Peak memory of a snapshot, indexed", machines.SNAPSHOT_MIB, "MiB", (INDEXED,)),
    ("Peak memory of a snapshot, indexed, with a fork", machines.SNAPSHOT_MIB, "MiB", (INDEXED, FORK)),
    ("Start from a snapshot", machines.START_MS, "ms", ()),
    ("Start, indexed", machines.START_MS, "ms", (INDEXED,)),
    ("Start, pickled", machines.START_MS, "ms", (PICKLED,)),
    ("Peak memory of the start", machines.PEAK_MIB, "MiB", ()),
)
"""The label, the result and the unit of each row, and the variant of the shop."""

TRAFFIC_LOAD: Final = 1_000
"""The reads per second at which the table of `traffic` compares latencies."""

COMPARISON_HEADER: Final = "| | Copycat | Redis `always` | Redis `everysec` | diskcache |\n|---|---:|---:|---:|---:|\n"
UNITS: Final = {calls.MEMORY_MIB: "MiB", calls.BYTES_PER_KEY: "bytes"}
"""The units of the results that are not microseconds."""

LABEL_SUFFIXES: Final = {cache.P99_US: ", 99th percentile", cache.TOTAL_CPU: ", processor time"}


def fill_summary_tables(page: str, directory: Path) -> str:
    """Return `page` with its tables regenerated from the result files in `directory`.

    Below each table, a line says how it was measured. A case that was not measured is shown as a dash.

    Raises:
        FileNotFoundError: If a table refers to a benchmark that has no result file.
    """
    formatters = {
        "machines": format_machines_table,
        "cache": format_cache_table,
        "calls": format_calls_table,
        "traffic": format_traffic_table,
    }

    def format_result(found: re.Match[str]) -> str:
        benchmark, case, key, form = found.groups()
        figure = results_by_case(read_report(directory, benchmark)).get(case, {}).get(key)
        return "–" if figure is None else format(figure, form)

    def format_table(found: re.Match[str]) -> str:
        begin, name, end = found.groups()
        if name in TEMPLATES:
            table = RESULT_PATTERN.sub(format_result, TEMPLATES[name])
            sources = list(dict.fromkeys(benchmark for benchmark, *_ in RESULT_PATTERN.findall(TEMPLATES[name])))
        else:
            table = formatters[name](read_report(directory, name))
            sources = [name]
        return f"{begin}\n{table}\n{describe_sources([read_report(directory, each) for each in sources])}\n\n{end}"

    return TABLE_PATTERN.sub(format_table, page)


def read_report(directory: Path, benchmark: str) -> Report:
    return dict(json.loads((directory / f"{benchmark}.json").read_text(encoding="utf-8")))


def describe_sources(reports: Sequence[Report]) -> str:
    """Name the benchmarks behind a table, their releases and Redis's client, and warn if the machine was busy."""
    links_by_release: dict[str, list[str]] = {}
    for report in reports:
        link = f"[`{report['benchmark']}`](../../benchmarks/results/README.md#{report['benchmark']})"
        links_by_release.setdefault(report["machine"]["copycat"], []).append(link)
    sources = "; ".join(f"{', '.join(links)} with Copycat {release}" for release, links in links_by_release.items())
    notes = (note for report in reports for note in report["notes"] if note.startswith(REDIS_CLIENT_NOTE_PREFIX))
    text = " ".join([f"Measured by {sources}.", *notes])
    return f"{text}\n\n{BUSY_MACHINE_WARNING}" if any(map(was_busy, reports)) else text


def draw_peers_chart(directory: Path) -> str:
    """Draw the throughput of Copycat, etcd and ZooKeeper from the result of `peers` in `directory`."""
    results = results_by_case(read_report(directory, "peers"))
    groups = {
        heading: {
            system: rate
            for system in CHART_SYSTEMS
            if (rate := results.get(f"{system}: {workload}", {}).get(PER_SECOND.key)) is not None
        }
        for heading, workload in CHART_WORKLOADS.items()
    }
    return grouped_bar_chart("Calls a second from one Python client to three servers", groups)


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
        if row.is_summarized
        for system in row.systems
        if system not in calls.PEERS
    )


def format_machines_table(report: Report) -> str:
    """Format the largest size in a report of `machines` as a table, with a column for each system."""
    results = results_by_case(report)
    systems = [calls.COPYCAT, *(peer.name for peer in machines.PEERS)]
    size = max(machines.SIZES)
    table = f"| {size:,} orders | {' | '.join(systems)} |\n|---|{'---:|' * len(systems)}\n"
    for label, column, unit, variant in MACHINES_ROWS:
        of_peers = (INDEXED,) if INDEXED in variant else ()  # the other variants are options of Copycat
        cases = [machines.case_name(calls.COPYCAT, size, variant)]
        cases += [machines.case_name(peer.name, size, of_peers) for peer in machines.PEERS]
        table += format_row(label, unit, [results.get(case, {}).get(column.key) for case in cases])
    return table


def format_traffic_table(report: Report) -> str:
    """Format a report of `traffic` as a table with a column for each system."""
    results = results_by_case(report)
    common = [TRAFFIC_LOAD] * len(traffic.SYSTEMS)
    highest = [traffic.find_highest_load(report["results"], system) for system in traffic.SYSTEMS]

    def format_cells(loads: Sequence[int | None], column: Column, digits: int, unit: str) -> list[str]:
        cases = [traffic.case_name(system, load or 0) for system, load in zip(traffic.SYSTEMS, loads, strict=True)]
        figures = [results.get(case, {}).get(column.key) for case in cases]
        return ["–" if each is None else f"{format_number(each, digits)} {unit}" for each in figures]

    rows = {
        f"Reads at {TRAFFIC_LOAD:,} a second, 99th percentile": format_cells(common, P99_MS, 1, "ms"),
        "The mirror's lag at that load, 99th percentile": format_cells(common, traffic.LAG_P99_MS, 1, "ms"),
        f"Most reads a second with a 99th percentile under {traffic.GOAL_P99_MS} ms": [*map(format_number, highest)],
        "The reader's share of a processor at that load": format_cells(highest, traffic.READER_CPU, 0, "%"),
        "The servers' share of a processor at that load": format_cells(highest, traffic.SERVERS_CPU, 0, "%"),
    }
    header = f"| | {' | '.join(traffic.SYSTEMS)} |\n|---|{'---:|' * len(traffic.SYSTEMS)}\n"
    return header + "".join(f"| {label} | {' | '.join(cells)} |\n" for label, cells in rows.items())


def format_comparison(report: Report, workload: str, column: Column, system: str, peers: Sequence[str]) -> str:
    """Format the line that compares a variant of Copycat with `peers`, or return "" if it was not measured."""
    results = results_by_case(report)
    figures = {name: results.get(f"{name}: {workload}", {}).get(column.key) for name in (system, *peers)}
    label = workload + system.removeprefix(calls.COPYCAT) + LABEL_SUFFIXES.get(column, "")
    return format_row(label, UNITS.get(column, "µs"), [figures.get(name) for name in (system, *calls.PEERS)])


def format_row(label: str, unit: str, figures: Sequence[float | None]) -> str:
    """Format Copycat's figure, which is the first, and the others with their ratios. Without it, return "".

    The ratios are computed from the rounded figures, so that a reader who divides two cells gets the printed ratio.
    """
    ours, *others = (None if each is None else round(each, 1) if each < 20 else round(each) for each in figures)
    if ours is None:
        return ""
    cells = [f"{theirs:,} {unit} ({format_ratio(ours / theirs)})" if theirs else "–" for theirs in others]
    return f"| {label} | {ours:,} {unit} | {' | '.join(cells)} |\n"
