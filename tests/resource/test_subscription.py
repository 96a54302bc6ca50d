"""Tests of subscriptions, which share one registration among many listeners and renew it in each new session."""

import asyncio
from typing import Any

import pytest

from copycat.errors import (
    ApplicationError,
    ClosedError,
    CommandTimeoutError,
    CopycatError,
    IndeterminateError,
    NoLeaderError,
    PermissionDeniedError,
    SessionExpiredError,
    UnknownResourceError,
)
from copycat.raft.client.options import Loss
from copycat.resource import Subscription, subscription
from copycat.util.listeners import Listener, Listeners


class FakeSession:
    """Losses and recoveries by hand."""

    def __init__(self) -> None:
        self.losses: Listeners[Loss] = Listeners("losses")
        self.recoveries: Listeners[int] = Listeners("recoveries")

    def on_loss(self, callback: Any) -> Listener[Loss]:
        return self.losses.add(callback)

    def on_recovery(self, callback: Any) -> Listener[int]:
        return self.recoveries.add(callback)

    @property
    def is_watched(self) -> bool:
        return bool(len(self.losses) or len(self.recoveries))


class Harness:
    """A subscription whose commands are answered by hand."""

    def __init__(self) -> None:
        self.session = FakeSession()
        self.called: list[str] = []
        self.futures: list[asyncio.Future[Any]] = []
        self.error: CopycatError | None = None  # raised at the call
        self.subscription: Subscription[str] = Subscription(
            "news", lambda: self._start("listen"), lambda: self._start("unlisten"), self.session
        )

    def _start(self, verb: str) -> asyncio.Future[Any]:
        if self.error is not None:
            raise self.error
        self.called.append(verb)
        self.futures.append(asyncio.get_running_loop().create_future())
        return self.futures[-1]

    async def answer(self, error: Exception | None = None) -> None:
        """Answer the newest command."""
        if error is None:
            self.futures[-1].set_result(None)
        else:
            self.futures[-1].set_exception(error)
        await turn()

    async def listener(self, *callbacks: Any) -> Listener[str]:
        """A listener that is registered."""
        adding = self.subscription.add(*callbacks or (print,))
        await self.answer()
        return await adding


async def turn() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


@pytest.fixture
async def harness() -> Harness:
    return Harness()


# -- one registration --------------------------------------------------------------------------------------------------


async def test_first_listener_registers_and_last_listener_deregisters(harness: Harness) -> None:
    first, second = harness.subscription.add(print), harness.subscription.add(print)
    assert harness.called == ["listen"]
    assert not first.done()
    await harness.answer()
    third = await harness.subscription.add(print)
    assert harness.called == ["listen"]

    (await first).close()
    third.close()
    assert harness.called == ["listen"]
    (await second).close()
    assert harness.called == ["listen", "unlisten"]
    assert not harness.session.is_watched


async def test_listener_receives_events_before_registration_completes(harness: Harness) -> None:
    heard: list[str] = []
    adding = harness.subscription.add(heard.append)
    harness.subscription.notify("one")
    await harness.answer()
    (await adding).close()
    harness.subscription.notify("two")

    assert heard == ["one"]


async def test_failed_registration_fails_all_pending_listeners_and_next_add_retries(harness: Harness) -> None:
    first, second = harness.subscription.add(print), harness.subscription.add(print)
    await harness.answer(UnknownResourceError("deleted"))

    for adding in (first, second):
        with pytest.raises(UnknownResourceError):
            await adding
    assert (len(harness.subscription), harness.session.is_watched) == (0, False)
    harness.subscription.add(print)
    assert harness.called == ["listen", "unlisten", "listen"]


@pytest.mark.parametrize("error", [IndeterminateError("ended"), SessionExpiredError("ended")])
async def test_listener_added_during_session_loss_registers_in_next_session(
    harness: Harness, error: CopycatError
) -> None:
    first, second = harness.subscription.add(print), harness.subscription.add(print)
    for _ in range(2):
        await harness.answer(error)
    assert (first.done(), second.done()) == (False, False)
    await harness.answer()

    assert harness.called == ["listen", "listen", "listen"]
    assert not (await first).is_closed
    assert not (await second).is_closed


async def test_pending_listener_gets_closed_error_if_client_closes_after_session_loss(harness: Harness) -> None:
    adding = harness.subscription.add(print)
    harness.error = ClosedError("the client is closed")
    await harness.answer(SessionExpiredError("ended"))

    with pytest.raises(ClosedError):
        await adding
    assert (len(harness.subscription), harness.session.is_watched) == (0, False)


async def test_registration_that_cannot_be_sent_leaves_no_listener(harness: Harness) -> None:
    harness.error = ClosedError("the client is closed")

    with pytest.raises(ClosedError):
        harness.subscription.add(print)
    assert (len(harness.subscription), harness.session.is_watched) == (0, False)


async def test_cancelling_before_the_registration_is_done_closes_the_listener(harness: Harness) -> None:
    adding = harness.subscription.add(print)
    adding.cancel()
    await turn()

    assert len(harness.subscription) == 0
    assert harness.called == ["listen", "unlisten"]


async def test_cancelling_task_right_after_registration_closes_its_listener(harness: Harness) -> None:
    async def add() -> None:
        await adding

    adding = harness.subscription.add(print)
    adding.add_done_callback(lambda _: task.cancel())  # added, and the task has not gone on
    task = asyncio.ensure_future(add())
    await turn()
    harness.futures[-1].set_result(None)

    with pytest.raises(asyncio.CancelledError):
        await task
    assert len(harness.subscription) == 0


async def test_failed_deregistration_is_silently_ignored(harness: Harness, caplog: pytest.LogCaptureFixture) -> None:
    (await harness.listener()).close()
    await harness.answer(IndeterminateError("the session ended"))
    listener = await harness.listener()
    harness.error = ClosedError("the client is closed")
    listener.close()

    assert len(harness.subscription) == 0
    assert not [record for record in caplog.records if record.levelname in ("WARNING", "ERROR")]


# -- sessions ----------------------------------------------------------------------------------------------------------


async def test_new_session_reregisters_and_calls_on_gap(harness: Harness, caplog: pytest.LogCaptureFixture) -> None:
    gaps: list[str] = []
    await harness.listener(print, lambda: gaps.append("gap"))
    await harness.subscription.add(print)
    harness.session.recoveries.notify(2)

    assert harness.called == ["listen", "listen"]
    assert gaps == ["gap"]
    assert "may have missed events" in caplog.text  # the one that takes no notice


async def test_on_gap_exception_does_not_affect_other_listeners(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    gaps: list[str] = []

    def broken() -> None:
        raise RuntimeError("of on_gap")

    await harness.listener(print, broken)
    await harness.subscription.add(print, lambda: gaps.append("gap"))
    harness.session.recoveries.notify(2)

    assert gaps == ["gap"]
    assert "RuntimeError: of on_gap" in caplog.text


async def test_listener_closed_by_another_on_gap_callback_is_not_notified(harness: Harness) -> None:
    told: list[str] = []
    later: list[Listener[str]] = []
    await harness.listener(print, lambda: later[0].close())
    later.append(await harness.subscription.add(print, lambda: told.append("second")))
    harness.session.recoveries.notify(2)

    assert told == []


@pytest.mark.parametrize("attempts", [1, 3])
async def test_reregistration_is_retried_until_sent(harness: Harness, attempts: int) -> None:
    gaps: list[str] = []
    await harness.listener(print, lambda: gaps.append("gap"))
    harness.session.recoveries.notify(2)
    for _ in range(attempts):
        await harness.answer(NoLeaderError("not sent"))

    assert harness.called == ["listen"] * (2 + attempts)
    assert gaps == ["gap"]
    await harness.answer()
    assert gaps == ["gap", "gap"]  # for whoever has read again between the two has missed what came then


async def test_timed_out_reregistration_is_awaited_instead_of_resent(harness: Harness) -> None:
    await harness.listener()
    harness.session.recoveries.notify(2)
    operation: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    await harness.answer(CommandTimeoutError("no answer in time", operation=operation))
    adding = harness.subscription.add(print)
    await turn()
    assert not adding.done()
    operation.set_result(None)

    assert not (await adding).is_closed
    assert harness.called == ["listen", "listen"]


@pytest.mark.parametrize("error", [IndeterminateError("ended"), SessionExpiredError("ended")])
async def test_reregistration_interrupted_by_session_end_is_retried_in_next_session(
    harness: Harness, error: CopycatError, caplog: pytest.LogCaptureFixture
) -> None:
    listener = await harness.listener(print, print)
    harness.session.recoveries.notify(2)
    await harness.answer(error)
    assert harness.called == ["listen", "listen"]
    harness.session.recoveries.notify(3)

    assert harness.called == ["listen", "listen", "listen"]
    assert not listener.is_closed
    assert not caplog.records


async def test_permanent_reregistration_failure_closes_listeners(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    ends: list[CopycatError] = []
    listener = await harness.listener(print, print)
    await harness.subscription.add(print, print, ends.append)
    harness.session.recoveries.notify(2)
    await harness.answer(why := ApplicationError("it takes no listeners"))

    assert "hear nothing more: it takes no listeners" in caplog.text
    assert (listener.is_closed, ends) == (True, [why])


@pytest.mark.parametrize("error", [PermissionDeniedError("no right to read"), UnknownResourceError("it is not there")])
@pytest.mark.parametrize("begins", ["another session", "what was held back"])
async def test_listener_reports_gap_and_resumes_when_read_permission_is_restored(
    harness: Harness, error: CopycatError, begins: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscription, "PERMISSION_RETRY_SECONDS", 1e-6)
    gaps: list[str] = []
    heard: list[str] = []
    ends: list[CopycatError] = []
    listener = await harness.listener(heard.append, lambda: gaps.append("gap"))
    loop = await harness.subscription.add(print, None, ends.append)
    if begins == "another session":
        harness.session.recoveries.notify(2)
    else:
        harness.subscription.ask_again()
        harness.subscription.ask_again()  # for each event that was held back until the answer is here
    assert harness.called == ["listen", "listen"]
    gaps.clear()
    await harness.answer(error)

    assert (ends, loop.is_closed, gaps) == ([error], True, ["gap"])
    assert harness.called == ["listen", "listen", "unlisten", "listen"]
    await harness.answer(error)
    assert harness.called[4:] == ["listen"]
    assert gaps == ["gap"]  # which is said once
    await harness.answer()
    assert gaps == ["gap", "gap"]
    harness.subscription.notify("news")
    assert heard == ["news"]
    listener.close()


async def test_event_before_deregistration_does_not_suppress_later_gap(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The permission is restored before the cluster learns that the client has deregistered."""
    monkeypatch.setattr(subscription, "PERMISSION_RETRY_SECONDS", 1e-6)
    told: list[str] = []
    await harness.listener(told.append, lambda: told.append("gap"))
    harness.subscription.ask_again()
    harness.futures[-1].set_exception(PermissionDeniedError("no right to read"))
    await asyncio.sleep(0)
    harness.subscription.notify("news")
    await turn()
    assert told == ["gap", "gap", "news"]

    await harness.answer()
    assert told == ["gap", "gap", "news", "gap"]


async def test_closing_denied_listener_stops_registration_retries(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscription, "PERMISSION_RETRY_SECONDS", 1e-6)
    listener = await harness.listener(print, print)
    harness.subscription.ask_again()
    harness.futures[-1].set_exception(PermissionDeniedError("no right to read"))
    await asyncio.sleep(0)
    listener.close()
    await turn()

    assert harness.called.count("listen") == 2


@pytest.mark.parametrize("occasion", ["pause", "refusal", "recovery", "gap"])
async def test_reregistration_while_client_closes_closes_listeners(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, occasion: str
) -> None:
    """A closing client refuses calls one second before it reports the end of its session."""
    monkeypatch.setattr(subscription, "PERMISSION_RETRY_SECONDS", 1e-6)
    listener = await harness.listener(print, print)
    if occasion in ("pause", "refusal"):
        harness.subscription.ask_again()
    harness.error = ClosedError("the client is closed")
    if occasion == "recovery":
        harness.session.recoveries.notify(2)
    elif occasion == "gap":
        harness.subscription.ask_again()
    else:
        await harness.answer(PermissionDeniedError("no right") if occasion == "pause" else NoLeaderError("not sent"))
    await turn()

    assert listener.is_closed
    assert not harness.session.is_watched


async def test_response_from_earlier_session_is_ignored(harness: Harness) -> None:
    await harness.listener(print, print)
    harness.session.recoveries.notify(2)
    old = harness.futures[-1]
    harness.session.recoveries.notify(3)
    old.set_exception(NoLeaderError("not sent"))
    await turn()

    assert harness.called == ["listen", "listen", "listen"]


async def test_only_final_session_loss_closes_listeners(harness: Harness) -> None:
    ends: list[CopycatError] = []
    listener = await harness.listener(print, None, ends.append)
    for loss in (Loss("in doubt", is_over=False), Loss("expired", is_over=True)):
        harness.session.losses.notify(loss)
    assert len(harness.subscription) == 1
    harness.session.losses.notify(Loss("the client was closed", is_over=True, is_last=True))

    assert listener.is_closed
    assert [type(end) for end in ends] == [ClosedError]
    assert not harness.session.is_watched


# -- the end -----------------------------------------------------------------------------------------------------------


async def test_pending_listener_gets_closed_error_when_subscription_ends(harness: Harness) -> None:
    adding = harness.subscription.add(print)
    harness.subscription.end(ClosedError("the handle was closed"))
    harness.futures[0].set_result(None)

    with pytest.raises(ClosedError, match="closed during the registration"):
        await adding


async def test_unexpected_end_is_logged_if_listener_has_no_on_end_callback(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    def broken(error: CopycatError) -> None:
        raise RuntimeError("of on_end")

    await harness.listener()
    await harness.subscription.add(print, None, broken)
    harness.subscription.end(UnknownResourceError("it was deleted"))

    assert "hear nothing more: it was deleted" in caplog.text
    assert "RuntimeError: of on_end" in caplog.text
    assert len(harness.subscription) == 0
