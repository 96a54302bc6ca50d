"""Detects whether this process is a Celery worker or beat. Those wait through outages; other programs fail fast."""

from mmap import mmap
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary

from celery import signals
from celery.bootsteps import TERMINATE

if TYPE_CHECKING:
    from celery.worker import WorkController
    from celery.worker.consumer import Consumer

_permanent_roles: set[str] = set()
"""The Celery roles ("worker" or "beat") that this process keeps until it exits."""

_workers: Final["WeakKeyDictionary[WorkController, None]"] = WeakKeyDictionary()
"""The workers of this process. Unlike a WeakSet, this can be listed while another thread adds a worker."""

_shutdown_flag = mmap(-1, 1)
"""A byte that a worker sets at its shutdown. Its forked processes share it, because Celery does not tell them."""
_STOPPING: Final = 1
_COLD_AFTER_WARM: Final = 2


def is_worker_or_beat() -> bool:
    """Return whether this process runs a Celery worker, belongs to a worker's pool, or is a beat.

    Do not cache the result, because Celery creates connections and backends before it signals the role of the process.
    """
    return bool(_permanent_roles) or any(map(_is_running, get_workers()))


def get_workers() -> "list[WorkController | None]":
    """Return the workers that this process has started. None stands for a worker that has just been collected."""
    return [worker() for worker in _workers.keyrefs()]


def is_worker_stopping() -> bool:
    """Return whether this process's worker has received a signal to shut down."""
    return bool(_shutdown_flag[0])


def is_cold_after_warm_shutdown() -> bool:
    """Return whether a cold shutdown has followed a warm one. Celery 5.4 then still waits for its processes."""
    return _shutdown_flag[0] == _COLD_AFTER_WARM


def _is_running(worker: "WorkController | None") -> bool:
    # A program that embeds a worker, such as a test suite, continues without it. A cold shutdown sends no signal.
    blueprint = getattr(worker, "blueprint", None)
    return worker is not None and (blueprint is None or blueprint.state != TERMINATE)


@signals.celeryd_init.connect
def _on_worker_command_started(instance: "WorkController | None" = None, **options: object) -> None:
    if instance is not None:
        _workers[instance] = None


@signals.worker_init.connect
def _on_worker_started(sender: "WorkController", **options: object) -> None:
    global _shutdown_flag  # workers that one program has forked must not share it
    _shutdown_flag = mmap(-1, 1)
    _workers[sender] = None


@signals.worker_shutting_down.connect
def _on_worker_stopping(how: str = "Warm", **options: object) -> None:
    if not is_worker_stopping():
        _shutdown_flag[0] = _STOPPING
    elif how == "Cold":
        _shutdown_flag[0] = _COLD_AFTER_WARM


@signals.worker_ready.connect  # with settings alone, Celery may import this module after the earlier signals
def _on_consumer_started(sender: "Consumer", **options: object) -> None:
    _workers[sender.controller] = None


@signals.worker_process_init.connect
def _on_pool_process_started(**options: object) -> None:
    # A forked pool process inherits the role, and the solo pool sends this signal in the worker's own process. Only a
    # spawned process needs to record it.
    if not is_worker_or_beat():
        _permanent_roles.add("worker")


@signals.beat_init.connect
def _on_beat_started(**options: object) -> None:
    _permanent_roles.add("beat")
