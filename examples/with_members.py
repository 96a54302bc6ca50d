"""One of three instances, each a member of the cluster. On the first host:

MEMBER=a MEMBERS=a=h1:5001,b=h2:5001,c=h3:5001 uvicorn with_members:app
"""

import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request, Response

import copycat
from copycat.collections import DistributedMap
from copycat.errors import CopycatError, UnknownResourceError

MEMBER = os.environ["MEMBER"]
supervisor = copycat.Supervisor(f"~/shop-{MEMBER}", id=MEMBER, members=os.environ["MEMBERS"], tls=f"{MEMBER}.pem")


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with supervisor:
        yield


async def refuse(request: Request, error: Exception) -> Response:
    logging.getLogger("shop").warning("request failed: %r", error)
    return Response(status_code=503)  # a write may still take effect


app = FastAPI(lifespan=lifespan, exception_handlers={CopycatError: refuse})


async def find_flags() -> DistributedMap[str, bool]:
    cc = await supervisor.opened()
    try:
        return await cc.get("flags", DistributedMap[str, bool], timeout=3)  # unlike `create`, it works on full disks
    except UnknownResourceError:
        return await cc.create("flags", DistributedMap[str, bool], timeout=3)


@app.post("/flags/{name}")
async def set_flag(name: str, on: bool) -> None:
    flags = await find_flags()
    await flags.put(name, on, timeout=3)


@app.get("/readyz")
async def readiness() -> Response:
    health = await supervisor.health()
    return Response(status_code=200 if health.ready else 503)


@app.get("/livez")
async def liveness() -> Response:
    health = await supervisor.health()
    return Response(status_code=200 if health.live else 503)
