"""Tests that calls in a web request fail fast, as their framework specifies, while the cluster is down or full.

All of these calls use the same mechanism, `Location(patience=…)`.
"""

import asyncio
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from threading import Event
from time import monotonic
from typing import Any

import pytest

from copycat.blocking import DistributedMap
from copycat.errors import ConnectError, CopycatError
from copycat.plugins import TIMEOUT_SECONDS_MIN, Location
from copycat.testing.processes import free_ports
from tests.support.forked import Popen
from tests.support.waiting import block_until

pytest.importorskip("channels")
pytest.importorskip("celery")
pytest.importorskip("limits")
import limits
from celery import Celery
from celery.exceptions import TimeoutError
from channels.exceptions import ChannelFull
from django.conf import settings
from kombu.exceptions import OperationalError

import copycat.celery
import copycat.limits
from copycat.channels import Layer

if not settings.configured:
    settings.configure()

PATIENCE = 0.2
PATIENT = 10.0
"""Far more than a busy machine needs, and far less than the 30 s of `copycat.open`."""
TROUBLES = ["away from the start", "gone later", "no space"]


class Shop:
    """A web process, and the one server that it uses."""

    def __init__(self, directory: Path) -> None:
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.directory, self.server = directory, None
        url = f"copycat://{self.address}"
        from copycat.django import Cache  # which asks for the settings

        self.cache = Cache(url, {"OPTIONS": {"SOCKET_TIMEOUT": PATIENCE, "RAISE_ERRORS": False}})
        self.place = Location(url, setting="SHOP")
        self.layer = Layer(url, socket_timeout=PATIENCE)
        self.storage = limits.storage.storage_from_string(url, socket_timeout=PATIENCE)
        self.app = Celery("shop", broker=url, backend=url, set_as_current=False)
        self.app.conf.broker_transport_options = {"socket_timeout": PATIENCE}
        self.app.conf.result_backend_transport_options = {"socket_timeout": PATIENCE}

    server: "subprocess.Popen[Any] | None"

    def start(self, *options: str) -> None:
        command = [sys.executable, "-m", "copycat", "server", "--id", "a", "--members", f"a={self.address}"]
        quiet = subprocess.DEVNULL
        self.server = Popen([*command, "--data", str(self.directory), *options], stdout=quiet, stderr=quiet)

    def stop(self) -> None:
        if self.server is not None:
            self.server.kill()
            self.server.wait()

    def use(self) -> None:
        """Make what exists before the trouble begins."""
        block_until(lambda: self.cache.add("old", 1, None) or self.cache.get("old"))
        block_until(lambda: self.cache.set_many({"count": 5}, None) == [])
        for call, _, _ in CALLS.values():
            block_until(partial(self.succeeds, call))

    def succeeds(self, call: Callable[["Shop"], Any]) -> bool:
        """Make a call, which a busy machine may take for an outage."""
        found = outcome(self, call)
        return not isinstance(found, Exception) or isinstance(found, TimeoutError)  # there is no such result


def outcome(shop: Shop, call: Callable[[Shop], Any]) -> Any:
    """What a call returns or raises, which it does soon."""
    began = monotonic()
    try:
        found = call(shop)
    except Exception as error:
        found = error
    assert monotonic() - began < PATIENT
    return found


def matches(found: Any, expected: Any) -> bool:
    return isinstance(found, expected) if isinstance(expected, type | tuple) else bool(found == expected)


def _layer(name: str, *arguments: Any) -> Callable[[Shop], Any]:
    return lambda shop: asyncio.run(getattr(shop.layer, name)(*arguments))


def _hit(strategy: type) -> Callable[[Shop], Any]:
    return lambda shop: strategy(shop.storage).hit(limits.parse("1000/hour"), "ann")


def length(shop: Shop) -> int:
    with shop.app.connection_for_write() as connection:
        connection.ensure_connection(max_retries=1)
        found: int = connection.default_channel.queue_declare("celery", passive=True).message_count
    return min(found, 0)


LARGE = "x" * (1 << 20)
MESSAGE = {"type": "x"}
CALLS: dict[str, tuple[Callable[[Shop], Any], Any, Any]] = {
    # what it does, and what comes of it when the cluster is away, and when it has no room
    "get": (lambda shop: shop.cache.get("old"), None, 1),
    "aget": (lambda shop: asyncio.run(shop.cache.aget("old")), None, 1),
    "get_many": (lambda shop: shop.cache.get_many(["old"]), {}, {"old": 1}),
    "has_key": (lambda shop: shop.cache.has_key("old"), False, True),
    "set": (lambda shop: shop.cache.set("new", 1), None, None),
    "aset": (lambda shop: asyncio.run(shop.cache.aset("new", 1)), None, None),
    "set_many": (lambda shop: shop.cache.set_many({"new": 1}), ["new"], ["new"]),
    "touch": (lambda shop: shop.cache.touch("old", None), False, False),
    "incr": (lambda shop: shop.cache.incr("count"), ValueError, ValueError),
    "aincr": (lambda shop: asyncio.run(shop.cache.aincr("count")), ValueError, ValueError),
    "add, as a lock": (lambda shop: shop.cache.add("lock", 1, 0.001), False, False),
    "get_or_set": (lambda shop: shop.cache.get_or_set("dear", lambda: "made", 0.001), "made", "made"),
    "a large set": (lambda shop: shop.cache.set_many({"large": LARGE}), ["large"], ["large"]),
    "keys": (lambda shop: shop.cache.keys("ol?"), [], ["old"]),
    "ttl": (lambda shop: shop.cache.ttl("old"), 0, None),
    "delete_pattern": (lambda shop: shop.cache.delete_pattern("none*"), CopycatError, 0),
    "lock": (lambda shop: shop.cache.lock("report", timeout=0.001).acquire(), CopycatError, CopycatError),
    "fixed": (_hit(limits.strategies.FixedWindowRateLimiter), CopycatError, CopycatError),
    "moving": (_hit(limits.strategies.MovingWindowRateLimiter), CopycatError, CopycatError),
    "sliding": (_hit(limits.strategies.SlidingWindowCounterRateLimiter), CopycatError, CopycatError),
    "check": (lambda shop: shop.storage.check(), False, True),
    "send": (_layer("send", "thumbnails", MESSAGE), CopycatError, ChannelFull),
    "group_send": (_layer("group_send", "board", MESSAGE), CopycatError, ChannelFull),
    "group_add": (_layer("group_add", "board", "thumbnails"), CopycatError, CopycatError),
    "delay": (lambda shop: bool(shop.app.send_task("charge")), OperationalError, OperationalError),
    "a large delay": (lambda shop: bool(shop.app.send_task("charge", [LARGE])), OperationalError, OperationalError),
    "length": (lambda shop: length(shop), (CopycatError, OperationalError), 0),
    "ping": (lambda shop: shop.app.control.ping(timeout=0.01), (CopycatError, OperationalError), CopycatError),
    "result": (lambda shop: shop.app.AsyncResult("1").get(timeout=0.1), TimeoutError, TimeoutError),
    "state": (lambda shop: shop.app.AsyncResult("1").state, CopycatError, "PENDING"),
}


@pytest.fixture(scope="module", params=TROUBLES)
def shop(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    directory = tmp_path_factory.mktemp("server")
    shop = Shop(directory / "a")
    try:
        if request.param != TROUBLES[0]:
            shop.start()
            shop.use()
            shop.stop()
        if request.param == "no space":
            more_than_there_is = min(1 << 20, int(shutil.disk_usage(directory).free / 2**20 * 1.4))
            shop.start("--free-space-min", str(more_than_there_is))
            block_until(lambda: shop.cache.get("old"))
        yield shop
        shop.stop()
        shop.start()  # all is well at once
        block_until(lambda: shop.cache.add("back", 1) or shop.cache.get("back"))
        block_until(lambda: shop.cache.keys("back"))  # removes stale entries, or a thread would keep trying
        for name in ("delay", "lock"):
            block_until(partial(shop.succeeds, CALLS[name][0]))
        shop.place.copycat.close()
    finally:
        shop.stop()


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
def test_web_request_calls_fail_fast_when_cluster_is_down_or_full(shop: Shop, name: str) -> None:
    call, away, full = CALLS[name]
    expected = away if shop.server is None or shop.server.poll() is not None else full

    found, began = outcome(shop, call), monotonic()
    while not matches(found, expected) and matches(found, away) and monotonic() - began < PATIENT:
        found = outcome(shop, call)  # a busy machine looks like a cluster that is away

    assert matches(found, expected), found


@pytest.mark.long
def test_threads_do_not_queue_behind_slow_open_attempt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """While the first attempt blocks, all threads get a cache miss, and another location can be opened."""
    shop, may_open, tries = Shop(tmp_path / "a"), Event(), []

    def open_slowly(target: str, **options: Any) -> Any:
        if target.startswith("copycat://"):
            tries.append(target)
            may_open.wait()
            raise ConnectError("no server")
        return copycat.open(target, **options)

    monkeypatch.setattr("copycat.plugins.open_copycat", open_slowly)
    try:
        with ThreadPoolExecutor(5) as threads:
            assert list(threads.map(shop.cache.get, "abcde")) == [None] * 5
        Location(tmp_path / "data", setting="DATA").copycat.close()
    finally:
        may_open.set()

    assert len(tries) == 1
    assert sum("the cache is unavailable" in each for each in caplog.messages) == 1


@pytest.mark.long
@pytest.mark.posix
def test_calls_fail_fast_once_stalled_server_is_detected(tmp_path: Path) -> None:
    """The client detects the stall after one second of silence, and that second counts towards the timeout."""
    shop = Shop(tmp_path / "a")
    shop.start()
    try:
        place = Location(f"copycat://{shop.address}", setting="SHOP", patience=0.9)
        pages, changed = shop.place.handle("pages", DistributedMap), Event()
        shop.place.copycat.on_state_change(lambda _: changed.set())
        assert shop.server is not None
        shop.server.send_signal(signal.SIGSTOP)
        asked = pages.start.get("menu")
        changed.wait()

        assert place.seconds == TIMEOUT_SECONDS_MIN
        shop.server.send_signal(signal.SIGCONT)
        assert asked.get() is None
        shop.place.copycat.close()
    finally:
        shop.stop()
