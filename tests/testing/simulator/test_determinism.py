"""Tests that a seed produces an identical trace in any process, regardless of set iteration order."""

import subprocess
import sys

import pytest

from copycat_trials.seeds.schedules import run_schedule

PROGRAM = """
import logging
from copycat_trials.seeds.run import run_seed
logging.disable(logging.CRITICAL)
for seed in (2, 8):
    report = run_seed(seed, seconds=6)
    print(seed, report.trace, report.events, report.steps, report.invoked, report.problems)
"""


@pytest.mark.simulation
@pytest.mark.slow
@pytest.mark.long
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
    assert shown[0].count("\n") == 2
    assert shown[0] == shown[1]


@pytest.mark.long
def test_directed_schedule_produces_the_same_trace_for_the_same_seed() -> None:
    assert run_schedule("delays", 3).trace == run_schedule("delays", 3).trace
