"""A FastAPI service with pydantic values, a cached endpoint, a periodic job and a queue:

uvicorn shop:app --workers 3
"""

import asyncio
import logging
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from datetime import UTC, datetime

from fastapi import FastAPI
from pydantic import BaseModel, PositiveInt

import copycat
from copycat.collections import DistributedMap
from copycat.coordination import DistributedQueue, HeldItem, PeriodicRun

logging.basicConfig(format="%(created).3f %(process)d %(message)s")
log = logging.getLogger("shop")
log.setLevel(logging.INFO)

cache = copycat.FunctionCache("data/")


class Order(BaseModel):
    id: str
    quantity: PositiveInt


class Sales(BaseModel):
    orders: int
    counted_at: datetime


async def ship(job: HeldItem[Order]) -> None:
    log.info("shipping %s", job.item.id)
    await asyncio.sleep(0.5)  # the call to the carrier
    await app.state.shipped.put(job.item.id, job.item, guard=job)


async def take_stock(run: PeriodicRun) -> None:
    await asyncio.sleep(0.5)  # the count in the warehouse
    log.info("stock taken for %s", run.scheduled_at.isoformat())


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncGenerator[None]:
    async with asyncio.TaskGroup() as tasks, copycat.open("data/", shared=True) as cc:
        app.state.shipped = await cc.create("shipped", DistributedMap[str, Order])
        app.state.orders = orders = await cc.create("orders", DistributedQueue[Order])
        tasks.create_task(orders.run(ship, at_once=4, shutdown_timeout=10))
        await cc.start_periodic("stock", take_stock, every=2, coalesce=True)
        yield  # afterwards, closing `cc` lets the running jobs finish


app = FastAPI(lifespan=lifespan)


@app.post("/orders", status_code=202)
async def place(order: Order) -> None:
    await app.state.orders.put(order, id=order.id, keep_id=3600)  # so a client may repeat its request


@app.get("/sales")
@cache.memoize(ttl=5)
async def sales() -> Sales:
    log.info("counting sales")
    await asyncio.sleep(0.5)  # an expensive query
    return Sales(orders=await app.state.shipped.size(), counted_at=datetime.now(UTC))
