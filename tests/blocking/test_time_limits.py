"""Tests that the exception of a time limit reaches the program, wherever it interrupts a blocking call."""

import _imp
import asyncio
import ctypes
import gc
import signal
import sys
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from importlib.util import find_spec
from itertools import count

import pytest

from copycat import blocking
from copycat.errors import Outcome, application_error
from copycat.raft.protocol.operations import recreate_exception
from copycat.util import system
from copycat.util.interruptions import is_interruption
from tests.support.rivals import as_rival


class TimeLimitError(Exception):
    pass


@dataclass
class Order:
    items: tuple[int, ...]


def raise_by_one_shot_handler():
    def handler(*_):
        signal.signal(signal.SIGINT, previous)
        raise TimeLimitError("too slow")

    previous = signal.signal(signal.SIGINT, handler)
    signal.raise_signal(signal.SIGINT)


def raise_like_a_timer_thread():
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(threading.get_ident()), ctypes.py_object(TimeLimitError))
    while True:
        time.sleep(0)


each_limit = pytest.mark.parametrize("expire", [raise_by_one_shot_handler, raise_like_a_timer_thread])


@each_limit
def test_time_limit_is_an_interruption(expire):
    with pytest.raises(TimeLimitError) as caught:
        expire()
    assert is_interruption(caught.value)


@pytest.mark.parametrize(
    "code", ["raise TimeoutError", "assert 0", "{}[()]", "next(iter(()))", "b'\\xff'.decode()", "int('')", "1 / 0"]
)
def test_ordinary_failure_is_no_interruption(code):
    with pytest.raises(Exception) as caught:  # any class
        exec(compile(code, "", "exec", optimize=0))
    assert not is_interruption(caught.value)


def is_interrupted_at(position, call):
    """Raise a time limit when `call` enters its n-th function of Copycat. Return False if it enters fewer."""
    entered = 0

    def trace(frame, *_):
        nonlocal entered
        # Python discards the exceptions of finalizers, and of generators that it closes.
        if "copycat." in frame.f_globals.get("__name__", "") and frame.f_code.co_name not in ("_finalize", "<genexpr>"):
            entered += 1
            if entered == position:
                del frame  # otherwise this function would pass for a signal handler
                raise_like_a_timer_thread()

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    except TimeLimitError:
        return True
    finally:
        sys.settrace(previous)
    assert entered < position, "the time limit was swallowed"
    return False


@pytest.mark.slow
def test_time_limit_ends_reads_and_writes_in_any_function(tmp_path):
    with blocking.open(tmp_path, shared=True) as cc:
        orders = cc.create("orders", blocking.DistributedMap[str, Order])
        order = Order((1, 2))
        orders.put("key", order)
        while system.HAS_SHARED_MEMORY and not cc.local_read_counts["hits"]:
            orders.get("key")
        for call in (
            lambda: orders.get("key"),
            lambda: orders.get_many(["key"]),
            lambda: orders.contains_key("key"),
            lambda: orders.put("key", order),
        ):
            for position in count(1):
                call()
                if not is_interrupted_at(position, call):
                    break
            assert position > 3
        assert orders.get("key") == order


@each_limit
def test_time_limit_ends_a_transaction_that_has_a_conflict(expire):
    with blocking.open() as cc:
        stock = cc.create("stock", blocking.DistributedMap[str, int])

        def function(transaction):
            if transaction.use(stock).get("key") is None:
                as_rival(stock.put, "key", 1)
                expire()

        with pytest.raises(TimeLimitError):
            cc.transaction(function)


@each_limit
@pytest.mark.parametrize("method", ["run", "keep"])
def test_time_limit_ends_a_leader_that_would_campaign_again(method, expire):
    with blocking.open() as cc:
        election = cc.create("election", blocking.DistributedLeaderElection)
        terms = []

        def lead(term):
            terms.append(term)
            if len(terms) > 1:
                raise SystemExit("the time limit was swallowed")
            if method == "run":
                term._mark_lost("the session may have ended")
            expire()

        with pytest.raises(TimeLimitError):
            getattr(election, method)(lead)


def test_time_limit_ends_the_recreation_of_a_state_machines_exception():
    limits = [raise_like_a_timer_thread]

    class SoldOutError(Exception):
        def __init__(self, text):
            if limits:
                limits.pop()()

    with pytest.raises(TimeLimitError):
        recreate_exception(
            application_error("SoldOutError", "none left", Outcome.APPLIED), [({"SoldOutError": SoldOutError}, None)]
        )


def test_successful_calls_run_no_finalizer_that_would_discard_a_time_limit(cc):
    def make_calls():
        stock.put("key", 1)
        stock.start.put("key", 2)
        stock.update("key", lambda count: count + 1)
        assert list(stock.items()) == [("key", 3)]
        with first:
            pass
        with blocking.hold_all(first.hold(), second.hold()):
            pass
        first.lock()
        first.unlock()
        with stock.mirror(), group.join("ann"):
            pass

    def record(frame, event, _argument):
        if event == "call" and frame.f_code.co_name in ("__del__", "_finalize"):
            finalizers.append(frame.f_code.co_qualname)

    stock = cc.create("stock", blocking.DistributedMap[str, int])
    group = cc.create("group", blocking.DistributedGroup)
    first, second = (cc.create(name, blocking.DistributedLock) for name in ("first", "second"))
    finalizers, previous = [], sys.getprofile()
    gc.collect()  # the garbage of other tests
    sys.setprofile(record)
    try:
        for _ in range(20):
            make_calls()
    finally:
        sys.setprofile(previous)
    assert finalizers == []


@pytest.mark.parametrize("kind", ["update", "items"])
def test_finalizer_raises_nothing_if_a_time_limit_has_interrupted_the_constructor(cc, monkeypatch, kind):
    stock = cc.create("stock", blocking.DistributedMap[str, int])
    call = {"update": lambda: stock.update("key", lambda _: 1), "items": lambda: list(stock.items())}[kind]
    errors = []
    monkeypatch.setattr(sys, "unraisablehook", lambda failed: errors.append(repr(failed.exc_value)))
    for position in count(1):
        if not is_interrupted_at(position, call):
            break
    gc.collect()
    assert errors == []


def test_call_returns_after_a_time_limit_has_leaked_the_import_lock(monkeypatch):
    async def import_on_loop():
        _imp.acquire_lock()  # the first step of every import
        _imp.release_lock()
        return "imported"

    monkeypatch.setattr(system, "SIGNAL_POLL_SECONDS", 0.01)
    with blocking.open() as cc:
        _imp.acquire_lock()  # as an import leaves it if a signal handler raises just after this step
        try:
            assert cc._bridge.start(import_on_loop).get(20) == "imported"
        finally:
            with suppress(RuntimeError):
                _imp.release_lock()


def test_call_during_an_import_leaves_the_import_lock_alone(monkeypatch):
    class Finder:
        def find_spec(self, name, path, target=None):
            if name == "found_through_copycat":
                cc._bridge.wait(asyncio.sleep, 0.05)

    monkeypatch.setattr(system, "SIGNAL_POLL_SECONDS", 0.01)
    with blocking.open() as cc:
        monkeypatch.setattr(sys, "meta_path", [Finder(), *sys.meta_path])
        assert find_spec("found_through_copycat") is None  # it raises RuntimeError if it has lost its lock
