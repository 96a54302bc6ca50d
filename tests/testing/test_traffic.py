"""Tests of the simulator's open-loop load: the workload "traffic", and the bursts at the end of a run."""

import asyncio
from dataclasses import replace
from random import Random

import pytest

from copycat.collections import DistributedMap
from copycat.testing import simulate
from copycat_trials.seeds.overload import BURSTS
from copycat_trials.seeds.run import Report, Settings, run_seed
from copycat_trials.seeds.script import Script, ScriptError, parse
from copycat_trials.seeds.shrink import shrink
from copycat_trials.workload.traffic import SteadyClient, find_lasting_backlog
from tests.canaries.search import BURST_ALONE

pytestmark = pytest.mark.simulation

TRAFFIC_SEEDS = [seed for seed in range(100) if "traffic" in Settings.of_seed(seed).work]


@pytest.mark.long
@pytest.mark.nightly
@pytest.mark.parametrize("seed", TRAFFIC_SEEDS)
def test_seed_with_traffic_passes_and_its_script_repeats_it(seed):
    report = run_seed(seed, seconds=10)

    assert not report.problems, report
    assert report.checked["traffic: no read is older than an earlier event"] > 100
    assert parse(str(Script.of(report))).run().trace == report.trace


@pytest.mark.long
def test_backlog_from_an_outage_drains_in_a_script():
    script = parse("copycat-simulation/1\nseconds 6\nwork traffic\n1 cut-power members=a,b,c until 5\n")

    report = script.run()

    assert not report.problems, report
    assert report.checked["traffic: no read is older than an earlier event"] > 100


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("members", [3, 1])
@pytest.mark.parametrize("burst", BURSTS)
def test_healthy_cluster_passes_each_burst(burst, members):
    report = run_seed(0, seconds=1, settings=Settings(**BURST_ALONE, members=members, bursts=(burst,)))

    assert not report.problems, report


@pytest.mark.slow
@pytest.mark.parametrize(
    ("obstacle", "is_found"),
    [("none", False), ("short outage", False), ("slow calls", True), ("failing calls", True), ("no mirror", True)],
)
def test_only_a_backlog_that_lasts_is_found(obstacle, is_found):
    async def scenario(cluster):
        client = await cluster.client("web")
        steady = SteadyClient(
            "web", await client.create("numbers", DistributedMap[str, int]), lambda: cluster.now, pytest.fail
        )
        call = {
            "slow calls": lambda: asyncio.sleep(2),
            "failing calls": lambda: client.get("missing", DistributedMap),
        }.get(obstacle, steady.increment)
        run = steady.offer_calls if obstacle == "no mirror" else steady.run
        calls = cluster.run_on("web", run(call, Random(0), 5))
        if obstacle == "short outage":
            cluster.later(2, cluster.pause("a"))
        backlog = await find_lasting_backlog([steady], lambda: cluster.now, lag_seconds_max=1, timeout=5)
        steady.stop()
        await calls
        return backlog

    assert ("web is" in simulate(scenario, members=1)) == is_found


def test_shrinking_keeps_only_the_burst_that_fails():
    def run(script):
        problems = ["48: a backlog did not drain"] if "queries" in script.settings.bursts else []
        return Report(seed=script.seed, settings=script.settings, problems=problems)

    script = Script(seed=0, seconds=5, settings=replace(Settings(), bursts=tuple(BURSTS)))

    assert shrink(script, run=run).settings.bursts == ("queries",)


@pytest.mark.parametrize("bursts", ["floods", "reads reads"])
def test_script_with_an_unknown_or_repeated_burst_is_rejected(bursts):
    with pytest.raises(ScriptError, match="the bursts are reads, queries"):
        parse(f"copycat-simulation/1\nbursts {bursts}\n")
