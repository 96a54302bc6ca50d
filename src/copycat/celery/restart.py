"""Closes this process's Copycats before a Celery worker restarts after SIGHUP.

Celery restarts in the first `atexit` handler, which closes every descriptor and replaces the process. Copycat normally
closes after the last handler. Its sessions would therefore end as in a crash, and uvloop would abort the process when
its event loop loses its descriptors.

No signal of Celery distinguishes a restart from an exit, during which other handlers may still use Copycat. This module
therefore wraps Celery's handler.
"""

from collections.abc import Callable

from celery import signals


@signals.worker_init.connect
@signals.worker_ready.connect  # with settings alone, Celery may import this module after the earlier signal
def _wrap_restart_handler(**options: object) -> None:
    from copycat.celery.internals import wrap_restart_handler  # imported late, because only workers need it

    wrap_restart_handler(_close_and_restart)


def _close_and_restart(restart: Callable[[], object]) -> None:
    from copycat.util.threads import prepare_for_exec  # imported late, because users of other brokers load this module

    try:
        prepare_for_exec()
    finally:
        restart()
