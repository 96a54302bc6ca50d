"""Tests that reproduce cluster problems in virtual time and resolve them by following each runbook exactly."""

import pytest
from msgspec.structs import replace

from copycat.raft.server import health as health_checks
from copycat.raft.server.status import KINDS
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from tests.deploy.drill import Runbook
from tests.deploy.simulated_drills import DRILLS, MIB, over, write

pytestmark = pytest.mark.simulation


QUICK = {"no_leader", "low_space", "wrong_clock", "no_snapshot"}


@pytest.mark.long
@pytest.mark.nightly_after(2)
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in QUICK else pytest.mark.long) for name in DRILLS]
)
def test_following_the_runbook_resolves_the_simulated_problem(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health_checks, "LAG_ENTRIES_MAX", 50)
    monkeypatch.setattr(health_checks, "LEADER_CHANGES_WINDOW_SECONDS", 60.0)
    monkeypatch.setitem(KINDS, "not_replaced", replace(KINDS["not_replaced"], report_after_seconds=10.0))
    runbook = Runbook(name)

    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        await DRILLS[name](cluster, runbook)
        await over(cluster, name)
        await write(cluster, 1)

    simulate(scenario, storage={"free_space_min": MIB if name == "low_space" else 0})
    assert runbook.steps == [], "the runbook has more steps"
