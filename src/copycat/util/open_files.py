"""File descriptor hygiene: fork safety, and the limit on open files.

**Forks.** A forked child inherits every open descriptor, and with it directory locks, ports and connections. They would
stay in use for the child's lifetime, even after the parent has closed them. Close-on-exec covers only children that
call `exec`. `install_fork_hooks` therefore installs these protections for the whole process:

- In the child, the descriptors registered here are immediately redirected to /dev/null.
- A fork waits while such a descriptor is being opened.
- A fork waits for Copycat's imports in other threads, whose modules would stay half-loaded and locked in the child.

The hooks see only forks made through Python. `ThreadPrivateFile` hides locks from children that C code forks. Where
that is not possible, `find_inheriting_processes` identifies such children.

Source: fork(2), proc(5).
"""

import logging  # noqa: F401  # its fork hook takes a lock, and must be registered first to run after ours
import os
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from importlib import _bootstrap
from math import inf
from typing import Final

from copycat.util import system
from copycat.util.clock import SystemClock
from copycat.util.gate import close_descriptor, gevent_hub, is_gevent_patched, new_lock

# uvloop imports this module. If that happened while a fork waits, its fork hook would release a lock that is not held.
# It cannot be imported after the main thread has ended.
with suppress(RuntimeError):
    import concurrent.futures.thread  # noqa: F401  # only for its hook

STANDARD_STREAMS: Final = (0, 1, 2)

RESERVED_DESCRIPTORS: Final = 256
"""The number of file descriptors that are reserved for files and outgoing connections.

Without a reserve, incoming connections could use up all descriptors, and a member that cannot open a file has to halt.
Refusing an excess connection also needs a spare descriptor, because the connection must first be accepted.
"""

DESCRIPTORS_PER_HUB: Final = 8
"""The free descriptors that a new gevent hub requires. It opens fewer, but other threads may open files meanwhile."""

IMPORT_WAIT_SECONDS: Final = 10.0
"""The longest time that a fork waits for imports."""

LAZILY_IMPORTED_PACKAGES: Final = ("copycat", "ctypes", "grp", "hashlib", "tempfile", "uvloop")
"""The packages that Copycat imports on first use, possibly in an application thread."""

APPLICATION_THREAD_PREFIXES: Final = ("copycat-listeners", "copycat-function")
"""The name prefixes of Copycat's threads that run application code, whose imports may take arbitrarily long."""

_timed_out_imports: set[str] = set()  # imports that timed out during a fork; later forks do not wait for them
_protected_descriptors: set[int] = set()
_fork_lock = new_lock()


def open_protected_from_forks(opening: Callable[[], int]) -> int:
    """Call `opening` to open a descriptor, protect the descriptor from forked children, and return it.

    Forks in other threads wait until the descriptor is registered, so no child can inherit a usable copy.
    """
    install_fork_hooks()
    with _fork_lock:
        descriptor = opening()
        protect_from_forks(descriptor)
    return descriptor


def protect_from_forks(descriptor: int) -> None:
    """Register `descriptor` to be redirected to /dev/null in forked children, until it is unregistered."""
    install_fork_hooks()
    _protected_descriptors.add(descriptor)


def unprotect_descriptor(descriptor: int) -> None:
    """Stop protecting `descriptor` from forked children. It is safe to call this twice.

    Call it before closing the descriptor, because its number may be reused.
    """
    _protected_descriptors.discard(descriptor)


def stop_listening(descriptor: int) -> None:
    """Shut down a listening socket, so that its port is released even if a forked child has inherited the socket.

    A child inherits the socket if the fork came just before `protect_from_forks`. Call this before closing the socket.
    """
    with suppress(OSError):  # in a child it is no longer a socket, and some systems cannot shut down a listener
        listener = socket.socket(fileno=descriptor)
        try:
            listener.shutdown(socket.SHUT_RDWR)
        finally:
            listener.detach()


def find_inheriting_processes(path: str, owner: int) -> list[int]:
    """Return the ids of the processes that still have `path` open although the process `owner` has exited.

    The list is empty while `owner` is alive, or if the system has no /proc. It omits other users' processes. This scans
    all processes, so use it only for error messages.
    """
    found = list[int]()
    if os.path.exists(f"/proc/{owner}"):
        return found
    with suppress(OSError):
        file = os.stat(path)
        for process in os.listdir("/proc"):
            if process.isdigit() and int(process) != os.getpid() and _process_has_file_open(process, file):
                found.append(int(process))
    return found


def _process_has_file_open(process: str, file: os.stat_result) -> bool:
    with suppress(OSError):  # the process has exited, or belongs to another user
        for descriptor in os.listdir(f"/proc/{process}/fd"):
            with suppress(OSError):  # it was closed just now
                if os.path.samestat(os.stat(f"/proc/{process}/fd/{descriptor}"), file):
                    return True
    return False


def _redirect_descriptors_to_devnull() -> None:
    """In a forked child, redirect all protected descriptors to /dev/null.

    They are not closed, because inherited objects will eventually close these descriptor numbers themselves.
    """
    if not _protected_descriptors:
        return
    nowhere = os.open(os.devnull, os.O_RDWR)
    for descriptor in _protected_descriptors - {
        nowhere
    }:  # uvloop closes a broken connection one iteration before reporting it
        os.dup2(nowhere, descriptor, inheritable=False)
    close_descriptor(nowhere)
    _protected_descriptors.clear()


def _release_fork_lock() -> None:
    with suppress(RuntimeError):  # the hooks were installed while this fork was in progress
        _fork_lock.release()


@cache
def install_fork_hooks() -> None:
    """Install the fork hooks that protect descriptors and imports. Python offers no way to remove them."""
    # The hook that is registered last runs first. An importing thread may need the locks that the other hooks take, so
    # the fork waits before it takes them. It waits again afterwards, for imports that have begun in the meantime.
    system.at_fork(before=_wait_for_copycat_imports, after_in_child=_redirect_descriptors_to_devnull)
    system.at_fork(before=_fork_lock.acquire, after_in_parent=_release_fork_lock, after_in_child=_release_fork_lock)
    system.at_fork(before=_wait_for_copycat_imports)


def _wait_for_copycat_imports() -> None:
    now = SystemClock().monotonic
    until = now() + IMPORT_WAIT_SECONDS
    while modules := _copycat_imports_in_progress() - _timed_out_imports:
        if now() > until:
            _timed_out_imports.update(modules)
        time.sleep(0.001)


def _copycat_imports_in_progress() -> set[str]:
    """Return the modules that other threads are currently importing on behalf of Copycat.

    These are all imports in Copycat's own threads, and imports of LAZILY_IMPORTED_PACKAGES in any thread.
    """
    # Only the locks of the import system tell which thread imports a module.
    locks: dict[str, Callable[[], object]] = getattr(_bootstrap, "_module_locks", {})
    owners = {name: getattr(lock(), "owner", None) for name, lock in locks.copy().items()}
    others = {name: owner for name, owner in owners.items() if owner not in (None, threading.get_ident())}
    if not others:
        return set()
    own_threads = {
        thread.ident
        for thread in threading.enumerate()
        if thread.name.startswith("copycat-") and not thread.name.startswith(APPLICATION_THREAD_PREFIXES)
    }
    return {
        name
        for name, owner in others.items()
        if owner in own_threads or name.partition(".")[0] in LAZILY_IMPORTED_PACKAGES
    }


def ensure_free_descriptors(count: int) -> None:
    """Check that this process can open `count` more files, and that none of them would become a standard stream.

    A program may be started without stdin, stdout or stderr. The next file that it opens then gets that descriptor
    number, and receives the output of C libraries. libuv also aborts the process when asked to close such a descriptor.
    Missing standard streams are therefore filled with /dev/null, which programs that this process starts do not
    inherit.

    Raises:
        OSError: If the process cannot open that many files.
    """
    opened = list[int]()
    try:
        while sum(each > STANDARD_STREAMS[-1] for each in opened) < count:
            opened.append(os.open(os.devnull, os.O_RDWR))
    except OSError as error:
        raise OSError(error.errno, error.strerror) from None  # omit the file name, because any file would fail
    finally:
        for descriptor in opened:
            if descriptor not in STANDARD_STREAMS:
                close_descriptor(descriptor)


def ensure_gevent_hub() -> None:
    """Under gevent, create this thread's hub if it has none.

    Raises:
        OSError: If the process has run out of descriptors. If gevent found that out, it would abort the process.
    """
    if is_gevent_patched() and gevent_hub() is None:
        install_fork_hooks()
        with _fork_lock:  # otherwise one thread's check could take the descriptors that another has just counted
            ensure_free_descriptors(DESCRIPTORS_PER_HUB)
            sys.modules["gevent"].get_hub()


def descriptors_for_connections() -> float:
    """Return how many file descriptors this process may use for incoming connections, or infinity if unlimited."""
    openable = system.open_files_max()
    return inf if openable == inf else max(openable - RESERVED_DESCRIPTORS, openable // 2)


def is_short_of_descriptors(descriptor: int, connections: int) -> bool:
    """Return whether a newly accepted connection would use one of the descriptors that are reserved for files.

    This limits all ports of a process together, without a shared counter.

    A margin of an eighth of the reserve applies in two ways. Connections may exceed the limit by the margin, to allow
    for the files that are always open. And a port with fewer connections than the margin always accepts another, so
    that one busy port cannot lock out the others.

    Args:
        descriptor: The descriptor of the new connection.
        connections: The number of other connections to the same port.
    """
    spare = descriptors_for_connections()
    margin = max(min(spare, RESERVED_DESCRIPTORS) // 8, 8)
    return connections >= margin and system.count_open_files(descriptor) >= spare + margin
