"""Tests of the writes that a Celery worker repeats while the cluster refuses them.

Tasks run in Celery's own tracer, against a real member. The worker's pauses and its clock are scripted.
"""

import logging
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from threading import Event
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock
from uuid import uuid4
from weakref import WeakKeyDictionary

import pytest

from copycat.blocking import DistributedMap, DistributedQueue
from copycat.errors import ClosedError, ConnectError, OverloadedError
from copycat.plugins import Location
from copycat.raft.server.memory import ProcessMemory
from copycat.raft.server.storage.disk import PEER_DISK_FULL_ADVICE
from copycat.util.waiting import Backoff

celery = pytest.importorskip("celery")

from celery.app.trace import build_tracer  # noqa: E402
from celery.beat import ScheduleEntry, Scheduler, SchedulingError  # noqa: E402
from celery.exceptions import OperationalError, SoftTimeLimitExceeded, TimeLimitExceeded, WorkerTerminate  # noqa: E402
from kombu.exceptions import LimitExceeded  # noqa: E402

from copycat.celery import deferred_states, refusals, role  # noqa: E402
from copycat.celery.internals import WorkerPool  # noqa: E402
from copycat.celery.queues import StoredQueues  # noqa: E402
from copycat.celery.results import ResultMap  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Exception raised outside body")]

PAUSE_SECONDS = 40  # longer than the timeout of a call
MEMORY_LIMIT = 1 << 40


@pytest.fixture
def pauses(monkeypatch):
    """The functions that replace the next pauses of a worker. A further pause, or one too few, fails the test."""
    actions = []
    clock = SimpleNamespace(now=0)

    class ScriptedBackoff(Backoff):
        def sleep_blocking(self):
            clock.now += PAUSE_SECONDS
            if not actions:
                pytest.fail("the worker waits")
            actions.pop(0)()

    monkeypatch.setattr(refusals, "Backoff", ScriptedBackoff)
    monkeypatch.setattr(refusals, "monotonic", lambda: clock.now)
    monkeypatch.setattr(role, "_permanent_roles", {"worker"})
    monkeypatch.setattr(role, "_shutdown_flag", bytearray(1))
    monkeypatch.setattr("celery.worker.state.should_stop", None)
    monkeypatch.setattr("celery.worker.state.should_terminate", None)
    yield actions
    assert not actions


@pytest.fixture
def make_room(place):
    place.copycat.access.set_quota(path="celery")
    place.handle("celery/filler", DistributedMap).put(0, bytes(20_000))
    place.copycat.access.set_quota(path="celery", size_bytes=10_000)
    return lambda: place.copycat.access.set_quota(path="celery")


def make_app(url):
    app = celery.Celery("shop", broker=url, backend=url, set_as_current=False)
    app.conf.update(task_publish_retry=False, task_default_queue=uuid4().hex)
    return app


@pytest.fixture
def app(url, pauses, make_room):
    """An application whose quota is full."""
    with make_app(url) as app:
        yield app


@pytest.fixture(scope="module")
def place_with_limit(tmp_path_factory):
    place = Location(tmp_path_factory.mktemp("limit") / "data", {"memory_limit": MEMORY_LIMIT}, setting="TEST")
    with place.copycat:
        place.handle("probe", DistributedQueue)
        yield place


@pytest.fixture
def app_without_memory(place_with_limit, pauses, monkeypatch):
    monkeypatch.setattr(ProcessMemory, "used_bytes", lambda _: MEMORY_LIMIT)
    monkeypatch.setattr(ProcessMemory, "objects", lambda _: 1000)
    with pytest.raises(OverloadedError):  # noqa: PT012  # until the member has measured, and the reserve has ended
        while True:
            place_with_limit.handle("probe", DistributedQueue).put(bytes(10_000))
    with make_app(f"copycat://{place_with_limit}") as app:
        options = {"open": {"memory_limit": MEMORY_LIMIT}}
        app.conf.update(broker_transport_options=options, result_backend_transport_options=options)
        yield app


def run(app, function, request=None, **options):
    """Run `function` as a worker runs a bound task, and return the task's AsyncResult."""

    @app.task(bind=True, shared=False, name=uuid4().hex, **options)
    def task(self):
        return function(self)

    return trace(app.tasks[task.name], request)


def trace(task, request=None, **arguments):
    task_id = str(uuid4())
    request = {"id": task_id, "delivery_info": {}, **(request or {})}
    build_tracer(task.name, task, app=task.app)(task_id, (), arguments, request)
    return task.AsyncResult(task_id)


def count_sent(app, place):
    return place.handle(f"celery/queue/{app.conf.task_default_queue}", DistributedQueue).size()


def nothing(*_):
    pass


def fail(_):
    raise KeyError


def exceed_soft_limit():
    raise SoftTimeLimitExceeded


# -- the outcome of a task waits ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(("function", "state"), [(nothing, "SUCCESS"), (fail, "FAILURE")])
def test_result_waits_beyond_the_soft_limit_and_logs_each_minute(app, pauses, make_room, caplog, function, state):
    pauses += [exceed_soft_limit, nothing, nothing, make_room]
    result = run(app, function)
    assert result.state == state
    first, second = (each for each in caplog.messages if each.startswith("waiting"))
    assert f"store the result of task {result.id}" in first
    assert 'runbook "over_quota"' in second


@pytest.mark.parametrize("kind", ["chain", "callbacks", "errbacks", "retry", "autoretry", "replace", "chord"])
def test_retry_and_successors_wait_beyond_the_soft_limit(app, place, pauses, make_room, kind):
    successor = app.signature("next")
    app.conf.task_ignore_result = True
    pauses += [exceed_soft_limit, nothing, make_room]
    match kind:
        case "retry":
            run(app, lambda task: task.retry(countdown=0))
        case "autoretry":
            run(app, fail, autoretry_for=[KeyError], default_retry_delay=0)
        case "replace":
            run(app, lambda task: task.replace(successor))
        case "chord":
            trace(app.tasks["celery.chord_unlock"], group_id="group", callback=successor, result=[])
        case _:
            run(app, fail if kind == "errbacks" else nothing, {kind: [successor]})
    assert count_sent(app, place) == 1


def test_result_waits_in_a_worker_without_the_optimized_tracer(app, pauses, make_room):
    pauses += [nothing, make_room]
    task, task_id = app.task(nothing, shared=False), str(uuid4())
    celery.app.trace.trace_task(app.tasks[task.name], task_id, (), {}, {"id": task_id, "delivery_info": {}}, app=app)
    assert task.AsyncResult(task_id).successful()


def test_ignored_result_waits_if_a_chord_needs_it(app, pauses, make_room):
    pauses += [nothing, make_room]
    assert run(app, nothing, {"chord": app.signature("body")}, ignore_result=True).state == "SUCCESS"


@pytest.mark.parametrize("always_retry", [False, True])
def test_max_retries_limits_the_attempts_to_store_a_result(app, pauses, always_retry):
    app.conf.update(result_backend_max_retries=1, result_backend_always_retry=always_retry)
    pauses += [] if always_retry else [nothing, nothing]  # Celery tries to store the error after the result
    with pytest.raises(celery.exceptions.BackendStoreError if always_retry else OverloadedError):
        run(app, nothing)


def test_result_that_exceeds_a_whole_quota_becomes_a_failure(app, pauses, make_room):
    pauses.append(make_room)
    assert "exceeds a whole quota" in str(run(app, lambda _: "x" * 11_000).result)


def test_small_result_waits_for_a_quota_that_admits_nothing(app, place, pauses, make_room):
    place.copycat.access.set_quota(path="celery", size_bytes=1)
    pauses.append(make_room)
    assert run(app, nothing).successful()


def test_result_waits_for_room_through_a_warm_shutdown_until_a_cold_one(app, pauses, monkeypatch):
    pauses += [role._on_worker_stopping, lambda: monkeypatch.setattr("celery.worker.state.should_terminate", 0)]
    with pytest.raises(WorkerTerminate):
        run(app, nothing)


def test_wait_ends_when_the_worker_fails_without_announcing_a_shutdown(app, pauses, monkeypatch):
    worker = Mock(exitcode=None)
    monkeypatch.setattr(role, "_workers", WeakKeyDictionary({worker: None}))
    pauses.append(partial(setattr, worker, "exitcode", 1))
    with pytest.raises(WorkerTerminate):
        run(app, nothing)


def test_pool_process_learns_of_a_cold_shutdown_that_follows_a_warm_one(app, pauses):
    pauses += [partial(role._on_worker_stopping, how) for how in ("Warm", "Warm", "Cold")]
    with pytest.raises(OverloadedError):
        run(app, nothing)


def test_cold_shutdown_after_a_warm_one_lets_a_task_handle_its_refusal(app, make_room):
    def send(_):
        with pytest.raises(OperationalError):
            app.send_task("next")
        make_room()

    for how in ("Warm", "Cold"):
        role._on_worker_stopping(how)
    assert run(app, send).state == "SUCCESS"


@pytest.mark.parametrize(("should_terminate", "exitcode"), [(1, None), (None, 1)])
def test_cold_shutdown_lets_a_thread_handle_its_refusal(app, make_room, monkeypatch, should_terminate, exitcode):
    def send(_):
        with pytest.raises(OperationalError):
            app.send_task("next")
        make_room()

    worker = Mock(exitcode=exitcode)
    monkeypatch.setattr(role, "_workers", WeakKeyDictionary({worker: None}))
    monkeypatch.setattr("celery.worker.state.should_terminate", should_terminate)
    assert run(app, send).state == "SUCCESS"


def test_refusal_does_not_interrupt_the_main_loop_while_it_stops_the_pool(app, monkeypatch):
    monkeypatch.setattr("celery.worker.state.should_terminate", 1)
    for how in ("Warm", "Cold"):
        role._on_worker_stopping(how)
    with pytest.raises(OverloadedError):
        app.backend.mark_as_failure("failed", ValueError())


def test_refused_retry_of_a_killed_task_is_not_stored_later(app, monkeypatch):
    deferred = []
    monkeypatch.setattr("copycat.celery.results.store_later", lambda *call: deferred.append(call))
    app.backend.mark_as_retry("killed", celery.exceptions.WorkerLostError())
    assert not deferred


def test_warm_shutdown_ends_the_wait_only_in_an_outage(app, pauses, monkeypatch, caplog):
    errors = [ConnectError("no contact"), *[OverloadedError(PEER_DISK_FULL_ADVICE)] * 2]

    def write(*_):
        raise errors.pop(0) if errors else ConnectError("no contact")

    monkeypatch.setattr(app.backend, "_put_unless_succeeded", write)
    pauses += [role._on_worker_stopping, nothing, nothing]
    with pytest.raises(ConnectError):
        run(app, nothing)
    assert [each.runbook for each in caplog.records if each.name == refusals.__name__] == ["no_leader", "low_space"]


def test_waiting_send_leaves_a_connection_for_other_threads(app, pauses, make_room):
    producers = app.amqp.producer_pool
    pauses += [lambda: producers.connections.acquire(block=False).release(), make_room]
    with ExitStack() as other_sends:
        with suppress(LimitExceeded):
            for_the_task = producers.connections.acquire()
            while True:
                other_sends.enter_context(producers.connections.acquire())
        for_the_task.release()
        assert run(app, nothing, {"chain": [app.signature("next")]}).successful()


@pytest.mark.parametrize("error", deferred_states.MAIN_LOOP_ERRORS)
def test_main_loop_defers_a_state_and_only_a_time_limit_pauses_the_pool(app, pauses, make_room, error):
    pool = WorkerPool(None)
    size = SimpleNamespace(max_concurrency=1, num_processes=1)
    pool._worker = SimpleNamespace(controller=size, pool=size, initial_prefetch_count=4, task_buckets={})
    may_make_room = Event()
    pauses += [may_make_room.wait, make_room]
    for _ in range(2):
        app.backend.mark_as_failure(error.__name__, error(3))
    capacity = pool.capacity
    may_make_room.set()
    while deferred_states._store_by_task_id or not pool.capacity:
        time.sleep(0.01)
    assert (capacity, app.AsyncResult(error.__name__).state) == (0 if error is TimeLimitExceeded else 1, "FAILURE")


# -- a new cluster ends the outage -------------------------------------------------------------------------------------


@pytest.fixture
def next_errors(app, make_room, monkeypatch):
    """The errors of the next attempts to store a state or a message, in a process that has left a cluster."""
    errors = []

    def failing(write):
        def attempt(*arguments, **options):
            if errors:
                raise errors.pop(0)("scripted")
            write(*arguments, **options)

        return attempt

    make_room()
    monkeypatch.setattr(refusals, "get_generation", lambda _: 1)
    for owner, name in (app.backend, "_put_unless_succeeded"), (StoredQueues, "put"):
        monkeypatch.setattr(owner, name, failing(getattr(owner, name)))
    yield errors
    assert not errors


def test_result_survives_two_switches(app, pauses, next_errors):
    next_errors += [ClosedError, ConnectError, ClosedError]
    pauses += [nothing] * 3
    assert run(app, nothing).successful()


@pytest.mark.parametrize("sender", ["chain", "retry", "task", "beat"])
def test_send_survives_a_switch(app, place, pauses, next_errors, sender):
    next_errors.append(ClosedError)
    pauses.append(nothing)
    match sender:
        case "chain":
            run(app, nothing, {"chain": [app.signature("next")]})
        case "retry":
            run(app, lambda task: task.retry(countdown=0))
        case "task":
            run(app, lambda _: app.send_task("next").id)
        case "beat":
            Scheduler(app, lazy=True).apply_async(ScheduleEntry("entry", "next", schedule=1, app=app))
    assert count_sent(app, place) == 1


def test_switch_skips_the_state_started(app, next_errors):
    next_errors.append(ClosedError)
    assert run(app, nothing, track_started=True).successful()


def test_switch_defers_a_state_of_the_main_loop(app, next_errors, monkeypatch):
    next_errors.append(ClosedError)
    monkeypatch.setattr("copycat.celery.results.store_later", lambda _id, _error, store: store())
    app.backend.mark_as_revoked("revoked at a switch")
    assert app.AsyncResult("revoked at a switch").state == "REVOKED"


@pytest.mark.parametrize("generation", [0, 1])
def test_closed_client_is_awaited_only_briefly_and_only_after_a_switch(
    app, pauses, next_errors, monkeypatch, generation
):
    monkeypatch.setattr(refusals, "get_generation", lambda _: generation)
    next_errors += [ClosedError] * (1 + generation)
    pauses += [nothing] * generation
    assert run(app, nothing).failed()


# -- other writes wait briefly, or not at all --------------------------------------------------------------------------


@pytest.mark.parametrize("where", ["task", "hook", "applied task", "error callback"])
@pytest.mark.parametrize("call", ["send", "store"])
def test_own_call_of_a_task_waits_only_for_the_timeout(app, pauses, where, call):
    def write(_task=None, _error=None, *_):
        with pytest.raises((OperationalError, OverloadedError)):
            app.send_task("next") if call == "send" else app.backend.mark_as_done("other", 1)

    app.conf.task_ignore_result = True
    inner = app.task(write, shared=False)
    pauses.append(nothing)
    match where:
        case "task":
            run(app, write)
        case "hook":
            run(app, fail, on_failure=write)
        case "applied task":
            run(app, lambda _: inner.apply())
        case "error callback":
            run(app, fail, {"errbacks": [inner.s()]})


def test_task_with_the_name_of_a_backend_method_gets_the_error_of_its_send(app, pauses):
    @app.task(bind=True, shared=False, ignore_result=True)
    def mark_as_done(self):
        with pytest.raises(OperationalError):
            app.send_task("next")

    pauses.append(nothing)
    trace(app.tasks[mark_as_done.name])


def test_soft_limit_interrupts_the_own_call_of_a_task(app, pauses, make_room):
    pauses += [exceed_soft_limit, make_room]
    assert isinstance(run(app, lambda _: app.send_task("next")).result, SoftTimeLimitExceeded)


def test_refused_states_started_and_retry_are_skipped(app):
    def retry(_):
        raise celery.exceptions.Retry(exc=KeyError())

    retried = []
    result = run(app, retry, track_started=True, on_retry=lambda *_: retried.append(True))
    assert (retried, result.state) == ([True], "PENDING")


def test_writes_outside_a_running_task_do_not_wait(app):
    @app.task(shared=False)
    def error_callback():
        app.backend.mark_as_failure("lost", KeyError())

    for write in (error_callback, error_callback.run):
        with pytest.raises(OverloadedError):
            write()


def test_signal_handler_does_not_wait(app):
    refused = []

    def audit(**_):
        with pytest.raises(OperationalError):
            app.send_task("audit")
        refused.append(True)

    celery.signals.task_prerun.connect(audit)
    try:
        run(app, nothing, ignore_result=True)
    finally:
        celery.signals.task_prerun.disconnect(audit)
    assert refused


@pytest.mark.parametrize("process", ["worker", "beat"])
def test_log_handler_that_sends_a_task_does_not_wait(app, pauses, make_room, monkeypatch, process):
    records = []

    class Forwarder(logging.Handler):
        def emit(self, record):
            records.append(record)
            assert len(records) == 1, "the handler's send has logged its own wait"
            with pytest.raises(OperationalError):
                app.send_task("alert")

    monkeypatch.setattr(refusals._log, "handlers", [Forwarder()])
    pauses.append(make_room)
    if process == "worker":
        assert run(app, nothing).successful()
    else:
        Scheduler(app, lazy=True).apply_async(ScheduleEntry("report", "report", schedule=1, app=app))
    assert len(records) == 1


def test_refused_sent_event_neither_waits_nor_fails_the_task(app, place, make_room):
    make_room()
    app.conf.task_send_sent_event = True
    with app.connection() as connection:
        channel = connection.default_channel
        channel.exchange_declare("celeryev", "topic", durable=True)
        channel.queue_declare("monitor")
        channel.queue_bind("monitor", "celeryev", "#")
    place.handle("celery/queue/monitor/filler", DistributedMap).put(0, bytes(20_000))
    place.copycat.access.set_quota(path="celery/queue/monitor", size_bytes=10_000)
    assert run(app, nothing, {"callbacks": [app.signature("next")]}).successful()


def test_beat_waits_except_for_the_quota_of_one_queue(app, place, pauses, make_room):
    send = partial(Scheduler(app, lazy=True).apply_async, ScheduleEntry("report", "report", schedule=1, app=app))
    place.copycat.access.set_quota(path=f"celery/queue/{app.conf.task_default_queue}", entries=1)
    pauses += [nothing, make_room]
    send()
    with pytest.raises(SchedulingError, match="quota of 1 entries"):
        send()


def test_results_are_pending_if_a_full_cluster_cannot_create_their_map(app_without_memory, place_with_limit):
    place_with_limit.copycat.delete("celery/results")
    for resource in (DistributedMap[str, Any], ResultMap):
        place_with_limit.forget("celery/results", resource)
    assert app_without_memory.AsyncResult("task").state == "PENDING"
    assert app_without_memory.backend.mget(["a", "b"]) == [None, None]
    assert not place_with_limit.copycat.exists("celery/results")


# -- the reserve of memory ---------------------------------------------------------------------------------------------


def test_backend_gets_the_reserve_without_a_broker(app_without_memory):
    assert run(app_without_memory, nothing).successful()


@pytest.mark.parametrize("kind", ["chain", "replace"])
def test_large_group_of_successors_fails_instead_of_filling_the_reserve(
    app_without_memory, place_with_limit, pauses, kind
):
    app = app_without_memory
    group = celery.group([app.signature("next") for _ in range(30)], app=app)
    pauses.append(nothing)
    result = run(app, nothing, {"chain": [group]}) if kind == "chain" else run(app, lambda task: task.replace(group))
    assert "memory_limit" in str(result.result)
    assert 9 <= count_sent(app, place_with_limit) <= 10  # `replace` also sends a delayed `chord_unlock`


def test_task_that_has_used_its_part_of_the_reserve_still_sends_its_successor(app_without_memory, place_with_limit):
    def spread(task):
        with pytest.raises(OverloadedError):  # noqa: PT012
            for _ in range(30):
                task.update_state(state="PROGRESS")
                app.send_task("part")

    app = app_without_memory
    assert run(app, spread, {"chain": [app.signature("next")]}).successful()
    assert count_sent(app, place_with_limit) == 11


def test_thread_of_a_task_cannot_fill_the_reserve(app_without_memory):
    def spread(_):
        with ThreadPoolExecutor(1) as pool:
            return sum(pool.submit(app_without_memory.send_task, "part").exception() is None for _ in range(10))

    assert run(app_without_memory, spread).result <= 1  # the declaration of the queue may use the reserve
