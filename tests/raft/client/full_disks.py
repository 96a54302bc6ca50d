"""A scenario in which a client resends its writes to members whose disks are full."""

import asyncio

from copycat.client import CopycatClient
from copycat.collections import DistributedMap
from copycat.testing import SimulatedCluster

FREE_SPACE_MIN = 64 << 20


async def fill_disks(cluster: SimulatedCluster, _client: CopycatClient, share: float = 0.75) -> None:
    for name in cluster.nodes:
        cluster.fill_disk(name, FREE_SPACE_MIN * share)
    await asyncio.sleep(3)  # until the members have looked


def pause_all(cluster: SimulatedCluster) -> None:
    cluster.later(2.5, cluster.pause(*cluster.nodes))


async def resent_writes_wait_for_space(cluster: SimulatedCluster) -> None:
    client = await cluster.client("new", timeout=60, session_timeout=60)
    users = await client.create("users", DistributedMap[str, int])
    await fill_disks(cluster, client)
    pause_all(cluster)
    calls = []
    for number in range(3):
        calls += [users.put("ann", number), users.get("ann")]
        await asyncio.sleep(0.001)
    await asyncio.sleep(8)
    assert not any(call.done() for call in calls)

    cluster.heal()

    results = await asyncio.gather(*calls)
    assert results[::2] == [None, 0, 1]
    assert all(seen is not None and seen >= number for number, seen in enumerate(results[1::2]))
