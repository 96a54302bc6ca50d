"""Tests that a leader refuses a configuration that the reachable members could not commit (protocol §8.1)."""

import pytest
from tools.search.cores import list_of

from copycat.raft.core.effects import ChangeRefused, MembershipChanged
from copycat.raft.core.events import Applied, ChangeProposed, Unreachable
from copycat.raft.core.member_lists import Membership, who_is_missed
from copycat.raft.core.recovering import acknowledgements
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
        (list_of("ab"), True),  # without the dead one
        (list_of("ab", "c"), True),
        (list_of("ac"), False),  # without one that lives
        (list_of("ac", "b"), False),
        (list_of("bc"), False),  # without the leader
        (list_of("abc", "d"), True),  # nobody's vote changes
    ],
)
def test_of_three_with_one_dead_only_the_dead_one_can_be_spared(wanted: bytes, is_taken: bool) -> None:
    member = ready()
    pass_by(member, answering="b")
    assert bool(refusals(member, wanted)) is not is_taken


def test_a_refusal_says_who_is_missed_and_ends_when_that_one_is_back() -> None:
    member = ready()
    pass_by(member, answering="b")
    assert refusals(member, list_of("ac")) == [
        "then 2 of a, c would be needed for every decision, and the leader does not hear c: start c again, or first "
        "remove members that are gone for good"
    ]
    pass_by(member, answering="bc")
    assert refusals(member, list_of("ac")) == []


def test_one_whose_connection_has_ended_is_missed_at_once() -> None:
    member = ready()
    member.step(Unreachable("c", refused=False))
    assert len(refusals(member, list_of("ac"))) == 1


def test_of_two_the_dead_one_is_removed_while_the_leader_still_leads() -> None:
    member = ready(2)
    member.step(Unreachable("b", refused=False))
    assert len(refusals(member, list_of("b"))) == 1
    assert refusals(member, list_of("a")) == []
    member.flush()
    assert member.raft.commit_index == member.raft.log.last_index


def test_who_is_to_have_a_vote_counts_by_its_own_contact() -> None:
    member = ready()
    member.step(ChangeProposed(list_of("abc", "d")))
    member.flush()
    member.answer("b")
    pass_by(member, answering="b")
    (reason,) = refusals(member, list_of("abcd"))
    assert "the leader does not hear c and d: start c and d again" in reason
    pass_by(member, answering="bd")
    assert refusals(member, list_of("abcd")) == []


def test_a_leader_of_any_release_may_have_appended_such_a_list_and_it_is_taken() -> None:
    """The rule is about what a leader proposes, not about what is in a log."""
    old, new = Membership(3, ("a", "b", "c"), (), b""), Membership(4, ("a", "c"), (), b"")
    assert who_is_missed(old, new, {"a", "b"}) is not None
    assert who_is_missed(new, new, {"a", "b"}) is None


def test_what_members_acknowledged_is_forgotten_when_they_have_left() -> None:
    member = elected()
    member.flush()
    for other in "bc":
        member.answer(other)
    member.step()
    assert set(acknowledgements(member.raft)) == {"b", "c"}
    effects = ready_to_change(member).step(ChangeProposed(list_of("ab")))
    assert [effect for effect in effects if isinstance(effect, MembershipChanged)]
    assert set(acknowledgements(member.raft)) == {"b", "c"}  # it may come back, should the change be taken back
    member.flush()
    member.answer("b")
    assert set(acknowledgements(member.raft)) == {"b"}


def ready_to_change(member: Member) -> Member:
    member.step(Applied(member.raft.commit_index))
    return member
