"""Tests that none of 1,000 in-flight puts is lost or duplicated when the leader is killed or paused."""

import asyncio
from pathlib import Path

import pytest

from tests.support.process_cluster import Numbers, client_at, running
from tests.support.waiting import turns

pytestmark = [pytest.mark.process, pytest.mark.slow]

PUTS, WAVE = 1000, 50

OTHERS = [("killed", "follower"), ("paused", "leader"), ("paused", "follower")]


@pytest.mark.parametrize(
    ("how", "through"),
    [("killed", "leader"), *(pytest.param(*each, marks=pytest.mark.long) for each in OTHERS)],
)
async def test_in_flight_puts_apply_once_and_in_order_across_failover(how: str, through: str, tmp_path: Path) -> None:
    async with running(tmp_path) as cluster:
        leader = await cluster.leader()
        follower = next(name for name in cluster.members if name != leader)
        first = leader if through == "leader" else follower
        async with client_at(cluster, first, discover=True) as client:
            numbers = await client.create("numbers", Numbers)
            puts: list[asyncio.Future[int | None]] = []
            for number in range(PUTS):
                puts.append(numbers.put("key", number))
                if number % WAVE == 0:
                    await turns(3)
                if number == PUTS // 2:
                    if how == "killed":
                        cluster.kill([leader])
                    else:
                        cluster.pause(leader)

            assert await asyncio.gather(*puts) == [None, *range(PUTS - 1)]

            if how == "killed":
                cluster.start([leader])
            else:
                cluster.resume(leader)
            await cluster.wait_for_leader()
            assert await numbers.put("key", PUTS) == PUTS - 1
            assert await numbers.get("key") == PUTS
