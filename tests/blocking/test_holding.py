"""Tests of blocking `with` scopes that hold locks, permits, queue items and leadership.

A scope holds its resource while its body runs. A thread cannot be cancelled, so the body is notified of a loss instead.
"""

import asyncio
import sys
import threading
import traceback
import weakref
from collections.abc import Callable
from typing import Any

import pytest

from copycat import blocking
from copycat.blocking import (
    DistributedLeaderElection,
    DistributedLock,
    DistributedLocks,
    DistributedMap,
    DistributedQueue,
    DistributedReadWriteLock,
    DistributedSemaphore,
    hold_all,
)
from copycat.blocking.pending import Pending
from copycat.coordination import HeldItem, Retry, Term
from copycat.errors import (
    ConfigurationError,
    LeadershipLostError,
    LockLostError,
    LockTimeoutError,
    NotHeldError,
    Outcome,
    UsageError,
)
from tests.blocking.interrupts import interrupted


@pytest.fixture
def locks(cc: blocking.Copycat) -> list[DistributedLock]:
    return [cc.create("lock", DistributedLock) for _ in range(2)]


@pytest.fixture
def elections(cc: blocking.Copycat) -> list[DistributedLeaderElection]:
    return [cc.create("election", DistributedLeaderElection) for _ in range(2)]


def beside(function: Callable[..., Any], *arguments: Any) -> threading.Thread:
    """Have it called on another thread."""
    thread = threading.Thread(target=function, args=arguments)
    thread.start()
    return thread


# -- locks -------------------------------------------------------------------------------------------------------------


def test_lock_hold_acquires_on_entry_and_releases_on_exit(locks: list[DistributedLock]) -> None:
    first, second = locks
    scope = first.hold(timeout=5)

    with scope as held:
        assert not held.wait(0)
        assert second.try_lock() is None
        with pytest.raises(LockTimeoutError):
            second.lock(timeout=0)
    with pytest.raises(ZeroDivisionError), first.hold():
        raise ZeroDivisionError

    assert (second.try_lock() or 0) > held.token
    second.unlock()
    with pytest.raises(NotHeldError):
        second.unlock()
    with pytest.raises(UsageError, match="a scope can be entered only once"):
        scope.__enter__()


def test_semaphore_hold_releases_permits_on_exit(cc: blocking.Copycat) -> None:
    gpus = cc.create("gpus", DistributedSemaphore)

    with gpus.hold(limit=3), gpus.hold(limit=3, permits=2) as held:
        assert not held.lost
        assert gpus.in_use() == 3
        with pytest.raises(LockTimeoutError), gpus.hold(limit=3, timeout=0):
            pass
    assert gpus.in_use() == 0


def test_queue_take_retries_item_then_dead_letters_it_when_body_raises(cc: blocking.Copycat) -> None:
    jobs = cc.create("jobs", DistributedQueue[int])
    for each in [jobs.start.put(number) for number in (1, 2)]:
        each.join()

    for _ in range(2):
        with pytest.raises(ZeroDivisionError), jobs.take(retry=Retry(attempts=2, pause=0)) as job:
            assert job.item // 0
    assert [dead.item for dead in jobs.dead()] == [1]
    assert jobs.get() == 2
    assert jobs.size() == 0


def test_read_write_lock_allows_multiple_readers_or_one_writer(cc: blocking.Copycat) -> None:
    rules = cc.create("rules", DistributedReadWriteLock)

    with rules.read(), rules.read(), pytest.raises(LockTimeoutError), rules.write(timeout=0):
        pass
    with rules.write():
        assert rules.is_locked()


def test_hold_all_acquires_and_releases_multiple_locks_together(cc: blocking.Copycat) -> None:
    accounts = cc.create("accounts", DistributedLocks[str])
    lock = cc.create("lock", DistributedLock)

    with hold_all(accounts.hold("bob"), lock.hold(), accounts.hold("ann"), timeout=5) as held:
        assert held[2].token < held[0].token
        assert not any(each.lost for each in held)
        assert accounts.is_locked("ann")
        with pytest.raises(LockTimeoutError), hold_all(accounts.hold("cid"), accounts.hold("ann", timeout=0)):
            pass
        assert not accounts.is_locked("cid")
    with pytest.raises(ZeroDivisionError), hold_all(lock.hold(), accounts.hold("ann")):
        raise ZeroDivisionError
    assert [accounts.is_locked("ann"), lock.is_locked()] == [False, False]
    with pytest.raises(ConfigurationError, match="hold_all must be a scope"):
        hold_all(lock)  # type: ignore[arg-type]  # as programs without types may


def test_hold_all_raises_lock_lost_error_when_any_lock_is_deleted(cc: blocking.Copycat) -> None:
    first, second = cc.create("first", DistributedLock), cc.create("second", DistributedLock)

    def work() -> None:
        with hold_all(first.hold(), second.hold()) as held:
            deleting = beside(cc.delete, "second")
            assert held[1].wait(150)
            deleting.join()
            assert first.is_locked()

    with pytest.raises(LockLostError, match="it was deleted"):
        work()
    assert not first.is_locked()


def test_take_many_completes_whole_batch_unless_body_raises(cc: blocking.Copycat) -> None:
    jobs = cc.create("jobs", DistributedQueue[int])
    jobs.put_all(range(5))

    with pytest.raises(ZeroDivisionError), jobs.take_many(2, retry=Retry(pause=0)):
        raise ZeroDivisionError
    with jobs.take_many(10) as taken:
        assert [(job.item, job.attempt) for job in taken] == [(0, 2), (1, 2), (2, 1), (3, 1), (4, 1)]
        jobs.put_back(taken[3])
    assert jobs.get(timeout=0) == 3
    assert jobs.size() == 0


def test_current_leader_can_register_as_candidate_for_next_term(elections: list[DistributedLeaderElection]) -> None:
    """The registration does not wait for the current holder, so it is not a deadlock."""
    elected = threading.Event()
    with elections[0].lead():
        listener = elections[0].on_election(lambda epoch: elected.set())
        assert not elected.is_set()
    assert elected.wait(150)
    listener.close()


def test_reacquiring_lock_on_same_thread_raises_instead_of_deadlocking(locks: list[DistributedLock]) -> None:
    first, second = locks
    with first.hold():
        for wait in (first.lock, second.lock, second.hold().__enter__):
            with pytest.raises(UsageError, match="would wait for itself"):
                wait()
        waiting = beside(lambda: second.unlock(second.lock()))
    waiting.join()
    with hold_all(first.hold()), pytest.raises(UsageError, match="would wait for itself"):
        second.lock()
    assert first.try_lock()


@pytest.mark.long
def test_losing_lock_wakes_holder_and_raises_lock_lost_error_on_exit(locks: list[DistributedLock]) -> None:
    told: list[bool] = []

    def work() -> None:
        with locks[0].hold() as held:
            deleting = beside(locks[1].delete)
            told.append(held.wait())
            deleting.join()

    with pytest.raises(LockLostError, match="it was deleted"):
        work()
    assert told == [True]


@pytest.mark.long
def test_guarded_write_is_rejected_after_lock_is_released(cc: blocking.Copycat, locks: list[DistributedLock]) -> None:
    stock = cc.create("stock", DistributedMap[str, int])
    with locks[0].hold() as held:
        stock.put("apples", 3, guard=held)
        stock.start.put("apples", 4, guard=held).join()
        assert stock.with_guard(held).get("apples") == 4
    token = locks[0].lock()
    stock.put("apples", 5, guard=locks[1].guard(token))  # the other handle knows it by its token
    locks[0].unlock()

    for guard in (held, locks[0].guard(token), locks[1].guard(token)):
        with pytest.raises(LockLostError, match="put on 'stock': not applied") as caught:
            stock.put("apples", 6, guard=guard)
        assert caught.value.outcome is Outcome.NOT_APPLIED
    assert stock.get("apples") == 5


def test_exception_from_body_takes_precedence_over_lock_lost_error(locks: list[DistributedLock]) -> None:
    with pytest.raises(ZeroDivisionError), locks[0].hold():
        assert locks[0].delete() // 0


def test_garbage_collected_scope_releases_its_lock(locks: list[DistributedLock]) -> None:
    """Ctrl-C can arrive between the last line of a `with` block and the first line of `__exit__`."""
    locks[0].hold().__enter__()

    assert locks[1].lock(timeout=150)


@pytest.mark.long
def test_event_loop_keeps_no_reference_to_entered_scope(
    locks: list[DistributedLock], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A reference would delay the release, and the thread's next acquisition would deadlock."""
    is_seen, end = threading.Event(), Pending._set_outcome

    def end_slowly(pending: Pending[Any], result: Any, error: BaseException | None = None) -> None:
        end(pending, result, error)
        is_seen.wait()  # on the loop, which still has the call in hand when the thread has its result

    scope = locks[0].hold()
    with monkeypatch.context() as here:
        here.setattr(Pending, "_set_outcome", end_slowly)
        scope.__enter__()
        kept = weakref.ref(scope)
        del scope
        is_kept = kept() is not None
        is_seen.set()

    assert not is_kept
    assert locks[1].lock(timeout=150)


# -- elections ---------------------------------------------------------------------------------------------------------


def test_election_run_reruns_function_on_calling_thread_after_losing_leadership(
    elections: list[DistributedLeaderElection],
) -> None:
    epochs: list[int] = []

    def lead(term: Term) -> str:
        assert threading.current_thread() is threading.main_thread()
        epochs.append(term.epoch)
        if len(epochs) == 1:
            beside(elections[0].resign).join()
            assert term.wait()
        return "done"

    assert elections[0].run(lead) == "done"
    assert epochs == sorted(set(epochs))
    assert len(epochs) == 2
    assert elections[1].epoch() == 0


def test_election_run_propagates_exception_from_leader_function(elections: list[DistributedLeaderElection]) -> None:
    with pytest.raises(ZeroDivisionError):
        elections[0].run(lambda term: term.epoch // 0)


def test_lead_raises_leadership_lost_error_only_if_another_thread_resigns(
    elections: list[DistributedLeaderElection],
) -> None:
    with elections[0].lead() as term:
        assert elections[0].resign(term.epoch)
    with pytest.raises(LeadershipLostError, match="was released"), elections[0].lead():
        beside(elections[0].resign).join()


def test_leadership_passes_to_next_candidate_when_election_callback_raises(
    elections: list[DistributedLeaderElection],
) -> None:
    told: list[Any] = []
    leads = threading.Event()

    def fail(epoch: int) -> None:
        told.append("elected")
        raise ZeroDivisionError

    def lead(epoch: int) -> None:
        told.append("the next")
        leads.set()

    with elections[0].on_election(fail, on_lost=lambda epoch: told.append("lost")), elections[1].on_election(lead):
        assert leads.wait()
    assert told == ["elected", "lost", "the next"]


@pytest.mark.slow
def test_election_keep_restarts_failed_job_until_copycat_is_closed(
    cc: blocking.Copycat, caplog: pytest.LogCaptureFixture
) -> None:
    begun: list[int] = []
    leads = threading.Event()

    def job(term: Term) -> None:
        begun.append(term.epoch)
        if len(begun) == 1:
            raise OSError("the mail server is away")
        leads.set()
        term.wait()

    keeping = beside(cc.create("job", DistributedLeaderElection).keep, job)
    assert leads.wait()
    cc.close()
    keeping.join()

    assert len(begun) == 2
    assert "the mail server is away" in caplog.text


@pytest.mark.parametrize("call", [DistributedLeaderElection.run, DistributedLeaderElection.keep])
def test_election_rejects_coroutine_function_as_job(cc: blocking.Copycat, call: Callable[..., Any]) -> None:
    async def job(term: Term) -> None: ...

    with pytest.raises(TypeError, match=r"copycat\.blocking needs a plain function, not"):
        call(cc.create("job", DistributedLeaderElection), job)
    with pytest.raises(TypeError, match=r"copycat\.blocking needs a plain function, not"):
        cc.create("job", DistributedLeaderElection).run(lambda term: job(term))


@pytest.mark.long
def test_queue_run_processes_items_concurrently_on_threads(cc: blocking.Copycat) -> None:
    mail = cc.create("mail", DistributedQueue[int])
    together = threading.Barrier(3, timeout=150)
    jobs: list[HeldItem[int]] = []

    def close() -> None:
        for job in jobs:
            assert job.wait()  # until it is done
        mail.close()

    def send(job: HeldItem[int]) -> None:
        together.wait()  # for two others, or this would fail
        jobs.append(job)
        if len(jobs) == 6:
            beside(close)

    for number in range(6):
        mail.put(number)
    mail.run(send, at_once=3)

    assert sorted(job.item for job in jobs) == [*range(6)]
    assert cc.create("mail", DistributedQueue).size() == 0
    with pytest.raises(TypeError, match="needs a plain function"):
        mail.run(asyncio.sleep)


@pytest.mark.long
def test_closing_queue_notifies_running_handler_and_requeues_its_item(cc: blocking.Copycat) -> None:
    mail = cc.create("mail", DistributedQueue[int])
    mail.put(1)
    heard: list[bool] = []

    def send(job: HeldItem[int]) -> None:
        beside(mail.close)
        heard.append(job.wait())

    mail.run(send)

    assert heard == [True]
    assert cc.create("mail", DistributedQueue[int]).get(timeout=150) == 1


def test_interrupted_queue_run_finishes_current_items_and_starts_no_new_items(cc: blocking.Copycat) -> None:
    mail = cc.create("mail", DistributedQueue[int])
    main = threading.main_thread().ident or 0
    done: list[int] = []
    has_begun = threading.Event()

    def send(job: HeldItem[int]) -> None:
        has_begun.set()
        while "shutdown" not in [frame.name for frame in traceback.extract_stack(sys._current_frames()[main])]:
            assert not job.wait(0.001)  # the interrupted thread waits for this one then
        done.append(job.item)

    for number in range(3):
        mail.put(number)
    with interrupted(after=has_begun):
        mail.run(send)

    assert done == [0]
    assert [mail.get(timeout=150) for _ in range(2)] == [1, 2]
