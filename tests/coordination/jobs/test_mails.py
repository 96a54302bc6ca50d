"""Tests of the mail worker in docs/resources/queue.md during an outage and a deployment."""

import asyncio

import pytest

from copycat.coordination import DistributedQueue, HeldItem
from copycat.testing import SimulatedCluster, simulate

MAILS = [f"Dear reader {number}" for number in range(48)]
POISONED = ["Dear nobody", "Dear no one"]
DOWN = range(5, 65)
"""Seconds in which the mail server does not answer."""


@pytest.mark.long
def test_mail_worker_loses_no_mail_during_outage_or_redeployment() -> None:
    sent: list[str] = []

    async def scenario(cluster: SimulatedCluster) -> None:
        async def send(job: HeldItem[str]) -> None:
            await asyncio.sleep(0.5)
            if int(cluster.loop.now - began) in DOWN:
                raise ConnectionRefusedError("no mail server")
            if job.item in POISONED:
                raise ValueError(f"no such address: {job.item.removeprefix('Dear ')}")
            sent.append(job.item)

        async def work(name: str) -> None:
            mail = await (await cluster.client(name)).create("mail", DistributedQueue[str])
            await mail.run(send, at_once=4)

        mail = await (await cluster.client("sender")).create("mail", DistributedQueue[str])
        await mail.put_all([*MAILS[:10], *POISONED, *MAILS[10:]])
        began = cluster.loop.now
        working = asyncio.create_task(work("old release"))
        await asyncio.sleep(30)
        working.cancel()
        await asyncio.wait([working])
        assert 0 < len(sent) < len(MAILS)
        working = asyncio.create_task(work("new release"))
        await cluster.until(lambda: len(sent) >= len(MAILS), 300, "the mails to be sent")
        await asyncio.sleep(60)

        assert [(dead.item, dead.attempts, dead.why) async for dead in mail.dead()] == [
            ("Dear nobody", 5, "ValueError: no such address: nobody"),
            ("Dear no one", 5, "ValueError: no such address: no one"),
        ]
        assert await mail.size() == 0
        working.cancel()

    simulate(scenario, 1)
    assert sorted(sent) == sorted(MAILS)
