"""Members of the previous release understand the no-ops with which a client withdraws a refused write."""

import asyncio

import pytest
from tools.release.released import Release

from copycat.testing.simulator.loop import VirtualLoop
from tests.raft.client.full_disks import FREE_SPACE_MIN, resent_writes_wait_for_space
from tests.releases.simulated import MixedCluster


@pytest.mark.long
@pytest.mark.nightly
def test_resent_writes_wait_for_space_on_a_member_of_the_previous_release(old: Release) -> None:
    async def main() -> None:
        async with MixedCluster(old, 1, storage={"free_space_min": FREE_SPACE_MIN}) as cluster:
            await resent_writes_wait_for_space(cluster)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())
