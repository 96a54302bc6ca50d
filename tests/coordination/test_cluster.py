"""Tests of locks and elections on real servers.

A partitioned holder stops before the next holder is admitted, and releases its lock if it reconnects.
"""

import asyncio
from collections.abc import Callable
from typing import Any, TypeVar

import pytest

from copycat.builtin_resources import make_server
from copycat.coordination import DistributedLeaderElection, DistributedLock, DistributedTopic, Term
from copycat.errors import LockLostError, NotHeldError, ThreadError
from copycat.handle import Copycat
from copycat.raft.client.client import RaftClient
from copycat.raft.client.options import ClientState, Recovery
from copycat.resource import Resource
from tests.support.loop_cluster import LoopCluster
from tests.support.virtual_time import virtual
from tests.support.waiting import wait_until

R = TypeVar("R", bound=Resource)

SESSION_SECONDS = 1.5  # also on a machine that is busy
PAIRS, ROUNDS = 10, 5


async def handle(cluster: LoopCluster, name: str, path: str, kind: type[R], session_timeout: float = 60.0) -> R:
    """A handle in a program by that name."""
    client = cluster.new_client(name, session_timeout=session_timeout)
    return await (await Copycat(client).open()).create(path, kind)


def client(of: Resource) -> RaftClient:
    session = of.session
    assert isinstance(session, RaftClient)
    return session


def cut(cluster: LoopCluster, *names: str) -> None:
    """Nothing gets from or to these programs."""
    cluster.network.separate(names, cluster.members)


async def wait_forever(term: Any = None) -> None:
    await asyncio.get_running_loop().create_future()


# -- cut off -----------------------------------------------------------------------------------------------------------


async def hold_until_lost(lock: DistributedLock, diary: list[str], held: asyncio.Event) -> None:
    try:
        async with lock.hold():
            diary.append("held")
            held.set()
            try:
                await wait_forever()
            finally:
                diary.append("cancelled")
    except LockLostError:
        diary.append("lost")
    finally:
        held.set()  # nobody waits for a lock that could not be had


async def hold_next(lock: DistributedLock, diary: list[str]) -> None:
    async with lock.hold():
        diary.append("granted to the next")


@pytest.mark.slow
@pytest.mark.long
@virtual
async def test_partitioned_holder_stops_before_next_holder_is_granted_lock() -> None:
    async with LoopCluster(3, make=make_server) as cluster:
        await cluster.elected()
        for round_number in range(ROUNDS):
            diaries: list[list[str]] = [[] for _ in range(PAIRS)]
            tasks = []
            names = []
            for number, diary in enumerate(diaries):
                path = f"{round_number}/{number}"
                names.append(f"holder {path}")
                holding = await handle(cluster, names[-1], path, DistributedLock, SESSION_SECONDS)
                held = asyncio.Event()
                tasks.append(asyncio.create_task(hold_until_lost(holding, diary, held)))
                await held.wait()
                following = await handle(cluster, f"next {path}", path, DistributedLock)
                tasks.append(asyncio.create_task(hold_next(following, diary)))
            cut(cluster, *names)
            await asyncio.gather(*tasks)
            cluster.network.heal()

            assert diaries == [["held", "cancelled", "lost", "granted to the next"]] * PAIRS


@pytest.mark.long
@virtual
async def test_lock_considered_lost_is_released_if_session_survives() -> None:
    async with LoopCluster(3, make=make_server) as cluster:
        holding = await handle(cluster, "holder", "lock", DistributedLock, SESSION_SECONDS)
        following = await handle(cluster, "next", "lock", DistributedLock)
        session = client(holding).session_id
        token = await holding.lock()
        granted = following.lock()
        losses: list[bool] = []
        client(holding).on_loss(lambda loss: losses.append(loss.is_over))
        for member in cluster.members:  # the keep-alives arrive, and their answers do not
            cluster.network.cut.add((member, "holder"))
        await wait_until(lambda: losses)
        assert not granted.done()
        cluster.network.heal()

        assert await granted > token
        await wait_until(lambda: not client(holding).is_lost)  # an answer to an old keep-alive proves little
        assert (losses, client(holding).session_id) == ([False], session)
        with pytest.raises(LockLostError, match="no contact with a majority"):
            holding.unlock()


@virtual
async def test_lock_of_partitioned_holder_is_in_doubt_but_not_yet_lost() -> None:
    async with LoopCluster(3, make=make_server) as cluster:
        lock = await handle(cluster, "holder", "lock", DistributedLock)
        async with lock.hold() as held:
            assert (held.in_doubt, held.lost) == (False, False)
            for member in cluster.members:
                cluster.network.break_links("holder", member)
            cut(cluster, "holder")
            await wait_until(lambda: held.in_doubt)
            assert not held.lost
            cluster.network.heal()
            await wait_until(lambda: not held.in_doubt)
            held.check()


# -- leaders that are lost ---------------------------------------------------------------------------------------------


@pytest.mark.long
@virtual
async def test_locks_elections_and_wait_queues_survive_raft_leader_failover() -> None:
    async with LoopCluster(3, faulty=True, make=make_server) as cluster:
        leader = await cluster.elected()
        lock = await handle(cluster, "one", "lock", DistributedLock)
        other = await handle(cluster, "two", "lock", DistributedLock)
        election = await handle(cluster, "three", "election", DistributedLeaderElection)
        terms: list[Term] = []

        async def lead(term: Term) -> None:
            terms.append(term)
            await wait_forever()

        leading = asyncio.create_task(election.run(lead))
        async with lock.hold() as held:
            waiting = other.lock()
            await wait_until(lambda: terms)
            await cluster.stop(leader)
            await cluster.elected()
            assert await election.is_leader(terms[0].epoch)
            assert await other.is_locked()
            assert not waiting.done()
            held.check()
        assert await waiting > held.token
        assert len(terms) == 1
        leading.cancel()


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@virtual
async def test_lock_ensures_mutual_exclusion_under_leader_crashes_and_broken_links(seed: int) -> None:
    """Each holder reads the last number of a topic and publishes the next, so two holders would repeat a number."""
    async with LoopCluster(3, faulty=True, make=make_server) as cluster:
        numbers: list[int] = []
        register = await handle(cluster, "register", "numbers", DistributedTopic)
        await register.on_message(numbers.append)
        workers = [
            (
                await handle(cluster, f"worker {number}", "lock", DistributedLock),
                await handle(cluster, f"writer {number}", "numbers", DistributedTopic),
            )
            for number in range(4)
        ]

        async def work(lock: DistributedLock, topic: DistributedTopic[int]) -> None:
            heard: list[int] = []
            await topic.on_message(heard.append)
            for _ in range(15):
                async with lock.hold() as held:
                    await topic.publish(-held.token)  # what came before has been heard when this is answered
                    newest = max([number for number in heard if number > 0], default=0)
                    await topic.publish(newest + 1)

        async with asyncio.TaskGroup() as tasks:
            for lock, topic in workers:
                tasks.create_task(work(lock, topic))
            await wait_until(lambda: len(numbers) > 20)
            leader = await cluster.elected()
            await cluster.stop(leader)
            await wait_until(lambda: len(numbers) > 40)
            await cluster.start(leader)
            for _ in range(seed):
                cluster.network.break_links("worker 1", await cluster.elected())
        await wait_until(lambda: len(numbers) == 120)

        counted = [number for number in numbers if number > 0]
        tokens = [-number for number in numbers if number < 0]
        assert sorted(set(counted)) == counted
        assert tokens == sorted(set(tokens))


@pytest.mark.long
@virtual
async def test_next_candidate_is_elected_when_leading_client_closes() -> None:
    async with LoopCluster(3, make=make_server) as cluster:
        first = await handle(cluster, "one", "election", DistributedLeaderElection)
        second = await handle(cluster, "two", "election", DistributedLeaderElection)
        epochs: list[int] = []
        await first.on_election(epochs.append)
        await wait_until(lambda: epochs)
        await second.on_election(epochs.append)
        await client(first).close()

        await wait_until(lambda: len(epochs) == 2)
        assert epochs[0] < epochs[1]
        with pytest.raises(NotHeldError):
            second.resign(epochs[0])


@pytest.mark.long
@virtual
async def test_closing_client_fails_all_pending_waits_with_closed_error() -> None:
    async with LoopCluster(3, make=make_server) as cluster:
        lock = await handle(cluster, "one", "lock", DistributedLock)
        other = await handle(cluster, "two", "lock", DistributedLock)
        topic = await handle(cluster, "two", "topic", DistributedTopic)

        async def iterate() -> None:
            async for _ in topic.messages():
                pass

        async def hold() -> None:
            async with other.hold():
                await wait_forever()

        await lock.lock()
        tasks = [asyncio.create_task(each) for each in (iterate(), hold(), hold())]
        await wait_until(lambda: len(other._pending_requests) == 2)
        await client(other).close()
        await client(topic).close()

        ends = await asyncio.gather(*tasks, return_exceptions=True)
        assert [type(end).__name__ for end in ends] == ["ClosedError"] * 3


@pytest.mark.long
@virtual
async def test_session_expiry_with_close_recovery_fails_all_pending_waits() -> None:
    async with LoopCluster(3, make=make_server) as cluster:
        lock = await handle(cluster, "one", "lock", DistributedLock)
        strict = cluster.new_client("strict", session_timeout=SESSION_SECONDS, recovery=Recovery.CLOSE)
        cc = await Copycat(strict).open()
        other = await cc.create("lock", DistributedLock)
        election = await cc.create("election", DistributedLeaderElection)
        await lock.lock()
        tasks: list[asyncio.Future[Any]] = [
            asyncio.ensure_future(other.lock()),
            asyncio.create_task(election.run(wait_forever)),
        ]
        await wait_until(lambda: election._grants)
        cut(cluster, "strict")
        await wait_until(lambda: strict.is_lost)
        following = await handle(cluster, "three", "election", DistributedLeaderElection)
        async with following.lead():  # so the cluster has ended the session
            cluster.network.heal()

        ends = await asyncio.gather(*tasks, return_exceptions=True)
        assert [type(end).__name__ for end in ends] == ["ClosedError"] * 2
        assert strict.state is ClientState.CLOSED


@pytest.mark.long
async def test_call_from_wrong_thread_raises_thread_error_and_leaks_nothing() -> None:
    async with LoopCluster(3, make=make_server) as cluster:
        lock = await handle(cluster, "one", "lock", DistributedLock)
        election = await handle(cluster, "one", "election", DistributedLeaderElection)
        topic = await handle(cluster, "one", "topic", DistributedTopic)
        token = await lock.lock()
        calls: list[Callable[[], object]] = [
            lock.lock,
            lock.try_lock,
            lock.unlock,
            lock.is_locked,
            lambda: election.on_election(print),
            lambda: election.is_leader(1),
            lambda: topic.publish("one"),
            lambda: topic.on_message(print),
        ]
        for call in calls:
            with pytest.raises(ThreadError):
                await asyncio.to_thread(call)

        assert (lock._pending_requests, election._pending_requests, len(topic._all_messages_subscription)) == (
            {},
            {},
            0,
        )
        assert len(election._candidacy._election_listeners) == 0
        await lock.unlock(token)
        assert not await lock.is_locked()
