"""Tests that a `Location` fails fast in an outage only if it has `patience`, and otherwise waits.

tests/raft/client/test_outage.py checks the timing of this rule in virtual time.
"""

import asyncio
import threading

import pytest

import copycat
from copycat import blocking, collections
from copycat.errors import ConnectError, CopycatError, OverloadedError
from copycat.plugins import Location, in_time
from copycat.raft.client.submitter import Submitter
from copycat.util.fail_fast import FailFast
from copycat.util.waiting import Backoff
from tests.support.copycat_server import CopycatServer, running_server

Entries = collections.DistributedMap[str, int]


@pytest.mark.long
def test_fail_fast_timeout_applies_to_every_type_of_call(place, monkeypatch):
    hasty = Location(str(place), setting="HASTY", patience=20)
    timeouts = []
    submit = Submitter.submit

    def record(submitter, operation, seconds, *rest):
        timeouts.append(seconds)
        return submit(submitter, operation, seconds, *rest)

    monkeypatch.setattr(Submitter, "submit", record)
    waiting = hasty.handle("kinds", blocking.DistributedMap[str, int])
    awaited = hasty.handle("kinds", Entries)
    waiting.put("a", 1)
    waiting.update("a", lambda old: old + 1)
    assert list(waiting.keys()) == ["a"]
    hasty.loop.wait(awaited.get, "a")
    hasty.loop.wait(in_time, awaited, awaited.on_add, lambda _: None)
    hasty.copycat.exists("kinds", timeout=hasty.seconds)

    assert {(type(each), each.outage_seconds, each.limit) for each in timeouts} == {(FailFast, 20, 30)}


@pytest.mark.parametrize(
    ("patience", "options", "expected"),
    [(60, {}, (60, 60)), (2, {"timeout": 1}, (1, 1)), (2, {"timeout": None}, (2, float("inf")))],
)
def test_timeout_option_sets_overall_limit_of_fail_fast_calls(tmp_path, patience, options, expected):
    timeout = Location(tmp_path, options, setting="DATA", patience=patience)._timeout

    assert (timeout.outage_seconds, timeout.limit) == expected


def test_waiting_call_is_not_failed_by_earlier_fail_fast_open_attempt(tmp_path, monkeypatch):
    url = CopycatServer(tmp_path).url  # which is never dialled
    may_fail = threading.Event()

    def open_at_second_attempt(*_, **options):
        if not may_fail.is_set():
            may_fail.wait()
            raise ConnectError("connection refused")
        return copycat.open(tmp_path / "data")

    monkeypatch.setattr("copycat.plugins.open_copycat", open_at_second_attempt)
    with pytest.raises(ConnectError):
        _ = Location(url, setting="WEB", patience=0.01).copycat
    (opening,) = (each for key, each in copycat.plugins._open_attempts.items() if url.endswith(key[1][0].members))
    result = opening.result.result
    monkeypatch.setattr(opening.result, "result", lambda: may_fail.set() or result())  # once the next call has joined

    Location(url, setting="WORKER").copycat.close()


def until_it_says(cause, call):
    """Repeat a call until its error names the cause: on a busy machine, it may fail before the cause is known."""
    for _ in range(2000):
        with pytest.raises(CopycatError) as raised:
            call()
        if cause in str(raised.value):
            return
        Backoff(0.01).sleep_blocking()
    raise raised.value


@pytest.mark.long
def test_fail_fast_errors_and_logs_name_cause_of_outage(tmp_path, caplog):
    server = CopycatServer(tmp_path)
    web = Location(server.url, setting="WEB", patience=0.05)
    until_it_says("connection refused", lambda: web.handle("hits", Entries))
    server.start()
    try:
        hits = Location(server.url, setting="WORKER").handle("hits", blocking.DistributedMap[str, int])
        server.stop()
        adding = hits.start.add("a")
        until_it_says("connection refused", lambda: web.copycat.exists("hits", timeout=web.seconds))
        for _ in range(2):
            with pytest.raises(CopycatError) as raised:
                web.handle("hits", Entries)
            web.tell("there are no hits", raised.value)
        server.start()

        assert adding.get() == 1
        (line,) = (each for each in caplog.messages if "there are no hits" in each)
        assert "connection refused" in line
        web.copycat.close()
    finally:
        server.stop()


@pytest.mark.long
def test_reads_and_removals_work_on_full_disk_and_listeners_after_recovery(tmp_path):
    with running_server(tmp_path) as server:
        worker = Location(server.url, {"session_timeout": 60}, setting="WORKER")
        web = Location(server.url, {"session_timeout": 60}, setting="WEB", patience=3)

        def restart(is_full):
            server.stop()
            server.start(is_full=is_full)
            worker.copycat.exists("hits")

        hits = web.handle("hits", Entries)
        web.loop.wait(hits.put, "old", 1)
        restart(is_full=True)
        with pytest.raises(OverloadedError, match="free"):
            web.loop.wait(hits.put, "new", 1)
        assert web.loop.wait(hits.get, "old") == 1
        assert web.loop.wait(hits.remove, "old") == 1
        with pytest.raises(OverloadedError, match="free"):
            web.loop.wait(hits.put, "new", 1)

        restart(is_full=False)
        heard = asyncio.Queue()
        web.loop.wait(in_time, hits, hits.on_add, heard.put_nowait)
        web.loop.wait(hits.put, "new", 2)
        assert web.loop.wait(heard.get).key == "new"
        web.copycat.close()
