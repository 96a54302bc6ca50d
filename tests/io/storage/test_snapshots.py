"""Snapshots of a log: written and received aside, two of them kept, the older one used when the newest has rotted."""

import errno
import logging
import random
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from copycat.errors import CorruptionError, ForeignDirectoryError, InvariantError, LogError, ProtocolError
from copycat.io.storage import Storage, StorageLevel
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.memory import MemoryDisk
from copycat.io.storage.snapshot_file import FILE_BYTES_MIN, SnapshotFile, snapshot_file_name
from copycat.io.storage.snapshots import SYNC_INTERVAL_BYTES, Snapshots
from copycat.testing.simulator.disk import FaultyDisk, PowerFailure
from tests.io.storage.helpers import (
    CHUNKS,
    DIRECTORY,
    WatchedDisk,
    make_disk,
    open_snapshots,
    put_file,
    snapshot_bytes,
    snapshot_header,
    take,
)
from tests.platforms import WINDOWS


def path_of(index: int, term: int = 1) -> str:
    return f"{DIRECTORY}/{snapshot_file_name('copycat', index, term)}"


def names(disk: FaultyDisk) -> list[str]:
    """The files, shortened to the index and what follows."""
    return [name.removeprefix("copycat-").lstrip("0").removesuffix(".snapshot") for name in disk.list(DIRECTORY)]


def receive(snapshots: Snapshots, index: int, *, term: int = 1, data: bytes | None = None) -> SnapshotFile:
    """Take in a whole snapshot as a leader sends it."""
    data = snapshot_bytes(snapshot_header(index, term=term)) if data is None else data
    reception = snapshots.receive(index, term, len(data))
    while reception.offset < len(data):
        reception.write(reception.offset, data[reception.offset : reception.offset + 1000])
    return reception.finish()


def make(snapshots: Snapshots, how: str) -> SnapshotFile:
    """A snapshot at index 9, "written" or "received"."""
    return take(snapshots, snapshot_header(9)) if how == "written" else receive(snapshots, 9)


# -- taking ------------------------------------------------------------------------------------------------------------


def test_snapshot_survives_power_loss() -> None:
    disk = make_disk()
    snapshots = open_snapshots(disk)
    assert (
        snapshots.find_newest_valid(),
        tuple(snapshots.files),
        snapshots.last_indices,
        snapshots.discardable_log_index,
    ) == (
        None,
        (),
        (),
        0,
    )
    header = snapshot_header(7, term=2)
    file = take(snapshots, header)
    assert (file.path, file.header, list(file.chunks())) == (path_of(7, 2), header, CHUNKS)
    disk.crash(random.Random(0), kept=0.0)
    again = open_snapshots(disk)
    found = again.find_newest_valid()
    assert found is not None
    assert (found.path, found.header, found.size, list(found.chunks())) == (file.path, header, file.size, CHUNKS)
    assert (found.header.base, again.last_indices) == (header.base, (7,))
    assert [each.path for each in again.files] == [file.path]


def test_two_snapshots_are_kept_and_the_older_limits_log_compaction() -> None:
    disk = make_disk()
    snapshots = open_snapshots(disk)
    seen = []
    for index in (5, 8, 9, 20):
        take(snapshots, snapshot_header(index))
        seen.append((snapshots.last_indices, snapshots.discardable_log_index, names(disk)))
    assert seen == [
        ((5,), 0, ["5-1"]),
        ((5, 8), 5, ["5-1", "8-1"]),
        ((8, 9), 8, ["8-1", "9-1"]),
        ((9, 20), 9, ["20-1", "9-1"][::-1]),
    ]
    disk.crash(random.Random(0), kept=0.0)
    assert open_snapshots(disk).last_indices == (9, 20)


def test_old_snapshots_are_removed_only_after_the_new_snapshot_is_durable() -> None:
    disk = WatchedDisk()
    for index in (1, 2, 3, 4):
        put_file(disk, path_of(index), snapshot_bytes(snapshot_header(index)))
    snapshots = open_snapshots(disk)
    assert snapshots.last_indices == (1, 2, 3, 4)
    assert snapshots.discardable_log_index == 3
    done: list[str] = []
    disk.delay = done.append
    take(snapshots, snapshot_header(5))
    assert done == ["open", *["write"] * 4, "sync", "rename", "sync_directory", *["remove"] * 3, "sync_directory"]
    assert disk.removed == [path_of(index) for index in (1, 2, 3)]
    assert disk.all_closed()


def test_newest_removes_surplus_snapshots_left_by_a_crash() -> None:
    disk = make_disk()
    for index in (1, 2, 3):
        put_file(disk, path_of(index), snapshot_bytes(snapshot_header(index)))
    snapshots = open_snapshots(disk)
    found = snapshots.find_newest_valid()
    assert found is not None
    assert (found.header.index, snapshots.last_indices, names(disk)) == (3, (2, 3), ["2-1", "3-1"])


def test_open_removes_only_its_own_unfinished_snapshot_files() -> None:
    disk = make_disk()
    names_left = [f"{snapshot_file_name('copycat', 5, 1)}{suffix}" for suffix in (".tmp", ".received")]
    others = ["metadata-a.tmp", snapshot_file_name("other", 5, 1) + ".tmp", "copycat-5.snapshot", "x.received"]
    others.append(snapshot_file_name("copycat", 5, 1) + ".bad")
    for name in names_left + others:
        put_file(disk, f"{DIRECTORY}/{name}", b"whatever")
    assert open_snapshots(disk).find_newest_valid() is None
    assert disk.list(DIRECTORY) == sorted(others)


def test_aborted_snapshot_writer_leaves_no_files() -> None:
    disk = WatchedDisk()
    snapshots = open_snapshots(disk)
    snapshots.start_writing(snapshot_header(5)).abort()  # before it had a file
    writer = snapshots.start_writing(snapshot_header(5))
    writer.write(b"one")
    assert names(disk) == ["5-1.snapshot.tmp"]
    with pytest.raises(InvariantError, match="one snapshot is written at a time"):
        snapshots.start_writing(snapshot_header(6))
    writer.abort()
    writer.abort()
    assert (names(disk), disk.all_closed()) == ([], True)
    for use in (lambda: writer.write(b"two"), writer.finish):
        with pytest.raises(LogError, match="was already finished or aborted"):
            use()
    take(snapshots, snapshot_header(6)).verify()


def test_stale_temporary_file_is_replaced_when_writing_a_snapshot() -> None:
    disk = make_disk()
    snapshots = open_snapshots(disk)
    put_file(disk, path_of(5) + ".tmp", bytes(100_000))
    take(snapshots, snapshot_header(5)).verify()


def test_finished_writer_rejects_further_writes() -> None:
    disk = make_disk()
    writer = open_snapshots(disk).start_writing(snapshot_header(5))
    writer.finish()
    writer.abort()
    assert names(disk) == ["5-1"]
    with pytest.raises(LogError, match="was already finished or aborted"):
        writer.write(b"more")


def test_snapshot_older_than_the_newest_cannot_be_written_or_received() -> None:
    snapshots = open_snapshots(make_disk())
    take(snapshots, snapshot_header(9))
    for begin in (lambda: snapshots.start_writing(snapshot_header(8)), lambda: snapshots.receive(8, 1, 1000)):
        with pytest.raises(LogError, match="is newer than a snapshot at index 8"):
            begin()


def test_writer_fails_if_two_newer_snapshots_complete_first() -> None:
    disk = make_disk()
    snapshots = open_snapshots(disk)
    writer = snapshots.start_writing(snapshot_header(5))
    writer.write(b"slow")
    receive(snapshots, 6)
    receive(snapshots, 7)
    with pytest.raises(LogError, match="2 newer snapshots were completed before this one"):
        writer.finish()
    assert names(disk) == ["6-1", "7-1"]


def test_snapshot_is_kept_if_only_one_newer_snapshot_completes_first() -> None:
    disk = make_disk()
    snapshots = open_snapshots(disk)
    take(snapshots, snapshot_header(3))
    writer = snapshots.start_writing(snapshot_header(5))
    receive(snapshots, 7)
    assert writer.finish().header.index == 5
    assert (snapshots.last_indices, names(disk)) == ((5, 7), ["5-1", "7-1"])


def test_snapshot_at_the_same_index_replaces_the_existing_file() -> None:
    disk = make_disk()
    snapshots = open_snapshots(disk)
    take(snapshots, snapshot_header(3))
    take(snapshots, snapshot_header(5))
    disk.flip_bit(path_of(5), 100)
    receive(snapshots, 5)
    assert (snapshots.last_indices, names(disk)) == ((3, 5), ["3-1", "5-1"])
    found = snapshots.find_newest_valid()
    assert found is not None
    assert list(found.chunks()) == CHUNKS
    with pytest.raises(InvariantError, match="has one term"):
        take(snapshots, snapshot_header(5, term=2))


@pytest.mark.slow
def test_large_snapshot_is_synced_every_8_mib() -> None:
    disk = make_disk()
    snapshots = open_snapshots(disk)
    done: list[str] = []
    disk.delay = done.append
    take(snapshots, snapshot_header(5), [bytes(1 << 20)] * 17)
    assert SYNC_INTERVAL_BYTES == 8 << 20
    assert done.count("sync") == 3


# -- faults ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["written", "received"])
def test_crash_while_writing_a_snapshot_always_leaves_valid_snapshots(how: str) -> None:
    """The test crashes at each disk operation, and keeps an arbitrary part of the unsynced data."""
    finished = False
    stop = 0
    while not finished:
        for seed in range(4):
            disk = make_disk()
            snapshots = open_snapshots(disk)
            for index in (3, 5):
                take(snapshots, snapshot_header(index))
            disk.stop_after = stop
            finished = False
            try:
                make(snapshots, how)
                finished = True
            except PowerFailure:
                pass
            disk.crash(random.Random(seed))
            again = open_snapshots(disk)
            newest = again.find_newest_valid()
            assert newest is not None
            assert list(newest.chunks()) == CHUNKS
            assert again.last_indices == ((5, 9) if newest.header.index == 9 else (3, 5))
            assert newest.header.index == 9 or not finished
            assert not [name for name in names(disk) if "." in name]
        stop += 1
    assert stop > 8


@pytest.mark.parametrize("how", ["written", "received"])
@pytest.mark.parametrize("fault", ["full", "sync"])
def test_disk_error_while_writing_leaves_existing_snapshots_untouched(how: str, fault: str) -> None:
    disk = WatchedDisk()
    snapshots = open_snapshots(disk)
    for index in (3, 5):
        take(snapshots, snapshot_header(index))
    before = {name: disk.contents(f"{DIRECTORY}/{name}") for name in disk.list(DIRECTORY)}
    if fault == "full":
        disk.free_bytes = 3000
    else:
        disk.fail_syncs = True
    with pytest.raises(OSError) as caught:
        make(snapshots, how)
    assert caught.value.errno == (errno.ENOSPC if fault == "full" else errno.EIO)
    assert {name: disk.contents(f"{DIRECTORY}/{name}") for name in disk.list(DIRECTORY)} == before
    assert (snapshots.last_indices, disk.all_closed()) == ((3, 5), True)
    disk.heal()
    make(snapshots, how)
    assert snapshots.last_indices == (5, 9)


def test_older_snapshot_is_used_when_the_newest_is_corrupt(caplog: pytest.LogCaptureFixture) -> None:
    size = len(snapshot_bytes(snapshot_header(5)))
    for place in range(0, size, 97):
        disk = make_disk()
        snapshots = open_snapshots(disk)
        for index in (3, 5):
            take(snapshots, snapshot_header(index))
        disk.flip_bit(path_of(5), place)
        caplog.clear()
        again = open_snapshots(disk)
        with caplog.at_level(logging.WARNING):
            found = again.find_newest_valid()
        assert found is not None
        assert (found.header.index, list(found.chunks()), again.last_indices) == (3, CHUNKS, (3,))
        assert again.discardable_log_index == 0
        (record,) = caplog.records
        assert (record.__dict__["path"], record.__dict__["used"]) == (path_of(5), path_of(3))
        assert f"{path_of(5)}.bad" in record.getMessage()
        disk.crash(random.Random(0), kept=0.0)
        assert names(disk) == ["3-1", "5-1.snapshot.bad"]
        assert open_snapshots(disk).find_newest_valid() is not None


def test_older_snapshot_with_a_corrupt_header_is_quarantined() -> None:
    disk = make_disk()
    snapshots = open_snapshots(disk)
    for index in (3, 5):
        take(snapshots, snapshot_header(index))
    disk.flip_bit(path_of(3), 20)
    again = open_snapshots(disk)
    assert again.last_indices == (5,)
    found = again.find_newest_valid()
    assert found is not None
    assert (found.header.index, names(disk)) == (5, ["3-1.snapshot.bad", "5-1"])


def test_corrupt_snapshot_can_be_replaced_by_rewriting_it() -> None:
    disk = make_disk()
    take(open_snapshots(disk), snapshot_header(3))
    disk.flip_bit(path_of(3), 20)
    again = open_snapshots(disk)
    take(again, snapshot_header(3))
    assert (again.last_indices, names(disk)) == ((3,), ["3-1"])
    assert again.find_newest_valid() is not None


def test_newest_raises_and_renames_nothing_when_all_snapshots_are_corrupt() -> None:
    disk = make_disk()
    snapshots = open_snapshots(disk)
    for index in (3, 5):
        take(snapshots, snapshot_header(index))
    disk.flip_bit(path_of(3), 20)
    disk.flip_bit(path_of(5), 300)
    for _ in range(2):
        again = open_snapshots(disk)
        with pytest.raises(CorruptionError, match=r"no snapshot is sound: .*the leader sends.*backup") as caught:
            again.find_newest_valid()
        assert path_of(3) in str(caught.value)
        assert path_of(5) in str(caught.value)
        assert names(disk) == ["3-1", "5-1"]


def test_header_that_mismatches_the_file_name_raises_corruption_error() -> None:
    disk = make_disk()
    put_file(disk, path_of(6), snapshot_bytes(snapshot_header(5)))
    with pytest.raises(CorruptionError, match="the header is for index 5"):
        open_snapshots(disk).find_newest_valid()


def test_snapshot_with_a_different_cluster_id_is_refused_unless_either_id_is_empty() -> None:
    for ours, theirs, foreign in ((b"a" * 16, b"b" * 16, True), (b"a" * 16, b"", False), (b"", b"b" * 16, False)):
        disk = make_disk()
        put_file(disk, path_of(5), snapshot_bytes(snapshot_header(5, cluster_id=theirs)))
        if foreign:
            with pytest.raises(ForeignDirectoryError, match=f"belongs to cluster {theirs.hex()}"):
                open_snapshots(disk, cluster_id=ours)
        else:
            assert open_snapshots(disk, cluster_id=ours).last_indices == (5,)


def test_open_syncs_the_directory_before_trusting_snapshot_file_names() -> None:
    disk = make_disk()
    put_file(disk, path_of(5) + ".tmp", snapshot_bytes(snapshot_header(5)))
    disk.rename(path_of(5) + ".tmp", path_of(5))
    open_snapshots(disk)
    disk.crash(random.Random(0), kept=0.0)
    assert open_snapshots(disk).last_indices == (5,)


# -- receiving ---------------------------------------------------------------------------------------------------------


def test_received_snapshot_is_byte_identical_to_the_sent_file() -> None:
    theirs = take(open_snapshots(make_disk()), snapshot_header(9, term=4))
    disk = make_disk()
    snapshots = open_snapshots(disk)
    reception = snapshots.receive(9, 4, theirs.size)
    assert (reception.index, reception.term, reception.size, reception.offset) == (9, 4, theirs.size, 0)
    while reception.offset < theirs.size:
        before = reception.offset
        data = theirs.read(before, 1500)
        assert reception.write(before, data) == before + len(data) == reception.offset
    assert names(disk) == ["9-4.snapshot.received"]
    file = reception.finish()
    assert (file.path, file.header, file.size) == (path_of(9, 4), theirs.header, theirs.size)
    disk.crash(random.Random(0), kept=0.0)
    assert disk.contents(path_of(9, 4)) == theirs.read(0, theirs.size)
    with pytest.raises(LogError, match="the snapshot was already finished or aborted"):
        reception.write(theirs.size, b"more")


def test_chunk_at_the_wrong_offset_is_rejected_without_aborting_the_transfer() -> None:
    data = snapshot_bytes(snapshot_header(9))
    snapshots = open_snapshots(make_disk())
    reception = snapshots.receive(9, 1, len(data))
    reception.write(0, data[:500])
    for offset in (0, 499, 501):
        with pytest.raises(ProtocolError, match=f"from byte {offset} on, but byte 500 was expected"):
            reception.write(offset, data[offset : offset + 10])
    reception.write(500, data[500:])
    reception.finish().verify()


def test_transfer_larger_or_smaller_than_the_announced_size_is_rejected() -> None:
    data = snapshot_bytes(snapshot_header(9))
    disk = make_disk()
    snapshots = open_snapshots(disk)
    reception = snapshots.receive(9, 1, len(data))
    with pytest.raises(ProtocolError, match="more of a snapshot than"):
        reception.write(0, data + b"x")
    with pytest.raises(LogError, match="the snapshot was already finished or aborted"):
        reception.write(0, data)
    reception = snapshots.receive(9, 1, len(data))
    reception.write(0, data[:-1])
    with pytest.raises(ProtocolError, match=f"sent {len(data) - 1} of the {len(data)} bytes"):
        reception.finish()
    assert names(disk) == []
    for index, term, size in ((0, 1, 1000), (9, 0, 1000), (9, 1, FILE_BYTES_MIN - 1)):
        with pytest.raises(ProtocolError, match="announced a snapshot"):
            snapshots.receive(index, term, size)


@pytest.mark.parametrize(
    "change",
    [
        lambda data: data[:300] + bytes([data[300] ^ 1]) + data[301:],
        lambda data: bytes(len(data)),
        lambda data: snapshot_bytes(snapshot_header(8)),
        lambda data: snapshot_bytes(snapshot_header(9, term=2)),
        lambda data: snapshot_bytes(snapshot_header(9, cluster_id=b"x" * 16)),
        lambda data: data[:8] + b"\2" + data[9:],
    ],
    ids=["damaged", "zeros", "another index", "another term", "another cluster", "another version"],
)
def test_corrupt_or_mismatched_received_snapshot_is_rejected(change: Callable[[bytes], bytes]) -> None:
    disk = WatchedDisk()
    snapshots = open_snapshots(disk)
    take(snapshots, snapshot_header(3))
    with pytest.raises(ProtocolError, match="is not what it announced"):
        receive(snapshots, 9, data=change(snapshot_bytes(snapshot_header(9))))
    assert (snapshots.last_indices, names(disk), disk.all_closed()) == ((3,), ["3-1"], True)


def test_new_snapshot_transfer_aborts_the_previous_transfer() -> None:
    disk = WatchedDisk()
    snapshots = open_snapshots(disk)
    first = snapshots.receive(9, 1, 1000)
    first.write(0, b"some")
    second = snapshots.receive(9, 1, len(snapshot_bytes(snapshot_header(9))))
    assert names(disk) == []
    with pytest.raises(LogError, match="the snapshot was already finished or aborted"):
        first.write(4, b"more")
    second.write(0, snapshot_bytes(snapshot_header(9)))
    first.abort()
    second.finish().verify()
    second.abort()
    assert (names(disk), disk.all_closed()) == (["9-1"], True)


def test_snapshot_can_be_written_and_received_at_the_same_index_concurrently() -> None:
    disk = make_disk()
    snapshots = open_snapshots(disk)
    writer = snapshots.start_writing(snapshot_header(9))
    data = snapshot_bytes(snapshot_header(9))
    reception = snapshots.receive(9, 1, len(data))
    for chunk in CHUNKS:
        writer.write(chunk)
        reception.write(reception.offset, data[reception.offset : reception.offset + 50])
    writer.finish()
    reception.write(reception.offset, data[reception.offset :])
    reception.finish()
    assert names(disk) == ["9-1"]


# -- memory and the operating system -----------------------------------------------------------------------------------


def test_memory_storage_keeps_the_two_newest_snapshots() -> None:
    snapshots = Storage(level=StorageLevel.MEMORY).open_snapshots()
    for index in (3, 5):
        take(snapshots, snapshot_header(index))
    receive(snapshots, 9)
    found = snapshots.find_newest_valid()
    assert found is not None
    assert (snapshots.last_indices, found.header.index, list(found.chunks())) == ((5, 9), 9, CHUNKS)


def test_memory_disk_supports_the_standard_disk_operations() -> None:
    disk = MemoryDisk()
    disk.make_directory("d")
    with pytest.raises(FileNotFoundError):
        disk.open("d/x")
    with pytest.raises(FileNotFoundError):
        disk.remove("d/x")
    with pytest.raises(FileNotFoundError):
        disk.rename("d/x", "d/y")
    file = disk.open("d/x", create=True)
    file.write_at(2, b"abc")
    file.sync()
    assert (file.size(), file.read(0, 9), disk.open("d/x", create=True).read(3, 1)) == (5, b"\0\0abc", b"b")
    file.close()
    disk.rename("d/x", "d/y")
    disk.sync_directory("d")
    assert (disk.list("d"), disk.exists("d/x"), disk.exists("d/y"), disk.list("e")) == (["y"], False, True, [])
    disk.remove("d/y")
    disk.lock("d/lock").close()
    assert disk.list("d") == []


def test_open_snapshots_uses_the_storage_directory_name_and_cluster_id() -> None:
    disk = FaultyDisk()
    storage = Storage(DIRECTORY, disk=disk)
    snapshots = storage.open_snapshots("other", cluster_id=b"c" * 16)
    assert (snapshots.directory, snapshots.name, snapshots.cluster_id) == (DIRECTORY, "other", b"c" * 16)
    file = take(snapshots, snapshot_header(5))
    assert file.path.startswith(f"{DIRECTORY}/other-")
    assert Storage(DIRECTORY, disk=disk).open_snapshots().last_indices == ()


@pytest.mark.slow
def test_snapshots_can_be_written_and_received_concurrently_on_a_real_disk(tmp_path: Path) -> None:
    snapshots = Snapshots.open(OsDisk(), str(tmp_path))
    writer = snapshots.start_writing(snapshot_header(8))
    chunks = [random.Random(number).randbytes(70_000) for number in range(150)]

    def write() -> None:
        for chunk in chunks:
            writer.write(chunk)
        writer.finish()

    thread = threading.Thread(target=write)
    thread.start()
    receive(snapshots, 9)
    thread.join()
    assert snapshots.last_indices == (8, 9)
    again = Snapshots.open(OsDisk(), str(tmp_path))
    found = again.find_newest_valid()
    assert found is not None
    assert (again.last_indices, found.header.index) == ((8, 9), 9)
    older = next(path for path in tmp_path.iterdir() if "08-1" in path.name)
    assert WINDOWS or older.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("complains", [True, False], ids=["which the reader notices first", "which only the end shows"])
def test_corruption_found_while_loading_falls_back_to_the_older_snapshot(complains: bool) -> None:
    disk = make_disk()
    snapshots = open_snapshots(disk)
    older, newer = take(snapshots, snapshot_header(5)), take(snapshots, snapshot_header(9))
    disk.flip_bit(newer.path, newer.size - 3)  # of the digest: all chunks are sound
    made: list[list[bytes]] = []

    def read(file: SnapshotFile) -> None:
        made.append([])
        for chunk in file.chunks():
            made[-1].append(chunk)
            if complains and len(made) == 1:
                raise ValueError("this cannot be")

    found = open_snapshots(disk).find_newest_valid(read)
    assert found is not None
    assert found.path == older.path
    assert made[-1] == CHUNKS
    assert len(made) == 2


def test_error_in_the_read_callback_does_not_mark_a_valid_snapshot_corrupt() -> None:
    disk = make_disk()
    take(open_snapshots(disk), snapshot_header(9))

    def refuse(_file: SnapshotFile) -> None:
        raise ValueError("another version is needed")

    with pytest.raises(ValueError, match="another version"):
        open_snapshots(disk).find_newest_valid(refuse)
    assert open_snapshots(disk).find_newest_valid() is not None
