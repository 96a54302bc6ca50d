"""Measure how long a web process's calls block when its Copycat or Redis server is killed, paused or out of disk.

    python -m benchmarks.outages DIRECTORY

This program fills the file system of DIRECTORY, so use a small dedicated one: `mount -t tmpfs -o size=400m tmpfs
DIRECTORY`. It needs `redis-server` and `pip install redis hiredis`. The frameworks use their default settings, and
Redis writes an append-only file.
"""

import logging
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event
from typing import Any, NamedTuple

from benchmarks.harness.peer_servers import can_measure_redis
from copycat.testing.processes import free_ports

COPYCAT = "Copycat"
REDIS = "Redis"
FAULT_SECONDS = 5.0
FAULT_FREE_SECONDS = 3.0
POLL_INTERVAL_SECONDS = 0.02
FILE_SYSTEM_BYTES_MAX = 2 << 30
"""The size of the largest file system that this program will fill. A larger one may be in use by other programs."""


class CallRecord(NamedTuple):
    """The start time and end time of a call, and whether the call succeeded."""

    began: float
    ended: float
    succeeded: bool


class Server:
    """A Copycat or Redis server on loopback, with context managers that each inject a fault for their duration."""

    def __init__(self, system: str, directory: Path) -> None:
        (self._port,) = free_ports(1)
        self._directory, address = directory, f"127.0.0.1:{self._port}"
        self.url = f"{system.lower()}://{address}"
        self._command = [sys.executable, "-m", "copycat", "server", "--id", "a", "--members", f"a={address}"]
        self._command += ["--data", str(directory / "data")]
        if system == REDIS:
            self._command = ["redis-server", "--bind", "127.0.0.1", "--port", str(self._port), "--appendonly", "yes"]
        self._start()

    def _start(self) -> None:
        """Start the server process, and wait until it accepts connections."""
        quiet = subprocess.DEVNULL
        self._process = subprocess.Popen(self._command, cwd=self._directory, stdout=quiet, stderr=quiet)
        while self._process.poll() is None:
            with suppress(OSError), socket.create_connection(("127.0.0.1", self._port)):
                return
            time.sleep(POLL_INTERVAL_SECONDS)
        raise SystemExit(f"{self._command} exited during startup")

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    @contextmanager
    def killed(self) -> Iterator[None]:
        self.kill()
        yield
        self._start()

    @contextmanager
    def paused(self) -> Iterator[None]:
        self._process.send_signal(signal.SIGSTOP)
        yield
        self._process.send_signal(signal.SIGCONT)

    @contextmanager
    def disk_full(self) -> Iterator[None]:
        filler = self._directory / "filler"
        with filler.open("wb", buffering=0) as file, suppress(OSError):
            while True:
                file.write(bytes(1 << 20))
        yield
        filler.unlink()


def shop_calls(system: str, url: str) -> dict[str, Callable[[], object]]:
    """Return the calls that a typical web shop makes, by name. Each call returns a true value on success."""
    import limits
    from celery import Celery

    import copycat.celery
    import copycat.limits  # noqa: F401  # it registers the scheme

    if system == COPYCAT:
        from copycat.django import Cache
    else:
        # Only one of the two imports runs.
        from django.core.cache.backends.redis import RedisCache as Cache  # type: ignore[no-redef]

    cache, app = Cache(url, {}), Celery("shop", broker=url)
    limiter = limits.strategies.FixedWindowRateLimiter(limits.storage.storage_from_string(url))
    send, hit = partial(app.send_task, "charge"), partial(limiter.hit, limits.parse("1000000/hour"), "ann")
    cache.set("menu", "x" * 200, None)

    def render_page() -> bool:
        """Make all four calls even if some fail, like a page that treats each of them as optional."""
        steps: list[Any] = [hit, partial(cache.get, "menu"), lambda: cache.set_many({"seen": 1}) == [], send]
        return all([succeeds(step) for step in steps])  # noqa: C419  # a list, so that all() does not short-circuit

    return {
        "sending": send,
        "cache.get": partial(cache.get, "menu"),
        "a rate limit": hit,
        "a page with all": render_page,
    }


def succeeds(call: Callable[[], object]) -> bool:
    try:
        return bool(call())
    except Exception:
        return False


def repeat_until_stopped(call: Callable[[], object], stop: Event) -> list[CallRecord]:
    made = []
    while not stop.wait(POLL_INTERVAL_SECONDS):
        began = time.monotonic()
        succeeded = succeeds(call)
        made.append(CallRecord(began, time.monotonic(), succeeded))
    return made


def measure(system: str, directory: Path) -> Iterator[tuple[str, str, str]]:
    """Inject each fault, and yield the fault's name, a call's name and two Markdown table cells.

    The cells are the call's longest duration, and the time from the end of the fault until the call worked again.
    """
    server = Server(system, directory)
    try:
        named = shop_calls(system, server.url)
        for name, outage in (("killed", server.killed), ("stopped", server.paused), ("disk full", server.disk_full)):
            is_over = Event()
            with ThreadPoolExecutor(len(named)) as threads:
                running = [threads.submit(repeat_until_stopped, call, is_over) for call in named.values()]
                try:
                    time.sleep(FAULT_FREE_SECONDS)
                    with outage():
                        time.sleep(FAULT_SECONDS)
                    back = time.monotonic()
                    time.sleep(FAULT_FREE_SECONDS)
                finally:
                    is_over.set()
            for what, each in zip(named, running, strict=True):
                made = each.result()
                failed = max((call.began for call in made if not call.succeeded), default=0.0)
                well = next((call.ended for call in made if call.began > failed and call.ended > back), None)
                longest = max(call.ended - call.began for call in made)
                yield name, what, f"{longest:.2f} | " + ("never" if well is None else f"{well - back:.2f}")
    finally:
        server.kill()


def main(mount_point: Path) -> None:
    from django.conf import settings

    if shutil.disk_usage(mount_point).total > FILE_SYSTEM_BYTES_MAX:
        raise SystemExit(f"{mount_point} is not on a small file system of its own, and would be filled")
    notes: list[str] = []
    if not can_measure_redis(notes):
        raise SystemExit(*notes)
    print(*notes)
    settings.configure()
    logging.disable()
    rows: dict[tuple[str, str], list[str]] = {}
    for system in (COPYCAT, REDIS):
        with TemporaryDirectory(dir=mount_point) as directory:
            for outage, call, figures in measure(system, Path(directory)):
                rows.setdefault((outage, call), []).append(figures)
    print(f"| The server | Call | {COPYCAT}: longest wait, s | well after, s | {REDIS}: longest wait | well after |")
    print("|---|---|---|---|---|---|")
    for names, both in rows.items():
        print("|", " | ".join([*names, *both]), "|")


if __name__ == "__main__":
    if len(sys.argv) != 2 or not Path(sys.argv[1]).is_dir():
        raise SystemExit(__doc__)
    main(Path(sys.argv[1]))
