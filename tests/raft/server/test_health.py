"""Tests of a member's health checks.

Each problem is triggered in virtual time. Its start and its end must each be reported once.
"""

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from copycat.collections import DistributedMap
from copycat.errors import HandshakeError, OverloadedError
from copycat.io.transport.expiry import Expiry
from copycat.io.transport.tls import TlsContexts
from copycat.io.transport.transport import Principal, Role
from copycat.raft.client.client import RaftClient
from copycat.raft.core.config import RaftConfig
from copycat.raft.protocol.health import Health
from copycat.raft.protocol.members import Change
from copycat.raft.protocol.status import StatusDetailsRequest
from copycat.raft.server import health as health_checks
from copycat.raft.server.status import KINDS
from copycat.testing.simulator.cluster import SimulatedCluster, SimulationError, simulate
from copycat.testing.simulator.network import LinkRule
from copycat.testing.simulator.node import DEFAULT_DISK_LATENCY_RANGE
from tests.raft.server.requests.access import server_of

MIB = 1 << 20
MEMORY_LIMIT = 100 * MIB


def followers(cluster: SimulatedCluster, leader: str) -> list[str]:
    return [name for name in cluster.nodes if name != leader]


async def write(cluster: SimulatedCluster, count: int, pause: float = 0.0) -> None:
    """Change a map so often."""
    name = "writer"
    client = cluster.clients.get(name) or await cluster.client(name, timeout=None)
    users = await client.create("users", DistributedMap[str, int])
    for number in range(count):
        await users.put("ann", number)
        await asyncio.sleep(pause)


@asynccontextmanager
async def lost_majority(cluster: SimulatedCluster, leader: str) -> AsyncIterator[None]:
    cluster.crash(*followers(cluster, leader))
    yield
    cluster.start(*followers(cluster, leader))


@asynccontextmanager
async def lost_member(cluster: SimulatedCluster, leader: str) -> AsyncIterator[None]:
    cluster.crash(followers(cluster, leader)[0])
    yield
    cluster.start(followers(cluster, leader)[0])


@asynccontextmanager
async def absent_member(cluster: SimulatedCluster, leader: str) -> AsyncIterator[None]:
    async with lost_member(cluster, leader):
        await write(cluster, 60)
        yield


@asynccontextmanager
async def full_disk(cluster: SimulatedCluster, leader: str) -> AsyncIterator[None]:
    cluster.nodes[leader].disk.free_bytes = MIB // 2
    yield
    cluster.nodes[leader].disk.free_bytes = 100 * MIB


@asynccontextmanager
async def distance(cluster: SimulatedCluster, _leader: str) -> AsyncIterator[None]:
    cluster.network.set_rule(LinkRule(latency=(0.08, 0.081)))
    yield
    cluster.network.set_rule(None)


@asynccontextmanager
async def slow_disk(cluster: SimulatedCluster, leader: str) -> AsyncIterator[None]:
    cluster.nodes[leader].disk_job_seconds_range = (0.15, 0.2)
    await write(cluster, 30)
    yield
    cluster.nodes[leader].disk_job_seconds_range = DEFAULT_DISK_LATENCY_RANGE
    await write(cluster, 300, pause=0.1)


@asynccontextmanager
async def paused_process(cluster: SimulatedCluster, leader: str) -> AsyncIterator[None]:
    cluster.pause(leader)
    await asyncio.sleep(2)
    cluster.resume(leader)
    yield


@asynccontextmanager
async def elections(cluster: SimulatedCluster, leader: str) -> AsyncIterator[None]:
    """Other leaders fail."""
    for _ in range(3):
        if cluster.leader() == leader:
            await hand_over(cluster)
        failing = cluster.leader()
        cluster.crash(failing)
        await cluster.elected()
        cluster.start(failing)
        await asyncio.sleep(1)
    yield


async def hand_over(cluster: SimulatedCluster) -> None:
    """Let another member lead, as somebody may ask for."""
    server = server_of(cluster, cluster.leader())
    heir = followers(cluster, server.member.id)[0]
    await cluster.nodes[server.member.id].host.start(server.transfer_leadership(heir))  # type: ignore[union-attr]  # it runs
    await cluster.elected()
    await asyncio.sleep(1)


@asynccontextmanager
async def killed_clients(cluster: SimulatedCluster, _leader: str) -> AsyncIterator[None]:
    for number in range(12):
        await cluster.client(f"reader-{number}")
    cluster.crash(*(f"reader-{number}" for number in range(12)))
    yield


@asynccontextmanager
async def no_snapshots(cluster: SimulatedCluster, leader: str) -> AsyncIterator[None]:
    """Its disk finds room for the log, but not for them."""
    taker = server_of(cluster, leader).driver.snapshots.taker  # type: ignore[union-attr]  # it runs
    taker.problem = "the state of resource 'users' cannot be encoded"
    yield
    taker.problem = None


@asynccontextmanager
async def greedy_team(cluster: SimulatedCluster, _leader: str) -> AsyncIterator[None]:
    client = await cluster.client("greedy", timeout=None)
    users = await client.create("users", DistributedMap[str, int])
    await client.access.set_quota(path="users", entries=1)
    await users.put("ann", 1)
    with pytest.raises(OverloadedError, match="path users"):
        await users.put("bob", 1)
    yield


@asynccontextmanager
async def doubtful_states(cluster: SimulatedCluster, leader: str) -> AsyncIterator[None]:
    checks = server_of(cluster, leader).driver.requests.state_checks  # type: ignore[union-attr]  # it runs
    checks.problem = "states differ at index 7"
    yield
    checks.problem = None


@asynccontextmanager
async def full_memory(cluster: SimulatedCluster, leader: str) -> AsyncIterator[None]:
    memory = cluster.nodes[leader].memory
    memory.used = MEMORY_LIMIT
    yield
    memory.used = 0


@asynccontextmanager
async def missed_backup(cluster: SimulatedCluster, leader: str) -> AsyncIterator[None]:
    """Told from outside."""
    server_of(cluster, leader).health.problems.report("no_backup", "no backup for 26 hours")
    yield
    server_of(cluster, leader).health.problems.report("no_backup", None)


def ending_at(ends_at: int, ca_name: str | None = None) -> list[Expiry]:
    return [Expiry(expires_at=ends_at, warns_at=ends_at - 30 * 86_400, ca_name=ca_name)]


@asynccontextmanager
async def old_certificate(cluster: SimulatedCluster, leader: str) -> AsyncIterator[None]:
    server = server_of(cluster, leader)
    context, owner = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), Principal(Role.MEMBER, leader, "1")

    def good_for(days: int) -> Any:
        ends_at = server.health.now_ms() // 1000 + days * 86_400
        return SimpleNamespace(
            contexts=TlsContexts(
                client_context=context, server_context=context, principal=owner, expiries=ending_at(ends_at)
            )
        )

    server._credentials = good_for(days=20)
    yield
    server._credentials = good_for(days=800)


@asynccontextmanager
async def wrong_clock(cluster: SimulatedCluster, leader: str) -> AsyncIterator[None]:
    cluster.skew(leader, jump=3 * 3600)
    yield
    cluster.skew(leader, jump=-3 * 3600)


@asynccontextmanager
async def missing_replacement(cluster: SimulatedCluster, leader: str) -> AsyncIterator[None]:
    first, second = followers(cluster, leader)
    cluster.membership.request_unchecked_change(Change.REMOVE, first)
    yield
    cluster.membership.request_unchecked_change(Change.REMOVE, second)  # then it is alone on purpose


@asynccontextmanager
async def foreign_caller(cluster: SimulatedCluster, leader: str) -> AsyncIterator[None]:
    hello = replace(server_of(cluster, followers(cluster, leader)[0]).identity.hello(), cluster_id=b"other" * 3 + b"!")
    with pytest.raises(HandshakeError):
        server_of(cluster, leader).links.incoming.process_member_hello(hello)
    yield


Fault = Callable[[SimulatedCluster, str], AbstractAsyncContextManager[None]]

FAULTS: dict[str, Fault] = {
    "no_leader": lost_majority,
    "low_space": full_disk,
    "low_memory": full_memory,
    "states_differ": doubtful_states,
    "other_cluster": foreign_caller,
    "no_spare": lost_member,
    "not_replaced": missing_replacement,
    "left_behind": absent_member,
    "far_apart": distance,
    "certificate_ends": old_certificate,
    "wrong_clock": wrong_clock,
    "slow_disk": slow_disk,
    "slow_loop": paused_process,
    "unsteady": elections,
    "sessions_lost": killed_clients,
    "no_snapshot": no_snapshots,
    "over_quota": greedy_team,
    "no_backup": missed_backup,
}


QUICK = {"no_leader", "no_backup", "low_memory", "certificate_ends", "wrong_clock"}


def test_every_health_problem_type_has_a_fault_that_triggers_it() -> None:
    # The problems of users' classes are triggered in `tests/machines`.
    assert {*FAULTS, "halted", "unsafe_state", "failed_upgrade", "edited_class", "classes_differ"} == set(KINDS)


@pytest.mark.long
@pytest.mark.nightly_after(3)
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in QUICK else pytest.mark.long) for name in FAULTS]
)
def test_problem_start_and_end_are_each_reported_once(
    name: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health_checks, "LAG_ENTRIES_MAX", 50)
    monkeypatch.setattr(health_checks, "LEADER_CHANGES_WINDOW_SECONDS", 60.0)
    monkeypatch.setitem(KINDS, "not_replaced", replace(KINDS["not_replaced"], report_after_seconds=10.0))
    told: list[str] = []

    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        server = server_of(cluster, leader)

        def is_wrong() -> bool:
            return name in [problem.name for problem in Health.of(server.status().as_dict()).problems]

        assert not is_wrong()
        async with FAULTS[name](cluster, leader):
            await cluster.until(is_wrong, 100, f"{name} to begin")
            assert next(each.text for each in server.status().problems if each.name == name)
        await cluster.until(lambda: not is_wrong(), 100, f"{name} to end")
        await asyncio.sleep(15)

        lines = [record for record in caplog.records if getattr(record, "member", None) == leader]
        told.extend(getattr(record, "event", "") for record in lines if record.levelno >= logging.WARNING)
        counts = server.health.problems.counts
        assert (counts[name], counts[f"{name}_over"]) == (1, 1)
        assert [each.name for each in server.status().incidents if name in each.name] == [name, f"{name}_over"]

    simulate(scenario, storage={"free_space_min": MIB}, options={"memory_limit": MEMORY_LIMIT})
    assert [each for each in told if name in each] == [name, f"{name}_over"]


@pytest.mark.long
@pytest.mark.nightly
def test_flapping_link_logs_only_a_few_warnings(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        for _ in range(60):
            mend = cluster.isolate(leader)
            await asyncio.sleep(4)
            mend()
            await asyncio.sleep(4)

    simulate(scenario)
    told = [getattr(record, "event", "") for record in caplog.records if record.levelno >= logging.WARNING]
    assert 0 < len(told) <= 12
    assert {name: told.count(name) for name in told if told.count(name) > 4} == {}


@pytest.mark.long
def test_requested_leadership_transfers_are_not_reported_as_problem() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        for _ in range(5):
            await hand_over(cluster)
        for name in cluster.nodes:
            server = server_of(cluster, name)
            assert server.health.leader_changes > 3
            assert server.status().problems == []

    simulate(scenario)


@pytest.mark.long
def test_no_spare_member_warning_persists_until_lost_member_is_replaced() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        lost, other = followers(cluster, leader)

        def spare(name: str) -> list[tuple[str, bool]]:
            return [(each.text, each.seems_over) for each in server_of(cluster, name).status().problems]

        cluster.crash(lost)
        await cluster.until(lambda: bool(spare(leader)), 100, "no_spare to begin")
        cluster.membership.request_unchecked_change(Change.REMOVE, lost)
        await asyncio.sleep(60)
        text = f"no spare: one more loss stops all writes; {lost} was removed, and was not replaced"
        assert spare(leader) == [(text, False)]
        await cluster.nodes[leader].host.start(server_of(cluster, leader).transfer_leadership(other))
        await asyncio.sleep(20)
        assert spare(other) == [(text, False)], "whoever leads"
        cluster.join("d")
        await cluster.until(lambda: not spare(other), 100, "no_spare to end")

    simulate(scenario)


@pytest.mark.long
def test_quorum_loss_reports_only_the_no_leader_problem() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        server = server_of(cluster, leader)
        first, second = followers(cluster, leader)
        cluster.crash(first)
        await cluster.until(lambda: server.status().problems, 30, "the leader to miss a member")
        cluster.crash(second)
        await asyncio.sleep(60)
        assert [each.name for each in server.status().problems] == ["no_leader"]
        cluster.start(first, second)
        await cluster.until(lambda: not server.status().problems, 30, "all to be well")
        begun = [each.name for each in server.status().incidents if each.name in KINDS or each.name.endswith("_over")]
        assert begun == ["no_spare", "no_leader", "no_leader_over"]

    simulate(scenario)


@pytest.mark.slow
def test_expiry_of_etcd_certificate_is_reported_as_problem() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        server = server_of(cluster, await cluster.elected())
        health, day = server.health, 86_400
        ends_at = health.now_ms() // 1000 + 20 * day
        health.certificate_expiry_getters["--etcd-tls"] = lambda: ending_at(ends_at)
        await asyncio.sleep(1)
        (problem,) = server.status().problems
        assert problem.text.startswith("certificate: that of --etcd-tls expires on 20")
        assert health.earliest_certificate_expiry == ends_at
        ends_at -= 21 * day
        await asyncio.sleep(1)
        (problem,) = server.status().problems
        assert problem.text == "certificate: that of --etcd-tls has expired"
        assert server.status().why_not_ready is None  # clients of Copycat come in by another one
        health.certificate_expiry_getters["--etcd-tls"] = lambda: ending_at(ends_at, "clients")
        await asyncio.sleep(1)
        assert server.status().problems[0].text == "certificate: that of the CA 'clients' of --etcd-tls has expired"
        ends_at += 800 * day
        await asyncio.sleep(1)
        assert server.status().problems == []

    simulate(scenario)


def test_member_with_expired_certificate_reports_why_it_is_not_ready() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        server = server_of(cluster, leader)
        async with old_certificate(cluster, leader):
            assert server.status().why_not_ready is None
            cluster.skew(leader, jump=21 * 86_400)
            ended = "its certificate expired on 20"
            assert ended in str(server.status().why_not_ready)
            server.health.run_checks()
            assert ended in next(each.text for each in server.status().problems if each.name == "certificate_ends")
        assert server.status().why_not_ready is None

    simulate(scenario)


@pytest.mark.long
@pytest.mark.parametrize("hours", [3, -30])
def test_only_member_started_with_skewed_clock_reports_wrong_clock(hours: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        cluster.crash("c")
        cluster.skew("c", jump=hours * 3600)
        cluster.start("c")
        await asyncio.sleep(10)
        told = "wrong clock: it is " + ("3 h ahead of a and b" if hours > 0 else "30 h behind a and b")
        assert [each.text for each in server_of(cluster, "c").status().problems] == [told]
        assert [server_of(cluster, name).status().problems for name in "ab"] == [[], []]

    simulate(scenario)


@pytest.mark.slow
def test_both_members_of_a_pair_report_clock_skew_until_it_is_corrected() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        cluster.skew("b", jump=7200)
        servers = [server_of(cluster, name) for name in cluster.nodes]
        await cluster.until(lambda: all(server.status().problems for server in servers), 20, "both to notice")
        cluster.skew("b", jump=-7200)
        await cluster.until(lambda: not any(server.status().problems for server in servers), 20, "both to agree")

    simulate(scenario, 2)


@pytest.mark.nightly
@pytest.mark.slow
def test_high_latency_problem_recommends_longer_election_timeout() -> None:
    async def scenario(cluster: SimulatedCluster) -> str:
        server = server_of(cluster, cluster.leader())
        await cluster.until(lambda: server.status().problems, 60, "the leader to notice")
        return server.status().problems[0].text

    told = simulate(scenario, rule=LinkRule(latency=(0.08, 0.08)))
    assert told.endswith("the election timeout is 500 ms; it should be 1000 ms on all members")
    with pytest.raises(SimulationError):
        simulate(scenario, rule=LinkRule(latency=(0.08, 0.08)), config=RaftConfig(election_timeout_ms=1000))


@pytest.mark.parametrize(
    ("seconds", "told"), [(4, "for 4.0 of 10 s"), (90, "for 90 s"), (969.9, "for 16 min")], ids=str
)
def test_slow_event_loop_problem_reports_stall_duration(seconds: float, told: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        server = server_of(cluster, await cluster.elected())
        server.health.run_checks(seconds)
        (problem,) = server.status().problems
        assert problem.text == f"slow event loop: it stood still {told}"

    simulate(scenario)


@pytest.mark.long
def test_restart_does_not_report_previously_expired_sessions_as_lost() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        async with killed_clients(cluster, ""):
            await asyncio.sleep(60)
        members = [*cluster.nodes]
        cluster.crash(*members)
        cluster.start(*members)
        await cluster.elected()
        await asyncio.sleep(10)
        for name in members:
            server = server_of(cluster, name)
            assert server.driver is not None
            assert server.driver.requests.expired_session_count == 0
            assert "sessions_lost" not in [each.name for each in server.status().incidents]

    simulate(scenario)


@pytest.mark.long
def test_status_requests_are_not_counted_as_clients() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        client = await cluster.client()
        assert isinstance(client._client, RaftClient)
        for _ in range(2):
            answers = await client._client.statuses(1, StatusDetailsRequest())
            assert sorted(answer["clients"] for answer in answers.values()) == [0, 0, 1]

    simulate(scenario)


@pytest.mark.long
def test_halted_member_reports_only_the_halted_problem() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        server = server_of(cluster, await cluster.elected())
        server.failure = RuntimeError("an invariant is broken")
        await asyncio.sleep(5)
        (problem,) = server.status().problems
        assert (problem.name, problem.text) == ("halted", f"{server.member.id} has halted: an invariant is broken")
        assert server.health.why_liveness_check_fails() == problem.text
        server.failure = None

    simulate(scenario)


@pytest.mark.long
def test_healthy_cluster_reports_no_problems_or_warnings(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        await write(cluster, 50, pause=0.2)
        for node in cluster.nodes.values():
            assert node.server is not None
            health = Health.of(node.server.status().as_dict())
            assert (health.live, health.ready, health.why_not, health.problems) == (True, True, None, [])

    simulate(scenario)
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == []
