"""Tests of the module that knows Celery's private parts. test_releases.py checks it with real workers."""

import re
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

internals = pytest.importorskip("copycat.celery.internals")
worker_module = pytest.importorskip("celery.apps.worker")


@pytest.mark.posix
@pytest.mark.skipif(not hasattr(worker_module, "on_cold_shutdown"), reason="Celery 5.4 kills no greenlets")
@pytest.mark.parametrize("signal_count", [1, 2])
def test_greenlet_counts_as_killed_before_celery_announces_the_cold_shutdown(monkeypatch, signal_count):
    handlers = {}
    monkeypatch.setattr("celery.platforms.signals", handlers)
    monkeypatch.setattr(internals, "signals", Mock(__getitem__=lambda _, name: handlers.get(name)))
    monkeypatch.setattr(internals, "is_worker_terminating", lambda: False)
    monkeypatch.setattr("celery.worker.state.should_terminate", None)
    pool = internals.WorkerPool(None)
    pool._worker = SimpleNamespace(pool=SimpleNamespace(is_green=True))
    worker = Mock(consumer=Mock(connection=None))

    def on_success(runtime, self=None):  # as in Celery's Request
        return pool.is_in_killed_greenlet

    worker_module.install_worker_term_hard_handler(worker)
    assert not on_success(None)  # the task was revoked
    for callback in [worker_module.on_cold_shutdown, worker_module.during_soft_shutdown][:signal_count]:
        callback(worker)
    assert on_success(None)
    assert not on_success(0.5)
    monkeypatch.setattr("celery.worker.state.revoked", {"revoked"})
    assert on_success(None, SimpleNamespace(id="other"))
    assert not on_success(None, SimpleNamespace(id="revoked"))


def test_no_other_module_reads_frames_or_the_private_state_of_a_worker():
    private = re.compile(r"currentframe|_getframe|\.f_code|\._worker\b|hub\._|celery\.apps\.worker|should_terminate")
    modules = Path(internals.__file__).parent.glob("*.py")
    assert [each.name for each in modules if private.search(each.read_text(encoding="utf-8"))] == ["internals.py"]
