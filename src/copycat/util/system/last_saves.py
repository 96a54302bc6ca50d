"""Lets members save the results of users' classes when their process ends in order, but without exit handlers.

The next process may run edited classes, and must not repeat acknowledged calls with them. A close and the interpreter's
exit see to that. This module covers the other orderly ends: SIGTERM or SIGHUP in a program that has no handler for it,
and the end of a forked worker, which calls `os._exit`.

A member does not serve after its last save, so a save runs only when the process is certain to end.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Final

from copycat.util import system
from copycat.util.clock import monotonic
from copycat.util.gate import new_lock
from copycat.util.system.stop_signals import (
    StopSignals,
    block_before_fork,
    die_of_signal,
    find_unhandled_signals,
    unblock_after_fork,
)
from copycat.util.threads import ManagedThread, final_exit_callbacks, log_queue

_log = logging.getLogger(__name__)

SIGNAL_SECONDS_MAX: Final = 60.0
"""How long the saves may delay the death by a signal. systemd kills a service after 90 seconds."""

LOG_FLUSH_SECONDS: Final = 1.0

Save = Callable[[], object]
"""A function that blocks until a member's results are safe. Any thread but that of the member may call it."""

_saves: Final[dict[Save, None]] = {}
_lock = new_lock()
_watch: "tuple[StopSignals, ManagedThread] | None" = None


def add_last_save(save: Save) -> None:
    """Call `save` before this process ends without exit handlers, until `remove_last_save`. Any thread may call this.

    Raises:
        OSError: If the process has run out of file descriptors.
        RuntimeError: If no thread can be started.
    """
    with _lock:
        _install_fork_hooks()
        _saves[save] = None
        _watch_signals()


def remove_last_save(save: Save) -> None:
    """Forget `save`, if it was added. If it was the last one, and a signal has arrived, this does not return."""
    if save in _saves:
        with _lock:
            _saves.pop(save, None)
            if not _saves:
                _stop_watching_signals()


def run_last_saves() -> None:
    """Save the results of all members, because this process is about to call `os._exit`."""
    with _lock, suppress(OSError, RuntimeError):
        if _saves:
            _watch_signals()  # a pool's worker restores the default action, and its parent may send another SIGTERM
    for save in [*_saves]:
        save()
    log_queue.flush(LOG_FLUSH_SECONDS)
    _stop_watching_signals()


# -- signals -----------------------------------------------------------------------------------------------------------


def _watch_signals() -> None:
    global _watch
    if _watch is None:
        if not find_unhandled_signals():
            return
        signals = StopSignals()
        thread = ManagedThread(lambda: _stop_on_signal(signals), "copycat-signals")
        try:
            thread.start()
        except BaseException:
            signals.release()
            if not thread.is_alive():
                signals.close()
            raise
        _watch = signals, thread
        final_exit_callbacks[_stop_watching_signals] = None
    _watch[0].catch()


def _stop_watching_signals() -> None:
    """Restore the default actions. If a signal has arrived before, wait for the death that it causes."""
    global _watch
    with _lock:
        if _watch is not None:
            signals, thread = _watch
            signals.release()
            thread.join()
            _watch = None
            signals.close()
            final_exit_callbacks.pop(_stop_watching_signals, None)


def _stop_on_signal(signals: StopSignals) -> None:
    if (number := signals.wait()) is None:
        return
    try:
        if not _run_saves_within(SIGNAL_SECONDS_MAX):
            _log.warning("this process stops without a new snapshot: it took more than %g s", SIGNAL_SECONDS_MAX)
        log_queue.flush(LOG_FLUSH_SECONDS)
    finally:
        die_of_signal(number)


def _run_saves_within(seconds: float) -> bool:
    """Run the saves side by side, also those of members that start meanwhile. Return whether all have ended."""
    deadline = monotonic() + seconds
    begun = set[Save]()
    while saves := {*_saves} - begun:
        begun |= saves
        threads = [ManagedThread(save, "copycat-saving") for save in saves]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(max(0, deadline - monotonic()))
            if thread.is_alive():
                return False
    return True


# -- forks -------------------------------------------------------------------------------------------------------------


@cache
def _install_fork_hooks() -> None:
    system.at_fork(before=_prepare_fork, after_in_parent=_resume_in_parent, after_in_child=_reset_in_child)


def _prepare_fork() -> None:
    if (watch := _watch) is not None:
        watch[0].catch_on_all_threads(True)
    block_before_fork()


def _resume_in_parent() -> None:
    unblock_after_fork()
    if (watch := _watch) is not None:
        watch[0].catch_on_all_threads(False)


def _reset_in_child() -> None:
    global _lock, _watch
    try:
        _lock = new_lock()
        _saves.clear()
        watch, _watch = _watch, None
        if watch is not None:
            watch[0].restore_actions()
            watch[0].close()
    finally:
        unblock_after_fork()
