"""Count the executions of misbehaving jobs on real workers and servers: `python -m tools.endurance.job_grid`.

A cell of the grid has one periodic run or queue item, and two worker processes that are restarted when they exit. Its
condition begins during the first execution. The cell passes if the number of executions is as documented, and if
`copycat jobs` or `copycat queue` shows the outcome.
"""

import asyncio
import ctypes
import io
import json
import logging
import multiprocessing
import os
import shutil
import signal
import sys
import tempfile
import time
from argparse import ArgumentParser
from contextlib import redirect_stdout, suppress
from datetime import UTC, datetime, timedelta
from itertools import product
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, Final, NamedTuple

import copycat
from copycat import blocking
from copycat.cli.main import main as run_command
from copycat.coordination import DistributedQueue
from copycat.testing.processes import LocalCluster

CONDITIONS: Final = ("normal", "shutdown", "failover", "outage")
SESSION_SECONDS: Final = 4
STALL_SECONDS: Final = 7
SHUTDOWN_SECONDS: Final = 2
KILL_AFTER_SECONDS: Final = 10  # as a process manager does
QUIET_SECONDS: Final = 20  # longer than the session timeout and the longest backoff together
RUN_SECONDS_MAX: Final = 180
INTERVAL: Final = timedelta(days=3650)  # so that there is only one run

EXPECTED: Final = {
    ("periodic", "returns"): (1, 1, "waiting"),
    ("periodic", "raises"): (1, 1, "failing"),
    ("periodic", "hangs"): (1, 1, "running"),
    ("periodic", "blocks"): (1, 2, "waiting"),
    ("periodic", "kills"): (5, 5, "failing"),
    ("queue", "returns"): (1, 1, ""),
    ("queue", "raises"): (5, 5, "dead"),
    ("queue", "hangs"): (1, 1, "taken"),
    ("queue", "blocks"): (5, 5, "dead"),
    ("queue", "kills"): (5, 5, "dead"),
}
"""The least and most executions in normal operation, and the final state. An interruption may add one execution."""


class Cell(NamedTuple):
    """One job, and the code of its workers."""

    kind: str
    behaviour: str
    api: str
    directory: Path
    url: str

    @property
    def path(self) -> str:
        """The path of the job's resource, and the name of the file that lists its executions."""
        return f"{self.kind}-{self.behaviour}-{self.api}"

    def executions(self) -> list[int]:
        """Return the process id of each execution so far."""
        return [int(each) for each in (self.directory / self.path).read_text().split()]

    def work(self) -> None:
        """Be a worker process, with the signal handlers of the manual."""
        logging.basicConfig(filename=self.directory / f"{self.path}.log", format="%(asctime)s %(process)d %(message)s")
        if self.api == "asyncio":
            with suppress(asyncio.CancelledError):
                asyncio.run(self._work_with_asyncio())
            return
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        with blocking.open(self.url, session_timeout=SESSION_SECONDS) as cc:
            self._start(
                cc, cc.create(f"{self.path}/items", blocking.DistributedQueue), lambda _: asyncio.run(self._job())
            )

    async def _work_with_asyncio(self) -> None:
        async with copycat.open(self.url, session_timeout=SESSION_SECONDS) as cc:
            queue = await cc.create(f"{self.path}/items", DistributedQueue)
            task = asyncio.create_task(self._start(cc, queue, lambda _: self._job()))
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
            await task

    def _start(self, cc: Any, queue: Any, job: object) -> Any:
        if self.kind == "queue":
            return queue.run(job, shutdown_timeout=SHUTDOWN_SECONDS)
        return cc.run_periodic(self.path, job, every=INTERVAL, shutdown_timeout=SHUTDOWN_SECONDS)

    async def _job(self) -> None:
        with (self.directory / self.path).open("a") as file:
            print(os.getpid(), file=file)
        while self.behaviour == "hangs" or not (self.directory / "go").exists():
            await asyncio.sleep(0.2)
        if self.behaviour == "raises":
            raise ValueError("no paper")
        if self.behaviour == "blocks":
            ctypes.PyDLL(None).sleep(STALL_SECONDS)  # holds the GIL, so it also blocks the loop of the blocking API
        if self.behaviour == "kills":
            os.kill(os.getpid(), signal.SIGKILL)


class Supervisor:
    """Keeps two workers running for each cell."""

    def __init__(self, cells: list[Cell]) -> None:
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload(["copycat.cli.main", "copycat.periodic", "copycat.blocking.coordination"])
        self._cells = cells
        self.workers: dict[tuple[Cell, int], BaseProcess] = {}

    def run_for(self, seconds: float) -> None:
        """Replace the workers that exit during this time."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            for key in product(self._cells, range(2)):
                if key not in self.workers or not self.workers[key].is_alive():
                    self.workers[key] = self._context.Process(target=key[0].work)
                    self.workers[key].start()
            time.sleep(0.2)


def inject_condition(condition: str, servers: LocalCluster, supervisor: Supervisor) -> None:
    """Begin the condition, let the jobs proceed, and end the condition."""
    stopped = []
    if condition == "shutdown":
        stopped = [each for (cell, _), each in supervisor.workers.items() if each.pid in cell.executions()]
        for each in stopped:
            each.terminate()
    elif condition == "failover":
        servers.kill([asyncio.run(servers.wait_for_leader())["leader"]])
    elif condition == "outage":
        servers.kill()
    (servers.directory / "go").touch()
    supervisor.run_for(KILL_AFTER_SECONDS)
    for each in stopped:
        each.kill()
    servers.start([name for name in servers.members if name not in servers.started])


def check_cell(cell: Cell, condition: str, servers: LocalCluster) -> bool:
    """Print what happened in a cell, and return whether that is as documented."""
    arguments = ["jobs", cell.path] if cell.kind == "periodic" else ["queue", f"{cell.path}/items"]
    with redirect_stdout(io.StringIO()) as output:
        status = run_command([*arguments, "--members", servers.addresses, "--json"])
    shown = json.loads(output.getvalue() or "{}")
    least, most, state = EXPECTED[cell.kind, cell.behaviour]
    count = len(cell.executions())
    has_passed = not status and least <= count <= most + (condition != "normal") and shown.get("state", "") == state
    outcome = f"{shown.get('state', 'done')} {shown.get('last_error') or shown.get('why') or ''}"
    print(f"{condition:9} {cell.path:26} {count} {'ok' if has_passed else 'WRONG':5} {outcome}", flush=True)
    return has_passed


def run_condition(condition: str, servers: LocalCluster) -> bool:
    """Run all cells of one condition side by side, until no job starts any more."""
    url = "copycat://" + ",".join(f"{member.host}:{member.port}" for member in servers.members.values())
    cells = [Cell(*job, api, servers.directory, url) for job, api in product(EXPECTED, ("asyncio", "blocking"))]
    supervisor = Supervisor(cells)
    try:
        servers.start()
        asyncio.run(servers.wait_for_leader())
        with blocking.open(url) as cc:
            for cell in cells:
                (cell.directory / cell.path).touch()
                cc.create(f"{cell.path}/items", blocking.DistributedQueue).put(1)
                due = {"next_run": datetime.now(UTC), "schedule": "an earlier schedule"}
                cc.create(f"{cell.path}/last-run", blocking.DistributedAtomicValue).set(due)
        deadline = time.monotonic() + RUN_SECONDS_MAX
        while not all(cell.executions() for cell in cells) and time.monotonic() < deadline:
            supervisor.run_for(1)
        inject_condition(condition, servers, supervisor)
        before = None
        while before != (before := [cell.executions() for cell in cells]) and time.monotonic() < deadline:
            supervisor.run_for(QUIET_SECONDS)
        return sum(check_cell(cell, condition, servers) for cell in cells) == len(cells)
    finally:
        for worker in supervisor.workers.values():
            worker.kill()
            worker.join()
        servers.kill()


def main() -> int:
    """Run the grid, and print a line for each cell."""
    parser = ArgumentParser(description="Count the executions of jobs that return, raise, hang, block or crash.")
    parser.add_argument("--only", choices=CONDITIONS, help="run one condition, which takes about 90 s")
    only = parser.parse_args().only
    has_passed = True
    for condition in [only] if only else CONDITIONS:
        directory = Path(tempfile.mkdtemp(prefix="copycat-jobs-"))
        if run_condition(condition, LocalCluster(directory)):
            shutil.rmtree(directory)
        else:
            has_passed = False
            print(f"the logs and the data are in {directory}")
    print("passed" if has_passed else "failed")
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
