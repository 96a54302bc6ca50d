"""Tests of connections between members, and from members to clients."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

import pytest

from copycat.errors import HandshakeError
from copycat.io.transport.connection import SHARE_BYTES
from copycat.io.transport.transport import Connection
from copycat.raft.protocol.entries import MemberStart
from copycat.raft.protocol.members import Hello
from copycat.raft.protocol.message_wire import decode_message
from copycat.raft.protocol.messages import PollRequest
from copycat.raft.protocol.wire import (
    HEADER_ANSWER,
    HEADER_ENDED,
    HEADER_EVENTS,
    HEADER_KEPT,
    HEADER_QUERY,
    HEADER_QUERY_REFUSED,
    HEADER_REJECTED,
    HEADER_RESULTS,
    REQUEST_BITS,
    Reason,
    Tag,
)
from copycat.raft.server.connections import (
    PATIENCE_MAX,
    QUESTION,
    RETURN_MS,
    UNREAD_BYTES_MAX,
    UNSENT_BYTES_MAX,
    WAITING_BYTES_MAX,
    YOUNG_MS,
    Advice,
    ClientConnection,
    ClientFrames,
    LinkCheck,
    MemberConnections,
    RelayedClient,
)
from copycat.raft.server.directory import next_start
from copycat.testing.simulator.loop import Host, VirtualLoop
from copycat.testing.simulator.network import LinkRule, SimulatedNetwork
from copycat.util.address import Address

# -- link check --------------------------------------------------------------------------------------------------------
#
# Whether a member still hears us, by looking now and then.


NOTHING, ASK, REDIAL = Advice.NOTHING, Advice.ASK, Advice.REDIAL


class Looks:
    """Looks at one member, which has sent so many bytes."""

    def __init__(self) -> None:
        self.hearing = LinkCheck(looks=4)
        self.received = 0

    def look(self, *, told: bool = True, heard: bool = False, receiving: bool = False) -> Advice:
        self.received += heard
        return self.hearing.look(self.received, is_told=told, is_receiving=receiving)

    def until_redialled(self) -> int:
        """How many looks without a word it takes."""
        for count in range(1, 1000):
            if self.look() is REDIAL:
                self.hearing.linked()
                return count
        raise AssertionError("it is never dialled again")


def test_a_member_that_answers_is_left_alone() -> None:
    looks = Looks()
    assert {looks.look(heard=True) for _ in range(100)} == {NOTHING}


def test_a_member_that_is_told_nothing_need_not_speak() -> None:
    looks = Looks()
    assert {looks.look(told=False) for _ in range(100)} == {NOTHING}


def test_a_member_that_does_not_answer_is_asked_once_and_then_called_anew() -> None:
    looks = Looks()
    advice = [looks.look(told=number == 0) for number in range(5)]
    assert advice == [ASK, NOTHING, NOTHING, NOTHING, REDIAL]


def test_a_word_in_time_ends_the_doubt() -> None:
    looks = Looks()
    for _ in range(10):
        assert [looks.look(), looks.look(), looks.look(heard=True)] == [ASK, NOTHING, NOTHING]


def test_what_takes_longer_than_a_link_was_given_is_given_twice_as_long_each_time_until_it_speaks() -> None:
    looks = Looks()
    assert [looks.until_redialled() for _ in range(7)] == [
        4 * patience + 1 for patience in (1, 2, 4, 8, PATIENCE_MAX, PATIENCE_MAX, PATIENCE_MAX)
    ]
    looks.look(heard=True)
    assert looks.until_redialled() == 5


def test_whoever_is_in_the_middle_of_a_frame_and_has_said_nothing_says_so() -> None:
    looks = Looks()
    assert looks.look(told=False, heard=True, receiving=True) is ASK
    assert looks.look(told=True, heard=True, receiving=True) is NOTHING
    assert looks.look(told=False, heard=False, receiving=True) is NOTHING


def test_a_member_that_calls_is_called_back_if_it_owes_a_word_or_calls_again_soon() -> None:
    looks = Looks()
    assert looks.hearing.calls() is NOTHING
    assert looks.hearing.calls() is REDIAL
    looks.hearing.linked()
    assert looks.hearing.calls() is NOTHING
    for _ in range(30):
        looks.look(heard=True)
    assert looks.hearing.calls() is NOTHING
    looks.hearing.linked()
    looks.look()
    assert looks.hearing.calls() is REDIAL


@pytest.mark.parametrize("term", [0, 1, 7])
def test_the_question_is_a_poll_for_a_term_that_is_over(term: int) -> None:
    question = decode_message(QUESTION)
    assert isinstance(question, PollRequest)
    assert question.term <= term


# -- client frames -----------------------------------------------------------------------------------------------------
#
# Clients' frames let pass what members say of their own.


THERE = Address("host-b", 5001)
PACE = 1_250_000  # 10 Mbit/s


class Line:
    """A slow link from a to b, and what b hears, when."""

    def __init__(self, loop: VirtualLoop) -> None:
        self.network = SimulatedNetwork(loop, Random(1))
        self.a, self.b = Host(loop, "a"), Host(loop, "b")
        self.loop = loop
        self.heard: list[tuple[float, bytes]] = []

    async def open(self) -> Connection:
        await self.b.start(self.network.transport(self.b).listen(THERE, lambda _hello, _link: b"", self._hear))
        link = await self.a.start(self.network.transport(self.a).connect(THERE, b"", lambda _link, _frames: None))
        self.network.set_rule(LinkRule(bytes_per_second=PACE))
        return link

    def _hear(self, _link: Connection, frames: list[bytes]) -> None:
        self.heard += [(self.loop.now, frame[:1]) for frame in frames]


def on_a_line(scenario: Callable[[Line], Coroutine[Any, Any, None]]) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        line = Line(loop)
        await scenario(line)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())


def test_a_word_of_a_members_own_never_waits_long_behind_megabytes_of_clients() -> None:
    async def scenario(line: Line) -> None:
        link = await line.open()
        lane = line.a.call(ClientFrames)
        for number in range(100):
            line.a.call(lane.send, link, b"%d" % (number % 10) + bytes(40_000))
        said: list[float] = []
        while len(line.heard) < 100 + len(said):
            said.append(line.loop.now)
            line.a.call(link.send, b"!")
            await asyncio.sleep(0.1)
        came = [when for when, frame in line.heard if frame == b"!"]
        assert max(arrived - sent for sent, arrived in zip(said, came, strict=False)) < 0.15
        assert [frame for _, frame in line.heard if frame != b"!"] == [b"%d" % (n % 10) for n in range(100)]
        assert line.heard[-1][0] < 1.2 * 4_000_000 / PACE  # the link was never idle for long

    on_a_line(scenario)


def test_what_waits_for_a_link_ends_with_it_and_a_link_that_takes_nothing_is_given_up() -> None:
    async def scenario(line: Line) -> None:
        link = await line.open()
        line.b.pause()
        lane = line.a.call(ClientFrames)
        for _ in range((WAITING_BYTES_MAX + 2 * UNSENT_BYTES_MAX) // 1_000_000 + 2):
            assert not link.is_closed
            line.a.call(lane.send, link, bytes(1_000_000))
        assert link.is_closed
        await asyncio.sleep(1)
        assert not lane._waiting

    on_a_line(scenario)


# -- one process a member ----------------------------------------------------------------------------------------------
#
# Of two processes that claim to be the same member, the connected one wins: protocol §2.8.


FIRST, TWIN = MemberStart(3, b"first"), MemberStart(4, b"twin")
TOLD = "another process is connected as b, with the same data or a copy of it: stop one of them"


def hello(life: MemberStart) -> Hello:
    return Hello(role="member", member_id="b", lives={"b": life})


class Call:
    """A connection, as far as it matters here. Nobody hears of its end."""

    is_closed = False

    def close(self) -> None:
        self.is_closed = True


def connected(callers: MemberConnections, life: MemberStart = FIRST, now_ms: int = 0) -> Any:
    connection: Any = Call()
    callers.add(connection, hello(life), now_ms)
    return connection


def check(callers: MemberConnections, life: MemberStart, now_ms: int) -> None:
    """As one that goes by the first."""
    callers.check_only_one(hello(life), FIRST, now_ms)


def test_whoever_is_alone_is_let_in_and_so_is_the_same_process_again() -> None:
    callers = MemberConnections()
    check(callers, TWIN, 0)
    connected(callers)
    check(callers, FIRST, 1)
    check(callers, MemberStart(9, FIRST.mark), 1)  # it counts itself past a start that it has heard of


def test_a_young_connection_proves_that_its_process_lives() -> None:
    callers = MemberConnections()
    connection = connected(callers)
    with pytest.raises(HandshakeError, match=TOLD):
        check(callers, TWIN, YOUNG_MS - 1)
    assert not connection.is_closed


def test_an_old_connection_is_hung_up_on_and_whoever_lives_calls_again() -> None:
    callers = MemberConnections()
    connection = connected(callers)
    with pytest.raises(HandshakeError, match=TOLD):
        check(callers, TWIN, YOUNG_MS)
    assert connection.is_closed
    check(callers, FIRST, YOUNG_MS + 1)
    again = connected(callers, now_ms=YOUNG_MS + 1)
    for now_ms in (YOUNG_MS + 2, YOUNG_MS + RETURN_MS + 1):
        with pytest.raises(HandshakeError, match=TOLD):
            check(callers, TWIN, now_ms)
    assert not again.is_closed


def test_who_does_not_call_again_makes_room_though_the_end_of_its_connection_is_never_heard_of() -> None:
    callers = MemberConnections()
    connected(callers)
    with pytest.raises(HandshakeError, match=TOLD):
        check(callers, TWIN, YOUNG_MS)
    with pytest.raises(HandshakeError, match=TOLD):
        check(callers, TWIN, YOUNG_MS + RETURN_MS - 1)
    check(callers, TWIN, YOUNG_MS + RETURN_MS)


def test_a_connection_that_had_ended_when_it_said_hello_keeps_nobody_out() -> None:
    callers = MemberConnections()
    connection: Any = Call()
    connection.close()
    callers.add(connection, hello(FIRST), 0)
    check(callers, TWIN, YOUNG_MS - 1)


def test_other_members_are_no_twins() -> None:
    callers = MemberConnections()
    connected(callers)
    callers.check_only_one(Hello(role="member", member_id="c", lives={"c": TWIN}), None, 1)


def test_those_of_whom_a_later_start_is_known_are_to_say_hello_again() -> None:
    callers = MemberConnections()
    earlier, renewed = connected(callers), connected(callers, MemberStart(2, TWIN.mark))
    callers.hang_up_on_earlier({"b": TWIN})
    assert earlier.is_closed
    assert not renewed.is_closed  # it is that very process


def test_a_start_is_counted_from_the_latest_and_marked_anew() -> None:
    chance = random.Random(1)
    first = next_start(None, chance)
    second = next_start(first, chance)
    assert (first.number, second.number) == (1, 2)
    assert len({first.mark, second.mark}) == 2


# -- client connections ------------------------------------------------------------------------------------------------
#
# What a server sends the clients of one connection that has no room for all of it.


class Pipe:
    """A connection that is full when anything was flushed, until it is read."""

    def __init__(self) -> None:
        self.frames: list[bytes] = []
        self.buffered_bytes = 0
        self.writable = True

    def send(self, frame: bytes) -> None:
        self.send_many([frame])

    def send_many(self, frames: list[bytes]) -> None:
        self.frames += frames
        self.buffered_bytes += sum(map(len, frames))

    def send_now(self, frames: list[bytes]) -> None:
        self.send_many(frames)
        self.flush()

    def flush(self) -> None:
        self.writable = False

    def take(self) -> list[bytes]:
        frames, self.frames = self.frames, []
        self.buffered_bytes, self.writable = 0, True
        return frames


class Pipes:
    """The connections to other members."""

    def __init__(self) -> None:
        self.sent: list[str] = []
        self.flushed = 0

    def send(self, member: str, _frame: bytes) -> bool:
        self.sent.append(member)
        return True

    def flush(self) -> None:
        self.flushed += 1


def results(session: int, size: int = SHARE_BYTES) -> bytes:
    return HEADER_RESULTS.pack(Tag.RESULTS, session, 1, 1, 1, 0) + bytes(size)


def answer(client: int, size: int = SHARE_BYTES) -> bytes:
    return HEADER_ANSWER.pack(Tag.ANSWER, (client << REQUEST_BITS) + 1, 1, 0) + bytes(size)


def full() -> tuple[ClientConnection, Any]:
    """A connection of sessions 5 and 6, which have asked as clients 0 and 1; there is no room on it."""
    pipe: Any = Pipe()
    client = ClientConnection(1, pipe)
    for number, session in enumerate((5, 6)):
        client.delivered[session] = -1
        client.asked(HEADER_QUERY.pack(Tag.QUERY, (number << REQUEST_BITS) + 1, session, 0, 0, 0, 1))
    client.send(results(9))
    assert not pipe.writable
    pipe.frames.clear()
    return client, pipe


def drain(client: ClientConnection, pipe: Any) -> list[bytes]:
    """Everything that waits, in the order in which it leaves."""
    sent = pipe.take()
    while client.queue.lines:
        client.queue.send_waiting()
        sent += pipe.take()
    return [*sent]


def test_clients_take_turns_and_each_hears_in_order() -> None:
    client, pipe = full()
    first = [answer(0), results(5), answer(0), HEADER_ENDED.pack(Tag.ENDED, 5, 0)]
    second = [results(6), answer(1)]
    client.answer(first)
    client.answer(second)
    sent = drain(client, pipe)
    assert [each for each in sent if each in first] == first
    assert [each for each in sent if each in second] == second
    assert sent.index(second[0]) < sent.index(first[1])


def test_small_answers_and_word_of_sessions_kept_alive_go_first() -> None:
    client, pipe = full()
    client.answer([answer(0)] * 3)
    small = [answer(1, 10), HEADER_KEPT.pack(Tag.KEPT, 0)]
    client.answer(small)
    assert pipe.frames == small


def test_who_has_more_than_its_share_waiting_is_told_to_ask_again_later_and_others_are_not() -> None:
    client, pipe = full()
    for _ in range(UNREAD_BYTES_MAX // SHARE_BYTES + 1):
        client.send(answer(0))
    client.send(results(5))
    client.send(answer(1))
    sent = drain(client, pipe)
    assert not client.has_missed
    assert sum(map(len, sent)) <= UNREAD_BYTES_MAX + 2 * SHARE_BYTES
    refused, rejected = dict.fromkeys(frame for frame in sent if len(frame) < 100)
    assert HEADER_QUERY_REFUSED.unpack(refused) == (Tag.QUERY_REFUSED, 1, Reason.OVERLOADED)
    assert HEADER_REJECTED.unpack(rejected) == (Tag.REJECTED, 5, 1, Reason.OVERLOADED)
    assert sent.count(answer(1)) == 1


def test_who_reads_nothing_at_all_misses_frames_in_the_end() -> None:
    client, pipe = full()
    large = HEADER_EVENTS.pack(Tag.EVENTS, 5, 0) + bytes(SHARE_BYTES)
    for _ in range(UNREAD_BYTES_MAX // SHARE_BYTES + 1):
        client.send(large)
    assert client.has_missed
    assert len(drain(client, pipe)) <= UNREAD_BYTES_MAX // SHARE_BYTES


def test_what_waits_for_a_session_that_moved_is_not_sent_here() -> None:
    client, pipe = full()
    client.answer([answer(0), results(5), answer(1)])
    client.moved(5)
    assert drain(client, pipe) == [answer(1)]


def test_answers_for_clients_of_one_follower_leave_together() -> None:
    peers: Any = Pipes()
    for route in (1, 2):
        RelayedClient("b", route, peers).answer([answer(0, 1), answer(1, 1)])
    assert (peers.sent, peers.flushed) == (["b"] * 4, 0)
    RelayedClient("b", 1, peers).flush()
    assert peers.flushed == 1
