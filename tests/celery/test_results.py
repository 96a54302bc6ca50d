"""Tests of Celery's result backend during outages, with concurrent writers, and with the previous release's data."""

import pickle
import signal
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import entry_points
from threading import Event

import pytest

from copycat.blocking import DistributedMap
from copycat.errors import CommandTimeoutError, SerializationError, UnavailableError
from copycat.plugins import Location
from tests.support.copycat_server import running_server
from tests.support.waiting import block_until

celery = pytest.importorskip("celery")
results = pytest.importorskip("copycat.celery.results")

from celery.app.task import Context  # noqa: E402
from celery.exceptions import TimeoutError  # noqa: E402

SOON = 30.0
LARGE = "x" * 1_100_000
PARTS_OF_LARGE = 9


def application(url, transport_options=None, **settings):
    app = celery.Celery("shop", broker="memory://", backend=url, set_as_current=False)
    app.conf.update(result_backend_transport_options=transport_options or {}, **settings)
    return app


def count_parts(place):
    return place.handle("celery/parts/results", DistributedMap).size()


@pytest.fixture(autouse=True)
def _outside_a_worker(monkeypatch):
    """Other tests run workers in this process."""
    monkeypatch.setattr(results, "is_worker_or_beat", lambda: False)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running_server(tmp_path_factory.mktemp("results")) as server:
        yield server
        Location(server.url, setting="TEST").copycat.close()


@pytest.mark.long
def test_result_backend_and_beat_scheduler_are_registered_as_entry_points():
    assert entry_points(group="celery.result_backends")["copycat"].load() is results.Backend
    assert entry_points(group="celery.beat_schedulers")["copycat"].load().__name__ == "Scheduler"


@pytest.mark.slow
def test_an_unpickled_result_keeps_the_options_of_its_backend(url):
    options = {"open": {"namespace": "shop"}}
    app = application(url, options)
    app.backend.mark_as_done("pickled", 7)

    assert pickle.loads(pickle.dumps(app.AsyncResult("pickled"))).result == 7
    Location(url, options["open"], setting="TEST").copycat.close()


def test_results_are_stored_under_the_keys_of_earlier_releases(place, url):
    for task_id in ("plain", "größe", "x" * 4078):
        stored = '{"status": "SUCCESS", "result": 1}'
        place.handle("celery/results", DistributedMap).put(f"celery-task-meta-{task_id}", stored)

        assert application(url).AsyncResult(task_id).get(timeout=SOON) == 1


def test_backend_set_rejects_list_value(url):
    with pytest.raises(SerializationError, match="cannot store a list"):
        application(url).backend.set("key", ["parts"])


@pytest.mark.long
def test_concurrent_writers_of_large_results_leave_no_orphaned_parts(place, url):
    app = application(url)

    def write(number):
        for value in (LARGE, number, LARGE):
            app.backend.store_result("contested", value, "PROGRESS")
        if number == 0:
            app.backend.forget("contested")

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(write, range(3)))

    assert count_parts(place) == (PARTS_OF_LARGE if app.backend.get_result("contested") == LARGE else 0)
    app.backend.forget("contested")
    assert count_parts(place) == 0


def test_chord_header_result_uses_result_chord_expires(url):
    backend = application(url, result_expires=0.01, result_chord_expires=600).backend
    backend.mark_as_done("in a chord", 1, request=Context(id="in a chord", chord={"task": "body"}))
    backend.mark_as_done("alone", 1)

    block_until(lambda: backend.get_state("alone") == "PENDING")
    assert backend.get_state("in a chord") == "SUCCESS"


def test_join_of_ready_group_does_not_read_results_again(url, monkeypatch):
    """Celery gives the join of a chord three seconds, which a restart would exceed."""
    app = application(url)
    app.backend.mark_as_done("member", 1)
    group = app.GroupResult("group", [app.AsyncResult("member")])
    assert group.ready()
    monkeypatch.setattr(app.backend, "mget", None)

    assert group.join_native(timeout=0) == [1]


def test_monkeypatching_async_result_get_still_takes_effect(url, monkeypatch):
    app = application(url)
    result = app.AsyncResult("last", parent=app.AsyncResult("first"))
    monkeypatch.setattr(celery.result.AsyncResult, "get", lambda result, **options: options)

    assert result.get(timeout=0.01) == {"timeout": 0.01}


@pytest.mark.parametrize("error", [ValueError, TimeoutError])
def test_chain_get_raises_error_of_earlier_task_immediately(url, error):
    app = application(url)
    app.backend.mark_as_failure("earlier", error("no such order"))

    with pytest.raises(error, match="no such order"):
        app.AsyncResult("later", parent=app.AsyncResult("earlier")).get(timeout=0)


def waits(app):
    """Return results of each kind for which a caller can wait."""
    return [
        app.AsyncResult("last"),
        app.AsyncResult("last", parent=app.AsyncResult("first")),
        app.GroupResult("group", [app.AsyncResult("first"), app.AsyncResult("last")]),
    ]


@pytest.mark.long
@pytest.mark.process
def test_get_during_outage_times_out_or_resumes_after_server_restart(server):
    app = application(server.url, {"socket_timeout": 0.05})
    app.backend.mark_as_done("first", 1)
    server.stop()

    with ThreadPoolExecutor(6) as threads:
        try:
            waiting = [threads.submit(each.get, timeout=timeout) for timeout in (None, 100) for each in waits(app)]
            for each in waits(app):
                with pytest.raises(TimeoutError, match=str(server.port)):
                    each.get(timeout=0.1)
            with pytest.raises(UnavailableError):  # as `socket_timeout` asks
                app.backend.get_state("first")
        finally:
            server.start()
            app.backend.mark_as_done("last", 2)

        assert [each.result() for each in waiting] == [2, 2, [1, 2]] * 2


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize("is_worker", [False, True])
def test_read_blocks_through_outage_in_worker_or_without_socket_timeout(server, monkeypatch, is_worker):
    monkeypatch.setattr(results, "PATIENCE_SECONDS", 0.01)
    monkeypatch.setattr(results, "is_worker_or_beat", lambda: is_worker)
    app = application(server.url, {"socket_timeout": 0.01} if is_worker else {})
    app.backend.mark_as_done("read", 1)
    server.stop()

    with ThreadPoolExecutor(1) as threads:
        state = threads.submit(app.backend.get_state, "read")
        Event().wait(0.1)  # the length of the outage
        server.start()

        assert state.result() == "SUCCESS"


def test_outage_timeout_is_measured_from_start_of_outage_not_start_of_get(url, monkeypatch):
    app, now, reads = application(url), [0.0], []
    get = results._resolve_large_result

    def whole(*arguments):
        reads.append(arguments)
        if len(reads) == 1:
            now[0] += 3600
        elif len(reads) == 2:
            raise UnavailableError("restarting")
        elif len(reads) == 3:
            app.backend.mark_as_done("slow", 1)
        return get(*arguments)

    monkeypatch.setattr(results, "monotonic", lambda: now[0])
    monkeypatch.setattr(results, "_resolve_large_result", whole)

    assert app.AsyncResult("slow").get() == 1


@pytest.mark.slow
@pytest.mark.posix
@pytest.mark.process
def test_timed_out_forget_still_removes_parts_of_large_result(server):
    place = Location(server.url, setting="TEST")
    app = application(server.url, {"socket_timeout": 0.2})
    app.backend.mark_as_done("large", LARGE)
    assert app.ResultSet([app.AsyncResult("large")]).get(timeout=SOON) == [LARGE]  # creates the handle for `forget`
    server.process.send_signal(signal.SIGSTOP)
    try:
        with pytest.raises(CommandTimeoutError):
            app.backend.forget("large")
    finally:
        server.process.send_signal(signal.SIGCONT)

    block_until(lambda: count_parts(place) == 0)
