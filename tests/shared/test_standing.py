"""Tests of which processes keep their locks while the serving process is unresponsive. Mostly in virtual time."""

import asyncio
import os
from collections.abc import Collection, Coroutine
from contextlib import AbstractContextManager, nullcontext
from math import inf
from pathlib import Path
from typing import Any

import pytest
from tools.host_simulator.machine import SameLoopRunner, SharedMachine, simulate_machine

from copycat.builtin_resources import make_server
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.storage import Storage
from copycat.io.transport import LocalRegistry, LocalTransport
from copycat.raft.protocol.wire import HEADER_UNREGISTER, Tag
from copycat.raft.server.server import RaftServer
from copycat.shared.files import (
    LAST_WILL_PROVES_LIVENESS_LINE,
    LastWillFile,
    LastWillPublisher,
    LastWillRegistry,
    SessionLivenessCheck,
    append_line,
)
from tests.shared.support import hold, lock, put

TIMEOUT = 5.0  # of a session


@pytest.mark.slow
def test_lock_survives_a_long_pause_of_the_serving_process() -> None:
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
def test_lock_survives_a_slow_startup_of_the_next_serving_process(monkeypatch: pytest.MonkeyPatch) -> None:
    run = SameLoopRunner.run

    async def read_first(runner: SameLoopRunner, work: Coroutine[Any, Any, Any]) -> Any:
        await asyncio.sleep(12 * TIMEOUT)
        return await run(runner, work)

    async def scenario(machine: SharedMachine) -> None:
        for name in "abc":
            await machine.client(name)
        held = await hold(machine, "b")
        monkeypatch.setattr(SameLoopRunner, "run", read_first)
        machine.kill("a")
        await asyncio.sleep(11 * TIMEOUT)
        assert machine.serving_process() is None
        assert not held.lost
        waiting = lock(machine, "c")
        await asyncio.sleep(4 * TIMEOUT)
        assert machine.serving_process() is not None
        assert not held.lost
        assert not waiting.done()

    simulate_machine(scenario)


@pytest.mark.long
@pytest.mark.parametrize("holder_ends", [False, True])
def test_paused_process_sees_its_lock_as_lost_before_it_resumes_work(holder_ends: bool) -> None:
    async def scenario(machine: SharedMachine) -> None:
        for name in "abc":
            await machine.client(name, session_timeout=TIMEOUT)
        held = await hold(machine, "b")
        waiting = lock(machine, "c")
        await asyncio.sleep(1)
        machine.pause("b")
        if holder_ends:
            await asyncio.sleep(TIMEOUT / 2)
            machine.kill("a")
        await waiting
        machine.kill(machine.serving_process() or "nobody")  # the next holder has to know it, too
        assert machine.hosts["b"].call(lambda: held.lost)
        machine.resume("b")

    simulate_machine(scenario)


@pytest.mark.slow
def test_session_is_not_expired_until_its_client_can_detect_the_expiry(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(machine: SharedMachine) -> None:
        for name in "abc":
            await machine.client(name, session_timeout=TIMEOUT)
        held = await hold(machine, "b")
        waiting = lock(machine, "c")
        await asyncio.sleep(1)
        monkeypatch.setattr(LastWillPublisher, "_remove_last_wills", _fail)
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


def test_deleted_last_will_file_is_rewritten_once_the_session_is_confirmed() -> None:
    async def scenario(machine: SharedMachine) -> None:
        for name in "abc":
            await machine.client(name)
        will: Any = machine.clients["b"]._last_will
        machine.disk.remove(will._path)
        machine.kill("a")
        await put(machine, "b", "x", 1)
        assert will.is_still_present

    simulate_machine(scenario)


# -- one client and its directory, on a real disk ---------------------------------------------------------------------


class Client:
    """A will, and what the directory says of it. `lock` is that of a holder."""

    def __init__(self, directory: Path) -> None:
        self.disk = OsDisk()
        self.disk.pin_directory(str(directory))
        self.storage = Storage(directory)
        self.registry = LastWillRegistry(disk=self.disk, directory=f"{directory}/clients", boot_id="boot")
        self.will = LastWillFile(self.registry, lambda: os.urandom(4).hex())
        self.will.write(HEADER_UNREGISTER.pack(Tag.UNREGISTER, 7, b"s" * 16))
        self._proof = SessionLivenessCheck(self.disk, f"{directory}/lock", self.will)

    def certain_until(self, now: float) -> float:
        return self._proof.alive_until(now, 100)

    def witness(self) -> LastWillPublisher:
        return LastWillPublisher(
            self.registry, lambda there: self.storage.note(LAST_WILL_PROVES_LIVENESS_LINE, there=there)
        )


@pytest.fixture
def client(tmp_path: Path) -> Any:
    client = Client(tmp_path / "data")
    yield client
    client.storage.close()
    client.disk.unpin_directory()


def test_last_will_file_confirms_a_session_only_after_the_serving_process_leads(client: Client) -> None:
    client.storage.lock(inherited=[LAST_WILL_PROVES_LIVENESS_LINE])
    assert client.certain_until(1000) == -inf
    client.witness().publish_live_sessions([7, 8])
    assert client.certain_until(1000) == 1005
    client.storage.close()
    client.storage.lock(inherited=[LAST_WILL_PROVES_LIVENESS_LINE])  # while it reads, nobody ends a session
    assert client.certain_until(2000) == 2005


def test_last_will_file_does_not_confirm_a_session_ended_under_an_older_release(client: Client) -> None:
    client.storage.lock(inherited=[LAST_WILL_PROVES_LIVENESS_LINE])
    client.witness().publish_live_sessions([8])
    assert client.certain_until(1000) == -inf


@pytest.mark.posix  # no older release runs on Windows
def test_session_validity_falls_back_to_the_clock_while_an_older_release_serves(client: Client, tmp_path: Path) -> None:
    client.storage.lock()
    client.witness().publish_live_sessions([7])
    assert client.certain_until(1000) == 1005
    client.storage.close()
    earlier = OsDisk().lock(f"{tmp_path}/data/lock")
    append_line(client.disk, f"{tmp_path}/data/lock", "shared on boot")
    for now in (1001, 1500):
        assert client.certain_until(now) == 1095  # it began to lead after 1000
    earlier.close()
    client.storage.lock(inherited=[LAST_WILL_PROVES_LIVENESS_LINE])
    assert client.certain_until(1500) == 1095  # it may have ended the session


def test_last_will_file_stops_confirming_a_session_on_expiry_or_resignation(client: Client, tmp_path: Path) -> None:
    client.storage.lock()
    witness = client.witness()
    witness.publish_live_sessions([7])
    witness.stop_publishing()
    assert client.certain_until(1000) == -inf
    witness.publish_live_sessions([7])
    assert client.certain_until(1000) == 1005
    assert witness.publish_expiry([7])
    assert client.certain_until(1001) == -inf


@pytest.mark.posix  # Windows cannot move a directory that is in use
def test_last_will_file_in_a_moved_directory_does_not_confirm_the_session(client: Client, tmp_path: Path) -> None:
    client.storage.lock()
    client.witness().publish_live_sessions([7])
    (tmp_path / "data").rename(tmp_path / "moved")
    assert client.certain_until(1000) == -inf


class RecordingPublisher:
    """A SessionLivenessPublisher that remembers what it was told."""

    def __init__(self) -> None:
        self.told: list[str] = []

    def publish_live_sessions(self, living: Collection[int]) -> None:
        self.told.append("leads")

    def stop_publishing(self) -> None:
        self.told.append("resigns")

    def find_working(self, sessions: Collection[int]) -> AbstractContextManager[Collection[int]]:
        return nullcontext(())

    def publish_expiry(self, sessions: Collection[int]) -> bool:
        self.told.append("ends")
        return True


@pytest.mark.slow
async def test_server_stops_vouching_for_sessions_when_a_second_member_joins() -> None:
    registry = LocalRegistry()

    def server(name: str, members: str, **options: Any) -> RaftServer:
        return make_server(name, members, transport=LocalTransport(registry), **options)

    first, witness = server("a", "a=127.0.0.1:1"), RecordingPublisher()
    first.session_publisher = witness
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
