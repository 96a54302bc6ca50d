"""Clients of the previous release keep their locks through a scan, and recover from an eviction by overflow."""

import asyncio
from contextlib import suppress

import pytest
from tools.release.released import Release

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.raft.machine.sessions import EventQueue
from copycat.testing.simulator.loop import VirtualLoop
from copycat_trials.faults import start_long_scan
from tests.releases.simulated import MixedCluster


class NewMembers(MixedCluster):
    def _switch(self, name: str) -> None:
        """Leave the member on the current release."""


@pytest.mark.long
def test_old_client_survives_a_scan_and_recovers_from_an_overflow(
    old: Release, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with NewMembers(old, 1) as cluster:
            new_client, old_client = [await cluster.client(timeout=60) for _ in range(2)]
            lock = await old_client.create("lock", DistributedLock)
            values = await old_client.create("values", DistributedMap[str, int])
            async with lock.hold():
                start_long_scan(cluster, ("a",), 8)
                assert await asyncio.gather(*(values.put("key", each) for each in range(3))) == [None, 0, 1]

            async def wait_for_lock() -> None:
                while True:
                    with suppress(old.module("errors").CopycatError):
                        async with lock.hold():
                            return

            states = []
            old_client.on_state_change(lambda state: states.append(state.name))
            with monkeypatch.context() as patch:
                async with (await new_client.create("lock", DistributedLock)).hold():
                    waiting = cluster.run_on("client-2", wait_for_lock())
                    await asyncio.sleep(1)
                    patch.setattr(EventQueue, "exceeds_limits", True)  # so that the event of the grant overflows
                await asyncio.sleep(1)
            await asyncio.wait_for(waiting, 20)
            assert states.count("EXPIRED") == 1

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())
