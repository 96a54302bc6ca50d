"""Follows "Remove a state machine" in `class-edits.md`."""

import asyncio
import subprocess
import sys

import pytest

import copycat
from copycat.collections import DistributedMap
from copycat.resource import StateMachine, command
from copycat.testing import simulate
from copycat.testing.simulator.releases import Release

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_early_snapshots")]


class Coupons(StateMachine):
    count: int = 0

    @command
    def add(self) -> None:
        self.count += 1


class Shop(Coupons, name="Shop"):
    pass


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("kept", [[], [Shop]])
async def test_directory_opens_without_the_class_of_a_deleted_resource(tmp_path, kept, shared):
    async with copycat.open(tmp_path, resources=[Coupons, *kept], shared=shared) as cc:
        for cls in (Coupons, *kept):
            await (await cc.create(cls.__name__, cls)).add()
    async with copycat.open(tmp_path, resources=[Coupons, *kept], shared=shared) as cc:
        await cc.delete("Coupons")

    async with copycat.open(tmp_path, resources=kept, shared=shared) as cc:
        assert not await cc.exists("Coupons")
        assert await cc.exists("Shop") == bool(kept)


UNCLOSED_PROGRAM = """
import asyncio, sys
import copycat
from copycat.resource import StateMachine, command

class Coupons(StateMachine, name="Coupons"):
    @command
    def add(self) -> None: ...

async def main():
    cc = await copycat.open(sys.argv[1], resources=[Coupons]).__aenter__()
    await cc.create("coupons", Coupons)
    await cc.delete("coupons")

asyncio.run(main())
"""


@pytest.mark.long
async def test_exit_without_close_saves_the_deletion_of_the_last_resource(tmp_path):
    await asyncio.to_thread(subprocess.check_call, [sys.executable, "-c", UNCLOSED_PROGRAM, tmp_path])

    async with copycat.open(tmp_path) as cc:
        assert not await cc.exists("coupons")


async def test_deletion_of_a_built_in_resource_causes_no_snapshot(tmp_path):
    async with copycat.open(tmp_path, resources=[Coupons]) as cc:
        await cc.create("users", DistributedMap)
        await cc.delete("users")

    assert not [*tmp_path.glob("*.snapshot")]


@pytest.mark.parametrize("kept", [[], [Shop]])
def test_members_restart_and_join_without_the_class_of_a_deleted_resource(kept):
    async def scenario(cluster):
        cluster.invariants.compare_state = lambda *_: None  # it also compares the classes that the members have
        client = await cluster.client()
        await (await client.create("coupons", Coupons)).add()
        await client.delete("coupons")
        release = Release.of(*kept)
        for name in "abc":
            await asyncio.sleep(5)
            cluster.stop(name)
            await asyncio.sleep(5)
            cluster.crash(name)
            cluster.releases.upgrade(name, release)
            cluster.start(name)
        index = await cluster.level()
        cluster.releases.upgrade("d", release)
        cluster.join("d")
        await asyncio.sleep(5)

        assert cluster.nodes["d"].server.driver.executor.applied_index > index
        assert not await client.exists("coupons")

    simulate(scenario, resources=[Coupons, *kept])
