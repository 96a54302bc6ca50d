"""The Windows side of what only the `copycat` command needs. `posix_commands` documents each name.

Source: Microsoft's pages on SetConsoleMode, SetConsoleCtrlHandler and "Naming Files, Paths, and Namespaces".
"""

import ctypes
import errno
import io
import msvcrt
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from ctypes.wintypes import DWORD, HANDLE
from typing import Any, Final

assert sys.platform == "win32"  # makes mypy skip this module on other systems

__all__ = [
    "ATOMIC_PIPE_BYTES", "HAS_LD_PRELOAD", "HAS_PRLIMIT", "POOL_WORKERS_MAX", "cpu_seconds", "interrupt_on_sigterm",
    "is_valid_file_name", "join_command", "limit_file_size", "open_stream_nowait", "prepare_standard_streams",
    "shield_children_from_interrupts", "write_to_stream",
]  # fmt: skip

HAS_LD_PRELOAD: Final[bool] = False
HAS_PRLIMIT: Final[bool] = False
ATOMIC_PIPE_BYTES: Final[int] = 512  # Windows promises nothing, so this is the least that POSIX does
POOL_WORKERS_MAX: Final[int] = 61

ENABLE_VIRTUAL_TERMINAL_PROCESSING: Final = 0x4

join_command = subprocess.list2cmdline

_kernel = ctypes.WinDLL("kernel32")


class _RedirectedOutput(io.FileIO):
    """A file or a pipe. The C library reports a pipe whose reader is gone as an invalid argument."""

    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if error.errno == errno.EINVAL:
                raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from error
            raise


def interrupt_on_sigterm() -> None:
    """Do nothing, because other processes cannot send SIGTERM."""


def prepare_standard_streams() -> None:
    """Use UTF-8 and untranslated line breaks for files and pipes, and let the console interpret escape sequences.

    Python would use the legacy code page, which cannot represent most text. PYTHONIOENCODING still takes precedence.
    """
    is_encoding_chosen = bool(os.environ.get("PYTHONIOENCODING", "").partition(":")[0])
    if isinstance(sys.stdin, io.TextIOWrapper) and not sys.stdin.isatty():
        # PowerShell may begin what it pipes with a byte order mark.
        encoding = sys.stdin.encoding if is_encoding_chosen else "utf-8-sig"
        sys.stdin.reconfigure(encoding=encoding, errors=sys.stdin.errors, newline="\n")
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is None or stream is not getattr(sys, f"__{name}__"):
            continue
        handle = HANDLE(msvcrt.get_osfhandle(stream.fileno()))
        mode = DWORD()
        if _kernel.GetConsoleMode(handle, ctypes.byref(mode)):
            _kernel.SetConsoleMode(handle, mode.value | ENABLE_VIRTUAL_TERMINAL_PROCESSING)
            continue
        stream.flush()
        replacement = io.TextIOWrapper(
            io.BufferedWriter(_RedirectedOutput(stream.fileno(), "w", closefd=False)),
            stream.encoding if is_encoding_chosen else "utf-8",
            stream.errors,
            newline="\n",
            line_buffering=stream.line_buffering or stream.write_through,
        )
        setattr(sys, name, replacement)
        setattr(sys, f"__{name}__", replacement)


def write_to_stream(descriptor: int, data: bytes | memoryview) -> int:
    """Write like `os.write`, which would make a console interpret UTF-8 in its legacy code page."""
    with open(descriptor, "wb", buffering=0, closefd=False) as stream:
        return stream.write(data)


def open_stream_nowait(path: str) -> int:
    """Open a device or a named pipe, which exists only while it has a reader."""
    return os.open(path, os.O_WRONLY | os.O_BINARY)


def is_valid_file_name(name: str) -> bool:
    """Refuse the names of devices, reserved characters such as the colon, and endings that Windows drops."""
    return not re.search(r'[<>:"/\\|?*]|[. ]$|^(con|prn|aux|nul|com\d|lpt\d)(\.|$)', name, re.IGNORECASE)


@contextmanager
def shield_children_from_interrupts() -> Iterator[None]:
    """Ignore Ctrl-C within the `with` block, because new processes inherit that setting."""
    _kernel.SetConsoleCtrlHandler(None, True)
    try:
        yield
    finally:
        _kernel.SetConsoleCtrlHandler(None, False)


def cpu_seconds(process_id: int) -> float | None:
    """Return None, because there is no /proc."""
    return None


def limit_file_size(process_id: int, size: int | None) -> None:
    """Raise OSError, because Windows has no such limit."""
    raise OSError(errno.ENOTSUP, "Windows cannot limit the size of a process's files")
