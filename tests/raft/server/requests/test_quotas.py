"""Tests of quotas in a running cluster: only the user or path that has exhausted its quota is refused.

Source: protocol §5.13.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from copycat.access import Quota, Right, Usage
from copycat.atomic import DistributedCounter
from copycat.client import CopycatClient
from copycat.collections import DistributedMap, DistributedSet
from copycat.coordination import DistributedLock, DistributedQueue
from copycat.errors import (
    ConfigurationError,
    CopycatError,
    OverloadedError,
    PermissionDeniedError,
)
from copycat.raft.machine.access import AccessMachine
from copycat.raft.machine.sessions import Sessions
from copycat.raft.protocol.rights import AdminCommand
from copycat.resource import StateMachine, command
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.transaction import Transaction
from tests.resource.manager.rights import Users
from tests.support.users import ClusterOfUsers
from tests.support.waiting import wait_until


class Notes(StateMachine, name="test.notes"):
    """A class of a user's own, which says nothing of quotas."""

    texts: list[str]

    def __init__(self) -> None:
        self.texts = []

    @command
    def add(self, text: str) -> int:
        self.texts.append(text)
        return len(self.texts)

    @command(frees=True)
    def clear(self) -> None:
        self.texts.clear()


@pytest.fixture
async def cluster() -> AsyncIterator[ClusterOfUsers]:
    async with ClusterOfUsers(resources=[Notes]) as cluster:
        yield cluster


async def usage(admin: CopycatClient, *, user: str | None = None, path: str | None = None) -> Usage:
    (found,) = [each for each in await admin.access.quotas() if (each.user, each.path) == (user, path)]
    return found


@pytest.mark.long
async def test_path_at_entry_quota_accepts_only_removals(cluster: ClusterOfUsers) -> None:
    admin, ann = await cluster.user("admin"), await cluster.user("ann")
    carts = await ann.create("shop/carts", DistributedMap[str, int])
    others = await ann.create("shops", DistributedMap[str, int])
    await admin.access.set_quota(path="shop/", entries=10)

    outcomes = await asyncio.gather(*(carts.put(str(number), 1) for number in range(30)), return_exceptions=True)

    assert outcomes.count(None) == await carts.size() == 10
    refusals = {str(each) for each in outcomes if each is not None}
    assert all(
        "certainly not applied: path shop: quota of 10 entries: removing still works" in each for each in refusals
    )
    with pytest.raises(OverloadedError, match="path shop"):
        await ann.create("shop/more", DistributedCounter)
    await others.put("k", 1)
    key = next(str(number) for number, each in enumerate(outcomes) if each is None)
    assert await carts.remove(key) == 1
    await carts.put("new", 1)
    found = await usage(admin, path="shop")
    assert (found.limits, found.used.entries) == (Quota(entries=10), 10)
    assert found.refusals > 20


@pytest.mark.slow
async def test_byte_quota_counts_existing_data_and_removal_frees_it(cluster: ClusterOfUsers) -> None:
    admin, ann = await cluster.user("admin"), await cluster.user("ann")
    notes = await ann.create("notes", Notes)
    await notes.add("x" * 9000)
    await admin.access.set_quota(path="notes", size_bytes=10_000)

    with pytest.raises(OverloadedError, match="path notes: quota of 10,000 bytes"):
        await notes.add("x" * 2000)
    assert 9000 < (await usage(admin, path="notes")).used.size_bytes < 9100
    await notes.clear()
    assert await notes.add("x" * 2000) == 1


@pytest.mark.long
@pytest.mark.parametrize("place", ["leader", "follower"])
async def test_command_rate_quota_refuses_only_the_limited_user(cluster: ClusterOfUsers, place: str) -> None:
    leader = await cluster.elected()
    to = leader if place == "leader" else cluster.others(leader)[0]
    admin, ann, bob = [await cluster.user(name, to=to) for name in ("admin", "ann", "bob")]
    hits, lock = await ann.create("hits", DistributedCounter), await ann.create("lock", DistributedLock)
    await admin.access.set_quota(user="ann", commands=20)
    await lock.lock()

    outcomes = await asyncio.gather(*(hits.add(1) for _ in range(100)), return_exceptions=True)
    done = sum(isinstance(each, int) for each in outcomes)

    assert any("user ann: quota of 20 commands a second" in str(each) for each in outcomes)
    assert await hits.get() == done < 100
    await lock.unlock()  # which gives something back
    theirs = await bob.create("hits", DistributedCounter)
    await asyncio.gather(*(theirs.add(1) for _ in range(100)))


@pytest.mark.slow
async def test_callers_without_certificate_share_one_session_quota(cluster: ClusterOfUsers) -> None:
    admin = await cluster.user("admin")
    await admin.access.set_quota(user="", sessions=2)
    first = await cluster.user("one", is_plain=True)
    await cluster.user("two", is_plain=True)

    with pytest.raises(OverloadedError, match="callers without a certificate: quota of 2 sessions"):
        await cluster.user("three", is_plain=True)

    await cluster.user("ann")
    assert (await usage(admin, user="")).used.sessions == 2
    await first.close()
    await cluster.user("three", is_plain=True)


@pytest.mark.long
async def test_client_gets_new_session_once_session_quota_allows_it(cluster: ClusterOfUsers) -> None:
    admin = await cluster.user("admin")
    ann, other = await cluster.user("ann", timeout=30.0), await cluster.user("ann")
    hits = await ann.create("hits", DistributedCounter)
    await admin.access.set_quota(user="ann", sessions=1)
    before = ann._session.session_id
    await admin._session.administer(AdminCommand.END_SESSION, before, timeout=10.0)

    await wait_until(lambda: ann._session.session_id != before)
    adding = hits.add(1)
    await other.close()

    assert await adding == 1


@pytest.mark.long
async def test_transaction_is_refused_if_any_path_it_writes_is_over_quota(cluster: ClusterOfUsers) -> None:
    admin, ann = await cluster.user("admin"), await cluster.user("ann")
    names = await ann.create("shop/names", DistributedSet[str])
    jobs = await ann.create("jobs", DistributedQueue[str])
    await names.add("ann")
    await admin.access.set_quota(path="shop", entries=1)

    async def add(tx: Transaction) -> None:
        tx.use(names).add("bob")
        tx.use(jobs).put("another")

    with pytest.raises(OverloadedError, match="path shop"):
        await ann.transaction(add)
    await jobs.put("a job")
    await admin.access.set_quota(path="shop")

    assert await names.add("bob")
    assert await admin.access.quotas() == []


@pytest.mark.long
async def test_new_leader_enforces_existing_quotas_and_usage(cluster: ClusterOfUsers) -> None:
    admin, ann = await cluster.user("admin"), await cluster.user("ann")
    carts = await ann.create("carts", DistributedMap[str, int])
    await carts.put("a", 1)
    await carts.put("b", 1)
    await admin.access.set_quota(path="carts", entries=2)
    leader = await cluster.elected()
    await cluster.server(leader).transfer_leadership(cluster.others(leader)[0])

    with pytest.raises(OverloadedError, match="path carts: quota of 2 entries"):
        await carts.put("c", 1)


@pytest.mark.long
async def test_set_quota_requires_administer_right_once_permissions_are_on(cluster: ClusterOfUsers) -> None:
    admin, ann = await cluster.user("admin"), await cluster.user("ann")
    await ann.access.set_quota(path="carts", entries=2)
    await admin.access.set_mode("on")

    with pytest.raises(PermissionDeniedError):
        await ann.access.set_quota(path="carts")


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["off", "watch", "on"])
async def test_user_sees_only_quotas_that_apply_to_own_calls(cluster: ClusterOfUsers, mode: str) -> None:
    admin = await cluster.user("admin")
    paths = ["", "bank", "shop", "shop/eu", "shop/eu/carts", "shop/europe", "shop/us"]
    for path in paths:
        await admin.access.set_quota(path=path, entries=100)
    for name in ("ann", "bob"):
        await admin.access.set_quota(user=name, sessions=5)
    await admin.access.grant("ann", "shop/eu", Right.WRITE, prepare=True)
    await admin.access.grant("bob", "", Right.METRICS, prepare=True)
    await admin.access.grant("boss", "", Right.ADMINISTER, prepare=True)
    await admin.access.set_mode(mode)
    whole = [*paths, "ann", "bob"]
    seen = {"ann": ["", "shop", "shop/eu", "shop/eu/carts", "ann"], "bob": ["bob"], "eve": [], "boss": whole}

    for name, own in seen.items():
        user = await cluster.user(name, to=cluster.others(await cluster.elected())[0])
        found = await user.access.quotas()
        assert [each.user or each.path for each in found] == (own if mode == "on" else whole), name
        assert all(each.used.sessions == 1 for each in found if each.user == name)
    assert (await admin.access.log()).refusals == []


@pytest.mark.parametrize(
    ("asked", "why"),
    [
        ({}, "pass exactly one of them"),
        ({"user": "ann", "path": "shop"}, "pass exactly one of them"),
        ({"user": "ann", "commands": 0}, "positive integers, not 0"),
        ({"user": "ann", "commands": -1}, "positive integers, not -1"),
        ({"user": "ann", "commands": float("nan")}, "positive integers, not nan"),
        ({"user": "ann", "commands": True}, "positive integers, not True"),
        ({"user": "ann", "commands": 1 << 60}, "from 1 to"),
        ({"user": "ann", "entries": 1}, "a quota of entries is no user's"),
        ({"path": "shop", "sessions": 1}, "a quota of sessions is no path's"),
        ({"path": 7, "commands": 1}, "a quota is that of a user or of a path"),
        ({"user": "admin", "commands": 1}, "admin may do everything"),
    ],
)
async def test_invalid_quota_is_refused_by_client_before_sending(asked: dict[str, int], why: str) -> None:
    client = CopycatClient("127.0.0.1:1")  # never opened

    with pytest.raises(ConfigurationError, match=why):
        await client.access.set_quota(**asked)  # type: ignore[arg-type]  # mypy does not look into the keywords


@pytest.mark.long
async def test_quota_for_overlong_path_is_refused_by_cluster(cluster: ClusterOfUsers) -> None:
    admin = await cluster.user("admin")

    with pytest.raises(CopycatError, match="a path is a text of at most 512 bytes"):
        await admin.access.set_quota(path="x" * 600, entries=1)


def test_quotas_are_restored_from_snapshot_and_empty_in_older_snapshots() -> None:
    users = Users()
    users.allow("ann", "shop", Right.READ)
    (before,) = users.executor.access.snapshot()
    assert len(before) == 4  # as earlier releases read it
    assert users.administer(AdminCommand.QUOTA, "user", "ann", 0, 0, 5, 0).refusal is None
    parts = list(users.executor.access.snapshot())

    for held, quotas in ((parts, {"user/ann": Quota(sessions=5)}), ([before], {})):
        restored = AccessMachine(Sessions(), lambda: 0, lambda _level: True)
        restored.restore(held)
        assert restored.quotas == quotas


@pytest.mark.slow
def test_client_over_rate_quota_causes_only_a_few_refusals_per_second() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        client = await cluster.client("greedy")
        hits = await client.create("hits", DistributedCounter)
        await client.access.set_quota(path="hits", commands=10)

        async def refusals() -> int:
            return (await usage(client, path="hits")).refusals

        async def call() -> None:
            while True:
                with suppress(OverloadedError):
                    await hits.add(1)

        for _ in range(2):
            cluster.run_on("greedy", call())
        await asyncio.sleep(2)  # the first are told at once
        before, done = await refusals(), await hits.get()
        await asyncio.sleep(5)
        assert 5 < await refusals() - before < 40
        assert 40 < await hits.get() - done < 70
        cluster.crash("greedy")

    simulate(scenario, members=1)


@pytest.mark.long
@pytest.mark.nightly_after(2)
@pytest.mark.parametrize("refusals", [0, 300], ids=["told at once", "held back"])
@pytest.mark.parametrize("later", ["removal", "put"])
def test_quota_refusal_does_not_fail_other_pipelined_commands(later: str, refusals: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        client = await cluster.client()
        carts, other = [await client.create(path, DistributedMap[int, int]) for path in ("carts", "other")]
        await client.access.set_quota(path="carts", entries=3)
        for key in range(3 + refusals):
            with suppress(OverloadedError):
                await carts.put(key, 1)
        await other.put(0, 0)

        together = [carts.put(-1, 1), other.put(1, 1)]
        await asyncio.sleep(0.001)
        last = other.remove(0) if later == "removal" else other.put(0, 1)
        refused, *others = await asyncio.gather(*together, last, return_exceptions=True)
        assert isinstance(refused, OverloadedError)
        assert others == [None, 0]

    simulate(scenario, quiet_ms=0)


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 2, 3, 4])
def test_closing_client_waits_for_the_delayed_refusal_of_its_last_batch(count: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        client = await cluster.client()
        carts, other = [await client.create(path, DistributedMap[int, int]) for path in ("carts", "other")]
        await client.access.set_quota(path="carts", entries=3)
        for key in range(120):  # the leader delays further refusals
            with suppress(OverloadedError):
                await carts.put(key, 1)

        calls = [each.put(key, 1) for key in range(count) for each in (carts, other)]
        await client.close()

        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert [*map(type, outcomes)] == [OverloadedError, type(None)] * count

    simulate(scenario, members=1)
