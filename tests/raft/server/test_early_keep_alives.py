"""What a new leader tells its clients about their sessions while it still applies a backlog, in virtual time."""

import asyncio

import pytest

from copycat import ServerSelection
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import CopycatError, NoLeaderError
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.rights import UNKNOWN_CALLER, AdminCommand, Mode, Right
from copycat.raft.protocol.wire import HEADER_KEEP_ALIVE, KEEP_ALIVE_ENTRY, Tag
from copycat.testing import simulate
from copycat.testing.simulator.cluster import engine_of
from copycat.util.fail_fast import FailFast
from copycat_trials.faults import start_long_scan
from copycat_trials.workload.rights import open_unprivileged_client
from copycat_trials.workload.slow_commands import SlowCommands, SlowMachine
from tests.raft.server.held_levels import hold_levels

pytestmark = [pytest.mark.simulation, pytest.mark.slow, pytest.mark.stalls]


def run(scenario, members=3):
    simulate(scenario, members=members, resources=[SlowMachine])


def driver_of(cluster, name):
    return cluster.nodes[name].server.driver


async def submit_backlog(cluster, seconds=8):
    """Commit commands much faster than the members apply them, and return a future for their results."""
    slow = await (await cluster.client(timeout=120, session_timeout=60)).create("slow", SlowCommands)
    calls = []
    for _ in range(seconds * 25):
        calls.append(asyncio.ensure_future(slow.work(40)))
        await asyncio.sleep(0.005)
    return asyncio.gather(*calls)


async def restart_all(cluster):
    cluster.crash(*cluster.nodes)
    await asyncio.sleep(0.1)
    cluster.start(*cluster.nodes)


async def find_unready_leader(cluster):
    """Wait for a leader that has committed its first entry but has not applied it, and return its name."""
    while True:
        await asyncio.sleep(0.05)
        for name, node in cluster.nodes.items():
            raft = node.server and node.server.driver and node.server.driver.raft
            if raft and raft.is_leader and raft.applied_index < raft.role.first_index <= raft.commit_index:
                return name


class Probe:
    """A connection that hands one keep-alive to a leader, and records the responses."""

    def __init__(self, caller=UNKNOWN_CALLER):
        self.caller = caller
        self.frames = []
        self.send = self.frames.append

    def keep_alive(self, driver, session_id, secret):
        frame = HEADER_KEEP_ALIVE.pack(Tag.KEEP_ALIVE, 1) + KEEP_ALIVE_ENTRY.pack(session_id, secret, 0, 0, 1)
        driver.requests._early_keep_alives.add(self, frame)
        return self


def credentials(client):
    session = engine_of(client).session
    return session.id, session._secret


@pytest.mark.parametrize("selection", [ServerSelection.LEADER, ServerSelection.FOLLOWERS])
def test_failover_during_a_backlog_costs_no_lock(selection):
    async def scenario(cluster):
        async with (await (await cluster.client(selection=selection)).create("lock", DistributedLock)).hold():
            backlog = await submit_backlog(cluster, 10)
            cluster.crash(cluster.leader())
            began = cluster.now
            assert await backlog == [*range(1, 251)]
            assert cluster.now > began + 7

    run(scenario)


def test_long_replay_costs_no_lock_even_if_the_session_begins_at_its_end():
    async def scenario(cluster):
        await (await submit_backlog(cluster))
        lock = await (await cluster.client(timeout=60)).create("lock", DistributedLock)
        async with lock.hold():
            await restart_all(cluster)
            began = cluster.now
            await cluster.client(timeout=60, session_timeout=60)
            assert cluster.now > began + 7

    run(scenario)


def test_command_that_times_out_during_the_replay_of_a_sole_member_is_not_applied():
    async def scenario(cluster):
        await (await submit_backlog(cluster, 6))
        values = await (await cluster.client()).create("values", DistributedMap)
        await restart_all(cluster)
        await asyncio.sleep(2)
        with pytest.raises(NoLeaderError):
            await values.put("key", 1, timeout=1)
        assert await values.get("key") is None

    run(scenario, members=1)


@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize("method", ["get", "remove"])
def test_call_that_must_fail_fast_does_not_wait_for_a_replay(members, method):
    async def scenario(cluster):
        await (await submit_backlog(cluster))
        values = await (await cluster.client()).create("values", DistributedMap)
        await restart_all(cluster)
        await find_unready_leader(cluster)
        await asyncio.sleep(1)
        began = cluster.now
        with pytest.raises(CopycatError):
            await getattr(values, method)("key", timeout=FailFast.create(1.5, 30))
        assert cluster.now - began < 2

    run(scenario, members)


def test_holder_whose_command_waits_for_the_backlog_keeps_its_lock_in_a_failover():
    async def scenario(cluster):
        client = await cluster.client(timeout=60)
        values = await client.create("values", DistributedMap)
        async with (await client.create("lock", DistributedLock)).hold():
            backlog = await submit_backlog(cluster, 10)
            cluster.crash(cluster.leader())
            await values.put("key", 1)
            await backlog

    run(scenario)


def test_leader_that_is_elected_during_its_scan_keeps_the_sessions_alive():
    async def scenario(cluster):
        async with (await (await cluster.client()).create("lock", DistributedLock)).hold():
            start_long_scan(cluster, (*"abc",), 10)
            await asyncio.sleep(0.5)
            cluster.crash(cluster.leader())
            await asyncio.sleep(11)

    run(scenario)


@pytest.mark.parametrize("command_ms", [70, 120])
def test_followers_replace_a_frozen_leader_before_the_end_of_their_backlog(command_ms):
    async def scenario(cluster):
        slow = await (await cluster.client(timeout=120, session_timeout=60)).create("slow", SlowCommands)
        await slow.work(command_ms)
        calls = []
        for _ in range(100):
            calls.append(asyncio.ensure_future(slow.work(command_ms)))
            await asyncio.sleep(0.01)
        await asyncio.sleep(1)
        resume = cluster.pause(cluster.leader())
        began = cluster.now
        await asyncio.wait_for(find_unready_leader(cluster), 60)
        assert cluster.now - began < 3
        resume()
        await asyncio.gather(*calls)

    run(scenario)


def test_leader_acknowledges_only_sessions_that_outlive_its_backlog():
    async def scenario(cluster):
        early = [
            await cluster.client(name, session_timeout=seconds) for name, seconds in (("a1", 60), ("a2", 60), ("a3", 1))
        ]
        await (await submit_backlog(cluster))
        late = [
            await cluster.client(name, session_timeout=seconds) for name, seconds in (("z1", 60), ("z2", 60), ("z3", 1))
        ]
        known = [credentials(each) for each in (*early, *late)]
        await early[1].close()
        await late[1].close()
        cluster.crash("a3", "z3")
        await asyncio.sleep(2)
        await restart_all(cluster)
        driver = driver_of(cluster, await find_unready_leader(cluster))
        await asyncio.sleep(1)
        probes = [Probe().keep_alive(driver, *each) for each in known]
        forged = [Probe().keep_alive(driver, session_id, bytes(16)) for session_id, _ in known]
        unknown = Probe().keep_alive(driver, known[3][0] + 1, known[3][1])
        await asyncio.sleep(1)
        assert known[2][0] < driver.executor.applied_index < known[3][0]
        assert [bool(each.frames) for each in probes] == [True, False, False] * 2
        assert not any(each.frames for each in (*forged, unknown))

    run(scenario)


def test_leader_acknowledges_no_other_user_and_no_evicted_session():
    async def scenario(cluster):
        admin = await cluster.client("admin", session_timeout=60)
        await admin.access.grant("guest", "lock", Right.READ, prepare=True)
        await admin.access.set_mode(Mode.ON)
        evicted = credentials(await cluster.client("evicted", session_timeout=60))
        await admin._session.administer(AdminCommand.END_SESSION, evicted[0], timeout=60)
        cluster.crash("evicted")
        await (await submit_backlog(cluster))
        guest = credentials(await open_unprivileged_client(cluster, "admin", "guest"))
        owners = dict(driver_of(cluster, cluster.leader()).executor.access.owners)
        await restart_all(cluster)
        driver = driver_of(cluster, await find_unready_leader(cluster))
        await asyncio.sleep(1)
        probes = [
            Probe(owners[guest[0]]).keep_alive(driver, *guest),
            Probe(owners[evicted[0]]).keep_alive(driver, *guest),
            Probe(owners[guest[0]]).keep_alive(driver, *credentials(admin)),
            Probe(owners[evicted[0]]).keep_alive(driver, *evicted),
        ]
        await asyncio.sleep(1)
        assert [bool(each.frames) for each in probes] == [True, False, False, False]

    run(scenario)


def test_leader_that_is_cut_off_acknowledges_nothing():
    async def scenario(cluster):
        known = credentials(await cluster.client(session_timeout=60))
        await (await submit_backlog(cluster))
        await restart_all(cluster)
        leader = await find_unready_leader(cluster)
        await asyncio.sleep(1)
        heal = cluster.partition([leader], "abc".replace(leader, ""))
        probe = Probe().keep_alive(driver_of(cluster, leader), *known)
        await asyncio.sleep(3)
        assert not probe.frames
        heal()

    run(scenario)


def test_leader_acknowledges_nothing_while_an_overflow_could_end_a_session(monkeypatch):
    hold_levels(monkeypatch, Level.EARLY_KEEP_ALIVES - 1)

    async def scenario(cluster):
        keep_alive = engine_of(await cluster.client(session_timeout=9)).session.keep_alive
        await (await submit_backlog(cluster, 6))
        await restart_all(cluster)
        confirmed_at = keep_alive.confirmed_at
        await asyncio.sleep(5)
        assert keep_alive.confirmed_at == confirmed_at

    run(scenario)
