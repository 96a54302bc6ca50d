"""Runs one test as a program of either API.

A test is a coroutine function that takes a `Program`. With asyncio, it runs in virtual time. With the blocking API, its
awaits never suspend, so it runs on the test's thread without an event loop, as a blocking program does.
"""

import asyncio
import inspect
import logging
import threading
import time
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import wraps

import pytest

import copycat
from copycat import blocking
from copycat.builtin_resources import BUILTIN_RESOURCES
from copycat.errors import CopycatError
from copycat.resource import EventStream, StateMachine, command
from copycat.testing import LocalClient, Replicas, VirtualLoop
from tests.callbacks.inventory import APIS, ASYNCIO, BLOCKING
from tests.support.repository import ROOT

DOCS = ROOT / "docs"
WAIT_SECONDS_MAX = 20.0  # only a failing test waits this long


class Doorbell(StateMachine):
    rings = EventStream[int]()

    @command
    def ring(self, number: int) -> None:
        self.rings.publish(number)


def assert_stated(page, sentence):
    """Assert that the manual states a limit. Each test of a limit calls this."""
    assert sentence in " ".join((DOCS / page).read_text("utf-8").split()), f"{page} must state this limit"


def run(api, test, *arguments, is_real=False, **options):
    """Run `test(program, *arguments)`. A real program has a replica in memory, and runs in real time."""

    async def main():
        async with (AsyncProgram if api == ASYNCIO else BlockingProgram)().opened(is_real) as program:
            await test(program, *arguments, **options)

    if api == ASYNCIO:
        with asyncio.Runner(loop_factory=None if is_real else VirtualLoop) as runner:
            runner.run(main())
    else:
        with pytest.raises(StopIteration):
            main().send(None)


def in_apis(*apis, is_real=False):
    """Turn a coroutine function that takes a `Program` into a test for each of `apis`, or for both."""

    def decorate(test):
        @wraps(test)
        def run_test(api, **options):
            run(api, test, is_real=is_real, **options)

        first, *others = inspect.signature(test).parameters.values()
        run_test.__signature__ = inspect.Signature([first.replace(name="api"), *others])
        del run_test.__wrapped__
        return pytest.mark.parametrize("api", apis or APIS)(run_test)

    return decorate


class Program(logging.Handler):
    """An open Copycat, and the records that have been logged since it was opened."""

    def __init__(self):
        super().__init__(logging.WARNING)
        self.records = []
        self.expected_error = None  # a part of the messages that the cause of an event logs
        self.ends = AsyncExitStack()
        self.replicas = Replicas(*BUILTIN_RESOURCES, Doorbell)
        self.client = None

    @asynccontextmanager
    async def opened(self, is_real):
        async with self.ends:
            for name in ("copycat", "asyncio"):
                logging.getLogger(name).addHandler(self)
                self.ends.callback(logging.getLogger(name).removeHandler, self)
            self.ends.push_async_callback(self.end_background_calls)
            self.cc = await self.open(copycat.open if is_real else lambda: copycat.Copycat(LocalClient(self.replicas)))
            self.ends.push_async_callback(self.call, self.cc.close)
            self.client = getattr(self.cc, "_awaited", self.cc)._client
            yield self

    def emit(self, record):
        is_due_to_load = hasattr(record, "blocked_s") or getattr(record, "event", "").startswith("slow")
        if not is_due_to_load and not (self.expected_error and self.expected_error in record.getMessage()):
            self.records.append(record)

    def logged(self, text="", level=logging.WARNING):
        return [each.getMessage() for each in self.records if each.levelno >= level and text in each.getMessage()]

    def errors(self, text=""):
        return self.logged(text, logging.ERROR)

    async def create(self, resource, path=None):
        """Create a resource. For a built-in asyncio class, the blocking API uses its class of the same name."""
        resource = getattr(blocking, resource.__name__, resource) if self.api == BLOCKING else resource
        return await self.call(self.cc.create, path or resource.__name__, resource)

    async def keep_open(self, scope):
        """Enter a `with` block until the test ends. Return its value, and a coroutine function that leaves it."""
        value, leave = await self.enter(scope)

        async def leave_quietly():
            with suppress(CopycatError):
                await leave()

        self.ends.push_async_callback(leave_quietly)
        return value, leave_quietly

    async def lose_session(self):
        await self.on_loop(self.client.expire)
        await self.settle()

    async def until(self, condition):
        deadline = self.now() + WAIT_SECONDS_MAX
        while not condition():
            assert self.now() < deadline, f"the condition stayed false, and the log has {self.logged()}"
            await self.sleep(0.002)


async def run_ready_callbacks():
    for _ in range(30):
        await asyncio.sleep(0)


class AsyncProgram(Program):
    api = ASYNCIO
    sleep = staticmethod(asyncio.sleep)
    settle = staticmethod(run_ready_callbacks)

    def __init__(self):
        super().__init__()
        self._tasks = []

    def now(self):
        return asyncio.get_running_loop().time()

    async def open(self, make):
        return await make().open()

    async def call(self, function, /, *arguments, **options):
        result = function(*arguments, **options)
        return await result if inspect.iscoroutine(result) or asyncio.isfuture(result) else result

    on_loop = call

    def in_background(self, work):
        """Start the coroutine `work`, and return a list that receives its result or its exception."""
        outcome = []
        self._tasks.append(asyncio.create_task(record_outcome(work, outcome)))
        self._tasks[-1].add_done_callback(lambda _: work.close())
        return outcome

    async def end_background_calls(self):
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def enter(self, scope):
        entered = []
        may_leave = asyncio.Event()

        async def body():  # in a task of its own, because a loss cancels the body
            async with scope as value:
                entered.append(value)
                await may_leave.wait()

        async def leave():
            may_leave.set()
            await self.until(lambda: outcome)

        outcome = self.in_background(body())
        await self.until(lambda: entered or outcome)
        if not entered:
            raise outcome[0]
        return entered[0], leave

    async def next(self, items):
        return await anext(items, "the end")

    def slow(self, before=None, after=None):
        """Return a callback that waits between `before` and `after`, and the function that lets it continue."""
        may_continue = asyncio.Event()

        async def callback(*arguments):
            _ = before and before(*arguments)
            await may_continue.wait()
            _ = after and after(*arguments)

        return callback, may_continue.set


class BlockingProgram(Program):
    api = BLOCKING
    now = staticmethod(time.monotonic)

    def __init__(self):
        super().__init__()
        self._threads = []

    async def sleep(self, seconds):
        time.sleep(seconds)

    async def open(self, make):
        return blocking.Copycat._open(make)

    async def call(self, function, /, *arguments, **options):
        return function(*arguments, **options)

    async def on_loop(self, function, /, *arguments):
        return self.cc._bridge.wait(function, *arguments)

    async def settle(self):
        """Wait until the events so far have been delivered, and their callbacks have returned."""
        for _ in range(2):  # a callback may cause another event
            self.cc._bridge.wait(run_ready_callbacks)
            self.cc._bridge.callbacks.drain(WAIT_SECONDS_MAX)

    def in_background(self, work):
        outcome = []

        def run_thread():
            with suppress(StopIteration):
                record_outcome(work, outcome).send(None)

        self._threads.append(threading.Thread(target=run_thread, daemon=True))
        self._threads[-1].start()
        return outcome

    async def end_background_calls(self):
        for thread in self._threads:
            thread.join(WAIT_SECONDS_MAX)
            assert not thread.is_alive(), "closing the Copycat must end every call"

    async def enter(self, scope):
        stack = AsyncExitStack()
        return stack.enter_context(scope), stack.aclose

    async def next(self, items):
        return next(items, "the end")

    def slow(self, before=None, after=None):
        may_continue = threading.Event()
        self.ends.callback(may_continue.set)

        def callback(*arguments):
            _ = before and before(*arguments)
            may_continue.wait(WAIT_SECONDS_MAX)
            _ = after and after(*arguments)

        return callback, may_continue.set


async def record_outcome(work, outcome):
    try:
        outcome.append(await work)
    except BaseException as error:
        outcome.append(error)
