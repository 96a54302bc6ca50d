"""Tests that a seed produces an identical trace in any process, regardless of set iteration order."""

import asyncio
import subprocess
import sys

import pytest

from copycat.testing import SimulatedCluster, simulate
from copycat_trials.seeds.schedules import run_schedule

PROGRAM = """
import logging
from copycat_trials.seeds.run import run_seed
logging.disable(logging.CRITICAL)
for seed in (2, 8, 67):
    report = run_seed(seed, seconds=4)
    print(seed, report.trace, report.events, report.steps, report.invoked, report.problems)
"""


@pytest.mark.simulation
@pytest.mark.slow
@pytest.mark.long
@pytest.mark.nightly
def test_seed_produces_the_same_trace_in_every_process() -> None:
    runs = [
        subprocess.Popen(
            [sys.executable, "-c", PROGRAM],
            env={"PYTHONHASHSEED": hash_seed, "PYTHONPATH": ":".join(sys.path)},
            stdout=subprocess.PIPE,
            text=True,
        )
        for hash_seed in ("1", "2718")
    ]
    shown = [run.communicate()[0] for run in runs]

    assert [run.returncode for run in runs] == [0, 0]
    assert shown[0].count("\n") == 3
    assert shown[0] == shown[1]


@pytest.mark.long
def test_directed_schedule_produces_the_same_trace_for_the_same_seed() -> None:
    assert run_schedule("delays", 3).trace == run_schedule("delays", 3).trace


@pytest.mark.slow
def test_clients_that_connect_before_the_cluster_forms_give_the_same_trace() -> None:
    """A set of connections would be ordered by their addresses in memory, which differ even within one process."""

    async def scenario(cluster: SimulatedCluster) -> str:
        cluster.later(0.5, cluster.start, "b")
        async with asyncio.TaskGroup() as tasks:
            for _ in range(12):
                tasks.create_task(cluster.client())
        return cluster.trace.digest

    assert len({simulate(scenario, 2, seed=1, late=["b"]) for _ in range(3)}) == 1
