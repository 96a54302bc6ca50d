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


class Stage:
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
async def stage() -> Stage:
    return Stage()


# -- one registration --------------------------------------------------------------------------------------------------


async def test_first_listener_registers_and_last_listener_deregisters(stage: Stage) -> None:
    first, second = stage.subscription.add(print), stage.subscription.add(print)
    assert stage.called == ["listen"]
    assert not first.done()
    await stage.answer()
    third = await stage.subscription.add(print)
    assert stage.called == ["listen"]

    (await first).close()
    third.close()
    assert stage.called == ["listen"]
    (await second).close()
    assert stage.called == ["listen", "unlisten"]
    assert not stage.session.is_watched


async def test_listener_receives_events_before_registration_completes(stage: Stage) -> None:
    heard: list[str] = []
    adding = stage.subscription.add(heard.append)
    stage.subscription.notify("one")
    await stage.answer()
    (await adding).close()
    stage.subscription.notify("two")

    assert heard == ["one"]


async def test_failed_registration_fails_all_pending_listeners_and_next_add_retries(stage: Stage) -> None:
    first, second = stage.subscription.add(print), stage.subscription.add(print)
    await stage.answer(UnknownResourceError("deleted"))

    for adding in (first, second):
        with pytest.raises(UnknownResourceError):
            await adding
    assert (len(stage.subscription), stage.session.is_watched) == (0, False)
    stage.subscription.add(print)
    assert stage.called == ["listen", "unlisten", "listen"]


@pytest.mark.parametrize("error", [IndeterminateError("ended"), SessionExpiredError("ended")])
async def test_listener_added_during_session_loss_registers_in_next_session(stage: Stage, error: CopycatError) -> None:
    first, second = stage.subscription.add(print), stage.subscription.add(print)
    for _ in range(2):
        await stage.answer(error)
    assert (first.done(), second.done()) == (False, False)
    await stage.answer()

    assert stage.called == ["listen", "listen", "listen"]
    assert not (await first).is_closed
    assert not (await second).is_closed


async def test_pending_listener_gets_closed_error_if_client_closes_after_session_loss(stage: Stage) -> None:
    adding = stage.subscription.add(print)
    stage.error = ClosedError("the client is closed")
    await stage.answer(SessionExpiredError("ended"))

    with pytest.raises(ClosedError):
        await adding
    assert (len(stage.subscription), stage.session.is_watched) == (0, False)


async def test_registration_that_cannot_be_sent_leaves_no_listener(stage: Stage) -> None:
    stage.error = ClosedError("the client is closed")

    with pytest.raises(ClosedError):
        stage.subscription.add(print)
    assert (len(stage.subscription), stage.session.is_watched) == (0, False)


async def test_cancelling_before_the_registration_is_done_closes_the_listener(stage: Stage) -> None:
    adding = stage.subscription.add(print)
    adding.cancel()
    await turn()

    assert len(stage.subscription) == 0
    assert stage.called == ["listen", "unlisten"]


async def test_cancelling_task_right_after_registration_closes_its_listener(stage: Stage) -> None:
    async def add() -> None:
        await adding

    adding = stage.subscription.add(print)
    adding.add_done_callback(lambda _: task.cancel())  # added, and the task has not gone on
    task = asyncio.ensure_future(add())
    await turn()
    stage.futures[-1].set_result(None)

    with pytest.raises(asyncio.CancelledError):
        await task
    assert len(stage.subscription) == 0


async def test_failed_deregistration_is_silently_ignored(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    (await stage.listener()).close()
    await stage.answer(IndeterminateError("the session ended"))
    listener = await stage.listener()
    stage.error = ClosedError("the client is closed")
    listener.close()

    assert len(stage.subscription) == 0
    assert not [record for record in caplog.records if record.levelname in ("WARNING", "ERROR")]


# -- sessions ----------------------------------------------------------------------------------------------------------


async def test_new_session_reregisters_and_calls_on_gap(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    gaps: list[str] = []
    await stage.listener(print, lambda: gaps.append("gap"))
    await stage.subscription.add(print)
    stage.session.recoveries.notify(2)

    assert stage.called == ["listen", "listen"]
    assert gaps == ["gap"]
    assert "may have missed events" in caplog.text  # the one that takes no notice


async def test_on_gap_exception_does_not_affect_other_listeners(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    gaps: list[str] = []

    def broken() -> None:
        raise RuntimeError("of on_gap")

    await stage.listener(print, broken)
    await stage.subscription.add(print, lambda: gaps.append("gap"))
    stage.session.recoveries.notify(2)

    assert gaps == ["gap"]
    assert "RuntimeError: of on_gap" in caplog.text


async def test_listener_closed_by_another_on_gap_callback_is_not_notified(stage: Stage) -> None:
    told: list[str] = []
    later: list[Listener[str]] = []
    await stage.listener(print, lambda: later[0].close())
    later.append(await stage.subscription.add(print, lambda: told.append("second")))
    stage.session.recoveries.notify(2)

    assert told == []


@pytest.mark.parametrize("attempts", [1, 3])
async def test_reregistration_is_retried_until_sent(stage: Stage, attempts: int) -> None:
    gaps: list[str] = []
    await stage.listener(print, lambda: gaps.append("gap"))
    stage.session.recoveries.notify(2)
    for _ in range(attempts):
        await stage.answer(NoLeaderError("not sent"))

    assert stage.called == ["listen"] * (2 + attempts)
    assert gaps == ["gap"]
    await stage.answer()
    assert gaps == ["gap", "gap"]  # for whoever has read again between the two has missed what came then


async def test_timed_out_reregistration_is_awaited_instead_of_resent(stage: Stage) -> None:
    await stage.listener()
    stage.session.recoveries.notify(2)
    operation: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    await stage.answer(CommandTimeoutError("no answer in time", operation=operation))
    adding = stage.subscription.add(print)
    await turn()
    assert not adding.done()
    operation.set_result(None)

    assert not (await adding).is_closed
    assert stage.called == ["listen", "listen"]


@pytest.mark.parametrize("error", [IndeterminateError("ended"), SessionExpiredError("ended")])
async def test_reregistration_interrupted_by_session_end_is_retried_in_next_session(
    stage: Stage, error: CopycatError, caplog: pytest.LogCaptureFixture
) -> None:
    listener = await stage.listener(print, print)
    stage.session.recoveries.notify(2)
    await stage.answer(error)
    assert stage.called == ["listen", "listen"]
    stage.session.recoveries.notify(3)

    assert stage.called == ["listen", "listen", "listen"]
    assert not listener.is_closed
    assert not caplog.records


async def test_permanent_reregistration_failure_closes_listeners(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    ends: list[CopycatError] = []
    listener = await stage.listener(print, print)
    await stage.subscription.add(print, print, ends.append)
    stage.session.recoveries.notify(2)
    await stage.answer(why := ApplicationError("it takes no listeners"))

    assert "hear nothing more: it takes no listeners" in caplog.text
    assert (listener.is_closed, ends) == (True, [why])


@pytest.mark.parametrize("error", [PermissionDeniedError("no right to read"), UnknownResourceError("it is not there")])
@pytest.mark.parametrize("begins", ["another session", "what was held back"])
async def test_listener_reports_gap_and_resumes_when_read_permission_is_restored(
    stage: Stage, error: CopycatError, begins: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscription, "PERMISSION_RETRY_SECONDS", 1e-6)
    gaps: list[str] = []
    heard: list[str] = []
    ends: list[CopycatError] = []
    listener = await stage.listener(heard.append, lambda: gaps.append("gap"))
    loop = await stage.subscription.add(print, None, ends.append)
    if begins == "another session":
        stage.session.recoveries.notify(2)
    else:
        stage.subscription.ask_again()
        stage.subscription.ask_again()  # for each event that was held back until the answer is here
    assert stage.called == ["listen", "listen"]
    gaps.clear()
    await stage.answer(error)

    assert (ends, loop.is_closed, gaps) == ([error], True, ["gap"])
    assert stage.called == ["listen", "listen", "unlisten", "listen"]
    await stage.answer(error)
    assert stage.called[4:] == ["listen"]
    assert gaps == ["gap"]  # which is said once
    await stage.answer()
    assert gaps == ["gap", "gap"]
    stage.subscription.notify("news")
    assert heard == ["news"]
    listener.close()


async def test_event_before_deregistration_does_not_suppress_later_gap(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The permission is restored before the cluster learns that the client has deregistered."""
    monkeypatch.setattr(subscription, "PERMISSION_RETRY_SECONDS", 1e-6)
    told: list[str] = []
    await stage.listener(told.append, lambda: told.append("gap"))
    stage.subscription.ask_again()
    stage.futures[-1].set_exception(PermissionDeniedError("no right to read"))
    await asyncio.sleep(0)
    stage.subscription.notify("news")
    await turn()
    assert told == ["gap", "gap", "news"]

    await stage.answer()
    assert told == ["gap", "gap", "news", "gap"]


async def test_closing_denied_listener_stops_registration_retries(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscription, "PERMISSION_RETRY_SECONDS", 1e-6)
    listener = await stage.listener(print, print)
    stage.subscription.ask_again()
    stage.futures[-1].set_exception(PermissionDeniedError("no right to read"))
    await asyncio.sleep(0)
    listener.close()
    await turn()

    assert stage.called.count("listen") == 2


@pytest.mark.parametrize("occasion", ["pause", "refusal", "recovery", "gap"])
async def test_reregistration_while_client_closes_closes_listeners(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, occasion: str
) -> None:
    """A closing client refuses calls one second before it reports the end of its session."""
    monkeypatch.setattr(subscription, "PERMISSION_RETRY_SECONDS", 1e-6)
    listener = await stage.listener(print, print)
    if occasion in ("pause", "refusal"):
        stage.subscription.ask_again()
    stage.error = ClosedError("the client is closed")
    if occasion == "recovery":
        stage.session.recoveries.notify(2)
    elif occasion == "gap":
        stage.subscription.ask_again()
    else:
        await stage.answer(PermissionDeniedError("no right") if occasion == "pause" else NoLeaderError("not sent"))
    await turn()

    assert listener.is_closed
    assert not stage.session.is_watched


async def test_response_from_earlier_session_is_ignored(stage: Stage) -> None:
    await stage.listener(print, print)
    stage.session.recoveries.notify(2)
    old = stage.futures[-1]
    stage.session.recoveries.notify(3)
    old.set_exception(NoLeaderError("not sent"))
    await turn()

    assert stage.called == ["listen", "listen", "listen"]


async def test_only_final_session_loss_closes_listeners(stage: Stage) -> None:
    ends: list[CopycatError] = []
    listener = await stage.listener(print, None, ends.append)
    for loss in (Loss("in doubt", is_over=False), Loss("expired", is_over=True)):
        stage.session.losses.notify(loss)
    assert len(stage.subscription) == 1
    stage.session.losses.notify(Loss("the client was closed", is_over=True, is_last=True))

    assert listener.is_closed
    assert [type(end) for end in ends] == [ClosedError]
    assert not stage.session.is_watched


# -- the end -----------------------------------------------------------------------------------------------------------


async def test_pending_listener_gets_closed_error_when_subscription_ends(stage: Stage) -> None:
    adding = stage.subscription.add(print)
    stage.subscription.end(ClosedError("the handle was closed"))
    stage.futures[0].set_result(None)

    with pytest.raises(ClosedError, match="closed during the registration"):
        await adding


async def test_unexpected_end_is_logged_if_listener_has_no_on_end_callback(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    def broken(error: CopycatError) -> None:
        raise RuntimeError("of on_end")

    await stage.listener()
    await stage.subscription.add(print, None, broken)
    stage.subscription.end(UnknownResourceError("it was deleted"))

    assert "hear nothing more: it was deleted" in caplog.text
    assert "RuntimeError: of on_end" in caplog.text
    assert len(stage.subscription) == 0
