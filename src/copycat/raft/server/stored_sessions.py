"""Lets a short program outlast the session of a killed predecessor.

Sessions time out only while a member runs, and each start gives them a full timeout. If only short programs opened a
directory, the locks and queue items of a killed one would otherwise never become free.
"""

import logging
import sys
from collections.abc import Iterator

from copycat.raft.machine.sessions import ServerSession
from copycat.raft.server.driver import Driver
from copycat.util.loop_thread import Context
from copycat.util.tasks import is_cancelled
from copycat.util.threads import early_exit_callbacks
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

SESSION_TIMEOUT_MS_MAX = 30_000
"""The longest timeout of a session that a program waits for. It is the default of `copycat lock`."""

RUN_MS_MAX = 35_000
"""The time from `open` to the end of any wait. It includes the grace period of a shared directory."""

RECONNECT_MS = 1_000
"""How long after `open` a live client may still be reconnecting. A wait that ends sooner is not logged."""


class StoredSessions:
    """The sessions that had no connection when a program opened a sole member. Any thread may use this object.

    Args:
        thread: The server's own thread, if it has one. Only such a server still runs while the program exits.
    """

    def __init__(self, driver: Driver, thread: Context | None) -> None:
        self._driver = driver
        self._thread = thread
        self._opened_ms = driver.now_ms()
        self._sessions = list(filter(self._is_absent, driver.executor.sessions))
        self._resource_ids = set[int]()
        if self._sessions and thread is not None:
            early_exit_callbacks[self._wait_at_exit] = None

    def add_resource(self, resource_id: int) -> None:
        """Record that the program uses a resource."""
        if self._sessions and self._driver.now_ms() < self._opened_ms + RUN_MS_MAX:
            self._resource_ids.add(resource_id)

    def share_resources(self, resource_ids: set[int]) -> None:
        """Keep the program's resources in a set to which its other Copycats add, too. Call this first."""
        self._resource_ids = resource_ids

    async def wait(self) -> None:
        """Wait until the holders of the program's resources have reconnected or expired, unless it is interrupted."""
        is_interrupted = is_cancelled() or isinstance(sys.exception(), KeyboardInterrupt)
        try:
            if not is_interrupted:
                for backoff in self._pauses():
                    await backoff.pause()
        finally:
            self.forget()

    def forget(self) -> None:
        """End the current wait, and skip all later ones."""
        self._sessions = []
        early_exit_callbacks.pop(self._wait_at_exit, None)

    def _wait_at_exit(self) -> None:
        is_interrupted = isinstance(getattr(sys, "last_value", None), KeyboardInterrupt)
        try:
            if self._thread is not None and not self._thread.is_inherited and not is_interrupted:
                for backoff in self._pauses():
                    backoff.sleep_blocking()
        finally:
            self.forget()

    def _pauses(self) -> Iterator[Backoff]:
        """Yield a backoff to pause with for as long as the program should wait, and log the reason."""
        backoff = Backoff(0.005, 0.1)
        is_logged = False
        while (age_ms := self._driver.now_ms() - self._opened_ms) < RUN_MS_MAX and (holder := self._first_holder()):
            details = holder.name or f"session {holder.id}", holder.timeout_ms / 1000
            if holder.timeout_ms > SESSION_TIMEOUT_MS_MAX:
                _log.warning("%r keeps its locks and items until the directory has been open for over %g s", *details)
                return
            if age_ms > RECONNECT_MS and not is_logged:
                _log.warning("closing waits until the locks and items of %r are free: its timeout is %g s", *details)
                is_logged = True
            yield backoff

    def _first_holder(self) -> ServerSession | None:
        """Return the absent session with the shortest timeout that holds one of the program's resources."""
        hosts = list(filter(None, map(self._driver.executor.machines.hosts.get, self._resource_ids.copy())))
        absent = filter(self._is_absent, self._sessions)
        holders = (each for each in absent if any(host.machine._has_grant_of_session(each.id) for host in hosts))
        return min(holders, key=lambda each: each.timeout_ms, default=None)

    def _is_absent(self, session: ServerSession) -> bool:
        driver = self._driver
        admission = driver.requests.admission if driver.is_running and not driver.raft.peers else None
        if admission is None or session.id in admission.working_sessions:  # a paused holder will not expire
            return False
        return session.is_open and not admission.is_connected(session.id)
