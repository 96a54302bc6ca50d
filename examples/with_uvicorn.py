"""An ASGI application on several workers, one of which does a job:

uvicorn with_uvicorn:app --workers 4
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from starlette.applications import Starlette

import copycat
from copycat.coordination import DistributedLeaderElection
from copycat.plugins import TROUBLE


async def job() -> None:
    while True:  # cancelled when this worker is no longer the leader
        await asyncio.sleep(1)
        print(f"worker {os.getpid()} works", flush=True)


async def take_part() -> None:
    while True:
        try:
            async with copycat.open("data/", shared=True) as cc:
                election = await cc.create("job", DistributedLeaderElection)
                await election.keep(job)
        except TROUBLE as error:
            logging.getLogger(__name__).warning("the job waits for Copycat: %s", error)
            await asyncio.sleep(1)
        except Exception:  # would end the whole lifespan
            logging.getLogger(__name__).exception("the job has stopped")
            return


@asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[None]:
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(take_part())
        yield
        task.cancel()  # the task closes its Copycat, and the group waits for that


app = Starlette(lifespan=lifespan)
