"""Tests of formatting tables and numbers for human readers."""

import json

import pytest

from copycat.cli.demo import bar
from copycat.cli.text import figure, markdown_table, table
from copycat.kinds.kind import alone, in_line


def test_numbers_stand_to_the_right_and_names_to_the_left() -> None:
    assert table(["name", "count"], [["a", "1,000"], ["long name", "5"]]).splitlines() == [
        "name        count",
        "a           1,000",
        "long name       5",
    ]


@pytest.mark.parametrize("code", ["\n", "\r", "\x1b[31m", "\x9b31m", "\u202e", "\u2028"])
def test_no_text_leaves_its_line_or_sends_codes_to_a_terminal(code: str) -> None:
    forged = f"a{code}b"
    for line in (*table(["path"], [[forged]]).split("\n"), in_line(forged), in_line({forged: [forged]})):
        assert line.isprintable()
    assert len(table(["path"], [[forged]]).split("\n")) == 2
    assert json.loads(in_line({forged: [forged]})) == {forged: [forged]}


def test_a_value_reaches_a_file_whole_and_a_terminal_without_its_codes(monkeypatch: pytest.MonkeyPatch) -> None:
    text = "Größe\n\ta\x1b[31mb\r\u202e"
    for is_terminal, shown in ((False, text), (True, "Größe\n\ta\\u001b[31mb\\r\\u202e")):
        monkeypatch.setattr("sys.stdout.isatty", lambda is_terminal=is_terminal: is_terminal, raising=False)
        assert alone(text) == shown


def test_a_table_in_markdown() -> None:
    assert markdown_table(["case", "ms"], [["put", "0.5"]]) == "| case | ms |\n| --- | ---: |\n| put | 0.5 |"


def test_a_figure_that_is_not_known_is_a_dash() -> None:
    assert [figure(1234567.8), figure(0.126, 2), figure(None)] == ["1,234,568", "0.13", "–"]


def test_the_bar_stays_within_its_bounds() -> None:
    assert [bar(-1), bar(0.5), bar(2)] == ["░" * 12, "█" * 6 + "░" * 6, "█" * 12]
