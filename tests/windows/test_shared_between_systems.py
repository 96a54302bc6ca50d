"""Tests of a shared directory that a Linux process and a Windows process both open."""

import subprocess
import sys
from pathlib import Path

import pytest

from copycat import blocking
from copycat.errors import DirectoryInUseError
from tests.support.wine import Wine

pytestmark = pytest.mark.wine

SERVE = """
import os, sys
from copycat import blocking
with blocking.open(sys.argv[1], shared=True, timeout=None) as cc:
    users = cc.create("users", blocking.DistributedMap)
    users.put("ann", users.get("ann", 0) + 1)
    print(users.get("ann"), flush=True)
    if sys.stdin.read() == "crash":
        os._exit(0)
"""


def start(command: list[str]) -> "subprocess.Popen[str]":
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def first_line(process: "subprocess.Popen[str]") -> str:
    """Return the first line of output, apart from the warnings about stalls that a busy host causes."""
    assert process.stdout is not None
    return next((line.strip() for line in process.stdout if not line.startswith("slow ")), "")


def names(directory: Path) -> dict[Path, int]:
    """Return the files through which processes coordinate, which the serving process leaves alone while it is idle."""
    return {
        path: path.lstat().st_mtime_ns
        for pattern in ("clients/*", "socket*", "next")
        for path in directory.glob(pattern)
    }


@pytest.mark.long
def test_windows_is_refused_while_linux_serves_and_opens_what_a_crash_has_left(wine: Wine) -> None:
    on_windows = wine.command("-c", SERVE, wine.path(wine.directory))
    with start([sys.executable, "-c", SERVE, str(wine.directory)]) as linux:
        assert first_line(linux) == "1"
        before = names(wine.directory)
        with start(on_windows) as windows:
            assert "only one system can use a directory" in windows.communicate()[0]
        assert names(wine.directory) == before
        linux.communicate("crash")
    assert (wine.directory / "socket").is_socket()
    (wine.directory / "lock").unlink()  # as the error advises
    with start(on_windows) as windows:
        assert first_line(windows) == "2"
        windows.communicate()
    assert list(wine.directory.glob("clients/*")) == []


def test_linux_is_refused_while_windows_serves_and_opens_afterwards(wine: Wine) -> None:
    with start(wine.command("-c", SERVE, wine.path(wine.directory))) as windows:
        assert first_line(windows) == "1"
        before = names(wine.directory)
        with (
            pytest.raises(DirectoryInUseError, match="on Windows"),
            blocking.open(wine.directory, shared=True, timeout=None),
        ):
            pass
        assert names(wine.directory) == before
        windows.communicate()
    with blocking.open(wine.directory, shared=True, timeout=None) as cc:
        assert cc.get("users", blocking.DistributedMap).get("ann") == 1
