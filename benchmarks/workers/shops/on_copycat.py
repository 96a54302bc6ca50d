"""The shop as a state machine of Copycat, in a directory that this process serves."""

import asyncio
import gc
import os
import time
from collections.abc import Awaitable, Callable
from itertools import count
from pathlib import Path
from typing import Any

import copycat
import copycat.preload  # otherwise the timed start would include imports
from benchmarks.workers.shops.workload import (
    DAY_MS,
    Job,
    Order,
    Receipt,
    Results,
    Status,
    check_restored,
    children_cpu_ms,
    cpu_ms_since,
    make_order,
    make_receipt,
    order_id,
    peak_mib,
    peak_mib_until,
    read_job,
    report_and_exit,
)
from copycat.replica import CopycatReplica
from copycat.resource import EventStream, StateMachine, command, query

TIMEOUT_SECONDS = 600  # on a busy machine, a pause can outlast the default timeouts
FILL_BATCH_SIZE = 1000
WARM_UP_CALLS = 120  # Copycat checks the first calls of a method more thoroughly
COMMANDS_PER_CHECK = 100
"""How often the directory is listed to find a new snapshot. That adds less than 1 % to the CPU time."""

COMMANDS_MAX = 500_000
"""The number of commands after which a snapshot is no longer expected."""


class Shop(StateMachine):
    """Orders that expire after a day. Placing an order publishes its receipt."""

    orders: dict[str, Order]
    latest_by_customer: dict[str, Order]
    timer_ids: dict[str, int]
    is_indexed: bool
    receipts = EventStream[Receipt]()

    def __init__(self) -> None:
        self.orders = {}
        self.latest_by_customer = {}
        self.timer_ids = {}
        self.is_indexed = False

    @command
    def fill(self, first: int, size: int, is_indexed: bool) -> None:
        self.is_indexed = is_indexed
        for number in range(first, min(first + FILL_BATCH_SIZE, size)):
            self.store(make_order(number, size))

    @command
    def place(self, order: Order) -> Receipt:
        self.store(order)
        receipt = make_receipt(order)
        self.receipts.publish(receipt)
        return receipt

    @query
    def find(self, key: str) -> Order:
        return self.orders[key]

    @query(cached=True)
    def find_cached(self, key: str) -> Order:
        return self.orders[key]

    def store(self, order: Order) -> None:
        if order.id in self.timer_ids and (timer := self.executor.timer(self.timer_ids[order.id])):
            timer.cancel()
        self.orders[order.id] = order
        if self.is_indexed:
            self.latest_by_customer[order.customer] = order
        self.timer_ids[order.id] = self.executor.schedule(DAY_MS, self.lapse, order.id).id

    def lapse(self, key: str) -> None:
        self.orders[key].status = Status.EXPIRED


class OrderBook(dict[str, Order]):
    """A container that only pickle can store, like those of many libraries."""

    def __reduce__(self) -> tuple[Any, ...]:
        return OrderBook, (), None, None, iter(self.items())


class PickledShop(Shop, pickle=True):
    """The shop, with its orders in a pickled attribute."""

    orders: OrderBook

    def __init__(self) -> None:
        super().__init__()
        self.orders = OrderBook()


async def open_shop(job: Job, *, shared: bool) -> tuple[copycat.Copycat, Any]:
    kind = PickledShop if job.is_pickled else Shop
    cc = await copycat.open(
        job.directory,
        shared=shared,
        resources=[kind],
        fork=job.forks,
        session_timeout=TIMEOUT_SECONDS,
        timeout=TIMEOUT_SECONDS,
    )
    return cc, await cc.create("shop", kind)


async def fill(job: Job) -> None:
    """Fill the shop, and measure the longest command during a snapshot, and the cost of a second snapshot."""
    cc, shop = await open_shop(job, shared=False)
    assert isinstance(cc, CopycatReplica)
    for first in range(0, job.size, FILL_BATCH_SIZE):
        await shop.fill(first, job.size, job.is_indexed)
    gc.collect()  # the filling makes a full collection due, which would fall into the snapshot in some runs
    snapshot = asyncio.create_task(cc.take_snapshot())
    pause_ms = 0.0
    while not snapshot.done():
        began = time.process_time()
        await shop.place(make_order(0, job.size))
        pause_ms = max(pause_ms, cpu_ms_since(began))
    await snapshot
    await shop.place(make_order(0, job.size))  # without a new entry, there would be no second snapshot
    report_and_exit({"pause_ms": pause_ms} | await measure_snapshot(cc))


async def measure_snapshot(cc: CopycatReplica) -> Results:
    """Take a snapshot, and return the CPU time and the peak memory of this process and its children."""
    snapshot = asyncio.create_task(cc.take_snapshot())

    def sample_memory() -> tuple[float, float]:
        began = time.thread_time()
        return peak_mib_until(snapshot.done, os.getpid()), (time.thread_time() - began) * 1000

    began = time.process_time()
    earlier_ms = children_cpu_ms()
    mib, sampling_ms = await asyncio.to_thread(sample_memory)
    await snapshot
    return {"snapshot_ms": cpu_ms_since(began) - sampling_ms + children_cpu_ms() - earlier_ms, "snapshot_mib": mib}


async def use(job: Job) -> None:
    """Measure the start, a query, and a command with its share of snapshots."""
    began = time.process_time()
    _cc, shop = await open_shop(job, shared=True)
    check_restored(await shop.find(order_id(job.size - 1, job.size)), job.size)
    results = {"start_ms": cpu_ms_since(began), "mib": peak_mib()}
    if job.is_indexed or job.is_pickled:
        report_and_exit(results)

    numbers = count()

    def find() -> Any:
        return shop.find(order_id(next(numbers), job.size))

    def find_again() -> Any:
        return shop.find_cached(order_id(0, job.size))

    def place() -> Any:
        return shop.place(make_order(next(numbers), job.size))

    for call in (find_again, find, place):
        await mean_us(call, min(WARM_UP_CALLS, job.calls))
    results["query_us"] = await mean_us(find, job.calls)
    results["repeated_us"] = await mean_us(find_again, job.calls)
    if job.until_snapshot:
        directory = Path(job.directory)
        await mean_us_until_snapshot(place, directory)  # so that the measurement begins where a snapshot ends
        results["command_us"] = await mean_us_until_snapshot(place, directory)
    else:
        results["command_us"] = await mean_us(place, job.calls)
    report_and_exit(results)


async def mean_us(call: Callable[[], Awaitable[object]], calls: int) -> float:
    """Await `call` so many times, and return the mean CPU microseconds of a call."""
    began = time.process_time()
    for _ in range(calls):
        await call()
    return cpu_ms_since(began) * 1000 / calls


async def mean_us_until_snapshot(call: Callable[[], Awaitable[object]], directory: Path) -> float:
    """Await `call` until the next snapshot is complete, and return the mean CPU microseconds of a call."""
    previous = newest_snapshot(directory)
    began = time.process_time()
    for calls in range(1, COMMANDS_MAX):
        await call()
        if calls % COMMANDS_PER_CHECK == 0 and newest_snapshot(directory) != previous:
            return cpu_ms_since(began) * 1000 / calls
    raise RuntimeError(f"no snapshot was taken in {COMMANDS_MAX:,} commands")


def newest_snapshot(directory: Path) -> Path:
    return max(directory.glob("*.snapshot"))


if __name__ == "__main__":
    given = read_job()
    asyncio.run(fill(given) if given.phase == "fill" else use(given))
