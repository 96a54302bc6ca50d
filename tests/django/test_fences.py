"""Tests which writes a lost `cache.lock` refuses. `tests/holders` covers the places from which a holder writes."""

from contextlib import suppress
from contextvars import copy_context
from queue import SimpleQueue

import pytest

pytest.importorskip("django")
from django.core.signals import request_finished

from copycat import blocking
from copycat.collections.entry_fence import EntryFence
from copycat.django import Cache
from copycat.django.lock import forget_unreleased_locks
from copycat.errors import LockLostError
from copycat.plugins import Location
from copycat.raft.machine.transaction_outcomes import TransactionOutcomes
from copycat.resource import StateMachine, command
from copycat.util.fences import enclosing_fences


@pytest.fixture
def cache(tmp_path):
    cache = Cache(tmp_path, {})
    with cache._location.copycat:
        yield cache


@pytest.fixture
def stock(cache, tmp_path):
    return Location(tmp_path, setting="STOCK").handle("stock", blocking.DistributedMap[str, int])


def wait_for_timeout(lock):
    while lock.locked():
        lock._location.loop.call(lock._locks.remove, "other")  # a command advances the time of the map


@pytest.mark.parametrize(("outer_seconds", "inner_seconds"), [(0.02, None), (None, 0.02)])
def test_timed_out_lock_fences_other_resources_but_not_the_cache(cache, stock, outer_seconds, inner_seconds):
    outer, inner = cache.lock("outer", timeout=outer_seconds), cache.lock("inner", timeout=inner_seconds)
    with suppress(LockLostError), outer, inner:
        of_task = copy_context()
        wait_for_timeout(outer if outer_seconds else inner)
        with suppress(LockLostError):
            stock.put("a", 1)
        cache.set("a", 1)
    assert (cache.get("a"), stock.put("a", 2)) == (1, None)
    with pytest.raises(LockLostError):
        of_task.run(stock.put, "a", 3)
    assert enclosing_fences.get() == ()


def test_holder_writes_after_an_extension_and_its_tasks_after_the_release(cache, stock):
    with cache.lock("outer"), cache.lock("a", timeout=60) as lock:
        lock.extend(60)
        stock.put("a", 1)
        lock._location.copycat.transaction(lambda each: each.use(stock).put("a", 2))
        of_task = copy_context()
    assert of_task.run(stock.put, "a", 3) == 2


def test_lock_that_is_left_to_its_timeout_or_handed_over_fences_nothing(cache, stock):
    assert cache.lock("once", timeout=0.01).acquire()
    wait_for_timeout(cache.lock("once"))
    handed = cache.lock("a")
    assert handed.acquire(token="ticket")
    cache.lock("a").do_release("ticket")
    assert stock.put("a", 1) is None


def fail_to_acquire(cache, lock):
    assert cache.lock("once", timeout=60).acquire()
    assert not lock.acquire(blocking=False)


@pytest.mark.parametrize(
    "move_on",
    [lambda *_: request_finished.send(None), lambda cache, _: cache.close(), fail_to_acquire],
    ids=["request", "task", "attempt"],
)
def test_kept_lock_that_is_left_to_its_timeout_does_not_fence_later_work(cache, stock, move_on, monkeypatch):
    ours = [each for each in request_finished.receivers if each[1]() is forget_unreleased_locks]
    monkeypatch.setattr(request_finished, "receivers", ours)  # the others need Django's settings
    lock = cache.lock("once", timeout=0.01)
    assert lock.acquire()
    wait_for_timeout(lock)
    with pytest.raises(LockLostError):
        stock.put("a", 1)
    move_on(cache, lock)
    assert stock.put("a", 2) is None


def test_block_stays_fenced_after_a_request_within_it(cache, stock):
    with suppress(LockLostError), cache.lock("a", timeout=0.01) as lock:
        cache.close()
        wait_for_timeout(lock)
        stock.put("a", 1)
    assert stock.get("a") is None


def test_release_through_another_lock_object_ends_the_fence(cache, stock):
    lock = cache.lock("a")
    assert lock.acquire()
    cache.lock("a").do_release(lock.local.token)
    assert stock.put("a", 1) is None


def test_lock_fences_nothing_until_the_cluster_has_the_check(cache, stock, monkeypatch):
    monkeypatch.setattr("copycat.collections.entry_fence.CHECK_VALUES", 21)
    with cache.lock("a"):
        assert stock.put("a", 1) is None


def test_checks_of_a_lock_and_of_a_lost_periodic_run_combine(cache, stock):
    copycat = cache._location.copycat
    results = SimpleQueue()

    def job(run):
        try:
            cache._location.loop.wait(run.term._mark_lost, "a test")
            with cache.lock("a"):
                stock.put("a", 1)
                copycat.transaction(lambda each: each.use(stock).put("a", 2))
        finally:
            results.put(stock.get("a"))

    copycat.start_periodic("job", job, every=86400, first_run_now=True)
    assert results.get(timeout=60) == 2


class Tally(StateMachine, name="tests.django.tally"):
    count: int = 0

    @command
    def add(self) -> None:
        self.count += 1


def test_command_of_a_users_class_under_a_lock_is_no_transaction_with_the_locks(tmp_path, monkeypatch):
    # Its result would wait for a second block, and a replay with edited code could end sessions.
    noted = []
    monkeypatch.setattr(TransactionOutcomes, "add", lambda *arguments, **options: noted.append(arguments))
    options = {"resources": [Tally]}
    cache, location = Cache(tmp_path, {"OPTIONS": {"OPEN": options}}), Location(tmp_path, options, setting="TALLY")
    with location.copycat, cache.lock("a"):
        location.handle("tally", Tally).add()
    assert not noted


def test_write_under_many_locks_checks_each_one_in_linear_time(cache, stock, monkeypatch):
    class CountingFences(tuple):
        def __iter__(self):
            for each in super().__iter__():
                visited.append(each)
                yield each

    def add_counted_check(fence, submit, target, checking):
        return add_check(fence, submit, target, CountingFences(checking))

    visited, add_check = [], EntryFence.add_check
    monkeypatch.setattr(EntryFence, "add_check", add_counted_check)
    locks = [cache.lock(f"lock-{number}") for number in range(20)]
    assert all(lock.acquire() for lock in locks)
    stock.put("a", 1)
    assert len(locks) <= len(visited) <= 2 * len(locks)
    locks[-1]._location.loop.call(locks[-1]._locks.remove, locks[-1].name)
    with pytest.raises(LockLostError):
        stock.put("a", 2)
    cache.close()
    assert stock.get("a") == 1
