"""Tests of the storage for `limits`: each rate-limiting strategy counts the hits of all processes."""

import runpy
import shutil
from pathlib import Path

import pytest

from copycat.blocking import DistributedMap
from copycat.errors import ConflictError, CopycatError
from copycat.plugins import Location
from tests.support.repository import ROOT

limits = pytest.importorskip("limits")
pytest.importorskip("copycat.limits")

EXAMPLES = ROOT / "examples"
STRATEGIES = [
    limits.strategies.FixedWindowRateLimiter,
    limits.strategies.MovingWindowRateLimiter,
    limits.strategies.SlidingWindowCounterRateLimiter,
]


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_storages_with_same_url_share_hit_counts(strategy: type, url: str) -> None:
    one, other = (strategy(limits.storage.storage_from_string(url)) for _ in range(2))
    three_an_hour = limits.parse("3/hour")

    assert [each.hit(three_an_hour, "ann") for each in (one, other, one, other)] == [True, True, True, False]
    assert (one.test(three_an_hour, "ann"), one.test(three_an_hour, "bob")) == (False, True)
    assert other.get_window_stats(three_an_hour, "ann").remaining == 0
    assert one.hit(three_an_hour, "cid", cost=4) is False
    is_sliding = strategy is limits.strategies.SlidingWindowCounterRateLimiter
    if not is_sliding or hasattr(limits.storage.SlidingWindowCounterSupport, "clear_sliding_window"):  # not in 4.1
        one.clear(three_an_hour, "ann")
        assert other.hit(three_an_hour, "ann") is True


def test_hit_count_resets_when_window_expires(url: str) -> None:
    storage = limits.storage.storage_from_string(url)
    assert storage.incr("short", 0.02) == 1
    end = storage.get_expiry("short")
    while storage.get("short"):
        pass

    assert storage.get_expiry("short") >= end
    assert storage.incr("short", 100) == 1
    assert storage.get_expiry("short") > end + 90


def test_hits_are_counted_even_if_window_expiry_was_never_written(url: str, place: Location) -> None:
    storage = limits.storage.storage_from_string(url)
    place.handle("limits/hits", DistributedMap[str, int]).add("interrupted", 2, ttl=100)

    assert storage.get("interrupted") == 2


def test_moving_window_retries_after_update_conflict(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    storage = limits.storage.storage_from_string(url)
    update = DistributedMap.update

    def lose_once(*_: object, **__: object) -> None:
        monkeypatch.setattr(DistributedMap, "update", update)
        raise ConflictError("others wrote each time")

    monkeypatch.setattr(DistributedMap, "update", lose_once)

    assert storage.acquire_entry("contended", 1, 100) is True
    assert storage.acquire_entry("contended", 1, 100) is False


def test_identifiers_may_contain_lone_surrogates(url: str) -> None:
    limiter = STRATEGIES[0](limits.storage.storage_from_string(url))

    assert [limiter.hit(limits.parse("1/hour"), each) for each in ("\udcff", "\udcfe", "\udcff")] == [True, True, False]


def test_incr_supports_elastic_expiry_of_limits_4(url: str) -> None:
    storage = limits.storage.storage_from_string(url)
    storage.incr("elastic", 100, elastic_expiry=True, amount=2)
    end = storage.get_expiry("elastic")

    assert storage.incr("elastic", 1000, elastic_expiry=True, amount=1) == 3
    assert storage.get_expiry("elastic") > end + 800


def test_storage_supports_check_and_reset_and_rejects_invalid_uri(url: str, place: Location) -> None:
    storage = limits.storage.storage_from_string(url, wrap_exceptions=True)
    storage.reset()
    storage.incr("one", 100)

    assert (storage.check(), storage.reset(), storage.get("one")) == (True, 1, 0)
    with pytest.raises(CopycatError, match="storage_uri: 'copycat://data' names no port"):
        limits.storage.storage_from_string("copycat://data")


@pytest.mark.long
def test_documented_example_allows_ten_hits_then_rejects(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    shutil.copy(EXAMPLES / "with_limits.py", tmp_path)
    try:
        runpy.run_path(str(tmp_path / "with_limits.py"))
    finally:
        Location(tmp_path / "data", setting="DATA").copycat.close()

    assert capsys.readouterr().out == f"{[True] * 10 + [False]}\n"
