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
    KEEPER_START_SECONDS,
    KEEPER_STAY_SECONDS,
    KEEPER_TRIAL_SECONDS,
    PathTransport,
    SharedMachine,
    simulate_machine,
)

from copycat.io.storage.disk import OsDisk
from copycat.raft.inquiry import CLIENT_HELLO
from copycat.raft.machine.snapshot import restore
from copycat.raft.server.storage import directory as beginning
from copycat.shared.files import read_notes
from copycat.shared.keeping import DELAY_NEXT_KEEPER_LINE, KEEPER_SCRIPT
from copycat.shared.running_replica import SHARED_SERVER_ADDRESS
from copycat.shared.takeover import ServingPriority, TakeoverPolicy
from copycat.testing.simulator.loop import Host
from tests.shared.support import Ledger, hold, put, read_number, seconds_taken

BLINK = 0.3
SOON = KEEPER_STAY_SECONDS + KEEPER_START_SECONDS[1] + BLINK
"""Within this after the second process came, a keeper holds."""


async def kept(*names: str, machine: SharedMachine) -> None:
    """These use the directory, and a keeper holds it."""
    for name in names:
        await machine.client(name)
    await asyncio.sleep(SOON)
    assert machine.serving_process() == "keeper-1"


@pytest.mark.long
def test_keeper_takes_over_without_data_loss_when_a_second_process_opens() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await machine.client("a")
        held = await hold(machine, "a")
        await asyncio.sleep(10 * SOON)
        assert not machine.keepers
        await put(machine, "a", "x", 1)
        await machine.client("b")
        assert machine.serving_process() == "a"
        await asyncio.sleep(SOON)
        assert machine.serving_process() == "keeper-1"
        assert await read_number(machine, "b", "x") == 1
        assert not held.lost

    simulate_machine(scenario, keepers=True)


@pytest.mark.slow
def test_keeper_preloads_the_state_before_taking_over(monkeypatch: pytest.MonkeyPatch) -> None:
    holders: list[str | None] = []

    async def scenario(machine: SharedMachine) -> None:
        def reading(*arguments: Any) -> None:
            holders.append(machine.serving_process())
            restore(*arguments)

        await machine.client("a")
        await put(machine, "a", "x", 1)
        monkeypatch.setattr(beginning, "restore", reading)
        await kept("b", machine=machine)
        assert holders == ["a"]
        assert await read_number(machine, "b", "x") == 1

    simulate_machine(scenario, keepers=True)


@pytest.mark.parametrize("file", ["/lock", "/clients/"])
def test_keeper_takes_over_despite_a_temporary_file_descriptor_shortage(
    file: str, monkeypatch: pytest.MonkeyPatch
) -> None:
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
        assert machine.serving_process() == "keeper-1"

    simulate_machine(scenario, keepers=True)


def test_paused_or_exited_worker_does_not_delay_other_workers() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await kept(*"abc", machine=machine)
        machine.pause("a")
        assert await seconds_taken(machine, put(machine, "b", "x", 1)) < 0.05
        machine.kill("a")
        await machine.close("b")
        assert await seconds_taken(machine, put(machine, "c", "x", 2)) < 0.05
        assert machine.serving_process() == "keeper-1"

    simulate_machine(scenario, keepers=True)


@pytest.mark.long
@pytest.mark.parametrize("how", ["close", "kill"])
def test_keeper_exits_with_its_last_client(how: str) -> None:
    async def scenario(machine: SharedMachine) -> None:
        await kept(*"ab", machine=machine)
        await machine.close("a")
        assert machine.serving_process() == "keeper-1"
        if how == "close":
            await machine.close("b")
            assert machine.disk.exists(f"{DIRECTORY}/lock")
        else:
            machine.kill("b")
            await asyncio.sleep(BLINK)
        assert machine.serving_process() is None
        assert not machine.locks
        assert machine.hosts["keeper-1"].is_dead

    simulate_machine(scenario, keepers=True)


@pytest.mark.long
@pytest.mark.parametrize("how", ["kill", "close"])
def test_worker_serves_until_a_new_keeper_starts_after_an_early_keeper_exit(how: str) -> None:
    async def scenario(machine: SharedMachine) -> None:
        await kept(*"ab", machine=machine)
        held = await hold(machine, "a")
        if how == "kill":
            machine.kill("keeper-1")
        else:
            await machine.close("keeper-1")
        assert await seconds_taken(machine, put(machine, "b", "x", 1)) < BLINK
        assert machine.serving_process() in ("a", "b")
        await asyncio.sleep(KEEPER_TRIAL_SECONDS - BLINK)
        assert len(machine.keepers) == 1  # what has ended this one may do the same again
        await asyncio.sleep(SOON)
        assert machine.serving_process() == "keeper-2"
        assert not held.lost

    simulate_machine(scenario, keepers=True)


@pytest.mark.slow
def test_keeper_that_passed_its_trial_period_is_replaced_immediately() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await kept(*"ab", machine=machine)
        await asyncio.sleep(KEEPER_TRIAL_SECONDS)
        assert DELAY_NEXT_KEEPER_LINE not in read_notes(machine.disk, f"{DIRECTORY}/lock")
        machine.kill("keeper-1")
        await asyncio.sleep(SOON)
        assert machine.serving_process() == "keeper-2"

    simulate_machine(scenario, keepers=True)


@pytest.mark.long
def test_calls_wait_and_locks_survive_while_the_keeper_is_paused() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await kept(*"ab", machine=machine)
        held = await hold(machine, "a")
        machine.pause("keeper-1")
        writing = asyncio.ensure_future(put(machine, "b", "x", 1))
        await asyncio.sleep(60)
        assert not writing.done()
        machine.resume("keeper-1")
        assert await seconds_taken(machine, writing) < BLINK
        assert not held.lost

    simulate_machine(scenario, keepers=True)


@pytest.mark.long
def test_process_with_new_resource_classes_takes_over_from_the_keeper() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await kept(*"ab", machine=machine)
        held = await hold(machine, "a")
        new = await machine.client("new", resources=[Ledger])

        async def book() -> int:
            ledger: Any = await new.create("ledger", Ledger)
            return int(await ledger.book(5))

        assert await machine.run_on("new", book()) == 5
        assert machine.serving_process() == "new"
        assert await seconds_taken(machine, put(machine, "b", "x", 1)) < BLINK
        assert not held.lost
        await asyncio.sleep(10 * SOON)
        assert len(machine.keepers) == 1  # another could not run the class

    simulate_machine(scenario, keepers=True)


def test_status_only_connection_does_not_start_a_keeper() -> None:
    async def scenario(machine: SharedMachine) -> None:
        await machine.client("a")
        visitor = PathTransport(machine.network.transport(Host(machine.loop, "visitor")), machine.shared_path)
        await visitor.connect(
            SHARED_SERVER_ADDRESS, CLIENT_HELLO, lambda _connection, _frames: None
        )  # as `copycat status`, and stays
        await asyncio.sleep(10 * SOON)
        assert not machine.keepers

    simulate_machine(scenario, keepers=True)


WORKER = ["a worker", "runs "]
KEEPER, SERVER = ([*WORKER, f"{who} of release 0.10.1"] for who in ("keeper", "server"))


@pytest.mark.parametrize(
    ("release", "duty", "notes", "is_due"),
    [
        ("0.10.1", ServingPriority.KEEPER, WORKER, True),
        ("0.10.1", ServingPriority.KEEPER, ["a worker with a class", "runs 1f"], False),
        ("0.10.1", ServingPriority.KEEPER, KEEPER, False),
        ("0.11.0", ServingPriority.KEEPER, KEEPER, True),
        ("0.11.0", ServingPriority.WORKER, KEEPER, True),
        ("0.10.1rc1", ServingPriority.WORKER, KEEPER, False),
        ("0.11.0rc1", ServingPriority.WORKER, KEEPER, True),
        ("1.0.0", ServingPriority.WORKER, [*WORKER, "keeper of release 1.0.0rc1"], True),
        ("1.0.0rc1", ServingPriority.WORKER, [*WORKER, "keeper of release 1.0.0b2"], True),
        ("0.9.2", ServingPriority.WORKER, KEEPER, False),
        ("0.11.0", ServingPriority.WORKER, WORKER, False),
        ("0.11.0", ServingPriority.KEEPER, SERVER, False),
        ("0.10.1", ServingPriority.SERVER, KEEPER, True),
        ("0.10.1", ServingPriority.SERVER, WORKER, True),
        ("0.11.0", ServingPriority.SERVER, SERVER, False),
        ("0.11.0", ServingPriority.KEEPER, ["a worker of a release that hands over to nobody"], False),
    ],
)
def test_takeover_order_depends_on_serving_priority_and_release(
    release: str, duty: ServingPriority, notes: list[str], is_due: bool
) -> None:
    succession = TakeoverPolicy(OsDisk(), "data", [], lambda: 0.0, priority=duty, release=release)
    assert succession.should_take_over(notes) is is_due


NOT_NEEDED = ["copycat.handle", "copycat.raft.client.client", "copycat.replica"]
LOAD = f"""
import sys
sys.path[:0] = sys.argv[1:]
import copycat.shared.keeping, copycat.builtin_resources
print([name for name in {NOT_NEEDED} if sys.modules.get(name)])
"""


@pytest.mark.long
def test_keeper_does_not_import_application_only_modules() -> None:
    paths = [str(KEEPER_SCRIPT.parents[2]), str(Path(msgspec.__file__).parents[1])]
    loaded = subprocess.run(
        [sys.executable, "-I", "-S", "-c", LOAD, *paths], capture_output=True, text=True, check=True
    ).stdout
    assert loaded == "[]\n"
