"""Tests of raising the open-file limit, and of hiding descriptors from child processes."""

import ctypes
import fcntl
import os
import re
import resource
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from copycat.io.storage.disk import OsDisk
from copycat.util.system import private_file
from copycat.util.system.posix import OPEN_MAX, raise_open_file_limit
from copycat.util.system.private_file import ThreadPrivateFile


@pytest.mark.parametrize(
    ("allowed", "soft", "hard", "expected"),
    [
        (1 << 20, 1024, 4096, 4096),
        (OPEN_MAX, 256, (1 << 63) - 1, OPEN_MAX),  # macOS, where no limit is the default
        (OPEN_MAX, 20_000, (1 << 63) - 1, 20_000),
        (100, 50, 4096, 50),
    ],
)
def test_open_file_limit_is_raised_to_the_system_maximum(
    monkeypatch: pytest.MonkeyPatch, allowed: int, soft: int, hard: int, expected: int
) -> None:
    limits = [(soft, hard)]

    def limit(_which: int, wanted: tuple[int, int]) -> None:
        if wanted[0] > allowed:
            raise ValueError("current limit exceeds maximum limit")
        limits.append(wanted)

    monkeypatch.setattr(resource, "getrlimit", lambda _which: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", limit)
    raise_open_file_limit()
    assert limits[-1] == (expected, hard)


# -- files that no child gets, also if C has forked it -----------------------------------------------------------------

pytestmark = [
    pytest.mark.posix,
    pytest.mark.skipif(sys.platform != "linux", reason="threads of other systems share all open files"),
]

OWNER = """
import ctypes, sys, time
from copycat.io.storage.disk import OsDisk
lock = OsDisk().lock_directory(sys.argv[1])
child = ctypes.PyDLL(None).fork()
if child:
    print(child, flush=True)
time.sleep(60)
"""


def lock(path: Path) -> int | None:
    """Lock this file, and give its descriptor; None: another has."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return None
    return descriptor


def is_free(path: Path) -> bool:
    descriptor = lock(path)
    if descriptor is not None:
        os.close(descriptor)
    return descriptor is not None


@pytest.fixture
def hidden(tmp_path: Path) -> Iterator[ThreadPrivateFile]:
    """The directory of the test, locked."""
    descriptor = lock(tmp_path)
    assert descriptor is not None
    hidden = ThreadPrivateFile(descriptor)
    os.close(descriptor)
    yield hidden
    hidden.close()


def test_hidden_file_thread_blocks_signals(tmp_path: Path) -> None:
    threads = set(os.listdir("/proc/self/task"))
    descriptor = os.open(tmp_path, os.O_RDONLY)
    hidden = ThreadPrivateFile(descriptor)
    try:
        (own,) = set(os.listdir("/proc/self/task")) - threads
        (mask,) = re.findall(r"^SigBlk:\s*(\w+)$", Path(f"/proc/self/task/{own}/status").read_text(), re.MULTILINE)
        assert int(mask, 16) >> (signal.SIGTERM - 1) & 1
    finally:
        hidden.close()
        os.close(descriptor)


def test_child_forked_from_c_does_not_inherit_a_hidden_lock(hidden: ThreadPrivateFile, tmp_path: Path) -> None:
    system = ctypes.PyDLL(None)
    child = system.fork()
    if not child:
        system.pause()  # nothing of the tests may run here
    try:
        assert not is_free(tmp_path)
        hidden.close()
        assert is_free(tmp_path)
        hidden.close()  # does nothing
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def test_hidden_file_thread_does_not_keep_other_descriptors_open(hidden: ThreadPrivateFile, tmp_path: Path) -> None:
    reading, writing = os.pipe()
    os.close(writing)

    assert os.read(reading, 1) == b""  # the thread has no copy of it
    os.close(reading)
    assert not is_free(tmp_path)


@pytest.mark.long
def test_directory_lock_is_freed_when_its_owner_is_killed_despite_a_living_child(tmp_path: Path) -> None:
    with subprocess.Popen([sys.executable, "-c", OWNER, str(tmp_path)], stdout=subprocess.PIPE, text=True) as owner:
        assert owner.stdout is not None
        child = int(owner.stdout.readline())
        owner.kill()
        owner.wait()
        try:
            OsDisk().lock_directory(str(tmp_path)).close()
        finally:
            os.kill(child, signal.SIGKILL)


def test_directory_locking_works_without_per_thread_descriptor_tables(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(private_file, "SYS_CLOSE_RANGE", -1)  # which no system has
    with pytest.raises(OSError, match="cannot give a thread a private descriptor table"):
        ThreadPrivateFile(os.open(tmp_path, os.O_RDONLY))
    locked = OsDisk().lock_directory(str(tmp_path))

    assert not is_free(tmp_path)
    locked.close()
    assert is_free(tmp_path)
