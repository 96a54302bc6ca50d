"""Tests of terms, elections and votes, following the Raft dissertation: §3.3, §3.4, §3.8, §3.9, §4, §9.6.

Each test covers one rule of the dissertation. Details are tested in tests/raft/core. tests/paper/README.md lists all
rules.
"""

import pytest
from tools.search.cores import CoreCluster

from copycat.errors import ConfigurationError
from copycat.raft.core.candidate import Candidate
from copycat.raft.core.config import RaftConfig
from copycat.raft.core.effects import Persist
from copycat.raft.core.follower import Follower
from copycat.raft.protocol.messages import PreVoteRequest, PreVoteResponse, VoteRequest, VoteResponse
from tests.raft.core.member import Member, answers, append_to, appends, blocks_of, messages, ready, roles

HELD = blocks_of(1, 2)


def vote_request(term: int, *, last_index: int = 2, last_term: int = 2) -> VoteRequest:
    return VoteRequest(term=term, last_index=last_index, last_term=last_term)


def voter() -> Member:
    """A follower of term 2 that has promised nobody anything any more."""
    member = Member(HELD, term=2)
    member.step(after=250)
    return member


# -- §3.3 terms --------------------------------------------------------------------------------------------------------


@pytest.mark.paper("3.3")
def test_server_adopts_higher_term_from_a_message() -> None:
    member = voter()
    member.receive("b", append_to(HELD, term=5))
    assert member.raft.term == 5


@pytest.mark.paper("3.3")
@pytest.mark.parametrize("leads", [True, False], ids=["leader", "candidate"])
def test_candidate_or_leader_becomes_follower_on_seeing_higher_term(leads: bool) -> None:
    member = ready() if leads else voter()
    if not leads:
        member.campaign()
    member.receive("b", VoteResponse(term=9, granted=False))
    assert (type(member.raft.role), member.raft.term) == (Follower, 9)


@pytest.mark.paper("3.3")
def test_request_with_stale_term_is_rejected() -> None:
    member = Member(HELD, term=5)
    (answer,) = answers(member.receive("b", append_to(HELD, term=4)))
    assert (answer.accepted, answer.term) == (False, 5)
    assert messages(member.receive("b", vote_request(4))) == [("b", VoteResponse(term=5, granted=False))]


# -- §3.4 leader election ----------------------------------------------------------------------------------------------


@pytest.mark.paper("3.4")
def test_server_starts_as_follower() -> None:
    assert type(Member().raft.role) is Follower


@pytest.mark.slow
@pytest.mark.paper("3.4")
def test_leader_heartbeats_prevent_new_elections() -> None:
    cluster = CoreCluster(5, seed=1)
    leader = cluster.elect()
    terms = {node.raft.term for node in cluster.nodes.values() if node.raft}
    cluster.run(20_000)
    assert cluster.leader() == leader
    assert {node.raft.term for node in cluster.nodes.values() if node.raft} == terms


@pytest.mark.paper("3.4")
def test_follower_starts_election_after_election_timeout() -> None:
    member = voter()
    member.follow("b")
    assert roles(member.step(after=499)) == []
    assert roles(member.step(after=1)) == [("candidate", 2, None)]


@pytest.mark.paper("3.4")
def test_candidate_increments_term_and_votes_for_itself() -> None:
    member = voter()
    assert Persist(3, "a") in member.campaign()
    assert (member.raft.term, member.raft.vote) == (3, "a")


@pytest.mark.paper("3.4")
def test_candidate_requests_votes_from_all_peers_in_parallel() -> None:
    member = Member(HELD, term=2, size=5)
    member.campaign()
    assert messages(member.persist()) == [(other, vote_request(3)) for other in "bcde"]


@pytest.mark.paper("3.4")
@pytest.mark.parametrize(("size", "votes"), [(3, 1), (4, 2), (5, 2)])
def test_candidate_wins_only_with_votes_of_a_majority(size: int, votes: int) -> None:
    member = Member(HELD, term=2, size=size)
    member.campaign()
    member.persist()
    for other in member.raft.peers[:votes]:
        assert not member.raft.is_leader
        member.receive(other, VoteResponse(term=3, granted=True))
    assert member.raft.is_leader


@pytest.mark.paper("3.4")
def test_server_votes_only_for_first_candidate_in_a_term() -> None:
    member = voter()
    assert Persist(2, "b") in member.receive("b", vote_request(2))
    member.persist()
    assert messages(member.receive("c", vote_request(2))) == [("c", VoteResponse(term=2, granted=False))]


@pytest.mark.paper("3.4")
def test_candidate_follows_leader_of_same_or_higher_term() -> None:
    for term in (3, 4):
        member = voter()
        member.campaign()
        member.receive("b", append_to(HELD, term=term))
        assert (type(member.raft.role), member.raft.leader) == (Follower, "b")


@pytest.mark.paper("3.4")
def test_candidate_rejects_append_from_leader_of_earlier_term() -> None:
    member = voter()
    member.campaign()
    (answer,) = answers(member.receive("b", append_to(HELD, term=2)))
    assert (answer.accepted, type(member.raft.role)) == (False, Candidate)


@pytest.mark.paper("3.4")
def test_candidate_starts_new_election_when_its_election_times_out() -> None:
    member = voter()
    member.campaign()
    member.persist()
    again = member.step(after=member.raft.deadline_ms - member.now)
    assert ("b", PreVoteRequest(term=4, last_index=2, last_term=2)) in messages(again)


@pytest.mark.paper("3.4")
def test_election_timeouts_are_randomized_within_an_interval() -> None:
    waits = []
    for draw in (0.0, 0.5, 0.999):
        member = Member(HELD, term=2, random=draw)
        waits.append(member.raft.deadline_ms - member.now)
    assert waits == [500, 750, 999]


@pytest.mark.paper("3.4")
@pytest.mark.parametrize("seed", range(8))
def test_randomized_timeouts_resolve_split_votes(seed: int) -> None:
    """Four members can split their votes evenly, and all followers time out at the same moment."""
    cluster = CoreCluster(4, seed=seed)
    for name in cluster.names:
        raft = cluster.nodes[name].raft
        assert raft is not None
        raft.role.deadline_ms = cluster.now + 300
        cluster.schedule_timer(name)
    assert cluster.elect(limit_ms=3_000)


# -- §3.6.1 election restriction ---------------------------------------------------------------------------------------


@pytest.mark.paper("3.6.1")
@pytest.mark.parametrize(
    ("last_index", "last_term", "granted"),
    [(1, 3, True), (9, 1, False), (2, 2, True), (3, 2, True), (1, 2, False)],
    ids=["later term, shorter", "earlier term, longer", "equal", "same term, longer", "same term, shorter"],
)
def test_voter_denies_vote_if_its_own_log_is_more_up_to_date(last_index: int, last_term: int, granted: bool) -> None:
    member = voter()
    member.receive("b", vote_request(3, last_index=last_index, last_term=last_term))
    assert (member.raft.vote == "b") is granted


# -- §3.8 persisted state, §3.9 timing ---------------------------------------------------------------------------------


@pytest.mark.paper("3.8")
def test_vote_is_persisted_before_response_is_sent() -> None:
    member = voter()
    assert messages(member.receive("b", vote_request(3))) == []
    assert messages(member.persist()) == [("b", VoteResponse(term=3, granted=True))]


@pytest.mark.paper("3.8")
def test_candidate_persists_own_vote_before_requesting_votes() -> None:
    member = voter()
    assert messages(member.campaign()) == []
    assert len(messages(member.persist())) == 2


@pytest.mark.paper("3.8")
def test_restarted_server_keeps_its_term_and_vote() -> None:
    member = Member(HELD, term=6, vote="c")
    member.step(after=250)
    assert messages(member.receive("b", vote_request(6))) == [("b", VoteResponse(term=6, granted=False))]
    assert messages(member.receive("c", vote_request(6))) == [("c", VoteResponse(term=6, granted=True))]


@pytest.mark.paper("3.9")
def test_heartbeat_interval_must_be_shorter_than_election_timeout() -> None:
    with pytest.raises(ConfigurationError, match="below the election timeout"):
        RaftConfig(heartbeat_ms=500, election_timeout_ms=500)


# -- §4 and §9.6: who may disturb --------------------------------------------------------------------------------------


@pytest.mark.paper("4.1")
def test_server_votes_for_candidate_outside_its_configuration() -> None:
    member = voter()
    member.receive("stranger", vote_request(3))
    assert messages(member.persist()) == [("stranger", VoteResponse(term=3, granted=True))]


@pytest.mark.paper("4.2.3")
def test_follower_of_live_leader_rejects_vote_request_and_keeps_its_term() -> None:
    member = voter()
    member.follow("b", lease_ms=250)
    for after in (249, 250):  # by its promise, and then because the election timeout has not passed
        effects = member.receive("c", vote_request(9), after=after)
        assert messages(effects) == [("c", VoteResponse(term=2, granted=False))]
        assert member.raft.term == 2


@pytest.mark.paper("4.2.3")
def test_leader_with_active_quorum_is_not_deposed_by_vote_request() -> None:
    member = ready()
    member.receive("c", vote_request(9, last_index=9, last_term=9))
    assert member.raft.is_leader


@pytest.mark.paper("9.6")
def test_candidate_increments_term_only_after_winning_pre_vote() -> None:
    member = Member(HELD, term=2, size=5)
    member.step(after=member.raft.deadline_ms - member.now)
    yes = PreVoteResponse(term=2, proposed_term=3, granted=True)
    member.receive("b", yes)
    member.receive("b", yes)
    assert member.raft.term == 2
    member.receive("c", yes)
    assert member.raft.term == 3


@pytest.mark.paper("9.6")
def test_partitioned_server_does_not_depose_leader_when_it_rejoins() -> None:
    cluster = CoreCluster(3, seed=2)
    leader = cluster.elect()
    other = next(name for name in cluster.names if name != leader)
    before = cluster.nodes[leader].raft
    assert before is not None
    term = before.term
    cluster.isolate(other)
    cluster.run(30_000)
    cluster.heal()
    cluster.run(3_000)
    assert (cluster.leader(), before.term) == (leader, term)


@pytest.mark.paper("6.2")
def test_leader_steps_down_after_election_timeout_without_quorum_contact() -> None:
    member = ready(size=5)
    member.answer("b", after=100)
    for after in (100, 100, 100, 100):
        member.step(after=after)
    assert member.raft.is_leader
    member.step(after=1)
    assert not member.raft.is_leader


@pytest.mark.paper("3.4")
def test_new_leader_immediately_sends_appends_to_all_followers() -> None:
    assert {effect.member for effect in appends(Member(HELD, term=2).lead())} == {"b", "c"}
