"""Code can still run on a killed host: the rest of a callback, and the clean-up after a simulation."""

import asyncio

from copycat.testing import simulate
from copycat_trials.faults import start_long_scan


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


def test_long_scan_ends_when_its_member_dies_in_the_middle_of_a_turn():
    steps_while_dead = 0

    async def scenario(cluster):
        await cluster.client()
        host, server = cluster.nodes["a"].host, cluster.nodes["a"].server
        block = host.block

        def count_step(seconds):
            nonlocal steps_while_dead
            steps_while_dead += host.is_dead
            if steps_while_dead > 100:  # the test must fail, and not hang
                raise RuntimeError("the scan does not end")
            block(seconds)

        host.block = count_step
        start_long_scan(cluster, ("a",), 10)
        await asyncio.sleep(1)
        assert server.driver._pending_scans

        server.driver._run_pass = lambda: server.driver.fail(OSError("a failed flush"))
        await asyncio.sleep(1)
        assert host.is_dead

    simulate(scenario, 1)

    assert steps_while_dead == 0
