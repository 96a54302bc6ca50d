"""The orders that every shop stores, and the way in which every shop is timed."""

import enum
import json
import os
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Literal, NoReturn

DAY_MS = 86_400_000
FIRST_ORDER_AT = datetime(2026, 1, 1, tzinfo=UTC)
CUSTOMER_COUNT = 5000
KEY_STRIDE = 7919  # a prime, so that consecutive numbers reach all keys in a scattered order
RECEIPTS_KEPT = 10_000
"""The number of receipts that the other systems keep, in place of the events that Copycat publishes."""

SAMPLE_SECONDS = 0.03

Results = dict[str, float]


class Status(enum.Enum):
    OPEN = "open"
    EXPIRED = "expired"


# These records have no slots, because most users' records have none.
@dataclass
class Line:
    sku: str
    quantity: int
    cents: int


@dataclass
class Order:
    id: str
    customer: str
    status: Status
    placed: datetime
    lines: list[Line]
    note: str | None = None


@dataclass
class Receipt:
    id: str
    cents: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """What the program of a shop does.

    Attributes:
        size: The number of orders in the shop. Placing an order replaces one of them, so the size stays the same.
        calls: The number of calls that are timed for one result.
        is_indexed: Whether a second dict holds each customer's latest order. The two dicts then share objects. An
            indexed shop is measured only for its snapshot and its start, and so is a pickled shop.
        is_pickled: Whether Copycat's orders are in a container that needs `pickle=True`.
        forks: Copycat's option `fork`.
        until_snapshot: Whether Copycat's commands cover a whole snapshot interval, instead of `calls` commands.
    """

    phase: Literal["fill", "use"]
    directory: str
    size: int
    calls: int
    is_indexed: bool
    is_pickled: bool
    forks: bool
    until_snapshot: bool


def read_job() -> Job:
    """Return the job that the command line gives."""
    return Job(**json.loads(sys.argv[1]))


def order_id(number: int, size: int) -> str:
    return f"order-{number * KEY_STRIDE % size:07}"


def make_order(number: int, size: int) -> Order:
    """Return an order for a shop of `size` orders. The same arguments give an equal order."""
    return Order(
        id=order_id(number, size),
        customer=f"customer-{number % size % CUSTOMER_COUNT}",
        status=Status.OPEN,
        placed=FIRST_ORDER_AT + timedelta(seconds=number),
        lines=[Line(f"sku-{(number + line) % 500}", 1 + line, 999 + number % 100) for line in range(2)],
        note=None if number % 4 else "leave at the door",
    )


def make_receipt(order: Order) -> Receipt:
    return Receipt(order.id, sum(line.quantity * line.cents for line in order.lines))


def check_restored(found: Order, size: int) -> None:
    """Check that `found` is the last order of the phase "fill", so that a start without the data is not a result."""
    if found != make_order(size - 1, size):
        raise RuntimeError(f"the shop returned a wrong order after its start: {found}")


def mean_us(call: Callable[[int], object], count: int, clock: Callable[[], float] = time.process_time) -> float:
    """Call `call` with the numbers below `count`, and return the mean CPU microseconds of a call."""
    began = clock()
    for number in range(count):
        call(number)
    return (clock() - began) / count * 1e6


def cpu_ms_since(began: float) -> float:
    """Return the CPU milliseconds that this process has used since `time.process_time` returned `began`."""
    return (time.process_time() - began) * 1000


def peak_mib(process_id: int | None = None) -> float:
    """Return the highest resident memory of a process so far. None means this process."""
    lines = Path(f"/proc/{process_id or 'self'}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM:")) / 1024


def total_mib(process_id: int) -> float:
    """Return the present memory of a process and its children. A page that they share counts once."""
    total = 0.0
    with suppress(OSError, IndexError):  # the process has ended
        # List the children first. A fork just after the parent's reading would otherwise count shared pages twice.
        lists = [each.read_text() for each in Path(f"/proc/{process_id}/task").glob("*/children")]
        total = int(Path(f"/proc/{process_id}/smaps_rollup").read_text().split("Pss:")[1].split()[0]) / 1024
        total += sum(total_mib(int(child)) for each in lists for child in each.split())
    return total


def peak_mib_until(is_done: Callable[[], object], process_id: int) -> float:
    """Sample the memory of a process and its children until `is_done()`, and return the highest total."""
    peak = total_mib(process_id)
    while not is_done():
        time.sleep(SAMPLE_SECONDS)
        peak = max(peak, total_mib(process_id))
    return peak


def children_cpu_ms() -> float:
    """Return the CPU time of the children that this process has reaped."""
    return sum(os.times()[2:4]) * 1000


def report_and_exit(results: Mapping[str, float]) -> NoReturn:
    """Print the results, and exit at once: closing a large shop takes seconds, and is not measured."""
    print(json.dumps(results), flush=True)
    os._exit(0)
