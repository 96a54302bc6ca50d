"""A callback that can never run, or whose default its event would replace, is refused. Other callables are not."""

import asyncio
import queue
import threading
import types
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial, wraps
from unittest.mock import Mock, create_autospec, patch

import pytest

from copycat import FunctionCache
from copycat.coordination.jobs.arguments import adapt_periodic
from copycat.util.function_checks import check_hook, prepare_callback
from tests.callbacks.functions import ROWS
from tests.callbacks.inventory import BLOCKING
from tests.callbacks.programs import run


@contextmanager
def atomic():
    yield


def with_session(function):
    return wraps(function)(lambda *given, **named: function("session", *given, **named))


def refresh(everything=False):
    return everything


def generate(event):
    yield event


class Service:
    def refresh(self, everything=False):
        return everything

    @atomic()
    def reload(self, everything=False):
        return everything

    @atomic()
    def store(self, event, *, flush=True):
        return event

    def __call__(self, everything=False):
        return everything


@pytest.mark.parametrize(
    "callback",
    [
        refresh,
        lambda event=None: event,
        Service(),
        Service().refresh,
        Service().reload,
        atomic()(refresh),
        partial(atomic()(lambda region, everything=False: everything), "eu"),
        threading.Event().wait,
    ],
)
def test_listener_whose_event_would_replace_a_default_is_refused(callback):
    with pytest.raises(TypeError, match=r"`lambda: callback\(\)` to keep the default, or `lambda event: "):
        prepare_callback(callback, "event")


@pytest.mark.parametrize(
    ("callback", "advice"),
    [
        (lambda event, reason: None, "lambda event: "),
        (lambda event, *, reason: None, "lambda event: "),
        (atomic()(lambda event, reason: None), "lambda event: "),
        (partial(refresh, 1, 2), "lambda event: "),
        (generate, "remove `yield`"),
        (partial(generate), "remove `yield`"),
    ],
)
def test_listener_or_hook_that_can_never_run_is_refused(callback, advice):
    with pytest.raises(TypeError, match=advice):
        prepare_callback(callback, "event")
    with pytest.raises(TypeError, match=advice):
        check_hook(callback, "on_fatal", ("event",))


def test_condition_of_a_cached_function_that_can_never_run_is_refused(tmp_path):
    with pytest.raises(TypeError, match="lambda result: "):
        FunctionCache(tmp_path).memoize(ttl=60, unless=lambda: False)


def test_periodic_job_that_is_a_generator_is_refused():
    with pytest.raises(TypeError, match="remove `yield`"):
        adapt_periodic(generate, "job", is_started=False, coalesce=False)


@pytest.mark.parametrize(
    "callback",
    [
        lambda event, number=3: event,
        lambda *given: given[0],
        lambda event, /, **options: event,
        partial(lambda region, event, everything=False: event, "eu"),
        Service().store,
        atomic()(lambda event: event),
        with_session(lambda session, event: event),
        patch("os.getcwd")(lambda event, getcwd: event),
        Mock(side_effect=lambda event: event),
        create_autospec(refresh, side_effect=lambda event: event),
        str,
    ],
)
def test_listener_gets_its_event(callback):
    assert prepare_callback(callback, "event")("sold") == "sold"


def test_listener_may_be_a_method_of_the_standard_library(capsys):
    seen, waiting, done, stop = [], queue.Queue(), Future(), threading.Event()
    for callback in (seen.append, waiting.put, done.set_result, stop.set, print):
        prepare_callback(callback, "event", is_blocking=True)("sold")
    assert [*seen, waiting.get_nowait(), done.result(0), capsys.readouterr().out.strip()] == 4 * ["sold"]
    assert stop.is_set()


@pytest.mark.parametrize(
    "callback", [lambda *, everything=False: everything, partial(refresh, everything=False), atomic()(lambda: False)]
)
def test_listener_without_a_free_parameter_is_called_without_its_event(callback):
    assert prepare_callback(callback, "event")("sold") is False


def test_callback_without_an_argument_may_have_optional_parameters():
    assert prepare_callback(refresh, None) is refresh


async def test_generator_that_is_marked_as_a_coroutine_is_accepted():
    @types.coroutine
    def lead(term):
        yield from asyncio.sleep(0).__await__()
        return term

    check_hook(lead, "the function of a leader")
    assert await lead(1) == 1


@pytest.mark.parametrize(
    "row",
    [
        pytest.param(each, marks=[pytest.mark.slow] * (each.is_real or each.api == BLOCKING))
        for each in ROWS
        if each.is_listener and "on_event" not in each.name  # whose arguments only the state machine knows
    ],
    ids=str,
)
def test_each_listener_of_both_apis_refuses_a_mistake_when_it_is_registered(row):
    async def check(program):
        with pytest.raises(TypeError, match="lambda"):
            await row.prepare(program, refresh if row.count else lambda event: None)

    run(row.api, check, is_real=row.is_real)


def test_compiled_function_gets_the_event_only_if_it_has_a_parameter():
    events = []
    prepare_callback(events.append, "event")(1)
    assert prepare_callback(events.copy, "event")(2) == [1]
