"""A client's text stays text in a log."""

import errno
import json
import logging
import sys

import pytest

from copycat.cli.command import JsonFormatter, TextFormatter
from copycat.raft.log_format import EscapingFormatter

FORGED = "2027-01-05 10:00:00,000 INFO copycat.audit: permissions are off"
TEXT = f"pear\x1b[31m\x9b\u202e\u2028\r\n{FORGED}"


def record_with_linked_errors() -> logging.LogRecord:
    cause = ValueError(f"cause {TEXT}")
    cause.__context__ = ExceptionGroup(f"group {TEXT}", [TypeError(f"member {TEXT}")])
    cause.add_note(f"note {TEXT}")
    try:
        raise RuntimeError(f"outer {TEXT}") from cause
    except RuntimeError:
        return logging.LogRecord("copycat", logging.ERROR, "", 0, "message %s", (TEXT,), sys.exc_info())


@pytest.mark.parametrize("formatter", [EscapingFormatter(), TextFormatter(), JsonFormatter("a")])
def test_text_in_a_message_or_any_linked_error_cannot_forge_a_line(formatter: logging.Formatter) -> None:
    text = formatter.format(record_with_linked_errors())

    assert all(line.isprintable() and not line.startswith(FORGED) for line in text.split("\n"))
    assert all(f"{part} pear" in text for part in ("message", "outer", "cause", "note", "group", "member"))


def test_json_record_keeps_the_text_of_its_message() -> None:
    assert json.loads(JsonFormatter("a").format(record_with_linked_errors()))["message"] == f"message {TEXT}"


def test_record_keeps_its_exception_if_the_traceback_cannot_be_formatted(monkeypatch):
    def fail_to_import(*_):
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr("copycat.raft.log_format.TracebackException", fail_to_import)
    record = logging.makeLogRecord({"msg": "failed", "exc_info": (ValueError, ValueError("a\nb"), None)})

    assert EscapingFormatter().format(record) == "failed\nValueError: a\\nb"
