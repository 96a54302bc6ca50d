"""Tests of the keeper process, which serves a directory until its last client exits. In virtual time."""

import asyncio
import errno
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tools.host_simulator.disk import DIRECTORY
from tools.host_simulator.machine import (
    KEEPER_SECONDS,
    STAY_SECONDS,
    TRIAL_SECONDS,
    PathTransport,
    SharedMachine,
    simulate_machine,
)

from copycat.io.storage.disk import OsDisk
from copycat.raft.inquiry import HELLO
from copycat.raft.machine.snapshot import restore
from copycat.raft.server import directory as beginning
from copycat.shared.files import read_notes
from copycat.shared.holder import DOOR, Duty, Succession
from copycat.shared.keeping import PROGRAM, TRIAL
from copycat.testing.simulator.loop import Host
from tests.shared.test_standing import hold
from tests.shared.test_succession import Ledger
from tests.shared.test_takeovers import got, put, took

BLINK = 0.3
SOON = STAY_SECONDS + KEEPER_SECONDS[1] + BLINK
"""Within this after the second process came, a keeper holds."""


async def kept(*names: str, machine: SharedMachine) -> None:
    """These use the directory, and a keeper holds it."""
    for name in names:
        await machine.client(name)
    await asyncio.sleep(SOON)
    assert machine.holder() == "keeper-1"


def test_from_the_second_process_on_a_keeper_holds_and_nobody_loses_anything() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await machine.client("a")
        held = await hold(machine, "a")
        await asyncio.sleep(10 * SOON)
        assert not machine.keepers
        await put(machine, "a", "x", 1)
        await machine.client("b")
        assert machine.holder() == "a"
        await asyncio.sleep(SOON)
        assert machine.holder() == "keeper-1"
        assert await got(machine, "b", "x") == 1
        assert not held.lost

    simulate_machine(scenario, keepers=True)


def test_it_reads_the_state_while_the_one_before_still_holds(monkeypatch: pytest.MonkeyPatch) -> None:
    holders: list[str | None] = []

    async def scenario(machine: SharedMachine) -> None:
        def reading(*arguments: Any) -> None:
            holders.append(machine.holder())
            restore(*arguments)

        await machine.client("a")
        await put(machine, "a", "x", 1)
        monkeypatch.setattr(beginning, "restore", reading)
        await kept("b", machine=machine)
        assert holders == ["a"]
        assert await got(machine, "b", "x") == 1

    simulate_machine(scenario, keepers=True)


@pytest.mark.parametrize("file", ["/lock", "/clients/"])
def test_one_that_is_short_of_files_for_a_while_holds_all_the_same(file: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(machine: SharedMachine) -> None:
        def read(disk: Any, path: str) -> list[str]:
            if file in path and machine.keepers:
                raise OSError(errno.EMFILE, "Too many open files")
            return read_notes(disk, path)

        for name in "ab":
            await machine.client(name)
        with monkeypatch.context() as short:
            short.setattr(
                "copycat.shared.holder.read_notes" if file == "/lock" else "copycat.shared.files.read_notes", read
            )
            await asyncio.sleep(SOON)
        await asyncio.sleep(2 * BLINK)
        assert machine.holder() == "keeper-1"

    simulate_machine(scenario, keepers=True)


def test_a_worker_that_stands_still_or_ends_keeps_nobody_waiting() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await kept(*"abc", machine=machine)
        machine.pause("a")
        assert await took(machine, put(machine, "b", "x", 1)) < 0.05
        machine.kill("a")
        await machine.close("b")
        assert await took(machine, put(machine, "c", "x", 2)) < 0.05
        assert machine.holder() == "keeper-1"

    simulate_machine(scenario, keepers=True)


@pytest.mark.parametrize("how", ["close", "kill"])
def test_it_ends_with_its_last_user(how: str) -> None:
    async def scenario(machine: SharedMachine) -> None:
        await kept(*"ab", machine=machine)
        await machine.close("a")
        assert machine.holder() == "keeper-1"
        if how == "close":
            await machine.close("b")
            assert machine.disk.exists(f"{DIRECTORY}/lock")
        else:
            machine.kill("b")
            await asyncio.sleep(BLINK)
        assert machine.holder() is None
        assert not machine.locks
        assert machine.hosts["keeper-1"].is_dead

    simulate_machine(scenario, keepers=True)


@pytest.mark.parametrize("how", ["kill", "close"])
def test_when_it_is_killed_or_told_to_end_a_worker_holds_and_after_a_pause_another_keeper(how: str) -> None:
    async def scenario(machine: SharedMachine) -> None:
        await kept(*"ab", machine=machine)
        held = await hold(machine, "a")
        if how == "kill":
            machine.kill("keeper-1")
        else:
            await machine.close("keeper-1")
        assert await took(machine, put(machine, "b", "x", 1)) < BLINK
        assert machine.holder() in ("a", "b")
        await asyncio.sleep(TRIAL_SECONDS - BLINK)
        assert len(machine.keepers) == 1  # what has ended this one may do the same again
        await asyncio.sleep(SOON)
        assert machine.holder() == "keeper-2"
        assert not held.lost

    simulate_machine(scenario, keepers=True)


def test_one_that_has_proved_itself_is_followed_by_another_at_once() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await kept(*"ab", machine=machine)
        await asyncio.sleep(TRIAL_SECONDS)
        assert TRIAL not in read_notes(machine.disk, f"{DIRECTORY}/lock")
        machine.kill("keeper-1")
        await asyncio.sleep(SOON)
        assert machine.holder() == "keeper-2"

    simulate_machine(scenario, keepers=True)


def test_while_it_stands_still_calls_wait_and_locks_stay() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await kept(*"ab", machine=machine)
        held = await hold(machine, "a")
        machine.pause("keeper-1")
        writing = asyncio.ensure_future(put(machine, "b", "x", 1))
        await asyncio.sleep(60)
        assert not writing.done()
        machine.resume("keeper-1")
        assert await took(machine, writing) < BLINK
        assert not held.lost

    simulate_machine(scenario, keepers=True)


def test_a_new_release_with_new_classes_takes_over_from_it() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await kept(*"ab", machine=machine)
        held = await hold(machine, "a")
        new = await machine.client("new", resources=[Ledger])

        async def book() -> int:
            ledger: Any = await new.create("ledger", Ledger)
            return int(await ledger.book(5))

        assert await machine.run_on("new", book()) == 5
        assert machine.holder() == "new"
        assert await took(machine, put(machine, "b", "x", 1)) < BLINK
        assert not held.lost
        await asyncio.sleep(10 * SOON)
        assert len(machine.keepers) == 1  # another could not run the class

    simulate_machine(scenario, keepers=True)


def test_who_only_asks_is_no_reason_for_a_keeper() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await machine.client("a")
        visitor = PathTransport(machine.network.transport(Host(machine.loop, "visitor")), machine.directories)
        await visitor.connect(DOOR, HELLO, lambda _connection, _frames: None)  # as `copycat status`, and stays
        await asyncio.sleep(10 * SOON)
        assert not machine.keepers

    simulate_machine(scenario, keepers=True)


WORKER = ["a worker", "runs "]
KEEPER, SERVER = ([*WORKER, f"{who} of release 0.10.1"] for who in ("keeper", "server"))


@pytest.mark.parametrize(
    ("release", "duty", "notes", "is_due"),
    [
        ("0.10.1", Duty.KEEPER, WORKER, True),
        ("0.10.1", Duty.KEEPER, ["a worker with a class", "runs 1f"], False),
        ("0.10.1", Duty.KEEPER, KEEPER, False),
        ("0.11.0", Duty.KEEPER, KEEPER, True),
        ("0.11.0", Duty.WORKER, KEEPER, True),
        ("0.9.2", Duty.WORKER, KEEPER, False),
        ("0.11.0", Duty.WORKER, WORKER, False),
        ("0.11.0", Duty.KEEPER, SERVER, False),
        ("0.10.1", Duty.SERVER, KEEPER, True),
        ("0.10.1", Duty.SERVER, WORKER, True),
        ("0.11.0", Duty.SERVER, SERVER, False),
        ("0.11.0", Duty.KEEPER, ["a worker of a release that hands over to nobody"], False),
    ],
)
def test_who_does_nothing_else_holds_a_server_before_a_keeper_and_a_newer_copycat_replaces_a_keeper(
    release: str, duty: Duty, notes: list[str], is_due: bool
) -> None:
    succession = Succession(OsDisk(), "data", [], lambda: 0.0, duty=duty, release=release)
    assert succession.is_due(notes) is is_due


NOT_NEEDED = ["copycat.handle", "copycat.raft.client.client", "copycat.replica"]
LOAD = f"""
import sys
sys.path[:0] = sys.argv[1:]
import copycat.shared.keeping, copycat.shipped
print([name for name in {NOT_NEEDED} if sys.modules.get(name)])
"""


@pytest.mark.long
def test_a_keeper_loads_nothing_that_only_programs_need() -> None:
    paths = [str(PROGRAM.parents[2]), str(Path(msgspec.__file__).parents[1])]
    loaded = subprocess.run(
        [sys.executable, "-I", "-S", "-c", LOAD, *paths], capture_output=True, text=True, check=True
    ).stdout
    assert loaded == "[]\n"
