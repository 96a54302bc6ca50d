"""The files that a command is given: `-` is stdin or stdout, a link leads to a file, and a pipe is read or written.

Backups and exports are read more than once, and written aside until they are whole. So a stream is copied.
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

STREAM: Final = "-"

READER_SECONDS: Final = 10.0
"""So long a pipe may have no reader: a job of the night should fail, not hang."""


@contextmanager
def readable(name: str) -> Iterator[str]:
    """The path of a file with what is at `name`; files, directories and names without either as they are.

    Raises StorageError for a stream that cannot be read.
    """
    if name != STREAM and not _is_stream(name):
        yield name
        return
    if name == STREAM and sys.stdin is None:
        raise StorageError("stdin is closed: name a file, or lead one there with <")
    with _aside(name) as path:
        try:
            with (
                open(path, "wb") as copy,
                nullcontext(sys.stdin.buffer) if name == STREAM else open(name, "rb") as source,
            ):
                copyfileobj(source, copy)
        except OSError as error:
            raise StorageError(f"{name} cannot be copied: {error.strerror}; name a directory as TMPDIR") from error
        yield path


@contextmanager
def writable(name: str) -> Iterator[str]:
    """The path at which to write what is to be at `name`: where a link leads, and for a stream a new file, which is
    copied there when the `with` ends well. Raises StorageError."""
    is_out = is_stdout(name)
    if not (is_out or _is_stream(name)):
        yield os.path.realpath(name) if os.path.islink(name) else name
        return
    if is_out and sys.stdout is None:
        raise StorageError("stdout is closed: name a file")
    with _aside(name) as path:
        yield path
        try:
            with open(path, "rb") as whole, nullcontext(sys.stdout.buffer) if is_out else _opened(name) as target:
                copyfileobj(whole, target)
                target.flush()
        except BrokenPipeError:
            raise
        except OSError as error:
            raise StorageError(f"{name} cannot be written: {error.strerror}; what is there is not whole") from error


def _opened(name: str) -> IO[bytes]:
    """Open a stream for writing. A pipe is, once another process reads it. Raises OSError when none does for long."""
    pauses = Backoff(0.05)
    until = time.monotonic() + READER_SECONDS
    while True:
        try:
            descriptor = os.open(name, os.O_WRONLY | os.O_NONBLOCK)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            if time.monotonic() > until:
                raise OSError(error.errno, "no process reads it") from error
            pauses.block()
            continue
        os.set_blocking(descriptor, True)
        return open(descriptor, "wb")


def is_stdout(name: str) -> bool:
    """Whether this names stdout: `-`, /dev/stdout, or the file to which a shell leads it."""
    try:
        return name == STREAM or os.path.samestat(os.stat(name), os.fstat(1))
    except OSError:
        return False


def beside(name: str | None) -> TextIO:
    """Return where messages go while this is written: not among what it has."""
    return sys.stderr if name is not None and is_stdout(name) else sys.stdout


def _is_stream(name: str) -> bool:
    try:
        mode = os.stat(name).st_mode
    except OSError:
        return False
    return not (stat.S_ISREG(mode) or stat.S_ISDIR(mode))


@contextmanager
def _aside(name: str) -> Iterator[str]:
    """The path of a file that only this user can read, for as long as it is needed. Errors call it by this name."""
    from copycat.portable.exporting import temporary_directory  # here, for it brings what few commands need

    with temporary_directory() as directory:
        path = str(Path(directory) / "file")
        try:
            yield path
        except CopycatError as error:
            error.args = tuple(str(each).replace(path, name) for each in error.args)
            raise
