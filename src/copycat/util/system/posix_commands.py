"""The POSIX side of what only the `copycat` command needs: standard streams, file names and child processes."""

import atexit
import os
import resource
import select
import shlex
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Final, NoReturn

__all__ = [
    "ATOMIC_PIPE_BYTES", "HAS_LD_PRELOAD", "HAS_PRLIMIT", "POOL_WORKERS_MAX", "cpu_seconds", "interrupt_on_sigterm",
    "is_valid_file_name", "join_command", "limit_file_size", "open_stream_nowait", "prepare_standard_streams",
    "shield_children_from_interrupts", "write_to_stream",
]  # fmt: skip

HAS_LD_PRELOAD: Final[bool] = sys.platform == "linux"
"""Whether a library that LD_PRELOAD names can replace the functions of the C library."""
HAS_PRLIMIT: Final[bool] = hasattr(resource, "prlimit")
"""Whether `limit_file_size` works."""

ATOMIC_PIPE_BYTES: Final[int] = select.PIPE_BUF
"""The size of the largest write to a pipe that is not interleaved with the writes of other processes."""
POOL_WORKERS_MAX: Final[int] = sys.maxsize
"""The largest number of workers that a `ProcessPoolExecutor` accepts."""

CLEANUP_SECONDS_MAX: Final = 8
"""How long a command may clean up after SIGTERM. Docker sends SIGKILL after 10 s, and `timeout` never does."""

write_to_stream = os.write
join_command = shlex.join


def interrupt_on_sigterm() -> None:
    """Make SIGTERM act like Ctrl-C, and let the process die of that signal once it has cleaned up.

    A service manager would count an exit with status 143 as a failure. Only the first SIGTERM acts, because `timeout`
    sends two.
    """
    if signal.getsignal(signal.SIGTERM) is signal.SIG_IGN:
        return
    process_id = os.getpid()
    is_terminated = False

    def interrupt(_number: int, frame: FrameType | None) -> None:
        nonlocal is_terminated
        if os.getpid() != process_id:  # a forked child
            _die_of_sigterm()
        if is_terminated:
            return
        is_terminated = True
        signal.signal(signal.SIGALRM, _die_of_sigterm)
        signal.alarm(CLEANUP_SECONDS_MAX)
        _interrupt_main_thread(frame)

    atexit.register(lambda: is_terminated and _die_of_sigterm())  # handlers that are registered later run first
    if process_id == 1:  # replace the handler that exits at once, so that `asyncio.run` installs its own
        signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, interrupt)


def _interrupt_main_thread(frame: FrameType | None) -> None:
    """Do what SIGINT does now. If that signal is ignored, as in a shell's step after `&`, raise KeyboardInterrupt."""
    if callable(handler := signal.getsignal(signal.SIGINT)):
        handler(signal.SIGINT, frame)
        return
    try:
        loop = sys.modules["asyncio"].get_running_loop()  # a command that has not imported it has no loop
    except KeyError, AttributeError, RuntimeError:
        raise KeyboardInterrupt from None
    loop.call_soon_threadsafe(signal.default_int_handler, signal.SIGINT, None)  # between two steps of tasks


def _die_of_sigterm(*_: object) -> NoReturn:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.raise_signal(signal.SIGTERM)
    os._exit(128 + signal.SIGTERM)  # PID 1 cannot die of a signal


def prepare_standard_streams() -> None:
    """Make the standard streams pass text unchanged, and raise BrokenPipeError once their reader is gone.

    On POSIX they do so already.
    """


def open_stream_nowait(path: str) -> int:
    """Open a named pipe or a device for blocking writes, and return its descriptor.

    Raises:
        OSError: With ENXIO if no process reads the pipe yet.
    """
    descriptor = os.open(path, os.O_WRONLY | os.O_NONBLOCK)
    os.set_blocking(descriptor, True)
    return descriptor


def is_valid_file_name(name: str) -> bool:
    """Return whether `name` denotes an ordinary file when it is joined to a directory."""
    return "/" not in name


@contextmanager
def shield_children_from_interrupts() -> Iterator[None]:
    """Keep Ctrl-C from ever reaching the processes that are started within the `with` block."""
    from multiprocessing import resource_tracker  # most commands start no process

    resource_tracker.ensure_running()  # otherwise the first process starts it, which unblocks the signal
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})


def cpu_seconds(process_id: int) -> float | None:
    """Return the user and system CPU time of all threads of a process, or None if /proc does not provide it."""
    try:
        stat = Path(f"/proc/{process_id}/stat").read_text()
    except OSError:
        return None
    # Fields 14 and 15, counted after the name, which may itself hold spaces and parentheses.
    fields = stat.rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def limit_file_size(process_id: int, size: int | None) -> None:
    """Limit the size of the files that another process writes. None lifts the limit. It needs `HAS_PRLIMIT`."""
    _, hard = resource.prlimit(process_id, resource.RLIMIT_FSIZE)
    resource.prlimit(process_id, resource.RLIMIT_FSIZE, (hard if size is None else size, hard))
