"""Helpers that start real servers on loopback, apply load to them, and measure their CPU and memory use."""

import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.harness.benchmark import BenchmarkError, Options
from copycat.cli.bench_client import BenchJob, spawn_client
from copycat.cli.measuring import (
    CpuSecondsByMember,
    Measurements,
    combine_client_results,
    difference_or_none,
    do_nothing,
    measure_each_client,
    server_cpu_per_operation,
    summarize_latencies,
)
from copycat.testing.processes import LocalCluster
from copycat.util.system.commands import cpu_seconds

KEYS_PER_CLIENT = 10_000
"""The number of keys that each client writes and reads repeatedly. The state stays small while the log grows."""

VALUE_BYTES = 100
SEGMENT_GLOB = "*.log"


class RunningCluster:
    """A running cluster to which benchmarks apply load. The leader must not change during a measurement."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster

    @property
    def process_ids(self) -> Mapping[str, int]:
        """The process ID of each running member, by member name."""
        return {name: self.cluster.process_id(name) for name in self.cluster.started}

    @property
    def data_directories(self) -> list[Path]:
        """The data directories of the members."""
        return [self.cluster.directory / name for name in self.cluster.members]

    async def leader(self) -> str:
        """Wait until all running members agree on a leader, and return its name."""
        return str((await self.cluster.wait_for_leader(self.cluster.started))["leader"])

    async def addresses(self, via: str = "leader") -> list[str]:
        """Return the addresses of the members that `via` selects: "leader", "followers" or "all"."""
        leader = await self.leader()
        wanted = {
            "leader": [leader],
            "followers": [name for name in self.cluster.members if name != leader],
            "all": list(self.cluster.members),
        }[via]
        return [self.cluster.members[name].address for name in wanted]

    async def run_jobs(self, *jobs: BenchJob, on_start: Callable[[], object] = do_nothing) -> Measurements:
        """Run the jobs concurrently, each in its own client process, and return the combined results.

        Args:
            on_start: Called when the clients receive the signal to start.
        """
        leader = await self.leader()
        found, used = await self.run_jobs_unmerged(*jobs, on_start=on_start)
        return {
            **combine_client_results(found),
            **server_cpu_per_operation(used, leader, sum(each["count"] for each in found)),
        }

    async def run_jobs_unmerged(
        self, *jobs: BenchJob, on_start: Callable[[], object] = do_nothing
    ) -> tuple[list[Measurements], CpuSecondsByMember]:
        """Run the jobs concurrently, and return the results of each client and the CPU time of each member.

        Raises:
            BenchmarkError: If the leader changed during the measurement.
        """
        leader = await self.leader()
        clients = [await spawn_client(replace(job, client=number)) for number, job in enumerate(jobs)]
        found = await measure_each_client(clients, self.process_ids, on_start)
        if await self.leader() != leader:
            raise BenchmarkError("the leader changed during the measurement; run it again on a less busy machine")
        return found


def cpu_used_since(before: CpuSecondsByMember, process_ids: Mapping[str, int]) -> CpuSecondsByMember:
    """Return the CPU seconds that each process has used since the reading `before`."""
    return {name: difference_or_none(before[name], cpu_seconds(process_id)) for name, process_id in process_ids.items()}


def cpu_usage(process_ids: Mapping[str, int]) -> CpuSecondsByMember:
    """Return the CPU seconds that each process has used so far."""
    return {name: cpu_seconds(process_id) for name, process_id in process_ids.items()}


async def measure_in_process(servers: RunningCluster, work: Awaitable[list[float]]) -> Measurements:
    """Await `work` in this process, and return its throughput, latency and CPU cost.

    Args:
        work: Returns the latency of each of its operations, in seconds.
    """
    leader = await servers.leader()
    before = cpu_usage(servers.process_ids)
    cpu = time.process_time()
    began = time.perf_counter()
    latencies = await work
    seconds = time.perf_counter() - began
    cpu = time.process_time() - cpu
    found = {"seconds": seconds, "cpu_seconds": cpu, **summarize_latencies(latencies)}
    return {
        **combine_client_results([found]),
        **server_cpu_per_operation(cpu_used_since(before, servers.process_ids), leader, len(latencies)),
    }


def create_job(options: Options, addresses: str, kind: str = "put", **overrides: Any) -> BenchJob:
    """Create a client job, by default with one operation in flight. `overrides` replace fields of the job."""
    settings = {
        "members": addresses,
        "kind": kind,
        "in_flight": 1,
        "seconds": options.seconds,
        "value_bytes": VALUE_BYTES,
        "keys": options.full_or_tiny(KEYS_PER_CLIENT, 100),
        "client": 0,
    }
    return BenchJob(**{**settings, **overrides})


@asynccontextmanager
async def running_cluster(
    options: Options, cluster_factory: Callable[[Path], LocalCluster] | None = None
) -> AsyncIterator[RunningCluster]:
    """Start a cluster and wait for a leader. On exit, kill the servers and delete their data.

    Args:
        cluster_factory: Creates the cluster in a given directory. The default is a `LocalCluster` of three servers.
    """
    with tempfile.TemporaryDirectory(prefix="copycat-benchmark-", dir=options.directory) as directory:
        cluster = (cluster_factory or LocalCluster)(Path(directory))
        try:
            cluster.start()
            await cluster.wait_for_leader()
            yield RunningCluster(cluster)
        finally:
            cluster.kill()


def resident_bytes(process_id: int) -> int | None:
    """Return the resident memory of a process in bytes, or None if /proc does not report it."""
    try:
        status = Path(f"/proc/{process_id}/status").read_text()
    except OSError:
        return None
    sizes = [line.split() for line in status.splitlines() if line.startswith("VmRSS:")]
    return int(sizes[0][1]) * 1024 if sizes else None


def max_resident_bytes(process_ids: Mapping[str, int]) -> int | None:
    """Return the largest resident memory among the processes in bytes, or None if any of them is unknown."""
    sizes = [resident_bytes(process_id) for process_id in process_ids.values()]
    known = [size for size in sizes if size is not None]
    return max(known) if known and len(known) == len(sizes) else None


def log_bytes(directory: Path) -> int:
    """Return the size of a member's log in bytes, without the zeros that are preallocated at the end of segments.

    The result is a few bytes too low if the last record of a segment ends with zero bytes.
    """
    return sum(len(path.read_bytes().rstrip(b"\0")) for path in directory.glob(SEGMENT_GLOB))
