"""The candidate role, which runs a pre-vote and then an election.

A pre-vote changes no member's term or vote, so a member that was partitioned does not raise terms when it rejoins. Vote
requests are sent only after the candidate's own vote is durable.

Source: Raft dissertation §3.4, §9.6; protocol §3.1.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import Struct

from copycat.raft.core import follower, leader, snapshot_transfer
from copycat.raft.core.membership_log import quorum_size
from copycat.raft.protocol.entries import Acknowledgement
from copycat.raft.protocol.messages import Append, Install, PreVoteRequest, PreVoteResponse, VoteRequest, VoteResponse

if TYPE_CHECKING:
    from copycat.raft.core.raft import Raft


class Candidate(Struct, kw_only=True):
    """The state of a candidate during one pre-vote or election.

    Attributes:
        is_pre_vote: Whether this is the pre-vote, rather than the election that follows it.
        is_leadership_transfer: Whether the previous leader requested this election.
        granted: The members that granted the request. It is a set, so that a duplicate response counts once.
        refusing_voters: The members that refused their vote.
        is_election_lost: Whether this election can no longer be won.
    """

    name: str = "candidate"
    deadline_ms: int
    is_pre_vote: bool
    is_leadership_transfer: bool = False
    granted: set[str] = set()
    refusing_voters: set[str] = set()
    is_election_lost: bool = False


def start_pre_vote(raft: Raft) -> None:
    """Start a pre-vote: ask every voter whether it would vote for this member in the next term."""
    role = Candidate(deadline_ms=raft.now + raft.random_election_timeout(), is_pre_vote=True, granted={raft.member_id})
    raft.become(role)
    for member in raft.other_voters:
        request_vote(raft, role, member)
    if has_quorum(raft, role):  # this member is the only voter
        start_election(raft)


def start_election(raft: Raft, *, is_leadership_transfer: bool = False) -> None:
    """Start an election by incrementing the term and voting for this member.

    `on_persisted` sends the vote requests once that vote is durable.
    """
    raft.campaign()
    if is_leadership_transfer:
        raft.leadership_transfer_term = raft.term
    raft.become(Candidate(deadline_ms=raft.now, is_pre_vote=False, is_leadership_transfer=is_leadership_transfer))
    raft.reset_election_timer()


def request_vote(raft: Raft, role: Candidate, member: str) -> None:
    """Send `member` a pre-vote request or a vote request, depending on the candidate's phase."""
    last_index = raft.log.last_index
    last_term = raft.log.last_term
    if role.is_pre_vote:
        raft.send(member, PreVoteRequest(term=raft.term + 1, last_index=last_index, last_term=last_term))
    else:
        request = VoteRequest(
            term=raft.term,
            last_index=last_index,
            last_term=last_term,
            is_leadership_transfer=role.is_leadership_transfer,
        )
        raft.send(member, request)


def on_reachable(raft: Raft, role: Candidate, member: str) -> None:
    """Resend the request to a voter that has reconnected, because the first request may have been lost."""
    if member in raft.other_voters and (role.is_pre_vote or raft.vote_is_durable):
        request_vote(raft, role, member)


def on_deadline(raft: Raft, role: Candidate) -> None:
    """Start a new pre-vote when the current pre-vote or election times out.

    Returning to the pre-vote keeps a partitioned member from raising its term again and again.
    """
    if raft.now < raft.stall_grace_until_ms:
        # This process has stalled, so responses may still be waiting to be read.
        role.deadline_ms = raft.stall_grace_until_ms
    elif not role.is_pre_vote and not raft.vote_is_durable:
        # This member's own vote is still being written. The vote of a new election would queue behind it, and with a
        # disk slower than the election timeout, no member would ever become leader.
        raft.reset_election_timer()
    else:
        start_pre_vote(raft)


def on_persisted(raft: Raft, role: Candidate) -> None:
    """Count the candidate's own vote now that it is durable, and send the vote requests."""
    if role.is_pre_vote or raft.persisted_vote != raft.member_id:
        return
    # Give the voters a full timeout to respond, however long the write took.
    raft.reset_election_timer()
    role.granted.add(raft.member_id)
    for member in raft.other_voters:
        request_vote(raft, role, member)
    become_leader_if_elected(raft, role)


def on_pre_vote_response(raft: Raft, role: Candidate, member: str, response: PreVoteResponse) -> None:
    if (
        role.is_pre_vote
        and response.granted
        and response.proposed_term == raft.term + 1
        and member in raft.other_voters
    ):
        role.granted.add(member)
        if has_quorum(raft, role):
            start_election(raft)


def on_vote_response(raft: Raft, role: Candidate, member: str, response: VoteResponse) -> None:
    if role.is_pre_vote or response.term != raft.term or member not in raft.other_voters:
        return
    if response.granted:
        role.granted.add(member)
        raft.peer_acknowledgements[member] = Acknowledgement(raft.term, 0, True)
        become_leader_if_elected(raft, role)
    else:
        role.refusing_voters.add(member)
        retry_early_if_lost(raft, role)


def retry_early_if_lost(raft: Raft, role: Candidate) -> None:
    """Schedule an early pre-vote if this election can no longer be won.

    The election is lost when the voters that have neither refused nor died are fewer than a quorum. After a split vote,
    no member leads this term, so there is no reason to wait for the full timeout. If another candidate has won after
    all, the winner's first message arrives within one heartbeat interval.
    """
    possible_votes = set(raft.voters) - role.refusing_voters - raft.dead_members  # a dead member may have no vote
    if not role.is_election_lost and len(possible_votes) < quorum_size(len(raft.voters)):
        role.is_election_lost = True
        raft.election_backoff_until_ms = raft.now
        role.deadline_ms = min(role.deadline_ms, raft.now + int(raft.config.heartbeat_ms * (1 + raft.random())))


def become_leader_if_elected(raft: Raft, role: Candidate) -> None:
    """Become leader if a quorum has voted for this candidate and its own vote is durable.

    The candidate's own vote must be durable even if it does not count towards the quorum.
    """
    if raft.member_id in role.granted and has_quorum(raft, role):
        leader.become_leader(raft)


def has_quorum(raft: Raft, role: Candidate) -> bool:
    """Return whether a quorum of the voters has granted the pre-vote or vote.

    A candidate that is being removed from the voters does not count itself.
    """
    return sum(voter in role.granted for voter in raft.voters) >= quorum_size(len(raft.voters))


def on_append(raft: Raft, role: Candidate, member: str, request: Append) -> None:
    """Become a follower of the sender and handle its append, or reject the append if its term is stale."""
    if request.term < raft.term:
        raft.send(member, follower.build_append_response(raft, request.round, hint_index=raft.log.last_index))
        return
    following = follower.create_role(raft)
    raft.become(following)
    follower.on_append(raft, following, member, request)


def on_snapshot_chunk(raft: Raft, role: Candidate, member: str, request: Install) -> None:
    """Become a follower of the leader that sent a snapshot chunk, or reject the chunk if its term is stale.

    The chunk itself is dropped. The leader will send it again.
    """
    if request.term < raft.term:
        snapshot_transfer.reject_stale_chunk(raft, member, request)
    else:
        raft.become(follower.create_role(raft))
        raft.set_leader(member)


def on_unreachable(raft: Raft, role: Candidate, member: str) -> None:
    """Discard the vote of a member whose connection broke. The member must vote again after it reconnects.

    The member may restart from an older copy of its data directory, and so forget that it voted.
    """
    role.granted.discard(member)


def finish_step(raft: Raft, role: Candidate) -> None:
    """Do nothing: a candidate defers no work to the end of a step."""


HANDLERS = {
    Append: on_append,
    Install: on_snapshot_chunk,
    PreVoteResponse: on_pre_vote_response,
    VoteResponse: on_vote_response,
}
