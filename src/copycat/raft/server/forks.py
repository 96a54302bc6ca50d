"""Encodes the state of users' classes in a forked child, so that commands need not wait for its capture.

Users' objects are mutable, so capturing them means visiting them all. A fork captures them in a few milliseconds. The
child runs the ordinary encoder, and sends the records to the member. It never touches the data directory.

Nothing from a child is used until it has sent its end mark. After any failure, the member captures the state itself,
at a later index.

Source: docs/decisions/0011-snapshots-beside-the-commands.md.
"""

import asyncio
import logging
import socket
import struct
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from functools import partial
from typing import Final

from copycat.errors import SnapshotError, check
from copycat.raft.machine.host import MachineHost
from copycat.raft.machine.snapshot import CaptureMachine, LazyCapture, SuppliedRecords, has_automatic_snapshot
from copycat.raft.machine.tables import Steps
from copycat.raft.protocol.entries import RECORD_PENDING, SnapshotRecord
from copycat.raft.protocol.wire import decode_chunk, encode_chunks
from copycat.raft.server.disk import DiskThread
from copycat.raft.server.memory import has_room_for_copies
from copycat.util.system.child import end_child, find_fork_obstacle, start_child

_log = logging.getLogger(__name__)

FORK_ENV_VAR: Final = "COPYCAT_FORK"

TRIAL_SECONDS: Final = 0.005  # a state that is captured in this CPU time is not worth a fork
SCANS_WITHOUT_FORK: Final = 8  # after a failure, for the same purpose
CHILDREN_MAX: Final = 3  # a snapshot, a state check and a quota count may overlap
STEPS_PER_HEARTBEAT: Final = 8
MEMORY_COPIES_PER_CHILD: Final = 1.5
"""Reading a Python object writes its reference count, so a child may copy every page. Its capture needs memory, too."""

_FRAME_HEADER: Final = struct.Struct("<qI")  # the id of a state machine, and the length of a chunk of its records
_END_MARK: Final = _FRAME_HEADER.pack(-1, 0)

Wait = Callable[["asyncio.Future[None]"], None]
"""Asks the reader of records to pause until a future is done, instead of polling."""


class ChildFailedError(SnapshotError):
    """A child has not sent all records, so the member must capture the state itself."""


class Forks:
    """Decides whether a scan of the state forks, and owns the children. Use it only on the event-loop thread."""

    def __init__(self, *, is_enabled: bool, memory_limit_bytes: int) -> None:
        self.is_enabled = is_enabled
        self._memory_limit_bytes = memory_limit_bytes
        self._running: set[ForkedCapture] = set()
        self._scans_to_skip = Counter[str]()
        self._logged_obstacle: str | None = None

    def capture(
        self, purpose: str, candidates: Iterable[MachineHost], capture: CaptureMachine
    ) -> Steps["ForkedCapture | None"]:
        """Start a child that runs `capture` on the suitable candidates, if that is safe and shortens the pause."""
        self._scans_to_skip[purpose] -= 1
        if not self.is_enabled or self._scans_to_skip[purpose] >= 0 or len(self._running) >= CHILDREN_MAX:
            return None
        hosts = []
        try:
            for host in candidates:
                state = host.user_state
                if state is not None and not state.is_small_state(host.machine) and has_automatic_snapshot(host):
                    hosts.append(host)
                yield None
            if not _is_slow_to_capture(hosts, capture) or self._has_obstacle():
                return None
            child = ForkedCapture(hosts)
            child.start(capture, partial(self._on_child_ended, purpose, child))
        except Exception as error:  # if the state is at fault, the ordinary capture reports that
            _log.debug("%s does not fork: %r", purpose, error)
            return None
        self._running.add(child)
        return child

    def close(self) -> None:
        """Kill the children, and wait until they are gone."""
        self.is_enabled = False
        for child in self._running:
            child.stop()

    def _has_obstacle(self) -> bool:
        obstacle = find_fork_obstacle()
        copies = MEMORY_COPIES_PER_CHILD * (len(self._running) + 1)
        if obstacle is None and not has_room_for_copies(copies, self._memory_limit_bytes):
            obstacle = "there is too little free memory"
        if obstacle not in (None, self._logged_obstacle):
            self._logged_obstacle = obstacle
            _log.info("commands wait while users' state is captured, because a fork is not safe: %s", obstacle)
        return obstacle is not None

    def _on_child_ended(self, purpose: str, child: "ForkedCapture", error: BaseException | None) -> None:
        self._running.remove(child)
        child.stop()
        child.has_failed = error is not None
        if error is not None and self.is_enabled:
            self._scans_to_skip[purpose] = SCANS_WITHOUT_FORK
            _log.warning("the child process for %s has failed, so the member does that work itself: %s", purpose, error)
        child.finished.set_result(None)


class ForkedCapture:
    """One child, and the records that it has sent.

    Attributes:
        finished: Is done once the child is gone. Only then is `has_failed` known.
    """

    def __init__(self, hosts: list[MachineHost]) -> None:
        self.hosts = hosts
        self.finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.has_failed = False
        self._chunks = {host.target: deque[bytes]() for host in hosts}
        self._receiver: tuple[DiskThread, socket.socket] | None = None

    def start(self, capture: CaptureMachine, done: Callable[[BaseException | None], None]) -> None:
        thread = DiskThread("copycat-fork", asyncio.get_running_loop())
        try:
            process_id, connection = start_child(partial(_encode_frames, self.hosts, capture))
        except BaseException:
            thread.close()
            raise
        self._receiver = thread, connection
        thread.submit(partial(self._receive, process_id, connection), done)

    def stop(self) -> None:
        if self._receiver is not None:
            (thread, connection), self._receiver = self._receiver, None
            with connection:
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
                thread.close()

    def records(self, wait: Wait = lambda _future: None) -> SuppliedRecords:
        """Return the records of each state machine. Reading them raises ChildFailedError if the child fails."""
        return {target: self._read(chunks, wait) for target, chunks in self._chunks.items()}

    def _read(self, chunks: deque[bytes], wait: Wait) -> Iterator[SnapshotRecord]:
        while not self.finished.done():
            wait(self.finished)
            yield RECORD_PENDING
        if self.has_failed:
            raise ChildFailedError("its child process has failed")
        while chunks:
            yield from decode_chunk(chunks.popleft())

    def _receive(self, process_id: int, connection: socket.socket) -> None:
        """Read all frames on the receiver thread. A chunk that is cut short cannot be followed by the end mark."""
        try:
            with connection.makefile("rb") as stream:
                while (header := stream.read(_FRAME_HEADER.size)) != _END_MARK:
                    if len(header) < _FRAME_HEADER.size:
                        raise ChildFailedError("it was killed, or could not encode the state")
                    target, length = _FRAME_HEADER.unpack(header)
                    if length:
                        self._chunks[target].append(stream.read(length))
        finally:
            end_child(process_id)


def _is_slow_to_capture(hosts: list[MachineHost], capture: CaptureMachine) -> bool:
    """Try the capture briefly, unless the state is known to be large. Entry counts miss nested containers."""
    end = time.thread_time() + TRIAL_SECONDS
    for host in hosts:
        if host.machine._pickles:  # one step pickles a whole attribute
            return True
        with closing(capture(host)) as steps:
            if host.has_large_state or any(time.thread_time() >= end for _ in steps) or time.thread_time() >= end:
                return True
    return False


def _encode_frames(hosts: list[MachineHost], capture: CaptureMachine) -> Iterator[bytes]:
    """Yield what the child sends. A frame without a chunk shows that the child is making progress."""
    for host in hosts:
        state = host.user_state
        problems = state and list(state.problems)
        records = LazyCapture({host.target: host}, capture, {}).records(host.target)
        for step, chunk in enumerate(encode_chunks(records)):
            if chunk or step % STEPS_PER_HEARTBEAT == 0:
                yield _FRAME_HEADER.pack(host.target, len(chunk)) + chunk
        # The member must see a new loss for itself: it has to report the loss, and the fork may be the cause.
        check(problems == (state and state.problems), "the child finds the problems that the member knows")
    yield _END_MARK
