"""Delivers session events to clients.

Each session has an event queue in the replicated state, so every server has all events. A client receives its events
from the server that it most recently connected to. Delivery starts once the leader has acknowledged a registration or a
keep-alive from that connection. If that server cannot store entries, the leader sends the events: see `event_relay`.

The server tracks in memory which events it has sent. A client that has missed events requests them again by log index.
An event stays in the queue until the client's acknowledgement has been committed and applied.

Flow control applies to clients that tolerate gaps in their events. The server sends such a client only a limited
amount, and then waits for an acknowledgement. Without this limit, megabytes of events could fill the network buffers
and delay the responses to a slow client's keep-alives.

Source: protocol §5.2, §6; docs/decisions/0007-the-block-is-the-unit.md.
"""

from typing import Generic, TypeVar

from msgspec import Struct

from copycat.raft.machine.sessions import EventBatch, EventQueue
from copycat.raft.protocol.wire import (
    LeaderNotice,
    decode_leader_notice,
    encode_events,
    encode_events_part,
    encode_leader_notice,
)
from copycat.raft.server.connections import UNKNOWN_CLIENT_NUMBER, ClientConnection
from copycat.raft.server.requests.reads import HasExecutor

Client = TypeVar("Client")

FRAME_BYTES_MAX = 64 << 10
"""The approximate maximum size of the events in one frame.

Frames are small so that responses on the same connection do not wait long behind them.
"""

FLOW_CONTROL_WINDOW_EVENTS = 8192
FLOW_CONTROL_WINDOW_BYTES = 1 << 20
"""The size of one flow-control window, in bytes of events.

A window is full when it reaches this size or `FLOW_CONTROL_WINDOW_EVENTS` events. The client acknowledges each full
window immediately. The server sends at most two unacknowledged windows.
"""


class Cursor(Struct, Generic[Client]):
    """Tracks how many of a session's events have been sent to `client`.

    Events are grouped into batches, each identified by a log index. For flow control, consecutive batches form windows
    of limited size. At most two windows may be unacknowledged.

    Attributes:
        sent_index: The log index of the last batch that was sent completely.
        partial_batch_events_sent: The number of events already sent from the batch after `sent_index`.
        required_ack_index: The log index at which the previous window started. Sending pauses until the client has
            acknowledged this index.
        window_start_index: The log index at which the current window started.
        window_events: The number of events sent in the current window.
        window_bytes: The number of bytes sent in the current window.
    """

    client: Client
    sent_index: int = 0
    partial_batch_events_sent: int = 0
    required_ack_index: int = 0
    window_start_index: int = 0
    window_events: int = 0
    window_bytes: int = 0

    def rewind(self, index: int, count: int) -> None:
        """Move the cursor back to the last event that the client has received, so that later events are sent again.

        The flow-control window moves back too. Otherwise the server could wait for an acknowledgement of events that
        the client does not have.
        """
        if (index, count) < (self.sent_index, self.partial_batch_events_sent):
            self.sent_index = index
            self.partial_batch_events_sent = count
            self.required_ack_index, self.window_start_index = (
                min(self.required_ack_index, index),
                min(self.window_start_index, index),
            )
            self.window_events = self.window_bytes = 0

    def advance(self, batches: list[EventBatch]) -> None:
        """Move the cursor past the fully sent `batches`. If that fills the flow-control window, start a new one."""
        self.sent_index = batches[-1].index
        self.partial_batch_events_sent = 0
        for batch in batches:
            self.window_events += len(batch.events)
            self.window_bytes += batch.size
        if self.window_events >= FLOW_CONTROL_WINDOW_EVENTS or self.window_bytes >= FLOW_CONTROL_WINDOW_BYTES:
            self.required_ack_index, self.window_start_index = self.window_start_index, self.sent_index
            self.window_events = self.window_bytes = 0


class EventDelivery:
    """Sends the events of the sessions that are connected to this server, from the local replicated state."""

    def __init__(self, state: HasExecutor) -> None:
        self._state = state
        self._sessions_with_withheld_events: dict[int, None] = {}
        self._cursors: dict[int, Cursor[ClientConnection]] = {}  # keyed by session id

    def bind_confirmed_session(self, session_id: int, client: ClientConnection) -> None:
        """Deliver the session's events to the connection `client` from now on.

        Call this once the leader has confirmed that the session uses this connection.
        """
        executor = self._state.executor
        if session_id <= executor.applied_index and executor.sessions.get(session_id) is None:
            # The session ended before the leader's response arrived. A session that is not applied yet would have a
            # higher id.
            return
        self.bind(session_id, client)
        client.leader_confirmed_sessions.add(session_id)

    def bind(self, session_id: int, client: ClientConnection) -> None:
        """Deliver the session's events to `client` from now on. A new connection gets all unacknowledged events."""
        cursor = self._cursors.get(session_id)
        if cursor is None or cursor.client is not client:
            if cursor is not None:
                cursor.client.drop_queued_frames(session_id)
            self.unbind(session_id)
            self._cursors[session_id] = Cursor(client)
            client.client_number_by_session[session_id] = UNKNOWN_CLIENT_NUMBER
            self._send_pending_events(session_id)

    def send_published_events(self, session_ids: list[int]) -> list[ClientConnection]:
        """Send the new events of each given session. Sessions that are not connected to this server are skipped.

        Returns:
            The connection of each session that was not skipped.
        """
        clients = []
        for session_id in session_ids:
            if (cursor := self._cursors.get(session_id)) is not None:
                self._send_pending_events(session_id)
                clients.append(cursor.client)
        return clients

    def resend_events_after(self, session_id: int, client: ClientConnection, index: int, count: int = 0) -> None:
        """Resend the events that a client reports as missing.

        The request is ignored while frames for the session are still waiting to be sent.

        Args:
            index: The log index of the last event batch that the client has received completely.
            count: The number of events that the client has received from the next batch.
        """
        cursor = self._cursors.get(session_id)
        # While frames are queued, the missing events may merely be delayed by a slow link. If they never arrive, the
        # client repeats its request.
        if cursor is not None and cursor.client is client and not client.has_queued_frames(session_id):
            cursor.rewind(index, count)
            self._send_pending_events(session_id)

    def confirm_no_events_after(self, session_id: int, client: ClientConnection, index: int) -> None:
        """Send an empty batch, if the client asks for events after `index` and its session has none.

        A leader that runs other code may have announced an event that this member never publishes. The client would
        hold back all its results until the next event, which may never come.
        """
        executor = self._state.executor
        session = executor.find_served_session(session_id) if session_id in client.client_number_by_session else None
        if session is None:
            return
        end = self._deliverable_index()
        if session.event_index <= index < end and executor.runs_users_code and client.can_send_now(session_id):
            client.send(encode_events(session_id, index, [EventBatch(end, index, [], 0)]))

    def _deliverable_index(self) -> int:
        """Return the last index whose events depend on no unconfirmed transaction outcome. See `outcome_recorder`."""
        executor = self._state.executor
        transactions = executor.context.transactions
        if transactions.deviates:
            return 0
        if transactions.unrecorded:
            return next(iter(transactions.unrecorded)) - 1
        return executor.applied_index

    def release_withheld_events(self) -> None:
        """Queue the events that waited for an OUTCOMES item, so that they are sent once its block is applied."""
        self._state.executor.context.sessions_with_new_events |= self._sessions_with_withheld_events
        self._sessions_with_withheld_events = {}

    def on_writable(self, client: ClientConnection) -> None:
        """Resume sending events on a connection that has become writable again.

        The connection's sessions take turns to send one frame each, so that a session with many events does not delay
        the others. Queued responses are sent after each round.
        """
        waiting = list(client.client_number_by_session)
        while waiting and client.connection.writable:
            behind = [session_id for session_id in waiting if not client.can_send_now(session_id)]
            waiting = [session_id for session_id in waiting if self._send_next_event_frame(session_id)]
            for session_id in waiting:
                # Move the session to the end, so that the sessions that were not reached go first next time.
                client.client_number_by_session[session_id] = client.client_number_by_session.pop(session_id)
            client.queue.send_queued_frames()
            waiting += behind  # their queues may have drained by now
        client.queue.send_queued_frames()

    def unbind(self, session_id: int) -> None:
        """Stop delivering the events of a session that has ended or has moved to another connection."""
        cursor = self._cursors.pop(session_id, None)
        if cursor is not None:
            del cursor.client.client_number_by_session[session_id]
            cursor.client.leader_confirmed_sessions.discard(session_id)

    def on_snapshot_installed(self) -> None:
        """Update event delivery after a snapshot from the leader has replaced the state.

        Sessions that still exist are sent their new events. Delivery stops for the sessions that have ended.
        """
        executor = self._state.executor
        for session_id in list(self._cursors):
            if session_id <= executor.applied_index and executor.sessions.get(session_id) is None:
                self.unbind(session_id)
            else:
                self._send_pending_events(session_id)

    def disconnect_clients(self, *, keeps_local: bool) -> int:
        """Close the connections of the sessions, so that their clients try other servers. Return their number."""
        clients = dict.fromkeys(
            cursor.client for cursor in self._cursors.values() if not (keeps_local and cursor.client.is_local)
        )
        for client in clients:
            dismiss(client)
        return len(clients)

    def on_disconnected(self, client: ClientConnection) -> None:
        """Unbind all sessions of a connection that has closed."""
        for session_id in list(client.client_number_by_session):
            self.unbind(session_id)

    def _send_pending_events(self, session_id: int) -> None:
        while self._send_next_event_frame(session_id):
            pass

    def _send_next_event_frame(self, session_id: int) -> bool:
        """Send the next frame of the session's events.

        Returns:
            Whether a frame was sent. It is false if no events are pending, or if the client cannot take more.
        """
        session = self._state.executor.sessions.get(session_id)
        cursor = self._cursors[session_id]
        if session is None or session.events is None or not cursor.client.can_send_now(session_id):
            return False
        if (frame := self.take_next_frame(session_id, session.events, cursor, FRAME_BYTES_MAX)) is None:
            return False
        cursor.client.send(frame)
        if cursor.sent_index < session.events.index:
            cursor.client.connection.flush()  # keeps `writable` accurate
        return True

    def take_next_frame(
        self, session_id: int, events: EventQueue, cursor: Cursor[Client], size_max: int
    ) -> bytes | None:
        """Encode the session's next events and advance `cursor`, or return None if no events may be sent now."""
        if cursor.sent_index < events.ack:
            cursor.sent_index = events.ack
            cursor.partial_batch_events_sent = 0
        batches = events.batches_after(cursor.sent_index, size_max)
        transactions = self._state.executor.context.transactions
        if batches and (transactions.unrecorded or transactions.deviates):
            self._sessions_with_withheld_events[session_id] = None
            end = self._deliverable_index()
            batches = [each for each in batches if each.index <= end]
        if not batches or (events.supports_gaps and events.ack < cursor.required_ack_index):
            return None
        if events.supports_split_batches and batches[0].size > FRAME_BYTES_MAX:
            return _encode_next_batch_part(session_id, cursor, batches[0])
        cursor.advance(batches)
        return encode_events(session_id, batches[0].previous_index, batches)


def _encode_next_batch_part(session_id: int, cursor: Cursor[Client], batch: EventBatch) -> bytes:
    """Encode the next part of an event batch that is too large for one frame, and advance `cursor`.

    A part has about `FRAME_BYTES_MAX` bytes, and at least one event.
    """
    # A client may claim more events than exist.
    first = end = min(cursor.partial_batch_events_sent, len(batch.events) - 1)
    size = 0
    while end < len(batch.events) and (end == first or size + len(batch.events[end]) <= FRAME_BYTES_MAX):
        size += len(batch.events[end])
        end += 1
    is_last = end == len(batch.events)
    cursor.partial_batch_events_sent = end
    if is_last:
        cursor.advance([batch])
    return encode_events_part(session_id, batch.previous_index, batch.index, first, batch.events[first:end], is_last)


def dismiss(client: ClientConnection) -> None:
    """Close a client's connection, and make the client try the other servers first."""
    # A client dials a server last if that server knew no leader.
    known = decode_leader_notice(client.last_leader_notice)
    client.connection.send(encode_leader_notice(LeaderNotice(known.term, "", known.members)))
    client.connection.close()
