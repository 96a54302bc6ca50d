"""Tests of cluster formation and membership changes while members are down or lagging (protocol §2.2, §8.1)."""

import asyncio

import pytest

from copycat.collections import DistributedMap
from copycat.errors import CopycatError, NoLeaderError
from copycat.raft.inquiry import change_members
from copycat.raft.protocol.members import Change, ChangeRequest
from copycat.testing import LinkRule
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.testing.simulator.disk import FaultyDisk
from copycat.testing.simulator.loop import Host, VirtualLoop
from copycat.util.address import Address

pytestmark = [pytest.mark.simulation, pytest.mark.long]


# -- forming -----------------------------------------------------------------------------------------------------------


def form(steps: list[str], *, seed: int) -> None:
    """After these steps, and another minute, a, b and c are one cluster. "+b" starts b, "-b" kills it, "!b" takes its
    power away, both with all that is on its disk; a number lets so many seconds pass.
    """

    async def main() -> None:
        cluster = SimulatedCluster(3, seed=seed, rule=LinkRule(latency=(0.002, 0.03)))
        cluster.loop.set_exception_handler(lambda *_: None)
        for step in steps:
            if step[0] == "+":
                cluster.start(step[1])
            elif step[0] in "-!":
                cluster.crash(step[1], power=step[0] == "!")
                cluster.nodes[step[1]].disk = FaultyDisk()
            else:
                await asyncio.sleep(float(step))
        await asyncio.sleep(60)
        await cluster.elected(1)
        assert not any(node.failure for node in cluster.nodes.values())
        assert len({node.server.identity.cluster_id for node in cluster.nodes.values() if node.server}) == 1
        await cluster.close()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())


@pytest.mark.nightly_after(2)
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("end", ["-", "!"])
@pytest.mark.parametrize(
    "steps",
    [
        "+a +b 2 {}b 30 +b +c",
        "+a +b 2 {}b 30 +c +b",
        "+a +b 2 {}b 30 +c 0.01 +b",
        "+a +b 2 {}b 30 +c 8 +b",
        "+a +b 2 {}b +b 0.02 +c",
        "+a +b 2 {}b +b {}a +a +c",
        "+b +c 1 {}c 1 +c 1 {}b 1 +b 7 {}c +a 1 +c",
        "+a {}a +b {}b +a +b {}a +c +a",
    ],
)
def test_cluster_forms_even_if_directories_are_wiped_during_bootstrap(steps: str, end: str, seed: int) -> None:
    form(steps.format(*[end] * 4).split(), seed=seed)


# -- changes -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("change", [Change.REMOVE, Change.DEMOTE])
@pytest.mark.parametrize("power", [False, True])
def test_member_needed_for_quorum_cannot_be_removed_while_another_member_is_down(change: Change, power: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        users = await (await cluster.client()).create("users", DistributedMap[str, int])
        leader = await cluster.elected()
        dead, other = [name for name in cluster.nodes if name != leader]
        cluster.crash(dead, power=power)
        await asyncio.sleep(2)
        host = Host(cluster.loop, "administrator")
        addresses = [Address(each.host, each.port) for each in cluster.members]

        async def ask(change: Change, name: str) -> None:
            await change_members(cluster.network.transport(host), addresses, ChangeRequest(change, name), 5.0)

        for name in (other, leader):
            with pytest.raises(NoLeaderError, match=f"cannot reach {dead}: restart {dead}, or first remove members"):
                await host.start(ask(change, name), name="ask")
        server = cluster.nodes[other].server
        assert server is not None
        with pytest.raises(NoLeaderError, match=f"cannot reach {dead}"):
            await cluster.nodes[other].host.start(server.leave(5.0), name="leave")  # type: ignore[union-attr]  # it is up
        await users.put("ann", 1)
        if power:
            await host.start(ask(Change.REMOVE, dead), name="ask")
        else:
            cluster.start(dead)
            await cluster.elected()
            await host.start(ask(change, other), name="ask")
        assert await users.put("ann", 2) == 1

    simulate(scenario, seed=1)


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize(
    ("megabits", "latency", "size", "pause", "keeps_up"),
    [
        (20, 0.001, 10, 0.01, True),
        (20, 0.001, 50_000, 0.05, True),
        (20, 0.1, 1_000, 0.01, True),
        (2, 0.001, 50_000, 0.05, False),  # 8 Mbit/s are written
    ],
)
def test_learner_is_promoted_only_if_it_keeps_up_and_causes_no_election(
    megabits: float, latency: float, size: int, pause: float, keeps_up: bool
) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        users = await (await cluster.client()).create("users", DistributedMap[str, str])
        leader = await cluster.elected()
        for key in range(20):
            await users.put(f"key {key}", "x" * 100_000)
        cluster.crash(next(name for name in cluster.nodes if name != leader))  # so that a commit needs the new one
        rule = LinkRule(bytes_per_second=megabits * 125_000, latency=(latency, 1.1 * latency))
        cluster.network.set_rule(rule, *((name, "d") for name in "abc"), *(("d", name) for name in "abc"))
        waited = 0.0

        async def write() -> None:
            nonlocal waited
            while True:
                began = cluster.loop.now
                try:
                    await users.put("k", "x" * size)
                except CopycatError:
                    pytest.fail("a write was lost")
                waited = max(waited, cluster.loop.now - began)
                await asyncio.sleep(pause)

        writing = cluster.run_on("client-1", write())
        term = cluster.term(leader)
        cluster.join("d")
        await asyncio.sleep(20)
        configuration = cluster.membership.configuration
        assert configuration is not None
        assert ("d" in [member.id for member in configuration.voter_members]) is keeps_up
        writing.cancel()
        assert cluster.term(leader) == term
        assert waited < 0.5

    simulate(scenario, seed=1)
