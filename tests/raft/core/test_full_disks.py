"""Tests that a member with a full disk remains a follower but stores no entries (protocol §1.9)."""

import pytest
from tools.search.cores import CoreCluster

from copycat.raft.core.config import RaftConfig
from copycat.raft.core.effects import AppendReceivedBlocks, Truncate
from copycat.raft.core.events import DiskSpaceChanged, SnapshotTaken
from copycat.raft.core.full_disks import find_followers_with_full_disk
from copycat.raft.core.leader import Leader
from copycat.raft.protocol.messages import AppendResponse
from tests.raft.core.member import HISTORY, Member, answers, append_to, blocks_of, committed, ready
from tests.raft.core.transfers import snapshot_id_of

MORE = blocks_of(2, 2, 2, after=HISTORY)


def full() -> Member:
    """A follower that agrees with its leader's log, as far as it goes, and has no room for more."""
    member = Member(HISTORY, term=2)
    member.follow()
    member.receive("b", append_to(HISTORY, term=2, round=2))
    member.step(DiskSpaceChanged(False))
    return member


def test_full_follower_skips_new_blocks_without_rejecting_the_append() -> None:
    member = full()
    for held, blocks in ((HISTORY, MORE[:1]), ([*HISTORY, *MORE[:1]], MORE[1:2]), ([*HISTORY, *MORE], [])):
        effects = member.receive("b", append_to(held, blocks, term=2, round=3, confirm=True, commit=5))
        (answer,) = answers(effects)
        assert (answer.accepted, answer.round, answer.match_index, answer.hint_index) == (True, 3, 2, 3)
        assert not [effect for effect in effects if isinstance(effect, AppendReceivedBlocks)]
    assert member.raft.log.last_index == member.raft.commit_index == 2


def test_full_follower_still_commits_entries_that_it_already_has() -> None:
    member = Member([*HISTORY, *MORE], term=2)
    member.follow()
    member.step(DiskSpaceChanged(False))
    effects = member.receive("b", append_to(HISTORY, MORE, term=2, round=2, commit=4))
    assert (committed(effects), [answer.match_index for answer in answers(effects)]) == ([4], [5])


def test_follower_with_space_again_rejects_the_next_append_to_trigger_catch_up() -> None:
    member = full()
    member.receive("b", append_to(HISTORY, MORE[:1], term=2, round=3))
    member.step(DiskSpaceChanged(True))
    (answer,) = answers(member.receive("b", append_to([*HISTORY, *MORE[:1]], MORE[1:], term=2, round=4)))
    assert (answer.accepted, answer.hint_index) == (False, 2)
    effects = member.receive("b", append_to(HISTORY, MORE, term=2, round=5, confirm=True))
    assert member.raft.log.last_index == 5
    assert [(answer.accepted, answer.hint_index) for answer in answers(effects)] == [(True, 0)]


def test_full_follower_still_truncates_a_tail_that_conflicts_with_a_new_leader() -> None:
    member = Member([*HISTORY, *blocks_of(2, 2, after=HISTORY, body=b"nobody else's")], term=2)
    member.step(DiskSpaceChanged(False))
    theirs = blocks_of(3, 3, after=HISTORY)
    member.follow("c", term=3)
    (answer,) = answers(member.receive("c", append_to([*HISTORY, *theirs], term=3, round=2)))
    assert (answer.accepted, answer.hint_index) == (False, 1)
    effects = member.receive("c", append_to(HISTORY, theirs, term=3, round=3, confirm=True))
    assert [effect.index for effect in effects if isinstance(effect, Truncate)] == [2]
    assert [(answer.match_index, answer.hint_index) for answer in answers(effects)] == [(2, 3)]


# -- the leader --------------------------------------------------------------------------------------------------------


def says_full(member: Member, name: str) -> None:
    member.receive(
        name,
        AppendResponse(
            term=member.raft.term,
            round=member.leading.heartbeat_round,
            accepted=True,
            match_index=member.leading.members[name].match_index,
            hint_index=member.leading.members[name].match_index + 1,
            sent_ms=0,
        ),
    )


def test_leader_tracks_full_followers_and_whether_they_block_commits() -> None:
    member = ready(5)
    raft, leading = member.raft, member.leading
    assert find_followers_with_full_disk(raft, leading) == ([], False)
    says_full(member, "b")
    says_full(member, "c")
    assert find_followers_with_full_disk(raft, leading) == (["b", "c"], False)
    says_full(member, "d")
    assert find_followers_with_full_disk(raft, leading) == (["b", "c", "d"], True)
    member.answer("b")
    assert find_followers_with_full_disk(raft, leading) == (["c", "d"], False)


def test_silent_follower_counts_against_the_quorum_but_is_not_reported_as_full() -> None:
    member = ready(3)
    for _ in range(6):
        member.step(after=100)
        member.answer("b")
    assert find_followers_with_full_disk(member.raft, member.leading) == ([], False)
    says_full(member, "b")
    assert find_followers_with_full_disk(member.raft, member.leading) == (["b"], True)


def test_follower_that_cannot_store_a_snapshot_counts_as_full() -> None:
    member = ready(3)
    snapshot = snapshot_id_of(member)
    member.step(SnapshotTaken(snapshot, snapshot.index))
    member.refuse("c", 1)
    transfer = member.leading.members["c"].outgoing_snapshot
    assert transfer is not None
    assert find_followers_with_full_disk(member.raft, member.leading) == ([], False)
    transfer.failed_attempts = 2
    assert find_followers_with_full_disk(member.raft, member.leading) == (["c"], False)


@pytest.mark.parametrize("bytes_max", [100, 1 << 20])
def test_full_follower_causes_bounded_traffic_and_catches_up_when_space_returns(bytes_max: int) -> None:
    cluster = CoreCluster(3, seed=3, config=RaftConfig(notice_ms=0, inflight_bytes_max=bytes_max))
    leader = cluster.elect()
    short = next(name for name in cluster.names if name != leader)
    cluster.run(200)
    cluster.step(short, [DiskSpaceChanged(False)])
    held = len(cluster.command_bodies(short))
    messages = 0
    transmit = cluster.transmit

    def count(sender: str, receiver: str, event: object) -> None:
        nonlocal messages
        messages += short in (sender, receiver)
        transmit(sender, receiver, event)  # type: ignore[arg-type]  # as it came

    cluster.transmit = count  # type: ignore[method-assign]  # counted
    for number in range(50):
        cluster.propose(leader, b"%d" % number * 10)
        cluster.run(20)
    cluster.run(9_000)
    assert len(cluster.command_bodies(short)) == held
    assert messages < 2 * (50 + 100 + 20)  # each block once, and a heartbeat every 100 ms, with their answers
    role = cluster.nodes[leader].raft.role  # type: ignore[union-attr]  # it runs
    assert isinstance(role, Leader)
    assert cluster.nodes[leader].raft.full_disk_members == {short}  # type: ignore[union-attr]  # it runs
    cluster.step(short, [DiskSpaceChanged(True)])
    cluster.run(1_000)
    assert cluster.command_bodies(short) == cluster.command_bodies(leader)
    assert cluster.leader() == leader
