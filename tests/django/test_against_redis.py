"""The same generated calls go to Copycat and to Redis, through Django's `RedisCache` and through django-redis.

A larger campaign, which prints every kind of difference:

    DJANGO_SEEDS=100 python -m pytest -s tests/django/test_against_redis.py
"""

import asyncio
import enum
import os
import time
from collections import Counter, OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from importlib import import_module
from inspect import isawaitable
from random import Random
from typing import Any
from uuid import UUID

import pytest

from copycat.errors import ConfigurationError, CopycatError, LockLostError, LockTimeoutError
from copycat.util.clock import CENTURY_SECONDS
from copycat.util.waiting import Backoff
from tests.django.sessions import ENGINES, LARGE, session_settings

pytest.importorskip("django_redis")
from django.core.cache.backends.redis import RedisCache
from django.db.models import IntegerChoices, TextChoices
from django.utils.safestring import mark_safe
from django_redis.cache import RedisCache as DjangoRedisCache
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import LockError

from copycat.django import Cache
from tests.django.support import Server, configure_django

configure_django()
pytestmark = pytest.mark.filterwarnings("ignore::django.core.cache.backends.base.CacheKeyWarning")

SEEDS = range(int(os.environ.get("DJANGO_SEEDS", "1")))
STEPS = 150
TOLERANCE_SECONDS = 300
"""Lifetimes that differ less are equal. Those that the calls choose differ more, and none ends during a test."""


class Color(TextChoices):
    RED = "red"


class Size(IntegerChoices):
    LARGE = 3


class State(enum.Enum):
    PAID = "paid"


TOKEN = "token:" + "e" * 5000
KEYS = ["a", "ab", "user:1", "a b*", "", 7, UUID(int=1), mark_safe("a"), Color.RED, Size.LARGE, TOKEN, TOKEN + "é"]
NUMBERS = [0, 1, -5, 2**40, 2**63 - 1, 2**70, 1.5, Decimal("9.99"), True, Size.LARGE]
VALUES = [
    *NUMBERS,
    *(None, "", "12", "é", "not UTF-8: \udcff", mark_safe("<p>"), b"\xff", Color.RED, State.PAID, date(2026, 1, 1)),
    *([1, (2,)], {1}, OrderedDict(a=mark_safe("b"))),
]
TIMEOUTS = [None, None, 0, -1, 2000, 3000.5, 4000, Size.LARGE * 2000, 30 * 365 * 86400, 2**31 - 1, 10**10]
PATTERNS = ["*", "a*", "a?", "user:[0-9]", "[^a]*", "a b\\*", "token:*", "*1", "a[b", "a[]", "red", TOKEN]


def key_with_tenant(key: Any, prefix: str, version: int) -> str:
    return f"tenant/{prefix}/{version}/{key}"


def key_without_tenant(key: str) -> str:
    return key.split("/", 3)[3]


SETTINGS: dict[str, dict[str, Any]] = {
    "plain": {"TIMEOUT": 1000},
    "live copy": {"TIMEOUT": None, "KEY_PREFIX": "s*p", "VERSION": 2, "OPTIONS": {"LIVE_COPY": True}},
    "key function": {"TIMEOUT": 1000, "KEY_FUNCTION": key_with_tenant, "REVERSE_KEY_FUNCTION": key_without_tenant},
}


@dataclass
class Call:
    name: str
    arguments: tuple[Any, ...] = ()
    options: dict[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.name}({', '.join(repr(each)[:40] for each in self.arguments)}, {self.options})"

    def on(self, target: Any, runner: asyncio.Runner) -> Any:
        """Return the result of this call, or its exception."""
        try:
            result = getattr(target, self.name)(*self.arguments, **self.options)
            result = runner.run(result) if isawaitable(result) else result
            return list(result) if isinstance(result, Iterator) else result
        except Exception as error:
            return error


@pytest.fixture
def runner() -> Iterator[asyncio.Runner]:
    with asyncio.Runner() as runner:
        yield runner


def draw_cache_call(random: Random, *, has_extensions: bool) -> Call:
    one = random.choice
    key = one(KEYS[:3] if random.random() < 0.5 else KEYS)
    keys = random.sample(KEYS, random.randrange(4))
    value = LARGE if random.random() < 0.01 else one(one([NUMBERS, VALUES]))
    version = one([{}, {}, {}, {"version": 2}])
    timed = version | one([{}, *({"timeout": each} for each in TIMEOUTS)])
    delta = one([(), (5,), (-(2**40),), (0.5,), (2**64,)])
    calls = [
        *[Call("set", (key, value), timed)] * 4,
        Call("add", (key, value), timed),
        Call("get", (key, "default"), version),
        Call("get_or_set", (key, one([value, lambda: value])), timed),
        Call("touch", (key,), timed),
        Call("delete", (key,), version),
        Call("has_key", (key,), version),
        Call("incr", (key, *delta), version),
        Call("decr", (key, *delta), version),
        Call("get_many", (keys or ["a"],), version),
        *[Call("set_many", (dict.fromkeys(keys, value),), timed)] * 2,
        Call("delete_many", (keys,), version),
        Call(one(["incr_version", "decr_version"]), (key,), version),
        Call(one(["close", "close", "close", "clear"])),
    ]
    seconds = one([0, -1, 2000, 5000, 10**10])
    when = int(time.time()) + min(seconds, 10**9) - 10
    extensions = [
        Call("set", (key, value), timed | {"nx": True}),
        Call("set", (key, value), timed | {"xx": True}),
        Call("incr", (key,), version | {"ignore_key_check": True}),
        Call(one(["keys", "iter_keys"]), (one(PATTERNS),), version),
        Call("delete_pattern", (one(PATTERNS),), version | one([{}, {}, {"prefix": "other"}])),
        Call(one(["ttl", "pttl"]), (key,), version),
        Call("persist", (key,), version),
        Call("delete", (key,), version | {"prefix": one(["", "other"])}),
        Call("expire", (key, one([seconds, timedelta(seconds=seconds)])), version),
        Call("pexpire", (key, one([seconds * 1000, timedelta(seconds=seconds)])), version),
        Call("expire_at", (key, one([when, datetime.fromtimestamp(when, UTC)])), version),
        Call("pexpire_at", (key, one([when * 1000, datetime.fromtimestamp(when, UTC)])), version),
    ]
    if has_extensions and random.random() < 0.4:
        return one(extensions)
    if random.random() < 0.03:
        return Call("__contains__", (key,))
    call = one(calls)
    return Call(one(["", "a"]) + call.name, call.arguments, call.options)


def is_same(theirs: Any, ours: Any) -> bool:
    if isinstance(theirs, Exception):
        return isinstance(ours, type(theirs))
    if type(theirs) is dict and type(ours) is dict:
        return list(theirs) == list(ours) and all(is_same(theirs[key], ours[key]) for key in theirs)
    return type(theirs) is type(ours) and theirs == ours


def is_same_lifetime(theirs: Any, ours: Any, unit: int = 1) -> bool:
    if type(theirs) is int and type(ours) is int:
        return abs(theirs - ours) < TOLERANCE_SECONDS * unit
    return theirs is None and ours is None


def is_same_result(call: Call, theirs: Any, ours: Any) -> bool:
    if call.name in ("ttl", "pttl"):
        return is_same_lifetime(theirs, ours, 1000 if call.name == "pttl" else 1)
    if call.name in ("keys", "iter_keys") and isinstance(ours, list):
        return sorted(theirs) == sorted(ours)
    return is_same(theirs, ours)


def documented_result(call: Call, theirs: Any, ours: Any, *, has_extensions: bool) -> str | None:
    """Name the row of docs/reference/plug-ins.md that lists this difference of results, if there is one."""
    name = call.name if call.name == "add" else call.name.removeprefix("a")
    is_conditional = call.options.keys() & {"nx", "xx"}
    if name in ("set", "set_many", "delete_many", "clear") and not is_conditional and ours in (None, []):
        return None if isinstance(theirs, Exception) else "results of set, set_many, delete_many and clear"
    if name == "touch" and (theirs, ours) == (False, True) and call.options.get("timeout") is None:
        return "touch without a timeout"
    if name in ("incr", "decr"):
        if isinstance(ours, TypeError):
            # django-redis, and Django's `aincr`, read and write what Redis refuses to increment.
            may_rewrite = has_extensions or call.name != name
            return "incr of other numbers" if may_rewrite or isinstance(theirs, Exception) else None
        if has_extensions and type(theirs) is type(ours) is int and abs(ours) > 2**53:
            return "incr of other numbers"  # django-redis rounds its result, which passes through Lua
    if name in ("incr_version", "decr_version") and has_extensions and isinstance(theirs, ValueError):
        return "incr_version" if type(ours) is int else None  # django-redis takes a stored None for a miss
    if name in ("ttl", "pttl") and type(theirs) is int and type(ours) is int:
        unit = 1000 if name == "pttl" else 1
        return (
            "timeouts beyond a century" if is_same_lifetime(min(theirs, CENTURY_SECONDS * unit), ours, unit) else None
        )
    if name in ("keys", "iter_keys") and isinstance(ours, list):
        short = [sorted(key for key in keys if not key.startswith("token:")) for keys in (theirs, ours)]
        return "long keys" if short[0] == short[1] and len(theirs) == len(ours) else None
    if name == "delete_pattern" and call.arguments == ("*1",) and type(ours) is int and ours > theirs:
        return "long keys"
    return None


@dataclass
class Tally:
    """What a comparison has found."""

    operations: int = 0
    documented: Counter[str] = field(default_factory=Counter)
    others: dict[str, str] = field(default_factory=dict)

    def note(self, reason: str | None, where: str, call: Call, theirs: Any, ours: Any) -> None:
        if reason is not None:
            self.documented[reason] += 1
        else:
            kind = f"{call.name}: {type(theirs).__name__} / {type(ours).__name__}"
            self.others.setdefault(kind, f"{where}: {call}: Redis {theirs!r:.100}, Copycat {ours!r:.100}")

    def check(self) -> None:
        lines = [f"{self.operations} operations; documented: {dict(self.documented)}", *self.others.values()]
        print("", *lines, sep="\n")  # noqa: T201  # the report of a campaign
        assert not self.others


@pytest.mark.nightly_after(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("backend", "name"),
    [
        pytest.param(RedisCache, "plain", id="django, plain"),
        pytest.param(RedisCache, "live copy", id="django, live copy", marks=pytest.mark.long),
        pytest.param(RedisCache, "key function", id="django, key function", marks=pytest.mark.long),
        pytest.param(DjangoRedisCache, "plain", id="django-redis, plain", marks=pytest.mark.long),
        pytest.param(DjangoRedisCache, "live copy", id="django-redis, live copy"),
        pytest.param(DjangoRedisCache, "key function", id="django-redis, key function", marks=pytest.mark.long),
    ],
)
def test_random_cache_calls_give_same_results_and_effects_as_redis(place, redis_server, runner, backend, name):
    has_extensions = backend is DjangoRedisCache
    shared = {key: value for key, value in SETTINGS[name].items() if key != "OPTIONS"}
    redis = backend(redis_server.url(), shared)
    redis_lifetimes = DjangoRedisCache(redis_server.url(), shared)
    cache = Cache(str(place), SETTINGS[name])
    tally = Tally()

    def compare_entry(where: str, call: Call, key: Any, version: int | None) -> bool:
        """Compare an entry's value and lifetime, and return whether they are equal."""
        read = Call("get", (key, "missing", version))
        if not is_same(theirs := read.on(redis, runner), ours := read.on(cache, runner)):
            tally.note(None, f"{where}, value after", call, theirs, ours)
            return False
        theirs = redis_lifetimes.ttl(key, version)
        ours = cache.ttl(key, version)
        if not is_same_lifetime(theirs and min(theirs, CENTURY_SECONDS), ours):
            reason = {"aincr": "aincr", "adecr": "aincr"}.get(call.name)
            if call.name.endswith("_version") and has_extensions:
                reason = "incr_version"
            tally.note(reason, f"{where}, lifetime after", call, theirs, ours)
            return False
        return True

    for seed in SEEDS:
        random = Random(f"{seed} {name}")
        is_in_step = False
        for step in range(STEPS):
            if not is_in_step:
                redis.clear()
                cache.clear()
            where = f"seed {seed}, step {step}"
            call = draw_cache_call(random, has_extensions=has_extensions)
            theirs = call.on(redis, runner)
            ours = call.on(cache, runner)
            tally.operations += 1
            if not is_same_result(call, theirs, ours):
                reason = documented_result(call, theirs, ours, has_extensions=has_extensions)
                tally.note(reason, where, call, theirs, ours)
                if reason in (None, "incr of other numbers", "incr_version", "long keys"):
                    is_in_step = False
                    continue
            version = ours if call.name.endswith("_version") and type(ours) is int else call.options.get("version")
            first = call.arguments[0] if call.arguments else "a"
            keys = first if isinstance(first, list | dict) else [first]
            is_in_step = all(compare_entry(where, call, key, version) for key in keys)
    tally.check()


# -- locks -------------------------------------------------------------------------------------------------------------


def draw_lock_call(random: Random) -> Call:
    token = random.choice(["mine", b"mine", b"\xff"])
    return random.choice(
        [
            *[Call("acquire", options={"blocking": False})] * 2,
            Call("acquire", options={"blocking_timeout": 0.001, "sleep": 0.001, "token": token}),
            *[Call("release")] * 2,
            Call("do_release", (token,)),
            Call("locked"),
            Call("owned"),
            Call("reacquire"),
            Call("extend", (random.choice([0, 2000, 2000.5, 10**10]), random.choice([False, True]))),
        ]
    )


@pytest.mark.slow
def test_random_lock_calls_give_same_results_as_redis(place, redis_server, runner):
    caches = DjangoRedisCache(redis_server.url(), {}), Cache(str(place), {})
    tally = Tally()
    for seed in SEEDS:
        random = Random(seed)
        for round_ in range(STEPS // 20):
            key = f"{seed} {round_} {random.choice(KEYS)}"
            pairs = []
            for _ in range(2):
                make = Call("lock", (key, random.choice([None, None, 2]), random.choice([None, 0, 2000, 10**10])))
                theirs, ours = (make.on(cache, runner) for cache in caches)
                if isinstance(ours, Exception):
                    tally.note(None, f"seed {seed}", make, theirs, ours)
                    ours = caches[1].lock(key, make.arguments[1], timeout=min(make.arguments[2] or 0, 10**9))
                pairs.append((theirs, ours))
            for _ in range(20):
                call = draw_lock_call(random)
                pair = random.choice(pairs)
                if call.name in ("extend", "reacquire") and pair[0].timeout == 0:
                    continue  # both mean no timeout by 0, but redis-py forgets that here
                theirs, ours = (call.on(lock, runner) for lock in pair)
                tally.operations += 1
                if not is_same(theirs, ours):
                    is_listed = isinstance(theirs, LockError) and isinstance(ours, LockLostError | ConfigurationError)
                    tally.note("errors" if is_listed else None, f"seed {seed}, round {round_}", call, theirs, ours)
                    if not is_listed:
                        break
    tally.check()


def test_entering_a_lock_that_is_held_raises_as_on_redis(place, redis_server):
    for cache, error in (
        (DjangoRedisCache(redis_server.url(), {}), LockError),
        (Cache(str(place), {}), LockTimeoutError),
    ):
        with cache.lock("entered"), pytest.raises(error), cache.lock("entered", blocking=False):
            pass
        assert not cache.lock("entered").locked()


# -- sessions ----------------------------------------------------------------------------------------------------------


def draw_session_call(random: Random) -> Call:
    one = random.choice
    key = one(["user", "cart", Color.RED])
    value = one(VALUES)
    expiry = one([None, 0, -1, 2000, 10**10, timedelta(days=400), datetime(2000, 1, 1, tzinfo=UTC)])
    if random.random() < 0.2:
        return one([Call("__setitem__", (key, value)), Call("__delitem__", (key,)), Call("clear")])
    call = one(
        [
            *[Call("save")] * 4,
            Call("save", options={"must_create": True}),
            *(Call(name) for name in ("load", "create", "delete", "flush", "cycle_key", "clear_expired", "keys")),
            *(Call(name, (key, value)) for name in ("get", "pop", "setdefault")),
            *(Call(name, (one(["unknown key", TOKEN, ""]),)) for name in ("exists", "delete")),
            Call("update", ({key: value},)),
            Call("set_expiry", (expiry,)),
        ]
    )
    return Call(one(["", "a"]) + call.name, call.arguments, call.options)


@pytest.mark.long
def test_random_session_calls_give_same_results_and_effects_as_redis(place, redis_server, runner):
    def stored(session: Any) -> tuple[bool, bool, dict[str, Any]]:
        key = session.session_key
        data = type(session)(key).load()
        return key is None, session.exists(key), {name: data[name] for name in data if name != "_session_expiry"}

    tally = Tally()
    with session_settings(redis_server.url(), str(place)):
        stores = [import_module(engine).SessionStore for engine in ENGINES]
        for seed in SEEDS:
            random = Random(seed)
            requests = [[store() for store in stores]] * 2  # two requests of one browser, on each engine
            for step in range(STEPS):
                if random.random() < 0.2:
                    cookies = random.choice([[each.session_key for each in requests[0]]] * 5 + [[TOKEN] * 2])
                    requests = [[store(key) for store, key in zip(stores, cookies, strict=True)], requests[0]]
                sessions = random.choice(requests)
                call = draw_session_call(random)
                theirs, ours = (call.on(session, runner) for session in sessions)
                tally.operations += 1
                if isinstance(theirs, dict) and isinstance(ours, dict):  # it has the time of the call
                    theirs, ours = ({**each, "_session_expiry": None} for each in (theirs, ours))
                if is_same(theirs, ours):
                    theirs, ours = (Call("__call__", (session,)).on(stored, runner) for session in sessions)
                if not is_same(theirs, ours):
                    tally.note(None, f"seed {seed}, step {step}", call, theirs, ours)
                    requests = [[store() for store in stores]] * 2
    tally.check()


# -- a restart ---------------------------------------------------------------------------------------------------------

RAISES = CopycatError
KEPT, GONE = 1, None
IN_AN_OUTAGE: dict[str, tuple[tuple[Any, ...], Any, Any]] = {
    # The arguments after the key, the result, and the entry afterwards. On Redis each call raises, and keeps the entry.
    "get": ((), None, KEPT),
    "has_key": ((), False, KEPT),
    "get_many": ((), {}, KEPT),
    "get_or_set": ((2,), 2, KEPT),
    "add": ((2,), False, KEPT),
    "incr": ((), ValueError, KEPT),
    "decr": ((), ValueError, KEPT),
    "incr_version": ((), ValueError, KEPT),
    "set": ((2,), None, GONE),
    "set_many": ((), list, GONE),
    "touch": ((2000,), False, GONE),
    "delete": ((), RAISES, GONE),
    "delete_many": ((), RAISES, KEPT),
    "clear": ((), RAISES, KEPT),
}
IN_AN_OUTAGE |= {f"a{name}": row for name, row in IN_AN_OUTAGE.items()}
IN_AN_OUTAGE |= {
    "keys": ((), [], KEPT),
    "iter_keys": ((), [], KEPT),
    "delete_pattern": ((), RAISES, KEPT),
    "ttl": ((), 0, KEPT),
    "pttl": ((), 0, KEPT),
    "persist": ((), False, KEPT),
    "expire": ((2000,), False, GONE),
    "pexpire": ((2_000_000,), False, GONE),
    "expire_at": ((2**31,), False, GONE),
    "pexpire_at": ((2**31 * 1000,), False, GONE),
}


def call_in_an_outage(name: str) -> Call:
    """Return a call whose key is the name of its method."""
    first = {name: 2} if name.endswith("set_many") else [name] if name.endswith("_many") else name
    return Call(name, () if name.endswith("clear") else (first, *IN_AN_OUTAGE[name][0]))


@pytest.mark.nightly
def test_calls_across_server_restart_raise_like_redis_or_leave_no_stale_value(tmp_path, redis_server, runner):
    pauses = Backoff(0.02)
    with Server(tmp_path) as server, session_settings(redis_server.url(), server.url, 3):
        redis = DjangoRedisCache(redis_server.url(1), {"TIMEOUT": None})
        cache, copied, other = (
            Cache(server.url, {"TIMEOUT": None, "OPTIONS": {"SOCKET_TIMEOUT": 3, "RAISE_ERRORS": False, **options}})
            for options in ({}, {"LIVE_COPY": True, "PATH": "copied"}, {"OPEN": {"name": "another process"}})
        )
        for each in (redis, cache, copied):
            while each.set_many(dict.fromkeys(IN_AN_OUTAGE, 1)):
                pauses.sleep_blocking()
        stores = [import_module(engine).SessionStore for engine in ENGINES]
        cookies = []
        for store in stores:
            login = store()
            login["user"] = "ann"
            login.save()
            cookies.append(login.session_key)
        held = [each.lock("held", timeout=2000) for each in (redis, cache)]
        assert all(lock.acquire() for lock in held)

        server.stop()
        redis_server.stop()
        try:
            for name, (_, expected, _) in IN_AN_OUTAGE.items():
                call = call_in_an_outage(name)
                assert isinstance(call.on(redis, runner), RedisConnectionError), name
                result = call.on(cache, runner)
                assert isinstance(result, expected) if isinstance(expected, type) else result == expected, name
            copied.set("set", 2)
            assert copied.get("set") is None
            for store, cookie, error in zip(stores, cookies, (RedisConnectionError, RAISES), strict=True):
                for name in ("save", "delete", "flush", "cycle_key", "create"):
                    for call in (Call(name), Call(f"a{name}")):
                        assert isinstance(call.on(store(cookie), runner), error), call
            for each, lock, error in zip((redis, cache), held, (RedisConnectionError, RAISES), strict=True):
                for call, target in (Call("acquire"), each.lock("wanted")), (Call("release"), lock):
                    assert isinstance(call.on(target, runner), error), call
        finally:
            redis_server.start()
            server.start()

        kept = {name: 1 for name, (_, _, entry) in IN_AN_OUTAGE.items() if entry is KEPT}
        assert cache.get_many(IN_AN_OUTAGE).keys() <= kept.keys()
        for each in (other, cache):  # the writer makes no call until the other process has seen the removals
            while each.get_many(IN_AN_OUTAGE) != kept:
                pauses.sleep_blocking()
        while not copied._stale_keys._is_empty:
            pauses.sleep_blocking()
        assert copied.get("set") is None
        assert redis.get_many(list(IN_AN_OUTAGE)) == dict.fromkeys(IN_AN_OUTAGE, 1)
        assert [store(cookie)["user"] for store, cookie in zip(stores, cookies, strict=True)] == ["ann"] * 2
        assert cache.lock("wanted").acquire(blocking_timeout=60)
        assert cache.lock("held").acquire(blocking_timeout=60)  # its release was sent when the server was back
        for each in (cache, other):
            each._location.copycat.close()
