"""Handles FILE arguments, which may name a regular file, a symbolic link, a pipe, or `-` for stdin or stdout.

Backups and exports are read more than once, and are written under a temporary name until they are complete. A stream
supports neither, so it is copied to or from a temporary file.
"""

import errno
import os
import stat
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from pathlib import Path
from shutil import copyfileobj
from typing import IO, Final, TextIO

from copycat.cli.command import SettingError, make_boolean_setting
from copycat.errors import CopycatError, StorageError
from copycat.util.system.commands import is_valid_file_name, open_stream_nowait
from copycat.util.waiting import Backoff

STDIO_NAME: Final = "-"

PIPE_READER_TIMEOUT_SECONDS: Final = 10.0
"""How long to wait for a process to open a named pipe for reading, so that a nightly job fails rather than hangs."""

KEEP_LIFETIMES_SETTING: Final = make_boolean_setting(
    "keep-lifetimes", "do not shorten lifetimes and delays by the age of the file, for example if a clock is wrong"
)


def describe_file_age(seconds: float, expired: int) -> str:
    """Say how old the state in a backup or an export is, and how many of its entries have expired since."""
    return f"age {timedelta(seconds=int(seconds))}, expired entries {expired:,}"


@contextmanager
def rereadable_input_path(name: str) -> Iterator[str]:
    """Yield a path from which the input `name` can be read repeatedly.

    A stream, such as stdin or a pipe, is first copied to a temporary file. Any other name is yielded unchanged, even if
    it does not exist.

    Raises:
        StorageError: If the stream cannot be read.
    """
    if name != STDIO_NAME and not _is_stream(name):
        yield name
        return
    if name == STDIO_NAME and sys.stdin is None:
        raise StorageError("stdin is closed: name a file, or redirect one with <")
    with _temporary_file_path(name) as path:
        try:
            with (
                open(path, "wb") as copy,
                nullcontext(sys.stdin.buffer) if name == STDIO_NAME else open(name, "rb") as source,
            ):
                copyfileobj(source, copy)
        except OSError as error:
            raise StorageError(f"{name} cannot be copied: {error.strerror}; set TMPDIR to another directory") from error
        yield path


@contextmanager
def writable_output_path(name: str) -> Iterator[str]:
    """Yield the path to which the output for `name` should be written.

    A symbolic link is resolved. For a stream, such as stdout or a pipe, the path is a temporary file, which is copied
    to the stream if the `with` block succeeds.

    Raises:
        StorageError: If the stream cannot be written.
    """
    is_out = is_stdout(name)
    if not (is_out or _is_stream(name)):
        yield os.path.realpath(name) if os.path.islink(name) else name
        return
    if is_out and sys.stdout is None:
        raise StorageError("stdout is closed: name a file")
    with _temporary_file_path(name) as path:
        yield path
        try:
            with (
                open(path, "rb") as whole,
                nullcontext(sys.stdout.buffer) if is_out else _open_stream_for_writing(name) as target,
            ):
                copyfileobj(whole, target)
                target.flush()
        except BrokenPipeError:
            raise
        except OSError as error:
            raise StorageError(f"{name} cannot be written: {error.strerror}; the output is incomplete") from error


def _open_stream_for_writing(name: str) -> IO[bytes]:
    """Open a stream for writing. For a named pipe, wait until another process opens it for reading.

    Raises:
        OSError: If the stream cannot be opened, or no reader appears within `PIPE_READER_TIMEOUT_SECONDS`.
    """
    backoff = Backoff(0.05)
    deadline = time.monotonic() + PIPE_READER_TIMEOUT_SECONDS
    while True:
        try:
            return open(open_stream_nowait(name), "wb")
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            if time.monotonic() > deadline:
                raise OSError(error.errno, "no process reads it") from error
            backoff.sleep_blocking()


def is_stdout(name: str) -> bool:
    """Return whether `name` refers to stdout: `-`, /dev/stdout, or the file to which stdout is redirected."""
    try:
        return name == STDIO_NAME or is_same_file(os.stat(name), os.fstat(1))
    except OSError:
        return False


def is_same_file(one: os.stat_result, other: os.stat_result) -> bool:
    """Return whether two results of `stat` are known to describe one file.

    Windows reports the inode number 0 for all pipes and devices, which `os.path.samestat` would take for one file.
    """
    return one.st_ino != 0 and os.path.samestat(one, other)


def stream_for_status_messages(name: str | None) -> TextIO:
    """Return the stream for status messages: stderr if the output file `name` is stdout, and stdout otherwise."""
    return sys.stderr if name is not None and is_stdout(name) else sys.stdout


def require_distinct_file_names(names: Iterable[str], suffix: str = "") -> None:
    """Check that each of these members or users can have a file of its own, which is named after it.

    Raises:
        SettingError: If this system reserves a name, or does not distinguish two names.
    """
    seen: dict[str, str] = {}
    for name in names:
        if not is_valid_file_name(name + suffix):
            raise SettingError(f"{name + suffix!r} cannot be the name of a file on this system: rename {name!r}")
        if (other := seen.setdefault(os.path.normcase(name), name)) != name:
            raise SettingError(f"{other!r} and {name!r} would have the same file on this system: rename one of them")


def _is_stream(name: str) -> bool:
    try:
        mode = os.stat(name).st_mode
    except OSError:
        return False
    return not (stat.S_ISREG(mode) or stat.S_ISDIR(mode))


@contextmanager
def _temporary_file_path(name: str) -> Iterator[str]:
    """Yield a path in a private temporary directory, which is removed afterwards.

    If the `with` block raises a CopycatError, the temporary path in its message is replaced with `name`.
    """
    from copycat.portable.exporting import temporary_directory  # imported lazily: few commands need it

    with temporary_directory() as directory:
        path = str(Path(directory) / "file")
        try:
            yield path
        except CopycatError as error:
            error.args = tuple(str(each).replace(path, name) for each in error.args)
            raise
