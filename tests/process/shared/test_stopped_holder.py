"""Tests of real processes that are stopped, or have closed their Copycat, while they hold a lock."""

import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

import pytest

from copycat import blocking
from copycat.errors import LostError

TIMEOUT = 0.5  # replaces the default, because an explicit session timeout lets a holder expire

HOLDER = f"""
import pathlib, sys
import copycat.shared.copycat
from copycat import blocking

copycat.shared.copycat.SESSION_TIMEOUT_SECONDS = {TIMEOUT}
file = pathlib.Path(sys.argv[1], "count")
with blocking.open(sys.argv[1] + "/data", shared=True) as cc, cc.create("lock", blocking.DistributedLock):
    count = int(file.read_text())
    if sys.platform == "linux":
        pathlib.Path(sys.argv[1], "data", "holders").read_bytes()  # as a backup does
    print(flush=True)
    sys.stdin.read()
    file.write_text(str(count + 1))
"""


@pytest.mark.slow
@pytest.mark.posix
def test_file_loses_no_update_while_its_holder_is_stopped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COPYCAT_KEEPER", "0")  # or the holder might be stopped while it serves the directory
    file = tmp_path / "count"
    file.write_text("0")
    with blocking.open(tmp_path / "data", shared=True) as cc:
        lock = cc.create("lock", blocking.DistributedLock)
        command = [sys.executable, "-c", HOLDER, str(tmp_path)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
            assert holder.stdout is not None
            assert holder.stdout.readline()
            os.kill(holder.pid, signal.SIGSTOP)
            try:
                time.sleep(4 * TIMEOUT)
                assert lock.try_lock() is None
            finally:
                os.kill(holder.pid, signal.SIGCONT)
        assert holder.returncode == 0
        with lock:
            file.write_text(str(int(file.read_text()) + 1))
    assert file.read_text() == "2"


FORKING_HOLDER = f"""
import ctypes, os, sys
import copycat.shared.copycat
from copycat import blocking

copycat.shared.copycat.SESSION_TIMEOUT_SECONDS = {TIMEOUT}
with blocking.open(sys.argv[1], shared=True) as cc, cc.create("lock", blocking.DistributedLock):
    libc = ctypes.PyDLL(None)
    if libc.fork() == 0:
        libc.getchar()
        libc._exit(0)
    os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.posix
def test_child_that_c_code_has_forked_does_not_keep_the_lock_of_a_dead_holder(tmp_path: Path) -> None:
    with (
        blocking.open(tmp_path, shared=True) as cc,
        subprocess.Popen([sys.executable, "-c", FORKING_HOLDER, str(tmp_path)], stdin=subprocess.PIPE) as holder,
    ):
        assert holder.wait() == 0
        assert cc.create("lock", blocking.DistributedLock).try_lock(timeout=60)


@pytest.mark.slow
def test_thread_keeps_its_lock_after_a_close_until_it_leaves(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The holder and the server are in one process, to which the system does not show its own locks."""
    entered = threading.Event()
    may_leave = threading.Event()

    def work() -> None:
        with suppress(LostError), closed.create("lock", blocking.DistributedLock):
            entered.set()
            may_leave.wait()

    with blocking.open(tmp_path, shared=True) as cc:
        monkeypatch.setattr("copycat.shared.copycat.SESSION_TIMEOUT_SECONDS", TIMEOUT)
        closed = blocking.open(tmp_path, shared=True)
        lock = cc.create("lock", blocking.DistributedLock)
        thread = threading.Thread(target=work)
        thread.start()
        try:
            assert entered.wait(60)
            closed.close()
            time.sleep(3 * TIMEOUT)
            assert lock.try_lock() is None
        finally:
            may_leave.set()
            thread.join()
        with lock.hold(timeout=60):
            pass
