"""Keeps a stalled reader of stdout or stderr from blocking a long-running command.

A write to a full pipe blocks, and with it the event loop. The descriptor cannot be made non-blocking, because other
processes share its mode. So `sys.stdout` and `sys.stderr` are replaced by streams that only fill a bounded buffer, and
a thread writes that buffer. This covers logging, `print`, warnings and tracebacks alike.
"""

import atexit
import io
import logging
import os
import select
import sys
import threading
from collections import deque
from collections.abc import Callable
from typing import Any, Final, TextIO

from copycat.cli.files import is_same_file
from copycat.util.system.commands import ATOMIC_PIPE_BYTES, write_to_stream

BUFFER_BYTES: Final = 1 << 20
"""The capacity of the output buffer, enough for several thousand lines.

On overflow the oldest lines are dropped, because the newest lines explain why a process exited.
"""

DRAIN_TIMEOUT_SECONDS: Final = 0.9
FINAL_DRAIN_BYTES: Final = 16 << 10
"""The number of bytes of the newest output that an exiting process still tries to write to a slow reader.

At exit, the process waits `DRAIN_TIMEOUT_SECONDS` for the whole buffer to be written. It then drops all but this many
bytes, and waits as long again. The waits are short because a process must exit within two seconds of a disk failure.
"""


def write_in_background(formatter: logging.Formatter) -> None:
    """Make writes to `sys.stdout` and `sys.stderr` non-blocking for the rest of the process's lifetime.

    A stream that is missing, or that the program has already replaced, is left unchanged.

    Args:
        formatter: Formats the line on stderr that reports how many lines were dropped.
    """

    def format_dropped_notice(count: int, name: str) -> str:
        text = f"dropped {count:,} lines of {name}, which was not read or could not be written"
        facts = {"name": __name__, "levelno": logging.WARNING, "levelname": "WARNING", "msg": text}
        return formatter.format(logging.makeLogRecord(facts | {"event": "lines_dropped", "lines": count})) + "\n"

    def report_on_stderr(count: int) -> bytes:  # programs parse stdout
        if sys.stderr is not None:
            sys.stderr.write(format_dropped_notice(count, "stdout"))
        return b""

    errors = None
    if (stderr := sys.__stderr__) is not None and stderr is sys.stderr:
        errors = BackgroundWriter(stderr.fileno(), lambda count: format_dropped_notice(count, "stderr").encode())
        sys.stderr = _wrap_in_text_stream(errors, stderr)
    if (stdout := sys.__stdout__) is not None and stdout is sys.stdout:
        if errors is not None and is_same_file(os.fstat(errors.fileno()), os.fstat(stdout.fileno())):
            sys.stdout = _wrap_in_text_stream(errors, stdout)  # one buffer keeps the lines in order
        else:
            sys.stdout = _wrap_in_text_stream(BackgroundWriter(stdout.fileno(), report_on_stderr), stdout)


def _wrap_in_text_stream(writer: Any, original: TextIO) -> TextIO:
    original.flush()
    return io.TextIOWrapper(writer, original.encoding, original.errors, newline="\n", line_buffering=True)


class StderrHandler(logging.StreamHandler[TextIO]):
    """A log handler for stderr that blocks only in `flush`, which a process must call before `os._exit`."""

    def emit(self, record: logging.LogRecord) -> None:
        """Write the record without calling `flush`, which could block. The stream is line-buffered."""
        try:
            self.stream.write(self.format(record) + self.terminator)
        except Exception:
            self.handleError(record)

    def flush(self) -> None:
        """Wait until all buffered lines have been written, or until `BackgroundWriter.drain` times out."""
        writer = getattr(self.stream, "buffer", None)
        if isinstance(writer, BackgroundWriter):
            writer.drain()
        else:
            super().flush()


class BackgroundWriter(io.RawIOBase):
    """A binary file whose writes never block, because a background thread copies them to a file descriptor.

    Args:
        descriptor: The file descriptor that the thread writes to. It is never closed.
        on_dropped: Called on that thread with the number of dropped lines, before the next line is written. It returns
            the bytes to write in their place.
    """

    def __init__(self, descriptor: int, on_dropped: Callable[[int], bytes]) -> None:
        self._descriptor = descriptor
        self._on_lines_dropped = on_dropped
        self._owner_pid = os.getpid()
        self._condition = threading.Condition()  # reentrant, because a finalizer may print at any moment
        self._buffer: deque[bytes] = deque()
        self._buffer_bytes = 0
        self._dropped_lines = 0
        self._is_writing = False
        self._is_stalled = False  # `drain` timed out, and nothing has been written since
        threading.Thread(target=self._run, name="copycat-output", daemon=True).start()
        atexit.register(self.drain)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def write(self, data: Any) -> int:
        """Add `data` to the buffer, and drop the oldest lines if it is full."""
        if os.getpid() != self._owner_pid:  # the child of a fork has no thread
            self._write_all(data)
        elif data:
            with self._condition:
                self._buffer.append(bytes(data))
                self._buffer_bytes += len(data)
                self._drop_oldest_lines(BUFFER_BYTES)
                self._condition.notify_all()
        return len(data)

    def drain(self) -> None:
        """Wait until the buffer is written, but for at most twice `DRAIN_TIMEOUT_SECONDS`."""
        if os.getpid() != self._owner_pid:
            return
        with self._condition:
            if not (self._is_stalled or self._condition.wait_for(self._is_drained, DRAIN_TIMEOUT_SECONDS)):
                self._drop_oldest_lines(FINAL_DRAIN_BYTES)
                self._is_stalled = not self._condition.wait_for(self._is_drained, DRAIN_TIMEOUT_SECONDS)

    def _is_drained(self) -> bool:
        return not (self._buffer or self._is_writing)

    def _drop_oldest_lines(self, size: int) -> None:
        while self._buffer_bytes > size and len(self._buffer) > 1:
            self._dropped_lines += self._pop_oldest_chunk().count(b"\n")

    def _pop_oldest_chunk(self) -> bytes:
        data = self._buffer.popleft()
        self._buffer_bytes -= len(data)
        return data

    def _run(self) -> None:
        while True:
            with self._condition:
                self._condition.wait_for(lambda: self._buffer)
                data = self._pop_oldest_chunk()
                # The thread may get the GIL only every few milliseconds, so it writes many lines at once. A pipe that
                # other processes share keeps only PIPE_BUF bytes together, so it writes more only to catch up.
                size = max(ATOMIC_PIPE_BYTES, self._buffer_bytes // 16)
                while self._buffer and len(data) + len(self._buffer[0]) <= size:
                    data += self._pop_oldest_chunk()
                dropped = self._dropped_lines
                self._dropped_lines = 0
                self._is_writing = True
            if dropped and self._write_all(self._on_lines_dropped(dropped)):
                dropped = 0
            if not self._write_all(data):
                dropped += data.count(b"\n")
            with self._condition:
                self._dropped_lines += dropped
                self._is_writing = False
                self._is_stalled = False
                self._condition.notify_all()

    def _write_all(self, data: bytes) -> bool:
        """Write all of `data`, blocking as needed. Return False if the reader has exited or the disk is full."""
        rest = memoryview(data)
        while rest:
            try:
                rest = rest[write_to_stream(self._descriptor, rest) :]
            except BlockingIOError:  # another process has made the descriptor non-blocking
                select.select([], [self._descriptor], [])
            except OSError:
                return False
        return True
