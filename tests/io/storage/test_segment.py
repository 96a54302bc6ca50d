"""Tests of segment files: headers, file names, creation and preallocation."""

import errno
import random
import struct
import zlib

import pytest

from copycat.errors import CorruptionError, ForeignDirectoryError, InvariantError
from copycat.io.storage.segment import (
    FORMAT_VERSION,
    MAGIC,
    PREALLOCATION_BYTES_MAX,
    PREALLOCATION_BYTES_MIN,
    PREALLOCATION_STEP_BYTES,
    SEGMENT_HEADER_BYTES,
    Segment,
    SegmentHeader,
    decode_segment_header,
    parse_segment_file_name,
    segment_file_name,
)
from copycat.testing.simulator.disk import FaultyDisk, PowerFailure
from tests.io.storage.helpers import DIRECTORY, WatchedDisk, make_disk

HEADER = SegmentHeader(
    generation=3,
    first_index=8,
    previous_term=5,
    chain=77,
    synced_index=7,
    faulty_from=6,
    cluster_id=b"c" * 16,
    previous_time=9,
    supersedes_older_segments=True,
)


def segment_on(disk: FaultyDisk) -> Segment:
    return Segment(disk, DIRECTORY, "log", HEADER, SEGMENT_HEADER_BYTES)


def created(disk: FaultyDisk, records: bytes = b"") -> Segment:
    segment = segment_on(disk)
    segment.create(records)
    return segment


# -- headers and names -----------------------------------------------------------------------------------------------


def test_segment_header_matches_the_documented_layout_and_fills_a_page() -> None:
    head = struct.pack("<8sIIQQQQQ16sQI", b"COPYCATL", 1, 77, 3, 8, 5, 7, 6, b"c" * 16, 9, 1)
    data = HEADER.encode()
    assert (MAGIC, FORMAT_VERSION, SEGMENT_HEADER_BYTES) == (b"COPYCATL", 1, 4096)
    assert data == (head + struct.pack("<I", zlib.crc32(head))).ljust(4096, b"\0")
    assert decode_segment_header(data, "path") == HEADER


def test_segment_header_defaults_to_no_cluster_id_and_no_fault() -> None:
    header = SegmentHeader(generation=1, first_index=1, previous_term=0, chain=0, synced_index=0)
    found = decode_segment_header(header.encode(), "path")
    assert found == header
    assert (found.faulty_from, found.cluster_id) == (0, b"")


@pytest.mark.parametrize("size", [1, 15, 17])
def test_cluster_id_must_be_empty_or_16_bytes(size: int) -> None:
    header = SegmentHeader(
        generation=1, first_index=1, previous_term=0, chain=0, synced_index=0, cluster_id=bytes(size)
    )
    with pytest.raises(InvariantError, match="a cluster id has 16 bytes"):
        header.encode()


def test_truncated_or_modified_segment_header_raises_corruption_error() -> None:
    data = HEADER.encode()
    with pytest.raises(CorruptionError, match="path: the segment header is truncated"):
        decode_segment_header(data[:-1], "path")
    for position in range(88):
        changed = bytearray(data)
        changed[position] ^= 1
        with pytest.raises(CorruptionError, match="path: the segment header is damaged"):
            decode_segment_header(bytes(changed), "path")


@pytest.mark.parametrize("version", [0, 2])
def test_unknown_segment_version_raises_foreign_directory_error(version: int) -> None:
    head = struct.pack("<8sIIQQQQQ16sQI", MAGIC, version, 77, 3, 8, 5, 7, 6, b"c" * 16, 9, 1)
    data = (head + struct.pack("<I", zlib.crc32(head))).ljust(4096, b"\0")
    with pytest.raises(ForeignDirectoryError, match=f"path: format version {version}"):
        decode_segment_header(data, "path")


def test_segment_header_with_wrong_magic_raises_corruption_error() -> None:
    head = struct.pack("<8sIIQQQQQ16sQI", b"COPYCATM", 1, 77, 3, 8, 5, 7, 6, b"c" * 16, 9, 1)
    data = (head + struct.pack("<I", zlib.crc32(head))).ljust(4096, b"\0")
    with pytest.raises(CorruptionError, match="damaged"):
        decode_segment_header(data, "path")


def test_segment_file_name_encodes_generation_and_first_index() -> None:
    name = segment_file_name("my.log", 3, 8)
    assert name == "my.log-00000003-00000000000000000008.log"
    assert parse_segment_file_name("my.log", name) == (3, 8)
    assert parse_segment_file_name("my.log", segment_file_name("my.log", 10**9, 1)) == (10**9, 1)


@pytest.mark.parametrize(
    "name",
    [
        "myxlog-00000003-00000000000000000008.log",
        "my.log-00000003-00000000000000000008.log.tmp",
        "my.log-00000003-00000000000000000008.torn",
        "my.log-0000003-00000000000000000008.log",
        "my.log-00000003-8.log",
        "other-00000003-00000000000000000008.log",
    ],
)
def test_unrelated_file_names_do_not_parse_as_segments(name: str) -> None:
    assert parse_segment_file_name("my.log", name) is None


# -- birth -----------------------------------------------------------------------------------------------------------


def test_segment_file_creation_is_atomic_across_crashes() -> None:
    for stop in range(5):
        disk = make_disk()
        segment = segment_on(disk)
        disk.stop_after = stop
        with pytest.raises(PowerFailure):
            segment.create(b"records")
        disk.crash(random.Random(stop), kept=1.0)
        if disk.exists(segment.path):
            assert disk.contents(segment.path) == HEADER.encode() + b"records"
    disk = make_disk()
    segment = created(disk, b"records")
    disk.crash(random.Random(0), kept=0.0)
    assert disk.contents(segment.path) == HEADER.encode() + b"records"
    assert disk.list(DIRECTORY) == [segment_file_name("log", 3, 8)]


def test_segment_is_closed_and_unusable_after_create_fails() -> None:
    disk = WatchedDisk()
    segment = segment_on(disk)
    disk.fail_syncs = True
    with pytest.raises(OSError, match="Input/output"):
        segment.create()
    assert len(disk.opened) == 1
    assert disk.all_closed()
    with pytest.raises(InvariantError, match="written before it was created"):
        segment.write(SEGMENT_HEADER_BYTES, b"x")
    with pytest.raises(InvariantError, match="synced before it was created"):
        segment.sync()


# -- writing and zeros -----------------------------------------------------------------------------------------------


def test_segment_writes_are_durable_only_after_sync() -> None:
    disk = make_disk()
    segment = created(disk)
    segment.write(SEGMENT_HEADER_BYTES, b"abc")
    segment.sync()
    segment.write(SEGMENT_HEADER_BYTES + 3, b"lost")
    disk.crash(random.Random(0), kept=0.0)
    assert disk.contents(segment.path)[SEGMENT_HEADER_BYTES:] == b"abc"


def test_preallocated_space_is_measured_from_the_end_of_planned_records() -> None:
    disk = make_disk()
    segment = segment_on(disk)
    assert segment.preallocated_bytes_left() is None
    segment.create(b"12345")
    assert segment.preallocated_bytes_left() == 5
    segment.end_offset += 5
    assert segment.preallocated_bytes_left() == 0
    segment.write(segment.end_offset, b"678")
    segment.end_offset += 3
    assert segment.preallocated_bytes_left() == 0
    segment.preallocate(segment.end_offset + 1000)
    assert segment.preallocated_bytes_left() == 1000
    segment.write(segment.end_offset, bytes(100))
    assert segment.preallocated_bytes_left() == 1000
    segment.end_offset += 100
    assert segment.preallocated_bytes_left() == 900
    segment.close()
    assert segment.preallocated_bytes_left() is None


def test_preallocation_writes_zeros_in_steps_and_syncs_each_step() -> None:
    assert (PREALLOCATION_BYTES_MIN, PREALLOCATION_STEP_BYTES, PREALLOCATION_BYTES_MAX) == (256 << 10, 1 << 20, 4 << 20)
    disk = make_disk()
    segment = created(disk)
    done: list[str] = []
    disk.delay = done.append
    segment.preallocate(SEGMENT_HEADER_BYTES + 2 * PREALLOCATION_STEP_BYTES + 5)
    assert done == ["open", *["write", "sync"] * 3]
    assert len(disk.contents(segment.path)) == SEGMENT_HEADER_BYTES + 2 * PREALLOCATION_STEP_BYTES + 5
    disk.crash(random.Random(0), kept=0.0)
    assert disk.contents(segment.path)[SEGMENT_HEADER_BYTES:] == bytes(2 * PREALLOCATION_STEP_BYTES + 5)


def test_preallocation_does_not_overwrite_written_data() -> None:
    disk = make_disk()
    segment = created(disk)
    segment.write(SEGMENT_HEADER_BYTES, b"abc")
    segment.preallocate(SEGMENT_HEADER_BYTES + 2)
    segment.preallocate(SEGMENT_HEADER_BYTES + 3)
    segment.preallocate(SEGMENT_HEADER_BYTES + 6)
    assert disk.contents(segment.path)[SEGMENT_HEADER_BYTES:] == b"abc\0\0\0"


def test_preallocation_ignores_a_full_disk_but_raises_on_io_error() -> None:
    disk = make_disk()
    segment = created(disk)
    disk.free_bytes = 100
    segment.preallocate(SEGMENT_HEADER_BYTES + 1000)
    assert segment.preallocated_bytes_left() == 0
    disk.free_bytes = None
    disk.fail_syncs = True
    with pytest.raises(OSError) as caught:
        segment.preallocate(SEGMENT_HEADER_BYTES + 1000)
    assert caught.value.errno == errno.EIO
    disk.fail_syncs = False
    segment.write(SEGMENT_HEADER_BYTES, b"the flush's own handle knows nothing of it")
    segment.sync()


def test_preallocation_opens_and_closes_its_own_file_handle() -> None:
    disk = WatchedDisk()
    segment = created(disk)
    disk.opened.clear()
    segment.preallocate(SEGMENT_HEADER_BYTES + 10)
    disk.fail_syncs = True
    with pytest.raises(OSError, match="Input/output"):
        segment.preallocate(SEGMENT_HEADER_BYTES + 20)
    assert len(disk.opened) == 2
    assert disk.all_closed()


def test_preallocation_skips_uncreated_or_closed_segments() -> None:
    disk = make_disk()
    segment = segment_on(disk)
    before = disk.operations
    segment.preallocate(SEGMENT_HEADER_BYTES + 10)
    assert disk.operations == before
    segment.create()
    segment.close()
    segment.close()
    before = disk.operations
    segment.preallocate(SEGMENT_HEADER_BYTES + 10)
    assert disk.operations == before


def test_closing_a_segment_stops_preallocation_in_progress() -> None:
    disk = make_disk()
    segment = created(disk)
    done: list[str] = []
    disk.delay = done.append
    file = disk.open(segment.path)
    assert segment._preallocate_next_chunk(file, SEGMENT_HEADER_BYTES + 2 * PREALLOCATION_STEP_BYTES)
    segment.close()
    assert not segment._preallocate_next_chunk(file, SEGMENT_HEADER_BYTES + 2 * PREALLOCATION_STEP_BYTES)
    assert done == ["open", "write", "sync"]
