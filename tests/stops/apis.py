"""What differs between the cells of asyncio, of the blocking API and of gevent."""

import asyncio
import inspect
import os
import signal
import stat
import threading
import time
from contextlib import asynccontextmanager, suppress

from copycat import blocking
from tests.stops.cases import SIGNALS, By, Stop
from tests.stops.cell import SETTLE_SECONDS, Cell
from tests.stops.program import JOB_SECONDS
from tests.stops.rows import Kind
from tests.stops.rules import Breach


class AsyncCell(Cell):
    new_event = staticmethod(asyncio.Event)
    sleep = staticmethod(asyncio.sleep)

    def __init__(self, case, name, place):
        super().__init__(case, name, place)
        self._loop = asyncio.get_running_loop()
        self._task = None
        self._tasks = []

    def now(self):
        return self._loop.time()

    async def wait(self, event):
        await event.wait()

    async def call(self, function, *arguments, **options):
        result = function(*arguments, **options)
        return await result if inspect.isawaitable(result) else result

    def entered(self, scope):
        return scope

    def adapt(self, function):
        return function

    async def for_each(self, stream, step):
        async for each in stream:
            await step(each)

    async def feed_all(self, numbers):
        await asyncio.gather(*(self.row.resource.feed(self, number) for number in numbers))

    def spawn(self, function):
        self._tasks.append(self.place.start(self, function()))
        return self._tasks[-1]

    def spawn_observer(self, function):
        self._tasks.append(self.place.start_observing(function()))

    async def is_held(self):
        # A task of its own keeps the question apart from the job, which may be cancelled or have lost its lock.
        return await asyncio.shield(self.place.start_observing(super().is_held()))

    def begin_stop(self):
        self.spawn(self.stop)

    def cancel(self):
        self.was_cancelled |= self._task.cancel()

    def function(self):
        if not self.row.is_plain:
            return self.work
        return self._work_on_thread if self.row.needs_threads else self._work_without_waiting

    def _work_without_waiting(self, _event):
        if self.begin():
            self.first_job.set()
            if self.case.by is By.ITSELF:
                self.has_stop_begun = True
                self.stop_function()()
                self.has_stopped = self.case.stop is Stop.CLOSE

    def _work_on_thread(self, held):
        self.begin()
        self.running_jobs.append(None)
        asyncio.run_coroutine_threadsafe(self.wait(self.go_on), self._loop).result()
        time.sleep(self.seconds(JOB_SECONDS))
        asyncio.run_coroutine_threadsafe(self.check_still_held(), self._loop).result()
        self.finish(held)
        self.running_jobs.pop()

    async def run(self, observer):
        self.observed = await observer.create(self.path, self.resource_class)
        self.cc = await self.place.open(self)
        self.handle = await self.spawn(lambda: self.cc.create(self.path, self.resource_class))
        await self.prepare()
        self._task = self.spawn(self.main)
        await self.direct()
        self.dismiss_rival.set()
        self._task.cancel()
        if not await self.until(self.spawn(self.cc.close).done):
            self.report(Breach.STOP_HANGS, "the last close")
        await self.sleep(SETTLE_SECONDS)

    async def check_tasks(self, find_tasks):
        if not await self.until(lambda: not find_tasks()):
            self.report(Breach.LEFT, repr(find_tasks()))


def run_to_end(coroutine):
    """Run a coroutine of a blocking cell, which never suspends."""
    with suppress(StopIteration):
        coroutine.send(None)


def count_files():
    """Count the open files other than pipes, of which libuv keeps one for the whole process."""
    count = 0
    for each in os.listdir("/dev/fd"):  # the names are numbers
        with suppress(OSError):
            count += not stat.S_ISFIFO(os.fstat(int(each)).st_mode)
    return count


def copycat_threads():
    return [each.name for each in threading.enumerate() if each.name.startswith("copycat")]


class BlockingCell(Cell):
    """A cell whose program runs on the main thread, which gets the signals. Another thread directs it."""

    now = staticmethod(time.monotonic)

    def __init__(self, case, name, place):
        super().__init__(case, name, place)
        self._file_count = count_files()
        self._observer = None

    def new_event(self):
        return threading.Event()

    async def sleep(self, seconds):
        time.sleep(seconds)  # this coroutine runs on no event loop

    async def wait(self, event):
        while not event.wait(0.5):  # a signal that arrives just before a wait does not interrupt it
            pass

    async def call(self, function, *arguments, **options):
        return function(*arguments, **options)

    @asynccontextmanager
    async def entered(self, scope):
        with scope as value:
            yield value

    def adapt(self, function):
        return lambda argument: run_to_end(function(argument))

    async def for_each(self, stream, step):
        for each in stream:
            await step(each)

    async def feed_all(self, numbers):
        for number in numbers:
            await self.row.resource.feed(self, number)

    def spawn(self, function):
        threading.Thread(target=lambda: run_to_end(function()), daemon=True).start()

    spawn_observer = spawn

    def begin_stop(self):
        if self.case.stop in SIGNALS or self.case.by is By.HANDLER:
            self.send_signal()
        else:
            self.spawn(self.stop)

    def install_handler(self):
        signal.signal(signal.SIGTERM, self.handle_signal)

    def send_signal(self):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)

    def handle_signal(self, *_):
        if self.case.by is By.HANDLER:
            run_to_end(self.stop())
        else:
            self.has_stop_begun = True
            raise KeyboardInterrupt if self.case.stop is Stop.INTERRUPT else SystemExit

    def open_observer(self):
        self._observer = blocking.open(self.place.direct_location, **self.place.options)
        self.observed = self._observer.create(self.path, self.resource_class)

    def open_program(self):
        self.cc = blocking.open(self.place.location, **self.place.options)
        self.handle = self.cc.create(self.path, self.resource_class)

    def run(self):
        self.open_observer()
        self.open_program()
        run_to_end(self.prepare())
        self.install_handler()
        threading.Thread(target=self.place.exit_after, args=[self, self._direct_and_close], daemon=True).start()
        run_to_end(self.main())
        if self.row.kind is Kind.BACKGROUND_JOB and self.case.stop in SIGNALS:
            self.cc.close()  # as the program's `with` would
        threading.Event().wait()

    def _direct_and_close(self):
        run_to_end(self.direct())
        if not self.running_stops:
            self.dismiss_rival.set()
            self.cc.close()
            self._observer.close()
            run_to_end(self._check_nothing_is_left())

    async def _check_nothing_is_left(self):
        if not await self.until(lambda: count_files() <= self._file_count):
            self.report(Breach.LEFT, "a file")
        if not await self.until(lambda: not copycat_threads()):
            self.report(Breach.LEFT, f"the threads {copycat_threads()}")


class GeventCell(BlockingCell):
    """A blocking cell in a patched process, whose threads are greenlets."""

    def install_handler(self):
        import gevent

        gevent.signal_handler(signal.SIGTERM, self.handle_signal)  # which runs on a new greenlet, and so may wait

    def send_signal(self):
        os.kill(os.getpid(), signal.SIGTERM)
