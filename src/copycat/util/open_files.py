"""Open files: that no child process keeps them, whose they are, and how many there may be.

A child made by fork inherits every open descriptor, and with it what the operating system ties to the open file: the
lock of a directory, a port, a connection. These would stay taken while the child lives, even if its parent has closed
them. Close-on-exec protects programs that are executed. In a child that continues as it is, the descriptors registered
here are disconnected at its first moment. Forks wait while one of them is opened. There is one set of them for the
process, because a fork copies all of it.

A module that another thread is importing would stay half loaded in the child, and locked forever. So forks also wait
for Copycat's own imports. None of this happens before `install_fork_hooks` is called.

Only forks made by Python are seen. `HiddenFile` keeps locks from the children of others, and where it cannot, `heirs`
finds them.

What root makes in a user's directory is to be that user's, or the user's own programs could not open it again. What a
user makes in the directory of a group is to be that group's. The others may put links into it at any moment, and this
process would write, or give away, what they lead to. So nothing is given by its name, but by a descriptor.

Source: fork(2), openat(2), fchown(2), proc(5).
"""

import contextlib
import logging  # noqa: F401  # its fork hook takes a lock, and must be older than ours to run after it
import os
import pwd
import resource
import socket
import stat
import sys
import threading
import time
from _thread import allocate_lock, start_new_thread
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache, partial
from importlib import _bootstrap
from math import inf
from operator import call
from signal import SIG_BLOCK, SIG_SETMASK, pthread_sigmask, valid_signals
from types import BuiltinFunctionType
from typing import Any, Final, NamedTuple

from copycat.errors import ConfigurationError
from copycat.util.clock import SystemClock
from copycat.util.lazy_import import paused_collector

# uvloop imports this module. If that happened while a fork waits, its fork hook would release a lock that is not held.
# It cannot be imported after the main thread has ended.
with suppress(RuntimeError):
    import concurrent.futures.thread  # noqa: F401  # only for its hook

CLOSE_RANGE: Final = 436
"""The number of this call on every kind of processor that Python runs on, but for Alpha."""
UNSHARED: Final = 2
LAST: Final = (1 << 32) - 1

PATIENCE_SECONDS: Final = 5.0
"""Some programs let no threads run."""

STANDARD_STREAMS: Final = (0, 1, 2)

GROUP_FILE: Final = "group-{}"
"""Says that a directory is for all users of the group with this number. Its mode alone would not: volumes of containers
may be written by a group that no one has asked for."""

UNCHANGED: Final = -1

OPEN_MAX = 10_240
"""How many files macOS lets a process open at most whose hard limit is none, as usual. Source: its setrlimit(2)."""

DESCRIPTORS_KEPT: Final = 256
"""What connections leave to files and to what is dialled: a caller is accepted before it is refused, and a member
that cannot open a file has to end itself."""

IMPORT_WAIT_SECONDS: Final = 10.0
"""The longest time that a fork waits for imports."""

ON_DEMAND: Final = ("copycat", "ctypes", "grp", "hashlib", "tempfile", "uvloop")
"""The packages that Copycat imports when it first needs them, which may be on a thread of the program."""

PROGRAM_THREADS: Final = ("copycat-listeners", "copycat-function")
"""Threads that Copycat starts, but that run the program's code, which may import anything for any time."""

_endless_imports: set[str] = set()  # a fork has given up on these modules, and no other fork waits for them
_own: set[int] = set()
_no_fork = threading.RLock()


def kept_from_children(opening: Callable[[], int]) -> int:
    """Call what opens a descriptor, and return it. No child gets anything by it, not even one that another thread makes
    meanwhile."""
    install_fork_hooks()
    with _no_fork:
        descriptor = opening()
        keep_from_children(descriptor)
    return descriptor


def keep_from_children(descriptor: int) -> None:
    """Children made from now on get nothing by this descriptor, until `forget`."""
    install_fork_hooks()
    _own.add(descriptor)


def forget(descriptor: int) -> None:
    """The descriptor is about to be closed: its number may soon be another's. Harmless when repeated."""
    _own.discard(descriptor)


def stop_listening(descriptor: int) -> None:
    """Give up the port also for a child that was made just before `keep_from_children`. To be called before closing."""
    with suppress(OSError):  # in a child it is no socket any more; and some systems know no such end of a listener
        listener = socket.socket(fileno=descriptor)
        try:
            listener.shutdown(socket.SHUT_RDWR)
        finally:
            listener.detach()


def heirs(path: str, owner: int) -> list[int]:
    """The processes that have this file open since its owner, a process, has ended. None while that lives, of other
    users, and where the system does not tell. For messages: it looks through all processes.
    """
    found = list[int]()
    if os.path.exists(f"/proc/{owner}"):
        return found
    with suppress(OSError):
        file = os.stat(path)
        for process in os.listdir("/proc"):
            if process.isdigit() and int(process) != os.getpid() and _has_open(process, file):
                found.append(int(process))
    return found


def _has_open(process: str, file: os.stat_result) -> bool:
    with suppress(OSError):  # it has ended, or is another user's
        for descriptor in os.listdir(f"/proc/{process}/fd"):
            with suppress(OSError):  # it was closed just now
                if os.path.samestat(os.stat(f"/proc/{process}/fd/{descriptor}"), file):
                    return True
    return False


def _lead_nowhere() -> None:
    """In the child. The numbers stay taken, because objects that it inherited close them some day."""
    if not _own:
        return
    nowhere = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    for descriptor in _own - {nowhere}:  # uvloop closes a broken connection a turn before it says so
        os.dup2(nowhere, descriptor, inheritable=False)
    os.close(nowhere)
    _own.clear()


def _allow_forks() -> None:
    with suppress(RuntimeError):  # the hooks were installed while this fork was in progress
        _no_fork.release()


@cache
def install_fork_hooks() -> None:
    """Protect the children of this process from now on. Python has no way to remove the hooks again."""
    # The hook that is registered last runs first. An importing thread may need the locks that the other hooks take, so
    # the fork waits before it takes them. It waits again afterwards, for imports that have begun in the meantime.
    os.register_at_fork(before=_wait_for_own_imports, after_in_child=_lead_nowhere)
    os.register_at_fork(before=_no_fork.acquire, after_in_parent=_allow_forks, after_in_child=_allow_forks)
    os.register_at_fork(before=_wait_for_own_imports)


def _wait_for_own_imports() -> None:
    now = SystemClock().monotonic
    until = now() + IMPORT_WAIT_SECONDS
    while modules := _own_imports() - _endless_imports:
        if now() > until:
            _endless_imports.update(modules)
        time.sleep(0.001)


def _own_imports() -> set[str]:
    """Return the modules that other threads are importing for Copycat: on its own threads, or on demand."""
    # Only the locks of the import system tell which thread imports a module.
    locks: dict[str, Callable[[], Any]] = getattr(_bootstrap, "_module_locks", {})
    owners = {name: getattr(lock(), "owner", None) for name, lock in locks.copy().items()}
    others = {name: owner for name, owner in owners.items() if owner not in (None, threading.get_ident())}
    if not others:
        return set()
    own_threads = {
        thread.ident
        for thread in threading.enumerate()
        if thread.name.startswith("copycat-") and not thread.name.startswith(PROGRAM_THREADS)
    }
    return {name for name, owner in others.items() if owner in own_threads or name.partition(".")[0] in ON_DEMAND}


class HiddenFile:
    """An open file that only a thread of this process has. Raises: OSError where that cannot be.

    It keeps a promise of "Share a directory": when the holder ends, another process takes over, even if a child lives
    on that uWSGI or a library in C has forked. Such a child gets every open file, and with it the lock.

    So a thread gets a table of open files of its own, with this one file in it. A fork copies the table of the thread
    that calls it, and this thread never does. When the process ends, the thread ends, and its table with it.

    The thread must not run any Python there: it might collect garbage, and close what has the same number in the other
    table. So it is a loop in C over calls that were prepared for it, the collector pauses until it waits, and each call
    that closes files demands a table of its own first: where the system refuses that, it changes nothing. Nor may it
    take a signal, of which it could not tell the event loop: the file for that is in the other table.

    Source: close_range(2), unshare(2), fork(2).

    Args:
        descriptor: of the file; stays open here, for the caller to close.
    """

    def __init__(self, descriptor: int) -> None:
        close = _close_range()
        self._process = os.getpid()  # 0 once it is closed
        self._end = allocate_lock()
        self._ended = allocate_lock()
        ready = allocate_lock()
        for lock in (self._end, self._ended, ready):
            lock.acquire()
        outcomes = deque[object]()
        steps: list[Callable[[], object]] = [
            partial(close, descriptor + 1, LAST, UNSHARED),
            *([partial(close, 0, descriptor - 1, UNSHARED)] if descriptor else []),
            ready.release,
            self._end.acquire,  # for as long as the file is to be open
            partial(close, 0, LAST, UNSHARED),
            self._ended.release,
        ]
        with paused_collector():
            unblocked = pthread_sigmask(SIG_BLOCK, valid_signals())  # as the new thread will have it
            try:
                start_new_thread(outcomes.extend, (map(call, steps),))
            except RuntimeError as error:  # there may be no more threads
                raise OSError(str(error)) from error
            finally:
                pthread_sigmask(SIG_SETMASK, unblocked)
            has_begun = ready.acquire(timeout=PATIENCE_SECONDS)
        if not has_begun or any(outcomes[number] for number in range(steps.index(ready.release))):
            self.close()
            raise OSError("the system gives no thread a table of open files of its own")

    def close(self) -> None:
        """Close it; what it had locked is free when this returns. Harmless when repeated, and in a child."""
        if os.getpid() != self._process:
            return
        self._process = 0
        with paused_collector():
            self._end.release()
            self._ended.acquire(timeout=PATIENCE_SECONDS)


def _close_range() -> Callable[[int, int, int], int]:
    """Return close_range(2), called without letting other threads run. Raises: OSError."""
    if sys.platform != "linux" or not isinstance(start_new_thread, BuiltinFunctionType):
        raise OSError("only threads of Linux have tables of open files, and no greenlet in their place has")
    try:
        import ctypes  # only here: it takes time to load
    except ImportError as error:
        raise OSError(str(error)) from error
    system = ctypes.PyDLL(None).syscall
    system.argtypes = [ctypes.c_long] * 4
    system.restype = ctypes.c_long
    return partial(system, CLOSE_RANGE)


class Owner(NamedTuple):
    """To whom a file is to belong, by numbers or UNCHANGED.

    Attributes:
        is_group: all users of the group may use it.
    """

    user: int
    group: int
    is_group: bool = False

    def give(self, file: int) -> None:
        """Give away an open file or directory. Raises: OSError."""
        os.fchown(file, self.user, self.group)
        if self.is_group:
            mode = os.fstat(file).st_mode
            os.fchmod(file, stat.S_IMODE(mode) | (stat.S_ISGID | 0o770 if stat.S_ISDIR(mode) else 0o660))


def owner_in(directory: int) -> Owner | None:
    """Return to whom the files belong that this process makes in this open directory; None: to itself alone, as
    everywhere. Raises: OSError."""
    there = os.fstat(directory)
    user = there.st_uid if there.st_uid and os.geteuid() == 0 else UNCHANGED
    if there.st_mode & stat.S_IWGRP:
        with suppress(FileNotFoundError):
            os.stat(GROUP_FILE.format(there.st_gid), dir_fd=directory, follow_symlinks=False)
            return Owner(user, there.st_gid, is_group=True)
    return None if user == UNCHANGED else Owner(user, there.st_gid)


def group_number(group: object) -> int:
    """Find a group of this host by its name or number.

    Raises TypeError; ConfigurationError if there is none, or this process is neither one of it nor root's.
    """
    import grp  # only here: most programs have none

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
    if not 0 <= number < LAST:
        raise ConfigurationError(f"group is {group!r}; its number must be from 0 to {LAST - 1}", option="group")
    if os.geteuid() != 0 and number not in (os.getegid(), *os.getgroups()):
        raise ConfigurationError(
            f"user {os.geteuid()} is not in group {group!r}: add it, and start this program again", option="group"
        )
    return number


def become_owner(directory: str, needed: Iterable[str]) -> None:
    """If this process is root's, let it be that of the directory's owner from now on, unless that user may not read the
    files that are `needed`. Raises: OSError.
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


def give_socket(path: str) -> None:
    """Let those use the socket at `path`, which was made just now, whose directory it is in. Raises: OSError."""
    directory = os.open(os.path.dirname(path) or ".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        if (owner := owner_in(directory)) is None:
            os.chmod(path, 0o600)
        else:
            give_by_name(os.path.basename(path), directory, owner)
    finally:
        os.close(directory)


def give_by_name(name: str, directory: int, owner: Owner) -> None:
    """Give away a file or socket in an open directory, if it has no other name, and is no link. Raises: OSError."""
    mode = 0o660 if owner.is_group else 0o600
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
            _give_without_proc(name, directory, there, owner, mode)
    finally:
        os.close(file)


def _give_without_proc(name: str, directory: int, there: os.stat_result, owner: Owner, mode: int) -> None:
    """Change the file through a second name in a private directory, where no other user can replace it by a link."""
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


def make_room(count: int) -> None:
    """Make sure that this process can open so many files, and that none of them becomes a standard stream.

    A program may be started without stdin, stdout or stderr. The next file that it opens has that number, and gets what
    a library in C prints; and libuv ends the process when it is to close it. So /dev/null takes the place, for this
    process and not for programs that it starts. Raises: OSError.
    """
    opened = list[int]()
    try:
        while sum(each > STANDARD_STREAMS[-1] for each in opened) < count:
            opened.append(os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC))
    except OSError as error:
        raise OSError(error.errno, error.strerror) from None  # no other file could be opened either
    finally:
        for descriptor in opened:
            if descriptor not in STANDARD_STREAMS:
                os.close(descriptor)


def descriptors_for_connections() -> float:
    """Return how many descriptors this process can spare for accepted connections; infinity without a limit."""
    openable, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if openable == resource.RLIM_INFINITY:
        return inf
    return max(openable - DESCRIPTORS_KEPT, openable // 2)


def is_short_of_descriptors(descriptor: int, connections: int) -> bool:
    """Return whether a new connection would take a descriptor that is kept for files, whichever port it came to.

    The system hands out the lowest free number, so at least `descriptor` files are open. This limits all ports of a
    process together, without a shared count. An eighth of the kept descriptors allows for the files that are always
    open, and each port may always have that many connections, so that one full port does not close the others.

    Args: descriptor: The descriptor of the new connection.

    Args:
        connections: The number of other connections to the same port.
    """
    spare = descriptors_for_connections()
    margin = max(min(spare, DESCRIPTORS_KEPT) // 8, 8)
    return connections >= margin and descriptor >= spare + margin


def open_as_many_as_allowed() -> None:
    """Every client is an open file, and the usual soft limit is for programs that cannot have many."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except (ValueError, OSError):  # the hard limit is more than the system allows
        if soft < OPEN_MAX < hard:
            with contextlib.suppress(ValueError, OSError):  # clients are refused beyond the soft limit
                resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_MAX, hard))
