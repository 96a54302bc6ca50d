"""Tests of formatting tables and numbers for human readers."""

import json

import pytest

from copycat.adapters.base import format_inline_value, format_standalone_value
from copycat.cli.demo import progress_bar
from copycat.cli.text import format_number, format_table, markdown_table


def test_table_right_aligns_numbers_and_left_aligns_text() -> None:
    assert format_table(["name", "count"], [["a", "1,000"], ["long name", "5"]]).splitlines() == [
        "name        count",
        "a           1,000",
        "long name       5",
    ]


@pytest.mark.parametrize("code", ["\n", "\r", "\x1b[31m", "\x9b31m", "\u202e", "\u2028"])
def test_control_characters_are_escaped_in_tables_and_single_line_output(code: str) -> None:
    forged = f"a{code}b"
    for line in (
        *format_table(["path"], [[forged]]).split("\n"),
        format_inline_value(forged),
        format_inline_value({forged: [forged]}),
    ):
        assert line.isprintable()
    assert len(format_table(["path"], [[forged]]).split("\n")) == 2
    assert json.loads(format_inline_value({forged: [forged]})) == {forged: [forged]}


def test_control_characters_in_a_value_are_escaped_only_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    text = "Größe\n\ta\x1b[31mb\r\u202e"
    for is_terminal, shown in ((False, text), (True, "Größe\n\ta\\u001b[31mb\\r\\u202e")):
        monkeypatch.setattr("sys.stdout.isatty", lambda is_terminal=is_terminal: is_terminal, raising=False)
        assert format_standalone_value(text) == shown


def test_markdown_table_right_aligns_numeric_columns() -> None:
    assert markdown_table(["case", "ms"], [["put", "0.5"]]) == "| case | ms |\n| --- | ---: |\n| put | 0.5 |"


def test_figure_formats_numbers_and_shows_a_dash_for_none() -> None:
    assert [format_number(1234567.8), format_number(0.126, 2), format_number(None)] == ["1,234,568", "0.13", "–"]


def test_progress_bar_clamps_out_of_range_values() -> None:
    assert [progress_bar(-1), progress_bar(0.5), progress_bar(2)] == ["░" * 12, "█" * 6 + "░" * 6, "█" * 12]
