"""The lock of a `Location` fences the user's own writes, but not those of a framework."""

import asyncio
from contextlib import contextmanager

import pytest

from copycat import blocking
from copycat.collections import DistributedMap
from copycat.function_cache import FunctionCache
from copycat.plugins import FrameworkLocation, Location
from tests.coordination.fences import assert_refused, lose, reported_at_exit

pytestmark = pytest.mark.slow

LARGE = "x" * (2 << 20)


@pytest.fixture
def place(tmp_path):
    place = Location(tmp_path, setting="DATA")
    with place.copycat:
        yield place


@contextmanager
def lost_block(place):
    with reported_at_exit(), place.handle("lock", blocking.DistributedLock) as held:
        lose(place.copycat)
        assert held.lost
        try:
            yield
        except Exception as error:
            pytest.fail(f"the block raised {error!r}")


def test_every_way_to_write_through_a_location_is_fenced(place):
    stock = place.handle("stock", DistributedMap)
    with lost_block(place):
        assert_refused(place.handle("stock", blocking.DistributedMap).put, "a", 1)
        assert_refused(place.copycat.create("stock", blocking.DistributedMap).put, "a", 1)
        assert_refused(place.loop.wait, stock.put, "a", 1)
        assert_refused(place.loop.call, stock.put, "a", 1)
        assert_refused(place.loop.start(stock.put, "a", 1).get)
        assert_refused(asyncio.run, place.loop.reach(stock.put, "a", 1))
    assert place.loop.wait(stock.put, "a", 2) is None


def test_user_and_framework_share_a_copycat_but_no_handle(place):
    framework = FrameworkLocation(str(place), setting="CACHE")
    assert framework.copycat is place.copycat
    with lost_block(place):
        framework.handle("stock", blocking.DistributedMap).put("a", 1)
        assert_refused(place.handle("stock", blocking.DistributedMap).put, "a", 2)


def test_location_stays_strict_under_the_pytest_fixtures(copycat_blocking, place):
    with lost_block(place):
        assert_refused(place.handle("stock", blocking.DistributedMap).put, "a", 1)


def test_lost_block_invalidates_a_cached_function(place):
    prices = iter([1, 2])

    @FunctionCache(str(place)).memoize(ttl=600)
    def price() -> int:
        return next(prices)

    assert (price(), price()) == (1, 1)
    with lost_block(place):
        price.invalidate()
    assert price() == 2


def test_lost_block_writes_to_the_cache_of_django(place):
    pytest.importorskip("django")
    from copycat.django import Cache

    cache = Cache(str(place), {})
    cache.set("old", 1)
    with lost_block(place), cache.lock("inner"):
        cache.delete("old")
        cache.set("new", LARGE)
    assert cache.get_many(["old", "new"]) == {"new": LARGE}


def test_lost_block_acknowledges_messages_and_stores_results_of_celery(place, url):
    celery = pytest.importorskip("celery")
    pytest.importorskip("copycat.celery")
    app = celery.Celery(broker=url, backend=url, set_as_current=False)
    with app, app.connection() as connection, lost_block(place):
        with connection.SimpleQueue("jobs") as jobs:
            jobs.put(LARGE)
            jobs.get_nowait().ack()
            assert jobs.qsize() == 0
            jobs.queue.delete()
        app.backend.store_result("id", LARGE, "STARTED")
        app.backend.store_result("id", 1, "SUCCESS")
        assert app.backend.get_result("id") == 1
    (parts,) = place.copycat.paths("celery/parts")
    assert place.handle(parts, blocking.DistributedMap).size() == 0


def test_lost_block_counts_hits_of_limits(place, url):
    pytest.importorskip("copycat.limits")
    storage = pytest.importorskip("limits.storage").storage_from_string(url)
    with lost_block(place):
        assert storage.incr("ann", 600) == 1


def test_lost_block_sends_to_a_channel(place):
    layer = pytest.importorskip("copycat.channels").Layer(str(place))
    with lost_block(place):
        asyncio.run(layer.send("jobs", {"type": "failed"}))
    assert asyncio.run(layer.receive("jobs")) == {"type": "failed"}
