"""Tests of DistributedGroup.

Members see each other despite session loss, each name belongs to one process at a time, and each key has one owner.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pytest

from copycat.collections import DistributedMap, MapMirror
from copycat.coordination import DistributedGroup, Team
from copycat.errors import (
    ClosedError,
    DecodeError,
    MembershipLostError,
    NotYetSupportedError,
    QueryUnansweredError,
    SerializationError,
    UnknownResourceError,
    UsageError,
)
from copycat.testing import SimulatedCluster, simulate
from tests.support.claims import PATH, client, handles
from tests.support.replicas import Replicas, connect
from tests.support.waiting import turns

SHARDS = [f"shard-{number}" for number in range(100)]


@dataclass
class Address:
    port: int


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedMap, count=2)


@pytest.fixture
async def groups(replicas: Replicas) -> list[DistributedGroup[Any]]:
    """Three programs with one group."""
    return await handles(replicas, DistributedGroup, 3)


async def test_members_see_each_other_while_joined(groups: list[DistributedGroup[Any]]) -> None:
    async with groups[0].join("a", {"port": 1}) as team:
        assert (dict(team), team.name) == ({"a": {"port": 1}}, "a")
        async with groups[1].join("b") as other:
            await team.wait_for(lambda team: len(team) == 2, timeout=5)
            assert dict(team) == dict(other) == await groups[2].members() == {"a": {"port": 1}, "b": None}
        with pytest.raises(ZeroDivisionError):
            async with groups[1].join("c"):
                raise ZeroDivisionError
        await team.reached()
        assert list(team) == ["a"]
    assert await groups[2].members() == {}
    with pytest.raises(ClosedError):
        len(team)


@pytest.mark.parametrize(("kind", "info"), [(str, "10.0.0.1"), (set[int], {1, 2}), (Address, Address(80)), (Any, {3})])
async def test_member_info_is_optional(replicas: Replicas, kind: Any, info: Any) -> None:
    group = await (await connect(replicas)).create(PATH, DistributedGroup[kind])
    async with group.join("a", info), group.join("b") as team:
        assert dict(team) == await group.members() == {"a": info, "b": None}


async def test_member_rejoins_after_session_expiry(groups: list[DistributedGroup[Any]]) -> None:
    async with groups[0].join("a", 1), groups[1].join("b", 2) as team:
        for _ in range(3):
            client(groups[0]).expire()
            client(groups[1]).expire()
            await turns(60)
            assert dict(team) == await groups[2].members() == {"a": 1, "b": 2}
    assert await groups[2].members() == {}


@pytest.mark.slow
async def test_join_succeeds_if_session_expires_at_any_step(groups: list[DistributedGroup[Any]]) -> None:
    for moment in range(25):
        joined = asyncio.ensure_future(groups[0].join("a", moment).__aenter__())
        await turns(moment)
        client(groups[0]).expire()
        team = await joined
        await turns(60)
        assert await groups[1].members() == {"a": moment}
        await team.__aexit__(None, None, None)
        assert await groups[1].members() == {}


@pytest.mark.slow
async def test_member_stays_removed_if_session_expires_while_leaving(groups: list[DistributedGroup[Any]]) -> None:
    """A member restores its entry in each new session, but must stop doing so once it starts to leave."""
    for moment in range(15):
        team = await groups[0].join("a", moment).__aenter__()
        leaving = asyncio.ensure_future(team.__aexit__(None, None, None))
        await turns(moment)
        client(groups[0]).expire()
        await leaving
        await turns(60)
        assert await groups[1].members() == {}


async def test_member_leaves_group_when_its_mirror_is_closed(groups: list[DistributedGroup[Any]]) -> None:
    """The mirror can close just before the last step of joining."""
    team = await asyncio.ensure_future(groups[0].join("a").__aenter__())
    assert await groups[1].members() == {"a": None}
    team._mirror.close()
    await turns(60)

    assert await groups[1].members() == {}


async def test_join_that_times_out_after_its_write_is_undone_and_can_be_repeated(groups, monkeypatch) -> None:
    async def time_out(*_, **__):
        assert await groups[1].members() == {"a": 1}
        raise QueryUnansweredError

    with monkeypatch.context() as patch:
        patch.setattr(MapMirror, "reached", time_out)
        with pytest.raises(QueryUnansweredError):
            await groups[0].join("a", 1).__aenter__()

    assert await groups[0].members() == {}
    async with groups[0].join("a", 2) as team:
        assert dict(team) == {"a": 2}


async def test_cancelled_join_leaves_no_member_behind(groups: list[DistributedGroup[Any]]) -> None:
    for moment in range(25):
        joining = asyncio.ensure_future(groups[0].join("a").__aenter__())
        await turns(moment)
        if joining.done():
            await joining.result().__aexit__(None, None, None)
            break
        joining.cancel()
        with pytest.raises(asyncio.CancelledError):
            await joining
        await turns()
        assert await groups[1].members() == {}
    else:
        pytest.fail("it never joined")


@pytest.mark.parametrize("is_away", [False, True], ids=["there", "with its session lost"])
async def test_joining_with_same_name_cancels_previous_member(
    groups: list[DistributedGroup[Any]], is_away: bool
) -> None:
    cancelled = asyncio.Event()

    async def work() -> None:
        async with groups[0].join("a", "older"):
            try:
                await asyncio.get_running_loop().create_future()
            except asyncio.CancelledError:
                cancelled.set()
                raise

    older = asyncio.ensure_future(work())
    await turns()
    async with groups[1].join("a", "newer") as team:
        if is_away:
            client(groups[0]).expire()
        with pytest.raises(MembershipLostError, match="another process has joined as 'a'"):
            await older
        assert cancelled.is_set()
        await turns()
        assert dict(team) == await groups[2].members() == {"a": "newer"}


async def test_replaced_member_that_ignores_cancellation_gets_membership_lost_error(
    groups: list[DistributedGroup[Any]],
) -> None:
    async def work() -> None:
        async with groups[0].join("a") as team:
            with suppress(asyncio.CancelledError):
                await asyncio.get_running_loop().create_future()
            with pytest.raises(MembershipLostError):
                team.owner("x")
            with pytest.raises(MembershipLostError):
                await team.wait_for(len)

    older = asyncio.ensure_future(work())
    await turns()
    async with groups[1].join("a"):
        with pytest.raises(MembershipLostError):
            await older


async def test_outer_timeout_cancels_join_block_and_leaves_group(groups: list[DistributedGroup[Any]]) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.001), groups[0].join("a"):
            await asyncio.get_running_loop().create_future()
    assert await groups[1].members() == {}


async def test_join_block_raises_when_group_is_deleted(groups: list[DistributedGroup[Any]]) -> None:
    async def work() -> None:
        async with groups[0].join("a"):
            await groups[1].delete()
            await asyncio.get_running_loop().create_future()

    with pytest.raises(UnknownResourceError):
        await work()


async def test_deleting_group_while_member_waits_logs_no_errors(
    groups: list[DistributedGroup[Any]], caplog: pytest.LogCaptureFixture
) -> None:
    async def work() -> None:
        async with groups[0].join("a") as team:
            await turns()  # the membership hears of the end before the body does
            await team.wait_for(lambda team: len(team) == 2)

    working = asyncio.ensure_future(work())
    await turns(60)
    await groups[1].delete()
    with pytest.raises(UnknownResourceError):
        await working
    await turns()
    assert not caplog.records


@pytest.mark.parametrize("what", ["the handle", "the client"])
async def test_member_leaves_only_after_its_block_exits_when_handle_or_client_closes(
    groups: list[DistributedGroup[Any]], what: str
) -> None:
    seen: list[dict[str, Any]] = []

    async def work() -> None:
        async with groups[0].join("a"):
            try:
                await asyncio.get_running_loop().create_future()
            finally:
                await turns()
                seen.append(await groups[1].members())

    working = asyncio.ensure_future(work())
    await turns()
    await (groups[0] if what == "the handle" else client(groups[0])).close()
    with pytest.raises(ClosedError, match=f"{what} (was closed|is closing)"):
        await working
    assert seen == [{"a": None}]
    assert await groups[1].members() == {}


async def test_member_can_close_its_handle_or_client_inside_join_block(groups: list[DistributedGroup[Any]]) -> None:
    async with groups[0].join("a") as team:
        await groups[0].close()
        with pytest.raises(ClosedError):
            team.owner("x")
        assert await groups[2].members() == {}
    async with groups[1].join("b"):
        await client(groups[1]).close()
    assert await groups[2].members() == {}


async def test_new_member_takes_shards_without_moving_others_between_members(
    groups: list[DistributedGroup[Any]],
) -> None:
    def owners(team: Team[Any]) -> dict[str, str | None]:
        return {shard: team.owner(shard) for shard in SHARDS}

    async with groups[0].join("a") as team, groups[1].join("b"):
        await team.reached()
        two = owners(team)
        async with groups[2].join("c") as other:
            await team.reached()
            three = owners(team)
            assert three == owners(other)
        assert set(three.values()) == {"a", "b", "c"}
        assert {shard: owner for shard, owner in three.items() if owner != "c"}.items() <= two.items()
        assert {thing: team.owner(thing) for thing in OWNERS} == OWNERS


OWNERS = {"shard-7": "a", 7: "a", ("eu", 7): "a", "x": "b"}
"""Of a and b, for ever: members of different releases must agree."""


async def test_join_rejects_invalid_arguments_reuse_and_closed_handle(
    replicas: Replicas, groups: list[DistributedGroup[Any]]
) -> None:
    typed = await (await connect(replicas)).get(PATH, DistributedGroup[int])
    with pytest.raises(SerializationError, match="the value is not int: Expected `int`, got `str`"):
        typed.join("a", "text")  # type: ignore[arg-type]  # wrong on purpose
    with pytest.raises(SerializationError):
        groups[0].join(7)  # type: ignore[arg-type]  # wrong on purpose
    scope = typed.with_timeout(5).join("a", 1)
    async with scope as team:
        assert team["a"] == 1
    with pytest.raises(UsageError, match="join again"):
        await scope.__aenter__()
    await typed.close()
    with pytest.raises(ClosedError):
        typed.join("a", 1)


async def test_joining_a_map_with_unrelated_values_raises_decode_error(
    replicas: Replicas, groups: list[DistributedGroup[Any]]
) -> None:
    await (await connect(replicas)).create("users", DistributedMap)
    users = await (await connect(replicas)).get("users", DistributedMap[str, int])
    await users.put("ann", 41)

    with pytest.raises(DecodeError, match=r"'users'.*'ann'"):
        await (await (await connect(replicas)).get("users", DistributedGroup)).join("a").__aenter__()

    assert await users.size() == 1


async def test_join_is_refused_on_older_release_without_watch_support() -> None:
    old = await handles(Replicas(DistributedMap, levels={}), DistributedGroup, 1)
    with pytest.raises(NotYetSupportedError):
        await old[0].join("a").__aenter__()
    assert await old[0].members() == {}


@pytest.mark.long
def test_leave_during_partition_completes_after_partition_heals() -> None:

    async def scenario(cluster: SimulatedCluster) -> None:
        client = await cluster.client("ann", session_timeout=600)
        workers = await client.create("workers", DistributedGroup[str])
        others = await (await cluster.client("bob")).create("workers", DistributedGroup[str])
        async with workers.join("w1"):
            session = workers.session.session_id
            mend = cluster.partition(["ann"], ["a", "bob"], refusing=True)
            await asyncio.sleep(1)
        await asyncio.sleep(60)
        assert list(await others.members()) == ["w1"]
        mend()
        await asyncio.sleep(30)
        assert (await others.members(), workers.session.session_id) == ({}, session)

    simulate(scenario, 1)


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_members_converge_after_partitions_and_leader_changes(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        teams: dict[str, Team[str]] = {}
        ends: dict[str, str] = {}

        async def work(client: str, name: str) -> None:
            group = await (await cluster.client(client)).create("workers", DistributedGroup[str])
            try:
                async with group.join(name, client) as teams[client]:
                    await asyncio.get_running_loop().create_future()
            except MembershipLostError:
                ends[client] = "replaced"

        def agree(expected: dict[str, str], *clients: str) -> bool:
            return all(client in teams and dict(teams[client]) == expected for client in clients)

        everybody = {"a": "a1", "b": "b1", "c": "c1"}
        working = [asyncio.ensure_future(work(client, name)) for name, client in everybody.items()]
        await cluster.until(lambda: agree(everybody, "a1", "b1", "c1"), 30, "all to have joined")

        killed = cluster.leader()
        cluster.crash(killed, power=True)
        mend = [cluster.isolate("a1"), cluster.isolate("b1")]
        await cluster.until(lambda: agree({"c": "c1"}, "c1"), 60, "those who are cut off to be gone")
        working.append(asyncio.ensure_future(work("a2", "a")))
        await cluster.until(lambda: agree({"a": "a2", "c": "c1"}, "a2", "c1"), 60, "another to take a place")
        for each in mend:
            each()
        cluster.start(killed)

        everybody["a"] = "a2"
        await cluster.until(lambda: agree(everybody, "a2", "b1", "c1"), 60, "all to be back")
        await cluster.until(lambda: ends == {"a1": "replaced"}, 60, "the older one to end")
        for task in working:
            task.cancel()
        await asyncio.wait(working)

    simulate(scenario, seed=seed, resources=[DistributedGroup])


async def test_member_with_undecodable_info_is_listed_in_team(replicas: Replicas) -> None:
    earlier = await (await connect(replicas)).create(PATH, DistributedGroup[str])
    later = await (await connect(replicas)).create(PATH, DistributedGroup[int])
    async with earlier.join("a", "text"), later.join("b", 2) as team, earlier.join("c", "text"):
        await team.reached()
        assert (sorted(team), team["b"]) == (["a", "b", "c"], 2)
