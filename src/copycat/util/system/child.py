"""Runs a computation in a forked child that can affect nothing but its own socket. This works only on Linux.

Source: fork(2), signal-safety(7), proc(5).
"""

import _thread
import gc
import logging
import os
import signal
import socket
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from copycat.util.gate import is_gevent_patched

SILENCE_SECONDS_MAX: Final = 10.0
"""How long a child may send nothing. It may be waiting for a lock that another thread held at the fork."""

HARMLESS_THREAD_PREFIXES: Final = (b"libuv-worker", b"iou-")  # uvloop's threads, which no fork waits for


def find_fork_obstacle() -> str | None:
    """Return why this process must not fork now, or None."""
    if sys.platform != "linux" or is_gevent_patched():
        return "it needs Linux, without gevent"
    # Libraries such as OpenBLAS and gRPC stop their threads before a fork. That can hang the parent forever.
    names = [each.read_bytes() for each in Path("/proc/self/task").glob("*/comm")]
    if sum(not name.startswith(HARMLESS_THREAD_PREFIXES) for name in names) > _thread._count() + 1:
        return "a C library runs threads in this process"
    return None


def start_child(produce: Callable[[], Iterator[bytes]]) -> tuple[int, socket.socket]:
    """Fork a child that sends what `produce` yields, and return its process id and the socket to read from.

    The exit status says nothing, because the application may reap the child, and may act on a status other than 0.
    """
    warnings.filterwarnings("ignore", ".*multi-threaded", DeprecationWarning, __name__)
    ours, theirs = socket.socketpair()
    # The child keeps this mask. Otherwise it would run the application's handlers, and wake the parent's event loop.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        if not (process_id := os.fork()):
            _run_child(produce, theirs)
    except BaseException:
        ours.close()
        raise
    finally:
        theirs.close()
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    ours.settimeout(SILENCE_SECONDS_MAX)
    return process_id, ours


def end_child(process_id: int) -> None:
    """Kill a child, and block until it is gone."""
    with suppress(ChildProcessError, ProcessLookupError):  # the application has reaped it, so its id may be another's
        if not os.waitpid(process_id, os.WNOHANG)[0]:
            os.kill(process_id, signal.SIGKILL)
            os.waitpid(process_id, 0)


def _run_child(produce: Callable[[], Iterator[bytes]], output: socket.socket) -> NoReturn:
    try:
        gc.disable()  # a collection would copy every page, and run the application's finalizers
        _disable_descriptors(kept=output.fileno())
        # The alarm ends a child that hangs after its parent has died.
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGALRM])
        signal.setitimer(signal.ITIMER_REAL, SILENCE_SECONDS_MAX)
        logging.disable()
        with suppress(OSError):  # if memory runs out, the kernel should kill the child rather than the member
            Path("/proc/self/oom_score_adj").write_bytes(b"1000")
        output.settimeout(None)
        for data in produce():
            output.sendall(data)
            signal.setitimer(signal.ITIMER_REAL, SILENCE_SECONDS_MAX)
    finally:
        os._exit(0)


def _disable_descriptors(kept: int) -> None:
    """Release all inherited files, locks and connections. Their numbers stay taken, and every read or write fails."""
    unusable = os.open(os.devnull, getattr(os, "O_PATH"))  # noqa: B009  # the type stubs of other systems lack it
    for descriptor in {*map(int, os.listdir("/proc/self/fd"))} - {kept, unusable}:
        os.dup2(unusable, descriptor)
