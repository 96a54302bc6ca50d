"""`start_periodic` raises mistakes at once, and takes part in the job until the Copycat is closed."""

import asyncio
import sys
import threading
from functools import partial, wraps

import pytest

import copycat
from copycat import blocking
from copycat.errors import ConfigurationError, ResourceTypeError
from tests.coordination.jobs.support import wait
from tests.periodic.support import read_record
from tests.support.forked import run


@pytest.mark.parametrize(
    ("mistake", "error"),
    [
        ({"every": 0}, ConfigurationError),
        ({"function": asyncio.sleep}, TypeError),
        ({"path": "map"}, ResourceTypeError),
    ],
)
def test_mistake_is_raised_to_the_caller_and_leaves_no_thread(mistake, error):
    with blocking.open() as cc:
        cc.create("map", blocking.DistributedMap)
        threads = set(threading.enumerate())
        with pytest.raises(error):
            cc.start_periodic(**{"path": "job", "function": print, "every": 1, **mistake})
        assert set(threading.enumerate()) <= threads


@pytest.mark.slow
@pytest.mark.parametrize(("thread", "seconds"), [(False, 20), (True, 20), (True, 0), (True, 0.01)])
async def test_close_lets_the_run_finish_and_leaves_no_task(tmp_path, thread, seconds):
    def job():
        started.set()
        threading.Event().wait(0.2)

    started, tasks = threading.Event(), asyncio.all_tasks()
    async with copycat.open(tmp_path) as cc:
        function = job if thread else lambda: asyncio.to_thread(job)
        await cc.start_periodic(
            "job", function, every=3600, coalesce=False, first_run_now=True, shutdown_timeout=seconds, thread=thread
        )
        await wait(started)
    assert asyncio.all_tasks() == tasks
    async with copycat.open(tmp_path) as cc:
        assert (await read_record(cc)).last_success is not None


PROGRAM = """
import sys, threading, time
from copycat import blocking

started = threading.Event()
cc = blocking.open(sys.argv[1])
cc.start_periodic("job", lambda: (started.set(), time.sleep(0.2)), every=3600, coalesce=False, first_run_now=True)
exec(sys.argv[2])
"""


@pytest.mark.long
@pytest.mark.parametrize("end", ["", "cc.close()", "started.wait()", "started.wait(); cc.close()"])
def test_program_exits_quietly_after_the_run_in_progress(tmp_path, end):
    ended = run([sys.executable, "-c", PROGRAM, str(tmp_path), end], capture_output=True, timeout=40, check=True)
    assert not ended.stderr
    if "wait" in end:
        with blocking.open(tmp_path) as cc:
            assert cc.get("job/last-run", blocking.DistributedAtomicValue).get()["last_success"]


FAILING_AT_EXIT = """
import sys, threading
from copycat import blocking

def dump(run):
    started.set()
    exiting.wait()
    raise ValueError("the dump was killed")

started, exiting = threading.Event(), threading.Event()
blocking.open(sys.argv[1]).start_periodic("job", dump, every=10**8, first_run_now=True, shutdown_timeout=0)
started.wait()
exiting.set()
"""


@pytest.mark.long
def test_run_that_raises_at_the_exit_stays_due_without_a_shutdown_timeout(tmp_path):
    run([sys.executable, "-c", FAILING_AT_EXIT, str(tmp_path)], capture_output=True, timeout=40, check=True)
    with blocking.open(tmp_path) as cc:
        assert not cc.get("job/last-run", blocking.DistributedAtomicValue).get().get("last_run")


async def test_error_that_ends_the_worker_is_logged(caplog):
    async with asyncio.timeout(20), copycat.open() as cc:
        await cc.start_periodic("job", repr, every=0.01)
        while "periodic job 'job' failed" not in caplog.text:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def decorated_job(called):
    def job(*, event=called):
        event.set()

    return wraps(job)(lambda *given, **named: [job(*given, **named)])


def test_decorated_function_may_have_no_parameter():
    with blocking.open() as cc:
        cc.start_periodic("job", decorated_job(called := threading.Event()), every=0.01, coalesce=False)
        assert called.wait(20)


async def test_plain_def_needs_a_thread():
    def count():
        return len(sys.argv)

    async with copycat.open() as cc:
        for function in (count, partial(count)):
            with pytest.raises(TypeError, match=r"count.*thread=True"):
                await cc.start_periodic("job", function, every=1)
        await cc.start_periodic(
            "job", decorated_job(called := threading.Event()), every=0.01, coalesce=False, thread=True
        )
        await wait(called)


async def test_refusal_names_the_users_function():
    def tidy():
        pass

    async with copycat.open() as cc:
        with pytest.raises(TypeError, match=r"not <function \S+tidy"):
            await cc.run_periodic("job", tidy, every=1, coalesce=True)


@pytest.mark.parametrize("method", ["run_periodic", "start_periodic"])
@pytest.mark.parametrize("function", [lambda: None, lambda everything=False: None])
def test_job_that_does_not_get_its_run_must_choose_whether_to_coalesce(method, function):
    async def start():
        async with copycat.open() as cc:
            await getattr(cc, method)("job", function, every=1, thread=True)

    with pytest.raises(ConfigurationError, match=r"coalesce=True.*coalesce=False"):
        asyncio.run(start())
    with blocking.open() as cc:
        with pytest.raises(ConfigurationError, match=r"coalesce=True.*coalesce=False"):
            getattr(cc, method)("job", function, every=1)
        assert not cc.exists("job")
