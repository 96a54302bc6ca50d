"""Calls by users, and members whose access rules are outdated."""

from copycat.access import Right
from copycat.cli.etcd import check_etcd_left_unprotected
from copycat.handle import Copycat
from copycat.raft.machine.access import AccessMachine
from copycat.raft.server.server import RaftServer
from copycat.testing.simulator.cluster import SimulatedCluster
from tests.raft.server import caller
from tests.support.users import ClusterOfUsers


def access_of(cluster: ClusterOfUsers, name: str) -> AccessMachine:
    """What a member knows of users."""
    driver = cluster.server(name).driver
    assert driver is not None
    return driver.executor.access


async def call_as(cluster: ClusterOfUsers, user: str, member: str) -> caller.Caller:
    cluster.network.principals["stranger"] = cluster.network.principals[user]
    return await caller.call(cluster, member)


def server_of(cluster: SimulatedCluster, name: str) -> RaftServer:
    server = cluster.nodes[name].server
    assert server is not None
    return server


async def lose_the_last_right_at_etcd(cluster: SimulatedCluster, client: Copycat) -> None:
    """As it was below the level at which the state keeps that there was one."""
    for name in cluster.nodes:
        server_of(cluster, name).health.add_state_check("etcd_open", check_etcd_left_unprotected)
    await client.access.grant("patroni", "etcd", Right.READ)
    await client.access.revoke("patroni", "etcd")
    await client.access.set_mode("on")
    await cluster.level()
    for name in cluster.nodes:
        server_of(cluster, name).driver.executor.access.etcd_stays_closed = False  # type: ignore[union-attr]  # it runs
