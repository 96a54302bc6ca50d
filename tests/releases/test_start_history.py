"""Both releases keep the history of starts, so that a healthy directory never looks like an older copy."""

import asyncio
import random
from functools import partial

import pytest
from tools.release.released import Release

from copycat.testing.simulator import cluster as simulator
from tests.releases.simulated import MixedCluster

pytestmark = [pytest.mark.simulation, pytest.mark.long]


def test_switching_release_at_every_start_is_not_mistaken_for_rollback(
    old: Release, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(simulator, "SimulatedCluster", partial(MixedCluster, old))
    chance = random.Random(0)

    async def scenario(cluster: simulator.SimulatedCluster) -> None:
        await cluster.elected()
        for _ in range(30):
            name = chance.choice("abc")
            if cluster.nodes[name].is_up:
                cluster.crash(name)
            else:
                cluster.start(name)
            await asyncio.sleep(chance.choice((0.01, 0.3)))
        cluster.revive(*"abc")
        await cluster.elected()

    simulator.simulate(scenario, quiet_ms=600_000)

    assert [message for message in caplog.messages if "is an older copy" in message] == []
