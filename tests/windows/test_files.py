"""Tests of files, locks and directories under the rules that Microsoft documents. See `strict`."""

import ctypes
import errno
import importlib
import os
import pkgutil
import shutil
import threading
from collections.abc import Iterator
from contextlib import closing
from ctypes.wintypes import DWORD, LPWSTR
from pathlib import Path

import pytest

import copycat
import copycat_trials
from copycat import blocking
from copycat.errors import ConfigurationError, DirectoryInUseError, StorageError
from copycat.io.storage import Storage, locks
from copycat.io.storage.disk import OsDisk, is_disk_full_error, is_transient_error
from copycat.util import system
from copycat.util.process import FALLBACK_BOOT_ID_PREFIX, boot_id
from copycat.util.system import windows
from tests.windows import strict

pytestmark = pytest.mark.windows

needs_wine = pytest.mark.skipif(not strict.is_wine(), reason="newer versions of Windows are more forgiving here")


@pytest.fixture(autouse=True)
def strict_rules() -> None:
    strict.install()


@pytest.fixture
def descriptor(tmp_path: Path) -> Iterator[int]:
    """The open file `folder/file`, which contains b"old"."""
    (tmp_path / "folder").mkdir()
    opened = system.open_file(str(tmp_path / "folder" / "file"), os.O_RDWR | os.O_CREAT)
    system.write_at(opened, b"old", 0)
    yield opened
    os.close(opened)


def fail_with(monkeypatch: pytest.MonkeyPatch, function: str, number: int) -> None:
    def fail(*_: object) -> int:
        ctypes.set_last_error(number)
        return 0

    monkeypatch.setattr(windows, function, fail)


def test_every_module_imports() -> None:
    packages = (copycat, copycat_trials)
    names = [found.name for each in packages for found in pkgutil.walk_packages(each.__path__, f"{each.__name__}.")]
    assert len(names) > 200
    for name in names:
        # Only mypy loads its plugin.
        if not (name == "copycat.mypy" or name.endswith("__main__") or name.startswith("copycat.util.system.posix")):
            importlib.import_module(name)


@needs_wine
@pytest.mark.usefixtures("descriptor")
def test_guard_refuses_to_open_or_recreate_a_deleted_file_that_is_still_open(tmp_path: Path) -> None:
    path = tmp_path / "folder" / "file"
    os.unlink(path)
    for flags in (os.O_RDONLY, os.O_RDWR | os.O_CREAT):
        with pytest.raises(PermissionError):
            system.open_file(str(path), flags)


@pytest.mark.usefixtures("descriptor")
def test_open_file_cannot_be_replaced_and_its_folder_cannot_be_moved(tmp_path: Path) -> None:
    (tmp_path / "new").touch()
    with pytest.raises(PermissionError):
        system.rename(str(tmp_path / "new"), str(tmp_path / "folder" / "file"))
    with pytest.raises(PermissionError):
        os.rename(tmp_path / "folder", tmp_path / "moved")


def test_name_of_a_removed_file_is_free_while_the_file_is_open(descriptor: int, tmp_path: Path) -> None:
    path = tmp_path / "folder" / "file"
    system.remove(str(path))
    assert system.list_directory(str(path.parent)) == []
    path.write_bytes(b"new")
    assert (system.read_at(descriptor, 9, 0), path.read_bytes()) == (b"old", b"new")


def test_rename_waits_for_a_virus_scanner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "old").touch()
    with (tmp_path / "old").open() as scanner:
        monkeypatch.setattr(windows.time, "sleep", lambda _: scanner.close())
        system.rename(str(tmp_path / "old"), str(tmp_path / "new"))
    assert os.listdir(tmp_path) == ["new"]


def test_locking_a_directory_deletes_the_leftovers_of_removed_files(tmp_path: Path) -> None:
    (tmp_path / "clients").mkdir()
    for folder in (tmp_path, tmp_path / "clients"):
        (folder / f"{windows.REMOVED_NAME_PREFIX}1").touch()
    OsDisk().lock_directory(str(tmp_path)).close()
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["clients", "lock"]


def test_holder_recreates_a_lock_file_that_was_deleted_while_it_was_open(tmp_path: Path) -> None:
    with closing(Storage(tmp_path)) as holder:
        holder.lock()
        text = (tmp_path / "lock").read_text()
        (tmp_path / "lock").unlink()
        with pytest.raises(DirectoryInUseError):
            Storage(tmp_path).lock()
        holder.check_place()
        assert (tmp_path / "lock").read_text() == text


def test_impossible_paths_are_explained(tmp_path: Path) -> None:
    drives = windows._kernel.GetLogicalDrives()
    drive = next(f"{letter}:\\" for letter in "QRSTUV" if not drives & 1 << ord(letter) - ord("A"))
    with pytest.raises(StorageError, match="no such drive"):
        Storage(f"{drive}data").lock()
    with pytest.raises(StorageError, match="check its backslashes"):
        Storage(f"{tmp_path}\temp").lock()


def test_locked_directory_cannot_be_moved(tmp_path: Path) -> None:
    with closing(OsDisk().lock_directory(str(tmp_path / "data"))), pytest.raises(PermissionError):
        os.rename(tmp_path / "data", tmp_path / "moved")
    os.rename(tmp_path / "data", tmp_path / "moved")


def test_opener_waits_for_the_lingering_lock_of_a_dead_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    OsDisk().lock_directory(str(tmp_path)).close()
    lingering = OsDisk().lock_without_writing(str(tmp_path / "lock"))
    with monkeypatch.context() as patch:
        patch.setattr(locks.time, "sleep", lambda _: threading.current_thread().daemon or lingering.close())
        OsDisk().lock_directory(str(tmp_path)).close()


def test_directory_is_opened_with_the_right_to_flush_it(tmp_path: Path) -> None:
    opened = system.open_file(str(tmp_path), system.DIRECTORY_FLAGS)
    try:
        system.sync(opened, data_only=False)
    finally:
        os.close(opened)


@pytest.mark.parametrize("number", [1, 5, 50])
def test_directory_that_cannot_be_flushed_is_usable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    fail_with(monkeypatch, "_flush_file", number)
    OsDisk().make_directory(str(tmp_path / "a" / "b"))
    assert (tmp_path / "a" / "b").is_dir()


@pytest.mark.parametrize(("number", "is_full"), [(23, False), (29, False), (1117, False), (39, True), (112, True)])
def test_failed_write_is_a_disk_failure_unless_the_disk_is_full(
    descriptor: int, monkeypatch: pytest.MonkeyPatch, number: int, is_full: bool
) -> None:
    fail_with(monkeypatch, "_write_file", number)
    with pytest.raises(OSError) as caught:
        system.write_at(descriptor, b"x", 0)
    assert is_disk_full_error(caught.value) == is_transient_error(caught.value) == is_full
    assert is_full or caught.value.errno == errno.EIO


@pytest.fixture
def top(tmp_path: Path) -> Iterator[str]:
    """A directory whose contents may have paths that are too long for pytest to delete."""
    yield str(tmp_path / "top")
    shutil.rmtree(f"\\\\?\\{tmp_path / 'top'}")


@pytest.mark.parametrize("shared", [False, True])
def test_directory_works_if_the_paths_of_its_files_are_long(top: str, shared: bool) -> None:
    path = f"{top}\\".ljust(240, "d")
    for expected in (1, 2):
        with blocking.open(path, shared=shared) as cc:
            counter = cc.create("counter", blocking.DistributedCounter)
            counter.add()
            assert counter.get() == expected


def test_storage_works_if_its_own_path_is_long(top: str) -> None:
    """`copycat.open` cannot be tested here, because `os.path.realpath` fails for such a path under Wine 8."""
    with closing(Storage(top + f"\\{'d' * 50}" * 8)) as storage:
        storage.lock()
        storage.write_gitignore()
        storage.open_log().close()
        storage.check_place()
        assert storage.disk.free_space(storage.directory) > 0
        assert {".gitignore", "lock"} < set(storage.disk.list(storage.directory))


def describe_access(descriptor: object) -> str:
    text = LPWSTR()
    convert = windows._security.ConvertSecurityDescriptorToStringSecurityDescriptorW
    assert convert(descriptor, 1, 4, ctypes.byref(text), None)  # the DACL
    return text.value or ""


def test_new_directories_and_files_admit_no_other_user(tmp_path: Path) -> None:
    assert describe_access(ctypes.c_void_p(windows._private_access().descriptor)).startswith("D:P(")
    with closing(OsDisk().lock_directory(str(tmp_path / "data"))):
        for path in (tmp_path / "data", tmp_path / "data" / "lock"):
            found = ctypes.create_string_buffer(4096)
            assert windows._security.GetFileSecurityW(str(path), 4, found, len(found), ctypes.byref(DWORD()))
            admitted = {entry.rstrip(")").split(";")[-1] for entry in describe_access(found).split("(")[1:]}
            assert len(admitted - {"SY", "BA"}) == 1, admitted
            assert admitted.isdisjoint({"WD", "AU", "BU"})  # everyone, authenticated users, and users


@pytest.mark.parametrize(
    ("path", "is_remote"),
    [(r"\\host\share\x", True), (r"\\?\UNC\host\share\x", True), (r"\\?\C:\x", False), (r"C:\x", False)],
)
def test_network_paths_have_unreliable_locks(path: str, is_remote: bool) -> None:
    """These paths are only parsed, never opened."""
    assert (locks.detect_unreliable_file_system(path) is not None) == is_remote


def test_group_is_refused_with_an_alternative_before_anything_is_created(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"group= does not work on Windows: .*`copycat server`"):
        blocking.open(tmp_path / "data", shared=True, group="staff")
    assert not (tmp_path / "data").exists()


def test_boot_id_is_unknown_so_that_unsynced_writes_are_assumed_lost() -> None:
    assert boot_id().startswith(FALLBACK_BOOT_ID_PREFIX)


def test_directory_lock_does_not_depend_on_the_spelling_of_the_path(tmp_path: Path) -> None:
    with closing(Storage(tmp_path / "Data")) as storage:
        storage.lock()
        with pytest.raises(DirectoryInUseError):
            Storage(str(tmp_path / "Data").upper().replace("\\", "/") + "/").lock()
