"""Votes and polls: how a member answers them, in any role.

A poll asks whether the member would vote, and changes no term. A promise to a living leader also covers requests of
later terms: while it lasts, they do not make the member enter those terms.

Source: Raft dissertation §3.4, §3.6.1, §4.2.3, §9.6; protocol §3.1, §3.2, §3.3.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from copycat.raft.core import candidate, follower, leader, recovering
from copycat.raft.protocol.messages import PollRequest, PollResponse, VoteRequest, VoteResponse

if TYPE_CHECKING:
    from copycat.raft.core.raft import Raft


def on_poll_request(raft: Raft, member: str, request: PollRequest) -> None:
    """Say whether `member` would get a vote."""
    if request.term == 0 and type(raft.role) is leader.Leader:
        leader.on_hearing(raft, raft.role, member)  # no poll, but a sign of life (protocol §3.9)
    free = raft.now >= raft.outcome_until or raft.vote == member or raft.vote in raft.dead
    granted = is_able(raft, request) and free and request.term > raft.term and may_vote_early(raft, member)
    raft.send(member, PollResponse(term=raft.term, proposed=request.term, granted=granted))
    if granted and type(raft.role) is candidate.Candidate and raft.role.polling and member < raft.member_id:
        raft.become(follower.enter(raft))  # of two whose polls cross, one goes on: else they would split the votes


def on_vote_request(raft: Raft, member: str, request: VoteRequest) -> None:
    """Vote at most once in a term, for any candidate, known or not. The vote leaves when it is durable."""
    may_vote = request.transfer or may_vote_early(raft, member)  # a leader that asked for this serves no lease reads
    if request.term > raft.term and may_vote:
        raft.adopt_term(request.term)
        if request.transfer:
            raft.asked_term = request.term
    is_free = request.term == raft.term and raft.vote in ("", member)
    if not (may_vote and is_free and is_able(raft, request)):
        raft.send(member, VoteResponse(term=raft.term, granted=False))
        return
    if type(raft.role) is not follower.Follower:
        raft.become(follower.enter(raft))  # it has only asked whether it would be elected itself
    raft.set_vote(member)
    raft.await_outcome()
    raft.send_granted_vote()


def is_able(raft: Raft, request: PollRequest | VoteRequest) -> bool:
    """Whether this member votes at all, and the candidate's log is long enough."""
    is_up_to_date = (request.last_term, request.last_index) >= raft.least_log
    return is_up_to_date and type(raft.role) is not recovering.Recovering


def may_vote_early(raft: Raft, candidate_id: str) -> bool:
    """Whether an election may happen now, as far as this member knows.

    Within the promise: never. Until the election timeout: only with evidence of its own that the leader is dead. A
    leader agrees once its majority is out of contact; before, it is itself the evidence of life.
    """
    if raft.promised:
        return False
    if type(raft.role) is leader.Leader:
        return leader.contact_ms(raft, raft.role) + raft.config.lease_ms <= raft.now
    if raft.leader is None or raft.leader == candidate_id or raft.leader in raft.dead:
        return True
    return raft.now >= raft.heard_at + raft.config.election_timeout_ms
