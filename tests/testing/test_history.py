"""History files: any checker can read what is written, and what cannot have happened is refused by its line."""

import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from copycat.testing.history import (
    FAIL,
    FORMAT,
    INFO,
    INVOKE,
    OK,
    UNSTATED,
    Event,
    History,
    HistoryError,
    join,
    parse,
    read,
    to_hashable,
)

HEADER = json.dumps({"format": FORMAT})


def line(time: Any = 0, process: Any = 0, kind: Any = INVOKE, f: Any = "get", **facts: Any) -> str:
    return json.dumps({"time": time, "process": process, "type": kind, "f": f, **facts})


def parsed(*lines: str) -> History:
    return parse("".join(f"{each}\n" for each in (HEADER, *lines)).encode())


def event(time: int, process: int | str, kind: str, f: str = "get", **facts: Any) -> Event:
    return Event(time=time, process=process, type=kind, f=f, **facts)


# -- the file ----------------------------------------------------------------------------------------------------------


def test_history_is_written_as_json_lines_without_unset_fields(tmp_path: Path) -> None:
    history = History(
        (
            event(1, 0, INVOKE, "put", resource="m", key="ann", value=41),
            event(2, 1, INVOKE, "get", resource="m", key="ann"),
            event(3, "nemesis", INFO, "stop", value="a"),
            event(4, 0, OK, "put", resource="m", key="ann", index=7),
            event(5, 1, FAIL, "get", resource="m", key="ann", error="no leader"),
        ),
        {"seed": 7},
    )

    history.write(tmp_path / "run.jsonl")

    assert (tmp_path / "run.jsonl").read_text(encoding="utf-8").splitlines() == [
        '{"format": "copycat-history/1", "seed": 7}',
        '{"time": 1, "process": 0, "type": "invoke", "f": "put", "resource": "m", "key": "ann", "value": 41}',
        '{"time": 2, "process": 1, "type": "invoke", "f": "get", "resource": "m", "key": "ann"}',
        '{"time": 3, "process": "nemesis", "type": "info", "f": "stop", "value": "a"}',
        '{"time": 4, "process": 0, "type": "ok", "f": "put", "resource": "m", "key": "ann", "value": null, "index": 7}',
        '{"time": 5, "process": 1, "type": "fail", "f": "get", "resource": "m", "key": "ann", "error": "no leader"}',
    ]
    assert read(tmp_path / "run.jsonl") == history


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=6,
)
ANYTHING = JSON | st.binary() | st.tuples(st.integers(), st.binary()) | st.sets(st.integers(), max_size=1)


@pytest.mark.long
@given(key=ANYTHING, value=ANYTHING, answer=ANYTHING | st.just(UNSTATED), facts=st.dictionaries(st.text(), JSON))
def test_history_round_trips_through_json(key: Any, value: Any, answer: Any, facts: dict[str, Any]) -> None:
    facts = json.loads(json.dumps(facts, allow_nan=True).replace("NaN", "0").replace("Infinity", "0"))
    facts.pop("format", None)
    key, value, answer = to_hashable(key), to_hashable(value), to_hashable(answer)
    about = {"f": "put", "resource": "r", "key": key}
    history = History(
        (
            Event(time=1, process=0, type=INVOKE, value=value, **about),
            Event(time=1, process=0, type=OK, value=answer, **about),
        ),
        facts,
    )

    text = "\n".join([json.dumps({"format": FORMAT, **facts}), *(each.to_json() for each in history.events)])

    assert parse(text.encode()) == history
    assert hash((key, value)) == hash((to_hashable(key), to_hashable(value)))


def test_omitted_result_is_unstated_but_null_is_a_value() -> None:
    (unknown,) = parsed(line(1), line(2, kind=OK)).operations()
    (known,) = parsed(line(1), line(2, kind=OK, value=None)).operations()

    assert unknown.result is UNSTATED
    assert known.result is None


def test_unknown_json_fields_are_ignored() -> None:
    assert parsed(line(1, node="a"), line(2, kind=OK, node="a")) == parsed(line(1), line(2, kind=OK))


def test_truncated_last_line_is_ignored() -> None:
    whole = f"{HEADER}\n{line(1)}\n{line(2, kind=OK)}"
    for length in range(len(f"{HEADER}\n{line(1)}\n"), len(whole)):
        assert len(parse(whole[:length].encode())) == 1
    assert len(parse(whole.encode())) == len(parse(f"{whole}\n".encode())) == 2


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        (["{"], "line 2: not JSON: "),
        ([""], "line 2: not JSON: "),
        (["[" * 100_000], "line 2: not JSON: "),
        (["[]"], "line 2: not a JSON object"),
        ([line(1), line("x")], "line 3: time must be a non-negative integer, not 'x'"),
        ([line(-1)], "line 2: time must be"),
        ([line(True)], "line 2: time must be"),
        ([line(1.5)], "line 2: time must be"),
        ([json.dumps({"process": 0, "type": "invoke", "f": "get"})], "line 2: time must be"),
        ([line(1, -1)], 'line 2: process must be a non-negative integer, or "nemesis", not -1'),
        ([line(1, "client")], "line 2: process must be"),
        ([line(1, None)], "line 2: process must be"),
        ([line(1, True)], "line 2: process must be"),
        ([line(1, kind="done")], "line 2: type must be one of invoke, ok, fail, info, not 'done'"),
        ([line(1, kind=["ok"])], "line 2: type must be"),
        ([line(1, f="")], "line 2: f must be a non-empty string, not ''"),
        ([line(1, f=3)], "line 2: f must be"),
        ([line(1, resource=3)], "line 2: resource must be text, not 3"),
        ([line(1, error=3)], "line 2: error must be text, not 3"),
        ([line(1, index="7")], "line 2: index must be a non-negative integer, not '7'"),
        ([line(2), line(1, 1)], "line 3: time goes back from 2 to 1"),
        ([line(1), line(2, f="put")], "line 3: process 0 invokes put while its get is open"),
        ([line(1, kind=OK)], "line 2: process 0 ends get without having invoked it"),
        ([line(1), line(2, kind=OK), line(3, kind=FAIL)], "line 4: process 0 ends get without having invoked it"),
        ([line(1), line(2, kind=OK, f="put")], "line 3: process 0 ends put, but its open operation is get"),
        (
            [line(1, key="x"), line(2, kind=OK, key="y")],
            "line 3: process 0 ends get y, but its open operation is get x",
        ),
        ([line(1, resource="r"), line(2, kind=OK)], "line 3: process 0 ends get, but its open operation is get r"),
        (
            [line(1), line(2, kind=INFO), line(3)],
            "line 4: process 0 is used again after info; use a new process number",
        ),
        ([line(1), line(2, kind=INFO), line(3, kind=OK)], "line 4: process 0 is used again after info"),
        ([line(1, "nemesis")], "line 2: the nemesis has lines of type info only, not invoke"),
    ],
)
def test_invalid_event_is_rejected_with_its_line_number(lines: list[str], message: str) -> None:
    with pytest.raises(HistoryError) as caught:
        parsed(*lines)

    assert str(caught.value).startswith(message)
    assert caught.value.line == int(message.removeprefix("line ").partition(":")[0])


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "the file is empty"),
        (b'{"format"', "the file is empty"),
        (b"\n", "not JSON"),
        (b"[]\n", "not a JSON object"),
        (b'{"time": 0}\n', "the format is None; the supported format is 'copycat-history/1'"),
        (b'{"format": "copycat-history/2"}\n', "the format is 'copycat-history/2'"),
        (b'{"format": "caf\xe9"}\n', "not JSON: 'utf-8' codec"),
    ],
)
def test_file_without_a_valid_history_header_is_rejected(data: bytes, message: str) -> None:
    with pytest.raises(HistoryError, match=message) as caught:
        parse(data)

    assert caught.value.line == 1


def test_history_constructor_validates_its_events() -> None:
    with pytest.raises(HistoryError, match=r"line 3: time goes back"):
        History((event(2, 0, INVOKE), event(1, 0, OK)))


# -- what it says ------------------------------------------------------------------------------------------------------


def test_operations_excludes_failed_calls_and_is_ordered_by_invocation() -> None:
    history = parsed(
        line(10, 0, INVOKE, "put", key="x", value=[1, 2]),
        line(11, 1, INVOKE, "get"),
        line(12, "nemesis", INFO, "cut"),
        line(13, 2, INVOKE, "put"),
        line(14, 1, OK, "get", value={"b": 1, "a": [2]}, index=5),
        line(15, 2, FAIL, "put"),
        line(16, 3, INVOKE, "add"),
        line(17, 0, INFO, "put", key="x", error="lost"),
        line(18, 3, OK, "add", value=3, error="cannot be decoded"),
        line(19, 1, INVOKE, "get"),
    )

    put, get, add, opened = history.operations()

    assert (put.key, put.argument, put.result, put.ended, put.completed, put.error) == (
        "x",
        (1, 2),
        UNSTATED,
        None,
        None,
        "lost",
    )
    assert (put.begun, put.invoked, put.process) == (0, 10, 0)
    assert (get.result, get.begun, get.ended, get.completed, get.index) == ((("a", (2,)), ("b", 1)), 1, 4, 14, 5)
    assert (add.result, add.ended) == (UNSTATED, 8)
    assert (opened.ended, opened.begun) == (None, 9)
    assert history.counts() == {OK: 2, FAIL: 1, INFO: 2}


def test_operation_str_shows_process_call_and_result() -> None:
    put, get, open_ = parsed(
        line(1, 0, INVOKE, "cas", key="x", value=[1, 2]),
        line(2, 1, INVOKE, "get"),
        line(3, 0, OK, "cas", key="x", value=True),
        line(4, 1, OK, "get"),
        line(5, 1, INVOKE, "set", value=3),
    ).operations()

    assert [str(put), str(get), str(open_)] == [
        "process 0: cas('x', 1, 2) → True",
        "process 1: get() → ?",
        "process 1: set(3) → unknown",
    ]


def test_filtering_a_history_by_resource_keeps_fault_events() -> None:
    history = parsed(
        line(1, 0, resource="a"),
        line(2, 1, resource="b"),
        line(3, "nemesis", INFO, "stop"),
        line(4, 0, OK, resource="a"),
    )

    assert [each.time for each in history.only("a").events] == [1, 3, 4]
    assert [each.time for each in history.only("a", "b").events] == [1, 2, 3, 4]
    assert [each.time for each in history.only().events] == [3]


def test_join_merges_histories_by_time_and_treats_ties_as_overlapping() -> None:
    first = History((event(1, 0, INVOKE), event(5, 0, OK), event(5, 0, INVOKE)), {"seed": 7})
    second = History((event(5, 1, INVOKE), event(6, 1, OK), event(6, "nemesis", INFO)), {"host": "b"})

    joined = join(first, second)

    assert [(each.time, each.process, each.type) for each in joined.events] == [
        (1, 0, INVOKE),
        (5, 1, INVOKE),
        (5, 0, OK),
        (5, 0, INVOKE),
        (6, 1, OK),
        (6, "nemesis", INFO),
    ]
    assert joined.facts == {"seed": 7, "host": "b"}


def test_join_rejects_histories_that_share_a_process() -> None:
    one = History((event(1, 4, INVOKE),))
    with pytest.raises(HistoryError, match=r"process 4 is in two of the histories"):
        join(one, one)
