"""Tests of how a member recovers when durable blocks of its log are corrupt.

Source: protocol §1.2.
"""

import random

import pytest

from copycat.errors import CorruptionError, NoLeaderError
from copycat.io.storage.segment import SEGMENT_HEADER_BYTES
from copycat.testing.simulator.disk import FaultyDisk
from tests.support.loop_cluster import LoopCluster, put
from tests.support.virtual_time import virtual
from tests.support.waiting import wait_until

# A snapshot starts a new segment, whose first block may be the last one written. Damage there looks like a torn write.
pytestmark = pytest.mark.usefixtures("no_early_snapshots")

MOMENT = 0.3  # how long to wait for a leader that cannot come


def damage(cluster: LoopCluster, name: str) -> None:
    """Let a bit rot in the first block of the newest segment, behind which others were written."""
    disk = cluster.disks[name].inner
    assert isinstance(disk, FaultyDisk)
    newest = [each for each in disk.list(name) if each.endswith(".log")][-1]
    disk.flip_bit(f"{name}/{newest}", SEGMENT_HEADER_BYTES + 3)


async def damaged(cluster: LoopCluster) -> str:
    """Give the cluster some history, and stop a follower of which a durable block is then damaged; returns its id."""
    client = await cluster.client()
    for number in range(20):
        await put(client, "k", number)
    await cluster.level()
    hurt = cluster.others(await cluster.elected())[0]
    await cluster.stop(hurt)
    damage(cluster, hurt)
    for number in range(20, 30):
        await put(client, "k", number)
    return hurt


async def start_alone(cluster: LoopCluster, name: str) -> None:
    cluster.network.separate([name], [*cluster.servers, "client"])
    with pytest.raises(NoLeaderError):
        await cluster.new_server(name).open(MOMENT)


@pytest.mark.long
@virtual
async def test_member_with_corrupt_log_is_not_a_voter_until_it_has_caught_up() -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        hurt = await damaged(cluster)
        await start_alone(cluster, hurt)
        assert cluster.status(hurt).role == "passive"
        assert cluster.status(hurt).last_index < 20

        cluster.network.heal()
        await wait_until(lambda: cluster.status(hurt).role == "follower")
        await cluster.level()
        assert cluster.machines[hurt].values == {"k": 29}
        await cluster.stop(await cluster.elected())
        await cluster.elected()  # two are left, and both are needed
        assert await put(cluster.clients[0], "k", 30) == 29


@pytest.mark.long
@virtual
async def test_no_leader_error_names_member_that_cannot_vote_due_to_corrupt_log() -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        hurt = await damaged(cluster)
        leader = await cluster.elected()
        cluster.network.separate([leader], cluster.members)  # one that stops would hand over first
        with pytest.raises(
            NoLeaderError, match=f"{hurt} has lost a part of its log, and may not vote until .*{leader}: "
        ):
            await cluster.new_server(hurt).open(MOMENT)


@pytest.mark.slow
async def test_member_stays_non_voting_after_power_loss_during_catch_up() -> None:
    chooser = random.Random(1)
    async with LoopCluster(3, faulty=True) as cluster:
        hurt = await damaged(cluster)
        await start_alone(cluster, hurt)
        cluster.hold_syncs(hurt)
        cluster.network.heal()
        await wait_until(lambda: cluster.disks[hurt].held)
        assert cluster.status(hurt).role == "passive"
        await cluster.crash(hurt, chooser=chooser)
        await start_alone(cluster, hurt)
        assert cluster.status(hurt).role == "passive"

        cluster.network.heal()
        await wait_until(lambda: cluster.status(hurt).role == "follower")
        await cluster.level()
        assert cluster.machines[hurt].values == {"k": 29}


@pytest.mark.long
@virtual
async def test_repaired_member_restarts_as_voter() -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        hurt = await damaged(cluster)
        await cluster.start(hurt)
        await wait_until(lambda: cluster.status(hurt).role == "follower")
        await cluster.crash(hurt, chooser=random.Random(2), kept=0.0)
        await start_alone(cluster, hurt)
        assert cluster.status(hurt).role in ("follower", "candidate")


@virtual
async def test_single_member_with_corrupt_log_refuses_to_start() -> None:
    async with LoopCluster(1, faulty=True) as cluster:
        client = await cluster.client()
        for number in range(5):
            await put(client, "k", number)
        await client.close()
        await cluster.stop("a")
        damage(cluster, "a")
        with pytest.raises(CorruptionError, match=r"block \d+ was durable and is damaged, and a cluster of one has no"):
            await cluster.new_server("a").open()
