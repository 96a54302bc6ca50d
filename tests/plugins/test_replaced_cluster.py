"""Plug-ins switch to a server that comes back empty, as they do with Redis. The library's own clients do not."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from subprocess import PIPE
from threading import Event
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery import Celery
from kombu import Connection

import copycat.celery  # noqa: F401  # registers the transport
from copycat import blocking
from copycat.channels import Layer
from copycat.django import Cache
from copycat.django.sessions import SessionStore
from copycat.errors import ClosedError, CopycatError, LockLostError
from copycat.limits import CopycatStorage
from copycat.plugins import Location, get_generation
from copycat.testing.processes import free_ports
from tests.support.forked import Popen
from tests.support.waiting import block_until

pytestmark = pytest.mark.long

OPEN = {"session_timeout": 2}


class Server:
    """One server at a fixed address, which starts with a new directory each time."""

    def __init__(self, folder):
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.url = f"copycat://{self.address}"
        self.location = Location(self.url, OPEN, setting="test")
        self._directories = (folder / str(number) for number in count())
        self.start()

    def start(self):
        flags = ["--id", "a", "--members", f"a={self.address}", "--data", str(next(self._directories))]
        self._process = Popen([sys.executable, "-m", "copycat", "server", *flags], stdout=PIPE)
        assert self._process.stdout.readline()

    def kill(self):
        self._process.kill()
        self._process.communicate()

    def replace(self):
        generation = get_generation(self.location)
        self.kill()
        self.start()
        block_until(lambda: get_generation(self.location) > generation)


@pytest.fixture
def server(tmp_path):
    server = Server(tmp_path)
    yield server
    if server.location.is_open:
        server.location.copycat.close()
    server.kill()


@pytest.mark.parametrize("live_copy", [False, True])
@pytest.mark.nightly
def test_cache_fills_again_and_carries_nothing_over(server, caplog, live_copy):
    cache = Cache(server.url, {"OPTIONS": {"OPEN": OPEN, "LIVE_COPY": live_copy, "RAISE_ERRORS": False}})
    block_until(lambda: cache.set("old", 1) or cache.get("old") == 1)
    done = Event()

    def keep_calling():
        while not done.wait(0.01):
            cache.set("busy", cache.get("old"))

    with ThreadPoolExecutor() as pool:
        calls = pool.submit(keep_calling)
        try:
            server.kill()
            cache.set("unanswered", 1)
            with pytest.raises(CopycatError):
                cache.delete("lock")
            server.start()
            other = Cache(server.url, {"OPTIONS": {"OPEN": {"name": "another process"}, "RAISE_ERRORS": False}})
            block_until(lambda: other.add("lock", "theirs") or other.get("lock"))
            block_until(lambda: cache.set("new", 2) or other.get("new") == 2)
            block_until(lambda: not cache._stale_keys.snapshot())
        finally:
            done.set()
        calls.result()
    assert cache.get_many(["old", "unanswered", "lock", "new"]) == {"lock": "theirs", "new": 2}
    assert caplog.text.count("switching to the new cluster") == 1
    other._location.copycat.close()


def test_lock_is_lost_before_the_switch_and_a_plain_client_stays(server):
    with blocking.open(server.url, **OPEN) as plain:
        with suppress(LockLostError), server.location.handle("lock", blocking.DistributedLock).hold() as held:
            server.replace()
            assert held.lost
        with server.location.handle("lock", blocking.DistributedLock).hold(timeout=10) as held:
            assert not held.lost
        with pytest.raises(CopycatError, match="belongs to another cluster"):
            plain.exists("lock", timeout=0.5)


async def test_waiting_sockets_and_workers_of_channels_continue(server):
    layer = Layer(server.url, open=OPEN, socket_timeout=20)
    channel = await layer.new_channel()
    await layer.group_add("room", channel)
    from_group, from_queue = (asyncio.create_task(layer.receive(name)) for name in (channel, "jobs"))
    await asyncio.to_thread(server.replace)
    sender = Layer(server.url, open=OPEN, socket_timeout=20)
    async with asyncio.timeout(60):
        await sender.send("jobs", {"type": "job"})
        assert await from_queue == {"type": "job"}
        while not from_group.done():
            await sender.group_send("room", {"type": "hello"})
            await asyncio.sleep(0.05)
    assert await from_group == {"type": "hello"}


def test_kombu_producer_continues_without_retries(server):
    with Connection(server.url, transport_options={"open": OPEN, "socket_timeout": 20}) as connection:
        queue = connection.SimpleQueue("jobs")
        queue.put("old")
        server.replace()
        queue.put("new", declare=[queue.queue])  # as Celery does; Redis loses the binding, too
        assert queue.get(timeout=20).payload == "new"
        queue.close()


def test_new_process_can_purge_a_queue_at_a_full_quota(server):
    with Connection(server.url, transport_options={"open": OPEN, "socket_timeout": 20}) as connection:
        connection.SimpleQueue("jobs").put("x" * 5000)
    server.location.copycat.access.set_quota(path="celery", size_bytes=1000)
    server.location.copycat.close()
    with Connection(server.url, transport_options={"open": OPEN, "socket_timeout": 20}) as connection:
        assert connection.default_channel.queue_purge("jobs") == 1


def test_cache_with_a_new_limit_can_be_emptied_at_a_full_quota(server):
    options = {"OPEN": OPEN, "SOCKET_TIMEOUT": 20}
    Cache(server.url, {"OPTIONS": options}).set("page", "text")
    server.location.copycat.access.set_quota(path="django", size_bytes=1)
    cache = Cache(server.url, {"OPTIONS": {**options, "LIMIT": 10_000}})
    assert cache.get("page") == "text"
    cache.clear()
    assert cache.get("page") is None


@pytest.mark.parametrize("hit", [lambda to, key: to.incr(key, 600), lambda to, key: to.acquire_entry(key, 5, 600)])
def test_rate_limits_can_be_emptied_at_a_full_quota(server, hit):
    storage = CopycatStorage(server.url, open=OPEN, socket_timeout=20)
    assert all(hit(storage, key) for key in "abc")
    server.location.copycat.access.set_quota(path="limits", size_bytes=1)
    storage.clear("a")
    assert [storage.reset(), storage.reset()] == [2, 0]


def test_request_during_the_switch_keeps_its_session_key():
    store = SessionStore.__new__(SessionStore)  # without Django's settings
    store._session_key = "restored-session"
    store._cache = Mock(get=Mock(side_effect=ClosedError("the client is closed")))
    with pytest.raises(ClosedError):
        store.load()
    assert store.session_key == "restored-session"


@pytest.mark.nightly
def test_celery_worker_runs_the_tasks_of_the_new_cluster(server, tmp_path):
    options = {"open": OPEN, "socket_timeout": 20}
    settings = {
        "broker_url": server.url,
        "result_backend": server.url,
        "broker_transport_options": options,
        "result_backend_transport_options": options,
    }
    (tmp_path / "tasks.py").write_text(
        f"import celery, copycat.celery\napp = celery.Celery(config_source={settings!r})\n"
        "@app.task\ndef double(number): return 2 * number\n"
    )
    command = [sys.executable, "-m", "celery", "-A", "tasks", "worker", "--pool", "solo", "--without-mingle"]
    with Popen(command, cwd=tmp_path) as worker, Celery(config_source=settings, set_as_current=False) as app:
        try:
            assert app.send_task("tasks.double", [1]).get(60) == 2
            server.replace()
            assert app.send_task("tasks.double", [2]).get(60) == 4
            block_until(app.control.ping)
        finally:
            worker.kill()


def test_messages_name_the_alias_of_a_cache():
    entry = {"BACKEND": "copycat.django.Cache", "LOCATION": "relative"}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("copycat.django.apps.settings", SimpleNamespace(configured=True, CACHES={"pages": entry}))
        with pytest.raises(CopycatError, match=r'^CACHES\["pages"\]\["LOCATION"\] is'):
            Cache("relative", {})
