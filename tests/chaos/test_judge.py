"""Tests that the history checker accepts a valid history and detects each violation in a tampered history."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from copycat.testing.history import FAIL, INFO, INVOKE, OK, Event, History
from copycat_trials.chaos.judge import check_history, longest_write_outage, max_read_staleness
from copycat_trials.chaos.processes import close_killed_listeners
from copycat_trials.workload import work as judging
from copycat_trials.workload.work import OBSERVATIONS_PATH_SUFFIX, strip_path_number_suffix
from tests.chaos.histories import LEDGER, READS, TOPIC, Writer, valid_history

CHECKS = [
    "map: linearizable",
    "value: linearizable",
    "counter: linearizable",
    "lock: linearizable",
    "lock: one holder",
    "ledger: exactly once, nothing lost, in order",
    "ledger: events once, in order, no gap",
    "topic: messages once, in one order, none missing",
    "reads: reads are consistent and recent enough",
]


def broken(history: History) -> dict[str, str]:
    """The promises that are not kept, and what is said of the first breach."""
    return {each.name: "; ".join(each.breaches) for each in check_history(history) if not each.has_passed}


def changed(history: History, which: Callable[[Event], bool], **facts: object) -> History:
    """The history with these facts at the last event that is meant."""
    at = max(number for number, event in enumerate(history.events) if which(event))
    events = list(history.events)
    events[at] = replace(events[at], **facts)  # type: ignore[arg-type]  # facts of an Event
    return History(tuple(events), history.facts)


def answer(f: str, resource: str) -> Callable[[Event], bool]:
    return lambda event: (event.f, event.resource, event.type) == (f, resource, OK)


def test_valid_history_passes_every_check() -> None:
    checks = check_history(valid_history().history())

    assert [each.name for each in checks] == CHECKS
    assert all(each.has_passed for each in checks), [each.breaches for each in checks]


def test_empty_history_fails_every_check() -> None:
    assert set(broken(History(()))) == set(CHECKS)


def test_linearizability_check_fails_as_undecided_at_the_step_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(judging, "SEARCH_STEPS_MAX", 1)

    (found, *_) = check_history(valid_history().history())

    assert not found.has_passed
    assert "undecided" in found.breaches[0]
    assert found.undecided == 1


def test_checker_detects_an_acknowledged_write_lost_after_the_last_restart() -> None:
    doctored = changed(valid_history().history(), answer("get", "map"), value=None)

    assert list(broken(doctored)) == ["map: linearizable"]


def test_checker_detects_an_increment_applied_twice() -> None:
    doctored = changed(valid_history().history(), answer("increment", "counter-0"), value=2)

    assert list(broken(doctored)) == ["counter: linearizable"]


def test_checker_detects_a_fencing_token_granted_twice() -> None:
    doctored = changed(valid_history().history(), answer("lock", "lock"), value=11)
    log = valid_history()
    log.granted(3000, "cid", 15)

    assert set(broken(doctored)) == {"lock: linearizable"}
    assert broken(log.history()) == {"lock: one holder": "21: lock: cid was granted token 15, as bob was before"}


def test_checker_detects_two_simultaneous_lock_holders() -> None:
    log = valid_history()
    log.used(3000, "ann", 11)

    assert broken(log.history()) == {"lock: one holder": "21: lock: ann holds by token 11 while another has 15"}


@pytest.mark.parametrize(
    ("entries", "what"),
    [
        (("1.1-1", "0.0-2", "last"), "25: 0.0-1 was acknowledged at 0 and is gone"),
        (("0.0-1", "1.1-1", "0.0-2", "last", "0.0-1"), "15: 0.0-1 is in the ledger 2 times"),
        (("0.0-1", "1.1-1", "0.0-2", "last", "9.9-1"), "10: 9.9-1 is in the ledger, but was never appended"),
        (("1.1-1", "0.0-1", "0.0-2", "last"), "25: 0.0-1 was acknowledged at 0 and is at 1"),
    ],
)
def test_checker_detects_a_ledger_that_differs_from_the_acknowledged_appends(
    entries: tuple[str, ...], what: str
) -> None:
    assert what in broken(valid_history(entries=entries).history())["ledger: exactly once, nothing lost, in order"]


def appended(*lines: tuple[int, str, str, object], entries: tuple[str, ...]) -> str:
    """What is said of a ledger with these lines of appends: process, type, token, position."""
    log = Writer()
    for process, kind, token, position in lines:
        value = token if kind == INVOKE else position
        log.line(process, kind, "append", LEDGER, value=value)
    log.call(999, "read", LEDGER, None, entries)
    return broken(log.history()).get("ledger: exactly once, nothing lost, in order", "")


def looked(found: int, after_seconds: float) -> History:
    """Three appends, a second apart, and a look that begins so long after the last of them was acknowledged."""
    events = [
        Event(time=position * 10**9 + at, process=1, type=kind, f="append", resource=READS, value=value)
        for position in range(3)
        for at, kind, value in ((0, INVOKE, f"1.1-{position}"), (1000, OK, position))
    ]
    asked = events[-1].time + round(after_seconds * 1e9)
    question, answer = ("2.2", "SERIALIZABLE"), (found, found, f"1.1-{found - 1}" if found else "")
    for time, kind, value in ((asked, INVOKE, question), (asked + 5 * 10**9, OK, answer)):
        events.append(Event(time=time, process=2, type=kind, f="look", resource=READS, value=value))
    return History(tuple(events))


@pytest.mark.parametrize(
    ("found", "after_seconds", "age"), [(3, 9.0, 0.0), (2, 0.6, 0.6), (2, 0.8, 0.8), (1, 0.1, 1.1), (0, 0.5, 2.5)]
)
def test_read_staleness_is_measured_from_the_first_append_that_the_read_misses(
    found: int, after_seconds: float, age: float
) -> None:
    history = looked(found, after_seconds)

    assert max_read_staleness(history) == pytest.approx(age)
    said = broken(history).get("reads: reads are consistent and recent enough", "")
    expected = f"13: 2.2 saw {found} entries at {found} by SERIALIZABLE, which was {age:.3f} s stale"
    assert said == (expected if age > 0.7 else "")


def test_staleness_limit_is_taken_from_the_history_metadata() -> None:
    history = replace(looked(2, 0.8), facts={"staleness_seconds": 1.0})

    assert "reads: reads are consistent and recent enough" not in broken(history)


def test_checker_detects_a_linearizable_read_that_misses_an_acknowledged_append() -> None:
    log = valid_history()
    log.call(2001, "append", READS, "0.0-1", 1)
    log.call(2002, "look", READS, ("1.1", "LINEARIZABLE"), (71, 1, "0.0-0"))

    assert "11: 1.1 saw 1 entries at 71 by LINEARIZABLE, but 2 entries at 70 had already been reported" in "; ".join(
        broken(log.history()).values()
    )


def test_failed_append_must_be_absent_but_an_indeterminate_append_may_be_present() -> None:
    refused = appended((1, INVOKE, "0.0-1", None), (1, FAIL, "0.0-1", None), entries=("0.0-1",))
    unknown = appended((1, INVOKE, "0.0-1", None), (1, INFO, "0.0-1", None), entries=("0.0-1",))
    absent = appended((1, INVOKE, "0.0-1", None), (1, INFO, "0.0-1", None), entries=())

    assert refused == "33: 0.0-1 was reported as not applied, but is at position 0"
    assert (unknown, absent) == ("", "")


def test_checker_detects_reordered_appends_of_a_single_client() -> None:
    lines = [(1, INVOKE, "0.0-1", None), (2, INVOKE, "0.0-2", None), (1, OK, "", 1), (2, OK, "", 0)]

    assert appended(*lines, entries=("0.0-2", "0.0-1")) == ("14: 0.0-2 is at 0, before its client's earlier entry at 1")


def test_checker_detects_appends_that_violate_real_time_order() -> None:
    lines = [(1, INVOKE, "0.0-1", None), (1, OK, "", 1), (2, INVOKE, "1.1-1", None), (2, OK, "", 0)]

    assert "10: 1.1-1 is at 0, but was submitted after position 1 was acknowledged" in appended(
        *lines, entries=("1.1-1", "0.0-1")
    )


def heard(*received: tuple[int, str], listen: int = 0, close: bool = False) -> str:
    """What is said of somebody who heard this of three entries."""
    log = Writer()
    log.call(5, "listen", LEDGER, None, listen)
    for number, token in enumerate(("t-1", "t-2", "t-3")):
        log.call(1, "append", LEDGER, token, number)
    for each in received:
        log.call(5, "receive", LEDGER, None, each)
    if close:
        log.line(5, INVOKE, "close", LEDGER)
    log.call(999, "read", LEDGER, None, ("t-1", "t-2", "t-3"))
    return broken(log.history()).get("ledger: events once, in order, no gap", "")


def test_checker_detects_missing_duplicated_or_wrong_events() -> None:
    first, second, third = (0, "t-1"), (1, "t-2"), (2, "t-3")

    assert heard(first, second, third) == ""
    assert heard(third, listen=2) == ""
    assert heard(first, second, close=True) == ""
    assert heard(first, third) == "16: process 5 received the event for position 2 instead of 1"
    assert "16: process 5 received the event for position 0 instead of 1" in heard(first, first, second, third)
    assert heard(second, third) == "16: process 5 received the event for position 1 instead of 0"
    assert heard((0, "t-2"), second, third) == "16: process 5 received t-2 for position 0, which has a different entry"
    assert heard(first, second) == "16: process 5 received no events from position 2 on, of 3 entries"


def test_checker_detects_an_undelivered_topic_message() -> None:
    log = valid_history()
    log.call(2000, "publish", TOPIC, "later", 1)

    assert "later" in broken(log.history())["topic: messages once, in one order, none missing"]


def test_longest_stop_measures_the_largest_gap_between_acknowledged_writes() -> None:
    log = Writer()
    log.call(1, "put", "map", "x", None, key="k")
    for _ in range(10):
        log.call(1, "get", "map", None, "x", key="k")
    log.call(1, "put", "map", "y", "x", key="k")

    assert longest_write_outage(log.history(), 10**12) == 0.022
    assert longest_write_outage(log.history(), 10_000_000) == 0.0


def test_kind_of_strips_the_numeric_suffix_from_a_resource_path() -> None:
    assert [strip_path_number_suffix(path) for path in ("map", "value-12", f"lock-3{OBSERVATIONS_PATH_SUFFIX}")] == [
        "map",
        "value",
        f"lock{OBSERVATIONS_PATH_SUFFIX}",
    ]


def test_cut_short_ends_the_listeners_and_pending_receives_of_a_killed_process() -> None:
    log = Writer()
    log.call(5, "listen", LEDGER, None, 0)
    log.call(6, "listen", TOPIC, None, None)
    log.call(7, "listen", TOPIC, None, None)
    log.line(7, INVOKE, "close", TOPIC)
    log.line(6, INVOKE, "receive", TOPIC)
    log.line(8, INVOKE, "put", "map", key="k", value="x")

    ends = close_killed_listeners(log.history(), 10**9).events[len(log.events) :]

    assert [(end.process, end.type, end.f, end.time) for end in ends] == [
        (5, INVOKE, "close", 10**9),
        (6, INFO, "receive", 10**9),
    ]
