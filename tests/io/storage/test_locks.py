"""Tests of a locked data directory that is moved, emptied, replaced or accessed by root."""

import fcntl
import os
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
from copycat.io.storage.locks import DATA_FILE, LOOKS_OF_A_NEWCOMER
from copycat.util import open_files as owners

ANN = (12345, 12346)  # nobody's numbers here


@pytest.fixture
def storage(tmp_path: Path) -> Iterator[Storage]:
    """Of a directory that is locked, and has data."""
    storage = Storage(tmp_path / "data")
    storage.lock()
    (tmp_path / "data" / DATA_FILE).write_text("data")
    storage.check_place()
    yield storage
    storage.close()


def write(storage: Storage, name: str, data: bytes) -> None:
    """As the log does."""
    file = storage.disk.open(f"{storage.directory}/{name}", create=True)
    file.write_at(0, data)
    file.close()


def test_files_stay_in_the_directory_that_was_opened_wherever_it_is_moved(storage: Storage, tmp_path: Path) -> None:
    (tmp_path / "data").rename(tmp_path / "moved")
    (tmp_path / "data").mkdir()
    write(storage, "log", b"x")
    storage.disk.rename(f"{storage.directory}/log", f"{storage.directory}/log-2")
    storage.disk.make_directory(f"{storage.directory}/clients")
    write(storage, "clients/one", b"y")
    assert storage.disk.list(f"{storage.directory}/clients") == ["one"]
    assert sorted(os.listdir(tmp_path / "moved")) == ["clients", "lock", "log-2", DATA_FILE]
    assert os.listdir(tmp_path / "data") == []


@pytest.mark.parametrize("what", ["moved", "deleted", "exchanged", "emptied", "restored", "restored in place"])
def test_who_has_locked_a_directory_hears_that_others_no_longer_find_it(
    storage: Storage, tmp_path: Path, what: str
) -> None:
    data = tmp_path / "data"
    if what == "moved":
        data.rename(tmp_path / "moved")
    elif what == "emptied":
        for file in data.iterdir():
            file.unlink()
    elif what == "restored in place":  # as `tar x` does
        (data / DATA_FILE).unlink()
        (data / DATA_FILE).write_text("data")
    else:
        shutil.rmtree(data)
        if what != "deleted":
            data.mkdir()
        if what == "restored":
            (data / DATA_FILE).write_text("data")
    with pytest.raises(
        DirectoryGoneError, match=rf"{data}, or the data in it, was deleted, moved or exchanged.*put it"
    ):
        storage.check_place()


def test_a_directory_that_is_put_back_is_the_same_again(storage: Storage, tmp_path: Path) -> None:
    (tmp_path / "data").rename(tmp_path / "moved")
    with pytest.raises(DirectoryGoneError):
        storage.check_place()
    (tmp_path / "moved").rename(tmp_path / "data")
    storage.check_place()


def test_the_lock_stays_though_somebody_removes_or_replaces_its_file(storage: Storage, tmp_path: Path) -> None:
    lock = tmp_path / "data" / "lock"
    text = lock.read_text()
    for replacement in (None, "pid 1 (another), started long ago\n"):
        lock.unlink()
        if replacement is not None:
            lock.write_text(replacement)
        with pytest.raises(DirectoryInUseError):
            Storage(tmp_path / "data").lock()
        storage.check_place()
        assert lock.read_text() == text
        with pytest.raises(DirectoryInUseError):  # as earlier releases lock it
            OsDisk().lock(str(lock))


def test_who_locks_only_the_file_and_came_between_keeps_it(storage: Storage, tmp_path: Path) -> None:
    (tmp_path / "data" / "lock").unlink()
    earlier = OsDisk().lock(f"{tmp_path}/data/lock")
    with pytest.raises(DirectoryInUseError, match=f"in use by pid {os.getpid()}"):
        storage.check_place()
    earlier.close()


def test_of_two_whose_locks_do_not_reach_each_other_the_later_gives_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fcntl, "flock", lambda *_: None)  # as on a mount that keeps locks to itself
    first, second = Storage(tmp_path), Storage(tmp_path)
    first.lock()
    for _ in range(LOOKS_OF_A_NEWCOMER):
        first.check_place()
    second.lock()
    second.check_place()
    first.check_place()
    with pytest.raises(DirectoryInUseError, match=r"though this process could lock it, too: .* keeps locks to itself"):
        second.check_place()
    first.check_place()
    second.close()
    second.lock()  # who is not heard
    first.check_place()
    first.close()
    second.close()


def test_who_objects_in_vain_gives_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    storage = Storage(tmp_path)
    storage.lock()
    for _ in range(LOOKS_OF_A_NEWCOMER):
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
def test_file_systems_that_may_keep_locks_to_themselves_are_known_by_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, kind: str | None
) -> None:
    table = tmp_path / "mountinfo"
    table.write_text(
        "28 1 254:0 / / rw,relatime - ext4 /dev/vda rw\n"
        "40 28 0:50 / /srv/far rw shared:1 - nfs4 host:/far rw,local_lock=flock\n"
        "41 28 0:51 / /srv/with\\040space rw - fuse.x x rw\n"
    )
    monkeypatch.setattr(mounts, "MOUNTS", table)
    assert mounts.doubtful_file_system(path) == kind


def test_a_relative_path_counts_from_where_the_program_was_then(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gone = tmp_path / "gone"
    gone.mkdir()
    monkeypatch.chdir(tmp_path)
    storage = Storage("data")
    monkeypatch.chdir(gone)
    storage.lock()
    storage.close()
    assert (tmp_path / "data" / "lock").exists()
    gone.rmdir()
    with pytest.raises(ConfigurationError, match="'data' is relative to the working directory, which has been deleted"):
        Storage("data")


def test_no_link_in_the_directory_is_followed(storage: Storage, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("secret")
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "data" / "log").symlink_to(tmp_path / "secret")
    (tmp_path / "data" / "clients").symlink_to(tmp_path / "elsewhere")
    for name in ("log", "clients/one"):
        with pytest.raises(OSError):
            write(storage, name, b"x")
    assert (tmp_path / "secret").read_text() == "secret"
    assert not list((tmp_path / "elsewhere").iterdir())


@pytest.mark.skipif(os.geteuid() != 0, reason="only root visits the directories of others")
def test_what_root_makes_in_somebodys_directory_is_theirs(tmp_path: Path) -> None:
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
        owners.give_socket(f"{data}/below/socket")
    storage.close()
    made = [data / "below", *(data / "below").rglob("*")]
    assert len(made) == 6
    assert {(path.stat().st_uid, path.stat().st_gid) for path in made} == {ANN}
    assert {stat.S_IMODE(path.stat().st_mode) for path in made if path.is_file()} == {0o600}
    assert (data / "own").stat().st_uid == 0


@pytest.mark.skipif(os.geteuid() != 0, reason="only root visits the directories of others")
def test_root_gives_nothing_away_that_a_link_leads_to(tmp_path: Path) -> None:
    data, secret = tmp_path / "data", tmp_path / "secret"
    data.mkdir()
    secret.write_text("secret")
    os.chown(data, *ANN)
    (data / "socket").symlink_to(secret)
    owners.give_socket(f"{data}/socket")
    (data / "lock").symlink_to(secret)
    with pytest.raises(OSError):
        OsDisk().lock_directory(str(data))
    assert (secret.stat().st_uid, secret.read_text()) == (0, "secret")
