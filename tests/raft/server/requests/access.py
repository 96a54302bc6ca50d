"""Calls by users, and members whose access rules are outdated."""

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
