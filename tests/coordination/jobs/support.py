"""Runs a function as each kind of job."""

import asyncio

import pytest

from copycat.coordination import DistributedLeaderElection, DistributedQueue

each_kind = pytest.mark.parametrize("kind", ["periodic", "queue", "run", "keep"])


async def work(cc, kind, job, *, thread=True):
    if kind == "periodic":
        await cc.run_periodic("job", job, every=0.01, coalesce=False, shutdown_timeout=0.01, thread=thread)
    elif kind == "queue":
        queue = await cc.create("job", DistributedQueue)
        await queue.put(1, id="only")
        await queue.run(job, thread=thread)
    else:
        await getattr(await cc.create("job", DistributedLeaderElection), kind)(job, thread=thread)


async def wait(event):
    assert await asyncio.to_thread(event.wait, 30)
