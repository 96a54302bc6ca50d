"""Runs the slow pickles of a requested snapshot on a thread, so that the member keeps its role and its sessions.

On the event loop, a slow pickle stops heartbeats and keep-alives. The resulting election ends the repair or backup that
waits for the snapshot, and the same happens to the next leader. All other pickles stay on the event loop. Users'
objects may belong to that thread, and during a routine snapshot the election lets the other members serve the clients.

The thread runs only within a scan of the driver, so no entry is applied and no other scan forks in the meantime.
Queries and inspections test `ReplicaContext.is_being_pickled`. An installed snapshot has its own objects, so an install
does not change the objects that the thread reads.

Source: docs/decisions/0011-snapshots-beside-the-commands.md.
"""

import asyncio
import sys
import threading
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from typing import Final

from copycat.raft.core.raft import Raft
from copycat.raft.machine.host import ReplicaContext
from copycat.raft.server.storage.disk import DiskWorker
from copycat.raft.server.storage.forks import is_large
from copycat.util.long_steps import LongStep

SLOW_SHARE_OF_ELECTION_TIMEOUT: Final = 0.5  # the rest is for the heartbeat interval, and for other work of the loop
LONG_STEP_SECONDS_MAX: Final = 30.0  # then the event loop waits for the step, so that a member that hangs is replaced
THREAD_RECURSION_LIMIT_MAX: Final = 10_000  # a deeper pickle may need the main thread, whose stack alone can grow


class LongStepRunner:
    """Decides which steps need a thread, and runs one at a time. Use it only on the event-loop thread.

    Args:
        new_worker: Starts a worker for one step.
        is_snapshot_awaited: Returns whether a repair, a backup or a handover waits for a snapshot.
    """

    def __init__(
        self, raft: Raft, new_worker: Callable[[], DiskWorker], is_snapshot_awaited: Callable[[], bool]
    ) -> None:
        self._raft = raft
        self._new_worker = new_worker
        self._is_snapshot_awaited = is_snapshot_awaited
        self._slow_seconds = SLOW_SHARE_OF_ELECTION_TIMEOUT * raft.config.election_timeout_ms / 1000
        self._worker: DiskWorker | None = None
        self._is_closed = False

    def accept(self, step: LongStep) -> bool:
        """Return whether `step` needs a thread. If it is only expected to be quick, give it a time limit instead."""
        if self._is_closed or not self._raft.peers or not (step.is_awaited or self._is_snapshot_awaited()):
            return False
        is_main_thread = threading.current_thread() is threading.main_thread()
        if is_main_thread and sys.getrecursionlimit() > THREAD_RECURSION_LIMIT_MAX:
            return False
        try:
            is_slow = step.last_seconds >= self._slow_seconds or is_large(step.unmeasured)
        except Exception:  # a user's `__sizeof__` may raise anything
            is_slow = False
        if not is_slow:
            step.seconds_max = self._slow_seconds
        return is_slow

    def start(self, step: LongStep, context: ReplicaContext, on_done: Callable[[], None]) -> bool:
        """Start `step` on a thread, or return False if the event loop must do its work."""
        if not self.accept(step):
            return False
        try:
            worker = self._worker = self._new_worker()
        except Exception:  # the process may have no threads, descriptors or memory left, or may be exiting
            return False
        context.is_being_pickled = self._raft.is_in_long_step = True
        time_limit = asyncio.get_running_loop().call_later(LONG_STEP_SECONDS_MAX, self.wait)

        def done(_error: BaseException | None) -> None:  # after an error, the event loop repeats the work
            time_limit.cancel()
            worker.close()
            self._worker = None
            context.is_being_pickled = self._raft.is_in_long_step = False
            on_done()

        worker.submit(partial(copy_context().run, step.run), done)
        return True

    def keep_slow_measurements(self, replaced: ReplicaContext, installed: ReplicaContext) -> None:
        """Remember the slow dumps across an install, which measures only loads."""
        for target, host in replaced.user_defined_hosts.items():
            successor = installed.user_defined_hosts.get(target)
            if host.user_state is not None and successor is not None and successor.user_state is not None:
                for key, seconds in host.user_state.step_seconds.copy().items():  # the thread may add an item
                    if seconds >= self._slow_seconds:
                        successor.user_state.step_seconds.setdefault(key, seconds)

    def wait(self) -> None:
        """Block the event loop until no other thread reads the state."""
        if self._worker is not None:
            self._worker.close()

    def close(self) -> None:
        """Wait for the running step, and leave all later steps to the event loop, so that none outlasts the process."""
        self._is_closed = True
        self.wait()
