"""`tools.endurance.chords` runs, and its checks notice the faults that they look for."""

from collections import Counter
from contextlib import ExitStack
from random import Random

import pytest
from tools.endurance.chords import HEADER_SIZE, Site, Tally, run


def test_run_fails_if_a_body_is_missing_or_gets_foreign_results_or_nothing_is_killed():
    results = [[0, index] for index in range(HEADER_SIZE)]
    tally = Tally(chord_count=3, bodies=[[0, results], [0, results], [1, results]], kills=Counter(["process"]))

    assert tally.problems() == [
        f"the body of chord 1 got {results}",
        "the bodies of these chords have not run: [2]",
        "no worker was killed",
    ]


@pytest.mark.nightly
@pytest.mark.posix
@pytest.mark.process
@pytest.mark.timeout(900)
def test_each_body_runs_through_kills_of_workers_and_pool_processes(tmp_path):
    pytest.importorskip("celery")
    with ExitStack() as stack:
        tally = run(Site(tmp_path, "directory", stack), 20, Random(0))

    assert tally.problems() == []
