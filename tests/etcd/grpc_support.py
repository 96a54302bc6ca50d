"""The method names of etcd's gRPC services, and a fixture that calls them."""

from collections.abc import Awaitable, Callable
from typing import Any

from copycat.etcd.gateway import Etcd
from copycat.etcd.store import EtcdStore
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from tests.etcd.grpc_caller import GrpcCaller, pack

KV, LEASE, WATCH = "etcdserverpb.KV/", "etcdserverpb.Lease/", "etcdserverpb.Watch/Watch"

ALL = pack((1, b"\0"), (2, b"\0"))
WATCH_ALL = pack((1, ALL))


def by_grpc(scenario: Callable[[GrpcCaller], Awaitable[None]], **options: Any) -> None:
    """Run this on one member with a client."""

    async def main(cluster: SimulatedCluster) -> None:
        async with Etcd(await cluster.client(), **options) as app, GrpcCaller(app) as caller:
            await scenario(caller)

    simulate(main, members=1, resources=[EtcdStore])
