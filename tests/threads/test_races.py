"""Many threads use one handle at once. A race shows within these runs only if the threads have two cores."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from copycat import blocking
from copycat.blocking import blocked_calls
from copycat.util.gate import IS_FREE_THREADED

pytestmark = pytest.mark.slow

RACE_SECONDS = 2.0 if IS_FREE_THREADED else 0.1


@pytest.fixture
def cc():
    with blocking.open() as opened:
        yield opened


def race(*steps):
    """Repeat each function on a thread of its own, until the time is up or one of them raises."""
    start = threading.Barrier(len(steps))
    has_ended = threading.Event()

    def repeat(step):
        try:
            start.wait()
            deadline = time.monotonic() + RACE_SECONDS
            step()
            while time.monotonic() < deadline and not has_ended.is_set():
                step()
        finally:
            has_ended.set()

    with ThreadPoolExecutor(len(steps)) as pool:
        list(pool.map(repeat, steps))


def test_threads_can_encode_their_calls_at_once(cc):
    users = cc.create("users", blocking.DistributedMap[int, dict[str, int]])

    def encode():  # without a submission, whose wait would leave little time for the race
        cc._bridge.encode(users._awaited.put, (1, {"age": 7}), {})

    race(*[encode] * 16)


def test_threads_can_ask_for_guards_while_others_lock_and_unlock(cc):
    locks = cc.create("accounts", blocking.DistributedLocks[int])
    tokens = [locks.lock(key) for key in range(300)]

    def hold():
        with locks.hold(-1):
            pass

    def guard():
        assert locks.guard(tokens[0]).token == tokens[0]

    race(hold, guard, guard)


def test_readers_of_a_mirror_see_all_keys_of_a_transaction_or_none(cc):
    size = 500
    prices = cc.create("prices", blocking.DistributedMap[int, int])
    firsts = count(0, size)

    def add_keys():
        first = next(firsts)
        cc.transaction(lambda t: [t.use(prices).put(key, 1) for key in range(first, first + size)] and None)

    def count_keys():
        for _ in range(1000):
            assert len(local) % size == 0

    def look_up_next_keys():
        first = len(local)
        for _ in range(100):
            assert first not in local or first + size - 1 in local
            assert local.get(first) is None or local.get(first + size - 1) == 1

    with prices.mirror() as local:
        race(add_keys, count_keys, look_up_next_keys)


def test_mirror_shows_a_whole_transaction_in_the_middle_of_its_update(cc):
    """Without the GIL, a reader can run between any two keys of `dict.update`."""
    prices = cc.create("prices", blocking.DistributedMap[str, int])
    prices.put("a", 1)
    prices.put("kept", 1)
    seen = []

    class SlowEntries(dict):
        def update(self, written):
            for key, entry in written.items():
                self[key] = entry
                seen.append((len(local), "b" in local, local.get("a"), local.get("kept"), dict(local.items())))

    with prices.mirror() as local:
        local._awaited._entries = SlowEntries(local._awaited._entries)
        cc.transaction(lambda t: [t.use(prices).put(key, 2) for key in "abc"] and None)
        local.reached()
    assert seen == [(4, True, 2, 1, {"a": 2, "kept": 1, "b": 2, "c": 2})] * 3


def test_polling_reader_pauses_only_if_there_is_a_gil(monkeypatch):
    pauses = []
    monkeypatch.setattr(blocked_calls, "time", type("Time", (), {"sleep": pauses.append}))
    monkeypatch.setattr(blocked_calls, "monotonic", lambda: 0.0)
    calls = blocked_calls.BlockedCalls()
    calls.add(pauses)
    for _ in range(blocked_calls.SKIPPED_PAUSES + 2):
        calls.pause_reader()
    assert bool(pauses) == blocked_calls._is_gil_enabled()
