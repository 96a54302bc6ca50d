"""The POSIX side of `directory`."""

import contextlib
import errno
import os
import stat
import time
from collections.abc import Callable, Iterator

from copycat.errors import ConfigurationError
from copycat.util.gate import close_descriptor, new_lock
from copycat.util.open_files import open_protected_from_forks, unprotect_descriptor
from copycat.util.system.owners import (
    GROUP_MARKER_FILE,
    TEMPORARY_NAME_PREFIX,
    UNCHANGED_ID,
    Owner,
    owner_for_new_files,
    set_owner_by_name,
)
from copycat.util.system.posix import DIRECTORY_FLAGS, disk_space
from copycat.util.system.unsupported import suppress_unsupported_errors

__all__ = ["PinnedDirectory", "make_directory"]

TEMPORARY_FILE_EXPIRY_SECONDS = 600.0
"""The age after which a temporary file is assumed to have been left by a killed process, and is removed."""


class PinnedDirectory:
    """An open directory that is accessed by descriptor, so that it stays the same directory if its path changes.

    Operators move, delete and replace directories while programs use them, for example with `rm -r`, by switching a
    symbolic link, or by unmounting a volume. A process therefore opens its directory once, and accesses every file
    relative to that descriptor. `is_at_original_path` reports whether other processes still find the same data at
    `path`.

    Symbolic links inside the directory are never followed. Files that root creates there are given to the directory's
    owner. In a directory that is shared with a group, every new file is given to that group.

    Source: openat(2).

    Args:
        path: The directory.
        identity_file: The name of a file that is never replaced, so that a new inode shows that the data was swapped.

    Attributes:
        descriptor: The directory's file descriptor, or -1 after `close`.

    Raises:
        OSError: If the directory cannot be opened.
    """

    def __init__(self, path: str, identity_file: str = "") -> None:
        self.path = path
        self._identity_file = identity_file
        self._path_prefix = path.rstrip("/") + "/"
        self.descriptor = open_protected_from_forks(lambda: os.open(path, DIRECTORY_FLAGS))
        self._identity_descriptor = -1  # held open, so that no other file can reuse its inode number
        self._identity_open_lock = new_lock()

    def contains_path(self, path: str) -> bool:
        """Return whether `path` is this directory's path or a path below it."""
        return path == self.path or path.startswith(self._path_prefix)

    @property
    def is_at_original_path(self) -> bool:
        """Whether `path` still refers to this directory, and its data has not been removed or replaced with a copy.

        Raises:
            OSError: If that cannot be determined.
        """
        try:
            if not os.path.samestat(os.stat(self.path), os.fstat(self.descriptor)):
                return False
            if self._identity_descriptor >= 0:
                there = os.stat(self._identity_file, dir_fd=self.descriptor, follow_symlinks=False)
                return os.path.samestat(there, os.fstat(self._identity_descriptor))
        except FileNotFoundError, NotADirectoryError:
            return False
        with self._identity_open_lock:
            if self._identity_descriptor < 0:
                path = f"{self._path_prefix}{self._identity_file}"
                with contextlib.suppress(FileNotFoundError):  # no member has started here yet
                    self._identity_descriptor = open_protected_from_forks(
                        lambda: self.open(path, os.O_RDONLY | os.O_CLOEXEC)
                    )
        return True

    @contextlib.contextmanager
    def resolve_path(self, path: str) -> Iterator[tuple[str, int]]:
        """Yield the file name of `path` and a descriptor of its parent directory, without following symbolic links."""
        *folders, name = path[len(self._path_prefix) :].split("/")
        dir_fd = self.descriptor
        opened = -1
        try:
            for folder in folders:
                inner = os.open(folder, DIRECTORY_FLAGS | os.O_NOFOLLOW, dir_fd=dir_fd)
                if opened >= 0:
                    close_descriptor(opened)
                dir_fd = opened = inner
            yield name or ".", dir_fd
        finally:
            if opened >= 0:
                close_descriptor(opened)

    def open(self, path: str, flags: int) -> int:
        """Open a file in this directory like `os.open`. A new file is accessible only to the directory's users."""
        with self.resolve_path(path) as (name, dir_fd):
            if flags & os.O_CREAT and (owner := owner_for_new_files(self.descriptor)) is not None:
                flags &= ~os.O_CREAT  # change the owner only of a file that this call creates
                with contextlib.suppress(FileNotFoundError):
                    return os.open(name, flags | os.O_NOFOLLOW, dir_fd=dir_fd)
                with contextlib.suppress(FileExistsError):
                    return self._create_owned_file(name, dir_fd, flags | os.O_CREAT | os.O_EXCL, owner)
            return os.open(name, flags | os.O_NOFOLLOW, 0o600, dir_fd=dir_fd)

    def _create_owned_file(self, name: str, dir_fd: int, flags: int, owner: Owner) -> int:
        """Create a file that belongs to `owner`, and return its descriptor.

        A file that is shared with a Unix group is created under a temporary name, and linked to its final name once its
        permissions are set. Otherwise, a process killed before setting the permissions would leave a file that the
        group's other users cannot open.
        """
        if not owner.grants_group_access:
            return _set_owner_or_close(os.open(name, flags, 0o600, dir_fd=dir_fd), owner)
        temporary_name = _new_temporary_name()
        descriptor = os.open(temporary_name, flags, 0o600, dir_fd=self.descriptor)
        try:
            owner.apply_to(descriptor)
            os.link(temporary_name, name, src_dir_fd=self.descriptor, dst_dir_fd=dir_fd, follow_symlinks=False)
        except BaseException:
            close_descriptor(descriptor)
            raise
        finally:
            with contextlib.suppress(OSError):  # if this fails, `share_with_group` removes the file later
                os.unlink(temporary_name, dir_fd=self.descriptor)
        return descriptor

    def list(self, path: str) -> "list[str]":
        """Return the names in this directory or in a subdirectory, in any order."""
        listed = self.open(path, DIRECTORY_FLAGS)
        try:
            return os.listdir(listed)
        finally:
            close_descriptor(listed)

    def disk_space(self) -> tuple[int, int]:
        """Return the available bytes and the total bytes of this directory's file system."""
        return disk_space(self.descriptor)

    def remove_leftovers(self, path: str) -> None:
        """Delete what is left of removed files in this directory or in a subdirectory. Only Windows leaves anything."""

    def make_directory(self, path: str) -> None:
        """Create a subdirectory, unless it already exists."""
        with self.resolve_path(path) as (name, within):
            owner = owner_for_new_files(self.descriptor)
            if owner is not None and owner.grants_group_access:
                _make_group_directory(name, within, owner)
            else:
                _make_directory(name, within)

    def share_with_group(self, group: int, is_own: Callable[[str], object]) -> None:
        """Give a Unix group access to this directory, and to this user's files whose names `is_own` accepts.

        If this process runs as root, the files of all users are shared. It is safe to call this twice, and while the
        directory is in use.

        Raises:
            ConfigurationError: If the directory cannot be shared with the group.
            OSError: If the owner or mode of a file cannot be changed.
        """
        status = os.fstat(self.descriptor)
        owner = owner_for_new_files(self.descriptor)
        wanted = Owner(UNCHANGED_ID, group, True)
        if owner is not None and owner.grants_group_access and owner.group != group:
            raise _group_sharing_error(
                self.path, group, f"it is already shared with group {owner.group}. Pass that group, or use `chgrp -R`"
            )
        if status.st_mode & stat.S_ISVTX:
            raise _group_sharing_error(
                self.path,
                group,
                "it has the sticky bit, so only a file's owner may remove the file. Choose a subdirectory",
            )
        if status.st_gid != group or status.st_mode & stat.S_IRWXG != stat.S_IRWXG:
            if os.geteuid() not in (0, status.st_uid):
                raise _group_sharing_error(
                    self.path, group, f"it belongs to user {status.st_uid}. That user must share it first"
                )
            wanted.apply_to(self.descriptor)
        _write_group_marker(self.descriptor, wanted)
        _share_files_with_group(self.descriptor, wanted, is_own)

    def close(self) -> None:
        """Close the directory's file descriptors. It is safe to call this twice."""
        descriptors = (self.descriptor, self._identity_descriptor)
        self.descriptor = -1
        self._identity_descriptor = -1
        for descriptor in descriptors:
            if descriptor >= 0:
                unprotect_descriptor(descriptor)
                close_descriptor(descriptor)


def make_directory(path: str, group: int | None = None, *, is_ancestor: bool = False) -> None:
    """Create a directory in an existing parent, unless it already exists.

    Only the owner may access the new directory. If this process runs as root, the owner is the parent's owner.

    Args:
        path: The directory to create.
        group: A Unix group whose users may also access the directory.
        is_ancestor: Whether this is only an ancestor of the group's directory. It is then created as by `mkdir -p`.
    """
    parent, name = os.path.split(os.path.abspath(path))
    dir_fd = os.open(parent, DIRECTORY_FLAGS)
    try:
        if group is None or is_ancestor:
            _make_directory(name, dir_fd, 0o700 if group is None else 0o755)
        else:
            user = (owner_for_new_files(dir_fd) or Owner(UNCHANGED_ID, group)).user
            _make_group_directory(name, dir_fd, Owner(user, group, grants_group_access=True), is_marked=True)
    finally:
        close_descriptor(dir_fd)


def _make_directory(name: str, dir_fd: int, mode: int = 0o700) -> None:
    with contextlib.suppress(FileExistsError):
        os.mkdir(name, mode, dir_fd=dir_fd)
        if (owner := owner_for_new_files(dir_fd)) is not None:
            close_descriptor(_set_owner_or_close(os.open(name, DIRECTORY_FLAGS | os.O_NOFOLLOW, dir_fd=dir_fd), owner))


def _make_group_directory(name: str, dir_fd: int, owner: Owner, *, is_marked: bool = False) -> None:
    """Create a directory that is shared with a Unix group, under a temporary name until its permissions are set.

    Another user may create the same directory concurrently. With `is_marked`, the group's marker file is written into
    the directory before the rename. The directory is then not empty, so the other user's rename cannot replace it.
    """
    with contextlib.suppress(FileNotFoundError):
        os.stat(name, dir_fd=dir_fd, follow_symlinks=False)
        return
    temporary_name = _new_temporary_name()
    os.mkdir(temporary_name, 0o700, dir_fd=dir_fd)
    try:
        made = _set_owner_or_close(os.open(temporary_name, DIRECTORY_FLAGS | os.O_NOFOLLOW, dir_fd=dir_fd), owner)
        try:
            if is_marked:
                _write_group_marker(made, owner)
        finally:
            close_descriptor(made)
        os.rename(temporary_name, name, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
    except OSError as error:
        with contextlib.suppress(OSError):
            os.unlink(f"{temporary_name}/{GROUP_MARKER_FILE.format(owner.group)}", dir_fd=dir_fd)
        with contextlib.suppress(OSError):
            os.rmdir(temporary_name, dir_fd=dir_fd)
        if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):  # another process created it first
            raise


def _new_temporary_name() -> str:
    return f"{TEMPORARY_NAME_PREFIX}{os.urandom(8).hex()}"


def _write_group_marker(directory: int, owner: Owner) -> None:
    """Create the marker file which records that `directory` is shared with a group.

    The directory is synced, so that a crash cannot leave group-shared files without the marker.
    """
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    with contextlib.suppress(FileExistsError):
        close_descriptor(
            _set_owner_or_close(os.open(GROUP_MARKER_FILE.format(owner.group), flags, 0o600, dir_fd=directory), owner)
        )
        with suppress_unsupported_errors():
            os.fsync(directory)


def _share_files_with_group(directory: int, owner: Owner, is_own: Callable[[str], object]) -> None:
    """Recursively give a group access to the files in `directory`, as far as this user is permitted to.

    Only names that `is_own` accepts are changed. Orphaned temporary files are removed.
    """
    # A new descriptor, so that threads do not share its offset.
    listed = os.open(".", DIRECTORY_FLAGS, dir_fd=directory)
    try:
        names = os.listdir(listed)
    finally:
        close_descriptor(listed)
    for name in names:
        with contextlib.suppress(FileNotFoundError):  # the serving process has just removed the file
            status = os.stat(name, dir_fd=directory, follow_symlinks=False)
            is_directory = stat.S_ISDIR(status.st_mode)
            lacks = status.st_gid != owner.group or status.st_mode & 0o060 != 0o060
            if name.startswith(TEMPORARY_NAME_PREFIX) and time.time() > status.st_ctime + TEMPORARY_FILE_EXPIRY_SECONDS:
                with contextlib.suppress(OSError):  # a leftover temporary file is harmless
                    (os.rmdir if is_directory else os.unlink)(name, dir_fd=directory)
            elif not (lacks and is_own(name) and os.geteuid() in (0, status.st_uid)):
                continue
            elif not is_directory:
                set_owner_by_name(name, directory, owner)
            else:
                inner = _set_owner_or_close(os.open(name, DIRECTORY_FLAGS | os.O_NOFOLLOW, dir_fd=directory), owner)
                try:
                    _share_files_with_group(inner, owner, bool)
                finally:
                    close_descriptor(inner)


def _group_sharing_error(directory: str, group: int, reason: str) -> ConfigurationError:
    return ConfigurationError(f"{directory} cannot be given to group {group}: {reason}", option="group")


def _set_owner_or_close(descriptor: int, owner: Owner) -> int:
    try:
        # Mounts that map every file to one user refuse chown, and do not need it.
        if owner.grants_group_access or os.fstat(descriptor).st_uid != owner.user:
            owner.apply_to(descriptor)
    except BaseException:
        close_descriptor(descriptor)
        raise
    return descriptor
