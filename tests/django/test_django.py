"""Tests of the Django cache backend, session engine, management commands and system checks.

`make judges` runs Django's own tests, which cover the remaining behaviour.
"""

import asyncio
import io
import pickle
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from threading import Thread
from typing import Any
from unittest.mock import patch

import pytest

from copycat.blocking import DistributedCache
from copycat.collections import DistributedCache as Entries
from copycat.collections.cache import PUT, WATCH
from copycat.errors import ConfigurationError, LockLostError, LockTimeoutError, TooLargeError
from copycat.plugins import Location, Parts
from tests.support.manual import blocks
from tests.support.repository import ROOT

pytest.importorskip("django")
import django
from django.conf import LazySettings, settings
from django.core.cache import caches
from django.test import Client, override_settings

from copycat.django.stale import BATCH_SIZE

EXAMPLES = ROOT / "examples"
if not settings.configured:
    settings.configure()
    django.setup()


@pytest.fixture(autouse=True)
def _settings(place: Location) -> Iterator[None]:
    cache = {"BACKEND": "copycat.django.Cache", "LOCATION": str(place)}
    others = {
        "small": {**cache, "OPTIONS": {"PATH": "small", "LIMIT": 1000}},
        "copied": {**cache, "OPTIONS": {"LIVE_COPY": True}},
    }
    with override_settings(CACHES={"default": cache, **others}, SESSION_ENGINE="copycat.django"):
        yield


@pytest.mark.slow
def test_basic_cache_operations_work_in_sync_and_async_form() -> None:
    cache = caches["default"]
    cache.set_many({"a": 1, "b": [2], "c": None}, timeout=None)

    async def use() -> None:
        assert await cache.aget_many(["a", "b", "c", "d"]) == {"a": 1, "b": [2], "c": None}
        assert await cache.aincr("a", 2) == 3
        assert (await cache.aadd("b", 0), await cache.aadd("d", 4)) == (False, True)
        assert await cache.atouch("d", 0)
        await cache.adelete_many(["b"])

    asyncio.run(use())
    assert cache.get_many("abcd") == {"a": 3, "c": None}
    with pytest.raises(ValueError, match="not found"):
        cache.incr("b")


@pytest.mark.slow
def test_live_copy_sees_own_writes_immediately_and_other_writes_eventually(place: Location) -> None:
    copied, other = caches["copied"], caches["default"]
    wait = place.loop.wait
    for number in range(10):
        copied.set("a", number)
        copied.set_many({"b": number, "c": number})
        assert copied.get_many("abc") == dict.fromkeys("abc", number)
        assert copied.incr("a") == number + 1 == copied.get("a")
    copied.delete("a")
    assert not copied.has_key("a")  # Django's own name for it
    copied.clear()
    assert copied.get("b", "gone") == "gone"

    other.set("a", "b")
    entries = copied._entries()
    while entries._mirror is None:
        wait(asyncio.sleep, 0)
    wait(entries._mirror.reached)
    while entries._unsynced_writes:  # until the copy may be read again for what this process has written
        wait(asyncio.sleep, 0)
    with patch.object(type(copied), "_get", side_effect=AssertionError("a server was asked")):
        assert (copied.get("a"), asyncio.run(copied.aget("b"))) == ("b", None)
        assert asyncio.run(copied.aget_many("ab")) == {"a": "b"}


def test_threads_share_one_handle_per_cache(place: Location) -> None:
    made = place._ensure_open().cached_objects
    for alias in ("small", "copied"):
        caches[alias].get("a")
        count = len(made)
        thread = Thread(target=lambda alias=alias: caches[alias].get("a"))
        thread.start()
        thread.join()
        assert len(made) == count


def test_setting_oversized_value_stores_nothing_and_deletes_old_value(place: Location) -> None:
    cache = caches["small"]
    cache.set("other", 1)

    for size in (2000, 1 << 20, 17 << 20):
        cache.set("page", "old")
        cache.set("page", "x" * size)
        assert cache.get_many(["page", "other"]) == {"other": 1}
    assert place.handle("small", DistributedCache).figures().limit_bytes == 1000


LARGE = bytes(range(256)) * 4096
"""Too much for one entry: it has nine parts when it is pickled."""
WRITES: dict[str, Callable[[Any], object]] = {
    "set": lambda cache: cache.set("large", LARGE),
    "aset": lambda cache: asyncio.run(cache.aset("large", LARGE)),
    "add": lambda cache: cache.add("large", LARGE),
    "set_many": lambda cache: cache.set_many({"large": LARGE}),
    "get_or_set": lambda cache: cache.get_or_set("large", LARGE),
}
ENDS: dict[str, Callable[[Any], object]] = {
    "delete": lambda cache: cache.delete("large"),
    "adelete_many": lambda cache: asyncio.run(cache.adelete_many(["large"])),
    "delete_pattern": lambda cache: cache.delete_pattern("l*"),
    "touch": lambda cache: cache.touch("large", 0),
    "set": lambda cache: cache.set("large", 1, 0),
}


@pytest.fixture
def entries(place: Location) -> DistributedCache[str, Any]:
    """Those of the default cache, which is empty."""
    caches["default"].clear()
    return place.handle("django/cache", DistributedCache[str, Any])


@pytest.mark.slow
@pytest.mark.parametrize("alias", ["default", "copied"])
@pytest.mark.parametrize(("write", "end"), list(zip(WRITES, ENDS, strict=True)))
def test_large_value_is_stored_in_hidden_parts_that_are_deleted_with_it(
    entries: DistributedCache[str, Any], alias: str, write: str, end: str
) -> None:
    cache = caches[alias]
    for each in (WRITES[write], WRITES["add"], WRITES[write]):
        each(cache)
        assert entries.size() == 10

    assert cache.get("large") == asyncio.run(cache.aget("large")) == LARGE
    assert cache.get_many(["large"]) == asyncio.run(cache.aget_many(["large"])) == {"large": LARGE}
    assert cache.keys("*") == ["large"]
    assert pickle.loads(entries.get(":1:large")) is None  # the reference starts with a pickled None
    ENDS[end](cache)
    assert entries.size() == 0


@pytest.mark.long
def test_cache_stores_16_mib_value_and_get_many_can_return_more(entries: DistributedCache[str, Any]) -> None:
    pages = {"largest": LARGE * 16} | {str(number): LARGE[:1_000_000] for number in range(16)}

    assert caches["default"].set_many(pages) == []
    assert caches["default"].get_many(pages) == pages


def test_parts_follow_ttl_of_large_value_and_missing_part_is_a_miss(entries: DistributedCache[str, Any]) -> None:
    cache = caches["default"]
    cache.set("large", LARGE, 100)
    part = next(key for key in entries.keys(None) if Parts.name_of(key))
    assert entries.ttl(":1:large") < entries.ttl(part) <= 110
    cache.touch("large", 1000)
    assert entries.ttl(":1:large") < entries.ttl(part) + 60 <= 1070

    entries.remove(part)

    assert cache.get_or_set("large", "again") == cache.get("large") == "again"
    assert entries.size() == 1


@pytest.mark.parametrize("alias", ["default", "copied"])
def test_small_set_over_large_value_removes_parts_in_a_single_command(
    entries: DistributedCache[str, Any], alias: str
) -> None:
    cache = caches[alias]
    cache.set("large", LARGE)

    with (
        patch.object(Entries, "command", autospec=True, side_effect=Entries.command) as command,
        patch.object(Entries, "get", side_effect=AssertionError("the old value was read")),
    ):
        cache.set("large", "small")

    assert [call.args[1] for call in command.call_args_list if call.args[1] != WATCH] == [PUT]  # a copy watches
    assert list(entries.keys(None)) == [":1:large"]


@pytest.mark.long
def test_concurrent_writers_of_large_values_leave_no_orphaned_parts(entries: DistributedCache[str, Any]) -> None:
    def write(value: object) -> None:
        caches["default"].set("large", value)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(write, [LARGE, LARGE, "small", LARGE] * 2))

    assert entries.size() == (10 if caches["default"].get("large") == LARGE else 1)


@pytest.mark.slow
def test_large_value_replaced_during_read_returns_new_value(entries: DistributedCache[str, Any]) -> None:
    cache = caches["default"]
    cache.set("large", LARGE)
    read = Parts.read

    async def replace_and_read(parts: Parts, name: str) -> Any:
        await parts._entries.put(":1:large", 7)
        return await read(parts, name)

    with patch.object(Parts, "read", replace_and_read):
        assert cache.get("large") == 7


@pytest.mark.filterwarnings("ignore::django.core.cache.backends.base.CacheKeyWarning")
@pytest.mark.usefixtures("entries")
def test_long_and_non_utf8_keys_can_be_stored_listed_and_deleted() -> None:
    cache = caches["default"]
    long = "token:" + "e" * 5000
    cache.set_many({long + "a": 1, long + "b": 2, "file:\udcff": 3})

    assert cache.keys("file:?") == ["file:\udcff"]
    assert sorted(cache.get_many(cache.keys("token:*")).values()) == [1, 2]
    assert [cache.delete_pattern(pattern) for pattern in ("other:*", "token:?", "t?x*", long + "a")] == [0, 0, 0, 1]
    assert cache.delete_pattern("token:*b") == cache.delete_pattern("*\udcff") == 1


@pytest.mark.slow
def test_bulk_calls_send_their_commands_in_batches(entries: DistributedCache[str, Any]) -> None:
    """A command's deadline counts from its call, so it must not wait behind all others."""
    cache = caches["default"]
    submit = Entries.command
    in_flight: set[object] = set()
    counts = []

    def command(*arguments: Any, **options: Any) -> Any:
        future = submit(*arguments, **options)
        in_flight.add(future)
        future.add_done_callback(in_flight.discard)
        counts.append(len(in_flight))
        return future

    keys = range(BATCH_SIZE + 100)
    with patch.object(Entries, "command", command):
        assert cache.set_many(dict.fromkeys(keys, 1)) == []
        cache.delete_many(keys)

    assert (len(counts), max(counts), entries.size()) == (2 * len(keys), BATCH_SIZE, 0)


KEYS = ["a", "ab", "ac", "a*", "b", "a:b", "a\\", "[", "-", "é"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("pattern", "keys"),
    [
        ("*", " ".join(KEYS)),
        ("a", "a"),
        ("a?", "ab ac a* a\\"),
        ("*b", "ab b a:b"),
        ("a[bc]", "ab ac"),
        ("a[c-a]", "ab ac"),
        ("a[^b]", "ac a* a\\"),
        ("a\\*", "a*"),
        ("a\\\\", "a\\"),
        ("[\\[\\-]", "[ -"),
        ("a.", ""),
    ],
)
def test_keys_and_delete_pattern_accept_redis_glob_patterns(place: Location, pattern: str, keys: str) -> None:
    from copycat.django import Cache

    cache, other = (Cache(str(place), {"KEY_PREFIX": prefix}) for prefix in ("s*p", "shop"))
    cache.clear()
    for each, version in ((cache, 1), (cache, 2), (other, 1)):
        each.set_many(dict.fromkeys(KEYS, 1), version=version)

    assert cache.keys(pattern) == list(cache.iter_keys(pattern, version=2)) == sorted(keys.split())
    assert cache.delete_pattern(pattern) == len(keys.split())
    assert cache.get_many(KEYS).keys() == {*KEYS} - {*keys.split()}
    assert len(cache.get_many(KEYS, version=2)) == len(other.get_many(KEYS)) == len(KEYS)
    assert cache.delete_pattern("*", prefix="shop") == len(KEYS)


@pytest.mark.parametrize("alias", ["default", "copied"])
def test_ttl_persist_and_expire_read_and_change_entry_lifetime(alias: str) -> None:
    cache = caches[alias]
    cache.set("timed", 1, 1000)
    cache.set("lasting", 1, None)

    assert (cache.ttl("timed"), cache.ttl("lasting"), cache.ttl("none")) == (pytest.approx(950, abs=50), None, 0)
    assert [cache.persist(key) for key in ("timed", "lasting", "none")] == [True, False, False]
    assert (cache.expire("lasting", 500), cache.expire("none", 500)) == (True, False)
    assert (cache.ttl("timed"), cache.ttl("lasting")) == (None, pytest.approx(450, abs=50))


@pytest.mark.long
def test_cache_lock_is_exclusive_and_survives_cache_clear() -> None:
    cache = caches["default"]
    with cache.lock("report") as held:
        cache.clear()
        other = cache.lock("report", blocking_timeout=0.01)
        assert (held.owned(), other.owned(), other.locked()) == (True, False, True)
        assert not other.acquire(blocking=False)
        with pytest.raises(LockTimeoutError), other:
            pass
        with pytest.raises(LockLostError):
            other.release()
        with cache.lock("report", version=2):
            pass
    assert not other.locked()

    def count(_: int) -> None:
        with shared:
            cache.set("counted", cache.get("counted", 0) + 1)

    shared = cache.lock("count", sleep=0.001)  # one object for all threads
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(count, range(12)))
    assert cache.get("counted") == 12


@pytest.mark.slow
def test_cache_lock_is_released_by_timeout_token_or_session_close(place: Location) -> None:
    cache = caches["default"]
    brief, following = cache.lock("job", timeout=1000), cache.lock("job", timeout=1000, sleep=0.01)
    assert all([brief.acquire(), brief.extend(1000), brief.reacquire(), brief.extend(0.01, replace_ttl=True)])
    assert following.acquire(token="mine")
    for call in (brief.reacquire, brief.release):
        with pytest.raises(LockLostError):
            call()
    cache.lock("job").do_release("mine")

    assert cache.lock("job").acquire(blocking=False)
    place.copycat.close()
    assert cache.lock("job").acquire(blocking=False)


@pytest.mark.parametrize("wrong", [-1, float("nan"), float("inf"), "5"])
@pytest.mark.parametrize("name", ["timeout", "sleep", "blocking_timeout"])
def test_cache_lock_rejects_invalid_durations(name: str, wrong: Any) -> None:
    with pytest.raises(ConfigurationError, match=f"^{name} of a lock"):
        caches["default"].lock("job", **{name: wrong})


def test_saving_oversized_session_raises_too_large_error() -> None:
    from copycat.django import SessionStore

    session = SessionStore()
    session["cart"] = LARGE
    with pytest.raises(TooLargeError):
        session.save()


def test_session_survives_cache_clear_and_is_removed_on_expiry() -> None:
    from copycat.django import SessionStore

    session = SessionStore()
    session["user"] = "ann"
    session.save()
    caches["default"].clear()
    assert SessionStore(session.session_key)["user"] == "ann"

    session.set_expiry(-1)
    session.save()
    assert "user" not in SessionStore(session.session_key)


def test_locked_command_is_skipped_while_already_running_elsewhere() -> None:
    from copycat.django import LockedCommand

    class Command(LockedCommand):
        requires_system_checks: Any = ()
        lock = "nightly"

        def handle(self, *args: Any, **options: Any) -> str:
            shown = io.StringIO()
            if not options.get("inner"):  # Django takes what `call_command` is given as an option
                Command().execute(stdout=shown, inner=True, no_color=True, force_color=False, skip_checks=True)
            return f"{self.held.lost} {shown.getvalue()}"

    command = Command(stdout=(shown := io.StringIO()))
    command.execute(no_color=True, force_color=False, skip_checks=True)

    assert shown.getvalue().split("\n")[0] == "False nightly runs elsewhere"


@pytest.mark.parametrize(
    ("location", "others", "id_"),
    [
        ("data", {}, "E001"),
        pytest.param("/proc/1/data", {}, "E002", marks=pytest.mark.posix),
        ("{media}/data", {"MEDIA_ROOT": "{media}"}, "E003"),
        ("copycat://h1:5001", {}, None),
        ("{media}/data", {}, None),
    ],
)
def test_system_checks_name_the_misconfigured_setting(
    location: str, others: dict[str, str], id_: str | None, tmp_path: Path
) -> None:
    from copycat.django.apps import check_locations

    where = location.format(media=tmp_path)
    options = {name: value.format(media=tmp_path) for name, value in others.items()}
    with override_settings(CACHES={"default": {"BACKEND": "copycat.django.Cache", "LOCATION": where}}, **options):
        found = check_locations()

    assert [each.id for each in found if each.id != "copycat.W001"] == ([f"copycat.{id_}"] if id_ else [])
    assert all('CACHES["default"]["LOCATION"]' in each.msg for each in found)


@pytest.mark.slow
def test_documented_cache_example_counts_visits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copy(EXAMPLES / "with_django_cache.py", tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    with ExitStack() as stack:
        monkeypatch.setattr(
            LazySettings, "configure", lambda _, **options: stack.enter_context(override_settings(**options))
        )
        import_module("with_django_cache")
        stack.callback(Location(tmp_path / "data", setting="DATA").copycat.close)
        ann, bob = Client(), Client()
        shown = [client.get("/").content.decode() for client in (ann, ann, bob)]

    assert shown == [f"{yours} of {all_} visits are yours\n" for yours, all_ in ((1, 1), (2, 2), (1, 3))]


def test_documented_view_example_acquires_lock() -> None:
    page = ROOT / "docs" / "how-to" / "use-django.md"
    (program,) = (block for block in blocks(page) if "def invoices" in block)
    names: dict[str, Any] = {}
    exec(program, names)

    assert names["invoices"](None).content == b"no other worker is here"
