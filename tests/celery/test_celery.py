"""Tests of Copycat as Celery's broker, result backend and beat schedule, with a real in-process worker."""

import itertools
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from threading import Thread
from typing import Any
from unittest.mock import ANY
from zoneinfo import ZoneInfo

import pytest

from copycat.blocking import DistributedMap
from copycat.errors import TooLargeError
from copycat.plugins import Location
from copycat.util.waiting import Backoff

celery = pytest.importorskip("celery")
copycat_celery = pytest.importorskip("copycat.celery")

SOON = 20.0


@pytest.fixture(scope="module")
def app(place: Location) -> Iterator[Any]:
    """With a worker."""
    from celery.contrib.testing.worker import start_worker

    app = celery.Celery("shop", broker=f"copycat://{place}", backend=f"copycat://{place}", set_as_current=False)
    app.conf.update(broker_connection_retry_on_startup=True, worker_hijack_root_logger=False)

    @app.task(name="add", shared=False)
    def add(one: int, other: int) -> int:
        return one + other

    @app.task(name="total", shared=False)
    def total(numbers: list[int]) -> int:
        return sum(numbers)

    @app.task(name="fail", shared=False)
    def fail() -> None:
        raise ValueError("no")

    @app.task(name="again", shared=False, bind=True)
    def again(self: Any) -> int:
        if not self.request.retries:
            raise self.retry(countdown=0.01)
        retries: int = self.request.retries
        return retries

    @app.task(name="too_much", shared=False, bind=True, acks_late=True, runs=[])
    def too_much(self: Any, how: str) -> str:
        self.runs.append(self.request.id)
        if how == "raised":
            raise ValueError("x" * (9 << 20))  # which its traceback has, too
        return "x" * (17 << 20)

    def keep_logging(**_: Any) -> None:
        """Leave it as pytest has it: Celery sets it up itself if it has no handler."""

    celery.signals.setup_logging.connect(keep_logging)
    with start_worker(app, pool="solo", perform_ping_check=False, shutdown_timeout=SOON) as worker:
        assert worker.consumer.task_consumer.channel._pool.capacity == 1
        assert copycat_celery.role.is_worker_or_beat()
        yield app
    celery.signals.setup_logging.disconnect(keep_logging)
    assert not copycat_celery.role.is_worker_or_beat()  # so that `delay()` fails fast again


@pytest.mark.long
def test_get_returns_results_of_tasks_groups_and_chains(app: Any) -> None:
    add, fail, again = (app.tasks[name] for name in ("add", "fail", "again"))

    assert add.delay(1, 2).get(timeout=SOON) == 3
    assert again.delay().get(timeout=SOON) == 1
    with pytest.raises(ValueError, match="no"):
        fail.delay().get(timeout=SOON)
    assert celery.group([add.s(number, 1) for number in range(3)], app=app)().get(timeout=SOON) == [1, 2, 3]
    assert celery.chain(add.s(1, 2), add.s(3), app=app)().get(timeout=SOON) == 6


@pytest.mark.slow
def test_chord_body_receives_results_of_all_header_tasks(app: Any) -> None:
    add, total, fail = (app.tasks[name] for name in ("add", "total", "fail"))
    adds = [add.s(number, 1) for number in range(3)]

    assert celery.chord(adds, total.s(), app=app)().get(timeout=SOON) == 6
    nested = celery.chain(celery.group(adds, app=app), total.s(), add.s(10), app=app)
    assert celery.chord([nested, add.s(1, 1)], total.s(), app=app)().get(timeout=SOON) == 18
    failing = celery.chord([*adds, fail.s()], total.s(), app=app)()
    with pytest.raises(ValueError, match="no"):  # what the task has raised, and no ChordError
        failing.get(timeout=SOON)
    with pytest.raises(celery.exceptions.ChordError, match=failing.parent.results[-1].id):
        app.AsyncResult(failing.id).get(timeout=SOON)


@pytest.mark.slow
def test_countdown_tasks_can_be_revoked_and_purged(app: Any) -> None:
    add = app.tasks["add"]
    app.control.revoke("revoked", reply=True, timeout=SOON, limit=1)
    begun = datetime.now(UTC)
    soon, revoked = (add.apply_async((1, 2), countdown=0.1, task_id=each) for each in ("soon", "revoked"))
    assert soon.get(timeout=SOON) == 3
    assert datetime.now(UTC) - begun >= timedelta(seconds=0.1)
    with pytest.raises(celery.exceptions.TaskRevokedError):
        revoked.get(timeout=SOON)

    expired = add.apply_async((1, 2), expires=1e-3, countdown=0.1)
    with pytest.raises(celery.exceptions.TaskRevokedError):  # else a caller would wait forever
        expired.get(timeout=SOON)

    for _ in range(3):
        add.apply_async((1, 2), countdown=3600)
    assert app.control.purge() >= 3  # and what Celery itself has for later


def test_get_raises_timeout_error_when_result_never_arrives(app: Any) -> None:
    unknown = app.AsyncResult("unknown")
    with pytest.raises(celery.exceptions.TimeoutError):
        unknown.get(timeout=0.01)
    with pytest.raises(celery.exceptions.TimeoutError):
        app.ResultSet([unknown]).get(timeout=0.01)


def test_result_set_returns_or_raises_without_waiting_for_poll_interval(app: Any) -> None:
    done, unknown, failed = app.tasks["add"].delay(1, 2), app.AsyncResult("unknown"), app.tasks["fail"].delay()

    assert app.ResultSet([done]).get(interval=SOON) == [3]  # so long it would wait until it looks again
    with pytest.raises(ValueError, match="no"):  # and not when the others are done, too
        app.ResultSet([unknown, failed]).get(timeout=SOON, interval=0.01)


def test_task_state_reverts_to_pending_after_forget(app: Any) -> None:
    result = app.tasks["add"].delay(1, 2)
    result.get(timeout=SOON)

    assert app.AsyncResult(result.id).state == "SUCCESS"
    result.forget()
    assert app.AsyncResult(result.id).state == "PENDING"


def test_on_message_receives_each_task_state_once_and_in_order(app: Any) -> None:
    result, told = app.AsyncResult("progress"), []
    app.backend.store_result(result.id, 0, "BUSY")

    def work() -> None:  # called between two looks, when the caller listens
        if len(told) == 1:
            for percent in (30, 60):
                app.backend.store_result(result.id, percent, "BUSY")
            app.backend.mark_as_failure(result.id, ValueError("no"))

    with pytest.raises(ValueError, match="no"):
        result.get(timeout=SOON, interval=0.01, on_interval=work, on_message=told.append)

    assert [each["result"] for each in told] == [0, 30, 60, ANY]


def test_result_failure_expires_applies_only_to_failed_results(place: Location) -> None:
    backend = celery.Celery(backend=f"copycat://{place}", set_as_current=False, result_failure_expires=0.01).backend
    backend.store_result("lasting", 1, "SUCCESS")
    backend.store_result("brief", ValueError("no"), "FAILURE")

    pauses = Backoff(0.01)
    while backend.get_state("brief") != "PENDING":
        pauses.sleep_blocking()
    assert backend.get_state("lasting") == "SUCCESS"


def test_worker_responds_to_ping_and_inspect(app: Any) -> None:
    (answer,) = app.control.ping(timeout=SOON, limit=1)

    assert list(answer.values()) == [{"ok": "pong"}]
    asks = app.control.inspect(timeout=SOON, limit=1)
    (registered,) = asks.registered().values()
    assert {"add", "fail"} <= set(registered)
    ((queue,),) = asks.active_queues().values()
    assert queue["name"] == "celery"


def test_event_receiver_gets_dispatched_events(app: Any) -> None:
    got: list[Any] = []
    with app.connection_for_read() as reading, app.connection_for_write() as writing:
        receiver = app.events.Receiver(reading, handlers={"task-shown": got.append})
        with (
            receiver.consumer_context() as (connection, _, _),
            app.events.Dispatcher(writing, enabled=True) as dispatcher,
        ):
            dispatcher.send("task-shown", uuid="1")
            while not got:
                connection.drain_events(timeout=SOON)

    assert got[0]["uuid"] == "1"


class Sender(copycat_celery.Scheduler):  # type: ignore[name-defined,misc]  # of a module that may be missing
    """Notes what it sends, and sends nothing."""

    def apply_async(self, entry: Any, *arguments: Any, **options: Any) -> None:
        self.__dict__.setdefault("sent", []).append(entry.name)


def scheduler(place: Location, **schedule: float) -> Any:
    app = celery.Celery("shop", broker=f"copycat://{place}", set_as_current=False)
    app.conf.beat_schedule = {name: {"task": name, "schedule": seconds} for name, seconds in schedule.items()}
    return Sender(app)


def test_standby_beat_takes_over_without_resending_entries(place: Location) -> None:
    first, second = scheduler(place, daily=86400.0), scheduler(place, daily=86400.0)
    for each in (first, second):
        each.schedule["daily"].last_run_at = datetime.now(UTC) - timedelta(days=2)

    for _ in range(2):
        first.tick()
    assert second.tick() == 1.0
    assert (first.sent, vars(second).get("sent")) == (["daily"], None)

    first.close()
    assert second.tick() > 1
    assert vars(second).get("sent") is None  # it was sent today
    second.close()


def test_never_sent_entry_becomes_due_across_beat_restarts(place: Location) -> None:
    first = scheduler(place, weekly=604800.0)
    first.tick()
    first.close()
    assert first._last_sent_times.contains_key("weekly")
    first._last_sent_times.put("weekly", datetime.now(UTC) - timedelta(days=8))

    second = scheduler(place, weekly=604800.0)
    second.tick()
    second.close()

    assert second.sent == ["weekly"]


def test_transport_is_registered_as_compatible_with_mingle() -> None:
    from celery.signals import celeryd_init
    from celery.worker.consumer.mingle import Mingle

    celeryd_init.send(sender="one")

    assert "copycat" in Mingle.compatible_transports


def test_crontab_fires_at_local_time_after_dst_change_and_beat_takeover(
    place: Location,
) -> None:
    """The cluster stores an instant, but some Celery releases compute the next run in the zone of `last_run_at`."""
    berlin = ZoneInfo("Europe/Berlin")
    app = celery.Celery("shop", broker=f"copycat://{place}", set_as_current=False)
    app.conf.timezone = "Europe/Berlin"
    nightly = celery.schedules.crontab(hour="3", minute="0", app=app)
    app.conf.beat_schedule = {"nightly": {"task": "nightly", "schedule": nightly}}
    beat = Sender(app)
    for eve in (datetime(2026, 3, 28, 3, tzinfo=berlin), datetime(2026, 10, 24, 3, tzinfo=berlin)):
        beat._last_sent_times.put("nightly", eve)
        assert beat._try_acquire_lock()
        entry = beat.schedule["nightly"]
        beat._release_lock()
        assert entry.last_run_at.tzinfo == berlin  # which matters to Celery before 5.7

        night = (eve + timedelta(days=1)).astimezone(UTC)
        for minutes, is_due in ((-1, False), (0, True)):
            now = (night + timedelta(minutes=minutes)).astimezone(berlin)
            entry.schedule.nowfun = lambda now=now: now
            assert entry.is_due().is_due is is_due, (eve, minutes)
    beat.close()


def test_second_beat_on_another_thread_stays_on_standby(place: Location) -> None:
    one = scheduler(place, often=0.0)
    one.tick()
    asked: list[float] = []
    other = Thread(target=lambda: asked.append(scheduler(place).tick()))
    other.start()
    other.join()

    assert asked == [1.0]
    one.close()


def parts(place: Location, path: str) -> int:
    return place.handle(f"celery/parts/{path}", DistributedMap).size()


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("size", [(1 << 20) - 2000, 1 << 20, 16 << 20])
def test_large_arguments_and_results_round_trip_without_leaking_parts(app: Any, place: Location, size: int) -> None:
    text = "x" * (size - 1)
    result = app.tasks["add"].delay(text, "é")

    assert result.get(timeout=SOON) == text + "é"
    assert [len(each) for each in app.ResultSet([app.AsyncResult(result.id)]).get(timeout=SOON)] == [size]
    result.forget()
    assert parts(place, "results") == 0
    pauses = Backoff(0.01)
    while parts(place, "queue/celery"):
        pauses.sleep_blocking()


@pytest.mark.long
def test_large_result_overwrites_earlier_state_unless_task_already_succeeded(app: Any, place: Location) -> None:
    one, other = "a" * (1 << 20), "b" * (1 << 20)
    for value, state, then in [(one, "BUSY", one), (other, "BUSY", other), (1, "BUSY", 1), (one, "SUCCESS", one)]:
        app.backend.store_result("replaced", value, state)
        assert app.backend.get_task_meta("replaced", cache=False)["result"] == then
        assert parts(place, "results") == (0 if then == 1 else 9)
    app.backend.store_result("replaced", other, "BUSY")
    assert app.AsyncResult("replaced").get(timeout=SOON) == one
    app.backend.forget("replaced")


LARGE = pytest.param(1 << 20, marks=pytest.mark.long)


@pytest.mark.parametrize("size", [1, LARGE])
@pytest.mark.parametrize("has_started", [False, True])
@pytest.mark.parametrize("newer", [None, "SUCCESS", "FAILURE"])
def test_retry_keeps_a_state_that_the_next_attempt_stores_meanwhile(app, place, monkeypatch, newer, has_started, size):
    backend = app.backend
    if has_started:
        backend.store_result("raced", "a" * size, "STARTED")

    def finish_next_attempt(*arguments):
        monkeypatch.undo()
        if newer is not None:
            backend.store_result("raced", ValueError() if newer == "FAILURE" else 1, newer)
        backend._put_in_parts_if_large(*arguments)

    monkeypatch.setattr(backend, "_put_in_parts_if_large", finish_next_attempt)
    backend.mark_as_retry("raced", ValueError("b" * size))

    assert backend.get_task_meta("raced", cache=False)["status"] == (newer or "RETRY")
    backend.forget("raced")
    assert size == 1 or parts(place, "results") == 0


@pytest.mark.parametrize("final", ["FAILURE", "REVOKED"])
@pytest.mark.parametrize("writer", ["earlier task", "handler of Retry", "task that it calls", "next attempt"])
def test_retry_replaces_each_failure_but_that_of_the_next_attempt(app, monkeypatch, final, writer):
    from celery.app.trace import trace_task

    task_id = f"late-{final}-{writer}"
    seconds = itertools.count()
    monkeypatch.setattr(app, "now", lambda: datetime.now(UTC) + timedelta(seconds=next(seconds)))  # never the same

    def end_as(name):
        if writer == name:
            app.backend.store_result(task_id, ValueError("failed"), final)

    def send(*_, **__):
        with ThreadPoolExecutor(1) as other_worker:
            other_worker.submit(end_as, "next attempt").result()

    @app.task(name=f"{task_id}-helper", shared=False)
    def helper():
        end_as("task that it calls")

    @app.task(bind=True, name=task_id, shared=False)
    def flaky(self):
        try:
            self.retry(countdown=0)
        finally:
            end_as("handler of Retry")
            helper()

    end_as("earlier task")
    monkeypatch.setattr(app.amqp, "send_task_message", send)
    trace_task(flaky, task_id, (), {}, {"id": task_id, "called_directly": False, "delivery_info": {}}, app=app)

    assert app.backend.get_task_meta(task_id, cache=False)["status"] == (final if writer == "next attempt" else "RETRY")


def test_failure_handler_can_store_the_request_as_json(app):
    from celery.app.trace import trace_task

    dead_letters = []

    def on_failure(self, *_):
        dead_letters.append(json.dumps(vars(self.request)))

    @app.task(name="audited", shared=False, on_failure=on_failure)
    def audited():
        raise ValueError("declined")

    trace_task(audited, "audited-1", (), {}, {"id": "audited-1", "called_directly": False}, app=app)

    assert [json.loads(each)["id"] for each in dead_letters] == ["audited-1"]
    assert isinstance(app.AsyncResult("audited-1").result, ValueError)


@pytest.mark.long
def test_result_set_can_exceed_response_size_limit(app: Any) -> None:
    ids = [f"many-{number}" for number in range(17)]
    for each in ids:
        app.backend.store_result(each, "x" * 1_000_000, "SUCCESS")

    assert sum(map(len, app.ResultSet([app.AsyncResult(each) for each in ids]).get(timeout=SOON))) == 17_000_000


@pytest.mark.skipif(celery.VERSION < (5, 7), reason="Celery compresses results since 5.7")
def test_compressed_result_is_smaller_and_readable_without_compression_setting(app: Any, place: Location) -> None:
    writer = celery.Celery("shop", backend=f"copycat://{place}", set_as_current=False)
    writer.conf.result_compression = "zlib"
    orders = [{"order": number, "state": "paid"} for number in range(100)]

    writer.backend.store_result("compressed", orders, "SUCCESS")

    assert len(place.handle("celery/results", DistributedMap).get("celery-task-meta-compressed")) < len(str(orders)) / 5
    assert app.AsyncResult("compressed").get(timeout=SOON) == orders


@pytest.mark.long
def test_sending_oversized_task_raises_too_large_error(app: Any, place: Location) -> None:
    with pytest.raises(TooLargeError, match="the limit is 16 MiB"):
        app.tasks["add"].delay("x" * (17 << 20), "")


@pytest.mark.slow
@pytest.mark.parametrize("how", ["returned", "raised", "passed on"])
def test_oversized_result_fails_task_without_redelivery(app: Any, how: str) -> None:
    task = app.tasks["too_much"]
    task.runs.clear()
    result = (task.s(how) | app.tasks["add"].s("") if how == "passed on" else task.s(how)).delay()

    with pytest.raises(TooLargeError, match="the limit is 16 MiB"):
        result.get(timeout=SOON)

    assert app.tasks["add"].delay(1, 2).get(timeout=SOON) == 3  # which a task that came back would be before
    assert (task.runs, app.AsyncResult(task.runs[0]).state) == ([ANY], "FAILURE")
