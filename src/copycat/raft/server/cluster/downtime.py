"""Measures how long the whole cluster was stopped, so that deadlines count that time.

Log time stands still while no member runs. Each member therefore saves a *reading* in its metadata: the time that
state machines see, together with its own boot clock and wall clock. After a restart, the member computes from that
reading what the time should be now, and reports the result in its hellos. A new leader takes the earliest of the
reported times. If that is ahead of its own time, it appends the difference to the log, before any command.

A report is a point in time and not a duration, so no sequence of crashes and elections counts a stop twice. For the
same reason, a reading stays correct while its member runs, and is replaced only in a new term or after a clock has
jumped. When in doubt, the leader adds nothing: a deadline may then be late, but not early.

Source: protocol §4.1; docs/decisions/0004-logical-log-time.md.
"""

import logging
from typing import Final

from copycat.io.storage.metadata import ClockReading
from copycat.raft.core.membership_log import quorum_size
from copycat.raft.protocol.entries import ItemKind
from copycat.raft.protocol.members import DowntimeReport
from copycat.raft.server.driver import Driver
from copycat.raft.server.requests.admission import Admission
from copycat.raft.server.storage.directory import Directory
from copycat.util.clock import DOWNTIME_MS_MAX, Clock, boot_clock_id

_log = logging.getLogger(__name__)

READING_AGE_MS_MAX: Final = 86_400_000
"""A running member replaces its reading daily, so that its uptime cannot make a gap implausible."""

READING_ERROR_MS_MAX: Final = 100
"""How far the clocks may drift apart before a reading is replaced. Smaller errors are the jitter of the network."""

ROUNDING_MS: Final = 2
"""Is subtracted when a time passes from one clock to another, because each clock rounds to milliseconds."""

NO_READING: Final = DowntimeReport(0, 0)


class DowntimeTracker:
    """Maintains this member's clock reading, collects the members' reports, and adds the downtime as the leader.

    Args:
        driver: The member's driver, which has not applied any block yet.
        is_enabled: The option `count_downtime`. Without it, the member always reports that there was no downtime.
    """

    def __init__(self, driver: Driver, directory: Directory, clock: Clock, *, is_enabled: bool) -> None:
        self._driver = driver
        self._member = driver.raft.member_id
        self._directory = directory
        self._clock = clock
        self._boot_id = boot_clock_id(clock)
        self._is_enabled = is_enabled
        self._saved = directory.clock_reading
        # The usable reports by member, including this member. Their times are relative to the local boot clock.
        self._reports: dict[str, DowntimeReport] = {}
        self._may_follow_stop = is_enabled  # false once any member is known to be in a running cluster
        self._knows_current_time = False  # whether the end of the local log shows the cluster's current time
        self._proposed_total_ms = 0  # the total downtime once this leader's item is applied, or 0 if none is in flight
        self._proposed_ms = 0
        self._items_term = self._item_entries = 0  # as of the latest applied ITEMS block
        self._applied_total_ms = driver.executor.context.downtime_ms
        self._counted_term = 0  # the latest term in which this member, as the only one, has added downtime
        self._reading_term_min = 0  # readings from earlier terms may include a stop that was not counted
        self.on_items_applied()
        self._log_time_at_start = driver.raft.log_time
        if is_enabled and self._saved is not None and (offset := self._offset_from(self._saved)) is not None:
            self._reports[self._member] = DowntimeReport(self._saved.term, offset)

    def _offset_from(self, reading: ClockReading) -> int | None:
        """Return the time that follows from `reading` minus the boot clock, or None if the gap is implausible."""
        gap_ms = self._clock.wall_ms() - reading.wall_ms
        boot_ms = self._clock.boottime_ms()
        if self._boot_id and self._boot_id == reading.boot_id and boot_ms >= reading.boot_ms:
            return reading.time - reading.boot_ms
        if 0 <= gap_ms <= DOWNTIME_MS_MAX:
            return reading.time + gap_ms - ROUNDING_MS - boot_ms
        _log.warning(
            "%s ignores a downtime of %.0f s, which is not plausible, so entries may expire late: check the clock",
            self._member,
            gap_ms / 1000,
            extra={"gap_ms": gap_ms},
        )
        return None

    def current_time(self) -> int:
        """Return the time that state machines would see in a block that this member appended now."""
        return self._driver.raft.log_time_at(self._driver.now_ms()) + self.total_ms

    @property
    def total_ms(self) -> int:
        """All downtime so far, including the downtime that this leader has proposed."""
        return self._proposed_total_ms or self._driver.executor.context.downtime_ms

    @property
    def is_undecided(self) -> bool:
        """Whether a leader may still add downtime that `current_time` does not include."""
        return self._may_follow_stop and not self._proposed_total_ms

    def read_time_min(self) -> int:
        """See `LeaderClock`."""
        return self.current_time() - self._driver.raft.config.heartbeat_ms

    def request_block_at(self, time: int) -> bool:
        """See `LeaderClock`."""
        driver = self._driver
        admission = driver.requests.admission
        space = driver.snapshots.disk_space
        if admission is None or (space.problem is not None and not space.has_room_for_delete_commands()):
            return False
        if not admission.has_pending_items and driver.raft.log_time + self.total_ms < time:
            admission.add(ItemKind.TICK)
            driver.wake()
        return True

    # -- reports -------------------------------------------------------------------------------------------------------

    def own_report(self) -> DowntimeReport | None:
        """Return the report for this member's hello, or None if it does not count downtime."""
        if not self._is_enabled:
            return None
        if not self._may_follow_stop:
            raft = self._driver.raft
            return DowntimeReport(raft.log.last_term, raft.log_time_at(self._driver.now_ms()), is_running=True)
        own = self._reports.get(self._member)
        return NO_READING if own is None else DowntimeReport(own.term, own.time + self._clock.boottime_ms())

    def record_report(self, member: str, report: DowntimeReport | None) -> None:
        """Record the report in another member's hello. Its delay in transit can only shorten the downtime."""
        if member == self._member:
            return
        self._send_current_time()
        if report is None:
            self._may_follow_stop = False
        elif report.is_running:
            self._may_follow_stop = False
            self._driver.raft.catch_up_log_time(report.term, report.time - ROUNDING_MS, self._driver.now_ms())
        elif report == NO_READING:
            self._reports.pop(member, None)
        else:
            self._reports[member] = DowntimeReport(report.term, report.time - ROUNDING_MS - self._clock.boottime_ms())

    # -- leading -------------------------------------------------------------------------------------------------------

    def start_leading(self, admission: Admission) -> None:
        """Propose the downtime, if there was any. Call this before any command is admitted."""
        downtime_ms = self._agreed_downtime_ms()
        if downtime_ms > 0:
            # This member keeps reporting the stop until the item is applied, because it may never be committed.
            admission.add(ItemKind.DOWNTIME, ack=downtime_ms)
            self._proposed_ms = downtime_ms
            self._proposed_total_ms = self._driver.executor.context.downtime_ms + downtime_ms
        else:
            self._on_current_time_known()
        self.refresh_reading()

    def stop_leading(self) -> None:
        """Forget the proposed downtime, which the next leader may discard."""
        self._proposed_total_ms = 0

    def _send_current_time(self) -> None:
        """As an idle leader, append a block from which a member that has just connected learns the time.

        That member would otherwise take the time of an old block for the present. Timers would be late by the block's
        age once the member leads, or reports a stop.
        """
        if self._driver.is_running and self._driver.executor.context.timers:
            self.request_block_at(self.read_time_min())

    def _agreed_downtime_ms(self) -> int:
        """Return the smallest downtime that the members report, or 0 unless a quorum has reported."""
        voters = self._driver.raft.voters
        reports = [self._reports[name] for name in voters if name in self._reports]
        if not self._may_follow_stop or len(reports) < quorum_size(len(voters)):
            return 0
        # A leader may have continued without counting a stop. Readings from before its term include that stop, which
        # must not shorten the lives of the entries that were written afterwards.
        if max(report.term for report in reports) < self._reading_term_min:
            return 0
        return min(report.time for report in reports) + self._clock.boottime_ms() - self.current_time()

    # -- the saved reading ---------------------------------------------------------------------------------------------

    def on_block_applied(self) -> None:
        """Save a reading as soon as this member knows the time in a new term."""
        driver = self._driver
        if self._knows_current_time:
            if self._saved is not None and self._saved.term != driver.raft.term:
                self.refresh_reading()
        elif self._proposed_total_ms:
            if self._proposed_total_ms == driver.executor.context.downtime_ms:
                _log.info(
                    "%s adds %.3f s of downtime, which counts towards times to live and timers",
                    self._member,
                    self._proposed_ms / 1000,
                    extra={"downtime_ms": self._proposed_ms},
                )
                self._on_current_time_known()
        elif driver.executor.applied_item_entries != self._item_entries:
            self.on_items_applied()
            if self._items_term == driver.raft.term:
                self.refresh_reading()

    def on_items_applied(self) -> None:
        """Note that the latest applied block or snapshot may contain commands."""
        executor = self._driver.executor
        self._item_entries = executor.applied_item_entries
        self._items_term = self._driver.raft.log.term_at(executor.applied_index) or self._items_term
        # A sole member's DOWNTIME item follows from its reading, which thus stays valid if a crash prevents the next.
        if executor.context.downtime_ms != self._applied_total_ms and not self._driver.raft.peers:
            self._counted_term = self._items_term
        self._applied_total_ms = executor.context.downtime_ms
        if self._items_term != self._counted_term:
            self._reading_term_min = self._items_term

    def _on_current_time_known(self) -> None:
        self._knows_current_time = True
        self._may_follow_stop = False
        self._proposed_total_ms = 0

    def refresh_reading(self) -> None:
        """Save a new reading if the saved reading is outdated. Call this about once a second, and before closing."""
        driver = self._driver
        raft = driver.raft
        if not self._is_enabled or not driver.is_running:
            return
        # A leader's first items include the downtime. Only a block that has arrived in this run shows the present.
        if (
            not self._knows_current_time
            and self._items_term == raft.term
            and raft.log_time != self._log_time_at_start
            and driver.is_state_up_to_date()
        ):
            self._on_current_time_known()
        if self._knows_current_time or self._proposed_total_ms:
            self._save_if_outdated(raft.log.last_term, self.current_time())
        elif not self._may_follow_stop and (own := self._reports.get(self._member)) is not None:
            # An idle cluster sends no block, but the wall clock may jump all the same.
            self._save_if_outdated(own.term, own.time + self._clock.boottime_ms())

    def _save_if_outdated(self, term: int, time: int) -> None:
        boot_ms = self._clock.boottime_ms()
        wall_ms = self._clock.wall_ms()
        saved = self._saved
        if saved is not None and (saved.term, saved.boot_id) == (term, self._boot_id):
            age_ms = time - saved.time
            error_ms = max(abs(boot_ms - saved.boot_ms - age_ms), abs(wall_ms - saved.wall_ms - age_ms))
            if error_ms <= READING_ERROR_MS_MAX and age_ms <= READING_AGE_MS_MAX:
                return
        self._saved = ClockReading(term=term, time=time, boot_id=self._boot_id, boot_ms=boot_ms, wall_ms=wall_ms)
        self._driver.metadata.save(self._directory.make_save_clock_reading_job(self._saved))
