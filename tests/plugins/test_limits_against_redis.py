"""The storage for `limits` gives the results of its Redis storage, in seeded sequences of all calls.

Set LIMITS_SEEDS to run more sequences. The differences that remain are listed in docs/reference/plug-ins.md, and the
sequences avoid them.
"""

import os
import random
import time
from enum import Enum
from types import SimpleNamespace
from uuid import UUID

import pytest

from copycat.errors import CopycatError
from copycat.plugins import Location
from copycat.util.waiting import Backoff
from tests.support.copycat_server import running_server

limits = pytest.importorskip("limits", minversion="5.0")
pytest.importorskip("copycat.limits")

SEEDS = range(int(os.environ.get("LIMITS_SEEDS", "1")))
STRATEGIES = ["fixed-window", "moving-window", "sliding-window-counter"]
HOUR = 3600
CLOCK_ERROR = HOUR / 4
"""The Redis server's own clock runs on during a test. Every window is much longer."""


class Html(str):
    def __str__(self):
        return self


class Plan(str, Enum):  # noqa: UP042  # as Django's TextChoices
    FREE = "free"


IDENTIFIERS = [
    *[(), ("",), ("ann",), ("ann", "/login"), ("é😀",), ("a b\n\0",), ("*",), ("{ann}",), ("2001:db8::1",)],
    *[(7,), (1.5,), (None,), (b"bytes",), (b"\xff",), (UUID(int=1),), (Html("<p>"),), (Plan.FREE,)],
    *[("t" * size,) for size in (4060, 4068, 4072, 5000, 5001, 100_000)],
]
KEYS = ["key", "", "é", Html("html"), Plan.FREE, 7, b"bytes", "k" * 4093, "k" * 5000]
ITEMS = ["1/hour", "3/hour", "10 per 2 hours", "0/hour", "20000/day", "5/month", "5 per 200 years"]
COSTS = [1, 1, 1, 1, 2, 3, 0, -1, 11, 6000]


@pytest.fixture
def clock(monkeypatch):
    """The wall clock of both storages. It stands at the start of every window, where Redis starts a sliding one."""
    clock = SimpleNamespace(now=200 * 12 * 30 * 24 * HOUR + 1.0)
    clock.time = lambda: clock.now
    monkeypatch.setattr("copycat.limits.time", clock.time)
    monkeypatch.setattr("limits.storage.redis.time", clock)
    monkeypatch.setattr("limits.strategies.time", clock)
    return clock


def calls(strategy, seed, count, clock=None):
    """Yield the name of a method of a limiter or its storage, with arguments and keyword arguments. Advance `clock`."""
    choices = random.Random(f"{strategy} {seed}")
    subjects = [(limits.parse(choices.choice(ITEMS)), *each) for each in choices.sample(IDENTIFIERS, 12)]
    for _ in range(count):
        subject = choices.choice(subjects)
        cost = choices.choice(COSTS)
        key = choices.choice(KEYS)
        limit = choices.choice([3, 5])
        own = {
            "fixed-window": [("incr", key, HOUR, cost), ("get", key), ("get_expiry", key), ("clear", key)],
            "moving-window": [
                ("acquire_entry", key, 5, HOUR, cost),
                ("get_moving_window", key, limit, HOUR),
                ("clear", key),
            ],
            "sliding-window-counter": [
                ("acquire_sliding_window_entry", key, limit, HOUR, cost),
                ("get_sliding_window", key, HOUR),
                ("clear_sliding_window", key, HOUR),
            ],
        }[strategy]
        name = choices.choices(
            ["hit", "test", "get_window_stats", "clear", "storage", "check", "reset"], [30, 12, 15, 3, 36, 2, 2]
        )[0]
        if name == "get_window_stats" and strategy == "sliding-window-counter":
            time.sleep(0.001)  # in the millisecond of a first hit, Redis says that the window ends now
        if name == "storage":
            method, *arguments = choices.choices(own, [4] * (len(own) - 1) + [1])[0]
            yield f"storage.{method}", arguments, {}
        elif name in ("check", "reset"):
            yield f"storage.{name}", (), {}
        else:
            yield name, subject, {"cost": cost} if name in ("hit", "test") else {}
        if clock and strategy == "moving-window" and choices.random() < 0.05:  # the others go by the server's clock
            clock.now += choices.choice([1, HOUR / 2, HOUR])


def outcome(limiter, name, arguments, options):
    owner = limiter.storage if name.startswith("storage.") else limiter
    try:
        return getattr(owner, name.removeprefix("storage."))(*arguments, **options)
    except Exception as error:
        return type(error)


def agree(ours, theirs):
    if isinstance(ours, tuple) and isinstance(theirs, tuple):
        return len(ours) == len(theirs) and all(map(agree, ours, theirs))
    if isinstance(ours, float) and isinstance(theirs, int | float):
        return abs(ours - theirs) < CLOCK_ERROR
    return type(ours) is type(theirs) and ours == theirs


def differences(limiters, sequence):
    found = []
    for name, arguments, options in sequence:
        ours, theirs = (outcome(each, name, arguments, options) for each in limiters)
        if not agree(ours, theirs):
            found.append(f"{name}({', '.join(repr(each)[:30] for each in arguments)}, {options}): {ours} != {theirs}")
    return found


@pytest.fixture
def limiters_of():
    """Make a limiter for each URL, and close the connections to Redis after the test."""
    storages = []

    def make(strategy, *urls, **options):
        made = [limits.storage.storage_from_string(url, **options) for url in urls]
        storages.extend(made)
        return list(map(limits.strategies.STRATEGIES[strategy], made))

    yield make
    for storage in storages:
        if isinstance(storage, limits.storage.RedisStorage):
            storage.get_connection().close()


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_random_storage_calls_give_same_results_as_redis(strategy, seed, url, redis_server, clock, limiters_of):
    limiters = limiters_of(strategy, url, redis_server.url(), wrap_exceptions=bool(seed % 2))
    for each in limiters:
        each.storage.reset()

    assert differences(limiters, calls(strategy, seed, 200, clock)) == []


@pytest.mark.long
def test_calls_fail_like_redis_during_restart_and_counts_survive(tmp_path, redis_server, clock, limiters_of):
    with running_server(tmp_path) as server:
        urls = [f"{server.url}/{number}" for number in range(len(STRATEGIES))]
        pairs = {
            strategy: limiters_of(strategy, urls[number], redis_server.url(number + 1), wrap_exceptions=True)
            for number, strategy in enumerate(STRATEGIES)
        }
        hasty = {
            strategy: limiters_of(
                strategy, urls[number], redis_server.url(number + 1), wrap_exceptions=True, socket_timeout=0.2
            )
            for number, strategy in enumerate(STRATEGIES)
        }
        try:
            for strategy, pair in pairs.items():
                assert differences(pair, calls(strategy, "same subjects", 100)) == []
                pair[0].storage.check()  # returns when what the storage has only started is done, too

            server.stop()
            redis_server.stop()
            try:
                for strategy, pair in hasty.items():
                    assert differences(pair, calls(strategy, "outage", 80)) == []
                with pytest.raises(CopycatError, match="connection refused"):
                    limiters_of(STRATEGIES[0], urls[0], socket_timeout=0.2)[0].hit(limits.parse("1/hour"))
            finally:
                redis_server.start()
            server.start()

            for strategy, pair in pairs.items():
                while not pair[0].storage.check():
                    Backoff(0.01).sleep_blocking()
                assert differences(pair, calls(strategy, "same subjects", 100)) == []
        finally:
            for each in urls:
                Location(each, setting="URL").copycat.close()
