"""A record of the jobs' executions that does not rely on Copycat. The kernel's file locks reveal overlaps."""

import fcntl
import os
from collections.abc import Collection, Generator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple


class Event(NamedTuple):
    """A line of the journal. `what` is "start", "finish" or "overlap", and `key` identifies a run, item or term."""

    what: str
    job: str
    key: int
    process_id: int


class Journal:
    """The journal in `directory`, which all processes share."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "journal"
        self._path.touch()

    @contextmanager
    def execute(self, job: str, key: int, *, is_exclusive: bool = True) -> Generator[None]:
        """Record an execution. It must overlap none with the same key, or, if `is_exclusive`, none of the same job."""
        with self._path.with_name(f"{job}.lock" if is_exclusive else f"{job}-{key}.lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                self._write("overlap", job, key)
            self._write("start", job, key)
            yield
            self._write("finish", job, key)

    def read(self, what: str, job: str | None = None) -> list[Event]:
        """Return the events of one kind, for `job` or for all jobs."""
        rows = (line.split() for line in self._path.read_text(encoding="utf-8").split("\n")[:-1])
        events = (Event(kind, name, int(key), int(process_id)) for kind, name, key, process_id in rows)
        return [each for each in events if each.what == what and job in (None, each.job)]

    def _write(self, what: str, job: str, key: int) -> None:
        with self._path.open("a", encoding="utf-8") as file:
            file.write(f"{what} {job} {key} {os.getpid()}\n")


def count_skipped_runs(finished_ms: Collection[int], period_ms: int, since_ms: int, until_ms: int) -> int:
    """Return how many runs were scheduled between the two Unix times, and have not finished."""
    return len(set(range(since_ms + -since_ms % period_ms, until_ms + 1, period_ms)) - set(finished_ms))
