"""Tests of a locked data directory that is moved, emptied, replaced or accessed by root."""

import os
import re
import shutil
import socket
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from copycat.errors import ConfigurationError, DirectoryGoneError, DirectoryInUseError
from copycat.io.storage import Storage
from copycat.io.storage import locks as mounts
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.locks import CHECKS_TO_CONFIRM_LOCK, FIRST_METADATA_FILE
from copycat.util import system
from copycat.util.system import owners
from tests.platforms import WINDOWS

ANN = (12345, 12346)  # nobody's numbers here


@pytest.fixture
def storage(tmp_path: Path) -> Iterator[Storage]:
    """Of a directory that is locked, and has data."""
    storage = Storage(tmp_path / "data")
    storage.lock()
    (tmp_path / "data" / FIRST_METADATA_FILE).write_text("data")
    storage.check_place()
    yield storage
    storage.close()


def write(storage: Storage, name: str, data: bytes) -> None:
    """As the log does."""
    file = storage.disk.open(f"{storage.directory}/{name}", create=True)
    file.write_at(0, data)
    file.close()


@pytest.mark.posix
def test_file_operations_follow_the_opened_directory_after_it_is_moved(storage: Storage, tmp_path: Path) -> None:
    (tmp_path / "data").rename(tmp_path / "moved")
    (tmp_path / "data").mkdir()
    write(storage, "log", b"x")
    storage.disk.rename(f"{storage.directory}/log", f"{storage.directory}/log-2")
    storage.disk.make_directory(f"{storage.directory}/clients")
    write(storage, "clients/one", b"y")
    assert storage.disk.list(f"{storage.directory}/clients") == ["one"]
    assert sorted(os.listdir(tmp_path / "moved")) == ["clients", "lock", "log-2", FIRST_METADATA_FILE]
    assert os.listdir(tmp_path / "data") == []


@pytest.mark.parametrize(
    "what",
    [
        "emptied",
        "restored in place",
        # Windows does not let anyone move or delete an open directory.
        *(pytest.param(what, marks=pytest.mark.posix) for what in ("moved", "deleted", "exchanged", "restored")),
    ],
)
def test_moved_or_deleted_data_directory_raises_directory_gone_error(
    storage: Storage, tmp_path: Path, what: str
) -> None:
    data = tmp_path / "data"
    if what == "moved":
        data.rename(tmp_path / "moved")
    elif what == "emptied":
        for file in data.iterdir():
            file.unlink()
    elif what == "restored in place":  # as `tar x` does
        if WINDOWS:  # NTFS never reuses a file's id, but the file systems under Wine do
            (data / FIRST_METADATA_FILE).rename(tmp_path / "old")
        (data / FIRST_METADATA_FILE).unlink(missing_ok=True)
        (data / FIRST_METADATA_FILE).write_text("data")
    else:
        shutil.rmtree(data)
        if what != "deleted":
            data.mkdir()
        if what == "restored":
            (data / FIRST_METADATA_FILE).write_text("data")
    with pytest.raises(
        DirectoryGoneError, match=rf"{re.escape(str(data))}, or the data in it, was deleted, moved or exchanged.*put it"
    ):
        storage.check_place()


@pytest.mark.posix
def test_data_directory_is_accepted_again_after_it_is_moved_back(storage: Storage, tmp_path: Path) -> None:
    (tmp_path / "data").rename(tmp_path / "moved")
    with pytest.raises(DirectoryGoneError):
        storage.check_place()
    (tmp_path / "moved").rename(tmp_path / "data")
    storage.check_place()


def test_directory_stays_locked_when_the_lock_file_is_removed_or_replaced(storage: Storage, tmp_path: Path) -> None:
    lock = tmp_path / "data" / "lock"
    text = lock.read_text()
    for replacement in (None, "pid 1 (another), started long ago\n"):
        system.remove(str(lock))
        if replacement is not None:
            lock.write_text(replacement)
        with pytest.raises(DirectoryInUseError):
            Storage(tmp_path / "data").lock()
        storage.check_place()
        assert lock.read_text() == text
        with pytest.raises(DirectoryInUseError):  # as earlier releases lock it
            OsDisk().lock(str(lock))


def test_storage_yields_to_a_process_that_locked_the_recreated_lock_file(storage: Storage, tmp_path: Path) -> None:
    system.remove(f"{tmp_path}/data/lock")
    earlier = OsDisk().lock(f"{tmp_path}/data/lock")
    with pytest.raises(DirectoryInUseError, match=f"in use by pid {os.getpid()}"):
        storage.check_place()
    earlier.close()


def test_later_process_gives_up_the_directory_when_flock_is_ineffective(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(system, "try_lock", lambda *_, **__: True)  # as on a mount that keeps locks to itself
    first, second = Storage(tmp_path), Storage(tmp_path)
    first.lock()
    for _ in range(CHECKS_TO_CONFIRM_LOCK):
        first.check_place()
    second.lock()
    second.check_place()
    first.check_place()
    with pytest.raises(
        DirectoryInUseError, match=r"though this process could lock it, too: .* does not share locks between hosts"
    ):
        second.check_place()
    first.check_place()
    second.close()
    second.lock()  # who is not heard
    first.check_place()
    first.close()
    second.close()


def test_storage_gives_up_when_another_process_keeps_overwriting_the_lock_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = Storage(tmp_path)
    storage.lock()
    for _ in range(CHECKS_TO_CONFIRM_LOCK):
        storage.check_place()
    (tmp_path / "lock").write_text("pid 7 (far), started today\n")
    storage.check_place()
    (tmp_path / "lock").write_text("pid 7 (far), started today\n")
    with pytest.raises(DirectoryInUseError, match="in use by pid 7"):
        storage.check_place()
    storage.close()


@pytest.mark.parametrize(
    ("path", "kind"),
    [("/srv/a", None), ("/srv/far", "nfs4"), ("/srv/far/below", "nfs4"), ("/srv/with space", "fuse.x")],
)
@pytest.mark.posix
def test_file_systems_with_unreliable_locks_are_detected_from_mountinfo(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, kind: str | None
) -> None:
    table = tmp_path / "mountinfo"
    table.write_text(
        "28 1 254:0 / / rw,relatime - ext4 /dev/vda rw\n"
        "40 28 0:50 / /srv/far rw shared:1 - nfs4 host:/far rw,local_lock=flock\n"
        "41 28 0:51 / /srv/with\\040space rw - fuse.x x rw\n"
    )
    monkeypatch.setattr(mounts, "MOUNTINFO_PATH", table)
    assert mounts.detect_unreliable_file_system(path) == kind


def test_relative_path_is_resolved_when_storage_is_constructed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    gone = tmp_path / "gone"
    gone.mkdir()
    monkeypatch.chdir(tmp_path)
    storage = Storage("data")
    monkeypatch.chdir(gone)
    storage.lock()
    storage.close()
    assert (tmp_path / "data" / "lock").exists()
    if WINDOWS:
        return  # its working directory cannot be deleted
    gone.rmdir()
    with pytest.raises(ConfigurationError, match="'data' is relative to the working directory, which has been deleted"):
        Storage("data")


@pytest.mark.posix
def test_symlinks_in_the_data_directory_are_not_followed(storage: Storage, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("secret")
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "data" / "log").symlink_to(tmp_path / "secret")
    (tmp_path / "data" / "clients").symlink_to(tmp_path / "elsewhere")
    for name in ("log", "clients/one"):
        with pytest.raises(OSError):
            write(storage, name, b"x")
    assert (tmp_path / "secret").read_text() == "secret"
    assert not list((tmp_path / "elsewhere").iterdir())


@pytest.mark.skipif(WINDOWS or os.geteuid() != 0, reason="only root visits the directories of others")
def test_files_created_by_root_get_the_owner_of_the_parent_directory(tmp_path: Path) -> None:
    data = tmp_path / "data"
    data.mkdir()
    (data / "own").write_text("root's, from before")
    os.chown(data, *ANN)
    storage = Storage(data / "below")
    storage.lock()
    storage.disk.make_directory(f"{storage.directory}/clients")
    write(storage, "log", b"x")
    write(storage, "clients/one", b"x")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{data}/below/socket")
        owners.set_socket_owner(f"{data}/below/socket")
    storage.close()
    made = [data / "below", *(data / "below").rglob("*")]
    assert len(made) == 6
    assert {(path.stat().st_uid, path.stat().st_gid) for path in made} == {ANN}
    assert {stat.S_IMODE(path.stat().st_mode) for path in made if path.is_file()} == {0o600}
    assert (data / "own").stat().st_uid == 0


@pytest.mark.skipif(WINDOWS or os.geteuid() != 0, reason="only root visits the directories of others")
def test_root_does_not_chown_or_overwrite_symlink_targets(tmp_path: Path) -> None:
    data, secret = tmp_path / "data", tmp_path / "secret"
    data.mkdir()
    secret.write_text("secret")
    os.chown(data, *ANN)
    (data / "socket").symlink_to(secret)
    owners.set_socket_owner(f"{data}/socket")
    (data / "lock").symlink_to(secret)
    with pytest.raises(OSError):
        OsDisk().lock_directory(str(data))
    assert (secret.stat().st_uid, secret.read_text()) == (0, "secret")
