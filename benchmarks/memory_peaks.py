"""Measure a follower's peak memory during a start, a snapshot and an install, as multiples of its state's memory.

    python -m benchmarks.memory_peaks [WORD]

Each state gets a new cluster of three members. WORD selects the states whose names contain it. The program needs
Linux, and prints the table "Peaks of memory" of docs/reference/limits.md.
"""

import argparse
import asyncio
import logging
import os
import signal
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any

from benchmarks.harness.benchmark import BenchmarkError
from benchmarks.workers.shops.workload import peak_mib_until, total_mib
from copycat.client import CopycatClient
from copycat.collections import DistributedMap
from copycat.raft.inquiry import fetch_member_status
from copycat.resource import StateMachine, command
from copycat.testing.processes import LocalCluster

TIMEOUT_S = 120.0
FILL_STEPS = 100
PADDING = bytes(256 << 10)
MISSED_BYTES = 48 << 20  # more than a segment of the log, because the leader removes only whole segments
INSTALL_MESSAGE = "continues from its leader's snapshot"

STATES = {
    "A built-in map": ("map", 100_000),
    "Small records in a dict": ("records", 420_000),
    "Texts of 1 KB": ("texts", 92_000),
    "Values of 1 MiB": ("blobs", 100),
    "Texts in a pickled container": ("pickled texts", 92_000),
    "Small records in a pickled container": ("pickled records", 420_000),
    "Small records, each in two dicts": ("indexed records", 380_000),
}
"""The kind of each state, and the number of items that take about 100 MiB."""


@dataclass
class Order:
    number: int
    customer: str


class Container(SimpleNamespace):
    """An object that only a pickle can store."""


class Store(StateMachine, name="benchmarks.store", pickle=True):
    """A state machine that creates its own items, so that they do not also fill the log's cache."""

    orders: dict[int, Order]
    orders_by_customer: dict[str, Order]
    texts: dict[int, str]
    blobs: dict[int, bytes]
    container: Any = None

    def __init__(self) -> None:
        super().__init__()
        self.orders, self.orders_by_customer, self.texts, self.blobs = {}, {}, {}, {}

    @command
    def fill(self, kind: str, first: int, end: int) -> None:
        if kind.startswith("pickled") and self.container is None:
            self.container = Container(orders={}, texts={})
        target = self.container or self
        for number in range(first, end):
            if kind.endswith("records"):
                order = target.orders[number] = Order(number, f"customer {number}")
                if kind == "indexed records":
                    self.orders_by_customer[order.customer] = order
            elif kind.endswith("texts"):
                target.texts[number] = f"{number:1000}"
            else:
                self.blobs[number] = number.to_bytes(4) * (1 << 18)

    @command
    def pad_log(self, padding: bytes) -> int:
        return len(padding)


def resident_mib(process_id: int, field: str) -> float:
    status = Path(f"/proc/{process_id}/status").read_text()
    return int(status.partition(f"{field}:")[2].split()[0]) / 1024


def build_and_measure_state(kind: str, count: int) -> float:
    """Build a state, and return the growth of this process's resident memory, in MiB.

    Call this in a new process. An older one would reuse freed memory, so the state would seem smaller.
    """
    store = Store()
    before = resident_mib(os.getpid(), "VmRSS")
    store.fill(kind, 0, count)
    return resident_mib(os.getpid(), "VmRSS") - before


class MeasuredCluster(LocalCluster):
    """Three members that take snapshots often, and whose leader survives the pauses."""

    _wait_timeout_s = TIMEOUT_S
    forks = False

    def command(self, name: str) -> list[str]:
        options = "--resources benchmarks.memory_peaks:Store --snapshot-log-size 1MiB --election-timeout 15s"
        return [*super().command(name), *options.split(), "--fork" if self.forks else "--no-fork"]

    def memory_mib(self, name: str, field: str) -> float:
        """Return a member's current ("VmRSS") or peak ("VmHWM") resident memory."""
        return resident_mib(self.process_id(name), field)

    def reset_peak(self, name: str) -> None:
        Path(f"/proc/{self.process_id(name)}/clear_refs").write_text("5")

    async def index(self, name: str, field: str, *, minimum: int = 0) -> int:
        """Wait until an index in a member's status has reached `minimum`, and return that index."""

        async def index_if_reached() -> int | None:
            status = await fetch_member_status(self.members[name], TIMEOUT_S)
            index: int = status.get(field, -1)
            return index if index >= minimum else None

        return await self.wait_until(index_if_reached, f"the {field} of {name}")

    async def cause_snapshots(self, name: str, store: Any, count: int) -> None:
        """Write to the log until the member has completed `count` further snapshots."""
        for _ in range(count):
            applied = await self.index(name, "applied_index")
            while await self.index(name, "snapshot_index") < applied:
                await store.pad_log(PADDING)
                await asyncio.sleep(0.02)  # a backlog of commands would count as the snapshot's memory


async def fill(client: CopycatClient, store: Any, kind: str, count: int) -> None:
    entries = await client.create("map", DistributedMap)
    for step in range(FILL_STEPS):
        first, end = count * step // FILL_STEPS, count * (step + 1) // FILL_STEPS
        if kind == "map":
            await asyncio.gather(*(entries.put(number, bytes(900)) for number in range(first, end)))
        else:
            await store.fill(kind, first, end)


async def measure(cluster: MeasuredCluster, kind: str, count: int) -> tuple[float, list[float]]:
    """Return the state's memory, and the peaks in the order of the table's columns, in MiB above an empty member."""
    leader = (await cluster.wait_for_leader())["leader"]
    follower = next(name for name in cluster.members if name != leader)

    async def wait_for_follower() -> None:
        await cluster.index(follower, "applied_index", minimum=await cluster.index(leader, "applied_index"))

    address = cluster.members[leader].address
    async with CopycatClient(address, discover=False, timeout=TIMEOUT_S, session_timeout=60) as client:
        store = await client.create("store", Store)
        await wait_for_follower()
        empty = cluster.memory_mib(follower, "VmRSS")
        empty_proportional = total_mib(cluster.process_id(follower))
        await fill(client, store, kind, count)
        await wait_for_follower()
        filled = cluster.memory_mib(follower, "VmRSS")

        await cluster.cause_snapshots(follower, store, 1)
        snapshot = cluster.memory_mib(follower, "VmHWM")

        cluster.kill([follower])
        cluster.forks = True
        cluster.start([follower])
        await wait_for_follower()
        start = cluster.memory_mib(follower, "VmHWM")
        state = min(filled, cluster.memory_mib(follower, "VmRSS")) - empty  # either reading can include freed memory

        # A stopped follower keeps its old state, while the leader removes the entries that the follower lacks.
        os.kill(cluster.process_id(follower), signal.SIGSTOP)
        await asyncio.gather(*(store.pad_log(PADDING) for _ in range(MISSED_BYTES // len(PADDING))))
        await cluster.cause_snapshots(leader, store, 2)
        cluster.reset_peak(follower)
        os.kill(cluster.process_id(follower), signal.SIGCONT)
        await wait_for_follower()
        if INSTALL_MESSAGE not in cluster.log_file(follower).read_text():
            raise BenchmarkError("the follower caught up without a snapshot")
        install = cluster.memory_mib(follower, "VmHWM")

        cluster.kill([follower])  # it may have kept memory from the install
        cluster.start([follower])
        await wait_for_follower()
        snapshots = asyncio.create_task(cluster.cause_snapshots(follower, store, 2))
        forked = await asyncio.to_thread(peak_mib_until, snapshots.done, cluster.process_id(follower))
        await snapshots
    if kind != "map":
        # The member's resident memory can include a freed copy of the state, so measure the state elsewhere.
        with ProcessPoolExecutor(1) as pool:
            state = pool.submit(build_and_measure_state, kind, count).result()
    return state, [start - empty, snapshot - empty, install - empty, forked - empty_proportional]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("word", nargs="?", default="")
    options = parser.parse_args()
    states = {name: state for name, state in STATES.items() if options.word in name}
    if not states:
        parser.error(f"no state has {options.word!r} in its name")
    logging.disable(logging.WARNING)
    print("| State | MiB | Start | Snapshot | Install | Snapshot in a child |\n|---|---|---|---|---|---|")
    for name, (kind, count) in states.items():
        with TemporaryDirectory(prefix="copycat-benchmark-") as directory:
            cluster = MeasuredCluster(Path(directory))
            try:
                cluster.start()
                state, peaks = asyncio.run(measure(cluster, kind, count))
            finally:
                cluster.kill()
        print(f"| {name} | {state:.0f} |", *(f"{peak / state:.1f} |" for peak in peaks), flush=True)


if __name__ == "__main__":
    main()
