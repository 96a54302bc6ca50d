"""Tests that a lock of the cache keeps the session of a stalled process in a shared directory."""

import time
from functools import partial

import pytest

pytest.importorskip("django")
from copycat.django import Cache


def _is_working(copycat):
    with copycat.server.session_publisher.find_working([copycat._session.session_id]) as working:
        return bool(working)


@pytest.mark.parametrize(("timeout", "keeps_session"), [(None, True), (60, False)])
def test_lock_keeps_the_session_on_which_it_depends(tmp_path, timeout, keeps_session):
    cache = Cache(tmp_path, {})
    with cache._location.copycat:
        is_working = partial(_is_working, cache._location.loop.copycat)
        with cache.lock("a", timeout=timeout):
            with cache.lock("b", timeout=timeout):
                assert not cache.lock("a").acquire(blocking=False)
            assert is_working() is keeps_session
        assert not is_working()


def test_lock_that_another_process_has_released_keeps_no_session(tmp_path, monkeypatch):
    monkeypatch.setattr("copycat.django.lock.HOLDER_CHECK_SECONDS", 0.01)
    cache = Cache(tmp_path, {})
    with cache._location.copycat:
        copycat = cache._location.loop.copycat
        acquisitions = copycat._session.holders.explicit_locks
        lock = cache.lock("a")
        assert lock.acquire(token="ticket")
        time.sleep(0.05)  # for several checks
        assert _is_working(copycat)
        assert cache._location.loop.call(lock._locks.remove, lock.name)  # as `do_release` does elsewhere
        deadline = time.monotonic() + 30
        while acquisitions and time.monotonic() < deadline:
            time.sleep(0.01)
        assert not acquisitions
        assert not lock.locked()  # this also waits until the event loop has finished the check
        assert not _is_working(copycat)
