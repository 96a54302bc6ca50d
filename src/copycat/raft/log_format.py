"""Formats log records so that a client's text cannot forge a line of the log, or control a terminal.

An exception's message often repeats an argument of a call, and the standard formatter prints that message unchanged.
"""

import logging
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from traceback import TracebackException
from typing import Any

from copycat.raft.protocol.rights import escape_unprintable


class EscapingFormatter(logging.Formatter):
    """A formatter that escapes the unprintable characters in messages, and in all exceptions of a traceback."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802  # overrides logging.Formatter
        # Some messages are lists of several lines. The indentation keeps such a line from looking like a record.
        record.message = "\n  ".join(map(escape_unprintable, record.message.split("\n")))
        return super().formatMessage(record)

    def formatException(self, ei: Any) -> str:  # noqa: N802  # overrides logging.Formatter
        try:
            return _format_traceback(ei)
        except OSError:  # `traceback` imports modules at its first use, which fails without a free file descriptor
            return escape_unprintable(f"{type(ei[1]).__name__}: {ei[1]}")


def _format_traceback(exc_info: Any) -> str:
    outermost = TracebackException(*exc_info)
    pending = [outermost]
    while pending:
        each = pending.pop()
        pending += [linked for linked in (each.__cause__, each.__context__, *(each.exceptions or ())) if linked]
        notes: object = each.__notes__  # a program may assign anything
        if isinstance(notes, list):  # notes are split into lines before the method below sees them
            each.__notes__ = [escape_unprintable(note) if isinstance(note, str) else note for note in notes]
        # A subclass would not do, because the linked objects are always of the base class.
        vars(each)["format_exception_only"] = partial(_escape_lines, each.format_exception_only)
    return "".join(outermost.format()).removesuffix("\n")


def _escape_lines(format_lines: Callable[..., Iterable[str]], **options: Any) -> Iterator[str]:
    return (escape_unprintable(line.removesuffix("\n")) + "\n" for line in format_lines(**options))
