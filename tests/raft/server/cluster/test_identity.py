"""Tests of cluster formation from the members' incarnations, and of changes of member addresses.

Source: protocol §2.
"""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import msgspec
import pytest

from copycat.errors import ForeignDirectoryError, HandshakeError
from copycat.raft.core.events import ChangeProposed, Event
from copycat.raft.core.raft import Raft
from copycat.raft.protocol.entries import MemberStart
from copycat.raft.protocol.members import (
    FORMER_ADDRESSES_MAX,
    Configuration,
    Hello,
    Member,
    encode_hello,
    parse_members,
)
from copycat.raft.server.identity import Identity, MemberAddresses, cluster_id_of
from copycat.raft.server.leader_tasks import propose_address_changes
from copycat.raft.server.storage.directory import read_membership
from copycat.util.address import Address
from tests.raft.client.loops import LEVELS
from tests.raft.server.caller import call
from tests.support.loop_cluster import LoopCluster, get, put
from tests.support.waiting import wait_until

MEMBERS = parse_members("a=h1:5001,b=h2:5001,c=h3:5001")


def fresh(name: str, life: int = 1) -> Identity:
    return Identity(
        member=next(member for member in MEMBERS if member.id == name),
        members=MEMBERS,
        incarnation=f"{name}{life}".encode().ljust(16, b"."),
        levels=LEVELS,
    )


def formed() -> dict[str, Identity]:
    members = {name: fresh(name) for name in "abc"}
    talk(*members.values())
    return members


def listen(one: Identity, *hellos: Hello) -> bool:
    """These are what others have said last, on connections that stand. Returns whether `one` belongs to a cluster."""
    for hello in hellos:
        one.process_hello(hello)
    if not one.is_formed:
        one.hellos_before_formation = hellos
        one.form_cluster_if_all_agree()
    return one.is_formed


def talk(*members: Identity, apart: Sequence[set[str]] = ()) -> None:
    """Let them say hello again and again, until nobody has anything new to say; but not those who are `apart`."""
    said: list[Hello] = []
    while said != (said := [member.hello() for member in members]):
        for one in members:
            listen(
                one,
                *(
                    each
                    for each in said
                    if each.member_id != one.member.id and {each.member_id, one.member.id} not in apart
                ),
            )


def test_cluster_forms_with_same_id_once_all_members_have_exchanged_hellos() -> None:
    a, b, c = fresh("a"), fresh("b"), fresh("c")
    talk(a, b)
    assert not a.is_formed
    talk(a, b, c)
    assert a.cluster_id == b.cluster_id == c.cluster_id == cluster_id_of(a.incarnations)
    assert list(a.incarnations) == ["a", "b", "c"]


def test_stale_hello_from_wiped_directory_does_not_form_cluster() -> None:
    a, gone, b, c = fresh("a"), fresh("b"), fresh("b", life=2), fresh("c")
    talk(a, gone)
    last = gone.hello()
    for _ in range(3):  # however often they speak
        assert not listen(a, last, c.hello())
        assert not listen(c, last, a.hello())
    assert not listen(a, last, b.hello(), c.hello())  # which of the two is there is not known
    talk(a, b, c)
    assert a.cluster_id == b.cluster_id == c.cluster_id != b""
    assert a.incarnations["b"] == b.incarnation


def test_cluster_forms_if_one_member_reaches_all_others() -> None:
    a, b, c = fresh("a"), fresh("b"), fresh("c")
    talk(a, b, c, apart=[{"a", "c"}])
    assert a.cluster_id == b.cluster_id == c.cluster_id != b""


def test_cluster_does_not_form_if_no_member_reaches_all_others() -> None:
    list_of_four = parse_members("a=h1:5001,b=h2:5001,c=h3:5001,d=h4:5001")
    members = [
        Identity(member=each, members=list_of_four, incarnation=each.id.encode() * 16, levels=LEVELS)
        for each in list_of_four
    ]
    talk(*members, apart=[{"a", "c"}, {"b", "d"}])
    assert not any(member.is_formed for member in members)


def test_single_member_forms_cluster_immediately() -> None:
    (member,) = parse_members("a=h1:5001")
    alone = Identity(member=member, members=[member], incarnation=b"i" * 16, levels=LEVELS)
    assert alone.form_cluster_if_all_agree()
    assert not alone.form_cluster_if_all_agree()


def test_hello_size_does_not_grow_with_removed_members() -> None:
    a = formed()["a"]
    before = len(encode_hello(a.hello(to="b")))
    a.announced_types["old-7"] = (("map", 1),)
    a.record_removals([f"old-{number}" for number in range(5000)])
    assert len(encode_hello(a.hello(to="b"))) == before
    assert a.hello(to="old-7").removed == ("old-7",)
    assert a.hello().removed == a.hello(to="b").removed == ()
    assert "old-7" not in a.announced_types


def test_member_stops_when_hello_lists_it_as_removed() -> None:
    members = formed()
    members["a"].record_removals(["b", "old"])
    hello = members["a"].hello(to="b")
    for removed in (hello.removed, ("b", "old")):
        with pytest.raises(ForeignDirectoryError, match="b was removed from cluster"):
            members["b"].process_hello(msgspec.structs.replace(hello, removed=removed))


def test_members_with_different_member_lists_do_not_form_cluster() -> None:
    two = parse_members("a=h1:5001,b=h2:5001")
    b = Identity(member=two[1], members=two, incarnation=b"b" * 16, levels=LEVELS)
    with pytest.raises(HandshakeError, match="b was started with members a, b, but a with a, b, c: start every member"):
        fresh("a").process_hello(b.hello())


def test_wiped_member_is_refused_by_peers_that_know_its_old_incarnation() -> None:
    members = formed()
    with pytest.raises(
        HandshakeError,
        match=r"b's directory is new, but cluster \w{8} knows another b: remove b, then join",
    ):
        members["a"].process_hello(fresh("b", life=2).hello())


def test_wiped_member_stops_when_it_contacts_its_old_cluster() -> None:
    with pytest.raises(ForeignDirectoryError, match=r"b's directory is new, but cluster .* knows another b"):
        fresh("b", life=2).process_hello(formed()["a"].hello())


def test_restored_member_and_old_cluster_refuse_each_other() -> None:
    old, restored = formed()["a"], fresh("b", life=2)
    restored.restored_digest = b"monday"
    with pytest.raises(ForeignDirectoryError, match=r"b was restored from a backup .*: stop a if it is one of"):
        restored.process_hello(old.hello())
    with pytest.raises(HandshakeError, match=r"b was restored from a backup .*: stop the members that are left"):
        old.process_hello(restored.hello())


def test_member_restored_again_from_same_backup_is_treated_as_wiped() -> None:
    members = {name: fresh(name) for name in "abc"}
    again = fresh("b", life=2)
    for each in (*members.values(), again):
        each.restored_digest = b"monday"
    late = members["c"].hello()
    talk(*members.values())
    members["a"].process_hello(late)  # it has not heard yet that the cluster was formed
    with pytest.raises(HandshakeError, match="remove b, then join under a new id"):
        members["a"].process_hello(again.hello())
    with pytest.raises(ForeignDirectoryError, match="remove b, then join under a new id"):
        again.process_hello(members["a"].hello())


def test_unlisted_member_stops_when_it_contacts_cluster() -> None:
    members = parse_members("a=h1:5001,b=h2:5001,c=h3:5001,d=h4:5001")
    d = Identity(member=members[3], members=members, incarnation=b"d" * 16, levels=LEVELS)
    with pytest.raises(ForeignDirectoryError, match="does not list d: to add it, start it with join=True"):
        d.process_hello(formed()["a"].hello())


def test_member_of_another_cluster_is_refused_with_both_cluster_ids() -> None:
    other = formed()["b"]
    other.cluster_id = b"x" * 16
    with pytest.raises(HandshakeError, match=r"b belongs to cluster 78787878, a to cluster .*: check addresses"):
        formed()["a"].process_hello(other.hello())


def test_hello_with_own_member_id_is_refused() -> None:
    with pytest.raises(HandshakeError, match="two members call themselves 'a'"):
        fresh("a").process_hello(fresh("a", life=2).hello())


def test_incompatible_protocol_versions_are_refused_with_both_ranges() -> None:
    hello = msgspec.structs.replace(fresh("b").hello(), versions=(7, 9))
    with pytest.raises(HandshakeError, match="this side speaks 1 to 1, the other 7 to 9"):
        fresh("a").process_hello(hello)


def test_common_types_are_unknown_until_all_members_announce_their_types() -> None:
    a, b, c = fresh("a"), fresh("b"), fresh("c")
    a.types = b.types = (("map", 1), ("bank", 1))
    c.types = (("map", 1),)
    a.process_hello(b.hello())
    assert a.common_types() is None
    a.process_hello(c.hello())
    assert a.common_types() == [("map", 1)]


# -- member addresses --------------------------------------------------------------------------------------------------
#
# Members that start again at another address, and how the others find them: protocol §2.4.


A, B, C = (Member(name, f"h{name}", 1) for name in "abc")
C2, C3 = Member("c", "hc", 2), Member("c", "hc", 3)


def configured(*members: Member) -> Configuration:
    return Configuration(
        cluster_id=b"x",
        members=[str(member) for member in members],
        incarnations={member.id: member.id.encode() for member in members},
    )


THREE = configured(A, B, C)


# -- what is recorded --------------------------------------------------------------------------------------------------


def test_moving_a_member_records_its_new_and_former_address() -> None:
    moved = THREE.with_addresses({"c": C2, "b": B})
    assert moved.all_members == [A, B, C2]
    assert moved.former == {"c": ["hc:1"]}
    assert moved.with_addresses({"c": C}).former == {"c": ["hc:2"]}
    assert moved.without("c").former == {}
    assert moved.with_promoted("a").former == moved.former


def test_move_of_non_member_or_to_same_address_changes_nothing() -> None:
    assert THREE.with_addresses({"c": C, "d": Member("d", "hd", 1)}) is THREE


def test_members_can_swap_addresses_but_cannot_share_an_address() -> None:
    assert THREE.with_addresses({"c": Member("c", "hb", 1)}) is THREE
    changed = THREE.with_addresses({"c": Member("c", "hb", 1), "b": Member("b", "hc", 1)})
    assert [str(member) for member in changed.all_members] == ["a=ha:1", "b=hc:1", "c=hb:1"]


def test_only_most_recent_former_addresses_are_retained() -> None:
    configuration = THREE
    for port in range(2, 2 + 2 * FORMER_ADDRESSES_MAX):
        configuration = configuration.with_addresses({"c": Member("c", "hc", port)})
    assert len(configuration.former["c"]) == FORMER_ADDRESSES_MAX
    assert configuration.former["c"][-1] == f"hc:{2 * FORMER_ADDRESSES_MAX}"


def test_learner_address_can_change_like_voter_address() -> None:
    moved = THREE.with_demoted("c").with_addresses({"c": C2})
    assert (moved.voter_members, moved.learner_members) == ([A, B], [C2])


# -- where members are dialled -----------------------------------------------------------------------------------------


def dialled(addresses: MemberAddresses) -> Member:
    return addresses.members_to_dial(A)[-1]


def test_argument_address_overrides_log_unless_it_is_a_former_address() -> None:
    addresses = MemberAddresses()
    addresses.update_from_configuration(THREE, [])
    assert dialled(addresses) == C
    addresses.update_from_configuration(THREE, [C3])
    assert dialled(addresses) == C3
    addresses.update_from_configuration(configured(A, B, C3).with_addresses({"c": C2}), [C3])
    assert dialled(addresses) == C2


def test_announced_address_takes_priority_if_it_differs_from_logged_address() -> None:
    addresses = MemberAddresses()
    addresses.update_from_configuration(THREE, [C3])  # by which this one reaches it
    assert addresses.record_announcement("c", "hc:1")
    assert not addresses.record_announcement("c", "hc:1")
    assert dialled(addresses) == C3
    assert addresses.record_announcement("c", "hc:2")
    assert dialled(addresses) == C2
    addresses.update_from_configuration(THREE.with_addresses({"c": C2}), [C])
    assert dialled(addresses) == C2


def test_announced_address_is_dropped_once_log_lists_it_as_former() -> None:
    addresses = MemberAddresses()
    addresses.update_from_configuration(THREE, [])
    addresses.record_announcement("c", "hc:2")
    addresses.update_from_configuration(THREE.with_addresses({"c": C2}).with_addresses({"c": C3}), [])
    assert dialled(addresses) == C3
    assert addresses.announced == {}


def test_invalid_announced_address_is_ignored() -> None:
    addresses = MemberAddresses()
    assert not addresses.record_announcement("c", None)
    assert not addresses.record_announcement("c", "nowhere")


# -- in a cluster ------------------------------------------------------------------------------------------------------


def move(cluster: LoopCluster, name: str, port: int) -> list[Member]:
    """The member list as it was, which the others were started with; from now on this one is elsewhere."""
    before = list(cluster.members.values())
    cluster.members[name] = Member(name, "127.0.0.1", port)
    cluster.network.names[Address("127.0.0.1", port)] = name
    return before


async def recorded(cluster: LoopCluster, **ports: int) -> None:
    """Wait until every member that is open goes by these ports, as recorded."""
    wanted = {name: f"127.0.0.1:{port}" for name, port in ports.items()}

    def is_so() -> bool:
        seen = [server.identity.addresses.recorded for server in cluster.servers.values()]
        return all({name: each[name].address for name in wanted} == wanted for each in seen)

    await wait_until(is_so)


@pytest.mark.slow
async def test_member_restarted_at_new_address_is_found_by_peers_and_clients(
    tmp_path: Path,
) -> None:
    async with LoopCluster(3, tmp_path) as cluster:
        client = await cluster.client()
        moved = cluster.others(await cluster.elected())[0]
        await cluster.stop(moved)
        before = move(cluster, moved, 6001)
        await cluster.start(moved)
        await recorded(cluster, **{moved: 6001})
        await put(client, "k", 1)
        await cluster.level()
        assert cluster.machines[moved].values == {"k": 1}
        assert {cluster.status(name).members[moved] for name in cluster.servers} == {"127.0.0.1:6001"}

        # After all have started again it is known from the log, whatever arguments of before say.
        await cluster.stop()
        await client.close()
        others = [name for name in cluster.members if name != moved]
        await cluster.start(*others, members=before)
        await cluster.start(moved, members=[cluster.members[moved]])
        await cluster.level()
        await wait_until(lambda: cluster.status(others[0]).unreachable == {})
        reader = await cluster.client("reader", to=others)
        assert await get(reader, "k") == 1


@pytest.mark.long
async def test_new_addresses_are_recorded_when_all_members_move_or_swap(tmp_path: Path) -> None:
    async with LoopCluster(3, tmp_path) as cluster:
        await cluster.stop()
        move(cluster, "a", 6001)
        move(cluster, "b", 5003)
        move(cluster, "c", 5002)
        await cluster.start()
        await recorded(cluster, a=6001, b=5003, c=5002)
        client = await cluster.client()
        await put(client, "k", 1)
        await cluster.level()


@pytest.mark.long
async def test_all_members_can_move_together_and_return_to_former_addresses(tmp_path: Path) -> None:
    async with LoopCluster(3, tmp_path) as cluster:
        for ports in ({"a": 6001, "b": 6002, "c": 6003}, {"a": 5001, "b": 5002, "c": 5003}):
            await cluster.stop()
            for name, port in ports.items():
                move(cluster, name, port)
            await cluster.start()
            await recorded(cluster, **ports)
        client = await cluster.client()
        await put(client, "k", 1)


def test_address_change_waits_for_pending_configuration_to_commit() -> None:
    identity = Identity(member=A, members=[A, B, C], incarnation=b"a", levels=LEVELS)
    identity.addresses.record_announcement("c", "hc:2")
    posted: list[Event] = []
    raft = cast(Raft, SimpleNamespace(membership=read_membership(7, THREE.encode()), commit_index=6))
    propose_address_changes(raft, identity, posted.append)
    assert posted == []
    raft.commit_index = 7
    propose_address_changes(raft, identity, posted.append)
    assert posted == [ChangeProposed(THREE.with_addresses({"c": C2}).encode())]
    raft = cast(
        Raft, SimpleNamespace(membership=read_membership(8, THREE.with_addresses({"c": C2}).encode()), commit_index=8)
    )
    propose_address_changes(raft, identity, posted.append)
    assert len(posted) == 1


@pytest.mark.slow
async def test_hello_with_wrong_incarnation_or_older_start_does_not_change_address(tmp_path: Path) -> None:
    async with LoopCluster(3, tmp_path) as cluster:
        await cluster.elected()
        identity = cluster.servers["a"].identity
        await wait_until(lambda: "b" in identity.addresses.announced)
        latest, own = identity.starts["b"], identity.incarnations["b"]
        claim = partial(
            Hello,
            role="member",
            cluster_id=identity.cluster_id,
            member_id="b",
            places={"b": "127.0.0.1:6666"},
            levels=identity.levels,
        )
        with pytest.raises(HandshakeError, match="b's directory is new"):
            await call(cluster, "a", claim(incarnation=b"?" * 16, lives={"b": MemberStart(9, b"x")}))
        with pytest.raises(HandshakeError, match="another process is connected as b"):
            await call(cluster, "a", claim(incarnation=own, lives={"b": MemberStart(9, b"x")}))
        older = MemberStart(latest.number - 1, latest.mark)
        await call(cluster, "a", claim(incarnation=own, lives={"b": older}))
        assert identity.addresses.announced["b"].port == 5002
