"""Event-by-event tests of the leader role. The leader is `a`; its followers are `b` and `c`."""

import pytest

from copycat.errors import InvariantError
from copycat.raft.core.effects import Effect, ProposalRefused, ReadReady, ReadRefused, Replicate, Store
from copycat.raft.core.events import (
    Applied,
    Event,
    Flushed,
    LeaseWanted,
    Proposed,
    ReadRequested,
    Received,
    SignOfLife,
    Unreachable,
)
from copycat.raft.core.leader import ROUNDS, contact_ms, in_contact, lease_until
from copycat.raft.protocol.entries import BlockKind
from copycat.raft.protocol.messages import AppendResponse, PollRequest, TimeoutNow
from tests.raft.core.member import (
    CONFIGURATION,
    HISTORY,
    START,
    Member,
    answers,
    append_to,
    appends,
    committed,
    elected,
    messages,
    propose,
    ranges,
    ready,
    roles,
)


def rounds(member: Member) -> list[tuple[int, int]]:
    return list(member.leading.sent)


def answer_to(member: Member, number: int) -> AppendResponse:
    """A follower's, which holds all of the leader's log."""
    held = member.raft.log.last_index
    return AppendResponse(term=member.raft.term, round=number, accepted=True, match_index=held, hint_index=0, sent_ms=0)


# -- the first entry -------------------------------------------------------------------------------------------------


def test_a_leader_begins_with_an_entry_of_its_own_and_sends_it_to_everyone_at_once() -> None:
    member = Member(HISTORY, term=2)
    effects = member.lead()
    (stored,) = [effect for effect in effects if isinstance(effect, Store)]
    assert (stored.first_index, stored.count, stored.term) == (3, 1, 3)
    assert (stored.kind, stored.body) == (BlockKind.INITIALIZE, CONFIGURATION)
    assert stored.chain_before == HISTORY[-1].chain
    assert member.raft.log.chain_at(3) == stored.chain
    assert appends(effects) == [
        Replicate(
            member=name,
            term=3,
            previous_index=2,
            previous_term=2,
            previous_chain=HISTORY[-1].chain,
            first_index=3,
            last_index=3,
            commit_index=0,
            log_index=3,
            round=3 * ROUNDS + 1,
            lease_ms=0,
            echo_ms=0,
            confirm=True,
            settled=False,
            held_index=2,
        )
        for name in ("b", "c")
    ]
    assert rounds(member) == [(3 * ROUNDS + 1, member.now)]
    assert member.raft.deadline_ms == member.now + 100


def test_a_leader_counts_the_silence_before_it_into_log_time_which_then_runs_with_its_clock() -> None:
    member = Member(HISTORY, term=2)
    assert member.raft.log_time == 20
    (first,) = [effect for effect in member.lead() if isinstance(effect, Store)]
    assert first.time == 20 + 500
    member.flush()
    member.answer("b")
    member.step(Applied(3))
    (second,) = [e for e in member.step(Proposed(count=1, body=b"x"), after=30) if isinstance(e, Store)]
    assert second.time == 20 + 530
    member.raft.log_time = 9_000
    (third,) = [e for e in member.step(Proposed(count=1, body=b"x"), after=5) if isinstance(e, Store)]
    assert third.time == 9_005


def test_log_time_runs_on_while_nothing_is_written_whoever_leads_next() -> None:
    member = Member(HISTORY, term=2)
    member.follow()
    for _ in range(36_000):
        member.hear("b", append_to(HISTORY, term=2), after=100)
    (first,) = [effect for effect in member.lead() if isinstance(effect, Store)]
    assert first.time == 20 + member.now - START


def test_a_leader_knows_the_members_whose_link_is_down_when_it_begins() -> None:
    member = Member(HISTORY, term=2)
    member.step(Unreachable("c", refused=True))
    effects = member.lead()
    assert [append.member for append in appends(effects)] == ["b"]


def test_older_entries_are_committed_with_the_first_own_one_and_not_before() -> None:
    member = elected()
    assert committed(member.answer("b", match=2)) == []
    assert committed(member.answer("c", match=2)) == []
    member.flush()
    assert committed(member.answer("b", match=3)) == [3]
    assert member.raft.commit_index == 3


def test_before_its_first_entry_is_applied_a_leader_takes_neither_commands_nor_reads() -> None:
    member = elected()
    member.flush()
    member.answer("b")
    effects = member.step(Proposed(count=1, body=b"early"), ReadRequested("r"))
    assert effects[:2] == [ProposalRefused([b"early"]), ReadRefused(["r"])]
    member.step(Applied(2))
    assert ProposalRefused([b"still"]) in member.step(Proposed(count=1, body=b"still"))
    member.step(Applied(3))
    assert member.raft.is_ready
    assert not any(isinstance(e, ProposalRefused) for e in member.step(Proposed(count=1, body=b"now")))


@pytest.mark.parametrize("index", [2, 4])
def test_what_is_applied_lies_between_what_was_and_what_is_committed(index: int) -> None:
    member = elected()
    member.flush()
    member.answer("b")
    member.step(Applied(3))
    with pytest.raises(InvariantError, match="applied beyond"):
        member.step(Applied(index))


# -- committing ------------------------------------------------------------------------------------------------------


def test_a_majority_of_durable_copies_commits_the_leaders_own_among_them_once_it_is_durable() -> None:
    member = ready()
    propose(member)
    assert committed(member.answer("b")) == []
    assert committed(member.flush()) == [4]
    propose(member)
    assert committed(member.answer("b")) == []
    assert committed(member.answer("c")) == [5]


def test_a_flush_of_blocks_of_another_term_proves_nothing() -> None:
    member = ready()
    propose(member)
    member.answer("b")
    assert committed(member.step(Flushed(4, 2))) == []
    assert member.raft.durable_index == 3
    assert committed(member.step(Flushed(4, 3))) == [4]
    assert committed(member.step(Flushed(3, 3))) == []
    assert member.raft.durable_index == 4


def test_a_block_of_many_commands_is_committed_as_one() -> None:
    member = ready()
    (append, _) = propose(member, b"abc", count=5)
    assert (append.first_index, append.last_index, append.log_index) == (4, 8, 8)
    member.flush()
    assert committed(member.answer("b")) == [8]


def test_the_news_of_a_commit_is_sent_once() -> None:
    member = ready()
    propose(member)
    member.flush()
    effects = member.answer("b")
    assert ranges(effects, "b") == [(5, 4)]
    assert ranges(effects, "c") == [(5, 4)]
    assert {(a.commit_index, a.confirm, a.settled) for a in appends(effects)} == {(4, False, True)}
    assert member.step() == []


# -- rounds, heartbeats and contact ----------------------------------------------------------------------------------


def test_an_idle_leader_speaks_once_a_heartbeat_and_asks_to_be_confirmed() -> None:
    member = ready()
    member.step(after=100)
    assert member.raft.deadline_ms == member.now + 100
    assert appends(member.step(after=99)) == []
    effects = member.step(after=1)
    assert [(a.member, a.confirm, a.first_index, a.last_index) for a in appends(effects)] == [
        ("b", True, 4, 3),
        ("c", True, 4, 3),
    ]
    assert member.raft.deadline_ms == member.now + 100


def test_commands_alone_ask_nobody_to_confirm() -> None:
    member = ready()
    assert {append.confirm for append in propose(member)} == {False}


def test_each_turn_that_sends_is_a_round_of_its_own() -> None:
    member = ready()
    before = member.leading.round
    assert {append.round for append in propose(member, after=1)} == {before + 1}
    assert member.step() == []
    assert member.leading.round == before + 1
    assert rounds(member)[-1] == (before + 1, member.now)


def test_contact_is_when_the_answered_round_was_sent_not_when_the_answer_came() -> None:
    member = ready()
    member.step(LeaseWanted(), after=100)
    sent = member.now
    number = member.leading.round
    member.step(after=100)
    member.answer("b", round=number, after=40)
    assert contact_ms(member.raft, member.leading) == sent
    assert lease_until(member.raft, member.leading) == sent + 200
    member.answer("c", round=number - 1)
    assert contact_ms(member.raft, member.leading) == sent
    member.answer("b", round=number + 1)
    assert contact_ms(member.raft, member.leading) == sent + 100
    member.answer("b", round=number)
    assert contact_ms(member.raft, member.leading) == sent + 100


def test_a_lease_counts_only_part_of_the_promise() -> None:
    member = ready(lease_ms=400)
    member.step(LeaseWanted(), after=100)
    member.answer("b")
    assert lease_until(member.raft, member.leading) == contact_ms(member.raft, member.leading) + 320


def test_a_lease_rests_on_rounds_that_asked_for_the_promise_alone() -> None:
    member = ready(size=5)
    assert lease_until(member.raft, member.leading) == 0
    member.step(after=100)
    unasked = member.leading.round
    member.step(LeaseWanted())
    member.answer("b", round=unasked)
    member.answer("c", round=unasked)
    assert lease_until(member.raft, member.leading) == 0
    effects = member.step(after=100)
    assert {append.lease_ms for append in appends(effects)} == {250}
    member.answer("b")
    assert lease_until(member.raft, member.leading) == 0
    member.answer("c")
    assert lease_until(member.raft, member.leading) == member.now + 200


def test_nobody_is_asked_for_a_promise_long_after_the_last_read_by_lease() -> None:
    member = ready()
    member.step(LeaseWanted())
    asked = []
    for _ in range(60):
        asked += [append.lease_ms for append in appends(member.step(after=100)) if append.member == "b"]
        member.answer("b")
    assert asked == [250] * 50 + [0] * 10
    assert lease_until(member.raft, member.leading) == 0


def test_an_answer_to_a_round_whose_time_is_forgotten_moves_no_contact() -> None:
    member = ready()
    begun = contact_ms(member.raft, member.leading)
    for _ in range(7):
        member.answer("b", after=100)
        member.step()
    assert rounds(member)[0][1] == member.now - 500
    assert contact_ms(member.raft, member.leading) > begun
    member.leading.members["c"].acknowledged_round = 0
    member.leading.members["c"].contact_ms = begun
    member.answer("c", round=1)
    assert member.leading.members["c"].contact_ms == begun


def test_a_leader_steps_down_when_the_timeout_has_passed_without_a_majority() -> None:
    member = ready()
    for _ in range(4):
        member.step(after=100)
    member.step(after=100)
    assert member.raft.is_leader
    assert member.raft.deadline_ms == member.now + 1
    effects = member.step(after=1)
    assert roles(effects) == [("follower", 3, None)]
    assert member.raft.heard_at == member.now
    assert member.raft.deadline_ms == member.now + 500


def test_one_member_of_two_in_contact_is_enough_to_stay() -> None:
    member = ready()
    for _ in range(8):
        member.step(after=100)
        member.answer("c")
    assert member.raft.is_leader


def test_a_leader_that_stood_still_proves_nothing_by_what_waited_and_asks_anew() -> None:
    member = ready()
    before = member.leading.round
    waited = [Received(other, answer_to(member, before)) for other in ("b", "c")]
    effects = member.step(*waited, ReadRequested("r"), after=3_000)
    assert not any(isinstance(effect, ReadReady) for effect in effects)
    assert lease_until(member.raft, member.leading) < member.now
    assert [effect.confirm for effect in appends(effects)] == [True, True]
    assert ReadReady(["r"], 3) in member.answer("b", after=5)


def test_a_leader_that_stood_still_and_then_hears_nobody_steps_down() -> None:
    member = ready()
    member.step(ReadRequested("r"), after=700)  # 600 ms behind its alarm: for as long others may be busy, too
    effects: list[Effect] = []
    for _ in range(11):
        assert member.raft.is_leader
        effects = member.step(after=100)
    assert member.raft.is_leader
    effects = member.step(after=1)
    assert ReadRefused(["r"]) in effects
    assert roles(effects) == [("follower", 3, None)]


def test_a_leader_out_of_contact_with_its_majority_makes_nobodys_knowledge_fresh() -> None:
    member = ready(size=5)
    for _ in range(5):
        sent = appends(member.answer("b", sent_ms=77, after=100), "b") or appends(member.step(), "b")
        assert all(effect.echo_ms == 77 for effect in sent)
    assert in_contact(member.raft, member.leading, member.now)
    (stopped,) = appends(member.step(after=3_000), "b")
    assert member.raft.is_leader
    assert not in_contact(member.raft, member.leading, member.now)
    assert stopped.echo_ms == 0
    member.answer("b", sent_ms=78)
    (back,) = appends(member.answer("c", after=100), "b")
    assert back.echo_ms == 78


def test_a_leader_that_is_always_late_still_finds_out_that_it_is_alone() -> None:
    member = ready()
    for _ in range(5):
        member.step(after=400)
    assert not member.raft.is_leader


def test_a_leader_whose_disk_hangs_lets_another_lead_that_has_what_it_lacks() -> None:
    member = ready()
    propose(member)
    for _ in range(100):
        member.answer("b", match=4)
        member.answer("c", match=3)
        assert messages(member.step(after=100)) == []
    member.answer("b", match=4)
    assert messages(member.step(after=100)) == [("b", TimeoutNow(term=3))]


def test_a_leader_whose_disk_hangs_stays_where_no_other_has_more() -> None:
    member = ready()
    propose(member)
    for _ in range(300):
        member.answer("b", match=3)
        assert messages(member.step(after=100)) == []
    assert member.raft.is_leader


def test_a_leader_of_this_very_term_elsewhere_is_impossible_and_an_older_one_is_told() -> None:
    member = ready()
    (answer,) = answers(member.hear("b", append_to((), term=2, round=5)))
    assert (answer.term, answer.round, answer.accepted, answer.hint_index) == (3, 5, False, 3)
    assert member.raft.is_leader
    with pytest.raises(InvariantError, match="two leaders in one term"):
        member.hear("b", append_to((), term=3))


def test_a_later_term_ends_leadership_and_refuses_all_waiting_reads() -> None:
    member = ready()
    member.step(ReadRequested("sent"))
    response = AppendResponse(term=8, round=1, accepted=False, match_index=0, hint_index=0, sent_ms=0)
    member.raft.role.reads.append("unsent")  # type: ignore[attr-defined]  # it leads
    effects = member.hear("c", response)
    assert ReadRefused(["unsent", "sent"]) in effects
    assert roles(effects) == [("follower", 8, None)]


def test_without_reads_there_is_nothing_to_refuse() -> None:
    member = ready()
    response = AppendResponse(term=8, round=1, accepted=False, match_index=0, hint_index=0, sent_ms=0)
    assert not any(isinstance(effect, ReadRefused) for effect in member.hear("c", response))


# -- reads -----------------------------------------------------------------------------------------------------------


def test_reads_of_a_turn_are_released_together_by_the_round_sent_after_they_came() -> None:
    member = ready()
    propose(member)
    member.flush()
    effects = member.step(ReadRequested("one"), ReadRequested("two"))
    assert [(a.member, a.confirm) for a in appends(effects)] == [("b", True), ("c", True)]
    number = member.leading.round
    assert not any(isinstance(e, ReadReady) for e in member.answer("b", round=number - 1))
    assert ReadReady(["one", "two"], 3) in member.answer("c", round=number)
    assert member.leading.reads == []
    assert not member.leading.waiting


def test_a_read_waits_for_what_was_committed_when_it_came() -> None:
    member = ready()
    member.step(ReadRequested("early"))
    propose(member)
    member.flush()
    effects = member.answer("b", round=member.leading.round - 2)
    assert committed(effects) == [4]
    assert [e for e in member.answer("b") if isinstance(e, ReadReady)] == [ReadReady(["early"], 3)]


def test_later_reads_wait_for_later_rounds() -> None:
    member = ready()
    member.step(ReadRequested("one"))
    first = member.leading.round
    member.step(ReadRequested("two"))
    assert [e for e in member.answer("b", round=first) if isinstance(e, ReadReady)] == [ReadReady(["one"], 3)]
    assert [e for e in member.answer("b") if isinstance(e, ReadReady)] == [ReadReady(["two"], 3)]


def test_a_single_member_answers_reads_at_once() -> None:
    member = Member(size=1)
    member.lead()
    member.flush()
    member.step(Applied(1))
    assert ReadReady(["r"], 1) in member.step(ReadRequested("r"))


# -- members that cannot answer yet -----------------------------------------------------------------------------------


def test_a_leader_that_is_cut_off_steps_down_in_time_whatever_it_was_sending() -> None:
    leader = ready()
    first = leader.leading.round
    for _ in range(4):
        leader.step(after=100)
    leader.answer("b", round=first)  # its link seems slow
    propose(leader, bytes(1_000_000))
    leader.flush()
    for _ in range(5):
        leader.step(after=100)
        assert leader.raft.is_leader
    leader.step(after=1)
    assert not leader.raft.is_leader


def test_answers_to_rounds_of_long_ago_keep_a_leader_and_confirm_nothing() -> None:
    leader = ready()
    first, contact = leader.leading.round, contact_ms(leader.raft, leader.leading)
    for _ in range(20):
        leader.answer("b", round=first, after=250)
    assert leader.raft.is_leader
    assert contact_ms(leader.raft, leader.leading) == contact
    assert not in_contact(leader.raft, leader.leading, leader.now)


@pytest.mark.parametrize("sign", [SignOfLife("b"), Received("b", PollRequest(term=0, last_index=0, last_term=0))])
def test_a_member_in_the_middle_of_something_large_keeps_its_leader_and_confirms_nothing(sign: Event) -> None:
    leader = ready()
    contact = contact_ms(leader.raft, leader.leading)
    for _ in range(20):
        leader.step(sign, after=250)
        assert leader.raft.is_leader
    assert contact_ms(leader.raft, leader.leading) == contact
    assert lease_until(leader.raft, leader.leading) < leader.now
    leader.step(after=501)
    assert not leader.raft.is_leader
