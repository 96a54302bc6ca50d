"""Measure the cost of TLS by running the same workloads on two clusters, one with TLS and one without."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

from benchmarks.benchmark import Benchmark, Case, Options, Picture, Plan
from benchmarks.cluster import Servers, job, running
from benchmarks.figures import LOAD_COLUMNS, PER_SECOND, Ratio
from copycat.cli.certificates import ADMIN, make
from copycat.cli.measuring import Figures
from copycat.io.transport.transport import Role
from copycat.raft.inquiry import Answers, ask_all
from copycat.testing.processes import LocalCluster

MANY = 1024
PLAIN = "plain"
SECURED = "TLS"


class SecuredCluster(LocalCluster):
    """A cluster whose servers use TLS, each with its own certificate."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._certificates = directory / "certificates"
        make(self._certificates, dict.fromkeys(self.members, Role.MEMBER), datetime.now(UTC), renew=False, hosts={})

    def file(self, name: str) -> str:
        """Return the path of the PEM file that a member or user passes as `tls`."""
        return str(self._certificates / f"{name}.pem")

    def command(self, name: str) -> list[str]:
        return [*super().command(name), "--tls", self.file(name)]

    async def answers(self) -> Answers:
        return await ask_all(list(self.members.values()), 1.0, self.file(ADMIN))


def name(kind: str, in_flight: int, way: str) -> str:
    return f"{kind}, {in_flight:,} in flight, {way}"


LOADS = tuple((kind, in_flight) for kind in ("put", "get") for in_flight in (1, MANY))
RATIOS = tuple(
    Ratio(name=f"{what}, {kind}, {many:,} in flight: TLS / plain", key=key, case=case, to=name(kind, many, PLAIN))
    for kind, many in LOADS
    for case in (name(kind, many, SECURED),)
    for what, key in (("per second", "per_second"), ("servers µs", "cpu_us_servers"), ("client µs", "cpu_us_client"))
)


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with running(options) as plain, running(options, SecuredCluster) as secured:

        def case(kind: str, in_flight: int, servers: Servers) -> Case:
            tls = servers.cluster.file(ADMIN) if isinstance(servers.cluster, SecuredCluster) else None

            async def measure() -> Figures:
                (leader,) = await servers.addresses("leader")
                return await servers.load(job(options, leader, kind, in_flight=options.pick(in_flight, 4), tls=tls))

            return Case(name(kind, in_flight, SECURED if tls else PLAIN), measure)

        yield Plan([case(*load, servers) for load in LOADS for servers in (plain, secured)])


BENCHMARK = Benchmark(
    name="secured",
    question="The cost of TLS: the same workloads on two clusters, one with TLS and one without.",
    columns=LOAD_COLUMNS,
    picture=Picture(PER_SECOND),
    prepare=prepare,
    ratios=RATIOS,
)
