"""Detects state divergence by comparing hashes of the members' states at the same log index.

1. The leader periodically appends a CHECK entry.
2. Each member applies the entry, hashes its state in the background, and reports the hashes to the leader.
3. The leader compares the hashes, and sends each member a verdict.

Users' state differs after every deployment that changes what a command computes, so such a difference is repaired:
`state_comparison` chooses the winner, and `state_repairs` replaces the other states. A user's class reaches built-in
resources through transactions and timers, so a cluster with users' classes repairs those, too.

Any other difference is a bug or damage. A member whose state differs from the state of a quorum then halts, because its
responses and snapshots would be wrong. If no quorum can agree, all members halt, because the correct state is unknown.
Learners are checked too, but do not count towards the quorum.

The checks tolerate leader changes, because members resend their latest hashes to each new leader and over each new
connection. A check that never reaches a verdict is superseded by later checks.

Source: protocol §5.7, §8.10; docs/decisions/0014-states-are-compared-while-the-cluster-runs.md; reliability §1 (30).
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import msgspec

from copycat.errors import DivergenceError
from copycat.io.storage.snapshots import Snapshots
from copycat.raft.core.events import LeadershipTransferRequested
from copycat.raft.machine.snapshot import (
    Section,
    SuppliedRecords,
    capture,
    capture_to_compare,
)
from copycat.raft.machine.tables import Steps
from copycat.raft.protocol.entries import ItemKind
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.status import (
    NOT_HASHED,
    SectionHashes,
    StateCheckResult,
    StateReport,
    StateVerdict,
    decode_state_report,
    decode_state_verdict,
    differing_attributes,
)
from copycat.raft.protocol.wire import (
    Tag,
    encode_chunks,
    encode_msgpack,
)
from copycat.raft.server.checks.code_edits import CodeEdits
from copycat.raft.server.checks.marks import Marks
from copycat.raft.server.checks.state_comparison import (
    Comparison,
    choose_winners,
    comparable_hashes,
    compare_state_hashes,
    differences,
    differing_builtin_sections,
    differing_sections,
    is_explained_by_edit,
    unhashed_sections,
    users_sections,
    with_lineages,
)
from copycat.raft.server.checks.state_hasher import HASH_FORMAT, HASH_FORMAT_WITHOUT_DEFAULTS, HashChunk, StateHasher
from copycat.raft.server.checks.state_repairs import FollowerRepairs, LeaderRepairs
from copycat.raft.server.connections import Peers
from copycat.raft.server.driver import Driver
from copycat.raft.server.identity import Identity
from copycat.raft.server.memory import MemoryMonitor
from copycat.raft.server.requests.admission import Admission
from copycat.raft.server.storage.disk import DiskWorker
from copycat.raft.server.storage.forks import ForkedCapture
from copycat.raft.server.storage.snapshots import make_snapshot_header

_log = logging.getLogger(__name__)

RETAINED_CHECKS_MAX = 4  # reports are retained for the latest check, and for a few that late members may answer
SECTIONS_NAMED_IN_ERROR_MAX = 3  # differing resources that one message names

EXTRA_CHECK_MS = 2000
"""The time from a member's restart to a check. It doubles with each check, until the connected members agree."""

UNEDITED_CHECK_BYTES_MAX = 4 << 20
"""The largest snapshot size at which every restart of a member triggers a state check.

A check can pause all commands, so with a larger state, only a restart with edited code triggers one.
"""

REPAIR_PAUSE_MS_MAX = 60_000  # the longest pause between extra checks, unless the regular interval is longer
RESTART_MS_MAX = 30_000  # for how long a difference after an edit may lack a winner before it is a problem
HANDOVER_CHECK_MS = 200  # the time between checks while a leader waits for a successor
PAUSE_PER_HASHING_TIME = 3  # keeps urgent checks of a large state from following each other without a break

ADVICE_SEPARATOR = ". Advice: "
"""Precedes the leader's advice in the text of a verdict."""

SECTION_NAMES: dict[int, str] = {
    Section.CLOCK: "the clock",
    Section.SESSIONS: "the sessions",
    Section.TIMERS: "the timers",
    Section.REMAINING_MACHINES: "the remaining resources",
    Section.ACCESS: "users and permissions",
    Section.RECENT_EVENTS: "the recent events of event streams",
}


class StateChecks:
    """Runs one server's part of the divergence checks: hashing its state and, on the leader, comparing hashes.

    Use this class only on the event-loop thread.

    Args:
        allows_repairs: If false, a difference in users' state is treated like any other difference.
        interval_ms: The time between checks while this member is the leader. With 0, this member starts and answers
            only the checks that a mark needs.
        mark_diverged: Returns a disk job that durably records the index at which this member's state diverged, and
            the advice for the operator.
        has_unsafe_state: Returns whether a snapshot would lose some of a user's state.

    Attributes:
        checked_index: The highest index at which this member's state is known to match the quorum's state.
        problem: A human-readable message while states differ and it is not yet known which is correct, or else None.
        undecided_index: The latest check that had no winner, although all connected voters had reported.
        is_stopping: If set, this member plans no checks, and admits no commands in a later term.
        is_handing_over: Whether this leader has paused the commands to pass on its state.
    """

    def __init__(
        self,
        *,
        driver: Driver,
        peers: Peers,
        snapshots: Snapshots | None,
        worker: DiskWorker,
        identity: Identity,
        memory: MemoryMonitor,
        allows_repairs: bool,
        interval_ms: int,
        mark_diverged: Callable[[int, str], Callable[[], object]],
        has_unsafe_state: Callable[[], bool],
    ) -> None:
        self.checked_index = 0
        self.problem: str | None = None
        self.undecided_index = 0
        self.is_stopping = False
        self.is_handing_over = False
        self.edits = CodeEdits(driver, identity)
        self.repairs = FollowerRepairs(driver, peers, snapshots, worker, memory)
        self.leader_repairs = LeaderRepairs(driver, peers, self._check_soon, self._on_follower_marked)
        self.marks = Marks(driver, peers, self.leader_repairs)
        self._identity = identity
        self._allows_repairs = allows_repairs
        self._driver = driver
        self._peers = peers
        self._snapshots = snapshots
        self._worker = worker
        self._interval_ms = interval_ms
        self._make_mark_diverged_job = mark_diverged
        self._has_unsafe_state = has_unsafe_state
        self._waiting_since_ms = driver.now_ms()  # the latest check, or the event that calls for an extra check
        self._extra_check_ms = 0  # the pause before the next check, or 0 if the interval applies
        self._extra_check_index = 0  # only an agreement beyond this index ends the extra checks
        self._restarts: dict[str, int] = {}
        self._hashing_ms = 0  # how long this member needed for its latest report
        self._hashing_since_ms = 0
        self._undecided_since_ms = 0  # since when a difference has had no winner, or 0
        self._differing_index = 0  # the latest check that has led to a repair, until the connected members agree
        self._installed_index = 0  # hashes below this index describe a state that was replaced
        self._installed_term = self._installed_level = 0
        self._handover_index = 0  # covers the last commands of this leader, once it hands over
        self._is_confirmation_due = False  # whether a follower with this leader's code has reported a mark
        self._last_check_index = 0  # the last CHECK entry that was applied
        self._is_capturing = False  # true while the state is scanned, before hashing starts
        self._hasher: StateHasher | None = None
        self._chunks: Iterator[HashChunk] = iter(())
        self._own_reports: dict[int, StateReport] = {}  # by index, oldest first
        self._peer_reports: dict[int, dict[str, StateReport]] = {}  # by index, then by member
        self._sent_verdicts: set[tuple[int, str]] = set()  # (index, member) pairs
        self._unchecked_leaders: dict[str, int] = {}  # the latest term of each leader since `checked_index`
        self._last_index_at_start = driver.raft.log.last_index

    def describe_problems(self) -> str | None:
        """Return the text of the problem `states_differ`, or None."""
        found = [self.problem, self.repairs.failure, self.repairs.lasting_problem]
        if self._driver.executor.context.transactions.deviates:
            found.append(
                f"{self._own_member_id} has decided a transaction differently from the leader, and serves no clients "
                "until a state check has repaired it. If that recurs after an edit, roll the edit back, and "
                "write a new version of the class"
            )
        return "; ".join(filter(None, found)) or None

    # -- deployments ---------------------------------------------------------------------------------------------------

    @property
    def are_repairs_active(self) -> bool:
        """Whether state checks are enabled, and the cluster's feature level supports repairing a diverged member."""
        return self._interval_ms > 0 and self._driver.executor.context.has_level(Level.STATE_REPAIRS)

    @property
    def _can_repair(self) -> bool:
        return self._allows_repairs and self._driver.executor.context.has_level(Level.STATE_REPAIRS)

    def poll(self) -> None:
        """Look for restarted members and for a stalled repair. Every member calls this about once a second."""
        if self.edits.edited_types() or self._driver.snapshots.newest_snapshot_bytes <= UNEDITED_CHECK_BYTES_MAX:
            self._plan_check_after_restarts()
        self.repairs.poll()
        self.marks.poll()

    def _plan_check_after_restarts(self) -> None:
        restarts = {name: start.number for name, start in self._identity.starts.items() if start.number > 1}
        if restarts != self._restarts and self._can_repair and self._driver.executor.context.user_defined_hosts:
            self._restarts = restarts
            self._extra_check_index = self._driver.raft.log.last_index
            if self._extra_check_ms != EXTRA_CHECK_MS:
                self._extra_check_ms = EXTRA_CHECK_MS
                self._waiting_since_ms = self._driver.now_ms()

    def _check_soon(self) -> None:
        """Shorten the pause before the next check, because the clients of a follower wait for its repair."""
        self._expect_repair(self._driver.executor.applied_index)
        self._extra_check_ms = min(self._extra_check_ms, EXTRA_CHECK_MS + PAUSE_PER_HASHING_TIME * self._hashing_ms)

    def _on_follower_marked(self, member: str) -> None:
        # A follower with other code would be marked again by the next call. It is checked in the handover.
        if self.edits.runs_same_code(member):
            self._is_confirmation_due = True
            self._check_soon()

    def suspects_difference(self) -> bool:
        """Return whether the members' states may differ, so that a stopping leader should first pass on its state."""
        if self.edits.has_marks:
            return bool(self.edits.edited_types() or self.leader_repairs.marked_members)
        return bool(self._interval_ms and self._can_repair and (self.edits.edited_types() or self._differing_index))

    @property
    def check_duration_ms(self) -> int:
        """A generous estimate of the time that the other members need for a check."""
        elapsed_ms = self._driver.now_ms() - self._hashing_since_ms if self._is_hashing else 0
        return PAUSE_PER_HASHING_TIME * max(self._hashing_ms, elapsed_ms)

    def check_for_handover(self, admission: Admission, index: int) -> None:
        """Start a check beyond `index`, for a leader that passes on its state.

        A busy member skips a check, so further calls repeat the check after a pause, unless a repair is in progress.
        """
        now = self._driver.now_ms()
        is_first = self._handover_index != index
        pause_ms = HANDOVER_CHECK_MS + self.check_duration_ms
        is_overdue = now >= max(self._waiting_since_ms, self.leader_repairs.last_step_ms) + pause_ms
        is_repairing = any(map(self._peers.is_up, self.leader_repairs.waiting_members))
        if not self._is_hashing and (is_first or (is_overdue and not is_repairing)):
            self._handover_index = index
            self._waiting_since_ms = now
            admission.add(ItemKind.CHECK)
            self._driver.wake()

    @property
    def _is_hashing(self) -> bool:
        return self._is_capturing or self._hasher is not None

    def on_snapshot_installed(self) -> None:
        """Forget the hashes of the replaced state."""
        self._installed_index = self._driver.executor.applied_index
        self._installed_term = self._driver.raft.log.term_at(self._installed_index) or 0
        self._installed_level = self._driver.executor.context.level
        self._own_reports.clear()
        self._undecided_since_ms = 0
        self.problem = None
        self.repairs.on_snapshot_installed()

    # -- starting a check, and hashing the local state ---------------------------------------------------------------

    def propose(self, admission: Admission, now_ms: int) -> None:
        """Append a CHECK entry if a check is due and entries were applied since the last one.

        The leader calls this on every heartbeat.
        """
        raft = self._driver.raft
        applied = self._driver.executor.applied_index
        self.repairs.saved_path = ""
        self.leader_repairs.serve_requests()
        is_enabled = self._interval_ms or self._is_confirmation_due
        if not is_enabled or self._is_hashing or self.is_stopping or self.is_handing_over:
            return
        pause_ms = self._extra_check_ms or self._interval_ms
        if (
            self._interval_ms and not self._differing_index
        ):  # otherwise a short interval would repeat repairs without a pause
            pause_ms = min(pause_ms, self._interval_ms)
        # The pause follows the latest repair, or a follower with a large state would hardly ever serve its clients.
        if now_ms < max(self._waiting_since_ms, self.leader_repairs.last_step_ms) + pause_ms:
            return
        self._waiting_since_ms = now_ms
        self._is_confirmation_due = False
        is_needed = applied > self._last_check_index or applied <= self._extra_check_index
        self._extra_check_ms = min(2 * self._extra_check_ms, max(self._interval_ms, REPAIR_PAUSE_MS_MAX))
        if len(raft.membership.members) > 1 and is_needed:
            admission.add(ItemKind.CHECK)

    def start_hashing(self) -> None:
        """Start hashing the state after a CHECK entry was applied, unless an earlier check is still running."""
        previous_index = self._last_check_index
        self._last_check_index = self._driver.executor.applied_index
        self._waiting_since_ms = self._driver.now_ms()
        is_enabled = self._interval_ms or self.marks.is_marked or self.leader_repairs.marked_members
        if is_enabled and not self._is_hashing:
            self._hashing_since_ms = self._waiting_since_ms
            self._is_capturing = True
            self._driver.start_scan(self._capture_state(previous_index))

    def _capture_state(self, previous_index: int) -> Steps[None]:
        executor = self._driver.executor
        # From this level on, the records hold only digests, so none arrives in fragments.
        hosts = executor.context.user_defined_hosts.values() if executor.context.has_level(Level.EXACT_STATE) else ()
        child: ForkedCapture | None = None

        def fork() -> Steps[SuppliedRecords]:
            nonlocal child
            child = yield from self._driver.forks.capture("a state check", hosts, capture_to_compare)
            return {} if child is None else child.records()

        hasher = self._hasher = yield from StateHasher.capture_incrementally(executor, previous_index, fork())
        self._is_capturing = False
        self._chunks = hasher.pieces()
        if child is None:
            self._hash_next_chunk(hasher)
        else:
            child.finished.add_done_callback(lambda _future: self._on_child_ended(hasher, child))

    def _on_child_ended(self, hasher: StateHasher, child: ForkedCapture) -> None:
        if child.has_failed:  # report nothing for this check, like a member that was down
            self._hasher = None
            self._chunks = iter(())
        else:
            self._on_chunk_hashed(hasher, None)

    def _hash_next_chunk(self, hasher: StateHasher) -> None:
        chunk = next(self._chunks, None)
        if chunk is not None:
            self._worker.submit(lambda: hasher.add(chunk), lambda error: self._on_chunk_hashed(hasher, error))
            return
        self._hasher = None
        self._hashing_ms = self._driver.now_ms() - self._hashing_since_ms
        if hasher.index < self._installed_index:
            return
        self._own_reports[hasher.index] = msgspec.structs.replace(
            hasher.report(), edited_types=self.edits.edited_types(), has_unsafe_state=self._has_unsafe_state()
        )
        self._prune_old_reports(self._own_reports)
        self.report_to_leader()

    def _on_chunk_hashed(self, hasher: StateHasher, error: BaseException | None) -> None:
        if not self._driver.is_running:
            return
        try:
            if error is not None:
                raise error
            self._hash_next_chunk(hasher)
        except Exception as broken:
            self._driver.fail(broken)

    def report_to_leader(self) -> None:
        """Send this member's latest state hashes to the leader, or compare them locally if it is the leader.

        Call this again whenever the leader, or the connection to it, has changed.
        """
        raft = self._driver.raft
        if raft.leader is not None:
            self._unchecked_leaders[raft.leader] = raft.term
            self.edits.on_leader_known(raft.leader)
        if not raft.is_leader:
            self._peer_reports.clear()  # another leader may repair these members
            self.leader_repairs.stop_leading()
        if not self._own_reports:
            return
        newest = max(self._own_reports)
        if raft.is_leader:
            self._compare_reports(newest)
        elif raft.leader is not None:
            self._send(raft.leader, Tag.STATE_REPORT, self._own_reports[newest])

    # -- messages from other members ---------------------------------------------------------------------------------

    def handle_report(self, member: str, data: bytes) -> None:
        """Handle a STATE_REPORT frame, which carries the state hashes of `member`.

        Raises:
            ProtocolError: When the frame is malformed.
        """
        report = decode_state_report(data)
        if report.format not in (HASH_FORMAT, HASH_FORMAT_WITHOUT_DEFAULTS):
            return  # from another release, which may encode the state differently
        self._peer_reports.setdefault(report.index, {})[member] = report
        self._prune_old_reports(self._peer_reports)
        self._sent_verdicts.discard((report.index, member))
        if self._driver.is_running and self._driver.raft.is_leader and report.index in self._peer_reports:
            self._compare_reports(report.index)

    def handle_verdict(self, member: str, data: bytes) -> None:
        """Handle a STATE_VERDICT frame from the leader, and repair or halt this member if its state has diverged.

        Raises:
            ProtocolError: When the frame is malformed.
        """
        verdict = decode_state_verdict(data)
        if verdict.finding == StateCheckResult.NO_SNAPSHOT:
            self.repairs.give_up(f"{member} cannot take a snapshot: {verdict.detail}")
            return
        if verdict.finding == StateCheckResult.ASKS_FOR_MARK:
            self.marks.answer(member, verdict, is_stopping=self.is_stopping)
            return
        own = self._own_hashes(verdict.index)
        if not own or not self._driver.is_running:
            return
        if verdict.finding == StateCheckResult.EQUAL:
            self._record_agreement(verdict.index, is_complete=not verdict.hashes)
        elif verdict.finding == StateCheckResult.CONFIRMED:
            self.marks.confirm(verdict.index)
        elif verdict.finding in (StateCheckResult.REPAIR, StateCheckResult.REPAIR_AFTER_EDIT):
            self._expect_repair(verdict.index)
            # If this member has already installed this leader's state and runs the same code, no edit can explain the
            # new difference. A snapshot from an earlier feature level does not count, because it may lack the lineages.
            has_recurred = (
                self._installed_term == self._driver.raft.term
                and self._installed_level == self._driver.executor.context.level
                and self.edits.runs_same_code(member)
            )
            is_explained = verdict.finding == StateCheckResult.REPAIR_AFTER_EDIT and not has_recurred
            self.repairs.begin(member, verdict.detail, is_explained=is_explained, changes_builtin=bool(verdict.hashes))
        elif verdict.finding == StateCheckResult.NO_MAJORITY:
            self._halt_without_majority(verdict.index, verdict.detail, member)
        elif verdict.hashes and all(own.get(section) != digest for section, digest in verdict.hashes):
            self._halt_on_divergence(verdict.index, verdict.hashes, verdict.detail, verdict.attributes)
        else:
            _log.warning(
                "%s ignores a verdict from %s that wrongly says that its state differs", self._own_member_id, member
            )

    # -- comparing hashes --------------------------------------------------------------------------------------------

    @property
    def _own_member_id(self) -> str:
        return self._driver.raft.member_id

    def _comparable_reports(self, index: int) -> dict[str, StateReport]:
        """Return the state hashes that the current members have reported for `index`, in the newest format only."""
        reports = dict(self._peer_reports.get(index, {}))
        if index in self._own_reports:
            reports[self._own_member_id] = self._own_reports[index]
        newest_format = max((each.format for each in reports.values()), default=HASH_FORMAT)
        members = self._driver.raft.membership.members
        return {name: each for name, each in reports.items() if name in members and each.format == newest_format}

    def _compare_reports(self, index: int) -> None:
        """As the leader, compare the reports that have arrived for `index`, and send the verdicts that they allow."""
        raft = self._driver.raft
        if self._can_repair and self._is_hashing and index == self._last_check_index:
            return  # wait for the leader's own report, because its state may win against a quorum
        known = self._comparable_reports(index)
        reports = comparable_hashes(known)
        # A marked leader serves nothing, and so judges nobody.
        if not reports or self.marks.is_marked or self._own_member_id in self._marked_members(known):
            return
        if not self._allows_repairs and self.edits.has_marks and self._own_member_id in known:
            known = self._without_unconfirmable(known, reports)
            reports = comparable_hashes(known)
        # A member that was down, or that installed a snapshot, reports nothing for the indices that it did not apply.
        # The other members do not wait for it.
        verdict = compare_state_hashes(reports, raft.voters)
        if self._may_compare_lineages(known, reports, verdict):
            # A learner cannot win, and with other code, it would differ again after each repair.
            exempt = [each for each in raft.peers if each not in raft.voters and not self.edits.runs_same_code(each)]
            reports = comparable_hashes(with_lineages(known, self._own_member_id, exempt))
            verdict = compare_state_hashes(reports, raft.voters)
        first, *others = [known[group[0]] for group in verdict.member_groups_by_state]
        detail = (
            self._describe_difference(reports, verdict.member_groups_by_state, differing_attributes(first, others[0]))
            if others
            else ""
        )
        equal = next((group for group in verdict.member_groups_by_state if self._own_member_id in group), ())
        is_winner = bool(equal) and (not others or self._own_member_id in self._winners(known, verdict))
        if is_winner:
            equal = self._settle_marks(known, reports, equal)
        self.leader_repairs.on_states_equal(equal, index)
        # A user's class can cause a difference in any section except the permissions: its commands decide whether their
        # transactions are applied, and its timers renumber all later timers. The user's resource itself may be equal on
        # all members, or may have been deleted.
        is_users_state = (
            bool(others)
            and self._allows_repairs
            and self._driver.executor.runs_users_code
            and Section.ACCESS not in differing_sections(reports)
        )
        if is_users_state and self._can_repair:
            self._resolve_difference(index, known, reports, verdict, detail)
            return
        # End the extra checks once all connected members have reported equal states.
        if not others and index > self._extra_check_index and reports.keys() >= {*self._peers.connected_ids}:
            self._extra_check_ms = self._differing_index = 0
        if not verdict.agreeing_quorum:
            if verdict.is_quorum_impossible and is_users_state:
                self.problem = f"states differ at index {index}, and a repair needs feature level 31: {detail}"
            elif verdict.is_quorum_impossible:
                detail += ADVICE_SEPARATOR + self._advise_on_restore()
                for member in raft.peers:
                    self._send(member, Tag.STATE_VERDICT, StateVerdict(index, StateCheckResult.NO_MAJORITY, [], detail))
                self._halt_without_majority(index, detail, self._own_member_id)
            elif len(verdict.member_groups_by_state) > 1:
                self._record_unresolved_mismatch(index, detail)
            return
        majority = ", ".join(verdict.agreeing_quorum)
        self._confirm_agreement(first, reports, verdict.agreeing_quorum)
        for member, hashes in verdict.differing_hashes_by_member.items():
            if (index, member) not in self._sent_verdicts:
                _log.error("the state of member %s at index %d is not the majority's: %s", member, index, detail)
            differences = differing_attributes(first, known[member])
            self._send_verdict_once(
                member, StateVerdict(index, StateCheckResult.DIFFERS, hashes, majority, differences)
            )
        if self._own_member_id in verdict.differing_hashes_by_member:
            self._halt_on_divergence(
                index,
                verdict.differing_hashes_by_member[self._own_member_id],
                majority,
                differing_attributes(first, known[self._own_member_id]),
            )

    def _may_compare_lineages(
        self, known: Mapping[str, StateReport], reports: Mapping[str, SectionHashes], comparison: Comparison
    ) -> bool:
        """Return whether the hashes alone accept this leader's state, and halt no member.

        Lineages can split a quorum with equal data. That must neither let a damaged leader win, nor halt that quorum.
        """
        if not self._can_repair:
            return False
        if len(comparison.member_groups_by_state) == 1:
            return True
        halts_member = Section.ACCESS in differing_sections(reports)
        return not halts_member and self._own_member_id in self._winners(known, comparison)

    def _winners(self, known: Mapping[str, StateReport], comparison: Comparison) -> list[str]:
        return choose_winners(
            comparison,
            leader=self._own_member_id,
            voters=self._driver.raft.voters,
            unedited=self.edits.unedited_voters(),
            marked=self._marked_members(known),
        )

    def _marked_members(self, known: Mapping[str, StateReport]) -> list[str]:
        """Return the members that were marked at a check, or else those that a level with marks might have marked."""
        if self.edits.has_marks:
            return [name for name, each in known.items() if each.is_marked]
        hosts = self._driver.executor.context.user_defined_hosts.values()
        has_new_results = any(each.changed_index > self.edits.verified_index for each in hosts)
        is_explained = is_explained_by_edit(known, comparable_hashes(known))
        if has_new_results and is_explained and self.edits.has_only_unedited_results():
            return [name for name in known if name != self._own_member_id]
        return []

    def _without_unconfirmable(
        self, known: Mapping[str, StateReport], reports: Mapping[str, SectionHashes]
    ) -> dict[str, StateReport]:
        """Without repairs, leave out the marked members that differ. As a quorum, they would halt this leader."""
        own = reports[self._own_member_id]
        left_out = unhashed_sections(reports)
        wrong = {each for each in self._marked_members(known) if differences(reports[each], own, left_out)}
        self.leader_repairs.failed_members |= wrong
        return {name: each for name, each in known.items() if name not in wrong}

    def _settle_marks(
        self, known: Mapping[str, StateReport], reports: Mapping[str, SectionHashes], equal: Sequence[str]
    ) -> list[str]:
        """Confirm the marked members whose hashes equal this leader's, and return `equal` without those to be repaired.

        Resources whose fields were edited cannot be compared. Only a repair can then remove a mark, which is of use
        for a successor, and for a member that has this leader's code.
        """
        own = known[self._own_member_id]
        skipped = _skipped_sections(own, reports)
        repaired = []
        for member in filter(equal.__contains__, self._marked_members(known)):
            is_voter = member in self._driver.raft.voters
            has_same_code = self.edits.has_marks and self.edits.runs_same_code(member)
            if not skipped and self.edits.has_marks and (is_voter or has_same_code):  # else lineages were not compared
                self._send(member, Tag.STATE_VERDICT, StateVerdict(own.index, StateCheckResult.CONFIRMED, [], ""))
            elif skipped and self._can_repair and (has_same_code or (is_voter and self._needs_other_code)):
                detail = ", ".join(self._section_name(each) for each, _ in skipped[:SECTIONS_NAMED_IN_ERROR_MAX])
                self._expect_repair(own.index)
                self._send_verdict_once(member, StateVerdict(own.index, StateCheckResult.REPAIR_AFTER_EDIT, [], detail))
                repaired.append(member)
        return [each for each in equal if each not in repaired]

    @property
    def _needs_other_code(self) -> bool:
        """Whether this leader hands over, and no connected voter has its code."""
        voters = filter(self._peers.is_up, self._driver.raft.other_voters)
        return self.is_handing_over and not any(map(self.edits.runs_same_code, voters))

    def _resolve_difference(
        self,
        index: int,
        known: Mapping[str, StateReport],
        reports: Mapping[str, SectionHashes],
        comparison: Comparison,
        detail: str,
    ) -> None:
        """Resolve a difference in users' state: have the other members repaired, or hand over to the quorum."""
        own = self._own_member_id
        voters = self._driver.raft.voters
        self._expect_repair(index)
        if own not in reports:
            return  # the next check will include this leader
        without_lineages = comparable_hashes(known)
        is_explained = is_explained_by_edit(known, without_lineages)
        winners = self._winners(known, comparison)
        if own in winners:
            self._undecided_since_ms = 0
            self.problem = None
            # An edit always explains the repair of a member that differs only in its lineages.
            groups = compare_state_hashes(without_lineages, voters).member_groups_by_state
            equal = next(group for group in groups if own in group)
            # Earlier code may misread objects that edited code has migrated, and could later pass on the damage.
            postponed = [] if self._needs_other_code else [*filter(self.edits.awaits_update, equal)]
            explained = [*reports] if is_explained else [*equal, *self._marked_members(known)]
            self._order_repairs(known, reports, explained=explained, postponed=postponed)
            if own in comparison.agreeing_quorum:
                self._confirm_agreement(known[own], reports, comparison.agreeing_quorum)
            return
        # In a deployment, the member that decides is usually just restarting, or about to take over.
        now = self._driver.now_ms()
        self._undecided_since_ms = self._undecided_since_ms or now
        is_overdue = not is_explained or now >= self._undecided_since_ms + RESTART_MS_MAX
        # Lineages also differ after a harmless edit, so only hashes justify an alarm.
        is_problem = is_overdue and bool(differing_sections(without_lineages))
        if winners:
            if is_problem:
                self.problem = f"states differ at index {index}, and the leader is in the minority: {detail}"
            for member in winners:  # the core takes the first that can lead
                self._driver.post(LeadershipTransferRequested(member))
        else:
            if is_problem:
                self._record_unresolved_mismatch(index, detail)
            if all(each in reports for each in filter(self._peers.is_up, voters)):
                self.undecided_index = index

    def _order_repairs(
        self,
        known: Mapping[str, StateReport],
        reports: Mapping[str, SectionHashes],
        *,
        explained: Sequence[str],
        postponed: Sequence[str],
    ) -> None:
        """Send a verdict to each member that differs from this leader.

        Args:
            explained: The members whose difference an edit explains.
            postponed: The members that get no verdict, and keep their state for now.
        """
        own = known[self._own_member_id]
        left_out = unhashed_sections(reports)
        for member, hashes in reports.items():
            found = dict(differences(hashes, reports[self._own_member_id], left_out))
            if not found or member in postponed:
                continue
            builtin = differing_builtin_sections(own, found)[:SECTIONS_NAMED_IN_ERROR_MAX]
            causes = [each for each in found if each >= 0] or [*found]  # sessions and timers differ as a consequence
            named = dict.fromkeys(sorted(causes, key=self._rank_section)[:SECTIONS_NAMED_IN_ERROR_MAX] + builtin)
            attributes = differing_attributes(own, known[member])
            detail = ", ".join(self._section_name(each) + _format_attributes(attributes.get(each)) for each in named)
            finding = StateCheckResult.REPAIR_AFTER_EDIT if member in explained else StateCheckResult.REPAIR
            verdict = StateVerdict(own.index, finding, [(each, found[each]) for each in builtin], detail)
            self._send_verdict_once(member, verdict)

    def _confirm_agreement(
        self, report: StateReport, reports: Mapping[str, SectionHashes], quorum: Sequence[str]
    ) -> None:
        """Tell the members of `quorum`, one of which has sent `report`, that their states are equal."""
        skipped = _skipped_sections(report, reports)
        for member in quorum:
            self._send_verdict_once(member, StateVerdict(report.index, StateCheckResult.EQUAL, skipped, ""))
        if self._own_member_id in quorum:
            self._record_agreement(report.index, is_complete=not skipped)

    def _expect_repair(self, index: int) -> None:
        """Plan a check that verifies the repair of the difference at `index`."""
        self._differing_index = index
        self._extra_check_index = max(self._extra_check_index, index)
        self._extra_check_ms = self._extra_check_ms or EXTRA_CHECK_MS

    def _send_verdict_once(self, member: str, verdict: StateVerdict) -> None:
        if member != self._own_member_id and (verdict.index, member) not in self._sent_verdicts:
            self._sent_verdicts.add((verdict.index, member))
            self._send(member, Tag.STATE_VERDICT, verdict)

    def _record_agreement(self, index: int, *, is_complete: bool) -> None:
        if index >= self.checked_index:
            self.checked_index = index
            self.problem = None
            self._undecided_since_ms = 0
            self.repairs.on_agreement()
            term = self._driver.raft.log.term_at(index) or 0
            self._unchecked_leaders = {name: led for name, led in self._unchecked_leaders.items() if led >= term}
            if is_complete:
                self.edits.on_state_verified(index, term)

    def _record_unresolved_mismatch(self, index: int, detail: str) -> None:
        """Record that states differ, and that more members must report before the correct state is known."""
        self.problem = (
            f"states differ at index {index}, and more members must report before it is known which state is wrong: "
            f"{detail}"
        )

    def _own_hashes(self, index: int) -> dict[int, bytes]:
        """Return this member's state hashes at the log `index`, or {} if this member has none for that index.

        The keys identify the parts of the state, such as a resource or the sessions.
        """
        report = self._own_reports.get(index)
        return {} if report is None else dict(report.hashes)

    # -- halting -------------------------------------------------------------------------------------------------------

    def _halt_on_divergence(
        self, index: int, theirs: SectionHashes, majority: str, attributes: Mapping[int, list[str]]
    ) -> None:
        """Halt this member because its state differs from the quorum's. The error names the parts that differ."""
        own = self._own_hashes(index)
        theirs = sorted(theirs, key=lambda each: self._rank_section(each[0]))
        differences = {
            self._section_name(section): (own.get(section, b"").hex(), digest.hex()) for section, digest in theirs
        }
        named = []
        first_sections = [section for section, _ in theirs[:SECTIONS_NAMED_IN_ERROR_MAX]]
        for section, (name, (own_hash, quorum_hash)) in zip(first_sections, differences.items(), strict=False):
            part = name + _format_attributes(attributes.get(section))
            named.append(f"{part} has hash {own_hash or 'none'} here and {quorum_hash or 'none'} with {majority}")
        more = (
            f", and {len(differences) - SECTIONS_NAMED_IN_ERROR_MAX} more differ"
            if len(differences) > SECTIONS_NAMED_IN_ERROR_MAX
            else ""
        )
        self._halt(
            index,
            f"at index {index} the state of member {self._own_member_id} is not the majority's: "
            f"{'; '.join(named)}{more}",
            f"Remove the member (`copycat member remove {self._own_member_id}`) and join under a new id with an empty "
            "directory",
            differences,
        )

    def _advise_on_restore(self) -> str:
        """As the leader, say whose state has the acknowledged writes. Only a leader's results reach the callers."""
        own = self._own_member_id
        leaders = list(dict.fromkeys([*self._unchecked_leaders, own]))
        advice = _restore_from_leader_advice(own)
        if len(leaders) > 1:
            advice = (
                f"Since the last check that passed, callers got their results from the leaders {', '.join(leaders)}. "
                "The .diverged file of each may lack writes that another acknowledged: compare these files, and "
                "restore a new cluster from the most complete one"
            )
        if self.checked_index < self._last_index_at_start:
            advice += (
                f". No check has passed since {own} started, so its file may lack earlier writes: look for those in "
                "the file of the member that was the leader then"
            )
        return advice

    def _halt_without_majority(self, index: int, detail: str, leader: str) -> None:
        """Halt this member because no quorum agrees on one state."""
        difference, _, advice = detail.partition(ADVICE_SEPARATOR)
        self._halt(
            index,
            f"at index {index} no majority of the members holds one state: {difference}",
            advice or _restore_from_leader_advice(leader),
            {},
        )

    def _halt(self, index: int, what: str, advice: str, differences: Mapping[str, tuple[str, str]]) -> None:
        """Mark the data directory as diverged, dump the state, and halt this member with a `DivergenceError`.

        The worker thread writes the dump, and closing the server waits for it.
        """
        driver = self._driver
        driver.metadata.save(self._make_mark_diverged_job(index, advice))
        dump = self._dump_state()
        where = f"Its state is saved as {dump}" if dump else "Its state could not be saved"
        error = DivergenceError(f"{what}. {where}. {advice}", index=index, differences=dict(differences), dump=dump)
        self._peers.flush()
        driver.fail(error)

    def _dump_state(self) -> str:
        """Start writing the current state to a file for later diagnosis.

        Returns:
            The path of the file, or "" if no file can be written.
        """
        executor = self._driver.executor
        snapshots = self._snapshots
        if snapshots is None:
            return ""
        self._driver.long_steps.wait()
        try:
            header = make_snapshot_header(executor, self._driver.raft, snapshots.cluster_id)
            # The state no longer changes.
            chunks: Iterable[bytes] = encode_chunks(capture(executor, accepts_loss=True))
        except Exception as error:  # no error here may prevent the halt
            _log.error("the state of %s cannot be saved for diagnosis: %s", self._own_member_id, error)
            return ""
        path = snapshots.diverged_state_path(header)

        def done(error: BaseException | None) -> None:
            if error is not None:
                _log.error("the state of %s could not be saved as %s: %s", self._own_member_id, path, error)

        self._worker.submit(lambda: snapshots.save_diverged_state(header, chunks), done)
        return path

    # -- names ---------------------------------------------------------------------------------------------------------

    def _section_name(self, section: int) -> str:
        """Return a human-readable name for a section of the state, which is a resource or a built-in part."""
        if section < 0:
            return SECTION_NAMES.get(section, f"section {section}")
        host = self._driver.executor.machines.hosts.get(section)
        return (
            host.current_description
            if host is not None
            else f"resource {section}, which {self._own_member_id} does not have"
        )

    def _rank_section(self, section: int) -> tuple[bool, bool]:
        """Sort users' resources first, and then the other resources: sessions and timers differ as a consequence."""
        return section not in self._driver.executor.context.user_defined_hosts, section < 0

    def _describe_difference(
        self, reports: Mapping[str, SectionHashes], groups: Iterable[Iterable[str]], attributes: Mapping[int, list[str]]
    ) -> str:
        """Describe the first part of the state on which the members disagree, with each member's hash of that part."""
        sections = sorted(differing_sections(reports), key=self._rank_section)
        held = [
            f"{', '.join(group)}: {dict(reports[next(iter(group))]).get(sections[0], b'').hex() or 'none'}"
            for group in groups
        ]
        more = f" and {len(sections) - 1} more" if len(sections) > 1 else ""
        return (
            f"hashes of {self._section_name(sections[0])}{_format_attributes(attributes.get(sections[0]))}{more}: "
            f"{'; '.join(held)}"
        )

    def _send(self, member: str, tag: Tag, message: StateReport | StateVerdict) -> None:
        self._peers.send(member, bytes([tag]) + encode_msgpack(message))
        self._peers.flush()

    def _prune_old_reports(self, by_index: dict[int, StateReport] | dict[int, dict[str, StateReport]]) -> None:
        for index in sorted(by_index)[:-RETAINED_CHECKS_MAX]:
            del by_index[index]
        self._sent_verdicts = {
            (index, member)
            for index, member in self._sent_verdicts
            if index in self._peer_reports or index in self._own_reports
        }


def _skipped_sections(report: StateReport, reports: Mapping[str, SectionHashes]) -> SectionHashes:
    """Return the hashes in `report` of the users' resources that the comparison of `reports` has left out."""
    left_out = users_sections(report) & unhashed_sections(reports)
    # A resource that cannot be hashed at all does not count, or no check would ever be complete.
    return [(each, digest) for each, digest in report.hashes if each in left_out and digest != NOT_HASHED]


def _restore_from_leader_advice(leader: str) -> str:
    return (
        f"Restore a new cluster from the .diverged file of the leader, {leader}: callers got their results from its "
        "state, and the other files may lack acknowledged writes"
    )


def _format_attributes(attributes: Sequence[str] | None) -> str:
    """Format attribute names for a message, as in " (self.a, self.b)", or return "" if there are none."""
    return f" (self.{', self.'.join(attributes)})" if attributes else ""
