"""Deploys releases of a class to a simulated cluster."""

import asyncio

from copycat.testing import simulate
from copycat.testing.simulator.releases import Release

IMPORTS = "from copycat.resource import StateMachine, command, query\n"

WAIT_SECONDS = 8  # the simulated `level_after`


def edited(source, changes):
    for old, new in changes.items():
        assert old in source
        source = source.replace(old, new)
    return source


def simulate_releases(scenario, *classes, members=3, **options):
    # The simulator's observer expects all members to have the same class.
    simulate(scenario, members, resources=classes, quiet_ms=WAIT_SECONDS * 1000, options={"observer": None}, **options)


async def deploy(cluster, *classes, names=None, gracefully=False, **options):
    for name in names or cluster.nodes:
        if gracefully:
            cluster.stop(name)
            await asyncio.sleep(2)
        cluster.crash(name)
        cluster.releases.upgrade(name, Release.of(*classes, **options))
        cluster.start(name)
        await asyncio.sleep(3)


async def wait_for_version(cluster, version):
    await cluster.until(lambda: {*cluster.releases.in_force("Bank")} == {version}, 2 * WAIT_SECONDS, "the version")
