"""Event-by-event tests of the snapshot that replaces a follower's state, but not its log.

Source: protocol §8.10.
"""

import pytest

from copycat.raft.core.effects import InstallSnapshot
from copycat.raft.core.events import Applied, RepairRequested, SnapshotReceived, SnapshotTaken
from copycat.raft.protocol.messages import SnapshotId
from tests.raft.core.member import Member, append_to, appends, blocks_of, committed, elected, propose
from tests.raft.core.transfers import (
    ABC,
    install_chunk,
    leader_with_applied_log,
    respond,
    sent_chunks,
    snapshot_id_of,
    stored_chunks,
)

LOG = blocks_of(1, 2, 2, 2)


def follower(commit):
    member = Member(LOG, term=2)
    member.receive("b", append_to(LOG, term=2, commit=commit))
    member.step(Applied(2))
    member.raft.role.awaits_repair = True
    return member


def snapshot_at(member, index):
    return SnapshotId(index=index, term=2, chain=member.raft.log.checksum_at(index), time=0, size=40)


def installs(member, snapshot):
    effects = member.step(SnapshotReceived(snapshot, ABC, "state"))
    return [each for each in effects if isinstance(each, InstallSnapshot)]


@pytest.mark.parametrize("commit", [2, 3, 4])
def test_repair_replaces_the_state_and_keeps_the_whole_log(commit):
    member = follower(commit)
    snapshot = snapshot_at(member, 3)
    assert stored_chunks(member.receive("b", install_chunk(0, snapshot=snapshot))) == [(0, 40)]
    assert installs(member, snapshot) == [InstallSnapshot(snapshot, "state", keeps_log=True)]
    raft = member.raft
    assert (raft.log.base_index, raft.applied_index, raft.commit_index, raft.log.last_index) == (
        0,
        3,
        max(3, commit),
        4,
    )
    assert not raft.awaits_repair


def test_repair_never_takes_the_applied_index_back():
    member = follower(4)
    snapshot = snapshot_at(member, 2)
    assert stored_chunks(member.receive("b", install_chunk(0, snapshot=snapshot))) == []
    assert installs(member, snapshot) == []
    assert member.raft.awaits_repair


def test_new_term_ends_the_repair_before_the_former_leaders_snapshot_is_installed():
    member = follower(4)
    snapshot = snapshot_at(member, 3)
    member.receive("b", install_chunk(0, snapshot=snapshot))
    member.receive("c", append_to(LOG, term=3, commit=4))
    assert not member.raft.awaits_repair
    assert installs(member, snapshot) == []


def test_follower_that_is_being_repaired_still_gets_entries_and_completes_a_quorum():
    member = leader_with_applied_log()
    member.answer("c")
    snapshot = snapshot_id_of(member)
    member.step(SnapshotTaken(snapshot, 0))
    assert sent_chunks(member.step(RepairRequested("c"))) == [("c", 1, 0, 40)]
    assert sent_chunks(member.step(RepairRequested("c"), RepairRequested("removed"))) == []
    assert [each.last_index for each in appends(propose(member, b"more"), "c")] == [snapshot.index + 1]
    member.flush()
    assert committed(member.answer("c")) == [snapshot.index + 1]
    assert sent_chunks(respond(member, 1, 40, index=snapshot.index)) == [("c", 2, 40, 40)]


@pytest.mark.parametrize("has_users_classes", [False, True])
def test_empty_member_gets_the_snapshot_instead_of_a_complete_log_only_with_users_classes(has_users_classes):
    member = elected()
    member.flush()
    member.answer("b")
    member.step(Applied(member.raft.commit_index))
    member.raft.avoids_full_replays = has_users_classes
    member.step(SnapshotTaken(snapshot_id_of(member), 0))
    assert bool(sent_chunks(member.refuse("c", 0))) == has_users_classes
