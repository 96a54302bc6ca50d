"""Runs the commands for backups, and checks a restored cluster."""

import asyncio
from typing import Any

from copycat.cli.writers import CHAINED_PUTS_KEY, AckTracker, Writer, key_for_number
from copycat.collections import DistributedMap
from tests.support.command_line import copycat
from tests.support.process_cluster import ProcessCluster, client_of


async def command(*arguments: str) -> str:
    """Run a command, which must succeed; returns what it printed."""
    done = await asyncio.to_thread(copycat, *arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


async def wait_for_puts(cluster: ProcessCluster, tally: AckTracker, count: int) -> None:
    """Wait until so many more puts are acknowledged."""
    wanted = tally.acknowledged + count

    async def came() -> dict[str, Any] | None:
        return {} if tally.acknowledged >= wanted else None

    await cluster.wait_until(came, "writes to be acknowledged")


async def assert_restored(cluster: ProcessCluster, writer: Writer, before: list[int], link: int) -> None:
    """All that was acknowledged before is there; what is there was written once, as it should be."""
    async with client_of(cluster) as client:
        values = await client.get(writer.map.path, DistributedMap[str, str])
        found = {key: value async for key, value in values.items()}
        end = int(found.pop(CHAINED_PUTS_KEY))
        assert [number for number in before if key_for_number(number) not in found] == []
        assert link <= end < writer.next_chain_value
        assert (
            found.items()
            <= {
                key_for_number(number): writer.value_for_key_number(number) for number in range(writer.next_key_number)
            }.items()
        )
        assert await values.put(CHAINED_PUTS_KEY, str(end + 1)) == str(end)
        assert await values.put("another", "1") is None
