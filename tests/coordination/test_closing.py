"""Tests, in virtual time, that no new holder is admitted until the tasks of a closing holder have exited."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
from tools.host_simulator.machine import SharedMachine, simulate_machine

from copycat.coordination import DistributedLeaderElection, DistributedLock
from copycat.errors import ClosedError, LeadershipLostError, LockLostError
from copycat.handle import Copycat

LAST_SECONDS = 0.2  # what takes whoever works to come to an end
BLINK = 0.1
SESSION_SECONDS = 5.0


class Room:
    """One works at a time; `crowds` tells when there were more."""

    def __init__(self) -> None:
        self.inside: list[str] = []
        self.visits: list[str] = []
        self.crowds: list[list[str]] = []

    async def work(self, name: str, last_seconds: float = LAST_SECONDS) -> None:
        """Work until told to end, and do one last thing."""
        self.inside.append(name)
        self.visits.append(name)
        if len(self.inside) > 1:
            self.crowds.append(list(self.inside))
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            try:
                await asyncio.sleep(last_seconds)
            finally:
                self.inside.remove(name)


# -- the ways to hold --------------------------------------------------------------------------------------------------


async def hold(cc: Copycat, work: Callable[[], Awaitable[None]]) -> Any:
    lock = await cc.create("lock", DistributedLock)

    async def holds() -> None:
        with suppress(LockLostError, ClosedError):
            async with lock.hold():
                await work()

    return lock, asyncio.create_task(holds())


async def lead(cc: Copycat, work: Callable[[], Awaitable[None]]) -> Any:
    election = await cc.create("election", DistributedLeaderElection)

    async def leads() -> None:
        with suppress(LeadershipLostError, ClosedError):
            async with election.lead():
                await work()

    return election, asyncio.create_task(leads())


async def run(cc: Copycat, work: Callable[[], Awaitable[None]]) -> Any:
    election = await cc.create("election", DistributedLeaderElection)

    async def runs() -> None:
        with suppress(ClosedError):
            await election.run(lambda term: work())

    return election, asyncio.create_task(runs())


async def listen(cc: Copycat, work: Callable[[], Awaitable[None]]) -> Any:
    """A coroutine callback does the work."""
    election = await cc.create("election", DistributedLeaderElection)
    await election.on_election(lambda epoch: work())
    return election, asyncio.create_task(asyncio.sleep(0))


async def hear_of_the_loss(cc: Copycat, work: Callable[[], Awaitable[None]]) -> Any:
    """Work begins with one callback, and ends with the other."""
    election = await cc.create("election", DistributedLeaderElection)
    working: list[asyncio.Task[None]] = []

    async def end(_epoch: int) -> None:
        working[0].cancel()
        await asyncio.wait(working)

    await election.on_election(lambda epoch: working.append(asyncio.ensure_future(work())), on_lost=end)
    return election, asyncio.create_task(asyncio.sleep(0))


WAYS_TO_HOLD = [hold, lead, run, listen, hear_of_the_loss]


# -- the ways to end ---------------------------------------------------------------------------------------------------


async def close(cc: Copycat, handle: Any) -> None:
    await cc.close()


async def close_twice(cc: Copycat, handle: Any) -> None:
    await asyncio.gather(cc.close(), cc.close())


async def close_hurriedly(cc: Copycat, handle: Any) -> None:
    """The task that closes is cancelled, and again."""
    closing = asyncio.ensure_future(cc.close())
    while not closing.done():
        await asyncio.sleep(BLINK / 10)
        closing.cancel()


async def close_the_handle(cc: Copycat, handle: Any) -> None:
    await handle.close()


WAYS_TO_END = [close, close_twice, close_hurriedly, close_the_handle]
WAYS = [
    (begin, end)
    for begin in WAYS_TO_HOLD
    for end in WAYS_TO_END
    if (begin, end) != (hear_of_the_loss, close_the_handle)  # a listener that is closed hears nothing more
]


@pytest.mark.long
@pytest.mark.parametrize("name", ["a", "b"], ids=["replica", "client"])
@pytest.mark.parametrize(("begin", "end"), WAYS)
def test_next_holder_starts_only_after_closing_holder_has_exited(begin: Any, end: Any, name: str) -> None:
    async def scenario(machine: SharedMachine) -> None:
        room = Room()
        handles = {}
        for each in (name, "ab".replace(name, ""), "c"):
            cc = await machine.client(each)
            handles[each], _ = await machine.run_on(each, begin(cc, lambda each=each: room.work(each)))
            await asyncio.sleep(BLINK)
        assert room.visits == [name]

        await machine.run_on(name, end(machine.clients[name], handles[name]))
        await asyncio.sleep(SESSION_SECONDS + 1 if end is close_hurriedly else LAST_SECONDS)
        assert (len(room.visits), len(room.inside), room.crowds) == (2, 1, [])

    simulate_machine(scenario)


@pytest.mark.parametrize("name", ["a", "b"], ids=["replica", "client"])
def test_holder_that_ignores_close_is_logged_and_keeps_lock_until_session_expiry(
    name: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(machine: SharedMachine) -> None:
        room = Room()
        for each in (name, "ab".replace(name, "")):
            cc = await machine.client(each)
            await machine.run_on(each, hold(cc, lambda each=each: room.work(each, SESSION_SECONDS - 1)))  # type: ignore[misc]  # mypy infers no lambda with a default
            await asyncio.sleep(BLINK)
        began = machine.loop.now
        await machine.run_on(name, machine.clients[name].close())
        assert 1 <= machine.loop.now - began < 1 + BLINK
        assert "left to time out, because these were cancelled and go on: <HeldLock 'lock' token=" in caplog.text
        await asyncio.sleep(SESSION_SECONDS + 1)
        assert (len(room.visits), room.crowds) == (2, [])

    simulate_machine(scenario)


@pytest.mark.parametrize("begin", WAYS_TO_HOLD[:4])
def test_holder_that_closes_its_own_client_does_not_deadlock(begin: Any) -> None:
    async def scenario(machine: SharedMachine) -> None:
        took: list[float] = []
        cc = await machine.client("a")

        async def work() -> None:
            began = machine.loop.now
            try:
                await cc.close()
            finally:
                took.append(machine.loop.now - began)

        await machine.run_on("a", begin(cc, work))
        await asyncio.sleep(BLINK)
        assert took[0] < BLINK
        following = await machine.client("b")
        lock = await following.create("lock", DistributedLock)
        assert await lock.try_lock()  # the session has ended

    simulate_machine(scenario)


def test_closing_client_withdraws_pending_lock_requests_and_refuses_new_ones() -> None:
    async def scenario(machine: SharedMachine) -> None:
        locks = {each: await (await machine.client(each)).create("lock", DistributedLock) for each in "abc"}
        await machine.run_on("a", as_task(locks["a"].lock()))
        waits, behind = locks["b"].lock(), locks["c"].lock()
        await asyncio.sleep(BLINK)
        closing = machine.run_on("b", machine.clients["b"].close())
        with pytest.raises(ClosedError, match="stopped waiting; the client is closing"):
            await waits
        with pytest.raises(ClosedError):
            locks["b"].lock()
        await closing
        locks["a"].unlock()
        assert await behind

    simulate_machine(scenario)


async def as_task(future: Awaitable[Any]) -> Any:
    return await future
