"""The shop as a replicated class of PySyncObj, with one member that this process drives."""

import os
import socket
import time
from collections import deque

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated

from benchmarks.workers.shops.workload import (
    DAY_MS,
    RECEIPTS_KEPT,
    Job,
    Order,
    Receipt,
    Results,
    check_restored,
    children_cpu_ms,
    cpu_ms_since,
    make_order,
    make_receipt,
    mean_us,
    order_id,
    peak_mib,
    peak_mib_until,
    read_job,
    report_and_exit,
)

LOOPBACK = "127.0.0.1"
ELECTION_POLL_SECONDS = 0.05


class Shop(SyncObj):  # type: ignore[misc]  # PySyncObj has no types
    """Orders with the time at which each expires, and the latest receipts."""

    def __init__(self, job: Job) -> None:
        with socket.create_server((LOOPBACK, 0)) as unused:
            address = f"{LOOPBACK}:{unused.getsockname()[1]}"
        # With its own thread, PySyncObj would poll, and the CPU time of a command would include that.
        settings = SyncObjConf(
            journalFile=f"{job.directory}/journal", fullDumpFile=f"{job.directory}/dump", autoTick=False
        )
        super().__init__(address, [], settings)
        self.orders: dict[str, Order] = {}
        self.latest_by_customer: dict[str, Order] = {}
        self.due_ms: dict[str, int] = {}
        self.receipts: deque[Receipt] = deque(maxlen=RECEIPTS_KEPT)
        self.is_indexed = job.is_indexed

    @replicated  # type: ignore[untyped-decorator]  # PySyncObj has no types
    def place(self, order: Order, now_ms: int) -> Receipt:
        self.store(order, now_ms)
        self.receipts.append(make_receipt(order))
        return self.receipts[-1]

    def store(self, order: Order, now_ms: int) -> None:
        self.orders[order.id] = order
        self.due_ms[order.id] = now_ms + DAY_MS
        if self.is_indexed:
            self.latest_by_customer[order.customer] = order


def start(job: Job) -> Shop:
    """Load the shop's snapshot if there is one, and wait until the member leads."""
    shop = Shop(job)
    while not shop._isLeader():
        shop.doTick(ELECTION_POLL_SECONDS)
    return shop


def fill(job: Job) -> Results:
    """Fill the shop, and measure a command and a snapshot."""
    shop = start(job)
    for number in range(job.size):
        shop.store(make_order(number, job.size), number)

    def place(number: int) -> None:
        outcomes: list[int] = []
        shop.place(make_order(number, job.size), number, callback=lambda _, outcome: outcomes.append(outcome))
        while not outcomes:
            shop.doTick(0)
        if outcomes != [FAIL_REASON.SUCCESS]:
            raise RuntimeError(f"PySyncObj failed to place an order: {outcomes}")

    plain_us = mean_us(place, job.calls)
    began = time.process_time()
    shop.forceLogCompaction()
    shop.doTick(0)
    pause_ms = cpu_ms_since(began)
    earlier_ms = children_cpu_ms()
    mib = peak_mib_until(lambda: os.waitpid(-1, os.WNOHANG)[0], os.getpid())  # a forked child writes the snapshot
    snapshot_ms = pause_ms + children_cpu_ms() - earlier_ms
    results = {"pause_ms": pause_ms, "snapshot_ms": snapshot_ms, "snapshot_mib": mib}
    if not job.is_indexed:
        results["command_us"] = plain_us + snapshot_ms * 1000 / shop.conf.logCompactionMinEntries
    return results


def use(job: Job) -> Results:
    """Measure the start, and a read of the member's own dict, which takes the place of a query."""
    began = time.process_time()
    shop = start(job)
    check_restored(shop.orders[order_id(job.size - 1, job.size)], job.size)
    results = {"start_ms": cpu_ms_since(began), "mib": peak_mib()}
    if not job.is_indexed:
        results["query_us"] = mean_us(lambda number: shop.orders[order_id(number, job.size)], job.calls)
        results["repeated_us"] = mean_us(lambda _: shop.orders[order_id(0, job.size)], job.calls)
    return results


if __name__ == "__main__":
    given = read_job()
    report_and_exit(fill(given) if given.phase == "fill" else use(given))
