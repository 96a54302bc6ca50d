"""Event-by-event tests of the leader role. The leader is `a`; its followers are `b` and `c`."""

import pytest

from copycat.errors import InvariantError
from copycat.raft.core.effects import AppendToLog, Effect, ProposalRefused, ReadReady, ReadRefused, Replicate
from copycat.raft.core.events import (
    Applied,
    Event,
    Flushed,
    LeaseRequested,
    PeerActivity,
    Proposed,
    ReadRequested,
    Received,
    Unreachable,
)
from copycat.raft.core.leader import ROUNDS_PER_TERM, has_quorum_contact, last_quorum_contact_ms, leader_lease_deadline
from copycat.raft.protocol.entries import BlockKind
from copycat.raft.protocol.messages import AppendResponse, PreVoteRequest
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
    propose,
    ranges,
    ready,
    roles,
)


def rounds(member: Member) -> list[tuple[int, int]]:
    return list(member.leading.round_send_times)


def answer_to(member: Member, number: int) -> AppendResponse:
    """A follower's, which holds all of the leader's log."""
    held = member.raft.log.last_index
    return AppendResponse(term=member.raft.term, round=number, accepted=True, match_index=held, hint_index=0, sent_ms=0)


# -- the first entry -------------------------------------------------------------------------------------------------


def test_new_leader_appends_and_broadcasts_an_initial_entry() -> None:
    member = Member(HISTORY, term=2)
    effects = member.lead()
    (stored,) = [effect for effect in effects if isinstance(effect, AppendToLog)]
    assert (stored.first_index, stored.count, stored.term) == (3, 1, 3)
    assert (stored.kind, stored.body) == (BlockKind.INITIALIZE, CONFIGURATION)
    assert stored.chain_before == HISTORY[-1].chain
    assert member.raft.log.checksum_at(3) == stored.chain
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
            leader_last_index=3,
            round=3 * ROUNDS_PER_TERM + 1,
            lease_ms=0,
            echo_ms=0,
            confirm=True,
            has_committed_in_term=False,
            leader_durable_index=2,
        )
        for name in ("b", "c")
    ]
    assert rounds(member) == [(3 * ROUNDS_PER_TERM + 1, member.now)]
    assert member.raft.deadline_ms == member.now + 100


def test_new_leader_adds_the_idle_period_to_log_time() -> None:
    member = Member(HISTORY, term=2)
    assert member.raft.log_time == 20
    (first,) = [effect for effect in member.lead() if isinstance(effect, AppendToLog)]
    assert first.time == 20 + 500
    member.flush()
    member.answer("b")
    member.step(Applied(3))
    (second,) = [e for e in member.step(Proposed(count=1, body=b"x"), after=30) if isinstance(e, AppendToLog)]
    assert second.time == 20 + 530
    member.raft.log_time = 9_000
    (third,) = [e for e in member.step(Proposed(count=1, body=b"x"), after=5) if isinstance(e, AppendToLog)]
    assert third.time == 9_005


@pytest.mark.slow
def test_log_time_keeps_advancing_while_nothing_is_written() -> None:
    member = Member(HISTORY, term=2)
    member.follow()
    for _ in range(36_000):
        member.receive("b", append_to(HISTORY, term=2), after=100)
    (first,) = [effect for effect in member.lead() if isinstance(effect, AppendToLog)]
    assert first.time == 20 + member.now - START


def test_new_leader_skips_members_already_known_to_be_unreachable() -> None:
    member = Member(HISTORY, term=2)
    member.step(Unreachable("c", is_connection_refused=True))
    effects = member.lead()
    assert [append.member for append in appends(effects)] == ["b"]


def test_entries_of_earlier_terms_commit_only_with_an_entry_of_the_current_term() -> None:
    member = elected()
    assert committed(member.answer("b", match=2)) == []
    assert committed(member.answer("c", match=2)) == []
    member.flush()
    assert committed(member.answer("b", match=3)) == [3]
    assert member.raft.commit_index == 3


def test_leader_refuses_commands_and_reads_until_its_first_entry_is_applied() -> None:
    member = elected()
    member.flush()
    member.answer("b")
    effects = member.step(Proposed(count=1, body=b"early"), ReadRequested("r"))
    assert effects[:2] == [ProposalRefused([b"early"]), ReadRefused(["r"])]
    member.step(Applied(2))
    assert ProposalRefused([b"still"]) in member.step(Proposed(count=1, body=b"still"))
    member.step(Applied(3))
    assert member.raft.is_ready_leader
    assert not any(isinstance(e, ProposalRefused) for e in member.step(Proposed(count=1, body=b"now")))


@pytest.mark.parametrize("index", [2, 4])
def test_applied_index_out_of_range_raises_invariant_error(index: int) -> None:
    member = elected()
    member.flush()
    member.answer("b")
    member.step(Applied(3))
    with pytest.raises(InvariantError, match="applied beyond"):
        member.step(Applied(index))


# -- committing ------------------------------------------------------------------------------------------------------


def test_leader_counts_itself_toward_the_quorum_only_after_flushing() -> None:
    member = ready()
    propose(member)
    assert committed(member.answer("b")) == []
    assert committed(member.flush()) == [4]
    propose(member)
    assert committed(member.answer("b")) == []
    assert committed(member.answer("c")) == [5]


def test_flush_event_from_another_term_is_ignored() -> None:
    member = ready()
    propose(member)
    member.answer("b")
    assert committed(member.step(Flushed(4, 2))) == []
    assert member.raft.durable_index == 3
    assert committed(member.step(Flushed(4, 3))) == [4]
    assert committed(member.step(Flushed(3, 3))) == []
    assert member.raft.durable_index == 4


def test_block_of_several_commands_commits_atomically() -> None:
    member = ready()
    (append, _) = propose(member, b"abc", count=5)
    assert (append.first_index, append.last_index, append.leader_last_index) == (4, 8, 8)
    member.flush()
    assert committed(member.answer("b")) == [8]


def test_leader_broadcasts_a_new_commit_index_once() -> None:
    member = ready()
    propose(member)
    member.flush()
    effects = member.answer("b")
    assert ranges(effects, "b") == [(5, 4)]
    assert ranges(effects, "c") == [(5, 4)]
    assert {(a.commit_index, a.confirm, a.has_committed_in_term) for a in appends(effects)} == {(4, False, True)}
    assert member.step() == []


# -- rounds, heartbeats and contact ----------------------------------------------------------------------------------


def test_idle_leader_requests_confirmation_once_per_heartbeat_interval() -> None:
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


def test_appends_with_only_commands_request_no_confirmation() -> None:
    member = ready()
    assert {append.confirm for append in propose(member)} == {False}


def test_each_step_that_sends_appends_starts_a_new_round() -> None:
    member = ready()
    before = member.leading.heartbeat_round
    assert {append.round for append in propose(member, after=1)} == {before + 1}
    assert member.step() == []
    assert member.leading.heartbeat_round == before + 1
    assert rounds(member)[-1] == (before + 1, member.now)


def test_quorum_contact_time_is_the_send_time_of_the_acknowledged_round() -> None:
    member = ready()
    member.step(LeaseRequested(), after=100)
    sent = member.now
    number = member.leading.heartbeat_round
    member.step(after=100)
    member.answer("b", round=number, after=40)
    assert last_quorum_contact_ms(member.raft, member.leading) == sent
    assert leader_lease_deadline(member.raft, member.leading) == sent + 200
    member.answer("c", round=number - 1)
    assert last_quorum_contact_ms(member.raft, member.leading) == sent
    member.answer("b", round=number + 1)
    assert last_quorum_contact_ms(member.raft, member.leading) == sent + 100
    member.answer("b", round=number)
    assert last_quorum_contact_ms(member.raft, member.leading) == sent + 100


def test_leader_lease_is_shorter_than_the_followers_vote_lockout() -> None:
    member = ready(lease_ms=400)
    member.step(LeaseRequested(), after=100)
    member.answer("b")
    assert (
        leader_lease_deadline(member.raft, member.leading) == last_quorum_contact_ms(member.raft, member.leading) + 320
    )


def test_leader_lease_counts_only_rounds_that_requested_a_lease() -> None:
    member = ready(size=5)
    assert leader_lease_deadline(member.raft, member.leading) == 0
    member.step(after=100)
    unasked = member.leading.heartbeat_round
    member.step(LeaseRequested())
    member.answer("b", round=unasked)
    member.answer("c", round=unasked)
    assert leader_lease_deadline(member.raft, member.leading) == 0
    effects = member.step(after=100)
    assert {append.lease_ms for append in appends(effects)} == {250}
    member.answer("b")
    assert leader_lease_deadline(member.raft, member.leading) == 0
    member.answer("c")
    assert leader_lease_deadline(member.raft, member.leading) == member.now + 200


def test_leader_stops_requesting_leases_long_after_the_last_lease_read() -> None:
    member = ready()
    member.step(LeaseRequested())
    asked = []
    for _ in range(60):
        asked += [append.lease_ms for append in appends(member.step(after=100)) if append.member == "b"]
        member.answer("b")
    assert asked == [250] * 50 + [0] * 10
    assert leader_lease_deadline(member.raft, member.leading) == 0


def test_response_to_a_forgotten_round_does_not_update_the_contact_time() -> None:
    member = ready()
    begun = last_quorum_contact_ms(member.raft, member.leading)
    for _ in range(7):
        member.answer("b", after=100)
        member.step()
    assert rounds(member)[0][1] == member.now - 500
    assert last_quorum_contact_ms(member.raft, member.leading) > begun
    member.leading.members["c"].acknowledged_round = 0
    member.leading.members["c"].acknowledged_round_sent_ms = begun
    member.answer("c", round=1)
    assert member.leading.members["c"].acknowledged_round_sent_ms == begun


def test_leader_steps_down_after_an_election_timeout_without_a_quorum() -> None:
    member = ready()
    for _ in range(4):
        member.step(after=100)
    member.step(after=100)
    assert member.raft.is_leader
    assert member.raft.deadline_ms == member.now + 1
    effects = member.step(after=1)
    assert roles(effects) == [("follower", 3, None)]
    assert member.raft.leader_contact_ms == member.now
    assert member.raft.deadline_ms == member.now + 500


def test_leader_stays_while_one_of_two_followers_responds() -> None:
    member = ready()
    for _ in range(8):
        member.step(after=100)
        member.answer("c")
    assert member.raft.is_leader


def test_stalled_leader_ignores_queued_responses_and_reconfirms_before_a_read() -> None:
    member = ready()
    before = member.leading.heartbeat_round
    waited = [Received(other, answer_to(member, before)) for other in ("b", "c")]
    effects = member.step(*waited, ReadRequested("r"), after=3_000)
    assert not any(isinstance(effect, ReadReady) for effect in effects)
    assert leader_lease_deadline(member.raft, member.leading) < member.now
    assert [effect.confirm for effect in appends(effects)] == [True, True]
    assert ReadReady(["r"], 3) in member.answer("b", after=5)


def test_stalled_leader_steps_down_if_no_quorum_responds_afterwards() -> None:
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


def test_leader_without_quorum_contact_stops_echoing_follower_timestamps() -> None:
    member = ready(size=5)
    for _ in range(5):
        sent = appends(member.answer("b", sent_ms=77, after=100), "b") or appends(member.step(), "b")
        assert all(effect.echo_ms == 77 for effect in sent)
    assert has_quorum_contact(member.raft, member.leading, member.now)
    (stopped,) = appends(member.step(after=3_000), "b")
    assert member.raft.is_leader
    assert not has_quorum_contact(member.raft, member.leading, member.now)
    assert stopped.echo_ms == 0
    member.answer("b", sent_ms=78)
    (back,) = appends(member.answer("c", after=100), "b")
    assert back.echo_ms == 78


def test_repeatedly_stalled_leader_still_steps_down_without_a_quorum() -> None:
    member = ready()
    for _ in range(5):
        member.step(after=400)
    assert not member.raft.is_leader


def test_leader_rejects_appends_of_older_terms_and_raises_on_its_own_term() -> None:
    member = ready()
    (answer,) = answers(member.receive("b", append_to((), term=2, round=5)))
    assert (answer.term, answer.round, answer.accepted, answer.hint_index) == (3, 5, False, 3)
    assert member.raft.is_leader
    with pytest.raises(InvariantError, match="two leaders in one term"):
        member.receive("b", append_to((), term=3))


def test_a_later_term_ends_leadership_and_refuses_all_waiting_reads() -> None:
    member = ready()
    member.step(ReadRequested("sent"))
    response = AppendResponse(term=8, round=1, accepted=False, match_index=0, hint_index=0, sent_ms=0)
    member.raft.role.new_reads.append("unsent")  # type: ignore[attr-defined]  # it leads
    effects = member.receive("c", response)
    assert ReadRefused(["unsent", "sent"]) in effects
    assert roles(effects) == [("follower", 8, None)]


def test_step_down_without_pending_reads_emits_no_read_refusal() -> None:
    member = ready()
    response = AppendResponse(term=8, round=1, accepted=False, match_index=0, hint_index=0, sent_ms=0)
    assert not any(isinstance(effect, ReadRefused) for effect in member.receive("c", response))


# -- reads -----------------------------------------------------------------------------------------------------------


def test_concurrent_reads_share_one_confirmation_round() -> None:
    member = ready()
    propose(member)
    member.flush()
    effects = member.step(ReadRequested("one"), ReadRequested("two"))
    assert [(a.member, a.confirm) for a in appends(effects)] == [("b", True), ("c", True)]
    number = member.leading.heartbeat_round
    assert not any(isinstance(e, ReadReady) for e in member.answer("b", round=number - 1))
    assert ReadReady(["one", "two"], 3) in member.answer("c", round=number)
    assert member.leading.new_reads == []
    assert not member.leading.unconfirmed_reads


def test_read_index_is_the_commit_index_at_the_time_of_the_request() -> None:
    member = ready()
    member.step(ReadRequested("early"))
    propose(member)
    member.flush()
    effects = member.answer("b", round=member.leading.heartbeat_round - 2)
    assert committed(effects) == [4]
    assert [e for e in member.answer("b") if isinstance(e, ReadReady)] == [ReadReady(["early"], 3)]


def test_each_read_waits_for_its_own_confirmation_round() -> None:
    member = ready()
    member.step(ReadRequested("one"))
    first = member.leading.heartbeat_round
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


def test_isolated_leader_steps_down_on_time_even_while_sending_a_large_block() -> None:
    leader = ready()
    first = leader.leading.heartbeat_round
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


def test_responses_to_old_rounds_prevent_step_down_but_do_not_confirm_leadership() -> None:
    leader = ready()
    first, contact = leader.leading.heartbeat_round, last_quorum_contact_ms(leader.raft, leader.leading)
    for _ in range(20):
        leader.answer("b", round=first, after=250)
    assert leader.raft.is_leader
    assert last_quorum_contact_ms(leader.raft, leader.leading) == contact
    assert not has_quorum_contact(leader.raft, leader.leading, leader.now)


@pytest.mark.parametrize("sign", [PeerActivity("b"), Received("b", PreVoteRequest(term=0, last_index=0, last_term=0))])
def test_peer_activity_prevents_step_down_but_does_not_extend_the_lease(sign: Event) -> None:
    leader = ready()
    contact = last_quorum_contact_ms(leader.raft, leader.leading)
    for _ in range(20):
        leader.step(sign, after=250)
        assert leader.raft.is_leader
    assert last_quorum_contact_ms(leader.raft, leader.leading) == contact
    assert leader_lease_deadline(leader.raft, leader.leading) < leader.now
    leader.step(after=501)
    assert not leader.raft.is_leader
