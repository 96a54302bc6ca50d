"""The same calls have the same outcomes with Celery's Redis result backend and with Copycat's.

`RESULT_SEEDS=200` runs more seeds. The manual lists the differences that remain, and the calls avoid them.
"""

import logging
import os
from concurrent.futures import ThreadPoolExecutor
from random import Random
from threading import Event

import pytest

from copycat.blocking import DistributedMap
from copycat.plugins import Location
from copycat.util.waiting import Backoff
from tests.support.copycat_server import running_server

celery = pytest.importorskip("celery", minversion="5.7")  # before that, a timeout of 0 means no limit
redis = pytest.importorskip("redis")
pytest.importorskip("msgpack")
pytest.importorskip("copycat.celery")

from tests.celery import result_calls as calls  # noqa: E402

SEEDS = int(os.environ.get("RESULT_SEEDS", "0"))
WRITES_PER_SEED = 80
WORKFLOWS_PER_SEED = 8


def seeds(quick, long):
    return [pytest.param(seed, marks=[pytest.mark.long] * (seed >= quick)) for seed in range(SEEDS or quick + long)]


@pytest.fixture
def urls(redis_server, place, url):
    """The URLs of an empty Redis and of an empty Copycat."""
    with redis.Redis.from_url(redis_server.url()) as client:
        client.flushall()
    place.handle("celery/results", DistributedMap).clear()
    return redis_server.url(), url


@pytest.mark.nightly_after(1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1, 6))
def test_random_backend_calls_give_same_outcomes_as_redis(urls, seed):
    random = Random(seed)
    apps = [calls.application(each, calls.SETTINGS[seed % len(calls.SETTINGS)]) for each in urls]
    names = random.sample(list(calls.CALLS), len(calls.CALLS)) + random.choices(list(calls.WRITES), k=WRITES_PER_SEED)
    random.shuffle(names)
    differences = []

    for name in names:
        case = calls.Case.draw(random, name)
        expected, found = (calls.outcome(calls.CALLS[name], app, case) for app in apps)
        if found != expected:
            differences.append(f"{name}: Redis {expected!r:.200}, Copycat {found!r:.200}, with {case!r:.200}")

    assert not differences, "\n".join(differences)


def run_workflow(app, seed):
    """Return the outcome of a generated workflow."""

    def call(app, case):
        result = calls.workflow(app, Random(seed)).delay()
        calls.run_tasks(app, Random(seed))
        if isinstance(result, celery.result.ResultSet):
            return [(each.state, each.result) for each in result]
        return result.state, result.result

    return calls.outcome(call, app, None)


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(1, 3))
def test_random_workflows_run_same_tasks_with_same_results_as_redis(urls, seed, caplog):
    caplog.set_level(logging.CRITICAL, "celery")  # formatting the tracebacks would take most of the time
    apps = [calls.application(each, {"task_default_queue": f"workflows-{each[0]}"}) for each in urls]
    tasks = [calls.add_tasks(app) for app in apps]
    differences = []

    for number in range(seed * WORKFLOWS_PER_SEED, (seed + 1) * WORKFLOWS_PER_SEED):
        expected, found = ((run_workflow(app, number), sorted(ran)) for app, ran in zip(apps, tasks, strict=True))
        if found != expected:
            differences.append(f"workflow {number}: Redis {expected!r:.300}, Copycat {found!r:.300}")
        for ran in tasks:
            ran.clear()

    assert not differences, "\n".join(differences)


@pytest.mark.slow
def test_results_expire_as_they_do_on_redis(urls):
    backends = [calls.application(each, {"result_expires": 1}).backend for each in urls]
    for backend in backends:
        backend.set("lasting", "value", expires=0)
        backend.mark_as_done("brief", 1)

    pauses = Backoff(0.05)
    for backend in backends:
        while backend.get_state("brief") != "PENDING":
            pauses.sleep_blocking()
        assert backend.get("lasting")
        calls.disconnect(backend)


@pytest.mark.nightly
@pytest.mark.process
def test_backend_calls_across_server_restart_match_uninterrupted_redis(urls, tmp_path):
    """With Redis, only writes wait for the server. With Copycat, every call does."""

    def prepare(url, number):
        """Each call has keys of its own, so that the order of the calls does not matter."""
        app = calls.application(url, {"result_backend_transport_options": {"global_keyprefix": f"call{number}"}})
        with calls.current(app):
            app.backend.mark_as_done("a", 1)
            app.backend.mark_as_done("b", 2)
        return app

    def case(name):
        return calls.Case(id="new" if name in calls.WRITES else "a", ids=["a", "b"], value=3, error=error, flag=False)

    error = calls.ERRORS[0]
    # These have a timeout of 0, or write a key that other calls read.
    skipped = ("AsyncResult.get", "AsyncResult.get after a parent", "AsyncResult.then", "AsyncResult.collect")
    names = [name for name in calls.CALLS if name not in (*skipped, "set", "delete", "expire")]
    expected = {name: calls.outcome(calls.CALLS[name], prepare(urls[0], n), case(name)) for n, name in enumerate(names)}

    with running_server(tmp_path) as server, ThreadPoolExecutor(len(names)) as threads:
        apps = {name: prepare(server.url, number) for number, name in enumerate(names)}
        server.stop()
        running = {name: threads.submit(calls.outcome, calls.CALLS[name], apps[name], case(name)) for name in names}
        Event().wait(3)  # the length of the outage
        server.start()
        found = {name: each.result() for name, each in running.items()}
        Location(server.url, setting="TEST").copycat.close()

    assert found == expected
