"""Tests that the other members detect when any member has lost acknowledged data, in each way that it can happen.

Source: protocol §2.3, §2.8; docs/topics/durability.md.
"""

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace

from copycat.errors import CopycatError, ForeignDirectoryError
from copycat.raft.protocol.members import Change, Member
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from tests.raft.server.storage.restarts import NOTED_SECONDS, numbers
from tests.support.seeds import seeds

pytestmark = pytest.mark.simulation


def without_last_record(files: dict[str, bytes]) -> dict[str, bytes]:
    """The directory as it is when the latest record has rotted, which then looks like one that was never whole."""
    newest = max(name for name in files if name.endswith(".log"))
    log = bytearray(files[newest])
    log[len(log.rstrip(b"\0")) - 1] ^= 1
    return {**files, newest: bytes(log)}


@pytest.mark.nightly_after(7)
@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(4, quick=1))
@pytest.mark.parametrize("all_stop", [False, True], ids=["one runs on", "all stop"])
@pytest.mark.parametrize("loss", ["an older copy", "a rotten last record"])
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("seconds", [0.0, NOTED_SECONDS], ids=["at once", "later"])
def test_acknowledged_write_survives_data_loss_on_one_member(
    seconds: float, role: str, loss: str, all_stop: bool, seed: int
) -> None:
    """The member that loses data and a member that was down form a majority, and both lack the write.

    Only the third member has the write. After an immediate crash, that member has not yet recorded who else had it.
    """

    async def scenario(cluster: SimulatedCluster) -> int | None:
        leader = await cluster.elected()
        others = [name for name in cluster.nodes if name != leader]
        loser, absent, witness = [leader, *others] if role == "leader" else [*others, leader]
        values = await numbers(cluster, "writer")
        await values.put("x", 1)
        await cluster.level()
        files = cluster.nodes[loser].copy()
        cluster.crash(absent)
        await values.put("x", 2)
        await asyncio.sleep(seconds)
        cluster.crash(loser)
        if loss == "a rotten last record":
            files = without_last_record(cluster.nodes[loser].copy())
        cluster.put_back(loser, files)
        if all_stop:
            cluster.crash(witness)
        cluster.start(*cluster.nodes)
        await cluster.elected()
        return await (await numbers(cluster, "reader")).get("x")

    assert simulate(scenario, seed=seed) == 2


async def replace_by_d(cluster: SimulatedCluster, name: str, reach: Callable[[str], object]) -> str:
    """Replace this member by d. Calls `reach` with the name of each stage before it begins."""
    reach("its joining")
    cluster.join("d", vote=False)
    await cluster.until(lambda: "d" in [each.id for each in cluster.membership.members], 10, "d as a member")
    await asyncio.sleep(1)
    reach("its vote")
    cluster.membership.request_change_if_safe(Change.PROMOTE, "d")
    await cluster.until(lambda: "d" in [each.id for each in cluster.membership.voters], 10, "the vote of d")
    cluster.membership.request_change_if_safe(Change.REMOVE, name)
    await cluster.until(lambda: cluster.membership.has_left(name), 10, f"the removal of {name}")
    return "d"


async def move_to_another_port(cluster: SimulatedCluster, name: str, reach: Callable[[str], object]) -> str:
    """Start this member elsewhere. The arguments of the others stay as they are."""
    reach("its move")
    node, first = cluster.nodes[name], cluster.members
    cluster.crash(name)
    node.member = Member(name, node.member.host, node.member.port + 1)
    cluster.members = [each.member for each in cluster.nodes.values()]
    cluster.start(name)
    cluster.members = first
    return name


@pytest.mark.nightly_after(2)
@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(4, quick=1))
@pytest.mark.parametrize("machine", ["refuses", "is off for a moment", "is off for long"])
@pytest.mark.parametrize(
    ("change", "missed"),
    [
        *[(replace_by_d, missed) for missed in ("its joining", "its vote", "only a write")],
        *[(move_to_another_port, missed) for missed in ("its move", "only a write")],
    ],
)
def test_peer_unknown_to_rolled_back_member_contacts_it_before_it_can_vote(
    change: Callable[..., Awaitable[str]], missed: str, machine: str, seed: int
) -> None:
    """The witness has joined or moved since the directory was copied, so the rolled-back member does not know it.

    The rolled-back member could elect the partitioned member, which lacks writes. A dial to a host that is off takes
    long to fail, so in that case the partitioned member notifies the witness.
    """

    async def scenario(cluster: SimulatedCluster) -> int | None:
        leader = await cluster.elected()
        loser, absent = [name for name in cluster.nodes if name != leader]
        values = await numbers(cluster, "writer")
        await values.put("x", 1)
        await cluster.level()
        files = cluster.nodes[loser].copy()

        def reach(stage: str) -> None:
            if stage == missed:
                cluster.partition([absent], [leader, loser, "d", "writer"], refusing=machine == "refuses")

        witness = await change(cluster, leader, reach)
        await asyncio.sleep(3)
        reach("only a write")
        await values.put("x", 2)
        await asyncio.sleep(NOTED_SECONDS)
        cluster.crash(loser, power=machine != "refuses")
        cluster.put_back(loser, files)
        await asyncio.sleep(60 if machine == "is off for long" else 5)  # by then the others have closed its connections
        cluster.heal()
        cluster.slow_disk(witness, 1.0)  # so that it is not elected first
        if machine == "refuses":
            cluster.partition([absent], [witness])
        else:
            await cluster.until(lambda: cluster.nodes[witness].server.links.peers.is_up(absent), 10, "the link")
        cluster.start(loser)
        copy = cluster.nodes[loser].server
        await cluster.until(lambda: copy.driver, 10, "its start")
        raft, peers = copy.driver.raft, copy.links.peers
        await cluster.until(
            lambda: raft.is_rolled_back or (not raft.in_vote_lockout and peers.is_up(absent)), 10, "either"
        )
        assert raft.is_rolled_back
        cluster.heal()
        await cluster.elected()
        return await (await numbers(cluster, "reader")).get("x")

    assert simulate(scenario, seed=seed) == 2


@pytest.mark.slow
def test_redial_does_nothing_after_peer_links_are_closed() -> None:
    """A member closes its links before its listeners, so a hello may still arrive."""

    async def scenario(cluster: SimulatedCluster) -> list[str]:
        peers = cluster.nodes["a"].server.links.peers
        await cluster.nodes["a"].host.start(peers.close(), name="a-close")
        peers.redial(["b"])
        await asyncio.sleep(1)
        return peers.connected_ids

    assert simulate(scenario) == []


@pytest.mark.nightly_after(4)
@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(6, quick=2))
@pytest.mark.parametrize("spared", ["leader", "follower"])
def test_rollback_of_a_majority_never_silently_loses_a_write(spared: str, seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> tuple[str, int | None]:
        leader = await cluster.elected()
        names = [*cluster.nodes]
        one = leader if spared == "leader" else next(name for name in names if name != leader)
        values = await numbers(cluster, "writer")
        await values.put("x", 1)
        files = {name: cluster.nodes[name].copy() for name in names if name != one}
        await values.put("x", 2)
        await asyncio.sleep(NOTED_SECONDS)
        cluster.crash(*names)
        for name, each in files.items():
            cluster.put_back(name, each)
        cluster.start(*names)
        await asyncio.sleep(10)
        roles = {name: node.server.status().role for name, node in cluster.nodes.items() if node.server is not None}
        if "leader" not in roles.values():
            assert sorted(name for name, role in roles.items() if role == "passive") == sorted(files)
            await cluster.close()
            return "no leader", None
        return "a leader", await (await numbers(cluster, "reader")).get("x", timeout=5)

    assert simulate(scenario, seed=seed) == (("no leader", None) if spared == "leader" else ("a leader", 2))


@pytest.mark.long
@pytest.mark.parametrize(("founders", "joining"), [(1, "bc"), (2, "cde")])
def test_wiped_founding_members_stop_when_contacted_by_their_old_cluster(founders: int, joining: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> int | None:
        first = [*cluster.nodes]
        values = await numbers(cluster, "writer")
        for name in joining:
            cluster.join(name)
            await asyncio.sleep(10)
        cluster.crash(*first)
        await asyncio.sleep(3)
        await values.put("x", 3, timeout=20)
        for name in first:
            cluster.nodes[name].replace_disk()
        cluster.start(*first)
        await asyncio.sleep(5)
        failures = [cluster.nodes[name].failure for name in first]
        assert [type(each) for each in failures] == [ForeignDirectoryError] * founders
        assert "knows another" in str(failures[0])
        cluster.problems.clear()  # these
        found = [await (await numbers(cluster, f"reader-{number}")).get("x") for number in range(4)]
        assert found == [3] * 4
        return found[0]

    simulate(scenario, members=founders, options={"observer": None})


@pytest.mark.long
@pytest.mark.parametrize("opened", ["before", "after"])
@pytest.mark.parametrize("late_seconds", [0.0, 3.0], ids=["at once", "while it waits at a member"])
def test_client_refuses_new_cluster_formed_after_all_disks_are_wiped(opened: str, late_seconds: float) -> None:
    """The client's resource ids would refer to other resources in the new cluster.

    `opened` says whether the client connects before or after its original cluster forms.
    """

    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.later(2, cluster.start, "c")
        await asyncio.sleep(0 if opened == "before" else 5)
        values = await numbers(cluster, "client")
        await values.put("x", 1)

        for name in "abc":
            cluster.renew(name)
        cluster.start("a", "b")
        await asyncio.sleep(late_seconds)
        cluster.start("c")
        await cluster.elected()

        with pytest.raises(CopycatError, match="belongs to another cluster"):
            await values.put("x", 2, timeout=10)

    simulate(scenario, late="c", options={"observer": None})


@pytest.mark.long
@pytest.mark.parametrize("arguments", ["name the others", "name no other"])
@pytest.mark.parametrize(("elections", "starts"), [(0, 0), (2, 0), (0, 3)], ids=["same term", "earlier", "later"])
def test_member_rolled_back_to_single_member_state_stops_without_disturbing_cluster(
    elections: int, starts: int, arguments: str
) -> None:
    """`elections` counts the cluster's elections, and `starts` the member's restarts, before the member reconnects."""

    async def scenario(cluster: SimulatedCluster) -> None:
        values = await numbers(cluster, "writer")
        files = cluster.nodes["a"].copy()
        for name in "bc":
            cluster.join(name)
            await asyncio.sleep(5)
        await values.put("x", 2)
        cluster.put_back("a", files)
        await cluster.elected()
        for _ in range(elections):
            cluster.crash(leader := cluster.leader())
            cluster.start(leader)
            await asyncio.sleep(4)
        mend = cluster.partition(["a"], ["b", "c", "writer"], refusing=True)
        for _ in range(starts):
            cluster.start("a")
            await asyncio.sleep(1)
            cluster.crash("a")
        mend()
        await asyncio.sleep(3)
        term = cluster.term("b")
        if arguments == "name the others":
            cluster.members += [cluster.nodes[name].member for name in "bc"]
        cluster.partition(["newcomer"], ["b", "c"], refusing=True)

        cluster.start("a")
        if arguments == "name the others":
            with pytest.raises(CopycatError, match="refused"):
                await cluster.client("newcomer", timeout=3)
        await asyncio.sleep(5)

        assert "an older copy, from before" in str(cluster.nodes["a"].failure)
        assert cluster.term("b") == term
        cluster.problems.clear()  # that one
        # The copy has skipped to the highest index, so the simulator would give the reader the copy's list of members.
        cluster.membership._latest_raft_states = lambda: [cluster.nodes["b"].server.driver.raft]
        assert await (await numbers(cluster, "reader")).get("x") == 2

    simulate(scenario, members=1, options={"observer": None})


@pytest.mark.long
@pytest.mark.parametrize("place", [0.0, 0.1, 0.2])
def test_founder_with_corrupt_log_catches_up_and_is_not_treated_as_rolled_back(place: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        values = await numbers(cluster, "writer")
        for number in range(100):
            await values.put("x", number)
        for name in "bc":
            cluster.join(name)
            await asyncio.sleep(5)
        cluster.crash("a")
        cluster.rot("a", "bit", place)
        await values.put("x", 100)

        cluster.start("a")
        await cluster.level()
        assert cluster.nodes["a"].failure is None

    simulate(scenario, members=1)


def test_feature_levels_are_recorded_for_member_that_joined_during_downtime() -> None:
    """The levels decide whether a forwarded frame names its caller. Without the name, the caller has no certificate."""

    async def scenario(cluster: SimulatedCluster) -> None:
        server, newcomer = cluster.nodes["c"].server, cluster.nodes["a"].server
        assert server is not None
        assert newcomer is not None
        identity = server.identity

        identity.process_hello(
            replace(newcomer.identity.hello("c"), member_id="d", incarnation=bytes(16), log_end=(0, 0))
        )
        assert identity.announced_levels["d"] == identity.announced_levels["a"]
        identity.record_removals(["d"])
        assert "d" not in identity.announced_levels

    simulate(scenario)
