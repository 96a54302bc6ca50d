"""Tests of members with different feature levels: when the cluster's level rises, and which members are refused.

Source: protocol §7.3.
"""

from types import SimpleNamespace
from typing import Any

import pytest

from copycat.collections import DistributedMap
from copycat.errors import ConfigurationError, ForeignDirectoryError, HandshakeError
from copycat.raft.machine.single import SingleMachine
from copycat.raft.protocol.entries import ItemKind, MemberStart, unpack_types
from copycat.raft.protocol.levels import CORE_LEVEL_NAME
from copycat.raft.protocol.members import STANDALONE_MEMBER, Hello, parse_members
from copycat.raft.server.identity import Identity
from copycat.raft.server.leader_tasks import QUIET_MS, FeatureLevelRaiser, propose_machine_types
from copycat.raft.server.storage.directory import Directory
from copycat.util.clock import SystemClock
from tests.support.loop_cluster import LoopCluster, Notebook
from tests.support.users import ClusterOfUsers
from tests.support.virtual_time import virtual
from tests.support.waiting import wait_until

MEMBERS = parse_members("a=h:1,b=h:2,c=h:3")
OLD = QUIET_MS  # the log time of a cluster that is no new one


class MachineAtLevel(SingleMachine):
    """What a release runs that knows this level of Copycat's."""

    level = 1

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
        """What it has asked for so far when so much time has passed."""
        self.now_ms += round(seconds * 1000)
        self.rising.propose(self.admission, in_force, log_time, self.now_ms)
        found: list[list[tuple[str, int]]] = self.admission.levels
        return found


def test_common_feature_level_is_proposed_once_after_ten_stable_minutes() -> None:
    leader = Leader(copycat=3)
    leader.receive("b", copycat=2)
    assert leader.asks(0) == leader.asks(700) == []  # nobody knows yet what c can do

    leader.receive("c", copycat=4)
    assert leader.asks(0) == leader.asks(599) == []
    assert leader.asks(1) == leader.asks(10) == [[("copycat", 2)]]
    assert leader.asks(1000, copycat=2) == [[("copycat", 2)]]


@pytest.mark.parametrize("change", ["another start", "a link that fails", "another level"])
def test_member_restart_level_change_or_link_failure_resets_feature_level_delay(change: str) -> None:
    leader = Leader(copycat=2)
    leader.receive("b", copycat=2)
    leader.receive("c", copycat=2)
    assert leader.asks(0) == leader.asks(500) == []

    leader.receive("c", copycat=3 if change == "another level" else 2, start=2 if change == "another start" else 1)
    leader.down = {"c"} if change == "a link that fails" else set()
    assert leader.asks(10) == leader.asks(599) == []
    leader.down = set()

    assert leader.asks(1) == ([] if change == "a link that fails" else [[("copycat", 2)]])
    assert leader.asks(600) == [[("copycat", 2)]]


def test_new_cluster_also_delays_feature_level_rise_after_a_member_restart() -> None:
    leader = Leader(copycat=2)
    leader.receive("b", copycat=2)
    leader.receive("c", copycat=2, start=2)

    assert leader.asks(0, log_time=0) == leader.asks(599, log_time=599_000) == []
    assert leader.asks(1, log_time=600_000) == [[("copycat", 2)]]


class WallClock(SystemClock):
    """Goes on only where a test says so."""

    minutes = 60_000_000

    def wall_ms(self) -> int:
        return self.minutes * 60_000


@pytest.mark.slow
async def test_single_member_can_downgrade_for_ten_minutes_across_restarts() -> None:
    clock = WallClock()
    async with LoopCluster(1, faulty=True, clock=clock, **knowing(1)) as cluster:
        seen: list[int] = []
        #                        upgraded, restarted   back    again                          a further one
        for level, minutes in [(2, 0), (2, 5), (2, 4), (1, 0), (2, 1), (2, 9), (2, 1), (2, 0), (3, 100), (3, 1)]:
            clock.minutes += minutes
            await cluster.stop("a")
            await cluster.start("a", **knowing(level))
            await (await cluster.client()).close()
            seen.append(cluster.status("a").levels[CORE_LEVEL_NAME])
        assert seen == [1, 1, 1, 1, 1, 1, 2, 2, 2, 2]

        await cluster.stop("a")
        with pytest.raises(ForeignDirectoryError, match="but a supports 1"):
            await cluster.new_server("a", **knowing(1)).open()


@pytest.mark.slow
async def test_backward_clock_jump_resets_feature_level_delay() -> None:
    clock = WallClock()
    async with LoopCluster(1, faulty=True, clock=clock, **knowing(1)) as cluster:
        seen: list[int] = []
        for minutes in (0, -1000, 9, 1):
            clock.minutes += minutes
            await cluster.stop("a")
            await cluster.start("a", **knowing(2))
            await (await cluster.client()).close()
            seen.append(cluster.status("a").levels[CORE_LEVEL_NAME])

        assert seen == [1, 1, 1, 2]


async def test_never_used_directory_raises_feature_level_without_delay() -> None:
    async with LoopCluster(1, faulty=True, **knowing(2, level_max=1)) as cluster:
        assert cluster.status("a").levels[CORE_LEVEL_NAME] == 1
        await cluster.stop("a")
        await cluster.start("a", **knowing(2, level_max=None))
        await (await cluster.client()).close()

        assert cluster.status("a").levels[CORE_LEVEL_NAME] == 2


def test_level_max_of_one_member_caps_cluster_feature_level() -> None:
    leader = Leader(copycat=4)
    leader.receive("b", copycat=4)
    leader.receive("c", copycat=4, level_max=2)

    assert leader.asks(0, log_time=0) == [[("copycat", 2)]]
    assert leader.asks(1000, copycat=2) == [[("copycat", 2)]]


def test_member_below_cluster_feature_level_is_refused_at_handshake(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = Leader(copycat=2)
    monkeypatch.setattr(type(leader.identity), "active_levels", {"copycat": 2})

    with pytest.raises(HandshakeError, match="the cluster is at level 2 of 'copycat', but b supports 1"):
        leader.receive("b")
    leader.receive("b", copycat=3, level_max=1)


def test_copycat_feature_level_is_raised_before_resource_type_levels() -> None:
    leader = Leader(**{"acme.bank": 2, "copycat": 2})
    for name in "bc":
        leader.receive(name, **{"acme.bank": 2, "copycat": 2})

    assert leader.asks(0, log_time=0) == [[("copycat", 2)], [("acme.bank", 2)]]
    assert leader.asks(0, log_time=0, copycat=2) == [[("copycat", 2)], [("acme.bank", 2)]]


@pytest.mark.long
@virtual
async def test_new_cluster_reaches_highest_feature_level_before_first_session() -> None:
    async with LoopCluster(faulty=True, **knowing(2)) as cluster:
        client = await cluster.client()
        await cluster.level()

        assert {cluster.status(name).levels[CORE_LEVEL_NAME] for name in "abc"} == {2}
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
    async with LoopCluster(faulty=True, **knowing(2)) as cluster:
        await cluster.level()
        await wait_until(
            lambda: all(server.status().levels[CORE_LEVEL_NAME] == 2 for server in cluster.servers.values())
        )
        await cluster.stop("c")

        with pytest.raises(
            ForeignDirectoryError, match="is at level 2 of 'copycat', but c supports 1: start it with the"
        ):
            await cluster.new_server("c", **knowing(1)).open()
        await cluster.start("c", **knowing(3, level_max=1))
        assert cluster.status("c").levels == {CORE_LEVEL_NAME: 2}


@virtual
async def test_joining_member_below_cluster_feature_level_is_refused() -> None:
    async with LoopCluster(2, faulty=True, **knowing(2)) as cluster:
        await wait_until(lambda: cluster.status("a").levels[CORE_LEVEL_NAME] == 2)
        cluster.members["c"] = parse_members("c=127.0.0.1:5003")[0]
        cluster.fatal["c"] = []

        with pytest.raises(ConfigurationError, match=r"level 2 of 'copycat', but c=.* supports 1"):
            await cluster.new_server("c", join=True, **knowing(1)).open()

        assert list(cluster.status("a").members) == ["a", "b"]


def test_level_max_below_one_is_refused() -> None:
    with pytest.raises(ConfigurationError, match="level_max is 0; it must be 1 or more"):
        LoopCluster(1).new_server("a", level_max=0)


class Recorder:
    """An Admission at a level, which remembers the types that a leader wants recorded."""

    def __init__(self, level: int) -> None:
        self.level = level
        self.recorded: list[list[tuple[str, int]]] = []

    def has_feature_level(self, level: int) -> bool:
        return self.level >= level

    def add(self, _kind: ItemKind, *, blob: bytes) -> None:
        self.recorded.append(unpack_types(blob))


OLD_TYPES, QUEUE, BANK = [("copycat.map", 1)], ("copycat.queue", 1), ("shop.bank", 1)


@pytest.mark.parametrize(
    ("level", "allowed", "recorded"),
    [
        pytest.param(1, OLD_TYPES, [*OLD_TYPES, BANK], id="going back is possible: only types of one's own are new"),
        pytest.param(2, OLD_TYPES, [*OLD_TYPES, QUEUE, BANK], id="levels have risen"),
        pytest.param(1, [], [*OLD_TYPES, QUEUE, BANK], id="a new cluster has nothing to go back to"),
    ],
)
def test_new_builtin_resource_types_are_enabled_only_after_feature_level_rises(
    level: int, allowed: list[tuple[str, int]], recorded: list[tuple[str, int]]
) -> None:
    types = [*OLD_TYPES, QUEUE, BANK]
    identity = Identity(
        member=STANDALONE_MEMBER,
        members=(STANDALONE_MEMBER,),
        incarnation=b"a" * 16,
        levels={CORE_LEVEL_NAME: 2},
        types=types,
    )
    admission: Any = Recorder(level)
    machines: Any = SimpleNamespace(recorded_capabilities=allowed, schemas={})
    propose_machine_types(admission, machines, identity)
    assert admission.recorded == [recorded]
