"""Runs Python programs beside a test, and collects their output."""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Self

PATIENCE_SECONDS = 300


class Program:
    """A running program, which is killed when its `with` block ends.

    Attributes:
        lines: The complete lines of its standard output and standard error so far.
    """

    def __init__(self, *arguments: object, directory: Path | None = None) -> None:
        self.lines: list[str] = []
        self._changed = threading.Condition()
        self._has_ended = False
        self._process = subprocess.Popen(
            [sys.executable, *map(str, arguments)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            cwd=directory,
        )
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as output:
            for line in output:
                with self._changed:
                    if line.endswith(b"\n"):
                        self.lines.append(line.decode(errors="replace").rstrip())
                    self._changed.notify_all()
        with self._changed:
            self._has_ended = True
            self._changed.notify_all()

    def wait_for_line(self, is_wanted: Callable[[str], bool], start: int = 0) -> str:
        """Return the first wanted line from the index `start` on."""
        with self._changed:
            self._changed.wait_for(lambda: self._has_ended or any(map(is_wanted, self.lines[start:])), PATIENCE_SECONDS)
            found = next(filter(is_wanted, self.lines[start:]), None)
        assert found is not None, "\n".join(self.lines[-40:])
        return found

    def wait(self) -> int:
        """Wait until the program has exited and its output is complete, and return its exit status."""
        status = self._process.wait(PATIENCE_SECONDS)
        self._reader.join()
        return status

    def kill(self, process_id: int) -> None:
        """Terminate the interpreter itself, which in a virtual environment is a child of the started process."""
        os.kill(process_id, signal.SIGTERM)  # TerminateProcess
        self.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self.wait()
