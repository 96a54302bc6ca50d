"""Django's cache while processes of the previous release and of this one use the same server."""

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from tools.release.commits import PREVIOUS_COMMIT
from tools.release.released import HERE, released

from copycat.blocking import DistributedCache

pytest.importorskip("django")
from django.test import override_settings

from copycat.django import Cache, SessionStore
from tests.django.support import Server, configure_django

configure_django()
pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore::django.core.cache.backends.base.CacheKeyWarning")]

OPTIONS = {"OPTIONS": {"SOCKET_TIMEOUT": 60}}
WORKER = f"""
import sys, warnings
from django.conf import settings
from copycat.django import Cache, SessionStore

settings.configure(COPYCAT=sys.argv[1], COPYCAT_SOCKET_TIMEOUT=60)
warnings.simplefilter("ignore")
cache = Cache(sys.argv[1], {OPTIONS})
for line in sys.stdin:
    print(repr(eval(line)), flush=True)
"""
LARGE = "b'x' * (1 << 20)"


@pytest.fixture
def server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Server]:
    with Server(tmp_path, (HERE if request.param == "new" else released(PREVIOUS_COMMIT)).environment()) as server:
        yield server


@pytest.fixture
def cache(server: Server) -> Iterator[Cache]:
    cache = Cache(server.url, OPTIONS)
    yield cache
    cache._location.copycat.close()


@pytest.fixture
def old(server: Server) -> Iterator[Callable[[str], str]]:
    """Evaluate an expression in a process of the previous release, and return the `repr` of its result."""
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(
        [sys.executable, "-c", WORKER, server.url], env=released(PREVIOUS_COMMIT).environment(), **pipes
    ) as worker:

        def evaluate(expression: str) -> str:
            print(expression, file=worker.stdin, flush=True)
            return worker.stdout.readline().strip()

        yield evaluate


def check_locks_and_keys(cache: Cache, old: Callable[[str], str]) -> None:
    for key in ("invoices", "é" * 2046):
        for timeout in (None, 1000):
            with cache.lock(key, timeout=timeout):
                assert old(f"(lock := cache.lock({key!a}, timeout={timeout})).acquire(blocking=False)") == "False"
            assert old("lock.acquire(blocking=False, token='old')") == "True"
            assert not cache.lock(key).acquire(blocking=False)
            cache.lock(key).do_release("old")
            assert old("lock.locked()") == "False"

        assert old(f"cache.set({key!a}, 'old', 1000), cache.persist({key!a})") == "(None, True)"
        assert (cache.get(key), cache.ttl(key), cache.keys(f"{key}*")) == ("old", None, [key])
        assert (cache.set(key, "new", xx=True), cache.set("missing", "new", xx=True)) == (True, False)
        assert old(f"cache.get({key!a})") == "'new'"
    cache.clear()


@pytest.mark.parametrize("server", ["old"], indirect=True)
def test_both_releases_read_and_save_each_others_sessions(
    server: Server, cache: Cache, old: Callable[[str], str]
) -> None:
    cookie = old("(theirs := SessionStore()).update({'user': 'ann'}) or theirs.save() or theirs.session_key").strip("'")

    with override_settings(COPYCAT=server.url, COPYCAT_SOCKET_TIMEOUT=60):
        ours = SessionStore(cookie)
        ours["cart"] = "tea"
        ours.save()

    assert old(f"SessionStore({cookie!r}).load()") == repr({"user": "ann", "cart": "tea"})


@pytest.mark.parametrize("server", ["old", "new"], indirect=True)
def test_both_releases_exclude_each_other_and_share_their_entries(cache: Cache, old: Callable[[str], str]) -> None:
    check_locks_and_keys(cache, old)

    old(f"cache.set('theirs', {LARGE})")
    cache.set("ours", cache.get("theirs"))
    assert old(f"cache.get('ours') == {LARGE}") == "True"

    cache.set("theirs", "small")
    old("cache.set('ours', 'small')")
    entries = cache._location.handle("django/cache", DistributedCache)
    assert entries.size() == 2

    cache.clear()
    for delete in (cache.delete, cache.delete_pattern, lambda key: cache.set(key, 1, 0)):
        cache.set("large", b"x" * (1 << 20))
        cache.set("large", b"y" * (1 << 20))
        assert entries.size() == 10
        delete("large")
        assert entries.size() == 0
