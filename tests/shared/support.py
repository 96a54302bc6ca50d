"""Calls and state machines for the tests of processes on a simulated host."""

import asyncio
from collections.abc import Awaitable

from tools.host_simulator.machine import SharedMachine

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, HeldLock
from copycat.errors import LostError
from copycat.resource import StateMachine, command


async def put(machine: SharedMachine, name: str, key: str, value: int) -> None:
    """This process writes."""

    async def work() -> None:
        await (await machine.clients[name].create("numbers", DistributedMap[str, int])).put(key, value)

    await machine.run_on(name, work())


async def read_number(machine: SharedMachine, name: str, key: str) -> int | None:
    """What this process reads."""

    async def work() -> int | None:
        return await (await machine.clients[name].create("numbers", DistributedMap[str, int])).get(key)

    return await machine.run_on(name, work())


def lock(machine: SharedMachine, name: str) -> "asyncio.Task[int]":
    """This process takes the lock, and keeps it."""

    async def work() -> int:
        return await (await machine.clients[name].create("lock", DistributedLock)).lock()

    return machine.run_on(name, work())


async def seconds_taken(machine: SharedMachine, work: Awaitable[object]) -> float:
    """How long it takes, in seconds."""
    began = machine.loop.now
    await work
    return machine.loop.now - began


async def hold(machine: SharedMachine, name: str) -> HeldLock:
    """This process takes the lock, and works under it until that is lost."""
    taken: asyncio.Future[HeldLock] = machine.loop.create_future()

    async def work() -> None:
        try:
            async with (await machine.clients[name].create("lock", DistributedLock)).hold() as held:
                taken.set_result(held)
                await asyncio.sleep(3600)
        except LostError:
            pass

    machine.run_on(name, work())
    return await taken


class Old(StateMachine, name="tests.old"):
    """Of both releases."""


class Ledger(StateMachine):
    """Of the new release alone."""

    total: int

    def __init__(self) -> None:
        self.total = 0

    @command
    def book(self, amount: int) -> int:
        """The total."""
        self.total += amount
        return self.total
