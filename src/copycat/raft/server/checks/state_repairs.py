"""Replaces a follower's state with the leader's, after a state check has found that users' state differs.

1. The follower stops applying entries. It still stores and acknowledges them, and it still votes.
2. It takes a snapshot, and keeps a copy of the file for the operator.
3. It requests a snapshot beyond its applied index, which the leader sends beside the log entries.
4. It loads that snapshot, only then stores it as its own, and applies the entries that follow.

The applied index therefore never decreases, and the log does not change. The follower's clients have acknowledged no
event of the skipped entries, so the snapshot has these events. If a step fails, or the term ends, the follower
continues with its own state until a later check.

This has nothing to do with the command `copycat repair`, which is in `raft/offline`.

Source: protocol §8.10; docs/decisions/0014-states-are-compared-while-the-cluster-runs.md.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from functools import partial

from msgspec import Struct

from copycat.io.storage.snapshots import Snapshots
from copycat.raft.core.events import RepairRequested
from copycat.raft.core.follower import Follower
from copycat.raft.core.snapshot_transfer import PROGRESS_TIMEOUT_MS, SNAPSHOT_LOAD_BYTES_PER_MS
from copycat.raft.protocol.entries import ItemKind
from copycat.raft.protocol.status import RepairStep, StateCheckResult, StateVerdict
from copycat.raft.protocol.wire import HEADER_REPAIR, Tag, encode_msgpack, unpack
from copycat.raft.server.connections import Peers
from copycat.raft.server.driver import Driver
from copycat.raft.server.memory import MemoryMonitor
from copycat.raft.server.storage.disk import DiskWorker

_log = logging.getLogger(__name__)


class Repair(Struct, kw_only=True):
    """A follower's repair in progress.

    Attributes:
        role: The role in which the repair began. The repair ends with that role.
        difference: Names the resources and attributes that differ.
        is_explained: Whether the members have run different code for these resources.
        changes_builtin: Whether the data of a built-in resource differs.
        progress_ms: When the repair began, or `received_bytes` last grew.
    """

    role: Follower
    leader: str
    difference: str
    is_explained: bool
    changes_builtin: bool
    progress_ms: int
    received_bytes: int = 0
    is_requested: bool = False


class FollowerRepairs:
    """Runs a follower's side of its repairs. Use this class only on the event-loop thread.

    Attributes:
        count: How often this process has replaced its state.
        failure: Why the latest repair failed, until a repair or a check succeeds.
        lasting_problem: A report that stays until the process ends. It describes the latest repair that has changed a
            built-in resource. If there is none, it describes the latest repair that no edit explains.
        saved_path: The file with the state from before a repair. It is reset to "" when this member leads or passes a
            check. While it is set, repairs save no further files, which could displace the only copy of the results
            that callers have seen.
    """

    def __init__(
        self, driver: Driver, peers: Peers, snapshots: Snapshots | None, worker: DiskWorker, memory: MemoryMonitor
    ) -> None:
        self.count = 0
        self.failure: str | None = None
        self.lasting_problem: str | None = None
        self.saved_path = ""
        self._has_changed_builtin = False
        self._memory = memory
        self._driver = driver
        self._peers = peers
        self._snapshots = snapshots
        self._worker = worker
        self._repair: Repair | None = None

    def begin(self, leader: str, difference: str, *, is_explained: bool, changes_builtin: bool) -> None:
        """Start a repair, unless one is in progress or `leader` no longer leads."""
        driver = self._driver
        role = driver.raft.role
        if not isinstance(role, Follower) or role.awaits_repair or driver.raft.leader != leader:
            return
        role.awaits_repair = True
        repair = self._repair = Repair(
            role=role,
            leader=leader,
            difference=difference,
            is_explained=is_explained,
            changes_builtin=changes_builtin or driver.executor.context.transactions.deviates,
            progress_ms=driver.now_ms(),
        )
        if self._give_up_without_memory():
            return
        if self._snapshots is None or self.saved_path:
            self._request(repair)
        else:
            self._tell_leader(RepairStep.SAVING)  # so that both members take their snapshots at the same time
            driver.snapshots.taker.request_snapshot().add_done_callback(partial(self._save, repair, self._snapshots))
            driver.wake()

    @property
    def is_unfinished(self) -> bool:
        """Whether the latest repair has not succeeded. Its snapshot may keep arriving after it was given up."""
        return self._repair is not None or self.failure is not None

    def _give_up_without_memory(self) -> bool:
        """Give up the repair if there is too little memory for it, and return whether it was given up."""
        shortage = self._memory.repair_shortage(self._driver.snapshots.newest_snapshot_bytes)
        if shortage:
            self.give_up(shortage)
        return bool(shortage)

    def _is_current(self, repair: Repair) -> bool:
        return self._driver.is_running and repair is self._repair and repair.role is self._driver.raft.role

    def _save(self, repair: Repair, snapshots: Snapshots, snapshot: "asyncio.Future[int]") -> None:
        """Copy this member's finished snapshot for the operator, and then request the leader's snapshot."""
        paths: list[str] = []

        def done(error: BaseException | None) -> None:
            if not self._is_current(repair):
                return
            if error is not None:
                self.give_up(f"its own state cannot be saved first: {error}")
                return
            self.saved_path = paths[0]
            # Log the path now. After a crash, the member may start from the leader's snapshot, and would then never log
            # the end of the repair.
            _log.warning(
                "%s differs from %s in %s. It has saved its state in %s, and asks for the leader's state",
                self._driver.raft.member_id,
                repair.leader,
                repair.difference,
                self.saved_path,
                extra={"path": self.saved_path},
            )
            if not self._give_up_without_memory():  # only now is the present size of the state known
                self._request(repair)

        if snapshot.cancelled():
            return
        if snapshot.exception() is not None:
            done(snapshot.exception())
        elif self._is_current(repair):
            self._worker.submit(lambda: paths.append(snapshots.copy_newest_as_replaced()), done)

    def _request(self, repair: Repair) -> None:
        repair.is_requested = True
        self._tell_leader(RepairStep.NEEDS_SNAPSHOT)

    def _tell_leader(self, step: RepairStep) -> None:
        raft = self._driver.raft
        if raft.leader is not None and not raft.is_leader:
            frame = HEADER_REPAIR.pack(Tag.REPAIR, step, raft.term, self._driver.executor.applied_index)
            self._peers.send(raft.leader, frame)
            self._peers.flush()

    def poll(self) -> None:
        """Repeat a request that may have been lost, or end a stalled repair. Call this about once a second."""
        repair = self._repair
        if repair is None or not self._is_current(repair):
            if self._driver.executor.context.transactions.deviates:
                self._tell_leader(RepairStep.NEEDS_CHECK)
            return
        now = self._driver.now_ms()
        incoming = repair.role.incoming_snapshot
        timeout_ms = PROGRESS_TIMEOUT_MS + self._driver.snapshots.newest_snapshot_bytes // SNAPSHOT_LOAD_BYTES_PER_MS
        if incoming is not None and incoming.stored_bytes > repair.received_bytes:
            repair.received_bytes = incoming.stored_bytes
            repair.progress_ms = now
        elif now > repair.progress_ms + timeout_ms:
            self.give_up(f"no snapshot has arrived from {repair.leader}")
        elif repair.is_requested:
            self._request(repair)

    def give_up(self, reason: str) -> None:
        """End the repair in progress, if any, and keep this member's current state."""
        repair, self._repair = self._repair, None
        if repair is not None:
            repair.role.awaits_repair = False
            own = self._driver.raft.member_id
            self.failure = f"states differ in {repair.difference}, and {own} cannot be repaired, because {reason}"
            self._tell_leader(RepairStep.FAILED)
            self._driver.wake()

    def on_agreement(self) -> None:
        """Forget the earlier repairs, because a check has found that this member agrees with a quorum."""
        if not self._driver.raft.awaits_repair:  # otherwise a later check has already found a difference
            self._repair = self.failure = None
            self.saved_path = ""

    def on_snapshot_installed(self) -> None:
        """Report the end of the repair in progress, if any."""
        repair, self._repair = self._repair, None
        self.failure = None
        if repair is None:
            return
        self.count += 1
        if repair.role is self._driver.raft.role:
            self._tell_leader(RepairStep.INSTALLED)
        cause = "The members have run different code" if repair.is_explained else "No edit of the class explains that"
        if not repair.is_explained:
            cause += ". A common cause is a dict or a list that is filled from a set: iterate over sorted(the_set)"
            if not self._driver.executor.has_users_types:
                cause = "An edited command of a server with machine= needs a new version, and must be deterministic"
        text = (
            f"{self._driver.raft.member_id} has replaced its state with that of {repair.leader} at index "
            f"{self._driver.executor.applied_index}, because they differed in {repair.difference}. {cause}"
        )
        if repair.changes_builtin:
            text += ". That has changed a built-in resource"
        if self.saved_path:
            text += f". Its former state is in {self.saved_path}"
        is_expected = repair.is_explained and not repair.changes_builtin  # as in every rolling edit
        facts = {"index": self._driver.executor.applied_index, "path": self.saved_path}
        _log.log(logging.WARNING if is_expected else logging.ERROR, "%s", text, extra=facts)
        self._has_changed_builtin |= repair.changes_builtin
        if repair.changes_builtin or not (repair.is_explained or self._has_changed_builtin):
            self.lasting_problem = text


class LeaderRepairs:
    """Runs the leader's side of its followers' repairs. Use this class only on the event-loop thread.

    Args:
        check_soon: Makes this leader start a state check soon.
        on_marked: Receives the id of a follower that reports its mark.

    Attributes:
        equal_indices: The latest index at which each member is known to have had the leader's state.
        waiting_members: The followers whose repairs are in progress.
        last_step_ms: When a follower last reported a step of its repair, or waited for a snapshot.
        failed_members: The followers whose latest repair has failed.
        marked_members: The followers that have last said that they are marked.
        edited_members: The followers that have said in this term that they are marked, or may become so.
        saving_members: The followers that were confirmed, and have no snapshot without the mark yet.
        applied_indices: The applied index of each follower when it last said whether it is marked.
    """

    def __init__(
        self, driver: Driver, peers: Peers, check_soon: Callable[[], None], on_marked: Callable[[str], None]
    ) -> None:
        self.marked_members: set[str] = set()
        self.edited_members: set[str] = set()
        self.saving_members: set[str] = set()
        self.applied_indices: dict[str, int] = {}
        self._on_marked = on_marked
        self.equal_indices: dict[str, int] = {}
        self.waiting_members: set[str] = set()
        self.last_step_ms = 0
        self.failed_members: set[str] = set()
        self._driver = driver
        self._peers = peers
        self._check_soon = check_soon
        # The applied index and the repair step of each follower that needs a snapshot.
        self._requests: dict[str, tuple[int, int]] = {}
        self._is_taking_snapshot = False

    def handle_frame(self, member: str, frame: bytes) -> None:
        """Handle a follower's REPAIR frame.

        Raises:
            ProtocolError: When the frame is malformed.
        """
        _, step, term, index = unpack(HEADER_REPAIR, frame)
        if term != self._driver.raft.term or not self._driver.raft.is_leader:
            return
        # Every step ends the previous one. A follower that was killed in a repair only reports on its mark again.
        self._requests.pop(member, None)
        self.waiting_members.discard(member)
        self.saving_members.discard(member)
        if step == RepairStep.JUST_CONFIRMED:
            self.saving_members.add(member)
        if step in (RepairStep.MARKED, RepairStep.HAS_EDITS):
            self.edited_members.add(member)
        if step in (RepairStep.MARKED, RepairStep.UNMARKED, RepairStep.HAS_EDITS, RepairStep.JUST_CONFIRMED):
            self._note_mark(member, index, is_marked=step == RepairStep.MARKED)
            return
        if step != RepairStep.NEEDS_CHECK:
            self.last_step_ms = self._driver.now_ms()
        if step in (RepairStep.SAVING, RepairStep.NEEDS_SNAPSHOT):
            self._requests[member] = index, step
            self.waiting_members.add(member)
            self.serve_requests()
        elif step == RepairStep.INSTALLED:
            self.on_states_equal([member], index)
        elif step == RepairStep.FAILED:
            self.failed_members.add(member)
            self.applied_indices.pop(member, None)
        elif step == RepairStep.NEEDS_CHECK and member not in self.failed_members:  # failures keep their backoff
            self._check_soon()

    def _note_mark(self, member: str, index: int, *, is_marked: bool) -> None:
        self.applied_indices[member] = index
        if not is_marked:
            self.marked_members.discard(member)
            return
        self.marked_members.add(member)
        if member not in self.failed_members:  # failures keep their backoff
            self._on_marked(member)

    def is_unmarked(self, member: str, index: int) -> bool:
        """Return whether `member` has said that it is unmarked, after it had applied `index`."""
        return member not in self.marked_members and self.applied_indices.get(member, 0) >= index

    def on_states_equal(self, members: Iterable[str], index: int) -> None:
        """Note that `members` had this leader's state at `index`."""
        for member in members:
            self.equal_indices[member] = max(index, self.equal_indices.get(member, 0))
            self.waiting_members.discard(member)
            self.failed_members.discard(member)

    def stop_leading(self) -> None:
        """Forget the followers' repairs, which end with the term."""
        self._requests.clear()
        self.waiting_members.clear()
        self.failed_members.clear()
        self.marked_members.clear()
        self.edited_members.clear()
        self.saving_members.clear()
        self.applied_indices.clear()

    def serve_requests(self) -> None:
        """Send a snapshot to the followers that wait for one, or prepare it. Call this on every heartbeat."""
        driver = self._driver
        admission = driver.requests.admission
        if admission is None or not driver.is_running:
            return
        if self._is_taking_snapshot:  # a check in the meantime would order the next snapshot without a pause
            self.last_step_ms = driver.now_ms()
        for member, (index, step) in [*self._requests.items()]:
            if index < driver.snapshots.taker.newest_snapshot_index:
                del self._requests[member]
                # A follower that is still saving its state asks again when it has finished.
                if step == RepairStep.NEEDS_SNAPSHOT:
                    driver.post(RepairRequested(member))
        if not self._requests or self._is_taking_snapshot:
            return
        # The snapshot's index must exceed each follower's applied index, because a follower's own snapshot at the same
        # index could overwrite the received file. If the leader is not ahead yet, a TICK advances its index.
        if max(index for index, _ in self._requests.values()) < driver.executor.applied_index:
            self._is_taking_snapshot = True
            driver.snapshots.taker.request_snapshot().add_done_callback(self._on_snapshot_taken)
        else:
            admission.add(ItemKind.TICK)
        driver.wake()

    def _on_snapshot_taken(self, snapshot: "asyncio.Future[int]") -> None:
        self._is_taking_snapshot = False
        if not snapshot.cancelled() and (error := snapshot.exception()) is not None:
            for member, (index, _) in self._requests.items():
                verdict = StateVerdict(index, StateCheckResult.NO_SNAPSHOT, [], str(error))
                self._peers.send(member, bytes([Tag.STATE_VERDICT]) + encode_msgpack(verdict))
                self._peers.flush()
            self._requests.clear()
        self.serve_requests()
