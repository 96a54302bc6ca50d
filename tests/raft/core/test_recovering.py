"""Tests of a member that lost log entries: it keeps its log, and votes only after catching up (protocol §1.2)."""

from itertools import combinations

import pytest
from msgspec.structs import replace
from tools.search.cores import encode_configuration

from copycat.raft.core import follower
from copycat.raft.core.effects import ClearFaultMarker
from copycat.raft.core.events import (
    Applied,
    ChangeProposed,
    FaultMarkerCleared,
    Flushed,
    Persisted,
    RollbackDetected,
    Unreachable,
)
from copycat.raft.core.recovering import NEVER, Recovering, has_lost_acknowledged_state, latest_peer_acknowledgements
from copycat.raft.protocol.entries import Acknowledgement, MemberStart
from copycat.raft.protocol.messages import AppendResponse, PreVoteRequest, PreVoteResponse, VoteRequest, VoteResponse
from tests.raft.core.member import (
    START,
    Member,
    answers,
    append_to,
    appends,
    blocks_of,
    elected,
    messages,
    propose,
    ready,
    roles,
)

HISTORY = blocks_of(1, 1, 1, 1)


@pytest.fixture
def hurt() -> Member:
    """Knows the first of four blocks and follows `b` in term 2."""
    member = Member(HISTORY[:1], term=2, voting=False)
    member.follow("b")
    return member


def passive(member: Member) -> Recovering:
    assert isinstance(member.raft.role, Recovering)
    return member.raft.role


def test_recovering_member_never_campaigns(hurt: Member) -> None:
    assert hurt.raft.deadline_ms == NEVER > 1 << 60
    assert hurt.step(after=1_000_000) == []
    assert hurt.step(Unreachable("b", is_connection_refused=True)) == []
    assert hurt.step(after=NEVER) == []
    assert hurt.raft.deadline_ms == NEVER


def test_recovering_member_refuses_votes_but_adopts_higher_terms(hurt: Member) -> None:
    hurt.step(after=600)
    effects = hurt.receive("c", PreVoteRequest(term=9, last_index=99, last_term=9))
    assert messages(effects) == [("c", PreVoteResponse(term=2, proposed_term=9, granted=False))]
    effects = hurt.receive("c", VoteRequest(term=9, last_index=99, last_term=9))
    assert messages(effects) == [("c", VoteResponse(term=9, granted=False))]
    assert roles(effects) == [("passive", 9, None)]
    assert hurt.raft.role.name == "passive"


def test_recovering_member_flags_every_append_response_as_catching_up(hurt: Member) -> None:
    (accepted,) = answers(hurt.receive("b", append_to(HISTORY[:1], term=2, round=3, confirm=True)))
    (refused,) = answers(hurt.receive("b", append_to(HISTORY, term=2, round=4)))
    assert (accepted.accepted, accepted.is_recovering) == (True, True)
    assert (refused.accepted, refused.is_recovering, refused.hint_index) == (False, True, 1)


def test_recovering_member_becomes_a_voter_once_the_target_index_is_durable(hurt: Member) -> None:
    hurt.receive("b", append_to(HISTORY[:1], HISTORY[1:3], term=2, last_index=4))
    assert ClearFaultMarker() not in hurt.flush()
    hurt.receive("b", append_to(HISTORY[:3], term=2, settled=True, last_index=4))
    hurt.receive("b", append_to(HISTORY[:3], HISTORY[3:], term=2, settled=True, last_index=9))
    assert passive(hurt).target_index == 4
    effects = hurt.flush()
    assert ClearFaultMarker() in effects
    assert ClearFaultMarker() not in hurt.step()
    (answer,) = answers(effects)
    assert answer.match_index == 4
    effects = hurt.step(FaultMarkerCleared(), after=5)
    assert roles(effects) == [("follower", 2, "b")]
    assert answers(effects) == []
    assert hurt.raft.deadline_ms == hurt.now + 500
    (answer,) = answers(hurt.receive("b", append_to(HISTORY, term=2, round=9, confirm=True)))
    assert (answer.match_index, answer.round, answer.is_recovering) == (4, 9, False)


def test_unverified_entries_do_not_count_toward_the_catch_up_target() -> None:
    member = Member(HISTORY, term=2, voting=False)
    member.follow("b")
    assert ClearFaultMarker() not in member.receive("b", append_to(HISTORY[:2], term=2, settled=True, last_index=4))
    assert ClearFaultMarker() in member.receive("b", append_to(HISTORY, term=2, settled=True, last_index=4))


def test_catch_up_target_is_not_set_until_the_leader_commits_in_its_term(hurt: Member) -> None:
    hurt.receive("b", append_to(HISTORY[:1], term=2, settled=False, last_index=1))
    assert passive(hurt).target_index is None


def test_leader_of_an_earlier_term_sets_no_catch_up_target(hurt: Member) -> None:
    hurt.receive("c", append_to(HISTORY[:1], term=1, settled=True, last_index=1))
    assert passive(hurt).target_index is None
    assert hurt.raft.leader == "b"


def test_new_leader_resets_the_catch_up_target_and_verified_index(hurt: Member) -> None:
    hurt.receive("b", append_to(HISTORY[:1], HISTORY[1:], term=2, round=7, settled=True, last_index=9))
    hurt.flush()
    hurt.receive("c", append_to(HISTORY[:1], term=3, round=1, settled=False))
    role = passive(hurt)
    assert role.target_index is None
    assert (role.verified_index, role.reported_match_index, role.heartbeat_round) == (1, 0, 1)
    (answer,) = answers(hurt.step(Persisted(3, "")))
    assert (answer.term, answer.match_index, answer.round) == (3, 1, 1)


def test_catch_up_target_of_a_former_leader_does_not_end_recovery() -> None:
    member = Member(HISTORY[:1], term=2, voting=False)
    member.follow("b")
    member.receive("b", append_to(HISTORY[:1], HISTORY[1:], term=2, settled=True, last_index=4))
    member.receive("c", VoteRequest(term=3, last_index=9, last_term=9), after=600)
    assert member.raft.term == 3
    assert ClearFaultMarker() not in member.step(Flushed(4, 1))


def refilled_by_a_leader_gone_by() -> Member:
    """`b` has refilled it and sent more; while the disk notes that, `d` is elected in term 4."""
    member = Member(HISTORY[:1], term=2, voting=False)
    member.follow("b")
    member.receive("b", append_to(HISTORY[:1], HISTORY[1:], term=2, round=70, settled=True, last_index=4))
    assert ClearFaultMarker() in member.flush()
    member.receive("d", VoteRequest(term=4, last_index=9, last_term=3), after=600)
    member.persist()
    assert roles(member.step(FaultMarkerCleared())) == [("follower", 4, None)]
    return member


def test_follower_state_from_a_former_leader_is_not_reported_to_the_next_leader() -> None:
    member = refilled_by_a_leader_gone_by()
    assert member.raft.role == replace(follower.create_role(member.raft), deadline_ms=member.raft.role.deadline_ms)
    (answer,) = answers(member.receive("d", append_to(HISTORY[:2], term=4, round=1, confirm=True)))
    assert (answer.match_index, answer.round) == (2, 1)


def test_member_that_finishes_catching_up_in_a_later_term_votes_again() -> None:
    member = refilled_by_a_leader_gone_by()
    effects = member.receive("d", VoteRequest(term=5, last_index=9, last_term=3), after=400)
    assert roles(effects) == [("follower", 5, None)]
    assert messages(member.persist()) == [("d", VoteResponse(term=5, granted=True))]


def test_recovering_member_honors_the_leader_lease(hurt: Member) -> None:
    hurt.receive("b", append_to(HISTORY[:1], term=2, lease_ms=300))
    assert hurt.raft.vote_lockout_until_ms == START + 300
    assert hurt.raft.deadline_ms == NEVER


# -- an older copy -----------------------------------------------------------------------------------------------------


def test_rolled_back_member_does_not_vote_in_the_term_it_forgot() -> None:
    member = Member(HISTORY[:2], term=2)
    member.step(after=300)
    effects = member.step(RollbackDetected(4))
    assert (member.raft.term, member.raft.vote) == (4, "a")
    assert roles(effects)[-1] == ("passive", 4, None)
    assert messages(member.step(Persisted(4, "a"))) == []
    effects = member.receive("c", VoteRequest(term=4, last_index=99, last_term=3))
    assert messages(effects) == [("c", VoteResponse(term=4, granted=False))]


def test_rolled_back_member_does_not_send_a_vote_awaiting_persistence() -> None:
    member = Member(HISTORY[:2], term=2)
    member.step(after=300)
    member.receive("c", VoteRequest(term=3, last_index=9, last_term=2))
    assert member.raft.vote == "c"
    assert messages(member.step(RollbackDetected(0), Persisted(3, "c"))) == []


def test_recovering_member_restarts_catch_up_when_it_learns_of_a_rollback(hurt: Member) -> None:
    hurt.receive("b", append_to(HISTORY[:1], HISTORY[1:], term=2, settled=True))
    assert ClearFaultMarker() in hurt.flush()
    hurt.step(RollbackDetected(2))
    hurt.step(FaultMarkerCleared())  # of what was wanted before
    assert hurt.raft.role.name == "passive"


@pytest.mark.parametrize(
    ("size", "put_back", "needed"),
    [(2, "b", 0), (3, "b", 1), (4, "b", 1), (4, "bc", 1), (5, "b", 2), (5, "bc", 2), (6, "b", 2), (7, "bcd", 3)],
)
def test_rolled_back_members_are_excluded_from_the_commit_quorum(size: int, put_back: str, needed: int) -> None:
    """The remaining quorum must intersect every majority that included a rolled-back member."""
    leader = ready(size)
    propose(leader)
    for name in put_back:
        leader.answer(name, sent_ms=-1)
    leader.flush()
    answered = 0
    for name in leader.raft.other_voters[len(put_back) :]:
        if leader.raft.commit_index < 4:
            leader.answer(name)
            answered += 1
    assert (leader.raft.commit_index, answered) == (4, needed)


def test_leader_echoes_a_rolled_back_members_timestamp_only_after_a_quorum_confirms() -> None:
    leader = ready()
    leader.answer("b", sent_ms=-7)

    def echo() -> int:
        return next(append.echo_ms for append in appends(leader.step(after=100), "b"))

    assert echo() == 0
    leader.answer("b", sent_ms=-8)
    assert echo() == 0
    leader.answer("c", round=leader.leading.heartbeat_round)
    assert echo() == -8


def leader_with_a_passive_member(size: int) -> Member:
    """Of `size` voters, the first answer of each a moment ago, and of one member more."""
    names = "abcdefg"[:size]
    leader = ready(size)
    leader.step(ChangeProposed(encode_configuration(names, "x")))
    leader.flush()
    for _ in range(2):
        leader.step(after=100)
        for name in leader.raft.peers:
            leader.answer(name)
    leader.step(Applied(leader.raft.commit_index))
    return leader


@pytest.mark.parametrize("size", [2, 3, 4, 5])
@pytest.mark.parametrize("change", ["a vote more", "a vote less"])
def test_configuration_commit_quorum_intersects_all_majorities_without_the_rolled_back_member(
    size: int, change: str
) -> None:
    """Before its rollback, the member may have elected a later leader with any majority of either configuration."""
    before = "abcdefg"[:size]
    after = f"{before}x" if change == "a vote more" else before[:-1]
    majorities = [
        {*chosen} - {"b"}
        for voters in (before, after)
        for chosen in combinations(voters, len(voters) // 2 + 1)
        if "b" in chosen and "a" not in chosen
    ]
    others = sorted({*before, *after} - {"a", "b"})
    for count in range(len(others) + 1):
        for answering in combinations(others, count):
            leader = leader_with_a_passive_member(size)
            leader.step(ChangeProposed(encode_configuration(after, "" if "x" in after else f"x{before[-1]}")))
            index = leader.raft.log.last_index
            assert leader.raft.membership.index == index
            leader.answer("b", match=0, sent_ms=-1)
            leader.flush()
            for name in answering:
                if leader.raft.is_leader:
                    leader.answer(name)
            if leader.raft.commit_index == index:
                assert all({*answering} & majority for majority in majorities), answering
    enough = len({*after} - {"b"}) > len(after) // 2
    assert (leader.raft.commit_index == index) is enough  # all that have forgotten nothing


@pytest.mark.parametrize(("wanted", "is_taken"), [("ac", False), ("ab", True), ("abcx", True)])
def test_membership_change_is_refused_if_its_quorum_needs_a_rolled_back_member(wanted: str, is_taken: bool) -> None:
    leader = leader_with_a_passive_member(3)
    leader.answer("c", sent_ms=-1)
    before = leader.raft.membership
    leader.step(ChangeProposed(encode_configuration(wanted, sorted({*"abcx"} - {*wanted}))))
    assert (leader.raft.membership is not before) is is_taken


def test_reduced_quorum_for_a_rolled_back_member_resumes_once_the_configuration_commits() -> None:
    leader = leader_with_a_passive_member(3)
    leader.step(ChangeProposed(encode_configuration("abcx")))
    leader.answer("b", match=0, sent_ms=-1)
    leader.leading.members["b"].is_recovering = True
    leader.flush()
    leader.answer("c")
    assert leader.raft.commit_index == leader.raft.membership.index - 1
    leader.answer("x")
    assert leader.raft.commit_index == leader.raft.membership.index
    leader.step(Applied(leader.raft.commit_index))
    propose(leader)
    leader.flush()
    leader.answer("c")
    assert leader.raft.commit_index == leader.raft.log.last_index


# -- what members have acknowledged, and one has forgotten (protocol §2.8) ---------------------------------------------

HISTORY = blocks_of(1, 1, 1, 1)


def acknowledged(member: Member, index: int) -> AppendResponse:
    return AppendResponse(
        term=member.raft.term, round=1, accepted=True, match_index=index, hint_index=0, sent_ms=0, is_recovering=False
    )


def test_leader_keeps_its_record_of_votes_and_acknowledgements_after_stepping_down() -> None:
    member = elected()
    (voter,) = latest_peer_acknowledgements(member.raft)
    term, last = member.raft.term, member.raft.log.last_index
    assert latest_peer_acknowledgements(member.raft) == {voter: Acknowledgement(term, 0, True)}
    member.receive("c", acknowledged(member, last))
    assert latest_peer_acknowledgements(member.raft)["c"] == Acknowledgement(term, last, voter == "c")
    before = latest_peer_acknowledgements(member.raft)
    member.receive("b", VoteResponse(term=term + 1, granted=False))
    assert member.raft.role.name == "follower"
    assert latest_peer_acknowledgements(member.raft) == before


def test_follower_records_the_term_of_each_leader() -> None:
    member = Member(HISTORY, term=2)
    member.receive("b", append_to(HISTORY, term=5))
    assert latest_peer_acknowledgements(member.raft) == {"b": Acknowledgement(5, 0, False)}


def test_follower_records_the_durable_index_reported_by_its_leader() -> None:
    member = Member(HISTORY, term=2)
    for held, known in [(0, 0), (3, 3), (0, 3), (2, 3), (4, 4)]:  # 0: by a leader of an earlier release; 2: a late one
        member.receive("b", append_to(HISTORY, term=2, held_index=held))
        assert latest_peer_acknowledgements(member.raft) == {"b": Acknowledgement(2, known, False)}
    member.receive("c", append_to(HISTORY, term=3, held_index=1))
    member.receive("b", append_to(HISTORY, term=2, held_index=9))  # which does not know that it leads no more
    assert latest_peer_acknowledgements(member.raft) == {
        "b": Acknowledgement(2, 4, False),
        "c": Acknowledgement(3, 1, False),
    }


def test_leader_reports_its_durable_index_in_appends() -> None:
    leader = elected()
    assert {append.leader_durable_index for append in appends(leader.step(after=100))} == {2}
    leader.flush()
    assert {append.leader_durable_index for append in appends(leader.step(after=100))} == {3}


@pytest.mark.parametrize(
    ("word", "forgotten"),
    [
        (Acknowledgement(3, 0, False), True),  # it was in a term that it does not know of
        (Acknowledgement(2, 5, False), True),  # it lacks what it held
        (Acknowledgement(2, 4, False), False),
        (Acknowledgement(2, 0, True), True),  # it does not know that it has voted
        (Acknowledgement(1, 9, True), False),  # of earlier terms: what it held may have been replaced since
    ],
)
def test_rollback_is_detected_from_missing_entries_acknowledged_in_the_latest_term(
    word: Acknowledgement, forgotten: bool
) -> None:
    assert has_lost_acknowledged_state(Member(HISTORY, term=2).raft, word) is forgotten


def test_recovering_member_and_remembered_vote_are_not_mistaken_for_a_rollback() -> None:
    assert not has_lost_acknowledged_state(Member(HISTORY, term=2, voting=False).raft, Acknowledgement(2, 9, False))
    assert not has_lost_acknowledged_state(Member(HISTORY, term=2, vote="b").raft, Acknowledgement(2, 0, True))


def test_entries_truncated_by_a_new_leader_are_not_mistaken_for_a_rollback() -> None:
    member = Member(blocks_of(1, 2, 2), term=2)
    member.receive("c", append_to(HISTORY[:1], blocks_of(3, after=HISTORY[:1]), term=3))
    member.flush()
    assert not has_lost_acknowledged_state(member.raft, Acknowledgement(2, 3, False))


def test_member_start_is_superseded_by_a_higher_counter_or_another_id_at_the_same_counter() -> None:
    own = MemberStart(4, b"own")
    assert MemberStart(5, b"x").supersedes(own)
    assert MemberStart(4, b"x").supersedes(own)
    assert not MemberStart(4, b"own").supersedes(own)
    assert not MemberStart(3, b"x").supersedes(own)
