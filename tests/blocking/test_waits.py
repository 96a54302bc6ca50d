"""Tests that Ctrl-C interrupts every blocking wait, and leaves nothing held for the interrupted thread."""

import asyncio
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from copycat import blocking
from copycat.blocking import DistributedGroup, DistributedLeaderElection, DistributedLock, DistributedTopic, hold_all
from copycat.errors import NoLeaderError
from copycat.io.transport import LocalTransport
from tests.blocking.interrupts import interrupted, interrupted_at
from tests.support.threads import NewThreads


def hold(cc: blocking.Copycat) -> None:
    with cc.create("lock", DistributedLock).hold():
        raise AssertionError("another holds it")


def be_told_of_a_loss(cc: blocking.Copycat) -> None:
    with cc.create("another lock", DistributedLock).hold() as held:
        held.wait()


WAITS: dict[str, Callable[[blocking.Copycat], Any]] = {
    "a lock": lambda cc: cc.create("lock", DistributedLock).lock(),
    "a lock with time": lambda cc: cc.create("lock", DistributedLock).try_lock(timeout=150),
    "a scope": hold,
    "a leadership": lambda cc: cc.create("election", DistributedLeaderElection).run(lambda term: None),
    "an operation": lambda cc: cc._bridge.start(asyncio.Event().wait).get(),
    "the loss of a lock": be_told_of_a_loss,
    "messages": lambda cc: next(cc.create("topic", DistributedTopic[str]).messages()),
}


@pytest.mark.long
@pytest.mark.parametrize("what", WAITS)
def test_ctrl_c_interrupts_blocking_wait_and_leaves_nothing_held(what: str, cc: blocking.Copycat) -> None:
    lock, election = cc.create("lock", DistributedLock), cc.create("election", DistributedLeaderElection)
    lock.lock()
    cc._bridge.wait(election._awaited._acquire, "lead", None, lambda term: term)  # not by a body of this thread
    with interrupted():
        WAITS[what](cc)
    lock.unlock()
    election.resign()

    assert not [path for path in cc.paths(resource=DistributedLock) if cc.get(path, DistributedLock).is_locked()]
    assert election.epoch() == 0


def hold_shortly(lock: DistributedLock) -> None:
    with lock.hold():
        pass


def hold_together_shortly(lock: DistributedLock) -> None:
    with hold_all(lock.hold()):
        pass


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("take", [DistributedLock.lock, hold_shortly, hold_together_shortly])
def test_ctrl_c_at_any_line_of_acquisition_leaves_lock_free(
    take: Callable[[DistributedLock], Any], cc: blocking.Copycat
) -> None:
    first, second = (cc.create("lock", DistributedLock) for _ in range(2))
    line = 0
    while interrupted_at(line, lambda: take(first)):
        second.lock(timeout=150)
        second.unlock()
        line += 1

    assert line > 30


class SoftTimeLimitError(Exception):
    """What a signal handler raises, such as Celery's."""


def _raise_soft_time_limit() -> None:
    raise SoftTimeLimitError


@pytest.mark.nightly
def test_signal_handler_exception_in_election_run_releases_leadership_and_propagates(cc: blocking.Copycat) -> None:
    first, second = (cc.create("election", DistributedLeaderElection) for _ in range(2))

    lines, is_swallowed = 0, None
    while is_swallowed is None:
        with suppress(SoftTimeLimitError):
            is_swallowed = interrupted_at(lines, lambda: first.run(lambda term: None), _raise_soft_time_limit)
        with second.lead(timeout=150):
            lines += 1

    assert lines > 30
    assert not is_swallowed


def _is_before_first_line_of_exit(error: BaseException) -> bool:
    *_, interrupted_frame, _tracer, _handler = traceback.extract_tb(error.__traceback__)
    return (interrupted_frame.name, interrupted_frame.line) == ("__exit__", "try:")


@pytest.mark.nightly_after(1)
@pytest.mark.long
def test_keeping_reference_to_interrupt_exception_does_not_keep_lock_held(cc: blocking.Copycat) -> None:
    """One exception is allowed: an interrupt before the first line of `__exit__` keeps the lock until it is dropped."""
    first, second = (cc.create("lock", DistributedLock) for _ in range(2))
    line = 0
    is_interrupted = True
    while is_interrupted:
        is_interrupted = False
        try:
            interrupted_at(line, lambda: hold_shortly(first), _raise_soft_time_limit)
        except SoftTimeLimitError as error:
            is_interrupted = True
            if not _is_before_first_line_of_exit(error):
                second.lock(timeout=150)
                second.unlock()
        line += 1

    assert line > 30


@pytest.mark.nightly_after(1)
@pytest.mark.long
def test_ctrl_c_at_any_line_of_join_leaves_no_stale_group_member(cc: blocking.Copycat) -> None:
    workers = cc.create("workers", DistributedGroup[str])

    def stay_shortly() -> None:
        with workers.join("a"):
            pass

    line = 0
    with workers.join("b") as team:
        while interrupted_at(line, stay_shortly):
            team.reached()
            team.wait_for(lambda team: set(team) == {"b"}, timeout=150)
            line += 1

    assert line > 30


def test_ctrl_c_aborts_open_waiting_for_leader_and_frees_directory(tmp_path: Path) -> None:
    threads = NewThreads()
    with interrupted():
        blocking.open(tmp_path, id="a", members="a=127.0.0.1:1,b=127.0.0.1:2", transport=LocalTransport())

    assert "copycat-blocking" not in threads.names()
    with pytest.raises(NoLeaderError):  # for the directory is free
        blocking.open(tmp_path, id="a", members="a=127.0.0.1:1,b=127.0.0.1:2", transport=LocalTransport(), timeout=0.1)
