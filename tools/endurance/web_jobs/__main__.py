"""Check that no periodic run is skipped, no job overlaps, and no queue item is lost, while workers come and go.

`django` and `fastapi` run four workers of gunicorn or uvicorn under reloads, a request limit, kills, Ctrl-C,
`sys.exit` on SIGTERM, database restarts and extra runs. They need PostgreSQL, and psycopg or psycopg2. `releases` stops
workers of 0.18 and of this release that share one job. The exit status is 1 if a figure is wrong.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from argparse import ArgumentParser
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from itertools import count, cycle
from pathlib import Path
from random import Random
from threading import Event, Thread
from typing import Any, Final

from copycat import blocking
from copycat.testing.processes import free_ports
from tools.endurance.web_jobs import sites, worker
from tools.endurance.web_jobs.database import Database
from tools.endurance.web_jobs.journal import Journal, count_skipped_runs
from tools.release.commits import PREVIOUS_COMMIT
from tools.release.released import HERE, Release, released

ROOT: Final = Path(__file__).parents[3]
WAIT_SECONDS: Final = 120.0
ORDER_PAUSE_SECONDS: Final = 0.5
SERVER_COMMANDS: Final = {
    "django": "gunicorn {module}:django_site() --bind 127.0.0.1:{port} --workers 4 --max-requests 15 "
    "--max-requests-jitter 10 --timeout 90 --graceful-timeout 90 --no-control-socket",
    "fastapi": "uvicorn {module}:fastapi_site --factory --host 127.0.0.1 --port {port} --workers 4 "
    "--limit-max-requests 30 --timeout-worker-healthcheck 30 --no-access-log",
}
ABRUPT_STOPS: Final = {"exits on SIGTERM": signal.SIGTERM, "stops by Ctrl-C": signal.SIGINT}
FAILURES: Final = ("runs skipped", "overlaps", "items lost", "failed exits")
"""The figures that must be zero. All other figures must be positive, or the campaign has proved too little."""


class Campaign:
    """Workers in `directory`, and the faults that they suffer."""

    def __init__(self, directory: Path, random: Random) -> None:
        self.figures: Counter[str] = Counter()
        self._directory = directory
        self._random = random
        self._journal = Journal(directory)
        self._cleanup = ExitStack()

    def run_site(self, framework: str, seconds: float) -> None:
        """Inject faults into a web server for `seconds`, and let it finish its work."""
        database = self._cleanup.enter_context(closing(Database()))
        database.create()
        (port,) = free_ports(1)
        command = SERVER_COMMANDS[framework].format(module=sites.__name__, port=port)
        server = self._start(command, database.environment)
        self._wait_for_start("report")
        accepted: set[int] = set()
        stop = Event()
        client = Thread(target=_place_orders, args=(port, accepted, stop), daemon=True)
        client.start()
        self._inject_faults(server, database, time.monotonic() + seconds)
        stop.set()
        client.join()
        ended_ms = self._wait_for_due_runs()
        with blocking.open(self._directory / "data", shared=True) as cc:
            cc.get("orders", blocking.DistributedQueue).join(timeout=WAIT_SECONDS)
        self._wait_for(lambda: max(database.read_keys("poll"), default=0) > ended_ms, "a leader that works")
        log = (self._directory / "log").read_text(encoding="utf-8")
        self.figures["recycled workers"] = log.count("Autorestarting worker") + log.count("Maximum request limit")
        self.figures["items"] = len(accepted)
        self.figures["items lost"] = len(accepted - database.read_keys("orders"))
        self._count_runs(database.read_keys("report"), sites.PERIOD_SECONDS, ended_ms)

    def run_releases(self, stops: int) -> None:
        """Stop the leader `stops` times, during or after a run, and replace it. Every fifth stop is a kill."""
        old = released(PREVIOUS_COMMIT)
        kinds = cycle([(old, "blocking"), (HERE, "thread"), (old, "async"), (HERE, "blocking")])
        workers: dict[int, tuple[subprocess.Popen[bytes], Release]] = {}
        for number in range(stops):
            while len(workers) < 3:
                release, api = next(kinds)
                process = self._start(f"{worker.__name__} {api}", release.environment())
                workers[process.pid] = process, release
            process, release = workers.pop(self._wait_for_start("report"))
            time.sleep(self._random.uniform(0, 2 * worker.RUN_SECONDS))
            self._request_run()
            process.send_signal(signal.SIGKILL if number % 5 == 4 else signal.SIGTERM)
            self.figures["failed exits"] += process.wait(WAIT_SECONDS) not in (0, -signal.SIGKILL)
            self.figures[f"stops of {'the previous release' if release is old else 'this release'}"] += 1
        ended_ms = self._wait_for_due_runs()
        self._count_runs({each.key for each in self._journal.read("finish")}, worker.PERIOD_SECONDS, ended_ms)

    def close(self) -> None:
        """Stop all processes."""
        self._cleanup.close()

    def _inject_faults(self, server: subprocess.Popen[bytes], database: Database, deadline: float) -> None:
        for fault in cycle(("reloads", "kills", "database restarts", *ABRUPT_STOPS, "kills", "database restarts")):
            time.sleep(self._random.uniform(3, 7))
            self._request_run()
            time.sleep(self._random.uniform(3, 7))
            if time.monotonic() >= deadline:
                return
            job = "report" if fault in ABRUPT_STOPS else self._random.choice(("report", "orders"))
            busy_worker = self._wait_for_start(job)
            if fault == "reloads":
                server.send_signal(signal.SIGHUP)
            elif fault == "kills":
                with suppress(ProcessLookupError):  # the worker has just been recycled
                    os.kill(busy_worker, signal.SIGKILL)
            elif fault in ABRUPT_STOPS:
                (self._directory / sites.STOP_MARKER.format(busy_worker)).touch()
                with suppress(ProcessLookupError):
                    os.kill(busy_worker, ABRUPT_STOPS[fault])
            else:
                database.stop()
                time.sleep(self._random.uniform(0, 2))
                database.start()
            self.figures[fault] += 1

    def _request_run(self) -> None:
        with blocking.open(self._directory / "data", shared=True) as cc:
            self.figures["accepted requests for a run"] += cc.trigger_periodic("report")

    def _count_runs(self, finished_ms: set[int], period_seconds: int, ended_ms: int) -> None:
        period_ms = period_seconds * 1000
        first_ms = self._journal.read("start", "report")[0].key
        self.figures["scheduled runs"] = sum(each % period_ms == 0 for each in finished_ms)
        self.figures["extra runs"] = sum(each % period_ms > 0 for each in finished_ms - {first_ms})
        self.figures["runs skipped"] = count_skipped_runs(finished_ms, period_ms, first_ms, ended_ms)
        self.figures["overlaps"] = len(self._journal.read("overlap"))

    def _start(self, command: str, environment: dict[str, str]) -> subprocess.Popen[bytes]:
        path = os.pathsep.join(filter(None, (environment.get("PYTHONPATH"), str(ROOT))))
        with (self._directory / "log").open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", *command.split()],
                cwd=self._directory,
                env=environment | {"PYTHONPATH": path},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._cleanup.callback(_stop, process)
        return process

    def _wait_for_start(self, job: str) -> int:
        """Wait for the next execution of `job`, and return the id of its process."""
        seen = len(self._journal.read("start", job))
        self._wait_for(lambda: len(self._journal.read("start", job)) > seen, f"an execution of {job!r}")
        return self._journal.read("start", job)[-1].process_id

    def _wait_for_due_runs(self) -> int:
        """Wait until the periodic job has passed the present, and return that Unix time in milliseconds."""
        now = time.time()
        with blocking.open(self._directory / "data", shared=True) as cc:
            record: Any = cc.get("report/last-run", blocking.DistributedAtomicValue)
            self._wait_for(lambda: record.get()["next_run"].timestamp() > now, "the periodic job to catch up")
        return int(now * 1000)

    def _wait_for(self, condition: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + WAIT_SECONDS
        while not condition():
            if time.monotonic() > deadline:
                raise TimeoutError(f"timed out waiting for {what}: see {self._directory / 'log'}")
            time.sleep(0.1)


def _place_orders(port: int, accepted: set[int], stop: Event) -> None:
    for number in count():
        if stop.wait(ORDER_PAUSE_SECONDS):
            return
        with suppress(OSError, HTTPException), closing(HTTPConnection("127.0.0.1", port, WAIT_SECONDS)) as http:
            http.request("POST", f"/{number}")
            if http.getresponse().status == 200:
                accepted.add(number)


def _stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(WAIT_SECONDS)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        raise


def main() -> int:
    """Run one campaign, and print its figures. Keep the log and the data if it fails."""
    parser = ArgumentParser(prog="python -m tools.endurance.web_jobs", description=__doc__)
    parser.add_argument("campaign", choices=(*SERVER_COMMANDS, "releases"))
    parser.add_argument("--seconds", type=float, default=600, help="how long a site suffers faults (default: 600)")
    parser.add_argument("--stops", type=int, default=50, help="how many workers `releases` stops (default: 50)")
    parser.add_argument("--seed", type=int, default=0, help="chooses the pauses between faults (default: 0)")
    parser.add_argument("--keep", action="store_true", help="keep the log and the data, even if the campaign passes")
    arguments = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="copycat-web-jobs-"))
    with closing(Campaign(directory, Random(arguments.seed))) as campaign:
        if arguments.campaign == "releases":
            campaign.run_releases(arguments.stops)
        else:
            campaign.run_site(arguments.campaign, arguments.seconds)
    for name, value in campaign.figures.items():
        print(f"{name}: {value}")
    has_passed = all((value == 0) == (name in FAILURES) for name, value in campaign.figures.items())
    if has_passed and not arguments.keep:
        shutil.rmtree(directory, ignore_errors=True)
    else:
        print(f"the log and the data are in {directory}")
    print("passed" if has_passed else "failed")
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
