"""A helper process that acquires a lock, prints READY, and holds the lock until the process is killed.

Usage: `lock_holder SERVERS SESSION_SECONDS`.
"""

import asyncio
import sys

from copycat.cli.measuring import READY_MESSAGE
from copycat.client import CopycatClient
from copycat.coordination import DistributedLock


async def main(servers: str, session_seconds: float) -> None:
    """Acquire the lock, and hold it until stdin is closed."""
    async with CopycatClient(servers, session_timeout=session_seconds) as client:
        lock = await client.create("held", DistributedLock)
        await lock.lock()
        print(READY_MESSAGE, flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], float(sys.argv[2])))
