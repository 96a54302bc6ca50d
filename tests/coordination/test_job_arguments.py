"""Jobs check their arguments before they first wait, so that a lifespan can notice a mistake."""

import asyncio
import inspect
from functools import partial, wraps
from threading import Event
from types import MethodType
from unittest.mock import Mock

import pytest

import copycat
from copycat import blocking
from copycat.coordination import PeriodicRun
from copycat.coordination.job_checks import adapt_periodic
from copycat.errors import ConfigurationError
from tests.coordination.test_job_threads import each_kind, wait, work
from tests.coordination.test_periodic import do_nothing


@pytest.mark.parametrize(
    "mistake", [{"every": 0}, {"retry": 3}, {"shutdown_timeout": -1}, {"function": lambda _, __: do_nothing(None)}]
)
async def test_mistake_is_raised_in_the_first_step_of_the_task(copycat_async, mistake):
    task = asyncio.create_task(copycat_async.run_periodic("job", **{"function": do_nothing, "every": 1, **mistake}))
    await asyncio.sleep(0)
    assert isinstance(task.exception(), TypeError if "function" in mistake else ConfigurationError)


class Mailer:
    def __call__(self, server, job):
        return server, job


each_wrong_function = pytest.mark.parametrize(
    "function",
    [lambda _, __: None, Mailer(), Mailer().__call__, partial(Mailer(), 1, 2, 3), partial(Mailer(), 1, port=25)],
    ids=["function", "object", "method", "partial", "keyword"],
)


@pytest.mark.slow
@each_kind
@each_wrong_function
@pytest.mark.parametrize("thread", [False, True])
async def test_wrong_signature_is_refused(copycat_async, kind, function, thread):
    with pytest.raises(TypeError, match="with one argument"):
        await work(copycat_async, kind, function, thread=thread)


@each_wrong_function
def test_blocking_api_refuses_a_wrong_signature(function):
    with blocking.open() as cc:
        election = cc.create("leader", blocking.DistributedLeaderElection)
        queue = cc.create("items", blocking.DistributedQueue)
        for start in (partial(cc.run_periodic, "job", every=3600), queue.run, election.run, election.keep):
            with pytest.raises(TypeError, match="with one argument"):
                start(function)


@pytest.mark.parametrize("function", [partial(Mailer(), 1), partial(Mailer().__call__, job=1), Mock(), repr, str])
def test_any_callable_that_takes_one_argument_is_called(function):
    with blocking.open() as cc:
        assert cc.create("leader", blocking.DistributedLeaderElection).run(function)


@pytest.mark.parametrize("copies_signature", [False, True])
async def test_decorator_may_supply_an_argument(copies_signature):
    async def job(event, run):
        event.set()

    called = asyncio.Event()
    wrapper = wraps(job)(lambda run: job(called, run))
    if copies_signature:
        wrapper.__signature__ = inspect.signature(job)
    async with asyncio.TaskGroup() as tasks, copycat.open() as cc:
        tasks.create_task(cc.run_periodic("job", wrapper, every=0.01))
        await asyncio.wait_for(called.wait(), 20)


@pytest.mark.parametrize("kind", ["periodic", "run", "keep"])
@pytest.mark.parametrize("thread", [False, True])
async def test_function_may_have_no_parameter(kind, thread):
    async def job():
        called.set()

    called = Event()
    async with copycat.open() as cc:
        with pytest.raises(TypeError, match="thread=True"):
            await work(cc, kind, job if thread else lambda: None, thread=thread)
        task = asyncio.create_task(work(cc, kind, called.set if thread else job, thread=thread))
        await wait(called)
    await asyncio.gather(task, return_exceptions=True)


def test_argument_is_left_out_only_if_the_outermost_layer_cannot_take_it():
    def decorate(function):
        return wraps(function)(lambda *given, **_: function() + len(given))

    def job():
        return 1

    with blocking.open() as cc:
        run = cc.create("leader", blocking.DistributedLeaderElection).run
        assert (run(job), run(decorate(job))) == (1, 2)
        assert run(lambda term=None: term) is not None
        with pytest.raises(TypeError, match="with one argument"):
            cc.create("items", blocking.DistributedQueue).run(job)  # it would discard every item


def passing_on(function):
    return wraps(function)(lambda *given, **named: function(*given, **named))


def annotated(context: PeriodicRun | None = None):
    return context


Tick = PeriodicRun
MISSING = object()


def aliased(tick: "Tick | None" = None):
    return tick


@pytest.mark.parametrize(
    ("function", "result"),
    [
        (lambda dry_run=False: dry_run, False),
        (passing_on(lambda everything=False: everything), False),
        (partial(passing_on(lambda region: region), "eu"), "eu"),
        (MethodType(passing_on(lambda self: self), "self"), "self"),
        (partial(lambda *line, check=False: line, "ls"), ("ls",)),
        (lambda run=0: run, "run"),
        (lambda context=None: context, "run"),
        (annotated, "run"),
        (aliased, "run"),
        (lambda tick=MISSING: tick, "run"),
        (lambda *given, verbose=False: given[0], "run"),
        (lambda *given, **_: given[0], "run"),
        (passing_on(wraps(lambda: None)(lambda given: given)), "run"),
    ],
)
def test_periodic_job_gets_the_run_only_if_it_may_want_it(function, result):
    assert adapt_periodic(function, is_started=True)("run") == result


def test_decorator_of_run_periodic_may_use_the_run_itself():
    function = wraps(lambda: None)(lambda *given, **_: given[0])
    assert adapt_periodic(function, is_started=False)("run") == "run"


async def test_second_job_of_a_path_warns(copycat_async, caplog):
    for _ in range(2):
        await copycat_async.start_periodic("job", do_nothing, every=3600)
    assert caplog.text.count("started twice") == 1


def test_leader_that_cannot_see_its_term_is_logged(caplog):
    with blocking.open() as cc:
        for job in (lambda: None, lambda term: None):
            cc.create("leader", blocking.DistributedLeaderElection).run(job)
    assert caplog.text.count("cannot notice") == 1
