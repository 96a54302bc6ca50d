"""Tests of the server-side wait queue against its documented behaviour, for any history and after log replay."""

from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import invariant, precondition, rule

from copycat.coordination.lock import LockMachine
from copycat.coordination.wait_queue import (
    ACQUIRE,
    GET_HOLDER_TOKEN,
    GRANTED,
    IS_HOLDER,
    LIST_REQUESTS,
    RELEASE,
    UNKNOWN_AGE,
)
from copycat.errors import ApplicationError
from copycat.raft.machine import sessions as event_queues
from copycat.testing import Event, StateMachineHarness
from tests.coordination.claim_model import ClaimModel, Key


class LineModel(ClaimModel):
    """A lock."""

    kind = LockMachine

    def holders(self) -> list[Key]:
        holder = self.machine.machine._holder
        return [] if holder is None else [(holder.session, holder.instance, holder.request_id)]

    @precondition(lambda self: self.tokens)
    @rule(session=ClaimModel.sessions, back=st.integers(0, 2))
    def ask(self, session: Any, back: int) -> None:
        """Whether it holds by one of the last tokens."""
        token = self.tokens[max(-len(self.tokens), -1 - back)]
        holds = [key[0] for key, held in self.held.items() if held == token] == [session]
        assert not session.is_open or self.machine.query(IS_HOLDER, token, session=session) is holds

    @invariant()
    def there_is_one_token(self) -> None:
        assert self.machine.query(GET_HOLDER_TOKEN) == max(self.held.values(), default=0)


LineModel.TestCase.settings = settings(max_examples=25, stateful_step_count=30, deadline=None)
TestLineModel = pytest.mark.slow(LineModel.TestCase)


@pytest.fixture
def line() -> StateMachineHarness:
    return StateMachineHarness(LockMachine)


def test_grant_event_carries_request_id_and_fencing_token(line: StateMachineHarness) -> None:
    first, second = line.session(), line.session()
    token = line.apply(ACQUIRE, 1, -1, session=first)
    line.apply(ACQUIRE, 7, -1, session=second, instance=4)
    line.apply(RELEASE, token, session=first)

    assert line.events(second) == [Event(line.index, 4, GRANTED, (7, line.index))]
    assert line.query(GET_HOLDER_TOKEN) == line.index


def test_grants_at_same_log_index_get_distinct_fencing_tokens(
    line: StateMachineHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A grant overflows the session's event queue. That ends the session, and causes another grant."""
    sessions = [line.session() for _ in range(3)]
    first = line.apply(ACQUIRE, 1, -1, session=sessions[0])
    for session in sessions[1:]:
        line.apply(ACQUIRE, 1, -1, session=session)
    monkeypatch.setattr(event_queues, "EVENTS_COUNT_MAX", 0)
    line.apply(RELEASE, first, session=sessions[0])

    assert [session.is_open for session in sessions] == [True, False, False]
    assert line.machine._fencing_token == line.index + 1
    assert line.query(GET_HOLDER_TOKEN) == 0


def test_duplicate_request_id_from_same_handle_is_refused(line: StateMachineHarness) -> None:
    session = line.session()
    line.apply(ACQUIRE, 1, 1000, session=session)
    line.apply(ACQUIRE, 2, 1000, session=session)

    for request in (1, 2):
        with pytest.raises(ApplicationError, match=f"a claim with the number {request} already"):
            line.apply(ACQUIRE, request, -1, session=session)
    line.apply(ACQUIRE, 1, -1, session=session, instance=2)


@pytest.mark.parametrize("arguments", [("1", -1), (1, 1.5), (True, -1), (1, None)])
def test_claim_with_malformed_arguments_is_refused(line: StateMachineHarness, arguments: tuple[Any, Any]) -> None:
    with pytest.raises(ApplicationError, match="has a number"):
        line.apply(ACQUIRE, *arguments)
    assert line.query(GET_HOLDER_TOKEN) == 0


def test_status_query_lists_holder_and_waiters_with_their_ages(line: StateMachineHarness) -> None:
    first, second, third = [line.session() for _ in range(3)]
    line.apply(ACQUIRE, 1, -1, session=first)
    line.advance(60)
    line.apply(ACQUIRE, 1, -1, session=second)
    line.apply(ACQUIRE, 1, -1, session=third, instance=2)
    line.advance(5)

    token = line.query(GET_HOLDER_TOKEN)
    waits = [[second.id, 0, 5_000, 0], [third.id, 2, 5_000, 0]]
    assert line.query(LIST_REQUESTS, 100) == [1, 2, [[first.id, 0, 65_000, token]], waits]
    assert line.query(LIST_REQUESTS, 1) == [1, 2, [[first.id, 0, 65_000, token]], waits[:1]]
    assert line.query(LIST_REQUESTS, 0) == [1, 2, [], []]

    line.close(first)
    line.advance(1)
    assert line.query(LIST_REQUESTS, 1)[2] == [[second.id, 0, 1_000, line.query(GET_HOLDER_TOKEN)]]


@pytest.mark.parametrize(("version", "age_ms"), [(1, UNKNOWN_AGE), (2, 3_000)])
def test_snapshot_stores_claim_ages_from_version_2(version: int, age_ms: int) -> None:
    line = StateMachineHarness(LockMachine, version=version)
    line.apply(ACQUIRE, 1, -1)
    line.apply(ACQUIRE, 2, -1)
    line.advance(3)
    parts = list(line.machine.snapshot())
    line.machine._wait_queue.clear()
    line.machine._waiters_by_session.clear()
    line.machine.restore(parts)
    line.apply(ACQUIRE, 3, -1)

    _, _, holders, waiting = line.query(LIST_REQUESTS, 100)
    assert [age for _, _, age, _ in (*holders, *waiting)] == [age_ms, age_ms, 0]


def test_upgrade_to_version_2_marks_existing_claim_ages_unknown() -> None:
    line = StateMachineHarness(LockMachine, version=1)
    line.apply(ACQUIRE, 1, -1)
    line.upgrade()
    line.apply(ACQUIRE, 2, -1)

    _, _, holders, waiting = line.query(LIST_REQUESTS, 100)
    assert [age for _, _, age, _ in (*holders, *waiting)] == [UNKNOWN_AGE, 0]
    line.check_replay()
