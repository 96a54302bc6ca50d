"""Jobs check their arguments before they first wait, so that a lifespan can notice a mistake."""

import asyncio
import inspect
from functools import partial, wraps
from threading import Event
from unittest.mock import Mock

import pytest

import copycat
from copycat import blocking
from copycat.errors import ConfigurationError
from tests.coordination.jobs.support import each_kind, wait, work
from tests.periodic.support import do_nothing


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


def test_decorator_that_reads_the_term_gets_it():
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


@pytest.mark.parametrize("first", ["start_periodic", "run_periodic"])
@pytest.mark.parametrize("second", ["start_periodic", "run_periodic"])
async def test_second_job_of_a_path_warns(first, second, caplog):
    async with asyncio.TaskGroup() as tasks, copycat.open() as cc:
        for method, path in ((first, "job"), (second, "other"), (second, "job")):
            task = tasks.create_task(getattr(cc, method)(path, do_nothing, every=3600))
            await (task if method == "start_periodic" else asyncio.sleep(0))
    assert [each.path for each in caplog.records if "started twice" in each.message] == ["job"]


async def test_stopped_job_may_be_started_again(copycat_async, caplog):
    for _ in range(2):
        task = asyncio.create_task(copycat_async.run_periodic("job", do_nothing, every=3600))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
    assert "started twice" not in caplog.text
