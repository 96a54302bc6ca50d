"""Run examples/shop.py under three uvicorn workers, with kills and rolling restarts: `python -m tools.endurance.shop`.

Clients place orders and read the cached endpoint. Meanwhile, a worker is killed while it computes the cached result,
ships an order or leads the periodic job; the process that serves the directory is killed; and uvicorn replaces all
workers. The figures come from the service's log and its final data. The exit status is 1 if one of them is wrong.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from argparse import ArgumentParser
from collections.abc import Callable, Collection, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import datetime
from http.client import HTTPConnection, HTTPException
from itertools import count, cycle
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from copycat import blocking
from copycat.shared.copycat import SharedCopycat
from copycat.testing.processes import free_ports

EXAMPLES: Final = Path(__file__).parents[2] / "examples"
WORKERS: Final = 3
READERS: Final = 20
CACHE_TTL_SECONDS: Final = 5.0  # as in the example
PERIOD_SECONDS: Final = 2.0  # as in the example
CLIENT_PAUSE_SECONDS: Final = 0.2
FAULT_PAUSE_SECONDS: Final = 6.0
WAIT_SECONDS: Final = 120.0
HEALTH_CHECK_SECONDS: Final = 30
"""How long uvicorn waits for a new worker to start. It can take as long to notice that a worker was killed."""

COMPUTING: Final = "counting sales"
OUTAGE: Final = "runs uncached"
SHIPPING: Final = "shipping "
RUN_FINISHED: Final = "stock taken for "
WORKER_READY: Final = "Application startup complete"
WORKER_STOPPED: Final = "Finished server process"


class LogLine(NamedTuple):
    """A line that a worker has logged."""

    time: float
    process_id: int
    message: str


@dataclass(frozen=True, slots=True, kw_only=True)
class CampaignFigures:
    """The outcome of a campaign.

    Attributes:
        computations: For each expiry of the cached result, the number of computations, and the number of kills between
            the first and the last of them.
        computations_in_outages: The number of computations for those expiries at which a worker ran uncached. This
            explains a failure, but does not excuse it.
    """

    orders_lost: int
    computations: list[tuple[int, int]]
    computations_in_outages: list[int]
    runs: int
    runs_skipped: int
    jobs_repeated_by_kill: int
    jobs_repeated_otherwise: int

    @property
    def has_passed(self) -> bool:
        """Whether there was work of each kind, and none was lost, skipped or repeated without a kill."""
        is_computed_once = all(total <= 1 + killed for total, killed in self.computations)
        has_faults = self.orders_lost or self.runs_skipped or self.jobs_repeated_otherwise
        return bool(self.runs and self.computations and is_computed_once and not has_faults)


def compute_figures(
    lines: Sequence[LogLine], kill_times: dict[int, float], lost: Collection[str], ended_at: float
) -> CampaignFigures:
    """Derive the figures from the workers' log.

    Args:
        kill_times: When each process was killed, by process id.
        ended_at: The Unix time until which all periodic runs must have happened.
    """
    expiries: list[list[LogLine]] = []
    for line in sorted(each for each in lines if each.message == COMPUTING):
        if not expiries or line.time - expiries[-1][-1].time >= CACHE_TTL_SECONDS:
            expiries.append([])
        expiries[-1].append(line)
    outages = [each.time for each in lines if OUTAGE in each.message]
    computations = []
    computations_in_outages = []
    for group in expiries:
        computations.append((len(group), sum(group[0].time <= at <= group[-1].time for at in kill_times.values())))
        if any(group[0].time - 1 <= at <= group[-1].time for at in outages):  # the warning precedes the computation
            computations_in_outages.append(len(group))

    runs = {
        round(datetime.fromisoformat(each.message.removeprefix(RUN_FINISHED)).timestamp() / PERIOD_SECONDS)
        for each in lines
        if each.message.startswith(RUN_FINISHED)
    }
    due = range(min(runs), int(ended_at // PERIOD_SECONDS) + 1) if runs else ()

    latest_attempts: dict[str, LogLine] = {}
    repeats = []
    for line in sorted(each for each in lines if each.message.startswith(SHIPPING)):
        if (earlier := latest_attempts.get(line.message)) is not None:
            repeats.append(kill_times.get(earlier.process_id, float("inf")) <= line.time)
        latest_attempts[line.message] = line

    return CampaignFigures(
        orders_lost=len(lost),
        computations=computations,
        computations_in_outages=computations_in_outages,
        runs=len(runs),
        runs_skipped=len(set(due) - runs),
        jobs_repeated_by_kill=repeats.count(True),
        jobs_repeated_otherwise=repeats.count(False),
    )


class ShopCampaign:
    """A uvicorn server in `directory`, its clients, and the faults that it suffers."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.accepted: list[str] = []
        self.statuses: list[int] = []  # 0 for a request without a response
        self.kill_times: dict[int, float] = {}
        self.restarts = 0
        self._stop = threading.Event()
        (self._port,) = free_ports(1)
        self._log_path = directory / "log"
        # A coalescing job may skip runs, which would hide a run that is lost.
        source = (EXAMPLES / "shop.py").read_text(encoding="utf-8").replace("coalesce=True", "coalesce=False")
        source = source.replace('"~/shop-data"', repr(str(directory / "data")))
        (directory / "shop.py").write_text(source, encoding="utf-8")
        command = [sys.executable, "-m", "uvicorn", "shop:app", "--app-dir", str(directory), "--no-access-log"]
        command += ["--host", "127.0.0.1", "--port", str(self._port), "--workers", str(WORKERS)]
        command += ["--timeout-worker-healthcheck", str(HEALTH_CHECK_SECONDS)]
        with self._log_path.open("ab") as log:
            self._server = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log, start_new_session=True)

    def run(self, seconds: float) -> CampaignFigures:
        """Inject faults for `seconds`, let the service finish its work, and return the figures."""
        self._wait_for(lambda: self._count(WORKER_READY) >= WORKERS, "the workers to start")
        clients = [threading.Thread(target=each, daemon=True) for each in (self._order, *[self._read] * READERS)]
        for client in clients:
            client.start()
        faults: Sequence[Callable[[], None]] = (
            lambda: self._kill_next_to_log(COMPUTING),
            self._restart_workers,
            lambda: self._kill_next_to_log(SHIPPING),
            self._kill_serving_process,
            lambda: self._kill_next_to_log(RUN_FINISHED, delay=PERIOD_SECONDS - 0.25),  # during the next run
        )
        deadline = time.monotonic() + seconds
        for fault in cycle(faults):
            time.sleep(max(0.0, min(FAULT_PAUSE_SECONDS, deadline - time.monotonic())))
            if time.monotonic() >= deadline:
                break
            fault()
        self._stop.set()
        for client in clients:
            client.join()
        ended_at = time.time()
        with blocking.open(self.directory / "data", shared=True) as cc:
            cc.get("orders", blocking.DistributedQueue).join(timeout=WAIT_SECONDS)
            lost = set(self.accepted) - set(cc.get("shipped", blocking.DistributedMap).keys())
            record: Any = cc.get("stock/last-run", blocking.DistributedAtomicValue)
            self._wait_for(lambda: record.get()["next_run"].timestamp() > ended_at, "the periodic job to catch up")
        return compute_figures(self._lines(), self.kill_times, lost, ended_at)

    def close(self) -> None:
        """Stop the clients and the server."""
        self._stop.set()
        self._server.terminate()
        try:
            self._server.wait(WAIT_SECONDS)
        except subprocess.TimeoutExpired:
            os.killpg(self._server.pid, signal.SIGKILL)
            raise

    # -- clients -------------------------------------------------------------------------------------------------------

    def _order(self) -> None:
        for number in count():
            if self._stop.wait(CLIENT_PAUSE_SECONDS):
                return
            if self._request("POST", "/orders", json.dumps({"id": f"order-{number}", "quantity": 1})) == 202:
                self.accepted.append(f"order-{number}")

    def _read(self) -> None:
        while not self._stop.wait(2 * CLIENT_PAUSE_SECONDS):
            self._request("GET", "/sales")

    def _request(self, method: str, path: str, body: str | None = None) -> int:
        status = 0
        with suppress(OSError, HTTPException), closing(HTTPConnection("127.0.0.1", self._port, WAIT_SECONDS)) as http:
            http.request(method, path, body, {"Content-Type": "application/json"})
            status = http.getresponse().status
        self.statuses.append(status)
        return status

    # -- faults --------------------------------------------------------------------------------------------------------

    def _kill_next_to_log(self, message: str, delay: float = 0.0) -> None:
        seen = self._count(message)
        self._wait_for(lambda: self._count(message) > seen, repr(message))
        process_id = [each.process_id for each in self._lines() if each.message.startswith(message)][-1]
        time.sleep(delay)
        ready = self._count(WORKER_READY)
        self._kill(process_id)
        self._wait_for(lambda: self._count(WORKER_READY) > ready, "a new worker")

    def _kill_serving_process(self) -> None:
        with blocking.open(self.directory / "data", shared=True) as cc:
            name = cast(SharedCopycat, cc._awaited).serving_process
        if (found := re.match(r"pid (\d+) ", name)) and int(found[1]) != os.getpid():
            self._kill(int(found[1]))

    def _kill(self, process_id: int) -> None:
        self.kill_times[process_id] = time.time()
        os.kill(process_id, signal.SIGKILL)

    def _restart_workers(self) -> None:
        stopped = self._count(WORKER_STOPPED)
        self._server.send_signal(signal.SIGHUP)
        self._wait_for(lambda: self._count(WORKER_STOPPED) >= stopped + WORKERS, "the rolling restart")
        self.restarts += 1

    # -- the log -------------------------------------------------------------------------------------------------------

    def _lines(self) -> list[LogLine]:
        found = re.findall(r"^(\d+\.\d+) (\d+) (.*)\n", self._log_path.read_text(), re.MULTILINE)
        return [LogLine(float(at), int(process_id), message) for at, process_id, message in found]

    def _count(self, message: str) -> int:
        return self._log_path.read_text().count(message)

    def _wait_for(self, condition: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + WAIT_SECONDS
        while not condition():
            if time.monotonic() > deadline or self._server.poll() is not None:
                raise TimeoutError(f"waited in vain for {what}: see {self._log_path}")
            time.sleep(0.02)


def main() -> int:
    """Run one campaign, and print its figures. Keep the log and the data if it fails."""
    parser = ArgumentParser(description="Run examples/shop.py under kills and rolling restarts.")
    parser.add_argument("--seconds", type=float, default=180, help="how long to inject faults (default: 180)")
    parser.add_argument("--keep", action="store_true", help="keep the log and the data, even if the campaign passes")
    arguments = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="copycat-shop-"))
    with closing(ShopCampaign(directory)) as campaign:
        figures = campaign.run(arguments.seconds)
    calm = [total for total, killed in figures.computations if not killed]
    after_kill = [total for total, killed in figures.computations if killed]
    statuses = campaign.statuses
    print(f"kills: {len(campaign.kill_times)}; rolling restarts: {campaign.restarts}")
    print(f"requests: {len(statuses)}; unanswered: {statuses.count(0)}; errors: {sum(s >= 400 for s in statuses)}")
    print(f"orders lost: {figures.orders_lost} of {len(campaign.accepted)}")
    print(f"computations per expiry: at most {max(calm, default=0)} in {len(calm)} expiries; after a kill {after_kill}")
    print(f"of these, during an outage, in which every call computes: {figures.computations_in_outages}")
    print(f"periodic runs skipped: {figures.runs_skipped}; finished: {figures.runs}")
    print(
        f"jobs repeated without a kill: {figures.jobs_repeated_otherwise}; by a kill: {figures.jobs_repeated_by_kill}"
    )
    if figures.has_passed and not arguments.keep:
        shutil.rmtree(directory, ignore_errors=True)
    else:
        print(f"the log and the data are in {directory}")
    print("passed" if figures.has_passed else "failed")
    return 0 if figures.has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
