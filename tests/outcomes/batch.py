"""Runs cells of one column side by side on a simulated cluster of three members, and reports on each."""

import asyncio
import gc
import logging
import re
import tempfile
import warnings
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from copycat.raft import RaftConfig
from copycat.testing import LinkRule, simulate
from copycat.testing.simulator.loop import Host
from tests.outcomes.cell import OBSERVER, Case, Cell, Step
from tests.outcomes.checks import Problem, find_problems, lateness
from tests.outcomes.interruptions import LATENCY_SECONDS, NO_INTERRUPTION
from tests.outcomes.limits import Limit, limit_for
from tests.outcomes.row import Bank

FAULT_DELAY_SECONDS = 0.5  # longer than any call takes to reach its last step
CLUSTER_LATENCY_SECONDS = LATENCY_SECONDS / 4


@dataclass(kw_only=True)
class Report:
    """What remains of a cell after its cluster has gone."""

    case: Case
    description: str
    problems: list[Problem]
    limits: list[Limit]
    lateness: float
    steps: list[Step]
    has_returned: bool
    result: object
    before: object
    after: object

    def __str__(self):
        return f"{self.case}: {'; '.join(each.value for each in self.problems)}: {self.description}"


def run_batch(cases, normal_by_row, seed):
    """Return a report for each case. `normal_by_row` has the reports of the rows without an interruption."""
    interruption = cases[0].interruption
    cells = {}

    def blame(text, name=None):
        """Give noise to the cell that caused it, or to the first cell if that is unknown."""
        names = [name, *re.findall(r"\bc\d+\b", text), "c0"]
        cells[next(each for each in names if each in cells)].noise.append(text)

    async def main(cluster):
        record_delivery = cluster.network.on_delivery

        def on_delivery(source, target, *details):
            record_delivery(source, target, *details)
            if cell := cells.get(source) or cells.get(target):
                cell.on_step(is_at_caller=target == cell.name)

        cluster.network.on_delivery = on_delivery
        cluster.loop.set_exception_handler(lambda _, facts: blame(f"{facts['message']}: {facts.get('exception')!r}"))
        observer = await cluster.client(OBSERVER, session_timeout=90, timeout=90)
        for number, case in enumerate(cases):
            cells[f"c{number}"] = Cell(case, f"c{number}", cluster, observer, Path(directory))
        reports = await cluster.run_on(OBSERVER, run_cells(cluster))
        gc.collect()  # a future reports its unretrieved exception when it is collected
        return reports

    async def run_cells(cluster):
        await asyncio.gather(*(cell.prepare() for cell in cells.values()))
        if interruption.hits_cluster:
            cluster.call_at(cluster.now + FAULT_DELAY_SECONDS, interruption.inject, cluster)
        return await asyncio.gather(*(run_cell(cell, normal_by_row.get(cell.row)) for cell in cells.values()))

    with (
        tempfile.TemporaryDirectory() as directory,
        patch("copycat.raft.client.backup._run_in_thread", run_in_virtual_time),
        reporting_noise(blame),
    ):
        reports = simulate(
            main,
            seed=seed,
            config=RaftConfig(election_timeout_ms=1000, heartbeat_ms=300),  # few heartbeats keep the run cheap
            resources=[Bank],
            rule=LinkRule(latency=(CLUSTER_LATENCY_SECONDS, CLUSTER_LATENCY_SECONDS)),
            quiet_ms=0,
            storage={"free_space_min": 128 << 20},
        )
    for report, cell in zip(reports, cells.values(), strict=True):
        if cell.noise:
            report.problems.append(Problem.NOISE)
            report.description += f"; {cell.noise}"
    return reports


async def run_cell(cell, normal):
    interruption = cell.interruption
    if interruption.hits_cluster:  # begin so that the call has just reached its step when the cluster fails
        cell.interrupted = cell.cluster.now + FAULT_DELAY_SECONDS
        head_start = normal.steps[cell.case.step].seconds + CLUSTER_LATENCY_SECONDS
        await asyncio.sleep(FAULT_DELAY_SECONDS + interruption.lead_seconds - head_start)
    await cell.run()
    limit_by_problem = {each: limit_for(each, cell) for each in await find_problems(cell, normal)}
    report = Report(
        case=cell.case,
        description=cell.describe(),
        problems=[problem for problem, limit in limit_by_problem.items() if limit is None],
        limits=[limit for limit in limit_by_problem.values() if limit is not None],
        lateness=lateness(cell),
        steps=cell.steps,
        has_returned=cell.ending is not None and cell.ending.error is None,
        result=cell.ending and cell.ending.result,
        before=cell.before,
        after=cell.after,
    )
    is_usable = not (interruption.closes or interruption.ends_handle)
    is_repeated = interruption is not NO_INTERRUPTION and is_usable and cell.row.is_repeatable
    if is_repeated and (error := await cell.call_again()):
        report.problems.append(Problem.UNUSABLE)
        report.description += f"; the next call raises {error!r}"
    await cell.close()
    return report


async def run_in_virtual_time(job):
    """Replace the thread of a backup, for which a virtual clock would not wait."""
    job()
    await asyncio.sleep(0)


@contextmanager
def reporting_noise(blame):
    """Pass the clients' logged errors, and the warnings about coroutines that were never awaited, to `blame`."""

    class Handler(logging.Handler):
        def emit(self, record):
            message = record.getMessage()
            is_intended = "standing ended" in message  # a candidate has no other way to learn of a deletion
            if not record.name.startswith("copycat.raft.server") and not is_intended:
                host = Host.current()
                blame(f"logs {message!r:.200}", host and host.name)

    handler = Handler(logging.ERROR)
    logging.getLogger().addHandler(handler)
    logging.disable(logging.WARNING)  # the faults cause thousands of warnings, which pytest would keep
    try:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", RuntimeWarning)
            yield
    finally:
        logging.disable(logging.NOTSET)
        logging.getLogger().removeHandler(handler)
    for each in caught:
        blame(str(each.message))
