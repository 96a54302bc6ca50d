"""Tests of a member that lost log entries: it keeps its log, and votes only after catching up (protocol §1.2)."""

from itertools import combinations

import pytest
from msgspec.structs import replace
from tools.search.cores import list_of

from copycat.raft.core import follower
from copycat.raft.core.effects import ClearFault
from copycat.raft.core.events import (
    Applied,
    ChangeProposed,
    FaultCleared,
    Flushed,
    Outdated,
    Persisted,
    Unreachable,
)
from copycat.raft.core.recovering import NEVER, Recovering, acknowledgements, has_forgotten
from copycat.raft.protocol.entries import Acknowledged, MemberStart
from copycat.raft.protocol.messages import AppendResponse, PollRequest, PollResponse, VoteRequest, VoteResponse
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


def test_it_never_campaigns(hurt: Member) -> None:
    assert hurt.raft.deadline_ms == NEVER > 1 << 60
    assert hurt.step(after=1_000_000) == []
    assert hurt.step(Unreachable("b", refused=True)) == []
    assert hurt.step(after=NEVER) == []
    assert hurt.raft.deadline_ms == NEVER


def test_it_votes_for_nobody_and_takes_over_terms(hurt: Member) -> None:
    hurt.step(after=600)
    effects = hurt.hear("c", PollRequest(term=9, last_index=99, last_term=9))
    assert messages(effects) == [("c", PollResponse(term=2, proposed=9, granted=False))]
    effects = hurt.hear("c", VoteRequest(term=9, last_index=99, last_term=9))
    assert messages(effects) == [("c", VoteResponse(term=9, granted=False))]
    assert roles(effects) == [("passive", 9, None)]
    assert hurt.raft.role.name == "passive"


def test_it_says_with_every_answer_that_it_is_being_refilled(hurt: Member) -> None:
    (accepted,) = answers(hurt.hear("b", append_to(HISTORY[:1], term=2, round=3, confirm=True)))
    (refused,) = answers(hurt.hear("b", append_to(HISTORY, term=2, round=4)))
    assert (accepted.accepted, accepted.refilling) == (True, True)
    assert (refused.accepted, refused.refilling, refused.hint_index) == (False, True, 1)


def test_it_votes_again_once_it_holds_durably_what_its_leader_had_when_it_committed(hurt: Member) -> None:
    hurt.hear("b", append_to(HISTORY[:1], HISTORY[1:3], term=2, last_index=4))
    assert ClearFault() not in hurt.flush()
    hurt.hear("b", append_to(HISTORY[:3], term=2, settled=True, last_index=4))
    hurt.hear("b", append_to(HISTORY[:3], HISTORY[3:], term=2, settled=True, last_index=9))
    assert passive(hurt).target_index == 4
    effects = hurt.flush()
    assert ClearFault() in effects
    assert ClearFault() not in hurt.step()
    (answer,) = answers(effects)
    assert answer.match_index == 4
    effects = hurt.step(FaultCleared(), after=5)
    assert roles(effects) == [("follower", 2, "b")]
    assert answers(effects) == []
    assert hurt.raft.deadline_ms == hurt.now + 500
    (answer,) = answers(hurt.hear("b", append_to(HISTORY, term=2, round=9, confirm=True)))
    assert (answer.match_index, answer.round, answer.refilling) == (4, 9, False)


def test_what_the_leader_has_not_verified_does_not_count_as_refilled() -> None:
    member = Member(HISTORY, term=2, voting=False)
    member.follow("b")
    assert ClearFault() not in member.hear("b", append_to(HISTORY[:2], term=2, settled=True, last_index=4))
    assert ClearFault() in member.hear("b", append_to(HISTORY, term=2, settled=True, last_index=4))


def test_a_leader_that_has_not_committed_in_its_term_sets_no_target(hurt: Member) -> None:
    hurt.hear("b", append_to(HISTORY[:1], term=2, settled=False, last_index=1))
    assert passive(hurt).target_index is None


def test_a_leader_of_an_earlier_term_sets_no_target(hurt: Member) -> None:
    hurt.hear("c", append_to(HISTORY[:1], term=1, settled=True, last_index=1))
    assert passive(hurt).target_index is None
    assert hurt.raft.leader == "b"


def test_a_new_leader_sets_a_new_target_and_verifies_anew(hurt: Member) -> None:
    hurt.hear("b", append_to(HISTORY[:1], HISTORY[1:], term=2, round=7, settled=True, last_index=9))
    hurt.flush()
    hurt.hear("c", append_to(HISTORY[:1], term=3, round=1, settled=False))
    role = passive(hurt)
    assert role.target_index is None
    assert (role.verified_index, role.told_match, role.round) == (1, 0, 1)
    (answer,) = answers(hurt.step(Persisted(3, "")))
    assert (answer.term, answer.match_index, answer.round) == (3, 1, 1)


def test_a_target_of_a_leader_gone_by_is_not_enough() -> None:
    member = Member(HISTORY[:1], term=2, voting=False)
    member.follow("b")
    member.hear("b", append_to(HISTORY[:1], HISTORY[1:], term=2, settled=True, last_index=4))
    member.hear("c", VoteRequest(term=3, last_index=9, last_term=9), after=600)
    assert member.raft.term == 3
    assert ClearFault() not in member.step(Flushed(4, 1))


def refilled_by_a_leader_gone_by() -> Member:
    """`b` has refilled it and sent more; while the disk notes that, `d` is elected in term 4."""
    member = Member(HISTORY[:1], term=2, voting=False)
    member.follow("b")
    member.hear("b", append_to(HISTORY[:1], HISTORY[1:], term=2, round=70, settled=True, last_index=4))
    assert ClearFault() in member.flush()
    member.hear("d", VoteRequest(term=4, last_index=9, last_term=3), after=600)
    member.persist()
    assert roles(member.step(FaultCleared())) == [("follower", 4, None)]
    return member


def test_nothing_that_one_leader_was_told_is_told_to_the_next() -> None:
    member = refilled_by_a_leader_gone_by()
    assert member.raft.role == replace(follower.enter(member.raft), deadline_ms=member.raft.role.deadline_ms)
    (answer,) = answers(member.hear("d", append_to(HISTORY[:2], term=4, round=1, confirm=True)))
    assert (answer.match_index, answer.round) == (2, 1)


def test_a_member_whose_refill_ends_in_a_later_term_votes_again() -> None:
    member = refilled_by_a_leader_gone_by()
    effects = member.hear("d", VoteRequest(term=5, last_index=9, last_term=3), after=400)
    assert roles(effects) == [("follower", 5, None)]
    assert messages(member.persist()) == [("d", VoteResponse(term=5, granted=True))]


def test_it_promises_like_a_follower(hurt: Member) -> None:
    hurt.hear("b", append_to(HISTORY[:1], term=2, lease_ms=300))
    assert hurt.raft.promised_until == START + 300
    assert hurt.raft.deadline_ms == NEVER


# -- an older copy -----------------------------------------------------------------------------------------------------


def test_one_that_turns_out_to_be_older_than_its_word_votes_no_more_in_the_term_it_has_forgotten() -> None:
    member = Member(HISTORY[:2], term=2)
    member.step(after=300)
    effects = member.step(Outdated(4))
    assert (member.raft.term, member.raft.vote) == (4, "a")
    assert roles(effects)[-1] == ("passive", 4, None)
    assert messages(member.step(Persisted(4, "a"))) == []
    effects = member.hear("c", VoteRequest(term=4, last_index=99, last_term=3))
    assert messages(effects) == [("c", VoteResponse(term=4, granted=False))]


def test_a_vote_that_waits_for_the_disk_is_not_given_by_one_that_is_older_than_its_word() -> None:
    member = Member(HISTORY[:2], term=2)
    member.step(after=300)
    member.hear("c", VoteRequest(term=3, last_index=9, last_term=2))
    assert member.raft.vote == "c"
    assert messages(member.step(Outdated(0), Persisted(3, "c"))) == []


def test_one_being_refilled_that_hears_of_more_begins_anew(hurt: Member) -> None:
    hurt.hear("b", append_to(HISTORY[:1], HISTORY[1:], term=2, settled=True))
    assert ClearFault() in hurt.flush()
    hurt.step(Outdated(2))
    hurt.step(FaultCleared())  # of what was wanted before
    assert hurt.raft.role.name == "passive"


@pytest.mark.parametrize(
    ("size", "put_back", "needed"),
    [(2, "b", 0), (3, "b", 1), (4, "b", 1), (4, "bc", 1), (5, "b", 2), (5, "bc", 2), (6, "b", 2), (7, "bcd", 3)],
)
def test_answers_of_older_copies_commit_nothing_and_of_an_even_number_half_suffice_without_them(
    size: int, put_back: str, needed: int
) -> None:
    """Every majority to which they belonged has one of those in it that are needed now."""
    leader = ready(size)
    propose(leader)
    for name in put_back:
        leader.answer(name, sent_ms=-1)
    leader.flush()
    answered = 0
    for name in leader.raft.electors[len(put_back) :]:
        if leader.raft.commit_index < 4:
            leader.answer(name)
            answered += 1
    assert (leader.raft.commit_index, answered) == (4, needed)


def test_one_that_was_put_back_hears_its_clock_again_once_a_majority_without_it_has_followed_since() -> None:
    leader = ready()
    leader.answer("b", sent_ms=-7)

    def echo() -> int:
        return next(append.echo_ms for append in appends(leader.step(after=100), "b"))

    assert echo() == 0
    leader.answer("b", sent_ms=-8)
    assert echo() == 0
    leader.answer("c", round=leader.leading.round)
    assert echo() == -8


def leader_with_a_passive_member(size: int) -> Member:
    """Of `size` voters, the first answer of each a moment ago, and of one member more."""
    names = "abcdefg"[:size]
    leader = ready(size)
    leader.step(ChangeProposed(list_of(names, "x")))
    leader.flush()
    for _ in range(2):
        leader.step(after=100)
        for name in leader.raft.others:
            leader.answer(name)
    leader.step(Applied(leader.raft.commit_index))
    return leader


@pytest.mark.parametrize("size", [2, 3, 4, 5])
@pytest.mark.parametrize("change", ["a vote more", "a vote less"])
def test_until_a_list_is_committed_what_commits_it_meets_every_majority_of_both_without_the_older_copy(
    size: int, change: str
) -> None:
    """The copy may have elected a later leader, by either list, with any majority. So one of the others must know."""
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
            leader.step(ChangeProposed(list_of(after, "" if "x" in after else f"x{before[-1]}")))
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
def test_no_list_is_begun_that_would_need_the_word_of_an_older_copy(wanted: str, is_taken: bool) -> None:
    leader = leader_with_a_passive_member(3)
    leader.answer("c", sent_ms=-1)
    before = leader.raft.membership
    leader.step(ChangeProposed(list_of(wanted, sorted({*"abcx"} - {*wanted}))))
    assert (leader.raft.membership is not before) is is_taken


def test_once_the_list_is_committed_half_of_an_even_number_suffice_again_without_the_older_copy() -> None:
    leader = leader_with_a_passive_member(3)
    leader.step(ChangeProposed(list_of("abcx")))
    leader.answer("b", match=0, sent_ms=-1)
    leader.leading.members["b"].refilling = True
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
        term=member.raft.term, round=1, accepted=True, match_index=index, hint_index=0, sent_ms=0, refilling=False
    )


def test_a_leader_remembers_who_voted_and_who_acknowledged_what_also_when_it_leads_no_more() -> None:
    member = elected()
    (voter,) = acknowledgements(member.raft)
    term, last = member.raft.term, member.raft.log.last_index
    assert acknowledgements(member.raft) == {voter: Acknowledged(term, 0, True)}
    member.hear("c", acknowledged(member, last))
    assert acknowledgements(member.raft)["c"] == Acknowledged(term, last, voter == "c")
    before = acknowledgements(member.raft)
    member.hear("b", VoteResponse(term=term + 1, granted=False))
    assert member.raft.role.name == "follower"
    assert acknowledgements(member.raft) == before


def test_a_follower_remembers_in_which_term_it_has_heard_a_leader() -> None:
    member = Member(HISTORY, term=2)
    member.hear("b", append_to(HISTORY, term=5))
    assert acknowledgements(member.raft) == {"b": Acknowledged(5, 0, False)}


def test_a_follower_remembers_how_much_its_leader_has_on_its_own_disk_as_far_as_it_was_told() -> None:
    member = Member(HISTORY, term=2)
    for held, known in [(0, 0), (3, 3), (0, 3), (2, 3), (4, 4)]:  # 0: by a leader of an earlier release; 2: a late one
        member.hear("b", append_to(HISTORY, term=2, held_index=held))
        assert acknowledgements(member.raft) == {"b": Acknowledged(2, known, False)}
    member.hear("c", append_to(HISTORY, term=3, held_index=1))
    member.hear("b", append_to(HISTORY, term=2, held_index=9))  # which does not know that it leads no more
    assert acknowledgements(member.raft) == {"b": Acknowledged(2, 4, False), "c": Acknowledged(3, 1, False)}


def test_a_leader_tells_how_much_is_on_its_own_disk() -> None:
    leader = elected()
    assert {append.held_index for append in appends(leader.step(after=100))} == {2}
    leader.flush()
    assert {append.held_index for append in appends(leader.step(after=100))} == {3}


@pytest.mark.parametrize(
    ("word", "forgotten"),
    [
        (Acknowledged(3, 0, False), True),  # it was in a term that it does not know of
        (Acknowledged(2, 5, False), True),  # it lacks what it held
        (Acknowledged(2, 4, False), False),
        (Acknowledged(2, 0, True), True),  # it does not know that it has voted
        (Acknowledged(1, 9, True), False),  # of earlier terms: what it held may have been replaced since
    ],
)
def test_what_is_forgotten_is_what_was_acknowledged_in_the_latest_term_and_is_not_there(
    word: Acknowledged, forgotten: bool
) -> None:
    assert has_forgotten(Member(HISTORY, term=2).raft, word) is forgotten


def test_one_that_is_being_refilled_has_not_forgotten_what_it_lacks_and_one_that_has_voted_not_that() -> None:
    assert not has_forgotten(Member(HISTORY, term=2, voting=False).raft, Acknowledged(2, 9, False))
    assert not has_forgotten(Member(HISTORY, term=2, vote="b").raft, Acknowledged(2, 0, True))


def test_a_member_that_did_all_it_said_has_forgotten_nothing_whatever_its_leader_replaced() -> None:
    member = Member(blocks_of(1, 2, 2), term=2)
    member.hear("c", append_to(HISTORY[:1], blocks_of(3, after=HISTORY[:1]), term=3))
    member.flush()
    assert not has_forgotten(member.raft, Acknowledged(2, 3, False))


def test_a_start_is_superseded_by_later_ones_and_by_another_of_the_same_number() -> None:
    own = MemberStart(4, b"own")
    assert MemberStart(5, b"x").supersedes(own)
    assert MemberStart(4, b"x").supersedes(own)
    assert not MemberStart(4, b"own").supersedes(own)
    assert not MemberStart(3, b"x").supersedes(own)
