"""Delivers session events to clients, and batches the keep-alives that acknowledge them.

Every server has the event queue of every session in its replicated state. The server with a session's newest connection
delivers its events. That server learns of its role from the leader's response to a registration or a keep-alive, which
passes through it. It sends the queued events after the last index that it has sent. A client that has missed events
reports the index from which it needs them. Only this module tracks which events a connection was sent, and only
acknowledgements in the log remove events from the queue.

The buffers between a server and a client hold megabytes, and delay everything behind them. A slow client would thus not
learn in time that its session is still alive. A client that is allowed to miss events is therefore sent only a limited
amount before it must acknowledge some.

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
"""The approximate maximum size of the events in one frame, so that a response is not delayed behind them."""

STRETCH_COUNT = 8192
STRETCH_BYTES = 1 << 20
"""The size of a flow-control window for events, which also ends after `WINDOW_EVENTS` events.

Clients acknowledge immediately after each full window. At most two windows are in flight.
"""


class Cursor(Struct):
    """The position up to which a session's events have been sent to `client`, and the flow-control window.

    Attributes:
        sent_index: The log index of the last event batch that was sent completely.
        partial_count: The number of events of the next batch that were sent.
        required_ack_index: The index that the client must acknowledge before more events are sent. It is where the
            previous window started.
        window_start_index: The index at which the current window started.
        window_events: The number of events sent in the current window.
        window_bytes: The number of bytes sent in the current window.
    """

    client: ClientConnection
    sent: int = 0
    count: int = 0
    awaited: int = 0
    begun: int = 0
    stretch_count: int = 0
    stretch_bytes: int = 0

    def go_back(self, index: int, count: int) -> None:
        """Move the cursor back to the position that the client has actually received.

        The window moves back too, because the client cannot acknowledge events that it does not have.
        """
        if (index, count) < (self.sent, self.count):
            self.sent = index
            self.count = count
            self.awaited, self.begun = min(self.awaited, index), min(self.begun, index)
            self.stretch_count = self.stretch_bytes = 0

    def has_sent(self, batches: list[EventBatch]) -> None:
        """Advance the cursor past `batches`, which are now sent completely, and start a new window if needed."""
        self.sent = batches[-1].index
        self.count = 0
        for batch in batches:
            self.stretch_count += len(batch.events)
            self.stretch_bytes += batch.size
        if self.stretch_count >= STRETCH_COUNT or self.stretch_bytes >= STRETCH_BYTES:
            self.awaited, self.begun = self.begun, self.sent
            self.stretch_count = self.stretch_bytes = 0


class EventDelivery:
    """Sends the events of the sessions that are connected to this server, from the local replicated state."""

    def __init__(self, state: HasState) -> None:
        self._state = state
        self._cursors: dict[int, Cursor] = {}  # keyed by session id

    def settle(self, session_id: int, client: ClientConnection) -> None:
        """Bind a session to `client`, after the leader has confirmed that this is the session's connection."""
        executor = self._state.executor
        if session_id <= executor.applied_index and executor.sessions.get(session_id) is None:
            # The session ended before the leader's response arrived. A session that is not applied yet would have a
            # higher id.
            return
        self.bind(session_id, client)
        client.settled.add(session_id)

    def bind(self, session_id: int, client: ClientConnection) -> None:
        """Deliver the session's events to `client` from now on. A new connection gets all unacknowledged events."""
        cursor = self._cursors.get(session_id)
        if cursor is None or cursor.client is not client:
            if cursor is not None:
                cursor.client.moved(session_id)
            self.ended(session_id)
            self._cursors[session_id] = Cursor(client)
            client.delivered[session_id] = UNKNOWN
            self._send(session_id)

    def published(self, session_ids: list[int]) -> list[ClientConnection]:
        """Send the new events of the given sessions that are connected to this server.

        Returns:
            The connections on which those sessions are bound.
        """
        clients = []
        for session_id in session_ids:
            if (cursor := self._cursors.get(session_id)) is not None:
                self._send(session_id)
                clients.append(cursor.client)
        return clients

    def send_after(self, session_id: int, client: ClientConnection, index: int, count: int = 0) -> None:
        """Resend the events that a client is missing: those after `index` and `count` events of the next batch.

        The request is ignored while frames for the session are still queued, because on a slow link the events may be
        in flight. If they are not, the client repeats its request.
        """
        cursor = self._cursors.get(session_id)
        if cursor is not None and cursor.client is client and not client.has_waiting(session_id):
            cursor.go_back(index, count)
            self._send(session_id)

    def has_read(self, client: ClientConnection) -> None:
        """Resume sending events on a connection that has become writable again.

        The connection's sessions are served round-robin, one frame each, so that a session with many events does not
        delay the others. A session that was not reached goes first next time. Queued responses are sent in between.
        """
        waiting = list(client.delivered)
        while waiting and client.connection.writable:
            behind = [session_id for session_id in waiting if not client.has_room(session_id)]
            waiting = [session_id for session_id in waiting if self._send_next(session_id)]
            for session_id in waiting:
                client.delivered[session_id] = client.delivered.pop(session_id)
            client.queue.send_waiting()
            waiting += behind  # their queues may have drained by now
        client.queue.send_waiting()

    def ended(self, session_id: int) -> None:
        """Stop delivering the events of a session that has ended or has moved to another connection."""
        cursor = self._cursors.pop(session_id, None)
        if cursor is not None:
            del cursor.client.delivered[session_id]
            cursor.client.settled.discard(session_id)

    def state_replaced(self) -> None:
        """Send the new events and unbind the ended sessions, after a leader's snapshot has replaced the state."""
        for session_id in list(self._cursors):
            if self._state.executor.sessions.get(session_id) is None:
                self.ended(session_id)
            else:
                self._send(session_id)

    def disconnected(self, client: ClientConnection) -> None:
        """Unbind all sessions of a connection that has closed."""
        for session_id in list(client.delivered):
            self.ended(session_id)

    def _send(self, session_id: int) -> None:
        while self._send_next(session_id):
            pass

    def _send_next(self, session_id: int) -> bool:
        """Send the next frame of the session's events.

        Returns:
            Whether a frame was sent. It is false if no events are pending, or if the client cannot take more.
        """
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
            connection.flush()  # keeps `writable` accurate
        return True


def _next_part(session_id: int, cursor: Cursor, batch: EventBatch) -> bytes:
    """Encode the next part of an event batch that is too large for one frame, and advance `cursor`.

    A part has about `FRAME_BYTES_MAX` bytes, and at least one event.
    """
    first = end = min(cursor.count, len(batch.events) - 1)  # a client may claim more events than exist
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
TIMEOUT_MS_MIN = 1000  # keep-alives of sessions with a shorter timeout are not delayed
TOGETHER_MAX = 1000


class KeepAlives:
    """Delays keep-alives briefly, so that the keep-alives of many sessions share one log entry and one flush.

    On its own, each keep-alive would wake every server and flush every disk, only to record that nothing has changed.
    The server that a client is connected to therefore buffers keep-alives for at most one heartbeat interval. It then
    passes them to `dispatch`, as one frame per connection.

    Three kinds of keep-alive are never delayed: the first after a LEADER notice, which binds the session to its
    connection at the leader; one that acknowledges events; and one for a session with a short timeout. The frames of a
    client stay in order, because any other frame first flushes the client's buffered keep-alives.
    """

    def __init__(self, state: HasState, pass_on: Callable[[list[tuple[ClientConnection, bytes]]], None]) -> None:
        self._state = state
        self._pass_on = pass_on
        self.waiting: dict[ClientConnection, dict[int, bytes]] = {}  # encoded keep-alives, by session
        self._alarm: asyncio.TimerHandle | None = None

    def take(self, client: ClientConnection, frame: bytes) -> bytes | None:
        """Buffer the session records of a KEEP_ALIVE frame that can be delayed.

        Returns:
            A frame with the remaining records, which must be handled now, or None if all records were buffered.

        Raises:
            ProtocolError: When the frame is malformed.
        """
        said = keep_alives_of(frame)
        urgent: list[bytes] = []
        for at in range(0, len(said), KEPT_ALIVE.size):
            session_id, _, _, event_ack, _ = KEPT_ALIVE.unpack_from(said, at)
            one = said[at : at + KEPT_ALIVE.size]
            if self._is_without_news(client, session_id, event_ack):
                # A newer keep-alive supersedes the buffered one.
                self.waiting.setdefault(client, {})[session_id] = one
            else:
                urgent.append(one)
        if self._alarm is None and self.waiting:
            self._alarm = asyncio.get_running_loop().call_later(GATHERING_SECONDS, self._release_all)
        return _frame(urgent) if urgent else None

    def release(self, client: ClientConnection) -> None:
        """Dispatch the buffered keep-alives of `client` now, so that they precede its next frame."""
        kept = self.waiting.pop(client, None)
        if kept is not None:
            self._pass_on([(client, frame) for frame in _together(kept)])

    def forget(self, client: ClientConnection) -> None:
        """Drop the buffered keep-alives of a closed connection, whose sessions may have moved to other connections."""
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
    """Pack the keep-alive records of one connection into as few KEEP_ALIVE frames as possible."""
    said = list(kept.values())
    for at in range(0, len(said), TOGETHER_MAX):
        yield _frame(said[at : at + TOGETHER_MAX])


def _frame(said: list[bytes]) -> bytes:
    return HEADER_KEEP_ALIVE.pack(Tag.KEEP_ALIVE, len(said)) + b"".join(said)
