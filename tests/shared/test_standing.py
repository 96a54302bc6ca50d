"""Tests of which processes keep their locks while the serving process is unresponsive. Mostly in virtual time."""

import asyncio
import os
from collections.abc import Collection, Coroutine
from math import inf
from pathlib import Path
from typing import Any

import pytest
from tools.host_simulator.machine import SameLoop, SharedMachine, simulate_machine

from copycat.coordination import DistributedLock, HeldLock
from copycat.errors import LostError
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.storage import Storage
from copycat.io.transport import LocalRegistry, LocalTransport
from copycat.raft.protocol.wire import HEADER_UNREGISTER, Tag
from copycat.raft.server.server import RaftServer
from copycat.shared.files import WILLS_COUNT, ProofOfLife, Will, WillRegistry, WillWitness, add_note
from copycat.shipped import make_server
from tests.shared.test_takeovers import lock, put

TIMEOUT = 5.0  # of a session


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


def test_a_lock_stays_however_long_the_holder_stands_still() -> None:
    async def scenario(machine: SharedMachine) -> None:
        for name in "abc":
            await machine.client(name)
        held = await hold(machine, "b")
        waiting = lock(machine, "c")
        await asyncio.sleep(1)
        machine.pause("a")
        await asyncio.sleep(12 * TIMEOUT)
        assert not held.lost
        machine.resume("a")
        await put(machine, "b", "x", 1)
        await asyncio.sleep(3 * TIMEOUT)
        assert not held.lost
        assert not waiting.done()

    simulate_machine(scenario)


@pytest.mark.long
def test_a_lock_stays_however_long_the_next_holder_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    run = SameLoop.run

    async def read_first(runner: SameLoop, work: Coroutine[Any, Any, Any]) -> Any:
        await asyncio.sleep(12 * TIMEOUT)
        return await run(runner, work)

    async def scenario(machine: SharedMachine) -> None:
        for name in "abc":
            await machine.client(name)
        held = await hold(machine, "b")
        monkeypatch.setattr(SameLoop, "run", read_first)
        machine.kill("a")
        await asyncio.sleep(11 * TIMEOUT)
        assert machine.holder() is None
        assert not held.lost
        waiting = lock(machine, "c")
        await asyncio.sleep(4 * TIMEOUT)
        assert machine.holder() is not None
        assert not held.lost
        assert not waiting.done()

    simulate_machine(scenario)


@pytest.mark.parametrize("holder_ends", [False, True])
def test_who_stands_still_itself_finds_its_lock_lost_before_it_does_anything(holder_ends: bool) -> None:
    async def scenario(machine: SharedMachine) -> None:
        for name in "abc":
            await machine.client(name)
        held = await hold(machine, "b")
        waiting = lock(machine, "c")
        await asyncio.sleep(1)
        machine.pause("b")
        if holder_ends:
            await asyncio.sleep(TIMEOUT / 2)
            machine.kill("a")
        await waiting
        machine.kill(machine.holder() or "nobody")  # the next holder has to know it, too
        assert machine.hosts["b"].call(lambda: held.lost)
        machine.resume("b")

    simulate_machine(scenario)


def test_no_session_ends_whose_client_could_not_see_that(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(machine: SharedMachine) -> None:
        for name in "abc":
            await machine.client(name)
        held = await hold(machine, "b")
        waiting = lock(machine, "c")
        await asyncio.sleep(1)
        monkeypatch.setattr(WillWitness, "_remove", _fail)
        machine.pause("b")
        await asyncio.sleep(5 * TIMEOUT)
        assert not waiting.done()
        assert not machine.hosts["b"].call(lambda: held.lost)
        monkeypatch.undo()
        await waiting
        assert machine.hosts["b"].call(lambda: held.lost)
        machine.resume("b")

    simulate_machine(scenario)


def _fail(*_: object) -> None:
    raise OSError("no")


def test_a_will_that_somebody_removed_is_written_again_once_the_session_is_certain() -> None:
    async def scenario(machine: SharedMachine) -> None:
        for name in "abc":
            await machine.client(name)
        will: Any = machine.clients["b"]._will
        machine.disk.remove(will._path)
        machine.kill("a")
        await put(machine, "b", "x", 1)
        assert will.stands

    simulate_machine(scenario)


# -- one client and its directory, on a real disk ---------------------------------------------------------------------


class Client:
    """A will, and what the directory says of it. `lock` is that of a holder."""

    def __init__(self, directory: Path) -> None:
        self.disk = OsDisk()
        self.disk.enter(str(directory))
        self.storage = Storage(directory)
        self.registry = WillRegistry(disk=self.disk, directory=f"{directory}/clients", boot="boot")
        self.will = Will(self.registry, lambda: os.urandom(4).hex())
        self.will.write(HEADER_UNREGISTER.pack(Tag.UNREGISTER, 7, b"s" * 16))
        self._proof = ProofOfLife(self.disk, f"{directory}/lock", self.will)

    def certain_until(self, now: float) -> float:
        return self._proof.certain_until(now, 100)

    def witness(self) -> WillWitness:
        return WillWitness(self.registry, lambda there: self.storage.note(WILLS_COUNT, there=there))


@pytest.fixture
def client(tmp_path: Path) -> Any:
    client = Client(tmp_path / "data")
    yield client
    client.storage.close()
    client.disk.leave()


def test_a_will_counts_from_when_a_holder_leads_that_knows_all_sessions(client: Client) -> None:
    client.storage.lock(inherited=[WILLS_COUNT])
    assert client.certain_until(1000) == -inf
    client.witness().leads([7, 8])
    assert client.certain_until(1000) == 1005
    client.storage.close()
    client.storage.lock(inherited=[WILLS_COUNT])  # while it reads, nobody ends a session
    assert client.certain_until(2000) == 2005


def test_a_session_that_ended_under_an_earlier_release_has_no_will_afterwards(client: Client) -> None:
    client.storage.lock(inherited=[WILLS_COUNT])
    client.witness().leads([8])
    assert client.certain_until(1000) == -inf


def test_while_a_holder_of_an_earlier_release_is_there_the_clock_decides(client: Client, tmp_path: Path) -> None:
    client.storage.lock()
    client.witness().leads([7])
    assert client.certain_until(1000) == 1005
    client.storage.close()
    earlier = OsDisk().lock(f"{tmp_path}/data/lock")
    add_note(client.disk, f"{tmp_path}/data/lock", "shared on boot")
    for now in (1001, 1500):
        assert client.certain_until(now) == 1095  # it began to lead after 1000
    earlier.close()
    client.storage.lock(inherited=[WILLS_COUNT])
    assert client.certain_until(1500) == 1095  # it may have ended the session


def test_a_will_counts_no_more_once_its_session_is_to_end_or_others_may_lead(client: Client, tmp_path: Path) -> None:
    client.storage.lock()
    witness = client.witness()
    witness.leads([7])
    witness.resigns()
    assert client.certain_until(1000) == -inf
    witness.leads([7])
    assert client.certain_until(1000) == 1005
    assert witness.ends([7])
    assert client.certain_until(1001) == -inf


def test_a_will_in_a_directory_that_is_no_longer_there_proves_nothing(client: Client, tmp_path: Path) -> None:
    client.storage.lock()
    client.witness().leads([7])
    (tmp_path / "data").rename(tmp_path / "moved")
    assert client.certain_until(1000) == -inf


class Told:
    """A SessionWitness that remembers what it was told."""

    def __init__(self) -> None:
        self.told: list[str] = []

    def leads(self, living: Collection[int]) -> None:
        self.told.append("leads")

    def resigns(self) -> None:
        self.told.append("resigns")

    def ends(self, sessions: Collection[int]) -> bool:
        self.told.append("ends")
        return True


async def test_a_member_that_is_joined_by_another_vouches_for_no_session_any_more() -> None:
    registry = LocalRegistry()

    def server(name: str, members: str, **options: Any) -> RaftServer:
        return make_server(name, members, transport=LocalTransport(registry), **options)

    first, witness = server("a", "a=127.0.0.1:1"), Told()
    first.witness = witness
    await first.open()
    try:
        assert witness.told == ["leads"]
        second = await server("b", "a=127.0.0.1:1,b=127.0.0.1:2", join=True).open()
        try:
            assert witness.told == ["leads", "resigns"]
        finally:
            await second.close()
    finally:
        await first.close()
