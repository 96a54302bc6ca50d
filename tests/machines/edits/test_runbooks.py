"""Follows the runbooks about users' state machines to the letter."""

import asyncio
import re

import pytest

from copycat.errors import CopycatError
from copycat.testing import simulate
from copycat.testing.simulator.releases import Release
from tests.deploy.drill import Runbook
from tests.machines.edits.headings import EARLIER, EDITED_HALT, HALTING, UNSAFE
from tests.machines.generator import loaded

FOLDERS = """
from dataclasses import dataclass
from copycat.resource import StateMachine, command, query

{decorator}
class Folder:
    depth: int

    def __init__(self, depth):
        self.depth = depth

def depth_of(levels):
    return 1 + depth_of(levels - 1) if levels else 0

class Folders(StateMachine):
    folders: dict

    def __init__(self):
        self.folders = {{}}

    @command
    def add(self, name: str, levels: int) -> None:
        {first_line}
        self.folders[name] = Folder(depth_of(levels))

    @query
    def names(self) -> list[str]:
        return sorted(self.folders)
"""


def folders(first_line="", decorator="@dataclass"):
    return loaded(FOLDERS.format(first_line=first_line, decorator=decorator))


@pytest.mark.slow
def test_operator_recovers_from_a_halting_command_with_every_acknowledged_write(monkeypatch):
    runbook = Runbook(HALTING)

    async def scenario(cluster):
        handle = await (await cluster.client("caller")).create("folders", first.Folders)
        await handle.add("acknowledged", 150)
        call = handle.add("halting", 1_000_000)
        await asyncio.sleep(3)
        (index,) = {
            re.search(r"index (\d+) .*Folders.add of resource 'folders' .* by session \d+.*RecursionError", each)[1]
            for each in cluster.problems
        }
        cluster.problems.clear()

        runbook.follow("Stop the caller")
        call.cancel()
        cluster.crash("caller")
        assert all(each.server.status().applied_index < int(index) for each in cluster.nodes.values())
        runbook.pass_over("If any member has applied that index")
        runbook.follow("Stop all members")
        cluster.crash(*"abc")
        line = re.search(r"`(if [^`]+)`", runbook.follow("Add a first line"))[1].replace("INDEX", index)
        limit = f"if self.executor.index > {index} and levels > 100: raise ValueError('too deep')"
        with folders(f"{line}\n        {limit}") as corrected:
            monkeypatch.setenv(*re.search(r"`(\w+)=(\w+)`", runbook.follow("Start all members")).groups())
            cluster.releases.latest = Release.of(corrected.Folders)
            cluster.start(*"abc")
            handle = await (await cluster.client()).get("folders", corrected.Folders)
            with pytest.raises(CopycatError, match="too deep"):
                await handle.add("again", 1_000_000)
            assert await handle.names() == ["acknowledged"]

    with folders() as first:
        simulate(scenario, resources=[first.Folders])
    assert runbook.steps == []


@pytest.mark.slow
def test_status_names_unsafe_state_until_the_class_is_corrected():
    runbook = Runbook(UNSAFE)

    async def scenario(cluster):
        client = await cluster.client()
        handle = await client.create("folders", first.Folders)
        await handle.add("kept", 1)
        await asyncio.sleep(2)
        (problem,) = (await client.health()).problems
        assert problem.name == UNSAFE
        assert (
            "'folders' of Folders (dict) cannot be encoded: a Folder cannot be stored: use a dataclass" in problem.text
        )

        runbook.follow("Correct the class")
        for name in "abc":
            cluster.releases.upgrade(name, Release.of(corrected.Folders))
            await asyncio.sleep(3)
        runbook.follow("Take a backup")
        await cluster.nodes["a"].host.start(cluster.nodes["a"].server.take_snapshot())  # which is what a backup copies
        assert UNSAFE not in [each.name for each in (await client.health()).problems]
        assert await handle.names() == ["kept"]

    with folders(decorator="") as first, folders() as corrected:
        simulate(scenario, resources=[first.Folders])
    assert runbook.steps == []


TILL = """
from copycat.resource import StateMachine, command, query

class Till(StateMachine{options}):
    total: int = 0

    @command
    def pay(self, amount: int{parameter}) -> None:
        self.total += {added}

    @query
    def sum(self) -> int:
        return self.total
"""


def till(added="amount", parameter="", options=""):
    return loaded(TILL.format(added=added, parameter=parameter, options=options))


async def deploy(cluster, cls):
    for name in "abc":
        cluster.stop(name)
        await asyncio.sleep(2)
        cluster.releases.upgrade(name, Release.of(cls))
        await cluster.elected()
        await asyncio.sleep(2)


@pytest.mark.slow
def test_earlier_code_and_a_correction_undo_an_edited_command():
    runbook = Runbook(EDITED_HALT)

    async def scenario(cluster):
        handle = await (await cluster.client()).create("till", first.Till)
        await handle.pay(1)
        await deploy(cluster, edited.Till)
        await handle.pay(10)

        runbook.follow("Deploy the earlier code")
        await deploy(cluster, first.Till)
        assert await handle.sum() == 21
        runbook.follow("Correct the data by calling a command")
        await handle.pay(-10)
        assert await handle.sum() == 11
        await cluster.level()

    with till() as first, till("2 * amount") as edited:
        simulate(scenario, resources=[first.Till])
    assert runbook.steps == []


@pytest.mark.slow
def test_members_return_to_the_earlier_version_with_every_acknowledged_write():
    runbook = Runbook(EARLIER)

    async def scenario(cluster):
        await (await (await cluster.client()).create("till", first.Till)).pay(1)
        await deploy(cluster, second.Till)
        new_program = await cluster.client()
        await (await new_program.get("till", second.Till)).pay(10, tip=0)

        runbook.follow("Take the calling programs back")
        await new_program.close()
        handle = await (await cluster.client()).get("till", first.Till)
        runbook.follow("One at a time, shut each member down gracefully")
        await deploy(cluster, first.Till)
        runbook.pass_over("If the new code has computed wrong")
        await handle.pay(100)
        assert await handle.sum() == 111
        await cluster.level()

    with till() as first, till("amount + tip", ", tip: int = 0", ", version=2, upgrades=1") as second:
        simulate(scenario, resources=[first.Till])
    assert runbook.steps == []
