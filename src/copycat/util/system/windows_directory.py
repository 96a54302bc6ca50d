"""The Windows side of `directory`. `posix_directory` documents each name.

Windows has no paths relative to an open directory, but it does not let anyone move or remove a directory that is open.
"""

import contextlib
import errno
import os
import sys
from collections.abc import Iterator

from copycat.util.system import windows

assert sys.platform == "win32"  # makes mypy skip this module on other systems

__all__ = ["PinnedDirectory", "make_directory"]


class WindowsPinnedDirectory:
    """An open directory that is accessed by its real path, so that it stays the same if a link to it is switched."""

    def __init__(self, path: str, identity_file: str = "") -> None:
        self.path = path
        self._stem = path.rstrip("/\\")
        self._real_path = os.path.abspath(path)
        with contextlib.suppress(OSError):  # some drivers cannot report the real path
            self._real_path = os.path.realpath(windows.native_path(path))
        self._identity_path = identity_file and self._resolve(f"{self._stem}/{identity_file}")
        self._identity: os.stat_result | None = None
        self.descriptor = windows.open_file(self._real_path, windows.DIRECTORY_FLAGS)

    def contains_path(self, path: str) -> bool:
        """Return whether `path` is this directory's path or a path below it."""
        return path == self.path or path.startswith((f"{self._stem}/", f"{self._stem}\\"))

    @property
    def is_at_original_path(self) -> bool:
        """Whether `path` still refers to this directory, and its data has not been removed or replaced with a copy."""
        try:
            if not os.path.samestat(os.stat(windows.native_path(self.path)), os.fstat(self.descriptor)):
                return False
            if self._identity is not None:
                return os.path.samestat(os.stat(self._identity_path), self._identity)
        except FileNotFoundError, NotADirectoryError:
            return False
        with contextlib.suppress(FileNotFoundError):  # no member has started here yet
            self._identity = os.stat(self._identity_path)
        return True

    def _resolve(self, path: str) -> str:
        return windows.native_path(os.path.join(self._real_path, path[len(self._stem) :].lstrip("/\\")))

    @contextlib.contextmanager
    def resolve_path(self, path: str) -> Iterator[tuple[str, int | None]]:
        """Yield the real path of `path`, and no descriptor."""
        yield self._resolve(path), None

    def open(self, path: str, flags: int) -> int:
        """Open a file in this directory like `os.open`."""
        return windows.open_file(self._resolve(path), flags)

    def list(self, path: str) -> "list[str]":
        """Return the names in this directory or in a subdirectory."""
        return windows.list_directory(self._resolve(path))

    def disk_space(self) -> tuple[int, int]:
        """Return the available bytes and the total bytes of this directory's file system."""
        return windows.disk_space(self._real_path)

    def make_directory(self, path: str) -> None:
        """Create a subdirectory, unless it already exists."""
        windows.create_private_directory(self._resolve(path))

    def remove_leftovers(self, path: str) -> None:
        """Delete the files that `remove` renamed but did not delete, because of a kill or a virus scanner."""
        with contextlib.suppress(OSError):
            for name in os.listdir(self._resolve(path)):
                if name.startswith(windows.REMOVED_NAME_PREFIX):
                    with contextlib.suppress(OSError):  # it is still open
                        os.unlink(self._resolve(f"{path}/{name}"))

    def close(self) -> None:
        """Close the directory. It is safe to call this twice."""
        descriptor, self.descriptor = self.descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)


PinnedDirectory = WindowsPinnedDirectory


def make_directory(path: str, group: int | None = None, *, is_ancestor: bool = False) -> None:
    """Create a private directory in an existing parent, unless it already exists. Windows has no `group=`."""
    if os.path.isfile(parent := os.path.dirname(path)):  # Windows would report that the parent is missing
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), parent)
    windows.create_private_directory(path)
