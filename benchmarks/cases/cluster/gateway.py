"""Compare Copycat's etcd API with etcd itself, over JSON and gRPC, in alternating measurements on one machine."""

import json
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from benchmarks import ROOT
from benchmarks.harness.benchmark import Benchmark, BenchmarkError, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import create_job
from benchmarks.harness.cluster import running_cluster as running_copycat
from benchmarks.harness.peer_servers import ETCD, LOOPBACK
from benchmarks.harness.peer_servers import running_peer_cluster as running_peer
from benchmarks.reporting.figures import LOAD_COLUMNS, PER_SECOND
from copycat.cli.bench_client import BenchJob
from copycat.cli.measuring import Measurements, measure, spawn
from copycat.testing.processes import LocalCluster, free_ports

STALE_CONSISTENCY = "SERIALIZABLE"


class GatewayCluster(LocalCluster):
    """A cluster whose members serve the etcd API. `ports` maps each member to its etcd port."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.ports = dict(zip(self.members, free_ports(len(self.members)), strict=True))

    def command(self, name: str) -> list[str]:
        return [*super().command(name), "--etcd", f"{LOOPBACK}:{self.ports[name]}"]


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with AsyncExitStack() as stack:
        servers = await stack.enter_async_context(running_copycat(options, GatewayCluster))
        assert isinstance(servers.cluster, GatewayCluster)
        addresses = {name: f"{LOOPBACK}:{port}" for name, port in servers.cluster.ports.items()}
        await servers.cluster.wait_until(lambda: status_headers(addresses.values()), "the gateways")
        systems = {"Copycat": (addresses, servers.process_ids)}
        notes = ["Clients talk to the leader. With JSON each operation in flight has a connection of its own."]
        if shutil.which("etcd") is None:
            notes.append("etcd was left out: it is not there (Debian's package etcd-server).")
        else:
            cluster = await stack.enter_async_context(running_peer(ETCD, options))
            systems["etcd"] = (dict(zip(cluster.process_ids, cluster.addresses, strict=True)), cluster.process_ids)
        heard = create_job(options, "", keys=1), options.full_or_tiny(100, 2)
        yield Plan(
            [
                Case(
                    f"{system}: put until {heard[1]} watches by gRPC have told",
                    client_measurement(*where, *heard, "heard"),
                )
                for system, where in systems.items()
            ]
            + [
                Case(f"{system}: {name}{form and ' by gRPC'}", client_measurement(addresses, process_ids, *asked, form))
                for name, asked in jobs(options).items()
                for form in (("", "grpc") if not asked[1] else ("",))
                for system, (addresses, process_ids) in systems.items()
            ],
            notes=notes,
        )


def jobs(options: Options) -> dict[str, tuple[BenchJob, int]]:
    """Return the client job and the number of background watches for each case, by case name."""
    many, watches = options.full_or_tiny((64, 1000), (2, 2))
    keys = options.full_or_tiny(1000, 10)
    found = {}
    for name, kind, level in (
        ("put", "put", ""),
        ("get", "get", "LINEARIZABLE"),
        ("stale get", "get", STALE_CONSISTENCY),
    ):
        for in_flight in (1, many):
            asked = create_job(
                options, "", kind, in_flight=in_flight, keys=keys, **({"consistency": level} if level else {})
            )
            found[f"{name}, {in_flight}"] = asked, 0
    found[f"put, 1, beside {watches:,} watches of other keys"] = create_job(options, "", keys=keys), watches
    return found


def client_measurement(
    addresses: Mapping[str, str], process_ids: Mapping[str, int], bench_job: BenchJob, watches: int, mode: str
) -> Callable[[], Awaitable[Measurements]]:
    """Return a function that measures `bench_job` with one client process connected to the leader."""

    async def measure_client() -> Measurements:
        leader = find_leader(addresses)
        arguments = json.dumps({**bench_job.as_dict(), "members": addresses[leader]}), str(watches), mode
        return await measure([await spawn("benchmarks.workers.http_client", *arguments, cwd=ROOT)], process_ids, leader)

    return measure_client


def find_leader(addresses: Mapping[str, str]) -> str:
    """Return the name of the member that reports itself as the leader.

    Raises:
        BenchmarkError: If no member does.
    """
    for name, address in addresses.items():
        status = post_empty_request(address, "maintenance/status")
        if status.get("leader") == status["header"]["member_id"]:
            return name
    raise BenchmarkError("no member reports that it is the leader; run it again on a less busy machine")


async def status_headers(addresses: Iterable[str]) -> dict[str, Any] | None:
    """Return the header of each address's status response, or None if any address does not respond yet."""
    try:
        return {address: post_empty_request(address, "maintenance/status")["header"] for address in addresses}
    except OSError, KeyError:
        return None


def post_empty_request(address: str, path: str) -> dict[str, Any]:
    """POST an empty request to etcd's JSON API, and return the decoded response."""
    link = HTTPConnection(address, timeout=30)
    try:
        link.request("POST", f"/v3/{path}", "{}")
        return dict(json.loads(link.getresponse().read()))
    finally:
        link.close()


BENCHMARK = Benchmark(
    name="gateway",
    description="The etcd API over JSON and gRPC, served by Copycat and by etcd.",
    columns=LOAD_COLUMNS,
    chart=ChartSpec(PER_SECOND),
    prepare=prepare,
)
