"""Runs one cell: prepares a call, interrupts it, and records what the caller and an observer see.

A step is the start of the call, or a message on one of the caller's connections. The interruption comes at a step, or
some turns of the event loop later. Each cell has its own client and its own namespace, so that many share a cluster.
"""

import asyncio
import contextvars
from contextlib import suppress
from typing import NamedTuple

from copycat.errors import CommandTimeoutError, CopycatError, UnknownResourceError
from tests.outcomes.interruptions import (
    LATENCY_SECONDS,
    LONG_TIMEOUT_SECONDS,
    SHORT_SESSION_SECONDS,
    Interruption,
    set_latency,
)
from tests.outcomes.row import Kind, Row

OBSERVER = "observer"
HANG_SECONDS = 45  # longer than any fault plus a long timeout
DELETED = "deleted"


class Case(NamedTuple):
    row: Row
    interruption: Interruption
    step: int = 0
    turns: int = 0

    def __str__(self):
        return f"{self.row} / {self.interruption} / step {self.step}+{self.turns}"


class Step(NamedTuple):
    seconds: float  # since the start of the call
    is_at_caller: bool  # False for a message that arrives at a server


class Ending(NamedTuple):
    """How an awaitable has ended."""

    result: object = None
    error: BaseException | None = None

    def __str__(self):
        return f"returns {self.result!r}" if self.error is None else f"raises {self.error!r:.200}"


class Cell:
    """A case while it runs. The functions of its row and of its interruption get this object.

    Attributes:
        cc: The caller's Copycat. `mine` has its handles by name.
        observer: A Copycat that no interruption aims at. `theirs` has its handles on the same resources.
        waits: The duration of each part of the call that a timeout should limit.
        finished_count: How many items the caller has received and finished.
        function_runs: How often the function of a transaction, an update or a cache has run.
        function_seconds: How long that function has waited for the observer, which no timeout can limit.
        ending: How the call has ended, or None if it hangs.
        inner: How the write in the call's block has ended, if there was one.
        operation: How `await error.operation` has ended, if the call raised an error that has one.
        before: The row's state before the call. `after` is its state once the fault is over.
        noise: Logged errors, unretrieved exceptions and the like.
    """

    def __init__(self, case, name, cluster, observer, directory):
        self.case = case
        self.row = case.row
        self.interruption = case.interruption
        self.timeout = case.interruption.timeout
        self.name = name
        self.cluster = cluster
        self.observer = observer
        self.directory = directory
        self.cc = self.prepared = self.task = self.enclosing_timeout = self._context = None
        self.mine = {}
        self.theirs = {}
        self.has_begun = asyncio.Event()
        self.closes_after_call = False
        self._helpers = []

        self.began = self.interrupted = self.entered = self.ended = None
        self.steps = []
        self.waits = []
        self.finished_count = self.function_runs = self.function_seconds = 0
        self.ending = self.inner = self.operation = None
        self.before = self.after = None
        self.is_left = False
        self.noise = []

    # -- for rows and interruptions ------------------------------------------------------------------------------------

    @property
    def handle(self):
        return self.mine["main"]

    @property
    def limited_handle(self):
        """The caller's handle with the cell's timeout, for the calls that take no `timeout=`."""
        return self.handle.with_timeout(self.timeout)

    @property
    def observed(self):
        return self.theirs["main"]

    def path(self, name):
        """Return the observer's path for the caller's path `name`."""
        return f"{self.name}/{name}"

    def on_caller(self, function, *arguments):
        async def run():
            return await function(*arguments)

        return self.cluster.run_on(self.name, run())

    def start_on_caller(self, work):
        self._helpers.append(asyncio.ensure_future(work))

    def start_on_observer(self, work):
        """Run a coroutine outside the caller's blocks. Its failure is no problem of the caller."""

        async def run():
            with suppress(CopycatError):
                await work

        task = contextvars.Context().run(self.cluster.run_on, OBSERVER, run())
        self._helpers.append(task)
        return task

    def enter(self):
        """Note that the call has got what it was waiting for."""
        if self.entered is None:
            self.entered = self.cluster.now

    async def timed(self, work):
        """Await a later part of the call, which has a timeout of its own."""
        began = self.cluster.now
        try:
            return await work
        finally:
            self.waits.append(self.cluster.now - began)

    async def inner_write(self, work):
        try:
            self.inner = Ending(result=await self.timed(work))
        except BaseException as error:
            self.inner = Ending(error=error)
            raise

    # -- the run -------------------------------------------------------------------------------------------------------

    async def prepare(self):
        row = self.row
        set_latency(self, LATENCY_SECONDS)
        self.cc = await self.cluster.client(
            self.name,
            namespace=self.name,
            session_timeout=SHORT_SESSION_SECONDS if self.interruption.loses_session else 30,
            timeout=self.timeout if row.uses_default_timeout else LONG_TIMEOUT_SECONDS,
        )
        for name, resource in {"main": row.resource, **row.others}.items():
            self.mine[name] = await self.on_caller(self.cc.create, name, resource)
            self.theirs[name] = await self.observer.create(self.path(name), resource)
        self.prepared = row.prepare and await row.prepare(self)
        await asyncio.sleep(0.05)
        self.before = row.state and await row.state(self)
        self.function_runs = 0

    def on_step(self, *, is_at_caller):
        if self.began is None or self.ended is not None:
            return
        step = Step(self.cluster.now - self.began, is_at_caller)
        if step in self.steps[-1:]:  # messages that arrive together are one step
            return
        self.steps.append(step)
        if len(self.steps) - 1 == self.case.step and not self.interruption.hits_cluster:
            # A racy interruption skips one turn, in which the client only receives the message.
            self.cluster.hosts[self.name].call(self._interrupt, self.case.turns + self.interruption.is_racy)

    def _interrupt(self, turns):
        if turns:
            asyncio.get_running_loop().call_soon(self._interrupt, turns - 1, context=self._context)
        elif self.ended is None:
            self.interrupted = self.cluster.now
            self._context.copy().run(self.interruption.inject, self)

    async def _call(self):
        self.began = self.cluster.now
        self.task = asyncio.current_task()
        self._context = contextvars.copy_context()
        self.has_begun.set()
        try:
            async with asyncio.timeout(None) as self.enclosing_timeout:
                self.on_step(is_at_caller=True)
                self.ending = Ending(result=await self.row.call(self))
        except BaseException as error:
            self.ending = Ending(error=error)
        self.ended = self.cluster.now
        self.waits.append((self.ended if self.entered is None else self.entered) - self.began - self.function_seconds)
        if self.closes_after_call:
            await self.cc.close()

    async def run(self):
        """Make the call, wait until the fault is over, and let the observer read the truth."""
        task = self.cluster.run_on(self.name, self._call())
        await asyncio.wait([task], timeout=HANG_SECONDS)
        if not task.done():
            task.cancel()
            await asyncio.wait([task], timeout=HANG_SECONDS)
            self.ending = None
            return
        error = (self.inner or self.ending).error
        if isinstance(error, CommandTimeoutError):
            try:
                self.operation = Ending(result=await self.on_caller(asyncio.wait_for, error.operation, HANG_SECONDS))
            except Exception as late_error:
                self.operation = Ending(error=late_error)
        await asyncio.sleep(max(0.3, self.began + self.interruption.settle_seconds - self.cluster.now))
        try:
            self.after = self.row.state and await self.row.state(self)
            self.is_left = bool(self.row.is_left and await self.row.is_left(self))
        except UnknownResourceError:
            self.after = DELETED

    async def call_again(self):
        """Repeat the call without a fault, and return its error. This overwrites the cell's observations."""
        self.function_runs = 99  # there are no further conflicts
        try:
            if self.row.kind in (Kind.ITEM, Kind.ITEM_IN_TRANSACTION):
                await self.observed.put("a")
            async with asyncio.timeout(5):
                await self.on_caller(self.row.call, self)
        except Exception as error:
            return error
        return None

    async def close(self):
        await self.on_caller(self.cc.close)
        for helper in self._helpers:
            if helper.done() and not helper.cancelled() and helper.exception():
                self.noise.append(f"a helper task raises {helper.exception()!r}")
            helper.cancel()
        await asyncio.sleep(0.1)
        self.noise += [
            f"a task is left: {each.get_coro().__qualname__}"
            for each in self.cluster.hosts[self.name]._tasks
            if not each.done()
        ]
        for ending in filter(None, (self.ending, self.inner, self.operation)):
            error = ending.error
            while error is not None:  # frames would keep forgotten futures alive, and so hide their exceptions
                error.__traceback__ = None
                error = error.__context__

    def describe(self):
        parts = {"inner write": self.inner, "operation": self.operation, "state": self.after}
        facts = [f"{name} {value}" for name, value in parts.items() if value is not None]
        return "; ".join([str(self.ending), *facts, f"waits {[round(each, 3) for each in self.waits]}"])
