"""Keeps Windows and Linux out of each other's data directories, although neither sees the other's locks.

WSL, Docker Desktop and Wine let both systems reach one directory. They share only its files, so each system records in
a file of its own that it uses the directory. That record is its *claim*:

- On POSIX, the claim is the text of `lock`, until the holder appends a line that releases it. Releases up to 0.9 write
  the same text, so Windows respects them too.
- On Windows, the claim is the file `lock-windows`. The holder also marks its text in `lock`, which is then no claim.

A process that holds its own system's lock checks the other claim, writes its own, and then checks again. Of two
processes that start together, at least one therefore sees the other. If both do, Windows withdraws. `lock-windows` is
empty until Windows has made its second check, and POSIX waits for that decision.

A claim never expires, because a paused holder looks like a dead one. After a kill, the holder's own system takes the
claim over, and the other system names the file to delete.
"""

import os
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Final

from copycat.errors import DirectoryInUseError
from copycat.util import system
from copycat.util.system.directory import PinnedDirectory

LOCK_FILE: Final = "lock"
WINDOWS_LOCK_FILE: Final = "lock-windows"
CLIENTS_DIRECTORY: Final = "clients"
LOCK_FILE_BYTES_MAX: Final = 4096

WINDOWS_LINE: Final = "on Windows"
RELEASED_LINE: Final = "released"
"""The last line of a claim that has ended, and the first line of the last-will file of a client that has closed."""
HANDED_OVER_LINE: Final = "released to its clients"
"""The last line of a claim that stays in force while the directory has clients, because one of them will take over."""

DECISION_POLL_SECONDS: Final = 0.01
DECISION_POLLS_MAX = 100


class OtherSystemError(DirectoryInUseError):
    """A process on a system whose locks are invisible here has claimed the directory.

    Attributes:
        holder: A description of that process.
    """

    holder = ""


def _is_locked(descriptor: int) -> bool:
    if not system.try_lock(descriptor, shared=True):
        return True
    system.unlock(descriptor)
    return False


def _is_not_released(descriptor: int) -> bool:
    return not system.read_at(descriptor, LOCK_FILE_BYTES_MAX, 0).startswith(RELEASED_LINE.encode())


class _Claim:
    """One system's claim on an open directory. Every method may raise OSError.

    Attributes:
        lock_file_lines: The lines that this system adds to the lock file.
    """

    lock_file_lines: tuple[str, ...] = ()

    def __init__(self, directory: PinnedDirectory) -> None:
        self._directory = directory

    def _read(self, name: str) -> str | None:
        # Shared folders may cache that a name is missing, so this lists the directory instead of looking the name up.
        if name not in self._directory.list(self._directory.path):
            return None
        try:
            descriptor = self._directory.open(f"{self._directory.path}/{name}", os.O_RDONLY)
        except FileNotFoundError:
            return None
        try:
            return system.read_at(descriptor, LOCK_FILE_BYTES_MAX, 0).decode("utf-8", "replace")
        finally:
            os.close(descriptor)

    def _remove(self, name: str) -> None:
        with suppress(OSError), self._directory.resolve_path(f"{self._directory.path}/{name}") as (found, dir_fd):
            system.remove(found, dir_fd)

    def _has_clients(self, is_in_use: Callable[[int], bool]) -> bool:
        """Return whether `is_in_use` accepts the descriptor of any client's last-will file."""
        folder = f"{self._directory.path}/{CLIENTS_DIRECTORY}"
        with suppress(FileNotFoundError, NotADirectoryError):
            for name in self._directory.list(folder):
                if not name.startswith("copycat-"):  # those are temporary or removed files
                    with suppress(FileNotFoundError), ExitStack() as stack:
                        descriptor = self._directory.open(f"{folder}/{name}", os.O_RDONLY)
                        stack.callback(os.close, descriptor)
                        if is_in_use(descriptor):
                            return True
        return False

    def _require_released(self, text: str, where: str, file: str) -> None:
        first, *notes = text.splitlines() or ["a process that is starting"]
        if RELEASED_LINE in notes or (HANDED_OVER_LINE in notes and not self._has_clients(_is_not_released)):
            return
        holder = f"the clients of {first} on {where}" if HANDED_OVER_LINE in notes else f"{first} on {where}"
        error = OtherSystemError(
            f"{self._directory.path} is in use by {holder}, and only one system can use a directory at a time: stop "
            "that program, or let both connect to a `copycat server`. If it has already ended, or this directory is a "
            f"copy, delete {os.path.join(self._directory.path, file)}"
        )
        error.holder = holder
        raise error


class PosixClaim(_Claim):
    """The claim of Linux or macOS."""

    def require_no_rival(self) -> None:
        """Raise OtherSystemError if the other system has claimed the directory. This writes nothing."""
        text = self._read(WINDOWS_LOCK_FILE)
        for _ in range(DECISION_POLLS_MAX):
            if text != "":
                break
            time.sleep(DECISION_POLL_SECONDS)
            text = self._read(WINDOWS_LOCK_FILE)
        if text is not None:
            self._require_released(text, "Windows", WINDOWS_LOCK_FILE)

    def acquire(self, holder: str) -> None:
        """Take the steps that precede writing the lock file, or raise OtherSystemError."""
        self.require_no_rival()

    def confirm(self) -> None:
        """Take the steps that follow writing the lock file, or raise OtherSystemError."""
        try:
            self.require_no_rival()
        except OtherSystemError:
            self._remove(LOCK_FILE)  # the other system's holder recreates it
            raise
        self._remove(WINDOWS_LOCK_FILE)  # this system's clients would put a handed-over claim back in force

    def renew(self) -> None:
        """Restore the claim if it was deleted. The caller restores the lock file."""

    def release(self, *, is_shared: bool) -> str:
        """End the claim, and return the text that the caller must append to the lock file."""
        return f"{HANDED_OVER_LINE if is_shared and self._has_clients(_is_locked) else RELEASED_LINE}\n"


class WindowsClaim(_Claim):
    """The claim of Windows. `PosixClaim` documents the methods."""

    lock_file_lines = (WINDOWS_LINE,)
    _holder = ""  # empty unless this process has the claim

    def require_no_rival(self) -> None:
        text = self._read(LOCK_FILE) or ""
        if text.startswith("pid ") and WINDOWS_LINE not in text.splitlines():
            self._require_released(text, "Linux or macOS", LOCK_FILE)

    def _write(self, text: str) -> None:
        descriptor = self._directory.open(f"{self._directory.path}/{WINDOWS_LOCK_FILE}", os.O_RDWR | os.O_CREAT)
        try:
            data = text.encode()
            system.write_at(descriptor, data, 0)
            os.ftruncate(descriptor, len(data))
        finally:
            os.close(descriptor)

    def acquire(self, holder: str) -> None:
        self.require_no_rival()
        try:
            self._write("")
            self.require_no_rival()
            self._write(f"{holder}\n")
        except BaseException:
            self._remove(WINDOWS_LOCK_FILE)
            raise
        self._holder = holder

    def confirm(self) -> None:
        for path in (self._directory.path, f"{self._directory.path}/{CLIENTS_DIRECTORY}"):
            self._directory.remove_leftovers(path)

    def renew(self) -> None:
        if self._holder and self._read(WINDOWS_LOCK_FILE) is None:
            self.acquire(self._holder)

    def release(self, *, is_shared: bool) -> str:
        holder, self._holder = self._holder, ""
        if holder and is_shared and self._has_clients(_is_locked):
            self._write(f"{holder}\n{HANDED_OVER_LINE}\n")
        elif holder:
            self._remove(WINDOWS_LOCK_FILE)
        return ""


Claim: type[PosixClaim | WindowsClaim] = WindowsClaim if sys.platform == "win32" else PosixClaim
