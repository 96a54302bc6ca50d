"""Simulate months of an online shop in two hours, and check that resource use does not grow.

Run it with `python -m tools.endurance.months`. Each order creates, uses and deletes a lock, a map and a queue.
Meanwhile entries expire, clients connect and disconnect, snapshots and backups are taken, and the members are restarted
in turn. `--share 0.25` does a quarter of the work in a quarter of the time. The exit status is 1 if a metric is more
than 10 % higher in the last tenth of the run than in the second tenth, or if the run is too short to compare them.

Times are shown but not checked, because a host's speed can drift by a third within minutes. Each put and each start
is therefore paired with one in a *control* cluster, which gets no orders, and the check uses their ratio. The measured
starts load a new snapshot, because a restart under load varies threefold with the length of the log that it replays.

A restart frees any memory that a member has leaked outside its state. One client runs throughout, and is measured too.
"""

import asyncio
import logging
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from argparse import ArgumentParser
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.cases.cluster.large_state import wait_for_index
from benchmarks.cases.cluster.sustained import directory_bytes
from benchmarks.harness.cluster import resident_bytes
from benchmarks.reporting.charts import COLOURS, PLOT_LEFT, TOP_MARGIN, WIDTH, svg_document, svg_text

from copycat import PersistenceMode
from copycat.cli.command import positive_number
from copycat.cli.text import format_number, markdown_table
from copycat.client import CopycatClient
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, DistributedQueue
from copycat.errors import CopycatError
from copycat.raft.client.options import ServerSelection
from copycat.testing.processes import ClusterError, LocalCluster
from copycat.util.system.commands import cpu_seconds

ORDERS = 300_000
BACKUPS = 500
RESTARTS = 100
STARTS_PER_RESTART = 16  # the measured pairs of starts that follow each restart under load
STARTS_MIN = 400  # 40 for each tenth: if a pair's ratio varies by 10 %, that of two tenths then varies by about 2 %
PUTS_PER_BATCH = 3  # the measured pairs of puts before each batch of orders
RUN_SECONDS = 2 * 60 * 60
ORDERS_PER_BATCH = 25  # concurrent orders per client
SNAPSHOT_LOG_SIZE = "512KiB"  # log growth between snapshots; including those for backups, about 1,000 are taken
RECEIPT_TTL_SECONDS = 20
SAMPLES = 100
GROWTH_RATIO_MAX = 1.1
MEBIBYTE = 1 << 20

RESTART_DURATION = "restart under load"
START_CPU = "CPU time of a start"
PUT_DURATION = "median of a put"
START_RATIO = "start / control"
PUT_RATIO = "put / control"
UNCHECKED_METRICS = (PUT_DURATION, RESTART_DURATION, START_CPU)
PANELS = {
    "memory, MiB": ("memory of a member", "memory of a client"),
    "files": ("files of a member", "descriptors of a member", "descriptors of a client"),
    "a put, ms": (PUT_DURATION,),
    "a restart, s": (RESTART_DURATION, START_CPU),
    "relative to a cluster without orders": (START_RATIO, PUT_RATIO),
}
PANEL_HEIGHT = 90
PANEL_STEP = 130
LEGEND_WIDTH = 170

Curves = Mapping[str, Sequence[tuple[int, float]]]
"""The samples of each metric by name, as pairs of (orders completed, value)."""


class FrequentSnapshotCluster(LocalCluster):
    """A three-member cluster that takes snapshots frequently."""

    def command(self, name: str) -> list[str]:
        return [*super().command(name), "--snapshot-log-size", SNAPSHOT_LOG_SIZE]


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuredCluster:
    """A running cluster whose puts and starts can be timed.

    Attributes:
        client: The long-lived client, which stays connected for the whole run.
        probe: The map for the timed puts.
    """

    cluster: LocalCluster
    client: CopycatClient
    probe: DistributedMap[int, int]

    async def time_put(self) -> float:
        """Return the seconds that a put takes."""
        began = time.perf_counter()
        await self.probe.put(0, 0)
        return time.perf_counter() - began

    async def take_snapshot(self, name: str) -> None:
        # A backup makes the leader take a snapshot.
        await asyncio.to_thread(transfer_leadership, self.cluster, name)
        await self.client.backup(self.cluster.directory / "backup", force=True)

    async def time_start(self, name: str) -> float:
        """Restart a member, and return the seconds of CPU time that it has used until it has caught up."""
        await self.restart(name)
        seconds = cpu_seconds(self.cluster.process_id(name))
        if seconds is None:
            raise ClusterError(f"the CPU time of {name} cannot be read")
        return seconds

    async def restart(self, name: str) -> float:
        """Restart a member gracefully with SIGTERM, so that a leader first transfers its leadership.

        Returns:
            The seconds from the member's start until it has caught up.
        """
        cluster = self.cluster
        process_id = cluster.process_id(name)
        index = max(answer.get("commit_index", 0) for answer in (await cluster.query_statuses()).values())
        os.kill(process_id, signal.SIGTERM)
        await asyncio.to_thread(os.waitid, os.P_PID, process_id, os.WEXITED | os.WNOWAIT)
        cluster.kill([name])
        began = time.perf_counter()
        cluster.start([name])
        await wait_for_index(cluster, name, index)
        return time.perf_counter() - began


class Shop:
    """Generates the shop's workload, and records the metrics.

    Args:
        subject: The cluster that gets the orders.
        control: The cluster that gets only the timed puts and starts.
    """

    def __init__(self, subject: MeasuredCluster, control: MeasuredCluster, orders: int) -> None:
        self.curves: dict[str, list[tuple[int, float]]] = {name: [] for names in PANELS.values() for name in names}
        self.counts = Counter[str](orders=0, clients=0, snapshots=0, backups=0, restarts=0)
        self._subject = subject
        self._control = control
        self._cluster = subject.cluster
        self._client = subject.client
        self._orders = orders
        self._snapshot_indexes: dict[str, int] = {}  # the index of each member's newest snapshot
        self._progress = asyncio.Condition()
        self._workload = asyncio.Lock()  # held during a batch of orders, and to pause the orders

    async def run(self) -> None:
        """Process all orders, while taking backups and restarting members.

        Raises:
            CopycatError: If any call fails.
        """
        work = [asyncio.ensure_future(each) for each in (self._submit_orders(), self._back_up_and_restart())]
        try:
            await asyncio.gather(*work)
        finally:
            for each in work:
                each.cancel()

    async def _submit_orders(self) -> None:
        """Submit batches of orders at a steady rate, and time a few puts between batches.

        Every second batch uses a new client.
        """
        began = time.monotonic()
        puts = list[float]()
        put_ratios = list[float]()
        for first in range(0, self._orders, ORDERS_PER_BATCH):
            await asyncio.sleep(began + first * RUN_SECONDS / ORDERS - time.monotonic())
            async with self._workload:
                # The first put after a pause is slower, and the pauses of the two clusters differ.
                await self._subject.time_put()
                await self._control.time_put()
                for _ in range(PUTS_PER_BATCH):
                    puts.append(await self._subject.time_put())
                    put_ratios.append(puts[-1] / await self._control.time_put())
                if first // ORDERS_PER_BATCH % 2:
                    await process_orders(self._client, first, PersistenceMode.PERSISTENT)
                else:
                    async with CopycatClient(self._cluster.addresses) as client:
                        await process_orders(client, first, PersistenceMode.EPHEMERAL)
                    self.counts["clients"] += 1
            async with self._progress:
                self.counts["orders"] += ORDERS_PER_BATCH
                self._progress.notify_all()
            if first * SAMPLES // self._orders < self.counts["orders"] * SAMPLES // self._orders:
                self._record_sample(PUT_DURATION, statistics.median(puts) * 1000)
                self._record_sample(PUT_RATIO, statistics.median(put_ratios))
                puts.clear()
                put_ratios.clear()
                self._sample_resource_use()

    async def _back_up_and_restart(self) -> None:
        """Take backups at regular intervals, and restart a member after some of them."""
        names = list(self._cluster.members)
        every = ORDERS // BACKUPS
        for due in range(every // 2, self._orders, every):
            async with self._progress:
                # The default argument binds the current value.
                await self._progress.wait_for(lambda due=due: self.counts["orders"] >= due)  # type: ignore[misc]
            await self._count_snapshots()
            await self._client.backup(self._cluster.directory / "backup", force=True)
            self.counts["backups"] += 1
            await self._count_snapshots()
            if self.counts["backups"] % (BACKUPS // RESTARTS) == 2:
                name = names[self.counts["restarts"] % len(names)]
                self._record_sample(RESTART_DURATION, await self._subject.restart(name))
                self.counts["restarts"] += 1
                await self._measure_starts(name)

    async def _measure_starts(self, name: str) -> None:
        """Pause the orders, and record the CPU time of several starts of a member from a new snapshot."""
        async with self._workload:
            await self._subject.take_snapshot(name)
            await self._control.take_snapshot(name)
            for _ in range(STARTS_PER_RESTART):
                seconds = await self._subject.time_start(name)
                self._record_sample(START_CPU, seconds)
                self._record_sample(START_RATIO, seconds / await self._control.time_start(name))

    async def _count_snapshots(self) -> None:
        for name, answer in (await self._cluster.query_statuses()).items():
            if answer.get("snapshot_index", 0) > self._snapshot_indexes.get(name, 0):
                self._snapshot_indexes[name] = answer["snapshot_index"]
                self.counts["snapshots"] += 1

    def _sample_resource_use(self) -> None:
        """Record memory use and file counts. Use the median over the members, because one of them may be restarting."""
        cluster = self._cluster
        own = os.getpid()
        process_ids = [cluster.process_id(name) for name in cluster.members]
        self._record_sample(
            "memory of a member", statistics.median(resident_bytes(each) or 0 for each in process_ids) / MEBIBYTE
        )
        self._record_sample("memory of a client", (resident_bytes(own) or 0) / MEBIBYTE)
        files = [len(os.listdir(cluster.directory / name)) for name in cluster.members]
        self._record_sample("files of a member", statistics.median(files))
        self._record_sample("descriptors of a member", statistics.median(map(count_descriptors, process_ids)))
        self._record_sample("descriptors of a client", count_descriptors(own))
        disk = max(directory_bytes(cluster.directory / name) for name in cluster.members) / MEBIBYTE
        latest = ", ".join(f"{name} {curve[-1][1]:.4g}" for name, curve in self.curves.items() if curve)
        print(f"{self.counts['orders']:,} orders: {latest}, MiB on disk {disk:.4g}", file=sys.stderr, flush=True)

    def _record_sample(self, name: str, value: float) -> None:
        self.curves[name].append((self.counts["orders"], value))


async def process_orders(client: CopycatClient, first: int, mode: PersistenceMode) -> None:
    """Process a batch of orders concurrently, starting with order number `first`.

    Args:
        mode: The persistence mode of the marker entry that the client writes once per batch.
    """
    receipts = await client.create("receipts", DistributedMap[int, bytes])
    await receipts.put(-1 - first, b"", ttl=RECEIPT_TTL_SECONDS, mode=mode)

    async def order(number: int) -> None:
        lock, lines, steps = await asyncio.gather(
            client.create(f"orders/{number}/lock", DistributedLock),
            client.create(f"orders/{number}/lines", DistributedMap[str, int]),
            client.create(f"orders/{number}/steps", DistributedQueue[str]),
        )
        async with lock.hold():
            listening = lines.on_remove(lambda _: None)  # stays registered until the map is deleted
            await asyncio.gather(listening, lines.put("tea", 2, ttl=3600), steps.put("pack"))
            async with steps.take():
                await receipts.put(number, bytes(100), ttl=RECEIPT_TTL_SECONDS)
        await asyncio.gather(*(client.delete(each.path) for each in (lock, lines, steps)))

    await asyncio.gather(*map(order, range(first, first + ORDERS_PER_BATCH)))


def transfer_leadership(cluster: LocalCluster, name: str) -> None:
    """Make the member `name` the leader, or raise `ClusterError`."""
    command = [sys.executable, "-m", "copycat", "member", "transfer", name, "--members", cluster.addresses]
    done = subprocess.run(command, env=cluster.environment(name), capture_output=True, text=True, check=False)
    if done.returncode:
        raise ClusterError(f"{name} did not become the leader: {done.stderr.strip()}")


def count_descriptors(process_id: int) -> int:
    """Return the number of open file descriptors of a process, or 0 if the process has just exited."""
    try:
        return len(os.listdir(f"/proc/{process_id}/fd"))
    except FileNotFoundError, PermissionError:
        return 0


def early_and_late_means(curve: Sequence[tuple[int, float]], orders: int) -> tuple[float, float]:
    """Return a metric's trimmed mean over the second tenth of the run, and over the last tenth.

    Each mean uses at least three samples if possible, even if a tenth of the run has fewer.
    """
    count = max(3, len(curve) // 10)
    later = [value for at, value in curve if at > orders / 10] or [curve[-1][1]]
    return trimmed_mean(later[:count]), trimmed_mean(later[-count:])


def trimmed_mean(values: Sequence[float]) -> float:
    """Return the mean without the lowest and the highest fifth of the values.

    A median would also ignore peaks, but it jumps by over 10 % if a member alternates between eight and nine files.
    """
    trimmed = round(len(values) / 5)
    return statistics.fmean(sorted(values)[trimmed : len(values) - trimmed])


def draw(title: str, curves: Curves, orders: int) -> str:
    """Draw an SVG chart with one panel for each entry of `PANELS`, and the number of orders on the x axis."""
    parts = []
    right = WIDTH - LEGEND_WIDTH
    for place, (head, names) in enumerate(PANELS.items()):
        top = TOP_MARGIN + 20 + place * PANEL_STEP
        bottom = top + PANEL_HEIGHT
        most = max((value for name in names for _, value in curves[name]), default=0) or 1
        parts += [
            svg_text(PLOT_LEFT, top - 6, head),
            f'<path d="M{PLOT_LEFT},{top}V{bottom}H{right}" fill="none" stroke="#888"/>',
            svg_text(PLOT_LEFT - 6, top + 8, format_number(most, 1), "end"),
            svg_text(PLOT_LEFT - 6, bottom, "0", "end"),
            svg_text(right, bottom + 14, f"{orders:,} orders", "end"),
        ]
        for number, (name, colour) in enumerate(zip(names, COLOURS, strict=False)):
            points = " ".join(
                f"{PLOT_LEFT + (right - PLOT_LEFT) * at / orders:.1f},{bottom - PANEL_HEIGHT * value / most:.1f}"
                for at, value in curves[name]
            )
            parts.append(f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2"/>')
            parts.append(svg_text(right + 10, top + 12 + 16 * number, name, colour=colour))
    return svg_document(title, TOP_MARGIN + 10 + len(PANELS) * PANEL_STEP, parts)


def check_growth(curves: Curves, orders: int) -> tuple[str, list[str]]:
    """Return a Markdown table of each metric's early and late values, and the names of the metrics that have grown."""
    found = {name: early_and_late_means(curve, orders) for name, curve in curves.items() if curve}
    rows = [
        [name, str(len(curves[name])), format_number(early, 2), format_number(late, 2), format_number(late / early, 2)]
        for name, (early, late) in found.items()
    ]
    checked = {name: means for name, means in found.items() if name not in UNCHECKED_METRICS}
    grown = [name for name, (early, late) in checked.items() if late > GROWTH_RATIO_MAX * early]
    return markdown_table(["", "samples", "after a tenth", "at the end", "ratio"], rows), grown


def failure_reason(curves: Curves, grown: Sequence[str]) -> str | None:
    """Return why the run has failed, or None if it has passed."""
    starts = len(curves[START_RATIO])
    if starts < STARTS_MIN:
        share_min = STARTS_MIN / (RESTARTS * STARTS_PER_RESTART)
        return f"Too short to check: {starts} of {STARTS_MIN} starts were measured. Use --share {share_min:g} or more."
    if grown:
        return f"Grown: {', '.join(grown)}."
    return None


@asynccontextmanager
async def running_cluster(directory: Path) -> AsyncIterator[MeasuredCluster]:
    """Start a cluster in a new directory, and kill it afterwards."""
    await asyncio.to_thread(directory.mkdir)
    cluster = FrequentSnapshotCluster(directory)
    try:
        cluster.start()
        await cluster.wait_for_leader()
        # A put through a follower takes longer, so a client of any member would change its speed after a restart.
        async with CopycatClient(cluster.addresses, selection=ServerSelection.LEADER) as client:
            probe = await client.create("probe", DistributedMap[int, int])
            yield MeasuredCluster(cluster=cluster, client=client, probe=probe)
    finally:
        cluster.kill()


async def run_shop(orders: int, directory: Path) -> Shop:
    """Start both clusters, process `orders` orders, and return the `Shop` with its metrics."""
    async with running_cluster(directory / "shop") as subject, running_cluster(directory / "control") as control:
        shop = Shop(subject, control, orders)
        await shop.run()
    return shop


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the simulation, and return the exit status.

    The status is 0 if no metric has grown, and 2 for wrong usage. It is 1 if a metric has grown, a call failed, or the
    run was too short.
    """
    parser = ArgumentParser(prog="python -m tools.endurance.months", description=__doc__)
    parser.add_argument(
        "--share", type=positive_number, default=1.0, help="the fraction of the full workload to run (1)"
    )
    parser.add_argument("--out", type=Path, default=Path("build/benchmarks"), help="the directory for months.svg")
    given = parser.parse_args(arguments)
    if not Path("/proc/self/fd").is_dir():
        parser.error("this benchmark needs /proc to measure processes: run it on Linux")
    orders = max(1, round(given.share * ORDERS / ORDERS_PER_BATCH)) * ORDERS_PER_BATCH
    given.out.mkdir(parents=True, exist_ok=True)
    logging.getLogger("copycat.resource.subscription").setLevel(logging.ERROR)  # it logs a warning for each deleted map
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="copycat-months-") as directory:
        try:
            shop = asyncio.run(run_shop(orders, Path(directory)))
        except CopycatError as error:
            print(f"months: {error}", file=sys.stderr)
            return 1
    counts = ", ".join(f"{count:,} {name}" for name, count in shop.counts.items())
    title = f"{counts}, in {(time.monotonic() - began) / 60:.0f} minutes"
    (given.out / "months.svg").write_text(draw(title, shop.curves, orders), encoding="utf-8")
    table, grown = check_growth(shop.curves, orders)
    reason = failure_reason(shop.curves, grown)
    print(f"{title}\n\n{table}\n\nTimes are checked only relative to the control. {reason or 'Nothing has grown.'}")
    return 1 if reason else 0


if __name__ == "__main__":
    sys.exit(main())
