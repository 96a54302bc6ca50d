"""Tests of DistributedLeaderElection listeners.

The listeners of a handle form one candidate, and are notified when it gains or loses leadership.
"""

import asyncio
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest

from copycat.coordination import DistributedLeaderElection
from copycat.errors import (
    ClosedError,
    UnknownResourceError,
)
from copycat.testing.simulator.loop import VirtualLoop
from tests.support.claims import (
    assert_nothing_is_left,
    call_first,
    cancel_and_wait,
    client,
    handles,
    holder,
    start_candidate,
    waiting_sessions,
)
from tests.support.replicas import Replicas
from tests.support.waiting import turns


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedLeaderElection, count=2)


@pytest.fixture
def election(elections: list[DistributedLeaderElection]) -> DistributedLeaderElection:
    return elections[0]


class EventRecorder:
    """What the listeners of an election heard."""

    def __init__(self) -> None:
        self.heard: list[tuple[str, int]] = []

    def elected(self, epoch: int) -> None:
        self.heard.append(("elected", epoch))

    def lost(self, epoch: int) -> None:
        self.heard.append(("lost", epoch))

    @property
    def words(self) -> list[str]:
        return [word for word, _ in self.heard]


async def test_on_election_campaigns_and_calls_listener_when_elected(
    elections: list[DistributedLeaderElection], replicas: Replicas
) -> None:
    ears = [EventRecorder() for _ in elections]
    listeners = [
        await election.on_election(ear.elected, on_lost=ear.lost) for election, ear in zip(elections, ears, strict=True)
    ]
    await turns()
    assert [ear.words for ear in ears] == [["elected"], [], []]

    listeners[0].close()
    listeners[0].close()
    await turns()
    assert [ear.words for ear in ears] == [["elected"], ["elected"], []]
    assert ears[0].heard[0][1] < ears[1].heard[0][1]
    for listener in listeners[1:]:
        listener.close()
    await turns()
    assert_nothing_is_left(replicas, *elections)


async def test_listeners_of_one_handle_share_a_single_candidacy(
    election: DistributedLeaderElection, replicas: Replicas
) -> None:
    first, second = EventRecorder(), EventRecorder()
    one, two = await asyncio.gather(election.on_election(first.elected), election.on_election(second.elected))
    await turns()
    assert first.heard == second.heard
    assert len(first.heard) == 1

    one.close()
    await turns()
    assert holder(replicas) is not None
    two.close()
    await turns()
    assert_nothing_is_left(replicas, election)


async def test_listener_added_while_leading_is_notified_of_current_term(election: DistributedLeaderElection) -> None:
    first, second = EventRecorder(), EventRecorder()
    await election.on_election(first.elected)
    await turns()
    await election.on_election(second.elected)
    await turns()

    assert second.heard == first.heard


@pytest.mark.parametrize("loss", ["lose", "expire"])
async def test_listener_is_notified_of_loss_and_campaigns_again(
    election: DistributedLeaderElection, replicas: Replicas, loss: str
) -> None:
    ear = EventRecorder()
    listener = await election.on_election(ear.elected, on_lost=ear.lost)
    await turns()
    getattr(client(election), loss)()
    client(election).resume()
    await turns()

    assert ear.words == ["elected", "lost", "elected"]
    assert ear.heard[0][1] == ear.heard[1][1] < ear.heard[2][1]
    listener.close()
    await turns()
    assert_nothing_is_left(replicas, election)


async def test_waiting_listener_campaigns_again_after_session_expiry(
    elections: list[DistributedLeaderElection], replicas: Replicas
) -> None:
    ear = EventRecorder()
    leading = await start_candidate(elections[0])
    await elections[1].on_election(ear.elected)
    client(elections[1]).expire()
    await turns()

    assert waiting_sessions(replicas) == [client(elections[1]).session]
    await cancel_and_wait(leading)
    await turns()
    assert ear.words == ["elected"]


async def test_listeners_added_during_session_loss_campaign_in_next_session(
    election: DistributedLeaderElection, replicas: Replicas
) -> None:
    ears = EventRecorder(), EventRecorder()
    standing = [election.on_election(ear.elected) for ear in ears]
    client(election).expire()
    listeners = await asyncio.gather(*standing)
    await turns()

    assert holder(replicas) == client(election).session
    assert [ear.words for ear in ears] == [["elected"], ["elected"]]
    for listener in listeners:
        listener.close()
    await turns()
    assert_nothing_is_left(replicas, election)


async def test_resign_calls_on_lost_and_campaigns_again(
    elections: list[DistributedLeaderElection], replicas: Replicas
) -> None:
    ear = EventRecorder()
    await elections[0].on_election(ear.elected, on_lost=ear.lost)
    leading = await start_candidate(elections[1])
    assert await elections[0].resign() is True
    await turns()

    assert ear.words == ["elected", "lost"]
    assert waiting_sessions(replicas) == [client(elections[0]).session]
    await cancel_and_wait(leading)
    await turns()
    assert ear.words == ["elected", "lost", "elected"]


async def test_later_listeners_skip_election_event_if_first_listener_resigns(
    elections: list[DistributedLeaderElection],
) -> None:
    second = EventRecorder()
    leading = await start_candidate(elections[1])
    await elections[0].on_election(lambda epoch: elections[0].resign(epoch))
    await elections[0].on_election(second.elected, on_lost=second.lost)
    behind = await start_candidate(elections[2])
    await cancel_and_wait(leading)
    await turns()

    assert second.words == ["lost"]
    await cancel_and_wait(behind)


async def test_a_listener_may_close_itself_when_elected(
    elections: list[DistributedLeaderElection], replicas: Replicas
) -> None:
    listeners: list[Any] = []
    leading = await start_candidate(elections[1])
    listeners.append(await elections[0].on_election(lambda _: listeners[0].close()))
    await cancel_and_wait(leading)
    await turns()

    assert_nothing_is_left(replicas, *elections)


async def test_replacing_listeners_inside_on_lost_leaves_a_single_candidacy(
    election: DistributedLeaderElection, replicas: Replicas
) -> None:
    listeners: list[Any] = []
    added: list[Any] = []

    def lost(epoch: int) -> None:
        listeners[0].close()
        added.append(election.on_election(EventRecorder().elected))

    listeners.append(await election.on_election(EventRecorder().elected, on_lost=lost))
    await turns()
    client(election).lose()
    client(election).resume()
    await turns()

    assert (len(election._pending_requests) + len(election._grants), waiting_sessions(replicas)) == (1, [])
    (await added[0]).close()
    await turns()
    assert_nothing_is_left(replicas, election)


async def test_term_lost_before_notification_is_not_reported_to_listeners(
    election: DistributedLeaderElection, replicas: Replicas
) -> None:
    ear = EventRecorder()
    adding = election.on_election(ear.elected, on_lost=ear.lost)
    claim = election._candidacy._request
    assert claim is not None

    def lose(_: object) -> None:
        client(election).lose()
        client(election).resume()

    call_first(claim, lose)
    await adding
    await turns()

    assert ear.words == ["elected"]
    assert holder(replicas) == client(election).session
    assert ear.heard == [("elected", await election.epoch())]


async def test_async_listener_can_await_calls_on_its_election(election: DistributedLeaderElection) -> None:
    heard: list[bool] = []

    async def elected(epoch: int) -> None:
        heard.append(await election.is_leader(epoch))

    async def lost(epoch: int) -> None:
        heard.append(await election.is_leader(epoch))

    await election.on_election(elected, on_lost=lost)
    await turns()
    client(election).lose()
    client(election).resume()
    await turns()

    assert heard == [True, False, True]


async def test_listener_exception_does_not_affect_other_listeners(
    election: DistributedLeaderElection, caplog: pytest.LogCaptureFixture
) -> None:
    ear = EventRecorder()
    await asyncio.gather(
        election.on_election(broken, on_lost=broken), election.on_election(ear.elected, on_lost=ear.lost)
    )
    await turns()

    assert ear.words == ["elected", "lost"]
    assert caplog.text.count("RuntimeError: of the listener") == 2


async def broken_later(epoch: int) -> None:
    await asyncio.sleep(0)
    raise RuntimeError("of the listener")


def broken(epoch: int) -> None:
    raise RuntimeError("of the listener")


@pytest.mark.parametrize("callback", [broken, broken_later])
def test_leader_resigns_and_backs_off_when_its_listener_raises(
    callback: Callable[[int], object], caplog: pytest.LogCaptureFixture
) -> None:
    """The backoff grows, so that a sole candidate does not run in a tight loop."""

    async def main() -> list[float]:
        loop = asyncio.get_running_loop()
        elections = await handles(Replicas(DistributedLeaderElection), DistributedLeaderElection, 2)
        begun: list[float] = []

        def elected(epoch: int) -> object:
            begun.append(loop.time())
            return callback(epoch)

        ear = EventRecorder()
        listener = await elections[0].on_election(elected, on_lost=ear.lost)
        other = await elections[1].on_election(ear.elected)
        await turns()
        assert ear.words == ["lost", "elected"]
        other.close()
        await asyncio.sleep(100)
        listener.close()
        assert await elections[0].epoch() == 0
        await asyncio.sleep(200)
        return begun

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        begun = runner.run(main())

    assert [round(after - before) for before, after in pairwise(begun)] == [1, 2, 4, 8, 16, 32]
    assert caplog.text.count("RuntimeError: of the listener") == len(begun)


async def test_adding_a_listener_ends_backoff_early(election: DistributedLeaderElection) -> None:
    ear = EventRecorder()
    await election.on_election(broken)
    await turns()
    assert await election.epoch() == 0

    await election.on_election(ear.elected)
    await turns()
    assert ear.words == ["elected"]


async def test_listener_exception_from_old_term_does_not_end_new_term(
    election: DistributedLeaderElection,
) -> None:
    ear = EventRecorder()

    async def fail_when_over(epoch: int) -> None:
        ear.elected(epoch)
        while await election.is_leader(epoch):
            pass
        raise RuntimeError("it is over")

    await election.on_election(fail_when_over, on_lost=ear.lost)
    await turns()
    await election.resign()
    await turns()

    assert ear.words == ["elected", "lost", "elected"]


async def test_on_election_rejects_non_callable_listener(
    election: DistributedLeaderElection, replicas: Replicas
) -> None:
    nothing: Any = 1
    for arguments in ({"callback": nothing}, {"callback": print, "on_lost": nothing}):
        with pytest.raises(TypeError, match="must be callable"):
            election.on_election(**arguments)
    assert_nothing_is_left(replicas, election)


async def test_listener_is_removed_if_campaign_fails(election: DistributedLeaderElection) -> None:
    await election.delete()

    with pytest.raises(UnknownResourceError):
        await election.on_election(print)
    assert len(election._candidacy._election_listeners) == 0


async def test_closing_handle_resigns_and_cancels_listener_tasks(
    elections: list[DistributedLeaderElection], replicas: Replicas
) -> None:
    ended: list[bool] = []

    async def elected(epoch: int) -> None:
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            ended.append(True)

    await elections[0].on_election(elected)
    await turns()
    twin = elections[0].with_timeout(1)
    await elections[0].close()

    assert ended == [True]
    assert_nothing_is_left(replicas, *elections)
    for handle in (elections[0], twin):
        with pytest.raises(ClosedError):
            handle.on_election(print)
    with pytest.raises(ClosedError):
        elections[0].resign()


async def test_listener_survives_closing_the_with_timeout_handle_that_added_it(
    election: DistributedLeaderElection, replicas: Replicas
) -> None:
    twin = election.with_timeout(1)
    listener = await twin.on_election(EventRecorder().elected)
    await turns()
    await twin.close()
    assert holder(replicas) is not None
    listener.close()
    await turns()
    assert_nothing_is_left(replicas, election)


async def test_calling_a_listener_returns_the_result_of_its_callback(election: DistributedLeaderElection) -> None:
    epochs: list[int] = []

    async def record(epoch: int) -> None:
        epochs.append(epoch)

    plain: Any = await election.on_election(lambda epoch: epoch + 1)
    awaited: Any = await election.on_election(record)
    await turns()
    epochs.clear()

    await awaited(7)
    await asyncio.create_task(awaited(8))
    assert (epochs, plain(7)) == ([7, 8], 8)
