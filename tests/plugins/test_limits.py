"""Tests of the storage for `limits`: each rate-limiting strategy counts the hits of all processes."""

import pickle
import runpy
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from copycat.blocking import DistributedMap
from copycat.errors import CopycatError
from copycat.plugins import Location
from tests.support.combining import wait_for_requests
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


@pytest.mark.parametrize("earlier_hits", [0, 1])
def test_moving_window_counts_hits_that_another_process_records_after_its_read(
    url: str, monkeypatch: pytest.MonkeyPatch, earlier_hits: int
) -> None:
    storage, other = (limits.storage.storage_from_string(url) for _ in range(2))
    key, limit = f"contended {earlier_hits}", earlier_hits + 2
    for _ in range(earlier_hits):
        storage.acquire_entry(key, limit, 100)
    entry = DistributedMap.entry

    def read_and_be_overtaken(*arguments: object, **options: object) -> object:
        monkeypatch.setattr(DistributedMap, "entry", entry)
        found = entry(*arguments, **options)
        assert other.acquire_entry(key, limit, 100) is True
        return found

    monkeypatch.setattr(DistributedMap, "entry", read_and_be_overtaken)

    assert [storage.acquire_entry(key, limit, 100) for _ in range(2)] == [True, False]
    assert other.get_moving_window(key, limit + 1, 100)[1] == limit


def test_hits_that_wait_for_a_moving_window_share_one_read(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    storage = limits.storage.storage_from_string(url)
    costs = [3, 4, 2, 1, 1]
    waiting = []
    entry = DistributedMap.entry
    reads = []

    def read_while_hits_arrive(*arguments: object, **options: object) -> object:
        reads.append(None)
        for cost in costs if len(reads) == 1 else ():
            own_storage = limits.storage.storage_from_string(url)
            waiting.append(threads.submit(own_storage.acquire_entry, "shared", 7, 100, cost))
            wait_for_requests(storage._moving_window_hits, len(waiting))
        return entry(*arguments, **options)

    monkeypatch.setattr(DistributedMap, "entry", read_while_hits_arrive)
    with ThreadPoolExecutor(len(costs)) as threads:
        assert storage.acquire_entry("shared", 7, 100) is True

    assert [each.result() for each in waiting] == [True, False, True, True, False]
    assert len(reads) == 2
    assert storage.get_moving_window("shared", 100, 100)[1] == 7


@pytest.mark.parametrize("is_written", [True, False])
def test_hits_count_once_if_the_thread_that_writes_them_is_interrupted(
    url: str, monkeypatch: pytest.MonkeyPatch, is_written: bool
) -> None:
    storage, key = limits.storage.storage_from_string(url), f"interrupted {is_written}"
    waiting = []
    insert, replace = DistributedMap.insert, DistributedMap.replace

    def insert_while_hits_arrive(*arguments: object, **options: object) -> object:
        for _ in range(3):
            waiting.append(threads.submit(storage.acquire_entry, key, 4, 100))
            wait_for_requests(storage._moving_window_hits, len(waiting))
        return insert(*arguments, **options)

    def interrupted_replace(*arguments: object, **options: object) -> None:
        monkeypatch.setattr(DistributedMap, "replace", replace)
        if is_written:
            replace(*arguments, **options)
        raise KeyboardInterrupt

    monkeypatch.setattr(DistributedMap, "insert", insert_while_hits_arrive)
    monkeypatch.setattr(DistributedMap, "replace", interrupted_replace)
    with ThreadPoolExecutor(3) as threads:
        assert storage.acquire_entry(key, 4, 100) is True

    assert isinstance(waiting[0].exception(), KeyboardInterrupt)
    assert [each.result() for each in waiting[1:]] == [True, True]
    assert storage.get_moving_window(key, 100, 100)[1] == 3 + is_written


def test_threads_of_several_storages_get_exactly_the_limit_of_a_moving_window(url: str) -> None:
    # Storages with different timeouts share no writes, and so conflict like processes.
    storages = [limits.storage.storage_from_string(url, socket_timeout=seconds) for seconds in (20, 21, 22)]

    with ThreadPoolExecutor(12) as threads:
        admitted = list(threads.map(lambda each: each.acquire_entry("exact", 100, 1000), storages * 50))

    assert sum(admitted) == storages[0].get_moving_window("exact", 1000, 1000)[1] == 100


def test_storage_can_be_pickled_for_another_process(url: str) -> None:
    storage = limits.storage.storage_from_string(url)
    assert storage.acquire_entry("pickled", 1, 100) is True
    vars(storage).pop("lock", None)  # old versions of `limits` give every storage a lock, which cannot be pickled

    assert pickle.loads(pickle.dumps(storage)).acquire_entry("pickled", 1, 100) is False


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
