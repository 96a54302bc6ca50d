"""Tests that a member of a cluster keeps its role and its sessions while it pickles a large state."""

import asyncio
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest

from copycat.coordination import DistributedLock
from copycat.errors import SnapshotError
from copycat.io.exact import pickles
from copycat.raft.client.options import ServerSelection
from copycat.raft.machine.tables import run_to_completion
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.raft.protocol.rights import UNKNOWN_CALLER
from copycat.raft.protocol.wire import encode_msgpack
from copycat.resource import StateMachine, command, query
from copycat.testing.simulator.cluster import simulate
from copycat.testing.simulator.invariants import Invariants
from copycat.testing.simulator.loop import Host
from copycat.util.long_steps import StepTimer
from copycat_trials.seeds.run import run_seed
from copycat_trials.seeds.settings import Settings
from tests.raft.server.checks.diverging import wait_for_state_check
from tests.raft.server.checks.repairs import by_role, deploy, driver, repairs
from tests.support.seeds import seeds

pytestmark = pytest.mark.slow


class Ledger:
    cents = reads = 0

    def __getstate__(self):
        Ledger.on_pickle()
        return vars(self)

    def __setstate__(self, state):
        Ledger.on_unpickle()
        vars(self).update(state)

    on_pickle = on_unpickle = staticmethod(lambda: None)


def bank_class(edit=""):
    class Bank(StateMachine, name="test.bank", pickle=True):
        items: list = []  # noqa: RUF012

        @command
        def start(self) -> None:
            self.items = [bytes(64 << 10), Ledger()]  # an inspection ends before it reaches the ledger

        if edit == "fee":

            def add(self) -> None:
                self.items[-1].cents += 90

        elif edit == "harmless":

            def add(self) -> None:
                self.items[-1].cents = 100 + self.items[-1].cents

        else:

            def add(self) -> None:
                self.items[-1].cents += 100

        @command
        def deposit(self) -> None:
            self.add()

        @query
        def balance(self) -> int:
            self.items[-1].reads += 1  # copycat: ignore
            return self.items[-1].cents

    return Bank


OLD = bank_class()


@pytest.fixture(autouse=True)
def configure(monkeypatch):
    monkeypatch.setattr(Invariants, "allows_repairs", True)
    monkeypatch.setattr("copycat.raft.server.storage.forks.STATE_BYTES_MIN", 64 << 10)
    monkeypatch.setattr("copycat.testing.simulator.node.CHUNK_BYTES", 64 << 10)


def slow_down(monkeypatch, cluster, hook, seconds):
    """Make a hook of the ledger occupy the worker or the event loop that calls it, and count as slow already."""
    busy_seconds = [0.0]  # a simulated job takes no time on the host's clock
    monkeypatch.setattr(
        "copycat.raft.machine.pickled_state.StepTimer",
        lambda measured, clock: StepTimer(measured, lambda: clock() + busy_seconds[0]),
    )
    for name in cluster.nodes:
        for host in driver(cluster, name).executor.context.user_defined_hosts.values():
            host.user_state.step_seconds["dump" if hook == "on_pickle" else "load", "items"] = seconds

    def occupy():
        host = Host.current()
        workers = [each for node in cluster.nodes.values() for each in node._disk_workers if each.is_running_job]
        for each in workers:
            each.stalled_until = host.loop.now + seconds
        if workers:
            busy_seconds[0] += seconds
        else:
            host.block(seconds)

    monkeypatch.setattr(Ledger, hook, occupy)


def ledger(cluster, name):
    (host,) = driver(cluster, name).executor.context.user_defined_hosts.values()
    return host.machine.items[-1]


async def opened(cluster):
    """Return a bank, and a task that holds a lock and makes calls until it loses that lock."""
    client = await cluster.client(session_timeout=5)
    bank = (await client.create("bank", OLD)).with_timeout(None)
    lock = await client.create("lock", DistributedLock)
    await bank.start()

    async def work():
        async with lock.hold():
            while True:
                await bank.deposit()
                await bank.balance()
                await asyncio.sleep(0.5)

    holder = asyncio.create_task(work())
    await asyncio.sleep(5)  # for the early snapshots
    return bank, holder


async def stop(holder):
    assert not holder.done()
    holder.cancel()
    await asyncio.wait([holder])


def take_snapshot(cluster, name):
    node = cluster.nodes[name]
    return node.host.start(node.server.take_snapshot())


@pytest.mark.parametrize("hook", ["on_pickle", "on_unpickle"])
def test_snapshot_costs_no_election_and_no_lock(monkeypatch, hook):
    async def scenario(cluster):
        _, holder = await opened(cluster)
        slow_down(monkeypatch, cluster, hook, 6)
        leader = cluster.leader()
        term, began = cluster.term(leader), cluster.now
        await take_snapshot(cluster, leader)
        assert cluster.now > began + 6
        await asyncio.sleep(1)
        assert cluster.term(leader) == term
        await stop(holder)

    simulate(scenario, resources=[OLD])


@pytest.mark.nightly_after(4)
@pytest.mark.long
@pytest.mark.parametrize(("edit", "seconds"), [("harmless", 1.5), ("harmless", 6), ("fee", 6)])
@pytest.mark.parametrize("seed", seeds(3, quick=1))
def test_rolling_edit_ends_with_one_state(monkeypatch, seed, edit, seconds):
    new = bank_class(edit)

    async def scenario(cluster):
        _, holder = await opened(cluster)
        slow_down(monkeypatch, cluster, "on_pickle", seconds)
        term = cluster.term(cluster.leader())
        for name in reversed(by_role(cluster)):
            await deploy(cluster, name, cls=new)
            await asyncio.sleep(cluster.streams["test"].uniform(2, 15))
        await wait_for_state_check(cluster, seconds=90)
        await stop(holder)
        await cluster.level()
        assert len({ledger(cluster, name).cents for name in cluster.nodes}) == 1
        assert cluster.term(cluster.leader()) <= term + 3

    simulate(scenario, resources=[OLD], options={"check_interval": 20}, seed=seed)


def test_commands_run_between_the_repairs_of_a_canary(monkeypatch):
    async def scenario(cluster):
        _, holder = await opened(cluster)
        slow_down(monkeypatch, cluster, "on_pickle", 6)
        leader, canary, _ = by_role(cluster)
        await deploy(cluster, canary, cls=bank_class("harmless"))
        await cluster.until(lambda: repairs(cluster)[canary], 20, "a repair")
        await asyncio.sleep(2)
        assert not driver(cluster, leader).is_scanning
        await stop(holder)

    simulate(scenario, resources=[OLD], options={"check_interval": 20})


@pytest.mark.parametrize("fault", ["crash", "pause"])
@pytest.mark.parametrize("seed", seeds(3, quick=1))
def test_leader_that_fails_while_it_pickles_is_replaced_by_a_member_that_is_ready(monkeypatch, seed, fault):
    async def scenario(cluster):
        bank, holder = await opened(cluster)
        slow_down(monkeypatch, cluster, "on_pickle", 10)
        leader, busy, ready = by_role(cluster)
        for name in leader, busy:
            driver(cluster, name).snapshots.taker.request_snapshot()
        await asyncio.sleep(2)
        getattr(cluster, fault)(leader)
        await cluster.until(lambda: driver(cluster, ready).raft.is_ready_leader, 1.5, "the election")
        await bank.deposit()
        await stop(holder)
        cluster.heal()

    simulate(scenario, resources=[OLD], seed=seed)


@pytest.mark.parametrize("consistency", ConsistencyLevel)
def test_no_query_or_inspection_runs_beside_the_pickler(monkeypatch, consistency):
    async def scenario(cluster):
        bank, holder = await opened(cluster)
        await stop(holder)
        readers = [await (await cluster.client(selection=each)).create("bank", OLD) for each in ServerSelection]
        slow_down(monkeypatch, cluster, "on_pickle", 3)
        await bank.deposit()
        await cluster.level()
        snapshots = [take_snapshot(cluster, name) for name in cluster.nodes]
        await asyncio.sleep(0.05)
        inspected = []
        monkeypatch.setattr("copycat.raft.machine.user_state.UserState.inspect", lambda *given: inspected.append(given))
        before = [ledger(cluster, name).reads for name in cluster.nodes]
        results = asyncio.gather(*(each.with_consistency(consistency).balance() for each in readers))
        await asyncio.sleep(2)
        assert [ledger(cluster, name).reads for name in cluster.nodes] == before
        assert not inspected
        assert len({*await results}) == 1
        await asyncio.gather(*snapshots)

    simulate(scenario, resources=[OLD])


@pytest.mark.parametrize("hook", ["on_pickle", "on_unpickle"])
def test_error_on_the_thread_fails_only_the_snapshot(monkeypatch, hook):
    async def scenario(cluster):
        bank, holder = await opened(cluster)
        slow_down(monkeypatch, cluster, hook, 0.3)
        with monkeypatch.context() as patch:
            patch.setattr(Ledger, hook, lambda: 1 / 0)
            with pytest.raises(SnapshotError, match="division by zero"):
                await take_snapshot(cluster, cluster.leader())
        await bank.deposit()
        await take_snapshot(cluster, cluster.leader())
        await stop(holder)

    simulate(scenario, resources=[OLD])


def test_routine_snapshot_leaves_the_calls_to_another_leader(monkeypatch):
    async def scenario(cluster):
        bank, holder = await opened(cluster)
        await stop(holder)
        await bank.deposit()
        slow_down(monkeypatch, cluster, "on_pickle", 10)
        driver(cluster, cluster.leader()).snapshots.taker.request_early_snapshot()
        await asyncio.sleep(0.5)
        await bank.with_timeout(5).deposit()

    simulate(scenario, resources=[OLD])


def test_event_loop_waits_for_a_step_that_takes_too_long(monkeypatch):
    async def scenario(cluster):
        _, holder = await opened(cluster)
        slow_down(monkeypatch, cluster, "on_pickle", 1000)
        began = cluster.now
        await take_snapshot(cluster, cluster.leader())  # a simulated worker finishes as soon as the loop waits for it
        assert 29 < cluster.now - began < 35
        monkeypatch.setattr(Ledger, "on_pickle", lambda: None)
        await stop(holder)

    simulate(scenario, resources=[OLD])


@pytest.mark.parametrize("hook", ["on_pickle", "on_unpickle"])
def test_object_that_refuses_the_thread_is_pickled_on_the_event_loop(monkeypatch, hook):
    async def scenario(cluster):
        _, holder = await opened(cluster)
        leader = driver(cluster, cluster.leader())
        slow_down(monkeypatch, cluster, hook, 1)
        monkeypatch.setattr(Ledger, hook, lambda: leader.raft.is_in_long_step and 1 / 0)
        await take_snapshot(cluster, cluster.leader())
        assert not any(each.user_state.problems for each in leader.executor.context.user_defined_hosts.values())
        await stop(holder)

    simulate(scenario, resources=[OLD])


def test_member_that_cannot_start_a_thread_pickles_on_its_event_loop(monkeypatch):
    def refuse():
        raise RuntimeError("can't start new thread")

    async def scenario(cluster):
        _, holder = await opened(cluster)
        slow_down(monkeypatch, cluster, "on_pickle", 0.3)
        driver(cluster, cluster.leader()).long_steps._new_worker = refuse
        await take_snapshot(cluster, cluster.leader())
        await stop(holder)

    simulate(scenario, resources=[OLD])


def test_stale_read_waits_for_the_pickler_only_if_it_addresses_a_users_class(monkeypatch):
    async def scenario(cluster):
        _, holder = await opened(cluster)
        slow_down(monkeypatch, cluster, "on_pickle", 3)
        member = driver(cluster, cluster.leader())
        snapshot = take_snapshot(cluster, cluster.leader())
        await asyncio.sleep(1)
        waits = []
        client = SimpleNamespace(caller=UNKNOWN_CALLER)
        with monkeypatch.context() as patch:
            patch.setattr(member.long_steps, "wait", lambda: waits.append(target))
            for target in member.executor.machines.hosts:
                member.requests.answer_stale_reads(client, [encode_msgpack([target, 0, 0])], 0)
        assert waits == [*member.executor.context.user_defined_hosts]
        await snapshot
        await stop(holder)

    simulate(scenario, resources=[OLD])


def record_threads(monkeypatch, cluster, name):
    """Return a list that receives "dump" or "trial" for each step that a member gives to a thread."""
    runner = driver(cluster, name).long_steps
    start = runner.start
    started = []

    def record(step, *others):
        if has_started := start(step, *others):
            started.append(getattr(step.work, "__name__", "trial"))
        return has_started

    monkeypatch.setattr(runner, "start", record)
    return started


@pytest.mark.parametrize(
    ("history", "expected"),
    [
        ("quick snapshot", []),
        ("quick start", []),
        ("nothing", ["dump", "trial"]),
        ("slow dump", ["dump", "trial"]),
        ("slow trial", ["trial"]),
        ("slow start", ["dump", "trial"]),
        ("slow dump and repair", ["dump", "trial"]),
    ],
)
def test_measurements_choose_the_thread_of_a_large_attribute(monkeypatch, history, expected):
    async def scenario(cluster):
        cluster.invariants.allows_early_snapshots = False
        bank, holder = await opened(cluster)
        await stop(holder)
        leader, name, _ = by_role(cluster)
        with monkeypatch.context() as patch:
            if "slow" in history:
                hook = "on_pickle" if "dump" in history else "on_unpickle"
                patch.setattr(Ledger, hook, lambda: Host.current().block(0.3))
            if history != "nothing":
                await take_snapshot(cluster, name)
            if "start" in history:
                await deploy(cluster, name, cls=OLD)
        if "repair" in history:
            repair = driver(cluster, name).requests.state_checks.repairs
            repair.saved_path = "an earlier repair"  # so that no further snapshot measures the dump
            cluster.nodes[name].host.call(lambda: repair.begin(leader, "it", is_explained=True, changes_builtin=False))
            await cluster.until(lambda: repair.count, 20, "the repair")
        started = record_threads(monkeypatch, cluster, name)
        with monkeypatch.context() as patch:
            if "slow dump" in history:
                patch.setattr(Ledger, "on_pickle", lambda: Host.current().block(0.3))
            await bank.deposit()
            await cluster.level()
            await take_snapshot(cluster, name)
        assert started == expected

    simulate(scenario, resources=[OLD])


class Archive(StateMachine, name="test.archive", pickle=True):
    first: list = []  # noqa: RUF012
    second: list = []  # noqa: RUF012

    @command
    def grow(self, count: int) -> None:
        for _ in range(count):
            self.first += [bytes(33 << 10), bytes(33 << 10), Ledger()]  # one frame of the pickle
        self.second = self.first[-1:]


@pytest.mark.parametrize(("hook", "expected"), [("on_pickle", ["dump", "trial"]), ("on_unpickle", ["trial"])])
def test_step_that_has_outgrown_its_measurement_moves_to_the_thread(monkeypatch, hook, expected):
    async def scenario(cluster):
        cluster.invariants.allows_early_snapshots = False
        archive = await (await cluster.client()).create("archive", Archive)
        await archive.grow(1)
        await asyncio.sleep(2)
        leader = cluster.leader()
        raft = driver(cluster, leader).raft
        term = raft.term
        await take_snapshot(cluster, leader)
        await archive.grow(20)
        started = record_threads(monkeypatch, cluster, leader)
        with monkeypatch.context() as patch:
            patch.setattr(Ledger, hook, lambda: raft.is_in_long_step or Host.current().block(0.1))
            await take_snapshot(cluster, leader)
        await asyncio.sleep(1)
        assert (started, raft.term) == (expected, term)
        await deploy(cluster, leader, cls=Archive)
        (host,) = driver(cluster, leader).executor.context.user_defined_hosts.values()
        assert len(host.machine.first) == 63
        assert host.machine.second[0] is host.machine.first[-1]

    simulate(scenario, resources=[Archive])


def test_calls_are_served_between_the_trials_of_two_resources(monkeypatch):
    async def scenario(cluster):
        bank, holder = await opened(cluster)
        client = await cluster.client()
        for number in range(5):
            await (await client.create(f"branch{number}", OLD)).start()
        slow_down(monkeypatch, cluster, "on_unpickle", 2)
        began = cluster.now
        snapshot = take_snapshot(cluster, cluster.leader())
        while not snapshot.done():
            await bank.with_timeout(2.5).deposit()
            await bank.with_timeout(2.5).balance()
        assert cluster.now > began + 12
        await snapshot
        await stop(holder)

    simulate(scenario, resources=[OLD])


@pytest.mark.nightly
@pytest.mark.parametrize("seed", seeds(10, quick=1))
def test_repairs_under_random_faults_pass_if_every_step_counts_as_slow(monkeypatch, seed):
    monkeypatch.setattr("copycat.raft.server.storage.long_steps.SLOW_SHARE_OF_ELECTION_TIMEOUT", 0)
    rng = Random(seed)
    settings = replace(Settings.draw(rng), bandwidth=0).with_repairs(rng)
    report = run_seed(seed, seconds=15, settings=settings)
    assert not report.problems, report


@pytest.mark.parametrize("copies_memo", [False, True])
def test_all_pickled_objects_are_found(monkeypatch, copies_memo):
    if copies_memo:
        monkeypatch.setattr(pickles, "_is_memo_among_referents", lambda: False)
    pickler = pickles._Pickler({"self": object()}, [], pickles._Output())
    pickler.dump_attribute([[bytearray(), {}, {1}, Ledger()] for _ in range(3000)])
    assert run_to_completion(pickles._find_pickled_ids(pickler)) >= pickler.memo.copy().keys()
