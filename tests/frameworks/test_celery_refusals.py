"""Tests of the writes that a Celery worker repeats while the cluster refuses them."""

from uuid import uuid4

import pytest

from copycat.blocking import DistributedMap, DistributedQueue
from copycat.errors import ConnectError, OverloadedError
from copycat.plugins import Location
from copycat.raft.server.memory import ProcessMemory
from copycat.util.waiting import Backoff

celery = pytest.importorskip("celery")

from celery.exceptions import SoftTimeLimitExceeded, WorkerTerminate  # noqa: E402

from copycat.celery import refusals, role  # noqa: E402

pytestmark = pytest.mark.slow


@pytest.fixture
def pauses(monkeypatch):
    """The functions that replace the next pauses of a worker. A further pause fails the test."""
    actions = []

    class ScriptedBackoff(Backoff):
        def sleep_blocking(self):
            actions.pop(0)()

    monkeypatch.setattr(refusals, "Backoff", ScriptedBackoff)
    monkeypatch.setattr(role, "_permanent_roles", {"worker"})
    monkeypatch.setattr("celery.worker.state.should_stop", None)
    monkeypatch.setattr("celery.worker.state.should_terminate", None)
    return actions


@pytest.fixture
def make_room(place):
    place.copycat.access.set_quota(path="celery")
    place.handle("celery/filler", DistributedMap).put(0, bytes(20_000))
    place.copycat.access.set_quota(path="celery", size_bytes=10_000)
    return lambda: place.copycat.access.set_quota(path="celery")


@pytest.fixture
def app(url, pauses, make_room):
    with celery.Celery("shop", broker=url, backend=url, set_as_current=False) as app:
        app.conf.task_store_eager_result = True
        yield app


def exceed_soft_limit():
    raise SoftTimeLimitExceeded


def test_result_waits_for_room_beyond_the_soft_time_limit(app, pauses, make_room):
    @app.task(shared=False)
    def seven():
        return 7

    pauses += [exceed_soft_limit, make_room]
    done = seven.apply()
    assert (app.AsyncResult(done.id).result, pauses) == (7, [])


def test_task_waits_to_send_until_its_soft_time_limit(app, place, pauses, make_room):
    @app.task(ignore_result=True, shared=False)
    def send():
        app.send_task("next", queue="next")

    pauses += [exceed_soft_limit, make_room]
    assert isinstance(send.apply().result, SoftTimeLimitExceeded)
    assert send.apply().successful()
    assert place.handle("celery/queue/next", DistributedQueue).size() == 1


def test_own_write_of_a_task_waits_only_for_the_timeout(app, pauses, monkeypatch):
    @app.task(bind=True, ignore_result=True, shared=False)
    def report(self):
        self.update_state(state="PROGRESS")

    pauses.append(lambda: monkeypatch.setattr(refusals, "monotonic", lambda: 1e12))
    assert isinstance(report.apply().result, OverloadedError)


def test_warm_shutdown_ends_the_wait_in_an_outage(place, pauses, monkeypatch):
    def write():
        raise ConnectError("no contact")

    monkeypatch.setattr(role, "_shutdown_flag", bytearray(1))
    pauses.append(role._on_worker_stopping)
    with pytest.raises(ConnectError):
        refusals.repeat_until_accepted(write, place)
    assert not pauses


def test_beat_does_not_wait_for_the_quota_of_one_queue(app, place, make_room, monkeypatch):
    make_room()
    monkeypatch.setattr(role, "_permanent_roles", {"beat"})
    place.copycat.access.set_quota(path="celery/queue/reports", entries=1)
    app.send_task("report", queue="reports")
    with pytest.raises(celery.exceptions.OperationalError):
        app.send_task("report", queue="reports", retry=False)


def test_oversized_result_and_the_state_retry_do_not_wait(app):
    app.backend.mark_as_retry(str(uuid4()), ValueError())
    with pytest.raises(ValueError, match="exceeds a whole quota"):
        app.backend.mark_as_done(str(uuid4()), "x" * 11_000)


def test_task_waits_through_a_warm_shutdown_until_a_cold_one(app, pauses, monkeypatch):
    @app.task(shared=False)
    def nothing():
        pass

    monkeypatch.setattr("celery.worker.state.should_stop", 0)
    with pytest.raises(OverloadedError):
        app.backend.mark_as_revoked(str(uuid4()))
    pauses.append(lambda: monkeypatch.setattr("celery.worker.state.should_terminate", 1))
    with pytest.raises(WorkerTerminate):
        nothing.apply()


def test_process_that_takes_no_items_gets_the_reserve_of_memory(tmp_path, pauses, monkeypatch):
    limit = 1 << 40
    place = Location(tmp_path / "data", {"memory_limit": limit}, setting="TEST")
    with place.copycat:
        place.handle("celery/queue/celery", DistributedQueue)
        results = place.handle("results", DistributedMap)
        monkeypatch.setattr(ProcessMemory, "used_bytes", lambda _: limit)
        with pytest.raises(OverloadedError):  # noqa: PT012  # until the member has measured
            while True:
                results.put(1, 1)
        refusals.repeat_until_accepted(lambda: results.put(1, 2), place)
