"""Tests of stray members, which are left over from a former cluster or from a clone of this cluster.

A single stray member never halts a working cluster of several members. A cluster that still has a quorum is not treated
as stray.

Source: protocol §2.3.
"""

import asyncio

import pytest

from copycat.errors import ForeignDirectoryError
from copycat.raft.inquiry import change_members
from copycat.raft.protocol.members import Change, ChangeRequest
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from tests.raft.server.cluster.growing import GrowingCluster

pytestmark = pytest.mark.simulation

UNOBSERVED = {"observer": None}  # these clusters have two histories on purpose


async def grow(cluster: SimulatedCluster, names: str, *, vote: bool = True) -> None:
    for name in names:
        cluster.join(name, vote=vote)
        await asyncio.sleep(3)


async def change(cluster: SimulatedCluster, what: Change, names: str) -> None:
    for name in names:
        cluster.membership.request_unchecked_change(what, name)
        await asyncio.sleep(3)


async def set_up_anew(cluster: SimulatedCluster, founders: str) -> None:
    """Stop every member, and form a new cluster of the founders with empty directories."""
    cluster.crash(*cluster.nodes)
    for name in founders:
        cluster.renew(name)
    cluster.start(*founders)
    await cluster.elected()


def assert_works(cluster: SimulatedCluster, names: str) -> None:
    """Check that these members run, have their votes, and have a leader that hears a quorum."""
    statuses = [server.status() for name in names if (server := cluster.nodes[name].server) is not None]
    assert [cluster.nodes[name].failure for name in names] == [None] * len(names)
    assert sorted(each.role for each in statuses) == ["follower"] * (len(names) - 1) + ["leader"]
    assert [each.why_not_ready for each in statuses] == [None] * len(names)


@pytest.mark.long
@pytest.mark.nightly_after(2)
@pytest.mark.parametrize(
    ("founders", "joined", "strays"),
    [("abc", "d", "d"), ("abc", "de", "de"), ("ab", "cde", "c"), ("ab", "cde", "cd")],
)
def test_members_of_former_cluster_without_quorum_are_refused(
    founders: str, joined: str, strays: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await grow(cluster, joined)
        await set_up_anew(cluster, founders)

        cluster.start(*strays)
        await asyncio.sleep(12)
        warnings = [each for each in caplog.messages if each.startswith("a stray member is refused")]
        assert len(warnings) == len(founders) * len(strays)
        cluster.crash(*founders)
        cluster.start(*founders)
        await asyncio.sleep(5)

        assert_works(cluster, founders)

    simulate(scenario, members=len(founders), options=UNOBSERVED)


@pytest.mark.long
def test_sole_voter_of_former_cluster_does_not_halt_new_cluster() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await grow(cluster, "c")
        await change(cluster, Change.DEMOTE, "ab")
        await set_up_anew(cluster, "ab")

        cluster.start("c")
        await asyncio.sleep(5)

        assert_works(cluster, "ab")

    simulate(scenario, members=2, options=UNOBSERVED)


@pytest.mark.long
def test_new_cluster_halts_when_quorum_of_former_voters_connects() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await grow(cluster, "cd")
        await change(cluster, Change.DEMOTE, "ab")
        await set_up_anew(cluster, "ab")

        cluster.start("c", "d")
        await asyncio.sleep(5)

        for name in "ab":
            assert isinstance(cluster.nodes[name].failure, ForeignDirectoryError)
            assert "To keep the new one, stop the members" in str(cluster.nodes[name].failure)
        cluster.problems.clear()

    simulate(scenario, members=2, options=UNOBSERVED)


@pytest.mark.slow
def test_stray_members_connecting_at_different_times_do_not_count_as_quorum() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await grow(cluster, "cde")
        await set_up_anew(cluster, "ab")

        for name in "cde":
            cluster.start(name)
            await asyncio.sleep(6)
            cluster.crash(name)
            await asyncio.sleep(6)

        assert_works(cluster, "ab")

    simulate(scenario, members=2, options=UNOBSERVED)


async def fork(cluster: SimulatedCluster, joining: str, *, vote: bool = True) -> None:
    """Let members join a copy of the cluster. Then stop the copy, and continue with the original."""
    founders = [*cluster.nodes]
    cluster.crash(*founders)
    originals = {name: cluster.nodes[name].copy() for name in founders}
    for _ in range(3):  # so that the copy knows later starts than the original ever has
        cluster.crash(*founders)
        cluster.start(*founders)
        await cluster.elected()
    await grow(cluster, joining, vote=vote)
    cluster.crash(*joining)
    for name, files in originals.items():
        cluster.put_back(name, files)
    cluster.start(*founders)
    await cluster.elected()
    await asyncio.sleep(1)


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("vote", [True, False], ids=["voter", "learner"])
@pytest.mark.parametrize("event", ["nothing", "an election", "a rolling restart"])
def test_member_that_joined_a_cloned_cluster_is_refused_by_original(event: str, vote: bool) -> None:
    """The member knows later starts of all other members, so its hello claims that they were all rolled back."""

    async def scenario(cluster: SimulatedCluster) -> None:
        await fork(cluster, "d", vote=vote)

        cluster.start("d")
        await asyncio.sleep(5)
        if event == "an election":
            resume = cluster.pause(cluster.leader())
            await asyncio.sleep(4)
            resume()
        elif event == "a rolling restart":
            for name in "abc":
                cluster.crash(name)
                mend = cluster.partition([name], "abc".replace(name, ""), refusing=True)  # the stray calls first
                cluster.start(name)
                await asyncio.sleep(1.5)
                mend()
                await asyncio.sleep(6)
        await asyncio.sleep(3)

        assert_works(cluster, "abc")

    simulate(scenario, options=UNOBSERVED)


@pytest.mark.slow
def test_rolled_back_leader_stops_leading_when_quorum_of_newer_members_connects() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await fork(cluster, "cde")
        leader = cluster.leader()

        cluster.start(*"cde")
        await asyncio.sleep(5)

        server = cluster.nodes[leader].server
        assert server is not None
        assert server.status().role != "leader"
        cluster.problems.clear()  # the copies may halt

    simulate(scenario, members=2, options=UNOBSERVED)


@pytest.mark.slow
def test_stray_member_claiming_others_were_removed_does_not_halt_working_cluster() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.crash("a", "b", "c")
        originals = {name: cluster.nodes[name].copy() for name in "ab"}
        cluster.start("a", "b", "c")
        await cluster.elected()
        await change(cluster, Change.REMOVE, "ab")
        cluster.crash("c")
        for name, files in originals.items():
            cluster.put_back(name, files)
            cluster.nodes[name].has_left = False
        cluster.start("a", "b")
        await cluster.elected()
        await asyncio.sleep(1)

        cluster.start("c")
        await asyncio.sleep(10)

        assert_works(cluster, "ab")

    simulate(scenario, options=UNOBSERVED)


@pytest.mark.slow
async def test_member_restarts_even_if_its_join_address_now_belongs_to_another_cluster() -> None:
    async with GrowingCluster() as cluster:
        founder, joiner = cluster.members["a"], cluster.members["d"]
        await cluster.new_server("d", members=[founder, joiner], join=True).open()
        await cluster.servers["a"].leave()
        await cluster.level("b", "c", "d")
        await cluster.stop("a", "d")
        del cluster.disks["a"]
        await cluster.new_server("a", members=[founder]).open()

        server = await cluster.new_server("d", members=[founder, joiner], join=True).open()

        assert server.status().cluster_id == cluster.status("b").cluster_id


@pytest.mark.slow
def test_member_removed_before_it_finishes_joining_halts() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        mend = cluster.partition(["d"], "abc", refusing=True)
        cluster.join("d")
        await asyncio.sleep(1)
        server = cluster.nodes["d"].server
        assert server is not None
        await cluster.client("client")
        addresses = [member.endpoint for member in cluster.members]
        admission = ChangeRequest.for_joining(server.member, server.identity.incarnation, server.identity.levels)
        for asked in (admission, ChangeRequest(Change.REMOVE, "d")):
            await change_members(cluster._transports["client"], addresses, asked, 10)
        await asyncio.sleep(1)

        mend()
        await asyncio.sleep(3)

        assert "d was removed before it had finished joining" in str(server.failure)

    simulate(scenario)


@pytest.mark.long
def test_working_rolled_back_cluster_refuses_single_newer_member_with_warning(caplog: pytest.LogCaptureFixture) -> None:
    """The members cannot distinguish it from a stray. They would have believed it before they had a leader."""

    async def scenario(cluster: SimulatedCluster) -> None:
        await fork(cluster, "d")

        cluster.start("d")
        await asyncio.sleep(10)

        assert_works(cluster, "abc")
        assert sum(each.startswith("a stray member is refused: d is not among") for each in caplog.messages) == 3

    simulate(scenario, options=UNOBSERVED)
