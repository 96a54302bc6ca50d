"""Programs whose lock, leadership or queue item a test takes away."""

import asyncio
from asyncio import create_task, sleep

from copycat.atomic import DistributedAtomicValue
from copycat.coordination import DistributedLeaderElection, DistributedLocks, DistributedQueue, hold_all
from copycat.group import DistributedGroup
from copycat.testing import Replicas, VirtualLoop, connect, local_client

RESOURCES = DistributedLeaderElection, DistributedLocks, DistributedQueue, DistributedAtomicValue, DistributedGroup


def run(scenario, **options):
    async def main():
        async with await connect(Replicas(*RESOURCES), **options) as cc:
            await scenario(cc)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())


def lose_soon(cc):
    asyncio.get_running_loop().call_later(0.5, local_client(cc).expire)


async def start_worker(cc, kind, job):
    """Start a task that runs `job` once, and return the task when the job is running."""
    started = asyncio.Event()

    async def run_once(_):
        if not started.is_set():
            started.set()
            await job()

    if kind == "queue":
        queue = await cc.create("queue", DistributedQueue[int])
        await queue.put(1)
        task = create_task(queue.run(run_once, shutdown_timeout=2))
    elif kind == "periodic":
        task = create_task(cc.run_periodic("job", run_once, every=100, shutdown_timeout=2))
    else:
        task = create_task((await cc.create("election", DistributedLeaderElection)).keep(run_once))
    await started.wait()
    return task


WARNING = "ends as cancelled"


async def in_lock(cc, body):
    async with (await cc.create("locks", DistributedLocks[int])).hold(0):
        await body()


async def in_all_locks(cc, body):
    async with hold_all(*map((await cc.create("locks", DistributedLocks[int])).hold, range(3))):
        await body()


async def as_leader(cc, body):
    await (await cc.create("election", DistributedLeaderElection)).run(body)


async def in_nested_blocks(cc, body):
    async def lead():
        try:
            await in_lock(cc, body)
        finally:
            await sleep(1)

    await as_leader(cc, lead)
