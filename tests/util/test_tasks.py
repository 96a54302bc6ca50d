"""Tests of task ownership, shielded futures, and staggered concurrent attempts in which the first success wins."""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

from copycat.errors import ClosedError
from copycat.util.tasks import CLEANUP_SECONDS, HEAD_START_SECONDS, TaskOwner, shielded, staggered_race
from tests.support.virtual_time import now, virtual


async def clean_up(seconds: float, cleaned: list[float], *, is_in_subtask: bool = False) -> None:
    if is_in_subtask:
        await asyncio.gather(clean_up(seconds, cleaned))
        return
    try:
        await asyncio.sleep(100)
    finally:
        await asyncio.sleep(seconds)
        cleaned.append(now())


@pytest.mark.parametrize("is_in_subtask", [False, True])
@pytest.mark.parametrize("order", [(0, 0), (0, 1), (1, 0), (1, 1)])
@virtual
async def test_second_close_waits_for_a_cleanup(order: tuple[int, int], is_in_subtask: bool) -> None:
    outer, cleaned = TaskOwner("outer"), list[float]()
    inner = TaskOwner("inner", within=outer)
    inner.start(clean_up(1, cleaned, is_in_subtask=is_in_subtask))
    first, second = ([inner.close, partial(outer.close, 2)][each] for each in order)
    await asyncio.sleep(1)

    closing = asyncio.create_task(first())
    await asyncio.sleep(0.5)
    await second()

    assert cleaned == [now()]
    await closing


@virtual
async def test_slow_cleanup_outlasts_the_close_of_a_nested_owner(caplog: pytest.LogCaptureFixture) -> None:
    outer, cleaned = TaskOwner("outer"), list[float]()
    inner = TaskOwner("inner", within=outer)
    task = inner.start(clean_up(10, cleaned), name="slow")
    await asyncio.sleep(1)
    began = now()

    await inner.close()
    await outer.close(1)

    assert now() - began == pytest.approx(CLEANUP_SECONDS)
    assert "cancelled, but going on after 3 s: inner-slow" in caplog.text
    await asyncio.wait([task])
    assert cleaned == [pytest.approx(began + 10)]


@virtual
async def test_dropped_cancellation_is_repeated_by_the_next_close() -> None:
    async def drop_one() -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(100)
        await asyncio.sleep(100)

    owner = TaskOwner("owner")
    task = owner.start(drop_one())
    await asyncio.sleep(1)
    owner.cancel_all()
    await asyncio.sleep(1)

    await owner.close(1)

    assert task.cancelled()


@virtual
async def test_cancelled_tasks_that_close_their_owner_do_not_wait_for_each_other() -> None:
    async def close_at_the_end() -> None:
        try:
            await asyncio.sleep(100)
        finally:
            await asyncio.sleep(0)
            await inner.close()

    inner = TaskOwner("inner", within=TaskOwner("outer"))
    for _ in range(2):
        inner.start(close_at_the_end())
    await asyncio.sleep(1)
    began = now()

    await inner.close()

    assert (now(), len(inner)) == (began, 0)


async def test_shielded_future_mirrors_the_outcome_of_the_inner_future() -> None:
    inner = [asyncio.get_running_loop().create_future() for _ in range(3)]
    outer = [shielded(each) for each in inner]
    inner[0].set_result(7)
    inner[1].set_exception(ClosedError("closed"))
    inner[2].cancel()

    await asyncio.wait(outer)

    assert (outer[0].result(), outer[1].exception(), outer[2].cancelled()) == (7, inner[1].exception(), True)


async def test_a_failure_behind_a_cancelled_shield_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    inner = asyncio.get_running_loop().create_future()
    shielded(inner).cancel()
    await asyncio.sleep(0)

    inner.set_exception(ClosedError("closed"))
    await asyncio.sleep(0)
    del inner

    assert not caplog.records


async def test_close_cancels_and_awaits_every_task() -> None:
    owner = TaskOwner("room")
    ended: list[str] = []

    async def work(name: str) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            ended.append(name)

    first = owner.start(work("a"), name="a")
    owner.start(work("b"))
    await asyncio.sleep(0)
    assert first.get_name() == "room-a"
    assert len(owner) == 2
    await owner.close()
    await owner.close()
    assert sorted(ended) == ["a", "b"]
    assert len(owner) == 0
    assert owner.is_closed


async def test_task_failure_is_logged_and_passed_to_on_failure(caplog: pytest.LogCaptureFixture) -> None:
    failures: list[BaseException] = []
    owner = TaskOwner("room", on_failure=failures.append)

    async def fail() -> None:
        raise ValueError("boom")

    await asyncio.wait([owner.start(fail(), name="x")])
    await asyncio.sleep(0)
    assert [str(each) for each in failures] == ["boom"]
    assert "task room-x failed: ValueError('boom')" in caplog.text


async def test_task_failure_during_close_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    owner = TaskOwner("room")

    async def fail_late() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            raise ValueError("late")

    owner.start(fail_late())
    await asyncio.sleep(0)
    await owner.close()
    assert "late" in caplog.text


async def test_starting_a_task_after_close_raises_closed_error() -> None:
    owner = TaskOwner("room")
    await owner.close()
    with pytest.raises(ClosedError, match="room"):
        owner.start(asyncio.sleep(0))


async def test_a_task_may_close_its_own_owner() -> None:
    owner = TaskOwner("room")
    task = owner.start(owner.close())
    async with asyncio.timeout(1):
        await task
    assert len(owner) == 0


def test_starting_a_task_without_a_loop_raises_runtime_error() -> None:
    with pytest.raises(RuntimeError):
        TaskOwner("room").start(asyncio.sleep(0))


# -- several ways at once ----------------------------------------------------------------------------------------------

Way = Callable[[], Coroutine[Any, Any, str | None]]


def way(name: str, seconds: float, *, works: bool = True, log: list[str] | None = None) -> Way:
    async def go() -> str | None:
        if log is not None:
            log.append(f"{name} at {now():g}")
        await asyncio.sleep(seconds)
        return name if works else None

    return go


@virtual
async def test_fast_first_attempt_prevents_later_attempts() -> None:
    log: list[str] = []
    assert await staggered_race(deque([way("a", 0.1, log=log), way("b", 0, log=log)])) == "a"
    assert log == ["a at 0"]


@virtual
async def test_next_attempt_starts_after_a_delay_or_immediately_on_failure() -> None:
    log: list[str] = []
    ways = [way("a", 60, log=log), way("b", 0, works=False, log=log), way("c", 0.1, log=log)]
    assert await staggered_race(deque(ways)) == "c"
    assert log == ["a at 0", f"b at {HEAD_START_SECONDS}", f"c at {HEAD_START_SECONDS}"]
    assert now() == pytest.approx(HEAD_START_SECONDS + 0.1)


@virtual
async def test_slow_first_attempt_can_still_win() -> None:
    assert await staggered_race(deque([way("a", 1), way("b", 1)])) == "a"
    assert now() == 1


@virtual
async def test_attempt_can_queue_another_attempt() -> None:
    ways: deque[Way] = deque()

    async def later() -> str | None:
        ways.append(way("a", 1))
        return None

    ways.append(later)
    assert await staggered_race(ways) == "a"
    assert now() == 1


@virtual
async def test_result_is_none_when_all_attempts_fail() -> None:
    assert await staggered_race(deque([way("a", 1, works=False), way("b", 2, works=False)])) is None
    assert await staggered_race(deque()) is None


@pytest.mark.parametrize("iterations", range(10))
@virtual
async def test_cancelled_race_returns_or_discards_each_result(iterations: int) -> None:
    produced, consumed = [], []

    async def connect() -> str:
        produced.append("connection")
        return "connection"

    async def race() -> None:
        consumed.append(await staggered_race(deque([way("slow", 60), connect]), discard=consumed.append, head_start=0))

    task = asyncio.create_task(race())
    for _ in range(iterations):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])

    assert consumed == produced


@virtual
async def test_losing_results_are_discarded_and_attempt_errors_propagate() -> None:
    discarded: list[str] = []

    async def stubborn() -> str | None:
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            return "late"
        return None

    attempt = partial(staggered_race, discard=discarded.append)
    assert await attempt(deque([stubborn, way("b", 0)])) == "b"
    assert discarded == ["late"]

    async def fails() -> str | None:
        raise ValueError("no")

    with pytest.raises(ValueError, match="no"):
        await attempt(deque([stubborn, fails]))
    assert discarded == ["late", "late"]
