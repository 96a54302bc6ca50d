"""An ASGI application on several workers, one of which does a job:

uvicorn with_uvicorn:app --workers 4
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from starlette.applications import Starlette

import copycat
from copycat.coordination import DistributedLeaderElection


async def job() -> None:
    while True:  # cancelled when this worker is no longer the leader
        await asyncio.sleep(1)
        print(f"worker {os.getpid()} works", flush=True)


@asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[None]:
    async with asyncio.TaskGroup() as tasks, copycat.open("data/", shared=True) as cc:
        election = await cc.create("job", DistributedLeaderElection)
        tasks.create_task(election.keep(job))  # until `cc` is closed
        yield


app = Starlette(lifespan=lifespan)
