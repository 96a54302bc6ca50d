"""Restarts members, also with directories that they must refuse."""

import asyncio
import random

from copycat.collections import DistributedMap
from copycat.io.storage import Storage
from copycat.raft.server.storage.directory import Directory
from copycat.testing.simulator.cluster import SimulatedCluster

NOTED_SECONDS = 2.0  # until members have written down what others have acknowledged


async def numbers(cluster: SimulatedCluster, client: str) -> DistributedMap[str, int]:
    return await (await cluster.client(client, session_timeout=60)).create("map", DistributedMap[str, int])


def fail_to_start(cluster: SimulatedCluster, name: str, times: int) -> None:
    """Count starts that end before the member listens."""
    node = cluster.nodes[name]
    chance = random.Random(node.disk.operations)
    for _ in range(times):
        directory = Directory(Storage(name, disk=node.disk), node.member, cluster.members, chance)
        directory.open()
        directory.close()


async def restart(cluster: SimulatedCluster, name: str, times: int = 1) -> None:
    for _ in range(times):
        cluster.crash(name)
        cluster.start(name)
        await asyncio.sleep(0.5)
