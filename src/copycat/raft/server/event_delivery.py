"""Events on their way to clients, and the keep-alives that acknowledge them.

Each server sends the events of the sessions connected to it, from its own state.

Every server has every session's queue. The server with a session's newest connection delivers: it learns this from the
leader's answer to a registration or a keep-alive, which passes through it. It sends what is queued after the last index
that it sent. A client that misses something says from where. Only this module knows what a connection was sent, and
only acknowledgements in the log remove events from the queue.

The buffers between a server and a client hold megabytes, and what comes after them is late. So a client that reads
slowly would not learn in time that its session lives. Therefore a client that may miss events is sent only a limited
amount before it acknowledges some.

Source: protocol §5.2, §6; docs/decisions/0007-the-block-is-the-unit.md.
"""

import asyncio
from collections.abc import Callable, Iterator

from msgspec import Struct

from copycat.raft.machine.sessions import EventBatch
from copycat.raft.protocol.wire import (
    HEADER_KEEP_ALIVE,
    KEPT_ALIVE,
    Tag,
    encode_events,
    encode_events_part,
    keep_alives_of,
)
from copycat.raft.server.connections import UNKNOWN, ClientConnection
from copycat.raft.server.reads import HasState

FRAME_BYTES_MAX = 64 << 10
"""A frame holds about this much of events, so that a reply need not wait long behind them."""

STRETCH_COUNT = 8192
STRETCH_BYTES = 1 << 20
"""After so many events, or so much of them, clients acknowledge at once. No more than two such stretches are on
their way."""


class Cursor(Struct):
    """The place up to which `client` was sent events: the batches up to index `sent`, and `count` events of the next
    one.

    Attributes:
        awaited: where the stretch before this one ended, which is to be acknowledged before another begins; and this
            one began.
        begun: where the stretch before this one ended, which is to be acknowledged before another begins; and this one
            began.
        stretch_count: what was sent of this one.
        stretch_bytes: what was sent of this one.
    """

    client: ClientConnection
    sent: int = 0
    count: int = 0
    awaited: int = 0
    begun: int = 0
    stretch_count: int = 0
    stretch_bytes: int = 0

    def go_back(self, index: int, count: int) -> None:
        """The client has only this: it cannot acknowledge what comes later."""
        if (index, count) < (self.sent, self.count):
            self.sent = index
            self.count = count
            self.awaited, self.begun = min(self.awaited, index), min(self.begun, index)
            self.stretch_count = self.stretch_bytes = 0

    def has_sent(self, batches: list[EventBatch]) -> None:
        """Whole batches; of the first, some events may have gone before."""
        self.sent = batches[-1].index
        self.count = 0
        for batch in batches:
            self.stretch_count += len(batch.events)
            self.stretch_bytes += batch.size
        if self.stretch_count >= STRETCH_COUNT or self.stretch_bytes >= STRETCH_BYTES:
            self.awaited, self.begun = self.begun, self.sent
            self.stretch_count = self.stretch_bytes = 0


class EventDelivery:
    """One server's part in delivering events."""

    def __init__(self, state: HasState) -> None:
        self._state = state
        self._cursors: dict[int, Cursor] = {}  # by session

    def settle(self, session_id: int, client: ClientConnection) -> None:
        """The leader says that the session lives on this connection to this server: send its events there."""
        executor = self._state.executor
        if session_id <= executor.applied_index and executor.sessions.get(session_id) is None:
            return  # it ended here before the leader's answer arrived; a session not applied yet has a higher id
        self.bind(session_id, client)
        client.settled.add(session_id)

    def bind(self, session_id: int, client: ClientConnection) -> None:
        """The session lives on this connection now. A connection new to it is sent everything unacknowledged."""
        cursor = self._cursors.get(session_id)
        if cursor is None or cursor.client is not client:
            if cursor is not None:
                cursor.client.moved(session_id)
            self.ended(session_id)
            self._cursors[session_id] = Cursor(client)
            client.delivered[session_id] = UNKNOWN
            self._send(session_id)

    def published(self, session_ids: list[int]) -> list[ClientConnection]:
        """Events were published to these sessions. Returns the connections of those that are this server's to send."""
        clients = []
        for session_id in session_ids:
            if (cursor := self._cursors.get(session_id)) is not None:
                self._send(session_id)
                clients.append(cursor.client)
        return clients

    def send_after(self, session_id: int, client: ClientConnection, index: int, count: int = 0) -> None:
        """The client has every event up to `index`, and `count` of the next batch, and misses what follows.

        On a narrow link that may still be on its way. Should it not be, the client says so again.
        """
        cursor = self._cursors.get(session_id)
        if cursor is not None and cursor.client is client and not client.has_waiting(session_id):
            cursor.go_back(index, count)
            self._send(session_id)

    def has_read(self, client: ClientConnection) -> None:
        """The connection is writable again: a client that reads slowly gets its events when it has read.

        Its sessions are served one after the other, a frame each, and one that was not reached is first the next time:
        much for one of them does not delay the others. Answers that wait leave in between.
        """
        waiting = list(client.delivered)
        while waiting and client.connection.writable:
            behind = [session_id for session_id in waiting if not client.has_room(session_id)]
            waiting = [session_id for session_id in waiting if self._send_next(session_id)]
            for session_id in waiting:
                client.delivered[session_id] = client.delivered.pop(session_id)
            client.queue.send_waiting()
            waiting += behind  # if there is room now, more of theirs has left
        client.queue.send_waiting()

    def ended(self, session_id: int) -> None:
        """The session is over, or lives elsewhere."""
        cursor = self._cursors.pop(session_id, None)
        if cursor is not None:
            del cursor.client.delivered[session_id]
            cursor.client.settled.discard(session_id)

    def state_replaced(self) -> None:
        """A leader's snapshot has brought what was published meanwhile, and ended some sessions."""
        for session_id in list(self._cursors):
            if self._state.executor.sessions.get(session_id) is None:
                self.ended(session_id)
            else:
                self._send(session_id)

    def disconnected(self, client: ClientConnection) -> None:
        """The connection is gone, and the cursors with it."""
        for session_id in list(client.delivered):
            self.ended(session_id)

    def _send(self, session_id: int) -> None:
        while self._send_next(session_id):
            pass

    def _send_next(self, session_id: int) -> bool:
        """Send the next frame of the session's events. False: there is none, or the client does not read."""
        session = self._state.executor.sessions.get(session_id)
        cursor = self._cursors[session_id]
        connection = cursor.client.connection
        if session is None or session.events is None or not cursor.client.has_room(session_id):
            return False
        events = session.events
        if cursor.sent < events.ack:
            cursor.sent = events.ack
            cursor.count = 0
        batches = events.after(cursor.sent, FRAME_BYTES_MAX)
        if not batches or (events.has_gaps and events.ack < cursor.awaited):
            return False
        if events.in_parts and batches[0].size > FRAME_BYTES_MAX:
            cursor.client.send(_next_part(session_id, cursor, batches[0]))
        else:
            cursor.client.send(encode_events(session_id, batches[0].previous, batches))
            cursor.has_sent(batches)
        if cursor.sent < events.index:
            connection.flush()  # so that `writable` knows
        return True


def _next_part(session_id: int, cursor: Cursor, batch: EventBatch) -> bytes:
    """The frame with what follows of a large batch: about as much as others hold, one event at least."""
    first = end = min(cursor.count, len(batch.events) - 1)  # for a client may say that it has more than there is
    size = 0
    while end < len(batch.events) and (end == first or size + len(batch.events[end]) <= FRAME_BYTES_MAX):
        size += len(batch.events[end])
        end += 1
    is_last = end == len(batch.events)
    cursor.count = end
    if is_last:
        cursor.has_sent([batch])
    return encode_events_part(session_id, batch.previous, batch.index, first, batch.events[first:end], is_last)


GATHERING_SECONDS = 0.1
TIMEOUT_MS_MIN = 1000  # a keep-alive of a session with a shorter timeout does not wait
TOGETHER_MAX = 1000
"""So many sessions of one connection are kept alive by one frame."""


class KeepAlives:
    """The keep-alives that wait on one server for others, so that those of many sessions share one turn and one flush.

    Each one alone would cost every server a turn, and every disk a flush, to say that nothing has changed. So the
    server that a client is connected to gathers them for a heartbeat at most. Then `pass_on` gets them, one frame for a
    connection.

    Three kinds do not wait: the first after a LEADER notice, which binds the session to its connection there; one that
    acknowledges events; and one of a short session. Frames of a client keep their order: any other frame takes the
    waiting keep-alive along.
    """

    def __init__(self, state: HasState, pass_on: Callable[[list[tuple[ClientConnection, bytes]]], None]) -> None:
        self._state = state
        self._pass_on = pass_on
        self.waiting: dict[ClientConnection, dict[int, bytes]] = {}  # what a keep-alive says, by session
        self._alarm: asyncio.TimerHandle | None = None

    def take(self, client: ClientConnection, frame: bytes) -> bytes | None:
        """Keep those parts of a keep-alive that may wait. Returns the others, to be handled now; None: all of it waits.

        Raises ProtocolError.
        """
        said = keep_alives_of(frame)
        urgent: list[bytes] = []
        for at in range(0, len(said), KEPT_ALIVE.size):
            session_id, _, _, event_ack, _ = KEPT_ALIVE.unpack_from(said, at)
            one = said[at : at + KEPT_ALIVE.size]
            if self._is_without_news(client, session_id, event_ack):
                # A newer one has everything that the one before had.
                self.waiting.setdefault(client, {})[session_id] = one
            else:
                urgent.append(one)
        if self._alarm is None and self.waiting:
            self._alarm = asyncio.get_running_loop().call_later(GATHERING_SECONDS, self._release_all)
        return _frame(urgent) if urgent else None

    def release(self, client: ClientConnection) -> None:
        """Pass on what waits for this client, ahead of another frame of its."""
        kept = self.waiting.pop(client, None)
        if kept is not None:
            self._pass_on([(client, frame) for frame in _together(kept)])

    def forget(self, client: ClientConnection) -> None:
        """Drop what waits for a connection that is gone: its sessions may live on others by now."""
        self.waiting.pop(client, None)

    def _is_without_news(self, client: ClientConnection, session_id: int, event_ack: int) -> bool:
        is_known = session_id in client.settled and session_id in client.delivered
        session = self._state.executor.sessions.get(session_id) if is_known else None
        if session is None or session.timeout_ms < TIMEOUT_MS_MIN:
            return False
        return session.events is None or event_ack <= session.events.ack

    def _release_all(self) -> None:
        self._alarm = None
        waiting, self.waiting = self.waiting, {}
        if waiting:
            self._pass_on([(client, frame) for client, kept in waiting.items() for frame in _together(kept)])


def _together(kept: dict[int, bytes]) -> Iterator[bytes]:
    """Put the keep-alives of one connection into as few frames as possible."""
    said = list(kept.values())
    for at in range(0, len(said), TOGETHER_MAX):
        yield _frame(said[at : at + TOGETHER_MAX])


def _frame(said: list[bytes]) -> bytes:
    return HEADER_KEEP_ALIVE.pack(Tag.KEEP_ALIVE, len(said)) + b"".join(said)
