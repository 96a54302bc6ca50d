"""Measure the cost of TLS by running the same workloads on two clusters, one with TLS and one without."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import RunningCluster, create_job, running_cluster
from benchmarks.reporting.figures import LOAD_COLUMNS, PER_SECOND, Ratio
from copycat.cli.certificates import ADMIN_USER, issue_certificates
from copycat.cli.measuring import Measurements
from copycat.io.transport.transport import Role
from copycat.raft.inquiry import StatusByMember, fetch_cluster_status
from copycat.testing.processes import LocalCluster

HIGH_IN_FLIGHT = 1024
PLAIN_LABEL = "plain"
TLS_LABEL = "TLS"


class SecuredCluster(LocalCluster):
    """A cluster whose servers use TLS, each with its own certificate."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._certificates = directory / "certificates"
        issue_certificates(
            self._certificates, dict.fromkeys(self.members, Role.MEMBER), datetime.now(UTC), renew=False, hosts={}
        )

    def pem_file(self, name: str) -> str:
        """Return the path of the PEM file that a member or user passes as `tls`."""
        return str(self._certificates / f"{name}.pem")

    def command(self, name: str) -> list[str]:
        return [*super().command(name), "--tls", self.pem_file(name)]

    async def query_statuses(self) -> StatusByMember:
        return await fetch_cluster_status(list(self.members.values()), 1.0, self.pem_file(ADMIN_USER))


def case_name(kind: str, in_flight: int, way: str) -> str:
    return f"{kind}, {in_flight:,} in flight, {way}"


LOADS = tuple((kind, in_flight) for kind in ("put", "get") for in_flight in (1, HIGH_IN_FLIGHT))
RATIOS = tuple(
    Ratio(
        name=f"{what}, {kind}, {many:,} in flight: TLS / plain",
        key=key,
        case=case,
        baseline_case=case_name(kind, many, PLAIN_LABEL),
    )
    for kind, many in LOADS
    for case in (case_name(kind, many, TLS_LABEL),)
    for what, key in (("per second", "per_second"), ("servers µs", "cpu_us_servers"), ("client µs", "cpu_us_client"))
)


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with running_cluster(options) as plain, running_cluster(options, SecuredCluster) as secured:

        def case(kind: str, in_flight: int, servers: RunningCluster) -> Case:
            tls = servers.cluster.pem_file(ADMIN_USER) if isinstance(servers.cluster, SecuredCluster) else None

            async def measure() -> Measurements:
                (leader,) = await servers.addresses("leader")
                return await servers.run_jobs(
                    create_job(options, leader, kind, in_flight=options.full_or_tiny(in_flight, 4), tls=tls)
                )

            return Case(case_name(kind, in_flight, TLS_LABEL if tls else PLAIN_LABEL), measure)

        yield Plan([case(*load, servers) for load in LOADS for servers in (plain, secured)])


BENCHMARK = Benchmark(
    name="tls",
    description="The cost of TLS: the same workloads on two clusters, one with TLS and one without.",
    columns=LOAD_COLUMNS,
    chart=ChartSpec(PER_SECOND),
    prepare=prepare,
    ratios=RATIOS,
)
