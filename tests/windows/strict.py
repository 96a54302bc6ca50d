"""Makes Wine refuse what Microsoft documents that Windows refuses.

`install` affects only the calling process, and does nothing on real Windows. Wine itself already refuses to replace a
file that is open.
"""

import ctypes
import errno
import os
import sys
from collections.abc import Callable
from ctypes.wintypes import HANDLE
from functools import cache
from typing import Any

from copycat.util.system import windows

INVALID_HANDLE = HANDLE(-1).value
ERROR_PATH_NOT_FOUND = 3
PATH_LENGTH_MAX = 259
PATH_EVENTS = {"open": 1, "os.listdir": 1, "os.scandir": 1, "os.mkdir": 1, "os.remove": 1, "os.rename": 2}
"""The audit events that name files, with the number of paths among their first arguments."""

_deleted_while_open: set[str] = set()
_flushable: dict[int, bool] = {}  # by handle
_create_file = windows._create_file


def is_wine() -> bool:
    return hasattr(ctypes.WinDLL("ntdll"), "wine_get_version")


def _refusal(path: str) -> int:
    """Return the error with which Windows would refuse to open or create `path`, or 0."""
    whole = os.path.abspath(path)
    if len(whole) > PATH_LENGTH_MAX and not path.startswith("\\\\?\\"):
        return ERROR_PATH_NOT_FOUND
    if whole in _deleted_while_open:
        if os.path.lexists(whole):
            return windows.ERROR_ACCESS_DENIED
        _deleted_while_open.discard(whole)
    return 0


def _is_open(path: str) -> bool:
    handle = _create_file(path, windows.GENERIC_READ, 0, None, windows.OPEN_EXISTING, 0, None)
    if handle == INVALID_HANDLE:
        return ctypes.get_last_error() == windows.ERROR_SHARING_VIOLATION
    windows._close_handle(handle)
    return False


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in PATH_EVENTS:
        return
    paths = [os.fsdecode(each) for each in arguments[: PATH_EVENTS[event]] if isinstance(each, str | os.PathLike)]
    for path in paths:
        if number := _refusal(path):
            raise OSError(0, ctypes.FormatError(number), path, number)
    if event == "os.rename" and paths:
        for folder, _, names in os.walk(paths[0]):
            if any(_is_open(os.path.join(folder, name)) for name in names):
                raise PermissionError(errno.EACCES, "a file in this folder is open", paths[0])


def _strict_create_file(path: str, access: int, *rest: Any) -> Any:
    if number := _refusal(path):
        ctypes.set_last_error(number)
        return INVALID_HANDLE
    handle = _create_file(path, access, *rest)
    _flushable[handle] = bool(access & (windows.GENERIC_WRITE | windows.FILE_ADD_SUBDIRECTORY))
    return handle


def _refuse_if(function: Callable[..., Any], find_error: Callable[..., int]) -> Callable[..., Any]:
    def call(*arguments: Any) -> Any:
        if number := find_error(*arguments):
            ctypes.set_last_error(number)
            return 0
        return function(*arguments)

    return call


def _remember_if_still_there(unlink: Callable[..., None]) -> Callable[..., None]:
    def call(path: str, **options: Any) -> None:
        unlink(path, **options)
        if os.path.lexists(path):
            _deleted_while_open.add(os.path.abspath(path))

    return call


def _lock_error(*arguments: Any) -> int:
    """Refuse to lock bytes that a file could contain, because Windows would then refuse to read them."""
    return windows.ERROR_ACCESS_DENIED if arguments[-1]._obj.offset < 1 << 32 else 0


@cache
def install() -> None:
    """Enforce the rules of Windows from now on."""
    if not is_wine():
        return
    sys.addaudithook(_audit)
    os.remove = os.unlink = _remember_if_still_there(os.unlink)
    windows._create_file = _strict_create_file
    windows._create_directory = _refuse_if(windows._create_directory, lambda path, _: _refusal(path))
    windows._lock_file = _refuse_if(windows._lock_file, _lock_error)
    windows._flush_file = _refuse_if(
        windows._flush_file, lambda handle: 0 if _flushable.get(handle, True) else windows.ERROR_ACCESS_DENIED
    )
