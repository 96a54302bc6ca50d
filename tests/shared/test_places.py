"""Tests of moving, deleting or replacing a shared directory while processes use it. In virtual time."""

import asyncio
from typing import Any

import pytest
from tools.host_simulator.disk import DIRECTORY
from tools.host_simulator.machine import SharedMachine, simulate_machine

from copycat.coordination import DistributedLock
from copycat.errors import DirectoryGoneError, LockLostError
from tests.shared.support import lock, put, read_number, seconds_taken

NOTICED = 1.0  # seconds


async def hold(machine: SharedMachine, name: str) -> None:
    """This process works under the lock, until that is lost."""
    async with (await machine.clients[name].create("lock", DistributedLock)).hold():
        await asyncio.sleep(3600)


def losses(machine: SharedMachine, name: str) -> list[Any]:
    """What this process is told of its session."""
    told: list[Any] = []
    session: Any = machine.clients[name]._client
    session.on_loss(lambda loss: told.append((machine.loop.now, loss.why)))
    return told


@pytest.mark.long
def test_replacing_the_directory_makes_all_processes_lose_their_locks_promptly() -> None:
    async def scenario(machine: SharedMachine) -> None:
        for name in "abc":
            await machine.client(name)
        work = machine.run_on("b", hold(machine, "b"))
        told = {name: losses(machine, name) for name in "abc"}
        await asyncio.sleep(1)
        moved_at = machine.loop.now
        machine.move_directory()
        await machine.client("new")
        await asyncio.sleep(NOTICED)
        assert await lock(machine, "new")
        for why in told.values():
            at, reason = why[0]
            assert at < moved_at + NOTICED
            assert "moved or exchanged" in reason
        with pytest.raises(LockLostError):
            await work
        assert machine.serving_process() == "new"

    simulate_machine(scenario)


@pytest.mark.long
def test_existing_processes_do_not_recreate_a_moved_directory() -> None:
    async def scenario(machine: SharedMachine) -> None:
        for name in "abc":
            await machine.client(name)
        await put(machine, "b", "x", 1)
        moved = machine.move_directory()
        machine.kill("a")
        reading = asyncio.create_task(read_number(machine, "b", "x"))
        await asyncio.sleep(20)
        assert machine.shared_path.current is None
        assert not reading.done()
        machine.restore_directory(moved)
        assert await reading == 1
        await put(machine, "c", "x", 2)
        assert await read_number(machine, "b", "x") == 2

    simulate_machine(scenario)


def test_new_process_creates_a_fresh_directory_and_old_processes_raise_directory_gone_error() -> None:
    async def scenario(machine: SharedMachine) -> None:
        old = await machine.client("a")
        await put(machine, "a", "x", 1)
        machine.move_directory()
        await asyncio.sleep(NOTICED)
        await machine.client("b")
        assert await read_number(machine, "b", "x") is None
        assert machine.serving_process() == "b"
        with pytest.raises(DirectoryGoneError, match="put it back, or close this and open what is there now"):
            old._replica_host.require_same_directory()

    simulate_machine(scenario)


def test_deleted_lock_file_is_recreated_without_a_takeover() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await machine.client("a")
        await put(machine, "a", "x", 1)
        machine.disk.remove(f"{DIRECTORY}/lock")
        await machine.client("b")
        assert await read_number(machine, "b", "x") == 1
        await asyncio.sleep(NOTICED)
        assert machine.disk.exists(f"{DIRECTORY}/lock")
        assert machine.serving_process() == "a"

    simulate_machine(scenario)


def test_close_waits_for_no_takeover_of_a_directory_that_is_gone() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await machine.client("a")
        await machine.client("b")
        await put(machine, "b", "x", 1)
        machine.move_directory()
        machine.kill("a")
        await asyncio.sleep(NOTICED)
        writing = asyncio.create_task(put(machine, "b", "x", 2))
        await asyncio.sleep(0.1)

        assert await seconds_taken(machine, machine.close("b")) < 2
        await asyncio.gather(writing, return_exceptions=True)

    simulate_machine(scenario)
