"""Tests that a member with a full disk remains a follower but stores no entries (protocol §1.9)."""

import pytest
from tools.search.cores import CoreCluster

from copycat.raft.core.config import RaftConfig
from copycat.raft.core.effects import StoreReceived, Truncate
from copycat.raft.core.events import RoomChanged, SnapshotTaken
from copycat.raft.core.full_disks import lacking
from copycat.raft.core.leader import Leader
from copycat.raft.protocol.messages import AppendResponse
from tests.raft.core.member import HISTORY, Member, answers, append_to, blocks_of, committed, ready
from tests.raft.core.test_snapshot_transfer import taken

MORE = blocks_of(2, 2, 2, after=HISTORY)


def full() -> Member:
    """A follower that agrees with its leader's log, as far as it goes, and has no room for more."""
    member = Member(HISTORY, term=2)
    member.follow()
    member.hear("b", append_to(HISTORY, term=2, round=2))
    member.step(RoomChanged(False))
    return member


def test_what_has_no_room_is_passed_over_and_the_leader_is_told_so_without_a_refusal() -> None:
    member = full()
    for held, blocks in ((HISTORY, MORE[:1]), ([*HISTORY, *MORE[:1]], MORE[1:2]), ([*HISTORY, *MORE], [])):
        effects = member.hear("b", append_to(held, blocks, term=2, round=3, confirm=True, commit=5))
        (answer,) = answers(effects)
        assert (answer.accepted, answer.round, answer.match_index, answer.hint_index) == (True, 3, 2, 3)
        assert not [effect for effect in effects if isinstance(effect, StoreReceived)]
    assert member.raft.log.last_index == member.raft.commit_index == 2


def test_what_is_held_already_is_committed_without_room_too() -> None:
    member = Member([*HISTORY, *MORE], term=2)
    member.follow()
    member.step(RoomChanged(False))
    effects = member.hear("b", append_to(HISTORY, MORE, term=2, round=2, commit=4))
    assert (committed(effects), [answer.match_index for answer in answers(effects)]) == ([4], [5])


def test_when_there_is_room_again_the_next_that_does_not_follow_is_refused_so_that_the_rest_comes() -> None:
    member = full()
    member.hear("b", append_to(HISTORY, MORE[:1], term=2, round=3))
    member.step(RoomChanged(True))
    (answer,) = answers(member.hear("b", append_to([*HISTORY, *MORE[:1]], MORE[1:], term=2, round=4)))
    assert (answer.accepted, answer.hint_index) == (False, 2)
    effects = member.hear("b", append_to(HISTORY, MORE, term=2, round=5, confirm=True))
    assert member.raft.log.last_index == 5
    assert [(answer.accepted, answer.hint_index) for answer in answers(effects)] == [(True, 0)]


def test_another_leader_finds_out_where_the_logs_agree_and_a_tail_that_conflicts_goes() -> None:
    member = Member([*HISTORY, *blocks_of(2, 2, after=HISTORY, body=b"nobody else's")], term=2)
    member.step(RoomChanged(False))
    theirs = blocks_of(3, 3, after=HISTORY)
    member.follow("c", term=3)
    (answer,) = answers(member.hear("c", append_to([*HISTORY, *theirs], term=3, round=2)))
    assert (answer.accepted, answer.hint_index) == (False, 1)
    effects = member.hear("c", append_to(HISTORY, theirs, term=3, round=3, confirm=True))
    assert [effect.index for effect in effects if isinstance(effect, Truncate)] == [2]
    assert [(answer.match_index, answer.hint_index) for answer in answers(effects)] == [(2, 3)]


# -- the leader --------------------------------------------------------------------------------------------------------


def says_full(member: Member, name: str) -> None:
    member.hear(
        name,
        AppendResponse(
            term=member.raft.term,
            round=member.leading.round,
            accepted=True,
            match_index=member.leading.members[name].match_index,
            hint_index=member.leading.members[name].match_index + 1,
            sent_ms=0,
        ),
    )


def test_a_leader_knows_who_has_no_room_and_when_it_can_commit_nothing_for_that() -> None:
    member = ready(5)
    raft, leading = member.raft, member.leading
    assert lacking(raft, leading) == ([], False)
    says_full(member, "b")
    says_full(member, "c")
    assert lacking(raft, leading) == (["b", "c"], False)
    says_full(member, "d")
    assert lacking(raft, leading) == (["b", "c", "d"], True)
    member.answer("b")
    assert lacking(raft, leading) == (["c", "d"], False)


def test_who_is_silent_takes_nothing_either_but_silence_alone_is_no_want_of_room() -> None:
    member = ready(3)
    for _ in range(6):
        member.step(after=100)
        member.answer("b")
    assert lacking(member.raft, member.leading) == ([], False)
    says_full(member, "b")
    assert lacking(member.raft, member.leading) == (["b"], True)


def test_a_member_that_cannot_take_the_snapshot_it_needs_counts_as_one_without_room() -> None:
    member = ready(3)
    snapshot = taken(member)
    member.step(SnapshotTaken(snapshot, snapshot.index))
    member.refuse("c", 1)
    transfer = member.leading.members["c"].transfer
    assert transfer is not None
    assert lacking(member.raft, member.leading) == ([], False)
    transfer.tries = 2
    assert lacking(member.raft, member.leading) == (["c"], False)


@pytest.mark.parametrize("bytes_max", [100, 1 << 20])
def test_a_full_follower_costs_no_more_than_may_be_on_its_way_and_catches_up_by_itself(bytes_max: int) -> None:
    cluster = CoreCluster(3, seed=3, config=RaftConfig(notice_ms=0, inflight_bytes_max=bytes_max))
    leader = cluster.elect()
    short = next(name for name in cluster.names if name != leader)
    cluster.run(200)
    cluster.step(short, [RoomChanged(False)])
    held = len(cluster.bodies(short))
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
    assert len(cluster.bodies(short)) == held
    assert messages < 2 * (50 + 100 + 20)  # each block once, and a heartbeat every 100 ms, with their answers
    role = cluster.nodes[leader].raft.role  # type: ignore[union-attr]  # it runs
    assert isinstance(role, Leader)
    assert cluster.nodes[leader].raft.full == {short}  # type: ignore[union-attr]  # it runs
    cluster.step(short, [RoomChanged(True)])
    cluster.run(1_000)
    assert cluster.bodies(short) == cluster.bodies(leader)
    assert cluster.leader() == leader
