"""The cells of the interpreter's exit. Their program runs on a daemon thread of a second process."""

import atexit
import os
import threading
from multiprocessing import Pipe

from tests.stops.apis import BlockingCell, run_to_end
from tests.stops.cell import SETTLE_SECONDS
from tests.stops.rules import Breach


class ExitingProgram(BlockingCell):
    """The half that exits. It tells the director what it records, and leaves the observing to the director."""

    def __init__(self, director, connection):
        super().__init__(director.case, director.name, director.place)
        self._connection = connection
        self._sending = threading.Lock()
        self._answering = threading.Lock()

    def _tell(self, *message):
        with self._sending:
            self._connection.send(message)

    def report(self, breach, details=""):
        self._tell("report", breach, details)

    def begin(self):
        self._tell("begin")
        return super().begin()

    def finish(self, held):
        super().finish(held)
        self._tell("set_finished_items", self.finished_items)

    async def is_held(self):
        with self._answering:
            self._tell("answer")
            return self._connection.recv()

    def run(self):
        self._connection.recv()
        self.open_program()
        self.spawn(self.main)
        self._tell("set_started")
        self._connection.recv()
        self.go_on.set()
        # These are the steps of the exit that precede the end of daemon threads.
        threading._shutdown()
        atexit._run_exitfuncs()
        os._exit(0)


class ExitCell(BlockingCell):
    """The half that directs."""

    def __init__(self, case, name, place):
        super().__init__(case, name, place)
        self._connection, self._programs_connection = Pipe()

    def run(self):
        if not (process := os.fork()):
            self._connection.close()
            program = ExitingProgram(self, self._programs_connection)
            self.place.record_failures(program)
            try:
                program.run()
            finally:
                os._exit(1)
        self._programs_connection.close()
        self.open_observer()
        self.spawn(self._follow_program)
        run_to_end(self._direct_exit(process))

    async def _direct_exit(self, process):
        await self.prepare()
        self._connection.send("start")
        await self.until(lambda: self.has_started)
        await self.sleep(2 * SETTLE_SECONDS)
        if self.case.state.has_job and not await self.start_first_jobs():
            self.report(Breach.BROKEN_CELL, "no job has begun")
        self._connection.send("exit")
        if not await self.until(lambda: self.ending):
            self.report(Breach.STOP_HANGS)
            return
        if status := os.waitpid(process, 0)[1]:  # this coroutine runs on no event loop
            self.report(Breach.STOP_RAISES, f"wait status {status}")
        self.dismiss_rival.set()
        await self.check_handed_back()

    async def _follow_program(self):
        try:
            while True:
                method, *arguments = self._connection.recv()
                await self.evaluate(lambda: getattr(self, method)(*arguments))  # noqa: B023  # called at once
        except EOFError, ConnectionError:
            self.ending = "exit"

    def set_started(self):
        self.has_started = True

    def set_finished_items(self, items):
        self.finished_items = items

    async def answer(self):
        self._connection.send(await self.is_held())
