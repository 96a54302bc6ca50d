"""Tests of `Combiner`: threads that wait for the same key share one call, and only an interruption is not shared."""

import os
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

from copycat.util.combining import Combiner
from tests.support.combining import wait_for_requests


@pytest.fixture
def busy():
    """A combiner whose key "busy" is in a round, and a function that ends that round."""
    combiner, began, may_end = Combiner(), Event(), Event()

    def hold(requests):
        began.set()
        may_end.wait()
        return requests

    with ThreadPoolExecutor(1) as thread:
        thread.submit(combiner.call, "busy", 0, hold)
        began.wait()
        yield combiner, may_end.set
        may_end.set()


def call_behind_a_round(busy, handle):
    combiner, end_round = busy
    with ThreadPoolExecutor(3) as threads:
        calls = []
        for number in 1, 2, 3:
            calls.append(threads.submit(combiner.call, "busy", number, handle))
            wait_for_requests(combiner, number)
        end_round()
    return calls


def test_requests_that_arrive_during_a_round_form_the_next_one(busy):
    calls = call_behind_a_round(busy, lambda requests: [(each, tuple(requests)) for each in requests])

    assert [each.result() for each in calls] == [(number, (1, 2, 3)) for number in (1, 2, 3)]


def test_other_keys_do_not_wait_and_leave_nothing_behind(busy):
    combiner, _ = busy

    assert combiner.call("other", 5, lambda requests: requests) == 5
    assert len(combiner._queues) == 1


def test_error_is_raised_in_every_thread_of_its_round(busy):
    rounds = []

    def fail(requests):
        rounds.append(requests)
        raise OSError("outage")

    assert [type(each.exception()) for each in call_behind_a_round(busy, fail)] == [OSError] * 3
    assert rounds == [[1, 2, 3]]


def test_other_threads_repeat_their_requests_after_an_interruption(busy):
    def handle(requests):
        if 1 in requests:
            raise KeyboardInterrupt
        return requests

    first, *others = call_behind_a_round(busy, handle)

    assert isinstance(first.exception(), KeyboardInterrupt)
    assert [each.result() for each in others] == [2, 3]


def test_call_from_a_signal_handler_does_not_wait_for_the_round_of_its_own_thread():
    combiner = Combiner()

    def interrupted(requests):
        return [combiner.call("key", 2, lambda inner: inner) + requests[0]]

    assert combiner.call("key", 1, interrupted) == 3


def test_forked_child_does_not_wait_for_a_round_of_its_parent(busy, monkeypatch):
    combiner, _ = busy
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: -1)

        assert combiner.call("busy", 5, lambda requests: requests) == 5
