"""The garbage collector may close a generator on one of Copycat's own threads, which must not wait there."""

import threading
from contextlib import ExitStack

import pytest

from copycat import blocking
from copycat.errors import UsageError
from copycat.plugins import Location


@pytest.fixture
def place(tmp_path):
    location = Location(tmp_path / "data", setting="COPYCAT")
    with location.copycat:
        yield location


def stream(scope):
    with scope:
        yield


@pytest.mark.parametrize("thread", ["client", "replica"])
@pytest.mark.parametrize("style", ["hold", "hold_all", "acquire"])
def test_generator_that_is_closed_on_an_own_thread_releases_its_lock(place, thread, style):
    lock = place.handle("lock", blocking.DistributedLock)
    if style == "acquire":
        lock.acquire()
        scope = ExitStack()
        scope.callback(lock.release)
    else:
        scope = lock.hold() if style == "hold" else blocking.hold_all(lock.hold())
    next(words := stream(scope))
    errors, closed = [], threading.Event()

    def close():
        try:
            words.close()
        except UsageError as error:
            errors.append(error)
        closed.set()

    if thread == "client":
        place.loop.tell(close)
    else:
        holder = [each for each in threading.enumerate() if each.name == "copycat-holder"][-1]
        holder._target.args[0].call_soon_threadsafe(close)
    assert closed.wait(10)
    assert len(errors) == (style == "acquire")
    assert lock.acquire(timeout=10)


def test_explicit_close_of_a_generator_waits_for_the_release(cc):
    scope = cc.create("lock", blocking.DistributedLock).hold()
    next(words := stream(scope))
    cc._bridge.tell(lambda: threading.Event().wait(0.1))
    words.close()
    assert scope._grant._is_released
