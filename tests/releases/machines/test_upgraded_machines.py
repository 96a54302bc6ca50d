"""Real processes with a user's class go from an earlier level to the newest one, under load and with timers."""

import asyncio
import subprocess
import sys

import pytest
from tools.release.released import HERE, released

import copycat
from copycat.raft.protocol.levels import NEWEST_LEVEL
from tests.machines.generator import loaded
from tests.releases.support import MixedCluster, writing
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


BUY_AND_CRASH = """
import asyncio, os, sys
import copycat
from shop import Order, Shop

async def main():
    async with copycat.open(sys.argv[1], resources=[Shop]) as cc:
        shop = await cc.create("shop", Shop)
        await shop.open()
        while await shop.count() == 0:  # so that some timers have fired, and others are pending
            await asyncio.gather(*(shop.buy(Order([*"abcdef"])) for _ in range(10)), asyncio.sleep(0.02))
            print(10, flush=True)
        os._exit(0)

asyncio.run(main())
"""


async def test_each_timer_in_the_log_of_0_11_fires_once(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    command = [sys.executable, "-c", BUY_AND_CRASH, "data"]
    environment = released("b7900290").environment()
    output = await asyncio.to_thread(subprocess.check_output, command, cwd=tmp_path, env=environment)
    bought = sum(map(int, output.split()))

    with loaded(SHOP) as module:
        async with copycat.open(tmp_path / "data", resources=[module.Shop]) as cc:
            shop = await cc.get("shop", module.Shop)
            await shop.buy(module.Order(["last"]))  # its timer is due after all others
            while await shop.count() <= bought:  # noqa: ASYNC110  # the class publishes no event
                await asyncio.sleep(0.05)

            assert await shop.count() == bought + 1


class ShopCluster(MixedCluster):
    """A cluster that 0.18 keeps at `level_max`, for as long as one of its members leads."""

    def __init__(self, directory, old, level_max):
        super().__init__(directory, [old] * 3)
        self.level_max = level_max

    def command(self, name):
        command = [*super().command(name), "--resources", "shop:Shop", "--level-after", "1"]
        command += ["--election-timeout", "3000"]  # so that a busy host does not cost the member of 0.18 its leadership
        return command if self.releases[name] is HERE else [*command, "--level-max", str(self.level_max)]

    def environment(self, name):
        environment = super().environment(name)
        path = f"{environment['PYTHONPATH']}:{self.directory}"
        return environment | {"PYTHONPATH": path, "PYTHONHASHSEED": str(ord(name))}


@pytest.mark.parametrize("level_max", [33, *(pytest.param(each, marks=pytest.mark.nightly) for each in (27, 19, 1))])
async def test_followers_agree_with_leader_of_0_18_at_a_lower_level_and_each_timer_fires_once(level_max, old, tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    bought = 0
    tags = [*"abcdef"]

    async def buy():
        nonlocal bought
        while tags:
            await asyncio.gather(*(shop.buy(module.Order(tags)) for _ in range(10)), asyncio.sleep(0.02))
            bought += 10

    async def has_delivered():
        return await shop.count() >= bought or None

    with loaded(SHOP) as module:
        async with (
            started(ShopCluster(tmp_path, old, level_max)) as cluster,
            client_of(cluster, timeout=60, session_timeout=60) as client,
            writing(cluster, (old, HERE)) as load,
        ):
            shop = await client.create("shop", module.Shop)
            await shop.open()
            await cluster.make_leader("a")
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(buy())
                for name in "bc":
                    await cluster.switch(name, HERE)
                    await load.wait_for_writes()
                    await cluster.wait_for_equal_states()
                assert await cluster.leader() == "a"
                assert await cluster.levels() == {level_max}

                for name in "bca":
                    await cluster.switch(name, HERE)
                tags = set(tags)  # a leader of this release does not let each member order the set
                await cluster.wait_for_level(NEWEST_LEVEL)
                cluster.kill(["b"])
                cluster.start(["b"])
                await cluster.wait_for_leader()
                await cluster.wait_for_equal_states()
                tags = None

            await cluster.wait_until(has_delivered, "the timers")
            await cluster.wait_for_equal_states()
            assert await shop.count() == bought > 0
