"""Tests that a lock of the cache keeps the session of a stalled process in a shared directory."""

import pytest

pytest.importorskip("django")
from copycat.django import Cache


@pytest.mark.parametrize(("timeout", "keeps_session"), [(None, True), (60, False)])
def test_lock_keeps_the_session_on_which_it_depends(tmp_path, timeout, keeps_session):
    cache = Cache(tmp_path, {})
    with cache._location.copycat:
        copycat = cache._location.loop.copycat

        def is_working():
            with copycat.server.session_publisher.find_working([copycat._session.session_id]) as working:
                return bool(working)

        with cache.lock("a", timeout=timeout):
            with cache.lock("b", timeout=timeout):
                assert not cache.lock("a").acquire(blocking=False)
            assert is_working() is keeps_session
        assert not is_working()
