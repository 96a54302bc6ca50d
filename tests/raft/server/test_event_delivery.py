"""Tests of how a server delivers events from the replicated queues to its connections, and batches keep-alives."""

import asyncio
from typing import Any

import pytest

from copycat.collections import DistributedMap
from copycat.errors import ProtocolError
from copycat.io.transport.transport import Connection
from copycat.raft.client.options import ClientState
from copycat.raft.machine.sessions import ServerSession, Sessions
from copycat.raft.protocol.entries import ItemKind, iterate_items
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.wire import (
    HEADER_EVENTS,
    HEADER_KEEP_ALIVE,
    HEADER_KEPT,
    HEADER_MANY,
    KEPT_ALIVE,
    KEPT_SESSION,
    MANY_BYTES_MAX,
    Tag,
    decode_events,
    decode_events_part,
    decode_many,
    encode_many,
    encode_msgpack,
    unpack,
)
from copycat.raft.server import event_delivery
from copycat.raft.server.connections import UNKNOWN, ClientConnection
from copycat.raft.server.event_delivery import (
    GATHERING_SECONDS,
    TIMEOUT_MS_MIN,
    TOGETHER_MAX,
    EventDelivery,
    KeepAlives,
)
from copycat.raft.server.reads import Reads
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from tests.raft.client.loops import virtual
from tests.raft.server.caller import call
from tests.raft.server.caller import keep_alive as one_keep_alive
from tests.raft.server.cluster import Cluster
from tests.seeds import seeds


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


class Stage:
    """One server, with sessions whose events are numbered by their index."""

    def __init__(self) -> None:
        self.sessions = Sessions()
        self.executor: Any = self  # whose sessions are these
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
            (session.events or session.begin_events()).add(index, encode_msgpack([0, 0, index]))
        self.delivery.published([session.id])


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
def stage() -> Stage:
    return Stage()


def test_events_go_down_the_connection_of_their_session_once(stage: Stage) -> None:
    session = stage.session()
    client, pipe = stage.client()
    stage.delivery.bind(1, client)
    stage.publish(session, 3, 5)
    stage.publish(session, 8)
    stage.delivery.bind(1, client)

    assert sent(pipe) == [(0, [3, 5]), (5, [8])]


def test_a_connection_new_to_the_session_is_sent_everything_unacknowledged(stage: Stage) -> None:
    session = stage.session()
    old, old_pipe = stage.client()
    new, new_pipe = stage.client()
    stage.delivery.bind(1, old)
    stage.publish(session, 3, 5)
    session.acknowledge_events(3)
    stage.delivery.bind(1, new)
    stage.publish(session, 8)

    assert sent(old_pipe) == [(0, [3, 5])]
    assert sent(new_pipe) == [(3, [5]), (5, [8])]
    assert (list(old.delivered), list(new.delivered)) == ([], [1])


def test_sessions_that_are_not_connected_here_are_another_server_s(stage: Stage) -> None:
    stage.publish(stage.session(), 3)
    other, pipe = stage.client()
    stage.session(2)
    stage.delivery.bind(2, other)

    assert sent(pipe) == []


def test_a_session_bound_before_this_server_has_applied_its_beginning_is_sent_its_events_later(stage: Stage) -> None:
    client, pipe = stage.client()
    stage.delivery.bind(1, client)
    stage.publish(stage.session(), 3)

    assert sent(pipe) == [(0, [3])]


def test_a_client_that_misses_something_is_sent_it_again(stage: Stage) -> None:
    session = stage.session()
    client, pipe = stage.client()
    stage.delivery.bind(1, client)
    stage.publish(session, 3, 5, 8)
    sent(pipe)
    stage.delivery.send_after(1, client, 3)
    stage.delivery.send_after(1, client, 8)
    stage.delivery.send_after(1, client, 1 << 60)  # beyond all there is: nothing is skipped for it
    stage.publish(session, 9)

    assert sent(pipe) == [(3, [5, 8]), (8, [9])]


def test_whose_connections_were_written_to_is_told(stage: Stage) -> None:
    client, _ = stage.client()
    other, _ = stage.client()
    for session_id, owner in ((1, client), (2, other)):
        stage.session(session_id)
        stage.delivery.bind(session_id, owner)
    stage.session(3)

    assert stage.delivery.published([2, 3]) == [other]
    assert stage.delivery.published([3]) == []


def test_nobody_asks_for_another_s_events(stage: Stage) -> None:
    session = stage.session()
    client, pipe = stage.client()
    stranger, strange_pipe = stage.client()
    stage.delivery.bind(1, client)
    stage.publish(session, 3)
    sent(pipe)
    stage.delivery.send_after(1, stranger, 0)
    stage.delivery.send_after(7, stranger, 0)

    assert sent(pipe) == sent(strange_pipe) == []


def test_a_client_that_does_not_read_waits_and_goes_on_where_it_was(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_delivery, "FRAME_BYTES_MAX", 1)  # one batch a frame
    session = stage.session()
    client, pipe = stage.client()
    pipe.room = 2
    stage.delivery.bind(1, client)
    stage.publish(session, 3, 5, 8, 9)
    assert sent(pipe) == [(0, [3]), (3, [5])]
    assert pipe.flushed == 2  # or `writable` would not know

    stage.publish(session, 10)
    assert sent(pipe) == []
    pipe.room = 10
    stage.delivery.has_read(client)
    assert sent(pipe) == [(5, [8]), (8, [9]), (9, [10])]


def test_what_was_acknowledged_meanwhile_is_not_sent(stage: Stage) -> None:
    session = stage.session()
    client, pipe = stage.client()
    pipe.room = 0
    stage.delivery.bind(1, client)
    stage.publish(session, 3, 5)
    session.acknowledge_events(3)  # by way of another connection
    pipe.room = 1
    stage.delivery.has_read(client)

    assert sent(pipe) == [(3, [5])]


def test_a_connection_that_is_gone_takes_its_sessions_with_it(stage: Stage) -> None:
    first, second = stage.session(1), stage.session(2)
    client, pipe = stage.client()
    stage.delivery.bind(1, client)
    stage.delivery.bind(2, client)
    stage.delivery.disconnected(client)
    stage.publish(first, 3)
    stage.publish(second, 3)
    stage.delivery.has_read(client)

    assert sent(pipe) == []
    assert (client.delivered, stage.delivery._cursors) == ({}, {})


def test_a_session_that_has_ended_is_sent_nothing(stage: Stage) -> None:
    session = stage.session()
    client, pipe = stage.client()
    stage.delivery.bind(1, client)
    stage.publish(session, 3)
    sent(pipe)
    stage.sessions.remove(session, expired=True)
    stage.delivery.has_read(client)  # before this server told delivery
    stage.delivery.send_after(1, client, 0)
    stage.delivery.ended(1)
    stage.delivery.ended(1)
    stage.delivery.send_after(1, client, 0)

    assert sent(pipe) == []
    assert client.delivered == {}


def test_a_large_batch_leaves_in_parts_for_a_client_that_takes_them(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_delivery, "FRAME_BYTES_MAX", 10)  # two events, each of four bytes
    session = stage.session(level=Level.EVENTS_IN_PARTS)
    client, pipe = stage.client()
    stage.delivery.bind(1, client)
    stage.publish(session, 3, 5, 5, 5, 5, 5, 8, 9)

    assert sent_in_parts(pipe) == [(3,), (5, 0, 2, False), (5, 2, 2, False), (5, 4, 1, True), (8, 9)]


def test_a_client_that_reads_slowly_is_sent_the_rest_of_a_batch_later(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_delivery, "FRAME_BYTES_MAX", 4)
    session = stage.session(level=Level.EVENTS_IN_PARTS)
    client, pipe = stage.client()
    pipe.room = 2
    stage.delivery.bind(1, client)
    stage.publish(session, 5, 5, 5)
    assert sent_in_parts(pipe) == [(5, 0, 1, False), (5, 1, 1, False)]
    pipe.room = 1
    stage.delivery.has_read(client)
    assert sent_in_parts(pipe) == [(5, 2, 1, True)]

    pipe.room = 1
    stage.publish(session, 6, 6)
    assert sent_in_parts(pipe) == [(6, 0, 1, False)]
    session.acknowledge_events(6)  # by way of another connection
    pipe.room = 9
    stage.publish(session, 7, 7)
    assert sent_in_parts(pipe) == [(7, 0, 1, False), (7, 1, 1, True)]


def test_whoever_misses_a_part_is_sent_it_again_and_a_new_connection_all_of_the_batch(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_delivery, "FRAME_BYTES_MAX", 4)
    session = stage.session(level=Level.EVENTS_IN_PARTS)
    client, pipe = stage.client()
    pipe.room = 2
    stage.delivery.bind(1, client)
    stage.publish(session, 5, 5, 5)
    sent_in_parts(pipe)
    pipe.room = 9
    stage.delivery.send_after(1, client, 0, 1)
    assert sent_in_parts(pipe) == [(5, 1, 1, False), (5, 2, 1, True)]
    for has, first in ((0, 0), (2, 2), (99, 2)):  # more than there is: the last one
        stage.delivery.send_after(1, client, 0, has)
        assert sent_in_parts(pipe) == [(5, at, 1, at == 2) for at in range(first, 3)]

    another, its_pipe = stage.client()
    stage.delivery.bind(1, another)
    assert sent_in_parts(its_pipe) == [(5, 0, 1, False), (5, 1, 1, False), (5, 2, 1, True)]


@pytest.mark.parametrize("limit", ["STRETCH_COUNT", "STRETCH_BYTES"])
def test_a_client_that_may_miss_events_is_sent_more_when_it_has_acknowledged_some(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    """Else what tells it that its session lives would come behind megabytes."""
    monkeypatch.setattr(event_delivery, limit, 3 if limit == "STRETCH_COUNT" else 12)  # an event has four bytes
    monkeypatch.setattr(event_delivery, "FRAME_BYTES_MAX", 4)
    session, earlier = stage.session(1, Level.GAPS_TOLD), stage.session(2, Level.EVENTS_IN_PARTS)
    client, pipe = stage.client()
    stage.delivery.bind(1, client)
    stage.publish(session, *range(1, 11))
    assert [indices for _, indices in sent(pipe)] == [[index] for index in range(1, 7)]

    stage.delivery.send_after(1, client, 2)  # some was lost on the way
    assert sent(pipe) == []
    session.acknowledge_events(2)
    stage.delivery.published([1])
    assert [index for _, indices in sent(pipe) for index in indices] == [3, 4, 5, 6, 7, 8]

    for ack, more in ((4, []), (5, [9, 10]), (10, [])):
        session.acknowledge_events(ack)
        stage.delivery.published([1])
        assert [index for _, indices in sent(pipe) for index in indices] == more

    another, its_pipe = stage.client()
    stage.delivery.bind(2, another)
    stage.publish(earlier, *range(1, 11))
    assert len(sent(its_pipe)) == 10


def test_a_large_batch_leaves_whole_though_none_of_it_can_be_acknowledged_before(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_delivery, "STRETCH_COUNT", 3)
    monkeypatch.setattr(event_delivery, "FRAME_BYTES_MAX", 4)
    session = stage.session(1, Level.GAPS_TOLD)
    client, pipe = stage.client()
    stage.delivery.bind(1, client)
    stage.publish(session, *[5] * 20, *[6] * 20, 7)

    assert len(sent_in_parts(pipe)) == 40
    session.acknowledge_events(5)
    stage.delivery.published([1])
    assert sent_in_parts(pipe) == [(7,)]


def test_much_for_one_session_does_not_keep_the_others_of_its_connection_from_hearing(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_delivery, "FRAME_BYTES_MAX", 1)  # one batch a frame
    client, pipe = stage.client()
    pipe.room = 0
    sessions = [stage.session(number) for number in (1, 2, 3)]
    for session, count in zip(sessions, (50, 2, 1), strict=True):
        stage.delivery.bind(session.id, client)
        stage.publish(session, *range(1, count + 1))
    order = []
    for room in (1, 1, 1, 2, 2, 2):
        pipe.room = room
        stage.delivery.has_read(client)
        order += [unpack(HEADER_EVENTS, frame)[1] for frame in pipe.frames]
        pipe.frames.clear()

    assert order == [1, 2, 3, 1, 2, 1, 1, 1, 1]


# -- keep alives -------------------------------------------------------------------------------------------------------
#
# Keep-alives that bring no news wait for one another; nothing else does, and nothing overtakes them: protocol §5.2.


def keep_alive(*sessions: int, event_ack: int = 0, stamp: int = 0) -> bytes:
    kept = b"".join(KEPT_ALIVE.pack(session, b"s" * 16, 0, event_ack, stamp) for session in sessions)
    return HEADER_KEEP_ALIVE.pack(Tag.KEEP_ALIVE, len(sessions)) + kept


class Gate:
    """What is passed on, by route, and the clients of sessions 1 to 3, each settled on a connection of its own."""

    def __init__(self) -> None:
        self.passed: list[tuple[int, bytes]] = []
        self.sessions = Sessions()
        self.executor: Any = self  # whose sessions are these
        self.clients = [self.client(session) for session in (1, 2, 3)]
        self.keep_alives = KeepAlives(self, self.pass_on)

    def pass_on(self, waiting: list[tuple[ClientConnection, bytes]]) -> None:
        self.passed += [(client.route, frame) for client, frame in waiting]

    def waits(self, client: ClientConnection, frame: bytes) -> bool:
        return self.keep_alives.take(client, frame) is None

    def client(self, session_id: int, timeout_ms: int = 5000) -> ClientConnection:
        nothing: Any = None
        client = ClientConnection(session_id, nothing)
        self.settle(client, session_id, timeout_ms)
        return client

    def settle(self, client: ClientConnection, session_id: int, timeout_ms: int = 5000) -> None:
        self.sessions.add(ServerSession(session_id, session_id.to_bytes(16, "big"), b"s" * 16, timeout_ms))
        client.delivered[session_id] = UNKNOWN
        client.settled.add(session_id)


async def elapse(seconds: float = GATHERING_SECONDS) -> None:
    await asyncio.sleep(seconds + 0.001)


@virtual
async def test_those_of_many_sessions_are_passed_on_together_in_the_order_in_which_they_came() -> None:
    gate = Gate()
    for client in reversed(gate.clients):
        assert gate.waits(client, keep_alive(client.route))
        await asyncio.sleep(GATHERING_SECONDS / 4)
    assert gate.passed == []
    await elapse(GATHERING_SECONDS / 4)
    assert gate.passed == [(route, keep_alive(route)) for route in (3, 2, 1)]
    await elapse()
    assert len(gate.passed) == 3


@virtual
async def test_the_newest_of_a_connection_stands_for_those_before() -> None:
    gate = Gate()
    assert gate.waits(gate.clients[0], keep_alive(1, stamp=5))
    assert gate.waits(gate.clients[0], keep_alive(1, stamp=6))
    await elapse()
    assert gate.passed == [(1, keep_alive(1, stamp=6))]


@virtual
async def test_those_of_one_connections_sessions_become_one_and_leave_together() -> None:
    gate = Gate()
    first, second, _ = gate.clients
    gate.settle(first, 7)
    for session, stamp in ((7, 1), (1, 2), (7, 3)):
        assert gate.waits(first, keep_alive(session, stamp=stamp))
    assert gate.waits(second, keep_alive(2))
    gate.keep_alives.release(first)
    said = keep_alive(7, stamp=3) + keep_alive(1, stamp=2)[HEADER_KEEP_ALIVE.size :]
    assert gate.passed == [(1, HEADER_KEEP_ALIVE.pack(Tag.KEEP_ALIVE, 2) + said[HEADER_KEEP_ALIVE.size :])]
    await elapse()
    assert gate.passed[1:] == [(2, keep_alive(2))]


@virtual
async def test_very_many_of_one_connection_are_told_in_several_frames() -> None:
    gate = Gate()
    client = gate.clients[0]
    for session in range(10, 10 + TOGETHER_MAX):
        gate.settle(client, session)
        assert gate.waits(client, keep_alive(session))
    assert gate.waits(client, keep_alive(1))
    await elapse()
    assert gate.passed == [(1, keep_alive(*range(10, 10 + TOGETHER_MAX))), (1, keep_alive(1))]


@virtual
async def test_what_a_client_says_next_does_not_overtake_the_one_that_waits() -> None:
    gate = Gate()
    first, second, _ = gate.clients
    for client in (first, second):
        assert gate.waits(client, keep_alive(client.route))
    gate.keep_alives.release(first)
    assert gate.passed == [(1, keep_alive(1))]
    await elapse()
    assert gate.passed == [(1, keep_alive(1)), (2, keep_alive(2))]


@virtual
async def test_one_whose_connection_is_gone_is_forgotten() -> None:
    gate = Gate()
    assert gate.waits(gate.clients[0], keep_alive(1))
    gate.keep_alives.forget(gate.clients[0])
    await elapse()
    assert gate.passed == []


@virtual
async def test_the_first_since_a_notice_of_a_leader_does_not_wait() -> None:
    gate = Gate()
    gate.clients[0].settled.clear()
    assert not gate.waits(gate.clients[0], keep_alive(1))


@virtual
async def test_one_of_a_session_that_lives_on_another_connection_or_is_unknown_does_not_wait() -> None:
    gate = Gate()
    assert not gate.waits(gate.clients[0], keep_alive(2))
    gate.clients[0].settled.add(2)
    assert not gate.waits(gate.clients[0], keep_alive(2))
    gate.settle(gate.clients[0], 9)
    del gate.sessions._sessions[9]
    assert not gate.waits(gate.clients[0], keep_alive(9))


@virtual
async def test_one_that_acknowledges_events_does_not_wait_and_one_that_repeats_it_does() -> None:
    gate = Gate()
    session = gate.sessions.get(1)
    assert session is not None
    (session.events or session.begin_events()).add(7, b"event")
    assert not gate.waits(gate.clients[0], keep_alive(1, event_ack=7))
    session.acknowledge_events(7)
    assert gate.waits(gate.clients[0], keep_alive(1, event_ack=7))


@virtual
async def test_a_short_session_has_no_time_to_wait() -> None:
    gate = Gate()
    assert not gate.waits(gate.client(4, TIMEOUT_MS_MIN - 1), keep_alive(4))
    assert gate.waits(gate.client(5, TIMEOUT_MS_MIN), keep_alive(5))


@virtual
async def test_of_one_that_speaks_of_several_sessions_only_those_with_news_do_not_wait() -> None:
    gate = Gate()
    first = gate.clients[0]
    for session in (7, 8):
        gate.settle(first, session)
    newest = gate.sessions.get(7)
    assert newest is not None
    (newest.events or newest.begin_events()).add(9, b"event")
    said = keep_alive(1, 7, 2, 8, event_ack=9)
    assert gate.keep_alives.take(first, said) == keep_alive(7, 2, event_ack=9)
    await elapse()
    assert gate.passed == [(1, keep_alive(1, 8, event_ack=9))]


@virtual
async def test_one_of_another_length_than_it_says_costs_the_connection() -> None:
    gate = Gate()
    for nonsense in (keep_alive(1)[:-1], keep_alive(1) + b"?", bytes([Tag.KEEP_ALIVE])):
        with pytest.raises(ProtocolError):
            gate.keep_alives.take(gate.clients[0], nonsense)


async def test_those_of_a_followers_clients_go_to_the_leader_together_and_are_answered_together() -> None:
    async with Cluster(3) as cluster:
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
            assert await caller.answer(Tag.KEPT) == HEADER_KEPT.pack(Tag.KEPT, 1) + KEPT_SESSION.pack(session_id, 0)

        assert (sent(Tag.FORWARD, source=follower), sent(Tag.RELAY, source=leader)) == before
        assert 1 <= sent(Tag.FORWARD_MANY, source=follower, target=leader) < len(callers)
        assert 1 <= sent(Tag.RELAY_MANY, source=leader, target=follower) < len(callers)


@pytest.mark.simulation
@pytest.mark.parametrize("seed", seeds(2, quick=1))
def test_idle_sessions_of_all_servers_share_entries_and_none_of_them_ends(seed: int) -> None:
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
        assert entries < seconds / GATHERING_SECONDS * 3  # each server passes on once in so long
        assert entries < words / 2
        assert leader.server.status().sessions == sessions
        assert {client.state for client in clients} == {ClientState.CONNECTED}

    simulate(scenario, seed=seed)


def test_frames_of_many_clients_travel_by_size_and_in_bounded_pieces() -> None:
    frames = [(route, bytes([route % 251]) * (70_000 if route % 3 else 5)) for route in range(20)]
    frames.append((99, b"x" * (MANY_BYTES_MAX + 1)))
    many = encode_many(Tag.RELAY_MANY, frames)
    assert sorted((route, bytes(frame)) for each in many for route, frame in decode_many(each)) == sorted(frames)
    assert max(len(list(decode_many(each))) for each in many) == 7  # the short ones, as one
    assert sum(len(each) > MANY_BYTES_MAX + HEADER_MANY.size for each in many) == 1  # the one that is larger


def test_keep_alives_of_others_do_not_hold_up_a_read_of_a_lone_member(monkeypatch: pytest.MonkeyPatch) -> None:
    """With some dozens of idle workers, one waits at any moment."""

    async def scenario(cluster: SimulatedCluster) -> None:
        reader = await cluster.client("reader", session_timeout=60)
        values = await reader.create("values", DistributedMap[str, int])
        await values.put("a", 1)
        await cluster.client("idle", session_timeout=10)
        keep_alives = cluster.nodes["a"].server.driver.requests._keep_alives
        await cluster.until(lambda: keep_alives.waiting, 20, "a keep-alive that waits")

        with monkeypatch.context() as patch:
            patch.delattr(Reads, "confirm_first")  # by a turn of the core
            assert await values.get("a") == 1
        assert keep_alives.waiting

    simulate(scenario, members=1)
