"""Renews Django's database connections for jobs, as Django does for requests.

Django keeps a connection for each thread, and never replaces a broken connection outside a request. This module does
nothing unless the program has imported `django.db`, and leaves a transaction alone, such as that of a test.
"""

import logging
import sys
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Any, Final

from copycat.util.interruptions import is_interruption
from copycat.util.tasks import error_with_causes

_log = logging.getLogger(__name__)

ITEM_REUSE_SECONDS: Final = 1.0
"""How long queue items may use a connection beyond CONN_MAX_AGE. Connecting takes ten times as long as a short item."""


def close_old_connections(reuse_seconds: float, *, has_failed: bool = False) -> None:
    """Close this thread's connections that are broken, or older than CONN_MAX_AGE plus `reuse_seconds`.

    Args:
        has_failed: Whether a job has just raised. If so, a connection is closed even in a manual transaction, which a
            later job would otherwise commit.
    """

    def close_if_old(each: Any) -> None:
        is_reusable = each.close_at is not None and 0 <= monotonic() - each.close_at < reuse_seconds
        if _is_in_manual_transaction(each):
            if has_failed or (each.errors_occurred and not each.is_usable()):
                each.close_if_unusable_or_obsolete()
        elif each.errors_occurred or not is_reusable:
            each.close_if_unusable_or_obsolete()

    _for_each_connection(close_if_old)


def close_idle_connections() -> None:
    """Close the old connections of a thread that is idle, except for those whose transactions a job manages."""

    def close_if_old(each: Any) -> None:
        if not (_has_changed_autocommit(each) or _is_in_manual_transaction(each)):
            each.close_if_unusable_or_obsolete()

    _for_each_connection(close_if_old)


def close_all_connections() -> None:
    """Close the connections of this thread, which is about to end."""
    _for_each_connection(lambda each: each.close())


def close_broken_connections() -> None:
    """Close only the broken connections of this thread, because other code may be using the others."""
    _for_each_connection(lambda each: each.is_usable() or each.close())


def check_async_connections_soon() -> None:
    """Let the thread of the async ORM close its broken connections, ahead of the queries of a job that starts now.

    This also helps a job that catches its database errors. It does not wait, because other code may occupy that thread.
    """
    adapter = getattr(sys.modules.get("asgiref.sync"), "SyncToAsync", None)
    executor: Any = getattr(adapter, "single_thread_executor", None)
    if getattr(executor, "_threads", None):  # a thread that has not started has no connections
        with suppress(RuntimeError):  # the process is exiting
            executor.submit(close_broken_connections)


async def close_broken_async_connections(error: BaseException) -> None:
    """If a Django database error has caused `error`, close the broken connections of the job's async queries.

    Django has connections for each thread. Under `async_to_sync` or in a request, these queries run in a thread that
    `check_async_connections_soon` does not check.
    """
    kind = getattr(sys.modules.get("django.db"), "Error", None)
    if kind is not None and any(isinstance(each, kind) for each in error_with_causes(error)):
        try:
            await sys.modules["asgiref.sync"].sync_to_async(close_broken_connections)()
        except Exception as failure:  # a simulation has no threads
            _log.debug("cannot check Django's database connections: %r", failure)


def _has_changed_autocommit(connection: Any) -> bool:
    return bool(connection.autocommit != connection.settings_dict["AUTOCOMMIT"])


def _is_in_manual_transaction(connection: Any) -> bool:
    """Return whether closing the connection would roll back uncommitted statements.

    Django does not track this, so ask the database driver where possible.
    """
    if connection.autocommit:
        return False
    if connection.vendor == "sqlite":
        return bool(connection.connection.in_transaction)
    if connection.vendor == "postgresql":
        return bool(connection.connection.info.transaction_status)
    return _has_changed_autocommit(connection)


def _for_each_connection(action: Callable[[Any], object]) -> None:
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    try:
        if connections is not None and sys.modules["django.conf"].settings.configured:
            for each in connections.all(initialized_only=True):
                if each.connection is not None and not each.in_atomic_block:
                    action(each)
    except Exception as error:  # this must not change the outcome of a job
        if is_interruption(error):  # an election's `run` calls this on the caller's thread, where signal handlers run
            raise
        _log.debug("cannot close Django's database connections: %r", error)
