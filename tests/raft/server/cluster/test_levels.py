"""Tests of members with different feature levels: when the cluster's level rises, and which members are refused.

Source: protocol §7.3.
"""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from copycat.collections import DistributedMap
from copycat.errors import ConfigurationError, ForeignDirectoryError, HandshakeError, NotYetSupportedError
from copycat.raft.machine.single import SingleMachine
from copycat.raft.protocol.entries import MemberStart
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, OUTDATED_RELEASE_TEXT, SERVING_LEVEL_MIN, Level
from copycat.raft.protocol.members import STANDALONE_MEMBER, Change, ChangeRequest, Hello, parse_members
from copycat.raft.server.identity import Identity
from copycat.raft.server.leader_tasks import QUIET_MS, FeatureLevelRaiser, common_machine_types
from copycat.raft.server.storage.directory import Directory
from copycat.testing import simulate
from copycat.util.clock import SystemClock
from tests.raft.server.held_levels import hold_levels
from tests.support.loop_cluster import LoopCluster, Notebook, add
from tests.support.users import ClusterOfUsers
from tests.support.virtual_time import virtual
from tests.support.waiting import wait_until

MEMBERS = parse_members("a=h:1,b=h:2,c=h:3")
OLD = QUIET_MS  # the log time of a cluster that is no new one


class MachineAtLevel(SingleMachine):
    """What a release runs that knows this level of Copycat's."""

    level = SERVING_LEVEL_MIN

    @property
    def levels(self) -> dict[str, int]:
        return {CORE_LEVEL_NAME: self.level}


def knowing(level: int, **options: Any) -> dict[str, Any]:
    """Options of a server of such a release."""
    able = type("Able", (MachineAtLevel,), {"level": level})
    return {"machine": None, "machines": lambda *parts: able(Notebook(), *parts), **options}


class Asked:
    """An Admission that remembers what levels a leader asks for."""

    def __init__(self) -> None:
        self.levels: list[list[tuple[str, int]]] = []

    def propose_feature_levels(self, levels: list[tuple[str, int]]) -> None:
        self.levels.append(levels)


class Leader:
    """Member a leads, and looks at the levels that b and c say they know, as time goes by."""

    def __init__(self, **levels: int) -> None:
        self.identity = Identity(member=MEMBERS[0], members=MEMBERS, incarnation=b"a" * 16, levels=levels)
        self.identity.cluster_id = b"x"
        self.down: set[str] = set()
        self.rising = FeatureLevelRaiser(self.identity, lambda name: name not in self.down)
        self.admission: Any = Asked()
        self.now_ms = 1_000

    def receive(self, name: str, *, level_max: int = 0, start: int = 1, **levels: int) -> None:
        self.identity.starts[name] = MemberStart(start, b"")
        hello = Hello(role="member", member_id=name, levels=levels, level_max=level_max)
        self.identity.process_hello(hello)

    def asks(self, seconds: float, log_time: int = OLD, **in_force: int) -> list[list[tuple[str, int]]]:
        """What it has asked for so far when so much time has passed. Level 34 is active by default."""
        in_force = {CORE_LEVEL_NAME: SERVING_LEVEL_MIN, **in_force}
        self.now_ms += round(seconds * 1000)
        self.rising.propose(self.admission, in_force, log_time, self.now_ms)
        found: list[list[tuple[str, int]]] = self.admission.levels
        return found


def test_common_feature_level_is_proposed_once_after_ten_stable_minutes() -> None:
    leader = Leader(copycat=36)
    leader.receive("b", copycat=35)
    assert leader.asks(0) == leader.asks(700) == []  # nobody knows yet what c can do

    leader.receive("c", copycat=37)
    assert leader.asks(0) == leader.asks(599) == []
    assert leader.asks(1) == leader.asks(10) == [[("copycat", 35)]]
    assert leader.asks(1000, copycat=35) == [[("copycat", 35)]]


@pytest.mark.parametrize("change", ["another start", "a link that fails", "another level"])
def test_member_restart_level_change_or_link_failure_resets_feature_level_delay(change: str) -> None:
    leader = Leader(copycat=35)
    leader.receive("b", copycat=35)
    leader.receive("c", copycat=35)
    assert leader.asks(0) == leader.asks(500) == []

    leader.receive("c", copycat=36 if change == "another level" else 35, start=2 if change == "another start" else 1)
    leader.down = {"c"} if change == "a link that fails" else set()
    assert leader.asks(10) == leader.asks(599) == []
    leader.down = set()

    assert leader.asks(1) == ([] if change == "a link that fails" else [[("copycat", 35)]])
    assert leader.asks(600) == [[("copycat", 35)]]


def test_new_cluster_also_delays_feature_level_rise_after_a_member_restart() -> None:
    leader = Leader(copycat=35)
    leader.receive("b", copycat=35)
    leader.receive("c", copycat=35, start=2)

    assert leader.asks(0, log_time=0) == leader.asks(599, log_time=599_000) == []
    assert leader.asks(1, log_time=600_000) == [[("copycat", 35)]]


def test_restored_cluster_waits_although_its_log_is_younger_than_a_long_delay() -> None:
    day = 86_400
    leader = Leader(copycat=35)
    leader.rising = FeatureLevelRaiser(leader.identity, lambda _name: True, quiet_ms=day * 1000)
    leader.receive("b", copycat=35)
    leader.receive("c", copycat=35)

    assert leader.asks(0, log_time=3_600_000) == []
    assert leader.asks(day) == [[("copycat", 35)]]


class WallClock(SystemClock):
    """Goes on only where a test says so."""

    minutes = 60_000_000

    def wall_ms(self) -> int:
        return self.minutes * 60_000


@pytest.mark.slow
async def test_single_member_can_downgrade_for_ten_minutes_across_restarts() -> None:
    clock = WallClock()
    async with LoopCluster(1, faulty=True, clock=clock, **knowing(34)) as cluster:
        seen: list[int] = []
        upgraded, back, again = [(35, 0), (35, 5), (35, 4)], [(34, 0)], [(35, 1), (35, 9), (35, 1), (35, 0)]
        for level, minutes in [*upgraded, *back, *again, (36, 100), (36, 1)]:
            clock.minutes += minutes
            await cluster.stop("a")
            await cluster.start("a", **knowing(level))
            await (await cluster.client()).close()
            seen.append(cluster.status("a").levels[CORE_LEVEL_NAME])
        assert seen == [34, 34, 34, 34, 34, 34, 35, 35, 35, 35]

        await cluster.stop("a")
        with pytest.raises(ForeignDirectoryError, match="but a supports 34"):
            await cluster.new_server("a", **knowing(34)).open()


@pytest.mark.slow
async def test_backward_clock_jump_resets_feature_level_delay() -> None:
    clock = WallClock()
    async with LoopCluster(1, faulty=True, clock=clock, **knowing(34)) as cluster:
        seen: list[int] = []
        for minutes in (0, -1000, 9, 1):
            clock.minutes += minutes
            await cluster.stop("a")
            await cluster.start("a", **knowing(35))
            await (await cluster.client()).close()
            seen.append(cluster.status("a").levels[CORE_LEVEL_NAME])

        assert seen == [34, 34, 34, 35]


async def test_never_used_directory_raises_feature_level_without_delay() -> None:
    async with LoopCluster(1, faulty=True, **knowing(35, level_max=34)) as cluster:
        await wait_until(lambda: cluster.status("a").levels[CORE_LEVEL_NAME] == 34)
        await cluster.stop("a")
        await cluster.start("a", **knowing(35, level_max=None))
        await (await cluster.client()).close()

        assert cluster.status("a").levels[CORE_LEVEL_NAME] == 35


@virtual
async def test_clients_of_all_members_learn_the_level_at_once_and_when_it_rises(monkeypatch) -> None:
    held = hold_levels(monkeypatch, 34)
    async with LoopCluster(**knowing(35)) as cluster:
        clients = [await cluster.client(f"of {name}", to=name) for name in "abc"]
        assert [each._level for each in clients] == [34] * 3

        held.clear()
        total = 0
        while any(each._level < 35 for each in clients):  # the notice makes clients resend their commands
            total += len(await asyncio.gather(*(add(each, 1) for each in clients[:2])))
            assert total < 1000
            await asyncio.sleep(0.01)
        assert await add(clients[0], 0) == total

    async with LoopCluster(**knowing(35)) as cluster:
        client = await cluster.client()
        assert (client._level, client.notice.level) == (35, 34)  # a new cluster needs no second notice


def test_level_max_of_one_member_caps_cluster_feature_level() -> None:
    leader = Leader(copycat=37)
    leader.receive("b", copycat=37)
    leader.receive("c", copycat=37, level_max=35)

    assert leader.asks(0, log_time=0) == [[("copycat", 35)]]
    assert leader.asks(1000, copycat=35) == [[("copycat", 35)]]


def test_member_below_cluster_feature_level_is_refused_at_handshake(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = Leader(copycat=35)
    monkeypatch.setattr(type(leader.identity), "active_levels", {"copycat": 35})

    with pytest.raises(HandshakeError, match="the cluster is at level 35 of 'copycat', but b supports 34"):
        leader.receive("b", copycat=34)
    leader.receive("b", copycat=36, level_max=34)


def test_copycat_feature_level_is_raised_before_resource_type_levels() -> None:
    leader = Leader(**{"acme.bank": 2, "copycat": 35})
    for name in "bc":
        leader.receive(name, **{"acme.bank": 2, "copycat": 35})

    assert leader.asks(0, log_time=0) == [[("copycat", 35)], [("acme.bank", 2)]]
    assert leader.asks(0, log_time=0, copycat=35) == [[("copycat", 35)], [("acme.bank", 2)]]


@pytest.mark.long
@virtual
async def test_new_cluster_reaches_highest_feature_level_before_first_session() -> None:
    async with LoopCluster(faulty=True, **knowing(35)) as cluster:
        client = await cluster.client()
        await cluster.level()

        assert {cluster.status(name).levels[CORE_LEVEL_NAME] for name in "abc"} == {35}
        assert client.session_id > 2  # its index: behind the first leader's entry, and the level


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
@virtual
async def test_cluster_is_still_new_after_a_start_that_ended_before_the_first_election(size, monkeypatch) -> None:
    def interrupt(*_, **__):
        raise InterruptedError

    cluster = ClusterOfUsers(size, faulty=True)
    with monkeypatch.context() as patch:
        patch.setattr(Directory, "require_not_diverged", interrupt)  # right after the start is recorded
        with pytest.raises(InterruptedError):
            await cluster.new_server("a").open()
    await cluster.stop("a")

    async with cluster:
        client = await cluster.user("ann")
        assert await (await client.create("hits", DistributedMap[str, int])).add("ann") == 1


@pytest.mark.long
async def test_member_below_feature_level_of_its_directory_refuses_to_start() -> None:
    async with LoopCluster(faulty=True, **knowing(35)) as cluster:
        await cluster.level()
        await wait_until(
            lambda: all(server.status().levels[CORE_LEVEL_NAME] == 35 for server in cluster.servers.values())
        )
        await cluster.stop("c")

        with pytest.raises(
            ForeignDirectoryError, match="is at level 35 of 'copycat', but c supports 34: start it with the"
        ):
            await cluster.new_server("c", **knowing(34)).open()
        await cluster.start("c", **knowing(36, level_max=34))
        assert cluster.status("c").levels == {CORE_LEVEL_NAME: 35}


@virtual
async def test_joining_member_below_cluster_feature_level_is_refused() -> None:
    async with LoopCluster(2, faulty=True, **knowing(35)) as cluster:
        await wait_until(lambda: cluster.status("a").levels[CORE_LEVEL_NAME] == 35)
        cluster.members["c"] = parse_members("c=127.0.0.1:5003")[0]
        cluster.fatal["c"] = []

        with pytest.raises(ConfigurationError, match=r"level 35 of 'copycat', but c=.* supports 34"):
            await cluster.new_server("c", join=True, **knowing(34)).open()

        assert list(cluster.status("a").members) == ["a", "b"]


@pytest.mark.parametrize("level_max", [0, 1, 33])
def test_level_max_below_serving_level_is_refused(level_max: int) -> None:
    with pytest.raises(ConfigurationError, match=f"level_max is {level_max}; it must be 34 or more"):
        LoopCluster(1).new_server("a", level_max=level_max)


@pytest.mark.parametrize("peer", ["never seen", "down", "capped", "just restarted"])
def test_serving_levels_are_proposed_at_once_while_later_levels_wait(peer: str) -> None:
    levels = {"copycat": 35, "copycat.map": 6, "copycat.queue": 7, "copycat.novel": 2, "acme.bank": 2}
    leader = Leader(**levels)
    leader.receive("b", **levels)
    if peer != "never seen":
        leader.receive("c", level_max=33 if peer == "capped" else 0, start=2, **levels)
    leader.down = {"c"} if peer in ("never seen", "down") else set()
    serving = [[("copycat", 34)], [("copycat.map", 5), ("copycat.queue", 7)]]

    assert leader.asks(0, copycat=9) == leader.asks(599, copycat=9) == serving

    later = dict(each for proposal in leader.asks(1, copycat=9)[2:] for each in proposal)
    versions = {"copycat.map": 6, "copycat.novel": 2, "acme.bank": 2}
    assert later == {"just restarted": {"copycat": 35, **versions}, "capped": {"acme.bank": 2}}.get(peer, {})


OUTDATED_LEVELS = pytest.mark.parametrize("levels", [{}, {"copycat": 33}, {"copycat.map": 40}], ids=str)


@OUTDATED_LEVELS
def test_member_before_release_0_18_is_refused_even_at_an_active_level_that_it_supports(levels: dict[str, int]) -> None:
    leader = Leader(copycat=35)

    with pytest.raises(HandshakeError, match=f"member b {OUTDATED_RELEASE_TEXT}.*upgrade it to 0.18 first"):
        leader.receive("b", **levels)
    assert "b" not in leader.identity.announced_levels
    leader.receive("b", copycat=34, level_max=1)


@OUTDATED_LEVELS
def test_join_request_of_member_before_release_0_18_is_refused(levels: dict[str, int]) -> None:
    why_cannot_join = Leader(copycat=35).identity.why_cannot_join

    assert f"member d=h:4 {OUTDATED_RELEASE_TEXT}" in why_cannot_join(ChangeRequest(Change.ADD, "d=h:4", levels=levels))
    assert not why_cannot_join(ChangeRequest(Change.ADD, "d=h:4", levels={"copycat": 34}))


MAP, NOVEL, QUEUE, BANK = ("copycat.map", 1), ("copycat.novel", 1), ("copycat.queue", 1), ("shop.bank", 1)


@pytest.mark.parametrize(
    ("level", "allowed", "recorded"),
    [
        pytest.param(34, [MAP], [MAP, QUEUE, BANK], id="only a type that 0.18 lacks would prevent going back"),
        pytest.param(35, [MAP], [MAP, NOVEL, QUEUE, BANK], id="the level has risen"),
        pytest.param(34, [], [MAP, NOVEL, QUEUE, BANK], id="a new cluster has nothing to go back to"),
        pytest.param(34, [MAP, NOVEL], [MAP, NOVEL, QUEUE, BANK], id="a listed type stays listed"),
    ],
)
def test_new_builtin_resource_types_are_enabled_only_after_feature_level_rises(
    level: int, allowed: list[tuple[str, int]], recorded: list[tuple[str, int]]
) -> None:
    identity = Identity(
        member=STANDALONE_MEMBER,
        members=(STANDALONE_MEMBER,),
        incarnation=b"a" * 16,
        levels={CORE_LEVEL_NAME: 35},
        types=[MAP, NOVEL, QUEUE, BANK],
    )
    machines: Any = SimpleNamespace(recorded_capabilities=allowed, schemas={})
    assert common_machine_types(machines, identity, level) == recorded


def test_first_command_after_an_upgrade_has_the_serving_levels_although_a_member_is_absent(monkeypatch) -> None:
    held = hold_levels(monkeypatch, Level.COMPACT_EXPIRIES, {"copycat.map": 4})

    async def scenario(cluster):
        counts = await (await cluster.client()).create("counts", DistributedMap[str, int])
        await counts.put("n", 1, ttl=3600)
        with pytest.raises(NotYetSupportedError):
            await counts.put("n", 2, keep_ttl=True)
        for name in "abc":
            cluster.crash(name)
        held.clear()
        first = asyncio.ensure_future(counts.put("n", 2, keep_ttl=True, timeout=60))
        for name in "ab":
            cluster.start(name)

        await first
        await asyncio.sleep(5)
        assert (cluster.releases.in_force(), cluster.releases.in_force("copycat.map")) == ([34, 34], [5, 5])

        cluster.start("c")
        await cluster.until(cluster.releases.are_feature_levels_at_max, 30, "the newest levels")

    simulate(scenario, quiet_ms=2000)
