"""A helper process that writes to a map as fast as it can. Usage: `bulk_writer SERVERS PATH`.

It prints READY once it has started, and runs until stdin is closed.
"""

import asyncio
import os
import sys

from copycat.cli.measuring import READY_MESSAGE
from copycat.client import CopycatClient
from copycat.collections import DistributedMap
from copycat.errors import OverloadedError

IN_FLIGHT = 64


async def main(servers: str, path: str) -> None:
    """Write to the map continuously, and ignore overload errors."""
    async with CopycatClient(servers) as client:
        own = await client.create(path, DistributedMap[int, str])

        async def write(key: int) -> None:
            while True:
                try:
                    await own.put(key, "x" * 100)
                except OverloadedError:
                    continue  # retry without backoff, like a badly behaved client

        writers = [asyncio.create_task(write(key)) for key in range(IN_FLIGHT)]
        print(READY_MESSAGE, flush=True)
        await asyncio.to_thread(sys.stdin.read)
        for writer in writers:
            writer.cancel()


if __name__ == "__main__":
    # In production, this client would run on a separate host, so it should not take CPU time from the other processes.
    os.nice(19)
    asyncio.run(main(sys.argv[1], sys.argv[2]))
