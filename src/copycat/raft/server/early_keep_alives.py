"""Lets a new leader acknowledge keep-alives while it still applies the entries of earlier terms.

Such a leader admits nothing to the log, and its backlog may outlast a session timeout. But it expires no session
either: it counts a full timeout for each session from the moment at which it is ready. A keep-alive therefore needs no
log entry, and the leader acknowledges it once both of these hold:

- No entry in the log ends the session. The leader searches the unapplied entries, which is much faster than applying
  them. Its own first entry is committed, so no other entry of an earlier term can ever take effect.
- A quorum has acknowledged a heartbeat round that was sent after the keep-alive arrived. Any later leader is then
  elected later, and counts a full timeout, too.

The replay after a restart is an outage, in which calls with a `FailFast` timeout must fail. A response would make them
wait instead, so sessions whose calls are waiting get none until the replay ends.

Source: protocol §5.15.
"""

import hmac
from contextlib import suppress
from math import inf

from copycat.errors import ProtocolError, StorageError
from copycat.io.storage.record import Block
from copycat.raft.core.leader import Leader, latest_confirmed_round
from copycat.raft.machine.access import SET_SESSION_OWNER
from copycat.raft.protocol.entries import COMMANDS, REGISTER, BlockKind, ItemKind, iterate_items
from copycat.raft.protocol.wire import (
    HEADER_BATCH,
    HEADER_QUERY,
    KEEP_ALIVE_ENTRY,
    Tag,
    keep_alive_entries,
    unpack,
)
from copycat.raft.server.connections import Origin
from copycat.raft.server.driver import Driver
from copycat.raft.server.requests.keep_alives import encode_keep_alive_response

SEARCH_BYTES_PER_READ = 256 << 10


class EarlyKeepAlives:
    """The keep-alives that one leader has received before it is ready.

    Create an instance only if the leader has peers, the first entry of the term is committed, and
    `Level.EARLY_KEEP_ALIVES` is applied. Below that level, any entry may end a session by an overflow.
    """

    def __init__(self, driver: Driver, role: Leader) -> None:
        self._driver = driver
        self._role = role
        # For each keep-alive: the round that a quorum must acknowledge, the connection, session, secret and stamp.
        self._waiting: list[tuple[int, Origin, int, bytes, int]] = []
        self._sessions_with_calls: set[int] = set()
        self._searched_index = 0
        # The findings of the search. A session's id is the index of its registration.
        self._registrations: dict[int, tuple[bytes, bytes]] = {}  # the nonce and the secret
        self._owners: dict[int | bytes, str] = {}  # by session id or nonce
        self._ends: dict[int, float] = {}  # the last activity index up to which an entry ends the session

    def add(self, origin: Origin, frame: bytes) -> None:
        """Take note of a client's frame, which the leader handles once it is ready."""
        tag = frame[0] if frame else 0
        with suppress(ProtocolError):  # the leader logs this when it handles the frame
            if tag == Tag.KEEP_ALIVE:
                self._queue_keep_alives(origin, keep_alive_entries(frame))
            elif tag == Tag.BATCH:
                self._sessions_with_calls.add(unpack(HEADER_BATCH, frame)[1])
            elif tag == Tag.QUERY:
                self._sessions_with_calls.add(unpack(HEADER_QUERY, frame)[2])

    def _queue_keep_alives(self, origin: Origin, entries: bytes) -> None:
        needed_round = self._role.heartbeat_round + 1
        for session_id, secret, _, _, stamp in KEEP_ALIVE_ENTRY.iter_unpack(entries):
            self._waiting.append((needed_round, origin, session_id, secret, stamp))
        self._driver.wake()

    def acknowledge(self, until_ms: int) -> None:
        """Respond to the keep-alives whose round is confirmed, if their sessions are certain to live.

        The leader handles all keep-alives again once it is ready, and only then reports that a session has ended.

        Args:
            until_ms: When to interrupt the search of the log, which the next call continues.
        """
        if not self._waiting or not self._search_log(until_ms):
            return
        driver = self._driver
        confirmed_round = latest_confirmed_round(driver.raft, self._role)
        is_replaying = driver.executor.applied_index < driver.replay_end_index
        stamps: dict[Origin, dict[int, int]] = {}
        for needed_round, origin, session_id, secret, stamp in self._waiting:
            if is_replaying and session_id in self._sessions_with_calls:
                continue
            if needed_round <= confirmed_round and self._outlives_backlog(session_id, secret, origin):
                stamps.setdefault(origin, {})[session_id] = stamp
        self._waiting = [each for each in self._waiting if each[0] > confirmed_round]
        for origin, stamp_by_session in stamps.items():
            if driver.observer is not None:
                driver.observer.acknowledging(driver, stamp_by_session)
            origin.send(encode_keep_alive_response(stamp_by_session, stamp_by_session))

    def _outlives_backlog(self, session_id: int, secret: bytes, origin: Origin) -> bool:
        """Return whether the session belongs to the caller, and is certain to exist once the log is applied."""
        executor = self._driver.executor
        if (session := executor.find_served_session(session_id)) is not None:
            nonce, known_secret, activity_index = session.nonce, session.secret, session.last_activity_index
        elif session_id > executor.applied_index and session_id in self._registrations:
            nonce, known_secret = self._registrations[session_id]
            activity_index = session_id
        else:
            return False
        user = origin.caller.name
        return (
            hmac.compare_digest(known_secret, secret)
            and executor.access.may_use_session(session_id, origin.caller)
            and self._owners.get(nonce, user) == self._owners.get(session_id, user) == user
            and activity_index > self._ends.get(session_id, -1)
        )

    def _search_log(self, until_ms: int) -> bool:
        """Search more of the unapplied entries, and return whether all of them have been searched."""
        driver = self._driver
        last_index = self._role.first_index
        self._searched_index = max(self._searched_index, driver.executor.applied_index)
        while self._searched_index < last_index:
            try:
                blocks = driver.log.read(self._searched_index + 1, last_index, SEARCH_BYTES_PER_READ)
            except OSError, StorageError:  # the driver reports this when it applies these entries
                return False
            for block in blocks:
                if block.kind == BlockKind.ITEMS:
                    self._search_block(block)
            self._searched_index = blocks[-1].last_index
            if driver.now_ms() >= until_ms:
                break
        return self._searched_index >= last_index

    def _search_block(self, block: Block) -> None:
        index = block.first_index
        for kind, session_id, _, ack, count, blob in iterate_items(block.body):
            if kind == COMMANDS:
                pass  # by far the most common kind
            elif kind == ItemKind.REGISTER:
                nonce, secret, _ = REGISTER.unpack_from(blob)
                self._registrations[index] = nonce, secret
            elif kind == ItemKind.UNREGISTER:
                self._ends[session_id] = inf
            elif kind == ItemKind.EXPIRE:
                self._ends[session_id] = max(ack, self._ends.get(session_id, 0))
            elif kind == ItemKind.ACCESS:
                command, user, _, arguments = self._driver.executor.machines.codec.decode_state(blob)
                if command == SET_SESSION_OWNER:
                    self._owners.setdefault(arguments[0], user)
            index += count
