"""Measures the entries and bytes under a path, for the leader's quota checks.

Counting a large path is slow, so the leader cannot count again for each batch of commands. Instead it keeps an
estimate: the latest count plus all batches admitted since. The estimate assumes that no command overwrites existing
data. Maps, sets, caches and queues report the bytes that they remove, which are subtracted from the estimate.

A new batch has one of three outcomes:

- If the batch fits according to the estimate, it is admitted.
- If the batch does not fit according to an up-to-date count, it is refused.
- Otherwise the batch waits for a new count.

A count is up to date for a batch if it includes everything that was admitted before the batch arrived. To determine
this order, the leader gives a sequence number, called a *ticket*, to each arrival, each admission and each count.

Source: protocol §5.13.
"""

import asyncio
import enum
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Final, NamedTuple, Protocol

from copycat.raft.machine.executor import LogExecutor
from copycat.raft.machine.host import MachineHost
from copycat.raft.machine.snapshot import SnapshotRecordKind
from copycat.raft.machine.tables import EncodedPart, Steps
from copycat.raft.protocol.entries import RECORD_PENDING, SnapshotRecord
from copycat.raft.server.storage.forks import ForkedCapture, Forks

COUNT_BYTES_PER_PASS: Final = 1 << 20
"""How many bytes of state a quota measurement processes before it yields to other work.

Processing this many bytes takes a few milliseconds.
"""

BYTES_PER_VALIDITY_MS: Final = 5_000
RESOURCES_PER_VALIDITY_MS: Final = 50
"""The number of scanned resources that extends the cache lifetime of a quota usage measurement by 1 ms.

`BYTES_PER_VALIDITY_MS` does the same for the measured bytes. A write invalidates the cached measurement earlier.

Expensive measurements are thus cached for longer. Measuring then takes only a few percent of the leader's time, even if
clients keep writing to a path that is at its quota.
"""

RECOUNT_DELAY_DIVISOR: Final = 16
"""Sets the minimum pause between two measurements of quota usage.

The pause is the cache lifetime of the previous measurement divided by this number. It applies even if commands are
waiting for the next measurement.
"""

PROVISIONAL_RECOUNT_DELAY_MS: Final = 10
"""The minimum delay before measuring quota usage again, if the last measurement included expired entries.

Such a measurement may be too high, so it is repeated until timers have removed the expired entries.
"""

REMAINING_VALIDITY_FOR_REPORT_MS: Final = 1000
"""The remaining cache lifetime above which a usage report reuses a quota measurement, despite later writes.

Only expensive measurements are cached for this long. A cheaper measurement is repeated for the report.
"""


class Scanner(Protocol):
    """The part of the driver's interface that quota measurements use to scan the replicated state.

    The driver applies no log entry during a scan.
    """

    forks: Forks

    @property
    def is_scanning(self) -> bool:
        """Whether a scan of the state is in progress."""

    def start_scan(self, steps: Steps[None]) -> None:
        """Start an incremental scan of the state, which runs the generator `steps`."""

    def wake(self) -> None:
        """Schedule the driver to run in the next event-loop iteration."""


class QuotaVerdict(enum.Enum):
    """The result of checking a batch against a quota limit. UNKNOWN means that a new usage count is needed."""

    FITS = enum.auto()
    EXCEEDS = enum.auto()
    UNKNOWN = enum.auto()


class ScanResult(NamedTuple):
    """The result of scanning the resources under a path to measure their quota usage.

    Attributes:
        amounts: The entry counts or byte sizes whose sum is the usage. The iterator is lazy, but reflects the state at
            the time of the scan.
        resources: The number of resources that were scanned.
        is_provisional: Whether the usage may be too high, because it includes expired entries that have not been
            removed yet. Commands are never refused on the basis of such a result.
        child: The child process that must succeed before `amounts` is read, if there is one.
    """

    amounts: Iterator[int]
    resources: int
    is_provisional: bool = False
    child: ForkedCapture | None = None


class InFlightBatch(NamedTuple):
    """A batch of commands that was admitted to the log, but may not be applied yet."""

    ticket: int
    session: int
    last_sequence: int
    entries: int
    size: int


class UsageMeter:
    """Tracks either the number of entries or the number of bytes under one path, for a quota.

    Args:
        scan: Returns a generator that scans the resources under the path.
        in_flight: Returns the command batches that are admitted but not applied yet, oldest first. Each item is a pair
            of the batch's admission number (its ticket) and the amount that the batch adds.
        scanner: Runs the generator from `scan`.
        is_bytes: Whether this meter measures bytes instead of entries. Measuring bytes is slower.
        collect_removals: Returns a lower bound on the amount that was removed since its last call or the last scan.

    Attributes:
        counted: The result of the latest complete measurement, or None before the first one.
        is_reserved_for_deferred_batch: Whether all new batches must wait for the next measurement. This keeps small
            batches from starving a large batch that is already waiting.
    """

    def __init__(
        self,
        scan: Callable[[], Steps[ScanResult]],
        in_flight: Callable[[], list[tuple[int, int]]],
        scanner: Scanner,
        *,
        is_bytes: bool,
        collect_removals: Callable[[], int] = lambda: 0,
    ) -> None:
        self.counted: int | None = None
        self.is_reserved_for_deferred_batch = False
        self._scan = scan
        self._get_unapplied_batches = in_flight
        self._scanner = scanner
        self._measures_bytes = is_bytes
        self._collect_removals = collect_removals
        self._uncounted_amount = 0  # added by admitted batches that `counted` does not include, less removals
        self._last_admitted_ticket = 0  # the ticket of the latest admitted batch
        self._first_uncounted_ticket = 0  # `counted` includes all batches with a lower ticket
        self._count_includes_expired_entries = False
        self._valid_until_ms = 0
        self._earliest_recount_ms = 0
        self._count_request_ticket: int | None = None  # the next count must include all batches with a lower ticket
        self._count_in_progress: _CountInProgress | None = None

    def admit(self, ticket: int, amount: int) -> None:
        """Add the `amount` of an admitted batch to the estimated usage."""
        self._last_admitted_ticket = ticket
        self._uncounted_amount += amount
        if self._count_in_progress is not None:
            self._count_in_progress.uncounted_amount += amount

    def check_limit(self, amount: int, limit: int, ticket: int, now_ms: int) -> QuotaVerdict:
        """Check whether a batch that would add `amount` fits within `limit`.

        Args:
            ticket: The batch's position in the order of arrival.
        """
        if self.counted is None:
            return QuotaVerdict.UNKNOWN
        if self.counted + self._uncounted_amount + amount > limit and self._may_collect_removals:
            self._uncounted_amount -= self._collect_removals()
        if self.counted + self._uncounted_amount + amount <= limit:
            return QuotaVerdict.UNKNOWN if self.is_reserved_for_deferred_batch else QuotaVerdict.FITS
        if self.counted + amount > limit and self._is_valid_for(ticket, now_ms):
            return QuotaVerdict.UNKNOWN if self._count_includes_expired_entries else QuotaVerdict.EXCEEDS
        return QuotaVerdict.UNKNOWN

    @property
    def _may_collect_removals(self) -> bool:
        """Whether removals may lower the estimate: batches followed the latest count, and no count is pending."""
        return (
            self._last_admitted_ticket >= self._first_uncounted_ticket
            and self._count_request_ticket is None
            and self._count_in_progress is None
        )

    def _is_valid_for(self, ticket: int, now_ms: int) -> bool:
        """Return whether the latest measurement of the usage is recent enough for a given request.

        Args:
            ticket: The request's arrival number. The request is a batch of commands, or a request for a usage report.
        """
        if ticket < self._first_uncounted_ticket:
            return True
        # Entries also expire without any batch, so a count of an idle path is trusted only for a while.
        return self._last_admitted_ticket < self._first_uncounted_ticket and now_ms < self._valid_until_ms

    def record_deferred_batch(self, ticket: int) -> None:
        """Record that a batch of commands is waiting for a new measurement of the usage.

        Args:
            ticket: The batch's position in the order of arrival.
        """
        if ticket < self._first_uncounted_ticket:
            # This batch has already waited for one measurement, so all later batches must wait too. Otherwise a stream
            # of small batches could keep every measurement outdated, and starve this batch.
            self.is_reserved_for_deferred_batch = True

    def needs_recount_before_report(self, ticket: int, now_ms: int) -> bool:
        """Return whether the latest measurement of quota usage is too old to show in a usage report.

        Args:
            ticket: The arrival number of the request for the report. A measurement is recent enough if it includes all
                writes that were admitted before this request.
        """
        return (
            not self._is_valid_for(ticket, now_ms) and self._valid_until_ms - now_ms <= REMAINING_VALIDITY_FOR_REPORT_MS
        )

    def is_outdated(self, now_ms: int) -> bool:
        """Return whether the latest measurement has expired and commands have been admitted since it was taken."""
        return self._last_admitted_ticket >= self._first_uncounted_ticket and now_ms >= self._valid_until_ms

    def request_count(self, ticket: int, now_ms: int) -> None:
        """Request a new measurement of the usage, unless one is already pending.

        Args:
            ticket: A position in the order in which the leader admits command batches. The measurement will include all
                batches before this position.
        """
        if self._count_request_ticket is not None or self._count_in_progress is not None:
            return
        self._count_request_ticket = ticket
        if now_ms < self._earliest_recount_ms:
            # The extra millisecond covers the rounding of `now_ms`.
            delay = (self._earliest_recount_ms - now_ms + 1) / 1000
            asyncio.get_running_loop().call_later(delay, self._scanner.wake)
        else:
            self._scanner.wake()

    def advance(self, ticket: int, now_ms: int) -> bool:
        """Start or continue the requested measurement of the usage, and return whether it has just finished.

        Args:
            ticket: The current position in the order in which the leader admits command batches. A new measurement uses
                it to record which batches are included.
        """
        if self._count_in_progress is None:
            self._start_count_if_ready(ticket, now_ms)
        count = self._count_in_progress
        if count is None or count.result is None:
            return False
        if (child := count.result.child) is not None and (child.has_failed or not child.finished.done()):
            if child.has_failed:
                self._count_in_progress = None
                self.request_count(count.first_uncounted_ticket, now_ms)
            return False
        pass_end = count.total + COUNT_BYTES_PER_PASS
        for amount in count.result.amounts:
            count.total += amount
            if self._measures_bytes and count.total >= pass_end:
                self._scanner.wake()
                return False
        validity_ms = count.result.resources // RESOURCES_PER_VALIDITY_MS + (
            count.total // BYTES_PER_VALIDITY_MS if self._measures_bytes else 0
        )
        self.counted = count.total
        self._uncounted_amount = count.uncounted_amount
        self._first_uncounted_ticket = count.first_uncounted_ticket
        self._count_includes_expired_entries = count.result.is_provisional
        self._valid_until_ms = now_ms + validity_ms
        least_ms = PROVISIONAL_RECOUNT_DELAY_MS if self._count_includes_expired_entries else 0
        self._earliest_recount_ms = now_ms + max(least_ms, validity_ms // RECOUNT_DELAY_DIVISOR)
        self._count_in_progress = None
        return True

    def _start_count_if_ready(self, ticket: int, now_ms: int) -> None:
        if self._count_request_ticket is None or now_ms < self._earliest_recount_ms or self._scanner.is_scanning:
            return
        in_flight = self._get_unapplied_batches()
        includes_before = in_flight[0][0] if in_flight else ticket
        if includes_before < self._count_request_ticket:
            return
        self._count_request_ticket = None
        self._count_in_progress = _CountInProgress(includes_before, added=sum(amount for _, amount in in_flight))
        self._scanner.start_scan(self._count_in_progress.run(self._scan()))


class _CountInProgress:
    """A measurement of quota usage that is in progress.

    The measurement first captures the state, and no log entry is applied during that phase. It then adds up the
    captured amounts, while entries are applied as usual.
    """

    def __init__(self, first_uncounted_ticket: int, added: int) -> None:
        self.first_uncounted_ticket = first_uncounted_ticket
        self.uncounted_amount = added
        self.result: ScanResult | None = None
        self.total = 0

    def run(self, scan: Steps[ScanResult]) -> Steps[None]:
        self.result = yield from scan


class PathUsage:
    """Tracks the quota usage under one path, in entries and in bytes.

    The estimated usage includes the commands that the leader has accepted but not applied yet.
    """

    def __init__(self, path: str, executor: LogExecutor, scanner: Scanner) -> None:
        self._path = path
        self._executor = executor
        self._scanner = scanner
        self._batches: deque[InFlightBatch] = deque()
        # Paths of resources without entries, each of which counts as one entry.
        self._empty_resource_paths: set[str] = set()
        self._known_removed_bytes: dict[int, int] = {}  # by resource id; the estimate already reflects these bytes
        self.entries = UsageMeter(
            self._scan_entries,
            lambda: [(each.ticket, each.entries) for each in self._unapplied_batches()],
            scanner,
            is_bytes=False,
        )
        self.size = UsageMeter(
            self._scan_bytes,
            lambda: [(each.ticket, each.size) for each in self._unapplied_batches()],
            scanner,
            is_bytes=True,
            collect_removals=self._collect_removed_bytes,
        )

    def admit(self, ticket: int, session: int, last_sequence: int, entries: int, size: int) -> None:
        """Record an admitted batch, which is expected to add at most `entries` entries and `size` bytes."""
        self._unapplied_batches().append(InFlightBatch(ticket, session, last_sequence, entries, size))
        self.entries.admit(ticket, entries)
        self.size.admit(ticket, size)

    def estimate_added_entries(self, commands: int, paths: set[str]) -> int:
        """Estimate how many entries a batch of commands adds to the quota usage.

        Args:
            commands: The number of commands. Each command is assumed to add one entry.
            paths: The paths of the resources that the commands write to.
        """
        # A quota charges one entry even for an empty resource, so the first real entry of that resource adds nothing.
        return commands - len(self._empty_resource_paths & paths)

    def _unapplied_batches(self) -> deque[InFlightBatch]:
        batches = self._batches
        while batches:
            session = self._executor.sessions.get(batches[0].session)
            if session is not None and session.sequence < batches[0].last_sequence:
                break
            batches.popleft()
        return batches

    def _scan_entries(self) -> Steps[ScanResult]:
        # One step suffices, because each resource knows its number of entries.
        hosts = self._executor.machines.hosts_under_path(self._path)
        counts = {host.path: max(0, host.count_entries() - _count_expired_entries(host)) for host in hosts}
        self._empty_resource_paths = {path for path, count in counts.items() if not count}
        yield from ()
        return ScanResult(iter([sum(counts.values()) + len(self._empty_resource_paths)]), len(counts))

    def _collect_removed_bytes(self) -> int:
        known = self._known_removed_bytes
        hosts = self._executor.machines.hosts_under_path(self._path)
        self._known_removed_bytes = {host.target: host.removed_bytes for host in hosts if host.removed_bytes}
        return sum(total - known.get(target, 0) for target, total in self._known_removed_bytes.items())

    def _scan_bytes(self) -> Steps[ScanResult]:
        self._collect_removed_bytes()  # the scan reflects all earlier removals
        states = list[Iterator[EncodedPart]]()
        is_provisional = False
        hosts = self._executor.machines.hosts_under_path(self._path)
        child = yield from self._scanner.forks.capture("a quota count", hosts, _capture_sizes)
        supplied = {} if child is None else child.records()
        if child is not None:
            child.finished.add_done_callback(lambda _future: self._scanner.wake())
        for host in self._executor.machines.hosts_under_path(self._path):
            is_provisional = is_provisional or _count_expired_entries(host) > 0
            # A user's `snapshot` may raise anything. Snapshots report that; a count must not halt the leader.
            with suppress(Exception):
                if host.target not in supplied:
                    states.append((yield from host.capture(joins_pieces=True, omits_history=True)))
            yield host.current_description
        sizes = chain(_encoded_part_sizes(states), (size for records in supplied.values() for _, size in records))
        return ScanResult(sizes, len(states) + len(supplied), is_provisional, child)


def _capture_sizes(host: MachineHost) -> Steps[Iterator[SnapshotRecord]]:
    """Capture a state machine as records that hold only the size of each part."""
    parts = yield from host.capture(joins_pieces=True, omits_history=True)
    return (RECORD_PENDING if part is None else [SnapshotRecordKind.PART, len(part)] for part in parts)


def _count_expired_entries(host: MachineHost) -> int:
    try:
        return host.machine._count_expired_entries()
    except Exception:  # a user's subclass may raise anything, and a count must not halt the leader
        return 0


def _encoded_part_sizes(states: list[Iterator[EncodedPart]]) -> Iterator[int]:
    for parts in states:
        with suppress(Exception):
            yield from (len(each) if isinstance(each, bytes) else 0 for each in parts)
