"""A timedelta works wherever seconds do."""

from datetime import timedelta

import pytest

from copycat import blocking
from copycat.coordination import Retry
from copycat.errors import ConfigurationError, LockLostError

DAY = timedelta(days=1)  # its `seconds` are 0
MOMENT = timedelta(milliseconds=10)


def test_times_to_live_and_delays(cc):
    pages = cc.create("pages", blocking.DistributedCache, timeout=DAY).with_timeout(DAY)
    pages.start.put("a", 1, ttl=DAY).result(DAY)
    jobs = cc.create("jobs", blocking.DistributedQueue)
    cc.transaction(lambda t: t.use(jobs).put(1, delay=DAY, ttl=2 * DAY, id=1, keep_id=DAY), timeout=DAY)
    assert [pages.ttl("a"), jobs.waiting()[0].delay] == pytest.approx([86400, 86400], abs=100)
    for ttl in (-DAY, timedelta(0)):
        with pytest.raises(ConfigurationError):
            pages.put("a", 1, ttl=ttl)
        with pytest.raises(ConfigurationError):
            jobs.put(1, ttl=ttl, delay=DAY)


def test_waits_and_leases(cc):
    lock = cc.create("lock", blocking.DistributedLock)
    with blocking.hold_all(lock.hold(lease=DAY), timeout=DAY) as (held,):
        assert not held.wait(MOMENT)
        assert lock.try_lock(timeout=timedelta(0)) is None
    with pytest.raises(LockLostError), lock.hold(timeout=DAY, lease=MOMENT) as held:
        held.wait(DAY)


def test_options(tmp_path):
    assert Retry(pause=MOMENT, pause_max=DAY) == Retry(pause=0.01, pause_max=86400)
    with blocking.open(tmp_path / "data", timeout=DAY, session_timeout=500 * MOMENT, level_after=DAY) as cc:
        assert cc.backup(tmp_path / "backup", timeout=DAY).size
