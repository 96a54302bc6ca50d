"""Hides a locked file from children that C code forks, which only Linux makes possible."""

import os
import signal
import sys
from _queue import SimpleQueue
from _thread import allocate_lock, start_new_thread
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import chain
from operator import call
from types import BuiltinFunctionType
from typing import Final

from copycat.util.collector import paused_collector

SYS_CLOSE_RANGE: Final = 436
"""The Linux system call number of close_range(2) on every architecture that Python supports, except Alpha."""
CLOSE_RANGE_UNSHARE: Final = 2
UINT32_MAX: Final = (1 << 32) - 1

HELPER_THREAD_TIMEOUT_SECONDS: Final = 5.0
"""How long to wait for the helper thread of a `ThreadPrivateFile`. Some host programs do not let threads run."""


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
            unblocked = signal.pthread_sigmask(signal.SIG_BLOCK, ())
            try:  # the handler of a pending signal may raise as soon as the mask is set
                signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # the new thread inherits it
                start_new_thread(self._outcomes.extend, (map(call, steps),))
            except RuntimeError as error:  # no more threads can be started
                raise OSError(str(error)) from error
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, unblocked)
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


def reopen(descriptor: int) -> int:
    """Open the file of `descriptor` again, with the same access. The new descriptor does not share the file's lock.

    Raises:
        OSError: If the system has no /proc.
    """
    if sys.platform == "win32":
        raise OSError("Windows cannot reopen a descriptor")
    import fcntl

    return os.open(f"/proc/self/fd/{descriptor}", fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE | os.O_CLOEXEC)
