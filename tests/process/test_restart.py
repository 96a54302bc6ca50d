"""Tests that each acknowledged write survives exactly once when servers are killed or restarted under load."""

from pathlib import Path

import pytest

from tests.support.load import writing
from tests.support.process_cluster import running

pytestmark = [pytest.mark.process, pytest.mark.slow]

ROUNDS = 2


@pytest.mark.long
async def test_acknowledged_writes_survive_exactly_once_when_all_servers_are_killed(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster, writing(cluster) as load:
        for _ in range(ROUNDS):
            await load.wait_for_writes()
            cluster.kill()
            cluster.start()
            await cluster.wait_for_leader()
        await load.wait_for_writes()


@pytest.mark.long
async def test_rolling_restart_exits_cleanly_and_loses_no_writes(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster, writing(cluster) as load:
        for name in cluster.members:
            await load.wait_for_writes()
            assert await cluster.stop(name) == 0
            await load.wait_for_writes()
            cluster.start([name])
            await cluster.wait_for_leader()
        await load.wait_for_writes()


@pytest.mark.long
async def test_repeatedly_killing_leader_loses_no_writes(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster, writing(cluster) as load:
        for _ in range(ROUNDS):
            leader = await cluster.leader()
            cluster.kill([leader])
            await load.wait_for_writes()
            cluster.start([leader])
            await cluster.wait_for_leader()
