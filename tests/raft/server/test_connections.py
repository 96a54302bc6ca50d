"""Tests of connections between members, and from members to clients."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

import pytest

from copycat.errors import HandshakeError
from copycat.io.transport.connection import SENDER_BYTES_PER_ROUND
from copycat.io.transport.transport import Connection
from copycat.raft.protocol.entries import MemberStart
from copycat.raft.protocol.members import Hello
from copycat.raft.protocol.message_wire import decode_message
from copycat.raft.protocol.messages import PreVoteRequest
from copycat.raft.protocol.wire import (
    HEADER_ANSWER,
    HEADER_EVENTS,
    HEADER_KEEP_ALIVE_ACK,
    HEADER_QUERY,
    HEADER_QUERY_REFUSED,
    HEADER_REJECTED,
    HEADER_RESULTS,
    HEADER_SESSION_ENDED,
    REQUEST_BITS,
    Reason,
    Tag,
)
from copycat.raft.server.connections import (
    LINK_QUEUE_BYTES_MAX,
    LINK_SEND_BUFFER_BYTES_MAX,
    PROBE_FRAME,
    RECENT_CONNECTION_MS,
    RECONNECT_GRACE_MS,
    SILENCE_LIMIT_MULTIPLIER_MAX,
    UNREAD_BYTES_MAX,
    ClientConnection,
    ClientFrameQueue,
    LinkAction,
    LinkMonitor,
    MemberConnections,
    RelayedClient,
)
from copycat.raft.server.storage.directory import new_process_start_record
from copycat.testing.simulator.loop import Host, VirtualLoop
from copycat.testing.simulator.network import LinkRule, SimulatedNetwork
from copycat.util.address import Address

# -- link check --------------------------------------------------------------------------------------------------------
#
# Whether a member still hears us, by looking now and then.


NOTHING, ASK, REDIAL = LinkAction.NOTHING, LinkAction.PROBE, LinkAction.REDIAL


class LinkObserver:
    """Looks at one member, which has sent so many bytes."""

    def __init__(self) -> None:
        self.hearing = LinkMonitor(silent_checks_max=4)
        self.received = 0

    def look(self, *, told: bool = True, heard: bool = False, receiving: bool = False) -> LinkAction:
        self.received += heard
        return self.hearing.check(self.received, has_sent=told, is_receiving=receiving)

    def until_redialled(self) -> int:
        """How many looks without a word it takes."""
        for count in range(1, 1000):
            if self.look() is REDIAL:
                self.hearing.reset()
                return count
        raise AssertionError("it is never dialled again")


def test_responsive_peer_is_not_probed_or_redialed() -> None:
    looks = LinkObserver()
    assert {looks.look(heard=True) for _ in range(100)} == {NOTHING}


def test_silent_peer_is_not_probed_if_nothing_was_sent_to_it() -> None:
    looks = LinkObserver()
    assert {looks.look(told=False) for _ in range(100)} == {NOTHING}


def test_unresponsive_peer_is_probed_once_then_redialed() -> None:
    looks = LinkObserver()
    advice = [looks.look(told=number == 0) for number in range(5)]
    assert advice == [ASK, NOTHING, NOTHING, NOTHING, REDIAL]


def test_timely_response_to_probe_prevents_redial() -> None:
    looks = LinkObserver()
    for _ in range(10):
        assert [looks.look(), looks.look(), looks.look(heard=True)] == [ASK, NOTHING, NOTHING]


def test_redial_timeout_doubles_until_peer_responds() -> None:
    looks = LinkObserver()
    assert [looks.until_redialled() for _ in range(7)] == [
        4 * patience + 1
        for patience in (
            1,
            2,
            4,
            8,
            SILENCE_LIMIT_MULTIPLIER_MAX,
            SILENCE_LIMIT_MULTIPLIER_MAX,
            SILENCE_LIMIT_MULTIPLIER_MAX,
        )
    ]
    looks.look(heard=True)
    assert looks.until_redialled() == 5


def test_silent_member_sends_probe_while_receiving_a_long_frame() -> None:
    looks = LinkObserver()
    assert looks.look(told=False, heard=True, receiving=True) is ASK
    assert looks.look(told=True, heard=True, receiving=True) is NOTHING
    assert looks.look(told=False, heard=False, receiving=True) is NOTHING


def test_incoming_connection_triggers_redial_if_peer_is_unresponsive_or_reconnects_soon() -> None:
    looks = LinkObserver()
    assert looks.hearing.on_inbound_connection() is NOTHING
    assert looks.hearing.on_inbound_connection() is REDIAL
    looks.hearing.reset()
    assert looks.hearing.on_inbound_connection() is NOTHING
    for _ in range(30):
        looks.look(heard=True)
    assert looks.hearing.on_inbound_connection() is NOTHING
    looks.hearing.reset()
    looks.look()
    assert looks.hearing.on_inbound_connection() is REDIAL


@pytest.mark.parametrize("term", [0, 1, 7])
def test_liveness_probe_is_pre_vote_request_for_past_term(term: int) -> None:
    question = decode_message(PROBE_FRAME)
    assert isinstance(question, PreVoteRequest)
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


def test_member_frames_are_not_delayed_by_bulk_client_frames() -> None:
    async def scenario(line: Line) -> None:
        link = await line.open()
        lane = line.a.call(ClientFrameQueue)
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


def test_stalled_link_is_closed_and_its_queued_frames_are_dropped() -> None:
    async def scenario(line: Line) -> None:
        link = await line.open()
        line.b.pause()
        lane = line.a.call(ClientFrameQueue)
        for _ in range((LINK_QUEUE_BYTES_MAX + 2 * LINK_SEND_BUFFER_BYTES_MAX) // 1_000_000 + 2):
            assert not link.is_closed
            line.a.call(lane.send, link, bytes(1_000_000))
        assert link.is_closed
        await asyncio.sleep(1)
        assert not lane._queues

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
    callers.reject_duplicate_process(hello(life), FIRST, now_ms)


def test_first_process_of_a_member_is_accepted_and_may_reconnect() -> None:
    callers = MemberConnections()
    check(callers, TWIN, 0)
    connected(callers)
    check(callers, FIRST, 1)
    check(callers, MemberStart(9, FIRST.mark), 1)  # it counts itself past a start that it has heard of


def test_duplicate_process_is_refused_while_first_connection_is_recent() -> None:
    callers = MemberConnections()
    connection = connected(callers)
    with pytest.raises(HandshakeError, match=TOLD):
        check(callers, TWIN, RECENT_CONNECTION_MS - 1)
    assert not connection.is_closed


def test_duplicate_process_closes_old_connection_but_first_process_can_reconnect() -> None:
    callers = MemberConnections()
    connection = connected(callers)
    with pytest.raises(HandshakeError, match=TOLD):
        check(callers, TWIN, RECENT_CONNECTION_MS)
    assert connection.is_closed
    check(callers, FIRST, RECENT_CONNECTION_MS + 1)
    again = connected(callers, now_ms=RECENT_CONNECTION_MS + 1)
    for now_ms in (RECENT_CONNECTION_MS + 2, RECENT_CONNECTION_MS + RECONNECT_GRACE_MS + 1):
        with pytest.raises(HandshakeError, match=TOLD):
            check(callers, TWIN, now_ms)
    assert not again.is_closed


def test_duplicate_process_is_accepted_if_first_process_does_not_reconnect_in_time() -> None:
    callers = MemberConnections()
    connected(callers)
    with pytest.raises(HandshakeError, match=TOLD):
        check(callers, TWIN, RECENT_CONNECTION_MS)
    with pytest.raises(HandshakeError, match=TOLD):
        check(callers, TWIN, RECENT_CONNECTION_MS + RECONNECT_GRACE_MS - 1)
    check(callers, TWIN, RECENT_CONNECTION_MS + RECONNECT_GRACE_MS)


def test_connection_closed_before_handshake_does_not_block_another_process() -> None:
    callers = MemberConnections()
    connection: Any = Call()
    connection.close()
    callers.add(connection, hello(FIRST), 0)
    check(callers, TWIN, RECENT_CONNECTION_MS - 1)


def test_different_member_is_not_treated_as_duplicate_process() -> None:
    callers = MemberConnections()
    connected(callers)
    callers.reject_duplicate_process(Hello(role="member", member_id="c", lives={"c": TWIN}), None, 1)


def test_connections_from_earlier_starts_of_a_member_are_closed() -> None:
    callers = MemberConnections()
    earlier, renewed = connected(callers), connected(callers, MemberStart(2, TWIN.mark))
    callers.disconnect_superseded_processes({"b": TWIN})
    assert earlier.is_closed
    assert not renewed.is_closed  # it is that very process


def test_next_start_increments_counter_and_draws_new_random_mark() -> None:
    chance = random.Random(1)
    first = new_process_start_record(None, chance)
    second = new_process_start_record(first, chance)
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


def results(session: int, size: int = SENDER_BYTES_PER_ROUND) -> bytes:
    return HEADER_RESULTS.pack(Tag.RESULTS, session, 1, 1, 1, 0) + bytes(size)


def answer(client: int, size: int = SENDER_BYTES_PER_ROUND) -> bytes:
    return HEADER_ANSWER.pack(Tag.ANSWER, (client << REQUEST_BITS) + 1, 1, 0) + bytes(size)


def full() -> tuple[ClientConnection, Any]:
    """A connection of sessions 5 and 6, which have asked as clients 0 and 1; there is no room on it."""
    pipe: Any = Pipe()
    client = ClientConnection(1, pipe)
    for number, session in enumerate((5, 6)):
        client.client_number_by_session[session] = -1
        client.record_query_sender(HEADER_QUERY.pack(Tag.QUERY, (number << REQUEST_BITS) + 1, session, 0, 0, 0, 1))
    client.send(results(9))
    assert not pipe.writable
    pipe.frames.clear()
    return client, pipe


def drain(client: ClientConnection, pipe: Any) -> list[bytes]:
    """Everything that waits, in the order in which it leaves."""
    sent = pipe.take()
    while client.queue.sender_queues:
        client.queue.send_queued_frames()
        sent += pipe.take()
    return [*sent]


def test_relayed_clients_are_served_round_robin_in_per_client_order() -> None:
    client, pipe = full()
    first = [answer(0), results(5), answer(0), HEADER_SESSION_ENDED.pack(Tag.ENDED, 5, 0)]
    second = [results(6), answer(1)]
    client.send_responses(first)
    client.send_responses(second)
    sent = drain(client, pipe)
    assert [each for each in sent if each in first] == first
    assert [each for each in sent if each in second] == second
    assert sent.index(second[0]) < sent.index(first[1])


def test_small_responses_and_keep_alive_acks_bypass_the_queue() -> None:
    client, pipe = full()
    client.send_responses([answer(0)] * 3)
    small = [answer(1, 10), HEADER_KEEP_ALIVE_ACK.pack(Tag.KEPT, 0)]
    client.send_responses(small)
    assert pipe.frames == small


def test_only_client_over_its_queue_share_is_refused_as_overloaded() -> None:
    client, pipe = full()
    for _ in range(UNREAD_BYTES_MAX // SENDER_BYTES_PER_ROUND + 1):
        client.send(answer(0))
    client.send(results(5))
    client.send(answer(1))
    sent = drain(client, pipe)
    assert not client.has_dropped_responses
    assert sum(map(len, sent)) <= UNREAD_BYTES_MAX + 2 * SENDER_BYTES_PER_ROUND
    refused, rejected = dict.fromkeys(frame for frame in sent if len(frame) < 100)
    assert HEADER_QUERY_REFUSED.unpack(refused) == (Tag.QUERY_REFUSED, 1, Reason.OVERLOADED)
    assert HEADER_REJECTED.unpack(rejected) == (Tag.REJECTED, 5, 1, Reason.OVERLOADED)
    assert sent.count(answer(1)) == 1


def test_frames_are_dropped_for_client_that_never_reads() -> None:
    client, pipe = full()
    large = HEADER_EVENTS.pack(Tag.EVENTS, 5, 0) + bytes(SENDER_BYTES_PER_ROUND)
    for _ in range(UNREAD_BYTES_MAX // SENDER_BYTES_PER_ROUND + 1):
        client.send(large)
    assert client.has_dropped_responses
    assert len(drain(client, pipe)) <= UNREAD_BYTES_MAX // SENDER_BYTES_PER_ROUND


def test_queued_results_are_dropped_when_session_moves_to_another_connection() -> None:
    client, pipe = full()
    client.send_responses([answer(0), results(5), answer(1)])
    client.drop_queued_frames(5)
    assert drain(client, pipe) == [answer(1)]


def test_responses_for_clients_of_same_follower_are_flushed_together() -> None:
    peers: Any = Pipes()
    for route in (1, 2):
        RelayedClient("b", route, peers).send_responses([answer(0, 1), answer(1, 1)])
    assert (peers.sent, peers.flushed) == (["b"] * 4, 0)
    RelayedClient("b", 1, peers).flush()
    assert peers.flushed == 1
