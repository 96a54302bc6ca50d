"""Counts the encoded size of a member's data, for the decisions that follow a shortage of memory or disk space.

Neither the log nor the newest snapshot tells that size: the log includes overwritten values, and the snapshot includes
removed ones. A count encodes the whole state and discards the result, so it runs only on request. It never runs beside
a snapshot that has already begun, because each of them may need a copy of the state.

Unlike a quota, the count includes the history that is retained for watchers, which takes memory and space too.
"""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Final

from copycat.raft.machine.host import MachineHost
from copycat.raft.machine.tables import EncodedPart, Steps
from copycat.raft.protocol.entries import FragmentedPart
from copycat.raft.server.driver import Driver
from copycat.raft.server.identity import Identity
from copycat.raft.server.memory import MemoryMonitor
from copycat.raft.server.memory_reserve import DataCount, MemberFacts
from copycat.raft.server.requests.usage import COUNT_BYTES_PER_PASS
from copycat.util.waiting import TICK_SECONDS

PARTS_PER_PASS_MAX: Final = 16  # a large attribute reports its size only after its last piece
RESOURCE_BYTES: Final = 64  # what the catalog and a snapshot store for a resource, besides its path and its state

COUNT_PAUSE_RATIO: Final = 20
"""Counts that are not urgent take at most 5 % of the time."""

REFUSING_COUNT_PAUSE_RATIO: Final = 5
"""While the leader refuses writes for lack of memory, it pauses for this multiple of a measurement's duration before
it measures the state again. The pause is shorter than usual, so that writes resume soon after clients delete data.
"""


class DataCounter:
    """Counts the data in the passes of the driver, and keeps the latest result.

    Attributes:
        latest: The result of the latest count, or None before the first one.
        is_active: Whether the driver must call `advance`.
    """

    def __init__(self, driver: Driver, identity: Identity, memory: MemoryMonitor) -> None:
        self.latest: DataCount | None = None
        self.is_active = False
        self._driver = driver
        self._identity = identity
        self._memory = memory
        self._is_requested = False
        self._awaits_snapshot = False
        self._resumes_commands = False
        self._count: _Count | None = None
        self._counted_version: tuple[int, int, int] | None = None
        self._counted_at = 0.0
        self._count_seconds = 0.0  # the duration of the latest count
        memory.watch_data(self)

    @property
    def has_changed(self) -> bool:
        """Whether the data may differ from the latest count. This visits every resource."""
        return self._version() != self._counted_version

    @property
    def is_recent(self) -> bool:
        """Whether the latest count has ended within the last two health checks."""
        return asyncio.get_running_loop().time() - self._counted_at <= 2 * TICK_SECONDS

    @property
    def is_state_being_copied(self) -> bool:
        """Whether the start, a snapshot, a count or another scan may have raised the memory usage for a while."""
        driver = self._driver
        return (
            self._count is not None
            or driver.is_scanning
            or driver.snapshots.taker.is_snapshot_in_progress
            or (driver.requests.admission is None and driver.executor.applied_index < driver.replay_end_index)
        )

    @property
    def bytes_at_shortage(self) -> int | None:
        """The size of the data when the present shortage of memory began, or None. It outlasts a restart."""
        return self._driver.metadata.data_bytes_at_shortage

    def save_shortage(self, data_bytes: int | None) -> None:
        """Replace `bytes_at_shortage`."""
        self._driver.metadata.save_shortage(data_bytes)

    def describe_member(self) -> MemberFacts:
        """Return what the reserve of memory depends on, besides the data."""
        driver = self._driver
        members = self._identity.members
        hosts = {each.id: "" if each.endpoint.is_loopback else each.host for each in members}
        own_host = hosts.get(driver.raft.member_id)
        return MemberFacts(
            is_leader=driver.requests.admission is not None,
            is_sole=len(members) <= 1,
            members_on_host=1 if own_host is None else list(hosts.values()).count(own_host),
            has_users_state=bool(driver.executor.context.user_defined_hosts),
            stored_bytes=driver.snapshots.newest_snapshot_bytes + driver.snapshots.taker.log_bytes_since_snapshot,
        )

    def request_count(self, *, is_urgent: bool = False) -> None:
        """Start a count soon, unless one is running, or it is not urgent and the previous count is too recent."""
        ratio = COUNT_PAUSE_RATIO if self._memory.problem is None else REFUSING_COUNT_PAUSE_RATIO
        due_at = self._counted_at + self._count_seconds * ratio
        if self._count is None and (is_urgent or asyncio.get_running_loop().time() >= due_at):
            self._is_requested = self.is_active = True
            self._driver.wake()

    def resume_commands(self) -> None:
        """Let the leader check the commands again that have waited for a count."""
        self._resumes_commands = self.is_active = True
        self._driver.wake()

    def on_leading(self) -> None:
        """Let the memory rule judge the data before this leader accepts its first command."""
        self._memory.on_leading()

    def advance(self) -> None:
        """Start or continue the requested count. The driver calls this after it has applied entries."""
        driver = self._driver
        if self._count is not None:
            self._continue_count(self._count)
        elif self._is_requested and self.is_state_being_copied:
            self._awaits_snapshot |= driver.snapshots.taker.is_snapshot_in_progress
        elif self._awaits_snapshot:  # drop the request, because the snapshot may have been its only cause
            self._awaits_snapshot = self._is_requested = False
            self._memory.on_count_progress(has_counted=False)
        elif self._is_requested:
            self._is_requested = False
            self._count = _Count(self._version(), asyncio.get_running_loop().time())
            driver.start_scan(self._count.capture(self._hosts()))
            driver.wake()
        if self._resumes_commands:
            self._resumes_commands = False
            if driver.requests.admission is not None:
                driver.requests.admission.retry_deferred_batches()
                driver.wake()
        self.is_active = self._is_requested or self._count is not None

    def _continue_count(self, count: "_Count") -> None:
        if not count.is_captured:
            return  # the driver runs again when the scan has ended
        if not count.add_parts():
            self._driver.wake()
            return
        now = asyncio.get_running_loop().time()
        self._count_seconds = now - count.began_at
        self._counted_at = now
        self._counted_version = count.version
        self._count = None
        self.latest = DataCount(count.users_bytes, count.builtin_bytes, count.pickled_bytes)
        self._memory.on_count_progress(has_counted=True)

    def _hosts(self) -> Iterable[MachineHost]:
        return self._driver.executor.machines.hosts.values()

    def _version(self) -> tuple[int, int, int]:
        """Return numbers that change with every command, timer, expiry and deletion."""
        indices = [each.changed_index for each in self._hosts()]
        return len(indices), sum(indices), self._driver.executor.context.timers.expiry_count


class _Count:
    """One count. It captures the state while no entry is applied, and then adds up the parts between commands."""

    def __init__(self, version: tuple[int, int, int], began_at: float) -> None:
        self.version = version
        self.began_at = began_at
        self.is_captured = False
        self.users_bytes = 0
        self.builtin_bytes = 0
        self.pickled_bytes = 0
        self._states: list[tuple[MachineHost, Iterator[EncodedPart]]] = []
        self._sizes = self._iterate_sizes()

    def capture(self, hosts: Iterable[MachineHost]) -> Steps[None]:
        for host in list(hosts):
            self.builtin_bytes += RESOURCE_BYTES + len(host.path)
            # A user's `snapshot` may raise anything. Snapshots report that; a count must not halt the member.
            with suppress(Exception):
                self._states.append((host, (yield from host.capture(to_measure=True))))
            yield host.current_description
        self.is_captured = True

    def add_parts(self) -> bool:
        """Encode a few more parts, and return whether all are counted."""
        parts = total = 0
        for host, size in islice(self._sizes, PARTS_PER_PASS_MAX):
            if host.user_state is None:
                self.builtin_bytes += size
            else:
                self.users_bytes += size
                if host.machine._pickles:
                    self.pickled_bytes += size
            parts += 1
            total += size
            if total >= COUNT_BYTES_PER_PASS:
                return False
        return parts < PARTS_PER_PASS_MAX

    def _iterate_sizes(self) -> Iterator[tuple[MachineHost, int]]:
        while self._states:
            host, parts = self._states.pop()
            with suppress(Exception):
                for part in parts:
                    yield host, sum(map(len, part.fragments)) if isinstance(part, FragmentedPart) else len(part or b"")
