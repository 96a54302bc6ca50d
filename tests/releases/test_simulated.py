"""Members and clients of released states beside new ones, under the faults of `copycat simulate`, in virtual time."""

from dataclasses import replace
from functools import partial
from random import Random

import pytest

from copycat.testing.simulator import cluster
from copycat_trials.seeds import run
from copycat_trials.seeds.run import Settings
from copycat_trials.workload.workload import STANDARD_WORKLOADS
from tests.releases.commits import COMMITS
from tests.releases.released import Release, released
from tests.releases.simulated import MixedCluster

pytestmark = pytest.mark.simulation

SECONDS = 20.0


def settings_of(seed: int) -> Settings:
    """What the seed draws, but for what d370359 cannot bear by itself: work so much or slow that a leader seems dead,
    narrow links, members that are renewed before there is a cluster, and faults that are never mended."""
    drawn = Settings.draw(Random(f"{seed}/settings"))
    work = tuple(kind for kind in drawn.work if kind in STANDARD_WORKLOADS)
    return replace(drawn, work=work, bandwidth=0.0, forming=0.0, former=0, mixed=0, last=())


@pytest.mark.long
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in (*range(1, 4), 103, 104))]
)
def test_members_and_clients_of_two_releases_keep_every_promise_together(
    seed: int, old: Release, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "SimulatedCluster", partial(MixedCluster, old))

    report = run.run_seed(seed, seconds=SECONDS, settings=settings_of(seed))

    assert report.problems == []
    assert report.ok > 0


SINCE_0_2 = [
    ("queue", "counter"),
    *(
        pytest.param(works, marks=pytest.mark.long)
        for works in (("transactions", "counter"), ("permits", "read-write"), ("watch", "group"), ("guards", "bulk"))
    ),
]
"""Kinds of work that clients of these releases do, too. Requests of etcd's clients are objects of one release."""


@pytest.mark.long
@pytest.mark.parametrize("commit", list(COMMITS)[1:], ids=list(COMMITS.values())[1:])
@pytest.mark.parametrize("works", SINCE_0_2, ids="-".join)
def test_so_they_do_for_queues_transactions_and_what_else_came_with_0_2(
    works: tuple[str, ...], commit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "SimulatedCluster", partial(MixedCluster, released(commit)))

    report = run.run_seed(0, seconds=SECONDS / 2, settings=replace(settings_of(0), work=works))

    assert report.problems == []
    assert report.ok > 0
