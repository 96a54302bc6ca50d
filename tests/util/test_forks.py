"""Tests that closing a file or socket releases its lock or port even while forked children are alive."""

import fcntl
import gc
import os
import socket
import stat
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

from copycat import CopycatReplica
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.storage import Storage
from copycat.testing.processes import free_ports
from copycat.util import open_files
from copycat.util import open_files as forks
from copycat.util.collector import paused_collector
from copycat.util.open_files import protect_from_forks, stop_listening, unprotect_descriptor
from tests.support import forked
from tests.support.children import idle_child

pytestmark = pytest.mark.posix


def test_child_drops_registered_descriptors_even_if_one_is_already_closed() -> None:
    early = os.open(os.devnull, os.O_RDONLY)  # the lowest free number, which the child gets for its own use
    ours, theirs = socket.socketpair()
    descriptors = early, theirs.fileno()
    with ours, theirs:
        for descriptor in descriptors:
            protect_from_forks(descriptor)
        os.close(early)
        process = os.fork()
        if not process:
            os._exit(stat.S_ISSOCK(os.fstat(theirs.fileno()).st_mode) or bool(open_files._protected_descriptors))
        for descriptor in descriptors:
            unprotect_descriptor(descriptor)

    assert os.waitpid(process, 0)[1] == 0


@pytest.mark.long
@pytest.mark.parametrize("is_kept", [True, False])
def test_child_inherits_only_descriptors_that_are_not_registered(is_kept: bool) -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        protect_from_forks(theirs.fileno())
        if not is_kept:
            unprotect_descriptor(theirs.fileno())
        with idle_child():
            unprotect_descriptor(theirs.fileno())
            theirs.close()
            ours.setblocking(False)
            if is_kept:
                assert ours.recv(1) == b""
            else:
                with pytest.raises(BlockingIOError):
                    ours.recv(1)


def test_closed_lock_is_free_even_if_a_child_still_has_the_descriptor(tmp_path: Path) -> None:
    disk, path, others = OsDisk(), f"{tmp_path}/lock", set(forks._protected_descriptors)
    lock = disk.lock(path)
    (ours,) = forks._protected_descriptors - others
    childs = os.dup(ours)  # as a fork makes it
    lock.close()
    disk.lock(path).close()
    os.close(childs)


def test_port_is_free_even_if_a_child_inherited_the_listener() -> None:
    with socket.create_server(("127.0.0.1", free_ports(1)[0])) as listener, idle_child():
        address = listener.getsockname()
        stop_listening(listener.fileno())
        listener.close()
        socket.create_server(address).close()


@pytest.mark.long
def test_child_forked_while_a_file_is_being_opened_does_not_inherit_its_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    children = idle_child()
    forking = threading.Thread(target=children.__enter__)
    real_open = os.open

    def open_slowly(*arguments: Any) -> int:
        descriptor = real_open(*arguments)
        monkeypatch.setattr(os, "open", real_open)
        forking.start()
        forking.join(0.1)  # which waits
        return descriptor

    monkeypatch.setattr(os, "open", open_slowly)
    path = f"{tmp_path}/lock"
    descriptor = forks.open_protected_from_forks(lambda: os.open(path, os.O_RDWR | os.O_CREAT, 0o600))
    forking.join()
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    unprotect_descriptor(descriptor)
    os.close(descriptor)  # as when the process is killed
    try:
        OsDisk().lock(path).close()
    finally:
        children.__exit__(None, None, None)


@pytest.mark.long
@pytest.mark.parametrize("thread", [True, False])
async def test_replica_can_be_reopened_while_a_forked_child_lives(tmp_path: Path, thread: bool) -> None:
    members = f"a=127.0.0.1:{free_ports(1)[0]}"

    def replica() -> CopycatReplica:
        return CopycatReplica("a", members, storage=Storage(tmp_path), thread=thread)

    async with replica():
        alive = idle_child()
        alive.__enter__()
    try:
        async with replica() as again:
            assert await again.paths() == []
    finally:
        alive.__exit__(None, None, None)


FORK_DURING_IMPORT = """
import os, sys, threading
import copycat
from copycat.util import open_files

folder, module, thread = sys.argv[1:]
sys.path.insert(0, folder)
sys.modules.pop(module, None)
copycat.__path__.append(folder)
copycat.open("copycat://127.0.0.1:1")  # installs the hooks, and dials nothing until it is opened
open_files.IMPORT_WAIT_SECONDS = 1000
sys.begun, sys.may_end = threading.Event(), threading.Event()
threading.Thread(target=__import__, args=[module], name=thread).start()
sys.begun.wait()

def sleep(seconds):
    print("waits", flush=True)
    sys.may_end.set()
    real_sleep(seconds)

real_sleep, open_files.time.sleep = open_files.time.sleep, sleep
child = os.fork()
if not child:
    os._exit(getattr(sys.modules[module], "value", 0))
sys.may_end.set()
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""
SLOW = """
import logging, sys
sys.begun.set()
sys.may_end.wait()
logging.getLogger("slow")  # whose lock forks take
value = 42
"""


def fork_during_import(folder: Path, module: str, thread: str) -> set[str]:
    """Return "waits" if the fork waited, and "42" if the child has the whole module, or else "0"."""
    (folder / f"{module.rpartition('.')[2]}.py").write_text(SLOW)
    command = [sys.executable, "-c", FORK_DURING_IMPORT, str(folder), module, thread]
    return set(forked.run(command, capture_output=True, text=True, check=True, timeout=60).stdout.split())


@pytest.mark.long
@pytest.mark.parametrize(
    ("module", "thread"), [("slow", "copycat-loading"), ("copycat.slow", "program"), ("uvloop", "program")]
)
def test_fork_waits_for_a_copycat_import_in_another_thread(tmp_path: Path, module: str, thread: str) -> None:
    assert fork_during_import(tmp_path, module, thread) == {"waits", "42"}


@pytest.mark.long
@pytest.mark.parametrize("thread", ["program", "copycat-listeners", "copycat-function_0"])
def test_fork_does_not_wait_for_an_application_import(tmp_path: Path, thread: str) -> None:
    assert fork_during_import(tmp_path, "slow", thread) == {"0"}


def test_child_enables_gc_even_if_another_thread_paused_it() -> None:
    has_paused, is_over = threading.Event(), threading.Event()

    def pause() -> None:
        with paused_collector():
            has_paused.set()
            is_over.wait()

    thread = threading.Thread(target=pause)
    thread.start()
    has_paused.wait()
    child = os.fork()
    if not child:
        os._exit(gc.isenabled())
    is_over.set()
    thread.join()
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 1
    assert gc.isenabled()
