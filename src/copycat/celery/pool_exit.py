"""Saves the results of users' classes when a process of Celery's pool ends, because it runs no exit handlers."""

import sys

from celery import signals


@signals.worker_process_shutdown.connect
def _save_results(**options: object) -> None:
    # Only a process that has run a member has loaded this module, and users of other brokers should not pay for it.
    if (last_saves := sys.modules.get("copycat.util.system.last_saves")) is not None:
        last_saves.run_last_saves()


@signals.worker_process_init.connect
def _save_after_other_receivers(**options: object) -> None:
    """Let the application's receivers of the shutdown run first, because a member serves no calls after its save."""
    signals.worker_process_shutdown.disconnect(_save_results)
    signals.worker_process_shutdown.connect(_save_results)
