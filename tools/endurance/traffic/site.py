"""A FastAPI site whose handlers read and write a map. Each worker also mirrors that map, and holds a lock."""

import asyncio
import json
import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

from fastapi import FastAPI, Request, Response

import copycat
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from tools.endurance.web_jobs.journal import Journal

URL_VARIABLE: Final = "TRAFFIC_URL"
MAP_PATH: Final = "stock"
LAST_KEY: Final = -1
"""The last write of a campaign. A worker that sees it saves its mirror in the current directory."""

Stock = DistributedMap[int, int]


async def hold_lock(cc: copycat.Copycat, journal: Journal, number: int) -> None:
    """Hold a lock without using it, and take it again after a loss. The journal gets a "start" for each grant."""
    lock = await cc.create(f"lock {number}", DistributedLock)
    while True:
        with suppress(copycat.CopycatError):
            async with lock:
                with journal.execute("lock", number, is_exclusive=False):
                    await asyncio.Event().wait()
        await asyncio.sleep(0.1)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncGenerator[None]:
    async def save_mirror() -> None:
        await app.state.mirror.wait_for(lambda mirror: LAST_KEY in mirror, timeout=None)
        draft = Path(f"{os.getpid()}.draft")
        draft.write_text(json.dumps(sorted(app.state.mirror.items())), encoding="utf-8")  # noqa: ASYNC240
        draft.rename(draft.with_suffix(".mirror"))  # noqa: ASYNC240

    async with copycat.open(os.environ[URL_VARIABLE]) as cc:
        app.state.stock = await cc.create(MAP_PATH, Stock)
        async with app.state.stock.mirror() as app.state.mirror, asyncio.TaskGroup() as tasks:
            started = [tasks.create_task(each) for each in (save_mirror(), hold_lock(cc, Journal(Path()), os.getpid()))]
            yield
            for task in started:
                task.cancel()


async def refuse(request: Request, error: Exception) -> Response:
    return Response(status_code=503)


app = FastAPI(lifespan=lifespan, exception_handlers={copycat.CopycatError: refuse})


@app.get("/stock/{item}")
async def show(item: int) -> list[int | None]:
    return [await app.state.stock.get(item), app.state.mirror.get(item + 1)]


@app.put("/stock/{item}/{count}")
async def store(item: int, count: int) -> None:
    await app.state.stock.put(item, count)
