"""Tests that a command which blocks all members causes no election, however long it takes."""

import asyncio

import pytest

from copycat.resource import StateMachine, command
from copycat.testing import simulate
from copycat.testing.simulator.loop import Host

pytestmark = pytest.mark.simulation


class Report(StateMachine):
    @command
    def build(self, seconds: float, slowest: str) -> None:
        host = Host.current()
        host.block(seconds * (1.5 if host.name == slowest else 1))


@pytest.mark.parametrize("members", [2, 3])
def test_leader_that_applies_more_slowly_than_its_followers_stays_leader(members):
    async def scenario(cluster):
        report = await (await cluster.client(timeout=60)).create("report", Report)
        leader = await cluster.elected()
        term = cluster.term(leader)
        # The followers resume before, at and after their election deadlines, which lie between 0.5 and 1 s.
        for milliseconds in range(200, 1600, 100):
            await report.build(milliseconds / 1000, leader)
            await asyncio.sleep(0.5)
            assert max(map(cluster.term, cluster.nodes)) == term, milliseconds

    simulate(scenario, members=members, resources=[Report])


def test_followers_replace_a_leader_that_is_cut_off_during_a_slow_command():
    async def scenario(cluster):
        report = await (await cluster.client(timeout=60)).create("report", Report)
        leader = await cluster.elected()
        term = cluster.term(leader)
        call = report.build(1.0, leader)
        await asyncio.sleep(0.5)
        cluster.partition([leader], [name for name in (*cluster.nodes, "client-1") if name != leader])
        await cluster.until(lambda: max(map(cluster.term, cluster.nodes)) > term, 3.5, "an election")
        cluster.heal()
        await call

    simulate(scenario, resources=[Report])
