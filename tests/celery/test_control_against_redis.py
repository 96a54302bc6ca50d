"""A real worker answers remote control commands on Copycat as on Redis, and then gets the tasks that it asks for."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.support.waiting import block_until

celery = pytest.importorskip("celery")
pytest.importorskip("copycat.celery")
pytestmark = [pytest.mark.long, pytest.mark.process, pytest.mark.posix]

SOON = 40
TASKS = """
import sys, time
from pathlib import Path
from celery import Celery, Task, signals

app = Celery("shop")
app.conf.task_acks_late = True
if "solo" in sys.argv:
    app.conf.worker_prefetch_multiplier = 0  # the flag takes 0 for its default
signals.worker_ready.connect(lambda **_: Path("ready").touch(), weak=False)

@app.task(name="work")
def work(group, number):
    Path(f"{group} began {number}").touch()
    while not Path(f"{group} may end").exists():
        time.sleep(0.02)

class Collector(Task):
    def Strategy(self, task, app, consumer):
        batch = []
        def receive(message, *_):
            batch.append(message)
            if len(batch) == 100:
                Path("batch").touch()
                for each in batch:
                    each.ack()
        return receive

@app.task(name="collect", base=Collector)
def collect():
    pass
"""


class Operator:
    """Sends tasks and commands to one worker, and records the replies."""

    def __init__(self, app, folder):
        self.app = app
        self.folder = folder
        self.replies = []

    def ask(self, command, timeout=SOON, **arguments):
        replies = self.app.control.broadcast(command, arguments, reply=True, limit=1, timeout=timeout)
        return replies[0]["one@host"] if replies else None

    def control(self, command, **arguments):
        reply = self.ask(command, **arguments)
        assert reply is not None, command
        self.replies.append((command, reply))

    @contextmanager
    def running(self, group, count, **options):
        """Keep `count` tasks running at once during the block."""
        for number in range(count):
            self.app.send_task("work", [group, number], task_id=f"{group}-{number}", **options)
        block_until(lambda: len(list(self.folder.glob(f"{group} began *"))) == count)
        block_until(lambda: len(self.ask("active")) == count)
        yield
        (self.folder / f"{group} may end").touch()
        block_until(lambda: self.ask("active") == [])
        self.replies.append((group, self.ask("stats")["prefetch_count"]))

    def collect_batch(self):
        for _ in range(100):
            self.app.send_task("collect")
        block_until((self.folder / "batch").exists)


def scale(operator):
    with operator.running("busy", 3):
        operator.control("autoscale", max=1, min=1)
        operator.control("pool_grow", n=1)
    with operator.running("lowered", 1):
        operator.control("autoscale", max=7, min=1)
    with operator.running("raised", 7):
        pass


def administer(operator):
    operator.collect_batch()
    for command in ("ping", "registered", "scheduled", "reserved", "enable_events", "disable_events", "pool_restart"):
        operator.control(command)
    operator.control("pool_grow", n=2)
    with operator.running("grown", 3):
        operator.replies.append(operator.ask("query_task", ids=["grown-0"])["grown-0"][0])
    operator.control("pool_shrink", n=2)
    operator.control("time_limit", task_name="work", hard=1000)
    operator.control("revoke", task_id="revoked")
    operator.app.send_task("work", ["revoked", 0], task_id="revoked")
    operator.control("revoked")
    for number, rate in enumerate(["100/s", 0]):
        operator.control("rate_limit", task_name="work", rate_limit=rate)
        with operator.running(f"rate{number}", 1, countdown=0.01):
            pass
    operator.control("add_consumer", queue="extra")
    operator.control("cancel_consumer", queue="celery")
    with operator.running("extra", 1, queue="extra"):
        operator.replies.append([queue["name"] for queue in operator.ask("active_queues")])
        operator.control("revoke", task_id="extra-0", terminate=True)
    assert not list(operator.folder.glob("revoked*"))


def run(scenario, url, folder, options):
    folder.mkdir()
    (folder / "shop.py").write_text(TASKS, encoding="utf-8")
    command = f"-m celery -A shop -b {url} worker -n one@host --without-mingle --without-gossip {options}"
    worker = subprocess.Popen([sys.executable, *command.split()], cwd=folder, start_new_session=True)
    try:
        with celery.Celery(broker=url, set_as_current=False) as app:
            operator = Operator(app, folder)
            block_until((folder / "ready").exists)
            block_until(lambda: operator.ask("ping", timeout=0.5))  # Redis subscribes after the worker is ready
            scenario(operator)
            app.control.shutdown()
            return operator.replies, worker.wait(SOON)
    finally:
        if worker.poll() is None:
            os.killpg(worker.pid, signal.SIGKILL)
            worker.wait()
        pytest.importorskip("kombu.pools").reset()


@pytest.mark.parametrize(
    ("scenario", "options"),
    [
        (scale, "--autoscale 3,1"),
        (administer, "--concurrency 1 --prefetch-multiplier 100"),
        (Operator.collect_batch, "--pool solo"),
    ],
)
@pytest.mark.nightly
def test_worker_behaves_as_with_redis(redis_server, url, place, tmp_path, monkeypatch, scenario, options):
    for name in ("CELERY_BROKER_URL", "BROKER_URL"):
        monkeypatch.delenv(name, raising=False)
    pytest.importorskip("redis").from_url(redis_server.url()).flushall()
    _ = place.loop

    expected = run(scenario, redis_server.url(), tmp_path / "redis", options)

    assert run(scenario, url, tmp_path / "copycat", options) == expected
