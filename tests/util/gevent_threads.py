"""Checks of Copycat's real threads under gevent: `python gevent_threads.py DIRECTORY CHECK`."""

from importlib import import_module
from typing import Any

gevent: Any = import_module("gevent")
monkey: Any = import_module("gevent.monkey")
monkey.patch_all()

# ruff: noqa: E402  # gevent must patch first
import asyncio
import errno
import logging
import os
import resource
import sys
import threading
from collections.abc import Callable

from copycat.util.gate import Gate, new_lock
from copycat.util.loop_thread import LoopThread
from copycat.util.open_files import open_protected_from_forks
from copycat.util.threads import ManagedThread, start_application_thread

directory, check = sys.argv[1:]
real_sleep = monkey.get_original("time", "sleep")


def start(work: Callable[[], object]) -> ManagedThread:
    thread = ManagedThread(work, "copycat-test")
    thread.start()
    return thread


def spin_until(condition: Callable[[], object]) -> None:
    """Wait without running the hub, as a busy thread does."""
    while not condition():
        real_sleep(0.001)


def greenlet_gets_the_logging_lock_after_a_thread_has_logged_twice() -> None:
    lock: Any = logging.Handler().lock
    is_held = Gate()

    def log_twice() -> None:
        with lock:
            is_held.open()
            spin_until(lock._block.linkcount)
        with lock:
            real_sleep(0.05)  # the greenlet finds the lock taken again

    thread = start(log_twice)
    is_held.wait()
    with lock:
        thread.join()


def exiting_thread_wakes_the_waiters_of_its_last_lock() -> None:
    lock: Any = threading.Lock()
    is_held = Gate()

    def hold() -> None:
        gevent.sleep(0.001)
        with lock:
            is_held.open()
            spin_until(lock.linkcount)

    thread = start(hold)
    is_held.wait()
    with lock:
        thread.join()


def busy_greenlet_does_not_delay_the_next_holder_of_a_lock() -> None:
    lock = new_lock()
    with lock:
        thread = start(lock.acquire)
        gevent.sleep(0.05)
        assert thread.is_alive()
    spin_until(lambda: not thread.is_alive())


def lock_excludes_threads_and_greenlets_while_its_holder_waits() -> None:
    lock = new_lock()
    total = 0

    def add() -> None:
        nonlocal total
        for _ in range(20):
            with lock:
                with lock:
                    before = total
                gevent.sleep(0.0001)
                total = before + 1

    with lock:
        impatient = gevent.spawn(add)
        workers = [gevent.spawn(add), gevent.spawn(add), start(add), start(add)]
        impatient.kill()
    for each in workers:
        each.join()
    assert total == 80


def hub_reenters_the_lock_of_its_waiting_greenlet() -> None:
    lock, has_entered = new_lock(), Gate()

    def handle_signal() -> None:
        with lock:
            has_entered.open()

    with lock:
        gevent.get_hub().loop.run_callback(handle_signal)
        assert has_entered.wait()
    start(lock.acquire).join()


def interrupted_start_of_a_loop_leaves_no_thread() -> None:
    def interrupt() -> int:
        starting = gevent.spawn(LoopThread("copycat-test").start)
        gevent.sleep(0.05)
        starting.kill()
        return os.open(os.devnull, os.O_RDONLY)

    open_protected_from_forks(interrupt)  # meanwhile, the new thread cannot create its hub
    gevent.sleep(0.05)
    for each in threading.enumerate():
        if each.name == "copycat-test":
            each.join()


def children_of_concurrent_forks_can_open_files() -> None:
    def open_file() -> None:
        open_protected_from_forks(lambda: os.open(os.devnull, os.O_RDONLY))

    def fork() -> int:
        if not (child := os.fork()):
            monkey.get_original("_thread", "start_new_thread")(lambda: (open_file(), os._exit(0)), ())
            real_sleep(30)  # the copy of the other greenlet must not run
            os._exit(1)
        return os.waitpid(child, 0)[1]

    os.register_at_fork(before=lambda: gevent.sleep(0.01))  # it runs while Copycat's hook holds its lock
    open_file()
    forks = [gevent.spawn(fork) for _ in range(2)]
    assert [each.get() for each in forks] == [0, 0]


def member_leaves_no_close_to_gevent() -> None:
    from copycat import blocking

    def close(descriptor: int, patched: Callable[[int], None] = os.close) -> None:
        if not os.path.isfile(descriptor):
            deferred.append(sys._getframe(1).f_code)
        patched(descriptor)

    deferred: list[object] = []
    monkey.saved["os"].setdefault("close", os.close)  # older versions of gevent leave it alone
    os.close = close  # type: ignore[assignment]  # to see its callers
    with blocking.open(f"{directory}/{'long' * 30}", shared=True) as cc:
        cc.create("counter", blocking.DistributedCounter).add()
    assert not deferred, deferred


def real_thread_closes_a_copycat_of_a_greenlet() -> None:
    from copycat import blocking

    start(blocking.open(directory).close).join()
    assert [each.name for each in threading.enumerate() if each.name.startswith("copycat")] == []


def thread_runs_without_free_descriptors() -> None:
    gevent.get_hub()
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
    has_run = Gate()
    start(has_run.open).join()
    assert has_run.is_open


def lookup_without_free_descriptors_raises() -> None:
    from copycat.io.transport.tcp import DialError, TcpTransport, resolve_host
    from copycat.util.address import Address

    async def look_up() -> None:
        transport = TcpTransport()
        assert await resolve_host(Address("localhost", 1))
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
        dial = transport.connect(Address("localhost", 1), b"", lambda *_: None)
        (error,) = await asyncio.gather(dial, return_exceptions=True)
        assert isinstance(error, DialError)
        assert "open files" in error.reason

    asyncio.run(look_up())


def application_thread_outlives_the_thread_that_starts_it() -> None:
    may_finish, has_finished = Gate(), Gate()
    start(lambda: start_application_thread(lambda: may_finish.wait() and has_finished.open(), "test")).join()
    may_finish.open()
    assert has_finished.wait()


def disk_failure_ends_the_process_although_logging_blocks() -> None:
    disk: Any = import_module("copycat.raft.server.storage.disk")
    disk.FINAL_LOG_TIMEOUT_SECONDS = 0.01
    disk.EXIT_STATUS = 0
    disk._log.addFilter(lambda _record: spin_until(bool))
    disk.exit_on_disk_failure(OSError(errno.EIO, "failed"))
    raise AssertionError("the process continues")


globals()[check]()
