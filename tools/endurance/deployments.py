"""Deploy one edit of a class after another under load, and count the deployments that change an acknowledged result.

    python -m tools.endurance.deployments program
    python -m tools.endurance.deployments directory --kill
    python -m tools.endurance.deployments servers --map-megabytes 100

Each release charges another fee, and has no new version. "program" is one process without a signal handler, and
"directory" is two such processes on a shared directory, which are replaced in turn. "servers" is three members, with a
lock, a queue and a watcher in use. They are replaced in turn as soon as all are ready, and every fourth time together.

A deployment keeps all results, is refused, or changes some. After a refusal, the tool follows the steps of the message,
and these must keep all results, too. The exit status is 1 if a result changes, a deployment by SIGTERM is refused, or a
deployment hangs. With servers, it is also 1 if the members do not agree in the end, repairs continue, the lock is lost,
or a command, a job or an event is lost or repeated.
"""

import argparse
import asyncio
import itertools
import logging
import multiprocessing
import os
import pkgutil
import random
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeVar

import copycat
from copycat import blocking
from copycat.cli.main import program
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, DistributedQueue
from copycat.errors import CopycatError
from copycat.testing.processes import LocalCluster
from copycat.util.class_edits import REPEAT_EDITED_ENV_VAR
from copycat.util.typedefs import JsonObject

T = TypeVar("T")
Charges = list[tuple[int, int]]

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
PLACES = "program", "directory", "servers"
KEPT, REFUSED, CHANGED = OUTCOMES = "kept", "refused", "changed"
PRODUCTS_PER_MEGABYTE = 10_000
PRODUCTS_PER_COMMAND = 2000
FILE_BYTES = 10_000
FILES_PER_MEGABYTE = 100
ORDERS_PER_PROCESS_MAX = 1_000_000
ORDER_PAUSE_SECONDS = 0.005
LIFE_SECONDS = (0.0, 0.1)  # from a process's first orders to the next stop
POLL_SECONDS = 0.03
REFUSAL_SECONDS = 1.5  # a leader with edited code also refuses briefly while it hands over to another voter
SESSION_TIMEOUT_SECONDS = 60  # so that the lock outlasts a restart of all members, and a refusal
HANG_SECONDS = 300
REPAIR_MESSAGE = "has replaced its state"
PRELOADED_PACKAGES = "copycat.resource.checks", "copycat.io.exact"
PRELOADED_MODULES = "copycat.preload", "copycat.blocking", "copycat.cli.main", "copycat.cli.server"

# Importing Copycat takes longer than all the rest of a restart, so each process is forked from one that has done that.
FORK_SERVER = multiprocessing.get_context("forkserver")


@dataclass(frozen=True, kw_only=True)
class Plan:
    """What a run deploys, and how it stops the processes."""

    place: str
    deployments: int
    stop: signal.Signals
    source: str
    class_megabytes: int
    map_megabytes: int


@dataclass
class Tally:
    """The outcomes of a run."""

    outcomes: Counter[str] = field(default_factory=Counter)
    changed: set[tuple[int, int]] = field(default_factory=set)
    told_count: int = 0
    longest_seconds: float = 0.0
    failures: list[str] = field(default_factory=list)

    def record(self, refusal: str, told: Charges, stored: Charges, seconds: float) -> None:
        """Count a deployment, and print its details unless it has kept all results."""
        changed = {*told} - {*stored} - self.changed
        self.outcomes[CHANGED if changed else REFUSED if refusal else KEPT] += 1
        self.changed |= changed
        self.told_count = len(told)
        self.longest_seconds = max(self.longest_seconds, seconds)
        number = self.outcomes.total()
        if refusal and (changed or self.outcomes[REFUSED] == 1):
            print(f"deployment {number} is refused: {refusal}", flush=True)
        if changed:
            order, fee = min(changed)
            example = f"order {order} was told {fee}, and has {dict(stored).get(order)}"
            print(f"deployment {number} changes {len(changed)} results: {example}", flush=True)

    def summary(self) -> str:
        counts = ", ".join(f"{self.outcomes[each]} {each}" for each in OUTCOMES)
        return (
            f"{self.outcomes.total()} deployments: {counts}; {len(self.changed)} of {self.told_count} results changed; "
            f"the longest took {self.longest_seconds:.1f} s"
        )

    def problems(self, stop: signal.Signals) -> list[str]:
        problems = [*self.failures]
        if self.changed:
            problems.append("acknowledged results have changed")
        if self.outcomes[REFUSED] and stop is not signal.SIGKILL:
            problems.append("orderly deployments were refused")
        return problems


# -- processes ---------------------------------------------------------------------------------------------------------


class Process:
    """Runs a function in a process that imports `shop` from a release, and appends its output to a log."""

    def __init__(self, release: Path, log: Path, function: Callable[..., object], *arguments: object) -> None:
        self.release = release
        self._process = FORK_SERVER.Process(target=_enter_release, args=(release, log, function, arguments))
        self._process.start()

    @property
    def status(self) -> int | None:
        return self._process.exitcode

    def send(self, number: signal.Signals) -> None:
        if self.status is None and self._process.pid is not None:
            with suppress(ProcessLookupError):
                os.kill(self._process.pid, number)

    async def wait(self) -> None:
        await wait_until(lambda: self.status is not None, 0.005)


def _enter_release(release: Path, log: Path, function: Callable[..., object], arguments: Sequence[object]) -> None:
    def end_with_parent() -> None:
        if (parent := multiprocessing.parent_process()) is not None:
            parent.join()
            os._exit(1)

    threading.Thread(target=end_with_parent, daemon=True).start()
    os.setsid()  # so that Ctrl-C reaches only the tool
    with log.open("ab") as file:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(file.fileno(), stream.fileno())
    sys.path.insert(0, str(release))
    function(*arguments)


async def wait_until(condition: Callable[[], object], pause: float = POLL_SECONDS) -> None:
    while not condition():
        await asyncio.sleep(pause)


def is_refusal(text: str) -> bool:
    return REPEAT_EDITED_ENV_VAR in text


def write_release(directory: Path, source: str, fee: int) -> Path:
    folder = directory / f"release-{fee}"
    folder.mkdir()
    (folder / "shop.py").write_text(source.replace("FEE", str(fee)))
    return folder


async def fill(cc: copycat.Copycat, plan: Plan) -> Any:
    """Create the shop and the map beside it, and return the shop."""
    shop = await cc.create("shop", import_module("shop").Shop)
    for first in range(0, plan.class_megabytes * PRODUCTS_PER_MEGABYTE, PRODUCTS_PER_COMMAND):
        await shop.stock(first, PRODUCTS_PER_COMMAND)
    files = await cc.create("files", DistributedMap[int, bytes])
    for numbers in range(0, plan.map_megabytes * FILES_PER_MEGABYTE, FILES_PER_MEGABYTE):
        await asyncio.gather(*(files.put(numbers + each, os.urandom(FILE_BYTES)) for each in range(FILES_PER_MEGABYTE)))
    return shop


# -- one host ----------------------------------------------------------------------------------------------------------


def work(data: Path, is_shared: bool, journal: Path, first_order: int, tool: Connection) -> None:
    """Place orders, and note each result in the journal. This program is written as in the README."""
    is_closing = threading.Event()

    def order(number: int) -> None:
        fee = shop.charge(number)
        with journal.open("a") as file:
            file.write(f"{number} {fee}\n")

    def keep_ordering() -> None:
        for number in itertools.count(first_order + 1):
            if is_closing.wait(ORDER_PAUSE_SECONDS):
                return
            try:
                order(number)
            except CopycatError as error:
                print(f"order {number} has failed: {error!r}", flush=True)

    shop_class = import_module("shop").Shop
    try:
        with blocking.open(data, shared=is_shared, resources=[shop_class], timeout=HANG_SECONDS) as cc:
            shop = cc.get("shop", shop_class)
            order(first_order)
            ordering = threading.Thread(target=keep_ordering, daemon=True)
            ordering.start()
            tool.send("")
            while tool.recv() == "read":
                tool.send(shop.charged())
            is_closing.set()
            ordering.join()
    except CopycatError as error:
        if not is_refusal(str(error)):
            raise
        tool.send(str(error))


class Host:
    """One program, or two that share their directory."""

    def __init__(self, directory: Path, plan: Plan) -> None:
        self._directory = directory
        self._plan = plan
        self._is_shared = plan.place == "directory"
        self._journal = directory / "journal"
        self._first_orders = itertools.count(0, ORDERS_PER_PROCESS_MAX)
        self._workers: list[tuple[Process, Connection]] = []  # the oldest first

    @asynccontextmanager
    async def running(self, release: Path, tally: Tally) -> AsyncIterator[None]:
        async with copycat.open(self._directory / "data", resources=[import_module("shop").Shop]) as cc:
            await fill(cc, self._plan)
        try:
            for _ in range(2 if self._is_shared else 1):
                await self._must_start(release)
            yield
        finally:
            for process, _ in self._workers:
                process.send(signal.SIGKILL)
                await process.wait()

    async def deploy(self, release: Path, number: int) -> str:
        """Replace each process, and return the text of a refusal, if any."""
        refusals = []
        for _ in range(len(self._workers)):
            await asyncio.sleep(random.uniform(*LIFE_SECONDS))
            earlier = self._workers[0][0]
            earlier.send(self._plan.stop)
            await self._forget(0)
            if earlier.status != -self._plan.stop:
                raise RuntimeError(f"a process has ended with the status {earlier.status}")
            if refusal := await self._start(release):
                refusals.append(refusal)
                # "Start it once more, close it, and then start this code."
                await self._must_start(earlier.release)
                self._workers[-1][1].send("close")
                await self._forget(-1)
                await self._must_start(release)
        return next(iter(refusals), "")

    async def results(self) -> tuple[Charges, Charges]:
        """Return what the callers were told, and then what is stored."""
        lines = self._journal.read_text().split("\n")[:-1]
        self._workers[-1][1].send("read")
        return [(int(order), int(fee)) for order, fee in map(str.split, lines)], await self._receive()

    async def _start(self, release: Path) -> str:
        """Start a process, and wait for its first order. Return the text of a refusal, if any."""
        ours, theirs = FORK_SERVER.Pipe()
        arguments = self._directory / "data", self._is_shared, self._journal, next(self._first_orders), theirs
        with theirs:
            self._workers.append((Process(release, self._directory / "host.log", work, *arguments), ours))
        refusal: str = await self._receive()
        if refusal:
            await self._forget(-1)
        return refusal

    async def _must_start(self, release: Path) -> None:
        if refusal := await self._start(release):
            raise RuntimeError(f"the steps of a refusal have not helped: {refusal}")

    async def _receive(self) -> Any:
        connection = self._workers[-1][1]
        await wait_until(connection.poll, 0.005)
        return connection.recv()

    async def _forget(self, place: int) -> None:
        await self._workers[place][0].wait()
        self._workers.pop(place)[1].close()


# -- three servers -----------------------------------------------------------------------------------------------------


def serve(arguments: list[str]) -> None:
    sys.argv = ["copycat", "server", *arguments]
    sys.exit(program())


class Customers:
    """Places orders, and records what the callers, the worker and the watcher see."""

    def __init__(self, shop: Any, jobs: DistributedQueue[int]) -> None:
        self.told: Charges = []
        self.worked: list[int] = []
        self.watched: list[int] = []
        self.longest_seconds = 0.0
        self.is_open = True
        self.shop = shop
        self._jobs = jobs

    async def order(self) -> None:
        while self.is_open:
            order = len(self.told)
            self.told.append((order, await self._call(self.shop.charge, order)))
            await self._call(self._jobs.put, order)
            await asyncio.sleep(ORDER_PAUSE_SECONDS)

    async def work(self) -> None:
        while True:
            self.worked.append(await self._call(self._jobs.get))

    async def watch(self) -> None:
        async for orders in self.shop.sold.watch(after=0):
            self.watched += orders

    async def _call(self, function: Callable[..., Awaitable[T]], *arguments: object) -> T:
        began = time.monotonic()
        result = await function(*arguments)
        self.longest_seconds = max(self.longest_seconds, time.monotonic() - began)
        return result


class Servers:
    """Three `copycat server` processes."""

    _customers: Customers

    def __init__(self, directory: Path, plan: Plan) -> None:
        self._plan = plan
        self._cluster = LocalCluster(directory)  # only for the addresses and the statuses
        self._names = [*self._cluster.members]
        self._processes: dict[str, Process] = {}
        self._further_flags: tuple[str, ...] = ()

    @asynccontextmanager
    async def running(self, release: Path, tally: Tally) -> AsyncIterator[None]:
        try:
            self._start(self._names, release)
            url = f"copycat://{self._cluster.addresses}"
            async with copycat.open(url, timeout=HANG_SECONDS, session_timeout=SESSION_TIMEOUT_SECONDS) as cc:
                shop = await fill(cc, self._plan)
                customers = self._customers = Customers(shop, await cc.create("jobs", DistributedQueue[int]))
                async with await cc.create("lock", DistributedLock), asyncio.TaskGroup() as tasks:  # a lost lock raises
                    ordering = tasks.create_task(customers.order())
                    listeners = [tasks.create_task(customers.work()), tasks.create_task(customers.watch())]
                    await self._wait_for_service()
                    yield
                    async with asyncio.timeout(HANG_SECONDS):
                        late_repairs = await self._count_late_repairs()
                        customers.is_open = False
                        await ordering
                        orders = [order for order, _ in customers.told]
                        await wait_until(lambda: min(len(customers.worked), len(customers.watched)) >= len(orders))
                    for each in listeners:
                        each.cancel()
                states = {await self._read_charges(name) for name in self._names}
        finally:
            await self._stop([*self._processes], signal.SIGKILL)
        print(f"{self._describe_repairs()}; the longest call took {customers.longest_seconds:.1f} s")
        if late_repairs:
            tally.failures.append(f"{late_repairs} repairs follow the last edit")
        if states != {tuple(customers.told)}:
            tally.failures.append(
                f"the members have {len(states)} distinct states, and not only what callers were told"
            )
        if not customers.worked == customers.watched == orders:
            tally.failures.append("a job or an event is lost or repeated")

    async def deploy(self, release: Path, number: int) -> str:
        """Replace each member, and return the text of a refusal, if any. The leader's turn depends on `number`."""
        leader = await self._find_leader()
        names = [each for each in self._names if each != leader]
        names.insert(number % 4, leader)
        refusals = []
        for group in [names] if number % 4 == len(names) else [[each] for each in names]:
            await asyncio.sleep(random.uniform(*LIFE_SECONDS))
            leader = await self._find_leader()
            earlier = self._processes[leader].release
            if refusal := await self._restart(group, release, self._plan.stop):
                refusals.append(refusal)
                # "Start the member that last answered calls with the earlier code"
                await self._stop([leader], signal.SIGTERM)
                self._start([leader], earlier)
                await self._wait_for_all(lambda status: not status["why_not_ready"])
                if refusal := await self._restart([leader], release, signal.SIGTERM):
                    raise RuntimeError(f"the steps of a refusal have not helped: {refusal}")
        return next(iter(refusals), "")

    async def results(self) -> tuple[Charges, Charges]:
        """Return what the callers were told, and then what is stored."""
        return [*self._customers.told], await self._customers.shop.charged()

    def _start(self, names: Sequence[str], release: Path) -> None:
        cluster = self._cluster
        for name in names:
            flags = ["--id", name, "--members", cluster.addresses, "--data", str(cluster.directory / name)]
            flags += ["--log-level", "info", "--resources", "shop:Shop", *self._further_flags]
            self._processes[name] = Process(release, cluster.log_file(name), serve, flags)

    async def _stop(self, names: Sequence[str], number: signal.Signals) -> None:
        for name in names:
            self._processes[name].send(number)
        for name in names:
            await self._processes[name].wait()
            del self._processes[name]

    async def _restart(self, names: Sequence[str], release: Path, number: signal.Signals) -> str:
        await self._stop(names, number)
        self._start(names, release)
        return await self._wait_for_service()

    async def _wait_for_service(self) -> str:
        """Wait until all members are ready and an order has succeeded. Return the text of a refusal, if one comes."""
        patience_end = time.monotonic() + REFUSAL_SECONDS
        while any(reasons := [each["why_not_ready"] or "" for each in await self._wait_for_all(bool)]):
            if not (refusal := next(filter(is_refusal, reasons), "")):
                patience_end = time.monotonic() + REFUSAL_SECONDS
            elif time.monotonic() > patience_end:
                return refusal
            await asyncio.sleep(POLL_SECONDS)
        count = len(self._customers.told)
        await wait_until(lambda: len(self._customers.told) > count)
        return ""

    async def _wait_for_all(self, holds: Callable[[JsonObject], object]) -> list[JsonObject]:
        while True:
            statuses = [*(await self._cluster.query_statuses()).values()]
            if all("last_index" in each and holds(each) for each in statuses):
                return statuses
            for name, process in self._processes.items():
                if process.status is not None:
                    raise RuntimeError(f"{name} has exited with the status {process.status}")
            await asyncio.sleep(POLL_SECONDS)

    async def _find_leader(self) -> str:
        statuses = await self._wait_for_all(lambda status: status["leader"])
        return str(max(statuses, key=lambda status: status["term"])["leader"])

    async def _count_late_repairs(self) -> int:
        """Return the repairs that further checks cause, once all members have been checked with the last release."""
        self._further_flags = ("--check-interval", "1")
        for name in self._names:
            await self._restart([name], self._processes[name].release, signal.SIGTERM)
        counts = []
        for _ in range(2):
            await self._wait_for_check()
            counts.append(self._read_logs().count(REPAIR_MESSAGE))
        return counts[1] - counts[0]

    async def _wait_for_check(self) -> None:
        index = max(each["last_index"] for each in await self._wait_for_all(bool))
        await self._wait_for_all(lambda status: status["checked_index"] > index)

    async def _read_charges(self, name: str) -> tuple[tuple[int, int], ...]:
        """Return the charges that one member holds. The member first becomes the leader, which answers the query."""
        transfer = "-m", "copycat", "member", "transfer", name, "--members", self._cluster.addresses
        command = await asyncio.create_subprocess_exec(sys.executable, *transfer, stdout=asyncio.subprocess.DEVNULL)
        if await command.wait():
            raise RuntimeError(f"{name} does not take the leadership")
        return tuple(await self._customers.shop.charged())

    def _read_logs(self) -> str:
        return "".join(self._cluster.log_file(name).read_text() for name in self._names)

    def _describe_repairs(self) -> str:
        logs = self._read_logs()
        size = max((each.stat().st_size for each in self._cluster.directory.rglob("*.snapshot")), default=0)
        return (
            f"{size / 1e6:.1f} MB; {logs.count(REPAIR_MESSAGE)} repairs; {logs.count('ERROR')} errors in the logs; "
            f"{logs.count('cannot pass on its state')} leaders could not pass on their state"
        )


# -- a run -------------------------------------------------------------------------------------------------------------


async def run(directory: Path, plan: Plan, tally: Tally) -> None:
    """Make the deployments of the plan, and count them in `tally`."""
    release = write_release(directory, plan.source, 0)
    sys.path.append(str(release))
    place = Servers(directory, plan) if plan.place == "servers" else Host(directory, plan)
    async with place.running(release, tally):
        for number in range(1, plan.deployments + 1):
            began = time.monotonic()
            async with asyncio.timeout(HANG_SECONDS):
                refusal = await place.deploy(write_release(directory, plan.source, number), number)
                tally.record(refusal, *await place.results(), time.monotonic() - began)
            if number % 10 == 0 and number < plan.deployments:
                print(tally.summary(), flush=True)


def find_preloaded_modules() -> list[str]:
    packages = [import_module(name) for name in PRELOADED_PACKAGES]
    found = (pkgutil.iter_modules(each.__path__, f"{each.__name__}.") for each in packages)
    return [*PRELOADED_MODULES, LocalCluster.__module__, *(module.name for module in itertools.chain(*found))]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("place", nargs="?", choices=PLACES, default="servers")
    parser.add_argument("--deployments", type=int, default=100)
    parser.add_argument("--kill", action="store_true", help="send SIGKILL instead of SIGTERM, which allows refusals")
    parser.add_argument("--megabytes", type=int, default=0, help="the size of the class's state, in 100-byte records")
    parser.add_argument("--map-megabytes", type=int, default=0, help="the size of a map beside the class")
    parser.add_argument("--plain", action="store_true", help="store plain objects, which state checks skip")
    parser.add_argument("--keep", type=Path, help="a new directory in which to keep the data and the logs")
    options = parser.parse_args()
    plan = Plan(
        place=options.place,
        deployments=options.deployments,
        stop=signal.SIGKILL if options.kill else signal.SIGTERM,
        source=PLAIN_SHOP if options.plain else SHOP,
        class_megabytes=options.megabytes,
        map_megabytes=options.map_megabytes,
    )
    logging.basicConfig(level=logging.ERROR)
    FORK_SERVER.set_forkserver_preload(find_preloaded_modules())
    tally = Tally()
    with TemporaryDirectory() as temporary:
        directory = (options.keep or Path(temporary)).absolute()
        directory.mkdir(exist_ok=True)
        try:
            asyncio.run(run(directory, plan, tally))
        except Exception as error:
            logging.getLogger(__name__).exception("the run has failed")
            for log in sorted(directory.glob("*.log")):
                print(f"--- {log.name}", *log.read_text().splitlines()[-10:], sep="\n")
            tally.failures.append(f"the run has failed after {tally.outcomes.total()} deployments: {error!r}")
    print(tally.summary())
    print("\n".join(problems := tally.problems(plan.stop)) or "all is well")
    return bool(problems)


if __name__ == "__main__":
    sys.exit(main())
