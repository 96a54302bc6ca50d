"""Tests of the Django cache and its lock when calls fail or are interrupted.

test_against_redis.py covers a real server restart.
"""

import asyncio
import gc
import itertools
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import Mock, patch

import pytest

from copycat.blocking import DistributedCache as BlockingCache
from copycat.blocking import DistributedLock
from copycat.blocking.bridge import Bridge
from copycat.blocking.pending import Pending
from copycat.collections import DistributedCache, DistributedMap, MapMirror
from copycat.collections.cache import PUT
from copycat.errors import (
    CommandTimeoutError,
    ConnectError,
    IndeterminateError,
    LockLostError,
    NoAnswerError,
    OverloadedError,
    SessionExpiredError,
    StorageError,
    UnknownResourceError,
)
from copycat.plugins import Location
from tests.django.outages import call, outage
from tests.support.waiting import block_until

pytest.importorskip("django")
from django.contrib.sessions.backends.cache import SessionStore
from django.test import override_settings

from copycat.django import Cache, LockedCommand, live_copy, stale
from copycat.django.lock import CacheLock
from tests.django.support import configure_django

configure_django()


@pytest.fixture(params=[False, True], ids=["plain", "live copy"])
def cache(request: pytest.FixtureRequest, place: Location) -> Iterator[Cache]:
    """A cache that ignores outages, with the entries "price" and "other"."""
    path = f"cache {request.param}"
    cache = Cache(str(place), {"OPTIONS": {"PATH": path, "LIVE_COPY": request.param, "RAISE_ERRORS": False}})
    cache.clear()
    cache.set_many({"price": 10, "other": 1})
    yield cache
    block_until(lambda: not cache._stale_keys._is_retrying)


@pytest.fixture
def entries(cache: Cache, place: Location) -> BlockingCache[str, Any]:
    """The entries of that cache, as another process sees them."""
    return place.handle(cache._path, BlockingCache[str, Any])


@contextmanager
def late_removals() -> Iterator[None]:
    """The background thread gets no turn, as just after the end of an outage."""
    with patch.object(stale.StaleKeys, "_try_to_remove_all"):
        yield


@pytest.mark.long
def test_deletions_raise_connect_error_during_outage(cache: Cache) -> None:
    arguments = {"delete": ["price"], "delete_many": [["price"]], "clear": []}
    arguments |= {f"a{name}": each for name, each in arguments.items()} | {"delete_pattern": ["p*"]}
    with outage():
        for name, each in arguments.items():
            with pytest.raises(ConnectError):
                call(cache, name, *each)


@pytest.mark.long
@pytest.mark.parametrize("name", ["delete", "adelete"])
def test_failed_delete_takes_effect_after_outage(cache: Cache, entries, name: str) -> None:
    with late_removals():
        with outage(), pytest.raises(ConnectError):
            call(cache, name, "price")
        assert cache.get("price") is None

    block_until(lambda: entries.get(":1:price") is None)


@pytest.mark.parametrize("name", ["create", "acreate"])
def test_django_cache_session_engine_does_not_retry_new_keys_during_outage(cache: Cache, name: str) -> None:
    session = SessionStore()
    session._cache = cache
    with outage(), pytest.raises(ConnectError):
        call(session, name)
    with outage():
        assert cache.add("new", 1) is call(cache, "aadd", "new", 1) is False


WRITES: dict[str, Callable[[Cache], object]] = {
    "set": lambda cache: cache.set("price", 20),
    "set with xx": lambda cache: cache.set("price", 20, xx=True),
    "aset without a lifetime": lambda cache: call(cache, "aset", "price", 20, 0),
    "set_many": lambda cache: cache.set_many({"price": 20}),
    "aset_many": lambda cache: call(cache, "aset_many", {"price": 20}),
    "touch": lambda cache: cache.touch("price", 1),
    "atouch": lambda cache: call(cache, "atouch", "price", 0),
}


@pytest.mark.parametrize("write", WRITES)
def test_failed_write_hides_old_value_and_removes_it_after_outage(cache, entries, write) -> None:
    with late_removals():
        with outage():
            WRITES[write](cache)
        assert entries.get(":1:price") == 10
        assert cache.get("price") is call(cache, "aget", "price") is None
        assert cache.get_many(["price", "other"]) == call(cache, "aget_many", ["price", "other"]) == {"other": 1}

    block_until(lambda: entries.get(":1:price") is None)
    assert entries.get(":1:other") == 1


@pytest.fixture
def raising(cache: Cache, place: Location) -> Cache:
    """The same cache, with the default options."""
    return Cache(str(place), {"OPTIONS": {"PATH": cache._path}})


@pytest.mark.slow
@pytest.mark.parametrize("write", WRITES)
def test_refused_write_removes_the_old_value_before_it_raises(raising, entries, write) -> None:
    full = OverloadedError("the disk is full")
    refusals = dict.fromkeys(["_set", "_set_if_present", "_touch"], Mock(side_effect=full))
    with late_removals(), patch.multiple(raising, **refusals):
        with pytest.raises(OverloadedError):
            WRITES[write](raising)
        assert entries.get_many([":1:price", ":1:other"]) == {":1:other": 1}


@pytest.mark.slow
def test_calls_report_an_outage_unless_the_cache_ignores_errors(raising, place) -> None:
    ignoring = Cache(str(place), {"OPTIONS": {"PATH": raising._path, "RAISE_ERRORS": False}})
    calls = {"add": ["new", 1], "get": ["cold"], "get_many": [["cold"]], "has_key": ["cold"], "set": ["price", 1]}
    with (
        patch.object(Cache, "_entries", side_effect=ConnectError("connection refused")),
        patch.dict("copycat.django.cache._handles_for_local_reads", clear=True),
    ):
        for prefix, name in itertools.product(["", "a"], calls):
            assert not call(ignoring, prefix + name, *calls[name])
            with pytest.raises(ConnectError):
                call(raising, prefix + name, *calls[name])
    raising.delete("price")


def test_caches_with_equivalent_locations_share_stale_key_tracking(cache, place, tmp_path) -> None:
    (tmp_path / "link").symlink_to(str(place))
    other = Cache(str(tmp_path / "link"), {"OPTIONS": {"PATH": cache._path}})
    with late_removals():
        with outage():
            cache.set("price", 20)
        assert other.get("price") is None
        other.set("price", 30)

    block_until(lambda: not cache._stale_keys._is_retrying)
    assert other.get("price") == 30


@pytest.mark.slow
def test_stale_entry_is_hidden_from_all_cache_methods(cache: Cache) -> None:
    finds: list[Callable[[], object]] = [
        lambda: cache.ttl("price"),
        lambda: cache.keys("p*"),
        lambda: cache.touch("price", None),
        lambda: cache.persist("price"),
        lambda: cache.set("price", 30, xx=True),
        lambda: cache.delete("price"),
        lambda: not cache.add("price", 30),
        lambda: not call(cache, "aadd", "price", 30),
        lambda: cache.incr("price", ignore_key_check=True) != 1,
    ]
    with late_removals():
        for number, find in enumerate(finds):
            cache.set("price", 10)
            with outage():
                cache.set("price", 20)
            assert not find(), number


@pytest.mark.parametrize("has_overflowed", [False, True])
@pytest.mark.parametrize("name", ["set", "aset", "set_many"])
def test_a_pending_removal_does_not_delete_a_later_write(cache, entries, monkeypatch, name, has_overflowed) -> None:
    if has_overflowed:
        monkeypatch.setattr(stale, "MEMORY_BYTES_MAX", 0)
    with late_removals():
        with outage():
            cache.set_many({"price": 20, "other": 2})
        call(cache, name, *([{"price": 30}] if name == "set_many" else ["price", 30]))

    block_until(lambda: not cache._stale_keys._is_retrying)
    assert cache.get_many(["price", "other"]) == {"price": 30}
    assert entries.size() == 1


def test_key_stays_stale_if_write_fails_during_its_removal(cache: Cache) -> None:
    invalidate = DistributedCache._invalidate

    def fail() -> None:
        cache._stale_keys.add([":1:price"], cache._entries, cache._stale_keys.now(), ConnectError("refused"))

    def invalidate_and_fail(*arguments: Any) -> Any:
        fail()
        return invalidate(*arguments)

    with late_removals():
        fail()
        with patch.object(DistributedCache, "_invalidate", invalidate_and_fail):
            cache._call(cache._stale_keys.remove, [":1:price"])
        assert ":1:price" in cache._stale_keys


def test_stale_key_overflow_bounds_memory_and_clears_whole_cache(cache, entries, monkeypatch) -> None:
    monkeypatch.setattr(stale, "MEMORY_BYTES_MAX", 1000)
    with outage():
        for number in range(30):
            cache.set(number, 1)
            assert len(cache._stale_keys._marks_by_key) < 10
        cache.set("price", 20)
        assert cache.get("price") is None

    block_until(lambda: entries.size() == 0)


@pytest.mark.slow
def test_write_that_fails_to_connect_still_invalidates_old_value(tmp_path) -> None:
    cache = Cache(str(tmp_path / "data"), {})
    cache.set("price", 10)
    cache._location.copycat.close()

    with patch("copycat.plugins.open_copycat", side_effect=ConnectError("refused")), pytest.raises(ConnectError):
        cache.set("price", 20)

    block_until(lambda: not cache._stale_keys._is_retrying)
    assert cache._location.handle("django/cache", BlockingCache).size() == 0
    cache._location.copycat.close()


@pytest.mark.slow
def test_parts_of_large_value_are_removed_after_indeterminate_write(cache: Cache, entries) -> None:
    submit = DistributedCache.command

    def command(handle: Any, operation: int, *arguments: Any, **options: Any) -> Any:
        if operation == PUT and arguments[0].endswith(b"price"):
            raise IndeterminateError("the session has ended")
        return submit(handle, operation, *arguments, **options)

    with patch.object(DistributedCache, "command", command):
        cache.set("price", b"x" * (1 << 20), None)

    block_until(lambda: entries.size() == 1)


def test_lagging_live_copy_tracks_bounded_number_of_keys(place: Location, monkeypatch) -> None:
    cache = Cache(str(place), {"OPTIONS": {"PATH": "behind", "LIVE_COPY": True}})
    block_until(lambda: cache._read_live_copy(["a"]) is not None)
    monkeypatch.setattr(live_copy, "UNSYNCED_KEYS_MAX", 5)

    with patch.object(MapMirror, "reached", side_effect=ConnectError("connection refused")):
        cache.set_many(dict.fromkeys(range(50), 1))
        assert len(cache._entries()._unsynced_writes) <= 6
        assert cache._read_live_copy([":1:0"]) is None

    cache.set("a", 1)
    block_until(lambda: cache._read_live_copy([":1:0"]) == {":1:0": 1})


# -- locks -------------------------------------------------------------------------------------------------------------


class SoftTimeLimitExceededError(Exception):
    """As Celery raises from a signal handler."""


@pytest.fixture
def lock(place: Location, request: pytest.FixtureRequest) -> Callable[..., CacheLock]:
    cache = Cache(str(place), {})
    cache.lock("first").locked()  # creates the map
    name = request.node.name.replace(" ", "_")
    return lambda **options: cache.lock(name, **options)


@contextmanager
def interrupted(error: type[BaseException], *, is_answered: bool) -> Iterator[None]:
    """Raise `error` in this thread while it waits for a result, or just after the result has arrived."""
    get = Pending.get
    thread = threading.current_thread()

    def interrupt(pending: Pending[Any], timeout: float | None = None) -> Any:
        if threading.current_thread() is not thread:
            return get(pending, timeout)
        if is_answered:
            get(pending, timeout)
        raise error

    with patch.object(Pending, "get", interrupt), pytest.raises(error):
        yield


@pytest.mark.parametrize("is_answered", [False, True])
@pytest.mark.parametrize("timeout", [None, 1000])
@pytest.mark.parametrize("error", [KeyboardInterrupt, SoftTimeLimitExceededError, asyncio.CancelledError])
def test_interrupted_lock_acquire_leaves_lock_free(lock, error, timeout, is_answered) -> None:
    mine = lock(timeout=timeout)
    with interrupted(error, is_answered=is_answered), mine:
        pass
    assert not mine.locked()

    with interrupted(error, is_answered=is_answered):
        mine.acquire(token="mine")
    assert lock().acquire(blocking_timeout=60, sleep=0.001)


@pytest.mark.parametrize("is_answered", [False, True])
def test_interrupted_acquire_does_not_release_holder_with_same_token(lock, is_answered) -> None:
    holder = lock()
    assert holder.acquire(token="host")

    with interrupted(KeyboardInterrupt, is_answered=is_answered):
        lock().acquire(token="host")

    assert holder.owned()
    holder.release()


@pytest.mark.parametrize("token", [None, "mine"])
def test_lock_acquisition_applied_after_its_timeout_is_undone(lock, token) -> None:
    insert = DistributedMap.insert

    def time_out(*arguments: Any, **options: Any) -> Any:
        failed = asyncio.get_running_loop().create_future()
        failed.set_exception(CommandTimeoutError("no answer", operation=insert(*arguments, **options)))
        return failed

    with patch.object(DistributedMap, "insert", time_out), pytest.raises(CommandTimeoutError):
        lock(timeout=1000).acquire(token=token)

    assert lock().acquire(blocking_timeout=60, sleep=0.001)


def test_lock_release_is_resent_after_session_expiry(lock) -> None:
    held = lock(timeout=1000)
    assert held.acquire()
    remove = DistributedMap.remove
    errors = [SessionExpiredError("not applied")]

    def fail_once(*arguments: Any, **options: Any) -> Any:
        if not errors:
            return remove(*arguments, **options)
        failed = asyncio.get_running_loop().create_future()
        failed.set_exception(errors.pop())
        return failed

    with patch.object(DistributedMap, "remove", fail_once), pytest.raises(SessionExpiredError):
        held.release()

    assert not held.locked()


def test_lock_is_released_when_with_statement_exit_is_interrupted(lock) -> None:
    held = lock().__enter__()
    with patch.object(Bridge, "start", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        held.__exit__(None, None, None)
    assert not held.locked()

    lock().__enter__()  # the signal arrives before the first line of `__exit__`
    gc.collect(0)
    assert not held.locked()


@pytest.mark.long
def test_lock_owned_and_release_report_loss_after_session_ends(lock, place: Location) -> None:
    paused = lock()
    assert paused.acquire()
    place.copycat.close()

    with lock(blocking=False) as following:
        assert not paused.owned()
        with pytest.raises(LockLostError, match="session"):
            paused.release()
        assert following.owned()


def test_locked_command_does_not_mistake_outage_for_held_lock(place: Location) -> None:
    class Command(LockedCommand):
        def handle(self, *args: Any, **options: Any) -> str:
            return "done"

    def run() -> Any:
        return Command().execute(no_color=True, force_color=False, skip_checks=True)

    lock = place.handle(f"django/commands/{__name__.rpartition('.')[2]}", DistributedLock)
    outcomes = [NoAnswerError("no answer"), NoAnswerError("no answer"), lock.hold(timeout=0)]
    with override_settings(COPYCAT=str(place)):
        with patch.object(DistributedLock, "hold", side_effect=outcomes):
            assert run() == "done"
        with (
            patch.object(DistributedLock, "hold", side_effect=NoAnswerError("no answer")),
            patch("copycat.django.apps.monotonic", itertools.count(step=10).__next__),
            pytest.raises(NoAnswerError),
        ):
            run()


@pytest.mark.parametrize("name", ["load", "aload"])
def test_session_in_a_directory_that_cannot_be_opened_is_not_taken_for_expired(cache, name) -> None:
    from copycat.django import sessions

    with patch.object(sessions, "sessions_and_locks_location", return_value=cache._location):
        session = sessions.SessionStore("a-valid-session-key")
    with patch.object(Location, "_ensure_open", side_effect=StorageError("no space")), pytest.raises(StorageError):
        call(session, name)
    assert session.session_key == "a-valid-session-key"


@pytest.mark.parametrize("name", ["load", "aload"])
def test_session_in_a_deleted_map_counts_as_expired(cache, name) -> None:
    from copycat.django import sessions

    with patch.object(sessions, "sessions_and_locks_location", return_value=cache._location):
        session = sessions.SessionStore("a-valid-session-key")
    with patch.object(Location, "_ensure_open", side_effect=UnknownResourceError("deleted")):
        assert call(session, name) == {}
