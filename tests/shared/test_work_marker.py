"""Tests that a live holder in a shared directory keeps what it works on, and that no other process does."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import nullcontext, suppress
from typing import Any

import pytest
from tools.host_simulator.machine import SharedMachine, simulate_machine

from copycat.collections import DistributedMap
from copycat.coordination import (
    DistributedLeaderElection,
    DistributedLock,
    DistributedLocks,
    DistributedQueue,
    DistributedReadWriteLock,
    DistributedSemaphore,
)
from copycat.errors import LostError
from copycat.shared.files import LastWillPublisher
from tests.shared.support import hold, lock, seconds_taken

TIMEOUT = 5.0  # of a session
PAUSE = 3 * TIMEOUT

Work = Callable[[], Awaitable[None]]
Holder = Callable[[Any, Work], Coroutine[Any, Any, None]]


def _in_scope(kind: Any, make_scope: Callable[[Any], Any]) -> Holder:
    async def run(cc: Any, work: Work) -> None:
        async with make_scope(await cc.create("it", kind)):
            await work()

    return run


async def _after_lock(cc: Any, work: Work) -> None:
    handle = await cc.create("it", DistributedLock)
    await handle.lock()
    await work()
    await handle.unlock()


async def _as_job(cc: Any, work: Work) -> None:
    queue = await cc.create("it", DistributedQueue[int])
    if await (await cc.create("puts", DistributedMap[str, int])).insert("first", 1):
        await queue.put(1)
    await queue.run(lambda _job: work())


async def _as_periodic_run(cc: Any, work: Work) -> None:
    async def run() -> None:
        await work()

    await cc.start_periodic("it", run, every=86400, coalesce=False, first_run_now=True)


HOLDERS: dict[str, Holder] = {
    "block": _in_scope(DistributedLock, lambda each: each.hold()),
    "lease": _in_scope(DistributedLock, lambda each: each.hold(lease=100)),
    "lock()": _after_lock,
    "key": _in_scope(DistributedLocks[int], lambda each: each.hold(1)),
    "writer": _in_scope(DistributedReadWriteLock, lambda each: each.write()),
    "permit": _in_scope(DistributedSemaphore, lambda each: each.hold(limit=1)),
    "leader": _in_scope(DistributedLeaderElection, lambda each: each.lead()),
    "job": _as_job,
    "periodic run": _as_periodic_run,
}


async def _open(machine: SharedMachine) -> None:
    """Open the directory in three processes, of which the first serves it."""
    for name in "abc":
        await machine.client(name)


@pytest.mark.parametrize("kind", HOLDERS)
def test_paused_holder_finishes_its_work_alone(kind: str) -> None:
    async def scenario(machine: SharedMachine) -> None:
        await _open(machine)
        steps: list[str] = []

        async def start(name: str) -> None:
            async def work() -> None:
                steps.append(f"{name} begins")
                await asyncio.sleep(PAUSE + 3)
                steps.append(f"{name} ends")

            machine.run_on(name, HOLDERS[kind](machine.clients[name], work))
            await asyncio.sleep(1)

        await start("b")
        await start("c")
        machine.pause("b")
        await asyncio.sleep(PAUSE)
        machine.resume("b")
        await asyncio.sleep(2)
        assert steps[:2] == ["b begins", "b ends"]

    simulate_machine(scenario)


def test_paused_holder_keeps_its_lock_through_a_takeover_until_it_is_killed() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await _open(machine)
        held = await hold(machine, "b")
        waiting = lock(machine, "c")
        machine.pause("b")
        machine.kill("a")
        await asyncio.sleep(PAUSE)
        assert not waiting.done()
        assert not machine.hosts["b"].call(lambda: held.lost)
        machine.kill("b")
        assert await seconds_taken(machine, waiting) < 2

    simulate_machine(scenario)


def test_status_shows_for_how_long_a_paused_holder_has_been_silent() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await _open(machine)
        await hold(machine, "b")
        server: Any = machine.clients["a"].server
        sessions = [machine.clients["b"]._session.session_id]

        def silent_seconds() -> Any:
            return machine.hosts["a"].call(lambda: server._requests.session_activity(sessions))[0][2] / 1000

        machine.pause("b")
        await asyncio.sleep(PAUSE)
        assert PAUSE - 1 < silent_seconds() < PAUSE + TIMEOUT
        machine.resume("b")
        await asyncio.sleep(1)
        assert silent_seconds() < 2

    simulate_machine(scenario)


def test_stall_warning_advises_no_session_timeout(caplog: pytest.LogCaptureFixture) -> None:
    """An explicit timeout would let this process's holders expire."""

    async def scenario(machine: SharedMachine) -> None:
        await _open(machine)
        machine.pause("b")
        await asyncio.sleep(PAUSE)
        machine.resume("b")
        await asyncio.sleep(1)

    simulate_machine(scenario)
    assert "the event loop was blocked" in caplog.text
    assert "raise session_timeout" not in caplog.text


def test_paused_holder_notices_its_loss_if_the_leader_ignores_its_work(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LastWillPublisher, "find_working", lambda *_: nullcontext(()))  # as in release 0.18

    async def scenario(machine: SharedMachine) -> None:
        await _open(machine)
        held = await hold(machine, "b")
        machine.pause("b")
        await lock(machine, "c")
        assert machine.hosts["b"].call(lambda: held.lost)
        machine.resume("b")

    simulate_machine(scenario)


@pytest.mark.parametrize(("first_lease", "lease", "seconds"), [(1, 12, 13), (100, 12, 13), (None, 1, TIMEOUT - 1)])
def test_paused_holder_is_replaced_after_its_own_lease(first_lease: float | None, lease: float, seconds: float) -> None:
    async def scenario(machine: SharedMachine) -> None:
        await _open(machine)

        async def work() -> None:
            handle = await machine.clients["b"].create("lock", DistributedLock)
            async with handle.hold(lease=first_lease):
                pass
            with suppress(LostError):
                async with handle.hold(lease=lease):
                    await asyncio.sleep(3600)

        machine.run_on("b", work())
        await asyncio.sleep(0.5)
        machine.pause("b")
        assert seconds - 1 < await seconds_taken(machine, lock(machine, "c")) < seconds + 3
        machine.resume("b")

    simulate_machine(scenario)


def test_lease_of_a_released_lock_does_not_limit_other_work() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await _open(machine)
        await hold(machine, "b")
        briefly = _in_scope(DistributedLock, lambda each: each.hold(lease=1))
        await machine.run_on("b", briefly(machine.clients["b"], lambda: asyncio.sleep(0)))
        machine.pause("b")
        waiting = lock(machine, "c")
        await asyncio.sleep(PAUSE)
        assert not waiting.done()
        machine.resume("b")

    simulate_machine(scenario)


@pytest.mark.parametrize("is_short_lease_first", [False, True])
@pytest.mark.parametrize("lease", [None, 2 * PAUSE])
def test_ended_lease_does_not_expose_other_locks(lease: float | None, is_short_lease_first: bool) -> None:
    async def scenario(machine: SharedMachine) -> None:
        await _open(machine)

        async def work(path: str, seconds: float | None) -> None:
            with suppress(LostError):
                async with (await machine.clients["b"].create(path, DistributedLock)).hold(lease=seconds):
                    await asyncio.sleep(3600)

        for path, seconds in [("brief", 2), ("lock", lease)][:: 1 if is_short_lease_first else -1]:
            machine.run_on("b", work(path, seconds))
            await asyncio.sleep(0.5)
        machine.pause("b")
        waiting = lock(machine, "c")
        await asyncio.sleep(PAUSE)
        assert not waiting.done()
        await asyncio.sleep(PAUSE + TIMEOUT)
        assert waiting.done() == (lease is not None)
        machine.resume("b")

    simulate_machine(scenario)


def test_lease_counts_again_once_the_other_work_has_ended() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await _open(machine)

        async def work() -> None:
            with suppress(LostError):
                async with (await machine.clients["b"].create("lock", DistributedLock)).hold(lease=2):
                    await HOLDERS["block"](machine.clients["b"], lambda: asyncio.sleep(0))
                    await asyncio.sleep(3600)

        machine.run_on("b", work())
        await asyncio.sleep(1)
        machine.pause("b")
        assert await seconds_taken(machine, lock(machine, "c")) < TIMEOUT + 2
        machine.resume("b")

    simulate_machine(scenario)


def test_work_cannot_join_an_ended_lease_of_a_silent_session() -> None:
    """The leader may have read that lease already, and does not hold the byte."""

    async def scenario(machine: SharedMachine) -> None:
        await _open(machine)
        client: Any = machine.clients["b"]
        assert machine.hosts["b"].call(lambda: client._work_marker.begin("first", 1))
        machine.pause("b")
        await asyncio.sleep(TIMEOUT)
        assert not machine.hosts["b"].call(lambda: client._work_marker.begin("second"))
        machine.resume("b")

    simulate_machine(scenario)


@pytest.mark.parametrize("kind", [kind for kind in HOLDERS if kind != "job"])
def test_paused_process_expires_after_its_work_has_ended(kind: str) -> None:
    async def scenario(machine: SharedMachine) -> None:
        await _open(machine)
        await machine.run_on("b", HOLDERS[kind](machine.clients["b"], lambda: asyncio.sleep(0)))
        await asyncio.sleep(1)
        machine.pause("b")
        await asyncio.sleep(TIMEOUT + 2)
        assert not machine.clients["b"]._last_will.is_still_present
        machine.resume("b")

    simulate_machine(scenario)


def test_work_cannot_begin_during_or_after_the_announcement_of_an_expiry() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await _open(machine)
        client: Any = machine.clients["b"]
        server: Any = machine.clients["a"].server
        publisher = server.session_publisher
        sessions = [client._session.session_id]

        def begin() -> object:
            return machine.hosts["b"].call(lambda: client._work_marker.begin("work"))

        machine.pause("b")
        await asyncio.sleep(machine.hosts["b"].call(lambda: client._session._engine.guaranteed_session_seconds) + 0.01)
        assert not machine.hosts["b"].call(lambda: client._session.is_lost)  # which the client trusts for a moment
        with publisher.find_working(sessions) as working:
            assert not working
            assert not begin()
            publisher.publish_expiry(sessions)
        assert not begin()
        with publisher.find_working(sessions) as working:
            assert not working
        machine.resume("b")

    simulate_machine(scenario)


def test_block_that_outlasts_a_close_keeps_its_lock_until_it_exits() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await _open(machine)

        async def work() -> None:
            with suppress(LostError):
                async with (await machine.clients["b"].create("lock", DistributedLock)).hold():
                    try:
                        await asyncio.sleep(3600)
                    finally:
                        await asyncio.sleep(PAUSE)

        machine.run_on("b", work())
        await asyncio.sleep(1)
        machine.run_on("b", machine.clients["b"].close())
        assert PAUSE <= await seconds_taken(machine, lock(machine, "c")) < PAUSE + 3

    simulate_machine(scenario)
