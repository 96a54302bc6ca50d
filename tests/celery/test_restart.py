"""Celery's broker across a server restart, and its commands with real workers, compared with Redis."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from copycat.errors import CopycatError
from copycat.plugins import Location
from copycat.raft.client.options import TIMEOUT_SECONDS
from copycat.testing.processes import clean_environment, free_ports
from tests.celery.broker_calls import SOON, Messaging, command, compare, outcome
from tests.support.forked import Popen
from tests.support.redis_server import RedisServer
from tests.support.waiting import block_until

celery = pytest.importorskip("celery")
kombu = pytest.importorskip("kombu")
pytest.importorskip("redis")


pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(300)]

OUTAGE_SECONDS = float(os.environ.get("CELERY_OUTAGE_SECONDS", "2"))
SOCKET_TIMEOUT = 0.1
"""With Celery's retries, a call that fails fast has failed long before the outage ends."""

APPLICATION = """
import os, time
from pathlib import Path
from celery import Celery

app = Celery("shop")
app.conf.update({settings!r})

def wait_for_outage(name):
    Path(name + " began").touch()
    while not Path("outage").exists():
        time.sleep(0.02)

@app.task(name="mark")
def mark(*results, name):
    Path(name + " done").touch()

@app.task(name="wait", bind=True, acks_late=True)
def wait(self, name, queue):
    if self.request.retries:
        return mark(name=name)
    wait_for_outage(name)
    if name.endswith("retry"):
        raise self.retry(countdown=0)
    if name.endswith("delay"):
        mark.apply_async(kwargs=dict(name=name), queue=queue)
    if name.endswith("event"):
        self.send_event("task-progress")
        mark(name=name)

@app.task(name="add")
def add(one, other):
    return one + other
"""


class Server:
    """One Copycat server on a free port."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        (self.port,) = free_ports(1)
        self.url = f"copycat://127.0.0.1:{self.port}"

    def start(self) -> None:
        arguments = ["server", "--id", "a", "--members", f"a=127.0.0.1:{self.port}", "--data", str(self.directory)]
        self.process = Popen([sys.executable, "-m", "copycat", *arguments], stdout=subprocess.DEVNULL)
        block_until(self._listens)

    def _listens(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    server = Server(tmp_path / "server")
    server.start()
    try:
        copycat = Location(server.url, setting="SERVER").copycat
        yield server
        kombu.pools.reset()
        copycat.close()
    finally:
        server.stop()


@contextmanager
def running_worker(folder: Path, settings: dict[str, Any], name: str, *arguments: str) -> Iterator[None]:
    """Run a worker of an application that does not import `copycat.celery`."""
    folder.mkdir(exist_ok=True)
    (folder / f"shop_{name}.py").write_text(APPLICATION.format(settings=settings), encoding="utf-8")
    start = [sys.executable, "-m", "celery", "--app", f"shop_{name}", "worker", "--hostname", f"{name}@shop"]
    with (folder / f"{name}.log").open("w", encoding="utf-8") as log:
        worker = subprocess.Popen(
            [*start, "--without-mingle", "--without-gossip", *arguments],
            cwd=folder,
            env=clean_environment(),
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        yield
    finally:
        os.killpg(worker.pid, signal.SIGKILL)
        worker.wait()


def application(settings: dict[str, Any]) -> Any:
    app = celery.Celery("shop", set_as_current=False)
    app.conf.update(settings)
    return app


@pytest.mark.nightly
def test_calls_outside_worker_fail_during_server_restart_and_work_afterwards(
    server: Server, redis_server: RedisServer
) -> None:
    scenarios = [Messaging(redis_server.url(), 1), Messaging(server.url, 1)]
    for scenario in scenarios:
        for _ in range(20):
            scenario.do_bind()
            scenario.do_publish()
    connections = [kombu.Connection(redis_server.url()), kombu.Connection(server.url)]
    connections[1].transport_options["socket_timeout"] = 1.0

    def errors(connection: Any, channel: Any) -> Iterator[Exception]:
        publish = kombu.Producer(channel).publish
        for call in (
            partial(channel.queue_declare, "other"),
            partial(channel.queue_declare, "away", passive=True),
            partial(channel.queue_bind, "away", "away", "other"),
            partial(publish, "x", routing_key="away"),
            partial(publish, "x", exchange="away", routing_key="away"),
            partial(channel.basic_get, "away"),
            partial(channel.queue_purge, "away"),
            partial(channel.queue_delete, "away"),
        ):
            with pytest.raises(connection.connection_errors) as raised:
                call()
            yield raised.value

    channels = [each.channel() for each in connections]
    for channel in channels:
        queue = kombu.Queue("away", kombu.Exchange("away"), "away")(channel)
        block_until(lambda queue=queue: outcome(queue.declare) == "away")  # a busy machine may look like an outage
    server.stop()
    redis_server.stop()
    try:
        found = [list(errors(*each)) for each in zip(connections, channels, strict=True)]
    finally:
        redis_server.start()
        server.start()

    assert [str(error) for error in found[1] if "connection refused" not in str(error).lower()] == []
    compare(scenarios[0], scenarios[1], 0)  # which finds the messages and bindings from before
    for connection in connections:
        connection.release()


@pytest.mark.nightly
def test_calls_in_worker_block_through_server_restart_and_match_redis(
    server: Server, redis_server: RedisServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("copycat.celery.role._permanent_roles", {"worker"})
    names = sorted(set(Messaging(server.url, 0).operations()))

    def prepare(url: str, seed: int, **options: Any) -> Messaging:
        scenario = Messaging(url, seed, **options)
        scenario.do_bind()
        scenario.do_publish()
        return scenario

    def run(scenario: Messaging, name: str) -> Any:
        try:
            return getattr(scenario, name)()
        finally:
            scenario.close()

    expected = {name: run(prepare(redis_server.url(), seed), name) for seed, name in enumerate(names, 100)}
    scenarios = [prepare(server.url, seed, socket_timeout=SOCKET_TIMEOUT) for seed, _ in enumerate(names, 100)]
    server.stop()
    with ThreadPoolExecutor(len(names)) as threads:
        results = threads.map(run, scenarios, names)
        time.sleep(OUTAGE_SECONDS)
        server.start()

        assert dict(zip(names, results, strict=True)) == expected


def test_worker_shutdown_calls_fail_fast_during_outage(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("copycat.celery.role._permanent_roles", {"worker"})
    app = application({"broker_url": server.url, "broker_transport_options": {"socket_timeout": SOCKET_TIMEOUT}})
    with app, app.connection() as connection:
        listener = connection.Consumer(app.events.Receiver(connection).queue)  # its queue is a box, as for `control`
        listener.consume()
        dispatcher = app.events.Dispatcher(connection, buffer_while_offline=False)
        server.stop()
        try:
            with ThreadPoolExecutor(1) as thread:
                for event in ("worker-heartbeat", "worker-offline"):
                    error = thread.submit(dispatcher.send, event).exception(timeout=TIMEOUT_SECONDS / 2)
                    assert isinstance(error, kombu.exceptions.OperationalError | CopycatError)
                thread.submit(listener.cancel).result(timeout=TIMEOUT_SECONDS / 2)
        finally:
            server.start()


@pytest.mark.nightly
def test_workers_of_every_pool_type_and_beat_resume_after_server_restart(server: Server, tmp_path: Path) -> None:
    settings = {
        "broker_url": server.url,
        "broker_transport": "copycat.celery:CopycatTransport",
        "result_backend": f"copycat.celery:Backend+{server.url}",
        "task_ignore_result": True,  # else a task would wait out the outage to store its result
        "beat_schedule": {"tick": {"task": "mark", "schedule": 0.5, "kwargs": {"name": "beat"}}},
    }
    pools = {
        "threads": ["retry", "chain", "callback", "chord", "delay", "event"],
        "prefork": ["retry", "chain"],
        "solo": ["delay"],
    }
    if find_spec("gevent"):
        pools["gevent"] = ["retry", "callback"]
    names = [f"{pool} {job}" for pool, jobs in pools.items() for job in jobs]
    impatient = {**settings, "broker_transport_options": {"socket_timeout": SOCKET_TIMEOUT}}

    def missing(suffix: str) -> list[str]:
        return [name for name in names if not (tmp_path / f"{name} {suffix}").exists()]

    with ExitStack() as stack, application(settings) as app:
        for pool, jobs in pools.items():
            options = ["--pool", pool, "--concurrency", str(len(jobs)), "--task-events", "--queues", f"{pool},celery"]
            beat = ["--beat"] if pool == "solo" else []
            stack.enter_context(running_worker(tmp_path, impatient, pool, *options, *beat))
        block_until((tmp_path / "beat done").exists)
        for name in names:
            pool, job = name.split()
            first = app.signature("wait", (name, pool), queue=pool)
            second = app.signature("mark", kwargs={"name": name}, queue=pool)
            if job == "callback":
                first.link(second)
            elif job == "chain":
                first = celery.chain(first, second, app=app)
            elif job == "chord":
                first = celery.chord([first.set(ignore_result=False)], second, app=app)
            first.delay()
        block_until(lambda: not missing("began"))

        server.stop()
        (tmp_path / "outage").touch()
        time.sleep(OUTAGE_SECONDS)
        (tmp_path / "beat done").unlink()
        server.start()

        def errors() -> list[str]:
            logs = [(tmp_path / f"{pool}.log").read_text(encoding="utf-8") for pool in pools]
            return [log for log in logs if "Traceback" in log or "Reject" in log]

        block_until(lambda: errors() or (not missing("done") and (tmp_path / "beat done").exists()))
        assert errors() == []
        assert len(app.control.ping(timeout=SOON, limit=len(pools))) == len(pools)


def worker_commands(app: Any) -> dict[str, Any]:
    """Run the commands that ask or control the worker `one@shop`, and return their results."""
    results: dict[str, Any] = {}
    reply = ["--destination", "one@shop", "--timeout", str(SOON)]
    block_until(lambda: app.control.ping(timeout=0.5, limit=1))
    results["status"] = command(app, "status", *reply)
    for line in (
        *("inspect ping", "inspect registered", "inspect active", "inspect reserved", "inspect scheduled"),
        *("control revoke 17", "inspect revoked", "inspect query_task 17", "control rate_limit add 1000/s"),
        *("control time_limit add 60", "control add_consumer extra", "inspect active_queues"),
        *("control cancel_consumer extra", "control disable_events", "control enable_events", "control pool_grow 1"),
    ):
        group, *arguments = line.split()
        results[line] = json.loads(command(app, group, "--json", *reply, *arguments))
    results["inspect stats"] = sorted(json.loads(command(app, "inspect", "--json", *reply, "stats"))["one@shop"])

    events: list[str] = []
    with app.connection() as connection:
        receiver = app.events.Receiver(connection, handlers={"*": lambda event: events.append(event["type"])})
        for _ in receiver.itercapture(timeout=SOON):  # as `celery events` does; it asks for a heartbeat first
            if "task" not in results:
                results["task"] = app.send_task("add", (1, 2))
            if "task-succeeded" in events:
                break
    results["events"] = sorted(each for each in events if each.startswith("task"))
    results["task"] = results["task"].get(timeout=SOON)
    return results


@pytest.mark.nightly
def test_worker_control_commands_give_same_results_as_redis(
    url: str, redis_server: RedisServer, tmp_path: Path
) -> None:
    results = []
    for name, broker in (("redis", redis_server.url(3)), ("copycat", url)):
        settings = {"broker_url": broker, "result_backend": "rpc://"}
        if name == "copycat":
            settings["broker_transport"] = "copycat.celery:CopycatTransport"
        with running_worker(tmp_path / name, settings, "one", "--pool", "solo"), application(settings) as app:
            results.append(worker_commands(app))
    kombu.pools.reset()

    assert results[1] == results[0]
    assert results[1]["events"] == ["task-received", "task-started", "task-succeeded"]
