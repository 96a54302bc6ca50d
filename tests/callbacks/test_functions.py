"""Each row of `functions.py` meets each shape of function, and each thing that a user's function may do."""

import gc
import inspect
import warnings

import pytest

from copycat.atomic import DistributedCounter
from copycat.collections import DistributedCache
from copycat.errors import CopycatError
from tests.callbacks.functions import ROWS
from tests.callbacks.inventory import ASYNCIO, BLOCKING
from tests.callbacks.programs import run
from tests.callbacks.shapes import ASYNC, SHAPES, make_function, with_parameters

REFUSALS = (TypeError, CopycatError, KeyError)  # the KeyError of an object's own `__getattr__`


def rows(is_wanted=lambda _: True):
    is_slow = {each: each.is_real or each.api == BLOCKING for each in ROWS}
    marked = [pytest.param(each, marks=[pytest.mark.slow] * is_slow[each]) for each in ROWS if is_wanted(each)]
    return pytest.mark.parametrize("row", marked, ids=str)


def usual_function(row, body):
    """Return a `def` that runs `body`, or an `async def` if the row needs that."""
    return make_function("def" if "def" in row.runs else "async def", row.count, body)


async def pass_function(program, row, function):
    """Pass `function` to Copycat. Return a function that makes Copycat call it, and that gives the call's outcome."""
    if not row.is_listener:
        work = await row.prepare(program, function)
        program.ends.callback(lambda: inspect.getcoroutinestate(work) == inspect.CORO_CREATED and work.close())
        return lambda: program.in_background(work)
    _, cause = await row.prepare(program, function)

    async def cause_event():
        await cause(1)

    return lambda: program.in_background(cause_event())


@pytest.mark.parametrize("shape", SHAPES)
@rows()
def test_function_runs_or_its_mistake_is_reported(row, shape):
    async def check(program):
        calls = []
        must_run = shape in row.runs
        function = make_function(shape, row.count, lambda: calls.append(1) or row.answer)
        try:
            start = await pass_function(program, row, function)
        except REFUSALS:
            assert not must_run
            return
        was_reported_early = bool(program.errors("can never run"))
        outcome = start()

        def was_reported():
            was_raised = any(isinstance(each, REFUSALS) for each in outcome)
            return was_raised or program.errors() or program.logged("runs uncached") or (row.returns_result and outcome)

        await program.until(lambda: calls or was_reported())
        if must_run:
            await program.until(lambda: calls or any(isinstance(each, BaseException) for each in outcome))
            assert (calls[:1], program.errors()) == ([1], []), outcome
        elif row.is_checked_early and not calls:
            # Only a call shows what a lambda returns, and which arguments an event has.
            assert was_reported_early or "lambda" in shape or ("on_event" in row.name and "parameter" in shape)
        for each in filter(inspect.iscoroutine, outcome):
            each.close()

    with warnings.catch_warnings():
        is_refused_coroutine = shape in ASYNC - row.runs
        if is_refused_coroutine:  # Python's own warning is no report, but it may accompany one
            warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        run(row.api, check, is_real=row.is_real)
        if is_refused_coroutine:
            gc.collect()


@pytest.mark.parametrize("error", [ZeroDivisionError, SystemExit])
@rows()
def test_exception_of_function_is_raised_or_logged_and_stops_nothing_else(row, error):
    async def check(program):
        def fail():
            raise error("a mistake")

        def mentions_mistake(failure):
            return "a mistake" in str(failure)

        outcome = (await pass_function(program, row, usual_function(row, fail)))()
        await program.until(
            lambda: (
                any(map(mentions_mistake, outcome))
                or any(mentions_mistake([each.getMessage(), each.exc_info]) for each in program.records)
            )
        )
        if "RaftClient" not in row.name:  # whose event is the end of the client
            assert await program.call((await program.create(DistributedCounter, "probe")).add, 1) == 1

    run(row.api, check, is_real=row.is_real)


@rows(lambda row: not row.name.startswith(("EtcdServer", "Loop.reach", "RaftClient")))  # another loop, or no client
def test_function_can_call_copycat_or_is_refused_instead_of_hanging(row):
    async def check(program):
        # A transaction's function may not use the handle of a resource that has a view.
        is_in_transaction = row.name.startswith(("Copycat.transaction", "MapView."))
        probe = await program.create(DistributedCache if is_in_transaction else DistributedCounter, "probe")
        results = []

        def add(*_):
            try:
                results.append(probe.add(1))
            except CopycatError as error:
                results.append(error)
            return row.answer

        async def add_and_wait(*_):
            results.append(await probe.add(1))
            return row.answer

        is_awaited = row.api == ASYNCIO and "async def" in row.runs
        template = "async def function({parameters}): return await body()"
        function = with_parameters(row.count, add_and_wait, template) if is_awaited else with_parameters(row.count, add)
        (await pass_function(program, row, function))()
        await program.until(lambda: results)
        runs_on_the_event_loop = row.api == BLOCKING and ("wait_for" in row.name or row.name.startswith("Loop."))
        assert isinstance(results[0], CopycatError) == runs_on_the_event_loop

    run(row.api, check, is_real=row.is_real)


@rows(lambda row: row.is_listener and row.repeats)
def test_listener_is_called_again_after_it_has_raised(row):
    async def check(program):
        calls = []
        _, cause = await row.prepare(program, usual_function(row, lambda: calls.append(1) or 1 / 0))
        await cause(1)
        await program.until(lambda: program.errors("ZeroDivisionError"))
        await program.settle()
        if row.name != "DistributedLeaderElection.on_election(callback)":  # which resigns, and is elected again
            await cause(2)
        await program.until(lambda: len(calls) > 1)

    run(row.api, check)


@rows(lambda row: row.is_listener and not row.is_real)
def test_slow_listener_delays_no_call_and_finishes(row):
    async def check(program):
        steps = []
        callback, release = program.slow(lambda *_: steps.append("began"), lambda *_: steps.append("ended"))
        _, cause = await row.prepare(program, callback)
        await cause(1)
        await program.until(lambda: steps)
        assert await program.call((await program.create(DistributedCounter, "probe")).add, 1) == 1
        assert steps == ["began"]
        release()
        await program.until(lambda: "ended" in steps)

    run(row.api, check)


@rows(lambda row: row.is_listener and row.repeats and "on_event" not in row.name)  # a handler has no `close`
def test_listener_that_closes_itself_is_not_called_again(row):
    async def check(program):
        calls = []
        listener, cause = await row.prepare(program, usual_function(row, lambda: calls.append(listener.close())))
        for number in (1, 2, 3):
            await cause(number)
            await program.settle()
        assert (len(calls), program.errors()) == (1, [])

    run(row.api, check)
