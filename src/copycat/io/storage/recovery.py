"""Reads a log at startup, and determines which records are valid, which a crash has torn, and which are lost.

Segments are ordered by generation and first index. Each segment supersedes all older segments from its first index on,
which leaves one sequence of active segments. Each segment was synced before the next was created, so only the last
segment can have a torn write.

Every header has a `synced_index`, up to which the log was durable when the header was written. The highest such index,
called W, decides what an invalid record in the last segment means. Headers after the invalid record count, too.

- A record after W is a torn write. Its bytes are saved to another file, and the log continues without them in a new
  generation.
- A record at or before W was durable and is lost. The log is then *faulty*: it ends before that record, reports the
  loss, and writes nothing until the leader resends the entries.

A fault survives restarts, because every new segment records the fault until `Log.clear_fault` is called.

A snapshot replaces the log up to the snapshot's last index, so a log may start after index 1. Corruption below that
index is harmless if a later valid segment starts early enough to continue the snapshot. In three cases, the whole log
is discarded and restarts from the snapshot:

- No valid segment starts early enough.
- The log ends before the snapshot does.
- The log has a different term at the snapshot's last index.

A crash alone can cause these cases, if the snapshot came from a leader or covers entries that this disk had not synced.
The log is then not faulty. If corruption was found as well, the log is faulty, because later entries may have been
lost.

Two kinds of loss cannot be detected here: corruption in the very last batch looks like a torn write, and a missing last
file goes unnoticed. The other members detect both.

Source: protocol §1.2, §1.3, §1.7; reliability §4 "Recovery table".
"""

from collections.abc import Callable
from contextlib import closing

from msgspec import Struct

from copycat.errors import CorruptionError, ForeignDirectoryError
from copycat.io.storage.base import EMPTY_LOG_BASE, LogBase
from copycat.io.storage.disk import Disk, read_entire_file
from copycat.io.storage.record import (
    ALIGNMENT_BYTES,
    BODY_BYTES_MAX,
    MAGIC_BYTES,
    Header,
    RecordError,
    decode_header,
    record_size_for_body,
    verify_record,
)
from copycat.io.storage.segment import (
    SEGMENT_HEADER_BYTES,
    TEMPORARY_SUFFIX,
    SegmentHeader,
    decode_segment_header,
    parse_segment_file_name,
)

_ZEROS = bytes(64 << 10)


class SegmentFileInfo(Struct, kw_only=True):
    """A segment file found during recovery. If its header is corrupt, `header` is None and only the name is known."""

    path: str
    generation: int
    first_index: int
    header: SegmentHeader | None


class SegmentInventory(Struct, kw_only=True):
    """The segment files of a log: the active segments in index order, and the paths of the superseded segments."""

    active_segments: list[SegmentFileInfo]
    superseded_paths: list[str]
    highest_generation: int  # the highest generation found, or 0 if there are no segments


class ScanPosition(Struct, kw_only=True):
    """The index, term and running checksum of the last valid record that recovery has read."""

    last_index: int = 0
    term: int = 0
    chain: int = 0


class LogTail(Struct, kw_only=True):
    """The end of the last segment, as found during recovery.

    Attributes:
        synced_index: The highest index that any header marks as durable.
        records: The valid records after `synced_index`, which are not known to be durable.
        torn_bytes: The bytes after the last valid record.
        faulty_from: The first index that was once durable and has been lost, or None.
    """

    synced_index: int
    records: list[tuple[Header, bytes]]
    torn_bytes: bytes
    faulty_from: int | None


class LogScanResult(Struct, kw_only=True):
    """The result of scanning a log during recovery.

    Attributes:
        continues_snapshot: Whether the accepted records continue the snapshot. If not, they must be discarded.
    """

    tail: LogTail
    continues_snapshot: bool
    faulty_from: int | None
    fault_reason: str = "blocks that were durable are damaged or missing"
    superseded_paths: list[str]  # files that can be deleted
    quarantine_paths: list[str]  # files that are corrupt, or follow a corrupt file


RecordCallback = Callable[[Header, int, bytes], None]  # header, position in its segment, record


def list_segments(disk: Disk, directory: str, name: str, cluster_id: bytes) -> SegmentInventory:
    """List a log's segment files, and determine which are active and which are superseded.

    Every file is synced first, because data in the page cache may not be on disk yet.

    Raises:
        ForeignDirectoryError: If the log belongs to another cluster or has an unknown format version.
    """
    disk.sync_directory(directory)
    segments: list[SegmentFileInfo] = []
    for file_name in disk.list(directory):
        path = f"{directory}/{file_name}"
        parsed = parse_segment_file_name(name, file_name)
        if parsed is not None:
            segments.append(_read_header(disk, path, parsed, cluster_id))
        elif file_name.endswith(TEMPORARY_SUFFIX) and parse_segment_file_name(
            name, file_name.removesuffix(TEMPORARY_SUFFIX)
        ):
            disk.remove(path)  # never fully created, so nothing in it was acknowledged
    segments.sort(key=lambda segment: (segment.generation, segment.first_index))
    active: list[SegmentFileInfo] = []
    superseded: list[str] = []
    for segment in segments:
        if segment.header is not None and segment.header.supersedes_older_segments:
            superseded += [older.path for older in active]
            active.clear()
        while active and active[-1].first_index >= segment.first_index:
            superseded.append(active.pop().path)
        active.append(segment)
    return SegmentInventory(
        active_segments=active,
        superseded_paths=superseded,
        highest_generation=segments[-1].generation if segments else 0,
    )


def _read_header(disk: Disk, path: str, parsed: tuple[int, int], cluster_id: bytes) -> SegmentFileInfo:
    with closing(disk.open(path)) as file:
        file.sync()
        data = file.read(0, SEGMENT_HEADER_BYTES)
    found = SegmentFileInfo(path=path, generation=parsed[0], first_index=parsed[1], header=None)
    try:
        header = decode_segment_header(data, path)
    except CorruptionError:
        return found
    if (header.generation, header.first_index) != parsed:
        return found
    if cluster_id and header.cluster_id and header.cluster_id != cluster_id:
        raise ForeignDirectoryError(
            f"{path} belongs to cluster {header.cluster_id.hex()}, this member to {cluster_id.hex()}; "
            "choose another directory"
        )
    found.header = header
    return found


def read_log(
    disk: Disk,
    inventory: SegmentInventory,
    snapshot: LogBase,
    *,
    restart: Callable[[LogBase], None],
    on_segment: Callable[[SegmentFileInfo], None],
    accept: RecordCallback,
) -> LogScanResult:
    """Scan the active segments, and determine how much of the log is usable together with the snapshot.

    Args:
        disk: The disk to read from.
        inventory: The log's segment files.
        snapshot: The position at which the newest valid snapshot ends.
        restart: Called when all records accepted so far must be discarded, with the log's new base.
        on_segment: Called at the start of each segment.
        accept: Called for each valid record that is known to be durable.

    Raises:
        CorruptionError: If the log and the snapshot contradict each other.
    """
    active = inventory.active_segments
    superseded = inventory.superseded_paths
    quarantined = list[str]()
    tail = LogTail(synced_index=0, records=[], torn_bytes=b"", faulty_from=None)
    if not active or active[0].first_index > snapshot.index + 1:
        # Every log has a segment before it has a snapshot, so files are missing: segments, or a snapshot.
        begins = f"begins at {active[0].first_index}" if active else "has no files"
        return LogScanResult(
            tail=tail,
            continues_snapshot=False,
            faulty_from=snapshot.index + 1 if active or snapshot.index else None,
            fault_reason=f"it {begins}, and the newest valid snapshot ends at {snapshot.index}",
            superseded_paths=superseded,
            quarantine_paths=[segment.path for segment in active],
        )
    start = 0
    while True:
        reader = _SegmentScanner(disk, active[start:], snapshot, on_segment, accept)
        restart(reader.base)
        tail = reader.read()
        fault = tail.faulty_from
        after = start + reader.segments_read
        if fault is None or fault > snapshot.index:
            break
        if after == len(active) or active[after].first_index > snapshot.index + 1:
            break
        quarantined += [segment.path for segment in active[start:after]]
        start = after
    last_valid_index = snapshot.index if fault is None else fault - 1
    continues_snapshot = last_valid_index >= snapshot.index and reader.continues_snapshot()
    if fault is not None:
        quarantined += [segment.path for segment in (active[after:] if continues_snapshot else active[start:])]
        fault = fault if continues_snapshot else snapshot.index + 1
    elif not continues_snapshot:
        superseded = superseded + [segment.path for segment in active[start:]]
        tail.records.clear()
    return LogScanResult(
        tail=tail,
        continues_snapshot=continues_snapshot,
        faulty_from=fault,
        superseded_paths=superseded,
        quarantine_paths=quarantined,
    )


class _SegmentScanner:
    """Scans consecutive segments up to the first corruption, and finds the block at which the snapshot ends."""

    def __init__(
        self,
        disk: Disk,
        segments: list[SegmentFileInfo],
        snapshot: LogBase,
        on_segment: Callable[[SegmentFileInfo], None],
        accept: RecordCallback,
    ) -> None:
        header = segments[0].header
        # No records are read from a segment with a corrupt header, so its base is never used.
        self.base = header.base if header is not None and header.first_index > 1 else EMPTY_LOG_BASE
        self.segments_read = 0  # includes a corrupt segment
        self._disk = disk
        self._segments = segments
        self._snapshot = snapshot
        self._on_segment = on_segment
        self._on_durable_record = accept
        self._last_snapshot_block_header: Header | None = None  # the block that holds the snapshot's last index

    def read(self) -> LogTail:
        first = self._segments[0].first_index
        position = ScanPosition(last_index=first - 1, term=self.base.term, chain=self.base.chain)
        for order, segment in enumerate(self._segments):
            self.segments_read += 1
            self._on_segment(segment)
            if order + 1 == len(self._segments):
                break
            stop = self._segments[order + 1].first_index - 1
            if not read_sealed_segment(self._disk, segment, position, stop, self._accept_record):
                return LogTail(synced_index=0, records=[], torn_bytes=b"", faulty_from=position.last_index + 1)
        tail = read_last_segment(self._disk, segment, position, self._accept_record)
        for header, _ in tail.records:
            self._remember_if_last_in_snapshot(header)
        return tail

    def continues_snapshot(self) -> bool:
        """Return whether the scanned log contains, or starts directly after, the snapshot's last block.

        Raises:
            CorruptionError: If the log and the snapshot contradict each other.
        """
        snapshot = self._snapshot
        held = self._last_snapshot_block_header
        if self._segments[0].header is None:
            return False
        if snapshot.index == self.base.index:
            found = self.base.term, self.base.chain
            agrees = found == (snapshot.term, snapshot.chain)
            conflict = not agrees  # a log's base is always committed, so it must match
        elif held is None:
            return False
        else:
            found = held.term, held.chain
            agrees = found == (snapshot.term, snapshot.chain) and held.last_index == snapshot.index
            conflict = not agrees and held.term == snapshot.term
        if conflict:
            raise CorruptionError(
                f"the log that begins in {self._segments[0].path} has term {found[0]} and chain {found[1]:#010x} at "
                f"index {snapshot.index}, but the snapshot that ends there has term {snapshot.term} and chain "
                f"{snapshot.chain:#010x}: they do not belong together. Look for files that were moved here; or remove "
                "this member and join again under a new id with an empty directory"
            )
        return agrees

    def _accept_record(self, header: Header, position: int, record: bytes) -> None:
        self._remember_if_last_in_snapshot(header)
        self._on_durable_record(header, position, record)

    def _remember_if_last_in_snapshot(self, header: Header) -> None:
        if header.first_index <= self._snapshot.index <= header.last_index:
            self._last_snapshot_block_header = header


def read_sealed_segment(
    disk: Disk, segment: SegmentFileInfo, position: ScanPosition, stop_index: int, accept: RecordCallback
) -> bool:
    """Read a segment other than the log's last, and return whether all its records up to `stop_index` are valid."""
    if not _segment_continues_log(segment.header, position):
        return False
    data = read_entire_file(disk, segment.path)
    offset = SEGMENT_HEADER_BYTES
    while position.last_index < stop_index:
        header = _next_record(data, offset, position)
        if header is None or header.last_index > stop_index:
            return False
        accept(header, offset, data[offset : offset + header.record_bytes])
        position.last_index = header.last_index
        position.term = header.term
        position.chain = header.chain
        offset += header.record_bytes
    return True


def read_last_segment(disk: Disk, segment: SegmentFileInfo, position: ScanPosition, accept: RecordCallback) -> LogTail:
    """Read the last segment of a log, which may end with a torn write.

    Each valid record that is known to be durable is passed to `accept`.

    Returns:
        The remaining valid records, any invalid bytes after them, and the first lost index if a durable record is
        corrupt. In that case there are no remaining records, because all records before a durable record are durable
        too.
    """
    if segment.header is None or not _segment_continues_log(segment.header, position):
        return LogTail(synced_index=0, records=[], torn_bytes=b"", faulty_from=position.last_index + 1)
    data = read_entire_file(disk, segment.path)
    offset = SEGMENT_HEADER_BYTES
    synced_index = segment.header.synced_index
    valid: list[tuple[Header, int]] = []
    while (header := _next_record(data, offset, position)) is not None:
        valid.append((header, offset))
        synced_index = max(synced_index, header.synced_index)
        position.last_index = header.last_index
        position.term = header.term
        position.chain = header.chain
        offset += header.record_bytes
    rest = strip_preallocated_zeros(data, offset)
    synced_index = max(synced_index, scan_highest_synced_index(data, offset, offset + len(rest), position.last_index))
    faulty_from = position.last_index + 1 if synced_index > position.last_index else None
    tail: list[tuple[Header, bytes]] = []
    for header, start in valid:
        record = data[start : start + header.record_bytes]
        if tail or header.last_index > synced_index:
            tail.append((header, record))
        else:
            accept(header, start, record)
    return LogTail(synced_index=synced_index, records=tail, torn_bytes=rest, faulty_from=faulty_from)


def strip_preallocated_zeros(data: bytes, offset: int) -> bytes:
    """Return a segment's bytes from `offset` on, without the preallocated zeros at its end."""
    end = len(data)
    while data.endswith(_ZEROS, offset, end):  # `rstrip` alone would take 30 ms for a few megabytes
        end -= len(_ZEROS)
    return data[offset:end].rstrip(b"\0")


def save_torn_write(disk: Disk, directory: str, segment: SegmentFileInfo, torn: bytes) -> str:
    """Save the bytes of a torn write to a `.torn` file for an operator to inspect, and return its path."""
    path = segment.path.removesuffix(".log") + ".torn"
    if disk.exists(path):
        disk.remove(path)  # left by a recovery that crashed before it finished
    with closing(disk.open(path, create=True)) as file:
        file.write_at(0, torn)
        file.sync()
    disk.sync_directory(directory)
    return path


def _segment_continues_log(header: SegmentHeader | None, position: ScanPosition) -> bool:
    return (
        header is not None
        and header.first_index == position.last_index + 1
        and header.chain == position.chain
        and header.previous_term == position.term
    )


def _next_record(data: bytes, offset: int, position: ScanPosition) -> Header | None:
    """Return the header of the record at `offset`, or None if the record is invalid or does not follow `position`.

    Raises:
        RecordVersionError: If the record has a newer format version.
    """
    try:
        header = verify_record(data, offset, BODY_BYTES_MAX)
    except RecordError:
        return None
    return header if header.can_follow(position.last_index, position.term, position.chain) else None


def scan_highest_synced_index(data: bytes, offset: int, end: int, last_index: int) -> int:
    """Return the highest index that any record header after a corrupt record reports as durable, or 0.

    The bytes from `offset` to `end` are searched for valid headers. The body after each valid header is skipped, so
    that a user's value that looks like a record is not mistaken for a header.
    """
    highest = 0
    while (offset := data.find(MAGIC_BYTES, offset, end)) >= 0:
        if offset % ALIGNMENT_BYTES:
            offset += 1
            continue
        try:
            header = decode_header(data, offset, BODY_BYTES_MAX)
        except RecordError:
            offset += ALIGNMENT_BYTES
            continue
        if header.first_index > last_index:
            highest = max(highest, header.synced_index)
        offset += record_size_for_body(header.body_bytes)
    return highest
