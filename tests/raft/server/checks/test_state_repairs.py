"""Tests of repairs, in which the leader's state replaces the differing users' state of another member.

Source: protocol §8.10.
"""

import asyncio
import itertools

import pytest

from copycat.atomic import DistributedCounter
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import SnapshotError
from copycat.io.storage.snapshots import REPLACED_STATE_AGE_MS_MIN
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.members import Change
from copycat.resource import command
from copycat.testing.simulator.cluster import SimulationError, simulate
from copycat.testing.simulator.releases import Release
from tests.raft.server.checks.diverging import (
    OPTIONS,
    Cup,
    Dice,
    open_box,
    rolls_in_dump,
    status,
    wait_for_state_check,
    wait_until_halted,
)
from tests.raft.server.checks.repairs import FIXED, OLD, by_role, deploy, driver, hand_over, repairs
from tests.raft.server.checks.repairs import allow_repairs as allow_repairs
from tests.raft.server.checks.repairs import repeat_edited as repeat_edited
from tests.raft.server.held_levels import hold_levels
from tests.support.seeds import seeds

pytestmark = pytest.mark.slow


def faces(cluster):
    """The first roll on each member."""
    hosts = [
        each for name in cluster.nodes for each in driver(cluster, name).executor.context.user_defined_hosts.values()
    ]
    return {each.machine.shown[0] for each in hosts}


def saved(cluster, name):
    return [f"{name}/{each}" for each in cluster.nodes[name].disk.list(name) if each.endswith(".replaced")]


class Customers:
    """Keeps calling, holds a lock, writes entries that expire, and watches the events through several clients."""

    async def start(self, cluster):
        client = await cluster.client(session_timeout=30)
        self.shop = (await client.create("shop", OLD)).with_timeout(None)
        self.cache = (await client.create("cache", DistributedMap)).with_timeout(None)
        self.lock = await client.create("lock", DistributedLock)
        await self.lock.lock()
        self.told, self.seen, self.is_open = [], [[] for _ in range(4)], True
        shops = [await (await cluster.client(session_timeout=30)).create("shop", OLD) for _ in self.seen]
        self.watchers = [asyncio.create_task(self.watch(*each)) for each in zip(shops, self.seen, strict=True)]
        self.caller = asyncio.create_task(self.call())
        return self

    async def watch(self, shop, seen):
        async for orders in shop.sold.watch(after=0):
            seen += orders

    async def call(self):
        while self.is_open:
            self.told.append((len(self.told), await self.shop.charge(len(self.told))))
            await self.cache.put("key", 1, ttl=1000)
            await asyncio.sleep(0.1)

    async def finish(self):
        self.is_open = False
        await self.caller
        await asyncio.sleep(1)
        for each in self.watchers:
            each.cancel()
        await self.lock.unlock()
        stored = await self.shop.orders()
        for each in [*self.seen, [order for order, _ in stored]]:
            assert each == [*range(len(self.told))]
        return stored


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize(("place", "pause", "is_orderly"), [*itertools.product((0, 1, 2), (1.5, 8), (True, False))])
@pytest.mark.parametrize("seed", seeds(3, quick=1))
@pytest.mark.usefixtures("repeat_edited")
def test_rolling_bug_fix_ends_with_one_state_and_orderly_stops_keep_all_results(seed, place, pause, is_orderly):
    async def scenario(cluster):
        customers = await Customers().start(cluster)
        leader, *names = by_role(cluster)
        names.insert(place, leader)
        for name in names:
            await asyncio.sleep(pause)
            await deploy(cluster, name, is_orderly=is_orderly)
        await wait_for_state_check(cluster)  # long before the ten minutes are over
        stored = await customers.finish()
        assert stored == customers.told or not is_orderly
        assert [status(cluster, name).check_problem for name in names] == [None] * 3

    simulate(scenario, resources=[OLD], options={"check_interval": 600}, seed=seed)


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("seed", seeds(10, quick=2))
def test_faults_at_any_point_of_a_repair_lose_no_call_and_no_event(seed):
    async def scenario(cluster):
        customers = await Customers().start(cluster)
        chooser = cluster.streams["test"]
        await deploy(cluster, by_role(cluster)[1])

        def waiting():
            return [name for name in "abc" if driver(cluster, name) and driver(cluster, name).raft.awaits_repair]

        for _ in range(6):
            name, *_ = await cluster.until(waiting, 70, "a repair", every=0.002)
            await asyncio.sleep(chooser.choice([0.01, 0.05, 0.2]) * chooser.random())
            victims = chooser.choice([name, name, driver(cluster, name).raft.leader or name, "abc"])
            if chooser.random() < 0.25:
                cluster.later(chooser.uniform(0, 3), cluster.isolate(victims[0]))
            else:
                cluster.crash(*victims, power=chooser.random() < 0.5)
                cluster.start(*victims)
            await asyncio.sleep(1)
        await asyncio.sleep(3)
        for name in "abc":
            await deploy(cluster, name)
            await asyncio.sleep(1)
        await wait_for_state_check(cluster)
        await customers.finish()

    simulate(scenario, resources=[OLD], options={"check_interval": 5}, storage={"snapshot_log_size": 16384}, seed=seed)


@pytest.mark.parametrize(
    ("rolled", "winner"), [((0, 6, 0), 0), ((6, 0, 0), 0), ((1, 2, 3), 1), ((1, 2), 1), ((1, 2, 2, 3, 3), 1)]
)
def test_quorum_wins_without_an_edit_even_after_a_restart_and_otherwise_the_leader(rolled, winner):
    async def scenario(cluster):
        _, box = await open_box(cluster)
        cluster.releases.upgrade(by_role(cluster)[-1])
        await box.count()
        by_name = dict(zip(by_role(cluster), rolled, strict=True))
        await box.roll(**by_name)
        await wait_for_state_check(cluster)
        assert faces(cluster) == {winner}
        await asyncio.sleep(2)
        for name, face in by_name.items():
            assert [rolls_in_dump(cluster, name, each) for each in saved(cluster, name)] == [[face]] * (face != winner)
            assert ("states_differ" in [each.name for each in status(cluster, name).problems]) == (face != winner)

    simulate(scenario, len(rolled), resources=[Dice], options=OPTIONS)


@pytest.mark.parametrize("case", ["follows", "leads", "stops", "goes back"])
def test_one_member_with_edited_code_changes_no_result_and_does_not_keep_the_leadership(case):
    async def scenario(cluster):
        shop = await (await cluster.client()).create("shop", OLD)
        canary = by_role(cluster)[1]
        await deploy(cluster, canary)
        await wait_for_state_check(cluster)
        if case in ("leads", "stops"):
            await hand_over(cluster, canary)
        told = await shop.charge(1)
        assert told == (102 if case in ("leads", "stops") else 101)
        if case in ("stops", "goes back"):
            await deploy(cluster, canary, cls=OLD)
        if case in ("follows", "goes back"):
            leader = cluster.nodes[await cluster.elected()]
            await cluster.level()
            await leader.host.start(leader.server.transfer_leadership(canary))
        await wait_for_state_check(cluster)
        assert await shop.orders() == [(1, told)]
        assert cluster.leader() != canary or case in ("stops", "goes back")

    simulate(scenario, resources=[OLD], options={"check_interval": 5})


@pytest.mark.parametrize("level", [Level.RELEASE_1_0 - 1, Level.RELEASE_1_0])
@pytest.mark.parametrize("case", ["edited code leads", "earlier code leads", "both go back"])
def test_code_that_has_computed_the_results_outvotes_a_quorum(case, level, monkeypatch):
    hold_levels(monkeypatch, level)

    async def scenario(cluster):
        shop = await (await cluster.client()).create("shop", OLD)
        _, *others = by_role(cluster)
        for name in others:
            await deploy(cluster, name)
        await wait_for_state_check(cluster)
        if case == "edited code leads" and cluster.leader() not in others:
            await hand_over(cluster, others[0])
        told = await shop.charge(1)
        await cluster.level()
        for name in others if case == "both go back" else ():
            await deploy(cluster, name, cls=OLD)
            await cluster.level()
        await wait_for_state_check(cluster)
        assert await shop.orders() == [(1, told)]

    simulate(scenario, resources=[OLD], options={"check_interval": 5})


@pytest.mark.parametrize("place", [1, 2])
def test_earlier_code_leads_until_its_last_member_stops(place):
    async def scenario(cluster):
        await (await cluster.client()).create("shop", OLD)
        names = by_role(cluster)
        await deploy(cluster, names.pop(place))
        await wait_for_state_check(cluster)
        await deploy(cluster, names[0])
        assert await cluster.elected() == names[1]

    simulate(scenario, resources=[OLD], options={"check_interval": 5})


def test_edit_does_not_explain_a_difference_that_recurs_with_the_same_code():
    draws = itertools.count()

    class Erratic(OLD, name="test.shop"):
        @command
        def charge(self, order: int) -> int:
            return self.record(order, next(draws))

    async def scenario(cluster):
        customers = await Customers().start(cluster)
        for name in "abc":
            await deploy(cluster, name, cls=Erratic)
            await asyncio.sleep(1)
        await asyncio.sleep(16)
        assert "No edit" in status(cluster, by_role(cluster)[1]).check_problem
        await customers.finish()

    simulate(scenario, resources=[OLD], options={"check_interval": 5})


@pytest.mark.parametrize(
    ("bytes_max", "cls", "is_checked"), [(1 << 20, OLD, True), (10, OLD, False), (10, FIXED, True)]
)
def test_restart_of_a_large_state_leads_to_a_check_only_after_an_edit(bytes_max, cls, is_checked, monkeypatch):
    monkeypatch.setattr("copycat.raft.server.checks.state_checks.UNEDITED_CHECK_BYTES_MAX", bytes_max)

    async def scenario(cluster):
        await (await (await cluster.client()).create("shop", OLD)).charge(1)
        await asyncio.sleep(3)
        await deploy(cluster, by_role(cluster)[1], cls=cls)
        await asyncio.sleep(6)
        assert bool(status(cluster, cluster.leader()).checked_index) == is_checked

    simulate(scenario, resources=[OLD], options={"check_interval": 600, "observer": None})


@pytest.mark.parametrize(("age_ms", "kept"), [(REPLACED_STATE_AGE_MS_MIN, [0, 1, 4]), (1, [2, 3, 4])])
def test_repair_names_the_attribute_and_keeps_few_files(age_ms, kept, caplog, monkeypatch):
    monkeypatch.setattr("copycat.io.storage.snapshots.REPLACED_STATE_AGE_MS_MIN", age_ms)

    async def scenario(cluster):
        cup = await (await cluster.client()).create("cup", Cup)
        name = by_role(cluster)[1]
        paths = []
        for _ in range(5):
            await cup.roll({name: 6})
            await wait_for_state_check(cluster)
            paths.append(max(saved(cluster, name)))
        assert repairs(cluster)[name] == 5
        assert sorted(saved(cluster, name)) == [paths[each] for each in kept]

    simulate(scenario, resources=[Cup], options=OPTIONS)
    assert "resource 'cup' of type 'test.cup' version 1 (self.shown). No edit" in caplog.text


@pytest.mark.long
@pytest.mark.nightly
@pytest.mark.parametrize("outvotes_leader", [False, True])
def test_class_that_always_differs_is_repaired_ever_less_often(outvotes_leader):
    async def scenario(cluster):
        _, box = await open_box(cluster)
        end = cluster.now + 130
        while cluster.now < end:
            await box.roll(**({await cluster.elected(): 1} if outvotes_leader else {"a": 1, "b": 2}))
            await asyncio.sleep(0.3)
        assert 2 <= max(repairs(cluster).values()) <= 9

    simulate(scenario, resources=[Dice], options={"check_interval": 0.2})


@pytest.mark.parametrize(
    ("place", "hook", "said"),
    [(0, "take", "cannot take a snapshot"), (1, "take", "cannot be saved"), (1, "restore", "cannot load the leader's")],
)
def test_member_that_cannot_be_repaired_reports_it_keeps_serving_and_starts_again(place, hook, said, monkeypatch):
    def restore(self, parts):
        self.shown = list(parts)
        assert self.shown[:1] != [0], "another schema"

    def refuse(_header):
        raise SnapshotError("it cannot be stored")

    async def scenario(cluster):
        _, box = await open_box(cluster)
        names = by_role(cluster)
        with monkeypatch.context() as patch:
            if hook == "restore":
                patch.setattr(Dice, "restore", restore)
            else:
                patch.setattr(driver(cluster, names[place]).snapshots._files.store, "start_writing", refuse)
            await box.roll(**{names[1]: 6})
            await cluster.until(lambda: said in (status(cluster, names[1]).check_problem or ""), 5, "a report")
            await box.roll()
            await cluster.level()
            cluster.releases.upgrade(names[1])
            await cluster.level()
        await wait_for_state_check(cluster)
        assert faces(cluster) == {0}

    simulate(scenario, resources=[Dice], options=OPTIONS)


def test_commands_commit_while_both_followers_receive_a_large_state():
    async def scenario(cluster):
        _, box = await open_box(cluster)
        leader, *others = by_role(cluster)
        for _ in range(10):
            await box.roll(**{leader: "x" * 100_000, others[0]: 1})
        for name in others:
            cluster.slow_link(leader, name, 0.005, 300_000)
        await cluster.until(lambda: all(driver(cluster, each).raft.role.incoming_snapshot for each in others), 9, "it")
        for _ in range(3):
            await box.roll()
        assert all(driver(cluster, each).raft.awaits_repair for each in others)
        await wait_for_state_check(cluster)

    simulate(scenario, resources=[Dice], options={"check_interval": 3})


def test_difference_still_halts_in_a_cluster_without_users_classes():
    async def scenario(cluster):
        client = await cluster.client()
        await (await client.create("count", DistributedCounter)).add()
        await cluster.level()
        name = by_role(cluster)[1]
        [*driver(cluster, name).executor.machines.hosts.values()][-1].machine._number += 1
        await wait_until_halted(cluster, name)

    simulate(scenario, options=OPTIONS)


@pytest.mark.parametrize("has_quorum", [True, False])
def test_below_the_level_a_minority_halts_but_never_all_members(has_quorum, monkeypatch):
    hold_levels(monkeypatch, Level.STATE_REPAIRS - 1)

    async def scenario(cluster):
        _, box = await open_box(cluster)
        await box.roll(a=1, b=0 if has_quorum else 2)
        await wait_until_halted(cluster, *("a" if has_quorum else ""))
        assert has_quorum or "needs feature level" in status(cluster, cluster.leader()).check_problem
        await box.roll()

    simulate(scenario, resources=[Dice], options=OPTIONS)


def test_users_simulation_fails_instead_of_repairing(monkeypatch):
    async def scenario(cluster):
        _, box = await open_box(cluster)
        await box.roll(a=1)
        await asyncio.sleep(10)

    monkeypatch.undo()
    with pytest.raises(SimulationError, match="DivergenceError"):
        simulate(scenario, resources=[Dice], options=OPTIONS)


def test_busy_sole_member_keeps_its_results_and_new_members_repeat_no_old_call():
    async def scenario(cluster):
        customers = await Customers().start(cluster)
        await asyncio.sleep(1)
        mend = cluster.slow_disk("a", 0.1)
        await deploy(cluster, "a")
        mend()
        for name in "bc":
            await asyncio.sleep(3)
            cluster.releases.upgrade(name, Release.of(FIXED))
            cluster.join(name)
        await asyncio.sleep(3)
        await wait_for_state_check(cluster)
        assert await customers.finish() == customers.told
        assert not any(repairs(cluster).values())

    simulate(scenario, 1, resources=[OLD], options=OPTIONS)


def test_member_without_memory_for_a_repair_reports_that_and_keeps_serving(monkeypatch):
    async def scenario(cluster):
        _, box = await open_box(cluster)
        name = by_role(cluster)[1]
        with monkeypatch.context() as patch:
            patch.setattr(cluster.nodes[name].server.memory, "repair_shortage", lambda _size: "it lacks 9 MiB")
            await box.roll(**{name: 6})
            await asyncio.sleep(5)
            assert "cannot be repaired, because it lacks 9 MiB" in status(cluster, name).check_problem
            assert "states_differ" in [each.name for each in status(cluster, name).problems]
            await box.roll()
            await cluster.level()
            assert faces(cluster) == {0, 6}
        await wait_for_state_check(cluster)
        assert faces(cluster) == {0}

    simulate(scenario, resources=[Dice], options=OPTIONS)


@pytest.mark.parametrize("winner", [0, 1])
def test_operator_chooses_the_winner_by_a_transfer_before_removing_a_lost_voter(winner):
    async def scenario(cluster):
        _, box = await open_box(cluster)
        *names, lost = by_role(cluster)
        cluster.crash(lost)
        await box.roll(**{names[1]: 1})
        await cluster.until(lambda: "must report" in (status(cluster, names[0]).check_problem or ""), 9, "a report")

        if names[winner] != cluster.leader():
            await hand_over(cluster, names[winner])
        cluster.membership.request_change_if_safe(Change.REMOVE, lost)
        await cluster.until(lambda: driver(cluster, names[1 - winner]).requests.state_checks.repairs.count, 9, "repair")

        for name in names:
            (host,) = driver(cluster, name).executor.context.user_defined_hosts.values()
            assert host.machine.shown == [winner]

    simulate(scenario, resources=[Dice], options=OPTIONS)


def test_learner_is_repaired_and_never_wins():
    async def scenario(cluster):
        _, box = await open_box(cluster)
        for name in "bc":
            cluster.join(name, vote=False)
            await asyncio.sleep(3)
        await box.roll(b=6, c=6)
        await wait_for_state_check(cluster)
        assert (faces(cluster), repairs(cluster)) == ({0}, {"a": 0, "b": 1, "c": 1})

    simulate(scenario, 1, resources=[Dice], options=OPTIONS)


def test_damaged_built_in_resource_stays_in_the_status_although_an_edit_explains_the_repair():
    async def scenario(cluster):
        client = await cluster.client()
        shop = await client.create("shop", OLD)
        await (await client.create("count", DistributedCounter)).add()
        name = by_role(cluster)[1]
        await deploy(cluster, name)
        await cluster.level()
        [*driver(cluster, name).executor.machines.hosts.values()][-1].machine._number += 1
        for order in range(2):
            await shop.charge(order)
            await wait_for_state_check(cluster)
        assert repairs(cluster)[name] == 2
        assert "'count'" in status(cluster, name).check_problem
        assert "different code. That has changed a built-in resource" in status(cluster, name).check_problem

    simulate(scenario, resources=[OLD], options={"check_interval": 5})


def test_without_marks_a_difference_is_a_problem_only_if_the_deciding_member_stays_away(monkeypatch):
    hold_levels(monkeypatch, Level.RELEASE_1_0 - 1)

    async def scenario(cluster):
        shop = await (await cluster.client()).create("shop", OLD)
        _, edited, away = by_role(cluster)
        await deploy(cluster, edited)
        await hand_over(cluster, edited)
        cluster.crash(away)
        await shop.charge(1)
        await asyncio.sleep(10)
        assert status(cluster, edited).check_problem is None
        await cluster.until(lambda: status(cluster, edited).check_problem, 70, "a report", every=1)

    simulate(scenario, resources=[OLD], options={"check_interval": 5})


def test_repairs_do_not_repeat_the_warning_of_edited_code(caplog):
    async def scenario(cluster):
        shop = await (await cluster.client()).create("shop", OLD)
        name = by_role(cluster)[1]
        await deploy(cluster, name)
        await wait_for_state_check(cluster)
        cluster.slow_disk(name, 0.4)
        while repairs(cluster)[name] < 3:
            await shop.charge(1)
            await asyncio.sleep(0.5)

    simulate(scenario, resources=[OLD], options={"check_interval": 5})
    assert caplog.text.count("the code of Shop.charge") == 1
