"""Tests that no way of deploying an edit to a cluster changes an acknowledged result.

Source: protocol §8.10.
"""

import asyncio
from itertools import count, product

import pytest

from copycat.errors import CopycatError
from copycat.raft.server.control import ServerControl
from copycat.resource import StateMachine, command, query
from copycat.testing.simulator.cluster import simulate
from copycat.testing.simulator.releases import Release
from copycat.util.class_edits import REPEAT_EDITED_ENV_VAR
from tests.raft.server.checks.diverging import status
from tests.raft.server.checks.repairs import allow_repairs as allow_repairs
from tests.raft.server.checks.repairs import by_role, driver, hand_over, marked, repairs
from tests.support.seeds import seeds

pytestmark = pytest.mark.slow


def till_class(edit):
    class Till(StateMachine, name="test.till"):
        receipts: dict[int, int] = {}  # noqa: RUF012
        ticks: int = 0

        @command
        def start(self) -> None:
            self.executor.schedule(20, self.tick, interval_ms=20)

        if edit == "harmful":

            def price(self) -> int:
                return 8

            def tick(self) -> None:
                self.ticks += 2

        elif edit == "harmless":

            def price(self) -> int:
                return 3 + 4

            def tick(self) -> None:
                self.ticks = self.ticks + 1

        else:

            def price(self) -> int:
                return 7

            def tick(self) -> None:
                self.ticks += 1

        @command
        def ring(self, number: int) -> int:
            self.receipts[number] = self.price()
            return self.receipts[number]

        @query
        def read(self) -> dict[int, int]:
            return self.receipts

    return Till


OLD, HARMFUL, HARMLESS = map(till_class, ("", "harmful", "harmless"))


class Cashier:
    """Keeps calling, and remembers its results."""

    async def start(self, cluster, *, has_timer=False):
        client = await cluster.client(session_timeout=60)
        self.till = (await client.create("till", OLD)).with_timeout(None)
        if has_timer:
            await self.till.start()
        self.told = {}
        self.task = asyncio.create_task(self.call())
        await asyncio.sleep(0.3)
        return self

    async def call(self):
        for number in count():
            self.told[number] = await self.till.ring(number)
            await asyncio.sleep(0.1)

    async def is_served(self):
        """Return whether a further call succeeds. If so, check all results."""
        before = len(self.told)
        for _ in range(40):
            await asyncio.sleep(0.2)
            if len(self.told) > before + 1:
                told = dict(self.told)
                assert told.items() <= (await self.till.read()).items()
                return True
        return False


async def stop(cluster, name, way):
    node = cluster.nodes[name]
    if way == "takeover" and cluster.leader() == name:
        await node.host.start(node.server.transfer_leadership())
    if way in ("close", "SIGTERM"):
        node.is_stopping = True
        # The signal ends the process as soon as the results are saved.
        await node.host.start(
            ServerControl(node.server).close_with_program()
            if way == "close"
            else node.server._shutdown.save_all_results()
        )
    cluster.crash(name)


async def start(cluster, name, cls):
    cluster.releases.upgrade(name, Release.of(cls))
    cluster.start(name)
    await cluster.until(lambda: driver(cluster, name), 5, "the start")


async def restart(cluster, name, way, cls):
    await stop(cluster, name, way)
    await start(cluster, name, cls)


async def wait_until_ready(cluster, name):
    await cluster.until(lambda: status(cluster, name).why_not_ready is None, 20, "readiness")


def delay_next_snapshot(cluster, name, seconds):
    taker = driver(cluster, name).snapshots.taker
    write = taker._write_next_chunks

    def write_late(began_ms):
        taker._write_next_chunks = write
        asyncio.get_running_loop().call_later(seconds, write, began_ms)

    taker._write_next_chunks = write_late


def expected_outcome(plan, way):
    """Only a leader that is killed while no other voter has its code takes the last results with it."""
    return "refused" if way in ("kill", "takeover") and plan in ("two voters", "all at once") else "kept"


PLANS = "leader last", "leader first", "two voters", "all at once", "five voters"
CELLS = [
    (plan, way, cls)
    for cls, way, plan in product((HARMFUL, HARMLESS), ("close", "kill", "SIGTERM", "takeover"), PLANS)
    if (plan, way) != ("all at once", "takeover")
]


@pytest.mark.long
@pytest.mark.nightly_after(3)
@pytest.mark.parametrize(
    ("plan", "way", "cls"), CELLS, ids=lambda each: {HARMFUL: "harmful", HARMLESS: "harmless"}.get(each)
)
@pytest.mark.parametrize("seed", seeds(2, quick=1))
def test_deployment_keeps_all_results_or_is_refused_with_steps_that_work(seed, plan, way, cls):
    async def scenario(cluster):
        cashier = await Cashier().start(cluster, has_timer=True)
        names = by_role(cluster)[:: 1 if plan == "leader first" else -1]
        if plan == "all at once":
            await asyncio.gather(*(stop(cluster, name, way) for name in names))
        for name in names:
            if plan == "all at once":
                await start(cluster, name, cls)
                continue
            await restart(cluster, name, way, cls)
            if name != names[-1]:
                await wait_until_ready(cluster, name)
                assert await cashier.is_served()
        outcome = "kept" if await cashier.is_served() else "refused"
        if outcome == "refused":
            assert all(REPEAT_EDITED_ENV_VAR in status(cluster, name).why_no_leader for name in names)
            await restart(cluster, names[-1], "close", OLD)
            assert await cashier.is_served()
            await restart(cluster, names[-1], "close", cls)
            assert await cashier.is_served()
        # A check may confirm a harmless edit just in time.
        assert outcome == expected_outcome(plan, way) or (cls, outcome) == (HARMLESS, "kept")
        await cluster.until(lambda: not marked(cluster), 20, "the end of all marks")
        cashier.task.cancel()

    members = {"two voters": 2, "five voters": 5}.get(plan, 3)
    simulate(scenario, members, resources=[OLD], options={"check_interval": 600 * (seed % 2)}, seed=seed)


@pytest.mark.parametrize("way_out", ["earlier code", "variable", "variable on a follower"])
def test_marked_members_serve_nothing_after_the_last_leader_is_killed(way_out, monkeypatch):
    async def scenario(cluster):
        till = await (await cluster.client(session_timeout=60)).create("till", OLD)
        leader, first, second = by_role(cluster)
        await restart(cluster, first, "close", HARMFUL)
        await stop(cluster, second, "close")
        assert await till.ring(1) == 7
        cluster.crash(leader)
        await start(cluster, second, HARMFUL)
        with pytest.raises(CopycatError, match=f"serves nothing.*Till.ring.*{REPEAT_EDITED_ENV_VAR}"):
            await till.with_timeout(8).read()
        for name in (first, second):  # a closing snapshot must not make a marked state look right
            await restart(cluster, name, "close", HARMFUL)
        await cluster.until(lambda: "serves nothing" in (status(cluster, first).why_no_leader or ""), 9, "a refusal")
        if way_out == "earlier code":
            await start(cluster, leader, OLD)
        else:
            monkeypatch.setenv(REPEAT_EDITED_ENV_VAR, "1")
            await restart(
                cluster,
                by_role(cluster)[0] if way_out == "variable" else ({first, second} - {cluster.leader()}).pop(),
                "close",
                HARMFUL,
            )
        assert await till.with_timeout(20).read() == {1: 7 if way_out == "earlier code" else 8}

    simulate(scenario, resources=[OLD])


def test_snapshot_keeps_the_mark_and_only_a_request_or_a_full_log_causes_one():
    async def scenario(cluster):
        till = await (await cluster.client()).create("till", OLD)
        name = by_role(cluster)[1]
        await restart(cluster, name, "close", HARMFUL)
        await till.ring(1)
        await cluster.until(lambda: marked(cluster), 5, "the mark")
        before = status(cluster, name).snapshot_index
        await asyncio.sleep(8)
        await restart(cluster, name, "close", HARMFUL)
        assert status(cluster, name).snapshot_index == before
        await cluster.until(lambda: marked(cluster), 5, "the replay")
        await cluster.nodes[name].host.start(cluster.nodes[name].server.take_snapshot())
        await restart(cluster, name, "kill", OLD)
        assert marked(cluster) == [name]
        await cluster.until(lambda: not marked(cluster), 9, "a repair")
        assert repairs(cluster)[name] == 1

    simulate(scenario, resources=[OLD], options={"check_interval": 0})


@pytest.mark.parametrize("has_timer", [False, True])
def test_leader_that_stops_after_its_followers_is_not_marked_by_the_calls_that_it_could_not_answer(has_timer):
    async def scenario(cluster):
        cashier = await Cashier().start(cluster, has_timer=has_timer)
        names = by_role(cluster)[::-1]
        for name in names:
            await stop(cluster, name, "close")
            await asyncio.sleep(0.3)
        for name in names:
            await start(cluster, name, HARMFUL)
        assert await cashier.is_served()
        cashier.task.cancel()

    simulate(scenario, resources=[OLD])


def test_last_snapshot_is_rewritten_if_only_unanswered_calls_follow_it():
    async def scenario(cluster):
        till = (await (await cluster.client(session_timeout=60)).create("till", OLD)).with_timeout(None)
        await till.ring(1)
        leader, *others = by_role(cluster)
        node = cluster.nodes[leader]
        index = await node.host.start(node.server.take_snapshot())
        cluster.crash(*others)
        call = asyncio.ensure_future(till.ring(2))
        await asyncio.sleep(0.1)
        assert driver(cluster, leader).executor.applied_index == index < status(cluster, leader).last_index
        await restart(cluster, leader, "close", HARMFUL)
        await start(cluster, others[0], HARMFUL)
        assert await asyncio.wait_for(call, 20) == 8
        assert await till.read() == {1: 7, 2: 8}

    simulate(scenario, resources=[OLD])


@pytest.mark.parametrize("updated", ["leader", "followers"])
def test_code_that_only_adds_a_method_causes_no_handover(updated):
    class Extended(OLD, name="test.till"):
        @command
        def clear(self) -> None:
            self.receipts.clear()

    async def scenario(cluster):
        cashier = await Cashier().start(cluster)
        leader, *others = by_role(cluster)
        for name in others[:1] if updated == "leader" else others:
            await restart(cluster, name, "close", Extended)
            await wait_until_ready(cluster, name)
        if updated == "leader":
            leader = others[0]
            await hand_over(cluster, leader)
        await asyncio.sleep(4)
        assert cluster.leader() == leader
        assert await cashier.is_served()
        cashier.task.cancel()

    simulate(scenario, resources=[OLD])


def test_variable_that_is_left_set_changes_no_result_of_an_orderly_deployment(monkeypatch):
    monkeypatch.setenv(REPEAT_EDITED_ENV_VAR, "1")

    async def scenario(cluster):
        cashier = await Cashier().start(cluster)
        for name in by_role(cluster)[::-1]:
            await restart(cluster, name, "close", HARMFUL)
            assert await cashier.is_served()
        cashier.task.cancel()

    simulate(scenario, resources=[OLD], options={"check_interval": 600})


def test_failed_handover_resumes_the_commands_and_keeps_the_last_updated_voter_unready(monkeypatch, caplog):
    async def scenario(cluster):
        cashier = await Cashier().start(cluster)
        leader, *others = by_role(cluster)
        with monkeypatch.context() as patch:
            for name in others:
                await restart(cluster, name, "close", HARMFUL)
                patch.setattr(cluster.nodes[name].server.memory, "repair_shortage", lambda _size: "it has no memory")
                await asyncio.sleep(2)
            await cluster.until(lambda: "cannot pass on its state" in caplog.text, 9, "a failure")
            assert await cashier.is_served()
            assert cluster.leader() == leader
            assert [status(cluster, name).why_not_ready is None for name in (leader, *others)] == [True, True, False]
        await cluster.until(lambda: cluster.leader() != leader, 30, "another attempt")
        await wait_until_ready(cluster, others[-1])
        assert await cashier.is_served()
        cashier.task.cancel()

    simulate(scenario, resources=[OLD], options={"check_interval": 600})


def test_slow_handover_and_slow_last_snapshots_have_no_time_limit():
    async def scenario(cluster):
        till = (await (await cluster.client(session_timeout=60)).create("till", OLD)).with_timeout(60)
        leader, follower = by_role(cluster)
        await restart(cluster, follower, "close", HARMFUL)
        for name, number in ((leader, 1), (follower, 2)):
            told = await till.ring(number)
            delay_next_snapshot(cluster, name, 7)
            await stop(cluster, name, "close")  # the first passes on its state, and the second has no successor
            await start(cluster, name, HARMLESS if name == follower else HARMFUL)
            assert (await till.read())[number] == told
            if name == leader:
                assert cluster.leader() == follower
                await stop(cluster, leader, "close")
                await start(cluster, leader, HARMFUL)

    simulate(scenario, 2, resources=[OLD], options={"check_interval": 0})


def test_without_repairs_marked_followers_do_not_outvote_the_leader():
    async def scenario(cluster):
        till = await (await cluster.client()).create("till", OLD)
        leader, first, second = by_role(cluster)
        await restart(cluster, first, "close", HARMFUL)
        await stop(cluster, second, "close")
        await till.ring(1)
        await start(cluster, second, HARMFUL)
        for name in cluster.nodes:
            driver(cluster, name).requests.state_checks._allows_repairs = False
        await asyncio.sleep(8)
        assert (cluster.leader(), await till.read(), {*marked(cluster)}) == (leader, {1: 7}, {first, second})

    simulate(scenario, resources=[OLD], options={"check_interval": 2})


def test_marked_learner_is_repaired_without_regular_checks():
    async def scenario(cluster):
        till = await (await cluster.client()).create("till", OLD)
        cluster.join("d", vote=False)
        await asyncio.sleep(2)
        await restart(cluster, "d", "close", HARMFUL)
        await till.ring(1)
        await cluster.until(lambda: marked(cluster), 5, "the mark")
        await cluster.nodes["d"].host.start(cluster.nodes["d"].server.take_snapshot())
        await restart(cluster, "d", "close", OLD)
        await cluster.until(lambda: not marked(cluster), 9, "a repair")
        assert repairs(cluster)["d"] == 1

    simulate(scenario, resources=[OLD], options={"check_interval": 0})


@pytest.mark.parametrize("members", [2, 3])
def test_last_leader_with_its_code_passes_on_its_state_before_it_leaves(members):
    async def scenario(cluster):
        cashier = await Cashier().start(cluster)
        leader, *others = by_role(cluster)
        for name in others:
            await restart(cluster, name, "close", HARMFUL)
        await asyncio.sleep(0.3)
        node = cluster.nodes[leader]
        await node.host.start(node.server.leave())
        assert await cashier.is_served()
        cashier.task.cancel()

    simulate(scenario, members, resources=[OLD])


@pytest.mark.parametrize("seed", [1, 2])
def test_handover_continues_after_a_follower_is_killed_in_its_repair(seed):
    async def scenario(cluster):
        cashier = await Cashier().start(cluster)
        leader, short_of_memory, killed = by_role(cluster)
        for name in (short_of_memory, killed):
            await restart(cluster, name, "close", HARMFUL)
        cluster.nodes[short_of_memory].server.memory.repair_shortage = lambda _size: "it has no memory"
        followers = driver(cluster, leader).requests.state_checks.leader_repairs
        async with asyncio.timeout(9):
            while killed not in followers.waiting_members:  # noqa: ASYNC110 – a repair is shorter than other polls
                await asyncio.sleep(0.0002)
        await restart(cluster, killed, "kill", HARMFUL)
        await cluster.until(lambda: cluster.leader() == killed, 30, "the handover")
        assert await cashier.is_served()
        cashier.task.cancel()

    simulate(scenario, resources=[OLD], options={"check_interval": 600}, seed=seed)


def test_power_loss_right_after_the_handover_leaves_an_unmarked_member():
    async def scenario(cluster):
        till = (await (await cluster.client(session_timeout=60)).create("till", OLD)).with_timeout(60)
        leader, *others = names = by_role(cluster)
        await restart(cluster, others[0], "close", HARMLESS)
        await stop(cluster, others[1], "close")
        await till.ring(1)
        await start(cluster, others[1], HARMLESS)
        for name in others:
            delay_next_snapshot(cluster, name, 15)  # longer than a handover may stall
        await cluster.until(lambda: cluster.leader() in others, 20, "the handover")
        await till.ring(2)
        cluster.crash(*names, power=True)
        for name in names:
            await start(cluster, name, OLD if name == leader else HARMLESS)
        assert await till.read() == {1: 7, 2: 7}

    simulate(scenario, resources=[OLD])
