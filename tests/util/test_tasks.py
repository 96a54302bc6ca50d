"""Tests of task ownership, shielded futures, and staggered concurrent attempts in which the first success wins."""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import pytest

from copycat.errors import ClosedError
from copycat.util.tasks import HEAD_START_SECONDS, TaskOwner, shielded, side_by_side
from tests.raft.client.loops import now, virtual


async def test_a_shielded_future_has_the_outcome_of_the_inner_one() -> None:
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


async def test_a_failure_is_logged_and_told(caplog: pytest.LogCaptureFixture) -> None:
    failures: list[BaseException] = []
    owner = TaskOwner("room", on_failure=failures.append)

    async def fail() -> None:
        raise ValueError("boom")

    await asyncio.wait([owner.start(fail(), name="x")])
    await asyncio.sleep(0)
    assert [str(each) for each in failures] == ["boom"]
    assert "task room-x failed: ValueError('boom')" in caplog.text


async def test_a_failure_while_closing_is_logged_too(caplog: pytest.LogCaptureFixture) -> None:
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


async def test_nothing_starts_after_close() -> None:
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


def test_starting_without_a_loop_is_an_error_and_leaves_nothing_unawaited() -> None:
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
async def test_the_first_way_alone_is_tried_if_it_works_at_once() -> None:
    log: list[str] = []
    assert await side_by_side(deque([way("a", 0.1, log=log), way("b", 0, log=log)])) == "a"
    assert log == ["a at 0"]


@virtual
async def test_a_silent_way_costs_a_moment_and_one_that_fails_nothing() -> None:
    log: list[str] = []
    ways = [way("a", 60, log=log), way("b", 0, works=False, log=log), way("c", 0.1, log=log)]
    assert await side_by_side(deque(ways)) == "c"
    assert log == ["a at 0", f"b at {HEAD_START_SECONDS}", f"c at {HEAD_START_SECONDS}"]
    assert now() == pytest.approx(HEAD_START_SECONDS + 0.1)


@virtual
async def test_a_slow_way_may_still_be_the_first() -> None:
    assert await side_by_side(deque([way("a", 1), way("b", 1)])) == "a"
    assert now() == 1


@virtual
async def test_a_way_may_be_tried_again_later() -> None:
    ways: deque[Way] = deque()

    async def later() -> str | None:
        ways.append(way("a", 1))
        return None

    ways.append(later)
    assert await side_by_side(ways) == "a"
    assert now() == 1


@virtual
async def test_when_no_way_works_there_is_nothing() -> None:
    assert await side_by_side(deque([way("a", 1, works=False), way("b", 2, works=False)])) is None
    assert await side_by_side(deque()) is None


@virtual
async def test_what_the_others_have_found_is_discarded_and_what_one_raises_is_raised() -> None:
    discarded: list[str] = []

    async def stubborn() -> str | None:
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            return "late"
        return None

    attempt = partial(side_by_side, discard=discarded.append)
    assert await attempt(deque([stubborn, way("b", 0)])) == "b"
    assert discarded == ["late"]

    async def fails() -> str | None:
        raise ValueError("no")

    with pytest.raises(ValueError, match="no"):
        await attempt(deque([stubborn, fails]))
    assert discarded == ["late", "late"]
