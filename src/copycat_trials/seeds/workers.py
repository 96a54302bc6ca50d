"""Runs simulations in child processes, so that one which hangs or crashes is reported, and the others continue.

Virtual time cannot limit a run that never yields to its event loop, so the limit is in real time. `faulthandler`
enforces it from a thread that does not need the GIL: it prints the stack of the run, and ends the process.
"""

import faulthandler
import logging
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from multiprocessing import get_context, parent_process
from multiprocessing.connection import wait
from threading import TIMEOUT_MAX, Thread
from typing import Any, Self

from copycat.util.system.commands import shield_children_from_interrupts
from copycat_trials.seeds.run import Report


@dataclass(frozen=True, slots=True)
class Job:
    """One simulation.

    Attributes:
        run: Runs the simulation. It is pickled for a child process.
        blank_report: The seed and its settings, which are reported if `run` never returns.
    """

    run: Callable[[], Report]
    blank_report: Report


class Workers:
    """Up to `count` child processes, each of which runs one job at a time, for at most `timeout` seconds.

    Leaving the `with` block kills the processes.
    """

    def __init__(self, count: int, timeout: float) -> None:
        self._count = count
        self._timeout = timeout
        self._workers: list[_Worker] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for worker in self._workers:
            worker.close()

    def run(self, job: Job) -> Report:
        """Run one job, and return its report."""
        (report,) = self.run_all([job])
        return report

    def run_all(self, jobs: Iterable[Job]) -> Iterator[Report]:
        """Run the jobs, and yield their reports in the order of `jobs`."""
        waiting = enumerate(jobs)
        running: dict[Any, tuple[int, _Worker]] = {}  # by connection, whose class depends on the platform
        finished: dict[int, Report] = {}
        next_number = 0
        while True:
            while len(running) < self._count and (numbered := next(waiting, None)) is not None:
                number, job = numbered
                worker = self._idle_worker()
                worker.begin(job)
                running[worker.connection] = number, worker
            if not running:
                return
            for connection in wait(list(running)):
                number, worker = running.pop(connection)
                finished[number] = worker.finish()
            while next_number in finished:
                yield finished.pop(next_number)
                next_number += 1

    def _idle_worker(self) -> "_Worker":
        self._workers = [worker for worker in self._workers if not worker.connection.closed]
        for worker in self._workers:
            if not worker.is_busy:
                return worker
        # Ctrl-C reaches every process of the terminal, but only this process should handle it.
        with shield_children_from_interrupts():
            self._workers.append(_Worker(self._timeout))
        return self._workers[-1]


class _Worker:
    def __init__(self, timeout: float) -> None:
        context = get_context("spawn")
        self.connection, other_end = context.Pipe()
        self.is_busy = False
        self._timeout = timeout
        self._process = context.Process(target=_serve, args=(other_end, timeout), daemon=True)
        with other_end:
            self._process.start()

    def begin(self, job: Job) -> None:
        self.is_busy = True
        self._blank_report = job.blank_report
        self._began = time.monotonic()
        with suppress(OSError):  # `finish` reports that the process has died
            self.connection.send(job.run)

    def finish(self) -> Report:
        """Return the report of the current job. If the process has ended instead, close this worker."""
        self.is_busy = False
        try:
            report: Report = self.connection.recv()
        except EOFError, OSError:
            self.close()
            if time.monotonic() - self._began >= self._timeout:
                problem = f"the run exceeded its time limit of {self._timeout:g} s. Standard error shows where it was"
            else:
                problem = f"the process of the run ended with status {self._process.exitcode}"
            return replace(self._blank_report, problems=[problem], is_aborted=True)
        return report

    def close(self) -> None:
        self._process.kill()
        self._process.join()
        self.connection.close()


def _serve(connection: Any, timeout: float) -> None:
    Thread(target=_exit_with_parent, daemon=True).start()
    logging.disable(logging.CRITICAL)  # a cluster under faults logs a lot
    with suppress(EOFError, ConnectionError):  # the parent has died
        while True:
            run = connection.recv()
            faulthandler.dump_traceback_later(min(timeout, TIMEOUT_MAX / 2), exit=True)
            report = run()
            faulthandler.cancel_dump_traceback_later()
            connection.send(report)


def _exit_with_parent() -> None:
    """End this process when the command is killed, even in the middle of a run."""
    if (parent := parent_process()) is not None:
        parent.join()
        os._exit(1)
