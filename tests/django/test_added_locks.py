"""Tests that a failed call never frees the lock that another process has taken since.

`python -m tests.django.test_added_locks 50` runs four processes through 50 stalls and kills of a server.
"""

import asyncio
import signal
import sys
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest

from copycat.collections import DistributedCache, DistributedMap
from copycat.errors import CommandTimeoutError, ConnectError, CopycatError, IndeterminateError
from tests.support.copycat_server import running_server
from tests.support.forked import Popen

pytest.importorskip("django")
from copycat.django import Cache, stale
from tests.django.outages import call, outage
from tests.support.waiting import block_until

RELEASES = {
    "delete": lambda cache: cache.delete("lock"),
    "adelete": lambda cache: call(cache, "adelete", "lock"),
    "set": lambda cache: cache.set("lock", None, 0),
    "aset_many": lambda cache: call(cache, "aset_many", {"lock": None}, 0),
    "expire": lambda cache: cache.expire("lock", 0),
}
WRITES = {
    "renew": lambda cache: cache.set("lock", "mine"),
    "touch": lambda cache: cache.touch("lock", 5),
}


@pytest.fixture(scope="module")
def connect(tmp_path_factory):
    """Return a function that makes two empty caches on one directory, with separate sessions."""
    folder = tmp_path_factory.mktemp("locks")
    opened = []

    def connect(live_copy=False):
        options = {"LIVE_COPY": live_copy, "RAISE_ERRORS": False}
        pair = [Cache(folder, {"OPTIONS": {"OPEN": {"name": name}, **options}}) for name in "ab"]
        pair[0]._stale_keys._try_to_remove_all(pair[0]._entries)
        pair[0].clear()
        pair[0].delete("lock")
        opened.extend(cache._location.copycat for cache in pair)
        return pair

    with patch.object(stale.StaleKeys, "_retry_removals"):  # the tests choose when
        yield connect
    for each in reversed(opened):
        each.close()


@contextmanager
def failing(how, resource=DistributedCache):
    """Make the next command fail, and refuse all later ones. Yield a function that resends a delayed command."""
    command = resource.command
    calls = []

    def fail(*arguments, **options):
        loop = asyncio.get_running_loop()
        failed, late = loop.create_future(), loop.create_future()

        async def resend():
            late.set_result(await command(*arguments, **options))

        if calls or how == "refused":
            failed.set_exception(ConnectError("connection refused"))
        elif how == "delayed":
            failed.set_exception(CommandTimeoutError("no answer", operation=late))
        else:
            sent = command(*arguments, **options)
            error = CommandTimeoutError(operation=sent) if how == "timed out" else IndeterminateError("session ended")
            sent.add_done_callback(lambda _: failed.set_exception(error))
        calls.append(lambda: asyncio.run_coroutine_threadsafe(resend(), loop).result())
        return failed

    with (
        patch.object(resource, "command", fail),
        patch("copycat.blocking.bridge.Bridge.call", lambda bridge, *arguments: bridge.wait(*arguments)),
        suppress(CopycatError),
    ):
        yield lambda: how == "delayed" and calls[0]()


def finish_removals(cache):
    cache._stale_keys._try_to_remove_all(cache._entries)
    assert cache._stale_keys._is_empty


@pytest.mark.slow
@pytest.mark.parametrize("live_copy", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    ("name", "how"),
    [(name, how) for name in RELEASES | WRITES for how in ("refused", "timed out", "session ended")]
    + [(name, "delayed") for name in RELEASES],
)
def test_failed_call_spares_the_lock_of_the_next_holder(connect, name, how, live_copy):
    mine, other = connect(live_copy)
    assert mine.add("lock", "mine")
    with failing(how) as resend:
        (RELEASES | WRITES)[name](mine)
    other.delete("lock")  # as if it had expired
    assert other.add("lock", "other")

    resend()
    finish_removals(mine)

    assert mine.get("lock") == "other"


@pytest.mark.parametrize("name", RELEASES)
def test_removal_that_took_effect_is_not_repeated(connect, name):
    mine, other = connect()
    mine.add("lock", "mine")
    with failing("timed out"):
        RELEASES[name](mine)
    other.set("lock", "plain")

    finish_removals(mine)

    assert other.get("lock") == "plain"


@pytest.mark.parametrize("how", ["refused", "delayed"])
def test_failed_delete_frees_the_callers_own_lock(connect, how):
    mine, other = connect()
    mine.add("lock", "mine")
    with failing(how) as resend:
        mine.delete("lock")

    resend()
    finish_removals(mine)

    assert other.add("lock", "other")


@pytest.mark.parametrize("how", ["refused", "delayed"])
def test_failed_delete_removes_what_another_process_had_added_before(connect, how):
    mine, other = connect()
    other.get_or_set("price", 10)
    # With a clock that stands still, the failure counts as having happened just before the removal.
    with patch.object(stale, "_clock", **{"boottime_ms.return_value": 0}):
        time.sleep(0.02)
        with failing(how) as resend:
            mine.delete("price")
        resend()
        finish_removals(mine)

    assert other.get("price") is None


@pytest.mark.slow
def test_call_that_has_not_returned_removes_an_entry_that_was_just_added(connect):
    mine, other = connect()
    other.add("price", 10)
    assert mine.delete("price")

    assert other.add("price", 10)
    mine.set("price", bytes(17 << 20))
    assert other.get("price") is None


def test_neither_a_late_write_nor_an_added_session_undoes_a_logout(connect):
    mine, other = connect()
    added = "django.contrib.sessions.cache" + "x" * 32
    with failing("delayed") as resend:
        mine.set("session", "ann")
    other.delete("session")
    resend()
    other.add(added, "bob")
    with failing("refused"):
        mine.delete(added)

    finish_removals(mine)

    assert other.get_many(["session", added]) == {}


@pytest.mark.parametrize("name", WRITES)
def test_renewal_that_took_effect_keeps_the_lock(connect, name):
    mine, other = connect()
    mine.add("lock", "mine")
    with failing("timed out"):
        WRITES[name](mine)

    finish_removals(mine)

    assert not other.add("lock", "other")


def test_clearing_after_too_many_failures_spares_later_locks(connect, monkeypatch):
    monkeypatch.setattr(stale, "MEMORY_BYTES_MAX", 0)
    mine, other = connect()
    mine.add("price", 10)
    with outage():
        mine.set_many({"other": 1, "price": 20})
    other.add("lock", "other")
    with outage():
        mine.set("third", 3)

    finish_removals(mine)

    assert other.keys("*") == ["lock"]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["timed out", "session ended"])
def test_release_of_a_chosen_token_is_not_repeated(connect, how):
    mine, other = (cache.lock(how.replace(" ", ""), timeout=100) for cache in connect())
    assert mine.acquire(token="host")
    with failing(how, DistributedMap), patch("copycat.django.lock._release_in_background") as repeat:
        mine.release()

    assert not mine.locked()
    repeat.assert_not_called()

    assert other.acquire(token="host")
    with patch("copycat.django.lock._release_in_background") as undo:
        with failing(how, DistributedMap):
            mine.acquire(token="host")
        assert mine.locked()
    undo.assert_not_called()


# -- real processes ----------------------------------------------------------------------------------------------------

WORKER = """
import os, sys, time
from django.conf import settings
settings.configure()
from copycat.django import Cache
from copycat.errors import CopycatError

cache = Cache(sys.argv[1], {"OPTIONS": {"SOCKET_TIMEOUT": 0.3, "RAISE_ERRORS": False}})
log = os.open(sys.argv[2], os.O_WRONLY | os.O_APPEND)
while True:
    token = os.urandom(8)
    while not (cache.add("lock", token, None) or cache.get("lock") == token):  # an add may succeed after it timed out
        time.sleep(0.02)
    os.write(log, b"(")
    time.sleep(0.2)
    os.write(log, b")")
    try:
        cache.delete("lock")
    except CopycatError:
        os.write(log, b"!")
    time.sleep(0.05)
"""


def run_faults(folder, count, pauses):
    """Return how often the lock was held, how many releases failed, and how often the lock had two holders."""
    random = Random(count)
    log = folder / "holders"
    log.touch()

    def wait_for_holders():
        before = log.read_bytes().count(b"(")
        block_until(lambda: log.read_bytes().count(b"(") >= before + 3)

    with running_server(folder) as server:
        workers = [Popen([sys.executable, "-c", WORKER, server.url, str(log)]) for _ in range(4)]
        try:
            for number in range(count):
                wait_for_holders()
                time.sleep(random.uniform(0, 0.22))
                # A stall, a kill, or a stall that ends in a kill.
                server.process.send_signal(signal.SIGKILL if number % 4 == 1 else signal.SIGSTOP)
                time.sleep(random.choice(pauses))
                if number % 2:
                    server.stop()
                    server.start()
                else:
                    server.process.send_signal(signal.SIGCONT)
            wait_for_holders()
        finally:
            for worker in workers:
                worker.kill()
                worker.wait()
    events = log.read_bytes()
    return events.count(b"("), events.count(b"!"), events.replace(b"!", b"").count(b"((")


@pytest.mark.nightly
@pytest.mark.process
@pytest.mark.posix
def test_lock_never_has_two_holders_through_stalls_and_kills(tmp_path):
    assert run_faults(tmp_path, 4, [0.8])[2] == 0


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        holds, failed_releases, overlaps = run_faults(Path(temporary), int(sys.argv[1]), [0.8, 1.5, 3, 7])
    sys.stdout.write(f"{holds} holds, {failed_releases} failed releases, {overlaps} times two holders\n")
    sys.exit(overlaps > 0)
