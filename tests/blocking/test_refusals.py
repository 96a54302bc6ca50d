"""Tests that blocking calls fail with advice where they would hang or use another process's session."""

import asyncio
import gc
import os
import pickle
import queue
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from types import ModuleType, SimpleNamespace

import pytest

from copycat import blocking
from copycat.blocking import DistributedLock, DistributedMap
from copycat.blocking import bridge as surroundings
from copycat.errors import ClosedError, ForkedError, IndeterminateError, Outcome, SerializationError, UsageError

BLOCKS = (
    r"this would block the event loop of thread 'MainThread': await copycat\.open\(\) here, or .*asyncio\.to_thread"
)


async def test_blocking_calls_raise_on_event_loop_but_work_via_to_thread() -> None:
    with pytest.raises(UsageError, match=BLOCKS):
        blocking.open()
    cc = await asyncio.to_thread(blocking.open)
    users = await asyncio.to_thread(cc.create, "users", DistributedMap[str, int])
    for call in (users.size, lambda: users.start.size(), cc.close):
        with pytest.raises(UsageError, match=BLOCKS):
            call()
    assert await asyncio.to_thread(users.put, "ann", 1) is None
    await asyncio.to_thread(cc.close)


def test_close_is_idempotent_and_later_calls_raise_closed_error() -> None:
    cc = blocking.open()
    users = cc.create("users", DistributedMap)
    cc.close()
    cc.close()
    for call in (users.size, lambda: users.start.size(), cc.open, lambda: cc.create("users", DistributedMap)):
        with pytest.raises(ClosedError, match="the Copycat is closed: open another"):
            call()


@pytest.mark.long
def test_calls_that_arrive_as_the_loop_stops_are_not_applied_and_not_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    cc = blocking.open()
    users, bridge = cc.create("users", DistributedMap), cc._bridge
    close_tasks, stop_loop = bridge.tasks.close, bridge._thread.close_and_wait
    queued = []

    async def close_tasks_then_call() -> None:
        await close_tasks()
        queued.append(await asyncio.to_thread(users.start.put, "ann", 1))

    def stop_loop_then_call(*arguments: object) -> None:
        stop_loop(*arguments)
        with pytest.raises(ClosedError, match="open another"):
            users.start.put("bob", 1)

    monkeypatch.setattr(bridge.tasks, "close", close_tasks_then_call)
    monkeypatch.setattr(bridge._thread, "close_and_wait", stop_loop_then_call)
    gc.collect()
    caplog.clear()
    cc.close()
    gc.collect()

    assert queued[0].exception().outcome is Outcome.NOT_APPLIED
    assert "nobody retrieved its result" not in caplog.text


def test_close_aborts_pending_calls_on_all_threads() -> None:
    cc = blocking.open()
    users, lock = cc.create("users", DistributedMap[int, int]), cc.create("lock", DistributedLock)
    lock.lock()
    are_calling = threading.Barrier(9)

    def count(thread: int) -> None:
        are_calling.wait()
        for number in range(1_000_000):
            users.put(thread, number)

    def wait(_thread: int) -> None:
        are_calling.wait()
        lock.lock()

    with ThreadPoolExecutor(8) as threads:
        calls = [threads.submit(count if thread % 2 else wait, thread) for thread in range(8)]
        are_calling.wait()
        cc.close()
        assert {type(call.exception()) for call in calls} <= {ClosedError, IndeterminateError}


@pytest.mark.long
@pytest.mark.posix
def test_forked_child_must_open_its_own_copycat_instead_of_using_inherited_handles(cc: blocking.Copycat) -> None:
    users, scope = cc.create("users", DistributedMap[str, int]), cc.create("lock", DistributedLock).hold()
    never: blocking.Pending[object] = cc._bridge.start(asyncio.Event().wait)
    reader, writer = os.pipe()
    with scope as held:
        child = os.fork()
        if not child:
            try:
                scope.__exit__(None, None, None)
                cc.close()
                with pytest.raises(ForkedError) as refused:
                    users.size()
                assert refused.value.outcome is Outcome.NOT_APPLIED
                for wait in (held.wait, never.get):
                    with pytest.raises(ForkedError, match="an event that occurs only in its parent") as waiting:
                        wait()
                    assert waiting.value.outcome is Outcome.UNKNOWN
                with blocking.open() as own:
                    assert own.paths() == []
                os.write(writer, str(refused.value).encode())
            finally:
                os._exit(0)
        os.close(writer)
        with os.fdopen(reader) as words:
            told = words.read()
        os.waitpid(child, 0)
        assert not held.lost

    assert told == (
        f"opened in process {os.getpid()} and used in its child {child}: open it in each worker, after the fork"
    )
    assert users.is_empty()


@pytest.mark.long
@pytest.mark.parametrize("copy", [pickle.dumps, deepcopy])
def test_handles_cannot_be_pickled_or_copied(cc: blocking.Copycat, copy: Callable[[object], object]) -> None:
    users = cc.create("users", DistributedMap[str, int])
    for each in (cc, users, users.put, users.start.put, users.start.size(), users.mirror(), cc.access):
        with pytest.raises(SerializationError, match="cannot be pickled or copied: pass the directory or URL"):
            copy(each)


@pytest.mark.parametrize(("module", "name"), [(threading, "get_ident"), (queue, "SimpleQueue")])
def test_open_raises_if_eventlet_has_patched_threading(
    monkeypatch: pytest.MonkeyPatch, module: ModuleType, name: str
) -> None:
    monkeypatch.setattr(module, name, type(name, (), {"__module__": "eventlet.some"}))

    with pytest.raises(UsageError, match=rf"eventlet has patched {name} .*use gevent with monkey.patch_all\(\)"):
        blocking.open()


class Uwsgi(ModuleType):
    """What uWSGI tells the programs that it runs. worker: 0 in any other process of its. master: 0 without one."""

    def __init__(self, worker: int, master: int, numproc: int = 2, has_threads: int = 1) -> None:
        super().__init__("uwsgi")
        self.worker_id, self.masterpid = lambda: worker, lambda: master
        self.numproc, self.has_threads = numproc, has_threads


@pytest.mark.parametrize(
    ("uwsgi", "why"),
    [
        (Uwsgi(0, os.getpid()), "forks its workers only after this"),
        (Uwsgi(0, 0), "forks its workers only after this"),
        (Uwsgi(1, 1, has_threads=0), "runs no threads between requests"),
    ],
    ids=["in the master", "in the first of several workers", "without threads"],
)
def test_open_raises_in_uwsgi_process_that_cannot_run_threads(
    uwsgi: ModuleType, why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "uwsgi", uwsgi)

    with pytest.raises(UsageError, match=rf"^uWSGI {why}, .*: set lazy-apps and enable-threads$"):
        blocking.open()


def test_open_on_uwsgi_master_thread_waits_for_fork_before_raising(monkeypatch: pytest.MonkeyPatch) -> None:
    paused: list[float] = []
    monkeypatch.setitem(sys.modules, "uwsgi", Uwsgi(0, os.getpid()))
    monkeypatch.setattr(surroundings, "time", SimpleNamespace(sleep=paused.append))

    with ThreadPoolExecutor(1) as thread:
        assert isinstance(thread.submit(blocking.open).exception(), UsageError)

    assert paused == [surroundings.UWSGI_FORK_DELAY_SECONDS]


@pytest.mark.long
def test_import_under_uwsgi_loads_open_eagerly() -> None:
    program = "import sys; sys.modules['uwsgi'] = sys; from copycat import blocking; assert 'open' in vars(blocking)"
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize(
    "uwsgi",
    [Uwsgi(1, 1), Uwsgi(0, 0, numproc=1), Uwsgi(0, 1), ModuleType("uwsgi")],
    ids=["a worker", "the only process", "a spooler", "another module of that name"],
)
def test_open_succeeds_in_uwsgi_process_with_threads_enabled(
    uwsgi: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "uwsgi", uwsgi)

    blocking.open().close()
