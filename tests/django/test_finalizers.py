"""A generator that holds `cache.lock` releases it on whichever thread the garbage collector closes it."""

from contextlib import suppress
from functools import partial

import pytest

from copycat.django.lock import CacheLock
from copycat.errors import LockLostError
from copycat.plugins import Location
from tests.blocking.finalizers import THREADS, Process, acquired, finally_calling, stream
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow


@pytest.fixture
def process(tmp_path):
    location = Location(tmp_path / "data", setting="COPYCAT")
    process = Process(lambda: location.copycat)
    process.cache_lock = partial(CacheLock, location, "locks", "export")
    with process.cc:
        yield process


@pytest.mark.parametrize("thread_local", [True, False])
@pytest.mark.parametrize("hold", [lambda lock: lock, acquired], ids=["with", "acquire"])
def test_closed_generator_releases_its_lock(process, hold, thread_local):
    lock = process.cache_lock(thread_local=thread_local)
    for thread in (*THREADS, "application"):
        assert process.run_on(thread, stream(hold(lock)).close) is None
        block_until(lambda: not lock.locked())


@pytest.mark.parametrize("hold", [lambda lock: lock, acquired], ids=["with", "acquire"])
def test_generator_whose_lock_has_expired_does_not_release_the_next_holders(process, hold):
    lock = process.cache_lock()
    streams = []
    process.run_on("application", lambda: streams.append(stream(hold(lock))))
    lock._location.loop.wait(lock._locks.clear)

    with hold(lock):
        process.run_on("client", streams[0].close)
        assert lock.owned()


def test_generator_that_did_not_get_the_lock_does_not_release_it(process):
    lock = process.cache_lock()
    with acquired(lock):
        process.run_on("application", partial(lock.acquire, blocking=False))
        process.run_on("client", stream(suppress(LockLostError), finally_calling(lock.release)).close)
        assert lock.owned()


@pytest.mark.parametrize("thread", ["client", "application"])
def test_closed_generator_that_asks_first_releases_its_lock(process, thread):
    lock = process.cache_lock()
    lock.acquire()
    assert process.run_on(thread, stream(finally_calling(lambda: lock.owned() and lock.release())).close) is None
    block_until(lambda: not lock.locked())


def test_other_thread_cannot_release_outside_a_generator(process):
    with acquired(lock := process.cache_lock()):
        assert isinstance(process.run_on("application", lock.release), LockLostError)
        assert lock.owned()


def test_closed_generator_releases_a_lock_that_its_block_has_acquired_again(process):
    lock = process.cache_lock()
    rows = stream(lock)
    lock.release()
    lock.acquire()
    rows.close()
    assert not lock.locked()
