"""Tests that a leader refuses a configuration that the reachable members could not commit (protocol §8.1)."""

import pytest
from tools.search.cores import encode_configuration

from copycat.raft.core.effects import ChangeRefused, MembershipChanged
from copycat.raft.core.events import Applied, ChangeProposed, Unreachable
from copycat.raft.core.membership_log import Membership, missing_quorum_reason
from copycat.raft.core.recovering import latest_peer_acknowledgements
from tests.raft.core.member import Member, elected, ready


def refusals(member: Member, body: bytes) -> list[str]:
    return [effect.reason for effect in member.step(ChangeProposed(body)) if isinstance(effect, ChangeRefused)]


def pass_by(member: Member, *, answering: str) -> None:
    """So much time that whoever does not answer has been silent for longer than an election timeout."""
    for _ in range(8):
        member.step(after=member.raft.config.heartbeat_ms)
        for other in answering:
            member.answer(other)


@pytest.mark.parametrize(
    ("wanted", "is_taken"),
    [
        (encode_configuration("ab"), True),  # without the dead one
        (encode_configuration("ab", "c"), True),
        (encode_configuration("ac"), False),  # without one that lives
        (encode_configuration("ac", "b"), False),
        (encode_configuration("bc"), False),  # without the leader
        (encode_configuration("abc", "d"), True),  # nobody's vote changes
    ],
)
def test_only_the_dead_member_can_be_removed_from_a_cluster_of_three(wanted: bytes, is_taken: bool) -> None:
    member = ready()
    pass_by(member, answering="b")
    assert bool(refusals(member, wanted)) is not is_taken


def test_membership_change_is_refused_until_the_unreachable_member_returns() -> None:
    member = ready()
    pass_by(member, answering="b")
    assert refusals(member, encode_configuration("ac")) == [
        "a quorum would then be 2 of a, c, and the leader cannot reach c: restart c, or first "
        "remove members that are permanently lost"
    ]
    pass_by(member, answering="bc")
    assert refusals(member, encode_configuration("ac")) == []


def test_disconnected_member_immediately_blocks_a_change_that_needs_it() -> None:
    member = ready()
    member.step(Unreachable("c", is_connection_refused=False))
    assert len(refusals(member, encode_configuration("ac"))) == 1


def test_leader_of_two_members_can_remove_the_dead_follower() -> None:
    member = ready(2)
    member.step(Unreachable("b", is_connection_refused=False))
    assert len(refusals(member, encode_configuration("b"))) == 1
    assert refusals(member, encode_configuration("a")) == []
    member.flush()
    assert member.raft.commit_index == member.raft.log.last_index


def test_promoted_learner_counts_toward_the_quorum_only_while_in_contact() -> None:
    member = ready()
    member.step(ChangeProposed(encode_configuration("abc", "d")))
    member.flush()
    member.answer("b")
    pass_by(member, answering="b")
    (reason,) = refusals(member, encode_configuration("abcd"))
    assert "the leader cannot reach c and d: restart c and d" in reason
    pass_by(member, answering="bd")
    assert refusals(member, encode_configuration("abcd")) == []


def test_reachability_check_ignores_a_configuration_that_is_already_in_the_log() -> None:
    """The check applies only to the configurations that a leader proposes."""
    old, new = Membership(3, ("a", "b", "c"), (), b""), Membership(4, ("a", "c"), (), b"")
    assert missing_quorum_reason(old, new, {"a", "b"}) is not None
    assert missing_quorum_reason(new, new, {"a", "b"}) is None


def test_leader_forgets_acknowledgements_of_a_member_once_its_removal_commits() -> None:
    member = elected()
    member.flush()
    for other in "bc":
        member.answer(other)
    member.step()
    assert set(latest_peer_acknowledgements(member.raft)) == {"b", "c"}
    effects = ready_to_change(member).step(ChangeProposed(encode_configuration("ab")))
    assert [effect for effect in effects if isinstance(effect, MembershipChanged)]
    assert set(latest_peer_acknowledgements(member.raft)) == {
        "b",
        "c",
    }  # it may come back, should the change be taken back
    member.flush()
    member.answer("b")
    assert set(latest_peer_acknowledgements(member.raft)) == {"b"}


def ready_to_change(member: Member) -> Member:
    member.step(Applied(member.raft.commit_index))
    return member
