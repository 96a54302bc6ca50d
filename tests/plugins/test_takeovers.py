"""Tests of which calls of the plug-ins wait while a new process loads a shared directory.

tests/raft/client/test_outage.py checks the timing in virtual time.
"""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial

import pytest

from copycat import blocking
from copycat.errors import CopycatError
from copycat.plugins import Location
from copycat.raft.server.server import RaftServer
from tests.support.forked import Popen

pytest.importorskip("celery")
pytest.importorskip("channels")
pytest.importorskip("django")
pytest.importorskip("limits")
from celery import Celery
from celery.exceptions import TimeoutError as ResultTimeoutError
from django.test import override_settings
from kombu import Connection, Exchange, Queue
from kombu.exceptions import OperationalError

import copycat.celery  # noqa: F401  # registers the transport
from copycat.channels import Layer
from copycat.django import Cache, SessionStore
from copycat.limits import CopycatStorage
from tests.django.support import configure_django

configure_django()
pytestmark = [pytest.mark.posix, pytest.mark.process, pytest.mark.long]

SERVE = "import sys, copycat.blocking as b; cc = b.open(sys.argv[1], shared=True); print(flush=True); input()"
OUTAGE_ERRORS = (CopycatError, OperationalError, ResultTimeoutError)
WAIT_SECONDS = 30


@pytest.fixture(scope="module")
def generous_patience():
    """Keep the default timeout, which the other tests of this folder replace."""


@pytest.fixture
def server(tmp_path, monkeypatch):
    """A process that serves `tmp_path`. A call that waits for its successor outlasts the test's own wait."""
    monkeypatch.setenv("COPYCAT_KEEPER", "0")
    for name in ("plugins.TIMEOUT_SECONDS", "plugins.TAKEOVER_SECONDS_MAX", "raft.client.outage.TAKEOVER_SECONDS_MAX"):
        monkeypatch.setattr(f"copycat.{name}", 2 * WAIT_SECONDS)
    with Popen([sys.executable, "-c", SERVE, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        with Location(tmp_path, setting="DATA").copycat:
            yield process
            process.kill()


def make_calls(directory, **timeout):
    """Return a call of each plug-in by name. `timeout` is empty, or has a `socket_timeout`."""
    options = {name.upper(): seconds for name, seconds in timeout.items()}
    cache = Cache(directory, {"OPTIONS": options})
    plain_cache = Cache(directory, {"OPTIONS": {"RAISE_ERRORS": False, **options}})
    caches = {"default": {"BACKEND": "copycat.django.Cache", "LOCATION": directory}}
    with override_settings(CACHES=caches, **{f"COPYCAT_{name}": seconds for name, seconds in options.items()}):
        session = SessionStore()
    limits = CopycatStorage(f"copycat://{directory}", **timeout)
    layer = Layer(directory, **timeout)
    app = Celery(broker=f"copycat://{directory}", broker_transport_options=timeout, set_as_current=False)
    news = Queue("news", Exchange("news", "topic"), "news")
    return {
        "session": session.create,
        "add": partial(cache.add, "event", 1),
        "lock": partial(plain_cache.lock("invoices").acquire, blocking=False),
        "limit": partial(limits.incr, "ann", 60),
        "moving window": partial(limits.acquire_entry, f"ann {timeout}", 10, 60),
        "group_send": lambda: asyncio.run(layer.group_send("room", {"type": "hello"})),
        "task": partial(app.send_task, "mail", retry=False),
        "routed task": partial(app.send_task, "mail", retry=False, queue=news),
    }


def find_outcomes(futures):
    """Wait for the calls, and return "done", "outage", "waits" or an unexpected error for each name."""

    def describe(error):
        return "outage" if isinstance(error, OUTAGE_ERRORS) else error or "done"

    wait(futures.values(), WAIT_SECONDS)
    return {name: describe(each.exception()) if each.done() else "waits" for name, each in futures.items()}


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("is_first_use", [False, True])
def test_only_calls_without_a_timeout_of_the_user_wait_for_a_takeover(server, tmp_path, monkeypatch, is_first_use):
    patient = make_calls(tmp_path)
    hasty = make_calls(tmp_path, socket_timeout=1.5)
    cache = Cache(tmp_path, {"OPTIONS": {"RAISE_ERRORS": False}})
    location = Location(tmp_path, setting="OWN", patience=1.5)
    hasty["cache that ignores errors"] = partial(cache.delete_many, ["page"])
    hasty["Location"] = lambda: location.handle("hits", blocking.DistributedCounter).add()
    caches = {"default": {"BACKEND": "copycat.django.Cache", "LOCATION": tmp_path, "OPTIONS": {"SOCKET_TIMEOUT": 1.5}}}
    with override_settings(CACHES=caches, COPYCAT_SOCKET_TIMEOUT=None):
        hasty["session with the cache's timeout"] = SessionStore().create
    if is_first_use:
        del hasty["task"], hasty["routed task"]  # two Celery applications would share one attempt to load the routes
    else:
        connection = Connection(f"copycat://{tmp_path}")  # kombu passes no timeout to a new connection's declarations
        hasty["timeout of a task"] = partial(patient["task"], timeout=2, connection=connection)
        events = Connection(f"copycat://{tmp_path}")
        monitor = Celery(set_as_current=False).events
        monitor.Receiver(events).queue(events.default_channel).declare()
        heartbeats = monitor.Dispatcher(Connection(f"copycat://{tmp_path}"), buffer_while_offline=False)
        hasty["heartbeat"] = partial(heartbeats.send, "worker-heartbeat")
        for call in [*patient.values(), *hasty.values()]:
            call()
    app = Celery(backend=f"copycat://{tmp_path}", set_as_current=False)
    hasty["result"] = partial(app.AsyncResult("missing").get, timeout=0.1)
    strict_cache = Cache(tmp_path, {"OPTIONS": {"PATH": "unused"}})
    is_loop_free = threading.Event()

    async def read_beside_other_work():
        asyncio.get_running_loop().call_soon(is_loop_free.set)
        await strict_cache.aget("page")

    patient["first asynchronous call"] = lambda: asyncio.run(read_beside_other_work())
    hasty["blocking_timeout"] = cache.lock("other", blocking_timeout=2.5).acquire
    patient["long blocking_timeout"] = cache.lock("third", blocking_timeout=50).acquire
    is_loading = threading.Event()
    may_load = threading.Event()
    load = RaftServer._load_state

    def load_when_allowed(*arguments):
        is_loading.set()
        may_load.wait()
        return load(*arguments)

    monkeypatch.setattr(RaftServer, "_load_state", load_when_allowed)
    server.kill()
    with ThreadPoolExecutor(len(patient) + len(hasty)) as pool:
        try:
            assert is_loading.wait(WAIT_SECONDS)
            waiting = {name: pool.submit(call) for name, call in patient.items()}
            failing = {name: pool.submit(call) for name, call in hasty.items()}
            assert find_outcomes(failing) == dict.fromkeys(hasty, "outage")
            assert is_loop_free.wait(WAIT_SECONDS)
        finally:
            may_load.set()
        assert find_outcomes(waiting) == dict.fromkeys(patient, "done")


def test_calls_do_not_wait_for_a_paused_server(server, tmp_path):
    calls = make_calls(tmp_path)
    for call in calls.values():
        call()
    os.kill(server.pid, signal.SIGSTOP)
    with ThreadPoolExecutor(len(calls)) as pool:
        failing = {name: pool.submit(call) for name, call in calls.items()}
        assert find_outcomes(failing) == dict.fromkeys(calls, "outage")
