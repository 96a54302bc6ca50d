"""Tests of which append responses a leader may defer until its next event, because nothing waits for them."""

from collections.abc import Callable

import pytest

from copycat.raft.core.events import LeadershipTransferRequested, ReadRequested, Unreachable
from copycat.raft.protocol.messages import AppendResponse, PreVoteResponse
from tests.raft.core.member import Member, propose, ready


def answer(
    member: Member, *, accepted: bool = True, refilling: bool = False, term: int | None = None, round: int | None = None
) -> AppendResponse:
    """What a member says that has taken in all of the log with the newest round."""
    return AppendResponse(
        term=member.raft.term if term is None else term,
        round=member.leading.heartbeat_round if round is None else round,
        accepted=accepted,
        match_index=member.raft.log.last_index if accepted else 0,
        hint_index=0,
        sent_ms=0,
        is_recovering=refilling,
    )


def committed(size: int = 3) -> Member:
    """A leader that has committed a block with the answers of as many others as that takes, in their order."""
    member = ready(size, notice_ms=50)
    propose(member)
    member.flush()
    for other in member.raft.peers[: size // 2]:
        member.answer(other)
    assert member.raft.commit_index == member.raft.log.last_index
    return member


def test_append_response_can_be_deferred_only_if_it_commits_nothing() -> None:
    member = ready(notice_ms=50)
    propose(member)
    member.flush()
    assert not member.raft.can_defer_message("b", answer(member))
    assert not member.raft.can_defer_message("c", answer(member))
    member.answer("b")
    assert member.raft.can_defer_message("c", answer(member))


def test_append_responses_beyond_the_quorum_can_be_deferred() -> None:
    member = ready(5, notice_ms=50)
    propose(member)
    member.flush()
    waits = []
    for other in ("d", "b", "e", "c"):
        waits.append(member.raft.can_defer_message(other, answer(member)))
        member.answer(other)
    assert waits == [False, False, True, True]


def test_first_heartbeat_response_cannot_be_deferred() -> None:
    member = committed()
    member.step(after=member.raft.config.heartbeat_ms)
    assert not member.raft.can_defer_message("c", answer(member))
    member.answer("c")
    assert member.raft.can_defer_message("b", answer(member))


@pytest.mark.parametrize(
    "disturb",
    [
        lambda member: propose(member),
        lambda member: member.step(ReadRequested("read")),
        lambda member: member.step(LeadershipTransferRequested("b")),
        lambda member: member.step(Unreachable("c", is_connection_refused=False)),
    ],
    ids=["something is not committed", "a read waits", "another is to lead", "the member is probed"],
)
def test_append_response_cannot_be_deferred_while_the_leader_has_pending_work(
    disturb: Callable[[Member], object],
) -> None:
    member = committed()
    assert member.raft.can_defer_message("c", answer(member))
    disturb(member)
    assert not member.raft.can_defer_message("c", answer(member, round=1))


def test_only_a_plain_successful_append_response_can_be_deferred() -> None:
    member = committed()
    term = member.raft.term
    assert not member.raft.can_defer_message("c", answer(member, accepted=False))
    assert not member.raft.can_defer_message("c", answer(member, refilling=True))
    assert not member.raft.can_defer_message("c", answer(member, term=term + 1))
    assert not member.raft.can_defer_message("z", answer(member))
    assert not member.raft.can_defer_message("c", PreVoteResponse(term=term, proposed_term=term, granted=False))


def test_only_a_leader_defers_append_responses() -> None:
    member = committed()
    late = answer(member)
    member.receive("b", answer(member, term=member.raft.term + 1))
    assert not member.raft.can_defer_message("c", late)
