"""A gateway on a cluster in this process."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from copycat.etcd import Etcd
from copycat.etcd.store import EtcdStore
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from tests.etcd.caller import Caller

URL = "http://etcd-a.example:2379"


@asynccontextmanager
async def gateway(cluster: SimulatedCluster, **options: Any) -> AsyncIterator[Caller]:
    """A gateway on a client of its own, and who calls it."""
    async with Etcd(await cluster.client(), **options) as app:
        yield Caller(app)


def on_a_gateway(scenario: Callable[[Caller], Awaitable[None]], **options: Any) -> None:
    """Run this on one member with a gateway."""

    async def main(cluster: SimulatedCluster) -> None:
        async with gateway(cluster, **options) as caller:
            await scenario(caller)

    simulate(main, members=1, resources=[EtcdStore])
