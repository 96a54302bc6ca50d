"""Tests of `OsDisk` and `OsFile`, which implement the disk interface with system calls."""

import errno
import os
import re
import stat
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from copycat.errors import DirectoryInUseError
from copycat.io.storage.disk import OsDisk, OsFile
from copycat.io.storage.storage import ReadOnlyDisk, find_lock_holder
from copycat.util import system
from tests.platforms import WINDOWS


@pytest.fixture
def disk() -> OsDisk:
    return OsDisk()


@pytest.fixture
def file(tmp_path: Path) -> Iterator[OsFile]:
    opened = OsDisk().open(str(tmp_path / "file"), create=True)
    assert isinstance(opened, OsFile)
    yield opened
    opened.close()


def test_file_reads_and_writes_at_offsets_with_short_reads_only_at_eof(file: OsFile) -> None:
    file.write_at(3, b"abcdef")
    assert file.size() == 9
    assert file.read(0, 100) == b"\0\0\0abcdef"
    assert file.read(4, 3) == b"bcd"
    assert file.read(9, 5) == b""
    file.write_at(0, b"xyz")
    assert file.read(0, 5) == b"xyzab"


def test_partial_pread_and_pwrite_calls_are_continued_until_complete(
    file: OsFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    write, read = system.write_at, system.read_at
    monkeypatch.setattr(system, "write_at", lambda fd, data, offset: write(fd, bytes(data)[:4], offset))
    monkeypatch.setattr(system, "read_at", lambda fd, size, offset: read(fd, min(size, 3), offset))
    data = bytes(range(1, 24))
    file.write_at(5, data)
    assert file.size() == 28
    assert file.read(5, 23) == data
    assert file.read(5, 100) == data
    assert file.read(9, 7) == data[4:11]


@pytest.mark.posix
def test_sync_calls_fdatasync_on_linux(file: OsFile, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[int] = []
    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(os, "fdatasync", synced.append, raising=False)
    file.sync()
    assert synced == [file._descriptor]


@pytest.mark.posix
def test_sync_uses_f_fullfsync_on_macos(file: OsFile, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[tuple[int, int]] = []
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr("fcntl.F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr("fcntl.fcntl", lambda descriptor, command: asked.append((descriptor, command)))
    file.sync()
    assert asked == [(file._descriptor, 51)]
    OsDisk().sync_directory(str(tmp_path))
    assert [command for _, command in asked] == [51, 51]


@pytest.mark.parametrize("number", [errno.ENOTSUP, errno.ENOTTY, errno.EINVAL, errno.EIO, errno.ENOSPC])
@pytest.mark.posix
def test_macos_sync_falls_back_to_fsync_only_if_fullfsync_is_unsupported(
    file: OsFile, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    def refuse(_descriptor: int, _command: int) -> None:
        raise OSError(number, os.strerror(number))

    synced: list[int] = []
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr("fcntl.F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr("fcntl.fcntl", refuse)
    monkeypatch.setattr(os, "fsync", synced.append)
    if number in (errno.EIO, errno.ENOSPC):
        with pytest.raises(OSError) as caught:
            file.sync()
        assert (caught.value.errno, synced) == (number, [])
    else:
        file.sync()
        assert synced == [file._descriptor]


def test_second_close_does_not_close_a_reused_file_descriptor(file: OsFile, tmp_path: Path) -> None:
    descriptor = file._descriptor
    file.close()
    other = os.open(tmp_path / "other", os.O_RDWR | os.O_CREAT)
    assert other == descriptor  # the system gives the number to the next file
    file.close()
    os.fstat(other)
    os.close(other)
    with pytest.raises(OSError) as caught:
        os.fstat(descriptor)
    assert caught.value.errno == errno.EBADF


def test_file_descriptor_zero_is_closed_exactly_once(monkeypatch: pytest.MonkeyPatch) -> None:
    closed: list[int] = []
    monkeypatch.setattr(os, "close", closed.append)
    opened = OsFile(0)
    opened.close()
    opened.close()
    assert closed == [0]


def test_missing_file_is_created_only_on_request_and_with_mode_0600(disk: OsDisk, tmp_path: Path) -> None:
    path = tmp_path / "new"
    with pytest.raises(FileNotFoundError):
        disk.open(str(path))
    disk.open(str(path), create=True).close()
    assert WINDOWS or stat.S_IMODE(path.stat().st_mode) == 0o600
    opened = disk.open(str(path))
    opened.write_at(0, b"kept")
    opened.close()
    again = disk.open(str(path), create=True)
    assert again.read(0, 10) == b"kept"
    again.close()


def test_file_descriptors_are_not_inherited_by_child_processes(disk: OsDisk, tmp_path: Path) -> None:
    opened = disk.open(str(tmp_path / "file"), create=True)
    assert isinstance(opened, OsFile)
    assert not os.get_inheritable(opened._descriptor)
    opened.close()


def test_make_directory_creates_parents_with_mode_0700(
    disk: OsDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[str] = []
    monkeypatch.setattr(disk, "sync_directory", synced.append)
    disk.make_directory(str(tmp_path / "a" / "b"))
    assert synced == [str(tmp_path), str(tmp_path / "a")]
    disk.make_directory(str(tmp_path / "a" / "b"))
    modes = {stat.S_IMODE(path.stat().st_mode) for path in (tmp_path / "a", tmp_path / "a" / "b")}
    assert WINDOWS or modes == {0o700}


def test_make_directory_on_an_existing_file_raises_not_a_directory_error(disk: OsDisk, tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_text("not a directory")
    with pytest.raises(NotADirectoryError) as caught:
        disk.make_directory(str(path))
    assert (caught.value.errno, caught.value.filename) == (errno.ENOTDIR, str(path))


def test_disk_lists_names_sorted_and_supports_rename_and_remove(disk: OsDisk, tmp_path: Path) -> None:
    for name in ("b", "c", "a"):
        (tmp_path / name).write_text(name)
    assert disk.list(str(tmp_path)) == ["a", "b", "c"]
    assert disk.exists(str(tmp_path / "a"))
    assert not disk.exists(str(tmp_path / "z"))
    disk.rename(str(tmp_path / "a"), str(tmp_path / "z"))
    disk.remove(str(tmp_path / "b"))
    assert disk.list(str(tmp_path)) == ["c", "z"]
    assert (tmp_path / "z").read_text() == "a"


@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES, errno.ESTALE, errno.ELOOP, errno.ENOENT, errno.ENOTDIR])
def test_exists_returns_false_only_for_enoent_and_enotdir(
    disk: OsDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    def fail(path: str, **_: object) -> None:
        raise OSError(number, os.strerror(number), path)

    there = tmp_path / "there"
    there.touch()
    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", fail)
        if number in (errno.ENOENT, errno.ENOTDIR):
            assert not disk.exists(str(there))
        else:
            for look in (disk.exists, disk.make_directory, ReadOnlyDisk().make_directory, find_lock_holder):
                with pytest.raises(OSError) as caught:
                    look(str(there))
                assert caught.value.errno == number


@pytest.mark.posix
def test_sync_directory_fsyncs_and_closes_the_directory_descriptor(
    disk: OsDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[tuple[int, bool]] = []
    monkeypatch.setattr(sys, "platform", "linux")  # macOS uses F_FULLFSYNC
    monkeypatch.setattr(
        os, "fsync", lambda descriptor: synced.append((descriptor, stat.S_ISDIR(os.fstat(descriptor).st_mode)))
    )
    disk.sync_directory(str(tmp_path))
    ((descriptor, is_directory),) = synced
    assert is_directory
    with pytest.raises(OSError):
        os.fstat(descriptor)


@pytest.mark.posix
def test_free_space_excludes_blocks_reserved_for_root(
    disk: OsDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert disk.free_space(str(tmp_path)) > 0

    class System:
        f_bavail, f_bfree, f_frsize, f_bsize = 3, 5, 4096, 1 << 20
        f_blocks = 9

    monkeypatch.setattr(os, "statvfs", lambda _path: System)
    assert disk.free_space(str(tmp_path)) == 3 * 4096  # not what is kept back for root, nor the size of transfers


def test_lock_file_records_the_holder_and_is_released_on_close(disk: OsDisk, tmp_path: Path) -> None:
    path = tmp_path / "lock"
    path.write_text("left by a process long gone, whose name was longer than any that comes now" * 10)
    held = disk.lock(str(path))
    assert path.read_text().startswith(f"pid {os.getpid()} (")
    assert path.read_text().count("\n") == 1
    assert path.read_text().endswith("\n")
    with pytest.raises(
        DirectoryInUseError,
        match=rf"{re.escape(str(tmp_path))} is in use by pid {os.getpid()} \(.*\), started \d+-",
    ):
        disk.lock(str(path))
    held.close()
    disk.lock(str(path)).close()


def test_empty_lock_file_reports_the_holder_as_unknown_process(disk: OsDisk, tmp_path: Path) -> None:
    path = tmp_path / "lock"
    held = disk.lock(str(path))
    path.write_text("")
    with pytest.raises(DirectoryInUseError, match="in use by an unknown process"):
        disk.lock(str(path))
    held.close()


@pytest.mark.posix
def test_unsupported_flock_raises_os_error_instead_of_directory_in_use_error(
    disk: OsDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(descriptor: int, operation: int) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr("fcntl.flock", refuse)
    with pytest.raises(OSError, match="No locks available"):
        disk.lock(str(tmp_path / "lock"))


@pytest.mark.parametrize("fails", ["os.ftruncate", "copycat.util.system.write_at"])
def test_lock_attempt_on_a_full_disk_leaves_the_file_unlocked(
    disk: OsDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fails: str
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as full:
        full.setattr(fails, refuse)
        with pytest.raises(OSError, match="No space left"):
            disk.lock(str(tmp_path / "lock"))
    disk.lock(str(tmp_path / "lock")).close()


@pytest.mark.skipif(sys.platform != "linux", reason="the start of a process is read from /proc")
def test_lock_file_records_the_process_start_time(disk: OsDisk, tmp_path: Path) -> None:
    held = disk.lock(str(tmp_path / "lock"))
    text = (tmp_path / "lock").read_text().strip().rpartition("started ")[2]
    started = time.mktime(time.strptime(text, "%Y-%m-%d %H:%M:%S"))
    held.close()
    ticks = os.sysconf("SC_CLK_TCK")
    uptime = float(Path("/proc/uptime").read_text().split()[0])
    age = uptime - int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19]) / ticks
    assert abs(time.time() - age - started) < 5
