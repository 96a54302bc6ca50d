"""Tests of the console's notice about long-held locks with waiters.

The cost of computing the notice is bounded, however many locks exist.
"""

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

from copycat import CopycatReplica
from copycat.coordination import DistributedLock, DistributedLocks
from copycat.coordination.election import ElectionMachine
from copycat.coordination.lock import LockMachine
from copycat.coordination.semaphore import SemaphoreMachine
from copycat.coordination.wait_queue import LIST_REQUESTS, LISTED_REQUESTS_MAX, UNKNOWN_AGE
from copycat.errors import UnknownResourceError
from copycat.io.transport.local import LocalTransport
from copycat.resource.operations import CATALOG, LIST, PAGE_ITEMS_MAX, SESSIONS_BY_ID
from copycat.web import pages as waits
from copycat.web.overview import QuerySpec, Reading
from copycat.web.pages import LONG_WAIT_MS, list_long_lock_waits
from tests.web.support import ask, console_of

NIGHT_JOB = 7


class Held(Reading):
    """A cluster that has these resources: path, type, for how long one has held it, and another has waited."""

    def __init__(self, *rows: tuple[str, str, int | None, int | None]) -> None:
        self.rows = rows
        self.asked: list[QuerySpec] = []

    async def run_queries(self, queries: Sequence[QuerySpec]) -> list[Any]:
        self.asked += queries
        return [self._answer(*question) for question in queries]

    def _answer(self, target: int, query: int, *arguments: Any) -> Any:
        if (target, query) == (CATALOG, LIST):
            return [[path, number, kind, 1] for number, (path, kind, *_) in enumerate(self.rows, 1)][: arguments[2]]
        if (target, query) == (CATALOG, SESSIONS_BY_ID):
            return [[NIGHT_JOB, 8_000, "night-job"]]
        assert (query, arguments) == (LIST_REQUESTS, (1,))
        _, _, held, waited = self.rows[target - 1]
        if held is None:
            return UnknownResourceError("it is gone")
        line = [] if waited is None else [[8, 1, waited, 0]]
        return [1, len(line), [[NIGHT_JOB, 1, held, 12]], line]


async def test_long_wait_notice_includes_holder_age_and_waiter_count() -> None:
    found = await list_long_lock_waits(Held(("invoices", LockMachine.type_name, 17 * 60_000, LONG_WAIT_MS)))

    assert found == {
        "waits": [
            {"path": "invoices", "holding": 1, "waiting": 1, "session": 7, "name": "night-job", "age_ms": 17 * 60_000}
        ],
    }


async def test_only_long_held_locks_with_long_waiting_requests_are_reported() -> None:
    lock = LockMachine.type_name
    found = await list_long_lock_waits(
        Held(
            ("busy", lock, 5, 10 * LONG_WAIT_MS),  # passed on all the time
            ("gone", lock, None, None),
            ("leader", ElectionMachine.type_name, 10 * LONG_WAIT_MS, 10 * LONG_WAIT_MS),  # others stand by
            ("long", lock, 2 * LONG_WAIT_MS, LONG_WAIT_MS),
            ("nobody waits", lock, 10 * LONG_WAIT_MS, None),
            ("older than the member", SemaphoreMachine.type_name, UNKNOWN_AGE, UNKNOWN_AGE),
            ("waits since now", lock, 10 * LONG_WAIT_MS, 5),
        )
    )

    assert [(each["path"], each["age_ms"]) for each in found["waits"]] == [
        ("older than the member", None),
        ("long", 2 * LONG_WAIT_MS),
    ]


async def test_long_waits_inspects_a_bounded_number_of_locks() -> None:
    source = Held(
        *[(f"lock-{number}", LockMachine.type_name, LONG_WAIT_MS + number, LONG_WAIT_MS) for number in range(5_000)]
    )
    found = await list_long_lock_waits(source)

    assert len(found["waits"]) == PAGE_ITEMS_MAX
    assert len(source.asked) == PAGE_ITEMS_MAX + 2


async def test_console_reports_a_long_wait_on_a_real_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waits, "LONG_WAIT_MS", 0)
    transport = LocalTransport()
    async with CopycatReplica("a", "a=127.0.0.1:1", transport=transport, thread=False, name="night-job") as cc:
        lock = await cc.create("invoices", DistributedLock)
        await lock.lock()
        waiting = lock.lock()
        assert await lock.try_lock() is None  # which comes after that
        found = (await ask(console_of(cc), "/waits.json")).json["waits"]
        waiting.cancel()

    assert [(each["path"], each["name"], each["waiting"]) for each in found] == [("invoices", "night-job", 1)]


async def test_console_names_the_awaited_key_among_more_holders_than_it_lists(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waits, "LONG_WAIT_MS", 0)
    async with CopycatReplica("a", "a=127.0.0.1:1", transport=LocalTransport(), thread=False) as cc:
        orders = await cc.create("orders", DistributedLocks[int])
        await asyncio.gather(*(orders.lock(number) for number in range(LISTED_REQUESTS_MAX)))
        token = await orders.lock(4711)
        waiting = orders.lock(4711)
        assert await orders.try_lock(4711) is None  # which comes after that
        (notice,) = (await ask(console_of(cc), "/waits.json")).json["waits"]
        page = (await ask(console_of(cc), "/resource.json", query="path=orders")).json
        waiting.cancel()

    assert notice["key"] == "4711"
    assert (page["holding"], len(page["holders"])) == (LISTED_REQUESTS_MAX + 1, LISTED_REQUESTS_MAX)
    assert (page["holders"][0]["key"], page["holders"][0]["token"], page["line"][0]["key"]) == ("4711", token, "4711")
