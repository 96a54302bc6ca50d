"""Keeps the session of a process that works under a lock or another grant, however long that process is silent.

A timeout cannot tell a dead process from a paused or busy one, but on one host the kernel can. While a process works,
it locks the byte of the file `holders` whose offset is its session's id. The leader expires no session whose byte is
locked, unless all its work has leases, and the last has ended. The client's last-will file gives that time.

A plain byte lock is lost when the program closes any descriptor of the file, as a backup does. Where possible, the
client therefore takes the kind of lock that a forked child inherits instead, and hides its last-will file from
children. The leader ignores the byte of a session whose last-will file is unlocked.

The byte also orders the start of work and the announcement of an expiry. The leader holds the byte while it removes the
last-will file. The client takes the byte first, and then checks that its session is alive. So either the leader finds
the byte locked, or the client rejects the grant.

The client does not rely on the byte. After a pause, it keeps its grants only if its last-will file is still there (see
`SessionLivenessCheck`). It therefore notices the loss if the leader ignores the byte, as release 0.18 and a cluster of
several members do.
"""

import logging
from collections.abc import Hashable
from contextlib import suppress
from math import ceil

from copycat.raft.client.client import RaftClient
from copycat.shared.files import NO_LEASE_END_MS, ByteLocks, LastWillFile, LastWillRegistry

_log = logging.getLogger(__name__)

LEASE_END_STEP_MS = 250
"""The end of a lease is rounded up to a multiple of this, so that a series of short holds rarely writes a file."""


class SessionWorkMarker:
    """Implements `WorkMarker` for a client of a shared directory.

    It is used on the client's event loop. Once the client is closing, any thread may call `end`.
    """

    def __init__(self, client: RaftClient, registry: LastWillRegistry, will: LastWillFile) -> None:
        self._client = client
        self._registry = registry
        self._will = will
        self._work: dict[Hashable, None] = {}  # in progress
        self._lease_ends_ms: dict[Hashable, int] = {}  # of the work that has a lease
        # These lists have at most one item. `pop` lets only one of several threads release it.
        self._files: list[ByteLocks] = []
        self._locked_bytes: list[tuple[ByteLocks, int]] = []
        self._session_id = 0
        self._has_warned = False
        self._is_closed = False

    def begin(self, work: Hashable, lease_seconds: float | None = None) -> bool:
        """See `WorkMarker.begin`."""
        session_id = self._client.session_id
        if not session_id or self._is_closed:
            return False
        if session_id != self._session_id:  # the remaining work belongs to a session that has ended
            self._work.clear()
            self._lease_ends_ms.clear()
            self._unlock()
            self._session_id = session_id
        end_ms = NO_LEASE_END_MS
        if lease_seconds is not None:
            exact_ms = self._registry.wall_ms() + lease_seconds * 1000
            end_ms = min(end_ms, ceil(exact_ms / LEASE_END_STEP_MS) * LEASE_END_STEP_MS)
        # The leader must never find the byte locked together with the lease of earlier work.
        earlier_ms = self._will.lease_end_ms
        if end_ms > earlier_ms or (end_ms < earlier_ms and not self._work):
            self._will.set_lease_end(end_ms)
        if not (self._locked_bytes or self._lock()):
            return False
        # After the last lease, the leader may expire a silent session without holding its byte.
        if self._work and earlier_ms < end_ms and self._may_have_expired_after(earlier_ms):
            self._will.set_lease_end(earlier_ms)
            return False
        self._work[work] = None
        if lease_seconds is not None:
            self._lease_ends_ms[work] = end_ms
        return True

    def _may_have_expired_after(self, lease_end_ms: int) -> bool:
        return lease_end_ms <= self._registry.wall_ms() and not self._client.is_certain_by_time()

    def _lock(self) -> bool:
        """Lock the session's byte, and return False if the leader may have decided to expire the session."""
        try:
            if not self._files:
                self._files.append(self._registry.open_holders_file())
                self._will.hide_from_children()
            file = self._files[0]
            if not file.try_lock(self._session_id, self._will.ends_with_process):
                return False
            self._locked_bytes.append((file, self._session_id))
            # `is_lost` is no substitute, because it trusts a recent look at the last-will file.
            if self._client.is_certain_by_time() or self._will.is_still_present:
                return True
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                _log.warning("if this process is paused for its session timeout, it will lose its locks: %s", error)
            return True
        self._unlock()
        return False

    def end(self, work: Hashable) -> None:
        """See `WorkMarker.end`."""
        self._work.pop(work, None)
        end_ms = self._lease_ends_ms.pop(work, NO_LEASE_END_MS)
        if not self._work:
            self._unlock()
        elif end_ms == self._will.lease_end_ms and len(self._work) == len(self._lease_ends_ms):
            last_ms = max(self._lease_ends_ms.copy().values(), default=end_ms)
            if last_ms != end_ms:
                self._will.set_lease_end(last_ms)

    def close(self) -> None:
        """Unlock the byte and close the file, as soon as the blocks that outlast the closed client have exited."""
        self._is_closed = True
        for work in self._work.copy():
            if work not in self._client.holders:  # nothing can release it any more
                self.end(work)
        if not self._work:
            self._unlock()

    def _unlock(self) -> None:
        try:
            file, offset = self._locked_bytes.pop()
            file.unlock(offset)
        except IndexError, OSError:  # `suppress` would slow down every release
            pass
        if self._is_closed:
            with suppress(IndexError):
                self._files.pop().close()
