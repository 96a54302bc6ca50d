"""The candidate role, which runs a pre-vote and then an election.

A pre-vote changes no member's term or vote, so a member that was partitioned does not raise terms when it rejoins. Vote
requests are sent only after the candidate's own vote is durable.

Source: Raft dissertation §3.4, §9.6; protocol §3.1.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import Struct

from copycat.raft.core import follower, leader, snapshot_transfer
from copycat.raft.core.member_lists import majority
from copycat.raft.protocol.entries import Acknowledged
from copycat.raft.protocol.messages import Append, Install, PollRequest, PollResponse, VoteRequest, VoteResponse

if TYPE_CHECKING:
    from copycat.raft.core.raft import Raft


class Candidate(Struct, kw_only=True):
    """The state of a candidate during one pre-vote or election.

    Attributes:
        is_pre_vote: Whether this is the pre-vote, rather than the election that follows it.
        is_leadership_transfer: Whether the previous leader requested this election.
        granted: The members that granted the request. It is a set, so that a duplicate response counts once.
        refused: The members that refused their vote.
        is_lost: Whether this election can no longer be won.
    """

    name: str = "candidate"
    deadline_ms: int
    polling: bool
    transfer: bool = False
    granted: set[str] = set()
    refused: set[str] = set()
    is_lost: bool = False


def poll(raft: Raft) -> None:
    """Start a pre-vote: ask every voter whether it would vote for this member in the next term."""
    role = Candidate(deadline_ms=raft.now + raft.election_timeout(), polling=True, granted={raft.member_id})
    raft.become(role)
    for member in raft.electors:
        ask(raft, role, member)
    if has_majority(raft, role):  # this member is the only voter
        elect(raft)


def elect(raft: Raft, *, transfer: bool = False) -> None:
    """Start an election by incrementing the term and voting for this member.

    `on_persisted` sends the vote requests once that vote is durable.
    """
    raft.campaign()
    if transfer:
        raft.asked_term = raft.term
    raft.become(Candidate(deadline_ms=raft.now, polling=False, transfer=transfer))
    raft.await_outcome()


def ask(raft: Raft, role: Candidate, member: str) -> None:
    """Send `member` a pre-vote request or a vote request, depending on the candidate's phase."""
    last_index = raft.log.last_index
    last_term = raft.log.last_term
    if role.polling:
        raft.send(member, PollRequest(term=raft.term + 1, last_index=last_index, last_term=last_term))
    else:
        request = VoteRequest(term=raft.term, last_index=last_index, last_term=last_term, transfer=role.transfer)
        raft.send(member, request)


def on_reachable(raft: Raft, role: Candidate, member: str) -> None:
    """Resend the request to a voter that has reconnected, because the first request may have been lost."""
    if member in raft.electors and (role.polling or raft.vote_is_durable):
        ask(raft, role, member)


def on_deadline(raft: Raft, role: Candidate) -> None:
    """Start a new pre-vote when the current pre-vote or election times out.

    Returning to the pre-vote keeps a partitioned member from raising its term again and again.
    """
    if raft.now < raft.excused_until:
        # This process has stalled, so responses may still be waiting to be read.
        role.deadline_ms = raft.excused_until
    elif not role.polling and not raft.vote_is_durable:
        # This member's own vote is still being written. The vote of a new election would queue behind it, and with a
        # disk slower than the election timeout, no member would ever become leader.
        raft.await_outcome()
    else:
        poll(raft)


def on_persisted(raft: Raft, role: Candidate) -> None:
    """Count the candidate's own vote now that it is durable, and send the vote requests."""
    if role.polling or raft.persisted_vote != raft.member_id:
        return
    # Give the voters a full timeout to respond, however long the write took.
    raft.await_outcome()
    role.granted.add(raft.member_id)
    for member in raft.electors:
        ask(raft, role, member)
    win(raft, role)


def on_poll_response(raft: Raft, role: Candidate, member: str, response: PollResponse) -> None:
    if role.polling and response.granted and response.proposed == raft.term + 1 and member in raft.electors:
        role.granted.add(member)
        if has_majority(raft, role):
            elect(raft)


def on_vote_response(raft: Raft, role: Candidate, member: str, response: VoteResponse) -> None:
    if role.polling or response.term != raft.term or member not in raft.electors:
        return
    if response.granted:
        role.granted.add(member)
        raft.acknowledged[member] = Acknowledged(raft.term, 0, True)
        win(raft, role)
    else:
        role.refused.add(member)
        give_up(raft, role)


def give_up(raft: Raft, role: Candidate) -> None:
    """Schedule an early pre-vote if so many voters have refused or are dead that a quorum is impossible.

    After a split vote, no member leads this term, so there is no reason to wait for the full timeout. If another
    candidate has won after all, its first message arrives within one heartbeat interval.
    """
    if not role.is_lost and len(raft.voters) - len(role.refused | raft.dead) < majority(len(raft.voters)):
        role.is_lost = True
        raft.outcome_until = raft.now
        role.deadline_ms = min(role.deadline_ms, raft.now + int(raft.config.heartbeat_ms * (1 + raft.random())))


def win(raft: Raft, role: Candidate) -> None:
    """Become leader if a quorum has voted for this candidate and its own vote is durable.

    The candidate's own vote must be durable even if it does not count towards the quorum.
    """
    if raft.member_id in role.granted and has_majority(raft, role):
        leader.lead(raft)


def has_majority(raft: Raft, role: Candidate) -> bool:
    """Return whether a quorum of the voters has granted the pre-vote or vote.

    A candidate that is being removed from the voters does not count itself.
    """
    return sum(voter in role.granted for voter in raft.voters) >= majority(len(raft.voters))


def on_append(raft: Raft, role: Candidate, member: str, request: Append) -> None:
    """Become a follower of the sender and handle its append, or reject the append if its term is stale."""
    if request.term < raft.term:
        raft.send(member, follower.response(raft, request.round, hint_index=raft.log.last_index))
        return
    following = follower.enter(raft)
    raft.become(following)
    follower.on_append(raft, following, member, request)


def on_install(raft: Raft, role: Candidate, member: str, request: Install) -> None:
    """Become a follower of the leader that sent a snapshot chunk, or reject the chunk if its term is stale.

    The chunk itself is dropped. The leader will send it again.
    """
    if request.term < raft.term:
        snapshot_transfer.refuse(raft, member, request)
    else:
        raft.become(follower.enter(raft))
        raft.follow(member)


def on_unreachable(raft: Raft, role: Candidate, member: str) -> None:
    """Discard the vote of a member whose connection broke, so that it must be granted again after reconnecting.

    The member may restart from a rolled-back data directory that does not contain the vote.
    """
    role.granted.discard(member)


def finish(raft: Raft, role: Candidate) -> None:
    """Do nothing: a candidate defers no work to the end of a step."""


HANDLERS = {
    Append: on_append,
    Install: on_install,
    PollResponse: on_poll_response,
    VoteResponse: on_vote_response,
}
