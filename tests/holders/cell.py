"""Runs one cell of the table: a holder loses what it holds, a successor takes over, and then the holder writes."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial

import pytest

from copycat import CopycatClient, blocking
from copycat.builtin_resources import BUILTIN_RESOURCES
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, DistributedTopic
from copycat.plugins import Location
from copycat.resource import StateMachine, command, query
from copycat.testing import Replicas, VirtualLoop, connect
from copycat.testing.processes import free_ports
from tests.callbacks.inventory import ASYNCIO, BLOCKING
from tests.callbacks.programs import WAIT_SECONDS_MAX, AsyncProgram, BlockingProgram, run_ready_callbacks
from tests.holders.holders import PATH, Holder, Kind, run_to_end
from tests.holders.losses import DELETION, LEASE, LEASE_SECONDS, TIMEOUT, Loss
from tests.holders.places import LATE, Place


class Ledger(StateMachine):
    last: str = ""

    @command
    def record(self, entry: str) -> None:
        self.last = entry

    @query
    def read(self) -> str:
        return self.last


@contextmanager
def server_thread(member):
    """Run a member. Its blocking calls come from a helper thread, because the caller may run an event loop."""
    with ThreadPoolExecutor(1) as helper:
        server = helper.submit(blocking.open, id="a", members=member, resources=[Ledger]).result()
        try:
            yield
        finally:
            helper.submit(server.close).result()


class InterruptionError(Exception):
    """Ends the body of a holder that is not cancelled."""


@dataclass(frozen=True)
class Case:
    api: str
    holder: Holder
    place: Place
    loss: Loss

    def __str__(self):
        return f"{self.api}, {self.holder}, {self.place.name}, {self.loss.name}"

    @property
    def is_virtual(self):
        return self.api == ASYNCIO and not (
            self.holder.is_on_thread or self.place.uses_thread or self.loss.needs_server
        )

    def run(self):
        """Return whether the late write was applied, and its error or None."""
        cell = Cell(self)
        if self.api == BLOCKING:
            with pytest.MonkeyPatch.context() as patch:
                patch.setitem(sys.modules, "uvloop", None)  # whose clock `skip` cannot move
                run_to_end(cell.run())
        else:
            with asyncio.Runner(loop_factory=VirtualLoop if self.is_virtual else asyncio.SelectorEventLoop) as runner:
                runner.run(cell.run())
        return cell.was_applied, cell.outcome[0]


class Cell:
    """The state that the holder, its writer and the test share. Its coroutines work in either API."""

    def __init__(self, case):
        self.case = case
        self.api = case.api
        self.holder = case.holder
        self.program = AsyncProgram() if case.api == ASYNCIO else BlockingProgram()
        self.program.replicas = Replicas(*BUILTIN_RESOURCES, Ledger)
        self.call = self.program.call
        self.connect = partial(connect, self.program.replicas)
        self.lease = {"lease": LEASE_SECONDS} if case.loss in (LEASE, TIMEOUT) else {}
        self.guard = self.unlock = self.started = self.was_applied = None
        self.has_begun = self.is_waiting = self.successor_entered = self.is_replaced = self.is_over = False
        self.has_left = False
        self.outcome = []
        self.poll_seconds = 0.25 if case.is_virtual else 0.001

    # -- the test ------------------------------------------------------------------------------------------------------

    async def run(self):
        if self.case.loss.needs_server:
            self.start_server()
        async with self.program.opened(is_real=False) as program:
            self.loop = await program.on_loop(asyncio.get_running_loop)
            self.handle = await program.create(self.holder.resource, PATH)
            self.values = await program.create(DistributedMap)
            self.ledger = await program.create(Ledger)
            self.topic = await program.create(DistributedTopic)
            self.other_lock = await program.create(DistributedLock)
            await program.on_loop(self.open_successor)
            try:
                await self.replace_holder()
                await self.until(lambda: self.outcome)
                self.was_applied = await program.on_loop(self.has_late_write)
            finally:
                self.is_over = True
                await program.on_loop(self.successor.close)

    def start_server(self):
        """Start a member in memory, and make the holder and its successor its clients."""
        address = f"127.0.0.1:{free_ports(1)[0]}"
        member = f"a={address}"
        self.url = f"copycat://{address}"
        self.program.ends.enter_context(server_thread(member))
        open_copycat = self.program.open
        if self.holder.is_of_location:
            self.program.open = lambda _: self.call(lambda: Location(self.url, setting="PLACE").copycat)
        else:
            self.program.open = lambda _: open_copycat(partial(CopycatClient, member))
        self.connect = lambda: CopycatClient(member).open()

    async def replace_holder(self):
        ended = self.program.in_background(self.holder.hold(self))
        await self.until(lambda: self.is_waiting or any(ended))
        assert self.is_waiting, ended
        if self.case.loss is not DELETION:
            await self.program.on_loop(self.queue_successor)
            assert not self.successor_entered or self.holder.succeed is None
        await self.case.loss.cause(self)
        if self.case.loss is DELETION:
            await self.program.on_loop(self.queue_successor)
        await self.until(lambda: self.successor_entered)
        await self.let_loop_run()
        self.is_replaced = True
        await self.program.on_loop(self.successor_topic.publish, "write now")

    async def open_successor(self):
        self.successor = await self.connect()
        self.successor_values = await self.successor.get(self.values.path, DistributedMap)
        self.successor_topic = await self.successor.get(self.topic.path, DistributedTopic)
        await self.successor_values.put("key", "the successor's")

    async def queue_successor(self):
        async def succeed(scope):
            with suppress(Exception):  # the end of the test closes its Copycat
                async with scope:
                    self.successor_entered = True
                    await asyncio.Event().wait()

        if self.holder.succeed is None:
            self.successor_entered = True
            return
        handle = await self.successor.create(PATH, self.holder.resource)
        self._successor_task = asyncio.create_task(succeed(self.holder.succeed(handle)))
        await run_ready_callbacks()
        await self.successor_values.size()  # the server has then queued the request

    async def has_late_write(self):
        if await self.successor_values.get("key") == LATE or not await self.successor.exists(self.ledger.path):
            return True
        return await (await self.successor.get(self.ledger.path, Ledger)).read() == LATE

    # -- the holder ----------------------------------------------------------------------------------------------------

    async def body(self, guard):
        if self.has_begun:  # a later term or attempt
            return
        self.has_begun = True
        self.guard = guard
        await self.call(self.values.put, "own key", "in time")  # a fence that refuses everything must not pass
        try:
            with suppress(InterruptionError):
                await self.case.place.arrange(self)
        finally:
            self.has_left = True

    async def on_lost(self):
        """Do nothing, unless the place replaces this method."""

    async def interruption(self):
        """Wait for the cancellation, or raise another error once the holder is replaced."""
        self.is_waiting = True
        while not (self.is_replaced or self.is_over):
            await self.program.sleep(self.poll_seconds)
        raise InterruptionError

    async def stay(self):
        """Keep the holder's body running until the late write has ended."""
        self.is_waiting = True
        if self.holder.kind is not Kind.CANDIDATE:  # which stays the leader, and may occupy the listeners' thread
            await self.until_despite_cancellation(lambda: self.outcome)

    async def write_late(self, write=None):
        """Wait until the holder is replaced, write, and record the outcome."""
        self.is_waiting = True
        await self.until_despite_cancellation(lambda: self.is_replaced)
        if self.case.place.outlives_body:
            await self.until_despite_cancellation(lambda: self.has_left)
            await self.let_loop_run()
        try:
            await (write or Cell.put)(self)
        except BaseException as error:
            self.outcome.append(error)
        else:
            self.outcome.append(None)

    async def put(self):
        await self.call(self.values.put, "key", LATE)

    def write_from_thread(self, write=None):
        self.run_from_thread(self.write_late(write))

    def run_from_thread(self, coroutine):
        """Run `coroutine` with the context variables of the calling thread."""
        if self.api == BLOCKING:
            run_to_end(coroutine)
        else:
            asyncio.run_coroutine_threadsafe(coroutine, self.loop).result()

    def as_callback(self, function):
        async def callback(_event):
            await function()

        return callback if self.api == ASYNCIO else lambda event: run_to_end(callback(event))

    # -- time ----------------------------------------------------------------------------------------------------------

    async def let_loop_run(self):
        await self.program.on_loop(run_ready_callbacks)

    async def skip(self, seconds):
        """Let time pass at once, also on a real event loop."""
        if self.case.is_virtual:
            await asyncio.sleep(seconds)
        else:
            earlier = self.loop.time
            self.loop.time = lambda: earlier() + seconds
        await self.let_loop_run()

    async def until(self, condition):
        """Wait for a condition. The limit counts polls, because `skip` moves the clock."""
        for _ in range(int(WAIT_SECONDS_MAX / self.poll_seconds)):
            if condition():
                return
            await self.program.sleep(self.poll_seconds)
        raise AssertionError(f"the condition stayed false, and the log has {self.program.logged()}")

    async def until_despite_cancellation(self, condition):
        while not (condition() or self.is_over):
            with suppress(asyncio.CancelledError):
                await self.program.sleep(self.poll_seconds)
