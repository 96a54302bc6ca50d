"""Members and clients of two releases run together under the faults of `copycat simulate`, in virtual time."""

from dataclasses import replace
from functools import partial
from random import Random

import pytest
from tools.release.commits import COMMITS
from tools.release.released import Release, released

from copycat.testing.simulator import cluster
from copycat_trials.seeds import run
from copycat_trials.seeds.run import Settings
from copycat_trials.workload.workload import STANDARD_WORKLOADS
from tests.releases.simulated import MixedCluster

pytestmark = pytest.mark.simulation

SECONDS = 20.0


def settings_of(seed: int) -> Settings:
    """Return the seed's settings, without the conditions under which release 0.1 fails even on its own.

    These are load that makes a leader seem dead, slow links, members that are replaced before the cluster has formed,
    and permanent faults.
    """
    drawn = Settings.draw(Random(f"{seed}/settings"))
    work = tuple(kind for kind in drawn.work if kind in STANDARD_WORKLOADS)
    return replace(drawn, work=work, bandwidth=0.0, forming=0.0, former=0, mixed=0, last=())


@pytest.mark.long
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in (*range(1, 4), 103, 104))]
)
@pytest.mark.nightly_after(1)
def test_mixed_cluster_keeps_guarantees_under_faults(seed: int, old: Release, monkeypatch: pytest.MonkeyPatch) -> None:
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
"""Workloads that these releases' clients support. The etcd workload's requests are objects of a single release."""


@pytest.mark.long
@pytest.mark.parametrize("commit", list(COMMITS)[1:], ids=list(COMMITS.values())[1:])
@pytest.mark.parametrize("works", SINCE_0_2, ids="-".join)
@pytest.mark.nightly_after(1)
def test_mixed_cluster_keeps_guarantees_for_workloads_added_in_0_2(
    works: tuple[str, ...], commit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "SimulatedCluster", partial(MixedCluster, released(commit)))

    report = run.run_seed(0, seconds=SECONDS / 2, settings=replace(settings_of(0), work=works))

    assert report.problems == []
    assert report.ok > 0
