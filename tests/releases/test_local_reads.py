"""Histories of processes that read locally stay linearizable while the serving process is killed or paused.

One of the processes runs the previous release, and takes over now and then. For a longer run, in which keepers serve
too, set LOCAL_READ_FAULTS to the number of faults, and run pytest with -s --timeout=0.
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from tools.release.released import HERE, Release

from copycat.testing.history import UNSTATED, Event, History
from copycat.testing.linearizability import WHOLE, check
from copycat.testing.models import MapModel
from copycat.util import system
from tests.support import forked

pytestmark = [
    pytest.mark.process,
    pytest.mark.slow,
    pytest.mark.skipif(not system.HAS_SHARED_MEMORY, reason="local reads need Linux on x86-64"),
]

WORKER = str(Path(__file__).with_name("reading_worker.py"))
OLD = "old release"
FAULT_COUNT = int(os.environ.get("LOCAL_READ_FAULTS", 0))
PROGRESS_BYTES = 4000  # about five writes


class MapWithGetMany(MapModel):
    """A map whose keys are checked together, because `get_many` must read all of them at one moment."""

    reads = MapModel.reads | {"get_many"}

    def partition(self, operation: Any) -> Any:
        return WHOLE

    def apply(self, state: Any, operation: Any) -> Any:
        return (repr(sorted(state)), state) if operation.f == "get_many" else super().apply(state, operation)


def is_stopped(pid: int) -> bool:
    with suppress(OSError):  # a thread has just ended
        threads = Path(f"/proc/{pid}/task").iterdir()
        return all((each / "stat").read_text().rpartition(")")[2].split()[0] == "T" for each in threads)
    return False


class Workers:
    """The processes that use one directory. A worker that is killed is replaced by one of the same kind."""

    def __init__(self, folder: Path, old: Release, resources: str) -> None:
        self.folder = folder
        self.directory = folder / "data"
        self.faults: Counter[str] = Counter()
        self._old = old
        self._resources = resources
        self._running: dict[int, tuple[subprocess.Popen[Any], str, Path]] = {}

    def start(self, kind: str) -> None:
        history = self.folder / f"{len([*self.folder.iterdir()])}.history"
        history.touch()
        environment = (self._old if kind == OLD else HERE).environment() | {"COPYCAT_KEEPER": str(FAULT_COUNT)}
        command = [sys.executable, WORKER, str(self.directory), str(history), "blocking" if kind == OLD else kind]
        process = forked.Popen([*command, self._resources], env=environment)
        self._running[process.pid] = process, kind, history

    def wait_until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + 120
        while not condition():
            assert time.monotonic() < deadline, "the workers make no progress"
            assert [kind for process, kind, _ in self._running.values() if process.poll() is not None] == []
            time.sleep(0.01)

    def let_all_work(self) -> None:
        goals = {history: history.stat().st_size + PROGRESS_BYTES for _, _, history in self._running.values()}
        self.wait_until(lambda: all(history.stat().st_size > goal for history, goal in goals.items()))

    def serving_pid(self) -> int:
        """Return the id of the worker or keeper that the lock file names, or 0 if that process is not running."""
        with suppress(OSError, IndexError, ValueError):
            pid = int((self.directory / "lock").read_text().split()[1])
            if pid in self._running or str(self.directory) in Path(f"/proc/{pid}/cmdline").read_text().split("\0"):
                return pid
        return 0

    def pause_server(self) -> None:
        if pid := self.serving_pid():
            os.kill(pid, signal.SIGSTOP)
            try:
                time.sleep(0.1)
            finally:
                os.kill(pid, signal.SIGCONT)
            self.faults["pauses"] += 1

    def kill_server(self, *, for_old_release: bool) -> None:
        """Kill the serving process. For the old release, pause the new workers until it has served some writes."""
        if not (pid := self.serving_pid()):
            return
        process, kind, _ = self._running.pop(pid, (None, "keeper", None))
        old = [history for _, each, history in self._running.values() if each == OLD and for_old_release]
        paused = [each for each, (_, other, _) in self._running.items() if old and other != OLD]
        for each in paused:
            os.kill(each, signal.SIGSTOP)
        # A process stops only when it next runs. Until then, one of its threads could still take the directory's lock.
        self.wait_until(lambda: all(map(is_stopped, paused)))
        os.kill(pid, signal.SIGKILL)
        self.faults[f"killed {kind}"] += 1
        self.wait_until(lambda: self.serving_pid() not in (0, pid))
        if old:
            goal = old[0].stat().st_size + PROGRESS_BYTES
            self.wait_until(lambda: old[0].stat().st_size > goal)
            self.faults["takeovers by the old release"] += 1
        for each in paused:
            os.kill(each, signal.SIGCONT)
        if process is not None:
            process.wait()
            self.start(kind)

    def close(self) -> None:
        for process, _, _ in self._running.values():
            process.kill()
            process.wait()


def read_history(folder: Path) -> tuple[History, Counter[str]]:
    """Return the merged history of all workers, and the total of their counts of local reads."""
    events: list[Event] = []
    totals: Counter[str] = Counter()
    for path in folder.glob("*.history"):
        operations: dict[int, dict[str, Any]] = {}
        counts: dict[str, int] = {}
        for line in map(json.loads, path.read_text().split("\n")[:-1]):
            operations.setdefault(line["process"], {}).update(line)
            counts = line.get("counts", counts)
        totals.update(counts)
        for each in operations.values():
            names = {name: each[name] for name in ("process", "f", "resource", "key")}
            value = each["value"] if each["f"] == "put" else None
            events.append(Event(time=each["began"], type="invoke", value=value, **names))
            if "ended" in each:
                events.append(Event(time=each["ended"], type="ok", value=each.get("result", UNSTATED), **names))
    return History(tuple(sorted(events, key=lambda event: (event.time, event.type != "invoke")))), totals


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize(
    ("resources", "kinds"),
    [
        pytest.param("built-in", ("blocking", "threads", "asyncio", "django"), id="maps"),
        pytest.param("own", ("blocking", "threads", "asyncio", "asyncio"), id="cached-queries"),
    ],
)
def test_history_with_local_reads_is_linearizable_under_kills_pauses_and_takeovers(
    tmp_path: Path, old: Release, resources: str, kinds: tuple[str, ...]
) -> None:
    workers = Workers(tmp_path, old, resources)
    try:
        workers.start(OLD)
        workers.let_all_work()  # a directory that this release had created would have too high a feature level
        for kind in kinds:
            workers.start(kind)
        for number in range(FAULT_COUNT or 3):
            workers.let_all_work()
            if number % 3 == 1:
                workers.pause_server()
            else:
                workers.kill_server(for_old_release=number % 3 == 2)
        workers.let_all_work()
    finally:
        workers.close()

    history, counts = read_history(tmp_path)
    counts.update(event.f for event in history.events if event.type == "ok")
    verdict = check(history, MapWithGetMany(), steps_max=20_000_000)
    sys.stdout.write(f"{verdict.conclusion.value}: {verdict.operations} operations, {counts}, {workers.faults}\n")
    assert verdict, verdict.explanation
    assert counts["hits"] > 0
    assert counts["get_many"] > 0
    assert (counts["timers"] > 0) == (resources == "own")
    assert workers.faults["takeovers by the old release"] > 0
