"""Tests that listeners are called in order, and that a failing listener does not affect the others."""

import asyncio
import logging

import pytest

from copycat.errors import ClosedError
from copycat.util.listeners import Listener, Listeners
from copycat.util.tasks import TaskOwner


def test_listeners_are_called_in_order_until_closed() -> None:
    heard: list[tuple[str, int]] = []
    listeners: Listeners[int] = Listeners()
    first = listeners.add(lambda value: heard.append(("a", value)))
    with listeners.add(lambda value: heard.append(("b", value))):
        listeners.notify(1)
    listeners.notify(2)
    first.close()
    first.close()
    listeners.notify(3)
    first(4)
    assert heard == [("a", 1), ("b", 1), ("a", 2), ("a", 4)]
    assert len(listeners) == 0
    assert first.is_closed


def test_failing_listener_is_logged_and_other_listeners_still_run(caplog: pytest.LogCaptureFixture) -> None:
    heard: list[int] = []
    listeners: Listeners[int] = Listeners("states")
    listeners.add(lambda value: 1 // value)
    listeners.add(heard.append)
    listeners.notify(0)
    assert heard == [0]
    assert "a listener of states failed" in caplog.text


def test_listeners_closed_or_added_during_notify_are_not_called() -> None:
    heard: list[str] = []
    listeners: Listeners[int] = Listeners()
    later: list[Listener[int]] = []

    def first(_: int) -> None:
        later[0].close()
        listeners.add(lambda _: heard.append("new"))

    listeners.add(first)
    later.append(listeners.add(lambda _: heard.append("second")))
    listeners.notify(1)
    assert heard == []


async def test_coroutine_listeners_start_in_order_and_are_not_awaited() -> None:
    heard: list[str] = []
    listeners: Listeners[str] = Listeners()

    async def hear(value: str) -> None:
        heard.append(value)
        await asyncio.Event().wait()

    listeners.add(hear)
    listeners.notify("a")
    listeners.notify("b")
    assert heard == []
    await asyncio.sleep(0)
    assert heard == ["a", "b"]
    await listeners.close()
    listeners.notify("c")
    assert heard == ["a", "b"]


async def test_closing_the_task_owner_cancels_coroutine_listeners(caplog: pytest.LogCaptureFixture) -> None:
    owner = TaskOwner("owner")
    listeners: Listeners[int] = Listeners("l", tasks=owner)

    async def hear(_: int) -> None:
        await asyncio.Event().wait()

    listeners.add(hear)
    listeners.notify(1)
    assert len(owner) == 1
    await owner.close()
    listeners.notify(2)
    assert (len(owner), caplog.records) == (0, [])


async def test_closing_a_task_owner_cancels_the_tasks_of_nested_owners(caplog: pytest.LogCaptureFixture) -> None:
    outer = TaskOwner("outer")
    inner = TaskOwner("inner", within=outer)

    async def uses_what_is_closed() -> None:
        raise ClosedError("the client is closed")

    async def goes_on() -> None:
        with pytest.raises(asyncio.CancelledError):
            await asyncio.Event().wait()
        await asyncio.Event().wait()

    outer.announce_shutdown()
    inner.start(uses_what_is_closed())
    stubborn = inner.start(goes_on(), name="stubborn")
    await outer.wait_for_all(0)
    assert (len(inner), len(outer), caplog.records) == (1, 1, [])
    await outer.close(0.001)
    assert "cancelled, but going on after 0.001 s: inner-stubborn" in caplog.text
    with pytest.raises(ClosedError, match="inner is closed"):
        inner.start(goes_on())
    await inner.close()
    assert stubborn.cancelled()
    assert (len(inner), len(outer)) == (0, 0)


def test_adding_a_non_callable_listener_raises_type_error() -> None:
    with pytest.raises(TypeError):
        Listeners[int]().add(5)  # type: ignore[arg-type]  # the point


def test_failure_log_record_includes_the_listeners_name(caplog: pytest.LogCaptureFixture) -> None:
    listeners: Listeners[int] = Listeners("states")
    listeners.add(lambda _: 1 // 0)
    with caplog.at_level(logging.ERROR):
        listeners.notify(1)
    assert vars(caplog.records[0])["listeners"] == "states"
