"""Tests that flapping, silent or slow links may add latency but do not depose the leader."""

import asyncio

import pytest

from copycat.collections import DistributedMap
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.testing.simulator.network import LinkRule

SECONDS, EVERY = 60.0, 0.2

pytestmark = [pytest.mark.simulation, pytest.mark.long]


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(4))
def test_flapping_follower_link_causes_no_election(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        await cluster.level()
        follower = next(name for name in cluster.nodes if name != leader)
        values = await (await cluster.client()).create("values", DistributedMap[str, int])
        terms = {name: cluster.term(name) for name in cluster.nodes}
        for number in range(round(SECONDS / EVERY)):
            mend = cluster.partition([leader], [follower], refusing=True)
            await asyncio.sleep(EVERY / 2)
            mend()
            await values.put("number", number)
            await asyncio.sleep(EVERY / 2)
        assert cluster.leader() == leader
        assert {name: cluster.term(name) for name in cluster.nodes} == terms
        assert cluster.faults["refusing partition"] >= SECONDS / EVERY

    simulate(scenario, seed=seed)


def is_led(cluster: SimulatedCluster) -> bool:
    """Whether a majority goes by a leader that is ready."""
    rafts = [node.server.driver.raft for node in cluster.nodes.values() if node.server and node.server.driver]
    return any(
        leader.is_ready_leader
        and 2 * sum((raft.leader, raft.term) == (leader.member_id, leader.term) for raft in rafts) > len(rafts)
        for leader in rafts
    )


@pytest.mark.nightly_after(6)
@pytest.mark.parametrize("seconds", [0.7, 1.3, 2.1, 7, 20, 60])
@pytest.mark.parametrize("size", [2, 3, 5])
def test_leader_is_elected_quickly_after_a_total_partition_heals(size: int, seconds: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> float:
        await cluster.elected()
        mend = cluster.network.separate(*([name] for name in cluster.nodes))
        await asyncio.sleep(seconds)
        mend()
        mended = cluster.loop.now
        await cluster.until(lambda: is_led(cluster), 60, "a leader", every=0.01)
        return cluster.loop.now - mended

    for seed in range(3):
        assert simulate(scenario, size, seed=seed) < 1.5


def black_hole(cluster: SimulatedCluster, source: str, target: str) -> None:
    """Drop all further traffic, in both directions, on the connections that `source` has opened to `target`.

    This simulates a firewall that has lost its connection state. New connections work normally.
    """
    network, address = cluster.network, cluster.nodes[target].member.address
    ends = [end for host, its in network._connection_ends_by_host.items() if host.name == source for end in its]
    dropping = [each for end in ends if end.get_extra_info("peername") == address for each in (end, end.other)]
    assert dropping
    transmit = network.transmit
    network.transmit = lambda end, *rest: network._start_ack_timeout(end) if end in dropping else transmit(end, *rest)


@pytest.mark.parametrize("to_leader", [True, False], ids=["to the leader", "from the leader"])
def test_black_holed_connection_is_replaced_without_an_election(to_leader: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        await cluster.level()
        follower = next(name for name in cluster.nodes if name != leader)
        values = await (await cluster.client()).create("values", DistributedMap[str, int])
        term = cluster.term(leader)
        black_hole(cluster, *((follower, leader) if to_leader else (leader, follower)))
        await asyncio.sleep(6)
        cluster.crash(next(name for name in cluster.nodes if name not in (leader, follower)))
        await values.put("number", 1)  # the two that are left hear each other
        await asyncio.sleep(2)
        assert (cluster.leader(), cluster.term(leader)) == (leader, term)

    simulate(scenario)


@pytest.mark.parametrize("seconds", [1.0, 2.5])
def test_paused_follower_catches_up_without_an_election(seconds: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        await cluster.level()
        follower = next(name for name in cluster.nodes if name != leader)
        values = await (await cluster.client()).create("values", DistributedMap[str, int])
        term = cluster.term(leader)
        cluster.pause(follower)
        await asyncio.sleep(seconds)
        await values.put("number", 1)
        cluster.resume(follower)
        await asyncio.sleep(0.3)
        await cluster.level()
        assert (cluster.leader(), cluster.term(leader)) == (leader, term)

    for seed in range(3):
        simulate(scenario, seed=seed)


async def writes_over_slow_links(cluster: SimulatedCluster, megabits: int, size: int, count: int) -> tuple[int, float]:
    """One client writes so much at once, when all members' links have become slow. Returns the elections it cost, and
    how many seconds.
    """
    values = await (await cluster.client()).create("values", DistributedMap[int, str])
    names = list(cluster.nodes)
    term = cluster.term(await cluster.elected())
    slow = LinkRule(bytes_per_second=megabits * 125_000)
    cluster.network.set_rule(slow, *((one, other) for one in names for other in names if one != other))
    began = cluster.loop.now
    await asyncio.gather(*(values.put(number, "x" * size) for number in range(count)))
    return max(map(cluster.term, names)) - term, cluster.loop.now - began


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("size", [20_000, 200_000])
@pytest.mark.parametrize(("megabits", "members"), [(200, 3), (100, 3), (100, 5), (50, 3), (50, 2), (20, 3), (10, 3)])
def test_large_writes_over_slow_links_cause_no_election(megabits: int, members: int, size: int) -> None:
    for seed in range(3):  # the client is connected to the leader, or to another
        elections, seconds = simulate(
            lambda cluster: writes_over_slow_links(cluster, megabits, size, 8_000_000 // size), members, seed=seed
        )
        assert elections == 0
        assert seconds < 3.5 * 64 / megabits + 1


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("megabits", [20, 10, 5])
def test_entry_transfer_longer_than_the_election_timeout_causes_no_election(megabits: int) -> None:
    for seed in range(3):
        elections, _ = simulate(lambda cluster: writes_over_slow_links(cluster, megabits, 1_000_000, 4), seed=seed)
        assert elections == 0
