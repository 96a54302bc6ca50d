"""Runs the simulator's random seeds while members keep differing in a user's class, and repairing each other.

The workloads on built-in resources keep all their checkers, and share their sessions with that class.

Source: protocol §8.10.
"""

import asyncio
from collections import Counter
from dataclasses import replace
from functools import partial, partialmethod
from random import Random

import pytest

from copycat.collections import DistributedMap
from copycat.errors import ApplicationError
from copycat.raft.server import state_checks
from copycat.raft.server.state_repairs import StateRepairs
from copycat.resource import EventStream, StateMachine, command
from copycat.testing.simulator.invariants import Invariants
from copycat.testing.simulator.loop import Host
from copycat.testing.simulator.releases import Release
from copycat_trials.faults import FAULTS
from copycat_trials.nemesis import FaultArgumentPicker, Nemesis, random_fault_names
from copycat_trials.seeds import run
from copycat_trials.seeds.settings import Settings
from copycat_trials.workload.work import ResourceWorkload
from copycat_trials.workload.workload import ALL_WORKLOADS, MACHINES
from tests.seeds import seeds

pytestmark = pytest.mark.slow

FAULT_SECONDS = 15.0
EFFECTS = ("value", "event", "events", "timer", "error", "transaction")
WORK = ("queue", "expiry", "transactions", "watch", "topic", "map", "election", "workers", "byte-quotas", "guards")
FAULTS_DURING_REPAIRS = ("hand-over", "remove", "change-vote", "join")


def drifting_class(*, is_edited):
    class Drifting(StateMachine, name="test.drifting"):
        total: int = 0
        changed = EventStream[int]()

        if is_edited:

            @command
            def act(self, effect: str, where: list[str]) -> None:
                self.cause(effect, where, "new")

        else:

            @command
            def act(self, effect: str, where: list[str]) -> None:
                self.cause(effect, where, "old")

        def cause(self, effect: str, where: list[str], release: str) -> None:
            """Have `effect` only on the members or the release named in `where`."""
            if release not in where and Host.current().name not in where:
                return
            if effect == "value":
                self.total += 1
            elif effect == "event":
                self.changed.publish(1)
            elif effect == "events":  # several frames, if the seed has lowered their size
                for _ in range(5):
                    self.executor.publish(self.commit.session, 1 << 20, 1, b"x" * 100)
            elif effect == "timer":
                self.executor.schedule(300, self.ring)
            else:
                raise ValueError("refused")

        def ring(self) -> None:
            pass

    return Drifting


OLD, NEW = drifting_class(is_edited=False), drifting_class(is_edited=True)


class DriftWorkload(ResourceWorkload):
    path = "drift"
    effects = EFFECTS
    places = ()

    async def run_client(self, name, client, rng):
        drifting = await self.create(client, self.path, OLD)
        receipts = await self.create(client, "receipts", DistributedMap)
        watch = await self.retry_until_success(lambda: drifting.changed.watch().__aenter__())

        async def with_receipt(where, transaction):
            transaction.submit(drifting, OLD.act("error", where))
            transaction.use(receipts).put(name, rng.random())

        async def act():
            effect, where = rng.choice(self.effects), [each for each in self.places if rng.random() < 0.5]
            try:
                if effect == "transaction":
                    await client.transaction(partial(with_receipt, where))
                else:
                    await drifting.act(effect, where)
            except ApplicationError:
                await receipts.put(name, 0, ttl=5)

        await self.repeat(rng, lambda _: self.call_and_count_outcome(act), share=2)
        await watch.close()

    @classmethod
    def check_history(cls, history):
        return ()


def drivers(cluster):
    return {name: node.server.driver for name, node in cluster.nodes.items() if node.server and node.server.driver}


async def deploy_back_and_forth(cluster, rng):
    releases = [Release.of(*MACHINES, each) for each in (OLD, NEW, NEW)]
    while True:
        name = rng.choice(cluster.there())
        if cluster.nodes[name].may_start and cluster.nodes[name].is_up:
            if rng.random() < 0.5:
                cluster.stop(name)
                await asyncio.sleep(2)
            cluster.releases.upgrade(name, rng.choice(releases))
        await asyncio.sleep(rng.uniform(1, 6))


async def disturb_repairs(cluster, nemesis, rng):
    while True:
        await asyncio.sleep(0.01)
        if not (waiting := [name for name, each in drivers(cluster).items() if each.raft.awaits_repair]):
            continue
        await asyncio.sleep(rng.choice((0.01, 0.05, 0.3)) * rng.random())
        name = rng.choice([*waiting, cluster.leader()])
        match rng.randrange(8):
            case 0:
                cluster.crash(name, power=rng.random() < 0.5)
                cluster.later(2 * rng.random(), cluster.revive, name)
            case 1:
                cluster.later(3 * rng.random(), cluster.isolate(name))
            case 2:
                cluster.later(2, cluster.slow_disk(name, 0.1))
            case 3 if name in drivers(cluster) and cluster.nodes[name].host.is_running:
                cluster.nodes[name].host.call(drivers(cluster)[name].requests.state_checks.repairs.give_up, "of a test")
            case 4:
                cluster.later(4, cluster.slow_link(cluster.leader(), waiting[0], 0.02, 10_000))
            case 5 | 6:
                nemesis._try_inject(FaultArgumentPicker(cluster, rng, 1.0), rng.choice(FAULTS_DURING_REPAIRS))
        await asyncio.sleep(1)


async def play(settings, rng, cluster, workload):
    cluster.invariants.should_test_snapshot_restores = False
    drift = workload.workloads["drift"]
    drift.effects = rng.sample(EFFECTS, rng.randint(1, 4))
    for number in range(settings.clients):
        await workload.start_client(f"client-{number + 1}", session_timeout=settings.session_timeout)
    nemesis = Nemesis(cluster, FAULTS)
    names = random_fault_names(rng, settings.faults)
    nemesis.start_random(rng, names, pause=2 * settings.fault_pause, length=min(4, settings.fault_length))
    tasks = [asyncio.create_task(disturb_repairs(cluster, nemesis, rng))]
    drift.places = rng.choice((("old", "new"), "abcdefg"))
    if "new" in drift.places:
        tasks.append(asyncio.create_task(deploy_back_and_forth(cluster, rng)))
    end = cluster.now + FAULT_SECONDS
    try:
        await cluster.until(lambda: cluster.now >= end, 2 * FAULT_SECONDS, "the end of the faults", every=0.25)
    finally:
        nemesis.stop()
        for task in tasks:
            assert task.cancel(), task.exception()
    drift.places = ()
    await run.heal_and_restart(cluster)
    await asyncio.sleep(3)  # for the calls that are still on their way
    last = max(each.raft.log.last_index for each in drivers(cluster).values())

    def agree():
        found = drivers(cluster).values()
        return len(found) == 1 or all(each.requests.state_checks.checked_index > last for each in found)

    await cluster.until(agree, 40, "all members to agree")
    cluster.problems += await run.finish_and_check(cluster, workload, settings)


def run_campaign(seed):
    """Return the report of one seed, and how many repairs began and finished."""
    rng = Random(f"{seed}/repairs")
    drawn = Settings.draw(rng).with_random_knobs_and_intervals(rng)
    settings = replace(
        drawn,
        members=rng.choice((2, 3, 3, 3, 5)),
        forming=0.0,
        former=0,
        clients=3,
        pace=1.5,
        work=("drift", "lock", *rng.sample(WORK, 2)),
        faults=tuple(each for each in drawn.faults if each != "forget") or ("kill",),  # restarts would hide that loss
        check_interval=rng.choice((0.5, 1.0, 3.0)),
    )
    counts = Counter()

    def counting(repairs, method, *arguments, **named):
        before = repairs._repair, repairs.count
        method(repairs, *arguments, **named)
        counts.update(begun=repairs._repair not in (before[0], None), finished=repairs.count - before[1])

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Invariants, "allows_repairs", True)
        patch.setattr(run, "MACHINES", (*MACHINES, OLD))
        patch.setattr(Settings, "stable_leader_seconds", 1.0)
        patch.setitem(ALL_WORKLOADS, "drift", DriftWorkload)
        patch.setattr(state_checks, "EXTRA_CHECK_MS", 500)
        patch.setattr(state_checks, "REPAIR_PAUSE_MS_MAX", 500)
        for name in ("begin", "on_snapshot_installed"):
            patch.setattr(StateRepairs, name, partialmethod(counting, getattr(StateRepairs, name)))
        return run.run_scenario(run.Report(seed=seed, settings=settings), partial(play, settings, rng)), counts


@pytest.mark.parametrize("seed", [*seeds(40, quick=3), 516])  # in 516, timers of the class crowd those of a queue
def test_built_in_resources_stay_correct_and_no_member_halts_while_users_state_is_repaired(seed):
    report, _ = run_campaign(seed)
    assert not report.problems, report
