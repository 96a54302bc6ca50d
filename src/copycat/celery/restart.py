"""Closes this process's Copycats before a Celery worker restarts after SIGHUP.

Celery restarts in the first `atexit` handler, which closes every descriptor and replaces the process. Copycat normally
closes after the last handler. Its sessions would therefore end as in a crash, and uvloop would abort the process when
its event loop loses its descriptors.

No signal of Celery distinguishes a restart from an exit, during which other handlers may still use Copycat. This module
therefore wraps Celery's handler.
"""

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from celery import signals


@signals.worker_init.connect
@signals.worker_ready.connect  # with settings alone, Celery may import this module after the earlier signal
def _wrap_restart_handler(**options: object) -> None:
    worker_module: Any = sys.modules.get("celery.apps.worker")  # an embedded worker lacks it, and handles no signals
    restart = getattr(worker_module, "_reload_current_worker", None)
    is_wrapped = getattr(restart, "func", None) is _close_and_restart
    if restart is not None and not is_wrapped:
        worker_module._reload_current_worker = partial(_close_and_restart, restart)


def _close_and_restart(restart: Callable[[], object]) -> None:
    from copycat.util.threads import prepare_for_exec  # imported late, because users of other brokers load this module

    try:
        prepare_for_exec()
    finally:
        restart()
