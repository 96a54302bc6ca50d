"""Runs a computation in a forked child that can affect nothing but its own socket. This works only on Linux.

Before the computation, the child runs fork hooks, and CPython finalizes the thread-local objects of all other threads.
Those hooks and finalizers can still use the parent's open files.

Source: fork(2), signal-safety(7), proc(5).
"""

import _thread
import gc
import logging
import os
import signal
import socket
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from copycat.util.gate import is_gevent_patched

IDLE_SECONDS_MAX: Final = 5.0
"""How long a child may neither send nor compute. It may be waiting for a lock that another thread held at the fork."""

SILENCE_SECONDS_MAX: Final = 120.0
"""How long a child may compute without sending. One call pickles a whole attribute, at 100,000 records a second."""

HARMLESS_THREAD_PREFIXES: Final = (b"libuv-worker", b"iou-")  # uvloop's threads, which no fork waits for


def find_fork_obstacle() -> str | None:
    """Return why this process must not fork now, or None."""
    if sys.platform != "linux" or is_gevent_patched():
        return "it needs Linux, without gevent"
    # Libraries such as OpenBLAS and gRPC stop their threads before a fork. That can hang the parent forever.
    thread_count = 0
    for name in Path("/proc/self/task").glob("*/comm"):
        with suppress(FileNotFoundError, ProcessLookupError):  # the thread has just ended
            thread_count += not name.read_bytes().startswith(HARMLESS_THREAD_PREFIXES)
    if thread_count > _thread._count() + 1:  # Python's count omits the main thread
        return "a C library runs threads in this process (for numpy, set OPENBLAS_NUM_THREADS=1; upgrade uvloop)"
    return None


def start_child(produce: Callable[[], Iterator[bytes]]) -> tuple[int, socket.socket]:
    """Fork a child that sends what `produce` yields, and return its process id and the socket to read from.

    The child exits with status 0 even after an error, because the application may reap it and react to a failure.
    """
    warnings.filterwarnings("ignore", ".*multi-threaded", DeprecationWarning, __name__)
    ours, theirs = socket.socketpair()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        # The child keeps this mask. Otherwise it would run the application's handlers, and wake the parent's loop.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        if not (process_id := os.fork()):
            _run_child(produce, theirs)
    except BaseException:
        ours.close()
        raise
    finally:
        theirs.close()
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    ours.settimeout(IDLE_SECONDS_MAX)
    return process_id, ours


def receive_from_child(process_id: int, connection: socket.socket, size: int) -> bytes:
    """Block until a child has sent `size` bytes, and return them.

    Raises:
        OSError: If the child has ended, or hangs.
    """
    # Linux's id for the clock of the child's processor time. Python lacks clock_getcpuclockid(3), which computes it.
    clock = ~process_id << 3 | 2
    cpu_seconds = 0.0
    data = bytearray()
    while len(data) < size:
        try:
            piece = connection.recv(size - len(data))
        except TimeoutError:
            earlier, cpu_seconds = cpu_seconds, time.clock_gettime(clock)
            if cpu_seconds == earlier:
                raise TimeoutError(f"it did nothing for {IDLE_SECONDS_MAX:g} s") from None
            continue
        if not piece:
            raise ChildProcessError("it was killed, or has exited")
        data += piece
    return bytes(data)


def end_child(process_id: int) -> None:
    """Kill a child, and block until it is gone."""
    with suppress(ChildProcessError, ProcessLookupError):  # the application has already reaped the child
        # Check first that the child still runs, because another process may have reused the id of a reaped child.
        if not os.waitpid(process_id, os.WNOHANG)[0]:
            os.kill(process_id, signal.SIGKILL)
            os.waitpid(process_id, 0)


def _run_child(produce: Callable[[], Iterator[bytes]], output: socket.socket) -> NoReturn:
    try:
        gc.disable()  # a collection would copy every page, and run the application's finalizers
        _disable_descriptors(kept=output.fileno())
        # The alarm ends a child that loops forever, or that hangs after its parent has died.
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
    """Release all inherited files, locks and connections, except for the descriptor `kept`.

    Each descriptor is replaced with one that fails every read and write. If it were closed instead, a new file could
    get its number, and an inherited object could write to that file.
    """
    unusable = os.open(os.devnull, getattr(os, "O_PATH"))  # noqa: B009  # the type stubs of other systems lack it
    for descriptor in {*map(int, os.listdir("/proc/self/fd"))} - {kept, unusable}:
        os.dup2(unusable, descriptor)
