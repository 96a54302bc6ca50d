"""Tests of log replication: probing, pipelining, limits and reconnects. The leader is `a`; `b` and `c` follow."""

import pytest

from copycat.errors import InvariantError
from copycat.raft.core.effects import Replicate
from copycat.raft.core.events import Applied, Proposed, Reachable, ReadRequested, Unreachable
from copycat.raft.core.progress import Progress
from copycat.raft.core.snapshot_transfer import OutgoingSnapshot
from copycat.raft.protocol.messages import AppendResponse, SnapshotId
from tests.raft.core.member import HISTORY, Member, appends, blocks_of, elected, propose, ranges, ready


def progress_of(member: Member, name: str) -> Progress:
    return member.leading.members[name]


def heartbeat(member: Member) -> list[Replicate]:
    """The appends of the next heartbeat."""
    return appends(member.step(after=member.leading.next_heartbeat_ms - member.now))


# -- probing ---------------------------------------------------------------------------------------------------------


def test_probed_follower_gets_no_new_entries_until_it_responds() -> None:
    member = elected()
    member.flush()
    member.answer("b")
    member.step(Applied(3))
    assert ranges(member.step(Proposed(count=1, body=b"x")), "c") == []
    assert ranges(member.step(Proposed(count=1, body=b"x")), "b") == [(5, 5)]
    assert progress_of(member, "c").probing


def test_probe_is_repeated_with_each_heartbeat() -> None:
    member = elected()
    assert ranges(heartbeat(member), "c") == [(3, 3)]
    assert progress_of(member, "c").inflight_bytes == len(b"a,b,c")


def test_read_confirmation_does_not_resend_a_pending_probe() -> None:
    member = ready()
    member.step(Unreachable("b", is_connection_refused=False), Reachable("b"))
    assert progress_of(member, "b").probe_sent is False
    propose(member)
    assert progress_of(member, "b").probe_sent
    (append,) = appends(member.step(ReadRequested("r")), "b")
    assert (append.first_index, append.last_index, append.previous_index, append.confirm) == (4, 3, 3, True)


def test_accepted_probe_starts_pipelining_the_backlog() -> None:
    member = elected()
    member.flush()
    member.answer("b")
    member.step(Applied(3))
    for _ in range(3):
        propose(member)
    assert ranges(member.answer("c", match=3), "c") == [(4, 6)]
    assert not progress_of(member, "c").probing


def test_rejected_probe_jumps_back_to_the_hint() -> None:
    member = Member(blocks_of(1, 1, 1, 1, 1, 1), term=2)
    member.lead()
    effects = member.refuse("b", 2)
    (append,) = appends(effects, "b")
    assert (append.previous_index, append.previous_term, append.first_index, append.last_index) == (2, 1, 3, 7)
    assert append.previous_chain == member.raft.log.checksum_at(2)


def test_invalid_rejection_hint_is_rounded_down_to_a_block_boundary() -> None:
    member = Member(blocks_of(1, 1, count=3), term=2)
    member.lead()
    member.refuse("b", 99)
    assert progress_of(member, "b").next_index == 8
    assert ranges(heartbeat(member), "b") == [(8, 7)]
    assert ranges(member.refuse("b", 5), "b") == [(4, 7)]


def test_rejection_never_moves_next_index_below_the_match_index() -> None:
    member = ready()
    propose(member)
    assert ranges(member.refuse("b", 0), "b") == [(4, 4)]
    assert progress_of(member, "b").match_index == 3


def test_stale_rejection_does_not_interrupt_pipelining() -> None:
    member = ready()
    propose(member)
    assert progress_of(member, "b").next_index == 5
    member.refuse("b", 4)
    assert not progress_of(member, "b").probing
    member.refuse("b", 3)
    assert progress_of(member, "b").probing


def test_rejection_switches_from_pipelining_to_probing() -> None:
    member = ready()
    for _ in range(3):
        propose(member)
    assert ranges(member.refuse("b", 3), "b") == [(4, 6)]
    assert propose(member)[0].member == "c"
    assert progress_of(member, "b").probe_sent


# -- streaming -------------------------------------------------------------------------------------------------------


def test_pipelined_appends_do_not_wait_for_responses() -> None:
    member = ready()
    assert [ranges(propose(member), "b") for _ in range(3)] == [[(4, 4)], [(5, 5)], [(6, 6)]]


def test_append_carries_the_previous_index_term_and_checksum() -> None:
    member = ready()
    propose(member, count=3)
    (append,) = [a for a in propose(member) if a.member == "b"]
    assert (append.previous_index, append.previous_term) == (6, 3)
    assert append.previous_chain == member.raft.log.checksum_at(6)
    assert append.leader_last_index == 7


def test_append_respects_the_size_limit_unless_a_single_block_exceeds_it() -> None:
    member = ready(append_bytes_max=100)
    effects = member.step(*(Proposed(count=1, body=bytes(size)) for size in (60, 40, 1, 300, 5)))
    assert ranges(effects, "b") == [(4, 5), (6, 6), (7, 7), (8, 8)]


def test_in_flight_bytes_are_limited_until_responses_arrive() -> None:
    member = ready(inflight_bytes_max=100, append_bytes_max=50)
    effects = member.step(*(Proposed(count=1, body=bytes(50)) for _ in range(4)))
    assert ranges(effects, "b") == [(4, 4), (5, 5)]
    assert propose(member, b"y") == []
    assert ranges(member.answer("b", match=4), "b") == [(6, 6)]
    assert ranges(member.answer("b", match=4), "b") == []
    assert ranges(member.answer("b", match=6), "b") == [(7, 7), (8, 8)]


def test_heartbeat_is_sent_even_at_the_in_flight_limit() -> None:
    member = ready(inflight_bytes_max=10)
    propose(member, bytes(10))
    propose(member, bytes(10))
    assert ranges(heartbeat(member), "b") == [(5, 4)]


def test_append_is_sent_when_in_flight_bytes_are_just_below_the_limit() -> None:
    member = ready(inflight_bytes_max=10)
    propose(member, bytes(9))
    assert ranges(propose(member, bytes(50)), "b") == [(5, 5)]


def test_leader_keeps_pipelining_to_a_follower_that_is_slow_to_flush() -> None:
    member = ready()
    propose(member)
    member.answer("b", match=3)
    assert progress_of(member, "b").match_index == 3
    assert ranges(propose(member), "b") == [(5, 5)]


# -- answers ---------------------------------------------------------------------------------------------------------


def test_responses_from_non_members_and_earlier_terms_are_ignored() -> None:
    member = ready()
    propose(member)
    member.flush()
    old = AppendResponse(
        term=2,
        round=member.leading.heartbeat_round,
        accepted=True,
        match_index=4,
        hint_index=0,
        sent_ms=5,
        is_recovering=True,
    )
    assert member.receive("b", old) == []
    assert (progress_of(member, "b").match_index, progress_of(member, "b").is_recovering) == (3, False)
    assert member.answer("z", match=4) == []
    assert member.raft.commit_index == 3


def test_acknowledging_unsent_entries_raises_invariant_error() -> None:
    member = ready()
    with pytest.raises(InvariantError, match="entries that were not sent"):
        member.answer("b", match=4)


def test_leader_echoes_the_latest_follower_timestamp_even_if_it_decreased() -> None:
    member = ready()
    member.answer("b", sent_ms=70)
    member.answer("b", sent_ms=50)
    assert {append.member: append.echo_ms for append in propose(member)} == {"b": 50, "c": 0}


def test_rejection_from_a_recovering_member_lowers_its_match_index() -> None:
    member = ready()
    propose(member)
    member.answer("b")
    assert progress_of(member, "b").match_index == 4
    effects = member.refuse("b", 1, refilling=True)
    assert (progress_of(member, "b").match_index, progress_of(member, "b").is_recovering) == (1, True)
    assert ranges(effects, "b") == [(2, 4)]
    member.answer("b", match=4)
    assert (progress_of(member, "b").match_index, progress_of(member, "b").is_recovering) == (4, False)


def test_accepted_response_never_lowers_the_match_index() -> None:
    member = ready()
    response = AppendResponse(
        term=3, round=1, accepted=True, match_index=0, hint_index=0, sent_ms=0, is_recovering=True
    )
    member.receive("b", response)
    assert progress_of(member, "b").match_index == 3


# -- links -----------------------------------------------------------------------------------------------------------


def test_leader_sends_nothing_to_an_unreachable_member() -> None:
    member = ready()
    member.step(Unreachable("b", is_connection_refused=False))
    assert {append.member for append in propose(member)} == {"c"}
    assert {append.member for append in heartbeat(member)} == {"c"}


def test_leader_probes_a_reconnected_member_immediately_from_its_match_index() -> None:
    member = ready()
    propose(member)
    member.step(Unreachable("b", is_connection_refused=False))
    propose(member)
    effects = member.step(Reachable("b"), after=10)
    (append,) = appends(effects, "b")
    assert (append.first_index, append.last_index, append.confirm) == (4, 5, True)
    assert [a.confirm for a in appends(effects, "c")] == [True]
    assert progress_of(member, "b").probing
    assert member.leading.next_heartbeat_ms == member.now + 100


def test_leader_resends_unacknowledged_entries_on_a_new_connection() -> None:
    member = ready()
    propose(member)
    assert ranges(member.step(Reachable("b")), "b") == [(4, 4)]


def test_probe_position_survives_a_reconnect() -> None:
    member = Member(blocks_of(1, 1, 1, 1), term=2)
    member.lead()
    member.refuse("b", 2)
    assert progress_of(member, "b").next_index == 3
    member.step(Unreachable("b", is_connection_refused=True))
    assert (progress_of(member, "b").next_index, progress_of(member, "b").probe_sent) == (3, False)
    assert ranges(member.step(Reachable("b")), "b") == [(3, 5)]


def test_leader_ignores_connection_events_of_non_members() -> None:
    member = ready()
    assert member.step(Unreachable("z", is_connection_refused=False), Reachable("z")) == []


def test_reconnected_member_is_no_longer_considered_dead() -> None:
    member = ready()
    member.step(Unreachable("b", is_connection_refused=True))
    assert member.raft.dead_members == {"b"}
    member.step(Reachable("b"))
    assert member.raft.dead_members == set()
    assert progress_of(member, "b").reachable


def test_leader_sends_its_whole_log_to_an_empty_follower() -> None:
    member = elected()
    effects = member.refuse("c", 0)
    (append,) = appends(effects, "c")
    assert (append.previous_index, append.previous_term, append.previous_chain) == (0, 0, 0)
    assert (append.first_index, append.last_index) == (1, len(HISTORY) + 1)


# -- links that are slow ----------------------------------------------------------------------------------------------


def test_large_blocks_are_sent_one_at_a_time() -> None:
    leader = ready()
    large = bytes(1_000_000)
    first = propose(leader, large)
    assert [(append.last_index, append.confirm) for append in first if append.member == "b"] == [(4, True)]
    assert propose(leader, large) == []
    confirmed = leader.answer("b", match=3, after=5)  # it has arrived, and is not on disk yet
    assert ranges(confirmed, "b") == [(5, 5)]
    assert ranges(confirmed, "c") == []


@pytest.mark.parametrize("size", [90_000, 1_000_000])
def test_large_probe_is_not_resent_while_it_may_be_in_flight(size: int) -> None:
    leader = ready()
    leader.step(Unreachable("b", is_connection_refused=False))
    propose(leader, bytes(size))
    assert ranges(leader.step(Reachable("b")), "b") == [(4, 4)]
    leader.flush()
    for _ in range(5):
        leader.answer("c", after=100)
        assert ranges(heartbeat(leader), "b") == [(4, 3)]
    assert progress_of(leader, "b").probe_sent


def test_each_append_has_its_own_round_for_in_flight_accounting() -> None:
    leader = ready(append_bytes_max=10)
    effects = leader.step(*(Proposed(count=1, body=bytes(40_000)) for _ in range(3)))
    rounds = [append.round for append in appends(effects, "b")]
    assert rounds == sorted(set(rounds))
    assert len(rounds) == 3
    leader.answer("b", round=rounds[1], match=3)
    assert 40_000 <= progress_of(leader, "b").flow.in_transit_bytes < 41_000


def test_snapshot_transfer_uses_the_send_window_of_only_its_recipient() -> None:
    leader = ready()
    snapshot = SnapshotId(index=3, term=3, chain=0, time=0, size=1_000_000)
    progress_of(leader, "b").outgoing_snapshot = OutgoingSnapshot(snapshot=snapshot, last_progress_ms=leader.now)
    progress_of(leader, "b").record_other_traffic(progress_of(leader, "b").sendable_bytes(leader.raft.config))
    assert progress_of(leader, "b").sendable_bytes(leader.raft.config) == 0
    assert propose(leader)[0].member == "c"
