"""Handling of vote and pre-vote requests, which is the same in every role.

A pre-vote asks whether a member would grant its vote, and changes no term. While a leader's lease may be valid, a
member refuses all votes (the vote lockout). During that time, the member does not even adopt the higher term of a vote
request.

Source: Raft dissertation §3.4, §3.6.1, §4.2.3, §9.6; protocol §3.1, §3.2, §3.3.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from copycat.raft.core import candidate, follower, leader, recovering
from copycat.raft.protocol.messages import PreVoteRequest, PreVoteResponse, VoteRequest, VoteResponse

if TYPE_CHECKING:
    from copycat.raft.core.raft import Raft


def on_pre_vote_request(raft: Raft, member: str, request: PreVoteRequest) -> None:
    """Respond to a pre-vote request with whether this member would vote for the sender, without changing the term."""
    if request.term == 0 and type(raft.role) is leader.Leader:
        # A pre-vote request for term 0 is only a liveness ping (protocol §3.9).
        leader.on_peer_activity(raft, raft.role, member)
    free = raft.now >= raft.election_backoff_until_ms or raft.vote == member or raft.vote in raft.dead_members
    granted = can_vote_for(raft, request) and free and request.term > raft.term and accepts_election(raft, member)
    raft.send(member, PreVoteResponse(term=raft.term, proposed_term=request.term, granted=granted))
    if granted:
        raft.pause_backlog()
    elif type(raft.role) is follower.Follower and request.term > raft.term and can_vote_for(raft, request):
        follower.defer_to_candidate_after_start(raft, raft.role)
    if granted and type(raft.role) is candidate.Candidate and raft.role.is_pre_vote and member < raft.member_id:
        # When two pre-votes cross, the member with the higher id withdraws, so that the two do not split the vote.
        raft.become(follower.create_role(raft))


def on_vote_request(raft: Raft, member: str, request: VoteRequest) -> None:
    """Grant or refuse a vote. A granted vote is sent only once it is durable.

    A member votes at most once per term, and may vote for a candidate that is not in its configuration.
    """
    # A leadership transfer overrides the vote lockout, because the old leader has stopped serving lease reads.
    may_vote = request.is_leadership_transfer or accepts_election(raft, member)
    if request.term > raft.term and may_vote:
        raft.adopt_term(request.term)
    # The member may have learned the term from another message, before this request arrived.
    if request.is_leadership_transfer and request.term == raft.term:
        raft.leadership_transfer_term = request.term
    is_free = request.term == raft.term and raft.vote in ("", member)
    if not (may_vote and is_free and can_vote_for(raft, request)):
        raft.send(member, VoteResponse(term=raft.term, granted=False))
        return
    if type(raft.role) is not follower.Follower:
        raft.become(follower.create_role(raft))  # this member had only reached the pre-vote phase
    raft.set_vote(member)
    raft.pause_backlog()
    raft.reset_election_timer()
    raft.send_granted_vote()


def can_vote_for(raft: Raft, request: PreVoteRequest | VoteRequest) -> bool:
    """Return whether the candidate's log is up-to-date enough, and this member is not recovering from data loss."""
    is_up_to_date = (request.last_term, request.last_index) >= raft.required_log_end
    return is_up_to_date and type(raft.role) is not recovering.Recovering


def accepts_election(raft: Raft, candidate_id: str) -> bool:
    """Return whether this member accepts an election now, given what it knows about the current leader.

    These rules keep a disruptive candidate from deposing a live leader (Raft dissertation §4.2.3):

    - No member accepts an election while the leader's lease may be valid.
    - A follower accepts an election if it has no leader, or if its leader is dead, is the candidate, or has been silent
      for an election timeout.
    - A leader accepts an election once it has had no contact with a quorum for `lease_ms`.
    """
    if raft.in_vote_lockout:
        return False
    if type(raft.role) is leader.Leader:
        return leader.last_quorum_contact_ms(raft, raft.role) + raft.config.lease_ms <= raft.now
    if raft.leader is None or raft.leader == candidate_id or raft.leader in raft.dead_members:
        return True
    return raft.now >= raft.leader_contact_ms + raft.config.election_timeout_ms
