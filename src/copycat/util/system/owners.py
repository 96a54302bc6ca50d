"""File ownership on systems that have Unix users and groups (see `HAS_GROUPS`).

A file that root creates in a user's directory must belong to that user, or the user's own programs could not open it.
Likewise, a file created in a group's directory must belong to that group. Other users can put links into such a
directory at any time, which could trick this process into overwriting or giving away another file. Ownership is
therefore changed through descriptors, never through names.

Source: openat(2), fchown(2).
"""

import contextlib
import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from copycat.errors import ConfigurationError
from copycat.util import system
from copycat.util.gate import close_descriptor

GROUP_MARKER_FILE: Final = "group-{}"
"""The name of the file that marks a directory as shared by all users of a Unix group. `{}` is the group's id.

A marker is needed because the directory's mode proves nothing: container volumes may be group-writable by accident.
"""

TEMPORARY_NAME_PREFIX = "copycat-new-"
"""The name prefix that a new file or directory has until its permissions for a Unix group have been set."""

UNCHANGED_ID: Final = -1
UINT32_MAX: Final = (1 << 32) - 1


class Owner(NamedTuple):
    """The user id and group id that a file should have. Either may be -1, which leaves that id unchanged.

    Attributes:
        grants_group_access: Whether all users of the group get read and write access.
    """

    user: int
    group: int
    grants_group_access: bool = False

    def apply_to(self, file: int) -> None:
        """Change the ownership of an open file or directory.

        If `grants_group_access` is true, the group also gets read and write access.

        Raises:
            OSError: If the ownership or mode cannot be changed.
        """
        os.fchown(file, self.user, self.group)
        if self.grants_group_access:
            mode = os.fstat(file).st_mode
            os.fchmod(file, stat.S_IMODE(mode) | (stat.S_ISGID | 0o770 if stat.S_ISDIR(mode) else 0o660))


def owner_for_new_files(directory: int) -> Owner | None:
    """Return the owner for files that this process creates in the open `directory`, or None for default ownership.

    Raises:
        OSError: If the directory cannot be inspected.
    """
    there = os.fstat(directory)
    user = there.st_uid if there.st_uid and os.geteuid() == 0 else UNCHANGED_ID
    if there.st_mode & stat.S_IWGRP:
        with suppress(FileNotFoundError):
            os.stat(GROUP_MARKER_FILE.format(there.st_gid), dir_fd=directory, follow_symlinks=False)
            return Owner(user, there.st_gid, grants_group_access=True)
    return None if user == UNCHANGED_ID else Owner(user, there.st_gid)


def resolve_group_id(group: object) -> int:
    """Return the id of a local group, given its name or id.

    Raises:
        TypeError: If `group` is neither a str nor an int.
        ConfigurationError: If the group does not exist, or this process is not in it and does not run as root, or
            the system has no groups.
    """
    if not system.HAS_GROUPS:
        raise ConfigurationError(
            "group= does not work on Windows: run the programs as one user, or let them connect to a `copycat server`",
            option="group",
        )
    import grp  # imported lazily, because most programs use no group

    if isinstance(group, str):
        try:
            number = grp.getgrnam(group).gr_gid
        except KeyError, ValueError:
            if not group.isdecimal():
                raise ConfigurationError(f"this host has no group {group!r}: see `id`", option="group") from None
            number = int(group)  # as in containers, whose groups have no names
    elif isinstance(group, int) and not isinstance(group, bool):
        number = group
    else:
        raise TypeError(f"group is {group!r}; it must be the name or the number of a group of this host")
    if not 0 <= number < UINT32_MAX:
        raise ConfigurationError(f"group is {group!r}; its number must be from 0 to {UINT32_MAX - 1}", option="group")
    if os.geteuid() != 0 and number not in (os.getegid(), *os.getgroups()):
        raise ConfigurationError(
            f"user {os.geteuid()} is not in group {group!r}: add it, and start this program again", option="group"
        )
    return number


def drop_root_to_directory_owner(directory: str, needed: Iterable[str]) -> None:
    """If running as root, permanently switch to the user and group that own `directory`.

    The process stays root if that user cannot read all the files in `needed`.

    Raises:
        OSError: If the directory cannot be inspected, or the ids cannot be changed.
    """
    import pwd  # imported lazily, because Windows lacks it

    there = os.stat(directory)
    if os.geteuid() != 0 or not there.st_uid:
        return
    groups = os.getgroups()
    try:
        os.initgroups(pwd.getpwuid(there.st_uid).pw_name, there.st_gid)
    except KeyError:  # a number without a name, as in containers
        os.setgroups([])
    os.setegid(there.st_gid)
    os.seteuid(there.st_uid)
    may_read = all(os.access(path, os.R_OK, effective_ids=True) for path in needed)
    os.seteuid(0)
    os.setegid(os.getgid())
    if may_read:
        os.setgid(there.st_gid)
        os.setuid(there.st_uid)
    else:
        os.setgroups(groups)


def set_socket_owner(path: str) -> None:
    """Make the newly created socket at `path` accessible only to the user or group that owns its directory.

    Raises:
        OSError: If the ownership or mode cannot be changed.
    """
    directory = os.open(os.path.dirname(path) or ".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        if (owner := owner_for_new_files(directory)) is None:
            os.chmod(path, 0o600)
        else:
            set_owner_by_name(os.path.basename(path), directory, owner)
    finally:
        close_descriptor(directory)


def set_owner_by_name(name: str, directory: int, owner: Owner) -> None:
    """Change the owner and mode of the file or socket `name` in an open directory, without following links.

    Symbolic links and files with several hard links are left unchanged.

    Raises:
        OSError: If the ownership or mode cannot be changed.
    """
    mode = 0o660 if owner.grants_group_access else 0o600
    if not hasattr(os, "O_PATH"):  # as on macOS, where a socket cannot be opened
        if _is_file_with_one_name(os.stat(name, dir_fd=directory, follow_symlinks=False)):
            os.chown(name, owner.user, owner.group, dir_fd=directory, follow_symlinks=False)
            os.chmod(name, mode, dir_fd=directory, follow_symlinks=False)
        return
    file = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
    try:
        there = os.fstat(file)
        if not _is_file_with_one_name(there):
            return
        if os.path.exists(f"/proc/self/fd/{file}"):
            os.chown(f"/proc/self/fd/{file}", owner.user, owner.group)
            os.chmod(f"/proc/self/fd/{file}", mode)
        else:
            _set_owner_without_proc(name, directory, there, owner, mode)
    finally:
        close_descriptor(file)


def _is_file_with_one_name(status: os.stat_result) -> bool:
    return status.st_nlink == 1 and (stat.S_ISSOCK(status.st_mode) or stat.S_ISREG(status.st_mode))


def _set_owner_without_proc(name: str, directory: int, there: os.stat_result, owner: Owner, mode: int) -> None:
    """Change a file's owner through a hard link in a private directory, where no other user can replace it."""
    private = f"{TEMPORARY_NAME_PREFIX}{os.urandom(8).hex()}"
    with contextlib.ExitStack() as undo:
        os.mkdir(private, 0o700, dir_fd=directory)
        undo.callback(os.rmdir, private, dir_fd=directory)
        inside = os.open(private, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
        undo.callback(close_descriptor, inside)
        made = os.fstat(inside)
        if made.st_uid != os.geteuid() or made.st_mode & 0o077:
            raise PermissionError(f"{private} was replaced by a directory that others can change")
        os.link(name, name, src_dir_fd=directory, dst_dir_fd=inside, follow_symlinks=False)
        undo.callback(os.unlink, name, dir_fd=inside)
        if os.path.samestat(os.stat(name, dir_fd=inside, follow_symlinks=False), there):
            os.chown(name, owner.user, owner.group, dir_fd=inside)
            os.chmod(name, mode, dir_fd=inside)


def advise_on_denied_access(directory: str, error: OSError) -> str:
    """Return advice for a user who was denied access to a data directory or to a file in it."""
    if not system.HAS_GROUPS:
        return "another program has it open, or this user may not write there: change its owner, or close that program"
    advice = f"user {os.geteuid()} may not write there: change its owner or choose another directory"
    with suppress(OSError):
        status = os.stat(directory)
        if status.st_mode & stat.S_IWGRP and status.st_gid not in (os.getegid(), *os.getgroups()):
            advice += f", or add this user to its group, {status.st_gid}"
        elif status.st_uid != os.geteuid() or error.filename not in (None, directory):
            advice += ". Several users share a directory if each opens it with group=, its owner first"
    return advice
