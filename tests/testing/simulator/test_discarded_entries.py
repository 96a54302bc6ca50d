"""Tests that a member may discard acknowledged entries for a snapshot only if they conflict with that snapshot."""

import asyncio

import pytest

from copycat.collections import DistributedMap
from copycat.errors import InvariantError
from copycat.raft.core.events import SnapshotReceived
from copycat.raft.protocol.messages import SnapshotId
from copycat.testing.simulator.cluster import simulate
from copycat.testing.simulator.invariants import AcknowledgedState, MemberObserver
from tests.raft.core.member import Member, blocks_of
from tests.raft.core.transfers import ABC, install_chunk


@pytest.mark.slow
@pytest.mark.parametrize("crashes_before_install", [False, True])
def test_member_restarts_after_a_snapshot_has_replaced_its_longer_log(monkeypatch, crashes_before_install):
    async def scenario(cluster):
        leader = await cluster.elected()
        follower, *majority = (name for name in cluster.nodes if name != leader)
        stranded = await (await cluster.client("stranded")).create("values", DistributedMap[int, bytes])
        await cluster.level()
        heal = cluster.partition([leader, follower, "stranded"], majority)

        async def write_uncommitted_entries():
            await asyncio.gather(*(stranded.put(key, b"") for key in range(100)))

        cluster.run_on("stranded", write_uncommitted_entries())
        await asyncio.sleep(0.2)
        acknowledged_index = cluster.invariants.acknowledged_state_of(follower).match_index
        cluster.crash(leader, "stranded")
        await asyncio.sleep(5)
        values = await (await cluster.client()).create("values", DistributedMap[int, bytes])
        for key in range(8):
            await values.put(key, bytes(3000))
            await asyncio.sleep(0.2)

        snapshots = []
        stepping = MemberObserver.stepping

        def record_snapshots(observer, driver, events):
            for event in [each for each in events if isinstance(each, SnapshotReceived)]:
                snapshots.append(event.snapshot)
                if crashes_before_install:
                    events.remove(event)  # the snapshot is on disk, but the member has not acted on it
            stepping(observer, driver, events)

        monkeypatch.setattr(MemberObserver, "stepping", record_snapshots)
        heal()
        await cluster.until(lambda: snapshots, 20, "a snapshot")
        cluster.crash(follower)
        monkeypatch.undo()
        cluster.start(follower, leader)
        await asyncio.sleep(5)

        assert await cluster.level() < acknowledged_index
        assert await values.size() == 8

    simulate(scenario, 5, seed=1, storage={"snapshot_log_size": 2048})


def restart_after_snapshot(snapshot_term, *, has_other_checksum=False):
    """Acknowledge five entries, receive a snapshot of index 3, and restart with nothing after that snapshot."""
    blocks = blocks_of(1, 2, 2, 2, 2)
    member = Member(blocks, term=4)
    member.follow("b")
    acknowledged = AcknowledgedState(match_index=5)
    chain = blocks[1 if has_other_checksum else 2].chain  # a SKIP block keeps the checksum of the block before it
    snapshot = SnapshotId(index=3, term=snapshot_term, chain=chain, time=0, size=40)
    acknowledged.record_effects(member.raft, member.receive("b", install_chunk(0, term=4, snapshot=snapshot)))
    acknowledged.record_effects(member.raft, member.step(SnapshotReceived(snapshot, ABC)))
    acknowledged.check(Member(blocks[:3], term=4).raft)
    return acknowledged


@pytest.mark.parametrize(("snapshot_term", "has_other_checksum"), [(1, False), (3, False), (2, True)])
def test_conflicting_snapshot_excuses_only_the_entries_after_it(snapshot_term, has_other_checksum):
    acknowledged = restart_after_snapshot(snapshot_term, has_other_checksum=has_other_checksum)

    with pytest.raises(InvariantError, match="7: durable entries were lost"):
        acknowledged.check(Member(blocks_of(1, 2), term=4).raft)


def test_checker_detects_the_loss_of_entries_after_a_matching_snapshot():
    with pytest.raises(InvariantError, match="7: durable entries were lost"):
        restart_after_snapshot(2)
