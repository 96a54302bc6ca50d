"""Builds an object whose modules are not imported yet, without blocking the running event loop.

`copycat.open()` is a plain function, so it cannot await a thread. If it would have to import modules on the
application's event loop, it returns a `DeferredObject` instead. Opening that object imports the modules in a thread.
The object then turns into the real object, so later calls have no overhead.
"""

import asyncio
import sys
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import Any, Final, TypeVar, cast

from copycat.errors import CopycatError
from copycat.util.loop_thread import is_loop_thread, run_in_new_thread

T = TypeVar("T")

OPTIONAL_SERVER_MODULES: Final = ("uvloop", "ctypes")
"""Optional modules that a server imports in the caller's thread when it starts and locks its directory."""


def build_or_defer(
    build: Callable[[], T], *, modules: Sequence[str], optional: Sequence[str] = (), classes: Sequence[str]
) -> T:
    """Call `build` now, or return a `DeferredObject` if that would import modules on the application's event loop.

    Args:
        build: Creates an awaitable asynchronous context manager that has the coroutine methods `open` and `close`.
        modules: The modules that `build` imports.
        optional: Modules that the object imports when it is opened, if they are installed.
        classes: The qualified names of the object's class and its bases, for `isinstance`.
    """
    if asyncio._get_running_loop() is None or is_loop_thread() or all(map(_is_loaded, modules)):
        return build()
    return cast(T, DeferredObject(build, partial(import_all, modules, optional), classes))


def import_all(modules: Sequence[str], optional: Sequence[str] = ()) -> None:
    """Import all of `modules`, and each `optional` module that is installed."""
    for name in modules:
        import_module(name)
    for name in optional:
        with suppress(ImportError, RuntimeError):  # uvloop cannot be imported once the main thread has ended
            import_module(name)


def _is_loaded(name: str) -> bool:
    # A module is in `sys.modules` while another thread still executes it, and an import would wait for that thread.
    return name in sys.modules and not getattr(sys.modules[name].__spec__, "_initializing", False)


class DeferredObject:
    """A proxy for an object that is built when it is opened.

    Any other use builds the object immediately, in the calling thread.
    """

    _build: Callable[[], Any]
    _import_modules: Callable[[], None]
    _class_names: Sequence[str]

    def __init__(self, build: Callable[[], Any], load: Callable[[], None], classes: Sequence[str]) -> None:
        vars(self).update(_build=build, _import_modules=load, _class_names=classes)

    @property  # type: ignore[misc]  # only `_materialize` assigns it
    def __class__(self) -> type:
        """The most specific of the real object's classes whose module is already imported.

        `asyncio.wait_for` reads this attribute, so it must not import anything.
        """
        for full_name in self._class_names:
            module, _, name = full_name.rpartition(".")
            if _is_loaded(module):
                return cast(type, getattr(sys.modules[module], name))
        return DeferredObject

    async def open(self, *arguments: Any, **named: Any) -> Any:
        """Load the modules, build the object and open it."""
        await _import_in_thread(self)
        return await _materialize(self).open(*arguments, **named)

    async def close(self) -> None:
        """Close the object, so that it cannot be opened later."""
        await _import_in_thread(self)
        try:
            built = _materialize(self)
        except (CopycatError, TypeError):
            return  # the arguments are invalid, so the object can never be opened; `open` reports the error
        await built.close()

    async def __aenter__(self) -> Any:
        await _import_in_thread(self)
        return await _materialize(self).__aenter__()

    async def __aexit__(self, *exception: object) -> Any:
        return await _materialize(self).__aexit__(*exception)

    def __await__(self) -> Generator[Any, None, Any]:
        yield from _import_in_thread(self).__await__()
        return (yield from _materialize(self).__await__())

    def __enter__(self) -> Any:
        return _materialize(self).__enter__()

    def __exit__(self, *exception: object) -> Any:
        return _materialize(self).__exit__(*exception)

    def __reduce__(self) -> Any:
        return _materialize(self).__reduce__()

    def __getattr__(self, name: str) -> Any:
        return getattr(_materialize(self), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(_materialize(self), name, value)

    def __repr__(self) -> str:
        return f"<{self._class_names[0].rpartition('.')[2]}, not opened yet>"


async def _import_in_thread(deferred: DeferredObject) -> None:
    if type(deferred) is not DeferredObject:
        return
    try:
        loading = run_in_new_thread(deferred._import_modules, "copycat-loading")
    except RuntimeError:
        return  # no thread can be started, as in virtual time, so `build` imports the modules itself
    await loading


def _materialize(deferred: DeferredObject) -> Any:
    """Turn `deferred` into the real object in place, unless that has already happened, and return it."""
    if type(deferred) is DeferredObject:
        real = deferred._build()
        # The two objects share their attributes, because the constructor has handed out bound methods of `real`. The
        # dict must be new: Python 3.13.0 corrupts memory if two objects share a dict with inline values.
        shared = {name: value for name, value in vars(real).items()}  # noqa: C416
        object.__setattr__(real, "__dict__", shared)
        object.__setattr__(deferred, "__dict__", shared)
        vars(object)["__class__"].__set__(deferred, type(real))
    return deferred
