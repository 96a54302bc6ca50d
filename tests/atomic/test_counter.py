"""DistributedCounter does what its docstrings say, for one program and for several."""

import asyncio
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from copycat.atomic import CounterChange, DistributedCounter
from copycat.atomic.counter import ADD, LISTEN, NUMBER_MAX, NUMBER_MIN, SET, CounterMachine
from copycat.errors import (
    ApplicationError,
    ClosedError,
    ConfigurationError,
    QueryTimeoutError,
    UnknownResourceError,
)
from copycat.testing import StateMachineHarness
from copycat.testing.state_dump import dump
from tests.support.claims import client, handles, listening_sessions
from tests.support.replicas import Replicas
from tests.support.waiting import turns


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedCounter, count=2)


@pytest.fixture
async def counters(replicas: Replicas) -> list[DistributedCounter]:
    """Two programs on one counter."""
    return await handles(replicas, DistributedCounter, 2)


@pytest.fixture
async def counter(counters: list[DistributedCounter]) -> DistributedCounter:
    return counters[0]


# -- counting ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_counter_starts_at_zero_and_is_shared_between_clients(counters: list[DistributedCounter]) -> None:
    ann, bob = counters

    assert await ann.get() == 0
    assert await ann.add() == 1
    assert await bob.add(5) == 6
    assert await bob.get_and_add(-10) == 6
    assert await ann.get_and_add() == -4
    await ann.set(40)
    assert await bob.get() == 40


async def test_concurrent_adds_are_all_counted(counters: list[DistributedCounter]) -> None:
    sums = await asyncio.gather(*(each.add(2) for each in counters * 50))

    assert sorted(sums) == [*range(2, 202, 2)]


@pytest.mark.parametrize(("start", "step"), [(NUMBER_MAX, 1), (NUMBER_MIN, -1), (1, NUMBER_MAX), (-2, NUMBER_MIN)])
async def test_add_that_overflows_64_bits_is_refused_and_changes_nothing(
    counter: DistributedCounter, start: int, step: int
) -> None:
    await counter.set(start)

    for call in (counter.add, counter.get_and_add):
        with pytest.raises(ApplicationError, match=f"the counter is {start}, and {start + step} is beyond its 64 bits"):
            await call(step)
    assert await counter.get() == start


@pytest.mark.parametrize("wrong", [1.5, "1", None, True, 1 << 63, -(1 << 63) - 1])
async def test_non_integer_argument_is_rejected_before_sending(counter: DistributedCounter, wrong: Any) -> None:
    before = len(client(counter).calls)

    for call in (counter.set, counter.add, counter.get_and_add):
        with pytest.raises(ConfigurationError, match="takes a 64-bit int, not"):
            call(wrong)
    assert len(client(counter).calls) == before


@pytest.mark.parametrize("wrong", [(b"1",), (None,), (True,), (1.0,), (), (1, 2)])
async def test_server_rejects_invalid_set_and_add_arguments(
    counter: DistributedCounter, wrong: tuple[Any, ...]
) -> None:
    await counter.set(7)

    for operation in (SET, ADD):
        with pytest.raises(ApplicationError):
            await counter.command(operation, *wrong)
    assert await counter.get() == 7


@pytest.mark.long
@settings(max_examples=60, deadline=None)
@given(st.lists(st.tuples(st.sampled_from(["add", "set"]), st.integers(-3, 3)), max_size=20))
def test_on_change_reports_only_writes_that_change_the_count(plan: list[tuple[str, int]]) -> None:
    async def run() -> None:
        ann, bob = await handles(Replicas(DistributedCounter), DistributedCounter, 2)
        heard: list[CounterChange] = []
        await bob.on_change(heard.append)
        numbers = [0]
        for verb, number in plan:
            await getattr(ann, verb)(number)
            numbers.append(number if verb == "set" else numbers[-1] + number)
            assert await bob.get() == numbers[-1]
        await turns()
        expected = [(old, new) for old, new in pairwise(numbers) if old != new]
        assert [(change.old, change.new) for change in heard] == expected
        assert [change.version for change in heard] == sorted({change.version for change in heard})

    asyncio.run(run())


# -- waiting -----------------------------------------------------------------------------------------------------------


async def test_wait_for_returns_immediately_if_condition_already_holds(
    counter: DistributedCounter, replicas: Replicas
) -> None:
    await counter.set(3)

    assert await counter.wait_for(lambda number: number > 2) == 3
    assert listening_sessions(replicas) == []


@pytest.mark.parametrize("is_lost", [False, True], ids=["", "session lost at the beginning"])
async def test_wait_for_sees_a_transient_count(
    counters: list[DistributedCounter], replicas: Replicas, is_lost: bool
) -> None:
    ann, bob = counters
    waiting = asyncio.ensure_future(ann.wait_for(lambda number: number == 2))
    await asyncio.sleep(0)
    if is_lost:
        client(ann).expire()
    await turns()
    assert not waiting.done()

    await asyncio.gather(*(bob.add() for _ in range(4)))

    assert await waiting == 2
    await turns()
    assert listening_sessions(replicas) == []


@pytest.mark.parametrize("are_others", [True, False])
async def test_wait_for_ignores_changes_made_before_the_call(
    counters: list[DistributedCounter], are_others: bool
) -> None:
    """Earlier changes may still be in flight to other listeners of the same handle."""
    ann, bob = counters
    listener = await ann.on_change(lambda _: None)
    waiting = asyncio.ensure_future(ann.wait_for(lambda number: number == 7))
    before = [bob.set(7), bob.set(8)]
    if not are_others:
        listener.close()

    await asyncio.gather(*before)
    await turns()
    assert not waiting.done()

    await asyncio.gather(bob.set(7), bob.set(8))
    assert await waiting == 7


async def test_wait_for_sees_transient_count_set_right_after_the_call(
    counter: DistributedCounter,
) -> None:
    with await counter.on_change(lambda _: None):
        waiting = asyncio.ensure_future(counter.wait_for(lambda number: number == 7))
        await asyncio.sleep(0)
        await asyncio.gather(counter.set(7), counter.set(8))
        assert await waiting == 7


async def test_counter_works_as_a_countdown_latch(counters: list[DistributedCounter]) -> None:
    await counters[0].set(5)
    passed: list[int] = []

    async def come(number: int) -> None:
        left = counters[number % 2]
        await left.add(-1)
        passed.append(await left.wait_for(lambda number: number <= 0))

    await asyncio.gather(*map(come, range(5)))

    assert passed == [0] * 5


async def test_wait_for_rechecks_condition_after_session_loss(
    counters: list[DistributedCounter], replicas: Replicas
) -> None:
    ann, bob = counters
    waiting = asyncio.ensure_future(ann.wait_for(lambda number: number == 1))
    await turns()
    replicas.end(client(ann).session, expired=True)
    await bob.add()
    await turns()
    assert not waiting.done()

    client(ann).expire()

    assert await waiting == 1


async def test_wait_for_propagates_exception_from_condition(counter: DistributedCounter, replicas: Replicas) -> None:
    with pytest.raises(ZeroDivisionError):
        await counter.wait_for(lambda number: 1 / number)
    await turns()
    assert listening_sessions(replicas) == []


async def test_wait_for_raises_query_timeout_error_on_timeout(counter: DistributedCounter, replicas: Replicas) -> None:
    with pytest.raises(QueryTimeoutError, match=r"wait_for on 'the one': the condition was not met within 0\.01 s"):
        await counter.wait_for(lambda number: number > 0, timeout=0.01)
    await turns()
    assert listening_sessions(replicas) == []


async def test_wait_for_raises_when_handle_is_closed_or_counter_is_deleted(counters: list[DistributedCounter]) -> None:
    ann, bob = counters
    waiting = [asyncio.ensure_future(each.wait_for(bool)) for each in (ann, bob)]
    await turns()

    await ann.close()
    with pytest.raises(ClosedError):
        await waiting[0]
    await bob.delete()
    with pytest.raises(UnknownResourceError, match="counter 'the one' was deleted"):
        await waiting[1]


@pytest.mark.parametrize("timeout", [-1, True, "5", float("nan"), 1e12])
async def test_wait_for_rejects_invalid_timeout(counter: DistributedCounter, timeout: Any) -> None:
    with pytest.raises(
        ConfigurationError, match="a timeout must be a number of seconds, 0 for no wait, or None for no limit"
    ):
        await counter.wait_for(bool, timeout=timeout)


async def test_wait_for_rejects_async_or_non_callable_condition(counter: DistributedCounter) -> None:
    async def condition(number: int) -> bool:
        return number > 0

    with pytest.raises(TypeError, match="a condition must be a plain function, not an `async def`"):
        await counter.wait_for(lambda number: condition(number))  # a coroutine, which is always true
    for wrong in (condition, 5):
        with pytest.raises(TypeError, match="wait_for on 'the one' takes a plain function, not"):
            await counter.wait_for(wrong)  # type: ignore[arg-type]  # for once


# -- on the servers ----------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_counter_log_replay_is_deterministic() -> None:
    counter = StateMachineHarness(CounterMachine)
    session = counter.session()
    counter.apply(LISTEN, session=session)
    counter.apply(ADD, 5)
    counter.apply(SET, -1)
    counter.expire(session)
    counter.apply(ADD, NUMBER_MAX)

    assert [event.arguments for event in counter.events(session)] == [(0, 5), (5, -1)]
    counter.check_replay()


async def test_get_raises_unknown_resource_error_after_counter_is_deleted(
    counter: DistributedCounter, replicas: Replicas
) -> None:
    await counter.add(3)
    await counter.delete()

    with pytest.raises(UnknownResourceError):
        await counter.get()


async def test_counter_resets_to_zero_when_ttl_expires(counter: DistributedCounter, replicas: Replicas) -> None:
    changes: list[CounterChange] = []
    await counter.on_change(changes.append)
    assert [await counter.add(ttl=60) for _ in range(3)] == [1, 2, 3]
    replicas.advance(59)
    assert await counter.add(ttl=60) == 4  # the minute began with the first
    assert await counter.add() == 5
    replicas.advance(1)
    assert await counter.get() == 0
    await turns()
    assert (changes[-1].old, changes[-1].new) == (5, 0)

    await counter.set(7, ttl=10)
    replicas.advance(5)
    await counter.set(8, ttl=10)
    replicas.advance(9)
    assert await counter.get() == 8
    await counter.set(9)
    replicas.advance(100)
    assert await counter.get() == 9
    first, second = replicas.replicas
    assert dump(first.manager) == dump(second.manager) == dump(replicas.replay().manager)


@pytest.mark.parametrize("ttl", [0, -1, float("nan"), "60", True, 1e12])
async def test_invalid_ttl_is_rejected_before_sending(counter: DistributedCounter, ttl: Any) -> None:
    for call in (counter.add, counter.set):
        with pytest.raises(ConfigurationError, match="ttl"):
            call(1, ttl=ttl)
