"""The picture shows what the history says, and needs nothing but itself."""

import re
from xml.etree import ElementTree

from copycat.testing.history import INVOKE
from copycat_trials.chaos.timeline import FaultSpan, OperationSpan, build_timeline, render
from tests.chaos.histories import Writer, valid_history

SLOTS = {0: 0, 1: 1}
VERDICT = {
    "ok": True,
    "operations": {"ok": 20, "fail": 1, "info": 1},
    "faults": {"kill: leader": 1},
    "leader_changes": 1,
    "longest_stop_seconds": 0.5,
    "settings": {"seed": 7},
    "checks": [{"name": "map: linearizable", "ok": True, "checked": 3, "parts": 1, "breaches": ()}],
    "problems": [],
    "impossible": {"clock": "there is no C compiler"},
}


def test_operation_is_drawn_as_a_line_from_invocation_to_response() -> None:
    picture = build_timeline(valid_history().history(), SLOTS)

    put = next(each for each in picture.operations if each.resource_type == "map")
    assert put == OperationSpan(
        client_slot=0, resource_type="map", outcome="ok", begins=put.begins, ends=put.begins + 1_000_000
    )
    assert {each.resource_type for each in picture.operations} == {
        "map",
        "value",
        "counter",
        "lock",
        "ledger",
        "topic",
        "reads",
    }
    assert {each.client_slot for each in picture.operations} == {0, 1}


def test_unfinished_operation_of_a_killed_client_is_drawn_with_unknown_outcome() -> None:
    log = valid_history()
    log.line(3001, INVOKE, "put", "map", key="k", value="x")
    picture = build_timeline(log.history(), SLOTS)

    (unknown,) = [each for each in picture.operations if each.outcome == "unknown"]
    assert (unknown.client_slot, unknown.resource_type, unknown.begins) == (1, "map", log.events[-1].time)


def test_timeline_shows_faults_as_bands_and_marks_leader_changes() -> None:
    picture = build_timeline(valid_history().history(), SLOTS)

    (band,) = picture.faults
    assert band == FaultSpan(category="kill", variant="leader", hosts="a", begins=band.begins, ends=band.ends)
    assert band.begins < band.ends
    assert [leader for _, leader in picture.leader_changes] == ["a", None, "b"]
    assert picture.healed_at is not None


def test_unfinished_fault_extends_to_the_end_of_the_timeline() -> None:
    log = Writer()
    log.call(0, "get", "map", None, None, key="k")
    log.fault("kill", kind="kill", what="one", whom=("a",), number=0, state="begins")
    log.call(0, "get", "map", None, None, key="k")

    (band,) = build_timeline(log.history(), SLOTS).faults
    assert band.ends == log.events[-1].time


def test_timeline_counts_writes_but_not_reads() -> None:
    log = Writer()
    log.call(0, "put", "map", "x", None, key="k")
    log.call(0, "get", "map", None, "x", key="k")

    assert build_timeline(log.history(), SLOTS).write_ack_times == [log.events[1].time]


def page(**changes: object) -> str:
    return render(valid_history().history(), slots=SLOTS, members=["a", "b", "c"], verdict={**VERDICT, **changes})


def test_html_page_is_self_contained_and_its_svg_is_well_formed() -> None:
    text = page()

    assert not re.search(r"<script|<link|src=|href=|url\(|@import|https?:", text)
    drawing = ElementTree.fromstring(text[text.index("<svg") : text.index("</svg>") + len("</svg>")])
    titles = [title.text for title in drawing.iter("title")]
    assert "kill, leader: a, 0.0 s" in titles
    assert {"a leads", "b leads"} <= set(titles)
    assert "prefers-color-scheme: dark" in text


def test_html_page_shows_the_verdict_and_the_unavailable_faults() -> None:
    assert "Everything held" in page()
    assert "not possible on that machine: clock: there is no C compiler" in page()
    bad = page(ok=False, problems=["waited <60> s in vain"])
    assert "Checks failed" in bad
    assert "waited &lt;60&gt; s in vain" in bad


def test_empty_history_still_renders_a_timeline() -> None:
    assert "<svg" in render(Writer().history(), slots={}, members=["a"], verdict=VERDICT)
