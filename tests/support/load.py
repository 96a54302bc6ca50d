"""Clients that write continuously, and record which writes were acknowledged."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from copycat.cli.writers import AckTracker, ResultRow, Writer, WriteRate, open_writers, read_back
from tests.support.process_cluster import ProcessCluster, client_of

WRITERS = 4


class Load:
    """Clients that write all the time. Each put returns the value before it: see `copycat.cli.writers`."""

    def __init__(self, cluster: ProcessCluster, writers: list[Writer]) -> None:
        self.writers = writers
        self.pace = WriteRate(batch=20, rest=0.005)
        self._cluster = cluster
        self._tally = AckTracker()

    async def run(self, writer: Writer) -> None:
        await writer.run(self.pace, self._tally)

    async def wait_for_writes(self, count: int = 300) -> None:
        """Until so many more puts are acknowledged."""
        wanted = self._tally.acknowledged + count

        async def came() -> dict[str, Any] | None:
            return {} if self._tally.acknowledged >= wanted else None

        await self._cluster.wait_until(came, "writes to be acknowledged")

    async def check(self) -> None:
        """Whatever was acknowledged is there, and took effect once. Nothing is in doubt: the sessions lived on."""
        async with client_of(self._cluster) as client:
            for writer in self.writers:
                assert writer.unacknowledged == 0
                for row in await read_back(client, writer):
                    assert row == ResultRow(acknowledged=row.acknowledged, found=row.acknowledged)
                    assert row.acknowledged > 0


@asynccontextmanager
async def writing(cluster: ProcessCluster) -> AsyncIterator[Load]:
    """Clients that write until the block ends, and have then been answered."""
    writers = await open_writers(cluster.addresses, WRITERS)
    load = Load(cluster, writers)
    try:
        async with asyncio.TaskGroup() as tasks:
            for writer in writers:
                tasks.create_task(load.run(writer))
            yield load
            load.pace.is_over = True
        await load.check()
    finally:
        await asyncio.gather(*(writer.client.close() for writer in writers))
