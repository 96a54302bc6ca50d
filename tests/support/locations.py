"""Plug-ins keep their Copycats open until the process exits, but one process runs many tests."""

import sys
from asyncio import AbstractEventLoop, all_tasks
from concurrent.futures import wait
from contextlib import suppress


def close_plugin_locations() -> None:
    """Close the plug-ins' Copycats, so that they neither log during later tests nor keep a directory locked."""
    if stale := sys.modules.get("copycat.django.stale"):
        for keys in stale._stale_keys_by_cache.values():
            keys.reset()  # or its thread would open the location again
    if plugins := sys.modules.get("copycat.plugins"):
        for attempt in [*plugins._open_attempts.values()]:
            if (engine := attempt._engine) is not None:
                with suppress(RuntimeError):  # the attempt has just ended, and its loop is closed
                    engine._loop.call_soon_threadsafe(_cancel_opening, engine._loop)
                wait([attempt.result], timeout=5)
        for opened in [*plugins._open_locations.values()]:
            opened.loop.close(timeout=1)  # the servers may be gone
        # A later test may get the same port, and must not inherit its generation or its suppressed warning.
        plugins._open_locations.clear()
        plugins._locations_with_logged_outage.clear()


def _cancel_opening(loop: AbstractEventLoop) -> None:
    for task in all_tasks(loop):
        task.cancel()
