"""Tests that blocking calls yield to other greenlets under gevent: in a program, in gunicorn and in Celery."""

import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from importlib.util import find_spec
from pathlib import Path

import pytest

from copycat import blocking
from copycat.testing.processes import clean_environment, free_ports
from tests.support.certificates import Certificates

pytestmark = [pytest.mark.process, pytest.mark.skipif(find_spec("gevent") is None, reason="gevent is not installed")]

PROGRAM = str(Path(__file__).with_name("greenlets.py"))
ALL = ("counting", "waiting", "interrupted", "listening", "busy")
OF_LINUX = ("directly",) if sys.platform == "linux" else ()


def holds(patched: str, place: str, *parts: str) -> None:
    command = [sys.executable, PROGRAM, patched, place, *parts]
    done = subprocess.run(command, capture_output=True, text=True, env=clean_environment(), check=False)

    assert (done.returncode, done.stdout.split()) == (0, list(parts)), done.stderr
    assert "Traceback" not in done.stderr, done.stderr


@pytest.mark.nightly
@pytest.mark.parametrize("patched", ["first", "later"])
def test_greenlets_can_serve_a_directory_and_then_use_its_keeper_process(patched: str, tmp_path: Path) -> None:
    holds(patched, f"copycat://{tmp_path}", *ALL, *OF_LINUX, "kept", "polling", *OF_LINUX, "waiting")


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize(("patched", "parts"), [("first", ALL), ("later", ALL), ("sockets", ("counting", "busy"))])
def test_greenlets_connect_to_server_by_hostname_over_tls(patched: str, parts: tuple[str, ...], tmp_path: Path) -> None:
    certificates, (port,) = Certificates(tmp_path), free_ports(1)
    with blocking.open(id="a", members=f"a=127.0.0.1:{port}", tls=certificates.member("a")):
        holds(patched, f"copycat://localhost:{port}?tls={certificates.user('ann')}", *parts, *OF_LINUX)


# -- frameworks --------------------------------------------------------------------------------------------------------

MEETING = """
from pathlib import Path
from copycat import blocking
from copycat.plugins import Location

PLACE = f"copycat://{Path(__file__).parent}/data"
location = Location(PLACE, {"timeout": 150}, setting="PLACE")

def meet():
    '''Returns only when all are in here at once.'''
    present = location.handle("present", blocking.DistributedCounter)
    number = present.add()
    present.wait_for(lambda count: count >= 10, timeout=150)
    return number
"""
WEB = """
def app(environ, start_response):
    start_response("200 OK", [])
    return [b"%d" % meet()]
"""
JOBS = """
import atexit, threading, time

is_exiting = threading.Event()

def do(name, grant):
    Path(f"{name} began").touch()
    is_exiting.wait()
    time.sleep(3)  # longer than the steps of an exit that does not wait
    if not grant.lost:
        Path(f"{name} ended").touch()

def work(cc):
    cc.start_periodic("report", lambda run: do("run", run.term), every=1e9, first_run_now=True, shutdown_timeout=50)
    cc.create("payments", blocking.DistributedQueue).run(lambda job: do("item", job), attempts=1, shutdown_timeout=50)

blocking.Supervisor(PLACE, work=work).start().opened(timeout=150)
atexit.register(is_exiting.set)

def app(environ, start_response):
    start_response("200 OK", [])
    return []
"""
TASKS = """
from celery import Celery
import copycat.celery
app = Celery("meeting", broker=PLACE, backend=PLACE)
task = app.task(name="meet")(meet)

@app.task(name="all")
def gather():
    return [each.get(timeout=150, disable_sync_subtasks=False) for each in [task.delay() for _ in range(10)]]

if __name__ == "__main__":
    print(sorted(gather.delay().get(timeout=150)))
"""


@contextmanager
def running(folder: Path, text: str, *arguments: str, files: tuple[int, ...] = ()) -> Iterator[subprocess.Popen]:
    (folder / "meeting.py").write_text(MEETING + text, encoding="utf-8")
    environment = {**clean_environment(), "PYTHONPATH": str(folder)}
    command = [sys.executable, "-m", *arguments]
    with subprocess.Popen(
        command, cwd=folder, env=environment, stderr=subprocess.PIPE, text=True, pass_fds=files
    ) as it:
        try:
            yield it
        finally:
            it.terminate()
            try:
                said = it.communicate(timeout=60)[1]
            finally:
                it.kill()
    # gevent's own fork hook fails in any child that is started during the exit, such as a keeper, which runs anyway.
    fork_hook_errors = said.count("FakeHandle._set_done() got an unexpected keyword argument 'enter_hub'")
    assert (it.returncode, said.count("Traceback")) == (0, fork_hook_errors), said


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("more", [(), ("--preload",)], ids=["as usual", "preloaded"])
def test_gunicorn_gevent_worker_serves_requests_while_other_requests_block(
    more: tuple[str, ...], tmp_path: Path
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port, number = listener.getsockname()[1], listener.fileno()

        def ask(_: int) -> int:
            connection = HTTPConnection("127.0.0.1", port, timeout=150)
            try:
                connection.request("GET", "/")
                return int(connection.getresponse().read())
            finally:
                connection.close()

        options = (
            "--worker-class",
            "gevent",
            "--bind",
            f"fd://{number}",
            "--timeout",
            "0",
            "--no-control-socket",
            *more,
        )
        with (
            running(tmp_path, WEB, "gunicorn", *options, "meeting:app", files=(number,)),
            ThreadPoolExecutor(10) as all_,
        ):
            assert sorted(all_.map(ask, range(10))) == list(range(1, 11))


@pytest.mark.nightly
@pytest.mark.parametrize("cause", ["SIGTERM", "SIGHUP", "--max-requests"])
def test_gunicorn_gevent_worker_finishes_its_jobs_before_it_exits(cause: str, tmp_path: Path) -> None:
    def wait_for_both_jobs(event: str) -> None:
        deadline = time.monotonic() + 150
        while len([*tmp_path.glob(f"* {event}")]) < 2 and server.poll() is None and time.monotonic() < deadline:
            time.sleep(0.05)

    with blocking.open(tmp_path / "data", shared=True) as cc:
        cc.create("payments", blocking.DistributedQueue).put("payment")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port, number = listener.getsockname()[1], listener.fileno()
        options = ("--worker-class=gevent", f"--bind=fd://{number}", "--max-requests=1", "--no-control-socket")
        with running(tmp_path, JOBS, "gunicorn", *options, "meeting:app", files=(number,)) as server:
            wait_for_both_jobs("began")
            if cause == "--max-requests":
                with closing(HTTPConnection("127.0.0.1", port, timeout=150)) as connection:
                    connection.request("GET", "/")
                    assert connection.getresponse().status == 200
            else:
                server.send_signal(getattr(signal, cause))
            wait_for_both_jobs("ended")
    assert sorted(each.name for each in tmp_path.glob("* ended")) == ["item ended", "run ended"]
    with blocking.open(tmp_path / "data", shared=True) as cc:
        payments = cc.create("payments", blocking.DistributedQueue)
        assert (payments.size(), [*payments.taken()], [*payments.dead()]) == (0, [], [])


@pytest.mark.long
@pytest.mark.nightly
def test_celery_gevent_pool_runs_tasks_while_other_tasks_block(tmp_path: Path) -> None:
    with running(tmp_path, TASKS, "celery", "--app", "meeting", "worker", "--pool", "gevent", "--concurrency", "20"):
        sent = subprocess.run([sys.executable, "meeting.py"], cwd=tmp_path, capture_output=True, text=True, check=False)

        assert sent.stdout.strip() == str(list(range(1, 11))), sent.stderr


EXITING = """
from gevent import monkey; monkey.patch_all()
import sys, threading, time, gevent
from copycat import blocking
from copycat.blocking import function_threads

function_threads.GEVENT_EXIT_GRACE_SECONDS = 0.1
if sys.argv[2] == "hangs":
    function_threads.LATE_RUN_WAIT_SECONDS = function_threads.OUTCOME_WAIT_SECONDS = 0.1

def work(job):
    began.set()
    while job.item == "polls" and not job.lost:
        time.sleep(0.01)
    while job.item == "finishes" and not job._is_asked_to_return:
        time.sleep(0.01)
    if job.item == "waits":
        job.wait()
    while job.item == "hangs":
        time.sleep(1)

began = threading.Event()
jobs = blocking.open(sys.argv[1]).create("jobs", blocking.DistributedQueue[str])
jobs.put(sys.argv[2])
gevent.spawn(jobs.run, work)
began.wait()
"""


@pytest.mark.nightly_after(2)
@pytest.mark.long
@pytest.mark.parametrize(("job", "attempts"), [("polls", [0]), ("waits", [0]), ("finishes", []), ("hangs", None)])
def test_exit_interrupts_only_a_job_that_asks_and_waits_for_no_job_for_ever(job, attempts, tmp_path: Path) -> None:
    command = [sys.executable, "-c", EXITING, str(tmp_path), job]
    done = subprocess.run(command, capture_output=True, text=True, env=clean_environment(), check=False, timeout=120)

    assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr
    if attempts is not None:
        with blocking.open(tmp_path) as cc:
            jobs = cc.create("jobs", blocking.DistributedQueue[str])
            assert ([each.attempts for each in jobs.waiting()], [*jobs.taken()]) == (attempts, [])
