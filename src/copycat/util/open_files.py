"""File descriptor hygiene: fork safety, file ownership, and the limit on open files.

**Forks.** A forked child inherits every open descriptor, and with it directory locks, ports and connections. They would
stay in use for the child's lifetime, even after the parent has closed them. Close-on-exec covers only children that
call `exec`. `install_fork_hooks` therefore installs these protections for the whole process:

- In the child, the descriptors registered here are immediately redirected to /dev/null.
- A fork waits while such a descriptor is being opened.
- A fork waits for Copycat's imports in other threads, whose modules would stay half-loaded and locked in the child.

The hooks see only forks made through Python. `ThreadPrivateFile` hides locks from children that C code forks. Where
that is not possible, `find_inheriting_processes` identifies such children.

**Ownership.** A file that root creates in a user's directory must belong to that user, or the user's own programs could
not open it. Likewise, a file created in a group's directory must belong to that group. Other users can put links into
such a directory at any time, which could trick this process into overwriting or giving away another file. Ownership is
therefore changed through descriptors, never through names.

Source: fork(2), openat(2), fchown(2), proc(5).
"""

import contextlib
import logging  # noqa: F401  # its fork hook takes a lock, and must be registered first to run after ours
import os
import pwd
import resource
import socket
import stat
import sys
import threading
import time
from _queue import SimpleQueue
from _thread import allocate_lock, start_new_thread
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache, partial
from importlib import _bootstrap
from itertools import chain
from math import inf
from operator import call
from signal import SIG_BLOCK, SIG_SETMASK, pthread_sigmask, valid_signals
from types import BuiltinFunctionType
from typing import Final, NamedTuple

from copycat.errors import ConfigurationError
from copycat.util.clock import SystemClock
from copycat.util.lazy_import import paused_collector

# uvloop imports this module. If that happened while a fork waits, its fork hook would release a lock that is not held.
# It cannot be imported after the main thread has ended.
with suppress(RuntimeError):
    import concurrent.futures.thread  # noqa: F401  # only for its hook

SYS_CLOSE_RANGE: Final = 436
"""The Linux system call number of close_range(2) on every architecture that Python supports, except Alpha."""
CLOSE_RANGE_UNSHARE: Final = 2
UINT32_MAX: Final = (1 << 32) - 1

HELPER_THREAD_TIMEOUT_SECONDS: Final = 5.0
"""How long to wait for the helper thread of a `ThreadPrivateFile`. Some host programs do not let threads run."""

STANDARD_STREAMS: Final = (0, 1, 2)

GROUP_MARKER_FILE: Final = "group-{}"
"""The name of the file that marks a directory as shared by all users of a Unix group. `{}` is the group's id.

A marker is needed because the directory's mode proves nothing: container volumes may be group-writable by accident.
"""

UNCHANGED_ID: Final = -1

OPEN_MAX = 10_240
"""The maximum number of open files on macOS when the hard limit is unlimited, as it usually is.

Source: setrlimit(2) of macOS.
"""

RESERVED_DESCRIPTORS: Final = 256
"""The number of file descriptors that are reserved for files and outgoing connections.

Without a reserve, incoming connections could use up all descriptors, and a member that cannot open a file has to halt.
Refusing an excess connection also needs a spare descriptor, because the connection must first be accepted.
"""

IMPORT_WAIT_SECONDS: Final = 10.0
"""The longest time that a fork waits for imports."""

LAZILY_IMPORTED_PACKAGES: Final = ("copycat", "ctypes", "grp", "hashlib", "tempfile", "uvloop")
"""The packages that Copycat imports on first use, possibly in an application thread."""

APPLICATION_THREAD_PREFIXES: Final = ("copycat-listeners", "copycat-function")
"""The name prefixes of Copycat's threads that run application code, whose imports may take arbitrarily long."""

_timed_out_imports: set[str] = set()  # imports that timed out during a fork; later forks do not wait for them
_protected_descriptors: set[int] = set()
_fork_lock = threading.RLock()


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
    nowhere = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    for descriptor in _protected_descriptors - {
        nowhere
    }:  # uvloop closes a broken connection one iteration before reporting it
        os.dup2(nowhere, descriptor, inheritable=False)
    os.close(nowhere)
    _protected_descriptors.clear()


def _release_fork_lock() -> None:
    with suppress(RuntimeError):  # the hooks were installed while this fork was in progress
        _fork_lock.release()


@cache
def install_fork_hooks() -> None:
    """Install the fork hooks that protect descriptors and imports. Python offers no way to remove them."""
    # The hook that is registered last runs first. An importing thread may need the locks that the other hooks take, so
    # the fork waits before it takes them. It waits again afterwards, for imports that have begun in the meantime.
    os.register_at_fork(before=_wait_for_copycat_imports, after_in_child=_redirect_descriptors_to_devnull)
    os.register_at_fork(
        before=_fork_lock.acquire, after_in_parent=_release_fork_lock, after_in_child=_release_fork_lock
    )
    os.register_at_fork(before=_wait_for_copycat_imports)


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


class ThreadPrivateFile:
    """Holds a file open in one thread's private descriptor table, so that no forked child can inherit it.

    Processes that share a directory rely on this (see "Share a directory" in the manual). When the serving process
    exits, its lock must be released so that another process can take over. A child forked by uWSGI or a C library would
    otherwise inherit the lock file and keep it locked.

    A helper thread gets its own descriptor table, which contains only this file. A fork copies the table of the calling
    thread, and the helper thread never forks. When the process exits, the thread and its table disappear with it.

    The helper thread needs three precautions:

    - It runs no Python code, only a C-level loop over prepared calls, and the garbage collector is paused until the
      thread blocks. A collection in that thread could close a descriptor number that belongs to the main table.
    - Each call that closes files first requests a private table, and does nothing if the system refuses.
    - It blocks all signals, because the event loop's wakeup descriptor is in the main table.

    Source: close_range(2), unshare(2), fork(2).

    Args:
        descriptor: The open file. It also stays open in the caller's table, and the caller must close it.

    Raises:
        OSError: If the system cannot give a thread its own descriptor table.
    """

    def __init__(self, descriptor: int) -> None:
        close = _load_close_range()
        self._process_id = os.getpid()  # 0 once it is closed
        self._steps: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        self._outcomes = deque[object]()
        self._closing_steps: list[Callable[[], object]] = [partial(close, 0, UINT32_MAX, CLOSE_RANGE_UNSHARE)]
        # The thread refers to the closing steps, and so keeps each held mutex mapped until the kernel has marked it.
        steps = chain(iter(self._steps.get, None), self._closing_steps)
        with paused_collector():
            unblocked = pthread_sigmask(SIG_BLOCK, valid_signals())  # the new thread inherits this mask
            try:
                start_new_thread(self._outcomes.extend, (map(call, steps),))
            except RuntimeError as error:  # no more threads can be started
                raise OSError(str(error)) from error
            finally:
                pthread_sigmask(SIG_SETMASK, unblocked)
            has_begun = self._run(
                partial(close, descriptor + 1, UINT32_MAX, CLOSE_RANGE_UNSHARE),
                *([partial(close, 0, descriptor - 1, CLOSE_RANGE_UNSHARE)] if descriptor else []),
            )
        if not has_begun:
            self.close()
            raise OSError("this system cannot give a thread a private descriptor table")

    def _run(self, *steps: Callable[[], object]) -> bool:
        """Call C functions on the helper thread, and return whether they all returned zero in time."""
        finished = allocate_lock()
        finished.acquire()
        self._outcomes.clear()
        for step in (*steps, finished.release):
            self._steps.put(step)
        return finished.acquire(timeout=HELPER_THREAD_TIMEOUT_SECONDS) and not any(self._outcomes.copy())

    def hold(self, acquire: Callable[[], object], release: Callable[[], object]) -> None:
        """Make the helper thread call the C function `acquire` now, and `release` just before it closes the file.

        Raises:
            OSError: If the file is closed, or `acquire` does not return zero.
        """
        self._closing_steps.insert(0, release)
        with paused_collector():
            if not (self._process_id and self._run(acquire)):
                raise OSError("the thread that holds the file lock cannot acquire a mutex")

    def close(self) -> None:
        """Close the file, and wait until its lock is released. This does nothing if repeated or called in a child."""
        if os.getpid() != self._process_id:
            return
        self._process_id = 0
        with paused_collector():
            self._run(*self._closing_steps)
            self._closing_steps.clear()
            self._steps.put(None)


def _load_close_range() -> Callable[[int, int, int], int]:
    """Return a function that calls close_range(2) without releasing the GIL.

    Raises:
        OSError: If the system is not Linux, threads are patched to be greenlets, or `ctypes` is missing.
    """
    if sys.platform != "linux" or not isinstance(start_new_thread, BuiltinFunctionType):
        raise OSError("a private descriptor table needs a real thread on Linux, not a greenlet")
    try:
        import ctypes  # imported lazily, because it is slow to load
    except ImportError as error:
        raise OSError(str(error)) from error
    system = ctypes.PyDLL(None).syscall
    system.argtypes = [ctypes.c_long] * 4
    system.restype = ctypes.c_long
    return partial(system, SYS_CLOSE_RANGE)


class Owner(NamedTuple):
    """The user id and group id that a file should have. Either may be -1, which leaves that id unchanged.

    Attributes:
        grants_group_access: Whether all users of the group get read and write access.
    """

    user: int
    group: int
    grants_group_access: bool = False

    def apply_to(self, file: int) -> None:
        """Change the ownership of an open file or directory.

        If `grants_group_access` is true, the group also gets read and write access.

        Raises:
            OSError: If the ownership or mode cannot be changed.
        """
        os.fchown(file, self.user, self.group)
        if self.grants_group_access:
            mode = os.fstat(file).st_mode
            os.fchmod(file, stat.S_IMODE(mode) | (stat.S_ISGID | 0o770 if stat.S_ISDIR(mode) else 0o660))


def owner_for_new_files(directory: int) -> Owner | None:
    """Return the owner for files that this process creates in the open `directory`, or None for default ownership.

    Raises:
        OSError: If the directory cannot be inspected.
    """
    there = os.fstat(directory)
    user = there.st_uid if there.st_uid and os.geteuid() == 0 else UNCHANGED_ID
    if there.st_mode & stat.S_IWGRP:
        with suppress(FileNotFoundError):
            os.stat(GROUP_MARKER_FILE.format(there.st_gid), dir_fd=directory, follow_symlinks=False)
            return Owner(user, there.st_gid, grants_group_access=True)
    return None if user == UNCHANGED_ID else Owner(user, there.st_gid)


def resolve_group_id(group: object) -> int:
    """Return the id of a local group, given its name or id.

    Raises:
        TypeError: If `group` is neither a str nor an int.
        ConfigurationError: If the group does not exist, or this process is not in it and does not run as root.
    """
    import grp  # imported lazily, because most programs use no group

    if isinstance(group, str):
        try:
            number = grp.getgrnam(group).gr_gid
        except (KeyError, ValueError):
            if not group.isdecimal():
                raise ConfigurationError(f"this host has no group {group!r}: see `id`", option="group") from None
            number = int(group)  # as in containers, whose groups have no names
    elif isinstance(group, int) and not isinstance(group, bool):
        number = group
    else:
        raise TypeError(f"group is {group!r}; it must be the name or the number of a group of this host")
    if not 0 <= number < UINT32_MAX:
        raise ConfigurationError(f"group is {group!r}; its number must be from 0 to {UINT32_MAX - 1}", option="group")
    if os.geteuid() != 0 and number not in (os.getegid(), *os.getgroups()):
        raise ConfigurationError(
            f"user {os.geteuid()} is not in group {group!r}: add it, and start this program again", option="group"
        )
    return number


def drop_root_to_directory_owner(directory: str, needed: Iterable[str]) -> None:
    """If running as root, permanently switch to the user and group that own `directory`.

    The process stays root if that user cannot read all the files in `needed`.

    Raises:
        OSError: If the directory cannot be inspected, or the ids cannot be changed.
    """
    there = os.stat(directory)
    if os.geteuid() != 0 or not there.st_uid:
        return
    groups = os.getgroups()
    try:
        os.initgroups(pwd.getpwuid(there.st_uid).pw_name, there.st_gid)
    except KeyError:  # a number without a name, as in containers
        os.setgroups([])
    os.setegid(there.st_gid)
    os.seteuid(there.st_uid)
    may_read = all(os.access(path, os.R_OK, effective_ids=True) for path in needed)
    os.seteuid(0)
    os.setegid(os.getgid())
    if may_read:
        os.setgid(there.st_gid)
        os.setuid(there.st_uid)
    else:
        os.setgroups(groups)


def set_socket_owner(path: str) -> None:
    """Make the newly created socket at `path` accessible only to the user or group that owns its directory.

    Raises:
        OSError: If the ownership or mode cannot be changed.
    """
    directory = os.open(os.path.dirname(path) or ".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        if (owner := owner_for_new_files(directory)) is None:
            os.chmod(path, 0o600)
        else:
            set_owner_by_name(os.path.basename(path), directory, owner)
    finally:
        os.close(directory)


def set_owner_by_name(name: str, directory: int, owner: Owner) -> None:
    """Change the owner and mode of the file or socket `name` in an open directory, without following links.

    Symbolic links and files with several hard links are left unchanged.

    Raises:
        OSError: If the ownership or mode cannot be changed.
    """
    mode = 0o660 if owner.grants_group_access else 0o600
    if not hasattr(os, "O_PATH"):  # as on macOS, where a socket cannot be opened
        os.chown(name, owner.user, owner.group, dir_fd=directory, follow_symlinks=False)
        os.chmod(name, mode, dir_fd=directory, follow_symlinks=False)
        return
    file = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
    try:
        there = os.fstat(file)
        if there.st_nlink != 1 or not (stat.S_ISSOCK(there.st_mode) or stat.S_ISREG(there.st_mode)):
            return
        if os.path.exists(f"/proc/self/fd/{file}"):
            os.chown(f"/proc/self/fd/{file}", owner.user, owner.group)
            os.chmod(f"/proc/self/fd/{file}", mode)
        else:
            _set_owner_without_proc(name, directory, there, owner, mode)
    finally:
        os.close(file)


def _set_owner_without_proc(name: str, directory: int, there: os.stat_result, owner: Owner, mode: int) -> None:
    """Change a file's owner through a hard link in a private directory, where no other user can replace it."""
    private = f"copycat-new-{os.urandom(8).hex()}"
    with contextlib.ExitStack() as undo:
        os.mkdir(private, 0o700, dir_fd=directory)
        undo.callback(os.rmdir, private, dir_fd=directory)
        inside = os.open(private, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
        undo.callback(os.close, inside)
        made = os.fstat(inside)
        if made.st_uid != os.geteuid() or made.st_mode & 0o077:
            raise PermissionError(f"{private} was replaced by a directory that others can change")
        os.link(name, name, src_dir_fd=directory, dst_dir_fd=inside, follow_symlinks=False)
        undo.callback(os.unlink, name, dir_fd=inside)
        if os.path.samestat(os.stat(name, dir_fd=inside, follow_symlinks=False), there):
            os.chown(name, owner.user, owner.group, dir_fd=inside)
            os.chmod(name, mode, dir_fd=inside)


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
            opened.append(os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC))
    except OSError as error:
        raise OSError(error.errno, error.strerror) from None  # omit the file name, because any file would fail
    finally:
        for descriptor in opened:
            if descriptor not in STANDARD_STREAMS:
                os.close(descriptor)


def descriptors_for_connections() -> float:
    """Return how many file descriptors this process may use for incoming connections, or infinity if unlimited."""
    openable, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if openable == resource.RLIM_INFINITY:
        return inf
    return max(openable - RESERVED_DESCRIPTORS, openable // 2)


def is_short_of_descriptors(descriptor: int, connections: int) -> bool:
    """Return whether a newly accepted connection would use one of the descriptors that are reserved for files.

    The system assigns the lowest free number, so the descriptor's number shows how many files the process has open.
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
    return connections >= margin and descriptor >= spare + margin


def raise_open_file_limit() -> None:
    """Raise the soft limit on open files as far as allowed, because each client connection needs a descriptor."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except (ValueError, OSError):  # the hard limit is more than the system allows
        if soft < OPEN_MAX < hard:
            with contextlib.suppress(ValueError, OSError):  # clients are refused beyond the soft limit
                resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_MAX, hard))
