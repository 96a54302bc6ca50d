"""Renders a chaos run as a self-contained HTML page.

From top to bottom, the page shows the acknowledged writes per second, the leaders, the faults, and each client's
operations. A client has a row for each resource type, in which each operation is a line from invocation to completion,
coloured by outcome. Faults are also shaded in the background.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from html import escape
from itertools import pairwise
from math import ceil
from string import Template
from typing import TYPE_CHECKING

from copycat.testing.history import FAIL, INVOKE, NEMESIS, OK, History
from copycat_trials.chaos.clients import PROCESS_NUMBER_STEP
from copycat_trials.chaos.faults import FAULTS_BY_CATEGORY
from copycat_trials.chaos.judge import is_acknowledged_write
from copycat_trials.workload.work import strip_path_number_suffix

if TYPE_CHECKING:
    from copycat.util.typedefs import JsonObject

DISPLAYED_RESOURCE_TYPES = ("map", "value", "counter", "lock", "ledger", "topic", "reads")
OUTCOMES = (OK, FAIL, "unknown")

SVG_WIDTH = 1200
LEFT_MARGIN = 84
RIGHT_MARGIN = 16
WRITE_RATE_CHART_HEIGHT = 90
LEADER_ROW_HEIGHT = 20
FAULT_ROW_HEIGHT = 16
CLIENT_ROW_HEIGHT = 5
SECTION_GAP_PIXELS = 14
WRITE_RATE_BIN_COUNT = 240
AXIS_TICKS_MAX = 12
NS_PER_SECOND = 1e9


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultSpan:
    """The time span of one fault, in nanoseconds."""

    category: str
    variant: str
    hosts: str
    begins: int
    ends: int


@dataclass(frozen=True, slots=True, kw_only=True)
class OperationSpan:
    """The time span of one client operation, in nanoseconds.

    Attributes:
        client_slot: The index of the client, from 0. A restarted client keeps its index.
        resource_type: The resource type, which determines the row.
    """

    client_slot: int
    resource_type: str
    outcome: str
    begins: int
    ends: int


@dataclass(frozen=True, slots=True)
class Timeline:
    """The data that the timeline of a chaos run displays. Times are in nanoseconds.

    Attributes:
        leader_changes: The time of each change of leader, and the new leader or None.
        write_ack_times: The time at which each write was acknowledged.
        healed_at: The time at which all faults were removed.
    """

    begins: int
    ends: int
    operations: list[OperationSpan]
    faults: list[FaultSpan]
    leader_changes: list[tuple[int, str | None]]
    write_ack_times: list[int]
    healed_at: int | None


def build_timeline(history: History, slots: Mapping[int, int]) -> Timeline:
    """Extract the timeline's data from a history.

    Args:
        slots: Maps each client process's `start_number` to the index of the client that the process ran.
    """
    times = [event.time for event in history.events if event.process != NEMESIS] or [0, 1]
    begins = times[0]
    ends = max(times[-1], times[0] + 1)
    nemesis = [event for event in history.events if event.process == NEMESIS]
    leaders = [(event.time, dict(event.value)["leader"]) for event in nemesis if event.f == "leader"]
    healed = next((event.time for event in nemesis if event.f == "heal"), None)
    writes = [event.time for event in history.events if is_acknowledged_write(event)]
    return Timeline(
        begins,
        ends,
        list(_operation_spans(history, slots, ends)),
        list(_fault_spans(history, ends)),
        leaders,
        writes,
        healed,
    )


def _operation_spans(history: History, slots: Mapping[int, int], end: int) -> Iterator[OperationSpan]:
    begun: dict[int | str, int] = {}
    what: dict[int | str, tuple[int, str]] = {}
    for event in history.events:
        if not isinstance(event.process, int) or event.f in ("receive", "lost", "listen", "close"):
            continue
        slot = slots.get(event.process % PROCESS_NUMBER_STEP)
        row = strip_path_number_suffix(event.resource)
        if slot is None or row not in DISPLAYED_RESOURCE_TYPES:
            continue
        if event.type == INVOKE:
            begun[event.process], what[event.process] = event.time, (slot, row)
        else:
            outcome = event.type if event.type in (OK, FAIL) else "unknown"
            yield OperationSpan(
                client_slot=slot, resource_type=row, outcome=outcome, begins=begun.pop(event.process), ends=event.time
            )
    for process, since in begun.items():  # never completed, because the client was killed
        slot, row = what[process]
        yield OperationSpan(
            client_slot=slot,
            resource_type=row,
            outcome="unknown",
            begins=since,
            ends=min(end, since + int(NS_PER_SECOND / 2)),
        )


def _fault_spans(history: History, end: int) -> Iterator[FaultSpan]:
    begun: dict[int, tuple[int, JsonObject]] = {}
    for event in history.events:
        if event.process != NEMESIS or event.f not in FAULTS_BY_CATEGORY:
            continue
        facts = dict(event.value)
        if facts["state"] == "begins":
            begun[facts["number"]] = event.time, facts
        elif facts["number"] in begun:
            yield _fault_span(*begun.pop(facts["number"]), event.time)
    for since, facts in begun.values():
        yield _fault_span(since, facts, end)


def _fault_span(since: int, facts: "JsonObject", until: int) -> FaultSpan:
    whom = ", ".join(facts["whom"])
    return FaultSpan(category=facts["kind"], variant=facts["what"], hosts=whom, begins=since, ends=until)


# -- drawing -----------------------------------------------------------------------------------------------------------


def render(history: History, *, slots: Mapping[int, int], members: Sequence[str], verdict: "JsonObject") -> str:
    """Return the HTML page for a run's history and verdict."""
    drawing = _SvgRenderer(build_timeline(history, slots), members, max(slots.values(), default=-1) + 1)
    counts = verdict["operations"]
    figures = {
        "operations": sum(counts.values()),
        "acknowledged": counts.get("ok", 0),
        "refused": counts.get("fail", 0),
        "unknown": counts.get("info", 0),
        "faults": sum(verdict["faults"].values()),
        "changes of leader": verdict["leader_changes"],
        "longest stop of writes": f"{verdict['longest_stop_seconds']:g} s",
        "seed": verdict["settings"]["seed"],
    }
    return _PAGE_TEMPLATE.substitute(
        title="Everything held" if verdict["ok"] else "Checks failed",
        state="good" if verdict["ok"] else "bad",
        figures="".join(
            f"<div><b>{escape(f'{each:,}' if isinstance(each, int) else each)}</b>{escape(name)}</div>"
            for name, each in figures.items()
        ),
        drawing=drawing.svg(),
        checks="".join(_render_check_table_row(each) for each in verdict["checks"]),
        rows=", ".join(DISPLAYED_RESOURCE_TYPES),
        problems="".join(f"<li>{escape(each)}</li>" for each in _problem_messages(verdict)),
    )


def _render_check_table_row(check: "JsonObject") -> str:
    mark = "kept" if check["ok"] else "BROKEN"
    return (
        f'<tr class="{"good" if check["ok"] else "bad"}"><td>{escape(check["name"])}</td>'
        f"<td>{check['checked']:,}</td><td>{check['parts']:,}</td><td>{mark}</td></tr>"
    )


def _problem_messages(verdict: "JsonObject") -> Iterator[str]:
    for check in verdict["checks"]:
        yield from (f"{check['name']}: {violation}" for violation in check["breaches"])
    yield from verdict["problems"]
    yield from (f"not possible on that machine: {what}: {why}" for what, why in verdict["impossible"].items())


class _SvgRenderer:
    """Draws a Timeline as SVG, from top to bottom. `_next_section_y` is the y coordinate of the next section."""

    def __init__(self, picture: Timeline, members: Sequence[str], clients: int) -> None:
        self._timeline = picture
        self._members = list(members)
        self._client_count = clients
        self._pixels_per_ns = (SVG_WIDTH - LEFT_MARGIN - RIGHT_MARGIN) / (picture.ends - picture.begins)
        self._next_section_y = 10
        self._svg_elements: list[str] = []

    def svg(self) -> str:
        """Draw all sections, and return the SVG element."""
        self._draw_write_rate()
        self._draw_leaders()
        self._draw_faults()
        self._draw_clients()
        self._draw_time_axis()
        body = "\n".join([*self._fault_backgrounds(), *self._svg_elements])
        size = f'viewBox="0 0 {SVG_WIDTH} {self._next_section_y}"'
        return f'<svg {size} role="img" aria-label="operations, leaders and faults over time">\n{body}\n</svg>'

    def _time_to_x(self, time: int) -> float:
        inside = min(max(time, self._timeline.begins), self._timeline.ends)
        return round(LEFT_MARGIN + (inside - self._timeline.begins) * self._pixels_per_ns, 1)

    def _draw_label(self, text: str, y: float) -> None:
        self._svg_elements.append(f'<text class="label" x="{LEFT_MARGIN - 8}" y="{y:g}">{escape(text)}</text>')

    def _fault_backgrounds(self) -> Iterator[str]:
        """Yield a faint, full-height background rectangle for each fault."""
        for band in self._timeline.faults:
            x = self._time_to_x(band.begins)
            width = max(1.0, self._time_to_x(band.ends) - self._time_to_x(band.begins))
            yield (
                f'<rect class="shine k-{band.category}" x="{x:g}" y="0" width="{width:.1f}" '
                f'height="{self._next_section_y - 18}"/>'
            )

    def _draw_write_rate(self) -> None:
        picture = self._timeline
        length = (picture.ends - picture.begins) / WRITE_RATE_BIN_COUNT
        bins = [0] * WRITE_RATE_BIN_COUNT
        for time in picture.write_ack_times:
            if picture.begins <= time <= picture.ends:
                bins[min(WRITE_RATE_BIN_COUNT - 1, int((time - picture.begins) / length))] += 1
        rates = [count / (length / NS_PER_SECOND) for count in bins]
        highest = max(rates) or 1.0
        bottom = self._next_section_y + WRITE_RATE_CHART_HEIGHT
        step = (SVG_WIDTH - LEFT_MARGIN - RIGHT_MARGIN) / WRITE_RATE_BIN_COUNT
        points = [
            f"{LEFT_MARGIN + (at + 0.5) * step:.1f},{bottom - rate / highest * WRITE_RATE_CHART_HEIGHT:.1f}"
            for at, rate in enumerate(rates)
        ]
        self._svg_elements.append(
            f'<polygon class="rate" points="{LEFT_MARGIN},{bottom} {" ".join(points)} '
            f'{SVG_WIDTH - RIGHT_MARGIN},{bottom}"/>'
        )
        self._draw_label("writes/s", self._next_section_y + WRITE_RATE_CHART_HEIGHT / 2)
        self._draw_label(f"{highest:,.0f}", self._next_section_y + 8)
        self._draw_label("0", bottom)
        self._draw_horizontal_line(bottom)
        self._next_section_y = bottom + SECTION_GAP_PIXELS

    def _draw_leaders(self) -> None:
        picture = self._timeline
        starts = [*picture.leader_changes, (picture.ends, None)]
        self._draw_label("leader", self._next_section_y + LEADER_ROW_HEIGHT * 0.7)
        for (since, leader), (until, _) in pairwise(starts):
            x = self._time_to_x(since)
            width = self._time_to_x(until) - self._time_to_x(since)
            if leader is None or width <= 0:
                continue
            number = self._members.index(leader) if leader in self._members else 0
            self._draw_rect(
                f"m-{number % 6}", x, width, LEADER_ROW_HEIGHT, f"{leader} leads", leader if width > 12 else ""
            )
        self._next_section_y += LEADER_ROW_HEIGHT + SECTION_GAP_PIXELS

    def _draw_faults(self) -> None:
        kinds = [kind for kind in FAULTS_BY_CATEGORY if any(band.category == kind for band in self._timeline.faults)]
        for kind in kinds:
            self._draw_label(kind, self._next_section_y + FAULT_ROW_HEIGHT * 0.72)
            for band in self._timeline.faults:
                if band.category == kind:
                    x = self._time_to_x(band.begins)
                    width = max(2.0, self._time_to_x(band.ends) - self._time_to_x(band.begins))
                    words = f"{band.variant} {band.hosts}" if len(band.hosts) < 14 else band.variant
                    title = f"{kind}, {band.variant}: {band.hosts}, {(band.ends - band.begins) / NS_PER_SECOND:.1f} s"
                    shown = words if len(words) * 5.2 < width else ""
                    self._draw_rect(f"fault k-{kind}", x, width, FAULT_ROW_HEIGHT - 3, title, shown)
            self._next_section_y += FAULT_ROW_HEIGHT
        self._next_section_y += SECTION_GAP_PIXELS

    def _draw_rect(self, style: str, x: float, width: float, height: float, title: str, text: str) -> None:
        self._svg_elements.append(
            f'<rect class="{style}" x="{x:g}" y="{self._next_section_y}" width="{width:.1f}" height="{height}" rx="2">'
            f"<title>{escape(title)}</title></rect>"
        )
        if text:
            y = self._next_section_y + height - 3.5 if height < LEADER_ROW_HEIGHT else self._next_section_y + height - 6
            self._svg_elements.append(f'<text class="on" x="{x + 4:g}" y="{y:g}">{escape(text)}</text>')

    def _draw_clients(self) -> None:
        for slot in range(self._client_count):
            self._draw_horizontal_line(self._next_section_y - 4)
            self._draw_label(
                f"client {slot}", self._next_section_y + len(DISPLAYED_RESOURCE_TYPES) * CLIENT_ROW_HEIGHT / 2 + 3
            )
            for outcome in OUTCOMES:
                moves = []
                for number, row in enumerate(DISPLAYED_RESOURCE_TYPES):
                    y = self._next_section_y + (number + 0.5) * CLIENT_ROW_HEIGHT
                    moves += [f"M{x:g} {y:g}h{width:.1f}" for x, width in self._merged_spans(slot, row, outcome)]
                if moves:
                    title = f"client {slot}: {outcome}; rows: {', '.join(DISPLAYED_RESOURCE_TYPES)}"
                    self._svg_elements.append(
                        f'<path class="o-{outcome}" d="{"".join(moves)}"><title>{title}</title></path>'
                    )
            self._next_section_y += len(DISPLAYED_RESOURCE_TYPES) * CLIENT_ROW_HEIGHT + SECTION_GAP_PIXELS - 4

    def _merged_spans(self, slot: int, row: str, outcome: str) -> Iterable[tuple[float, float]]:
        """Return the (x, width) of one row's operations, widened to be visible and merged where they touch."""
        spans = sorted(
            (self._time_to_x(each.begins), self._time_to_x(each.ends))
            for each in self._timeline.operations
            if (each.client_slot, each.resource_type, each.outcome) == (slot, row, outcome)
        )
        found: list[list[float]] = []
        for left, right in spans:
            right = max(right, left + (0.6 if outcome == OK else 1.6))
            if found and left <= found[-1][1] + 0.1:
                found[-1][1] = max(found[-1][1], right)
            else:
                found.append([left, right])
        return [(left, right - left) for left, right in found]

    def _draw_horizontal_line(self, y: float) -> None:
        self._svg_elements.append(f'<path class="line" d="M{LEFT_MARGIN} {y:g}H{SVG_WIDTH - RIGHT_MARGIN}"/>')

    def _draw_time_axis(self) -> None:
        picture = self._timeline
        length = (picture.ends - picture.begins) / NS_PER_SECOND
        step = next(
            each for each in (0.1, 0.5, 1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 3600) if length / each <= AXIS_TICKS_MAX
        )
        bottom = self._next_section_y
        for number in range(ceil(length / step)):
            x = self._time_to_x(picture.begins + round(number * step * NS_PER_SECOND))
            self._svg_elements.append(f'<path class="line" d="M{x:g} 0V{bottom}"/>')
            self._svg_elements.append(f'<text class="tick" x="{x:g}" y="{bottom + 12}">{number * step:g} s</text>')
        if picture.healed_at is not None:
            x = self._time_to_x(picture.healed_at)
            self._svg_elements.append(f'<path class="healed" d="M{x:g} 0V{bottom}"><title>all is healed</title></path>')
            self._svg_elements.append(f'<text class="tick" x="{x:g}" y="{bottom - 2}">healed</text>')
        self._next_section_y = bottom + 18


_PAGE_TEMPLATE = Template("""\
<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>copycat chaos: $title</title>
<style>
:root {
  color-scheme: light dark;
  --page: #fbfbfa; --ink: #1d2126; --soft: #6b7280; --line: #e4e4e1; --card: #fff;
  --ok: #2f8f6b; --fail: #d29a1a; --unknown: #d33f3f; --rate: #7fb6a3; --on: #fff;
  --good: #1f7a57; --bad: #c22f2f;
  --m0: #3b6fb6; --m1: #b0568f; --m2: #4f8a3c; --m3: #b3702a; --m4: #6a5bb5; --m5: #3d8c94;
  --kill: #c22f2f; --pause: #8a63c9; --partition: #3b6fb6; --network: #2b8a96; --disk: #b3702a; --clock: #7b7f2a;
  --client: #9a4f80; --shine: .055;
}
@media (prefers-color-scheme: dark) {
  :root {
    --page: #14171a; --ink: #e7e9ea; --soft: #98a1ab; --line: #2a2f35; --card: #1b1f24;
    --ok: #55bd93; --fail: #e0b04a; --unknown: #ff6b6b; --rate: #2f6f5b; --on: #fff;
    --good: #5cc79d; --bad: #ff7b7b;
    --m0: #3f73b8; --m1: #a8528a; --m2: #4c8139; --m3: #a96a29; --m4: #6c5fb8; --m5: #38828a;
    --kill: #b93a3a; --pause: #7c58ba; --partition: #3f73b8; --network: #2b808b; --disk: #a96a29; --clock: #74782d;
    --client: #96507e; --shine: .10;
  }
}
body { margin: 0 auto; max-width: 1280px; padding: 24px; background: var(--page); color: var(--ink);
  font: 14px/1.5 system-ui, sans-serif; }
h1 { margin: 0; font-size: 22px; } .good h1, tr.good td:last-child { color: var(--good); }
.bad h1, tr.bad td:last-child { color: var(--bad); font-weight: 600; }
.figures { display: flex; flex-wrap: wrap; gap: 6px 28px; margin: 10px 0 16px; color: var(--soft); }
.figures b { display: block; color: var(--ink); font-size: 17px; font-variant-numeric: tabular-nums; }
.card { background: var(--card); border: 1px solid var(--line); border-radius: 8px; padding: 12px; overflow-x: auto; }
svg { display: block; width: 100%; min-width: 800px; height: auto; font: 10px system-ui, sans-serif; }
.label { text-anchor: end; fill: var(--soft); font-size: 11px; } .tick { text-anchor: middle; fill: var(--soft); }
.on { fill: var(--on); } .line { stroke: var(--line); fill: none; stroke-width: .7; }
.healed { stroke: var(--good); stroke-width: 1.2; stroke-dasharray: 3 3; fill: none; }
.rate { fill: var(--rate); } .shine { fill-opacity: var(--shine); } .fault { fill-opacity: .9; }
.o-ok { stroke: var(--ok); } .o-fail { stroke: var(--fail); } .o-unknown { stroke: var(--unknown); }
.o-ok, .o-fail, .o-unknown { stroke-width: 3.4; fill: none; }
.m-0 { fill: var(--m0); } .m-1 { fill: var(--m1); } .m-2 { fill: var(--m2); } .m-3 { fill: var(--m3); }
.m-4 { fill: var(--m4); } .m-5 { fill: var(--m5); }
.k-kill { fill: var(--kill); } .k-pause { fill: var(--pause); } .k-partition { fill: var(--partition); }
.k-network { fill: var(--network); } .k-disk { fill: var(--disk); } .k-clock { fill: var(--clock); }
.k-client { fill: var(--client); }
.legend { margin: 8px 0 18px; color: var(--soft); } .legend i { display: inline-block; width: 18px; height: 4px;
  margin: 0 6px 3px 14px; border-radius: 2px; } .legend i:first-child { margin-left: 0; }
table { border-collapse: collapse; } td, th { padding: 2px 22px 2px 0; text-align: left; }
td:nth-child(2), td:nth-child(3), th:nth-child(2), th:nth-child(3) { text-align: right;
  font-variant-numeric: tabular-nums; }
th { color: var(--soft); font-weight: 400; } li { white-space: pre-wrap; }
</style>
<body class="$state">
<h1>$title</h1>
<div class="figures">$figures</div>
<div class="card">$drawing</div>
<p class="legend"><i style="background:var(--ok)"></i>acknowledged
<i style="background:var(--fail)"></i>certainly not applied
<i style="background:var(--unknown)"></i>outcome unknown
&emsp; each client has a row for $rows; a stroke lasts from call to answer</p>
<table><tr><th>promise</th><th>checked</th><th>parts</th><th></th></tr>$checks</table>
<ul>$problems</ul>
</body>
</html>
""")
