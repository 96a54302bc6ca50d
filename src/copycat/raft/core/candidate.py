"""The candidate: it first asks whether it would win (the poll), and then for votes.

The poll changes nothing at any member, so a member that was cut off does not raise terms when it returns. Vote requests
leave only once the candidate's own vote is durable.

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
    """Grants are counted by member, so a repeated answer counts once."""

    name: str = "candidate"
    deadline_ms: int
    polling: bool
    transfer: bool = False  # the leader asked for it
    granted: set[str] = set()
    refused: set[str] = set()
    is_lost: bool = False  # this election can no longer be won


def poll(raft: Raft) -> None:
    """Ask everyone whether an election in the next term would be won."""
    role = Candidate(deadline_ms=raft.now + raft.election_timeout(), polling=True, granted={raft.member_id})
    raft.become(role)
    for member in raft.electors:
        ask(raft, role, member)
    if has_majority(raft, role):  # the only voter there is
        elect(raft)


def elect(raft: Raft, *, transfer: bool = False) -> None:
    """Campaign: the next term, a vote for oneself, and once that is durable the requests."""
    raft.campaign()
    if transfer:
        raft.asked_term = raft.term
    raft.become(Candidate(deadline_ms=raft.now, polling=False, transfer=transfer))
    raft.await_outcome()


def ask(raft: Raft, role: Candidate, member: str) -> None:
    """Ask one member: in a poll for its opinion, otherwise for its vote."""
    last_index = raft.log.last_index
    last_term = raft.log.last_term
    if role.polling:
        raft.send(member, PollRequest(term=raft.term + 1, last_index=last_index, last_term=last_term))
    else:
        request = VoteRequest(term=raft.term, last_index=last_index, last_term=last_term, transfer=role.transfer)
        raft.send(member, request)


def on_reachable(raft: Raft, role: Candidate, member: str) -> None:
    """A new link: ask again, because the request may be lost."""
    if member in raft.electors and (role.polling or raft.vote_is_durable):
        ask(raft, role, member)


def on_deadline(raft: Raft, role: Candidate) -> None:
    """Not decided in time: poll again, so that a member that no other hears does not raise terms.

    While this member's own disk writes its vote, the election waits. Another one would queue behind it, and with a disk
    slower than the timeout no member would ever lead.
    """
    if raft.now < raft.excused_until:
        role.deadline_ms = raft.excused_until  # answers may wait to be read
    elif not role.polling and not raft.vote_is_durable:
        raft.await_outcome()
    else:
        poll(raft)


def on_persisted(raft: Raft, role: Candidate) -> None:
    """The candidate's own vote is durable: it counts, and the others may be asked."""
    if role.polling or raft.persisted_vote != raft.member_id:
        return
    raft.await_outcome()  # the others are still to answer, however long this has taken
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
    """Poll again soon if too many have refused or are dead: after a split vote, no member leads this term.

    If another has won after all, its first message comes within a heartbeat.
    """
    if not role.is_lost and len(raft.voters) - len(role.refused | raft.dead) < majority(len(raft.voters)):
        role.is_lost = True
        raft.outcome_until = raft.now
        role.deadline_ms = min(role.deadline_ms, raft.now + int(raft.config.heartbeat_ms * (1 + raft.random())))


def win(raft: Raft, role: Candidate) -> None:
    """Lead once a majority has voted, and the candidate's own vote is durable, even if it does not count."""
    if raft.member_id in role.granted and has_majority(raft, role):
        leader.lead(raft)


def has_majority(raft: Raft, role: Candidate) -> bool:
    """Whether enough voters have granted what was asked; a candidate that is leaving does not count itself."""
    return sum(voter in role.granted for voter in raft.voters) >= majority(len(raft.voters))


def on_append(raft: Raft, role: Candidate, member: str, request: Append) -> None:
    """Another member leads this term: follow."""
    if request.term < raft.term:
        raft.send(member, follower.response(raft, request.round, hint_index=raft.log.last_index))
        return
    following = follower.enter(raft)
    raft.become(following)
    follower.on_append(raft, following, member, request)


def on_install(raft: Raft, role: Candidate, member: str, request: Install) -> None:
    """Treat it as an append; it comes again."""
    if request.term < raft.term:
        snapshot_transfer.refuse(raft, member, request)
    else:
        raft.become(follower.enter(raft))
        raft.follow(member)


def on_unreachable(raft: Raft, role: Candidate, member: str) -> None:
    """Ask the member again over the next link: it may be put back to a time before its vote, and forget that."""
    role.granted.discard(member)


def finish(raft: Raft, role: Candidate) -> None:
    """Nothing is coalesced."""


HANDLERS = {
    Append: on_append,
    Install: on_install,
    PollResponse: on_poll_response,
    VoteResponse: on_vote_response,
}
