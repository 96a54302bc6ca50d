"""Runs asyncio cells in virtual time. Each has a host of its own, and they share one member and one observer."""

import asyncio
import gc
import logging
import re
import warnings
from itertools import permutations

from copycat.testing import LinkRule, simulate
from copycat.testing.simulator.loop import Host
from tests.stops.apis import AsyncCell
from tests.stops.resources import Bell
from tests.stops.rules import Breach

CELLS_AT_ONCE = 100
SESSION_TIMEOUT = 10
OBSERVER = "observer"


class Simulation(logging.Handler):
    """The place of some cells. As a handler, it passes each log record to the cell of the current host."""

    hang_seconds = 4

    def __init__(self, cases):
        super().__init__()
        self._cases = cases
        self._cells = {}
        self._cluster = None

    def open(self, cell):
        return self._cluster.client(cell.name, session_timeout=SESSION_TIMEOUT)

    def start(self, cell, coroutine):
        return self._cluster.run_on(cell.name, coroutine)

    def start_observing(self, coroutine):
        return self._cluster.run_on(OBSERVER, coroutine)

    def _links(self, cell):
        return [link for member in self._cluster.nodes for link in permutations([cell.name, member])]

    def cut(self, cell):
        for link in self._links(cell):
            self._cluster.network.block(*link)

    def heal(self, cell):
        for link in self._links(cell):
            self._cluster.network.unblock(*link)

    def _current_cell(self):
        return self._cells.get(getattr(Host.current(), "name", None))

    def emit(self, record):
        if cell := self._current_cell():
            cell.record_log(record)

    def _report_stray_failure(self, text):
        named = re.search(r"\bcell\d+\b", text)
        cell = self._cells.get(named and named[0]) or self._current_cell() or self._cells["cell0"]
        cell.report(Breach.LEFT, text)

    async def _run_cell(self, cell, observer):
        await cell.run(observer)
        await cell.check_tasks(lambda: [each for each in self._cluster.hosts[cell.name]._tasks if not each.done()])

    async def _main(self, cluster):
        self._cluster = cluster
        cluster.loop.set_exception_handler(lambda _, context: self._report_stray_failure(str(context)))
        for number, case in enumerate(self._cases):
            self._cells[f"cell{number}"] = AsyncCell(case, f"cell{number}", self)
        observer = await cluster.client(OBSERVER, session_timeout=90, timeout=90)
        await asyncio.gather(*(self.start_observing(self._run_cell(each, observer)) for each in self._cells.values()))
        gc.collect()

    def run(self):
        logging.getLogger().addHandler(self)
        try:
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always", RuntimeWarning)
                simulate(self._main, members=1, resources=[Bell], rule=LinkRule(latency=(0.001, 0.001)), quiet_ms=0)
        finally:
            logging.getLogger().removeHandler(self)
        for each in caught:
            self._report_stray_failure(str(each.message))
        return {cell.case: cell.result for cell in self._cells.values()}


def run_simulated(cases):
    """Return the result of each case."""
    results = {}
    for first in range(0, len(cases), CELLS_AT_ONCE):
        results |= Simulation(cases[first : first + CELLS_AT_ONCE]).run()
    return results
