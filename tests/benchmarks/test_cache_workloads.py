"""Tests that the cache workloads give each system the same work, and include whole snapshot intervals."""

from pathlib import Path

import pytest
from benchmarks.workers.cache_workloads import prepare_function_calls, prepare_puts, snapshot_progress

from copycat.io.storage.snapshots import WRITING_SUFFIX, snapshot_file_name


class FakeStore:
    """Records its calls, and completes a snapshot after every 700 puts."""

    def __init__(self, directory):
        self.location = str(directory)
        self.calls = []
        self.cached_function = self.calls.append

    def put_with_ttl(self, key, value, ttl):
        self.calls.append(key)
        if len(self.calls) % 700 == 0:
            Path(self.location, snapshot_file_name("copycat", len(self.calls), 1)).touch()


def run_puts(store, **arguments):
    return prepare_puts(store, size=10, value_bytes=1, ttl=1, **arguments)()


@pytest.mark.parametrize(
    ("calls", "until_snapshot", "expected"), [(100, True, (700, 1)), (800, True, (1400, 2)), (800, False, (800, 1))]
)
def test_round_of_puts_continues_to_the_end_of_a_snapshot(calls, until_snapshot, expected, tmp_path):
    result = run_puts(FakeStore(tmp_path), calls=calls, seed=1, until_snapshot=until_snapshot)

    assert (result["calls"], result["snapshots"]) == expected


def test_systems_get_the_same_keys_in_a_round_and_other_keys_in_the_next(tmp_path):
    stores = [FakeStore(tmp_path) for _ in range(3)]
    for store, seed in zip(stores, (1, 1, 2), strict=True):
        run_puts(store, calls=100, seed=seed, until_snapshot=False)

    assert stores[0].calls == stores[1].calls != stores[2].calls


def test_timed_misses_never_repeat_an_argument(tmp_path):
    store = FakeStore(tmp_path)
    for seed in (1, 2, 3):
        run = prepare_function_calls(store, calls=5, seed=seed)
        cached = set(store.calls)
        run()
        assert len(set(store.calls) - cached) == 5


def test_progress_of_a_snapshot_is_relative_to_the_newest_complete_snapshot(tmp_path):
    (tmp_path / snapshot_file_name("copycat", 9, 1)).write_bytes(bytes(10))
    (tmp_path / snapshot_file_name("copycat", 10, 1)).write_bytes(bytes(100))
    assert snapshot_progress(str(tmp_path)) == 0

    (tmp_path / (snapshot_file_name("copycat", 20, 1) + WRITING_SUFFIX)).write_bytes(bytes(80))
    assert snapshot_progress(str(tmp_path)) == 0.8
