"""Tests of how a server delivers events from the replicated queues to its connections, and batches keep-alives."""

import asyncio
from typing import Any

import pytest

from copycat.collections import DistributedMap
from copycat.errors import ProtocolError
from copycat.io.transport.transport import Connection
from copycat.raft.client.options import ClientState
from copycat.raft.machine.host import ReplicaContext
from copycat.raft.machine.sessions import ServerSession, Sessions
from copycat.raft.protocol.entries import ItemKind, iterate_items
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.wire import (
    COMBINED_FRAME_BYTES_MAX,
    HEADER_COMBINED_FRAME,
    HEADER_EVENTS,
    HEADER_KEEP_ALIVE,
    HEADER_KEEP_ALIVE_ACK,
    KEEP_ALIVE_ACK_ENTRY,
    KEEP_ALIVE_ENTRY,
    Tag,
    decode_combined_frame,
    decode_events,
    decode_events_part,
    encode_combined_frames,
    encode_msgpack,
    unpack,
)
from copycat.raft.server.connections import UNKNOWN_CLIENT_NUMBER, ClientConnection
from copycat.raft.server.requests import event_delivery
from copycat.raft.server.requests.event_delivery import (
    EventDelivery,
)
from copycat.raft.server.requests.keep_alives import (
    KEEP_ALIVE_DELAY_SECONDS,
    SESSION_TIMEOUT_MS_MIN_FOR_BATCHING,
    SESSIONS_PER_KEEP_ALIVE_MAX,
    KeepAliveBatcher,
)
from copycat.raft.server.requests.reads import ReadIndexQueue
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from tests.raft.server.caller import call
from tests.raft.server.caller import keep_alive as one_keep_alive
from tests.support.loop_cluster import LoopCluster
from tests.support.seeds import seeds
from tests.support.virtual_time import virtual


class Pipe:
    """A connection that keeps what is sent, and is full after so many frames."""

    def __init__(self) -> None:
        self.frames: list[bytes] = []
        self.buffered_bytes = 0
        self.room = 1 << 60
        self.flushed = 0

    @property
    def writable(self) -> bool:
        return self.room > 0

    def send(self, frame: bytes) -> None:
        self.frames.append(frame)
        self.room -= 1

    def flush(self) -> None:
        self.flushed += 1


class Harness:
    """One server, with sessions whose events are numbered by their index."""

    def __init__(self) -> None:
        self.sessions = Sessions()
        self.executor: Any = self  # whose sessions are these
        self.context = ReplicaContext()
        self.delivery = EventDelivery(self)
        self.routes = 0

    def session(self, session_id: int = 1, level: int = Level.FIRST) -> ServerSession:
        made = ServerSession(session_id, session_id.to_bytes(16, "big"), b"", 5000, level)
        self.sessions.add(made)
        return made

    def client(self) -> tuple[ClientConnection, Pipe]:
        self.routes += 1
        pipe: Any = Pipe()
        connection: Connection = pipe
        return ClientConnection(self.routes, connection), pipe

    def publish(self, session: ServerSession, *indices: int) -> None:
        for index in indices:
            (session.events or session.create_event_queue()).add(index, encode_msgpack([0, 0, index]))
        self.delivery.send_published_events([session.id])


def sent(pipe: Pipe) -> list[tuple[int, list[int]]]:
    """(the index before, the indices) of every frame since the last look."""
    frames, pipe.frames = pipe.frames, []
    return [(unpack(HEADER_EVENTS, frame)[2], [batch[0] for batch in decode_events(frame)]) for frame in frames]


def sent_in_parts(pipe: Pipe) -> list[tuple[int, ...]]:
    """Of every frame since the last look: (index, events before, events, whether the last), or the whole indices."""
    frames, pipe.frames = pipe.frames, []
    found: list[tuple[int, ...]] = []
    for frame in frames:
        if frame[0] == Tag.EVENTS:
            found.append(tuple(batch[0] for batch in decode_events(frame)))
        else:
            index, before, is_last, events = decode_events_part(frame)
            found.append((index, before, len(events), is_last))
    return found


@pytest.fixture
def harness() -> Harness:
    return Harness()


def test_events_are_sent_once_on_the_connection_of_their_session(harness: Harness) -> None:
    session = harness.session()
    client, pipe = harness.client()
    harness.delivery.bind(1, client)
    harness.publish(session, 3, 5)
    harness.publish(session, 8)
    harness.delivery.bind(1, client)

    assert sent(pipe) == [(0, [3, 5]), (5, [8])]


def test_local_clients_are_not_sent_to_other_servers(harness):
    harness.session()
    client, pipe = harness.client()
    client.is_local = True
    harness.delivery.bind(1, client)

    assert (harness.delivery.disconnect_clients(keeps_local=True), pipe.frames) == (0, [])


def test_new_connection_receives_all_unacknowledged_events(harness: Harness) -> None:
    session = harness.session()
    old, old_pipe = harness.client()
    new, new_pipe = harness.client()
    harness.delivery.bind(1, old)
    harness.publish(session, 3, 5)
    session.acknowledge_events(3)
    harness.delivery.bind(1, new)
    harness.publish(session, 8)

    assert sent(old_pipe) == [(0, [3, 5])]
    assert sent(new_pipe) == [(3, [5]), (5, [8])]
    assert (list(old.client_number_by_session), list(new.client_number_by_session)) == ([], [1])


def test_events_are_not_sent_for_sessions_connected_elsewhere(harness: Harness) -> None:
    harness.publish(harness.session(), 3)
    other, pipe = harness.client()
    harness.session(2)
    harness.delivery.bind(2, other)

    assert sent(pipe) == []


def test_session_bound_before_its_registration_is_applied_still_receives_events(harness: Harness) -> None:
    client, pipe = harness.client()
    harness.delivery.bind(1, client)
    harness.publish(harness.session(), 3)

    assert sent(pipe) == [(0, [3])]


def test_send_after_method_resends_events_following_given_index(harness: Harness) -> None:
    session = harness.session()
    client, pipe = harness.client()
    harness.delivery.bind(1, client)
    harness.publish(session, 3, 5, 8)
    sent(pipe)
    harness.delivery.resend_events_after(1, client, 3)
    harness.delivery.resend_events_after(1, client, 8)
    harness.delivery.resend_events_after(1, client, 1 << 60)  # beyond all there is: nothing is skipped for it
    harness.publish(session, 9)

    assert sent(pipe) == [(3, [5, 8]), (8, [9])]


def test_published_method_returns_clients_that_were_sent_events(harness: Harness) -> None:
    client, _ = harness.client()
    other, _ = harness.client()
    for session_id, owner in ((1, client), (2, other)):
        harness.session(session_id)
        harness.delivery.bind(session_id, owner)
    harness.session(3)

    assert harness.delivery.send_published_events([2, 3]) == [other]
    assert harness.delivery.send_published_events([3]) == []


def test_client_cannot_request_events_of_another_session(harness: Harness) -> None:
    session = harness.session()
    client, pipe = harness.client()
    stranger, strange_pipe = harness.client()
    harness.delivery.bind(1, client)
    harness.publish(session, 3)
    sent(pipe)
    harness.delivery.resend_events_after(1, stranger, 0)
    harness.delivery.resend_events_after(7, stranger, 0)

    assert sent(pipe) == sent(strange_pipe) == []


def test_delivery_pauses_for_slow_client_and_resumes_at_same_position(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_delivery, "FRAME_BYTES_MAX", 1)  # one batch a frame
    session = harness.session()
    client, pipe = harness.client()
    pipe.room = 2
    harness.delivery.bind(1, client)
    harness.publish(session, 3, 5, 8, 9)
    assert sent(pipe) == [(0, [3]), (3, [5])]
    assert pipe.flushed == 2  # or `writable` would not know

    harness.publish(session, 10)
    assert sent(pipe) == []
    pipe.room = 10
    harness.delivery.on_writable(client)
    assert sent(pipe) == [(5, [8]), (8, [9]), (9, [10])]


def test_events_acknowledged_while_delivery_is_paused_are_not_sent(harness: Harness) -> None:
    session = harness.session()
    client, pipe = harness.client()
    pipe.room = 0
    harness.delivery.bind(1, client)
    harness.publish(session, 3, 5)
    session.acknowledge_events(3)  # by way of another connection
    pipe.room = 1
    harness.delivery.on_writable(client)

    assert sent(pipe) == [(3, [5])]


def test_disconnect_unbinds_all_sessions_of_the_connection(harness: Harness) -> None:
    first, second = harness.session(1), harness.session(2)
    client, pipe = harness.client()
    harness.delivery.bind(1, client)
    harness.delivery.bind(2, client)
    harness.delivery.on_disconnected(client)
    harness.publish(first, 3)
    harness.publish(second, 3)
    harness.delivery.on_writable(client)

    assert sent(pipe) == []
    assert (client.client_number_by_session, harness.delivery._cursors) == ({}, {})


def test_ended_session_receives_no_events(harness: Harness) -> None:
    session = harness.session()
    client, pipe = harness.client()
    harness.delivery.bind(1, client)
    harness.publish(session, 3)
    sent(pipe)
    harness.sessions.remove(session, expired=True)
    harness.delivery.on_writable(client)  # before this server told delivery
    harness.delivery.resend_events_after(1, client, 0)
    harness.delivery.unbind(1)
    harness.delivery.unbind(1)
    harness.delivery.resend_events_after(1, client, 0)

    assert sent(pipe) == []
    assert client.client_number_by_session == {}


def test_large_event_batch_is_split_into_parts_if_client_supports_parts(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_delivery, "FRAME_BYTES_MAX", 10)  # two events, each of four bytes
    session = harness.session(level=Level.EVENTS_IN_PARTS)
    client, pipe = harness.client()
    harness.delivery.bind(1, client)
    harness.publish(session, 3, 5, 5, 5, 5, 5, 8, 9)

    assert sent_in_parts(pipe) == [(3,), (5, 0, 2, False), (5, 2, 2, False), (5, 4, 1, True), (8, 9)]


def test_slow_client_receives_remaining_parts_of_batch_later(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_delivery, "FRAME_BYTES_MAX", 4)
    session = harness.session(level=Level.EVENTS_IN_PARTS)
    client, pipe = harness.client()
    pipe.room = 2
    harness.delivery.bind(1, client)
    harness.publish(session, 5, 5, 5)
    assert sent_in_parts(pipe) == [(5, 0, 1, False), (5, 1, 1, False)]
    pipe.room = 1
    harness.delivery.on_writable(client)
    assert sent_in_parts(pipe) == [(5, 2, 1, True)]

    pipe.room = 1
    harness.publish(session, 6, 6)
    assert sent_in_parts(pipe) == [(6, 0, 1, False)]
    session.acknowledge_events(6)  # by way of another connection
    pipe.room = 9
    harness.publish(session, 7, 7)
    assert sent_in_parts(pipe) == [(7, 0, 1, False), (7, 1, 1, True)]


def test_missed_part_is_resent_and_new_connection_receives_whole_batch(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_delivery, "FRAME_BYTES_MAX", 4)
    session = harness.session(level=Level.EVENTS_IN_PARTS)
    client, pipe = harness.client()
    pipe.room = 2
    harness.delivery.bind(1, client)
    harness.publish(session, 5, 5, 5)
    sent_in_parts(pipe)
    pipe.room = 9
    harness.delivery.resend_events_after(1, client, 0, 1)
    assert sent_in_parts(pipe) == [(5, 1, 1, False), (5, 2, 1, True)]
    for has, first in ((0, 0), (2, 2), (99, 2)):  # more than there is: the last one
        harness.delivery.resend_events_after(1, client, 0, has)
        assert sent_in_parts(pipe) == [(5, at, 1, at == 2) for at in range(first, 3)]

    another, its_pipe = harness.client()
    harness.delivery.bind(1, another)
    assert sent_in_parts(its_pipe) == [(5, 0, 1, False), (5, 1, 1, False), (5, 2, 1, True)]


@pytest.mark.parametrize("limit", ["FLOW_CONTROL_WINDOW_EVENTS", "FLOW_CONTROL_WINDOW_BYTES"])
def test_delivery_window_advances_when_client_acknowledges_events(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    """Without the window, a keep-alive response could queue behind megabytes of events."""
    monkeypatch.setattr(
        event_delivery, limit, 3 if limit == "FLOW_CONTROL_WINDOW_EVENTS" else 12
    )  # an event has four bytes
    monkeypatch.setattr(event_delivery, "FRAME_BYTES_MAX", 4)
    session, earlier = harness.session(1, Level.GAP_EVENTS), harness.session(2, Level.EVENTS_IN_PARTS)
    client, pipe = harness.client()
    harness.delivery.bind(1, client)
    harness.publish(session, *range(1, 11))
    assert [indices for _, indices in sent(pipe)] == [[index] for index in range(1, 7)]

    harness.delivery.resend_events_after(1, client, 2)  # some was lost on the way
    assert sent(pipe) == []
    session.acknowledge_events(2)
    harness.delivery.send_published_events([1])
    assert [index for _, indices in sent(pipe) for index in indices] == [3, 4, 5, 6, 7, 8]

    for ack, more in ((4, []), (5, [9, 10]), (10, [])):
        session.acknowledge_events(ack)
        harness.delivery.send_published_events([1])
        assert [index for _, indices in sent(pipe) for index in indices] == more

    another, its_pipe = harness.client()
    harness.delivery.bind(2, another)
    harness.publish(earlier, *range(1, 11))
    assert len(sent(its_pipe)) == 10


def test_batch_larger_than_delivery_window_is_sent_completely(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_delivery, "FLOW_CONTROL_WINDOW_EVENTS", 3)
    monkeypatch.setattr(event_delivery, "FRAME_BYTES_MAX", 4)
    session = harness.session(1, Level.GAP_EVENTS)
    client, pipe = harness.client()
    harness.delivery.bind(1, client)
    harness.publish(session, *[5] * 20, *[6] * 20, 7)

    assert len(sent_in_parts(pipe)) == 40
    session.acknowledge_events(5)
    harness.delivery.send_published_events([1])
    assert sent_in_parts(pipe) == [(7,)]


def test_sessions_sharing_a_connection_receive_events_round_robin(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_delivery, "FRAME_BYTES_MAX", 1)  # one batch a frame
    client, pipe = harness.client()
    pipe.room = 0
    sessions = [harness.session(number) for number in (1, 2, 3)]
    for session, count in zip(sessions, (50, 2, 1), strict=True):
        harness.delivery.bind(session.id, client)
        harness.publish(session, *range(1, count + 1))
    order = []
    for room in (1, 1, 1, 2, 2, 2):
        pipe.room = room
        harness.delivery.on_writable(client)
        order += [unpack(HEADER_EVENTS, frame)[1] for frame in pipe.frames]
        pipe.frames.clear()

    assert order == [1, 2, 3, 1, 2, 1, 1, 1, 1]


# -- keep alives -------------------------------------------------------------------------------------------------------
#
# Keep-alives that bring no news wait for one another; nothing else does, and nothing overtakes them: protocol §5.2.


def keep_alive(*sessions: int, event_ack: int = 0, stamp: int = 0) -> bytes:
    kept = b"".join(KEEP_ALIVE_ENTRY.pack(session, b"s" * 16, 0, event_ack, stamp) for session in sessions)
    return HEADER_KEEP_ALIVE.pack(Tag.KEEP_ALIVE, len(sessions)) + kept


class Gate:
    """What is passed on, by route, and the clients of sessions 1 to 3, each settled on a connection of its own."""

    def __init__(self) -> None:
        self.passed: list[tuple[int, bytes]] = []
        self.sessions = Sessions()
        self.executor: Any = self  # whose sessions are these
        self.clients = [self.client(session) for session in (1, 2, 3)]
        self.keep_alives = KeepAliveBatcher(self, self.pass_on)

    def pass_on(self, waiting: list[tuple[ClientConnection, bytes]]) -> None:
        self.passed += [(client.route_id, frame) for client, frame in waiting]

    def waits(self, client: ClientConnection, frame: bytes) -> bool:
        return self.keep_alives.buffer_delayable_keep_alives(client, frame) is None

    def client(self, session_id: int, timeout_ms: int = 5000) -> ClientConnection:
        nothing: Any = None
        client = ClientConnection(session_id, nothing)
        self.settle(client, session_id, timeout_ms)
        return client

    def settle(self, client: ClientConnection, session_id: int, timeout_ms: int = 5000) -> None:
        self.sessions.add(ServerSession(session_id, session_id.to_bytes(16, "big"), b"s" * 16, timeout_ms))
        client.client_number_by_session[session_id] = UNKNOWN_CLIENT_NUMBER
        client.leader_confirmed_sessions.add(session_id)


async def elapse(seconds: float = KEEP_ALIVE_DELAY_SECONDS) -> None:
    await asyncio.sleep(seconds + 0.001)


@virtual
async def test_gathered_keep_alives_are_forwarded_together_in_arrival_order() -> None:
    gate = Gate()
    for client in reversed(gate.clients):
        assert gate.waits(client, keep_alive(client.route_id))
        await asyncio.sleep(KEEP_ALIVE_DELAY_SECONDS / 4)
    assert gate.passed == []
    await elapse(KEEP_ALIVE_DELAY_SECONDS / 4)
    assert gate.passed == [(route, keep_alive(route)) for route in (3, 2, 1)]
    await elapse()
    assert len(gate.passed) == 3


@virtual
async def test_newer_keep_alive_replaces_pending_keep_alive_of_same_session() -> None:
    gate = Gate()
    assert gate.waits(gate.clients[0], keep_alive(1, stamp=5))
    assert gate.waits(gate.clients[0], keep_alive(1, stamp=6))
    await elapse()
    assert gate.passed == [(1, keep_alive(1, stamp=6))]


@virtual
async def test_keep_alives_of_one_connection_are_merged_into_one_frame() -> None:
    gate = Gate()
    first, second, _ = gate.clients
    gate.settle(first, 7)
    for session, stamp in ((7, 1), (1, 2), (7, 3)):
        assert gate.waits(first, keep_alive(session, stamp=stamp))
    assert gate.waits(second, keep_alive(2))
    gate.keep_alives.flush_client(first)
    said = keep_alive(7, stamp=3) + keep_alive(1, stamp=2)[HEADER_KEEP_ALIVE.size :]
    assert gate.passed == [(1, HEADER_KEEP_ALIVE.pack(Tag.KEEP_ALIVE, 2) + said[HEADER_KEEP_ALIVE.size :])]
    await elapse()
    assert gate.passed[1:] == [(2, keep_alive(2))]


@virtual
async def test_many_keep_alives_of_one_connection_are_split_across_frames() -> None:
    gate = Gate()
    client = gate.clients[0]
    for session in range(10, 10 + SESSIONS_PER_KEEP_ALIVE_MAX):
        gate.settle(client, session)
        assert gate.waits(client, keep_alive(session))
    assert gate.waits(client, keep_alive(1))
    await elapse()
    assert gate.passed == [(1, keep_alive(*range(10, 10 + SESSIONS_PER_KEEP_ALIVE_MAX))), (1, keep_alive(1))]


@virtual
async def test_releasing_a_client_forwards_only_its_pending_keep_alive() -> None:
    gate = Gate()
    first, second, _ = gate.clients
    for client in (first, second):
        assert gate.waits(client, keep_alive(client.route_id))
    gate.keep_alives.flush_client(first)
    assert gate.passed == [(1, keep_alive(1))]
    await elapse()
    assert gate.passed == [(1, keep_alive(1)), (2, keep_alive(2))]


@virtual
async def test_pending_keep_alive_is_dropped_when_its_connection_closes() -> None:
    gate = Gate()
    assert gate.waits(gate.clients[0], keep_alive(1))
    gate.keep_alives.drop_client(gate.clients[0])
    await elapse()
    assert gate.passed == []


@virtual
async def test_first_keep_alive_after_leader_change_is_not_delayed() -> None:
    gate = Gate()
    gate.clients[0].leader_confirmed_sessions.clear()
    assert not gate.waits(gate.clients[0], keep_alive(1))


@virtual
async def test_keep_alive_of_unknown_or_moved_session_is_not_delayed() -> None:
    gate = Gate()
    assert not gate.waits(gate.clients[0], keep_alive(2))
    gate.clients[0].leader_confirmed_sessions.add(2)
    assert not gate.waits(gate.clients[0], keep_alive(2))
    gate.settle(gate.clients[0], 9)
    del gate.sessions._sessions[9]
    assert not gate.waits(gate.clients[0], keep_alive(9))


@virtual
async def test_keep_alive_that_acknowledges_new_events_is_not_delayed() -> None:
    gate = Gate()
    session = gate.sessions.get(1)
    assert session is not None
    (session.events or session.create_event_queue()).add(7, b"event")
    assert not gate.waits(gate.clients[0], keep_alive(1, event_ack=7))
    session.acknowledge_events(7)
    assert gate.waits(gate.clients[0], keep_alive(1, event_ack=7))


@virtual
async def test_keep_alive_of_session_with_short_timeout_is_not_delayed() -> None:
    gate = Gate()
    assert not gate.waits(gate.client(4, SESSION_TIMEOUT_MS_MIN_FOR_BATCHING - 1), keep_alive(4))
    assert gate.waits(gate.client(5, SESSION_TIMEOUT_MS_MIN_FOR_BATCHING), keep_alive(5))


@virtual
async def test_multi_session_keep_alive_is_split_into_urgent_and_delayed_parts() -> None:
    gate = Gate()
    first = gate.clients[0]
    for session in (7, 8):
        gate.settle(first, session)
    newest = gate.sessions.get(7)
    assert newest is not None
    (newest.events or newest.create_event_queue()).add(9, b"event")
    said = keep_alive(1, 7, 2, 8, event_ack=9)
    assert gate.keep_alives.buffer_delayable_keep_alives(first, said) == keep_alive(7, 2, event_ack=9)
    await elapse()
    assert gate.passed == [(1, keep_alive(1, 8, event_ack=9))]


@virtual
async def test_keep_alive_with_wrong_length_raises_protocol_error() -> None:
    gate = Gate()
    for nonsense in (keep_alive(1)[:-1], keep_alive(1) + b"?", bytes([Tag.KEEP_ALIVE])):
        with pytest.raises(ProtocolError):
            gate.keep_alives.buffer_delayable_keep_alives(gate.clients[0], nonsense)


@pytest.mark.slow
@virtual
async def test_keep_alives_and_their_responses_are_batched_between_follower_and_leader() -> None:
    async with LoopCluster(3) as cluster:
        leader = await cluster.elected()
        follower = cluster.others(leader)[0]
        callers = [await call(cluster, follower) for _ in range(5)]
        sessions = [await caller.register(bytes([number]) * 16) for number, caller in enumerate(callers)]
        await cluster.level()  # only a session that the follower knows may wait
        sent = cluster.network.sent
        before = sent(Tag.FORWARD, source=follower), sent(Tag.RELAY, source=leader)

        for caller, session in zip(callers, sessions, strict=True):
            caller.send(one_keep_alive(*session))
        for caller, (session_id, _) in zip(callers, sessions, strict=True):
            assert await caller.answer(Tag.KEPT) == HEADER_KEEP_ALIVE_ACK.pack(Tag.KEPT, 1) + KEEP_ALIVE_ACK_ENTRY.pack(
                session_id, 0
            )

        assert (sent(Tag.FORWARD, source=follower), sent(Tag.RELAY, source=leader)) == before
        assert 1 <= sent(Tag.FORWARD_MANY, source=follower, target=leader) < len(callers)
        assert 1 <= sent(Tag.RELAY_MANY, source=leader, target=follower) < len(callers)


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize("seed", seeds(2, quick=1))
def test_idle_sessions_stay_alive_and_share_keep_alive_log_entries(seed: int) -> None:
    sessions, seconds = 60, 10.0

    async def scenario(cluster: SimulatedCluster) -> None:
        clients = [await cluster.client() for _ in range(sessions)]
        leader = cluster.nodes[await cluster.elected()]
        await cluster.level()
        assert leader.server is not None
        assert leader.server.driver is not None
        log = leader.server.driver.log
        first = log.last_index + 1
        await asyncio.sleep(seconds)
        kept = [
            blob
            for block in log.read(first, log.last_index, 1 << 30)
            for kind, *_, blob in iterate_items(block.body)
            if kind == ItemKind.KEEP_ALIVE
        ]
        entries, words = len(kept), sum(len(blob) // 24 for blob in kept)
        assert words > sessions * 5  # a third of 5 s each
        assert entries < seconds / KEEP_ALIVE_DELAY_SECONDS * 3  # each server passes on once in so long
        assert entries < words / 2
        assert leader.server.status().sessions == sessions
        assert {client.state for client in clients} == {ClientState.CONNECTED}

    simulate(scenario, seed=seed)


def test_encode_many_groups_frames_by_size_into_bounded_messages() -> None:
    frames = [(route, bytes([route % 251]) * (70_000 if route % 3 else 5)) for route in range(20)]
    frames.append((99, b"x" * (COMBINED_FRAME_BYTES_MAX + 1)))
    many = encode_combined_frames(Tag.RELAY_MANY, frames)
    assert sorted((route, bytes(frame)) for each in many for route, frame in decode_combined_frame(each)) == sorted(
        frames
    )
    assert max(len(list(decode_combined_frame(each))) for each in many) == 7  # the short ones, as one
    assert (
        sum(len(each) > COMBINED_FRAME_BYTES_MAX + HEADER_COMBINED_FRAME.size for each in many) == 1
    )  # the one that is larger


def test_pending_keep_alives_do_not_delay_read_on_single_member(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a few dozen idle clients, a keep-alive is almost always pending."""

    async def scenario(cluster: SimulatedCluster) -> None:
        reader = await cluster.client("reader", session_timeout=60)
        values = await reader.create("values", DistributedMap[str, int])
        await values.put("a", 1)
        await cluster.client("idle", session_timeout=10)
        keep_alives = cluster.nodes["a"].server.driver.requests._keep_alive_batcher
        await cluster.until(lambda: keep_alives.pending, 20, "a keep-alive that waits")

        with monkeypatch.context() as patch:
            patch.delattr(ReadIndexQueue, "answer_after_read_index")  # by a turn of the core
            assert await values.get("a") == 1
        assert keep_alives.pending

    simulate(scenario, members=1)
