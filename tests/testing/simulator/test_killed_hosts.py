"""The clean-up after a simulation runs the callbacks of killed hosts, which must start no tasks."""

from copycat.testing import simulate


def test_killed_member_does_not_halt_during_the_clean_up(caplog):
    servers = []

    async def scenario(cluster):
        await cluster.client()
        node = cluster.nodes["a"]
        servers.append(node.server)
        cluster.loop.call_soon(
            node.server.driver.fail, OSError("a file from before the crash"), context=node.host.context
        )
        cluster.crash("a")

    simulate(scenario, 1)

    assert servers[0].failure is None
    assert "cannot go on" not in caplog.text
