"""Three real servers with a user's class go from 0.11 to the newest level, under load and with timers."""

import asyncio

import pytest
from tools.release.released import HERE, released

from copycat.raft.protocol.levels import CORE_LEVEL_NAME, NEWEST_LEVEL
from tests.machines.generator import loaded
from tests.releases.support import MixedCluster
from tests.support.process_cluster import client_of, started

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]

SHOP = """
from dataclasses import dataclass
from copycat.resource import StateMachine, command, query

@dataclass
class Order:
    tags: list[str]

class Shop(StateMachine):
    delivered: list[Order]
    times: int = 0

    def __init__(self) -> None:
        self.delivered = []

    @command
    def open(self) -> None:
        self.executor.schedule(0.5, self.tick, interval_ms=33.3)

    def tick(self) -> None:
        self.times += self.executor.time

    @command
    def buy(self, order: Order) -> None:
        self.executor.schedule(700.5, self.deliver, order)

    def deliver(self, order: Order) -> None:
        self.delivered.append(order)

    @query
    def count(self) -> int:
        return len(self.delivered)
"""


class ShopCluster(MixedCluster):
    def command(self, name):
        return [*super().command(name), "--resources", "shop:Shop", "--level-after", "1"]

    def environment(self, name):
        environment = super().environment(name)
        path = f"{environment['PYTHONPATH']}:{self.directory}"
        return environment | {"PYTHONPATH": path, "PYTHONHASHSEED": str(ord(name))}


async def test_no_member_halts_and_each_timer_fires_once(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    bought = 0
    tags = [*"abcdef"]

    async def buy():
        nonlocal bought
        while tags:
            await asyncio.gather(*(shop.buy(module.Order(tags)) for _ in range(10)), asyncio.sleep(0.02))
            bought += 10

    async def has_risen():
        levels = [each.get("levels", {}).get(CORE_LEVEL_NAME) for each in (await cluster.query_statuses()).values()]
        return levels == [NEWEST_LEVEL] * 3 or None

    async def has_delivered():
        return await shop.count() >= bought or None

    with loaded(SHOP) as module:
        async with (
            started(ShopCluster(tmp_path, [released("b7900290")] * 3)) as cluster,
            client_of(cluster, timeout=60, session_timeout=60) as client,
        ):
            shop = await client.create("shop", module.Shop)
            await shop.open()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(buy())
                for name in "abc":
                    await cluster.wait_for_equal_states()
                    assert await cluster.stop(name) == 0
                    cluster.releases[name] = HERE
                    cluster.start([name])
                    await cluster.wait_for_leader()
                tags = set(tags)  # no leader of 0.11 is left, which would let each member order the set
                await cluster.wait_until(has_risen, "the level")
                cluster.kill(["b"])
                cluster.start(["b"])
                await cluster.wait_for_leader()
                await cluster.wait_for_equal_states()
                tags = None

            await cluster.wait_until(has_delivered, "the timers")
            await cluster.wait_for_equal_states()
            assert await shop.count() == bought > 0
