"""Handles FILE arguments, which may name a regular file, a symbolic link, a pipe, or `-` for stdin or stdout.

Backups and exports are read more than once, and are written under a temporary name until they are complete. A stream
supports neither, so it is copied to or from a temporary file.
"""

import errno
import os
import stat
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from shutil import copyfileobj
from typing import IO, Final, TextIO

from copycat.errors import CopycatError, StorageError
from copycat.util.waiting import Backoff

STDIO_NAME: Final = "-"

PIPE_READER_TIMEOUT_SECONDS: Final = 10.0
"""How long to wait for a process to open a named pipe for reading, so that a nightly job fails rather than hangs."""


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
            descriptor = os.open(name, os.O_WRONLY | os.O_NONBLOCK)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            if time.monotonic() > deadline:
                raise OSError(error.errno, "no process reads it") from error
            backoff.sleep_blocking()
            continue
        os.set_blocking(descriptor, True)
        return open(descriptor, "wb")


def is_stdout(name: str) -> bool:
    """Return whether `name` refers to stdout: `-`, /dev/stdout, or the file to which stdout is redirected."""
    try:
        return name == STDIO_NAME or os.path.samestat(os.stat(name), os.fstat(1))
    except OSError:
        return False


def stream_for_status_messages(name: str | None) -> TextIO:
    """Return the stream for status messages: stderr if the output file `name` is stdout, and stdout otherwise."""
    return sys.stderr if name is not None and is_stdout(name) else sys.stdout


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
