"""A job's function keeps its defaults, unless it uses the run or the term. Plain calls are the reference."""

import asyncio
import enum
import gc
import inspect
import re
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import MISSING
from functools import lru_cache, partial, update_wrapper, wraps
from pathlib import Path
from queue import SimpleQueue
from threading import Event
from types import MethodType, SimpleNamespace
from typing import Any

import pytest

import copycat
from copycat import blocking
from copycat.coordination import PeriodicRun
from copycat.coordination.jobs.arguments import adapt_leader, adapt_periodic
from tests.coordination.jobs.support import wait, work
from tests.support.forked import Popen
from tests.support.repository import ROOT

RUN = PeriodicRun(scheduled_at="noon", term=None)
Tick = PeriodicRun
Marker = enum.Enum("Marker", "UNSET FAST")


def without_wraps(function):
    return lambda *given, **named: function(*given, **named)


def passing_on(function):
    return wraps(function)(without_wraps(function))


def reading(function):
    return wraps(function)(lambda *given, **named: (given[0].scheduled_at, function(*given, **named)))


def consuming(function):
    return wraps(function)(lambda *given, **named: (given[0].scheduled_at, function(*given[1:], **named)))


def delegating(function):
    def report(run):
        return run.scheduled_at

    return wraps(function)(lambda *given, **named: (report(*given, **named), function()))


def converting(function):
    return wraps(function)(lambda *given, **_: function(given[0].scheduled_at))


def inserting(function):
    return wraps(function)(lambda *given, **named: function("session", *given, **named))


def disguising(function):
    wrapper = wraps(function)(lambda tick: (tick, function()))
    wrapper.__signature__ = inspect.signature(function)
    return wrapper


@contextmanager
def atomic():
    yield


class Timed:
    def __init__(self, function):
        self.function = update_wrapper(self, function).__wrapped__

    def __call__(self, *given, **named):
        return self.function(*given, **named)


class Sweeper:
    @passing_on
    def __call__(self, deep=False):
        return deep


def sweep(deep=False):
    return deep


def with_default(default, annotation=None):
    def job(option=default):
        return option

    job.__annotations__ = {"option": annotation} if annotation else {}
    return job


each_call = pytest.mark.parametrize("is_started", [False, True])


@each_call
@pytest.mark.parametrize(
    "function",
    [
        *map(with_default, (False, 30, "eu", (), Path(), Marker.FAST, Sweeper(), print)),
        with_default(None, int | None),
        with_default(None, "list[Path] | None"),
        *(decorate(sweep) for decorate in (passing_on, without_wraps, atomic(), Timed)),
        atomic()(passing_on(lambda: 1)),
        partial(passing_on(lambda region: region), "eu"),
        partial(passing_on(sweep), deep=True),
        passing_on(partial(lambda region, deep=False: deep, "eu")),
        MethodType(passing_on(lambda self: self), "self"),
        Sweeper(),
        lambda deep=False: (RUN.scheduled_at, deep),
        "a\nb".splitlines,
        gc.isenabled,
    ],
)
def test_job_is_called_without_the_run(function, is_started, caplog):
    assert adapt_periodic(function, "job", is_started=is_started, coalesce=False)(RUN) == function()
    assert not caplog.messages


@each_call
@pytest.mark.parametrize(
    "function",
    [
        lambda tick: tick,
        lambda run=0: run,
        lambda *_: 1,
        with_default(None, PeriodicRun | None),
        with_default(None, "Tick | None"),
        with_default(False, "unimported.PeriodicRun | bool"),
        *(decorate(lambda run: run) for decorate in (passing_on, without_wraps, reading, Timed)),
        inserting(lambda session, run: run),
        disguising(sweep),
        type("Static", (), {"__call__": staticmethod(lambda tick, deep=False: tick)})(),
        type("Shared", (), {"__call__": classmethod(lambda _, tick, deep=False: tick)})(),
        passing_on(wraps(lambda: None)(lambda given: given)),
    ],
)
def test_job_gets_the_run(function, is_started, caplog):
    assert adapt_periodic(function, "job", is_started=is_started, coalesce=False)(RUN) == function(RUN)
    assert not caplog.messages


@each_call
@pytest.mark.parametrize(
    "function",
    [
        *map(with_default, (None, ..., object(), MISSING, Marker.UNSET, SimpleNamespace(scheduled_at=None))),
        with_default(type("_NoRun", (), {})),
        with_default(None, Any),
        with_default(None, "Unimported | None"),
        lambda tick=0: isinstance(tick, PeriodicRun),
        lambda tick=0: getattr(tick, "scheduled_at", None),
        lambda _=None: 1,
        lambda tick=False: tick and tick.scheduled_at,
        *(decorate(sweep) for decorate in (reading, consuming, delegating, converting, lru_cache)),
        *(decorate(with_default(None)) for decorate in (passing_on, reading, converting, Timed)),
        passing_on(consuming(sweep)),
        partial(lambda region, days=None: days, "eu"),
    ],
)
def test_job_whose_default_the_run_might_replace_is_refused(function, is_started):
    with pytest.raises(TypeError, match=r"`lambda: job\(\)` to keep the default, or `lambda run: job\(run\)`"):
        adapt_periodic(function, "job", is_started=is_started, coalesce=False)


def test_leader_whose_default_the_term_might_replace_is_refused():
    with pytest.raises(TypeError, match="name the parameter `term`"):
        adapt_leader(Event().wait, "leader", is_on_thread=True)


@each_call
@pytest.mark.parametrize(
    "function",
    [
        lambda *given: given,
        partial(lambda *given, verbose=False: given, 1),
        converting(lambda noon, deep=False: noon),
        partial(consuming(lambda: 1)),
        MethodType(wraps(lambda self: 1)(lambda *given, **_: given[1]), "self"),
        inserting(lambda session, deep=False: deep),
    ],
)
def test_unclear_job_gets_the_run_and_a_warning(function, is_started, caplog):
    assert adapt_periodic(function, "job", is_started=is_started, coalesce=False)(RUN) == function(RUN)
    assert ["gets the PeriodicRun" in each for each in caplog.messages] == [True]


@each_call
@pytest.mark.parametrize(
    "function",
    [
        inserting(lambda session: session),
        inserting(lambda session, **_: 1),
        inserting(passing_on(lambda session: session)),
        inserting(inserting(lambda session, cache: cache)),
        (lambda job: wraps(job)(lambda *given, **named: job(*given, session=1, **named)))(lambda session: session),
    ],
)
def test_job_whose_decorator_supplies_all_arguments_is_warned_of(function, is_started, caplog):
    assert adapt_periodic(function, "job", is_started=is_started, coalesce=False) is function
    assert ["pass `lambda: job()`" in each for each in caplog.messages] == [True]


def test_only_run_periodic_passes_the_run_to_the_decorator_of_a_function_without_parameters():
    function = wraps(lambda: None)(lambda *given, **_: given)
    assert adapt_periodic(function, "job", is_started=False, coalesce=False)(RUN) == (RUN,)
    assert adapt_periodic(function, "job", is_started=True, coalesce=False)(RUN) == ()


def test_annotation_may_name_a_class_that_is_not_imported():
    def job(depth: Unimported = 3):  # noqa: F821
        return depth

    assert adapt_periodic(job, "job", is_started=True, coalesce=False)(RUN) == 3


def test_command_line_gets_no_run():
    command = partial(subprocess.call, "exit 3", shell=True)
    assert adapt_periodic(command, "job", is_started=False, coalesce=False)(RUN) == 3


def test_refusal_names_the_parameters_without_their_values():
    with pytest.raises(TypeError, match=r"\(since, password\)") as refusal:
        adapt_periodic(
            partial(lambda since=None, password="": since, password="swordfish"), "job", is_started=True, coalesce=False
        )
    assert "swordfish" not in str(refusal.value)


@pytest.mark.parametrize("kind", ["periodic", "run", "keep"])
@pytest.mark.parametrize("thread", [False, True])
async def test_every_kind_of_job_keeps_its_default(kind, thread):
    def record(deep=False):
        seen.append(deep)
        called.set()

    async def job(deep=False):
        record(deep)

    seen, called = [], Event()
    async with copycat.open() as cc:
        task = asyncio.create_task(work(cc, kind, passing_on(record if thread else job), thread=thread))
        await wait(called)
    await asyncio.gather(task, return_exceptions=True)
    assert seen[0] is False


def test_blocking_jobs_keep_their_defaults(caplog):
    seen = SimpleQueue()
    with blocking.open() as cc:
        cc.start_periodic("job", lambda deep=False: seen.put(deep), every=3600, coalesce=False, first_run_now=True)
        assert seen.get(timeout=20) is False
        assert cc.create("leader", blocking.DistributedLeaderElection).run(sweep) is False
    assert caplog.text.count("cannot notice") == 1


def loop_blindly(term):
    while True:
        sweep()


def loop_until_lost(term):
    while not term.wait(1):
        sweep()


@pytest.mark.parametrize("is_on_thread", [False, True])
@pytest.mark.parametrize(
    "function", [lambda: 1, lambda _: sweep(), lambda *_: 1, sweep, passing_on(lambda: 1), loop_blindly, Sweeper()]
)
def test_leader_that_ignores_its_term_is_warned_of_only_on_a_thread(function, is_on_thread, caplog):
    adapt_leader(function, "leader", is_on_thread=is_on_thread)
    assert caplog.text.count("cannot notice") == is_on_thread


@pytest.mark.parametrize(
    "function", [lambda term: 1, lambda held: lambda: held, loop_until_lost, passing_on(loop_until_lost)]
)
def test_leader_that_can_notice_a_loss_is_not_warned_of(function, caplog):
    assert adapt_leader(function, "leader", is_on_thread=True) is function
    assert not caplog.messages


@pytest.mark.long
def test_periodic_job_of_the_readme_runs_in_the_program_above_it(tmp_path):
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    call = re.search(r"`(cc\.\w+_periodic\(.*)`", readme)
    lines = re.findall(r"```python\n(.*?)```", readme[: call.start()], re.DOTALL)[-1].splitlines()
    program = "\n".join([*lines[:-1], f"    {call[1]}"])
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with Popen([sys.executable, "-c", program], cwd=tmp_path, **output) as child:
        try:
            assert child.stdout.readline() == "report\n"
        finally:
            child.kill()
