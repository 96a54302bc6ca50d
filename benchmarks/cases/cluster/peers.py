"""Run the same workloads on Copycat, etcd, ZooKeeper and PySyncObj, each through its usual Python client."""

import asyncio.subprocess
import json
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager

from benchmarks import ROOT
from benchmarks.cases.cluster import locks
from benchmarks.harness.baseline import baseline_cases
from benchmarks.harness.benchmark import Benchmark, BenchmarkError, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import RunningCluster, create_job
from benchmarks.harness.cluster import running_cluster as running_copycat
from benchmarks.harness.peer_servers import (
    ETCD,
    LOOPBACK,
    MEMBER_COUNT,
    PEERS,
    PYSYNCOBJ,
    ZOOKEEPER,
    PeerSystem,
    running_peer_cluster,
    wait_for_leader,
)
from benchmarks.reporting.figures import LOAD_COLUMNS, PER_SECOND
from benchmarks.workers.peer_member import FOLLOWER, LEADER, WORK_COMMAND
from copycat.cli.bench_client import BenchJob
from copycat.cli.measuring import (
    Measurements,
    combine_client_results,
    kill_clients,
    measure,
    measure_each_client,
    read_line,
    send_line,
    server_cpu_per_operation,
    spawn,
)
from copycat.testing.processes import free_ports

STALE_CONSISTENCY = "SERIALIZABLE"

NOTES = [
    "The servers of Copycat, etcd and ZooKeeper run all the time, and clients talk to the leader. These three flush "
    "before they acknowledge. PySyncObj does not: it writes a journal, and leaves it to the system when that reaches "
    "the disk; its client is its leader. A get from ZooKeeper may be stale: compare it with the others' stale gets."
]


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    absent = [why for peer in PEERS if (why := peer.skip_reason()) is not None]
    present = [peer for peer in PEERS if peer.skip_reason() is None]
    async with AsyncExitStack() as stack:
        servers = await stack.enter_async_context(running_copycat(options))
        clusters = {}
        for peer in (ETCD, ZOOKEEPER):
            if peer in present:
                cluster = await stack.enter_async_context(running_peer_cluster(peer, options))
                leader = await wait_for_leader(peer, cluster.addresses)
                clusters[peer] = (cluster, leader)
        cases = []
        for name, one in jobs(options).items():
            cases.append(copycat_case(f"Copycat: {name}", options, servers, one))
            for peer, (cluster, leader) in clusters.items():
                if peer is ETCD or one.kind != "get" or one.consistency == STALE_CONSISTENCY:
                    at = list(cluster.process_ids)[cluster.addresses.index(leader)]
                    cases.append(
                        Case(f"{peer.name}: {name}", peer_measurement(peer, cluster.process_ids, at, leader, one))
                    )
            if one.kind == "put":
                if PYSYNCOBJ in present:
                    cases.append(Case(f"{PYSYNCOBJ.name}: {name}", pysyncobj_measurement(options, one)))
                cases += baseline_cases(options, f"ceiling: {name}", one.in_flight)
        yield Plan(cases, notes=[*NOTES, *absent])


def jobs(options: Options) -> dict[str, BenchJob]:
    """Return the jobs that every system runs, by case name."""
    some, many = options.full_or_tiny((64, 1024), (2, 4))
    keys = options.full_or_tiny(1_000, 10)
    found = {}
    for in_flight in (1, some, many):
        found[f"put, {in_flight:,}"] = create_job(options, "", in_flight=in_flight, keys=keys)
    for name, level in (("get", "LINEARIZABLE"), ("stale get", STALE_CONSISTENCY)):
        for in_flight in (1, many):
            found[f"{name}, {in_flight:,}"] = create_job(
                options, "", "get", in_flight=in_flight, keys=keys, consistency=level
            )
    found["lock and unlock, 1"] = create_job(options, "", "cycle", keys=keys)
    return found


def copycat_case(name: str, options: Options, servers: RunningCluster, bench_job: BenchJob) -> Case:
    """Create the case that runs a job on Copycat."""

    async def measure_copycat() -> Measurements:
        if bench_job.kind == "cycle":
            return await locks.measure_uncontended(options, servers, 1)
        (leader,) = await servers.addresses("leader")
        return await servers.run_jobs(BenchJob(**{**bench_job.as_dict(), "members": leader}))

    return Case(name, measure_copycat)


def peer_measurement(
    peer: PeerSystem, process_ids: dict[str, int], leader: str, address: str, bench_job: BenchJob
) -> Callable[[], Awaitable[Measurements]]:
    """Return a function that measures a job with one client process connected to the leader of `peer`."""

    async def measure_peer() -> Measurements:
        arguments = json.dumps({**bench_job.as_dict(), "members": address})
        return await measure(
            [await spawn("benchmarks.workers.peer_client", peer.name, arguments, cwd=ROOT)], process_ids, leader
        )

    return measure_peer


def pysyncobj_measurement(options: Options, bench_job: BenchJob) -> Callable[[], Awaitable[Measurements]]:
    """Return a function that starts three PySyncObj members and measures a job that runs in their leader."""

    async def measure_members() -> Measurements:
        with tempfile.TemporaryDirectory(prefix="pysyncobj-benchmark-", dir=options.directory) as directory:
            addresses = [f"{LOOPBACK}:{port}" for port in free_ports(MEMBER_COUNT)]
            processes = []
            try:
                for number, own in enumerate(addresses):
                    others = ",".join(each for each in addresses if each != own)
                    arguments = own, others, f"{directory}/{number}", json.dumps(bench_job.as_dict())
                    processes.append(await spawn("benchmarks.workers.peer_member", *arguments, cwd=ROOT))
                return await run_job_in_leader(processes)
            finally:
                await kill_clients(processes)

    return measure_members


async def run_job_in_leader(processes: list[asyncio.subprocess.Process]) -> Measurements:
    """Run the job in the PySyncObj leader, and return the results.

    The client runs inside the leader's process, so its CPU time is counted as the leader's.
    """
    roles = [await read_line(process) for process in processes]
    if sorted(roles) != sorted([LEADER, *[FOLLOWER] * (MEMBER_COUNT - 1)]):
        raise BenchmarkError(f"PySyncObj does not have exactly one leader: its members reported {roles}")
    at = roles.index(LEADER)
    send_line(processes[at], WORK_COMMAND)
    others = {str(number): process.pid for number, process in enumerate(processes) if number != at}
    found, used = await measure_each_client([processes[at]], others)
    used[LEADER] = found[0]["cpu_seconds"]
    figures = {**combine_client_results(found), **server_cpu_per_operation(used, LEADER, found[0]["count"])}
    return {**figures, "cpu_us_client": None}


BENCHMARK = Benchmark(
    name="peers",
    description="The same work on etcd, ZooKeeper and PySyncObj, through aetcd, kazoo and PySyncObj itself.",
    columns=LOAD_COLUMNS,
    chart=ChartSpec(PER_SECOND),
    prepare=prepare,
    overtime_seconds=60.0,  # PySyncObj may never answer with 1,024 puts in flight
)
