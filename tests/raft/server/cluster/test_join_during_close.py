"""Tests that a member does not halt if it learns of a new member while it closes."""

import pytest

from copycat.raft.core.events import ChangeProposed
from copycat.raft.protocol.members import Member
from copycat.testing import simulate


@pytest.mark.slow
@pytest.mark.simulation
def test_member_that_has_closed_its_links_accepts_a_new_configuration():
    async def scenario(cluster):
        await cluster.client()
        node = cluster.nodes[cluster.leader()]
        server = node.server
        larger = cluster.membership.configuration.added(Member("d", "host-d", 5001), bytes(16))
        await node.host.start(server.links.peers.close())  # `close` does this before it stops the driver
        node.host.call(server.driver.post, ChangeProposed(larger.encode()))
        await cluster.until(lambda: "d" in server.identity.ids, 1, "the new configuration")
        assert server.failure is None

    simulate(scenario)
