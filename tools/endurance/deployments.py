"""Deploy one bug fix after another to three real servers, with a lock, a queue and a watcher in use.

    python -m tools.endurance.deployments --megabytes 1 --deployments 10

Each release charges another fee, and has no new version. Members are stopped with SIGTERM, one by one. The report has
the acknowledged results that changed, and the longest call. The exit status is 1 if a member halts, the members do not
agree in the end, repairs continue, the lock is lost, or a command, a job or an event is lost or repeated.
"""

import argparse
import asyncio
import logging
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import copycat
from copycat.coordination import DistributedLock, DistributedQueue
from copycat.testing.processes import LocalCluster
from copycat.util.typedefs import JsonObject

SHOP = """
from dataclasses import dataclass
from copycat.resource import EventStream, StateMachine, command, query

@dataclass
class Product:
    description: str

class Shop(StateMachine):
    products: dict[int, Product] = {}
    charges: list[tuple[int, int]] = []
    sold = EventStream[int]()

    @command
    def stock(self, first: int, count: int) -> None:
        for number in range(first, first + count):
            self.products[number] = Product(f"{number:081}")

    @command
    def charge(self, order: int) -> int:
        self.charges.append((order, FEE))
        self.sold.publish(order)
        return FEE

    @query
    def charged(self) -> list[tuple[int, int]]:
        return self.charges
"""
PLAIN_SHOP = """
from copycat.resource import EventStream, StateMachine, command, query

class Plain:
    def __init__(self, content):
        self.content = content

class Shop(StateMachine, pickle=True):
    products: dict[int, Plain] = {}
    charges: list[Plain] = []
    sold = EventStream[int]()

    @command
    def stock(self, first: int, count: int) -> None:
        for number in range(first, first + count):
            self.products[number] = Plain(f"{number:081}")

    @command
    def charge(self, order: int) -> int:
        self.charges.append(Plain((order, FEE)))
        self.sold.publish(order)
        return FEE

    @query
    def charged(self) -> list[tuple[int, int]]:
        return [each.content for each in self.charges]
"""
PRODUCTS_PER_MEGABYTE = 10_000
PRODUCTS_PER_COMMAND = 2000
ORDER_PAUSE_SECONDS = 0.05
RESTART_PAUSE_SECONDS = 1.0
AGREEMENT_SECONDS_MAX = 300
REPAIR_MESSAGE = "has replaced its state"


class Servers(LocalCluster):
    """Servers that start with the latest release."""

    release = Path()
    source = SHOP
    further_flags: tuple[str, ...] = ()

    def write_release(self, folder: Path, fee: int) -> None:
        folder.mkdir()
        (folder / "shop.py").write_text(self.source.replace("FEE", str(fee)))
        self.release = folder

    def command(self, name: str) -> list[str]:
        return [*super().command(name), "--resources", "shop:Shop", *self.further_flags]

    def environment(self, name: str) -> dict[str, str]:
        return super().environment(name) | {"PYTHONPATH": str(self.release)}

    async def restart(self, name: str) -> None:
        """Shut a member down gracefully, start it again, and wait until it is ready."""
        process = self._processes.pop(name)
        process.terminate()
        await asyncio.to_thread(process.wait)
        self.start([name])
        await self.wait_for_all(lambda status: not status["why_not_ready"])

    async def wait_for_all(self, holds: Callable[[JsonObject], bool]) -> None:
        async with asyncio.timeout(AGREEMENT_SECONDS_MAX):
            while not all("last_index" in each and holds(each) for each in (await self.query_statuses()).values()):
                self._raise_if_server_exited()
                await asyncio.sleep(0.25)


class Customers:
    """Places orders, and records what the callers, the worker and the watcher see."""

    def __init__(self, shop: Any, jobs: DistributedQueue[int]) -> None:
        self.told: list[tuple[int, int]] = []
        self.worked: list[int] = []
        self.watched: list[int] = []
        self.longest_seconds = 0.0
        self.is_open = True
        self._shop = shop
        self._jobs = jobs

    async def order(self) -> None:
        while self.is_open:
            order = len(self.told)
            self.told.append((order, await self._timed(self._shop.charge(order))))
            await self._timed(self._jobs.put(order))
            await asyncio.sleep(ORDER_PAUSE_SECONDS)

    async def _timed(self, call: Any) -> Any:
        began = time.monotonic()
        result = await call
        self.longest_seconds = max(self.longest_seconds, time.monotonic() - began)
        return result

    async def work(self) -> None:
        while True:
            async with self._jobs.take() as job:
                self.worked.append(job.item)

    async def watch(self) -> None:
        async for orders in self._shop.sold.watch(after=0):
            self.watched += orders


async def deploy(servers: Servers, leader_place: int) -> None:
    """Restart each member, the present leader as number `leader_place`, and wait until all have passed a check."""
    leader = (await servers.wait_for_leader())["leader"]
    names = [each for each in sorted(servers.started) if each != leader]
    names.insert(leader_place, leader)
    index = 0
    for name in names:
        await asyncio.sleep(RESTART_PAUSE_SECONDS)
        index = max(each.get("last_index", 0) for each in (await servers.query_statuses()).values())
        await servers.restart(name)
    await servers.wait_for_all(lambda status: status["checked_index"] > index)


async def run(servers: Servers, directory: Path, megabytes: int, deployments: int) -> bool:
    """Print the report, and return whether the run has passed."""
    servers.write_release(directory / "release-0", 0)
    sys.path.append(str(servers.release))
    servers.start()
    await servers.wait_for_leader()
    connect = partial(copycat.open, f"copycat://{servers.addresses}", timeout=AGREEMENT_SECONDS_MAX)
    async with connect() as cc:
        shop = await cc.create("shop", import_module("shop").Shop)
        for first in range(0, megabytes * PRODUCTS_PER_MEGABYTE, PRODUCTS_PER_COMMAND):
            await shop.stock(first, PRODUCTS_PER_COMMAND)
        customers = Customers(shop, await cc.create("jobs", DistributedQueue[int]))
        async with await cc.create("lock", DistributedLock), asyncio.TaskGroup() as tasks:  # a lost lock raises
            ordering = tasks.create_task(customers.order())
            listeners = [tasks.create_task(customers.work()), tasks.create_task(customers.watch())]
            for number in range(1, deployments + 1):
                servers.write_release(directory / f"release-{number}", number)
                await deploy(servers, number % 3)
                changed = {*customers.told} - {*await shop.charged()}
                print(
                    f"after deployment {number}: {len(changed)} of {len(customers.told)} results changed; "
                    f"the longest call took {customers.longest_seconds:.1f} s",
                    flush=True,
                )
            # Further checks must find nothing to repair. With a large state, a restart without an edit causes none.
            servers.further_flags = ("--check-interval", "5")
            repairs = read_logs(servers).count(REPAIR_MESSAGE)
            await deploy(servers, 0)
            late_repairs = read_logs(servers).count(REPAIR_MESSAGE) - repairs
            customers.is_open = False
            await ordering
            orders = [order for order, _ in customers.told]
            await servers.wait_for_all(lambda _: min(len(customers.worked), len(customers.watched)) >= len(orders))
            for each in listeners:
                each.cancel()
        stored = [order for order, _ in await shop.charged()]
        states = {await read_charges(servers, name, shop) for name in sorted(servers.started)}
    print(f"{describe_repairs(servers)}; {late_repairs} repairs after the last edit; {len(states)} distinct states")
    return stored == customers.worked == customers.watched == orders and len(states) == 1 and not late_repairs


async def read_charges(servers: Servers, name: str, shop: Any) -> tuple[tuple[int, int], ...]:
    """Return the charges that one member holds. The member first becomes the leader, which answers the query."""
    transfer = [sys.executable, "-m", "copycat", "member", "transfer", name, "--members", servers.addresses]
    await asyncio.to_thread(subprocess.run, transfer, check=True, stdout=subprocess.DEVNULL)
    return tuple(await shop.charged())


def read_logs(servers: Servers) -> str:
    return "".join(servers.log_file(name).read_text() for name in servers.started)


def describe_repairs(servers: Servers) -> str:
    logs = read_logs(servers)
    size = max(each.stat().st_size for each in servers.directory.rglob("*.snapshot"))
    return (
        f"{size / 1e6:.1f} MB; {logs.count(REPAIR_MESSAGE)} repairs; {logs.count('ERROR')} errors in the logs; "
        f"{logs.count('cannot pass on its state')} leaders could not pass on their state"
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=1, help="the size of the state, in records of 100 bytes")
    parser.add_argument("--deployments", type=int, default=10)
    parser.add_argument("--plain", action="store_true", help="store plain objects, which state checks skip")
    parser.add_argument("--keep", type=Path, help="a new directory in which to keep the members' data and logs")
    options = parser.parse_args()
    logging.basicConfig(level=logging.ERROR)
    with TemporaryDirectory() as temporary:
        directory = options.keep or Path(temporary)
        directory.mkdir(exist_ok=True)
        servers = Servers(directory)
        servers.source = PLAIN_SHOP if options.plain else SHOP
        try:
            has_passed = asyncio.run(run(servers, directory, options.megabytes, options.deployments))
        finally:
            servers.kill()
    print("passed" if has_passed else "failed: the members differ, repairs continue, or a call was lost or repeated")
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
