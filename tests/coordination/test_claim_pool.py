"""Tests of the server-side permit pool against its documented behaviour, for any history and after log replay."""

from typing import Any

import pytest
from hypothesis import settings
from hypothesis.stateful import invariant

from copycat.coordination.semaphore import IN_USE, LIMIT_MAX, SemaphoreMachine
from copycat.coordination.wait_queue import ACQUIRE, LIST_REQUESTS, REFUSED, RELEASE, WAITING
from copycat.errors import ApplicationError
from copycat.testing import StateMachineHarness
from tests.coordination.claim_model import ClaimModel, Key


class PoolModel(ClaimModel):
    """Permits."""

    kind = SemaphoreMachine

    def terms(self, permits: int, more: int) -> tuple[int, ...]:
        return permits, permits + more

    def token_of(self, answer: Any) -> int:
        (token,) = answer
        return int(token)

    def holders(self) -> list[Key]:
        return [
            (each.session, each.instance, each.request_id) for each in self.machine.machine._grants_by_token.values()
        ]

    @invariant()
    def so_many_are_held(self) -> None:
        assert list(self.machine.machine._grants_by_token) == list(self.held.values())
        assert self.machine.query(IN_USE) == self.in_use()


PoolModel.TestCase.settings = settings(max_examples=25, stateful_step_count=30, deadline=None)
TestPoolModel = pytest.mark.slow(PoolModel.TestCase)


@pytest.fixture
def pool() -> StateMachineHarness:
    return StateMachineHarness(SemaphoreMachine)


def test_small_request_does_not_overtake_earlier_large_request(pool: StateMachineHarness) -> None:
    session = pool.session()
    (first,) = pool.apply(ACQUIRE, 1, -1, 3, 4, session=session)

    assert pool.apply(ACQUIRE, 2, 1000, 2, 4, session=session) == WAITING
    assert pool.apply(ACQUIRE, 3, -1, 1, 4, session=session) == WAITING
    assert pool.apply(ACQUIRE, 4, 0, 1, 4, session=session) == REFUSED

    pool.advance(1)
    assert [event.arguments[0] for event in pool.events(session)] == [2, 3]  # one went, so the other was served
    assert pool.apply(RELEASE, first, session=session)
    assert pool.query(IN_USE) == 1


def test_duplicate_request_id_is_refused(pool: StateMachineHarness) -> None:
    session = pool.session()
    pool.apply(ACQUIRE, 1, -1, 1, 1, session=session)
    pool.apply(ACQUIRE, 2, -1, 1, 1, session=session)

    for request in (1, 2):
        with pytest.raises(ApplicationError, match=f"a claim with the number {request} already"):
            pool.apply(ACQUIRE, request, -1, 1, 1, session=session)


@pytest.mark.parametrize(
    "arguments",
    [
        *(("1", -1, 1, 1), (1, 1.5, 1, 1), (True, -1, 1, 1), (1, -1, 1.0, 1), (1, -1, 1, None), (1, -1, True, 1)),
        *((1, -1, 0, 1), (1, -1, 2, 1), (1, -1, -1, 1), (1, -1, 1, LIMIT_MAX + 1), (1, -1), (1, -1, 1, 1, 1)),
    ],
)
def test_malformed_claim_is_refused_and_changes_nothing(pool: StateMachineHarness, arguments: Any) -> None:
    with pytest.raises(ApplicationError):
        pool.apply(ACQUIRE, *arguments)
    assert pool.query(IN_USE) == 0


def test_status_query_lists_holders_with_tokens_and_waiters(pool: StateMachineHarness) -> None:
    first, second, third = [pool.session() for _ in range(3)]
    (one,) = pool.apply(ACQUIRE, 1, -1, 1, 2, session=first)
    pool.advance(2)
    (two,) = pool.apply(ACQUIRE, 1, -1, 1, 2, session=second)
    pool.apply(ACQUIRE, 1, -1, 1, 2, session=third)

    held = [[first.id, 0, 2_000, one], [second.id, 0, 0, two]]
    assert pool.query(LIST_REQUESTS, 100) == [2, 1, held, [[third.id, 0, 0, 0]]]
