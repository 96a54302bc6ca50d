"""Without the GIL, a new thread inherits the context variables of the code that starts it."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar, copy_context
from queue import SimpleQueue

import pytest

import copycat
from copycat import blocking, function_cache, plugins
from copycat.errors import LockLostError
from tests.holders.places import THREADS_INHERIT_CONTEXT

pytestmark = pytest.mark.slow

request_id = ContextVar("request_id", default=None)


@pytest.fixture
def cc():
    with blocking.open() as opened:
        yield opened


def is_refused(counter):
    try:
        counter.add()
    except LockLostError:
        return True
    return False


def start_in_lost_block(cc, start):
    """Call `start` inside a block that then loses its lock, and return its result."""
    with suppress(LockLostError), cc.create("lock", blocking.DistributedLock).hold() as held:
        started = start()
        held._mark_lost("the test has taken it away")
    return started


def test_pool_whose_workers_started_in_a_lost_block_can_write(cc):
    visits = cc.create("visits", blocking.DistributedCounter)
    all_workers = threading.Barrier(8)

    def write(_):
        all_workers.wait()
        return is_refused(visits)

    with ThreadPoolExecutor(8) as pool:
        start_in_lost_block(cc, lambda: list(pool.map(lambda _: all_workers.wait(), range(8))))
        assert list(pool.map(write, range(8))) == [False] * 8


def test_function_that_a_lost_block_has_passed_to_a_pool_with_its_context_is_fenced(cc):
    visits = cc.create("visits", blocking.DistributedCounter)
    with ThreadPoolExecutor(1) as pool:
        context = start_in_lost_block(cc, lambda: pool.submit(copy_context().run, copy_context).result())
        assert not pool.submit(is_refused, visits).result()
        assert pool.submit(context.run, is_refused, visits).result()  # as in `asyncio.to_thread`


def test_thread_that_a_lost_block_has_started_is_fenced_if_it_inherits_the_context(cc):
    visits = cc.create("visits", blocking.DistributedCounter)
    may_write = threading.Event()
    outcomes = []
    thread = threading.Thread(target=lambda: may_write.wait() and outcomes.append(is_refused(visits)))
    start_in_lost_block(cc, thread.start)
    may_write.set()
    thread.join()
    assert outcomes == [bool(THREADS_INHERIT_CONTEXT)]


def test_listeners_do_not_keep_the_variables_of_the_call_that_has_started_their_thread():
    seen = SimpleQueue()

    def handle_request():
        request_id.set(7)
        with blocking.open() as cc:
            visits = cc.create("visits", blocking.DistributedCounter)
            visits.on_change(lambda _: seen.put(request_id.get()))
            visits.add()
            return seen.get(timeout=60)

    assert copy_context().run(handle_request) is None


def test_location_does_not_keep_the_variables_of_the_call_that_has_opened_it(tmp_path, monkeypatch):
    seen = []
    monkeypatch.setattr(plugins, "open_copycat", lambda *_, **__: seen.append(request_id.get()) or copycat.open())
    context = copy_context()
    context.run(request_id.set, 7)
    context.run(lambda: plugins.Location(tmp_path, setting="STORE").copycat)
    assert seen == [None]


def test_context_that_outlives_a_cached_call_waits_for_the_next_computation(cc, monkeypatch):
    timeouts = []
    get_or_lock = function_cache.Computation.get_or_lock
    monkeypatch.setattr(function_cache._CachedCall, "_lock_directly", lambda *_: False)
    monkeypatch.setattr(
        function_cache.Computation,
        "get_or_lock",
        lambda self, seconds: timeouts.append(seconds) or get_or_lock(self, seconds),
    )
    contexts = []

    @copycat.FunctionCache(cc).memoize(ttl=60)
    def report() -> int:
        contexts.append(copy_context())  # as a thread or a task does
        return 1

    report()
    report.invalidate()
    contexts[0].run(report)
    assert timeouts[1] == timeouts[0] != 0
