"""Tells a thread about SIGTERM and SIGHUP, in a way that leaves these signals to the program. Windows has neither.

A handler in Python would not do. Only the main thread can install one, it waits while that thread runs C code, and
programs that find it would call it, or not install their own. `faulthandler` has a handler in C, which writes a
traceback to a file. Here that file is a pipe, and any text in it means that the signal has arrived. `signal.getsignal`
still shows the default action, and `signal.signal` replaces the handler.

That handler writes nothing on a thread that has never run Python, so a signal that such a thread takes is lost. The
kernel picks such a thread only while the main thread is stopped or blocks the signal. With `all_threads=True` it always
writes, but reading the stacks of running threads crashes the process now and then. That option is therefore set only
during a fork, which blocks the signal, and holds the GIL.

Source: sigaction(2), signal-safety(7), and CPython's Modules/faulthandler.c.
"""

import faulthandler
import os
import select
import signal
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any, Final, NoReturn

from copycat.util.gate import close_descriptor, get_unpatched_attribute, new_lock
from copycat.util.open_files import STANDARD_STREAMS, ensure_free_descriptors

STOP_SIGNALS: Final[tuple[int, ...]] = () if sys.platform == "win32" else (signal.SIGTERM, signal.SIGHUP)

_DEFAULT_ACTION: Final = 0
_RELEASED: Final = b"\0"  # closing the pipe would not end `wait` if a child that C code has forked keeps it open
_PIPE_BYTES: Final = 1 << 16

_blocked_for_fork: Final[dict[int, set[int]]] = {}  # by the id of the forking thread


class StopSignals:
    """Catches the stop signals that have their default action. One thread waits, and others catch and release.

    Raises:
        OSError: If the process has run out of file descriptors.
    """

    def __init__(self) -> None:
        ensure_free_descriptors(2 * len(STOP_SIGNALS))
        self._pipes = {number: os.pipe() for number in STOP_SIGNALS}
        for _, write_end in self._pipes.values():
            os.set_blocking(write_end, False)  # a full pipe must not stop the thread that a signal has interrupted
        self._files: dict[int, weakref.ref[_File]] = {}
        self._handler_address = _DEFAULT_ACTION
        self._lock = new_lock()  # a fork in another thread must not register a file that has just been released

    def catch(self) -> None:
        """Catch each signal that has its default action now."""
        for number in find_unhandled_signals():
            with self._lock:
                faulthandler.unregister(number)  # otherwise it would assume that a replaced handler is still installed
                file = _File(self._pipes[number][1])
                self._files[number] = weakref.ref(file)
                faulthandler.register(number, file, all_threads=False)
                self._handler_address = _read_action(number)

    def catch_on_all_threads(self, is_wanted: bool) -> None:
        """Choose whether a thread that has never run Python reports a signal, too."""
        with self._lock:
            for number, reference in self._files.items():
                if (file := reference()) is not None:
                    faulthandler.register(number, file, all_threads=is_wanted)  # this installs no handler again

    def wait(self) -> int | None:
        """Block until a signal has arrived, and return its number. Return None if `release` came first."""
        poller = _unpatched("select", "poll")()
        numbers = {read_end: number for number, (read_end, _) in self._pipes.items()}
        for read_end in numbers:
            poller.register(read_end, select.POLLIN)
        poller.poll()
        for read_end, _ in poller.poll(0):  # again, because `release` may have followed a signal in another pipe
            with suppress(OSError):  # the program has closed all descriptors
                if _unpatched("os", "read")(read_end, _PIPE_BYTES).strip(_RELEASED):
                    return numbers[read_end]
        return None

    def release(self) -> None:
        """Restore the default actions, except where the program has installed a handler since, and end `wait`."""
        with self._lock:
            self.restore_actions()
            self._files.clear()
        with suppress(OSError):
            _unpatched("os", "write")(self._pipes[STOP_SIGNALS[0]][1], _RELEASED)

    def restore_actions(self) -> None:
        """Do the same as `release`, but leave `wait` alone. A forked child calls this."""
        for number, file in self._files.items():
            if file() is None:
                continue  # the program has given `faulthandler` a file of its own
            is_address_unknown = not self._handler_address  # in a child that was forked during the first `catch`
            if is_address_unknown or _read_action(number) in (self._handler_address, _DEFAULT_ACTION):
                faulthandler.unregister(number)
            else:
                # `unregister` would remove the program's handler. If that is C code, it may reinstall this one later,
                # which must then end the process, and not write to a descriptor that belongs to another file.
                faulthandler.register(number, STANDARD_STREAMS[-1], all_threads=False, chain=True)

    def close(self) -> None:
        """Close the pipes. Call this once the signals have their earlier actions again, and `wait` has returned."""
        while self._pipes:
            for descriptor in self._pipes.popitem()[1]:
                with suppress(OSError):
                    close_descriptor(descriptor)


class _File:
    """The write end of a pipe. Only `faulthandler` refers to this object, so it lives as long as its registration."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def fileno(self) -> int:
        return self._descriptor

    def flush(self) -> None:
        pass


def find_unhandled_signals() -> list[int]:
    """Return the stop signals that would kill this process now. Unlike `signal.getsignal`, this sees handlers in C."""
    try:
        return [number for number in STOP_SIGNALS if _read_action(number) == _DEFAULT_ACTION]
    except ImportError, AttributeError:  # this Python lacks ctypes, or is embedded and hides its functions
        return []


def die_of_signal(number: int) -> NoReturn:
    """End this process as the default action of the signal does. Any thread may call this."""
    try:
        _python_function("PyOS_setsig", 2)(number, _DEFAULT_ACTION)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
        signal.raise_signal(number)
    finally:
        os._exit(128 + number)  # the default action does nothing to the first process of a container


def block_before_fork() -> None:
    """Block the stop signals. Otherwise a signal to the new child would be written to its parent's pipe."""
    newly_blocked = {*STOP_SIGNALS} - signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    # Under gevent, another greenlet of this thread may begin to fork while a fork hook waits.
    _blocked_for_fork.setdefault(_thread_id(), set()).update(newly_blocked)


def unblock_after_fork() -> None:
    """Undo `block_before_fork`, in the parent or in the child."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _blocked_for_fork.pop(_thread_id(), ()))


def _unpatched(module: str, name: str) -> Any:
    """Also bypass eventlet. It removes `select.poll`, and its `os.read` and `os.write` leak a descriptor per thread."""
    eventlet = sys.modules.get("eventlet.patcher")
    return get_unpatched_attribute(module, name) if eventlet is None else getattr(eventlet.original(module), name)


def _thread_id() -> int:
    thread_id: int = get_unpatched_attribute("_thread", "get_ident")()
    return thread_id


def _read_action(number: int) -> int:
    return _python_function("PyOS_getsig", 1)(number)


@cache
def _python_function(name: str, argument_count: int) -> Callable[..., int]:
    """Return a function of Python's C API that takes a signal and possibly a handler, and returns a handler."""
    import ctypes  # imported lazily, because only members with users' classes need it

    arguments = (ctypes.c_int, ctypes.c_size_t)[:argument_count]
    return ctypes.PYFUNCTYPE(ctypes.c_size_t, *arguments)((name, ctypes.pythonapi))
