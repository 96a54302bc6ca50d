"""Restart gunicorn and a Celery worker that share a directory: `python -m tools.endurance.restarts`.

The services are stopped in turn as systemd stops them: every process gets SIGTERM, including a keeper that the service
has started. Meanwhile, requests write sessions and send tasks, and the worker's tasks do the same. The exit status is 1
if a call fails in the service that keeps running. This needs Linux.
"""

import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from argparse import ArgumentParser
from collections.abc import Callable
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Final

from copycat.testing.processes import free_ports

WAIT_SECONDS: Final = 180.0  # the next keeper starts a minute after a SIGTERM
PAUSE_SECONDS: Final = 0.2
BROWSERS: Final = 2
CALLS_MIN: Final = 10

SHOP: Final = """
import os, time
from celery import Celery, signals
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
import copycat.celery

DATA = os.path.abspath("data")
settings.configure(
    SECRET_KEY="test",
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    CACHES={"default": {"BACKEND": "copycat.django.Cache", "LOCATION": DATA}},
    SESSION_ENGINE="copycat.django",
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
)
application = get_wsgi_application()
app = Celery("shop", broker=f"copycat://{DATA}", backend=f"copycat://{DATA}")

@app.task
def mail():
    pass

@app.task
def tick(worker):
    from copycat.django import SessionStore
    began = time.monotonic()
    outcome = "ok"
    try:
        SessionStore().create()
        mail.delay()
    except Exception as error:
        outcome = repr(error)
    with open("worker.calls", "a") as calls:
        print(time.monotonic() - began, outcome, file=calls)
    time.sleep(0.2)
    if worker == os.getppid():
        tick.delay(worker)

@signals.worker_ready.connect
def start_ticks(**_):
    tick.delay(os.getpid())

def home(request):
    request.session["visits"] = request.session.get("visits", 0) + 1
    mail.delay()
    return HttpResponse()

urlpatterns = [path("", home)]

def fill(count):
    from django.core.cache import cache
    for first in range(0, count, 1000):
        cache.set_many({f"page/{number}": "x" * 200 for number in range(first, first + 1000)}, None)
"""


class Service:
    """A program and its descendants, which an environment variable identifies in place of a control group."""

    process: "subprocess.Popen[bytes]"

    def __init__(self, folder: Path, name: str, command: str) -> None:
        self.name = name
        self._path = folder / name
        self._command = [sys.executable, "-m", *command.split()]
        self.calls_path = self._path.with_suffix(".calls")
        self.calls_path.touch()

    def start(self) -> None:
        """Start the service, and wait until it works."""
        environment = {**os.environ, "SHOP_SERVICE": str(self._path)}
        with self._path.with_suffix(".log").open("ab") as log:
            self.process = subprocess.Popen(
                self._command, cwd=self._path.parent, env=environment, stdout=log, stderr=log
            )
        self.wait_for_calls()

    def stop(self, number: signal.Signals) -> None:
        """Signal all processes, and kill those that outlast the main process."""
        while process_ids := self.process_ids():
            for each in process_ids:
                with suppress(ProcessLookupError):
                    os.kill(each, number)
            self.process.wait(WAIT_SECONDS)
            number = signal.SIGKILL

    def process_ids(self) -> list[int]:
        """Return the ids of the service's live processes."""
        found = []
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if f"SHOP_SERVICE={self._path}\0".encode() in (path / "environ").read_bytes():
                    found.append(int(path.name))
        return found

    def calls(self) -> list[list[str]]:
        """Return the seconds and the outcome of each call so far."""
        return [line.split(" ", 1) for line in self.calls_path.read_text(encoding="utf-8").splitlines()]

    def wait_for_calls(self) -> None:
        """Wait until several more calls have succeeded."""
        first = len(self.calls())
        wait_until(lambda: sum(outcome == "ok" for _, outcome in self.calls()[first:]) >= CALLS_MIN)


def wait_until(condition: Callable[[], bool]) -> None:
    """Poll `condition`, and raise TimeoutError after `WAIT_SECONDS`."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("the services make no progress")
        time.sleep(PAUSE_SECONDS)


def browse(port: int, calls_path: Path, is_over: threading.Event) -> None:
    """Request the page with one session, and record each outcome."""
    cookie = ""
    while not is_over.wait(PAUSE_SECONDS):
        began = time.monotonic()
        try:
            with closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_SECONDS)) as connection:
                connection.request("GET", "/", headers={"Cookie": cookie})
                response = connection.getresponse()
                cookie = response.getheader("Set-Cookie", cookie).partition(";")[0]
                outcome = response.reason.lower()
        except (OSError, HTTPException) as error:
            outcome = repr(error)
        with calls_path.open("a", encoding="utf-8") as calls:
            print(time.monotonic() - began, outcome, file=calls)


def restart(stopped: Service, running: Service, lock_file: Path, *, waits_for_keeper: bool) -> int:
    """Restart one service, print a report, and return the number of failed calls in the other service."""

    def has_keeper() -> bool:
        return "keeper of release" in lock_file.read_text(encoding="utf-8")

    first = len(running.calls())
    if waits_for_keeper:
        wait_until(has_keeper)
        running.wait_for_calls()
    is_serving = int(lock_file.read_text(encoding="utf-8").split()[1]) in stopped.process_ids()
    role = ("its keeper" if has_keeper() else "its serving worker") if is_serving else "no serving process"
    stopped.stop(signal.SIGTERM)
    stopped.start()
    running.wait_for_calls()
    calls = running.calls()[first:]
    failures = [outcome for _, outcome in calls if outcome != "ok"]
    slowest = max(float(seconds) for seconds, _ in calls)
    report = f"{len(failures)} of {len(calls)} calls of {running.name} failed; the slowest took {slowest:.1f} s"
    print(f"{stopped.name} with {role}: {report}", *failures[:1], flush=True)
    return len(failures)


def main() -> int:
    """Run the restarts, and return the exit status."""
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--restarts", type=int, default=10, help="of each service")
    parser.add_argument("--quick", action="store_true", help="do not wait a minute for each new keeper")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "shop.py").write_text(SHOP, encoding="utf-8")
        subprocess.run([sys.executable, "-c", f"import shop; shop.fill({options.keys})"], cwd=folder, check=True)
        (port,) = free_ports(1)
        web = Service(folder, "web", f"gunicorn --workers 2 --bind 127.0.0.1:{port} shop:application")
        worker = Service(folder, "worker", "celery --app shop worker --concurrency 2")
        is_over = threading.Event()
        browsers = [threading.Thread(target=browse, args=(port, web.calls_path, is_over)) for _ in range(BROWSERS)]
        for browser in browsers:
            browser.start()
        try:
            web.start()
            worker.start()
            failures = sum(
                restart(stopped, running, folder / "data" / "lock", waits_for_keeper=not options.quick)
                for stopped, running in [(web, worker), (worker, web)] * options.restarts
            )
        finally:
            is_over.set()
            web.stop(signal.SIGKILL)
            worker.stop(signal.SIGKILL)
            for browser in browsers:
                browser.join()
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
