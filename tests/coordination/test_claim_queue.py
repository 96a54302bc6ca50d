"""Tests of the server-side wait queue against its documented behaviour, for any history and after log replay."""

from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import invariant, precondition, rule

from copycat.coordination.claim_queue import CLAIM, GRANTED, HOLDS, LINE, RELEASE, TOKEN, UNKNOWN_AGE
from copycat.coordination.lock import LockMachine
from copycat.errors import ApplicationError
from copycat.raft.machine import sessions as event_queues
from copycat.testing import Event, StateMachineHarness
from tests.coordination.claim_model import ClaimModel, Key


class LineModel(ClaimModel):
    """A lock."""

    kind = LockMachine

    def holders(self) -> list[Key]:
        holder = self.machine.machine._holder
        return [] if holder is None else [(holder.session, holder.instance, holder.request)]

    @precondition(lambda self: self.tokens)
    @rule(session=ClaimModel.sessions, back=st.integers(0, 2))
    def ask(self, session: Any, back: int) -> None:
        """Whether it holds by one of the last tokens."""
        token = self.tokens[max(-len(self.tokens), -1 - back)]
        holds = [key[0] for key, held in self.held.items() if held == token] == [session]
        assert not session.is_open or self.machine.query(HOLDS, token, session=session) is holds

    @invariant()
    def there_is_one_token(self) -> None:
        assert self.machine.query(TOKEN) == max(self.held.values(), default=0)


LineModel.TestCase.settings = settings(max_examples=25, stateful_step_count=30, deadline=None)
TestLineModel = LineModel.TestCase


@pytest.fixture
def line() -> StateMachineHarness:
    return StateMachineHarness(LockMachine)


def test_a_grant_is_told_to_the_handle_that_asked_with_request_and_token(line: StateMachineHarness) -> None:
    first, second = line.session(), line.session()
    token = line.apply(CLAIM, 1, -1, session=first)
    line.apply(CLAIM, 7, -1, session=second, instance=4)
    line.apply(RELEASE, token, session=first)

    assert line.events(second) == [Event(line.index, 4, GRANTED, (7, line.index))]
    assert line.query(TOKEN) == line.index


def test_two_grants_at_one_index_have_two_tokens(line: StateMachineHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """A session that is granted something and ends of it, for its events overflow, makes room at the same index."""
    sessions = [line.session() for _ in range(3)]
    first = line.apply(CLAIM, 1, -1, session=sessions[0])
    for session in sessions[1:]:
        line.apply(CLAIM, 1, -1, session=session)
    monkeypatch.setattr(event_queues, "EVENTS_COUNT_MAX", 0)
    line.apply(RELEASE, first, session=sessions[0])

    assert [session.is_open for session in sessions] == [True, False, False]
    assert line.machine._token == line.index + 1
    assert line.query(TOKEN) == 0


def test_a_claim_is_numbered_once(line: StateMachineHarness) -> None:
    session = line.session()
    line.apply(CLAIM, 1, 1000, session=session)
    line.apply(CLAIM, 2, 1000, session=session)

    for request in (1, 2):
        with pytest.raises(ApplicationError, match=f"a claim with the number {request} already"):
            line.apply(CLAIM, request, -1, session=session)
    line.apply(CLAIM, 1, -1, session=session, instance=2)


@pytest.mark.parametrize("arguments", [("1", -1), (1, 1.5), (True, -1), (1, None)])
def test_a_claim_is_two_numbers(line: StateMachineHarness, arguments: tuple[Any, Any]) -> None:
    with pytest.raises(ApplicationError, match="has a number"):
        line.apply(CLAIM, *arguments)
    assert line.query(TOKEN) == 0


def test_who_holds_and_who_waits_is_told_with_for_how_long(line: StateMachineHarness) -> None:
    first, second, third = [line.session() for _ in range(3)]
    line.apply(CLAIM, 1, -1, session=first)
    line.advance(60)
    line.apply(CLAIM, 1, -1, session=second)
    line.apply(CLAIM, 1, -1, session=third, instance=2)
    line.advance(5)

    token = line.query(TOKEN)
    waits = [[second.id, 0, 5_000, 0], [third.id, 2, 5_000, 0]]
    assert line.query(LINE, 100) == [1, 2, [[first.id, 0, 65_000, token]], waits]
    assert line.query(LINE, 1) == [1, 2, [[first.id, 0, 65_000, token]], waits[:1]]
    assert line.query(LINE, 0) == [1, 2, [], []]

    line.close(first)
    line.advance(1)
    assert line.query(LINE, 1)[2] == [[second.id, 0, 1_000, line.query(TOKEN)]]


@pytest.mark.parametrize(("version", "age_ms"), [(1, UNKNOWN_AGE), (2, 3_000)])
def test_a_snapshot_holds_the_ages_of_claims_since_version_2(version: int, age_ms: int) -> None:
    line = StateMachineHarness(LockMachine, version=version)
    line.apply(CLAIM, 1, -1)
    line.apply(CLAIM, 2, -1)
    line.advance(3)
    parts = list(line.machine.snapshot())
    line.machine._line.clear()
    line.machine._standing.clear()
    line.machine.restore(parts)
    line.apply(CLAIM, 3, -1)

    _, _, holders, waiting = line.query(LINE, 100)
    assert [age for _, _, age, _ in (*holders, *waiting)] == [age_ms, age_ms, 0]


def test_the_upgrade_to_version_2_forgets_the_ages_that_not_every_member_knows() -> None:
    line = StateMachineHarness(LockMachine, version=1)
    line.apply(CLAIM, 1, -1)
    line.upgrade()
    line.apply(CLAIM, 2, -1)

    _, _, holders, waiting = line.query(LINE, 100)
    assert [age for _, _, age, _ in (*holders, *waiting)] == [UNKNOWN_AGE, 0]
    line.check_replay()
