"""Runs real workers of Celery's oldest supported release and of its newest release, which pip installs.

`copycat.celery.internals` relies on private names, and most renames would raise no error there. These tests check the
behaviour that depends on those names. The tests of chords also run on the releases in between, because each has changed
Celery's canvas. `CELERY_RELEASES="5.5 5.6"` selects other releases.
"""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest

from copycat import blocking
from copycat.testing.processes import clean_environment
from tests.support.copycat_server import running_server
from tests.support.repository import ROOT
from tests.support.waiting import block_until

pytest.importorskip("gevent")
pytestmark = [pytest.mark.nightly, pytest.mark.process, pytest.mark.posix, pytest.mark.timeout(600)]

GREENLETS = ("--pool=gevent", "--concurrency=5")
SHOP = """
import os, signal, time
from celery import Celery, signals
import copycat.celery

app = Celery("shop", broker=os.environ["URL"], backend=os.environ["URL"])
options = {"open": {"session_timeout": 5}, "socket_timeout": 30}
app.conf.update(broker_transport_options=options, result_backend_transport_options=options)

def record(event, name):
    with open(event, "a") as file:
        print(name, file=file)

@app.task(bind=True, acks_late=True)
def job(self, name):
    if self.request.retries:
        while self.AsyncResult(self.request.id).state != "RETRY":  # or that state could overwrite the result
            time.sleep(0.05)
        return name
    self.update_state(state="RUNNING")
    record("started", name)
    while not os.path.exists("continue"):
        time.sleep(0.05)
    record("finished", name)
    if name == "retry":
        raise self.retry(countdown=0)
    if name == "replace":
        return self.replace(echo.s(name))
    if name == "failure":
        raise KeyError(name)
    return name * (1 << 18) if name == "large" else name

@app.task
def echo(value):
    return value

@app.task
def acknowledged_early():  # the handler of SIGQUIT stores RETRY for it, and the killed greenlets run meanwhile
    while not os.path.exists("continue"):
        time.sleep(0.05)

@app.task
def quit_in_greenlet():
    import gevent
    gevent.spawn(signal.raise_signal, signal.SIGQUIT)  # Python runs the handler in whichever greenlet is busy

@signals.task_prerun.connect
def describe_pool(**_):
    from copycat.celery.role import get_workers
    for worker in get_workers():
        if worker.pool.is_green:
            consumer = worker.consumer
            pool = consumer.task_consumer.channel._pool
            record("pool", f"{pool.size},{pool.capacity:g},{len(consumer._pending_operations)}")
"""
SEND_OUTCOMES = """
for name in ("result", "large", "retry", "replace", "failure"):
    job.apply_async([name], task_id=name)
(job.s("chain") | echo.s().set(task_id="chain")).delay()
"""
CHECK_OUTCOMES = """
for name in ("result", "large", "retry", "replace", "chain"):
    assert app.AsyncResult(name).get(timeout=60).startswith(name)
assert type(app.AsyncResult("failure").get(timeout=60, propagate=False)) is KeyError
"""
OUTCOME_COUNT = 6


@pytest.fixture(scope="module", params=os.environ.get("CELERY_RELEASES", "5.4 newest").split())
def environment(request, tmp_path_factory):
    """The environment of processes that use one release of Celery and kombu."""
    folder = tmp_path_factory.mktemp("celery")
    wanted = ["celery"] if request.param == "newest" else [f"celery=={request.param}.*", f"kombu=={request.param}.*"]
    subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--target", folder, *wanted], check=True)
    return {**clean_environment(), "PYTHONPATH": str(folder)}


class Shop:
    """A Celery application with its own server. Its workers end with `stack`."""

    def __init__(self, folder, environment, stack):
        self.folder = folder
        self.server = stack.enter_context(running_server(folder))
        self._stack = stack
        self._options = {"cwd": folder, "env": {**environment, "URL": self.server.url}}

    def run(self, code):
        done = subprocess.run([sys.executable, "-c", f"from shop import *\n{code}"], check=False, **self._options)
        assert done.returncode == 0, self.read("log")

    def start_worker(self, *options):
        command = [sys.executable, "-m", "celery", "--app=shop", "worker", "--without-mingle", *options]
        with (self.folder / "log").open("a") as log:
            worker = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True, **self._options)
        self._stack.callback(kill_group, worker)
        return worker

    def read(self, name):
        return (self.folder / name).read_text() if (self.folder / name).exists() else ""

    def wait_until(self, condition):
        block_until(condition, lambda: self.read("log"))

    def wait_for_tasks(self, event, count):
        self.wait_until(lambda: len(set(self.read(event).split())) >= count)

    def release_tasks(self):
        (self.folder / "continue").touch()


def kill_group(worker):
    with suppress(ProcessLookupError):
        os.killpg(worker.pid, signal.SIGKILL)
    worker.wait()


@pytest.fixture
def shop(tmp_path, environment):
    (tmp_path / "shop.py").write_text(SHOP)
    with ExitStack() as stack:
        yield Shop(tmp_path, environment, stack)


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_outcomes_are_recognized_and_wait_for_a_quota(shop, pool):
    shop.run(SEND_OUTCOMES)
    shop.start_worker(f"--pool={pool}", f"--concurrency={OUTCOME_COUNT}")
    shop.wait_for_tasks("started", OUTCOME_COUNT)
    with blocking.open(shop.server.url) as cc:
        filler = cc.create("celery/filler", blocking.DistributedMap)
        for key in range(5):
            filler.put(key, bytes(500_000))
        cc.access.set_quota(path="celery", size_bytes=2_000_000)
        shop.release_tasks()
        # The messages show that no write waits merely as the task's own call, which would give up later.
        waits = {"store the result": 3, "send the retry": 1, "send a successor": 2}
        shop.wait_until(lambda: all(shop.read("log").count(f"waiting to {each}") >= waits[each] for each in waits))
        cc.access.set_quota(path="celery")
    shop.run(CHECK_OUTCOMES)


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_outcomes_reach_the_new_cluster_that_ends_an_outage(shop, pool):
    shop.run(SEND_OUTCOMES)
    shop.start_worker(f"--pool={pool}", f"--concurrency={OUTCOME_COUNT}")
    shop.wait_for_tasks("started", OUTCOME_COUNT)
    shop.server.stop()
    shop.release_tasks()
    shop.wait_for_tasks("finished", OUTCOME_COUNT)
    shutil.rmtree(shop.folder / "a")
    shop.server.start()
    shop.run(CHECK_OUTCOMES)


def test_gevent_pool_has_its_full_size_and_defers_no_acknowledgement(shop):
    shop.run("for number in range(30): echo.delay(number)")
    shop.start_worker(*GREENLETS)
    shop.wait_until(lambda: shop.read("pool").count("\n") == 30)
    assert set(shop.read("pool").split()) in ({"5,5,0"}, {"5,10,0"})  # before Celery 5.7, and since


@pytest.mark.parametrize("how", ["warm", "cold", "cold while busy"])
def test_shutdown_of_a_gevent_pool_neither_loses_nor_repeats_a_task(shop, how):
    shop.run("for name in 'abcd': job.delay(name)")
    worker = shop.start_worker("--pool=gevent", "--concurrency=20", "--task-events")
    shop.wait_for_tasks("started", 4)
    match how:
        case "warm":
            worker.terminate()
            shop.wait_until(lambda: "Warm shutdown" in shop.read("log"))
            shop.release_tasks()
        case "cold":
            worker.send_signal(signal.SIGQUIT)
        case "cold while busy":
            shop.run("for task in [acknowledged_early] * 10 + [quit_in_greenlet]: task.delay()")
    shop.wait_until(lambda: worker.poll() is not None)
    shop.release_tasks()
    shop.start_worker("--pool=solo")
    shop.run("echo.delay('last').get(timeout=60)")
    assert sorted(shop.read("finished").split()) == [*"abcd"]


def test_revoked_greenlet_is_acknowledged(shop):
    shop.run("job.apply_async(['a'], task_id='a')")
    shop.start_worker(*GREENLETS)
    shop.wait_for_tasks("started", 1)
    shop.run("while not app.control.revoke('a', terminate=True, reply=True): pass")
    shop.release_tasks()  # Celery 5.4 cannot kill a greenlet
    with blocking.open(shop.server.url) as cc:
        queue = cc.get("celery/queue/celery", blocking.DistributedQueue)
        shop.wait_until(lambda: not queue.taken() and not queue.size())


def run_tests(environment, *arguments):
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *arguments]
    subprocess.run(command, cwd=ROOT, env=environment, check=True)


def test_other_tests_of_internals_pass(environment):
    files = [f"tests/celery/test_{name}.py" for name in ("refusals", "sighup")]
    run_tests(environment, "-m", "not nightly", *files)


@pytest.mark.parametrize("environment", os.environ.get("CELERY_RELEASES", "5.4 5.5 5.6 newest").split(), indirect=True)
def test_tests_of_chords_pass(environment):
    run_tests(environment, "tests/celery/test_chords.py")
