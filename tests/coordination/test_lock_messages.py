"""The errors of lock requests name their real cause, and give no advice that would break mutual exclusion."""

import asyncio

import pytest

from copycat import coordination
from copycat.coordination import DistributedLock, DistributedLocks, hold_all
from copycat.errors import NoAnswerError, ResourceTypeError
from copycat.testing import simulate
from copycat.testing.local import Replicas, connect


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "make_scope"),
    [
        (DistributedLock, lambda lock: lock.hold(timeout=3)),
        (DistributedLock, lambda lock: lock.hold(timeout=0)),
        (DistributedLocks, lambda locks: hold_all(locks.hold(1), locks.hold(2), timeout=3)),
        (coordination.DistributedSemaphore, lambda permits: permits.hold(limit=2, timeout=3)),
        (coordination.DistributedLeaderElection, lambda election: election.lead(timeout=3)),
    ],
)
def test_request_names_the_full_disk_that_refuses_it(kind, make_scope):
    async def scenario(cluster):
        resource = await (await cluster.client()).create("job", kind)
        (node,) = cluster.nodes.values()
        node.disk.free_bytes = 12 << 20
        await asyncio.sleep(10)
        with pytest.raises(NoAnswerError, match=r"refuses commands: .*disk"):
            async with make_scope(resource):
                pass
        node.disk.free_bytes = 1 << 30
        await asyncio.sleep(10)
        async with make_scope(resource):
            pass

    simulate(scenario, members=1, storage={"free_space_min": 16 << 20})


async def test_lock_of_another_type_does_not_advise_another_path():
    cc = await connect(Replicas(DistributedLock, DistributedLocks))
    await cc.create("orders", DistributedLock)
    with pytest.raises(ResourceTypeError, match=r"DistributedLock\. Name that class to exclude its holders"):
        await cc.create("orders", DistributedLocks)
