"""Three workers, one of which does each job. Start it three times, in three terminals:

    python examples/workers.py a
    python examples/workers.py b
    python examples/workers.py c

Each process is a member of the cluster; nothing else needs to be installed or run. They end when all jobs are done. If
one is stopped, the others continue: its lock ends with its session, and another worker repeats its unfinished job.
"""

import asyncio
import sys
from contextlib import suppress

import copycat
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLocks
from copycat.errors import IndeterminateError, LockLostError, LockTimeoutError

MEMBERS = "a=127.0.0.1:5101,b=127.0.0.1:5102,c=127.0.0.1:5103"
JOBS = [f"report {number}" for number in range(1, 7)]


async def main(worker: str, members: str = MEMBERS) -> None:
    async with copycat.open(f"data/{worker}", id=worker, members=members) as cc:
        locks = await cc.create("locks", DistributedLocks[str])
        results = await cc.create("results", DistributedMap[str, str])
        while await results.size() < len(JOBS):
            for job in JOBS:
                with suppress(LockTimeoutError, LockLostError, IndeterminateError):  # the next round looks again
                    async with locks.hold(job, timeout=0) as held:  # cancelled if the lock is lost
                        if not await results.contains_key(job):
                            await do(job)
                            await results.put(job, f"done by {worker}", guard=held)
            await asyncio.sleep(0.1)
        print(
            worker,
            "sees every job done, its own:",
            [job for job in JOBS if await results.get(job) == f"done by {worker}"],
        )
        await asyncio.sleep(1)  # let the others see it, too, before this member leaves them


async def do(job: str) -> None:
    await asyncio.sleep(0.2)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
