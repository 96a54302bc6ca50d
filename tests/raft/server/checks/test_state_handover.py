"""Tests of orderly stops during a deployment, and of deployments that also edit the fields of a record.

Source: protocol §8.10.
"""

import asyncio
from dataclasses import dataclass

import pytest

from copycat.collections import DistributedMap
from copycat.raft.server.control import ServerControl
from copycat.resource import StateMachine, command, query
from copycat.testing.simulator.cluster import simulate
from copycat.testing.simulator.releases import Release
from tests.raft.server.checks.diverging import Box, Dice, wait_for_state_check
from tests.raft.server.checks.repairs import (
    OLD,
    allow_repairs,  # noqa: F401
    by_role,
    deploy,
    driver,
    hand_over,
)

pytestmark = pytest.mark.slow


def ledger_class(edit):
    @dataclass
    class Entry:
        cents: int
        if edit == "dropped":
            __renamed__ = {"note": None}
        else:
            note: str = ""
        if edit == "added":
            is_paid: bool = False

    class Ledger(StateMachine, name="test.ledger"):
        entries: list[Entry] = []  # noqa: RUF012

        if edit:

            @command
            def add(self) -> None:
                self.entries.append(Entry(2))

        else:

            @command
            def add(self) -> None:
                self.entries.append(Entry(1, "kept"))

        @query
        def read(self) -> list[tuple[int, str]]:
            return [(each.cents, getattr(each, "note", "")) for each in self.entries]

    return Ledger


LEDGER, ADDED, DROPPED = map(ledger_class, ("", "added", "dropped"))


def test_orderly_deployment_that_also_adds_a_field_keeps_all_results():
    async def scenario(cluster):
        ledger = await (await cluster.client()).create("ledger", LEDGER)
        for name in reversed(by_role(cluster)):
            await ledger.add()
            await asyncio.sleep(3)
            await deploy(cluster, name, cls=ADDED)
        await wait_for_state_check(cluster)
        assert await ledger.read() == [(1, "kept")] * 3

    simulate(scenario, resources=[LEDGER], options={"check_interval": 600})


@pytest.mark.parametrize("case", ["stops", "others differ", "one other differs", "passes a partial check"])
def test_member_that_has_dropped_a_field_never_overwrites_two_good_members(case):
    async def restart(cluster, name, cls):
        cluster.stop(name)
        await asyncio.sleep(1)
        cluster.releases.upgrade(name, Release.of(cls, Dice))
        await cluster.level()

    async def scenario(cluster):
        client = await cluster.client()
        ledger, box = await client.create("ledger", LEDGER), await client.create("dice", Box)
        await ledger.add()
        first, bad, second = by_role(cluster)
        await restart(cluster, bad, DROPPED)
        await hand_over(cluster, bad)
        await box.roll(**{"others differ": {first: 1, second: 2}, "one other differs": {first: 1}}.get(case, {}))
        await wait_for_state_check(cluster)
        if case == "passes a partial check":
            await restart(cluster, first, ADDED)
        await restart(cluster, bad, LEDGER)
        if case == "passes a partial check":
            await hand_over(cluster, bad)
            await wait_for_state_check(cluster)
            await restart(cluster, first, LEDGER)
        await wait_for_state_check(cluster)
        assert await ledger.read() == [(1, "kept")]

    simulate(scenario, resources=[LEDGER, Dice], options={"check_interval": 5})


def test_leader_of_five_passes_on_its_state_although_most_followers_are_slow():
    async def scenario(cluster):
        shop = await (await cluster.client()).create("shop", OLD)
        leader, *others = by_role(cluster)
        for name in others:
            await deploy(cluster, name)
            await cluster.level()
        await wait_for_state_check(cluster)
        for name in others[1:]:
            cluster.slow_link(leader, name, 0.15)
        told = await shop.charge(1)
        await deploy(cluster, leader)
        await wait_for_state_check(cluster)
        assert await shop.orders() == [(1, told)]

    simulate(scenario, 5, resources=[OLD], options={"check_interval": 5})


def test_sole_member_with_a_full_disk_closes():
    async def scenario(cluster):
        shop = await (await cluster.client()).create("shop", OLD)
        await shop.charge(1)
        values = await cluster.clients["client-1"].create("large", DistributedMap)
        cluster.fill_disk("a", 0)
        calls = asyncio.gather(*(values.put(key, bytes(500_000)) for key in range(10)), return_exceptions=True)
        await cluster.until(lambda: driver(cluster, "a").snapshots.disk_space.is_full, 5, "a failed write")
        node = cluster.nodes["a"]
        await asyncio.wait_for(node.host.start(ServerControl(node.server).close_with_program()), 60)
        await calls

    simulate(scenario, 1, resources=[OLD])
