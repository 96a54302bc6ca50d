"""Fill the summary tables of docs/reference/performance.md from the committed benchmark results."""

import json
import re
from pathlib import Path
from typing import Final

from benchmarks.cases.host import calls
from benchmarks.reporting.report import Report, format_ratio

BEGIN_MARKER: Final = "<!-- make bench ARGS=page writes these tables -->\n"
END_MARKER: Final = "<!-- to here -->\n"

TABLES_TEMPLATE: Final = """
| Question | Answer |
|---|---|
| How long does one write take? | {commands: put 100 B, 1 × 1: median_ms: .1f} ms |
| How many writes a second? | {commands: put 100 B, 1 × 1: per_second: ,.0f} one after another, \
{commands: put 100 B, 1 × 64: per_second: ,.0f} with 64 at once, \
{commands: put 100 B, 1 × 1,024: per_second: ,.0f} with 1,024 at once |
| How long does one read take? | {reads: linearizable, leader, 1: median_ms: .1f} ms; \
{reads: serializable, leader, 1: median_ms: .2f} ms if it \
[may be slightly old](../how-to/choose-a-consistency-level.md) |
| How many reads a second? | {reads: linearizable, leader, 1: per_second: ,.0f} one after another, \
{reads: linearizable, leader, 1,024: per_second: ,.0f} with 1,024 at once |
| How long does it take to lock and unlock? | {locks: lock and unlock, 1 lock: median_ms: .1f} ms. A process that \
waits gets the lock {locks: hand-off between 2 sessions: median_ms: .1f} ms after its release |
| How soon is the lock of a killed process free? | At once where processes [share a \
directory](../how-to/share-a-directory.md), elsewhere after its session timeout, 5 s by default |
| How long do writes stop when the leader is killed? | \
{failover: leader killed, a client of any server: median_ms: .0f} ms, \
{failover: leader killed, a client of any server: worst_ms: .0f} ms at worst |
| How much memory does the data take? | {scale: keys 1,000,000: mib: .0f} MiB in each server for a million keys with \
100 bytes each |
| What do idle clients cost? | 10,000 take \
{sessions: idle sessions with a connection each 10,000: percent_leader: .0f} % of the leader's processor, and \
{sessions: idle sessions with a connection each 10,000: kib_per_session: .1f} KiB of its memory each |
| How long does a start take? | {startup: import copycat: ms: .0f} ms for `import copycat`, \
{startup: one replica on disk, to its first write: ms: .0f} ms to the first write on disk |

Other systems, through the usual Python client of each, in a run of their own:

| | One write | Writes a second, 64 at once | Lock and unlock |
|---|---:|---:|---:|
| Copycat | {peers: Copycat: put, 1: median_ms: .1f} ms | {peers: Copycat: put, 64: per_second: ,.0f} | \
{peers: Copycat: lock and unlock, 1: median_ms: .1f} ms |
| etcd | {peers: etcd: put, 1: median_ms: .1f} ms | {peers: etcd: put, 64: per_second: ,.0f} | \
{peers: etcd: lock and unlock, 1: median_ms: .1f} ms |
| ZooKeeper | {peers: ZooKeeper: put, 1: median_ms: .1f} ms | {peers: ZooKeeper: put, 64: per_second: ,.0f} | \
{peers: ZooKeeper: lock and unlock, 1: median_ms: .1f} ms |

Blocking calls in a [shared directory](../how-to/share-a-directory.md), from `python -m benchmarks calls`. In brackets
is Copycat's figure divided by the other system's: above 1, the other system is ahead. Redis `everysec` and diskcache do
not flush each write.

"""
CALL_UNITS: Final = {calls.MEMORY_MIB: "MiB", calls.BYTES_PER_KEY: "bytes"}
"""The units of the results of `calls` that are not microseconds."""


def fill_summary_tables(page: str, directory: Path) -> str:
    """Return `page` with its tables regenerated from the result files in `directory`.

    Raises:
        KeyError: If the tables refer to a result that is missing.
    """
    before, _, rest = page.partition(BEGIN_MARKER)
    _, _, after = rest.partition(END_MARKER)
    known = {
        (path.stem, result["case"]): result
        for path in directory.glob("*.json")
        for result in json.loads(path.read_text(encoding="utf-8"))["results"]
    }

    def format_result(found: re.Match[str]) -> str:
        benchmark, case, column, form = found.groups()
        return format(known[benchmark, case][column], form)

    tables = re.sub(r"\{(\w+): ([^}]+): (\w+): ([^}]+)\}", format_result, TABLES_TEMPLATE)
    tables += format_calls_table(json.loads((directory / "calls.json").read_text(encoding="utf-8")))
    return f"{before}{BEGIN_MARKER}{tables}\n{END_MARKER}{after}"


def format_calls_table(report: Report) -> str:
    """Format a report of `calls` as a table with a column for each system. Rows that were not measured are omitted."""
    results = {result["case"]: result for result in report["results"]}
    ratios = {ratio["ratio"]: ratio["median"] for ratio in report["ratios"]}

    def format_figure(row: calls.Row, system: str) -> str | None:
        figure = results.get(row.case_name(system), {}).get(row.column.key)
        if figure is None:
            return None
        return f"{figure:,.{1 if figure < 20 else 0}f} {CALL_UNITS.get(row.column, 'µs')}"

    def format_peer(row: calls.Row, system: str, peer: str) -> str:
        ratio = ratios.get(row.ratio_name(system, peer))
        return "–" if ratio is None else f"{format_figure(row, peer)} ({format_ratio(ratio)})"

    lines = ["| | Copycat | Redis `always` | Redis `everysec` | diskcache |", "|---|---:|---:|---:|---:|"]
    for row in calls.ROWS:
        for system in row.systems:
            if system not in calls.PEERS and (figure := format_figure(row, system)):
                label = row.name + system.removeprefix(calls.COPYCAT)
                cells = [label, figure, *(format_peer(row, system, peer) for peer in calls.PEERS)]
                lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"
