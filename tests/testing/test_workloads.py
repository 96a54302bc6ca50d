"""Tests that client workloads are checked by their recorded history, wherever they ran."""

import asyncio
from pathlib import Path

import pytest

from copycat.raft.client.options import TIMEOUT_SECONDS
from copycat.testing import SimulatedCluster, simulate
from copycat.testing.history import read
from copycat.testing.recorder import Recorder
from copycat.testing.simulator.loop import SimulatedClock
from copycat_trials.workload.rights import open_guest
from copycat_trials.workload.work import Site
from copycat_trials.workload.workload import MACHINES, Workload, judge

pytestmark = pytest.mark.simulation

KINDS = ("ledger", "value", "lock", "topic", "reads", "watch")
"""Some that make notes of every sort."""


def test_a_history_that_was_in_a_file_gets_the_same_verdict(tmp_path: Path) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        site = Site(cluster, Recorder(clock=SimulatedClock(lambda: cluster.now)), pace=0.3)
        workload = Workload(site, KINDS)
        for name in ("ann", "bob"):
            await workload.begin(name)
        await cluster.until(lambda: cluster.now > 1.5, 10, "some work")
        workload.stop()
        await cluster.until(lambda: not workload.living, 60, "calls to end")
        judges = await cluster.client()
        await workload.say_last(judges)
        await workload.conclude(judges)
        await cluster.until(workload.is_settled, 60, "events to be heard")

        found = workload.checks()
        site.recorder.history.write(tmp_path / "history.jsonl")

        assert judge(read(tmp_path / "history.jsonl"), KINDS) == found
        assert [check.name for check in found if not check.is_kept] == []

    simulate(scenario, members=1, resources=MACHINES)


def test_a_guest_that_finds_no_cluster_is_opened_again() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.client("ann")
        cluster.crash(*cluster.nodes)
        opening = asyncio.ensure_future(open_guest(cluster, "ann", "ann-guest"))
        await asyncio.sleep(2 * TIMEOUT_SECONDS)  # so the first tries were in vain
        cluster.start(*cluster.nodes)

        guest = await asyncio.wait_for(opening, 2 * TIMEOUT_SECONDS)
        assert (await guest.status())["leader"] == "a"

    simulate(scenario, members=1, resources=MACHINES)
