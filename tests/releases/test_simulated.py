"""Members and clients of two releases run together under the faults of `copycat simulate`, in virtual time."""

from dataclasses import replace
from functools import partial
from random import Random

import pytest
from tools.release.released import Release

from copycat.testing.simulator import cluster
from copycat_trials.seeds import run
from copycat_trials.seeds.run import Settings
from copycat_trials.workload.workload import STANDARD_WORKLOADS
from tests.releases.simulated import MixedCluster

pytestmark = pytest.mark.simulation

SECONDS = 20.0


def settings_of(seed: int) -> Settings:
    """Return the seed's settings with the standard workloads, and without slow links or permanent faults."""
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


OPTIONAL_WORKLOADS = [
    ("queue", "counter"),
    *(
        pytest.param(works, marks=pytest.mark.long)
        for works in (("transactions", "counter"), ("permits", "read-write"), ("watch", "group"), ("guards", "bulk"))
    ),
]
"""The etcd workload is missing, because its requests are objects of a single release."""


@pytest.mark.long
@pytest.mark.parametrize("works", OPTIONAL_WORKLOADS, ids="-".join)
@pytest.mark.nightly_after(1)
def test_mixed_cluster_keeps_guarantees_for_optional_workloads(
    works: tuple[str, ...], old: Release, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "SimulatedCluster", partial(MixedCluster, old))

    report = run.run_seed(0, seconds=SECONDS / 2, settings=replace(settings_of(0), work=works))

    assert report.problems == []
    assert report.ok > 0
