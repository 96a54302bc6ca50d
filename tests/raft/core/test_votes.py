"""Event-by-event tests of pre-votes, votes and terms. The member under test is `a`; its peers are `b`, `c`, etc."""

from collections.abc import Callable

import pytest
from tools.search.cores import CoreCluster

from copycat.raft.core.candidate import Candidate
from copycat.raft.core.config import RaftConfig
from copycat.raft.core.effects import Effect, Persist, Send
from copycat.raft.core.events import Flushed, PeerLogEndReported, Persisted, Reachable, Unreachable
from copycat.raft.core.raft import DEFER_TO_NEWER_LOG_ELECTION_TIMEOUTS
from copycat.raft.protocol.messages import PreVoteRequest, PreVoteResponse, VoteRequest, VoteResponse
from tests.raft.core.member import START, Member, answers, append_to, blocks_of, messages, roles


def poll(term: int = 3, *, last_index: int = 2, last_term: int = 2) -> PreVoteRequest:
    return PreVoteRequest(term=term, last_index=last_index, last_term=last_term)


def ask(term: int = 2, *, last_index: int = 2, last_term: int = 2) -> VoteRequest:
    return VoteRequest(term=term, last_index=last_index, last_term=last_term)


def granted(effects: list[Effect]) -> bool:
    """The one answer to a poll or to a request for a vote."""
    ((_, message),) = messages(effects)
    assert isinstance(message, PreVoteResponse | VoteResponse)
    return message.granted


def idle() -> Member:
    """A follower in term 2 with two entries, past its promises and without a leader."""
    member = Member(blocks_of(1, 2), term=2)
    member.step(after=250)
    return member


# -- just after a start (protocol §2.8) ------------------------------------------------------------------------------


def outdone() -> Member:
    """The same, to which b has announced a third entry."""
    member = idle()
    member.step(PeerLogEndReported("b", 2, 3))
    return member


@pytest.mark.parametrize("request_of", [poll, ask])
@pytest.mark.parametrize(("last_index", "is_enough"), [(2, False), (3, True), (4, True)])
def test_starting_member_refuses_a_candidate_behind_an_announced_log(
    request_of: Callable[..., PreVoteRequest | VoteRequest], last_index: int, is_enough: bool
) -> None:
    member = outdone()
    effects = member.receive("c", request_of(last_index=last_index))
    assert granted(effects + member.persist()) is is_enough


@pytest.mark.parametrize("when", ["before", "after"])
def test_starting_member_does_not_campaign_if_a_peer_has_a_longer_log(when: str) -> None:
    member = outdone() if when == "before" else idle()
    member.step(after=member.raft.deadline_ms - member.now)
    if when == "after":
        member.step(PeerLogEndReported("b", 2, 3))
    assert member.raft.role.name == "follower"


@pytest.mark.parametrize("end", ["the link breaks", "it can no longer be elected", "a leader came", "time is up"])
def test_starting_member_defers_to_a_longer_log_only_while_that_peer_is_electable(end: str) -> None:
    member = outdone()
    if end == "the link breaks":
        member.step(Unreachable("b", is_connection_refused=False))
    elif end == "it can no longer be elected":
        member.step(PeerLogEndReported("b", 0, 0))
    elif end == "a leader came":
        member.receive("c", append_to(blocks_of(1, 2), term=2))
    else:
        member.step(after=DEFER_TO_NEWER_LOG_ELECTION_TIMEOUTS * member.raft.config.election_timeout_ms)
    assert granted(member.receive("c", poll()))


# -- being asked -----------------------------------------------------------------------------------------------------


def test_pre_vote_is_answered_without_changing_term_vote_or_deadline() -> None:
    member = idle()
    before = (member.raft.term, member.raft.vote, member.raft.deadline_ms)
    effects = member.receive("b", poll(term=7))
    assert effects == [Send("b", PreVoteResponse(term=2, proposed_term=7, granted=True))]
    assert (member.raft.term, member.raft.vote, member.raft.deadline_ms) == before


@pytest.mark.parametrize(("rival", "role"), [("b", "candidate"), ("0", "follower")])
def test_simultaneous_pre_votes_are_resolved_by_member_id(rival: str, role: str) -> None:
    member = idle()
    member.step(after=member.raft.deadline_ms - member.now)
    assert member.raft.role.name == "candidate"
    assert PreVoteResponse(term=2, proposed_term=3, granted=True) in [
        message for _, message in messages(member.receive(rival, poll()))
    ]
    assert member.raft.role.name == role


def test_pre_vote_is_granted_only_for_a_later_term() -> None:
    assert granted(idle().receive("b", poll(term=3)))
    assert not granted(idle().receive("b", poll(term=2)))
    assert not granted(idle().receive("b", poll(term=1)))


@pytest.mark.parametrize(
    ("last_index", "last_term", "fresh"), [(2, 2, True), (3, 2, True), (1, 2, False), (1, 3, True), (9, 1, False)]
)
def test_pre_vote_and_vote_are_refused_to_an_outdated_log(last_index: int, last_term: int, fresh: bool) -> None:
    assert granted(idle().receive("b", poll(last_index=last_index, last_term=last_term))) is fresh
    member = idle()
    effects = member.receive("b", ask(last_index=last_index, last_term=last_term))
    assert (effects == [Persist(2, "b")]) is fresh
    assert fresh or not granted(effects)


def test_vote_is_sent_once_persisted_and_repeated_on_request() -> None:
    member = idle()
    member.random = 0.2
    effects = member.receive("b", ask(), after=40)
    assert effects == [Persist(2, "b")]
    assert (member.raft.vote, member.raft.deadline_ms) == ("b", member.now + 600)
    assert messages(member.receive("b", ask())) == []
    assert messages(member.persist()) == [("b", VoteResponse(term=2, granted=True))]
    assert member.receive("b", ask()) == [Send("b", VoteResponse(term=2, granted=True))]


def test_member_votes_only_once_per_term() -> None:
    member = idle()
    member.receive("b", ask())
    member.persist()
    assert member.receive("c", ask()) == [Send("c", VoteResponse(term=2, granted=False))]
    assert member.raft.vote == "b"


def test_pre_candidate_grants_its_vote_to_a_candidate() -> None:
    member = idle()
    member.step(after=member.raft.deadline_ms - member.now)
    assert member.raft.role.name == "candidate"
    effects = member.receive("b", ask())
    assert roles(effects) == [("follower", 2, None)]
    assert granted(member.persist())


def test_election_timeout_doubles_after_each_failed_election() -> None:
    member = idle()
    waits = []
    for term in range(3, 9):
        member.receive("b", ask(term=term))
        member.persist()
        waits.append(member.raft.deadline_ms - member.now)
        poll = PreVoteRequest(term=term + 1, last_index=9, last_term=9)
        (asked_by_another, asked_again) = (member.receive(name, poll) for name in ("c", "b"))
        assert granted(asked_by_another) is (term == 3)
        assert granted(asked_again)
    assert waits == [500, 1000, 2000, 4000, 4000, 4000]


def test_member_that_missed_elections_grants_a_pre_vote_once_the_leader_is_dead() -> None:
    member = idle()
    member.receive("b", append_to(blocks_of(1, 2), term=9))
    assert not granted(member.receive("c", poll(term=10)))
    member.random = 0.5
    member.step(Unreachable("b", is_connection_refused=True))
    assert granted(member.receive("c", poll(term=10)))


def test_vote_is_still_binding_after_a_restart() -> None:
    member = Member(blocks_of(1, 2), term=2, vote="b")
    member.step(after=250)
    assert not granted(member.receive("c", ask()))
    assert granted(member.receive("b", ask()))


def test_vote_in_a_later_term_is_sent_after_term_and_vote_are_persisted() -> None:
    member = idle()
    effects = member.receive("b", ask(term=5))
    assert [effect for effect in effects if isinstance(effect, Persist)] == [Persist(5, "b")]
    assert roles(effects) == [("follower", 5, None)]
    assert messages(member.step(Persisted(5, ""))) == []
    assert messages(member.step(Persisted(5, "b"))) == [("b", VoteResponse(term=5, granted=True))]


def test_later_term_is_adopted_even_if_the_vote_is_refused() -> None:
    member = idle()
    effects = member.receive("b", ask(term=5, last_index=1, last_term=1))
    assert messages(effects) == [("b", VoteResponse(term=5, granted=False))]
    assert (member.raft.term, member.raft.vote) == (5, "")


def test_vote_request_from_an_earlier_term_is_refused_with_the_current_term() -> None:
    effects = idle().receive("b", ask(term=1))
    assert messages(effects) == [("b", VoteResponse(term=2, granted=False))]


def test_vote_persisted_for_an_earlier_term_is_not_sent() -> None:
    member = idle()
    member.receive("b", ask())
    member.receive("c", append_to((), term=6))
    assert messages(member.step(Persisted(2, "b"))) == []
    assert (member.raft.persisted_term, member.raft.persisted_vote) == (2, "b")


# -- promises and evidence -------------------------------------------------------------------------------------------


def following(*, lease_ms: int = 250) -> Member:
    """A follower of `b` in term 2, just heard."""
    member = idle()
    member.follow("b", lease_ms=lease_ms)
    return member


def test_follower_ignores_votes_and_higher_terms_during_the_leader_lease() -> None:
    member = following()
    member.step(Unreachable("b", is_connection_refused=True), after=249)
    assert not granted(member.receive("c", poll()))
    assert not granted(member.receive("c", ask(term=9)))
    assert member.raft.term == 2


def test_follower_grants_an_early_pre_vote_only_if_the_leader_is_known_dead() -> None:
    member = following()
    member.step(after=250)
    assert not granted(member.receive("c", poll()))
    assert not granted(member.receive("c", ask(term=9)))
    assert member.raft.term == 2
    member.random = 0.9
    member.step(Unreachable("b", is_connection_refused=True))
    assert granted(member.receive("c", poll()))


def test_follower_grants_a_pre_vote_after_the_election_timeout() -> None:
    member = following()
    member.random = 0.9
    member.receive("b", append_to((), term=2), after=1)
    assert not granted(member.receive("c", poll(), after=499))
    assert granted(member.receive("c", poll(), after=1))


def test_follower_grants_a_pre_vote_to_its_current_leader() -> None:
    member = following()
    assert granted(member.receive("b", poll(), after=250))


def test_leader_grants_a_pre_vote_after_a_lease_without_quorum_contact() -> None:
    member = Member(blocks_of(1, 2), term=2)
    member.lead()
    member.answer("b")
    stronger = poll(term=9, last_index=9, last_term=9)
    assert not granted(member.receive("c", stronger, after=249))
    assert granted(member.receive("c", stronger, after=1))
    assert member.raft.is_leader


# -- asking ----------------------------------------------------------------------------------------------------------


def candidate_of(member: Member) -> Candidate:
    assert isinstance(member.raft.role, Candidate)
    return member.raft.role


def polling(size: int = 5) -> Member:
    member = Member(blocks_of(1, 2), term=2, size=size)
    member.step(after=500)
    return member


def test_pre_vote_winner_requests_votes_after_persisting_its_own_vote() -> None:
    member = polling(size=3)
    member.random = 0.4
    effects = member.receive("c", PreVoteResponse(term=2, proposed_term=3, granted=True), after=5)
    assert [effect for effect in effects if isinstance(effect, Persist)] == [Persist(3, "a")]
    assert (messages(effects), roles(effects)) == ([], [("candidate", 3, None)])
    assert member.raft.deadline_ms == member.now + 700
    request = VoteRequest(term=3, last_index=2, last_term=2)
    assert messages(member.persist()) == [("b", request), ("c", request)]
    assert roles(member.receive("b", VoteResponse(term=3, granted=True))) == [("leader", 3, "a")]


def test_pre_vote_tally_ignores_duplicate_and_stale_responses() -> None:
    member = polling()
    yes = PreVoteResponse(term=2, proposed_term=3, granted=True)
    for name, response in (
        ("b", yes),
        ("b", yes),
        ("c", PreVoteResponse(term=2, proposed_term=3, granted=False)),
        ("c", PreVoteResponse(term=2, proposed_term=2, granted=True)),
        ("c", PreVoteResponse(term=2, proposed_term=4, granted=True)),
        ("z", yes),
        ("a", yes),
    ):
        assert member.receive(name, response) == []
    assert candidate_of(member).granted == {"a", "b"}
    assert Persist(3, "a") in member.receive("d", yes)


def test_vote_tally_ignores_duplicate_and_stale_responses() -> None:
    member = Member(term=2, size=5)
    member.campaign()
    member.persist()
    yes = VoteResponse(term=3, granted=True)
    for name, response in (
        ("b", yes),
        ("b", yes),
        ("c", VoteResponse(term=3, granted=False)),
        ("c", VoteResponse(term=2, granted=True)),
        ("z", yes),
    ):
        assert member.receive(name, response) == []
    assert candidate_of(member).granted == {"a", "b"}
    assert roles(member.receive("c", yes)) == [("leader", 3, "a")]


def test_split_vote_is_retried_after_one_to_two_heartbeats() -> None:
    member = Member(term=2, size=3)
    member.follow("c")
    member.step(Unreachable("c", is_connection_refused=True), after=250)
    member.campaign()
    member.persist()
    member.random = 0.5
    member.receive("b", VoteResponse(term=3, granted=False))
    assert member.raft.deadline_ms == member.now + 150
    member.random = 0.0
    member.receive("b", VoteResponse(term=3, granted=False), after=10)
    assert member.raft.deadline_ms == member.now + 140
    effects = member.step(after=140)
    assert [message for _, message in messages(effects)] == [PreVoteRequest(term=4, last_index=0, last_term=0)] * 2


@pytest.mark.parametrize(
    ("refusals", "is_lost"),
    [
        ([("b", 3), ("c", 3)], False),
        ([("b", 3), ("b", 3), ("b", 3)], False),
        ([("b", 3), ("c", 3), ("d", 2)], False),
        ([("b", 3), ("c", 3), ("z", 3)], False),
        ([("b", 3), ("c", 3), ("d", 3)], True),
    ],
)
def test_election_is_lost_when_a_quorum_becomes_impossible(refusals: list[tuple[str, int]], is_lost: bool) -> None:
    member = Member(term=2, size=5)
    member.campaign()
    member.persist()
    deadline = member.raft.deadline_ms
    for name, term in refusals:
        member.receive(name, VoteResponse(term=term, granted=False))
    assert candidate_of(member).is_election_lost is is_lost
    assert (member.raft.deadline_ms < deadline) is is_lost


def test_dead_member_without_a_vote_does_not_make_a_candidate_give_up() -> None:
    member = Member(term=2, size=3)
    member.raft.dead_members.add("removed")  # it died while it was still a member
    member.campaign()
    member.persist()
    member.receive("b", VoteResponse(term=3, granted=False))
    assert not candidate_of(member).is_election_lost  # the vote of c may still be on its way to a slow disk


@pytest.mark.long
@pytest.mark.parametrize(("delay_ms", "timeouts"), [((1, 2), 1.5), ((85, 95), 2)], ids=["near", "far apart"])
def test_rival_candidates_do_not_split_the_vote_after_the_leader_dies(
    delay_ms: tuple[int, int], timeouts: float
) -> None:
    """This holds even if the latency is almost a heartbeat, so that both campaign before they hear of each other."""
    for seed in range(100):
        cluster = CoreCluster(3, seed=seed)
        cluster.delay_ms = delay_ms
        dead = cluster.elect()
        cluster.run(1_000)
        before = cluster.nodes[dead].raft.term  # type: ignore[union-attr]  # alive
        cluster.kill(dead)
        cluster.run(200)
        cluster.report_unreachable(dead)
        begun = cluster.now
        while cluster.leader() is None:
            cluster.run(50)
        assert cluster.now - begun < timeouts * RaftConfig().election_timeout_ms, f"seed {seed}"
        assert cluster.nodes[str(cluster.leader())].raft.term == before + 1, f"seed {seed}"  # type: ignore[union-attr]  # it runs


def test_vote_and_pre_vote_responses_are_not_interchangeable() -> None:
    member = polling(size=3)
    assert member.receive("b", VoteResponse(term=2, granted=True)) == []
    member.receive("b", PreVoteResponse(term=2, proposed_term=3, granted=True))
    member.persist()
    assert member.receive("c", PreVoteResponse(term=3, proposed_term=4, granted=True)) == []
    assert not member.raft.is_leader


def test_candidate_does_not_lead_before_its_own_vote_is_persisted() -> None:
    member = Member(term=2, size=3)
    member.campaign()
    for name in ("b", "c"):
        member.receive(name, VoteResponse(term=3, granted=True))
    assert not member.raft.is_leader
    assert member.step(Persisted(3, "")) == []
    assert roles(member.persist()) == [("leader", 3, "a")]


def test_persisted_event_during_a_pre_vote_sends_no_vote_requests() -> None:
    member = Member(term=2, vote="a", size=3)
    member.step(after=500)
    assert member.step(Persisted(2, "a")) == []


def test_candidate_repeats_its_request_to_a_reconnected_peer() -> None:
    member = Member(blocks_of(1, 2), term=2)
    member.step(after=member.raft.deadline_ms - member.now)
    poll = PreVoteRequest(term=3, last_index=2, last_term=2)
    assert messages(member.step(Reachable("c"))) == [("c", poll)]
    member.receive("b", PreVoteResponse(term=2, proposed_term=3, granted=True))
    assert messages(member.step(Reachable("c"))) == []  # its own vote is not durable yet
    member.persist()
    assert messages(member.step(Reachable("c"))) == [("c", VoteRequest(term=3, last_index=2, last_term=2))]


def test_timed_out_election_restarts_with_a_pre_vote_without_raising_the_term() -> None:
    member = Member(term=2, size=3)
    member.campaign()
    member.persist()
    effects = member.step(after=500)
    assert [message for _, message in messages(effects)] == [PreVoteRequest(term=4, last_index=0, last_term=0)] * 2
    assert (member.raft.term, candidate_of(member).is_pre_vote, candidate_of(member).granted) == (3, True, {"a"})


def test_election_timeout_starts_after_a_slow_disk_persists_the_vote() -> None:
    member = Member(term=2, size=3)
    member.campaign()
    for _ in range(5):
        assert member.step(after=1000) == []
    member.random = 0.2
    effects = member.persist()
    assert [name for name, _ in messages(effects)] == ["b", "c"]
    assert (member.raft.term, member.raft.deadline_ms) == (3, member.now + 600)
    assert roles(member.receive("b", VoteResponse(term=3, granted=True))) == [("leader", 3, "a")]


def test_a_single_member_leads_although_its_disk_is_slower_than_its_timeout() -> None:
    member = Member(size=1)
    effects = member.step()
    for _ in range(5):
        effects += member.step(after=1000)
    assert [effect for effect in effects if isinstance(effect, Persist)] == [Persist(1, "a")]
    assert roles(member.persist()) == [("leader", 1, "a")]


def test_candidate_becomes_follower_on_an_append_of_its_term() -> None:
    member = Member(term=2, size=3)
    member.campaign()
    member.persist()
    effects = member.receive("b", append_to((), blocks_of(3), term=3, round=4, confirm=True))
    assert roles(effects)[-1] == ("follower", 3, "b")
    assert [(answer.round, answer.accepted) for answer in answers(effects)] == [(4, True)]
    assert member.raft.log.last_index == 1


def test_candidate_rejects_an_append_from_an_earlier_term() -> None:
    member = Member(blocks_of(1), term=2, size=3)
    member.campaign()
    member.persist()
    (answer,) = answers(member.receive("b", append_to((), term=2, round=6)))
    assert (answer.term, answer.round, answer.accepted, answer.hint_index) == (3, 6, False, 1)
    assert candidate_of(member).is_pre_vote is False


def test_candidate_refuses_to_vote_for_a_rival_in_its_term() -> None:
    member = Member(term=2, size=3)
    member.campaign()
    assert not granted(member.receive("b", ask(term=3)))


def test_member_does_not_send_a_vote_response_to_itself() -> None:
    member = Member(term=2, vote="a", size=3)
    assert member.persist() == []


def test_flushes_and_broken_links_do_not_change_a_candidates_deadline() -> None:
    blocks = blocks_of(1)
    member = Member(term=1, size=3)
    member.receive("b", append_to((), blocks, term=1))
    member.step(after=500)
    deadline = member.raft.deadline_ms
    assert member.step(Flushed(1, 1), Unreachable("b", is_connection_refused=True)) == []
    assert (member.raft.durable_index, member.raft.deadline_ms) == (1, deadline)


def test_single_member_elects_itself_immediately() -> None:
    member = Member(size=1)
    assert member.raft.deadline_ms == START
    effects = member.step()
    assert Persist(1, "a") in effects
    assert messages(effects) == []
    assert roles(member.persist()) == [("leader", 1, "a")]
    member.flush()
    assert member.raft.commit_index == 1


def test_single_member_stays_leader_when_its_disk_stalls() -> None:
    member = Member(size=1)
    member.step()
    member.persist()
    for _ in range(300):
        assert roles(member.step(after=100)) == []
    assert member.raft.is_leader
