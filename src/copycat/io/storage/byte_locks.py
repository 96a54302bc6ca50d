"""Locks on single bytes of a file. By default, no child process inherits them, even if C code forks it.

POSIX record locks belong to a process. The process cannot see its own locks, and loses all of them when it closes any
descriptor of the file. All users in a process therefore share one descriptor, and a table of the bytes that they hold.

Other code can still open and close the file. On Linux, an *inheritable* lock survives that, because it belongs to the
open file description. But after its process is killed, it lasts as long as any child that C code has forked.

Source: fcntl(2), "Advisory record locking" and "Open file description locks".
"""

import os
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from copycat.util import system
from copycat.util.gate import close_descriptor, new_lock
from copycat.util.open_files import open_protected_from_forks, unprotect_descriptor


class ByteLockFile:
    """One user's access to the byte locks of a file. Its locks exclude all other users, in any process.

    Garbage collection releases its locks, as it would close a file object.

    Args:
        stat_file: Returns the status of the file, without opening it.
        open_file: Opens the file for writing, creating it if necessary, and returns its descriptor.

    Raises:
        OSError: If the file cannot be opened.
    """

    def __init__(self, stat_file: Callable[[], os.stat_result], open_file: Callable[[], int]) -> None:
        self._offsets: dict[int, bool] = {}  # whether each lock is inheritable
        self._process = _processes.setdefault(os.getpid(), _ProcessFiles())
        with self._process.mutex:
            file = None
            with suppress(FileNotFoundError):
                file = self._process.files.get(_identify(stat_file()))
            if file is None:
                file = _OpenFile(open_protected_from_forks(open_file))
                self._process.files[file.identity] = file
            file.user_count += 1
        self._file = file

    def try_lock(self, offset: int, is_inheritable: bool = False) -> bool:
        """Lock a byte without waiting, and return False if another user holds it.

        Raises:
            OSError: If the file system cannot lock bytes.
        """
        file = self._file
        if file.owners.setdefault(offset, id(self)) != id(self):
            return False
        is_locked = False
        try:
            is_locked = system.try_lock_byte(file.descriptor, offset, is_inheritable)
        finally:
            if is_locked:
                self._offsets[offset] = is_inheritable
            else:
                del file.owners[offset]
        return is_locked

    def unlock(self, offset: int) -> None:
        """Unlock a byte that this user holds."""
        is_inheritable = self._offsets.pop(offset)
        try:
            system.unlock_byte(self._file.descriptor, offset, is_inheritable)
        finally:
            del self._file.owners[offset]

    def close(self) -> None:
        """Stop using the file. Call this once, after unlocking all bytes."""
        if _processes.get(os.getpid()) is not self._process:
            return  # a forked child may have locks of its own on the file
        with self._process.mutex:
            self._file.user_count -= 1
            if not self._file.user_count:
                del self._process.files[self._file.identity]
                unprotect_descriptor(self._file.descriptor)
                close_descriptor(self._file.descriptor)

    def __del__(self) -> None:
        # The descriptor stays open, because a collection may interrupt another user that is about to share it.
        if self._offsets and _processes.get(os.getpid()) is self._process:
            for offset in self._offsets.copy():
                with suppress(OSError):
                    self.unlock(offset)


class _OpenFile:
    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.identity = _identify(os.fstat(descriptor))
        self.owners: dict[int, int] = {}  # the `id` of each locked byte's user, by offset
        self.user_count = 0


class _ProcessFiles:
    def __init__(self) -> None:
        self.mutex = new_lock()
        self.files: dict[tuple[int, int], _OpenFile] = {}


_processes: Final[dict[int, _ProcessFiles]] = {}
"""The open files by process id, so that a forked child starts with no locks and a free mutex."""


def _identify(status: os.stat_result) -> tuple[int, int]:
    return status.st_dev, status.st_ino
