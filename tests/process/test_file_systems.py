"""Tests of data directories on file systems and hosts that lack a feature, simulated by patching system calls."""

import errno
import fcntl
import os
import shutil
import stat
import subprocess
import tempfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import copycat
from copycat.cli.command import suppress_logging
from copycat.collections import DistributedMap
from copycat.errors import ConfigurationError, CopycatError
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.locks import find_lock_holder
from copycat.io.storage.storage import Storage
from copycat.io.transport import unix
from copycat.raft.protocol.wire import HEADER_UNREGISTER, Tag
from copycat.shared.files import LAST_WILL_PROVES_LIVENESS_LINE, HostEnvironment, LastWillFile, SessionLivenessCheck
from copycat.util.place import parse_location, warn_if_unexpanded
from copycat.util.system.owners import Owner

pytestmark = pytest.mark.posix


async def use(directory: Path, **options: Any) -> None:
    async with copycat.open(directory, timeout=20, **options) as cc:
        users = await cc.create("users", DistributedMap[str, int])
        await users.put("ann", 41)
        assert await users.get("ann") == 41


def refuse(
    monkeypatch: pytest.MonkeyPatch, module: Any, name: str, number: int, when: Callable[[Any], bool] = lambda _: True
) -> None:
    """Let a call fail with this errno when its first argument matches."""
    original = getattr(module, name)

    def call(first: Any, *arguments: Any, **options: Any) -> Any:
        if when(first):
            raise OSError(number, os.strerror(number))
        return original(first, *arguments, **options)

    monkeypatch.setattr(module, name, call)


def is_socket(path: Any) -> bool:
    return stat.S_ISSOCK(os.stat(path).st_mode)


@pytest.fixture
def no_proc(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in ((os, "stat"), (os, "open"), (os, "chown"), (os, "chmod"), (Path, "read_text")):
        refuse(monkeypatch, module, name, errno.ENOENT, lambda path: str(path).startswith("/proc"))


# -- a folder of a Mac in a container ----------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", [0o700, 0o755])
async def test_socket_is_private_even_when_chmod_is_unsupported(
    mode: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tmp_path.chmod(mode)
    refuse(monkeypatch, os, "chmod", errno.EINVAL, is_socket)
    umask = os.umask(0)
    try:
        await use(tmp_path, shared=True)
    finally:
        os.umask(umask)
    assert stat.S_IMODE((tmp_path / "socket").stat().st_mode) == 0o600


async def test_open_fails_with_advice_if_socket_cannot_be_made_private(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tmp_path.chmod(0o755)
    refuse(monkeypatch, os, "chmod", errno.EINVAL, is_socket)
    refuse(monkeypatch, os, "fchmod", errno.EINVAL, is_socket)
    umask = os.umask(0)
    try:
        with pytest.raises(ConfigurationError, match="named volume"):
            await use(tmp_path, shared=True)
    finally:
        os.umask(umask)
    assert not list(tmp_path.glob("socket*"))


@pytest.mark.parametrize(
    ("module", "name", "number"),
    [
        (os, "chmod", errno.EINVAL),
        (os, "fchown", errno.EPERM),
        (os, "link", errno.ENOTSUP),
        (fcntl, "flock", errno.ENOLCK),
    ],
)
async def test_open_fails_with_advice_if_mount_does_not_support_group_sharing(
    module: Any, name: str, number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refuse(monkeypatch, module, name, number)
    with pytest.raises(CopycatError, match="named volume"):
        await use(tmp_path / "data", shared=True, group=os.getegid())


async def test_root_skips_chown_on_mount_that_maps_all_files_to_one_owner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if os.geteuid() == 0:  # a mapped owner is imitated by one that is the real user, while the process seems root
        monkeypatch.setattr("copycat.util.system.posix_directory.owner_for_new_files", lambda _: Owner(0, 0))
    else:
        monkeypatch.setattr(os, "geteuid", lambda: 0)
    for name in ("chown", "fchown"):
        refuse(monkeypatch, os, name, errno.EPERM)
    await use(tmp_path / "data", shared=True)


async def test_open_works_when_directory_fsync_is_unsupported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    refuse(monkeypatch, os, "fsync", errno.EINVAL, lambda file: stat.S_ISDIR(os.fstat(file).st_mode))
    await use(tmp_path / "data", shared=True, group=os.getegid())


# -- sizes -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("blocks", "inodes"), [(0, 0), (0, 1000), (1 << 30, 0)])
async def test_writes_and_snapshots_work_when_statvfs_reports_zero_size(
    blocks: int, inodes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = os.statvfs_result((4096, 4096, blocks, blocks, blocks, inodes, inodes, inodes, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: sizes)
    await use(tmp_path)
    storage = Storage(tmp_path)
    assert storage.log_until_snapshot(0) == storage.snapshot_log_size
    Storage(tmp_path / "other").open_snapshots().require_free_space(1 << 20)


# -- no /proc ----------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("no_proc")
@pytest.mark.parametrize("is_for_group", [False, True])
async def test_long_directory_path_can_be_shared_without_proc_despite_long_tmpdir(
    is_for_group: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    deep = tmp_path / ("deep-" * 25)
    deep.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(deep))
    await use(deep / "data", shared=True, group=os.getegid() if is_for_group else None)
    assert stat.S_IMODE((deep / "data/socket").stat().st_mode) == (0o660 if is_for_group else 0o600)
    assert not list(deep.glob("data/copycat-new-*"))


@pytest.mark.usefixtures("no_proc")
def test_directory_lock_holder_is_detected_without_proc_locks(tmp_path: Path) -> None:
    with closing(Storage(tmp_path).lock()):
        assert f"pid {os.getpid()} " in str(find_lock_holder(f"{tmp_path}/lock"))
    assert find_lock_holder(f"{tmp_path}/lock") is None


def test_probing_directory_lock_does_not_prevent_acquiring_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with (tmp_path / "lock").open("w") as probe:
        fcntl.flock(probe, fcntl.LOCK_SH)
        monkeypatch.setattr("time.sleep", lambda _: fcntl.flock(probe, fcntl.LOCK_UN))
        with closing(Storage(tmp_path).lock()):
            assert find_lock_holder(f"{tmp_path}/lock") is not None


@pytest.mark.parametrize(("holders_boot", "is_certain"), [("one", True), ("another", False)])
def test_session_liveness_is_trusted_only_if_serving_process_has_same_boot_id(
    holders_boot: str, is_certain: bool, tmp_path: Path
) -> None:
    (tmp_path / "lock").write_text(f"pid 1\nshared on {holders_boot}\n{LAST_WILL_PROVES_LIVENESS_LINE}\n")
    will = LastWillFile(HostEnvironment(kernel_boot_id="one").last_will_registry(str(tmp_path)), lambda: "will")
    will.write(HEADER_UNREGISTER.pack(Tag.UNREGISTER, 5, bytes(16)))
    until = SessionLivenessCheck(OsDisk(), f"{tmp_path}/lock", will).alive_until(100, 10)
    will.remove()
    assert (until > 100) == is_certain


# -- long paths --------------------------------------------------------------------------------------------------------


async def test_socket_fd_path_is_not_used_after_descriptor_is_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The event loop would access the path, and another thread may have reused the descriptor."""
    refuse(
        monkeypatch,
        os,
        "stat",
        errno.ENOTDIR,
        lambda path: str(path).startswith(unix.PROC_SELF_FD) and "socket" in path,
    )
    await use(tmp_path / ("deep-" * 25), shared=True)


# -- git ---------------------------------------------------------------------------------------------------------------


@pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
async def test_gitignore_covers_data_files_but_not_files_added_by_user(tmp_path: Path) -> None:
    def untracked() -> list[str]:
        subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
        listing = ["git", "ls-files", "--others", "--exclude-standard"]
        return subprocess.run(listing, cwd=tmp_path, check=True, capture_output=True, text=True).stdout.split()

    async with copycat.open(tmp_path / "data", shared=True, group=os.getegid()):
        (tmp_path / "data/notes.txt").touch()
        assert untracked() == ["data/notes.txt"]


@pytest.mark.parametrize("name", ["app.py", ".gitignore"])
async def test_no_gitignore_is_written_to_directory_containing_user_files(name: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text("mine")
    await use(tmp_path)
    assert [path.read_text() for path in tmp_path.glob(".gitignore")] == ["mine"] * (name == ".gitignore")


@pytest.mark.long
async def test_deleted_gitignore_is_not_recreated(tmp_path: Path) -> None:
    await use(tmp_path)
    (tmp_path / ".gitignore").unlink()
    await use(tmp_path)
    assert not (tmp_path / ".gitignore").exists()


# -- variables that were not expanded ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "path", ["$DATA", "$HOME/data", "${HOME}/data", "$(HOME)/data", "%APPDATA%/data", "~no-such-user/data"]
)
def test_path_starting_with_unexpanded_variable_or_tilde_warns_once(
    path: str, caplog: pytest.LogCaptureFixture
) -> None:
    warn_if_unexpanded.cache_clear()
    with suppress_logging():  # as in commands
        Storage(parse_location(path)[0])
    (record,) = caplog.records
    assert f"begins with {path.partition('/')[0]}, which was not expanded" in record.getMessage()


@pytest.mark.parametrize("path", ["./$DATA", "data/$DATA", "$", "$5", "50%", "~/data", "/srv/%data%"])
def test_ordinary_paths_get_no_unexpanded_name_warning(path: str, caplog: pytest.LogCaptureFixture) -> None:
    Storage(parse_location(path)[0])
    assert not caplog.records
