"""Batches the keep-alives of a server's own clients, and encodes the responses.

Source: protocol §5.2, §5.6.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator

from copycat.raft.core.follower import Follower
from copycat.raft.core.raft import Raft
from copycat.raft.protocol.wire import (
    HEADER_KEEP_ALIVE,
    HEADER_KEEP_ALIVE_ACK,
    KEEP_ALIVE_ACK_ENTRY,
    KEEP_ALIVE_ENTRY,
    Tag,
    encode_combined_frames,
    keep_alive_entries,
)
from copycat.raft.server.connections import ClientConnection, Origin, Peers, RelayedClient
from copycat.raft.server.requests.event_delivery import EventDelivery, dismiss
from copycat.raft.server.requests.reads import HasExecutor

UNHEARD_SECONDS = 1.0
"""How long a follower with a waiting client watches for a sign that the leader hears the follower.

The rest of a default session timeout must suffice for a keep-alive through another server.
"""

KEEP_ALIVE_DELAY_SECONDS = 0.1
SESSION_TIMEOUT_MS_MIN_FOR_BATCHING = 1000  # keep-alives of sessions with a shorter timeout are not delayed
SESSIONS_PER_KEEP_ALIVE_MAX = 1000


class KeepAliveBatcher:
    """Delays keep-alives briefly, so that the keep-alives of many sessions share one log entry and one disk flush.

    Without batching, each keep-alive would wake every server and flush every disk. Each server therefore buffers its
    own clients' keep-alives for at most one heartbeat interval. The server then passes them to `dispatch`, as one frame
    per connection.

    These keep-alives are never delayed:

    - A session's first keep-alive after a LEADER notice, because the leader needs it to learn the session's connection.
    - A keep-alive that acknowledges events.
    - A keep-alive for a session with a short timeout.

    To keep a client's frames in order, call `flush_client` before handling any other frame from that client.
    """

    def __init__(self, state: HasExecutor, dispatch: Callable[[list[tuple[ClientConnection, bytes]]], None]) -> None:
        self._state = state
        self._dispatch = dispatch
        self.pending: dict[ClientConnection, dict[int, bytes]] = {}  # encoded keep-alives, by session
        self._flush_timer: asyncio.TimerHandle | None = None

    def buffer_delayable_keep_alives(self, client: ClientConnection, frame: bytes) -> bytes | None:
        """Buffer those keep-alives in a KEEP_ALIVE frame that can be delayed. The frame has one keep-alive per session.

        Returns:
            A new frame with the keep-alives that must be handled now, or None if all were buffered.

        Raises:
            ProtocolError: When the frame is malformed.
        """
        records = keep_alive_entries(frame)
        urgent: list[bytes] = []
        for at in range(0, len(records), KEEP_ALIVE_ENTRY.size):
            session_id, _, _, event_ack, _ = KEEP_ALIVE_ENTRY.unpack_from(records, at)
            record = records[at : at + KEEP_ALIVE_ENTRY.size]
            if self._can_delay_keep_alive(client, session_id, event_ack):
                # A newer keep-alive supersedes the buffered one.
                self.pending.setdefault(client, {})[session_id] = record
            else:
                urgent.append(record)
        if self._flush_timer is None and self.pending:
            self._flush_timer = asyncio.get_running_loop().call_later(KEEP_ALIVE_DELAY_SECONDS, self._flush_all)
        return _encode_keep_alive(urgent) if urgent else None

    def flush_client(self, client: ClientConnection) -> None:
        """Dispatch the buffered keep-alives of `client` now, so that they precede its next frame."""
        kept = self.pending.pop(client, None)
        if kept is not None:
            self._dispatch([(client, frame) for frame in _pack_keep_alives(kept)])

    def hasten(self, client: ClientConnection, raft: Raft, *, has_leader: bool) -> None:
        """Dispatch the buffered keep-alives of `client` beside slow work, and ask it to wait for the response.

        The response may take longer than the client waits, and would be lost if the client went to another server.
        A timestamp of zero renews no session.
        """
        sessions = dict.fromkeys(self.pending.get(client, ()), 0)
        self.flush_client(client)
        if sessions and has_leader:
            client.send(encode_keep_alive_response(sessions, sessions))
            _dismiss_later_if_unheard(raft, client)

    def drop_client(self, client: ClientConnection) -> None:
        """Drop the buffered keep-alives of a closed connection.

        They must not be dispatched, because the sessions may have moved to other connections.
        """
        self.pending.pop(client, None)

    def _can_delay_keep_alive(self, client: ClientConnection, session_id: int, event_ack: int) -> bool:
        is_known = session_id in client.leader_confirmed_sessions and session_id in client.client_number_by_session
        session = self._state.executor.sessions.get(session_id) if is_known else None
        if session is None or session.timeout_ms < SESSION_TIMEOUT_MS_MIN_FOR_BATCHING:
            return False
        return session.events is None or min(event_ack, session.events.index) <= session.events.ack

    def _flush_all(self) -> None:
        self._flush_timer = None
        waiting, self.pending = self.pending, {}
        if waiting:
            self._dispatch([(client, frame) for client, kept in waiting.items() for frame in _pack_keep_alives(kept)])


def _pack_keep_alives(kept: dict[int, bytes]) -> Iterator[bytes]:
    """Pack the keep-alive records of one connection into as few KEEP_ALIVE frames as possible."""
    records = list(kept.values())
    for at in range(0, len(records), SESSIONS_PER_KEEP_ALIVE_MAX):
        yield _encode_keep_alive(records[at : at + SESSIONS_PER_KEEP_ALIVE_MAX])


def _encode_keep_alive(records: list[bytes]) -> bytes:
    return HEADER_KEEP_ALIVE.pack(Tag.KEEP_ALIVE, len(records)) + b"".join(records)


def _dismiss_later_if_unheard(raft: Raft, client: ClientConnection) -> None:
    """Disconnect a client that a follower has asked to wait, if the leader then goes on without hearing this follower.

    The link to the leader may fail in one direction only, and the client would wait until its session has ended.
    """
    follower = raft.role
    if not isinstance(follower, Follower):
        return
    call_later = asyncio.get_running_loop().call_later

    def begin() -> None:
        call_later(UNHEARD_SECONDS, check, follower.serializable_read_index, follower.serializable_reads_until_ms)

    def check(index: int, until_ms: int) -> None:
        # The time advances when the leader echoes a newer response of this follower. A busy leader may echo nothing
        # at all, but then the index stands still too.
        is_unheard = follower.serializable_read_index > index and follower.serializable_reads_until_ms == until_ms
        if is_unheard and raft.role is follower:
            dismiss(client)

    call_later(UNHEARD_SECONDS / 2, begin)  # echoes from before the failure may still be on their way


def send_keep_alive_responses(
    stamps: dict[int, int], find_origin: Callable[[int], Origin | None], peers: Peers, events: EventDelivery
) -> None:
    """Echo the timestamp of each session in `stamps`, with one KEPT frame per client connection.

    Acknowledgements that must pass through the same follower are combined into one message to that follower.
    """
    origins: dict[Origin, list[int]] = {}
    for session_id in stamps:
        if (origin := find_origin(session_id)) is not None:
            origins.setdefault(origin, []).append(session_id)
    elsewhere: dict[str, list[tuple[int, bytes]]] = {}
    for origin, sessions in origins.items():
        frame = encode_keep_alive_response(sessions, stamps)
        if isinstance(origin, RelayedClient):
            elsewhere.setdefault(origin.member, []).append((origin.route_id, frame))
            continue
        origin.send(frame)
        if isinstance(origin, ClientConnection):
            for session_id in sessions:
                events.bind_confirmed_session(session_id, origin)
    for member, answers in elsewhere.items():
        for many in encode_combined_frames(Tag.RELAY_MANY, answers):
            peers.send(member, many)


def encode_keep_alive_response(sessions: Iterable[int], stamps: dict[int, int]) -> bytes:
    """Encode a KEPT frame that echoes the stamps of `sessions`."""
    kept = [KEEP_ALIVE_ACK_ENTRY.pack(session_id, stamps[session_id]) for session_id in sessions]
    return HEADER_KEEP_ALIVE_ACK.pack(Tag.KEPT, len(kept)) + b"".join(kept)
