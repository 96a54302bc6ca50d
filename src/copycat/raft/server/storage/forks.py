"""Encodes the state of users' classes in a forked child, so that commands need not wait for its capture.

Users' objects are mutable, so capturing them means visiting them all. A fork captures them in a few milliseconds. The
child runs the ordinary encoder, and sends the records to the member. It never touches the data directory.

Nothing from a child is used until it has sent its end mark. After any failure, the member captures the state itself,
at a later index.

Source: docs/decisions/0011-snapshots-beside-the-commands.md.
"""

import asyncio
import gc
import logging
import socket
import struct
import sys
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from types import FunctionType, ModuleType
from typing import Final

from copycat.errors import SnapshotError
from copycat.raft.machine.executor import LogExecutor
from copycat.raft.machine.host import MachineHost
from copycat.raft.machine.snapshot import CaptureMachine, LazyCapture, SuppliedRecords, has_automatic_snapshot
from copycat.raft.machine.tables import Steps
from copycat.raft.machine.user_state import UserState
from copycat.raft.protocol.entries import RECORD_PENDING, SnapshotRecord
from copycat.raft.protocol.wire import decode_chunk, encode_chunks
from copycat.raft.server.memory import has_room_for_copies
from copycat.raft.server.storage.disk import DiskThread
from copycat.util.system.child import end_child, find_fork_obstacle, receive_from_child, start_child

_log = logging.getLogger(__name__)

STATE_BYTES_MIN: Final = 256 << 10  # objects that take less memory are captured in about the time of a fork
SCANS_WITHOUT_FORK: Final = 8  # how many scans for one purpose, such as snapshots, do not fork after a failed child
CHILDREN_MAX: Final = 3  # a snapshot, a state check and a quota count may overlap
STEPS_PER_HEARTBEAT: Final = 64  # a child without output sends an empty frame after this many encoding steps
MEMORY_COPIES_PER_CHILD: Final = 3
"""Reading an object writes its reference count, so a child may copy every page. Both processes hold the encoding."""

MEMORY_COPIES_PER_PICKLING_CHILD: Final = 6
"""A pickling child also holds the pickler's memo, and the objects of a trial restore."""

_FRAME_HEADER: Final = struct.Struct("<qI")  # the id of a state machine, and the length of a chunk of its records
_END_MARK: Final = _FRAME_HEADER.pack(-1, 0)
_ERROR_TARGET: Final = -2  # the frame holds the text of an exception

_NOT_STATE: Final = (type, FunctionType, ModuleType, MachineHost, UserState)

Wait = Callable[["asyncio.Future[None]"], None]
"""Asks the reader of records to pause until a future is done, instead of polling."""


class ChildFailedError(SnapshotError):
    """A child has not sent all records, so the member must capture the state itself."""


class Forks:
    """Decides whether a scan of the state forks, and owns the children. Use it only on the event-loop thread."""

    def __init__(self, *, is_enabled: bool, memory_limit_bytes: int) -> None:
        self.is_closing = False
        self._is_enabled = is_enabled
        self._memory_limit_bytes = memory_limit_bytes
        self._running: set[ForkedCapture] = set()
        self._scans_to_skip = Counter[str]()  # by purpose; a scan may fork if it makes its count negative
        self._latest_obstacle = "the state seemed small"

    def capture(
        self, purpose: str, candidates: Iterable[MachineHost], capture: CaptureMachine
    ) -> Steps["ForkedCapture | None"]:
        """Start a child that runs `capture` on the suitable candidates, if that is safe and shortens the pause."""
        if not self._is_enabled or self.is_closing:
            return None
        self._scans_to_skip[purpose] -= 1
        hosts = []
        try:
            for host in candidates:
                state = host.user_state
                if state is not None and not state.is_small_state(host.machine) and has_automatic_snapshot(host):
                    hosts.append(host)
                yield None
            if not is_large(value for host in hosts for value in vars(host.machine).values()):
                return None
            if (obstacle := self._find_obstacle(purpose, hosts)) is None:
                child = ForkedCapture(hosts)
                child.start(capture, partial(self._on_child_ended, purpose, child))
                self._running.add(child)
                yield "the fork"
                return child
        except Exception as error:  # if the state is at fault, the ordinary capture reports that
            obstacle = f"the attempt raised {error!r}"
        if obstacle != self._latest_obstacle:
            self._latest_obstacle = obstacle
            _log.info("commands wait for %s, because the member cannot fork: %s", purpose, obstacle)
        return None

    def explain_pause(self, executor: LogExecutor, description: str) -> str:
        """Return why the resource with this description was captured without a fork, or "" if no fork would help."""
        hosts = executor.context.user_defined_hosts.values()
        host = next((each for each in hosts if each.current_description == description), None)
        if host is None or self.is_closing:
            return ""
        if not has_automatic_snapshot(host):
            return "The member could not fork: the class has its own snapshot method or StatePart"
        if not self._is_enabled:
            return "With fork=True or COPYCAT_FORK=1, a child process on Linux copies it while commands continue"
        return f"The member could not fork: {self._latest_obstacle}"

    def close(self) -> None:
        """Kill the children, and wait until they are gone."""
        self.is_closing = True
        for child in self._running:
            child.stop()

    def _find_obstacle(self, purpose: str, hosts: list[MachineHost]) -> str | None:
        if self._scans_to_skip[purpose] >= 0:
            return "a recent child process has failed"
        if len(self._running) >= CHILDREN_MAX:
            return f"{CHILDREN_MAX} child processes are still running"
        if (obstacle := find_fork_obstacle()) is not None:
            return obstacle
        # A running child may not have reached its peak yet.
        copies = _copies_for_child(hosts) + sum(_copies_for_child(child.hosts) for child in self._running)
        if not has_room_for_copies(copies, self._memory_limit_bytes):
            return f"{copies:g} further copies of this process would exceed the free memory or memory_limit"
        return None

    def _on_child_ended(self, purpose: str, child: "ForkedCapture", error: BaseException | None) -> None:
        self._running.remove(child)
        child.stop()
        child.has_failed = error is not None
        if error is not None and not self.is_closing:
            self._scans_to_skip[purpose] = SCANS_WITHOUT_FORK
            _log.warning(
                "the child process for %s failed; the next %d attempts run without forking, and pause commands: %s",
                purpose,
                SCANS_WITHOUT_FORK,
                error,
            )
        child.finished.set_result(None)


class ForkedCapture:
    """One child, and the records that it has sent.

    Attributes:
        finished: A future that completes when the child has ended. `has_failed` is valid only from then on.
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
                    connection.shutdown(socket.SHUT_RDWR)  # wakes the receiver thread, which then kills the child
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
        """Read all frames on the receiver thread."""
        read = partial(receive_from_child, process_id, connection)
        try:
            while (header := read(_FRAME_HEADER.size)) != _END_MARK:
                target, length = _FRAME_HEADER.unpack(header)
                if target == _ERROR_TARGET:
                    raise ChildFailedError(read(length).decode())
                if length:
                    self._chunks[target].append(read(length))
        finally:
            end_child(process_id)


def _copies_for_child(hosts: list[MachineHost]) -> int:
    """Return how many further copies of this process may be needed while a child encodes these states."""
    may_pickle = any(host.machine._pickles for host in hosts)
    return MEMORY_COPIES_PER_PICKLING_CHILD if may_pickle else MEMORY_COPIES_PER_CHILD


def is_large(values: Iterable[object]) -> bool:
    """Return whether these attributes take at least `STATE_BYTES_MIN` of memory, and are worth a fork or a thread.

    This adds up the sizes of the reachable objects, because entry counts would miss nested containers. It stops at the
    threshold, so it is fast for a state of any size.
    """
    pending = [*values]
    seen = set[int]()
    size = 0
    while pending:
        value = pending.pop()
        if id(value) not in seen and not issubclass(type(value), _NOT_STATE):
            seen.add(id(value))
            size += sys.getsizeof(value)
            if size >= STATE_BYTES_MIN:
                return True
            pending += gc.get_referents(value)
    return False


def _encode_frames(hosts: list[MachineHost], capture: CaptureMachine) -> Iterator[bytes]:
    """Yield the child's output: the frames of each state machine, and then the end mark or an error frame."""
    try:
        for host in hosts:
            yield from _encode_machine(host, capture)
    except Exception as error:
        text = f"{type(error).__name__}: {error}".encode(errors="replace")
        yield _FRAME_HEADER.pack(_ERROR_TARGET, len(text)) + text
    else:
        yield _END_MARK


def _encode_machine(host: MachineHost, capture: CaptureMachine) -> Iterator[bytes]:
    """Yield the frames of one state machine. A frame without a chunk shows that the child is making progress."""
    state = host.user_state
    problems = state and list(state.problems)
    records = LazyCapture({host.target: host}, capture, {}).records(host.target)
    for step, chunk in enumerate(encode_chunks(records)):
        if chunk or step % STEPS_PER_HEARTBEAT == 0:
            yield _FRAME_HEADER.pack(host.target, len(chunk)) + chunk
    # If the capture has found other problems than before, fail, so that the member repeats the capture. Only the member
    # can report those problems, and the fork itself may have caused them.
    if problems != (state and state.problems):
        raise SnapshotError(f"a restore of {host.current_description} would not lose the same data as before")
