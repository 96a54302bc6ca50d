"""Tests of counted chords, and of the chords whose header replaces tasks. Each test chooses the order of the messages.

`test_releases.py` runs this file on other releases of Celery, and `test_guide.py` has real workers.
"""

import logging
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count, product
from multiprocessing import get_context
from pathlib import PurePosixPath
from uuid import uuid4

import pytest
from tools.release.commits import COMMITS, PREVIOUS_COMMIT
from tools.release.released import released

from copycat import blocking
from copycat.access import Right
from copycat.blocking import DistributedMap, DistributedQueue
from copycat.errors import PermissionDeniedError
from copycat.plugins import Location
from copycat.util.waiting import Backoff
from tests.channels.server import running_server
from tests.support.certificates import Certificates

celery = pytest.importorskip("celery")

from billiard.einfo import ExceptionInfo  # noqa: E402
from celery import chain, chord, group  # noqa: E402
from celery.app.task import Context  # noqa: E402
from celery.exceptions import ChordError, Ignore, Reject, WorkerLostError  # noqa: E402
from celery.worker.request import Request  # noqa: E402
from kombu.exceptions import EncodeError  # noqa: E402

from copycat.celery import Backend, chords, role  # noqa: E402
from copycat.celery.queues import StoredQueues  # noqa: E402
from copycat.celery.results import count_successes_of_lost_processes  # noqa: E402
from tests.celery import chord_shop  # noqa: E402
from tests.celery.chord_shop import Shop  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.long]

with_and_without_count = pytest.mark.parametrize("is_counted", [True, False])


@pytest.fixture(autouse=True)
def _isolate(place, monkeypatch, caplog):
    caplog.set_level(logging.CRITICAL, "celery")  # formatting the tracebacks would take most of the time
    monkeypatch.setattr("celery._state._tls.current_app", None)
    for path in ("celery", "a", "b", "bodies"):
        place.handle(f"celery/queue/{path}", DistributedQueue).clear()
    place.handle("celery/results", DistributedMap).clear()


@pytest.fixture
def is_counted():
    return True


@pytest.fixture
def shop(url, tmp_path, is_counted):
    shop = Shop(url, tmp_path / "notes", is_counted=is_counted, replacements=REPLACEMENTS | FAILING_REPLACEMENTS)
    with shop.app:
        shop.app.set_current()
        yield shop


def pair(shop):
    return group(shop.echo.s(2), shop.echo.s(3))


def failing_pair(shop):
    return group(shop.echo.s(2), shop.fail.s())


def chord_keys(place):
    """Return the keys of the counts, outcomes and claims."""
    return [key for key in place.handle("celery/results", DistributedMap).keys() if key.startswith("copycat-chord")]  # noqa: SIM118


# -- counting ----------------------------------------------------------------------------------------------------------


def test_last_task_of_the_header_sends_the_body_and_the_poll_ends(shop, place):
    result = shop.send_chord("a", "b", "bodies")
    (poll,) = shop.take("bodies")

    shop.run_queue("b")
    assert not shop.take("bodies")
    shop.run_queue("a")
    shop.run_queue("bodies")
    assert result.result == "body"
    shop.run(poll)

    assert (shop.take("bodies"), chord_keys(place)) == ([], [])
    assert shop.read_notes() == [["body", [0, 1]]]


@pytest.mark.parametrize("options", [{}, {"max_retries": 0, "interval": 0.01}])
def test_chord_is_counted_without_a_setting_and_has_no_limit_on_polls(shop, options):
    shop.app.backend._transport_options.pop("count_chords")
    chord([shop.echo.s(2).set(queue="a")], shop.body.s()).apply_async(**options)

    shop.run_queue("celery")
    shop.run_queue("a")
    shop.run_tasks()

    assert shop.read_notes() == [["body", [2]]]


@pytest.mark.parametrize("ignore_result", [False, True])
def test_task_of_the_header_reads_its_state_only_if_it_has_stored_no_result(shop, monkeypatch, ignore_result):
    chord([shop.echo.s(0).set(ignore_result=ignore_result)])(shop.body.s())
    reads = []
    monkeypatch.setattr(Backend, "get_state", lambda _, task_id: reads.append(task_id))

    shop.run_tasks()

    assert (len(reads), shop.read_notes()) == (ignore_result, [["body", [0]]])


def test_redelivered_task_neither_starts_the_body_early_nor_repeats_it(shop, place):
    shop.send_chord("a", "b", "celery")
    (first,), (second,) = shop.take("a"), shop.take("b")

    shop.run(first, first, first)
    polls = shop.run_tasks()
    assert not shop.read_notes()
    shop.run(second, second, first)
    shop.run_all(polls)

    assert (shop.read_notes(), chord_keys(place)) == ([["body", [0, 1]]], [])
    shop.run(first)  # no poll follows, so the task must clean up itself
    assert chord_keys(place) == []


def test_chords_with_the_same_frozen_header_are_counted_separately(shop):
    header = pair(shop)
    header.freeze()
    for name in ("first", "second"):
        chord(header)(shop.body.s(name))

    shop.run_tasks()

    assert shop.read_notes() == [["first", [2, 3]], ["second", [2, 3]]]


def test_polls_slow_down_and_ignore_a_retry_limit_for_all_tasks(shop):
    shop.app.tasks[chord_shop.POLL].max_retries = 1
    shop.send_chord("a", "celery")
    intervals = []

    for _ in range(8):
        (poll,) = shop.take()
        intervals.append(poll.payload[1]["interval"])
        shop.run(poll)
    shop.run_queue("a")
    shop.run_all()

    assert intervals == [10, 20, 40, 80, 160, 300, 300, 300]
    assert shop.read_notes() == [["body", [0]]]


def test_poll_ends_a_chord_whose_task_was_revoked_in_its_queue(shop):
    result = shop.send_chord("a", "b", "celery")
    shop.run_queue("a")
    shop.app.backend.mark_as_revoked(result.parent[1].id)

    shop.run_all()

    assert isinstance(result.result, ChordError)


def test_chord_keeps_a_poll_if_its_sender_stalls_beyond_the_first(shop, monkeypatch):
    put = Backend._put_unless_succeeded

    def put_after_the_poll(*arguments):
        shop.run_queue("celery")
        put(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(chords, "monotonic", count(step=chords.POLL_SECONDS_MIN).__next__)
        patch.setattr(Backend, "_put_unless_succeeded", put_after_the_poll)
        result = shop.send_chord("a", "celery")
    shop.app.backend.mark_as_done(result.parent[0].id, "not counted")
    shop.run_all()

    assert shop.read_notes() == [["body", ["not counted"]]]


FAILING_HEADERS = {
    "task": lambda shop: shop.fail.s(),
    "chain": lambda shop: shop.fail.s() | shop.echo.s(),
    "chain with a group": lambda shop: shop.fail.s() | pair(shop) | shop.echo.s(),
    "chain that ends in a group": lambda shop: shop.fail.s() | pair(shop),
    "inner chord": lambda shop: chord(failing_pair(shop), shop.echo.s()),
    "inner chord with a chain": lambda shop: chord(failing_pair(shop), shop.echo.s() | shop.echo.s()),
    "inner chord with a group": lambda shop: chord(failing_pair(shop), pair(shop)),
}


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("is_counted", [False])
@pytest.mark.parametrize("name", list(reversed(FAILING_HEADERS)))
def test_failure_in_the_header_fails_the_body_of_a_polled_chord(shop, name):
    result = chord([shop.echo.s(1), FAILING_HEADERS[name](shop)])(shop.body.s().on_error(shop.on_error.s()))

    shop.run_all()

    assert str(result.result).startswith("Dependency")
    assert shop.read_notes() == [["error"]]


@pytest.mark.nightly_after(2)
@pytest.mark.parametrize("name", FAILING_HEADERS)
def test_failure_in_the_header_fails_the_body_once_and_without_a_poll(shop, name):
    result = chord([shop.echo.s(1), FAILING_HEADERS[name](shop)])(shop.body.s().on_error(shop.on_error.s()))

    polls = shop.run_tasks()
    assert isinstance(result.result, ChordError)
    shop.run_all(polls)

    assert shop.read_notes() == [["error"]]


def test_full_queue_leaves_the_body_to_the_poll(shop, place, monkeypatch):
    monkeypatch.setattr(role, "_permanent_roles", {"worker"})
    shop.send_chord("a", "bodies")
    polls = shop.take("bodies")
    place.copycat.access.set_quota(path="celery/queue/bodies", size_bytes=1)

    shop.run_queue("a")  # which would never return if it waited for room
    place.copycat.access.set_quota(path="celery/queue/bodies")
    assert not shop.take("bodies")
    shop.run_all(polls, "bodies")

    assert shop.read_notes() == [["body", [0]]]


# -- outcomes ----------------------------------------------------------------------------------------------------------


def define(shop, function, **options):
    return shop.app.task(function, name=function.__name__, bind=True, shared=False, lazy=False, **options)


def send_with_ids(shop, name, first, second):
    header = [shop.echo.s(first).set(task_id="x", queue="a"), shop.echo.s(second).set(task_id="y", queue="b")]
    return chord(header)(shop.body.s(name))


def test_second_run_with_the_same_ids_has_its_own_results(shop):
    for number in (1, 5):
        result = send_with_ids(shop, "body", number, number + 1)
        shop.run_queue("celery")  # the poll must not take the states of the first run for outcomes
        shop.run(*shop.take("a"), *shop.take("b"))
        shop.run_all()

    assert shop.read_notes() == [["body", [1, 2]], ["body", [5, 6]]]
    assert [each.result for each in result.parent] == [5, 6]


def test_overlapping_chords_with_the_same_ids_have_their_own_outcomes(shop):
    send_with_ids(shop, "first", 1, 2)
    send_with_ids(shop, "second", 5, 6)
    first, second = zip(shop.take("a"), shop.take("b"), strict=True)

    shop.run(*first)
    shop.run(*shop.run_tasks())
    assert shop.read_notes() == [["first", [1, 2]]]
    shop.run(*second)
    shop.run_all()

    assert shop.read_notes() == [["first", [1, 2]], ["second", [5, 6]]]


@pytest.mark.parametrize("is_task_counted", [True, False])
def test_outcome_outlasts_the_state_of_its_task(shop, is_task_counted):
    result = shop.send_chord("a", "b", "celery")
    if is_task_counted:
        shop.run_queue("a")
    else:
        shop.app.backend.mark_as_done(result.parent[0].id, 0)
        shop.run_queue("celery")
    result.parent[0].forget()  # as `result_expires` does

    shop.run_queue("b")
    shop.run_all()

    assert shop.read_notes() == [["body", [0, 1]]]


def test_large_outcome_reaches_the_body_and_leaves_no_parts(shop, place):
    def enlarge(task):
        return "x" * (3 << 19)

    def measure(task, results):
        return len(results[0])

    parts = place.handle("celery/parts/results", DistributedMap)
    parts.clear()
    result = chord([define(shop, enlarge).s()])(define(shop, measure).s())
    shop.run_all()
    result.parent[0].forget()

    assert (result.result, parts.size()) == (3 << 19, 0)


@pytest.mark.parametrize("state", ["SUCCESS", "FAILURE"])
def test_body_gets_the_returned_value_although_a_poll_sees_the_state_that_the_task_has_stored(shop, state):
    def report(task):
        task.update_state(state=state, meta=KeyError() if state == "FAILURE" else "progress")
        with ThreadPoolExecutor(1) as thread:
            thread.submit(shop.run_queue, "celery").result()
        return "returned"

    chord([define(shop, report).s().set(queue="a")])(shop.body.s())
    shop.run_queue("a")
    shop.run_all()

    assert shop.read_notes() == [["body", ["returned"]]]


@pytest.mark.parametrize("ending", ["ignore", "reject", "replace"])
def test_state_that_a_task_has_stored_is_its_outcome_unless_it_is_replaced(shop, ending):
    def report(task):
        task.update_state(state="SUCCESS", meta="stored")
        if ending == "replace":
            return task.replace(shop.echo.s("replaced"))
        raise Ignore if ending == "ignore" else Reject(requeue=False)

    chord([define(shop, report).s()])(shop.body.s())
    shop.run_tasks()

    assert shop.read_notes() == [["body", ["replaced" if ending == "replace" else "stored"]]]


@pytest.mark.parametrize("ending", [Ignore(), Reject(requeue=False)], ids=["ignore", "reject"])
@pytest.mark.parametrize("later_state", ["PROGRESS", "STARTED", "RETRY", "FAILURE"])
def test_success_that_a_task_has_stored_is_its_outcome_despite_a_later_state(shop, later_state, ending):
    def report(task):
        task.update_state(state="SUCCESS", meta="stored")
        task.update_state(state=later_state, meta=KeyError() if later_state in ("RETRY", "FAILURE") else "later")
        raise ending

    chord([define(shop, report).s()])(shop.body.s())
    shop.run_tasks()

    assert shop.read_notes() == [["body", ["stored"]]]


def test_state_that_a_task_has_stored_through_the_backend_ends_its_chord_without_a_poll(shop):
    def report(task):
        task.backend.mark_as_done(task.request.id, "stored")
        raise Ignore

    chord([define(shop, report).s()])(shop.body.s())
    shop.run_tasks()

    assert shop.read_notes() == [["body", ["stored"]]]


def test_success_that_an_earlier_attempt_has_stored_is_the_outcome_of_a_task_that_raises_ignore(shop):
    def report(task):
        if task.request.retries:
            raise Ignore
        task.update_state(state="SUCCESS", meta="stored")
        raise task.retry(countdown=0)

    chord([define(shop, report).s()])(shop.body.s())
    shop.run_tasks()

    assert shop.read_notes() == [["body", ["stored"]]]


@pytest.mark.parametrize(
    ("first", "second", "bodies"), [("returns", "ignores", 1), ("stores", "ignores", 1), ("returns", "stores", 2)]
)
def test_task_with_the_id_of_another_chords_task_ends_its_chord_only_if_it_has_stored_a_state(
    shop, first, second, bodies
):
    def report(task, action):
        if action == "returns":
            return "value"
        if action == "stores":
            task.update_state(state="SUCCESS", meta="value")
        raise Ignore

    task = define(shop, report)
    for action in (first, second):
        chord([task.s(action).set(task_id="fixed")])(shop.body.s())
    shop.run_tasks()

    assert shop.read_notes() == [["body", ["value"]]] * bodies


def test_success_that_a_task_has_stored_is_its_outcome_if_its_process_dies(shop):
    def report(task):
        task.update_state(state="SUCCESS", meta="stored")
        raise SystemExit

    task = define(shop, report)
    result = chord([task.s().set(queue="a")])(shop.body.s())
    count_successes_of_lost_processes()
    (message,) = shop.take("a")
    with pytest.raises(SystemExit):
        shop.run(message)
    try:
        raise WorkerLostError
    except WorkerLostError:
        Request(message, app=shop.app, task=task).on_failure(ExceptionInfo())
    shop.run_all()

    # Before 5.7, Celery fails the task.
    assert shop.read_notes() == ([["body", ["stored"]]] if hasattr(Request, "_success_was_stored") else [])
    assert result.ready()


@pytest.mark.parametrize("states", [["SUCCESS"], ["SUCCESS", "PROGRESS"]], ids=["one state", "two states"])
def test_replacement_has_the_outcome_although_its_task_stores_success_after_sending_it(shop, states):
    def report(task):
        try:
            task.replace(shop.echo.s("replaced"))
        finally:
            for state in states:
                task.update_state(state=state, meta="stored")

    chord([define(shop, report).s()])(shop.body.s())
    shop.run_tasks()

    assert shop.read_notes() == [["body", ["replaced"]]]


@pytest.mark.parametrize("successor", ["retry", "replacement"])
def test_state_that_a_task_has_stored_is_its_outcome_if_its_successor_cannot_be_sent(shop, successor):
    def report(task):
        with pytest.raises((EncodeError, Reject)):
            task.retry(args=[object()]) if successor == "retry" else task.replace(shop.echo.s(object()))
        task.update_state(state="SUCCESS", meta="stored")
        raise Ignore

    chord([define(shop, report).s()])(shop.body.s())
    shop.run_tasks()

    assert shop.read_notes() == [["body", ["stored"]]]


def test_value_that_cannot_be_stored_fails_the_chord_although_its_task_has_stored_success(shop):
    def report(task):
        task.update_state(state="SUCCESS", meta="progress")
        return object()

    result = chord([define(shop, report).s()])(shop.body.s())
    shop.run_tasks()

    assert "EncodeError" in str(result.result)


def test_kill_after_the_result_is_stored_does_not_fail_the_chord(shop):
    shop.send_chord("a", "celery")
    (message,) = shop.take("a")
    request = Context(id=message.headers["id"], chord=message.payload[2]["chord"])

    shop.app.backend.store_result(request.id, "stored", "SUCCESS", request=request)
    shop.app.backend.mark_as_failure(request.id, WorkerLostError(), request=request)
    shop.run_tasks()

    assert shop.read_notes() == [["body", ["stored"]]]


def test_groups_of_a_generator_are_flattened_unless_they_end_a_chain(shop):
    members = [pair(shop), shop.echo.s(1) | pair(shop), group(each for each in (shop.echo.s(4), pair(shop)))]
    chord(each for each in members)(shop.body.s())

    shop.run_tasks()

    assert shop.read_notes() == [["body", [2, 3, [2, 3], 4, 2, 3]]]


# -- polls -------------------------------------------------------------------------------------------------------------


@pytest.mark.nightly_after(2)
@pytest.mark.parametrize("source", ["option", "task"])
@pytest.mark.parametrize("is_chain", [False, True])
def test_poll_and_its_retry_use_the_serializer_of_the_body(shop, source, is_chain):
    def describe(task, results, path):
        return [results, path.name]

    shop.app.conf.accept_content = ["json", "pickle"]
    pickled = {"serializer": "pickle"}
    body = define(shop, describe, **(pickled if source == "task" else {})).s(PurePosixPath("in/name"))
    body.set(**(pickled if source == "option" else {}))
    result = chord([shop.echo.s(1).set(queue="a", **pickled)])(body | shop.echo.s() if is_chain else body)

    shop.run_queue("celery")
    (poll,) = shop.take()

    assert poll.content_type == "application/x-python-serialize"
    shop.app.backend.mark_as_done(*(each.headers["id"] for each in shop.take("a")), 1)
    shop.run_all([poll])
    assert result.result == [[1], "name"]


def test_poll_uses_the_default_serializer_if_that_of_the_body_refuses_signatures(shop):
    pytest.importorskip("yaml")
    shop.app.conf.accept_content = ["json", "yaml"]
    chord([shop.echo.s(1)])(shop.body.s().set(serializer="yaml"))

    shop.run_all()

    assert shop.read_notes() == [["body", [1]]]


@pytest.mark.parametrize("kind", ["chain", "group", "chord"])
def test_poll_is_routed_like_the_first_task_of_the_body(shop, kind):
    shop.app.conf.task_routes = [lambda name, args, *_, **__: {"queue": args[1]} if name == "body" else None]
    first = shop.body.s("bodies")
    bodies = {"chain": first | shop.echo.s(), "group": group(first, first), "chord": chord([first], shop.echo.s())}

    chord([shop.echo.s(1).set(queue="a")])(bodies[kind])

    assert ([each.headers["task"] for each in shop.take("bodies")], shop.take()) == ([chord_shop.POLL], [])


def test_body_goes_to_the_queue_of_its_task_although_the_worker_of_the_header_lacks_that_task(shop):
    shop.body.queue = "bodies"
    chord([shop.echo.s(1)])(shop.body.s())
    del shop.app.tasks["body"]

    shop.run_tasks()

    assert [each.headers["task"] for each in shop.take("bodies")] == [chord_shop.POLL, "body"]


@pytest.mark.parametrize("canvas", [chain, group])
def test_tasks_of_a_body_keep_their_queue_although_all_tasks_inherit_another(shop, canvas):
    shop.app.Task.queue = "celery"
    shop.body.queue = "bodies"
    chord([shop.echo.s(1)])(canvas(shop.body.s(), shop.body.s()))

    shop.run_tasks()

    assert not shop.read_notes()
    assert {each.headers["task"] for each in shop.take("bodies")} == {chord_shop.POLL, "body"}


@pytest.mark.parametrize("source", ["default queue", "route"])
@pytest.mark.parametrize("canvas", [lambda first, _: first, chain, group], ids=["task", "chain", "group"])
def test_worker_of_another_application_sends_the_body_where_its_sender_would(shop, source, canvas):
    name = "body" if source == "default queue" else "unknown"
    shop.app.conf.update({"task_default_queue": "bodies"} if name == "body" else {"task_routes": {name: "bodies"}})
    chord([shop.echo.s(1).set(queue="a")])(canvas(shop.app.signature(name), shop.app.signature(name)))
    shop.app.conf.update(task_default_queue="celery", task_routes={})
    del shop.app.tasks["body"]

    shop.run_queue("a")

    assert ({each.headers["task"] for each in shop.take("bodies")}, shop.take()) == ({chord_shop.POLL, name}, [])


def test_worker_that_has_the_task_of_the_body_chooses_its_queue(shop):
    chord([shop.echo.s(1).set(queue="a")])(shop.body.s())
    shop.app.conf.task_default_queue = "bodies"

    shop.run_queue("a")

    assert [each.headers["task"] for each in shop.take("bodies")] == ["body"]


def test_worker_that_lacks_an_error_callback_leaves_the_failure_to_the_poll(shop):
    calls = []

    @shop.app.task(name="callback", shared=False, lazy=False)
    def callback(request, error, traceback):
        calls.append(error)

    result = chord([shop.fail.s().set(queue="a")])(shop.body.s().on_error(callback.s()))
    del shop.app.tasks["callback"]
    shop.run_queue("a")
    (poll,) = shop.take()

    shop.app.tasks["callback"] = callback
    shop.run(poll)

    assert (result.state, list(map(type, calls))) == ("FAILURE", [ChordError])


def test_poll_is_no_child_of_the_task_that_starts_its_chord(shop):
    def begin(task):
        chord([shop.echo.s(1)])(shop.body.s())

    result = define(shop, begin).delay()
    shop.run_all()

    assert [value for _, value in result.collect(timeout=0.01)] == [None, [1], 1]


QUIET_WORKERS = """
import sys, celery, copycat.celery
for backend, options in [(sys.argv[1], {}), (None, {}), (sys.argv[1], {"count_chords": False})]:
    app = celery.Celery(broker="memory://", backend=backend, result_backend_transport_options=options)
    app.WorkController(pool_cls="solo", hostname="test")
    poll = app.tasks["celery.chord_unlock"]
    print(bool(poll.acks_late), bool(poll.reject_on_worker_lost))
"""


@pytest.mark.process
def test_worker_prepares_its_backend_although_it_prints_no_banner(url):
    done = subprocess.run([sys.executable, "-c", QUIET_WORKERS, url], capture_output=True, text=True, check=False)

    assert done.stdout.splitlines() == ["True True", "False False"]
    assert "ConfigurationError: count_chords" in done.stderr


# -- kills -------------------------------------------------------------------------------------------------------------

WRITES = [
    *((DistributedMap, name) for name in ("put_if_absent", "add", "remove")),
    (Backend, "_put"),
    (Backend, "_delete_many"),
    (StoredQueues, "put"),
]
BODIES = {
    "task": (lambda shop: shop.body.s(), [["body", [0, 1]]]),
    "chain": (lambda shop: shop.body.s("x") | shop.body.s("y"), [["x", [0, 1]], ["y", "x"]]),
    "group": (lambda shop: group(shop.body.s("x"), shop.body.s("y")), [["x", [0, 1]], ["y", [0, 1]]]),
    "chord": (
        lambda shop: chord([shop.body.s("x"), shop.body.s("y")], shop.body.s("z")),
        [["x", [0, 1]], ["y", [0, 1]], ["z", ["x", "y"]]],
    ),
}
"""The function that returns each kind of body, and the notes of its tasks."""


def run_and_kill(shop, place, message, write_number):
    """Run a message in a process that is killed just before that write. Return whether the process got so far."""
    numbers = count()

    def killing(write):
        def call(*arguments, **options):
            if next(numbers) == write_number:
                os.kill(os.getpid(), signal.SIGKILL)
            return write(*arguments, **options)

        return call

    def run():
        for owner, name in WRITES:
            setattr(owner, name, killing(getattr(owner, name)))
        shop.run(message)

    child = get_context("fork").Process(target=run)  # unlike `os.fork`, this makes Celery drop its connections
    child.start()
    child.join()
    assert child.exitcode in (0, -signal.SIGKILL)
    pauses = Backoff(0.001)
    while any(key.endswith("/claim") for key in chord_keys(place)):  # until the session of the process has ended
        pauses.sleep_blocking()
    return child.exitcode != 0


@pytest.mark.posix
@pytest.mark.process
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize(
    ("victim", "kind", "is_inner_chord_counted"),
    [*product(["task", "late task", "late poll"], reversed(BODIES), [True]), ("task", "chord", False)],
)
def test_body_runs_once_after_a_kill_before_each_write(shop, place, victim, kind, is_inner_chord_counted):
    """A late message has `acks_late`. It is delivered again, and then needs no further poll."""
    make_body, notes = BODIES[kind]
    kills = 0
    for write_number in count(1 if victim == "task" else 0):  # a task that is killed before its result is lost
        vars(shop.app.backend).pop("apply_chord", None)
        result = chord([shop.echo.s(0).set(queue="a"), shop.echo.s(1).set(queue="b")])(make_body(shop))
        if not is_inner_chord_counted:
            shop.send_polled_chords()
        polls, (message,) = shop.take(), shop.take("b")
        shop.run_queue("a")
        if victim == "late poll":
            shop.app.backend.mark_as_done(message.headers["id"], 1)
            message = polls.pop()

        was_killed = run_and_kill(shop, place, message, write_number)
        polls += shop.run_tasks()  # the repeated send comes after the first has run
        if victim != "task":
            shop.run(message)
            polls += shop.run_tasks()
            assert result.ready(), write_number
        shop.run_all(polls)

        assert sorted(shop.read_notes()) == sorted(notes * (kills + 1)), write_number
        assert chord_keys(place) == [], write_number
        if not was_killed:
            break
        kills += 1
    assert kills >= 6


@pytest.mark.posix
@pytest.mark.process
@pytest.mark.nightly
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_body_fails_after_a_kill_before_each_write_if_its_header_has_failed(shop, place):
    for write_number in count(1):
        result = chord([shop.fail.s().set(queue="a")])(shop.body.s())
        was_killed = run_and_kill(shop, place, *shop.take("a"), write_number)
        shop.run_all()

        assert isinstance(result.result, ChordError), write_number
        if not was_killed:
            break
    assert (write_number > 6, shop.read_notes()) == (True, [])


# -- replaced tasks ----------------------------------------------------------------------------------------------------

REPLACEMENTS = {
    "task, group, task, group": lambda shop: shop.echo.s(1) | pair(shop) | shop.echo.s(1) | pair(shop),
    "group": pair,
    "task, group": lambda shop: shop.echo.s(1) | pair(shop),
    "group, group": lambda shop: pair(shop) | pair(shop),
    "task, group, group": lambda shop: shop.echo.s(1) | pair(shop) | pair(shop),
    "chord with a chain": lambda shop: chord(pair(shop), shop.echo.s(1) | pair(shop)),
    "task with an id": lambda shop: shop.echo.s([2, 3]).set(task_id=uuid4().hex),
    "task, task with an id": lambda shop: shop.echo.s(1) | shop.echo.s([2, 3]).set(task_id=uuid4().hex),
}
FAILING_REPLACEMENTS = {
    "failing group, group": lambda shop: failing_pair(shop) | pair(shop),
    "failure, group": lambda shop: shop.fail.s() | pair(shop),
    "task, failing group": lambda shop: shop.echo.s(1) | failing_pair(shop),
    "task, failing group, task, group": lambda shop: shop.echo.s(1) | failing_pair(shop) | shop.echo.s(1) | pair(shop),
    "task, group, failure, group": lambda shop: shop.echo.s(1) | pair(shop) | shop.fail.s() | pair(shop),
    "failure with an id": lambda shop: shop.fail.s().set(task_id=uuid4().hex),
}


def run_chord(shop, is_counted):
    """Run everything, but no poll of a counted chord, so that a missed count shows."""
    (shop.run_tasks if is_counted else shop.run_all)()


@pytest.mark.nightly_after(2)
@with_and_without_count
@pytest.mark.parametrize("name", REPLACEMENTS)
def test_body_gets_the_result_of_a_replacement(shop, is_counted, name):
    chord([shop.replace.s(name), shop.echo.s(9)])(shop.body.s())

    run_chord(shop, is_counted)

    assert shop.read_notes() == [["body", [[2, 3], 9]]]


@pytest.mark.nightly_after(2)
@with_and_without_count
@pytest.mark.parametrize("name", FAILING_REPLACEMENTS)
def test_failure_in_a_replacement_fails_the_body(shop, is_counted, name):
    result = chord([shop.replace.s(name), shop.echo.s(9)])(shop.body.s().on_error(shop.on_error.s()))

    run_chord(shop, is_counted)

    assert isinstance(result.result, ChordError)
    assert shop.read_notes() == [["error"]]


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("name", ["task, group", "group, group", "task, task with an id"])
def test_callback_of_a_replaced_task_runs_once_with_the_result_of_the_replacement(shop, name):
    chord([shop.replace.s(name).set(link=[shop.body.s("callback")]), shop.echo.s(9)])(shop.body.s())

    shop.run_all()

    assert sorted(shop.read_notes()) == [["body", [[2, 3], 9]], ["callback", [2, 3]]]


@pytest.mark.filterwarnings("ignore:task_allow_error_cb_on_chord_header")
@pytest.mark.parametrize("name", ["failure, group", "task, failing group", "failing group, group"])
def test_error_callback_of_a_replaced_task_runs_if_the_replacement_fails(shop, name):
    result = chord([shop.replace.s(name).on_error(shop.on_error.s()), shop.echo.s(9)])(shop.body.s())

    shop.run_all()

    assert isinstance(result.result, ChordError)
    assert ["error"] in shop.read_notes()


@pytest.mark.nightly_after(2)
@with_and_without_count
@pytest.mark.parametrize("name", ["task, group", "task with an id"])
def test_replacement_needs_no_worker_at_the_default_queue(shop, name):
    shop.app.conf.task_routes = {task.name: {"queue": "a"} for task in (shop.replace, shop.echo, shop.body)}
    chord([shop.replace.s(name), shop.echo.s(9)])(shop.body.s())

    shop.run_all(queue="a")

    assert shop.read_notes() == [["body", [[2, 3], 9]]]


def test_replacement_whose_body_is_a_group_of_one_has_a_list_as_its_result(url, tmp_path):
    replacements = {"one": lambda shop: chord(pair(shop), group([shop.echo.s(2)]), app=shop.app)}
    shop = Shop(url, tmp_path / "notes", replacements=replacements)
    with shop.app:
        chord([shop.replace.s("one")], app=shop.app)(shop.body.s())
        shop.run_all()

        assert shop.read_notes() == [["body", [[2]]]]


def test_replacement_that_ends_in_a_group_of_one_has_the_same_result_as_outside_a_chord(url, tmp_path):
    replacements = {"one": lambda shop: chain(shop.echo.s(1), group([shop.echo.s(2)]), app=shop.app)}
    shop = Shop(url, tmp_path / "notes", replacements=replacements)
    with shop.app:
        alone = shop.replace.delay("one")
        chord([shop.replace.s("one")], app=shop.app)(shop.body.s())
        shop.run_all()

        assert shop.read_notes() == [["body", [alone.result]]]


# -- workers of the previous release -----------------------------------------------------------------------------------


@pytest.mark.process
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("old_options", [[], ["--polled"]])
def test_body_runs_once_in_each_mixture_with_the_previous_release(shop, place, url, tmp_path, old_options):
    command = [sys.executable, chord_shop.__file__, url, tmp_path / "notes", *old_options]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    environment = released(PREVIOUS_COMMIT).environment()
    environment["PYTHONPATH"] += os.pathsep + os.path.dirname(celery.__path__[0])
    with subprocess.Popen(command, env=environment, **pipes) as old:
        assert old.stdout.readline() == f"{COMMITS[PREVIOUS_COMMIT]}\n"

        def call(release, method, *arguments):
            if release == "new":
                getattr(shop, method)(*arguments)
            else:
                print(method, *arguments, file=old.stdin, flush=True)
                assert old.stdout.readline() == "done\n"

        for number, mixture in enumerate(product(["old", "new"], repeat=4)):
            sender, first, second, poller = mixture
            call(sender, "send_chord", "a", "b", "bodies")
            call(first, "run_queue", "a")
            call(poller, "run_queue", "bodies")
            call(second, "run_queue", "b")
            for _ in range(3):
                call(poller, "run_queue", "bodies")

            assert shop.read_notes() == [["body", [0, 1]]] * (number + 1), mixture
            assert not shop.take("bodies"), mixture
            assert "old" in (sender, poller) or not chord_keys(place), mixture
            place.handle("celery/results", DistributedMap).clear()


# -- permissions -------------------------------------------------------------------------------------------------------

USE = Right.READ | Right.WRITE | Right.CREATE | Right.LOCK


@pytest.fixture(scope="module")
def connect_user(tmp_path_factory):
    """Returns the application of a user who may use queues, and has the given rights at `celery/results`."""
    folder = tmp_path_factory.mktemp("permissions")
    certificates = Certificates(folder)
    admin_file = str(certificates.user("admin"))
    with running_server(folder / "a", str(certificates.member("a")), admin_file) as server, ExitStack() as stack:
        admin = stack.enter_context(blocking.open(server.url, tls=admin_file))
        admin.create("celery/results", DistributedMap)
        admin.access.set_mode("on")

        def connect(notes, *queues, results=Right.READ | Right.WRITE | Right.CREATE, visible=()):
            user = uuid4().hex
            admin.access.grant(user, "celery/results", results)
            for queue, right in [*product(queues, [USE]), *product(visible, [Right.READ])]:
                for path in (f"celery/queue/{queue}", "celery/priority", "celery/parts"):
                    admin.access.grant(user, path, right)
            for path in ("celery/bindings", "celery/exchanges"):
                admin.access.grant(user, path, USE)
            options = {"tls": str(certificates.user(user))}
            stack.enter_context(Location(server.url, options, setting="TEST").copycat)
            shop = Shop(server.url, notes, open_options=options)
            stack.enter_context(shop.app)
            return shop

        yield connect


@pytest.mark.process
@pytest.mark.parametrize("rights", ["all", "read", "none"])
def test_poll_sends_the_body_if_the_worker_of_the_header_lacks_rights_at_its_queue(connect_user, tmp_path, rights):
    notes = tmp_path / "notes"
    owner = connect_user(notes, "a", "bodies")
    worker = owner if rights == "all" else connect_user(notes, "a", visible=["bodies"] * (rights == "read"))
    owner.send_chord("a", "bodies")

    worker.run_queue("a")
    polls = owner.run_tasks("bodies")
    assert bool(owner.read_notes()) is (rights == "all")
    owner.run_all(polls, "bodies")

    assert owner.read_notes() == [["body", [0]]]


@pytest.mark.process
def test_body_fails_if_the_worker_of_the_poll_may_not_send_it_either(connect_user, tmp_path):
    worker = connect_user(tmp_path / "notes", "celery")
    sender = connect_user(tmp_path / "notes", "celery", "forbidden")
    body = sender.body.s().set(queue="forbidden") | sender.body.s()
    chord([sender.echo.s(0)], body.on_error(sender.on_error.s()), app=sender.app).delay()

    worker.run_all(sender.take("forbidden"))

    assert worker.read_notes() == [["error"]]


@pytest.mark.process
def test_sender_that_may_not_write_results_gets_an_error_and_sends_no_task(connect_user, tmp_path):
    sender = connect_user(tmp_path / "notes", "a", "bodies", results=Right.READ | Right.CREATE)
    worker = connect_user(tmp_path / "notes", "a", "bodies")

    with pytest.raises(PermissionDeniedError, match="celery/results"):
        sender.send_chord("a", "bodies")
    worker.run_all(queue="bodies")

    assert (worker.take("a"), worker.read_notes()) == ([], [])
