"""Tests that the plug-ins pass on the exception of a time limit, and only to the thread that it interrupts."""

import signal
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import UTC, datetime
from unittest.mock import patch

import pytest

from copycat.plugins import _OpenAttempt


@pytest.fixture
def exceed():
    """Return a function during which a signal handler raises TimeoutError."""

    def on_signal(number, frame):
        raise TimeoutError("time limit")

    previous = signal.signal(signal.SIGINT, on_signal)
    yield lambda *arguments: signal.raise_signal(signal.SIGINT)
    signal.signal(signal.SIGINT, previous)


def raises_time_limit():
    return pytest.raises(TimeoutError, match="time limit")


def test_time_limit_ends_the_wait_for_a_location(exceed):
    with patch.object(threading.Condition, "wait", exceed), raises_time_limit():
        _OpenAttempt().wait(1)


def test_time_limit_does_not_reach_a_thread_that_waits_for_the_same_object(exceed, place):
    is_waiting = threading.Event()
    result = Future.result
    others = []

    def make(location):
        if not others:
            others.append(threads.submit(place.once, make))
            is_waiting.wait()
            exceed()
        return "made"

    _ = place.loop
    with ThreadPoolExecutor() as threads, patch.object(Future, "result", lambda self: is_waiting.set() or result(self)):
        with raises_time_limit():
            place.once(make)
        assert others[0].result() == "made"


def test_time_limit_does_not_log_a_user_out(exceed, place):
    override_settings = pytest.importorskip("django.test").override_settings
    pytest.importorskip("tests.django.support").configure_django()
    with override_settings(COPYCAT=str(place)):
        session = pytest.importorskip("copycat.django").SessionStore()
        session["user"] = "ann"
        session.save()
        with patch("pickle.loads", exceed), raises_time_limit():
            session.load()
        assert session.load() == {"user": "ann"}


def test_time_limit_passes_through_celerys_scheduler_and_transport(exceed, url):
    with pytest.importorskip("celery").Celery(broker=url, set_as_current=False) as app:
        app.conf.beat_schedule = {"report": {"task": "report", "schedule": 1}}
        scheduler = pytest.importorskip("copycat.celery").Scheduler(app)
        with patch.object(scheduler, "is_due", exceed), raises_time_limit():
            scheduler._is_due_given_last_run("report", datetime.now(UTC))

        transport = app.connection().transport
        transport._wakeup_pipe = -1, -1
        transport.wake_event_loop()
        with patch("copycat.celery.broker.os", write=exceed), raises_time_limit():
            transport.wake_event_loop()
