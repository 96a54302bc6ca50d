"""Tests that a message above the client's or server's `max_frame` fails without closing the connection."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest

from copycat import Command, Executor, Query, StateMachine
from copycat.errors import Outcome, TooLargeError
from copycat.io.transport import LocalRegistry, LocalTransport
from copycat.raft import RaftClient, RaftServer
from copycat.raft.client.in_flight import REFUSAL_ERRORS
from copycat.raft.client.options import ClientState
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.operations import RESULTS_TOO_LARGE
from copycat.raft.protocol.wire import Tag, oversized_frame_replacement
from copycat.raft.server import connections as client_connections
from tests.raft.server.held_levels import hold_levels
from tests.support.waiting import wait_until

FRAME, LARGE = 100_000, 300_000


@dataclass
class Swap(Command[Any], id=1):
    data: Any


@dataclass
class Get(Query[Any], id=2):
    pass


@dataclass
class Tell(Command[int], id=3):
    """Publishes so many events of so many bytes each to its own session."""

    count: int
    size: int


@dataclass
class Count(Query[int], id=4):
    pass


class Cell(StateMachine, name="test.too-large.cell", version=1):
    def __init__(self) -> None:
        self.last: Any = None

    def configure(self, executor: Executor) -> None:
        self._executor = executor
        executor.register(Swap, self.swap)
        executor.register(Get, lambda commit, query: self.last)
        executor.register(Tell, self.tell)
        executor.register(Count, lambda commit, query: len(self.last or b""))

    def swap(self, commit: Any, command: Swap) -> Any:
        before, self.last = self.last, command.data
        return before

    def tell(self, commit: Any, command: Tell) -> int:
        for _ in range(command.count):
            self._executor.publish(commit.session, 7, 9, bytes(command.size))
        return command.count


class Harness:
    """A server, a client without limits, and two that share a connection on which frames are small at one end."""

    def __init__(self, small_end: str) -> None:
        registry = LocalRegistry()
        sizes: dict[str, Any] = {"max_frame": FRAME}
        wide = LocalTransport(registry)
        at_server = LocalTransport(registry, **(sizes if small_end == "server" else {}))
        shared = LocalTransport(registry, **(sizes if small_end == "client" else {}))
        self.server = RaftServer("a", "a=a:1", Cell, listen="a:1", transport=at_server)
        self.writer = RaftClient("a:1", transport=wide)
        self.asker, self.other = (RaftClient("a:1", transport=shared) for _ in range(2))
        self.states: list[ClientState] = []

    async def __aenter__(self) -> "Harness":
        for each in (self.server, self.writer, self.asker, self.other):
            await each.open()
        self.other.on_state_change(self.states.append)
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self.states == []  # whatever happened, it was the other's
        for each in (self.other, self.asker, self.writer, self.server):
            await each.close()

    async def fill(self, size: int) -> None:
        """The cell holds so many bytes, put together of what passes everywhere."""
        machine: Any = self.server.driver.executor.machines.hosts[0].machine  # type: ignore[union-attr]  # it runs
        machine.last = bytes(size)


async def test_oversized_command_fails_immediately_and_later_commands_succeed() -> None:
    async with Harness("client") as harness:
        with pytest.raises(TooLargeError, match=r"exceeds the limit of \d+: .* max_frame="):
            await harness.asker.submit(Swap(bytes(FRAME)))
        calls = [harness.asker.submit(Swap(bytes(FRAME // 3))) for _ in range(10)]  # too large together
        await asyncio.gather(*calls)
        assert await harness.asker.submit(Count()) == FRAME // 3


@pytest.mark.parametrize("end", ["client", "server"])
async def test_oversized_query_result_fails_without_affecting_its_batch(end: str) -> None:
    async with Harness(end) as harness:
        await harness.fill(LARGE)
        small, large, last = (harness.asker.submit(each) for each in (Count(), Get(), Count()))
        with pytest.raises(TooLargeError, match="max_frame="):
            await large
        assert (await small, await last) == (LARGE, LARGE)
        assert await harness.other.submit(Count()) == LARGE


@pytest.mark.parametrize("end", ["client", "server"])
async def test_oversized_command_result_reports_outcome_applied(end: str) -> None:
    async with Harness(end) as harness:
        await harness.fill(LARGE)
        with pytest.raises(TooLargeError, match="max_frame=") as caught:
            await harness.asker.submit(Swap(b"x"))
        assert caught.value.outcome is Outcome.APPLIED
        assert await harness.asker.submit(Swap(b"y")) == b"x"


@pytest.mark.parametrize("end", ["client", "server"])
async def test_oversized_event_ends_the_session_but_many_small_events_do_not(end: str) -> None:
    async with Harness(end) as harness:
        heard: list[int] = []
        harness.asker.listen(0, 7, lambda index, event, arguments: heard.append(len(arguments[0])))
        losses: list[str] = []
        harness.asker.on_loss(lambda loss: losses.append(loss.why))
        await harness.asker.submit(Tell(50, FRAME // 10))
        await wait_until(lambda: len(heard) == 50)
        assert losses == []
        harness.asker.submit(Tell(1, LARGE)).add_done_callback(lambda call: call.exception())
        await wait_until(lambda: bool(losses) and harness.asker.state is ClientState.CONNECTED)
        assert "max_frame=" in losses[0]
        assert await harness.asker.submit(Tell(1, 1)) == 1


@pytest.mark.parametrize("tag", [Tag.ANSWER, Tag.RESULTS, Tag.EVENTS])
def test_oversized_frame_that_cannot_be_parsed_gets_no_substitute_frame(tag: Tag) -> None:
    assert oversized_frame_replacement(bytes([tag]), LARGE, FRAME) is None
    assert oversized_frame_replacement(b"", LARGE, FRAME) is None
    assert oversized_frame_replacement(bytes([Tag.LEADER]) * 64, LARGE, FRAME) is None


@pytest.mark.long
@pytest.mark.parametrize("small_end", ["client", "server"])
async def test_only_the_command_with_an_oversized_result_fails_in_a_batch(small_end: str) -> None:
    async with Harness(small_end) as harness:
        await harness.fill(LARGE)
        large, small = harness.asker.submit(Swap(b"")), harness.asker.submit(Tell(0, 0))
        with pytest.raises(TooLargeError, match="max_frame=") as caught:
            await large
        assert (caught.value.outcome, await small) == (Outcome.APPLIED, 0)


@pytest.mark.parametrize("small_end", ["client", "server"])
async def test_oversized_batch_response_has_unknown_outcomes_at_an_older_feature_level(
    small_end: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At this level, results cannot be split. Any of the commands may have been refused, so no outcome is known."""
    hold_levels(monkeypatch, Level.RESULTS_IN_PARTS - 1)
    async with Harness(small_end) as harness:
        await harness.fill(LARGE)
        calls = harness.asker.submit(Swap(b"")), harness.asker.submit(Tell(0, 0))
        errors = await asyncio.gather(*calls, return_exceptions=True)
        assert [(type(error), getattr(error, "outcome", None)) for error in errors] == [
            (TooLargeError, Outcome.UNKNOWN)
        ] * 2


async def test_results_exceeding_the_unread_bytes_limit_all_arrive_eventually(monkeypatch: pytest.MonkeyPatch) -> None:
    """The client acknowledges the received results, and requests the remaining results until all have arrived."""
    monkeypatch.setattr(client_connections, "UNREAD_BYTES_MAX", 4 * FRAME)
    async with Harness("client") as harness:
        values = [bytes([number]) * (FRAME // 2) for number in range(40)]
        await harness.asker.submit(Swap(values[0]))
        swapped = await asyncio.gather(*(harness.asker.submit(Swap(value)) for value in [*values[1:], b""]))
        assert swapped == values


def test_results_too_large_error_is_not_listed_as_a_refusal() -> None:
    """Clients recognize refusals by name, and report that a refused command was not applied."""
    assert RESULTS_TOO_LARGE not in REFUSAL_ERRORS
