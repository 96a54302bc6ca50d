"""Lets the leader send the events of sessions whose follower cannot store entries.

A client gets its results from the leader, but its events from the state of its own server. A follower with a full or
stalled disk still forwards keep-alives, so its clients would win locks without learning of it, and block all others.
An embedded client has no other server to move to.

The leader therefore sends those events along the path of the results. Followers pass such frames on, and clients drop
the duplicates. No session ends because of this module, so a wrong guess costs only bandwidth.

Events share the link with heartbeats and with the responses to keep-alives, and must not delay either. Each follower
therefore has a budget, which depends on how much of the earlier traffic has arrived.

Source: protocol §6.2.
"""

from collections import OrderedDict
from collections.abc import Iterable

from copycat.raft.core.leader import Leader
from copycat.raft.core.progress import RELAY_PING, Progress
from copycat.raft.core.raft import Raft
from copycat.raft.protocol.message_wire import encode_message
from copycat.raft.server.connections import Peers, RelayedClient
from copycat.raft.server.requests.admission import Admission
from copycat.raft.server.requests.event_delivery import FRAME_BYTES_MAX, Cursor, EventDelivery
from copycat.raft.server.requests.reads import HasExecutor

RESEND_INTERVAL_MS = 5000
"""How often unacknowledged events are sent again. A client's request for lost events reaches only its own server."""

SNAPSHOT_SHARE_DIVISOR = 16
"""Limits the events' share of a link while a snapshot advances. A snapshot transfer yields to all other traffic."""

UNMEASURED_WINDOW_BYTES = 32 << 10
"""The bytes in flight on a link of unknown bandwidth. At 1 Mbit/s, they take half of the default election timeout."""

PING_TIMEOUT_MS = 5000  # longer than any useful round trip, because two responses would confirm too many bytes


class EventRelay:
    """Sends events through followers that lack committed entries and have stopped storing them, for one term."""

    def __init__(self, state: HasExecutor, delivery: EventDelivery, admission: Admission, peers: Peers) -> None:
        self.stuck_members: dict[str, StuckFollower] = {}
        self._state = state
        self._delivery = delivery
        self._admission = admission
        self._peers = peers
        self._last_progress: dict[str, tuple[int, int]] = {}  # each follower's match index, and since when it waits
        self._cursors: dict[int, Cursor[RelayedClient]] = {}
        self._resend_at_ms = 0

    def poll(self, raft: Raft, role: Leader, now_ms: int) -> None:
        """Find the stuck followers, and send the pending events of their sessions. Call this on every heartbeat."""
        self._update_stuck_members(raft, role, now_ms)
        sessions = self._admission.expiry_tracker.last_contact_ms
        if now_ms >= self._resend_at_ms:
            self._resend_at_ms = now_ms + RESEND_INTERVAL_MS
            # A large batch would never be completed if it started again.
            self._cursors = {
                session_id: cursor
                for session_id, cursor in self._cursors.items()
                if cursor.partial_batch_events_sent and session_id in sessions
            }
        if not self.stuck_members:
            return
        for follower in self.stuck_members.values():
            follower.renew_budget(now_ms - raft.config.election_timeout_ms)
        self.send_events(sessions)
        for member, follower in self.stuck_members.items():
            if follower.record_ping_if_due(now_ms):
                self._peers.send(member, encode_message(RELAY_PING))

    def _update_stuck_members(self, raft: Raft, role: Leader, now_ms: int) -> None:
        stuck = {}
        for member, progress in role.members.items():
            index, since_ms = self._last_progress.get(member, (-1, 0))
            is_waiting = progress.reachable and index == progress.match_index < raft.commit_index
            # A follower applies entries before it has flushed them, so it has the events of all that it has accepted.
            accepts_entries = not progress.probing and member not in raft.full_disk_members
            sends_own_events = accepts_entries and progress.next_index > raft.commit_index
            if not is_waiting or sends_own_events:
                self._last_progress[member] = progress.match_index, now_ms
            elif now_ms - since_ms >= raft.config.election_timeout_ms:
                stuck[member] = self.stuck_members.get(member) or StuckFollower(progress)
        self.stuck_members = stuck

    def send_events(self, session_ids: Iterable[int]) -> None:
        """Send the pending events of those sessions that use a stuck follower, within that follower's budget.

        The sessions take turns to send one frame each, so that a busy listener does not delay the grant of a lock.
        """
        for session_id in session_ids:
            origin = self._admission.origin_of_session(session_id)
            if isinstance(origin, RelayedClient) and origin.member in self.stuck_members:
                self.stuck_members[origin.member].waiting_sessions[session_id] = origin
        for member, follower in self.stuck_members.items():
            waiting = follower.waiting_sessions
            # Heartbeats overtake queued frames, so a queue would escape flow control, and delay keep-alives.
            while waiting and follower.budget_bytes > 0 and self._peers.can_relay_now(member):
                session_id, origin = waiting.popitem(last=False)
                if (frame := self._take_next_frame(session_id, origin, follower.budget_bytes)) is not None:
                    origin.send(frame)
                    follower.record_sent(len(frame))
                    waiting[session_id] = origin

    def _take_next_frame(self, session_id: int, origin: RelayedClient, size_max: int) -> bytes | None:
        session = self._state.executor.sessions.get(session_id)
        if session is None or session.events is None:
            return None
        if origin != self._admission.origin_of_session(session_id):
            return None  # the session has moved, or has lost its rights, while it waited for its turn
        cursor = self._cursors.get(session_id)
        if cursor is None or cursor.client != origin:
            cursor = self._cursors[session_id] = Cursor(origin)
        return self._delivery.take_next_frame(session_id, session.events, cursor, min(FRAME_BYTES_MAX, size_max))


class StuckFollower:
    """Limits the events in flight to one stuck follower.

    The limit is normally the window that replication has measured. But a follower that cannot store the current term
    responds to no append, so its link is not measured. It gets a small window, and pings show what has arrived.

    Attributes:
        waiting_sessions: The sessions that may have pending events, in the order of their turns.
    """

    def __init__(self, progress: Progress) -> None:
        self.waiting_sessions: OrderedDict[int, RelayedClient] = OrderedDict()
        self._progress = progress
        self._share_bytes: int | None = None  # what is left of the events' share, while a snapshot advances
        self._bytes_before_ping = 0  # the response to the latest ping confirms them
        self._bytes_after_ping = 0
        self._ping_deadline_ms = 0

    @property
    def budget_bytes(self) -> int:
        """The number of bytes that may be sent now. A large event can make it negative."""
        if self._share_bytes is not None:
            return self._share_bytes
        if self._progress.acknowledged_round:
            # The window of a quiet link is only an assumption, so the events start slowly, and double their rate.
            flow = self._progress.flow
            safe_bytes = max(UNMEASURED_WINDOW_BYTES, 2 * flow.measured_window_bytes)
            return min(flow.window_bytes, safe_bytes) - flow.in_transit_bytes
        return UNMEASURED_WINDOW_BYTES - self._bytes_before_ping - self._bytes_after_ping

    def renew_budget(self, recent_ms: int) -> None:
        """Update the budget at a heartbeat. A snapshot has priority if it has advanced since `recent_ms`."""
        progress = self._progress
        if progress.outgoing_snapshot is not None and progress.outgoing_snapshot.last_progress_ms >= recent_ms:
            self._share_bytes = min(0, self._share_bytes or 0) + progress.flow.window_bytes // SNAPSHOT_SHARE_DIVISOR
        else:
            self._share_bytes = None
        if not progress.is_relay_ping_in_flight:
            self._bytes_before_ping = 0

    def record_sent(self, size: int) -> None:
        if self._share_bytes is not None:
            self._share_bytes -= size
        self._bytes_after_ping += size
        self._progress.record_other_traffic(size)

    def record_ping_if_due(self, now_ms: int) -> bool:
        """Return whether the caller must send a ping now. If so, count that ping as sent."""
        progress = self._progress
        is_due = now_ms >= self._ping_deadline_ms if progress.is_relay_ping_in_flight else self._bytes_after_ping > 0
        if progress.acknowledged_round or not is_due:
            return False
        progress.is_relay_ping_in_flight = True
        self._ping_deadline_ms = now_ms + PING_TIMEOUT_MS
        self._bytes_before_ping += self._bytes_after_ping
        self._bytes_after_ping = 0
        return True
