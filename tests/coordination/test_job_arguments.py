"""`run_periodic` checks its arguments before it first waits, so that a lifespan can notice a mistake."""

import asyncio
import inspect
from functools import wraps

import pytest

import copycat
from copycat import blocking
from copycat.errors import ConfigurationError
from tests.coordination.test_periodic import do_nothing


@pytest.mark.parametrize(
    "mistake", [{"every": 0}, {"retry": 3}, {"shutdown_timeout": -1}, {"function": lambda: do_nothing(None)}]
)
async def test_mistake_is_raised_in_the_first_step_of_the_task(copycat_async, mistake):
    task = asyncio.create_task(copycat_async.run_periodic("job", **{"function": do_nothing, "every": 1, **mistake}))
    await asyncio.sleep(0)
    assert isinstance(task.exception(), TypeError if "function" in mistake else ConfigurationError)


def test_blocking_api_refuses_a_function_without_a_parameter():
    with blocking.open() as cc, pytest.raises(TypeError, match="one argument"):
        cc.run_periodic("job", lambda: None, every=3600)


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
