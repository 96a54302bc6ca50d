"""Ends a shortage of disk space with snapshots, once enough data has been removed.

Removed data stays in the log and in the two retained snapshots until two newer snapshots replace them. A full member
accepts few commands, so its log would not trigger those snapshots for an hour.

A snapshot first takes space, and removals need the little that is left. The member therefore counts its data, and takes
the snapshots only if they fit, and will end the shortage.
"""

from copycat.io.storage.log import Log
from copycat.io.storage.snapshots import SNAPSHOTS_RETAINED
from copycat.raft.protocol.entries import ItemKind
from copycat.raft.server.driver import Driver

SNAPSHOTS_PER_ATTEMPT = SNAPSHOTS_RETAINED + 1  # a log file can outlast two snapshots
RETRY_DATA_DIVISOR = 8  # an attempt that did not help is repeated once the data is smaller by this share


class SpaceReclaimer:
    """Requests the snapshots that free the space of removed data."""

    def __init__(self) -> None:
        self._snapshots_left = 0
        self._attempted_data_bytes: int | None = None  # at the latest attempt of this shortage

    def poll(self, driver: Driver) -> None:
        """Count the data or request a snapshot, if the member's own disk is low. Call this each second."""
        taker = driver.snapshots.taker
        if not driver.snapshots.disk_space.is_low:
            self._snapshots_left = 0
            self._attempted_data_bytes = None
        elif taker.is_snapshot_in_progress or taker.is_deferred_for_rollback(driver.executor):
            return
        elif self._snapshots_left:
            self._request_snapshot(driver)
        elif _would_snapshots_help(driver, 0):  # otherwise no removal can help, and a count is wasted
            self._begin_attempt_if_useful(driver)

    def _begin_attempt_if_useful(self, driver: Driver) -> None:
        data = driver.data
        # A busy member's count is always a little out of date, so it is used even if a new one is due.
        if data.has_changed:
            data.request_count()
        if data.latest is None or (data.has_changed and not data.is_recent):
            return
        size = data.latest.total_bytes
        before = self._attempted_data_bytes
        if (before is None or size < before - before // RETRY_DATA_DIVISOR) and _would_snapshots_help(driver, size):
            self._attempted_data_bytes = size
            self._snapshots_left = SNAPSHOTS_PER_ATTEMPT
            self._request_snapshot(driver)

    def _request_snapshot(self, driver: Driver) -> None:
        taker = driver.snapshots.taker
        if driver.executor.applied_index > taker.newest_snapshot_index:
            self._snapshots_left -= 1
            taker.make_due()
        elif driver.requests.admission is not None:
            driver.requests.admission.add(ItemKind.TICK)  # each snapshot needs an index of its own
        driver.wake()


def _would_snapshots_help(driver: Driver, data_bytes: int) -> bool:
    """Return whether two snapshots of `data_bytes` fit on the disk, and then leave enough space for commands."""
    if not isinstance(driver.log, Log):
        return False
    space = driver.snapshots.disk_space
    sizes = driver.snapshots.retained_sizes_bytes
    # The first new snapshot replaces the oldest, but frees nothing if there are not two yet.
    replaced = sizes[0] if len(sizes) >= SNAPSHOTS_RETAINED else 0
    peak = max(data_bytes, SNAPSHOTS_RETAINED * data_bytes - replaced)
    gain = sum(sizes) + driver.log.record_bytes - SNAPSHOTS_RETAINED * data_bytes
    return space.has_room_for_snapshots(peak) and space.would_be_enough(gain, data_bytes)
