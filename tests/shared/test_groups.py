"""Tests of file permissions in a directory that a Unix group shares.

`tests/process/shared/test_users.py` tests this with several real users.
"""

import os
import socket
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import copycat
from copycat.errors import ConfigurationError
from copycat.io.storage.disk import OsDisk
from copycat.util.system import owners, posix_directory
from copycat.util.system.owners import set_socket_owner

pytestmark = pytest.mark.posix

GROUP = 12346 if os.geteuid() == 0 else os.getegid()
NAMES = ("lock", "metadata-a", "copycat-00000001-00000000000000000001.log", "copycat-07-1.snapshot.bad", "clients/one")


@pytest.fixture(autouse=True, params=[0o077, 0])
def umask(request: pytest.FixtureRequest) -> Iterator[None]:
    before = os.umask(request.param)
    yield
    os.umask(before)


def fill(data: Path, group: int | None = None, names: tuple[str, ...] = NAMES) -> None:
    """Make one of each kind there, as a holder does."""
    disk = OsDisk(group)
    disk.pin_directory(str(data))
    disk.make_directory(f"{data}/clients")
    for name in names:
        disk.open(f"{data}/{name}", create=True).close()
    if not (data / "socket").exists():
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(f"{data}/socket")
        set_socket_owner(f"{data}/socket")
    disk.unpin_directory()


def modes(data: Path) -> set[int]:
    return {stat.S_IMODE(path.lstat().st_mode) for path in (data, *data.rglob("*"))}


@pytest.mark.parametrize("before", ["missing", "below what is missing", "empty", "private data", "the group's"])
def test_all_existing_and_new_files_get_the_group_and_its_permissions(before: str, tmp_path: Path) -> None:
    data = tmp_path / "a" / "b" if before == "below what is missing" else tmp_path / "data"
    if before == "empty":
        data.mkdir(0o700)
    elif "missing" not in before:
        fill(data, GROUP if before == "the group's" else None)
    fill(data, GROUP)
    fill(data, None, ("next", "clients/two"))
    assert modes(data) == {0o2770, 0o660}
    assert {path.stat().st_gid for path in (data, *data.rglob("*"))} == {GROUP}
    assert not list(tmp_path.rglob(f"{owners.TEMPORARY_NAME_PREFIX}*"))


def test_files_are_private_without_the_group_option_in_a_group_writable_directory(tmp_path: Path) -> None:
    tmp_path.chmod(0o2770)  # as Kubernetes gives a volume
    fill(tmp_path)
    assert {mode & 0o077 for path in tmp_path.iterdir() for mode in modes(path)} == {0}


def test_new_files_are_private_after_the_directory_is_made_private(tmp_path: Path) -> None:
    fill(tmp_path, GROUP)
    tmp_path.chmod(0o700)
    fill(tmp_path, None, ("next",))
    assert modes(tmp_path / "next") == {0o600}


@pytest.mark.parametrize("as_on_macos", [False, True])
def test_group_permissions_are_not_applied_to_links_or_unrelated_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, as_on_macos: bool
) -> None:
    if as_on_macos:
        monkeypatch.delattr(os, "O_PATH", raising=False)
    data = tmp_path / "data"
    data.mkdir()
    for secret in (tmp_path / "linked", tmp_path / "named twice", data / "settings"):
        secret.touch(0o600)
    (data / "lock").symlink_to(tmp_path / "linked")
    (data / "next").hardlink_to(tmp_path / "named twice")
    fill(data, GROUP, ())
    assert modes(tmp_path / "linked") | modes(tmp_path / "named twice") | modes(data / "settings") == {0o600}


@pytest.mark.parametrize("name", ["next", "clients"])
def test_file_gets_its_permissions_before_its_final_name(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, change, seen = OsDisk(GROUP), os.fchmod, list[bool]()
    disk.pin_directory(str(tmp_path))

    def look(file: int, mode: int) -> None:
        seen.append((tmp_path / name).exists())
        change(file, mode)

    monkeypatch.setattr(os, "fchmod", look)
    if name == "clients":
        disk.make_directory(f"{tmp_path}/{name}")
    else:
        disk.open(f"{tmp_path}/{name}", create=True).close()
    disk.unpin_directory()
    assert seen == [False]
    assert (tmp_path / name).exists()


def test_concurrent_creators_end_up_using_the_same_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def after_another(*names: str, **within: Any) -> None:
        monkeypatch.undo()
        fill(tmp_path / "data", GROUP, ("lock",))
        os.rename(*names, **within)

    monkeypatch.setattr(os, "rename", after_another)
    fill(tmp_path / "data", GROUP, ("next",))
    assert os.listdir(tmp_path) == ["data"]
    assert {"lock", "next"} < set(os.listdir(tmp_path / "data"))


def test_temporary_file_of_a_killed_process_is_removed_when_old(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    left = tmp_path / f"{owners.TEMPORARY_NAME_PREFIX}1"
    left.touch()
    fill(tmp_path, GROUP)
    assert left.exists()  # its maker may live
    monkeypatch.setattr(posix_directory, "TEMPORARY_FILE_EXPIRY_SECONDS", -60)
    fill(tmp_path, GROUP)
    assert not left.exists()


def test_sticky_world_writable_directory_is_rejected_and_left_unchanged(tmp_path: Path) -> None:
    tmp_path.chmod(0o1777)
    with pytest.raises(ConfigurationError, match="only a file's owner may remove the file"):
        fill(tmp_path, GROUP)
    assert modes(tmp_path) == {0o1777}


@pytest.mark.skipif(os.geteuid() != 0, reason="only root is certain to have two groups")
def test_the_directory_of_another_group_is_refused(tmp_path: Path) -> None:
    fill(tmp_path, GROUP)
    with pytest.raises(ConfigurationError, match=f"it is already shared with group {GROUP}"):
        fill(tmp_path, GROUP + 1)


@pytest.mark.parametrize("group", ["", "no such group", "a\0b", -1, 1 << 32, True, 1.0, b"shop"])
def test_invalid_group_is_rejected(group: Any) -> None:
    with pytest.raises(ConfigurationError if type(group) in (str, int) else TypeError, match="group"):
        OsDisk(group)


@pytest.mark.parametrize("target", ["data", "copycat://127.0.0.1:1"])
def test_group_option_is_rejected_without_a_shared_directory(target: str) -> None:
    with pytest.raises(ConfigurationError, match="group= applies only to a"):
        copycat.open(target, group=GROUP)
