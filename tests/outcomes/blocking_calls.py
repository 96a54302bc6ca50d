"""Interrupts blocking calls at random instants, in a directory that another process serves.

    python -m tests.outcomes.blocking_calls DIRECTORY INTERRUPTION ROUNDS

This is a program because it needs the main thread, the alarm signal and KeyboardInterrupt for itself. A second Copycat
checks that the effects lie between the calls that have returned and those whose outcome is unknown, and that nothing is
held or lost. The program prints each problem and each logged error, and nothing if all is well.
"""

import faulthandler
import logging
import random
import signal
import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from functools import partial

from copycat import blocking
from copycat.errors import ClosedError, CopycatError, Outcome
from tests.outcomes.blocking_rows import BLOCKING_ROWS
from tests.support.waiting import block_until

SIGNAL_DELAY_SECONDS_MAX = 0.006  # about as long as the slowest call
HANG_SECONDS = 60


class Cell:
    """Counts how the calls of a row have ended."""

    def __init__(self, row, observer):
        self.row = row
        self.observed = observer.create(row.calls, row.resource)
        self.returned_count = self.unknown_count = self.denied_count = self.put_count = 0
        self.received = []
        self.problems = []

    @property
    def call_count(self):
        return self.returned_count + self.unknown_count + self.denied_count

    def open(self, cc):
        """Return a function that makes the call once, with a new handle of `cc`."""
        return partial(self._call, cc, cc.create(self.row.calls, self.row.resource))

    def _call(self, cc, handle):
        self.row.call(self, cc, handle)
        self.returned_count += 1

    def note(self, error):
        if isinstance(error, CopycatError) and error.outcome is Outcome.NOT_APPLIED:
            self.denied_count += 1
        else:
            self.unknown_count += 1
        if not isinstance(error, CopycatError | KeyboardInterrupt):
            self.problems.append(f"raises {error!r}")

    def check(self):
        self.problems += filter(None, [self.row.find_problem(self)])


def send_signals(directory, cells, rounds, server, *, handler_seconds):
    def handler(*_):
        if handler_seconds:  # the call finishes on its thread meanwhile
            time.sleep(handler_seconds)
        raise KeyboardInterrupt

    signal.signal(signal.SIGALRM, handler)
    with blocking.open(directory, shared=True) as cc:
        for cell in cells:
            call = cell.open(cc)
            cell.row.refill(cell)
            call()  # a first call may import modules, and Python's imports are not safe to interrupt
            for _ in range(rounds):
                cell.row.refill(cell)
                try:
                    # The signal repeats, because Python drops an exception that a handler raises in a finalizer.
                    signal.setitimer(signal.ITIMER_REAL, random.uniform(0.00005, SIGNAL_DELAY_SECONDS_MAX), 1)
                    while True:
                        call()
                except BaseException as error:
                    signal.setitimer(signal.ITIMER_REAL, 0)
                    cell.note(error)
            cell.check()  # while the session lives, because its end would release everything


@contextmanager
def calling_in_threads(cc, cells):
    """Repeat each cell's call on a thread of its own. The block begins once every thread is under way."""
    stop = threading.Event()

    def repeat(cell, call):
        while not stop.is_set():
            try:
                call()
            except BaseException as error:
                cell.note(error)
                if isinstance(error, ClosedError):
                    return
                stop.wait(0.02)

    for cell in cells:
        cell.row.refill(cell)
    threads = [threading.Thread(target=repeat, args=(cell, cell.open(cc)), daemon=True) for cell in cells]
    for thread in threads:
        thread.start()
    try:
        wait_for_calls(cells, 1)
        yield
    finally:
        stop.set()
        for cell, thread in zip(cells, threads, strict=True):
            thread.join(HANG_SECONDS)
            if thread.is_alive():
                cell.problems.append("hangs")


def wait_for_calls(cells, count):
    targets = {cell: cell.call_count + count for cell in cells}

    def slow_rows():
        return [cell.row.calls for cell in cells if cell.call_count < targets[cell]]

    block_until(lambda: not slow_rows(), lambda: f"{slow_rows()} hang", seconds=HANG_SECONDS)


def close_from_another_thread(directory, cells, rounds, server):
    for _ in range(rounds):
        with blocking.open(directory, shared=True) as cc, calling_in_threads(cc, cells):
            cc.close()
    for cell in cells:
        cell.check()


def kill_server(directory, cells, rounds, server):
    """Kill the serving process once, after `rounds` calls of each row. This process then takes over."""
    with blocking.open(directory, shared=True) as cc:
        with calling_in_threads(cc, cells):
            wait_for_calls(cells, rounds)
            server.kill()
            server.wait()
            wait_for_calls(cells, 2)
        for cell in cells:
            cell.check()


INTERRUPTIONS = {
    "signal": partial(send_signals, handler_seconds=0),
    "slow-handler": partial(send_signals, handler_seconds=0.02),
    "close": close_from_another_thread,
    "kill": kill_server,
}


def main(directory, interruption, rounds):
    logging.basicConfig(level=logging.ERROR, stream=sys.stdout)
    faulthandler.dump_traceback_later(2 * HANG_SECONDS)  # a test that times out then shows where each thread waits
    command = [sys.executable, "-m", "copycat", "server", "--data", directory, "--shared"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as server:
        try:
            assert server.stdout.readline(), "the server did not start"
            with blocking.open(directory, shared=True) as observer:
                cells = [Cell(row, observer) for row in BLOCKING_ROWS]
                INTERRUPTIONS[interruption](directory, cells, int(rounds), server)
        finally:
            server.kill()
    sys.stdout.writelines(f"{cell.row.calls}: {problem}\n" for cell in cells for problem in cell.problems)


if __name__ == "__main__":
    main(*sys.argv[1:])
