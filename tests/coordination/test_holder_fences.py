"""The fences of explicit locks, leaders and election listeners, and their effect on ephemeral entries."""

import asyncio
from asyncio import create_task, sleep
from contextlib import suppress
from contextvars import copy_context

import pytest

from copycat import PersistenceMode
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLeaderElection, DistributedLock, DistributedLocks, DistributedTopic
from copycat.errors import ClosedError, LeadershipLostError, LockLostError, LostError
from copycat.group import DistributedGroup
from copycat.raft.client.returning import PRUNING_WRITES_MIN
from copycat.testing import Replicas, VirtualLoop, connect, local_client
from copycat.util.fences import enclosing_fences

RESOURCES = DistributedLeaderElection, DistributedLock, DistributedLocks, DistributedMap, DistributedTopic


class Program:
    """A process with a handle of each kind, and a rival on the same cluster."""

    async def open(self, **options):
        replicas = Replicas(*RESOURCES)
        self.cc = await connect(replicas, **options)
        self.rival = await connect(replicas)
        self.stock = await self.cc.create("stock", DistributedMap[str, int])
        self.lock = await self.cc.create("lock", DistributedLock)
        self.keys = await self.cc.create("keys", DistributedLocks[int])
        self.election = await self.cc.create("election", DistributedLeaderElection)
        self.news = await self.cc.create("news", DistributedTopic[int])

    async def may_write(self, context=None):
        try:
            await (self.stock.put("a", 1) if context is None else context.run(self.stock.put, "a", 1))
        except LostError:
            return False
        return True

    async def expire(self):
        local_client(self.cc).expire()
        await sleep(0.1)


def run(scenario, **options):
    async def main():
        program = Program()
        await program.open(**options)
        async with program.cc, program.rival:
            await scenario(program)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())


# -- members of a group ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_replaced", [False, True])
def test_member_whose_session_is_in_doubt_writes_unless_a_namesake_has_joined(is_replaced, monkeypatch):
    async def scenario(program):
        group = await program.cc.create("group", DistributedGroup)
        rivals = await program.rival.create("group", DistributedGroup)
        async with group.join("ann"):
            client = local_client(program.cc)
            client.lose()
            monkeypatch.setattr(client, "deliver", lambda: None)  # as in a stall, no event arrives
            if is_replaced:
                await rivals.join("ann").__aenter__()
            assert await program.may_write() == (not is_replaced)
            monkeypatch.undo()
        assert await program.may_write()

    run(scenario)


def test_ephemeral_entry_of_a_member_returns_with_it():
    async def scenario(program):
        async with (await program.cc.create("group", DistributedGroup)).join("ann"):
            await program.stock.put("ann", 1, mode=PersistenceMode.EPHEMERAL)
            await program.expire()
            assert await program.stock.get("ann") == 1

    run(scenario)


# -- explicit locks ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("method", ["acquire", "lock", "try_lock"])
@pytest.mark.parametrize("strict_locks", [True, False])
def test_caller_and_its_tasks_are_fenced_until_the_unlock(method, strict_locks):
    async def scenario(program):
        await asyncio.wait_for(getattr(program.lock, method)(), 5)
        of_task = copy_context()
        assert await program.may_write()
        await program.expire()
        assert await program.may_write() == await program.may_write(of_task) == (not strict_locks)
        with pytest.raises(LockLostError):
            await program.lock.unlock()
        assert await program.may_write()
        assert enclosing_fences.get() == ()
        assert await program.may_write(of_task) == (not strict_locks)

    run(scenario, strict_locks=strict_locks)


@pytest.mark.parametrize("ending", ["unlock", "close", "lock"])
@pytest.mark.parametrize("is_lost", [False, True])
def test_tasks_of_a_caller_stay_fenced_only_after_a_loss(ending, is_lost):
    async def scenario(program):
        await program.lock.lock()
        of_task = copy_context()
        assert await program.lock.try_lock() is None  # the caller now has another fence than its task
        if is_lost:
            await program.expire()
        elif ending == "lock":
            await program.lock.unlock()
        with suppress(LockLostError):
            await getattr(program.lock, ending)()
        assert await program.may_write()
        assert await program.may_write(copy_context())
        assert await program.may_write(of_task) == (not is_lost)

    run(scenario)


@pytest.mark.parametrize("in_block", [False, True])
def test_task_of_a_lost_caller_may_write_once_it_holds_the_lock_itself(in_block):
    async def scenario(program):
        async def write_under_lock():
            await (program.lock.__aenter__() if in_block else program.lock.lock())
            assert await program.may_write()
            await (program.lock.__aexit__(None, None, None) if in_block else program.lock.unlock())

        await program.lock.lock()
        of_task, of_other_task = copy_context(), copy_context()
        await program.expire()
        with pytest.raises(LockLostError):
            await program.lock.unlock()
        await create_task(write_under_lock(), context=of_task)
        assert not await program.may_write(of_other_task)

    run(scenario)


def test_caller_whose_handle_other_code_closes_is_fenced_until_it_unlocks():
    async def scenario(program):
        outside = copy_context()
        await program.lock.lock()
        of_task = copy_context()
        await create_task(program.lock.close(), context=outside)
        assert not await program.may_write()
        with pytest.raises(ClosedError):
            await program.lock.unlock()
        assert await program.may_write()
        assert not await program.may_write(of_task)

    run(scenario)


@pytest.mark.parametrize("how", ["same handle", "other handle", "block", "close"])
def test_fence_of_a_lost_lock_ends_when_the_caller_locks_again_or_closes_the_handle(how):
    async def scenario(program):
        await program.lock.lock()
        await program.expire()
        if how == "block":
            async with program.lock:
                assert await program.may_write()
        elif how == "close":
            await program.lock.close()
        else:
            await (program.lock if how == "same handle" else await program.cc.create("lock", DistributedLock)).lock()
        assert await program.may_write()

    run(scenario)


def test_failed_request_does_not_end_the_fence_of_a_lost_lock():
    async def scenario(program):
        await program.lock.lock()
        await program.expire()
        await (await program.rival.create("lock", DistributedLock)).lock()
        assert await program.lock.try_lock() is None
        assert not await program.may_write()

    run(scenario)


def test_requests_that_fail_or_are_given_up_fence_nothing():
    async def scenario(program):
        await copy_context().run((await program.rival.create("lock", DistributedLock)).lock)
        for _ in range(5):
            assert await program.lock.try_lock() is None
        granted = program.keys.lock(1)
        await sleep(1)
        await program.expire()
        granted.cancel()
        assert await program.may_write()
        assert enclosing_fences.get() == ()

    run(scenario)


def test_many_keys_share_a_fence_that_lasts_until_the_last_unlock():
    async def scenario(program):
        await asyncio.gather(*map(program.keys.lock, range(20)))
        assert len(enclosing_fences.get()) == 1
        await program.expire()
        for key in range(20):
            assert not await program.may_write()
            with pytest.raises(LockLostError):
                await program.keys.unlock(key)
        assert await program.may_write()

    run(scenario)


def test_task_and_its_parent_do_not_depend_on_each_others_later_locks():
    async def scenario(program):
        await program.keys.lock(1)
        idle, locking = copy_context(), copy_context()
        await locking.run(program.keys.lock, 2)
        await program.keys.lock(3)
        await program.keys.unlock(1)
        await program.expire()
        assert await program.may_write(idle)
        assert not await program.may_write()
        with pytest.raises(LockLostError):
            await program.keys.unlock(3)
        assert await program.may_write()
        assert not await program.may_write(locking)

    run(scenario)


def test_retry_lock_does_not_fence_a_transaction():
    async def scenario(program):
        requests = await program.cc._transaction_retry_locks.cluster_requests()
        await requests.acquire([1], [])
        await program.expire()
        assert await program.may_write()

    run(scenario)


# -- leaders -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("ending", "may_write"), [("loss", False), ("resigned by others", False), ("cancel", True), ("close", True)]
)
def test_finally_clause_of_a_leader_may_write_only_while_the_cluster_keeps_the_term(ending, may_write):
    async def scenario(program):
        async def lead():
            try:
                await sleep(100)
            finally:
                results.append(await program.may_write())

        results = []
        task = create_task(program.election.run(lead))
        await sleep(1)
        if ending == "loss":
            await program.expire()
        elif ending == "resigned by others":
            await program.election.resign()
        elif ending == "close":
            await program.cc.close()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        assert results[0] == may_write

    run(scenario)


@pytest.mark.parametrize(
    ("ending", "may_write"), [("loss", False), ("resigned by others", False), ("resign", True), ("return", True)]
)
def test_listener_and_task_of_a_leader_stay_fenced_unless_it_ends_normally(ending, may_write):
    async def scenario(program):
        async def on_message(_):
            results.append(await program.may_write())

        async def resign():
            await program.election.resign()

        results = []
        with suppress(LeadershipLostError):
            async with program.election.lead():
                await program.news.on_message(on_message)
                of_task = copy_context()
                if ending == "loss":
                    await program.expire()
                elif ending != "return":
                    await (resign() if ending == "resign" else create_task(resign()))
        await sleep(1)
        await program.news.publish(1)
        await sleep(1)
        assert [*results, await program.may_write(of_task)] == [may_write] * 2

    run(scenario)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("ending", ["loss", "resign"])
def test_work_of_an_election_callback_may_write_whenever_its_listener_leads(is_async, ending):
    async def scenario(program):
        def start(_):
            contexts.append(copy_context())

        async def start_async(epoch):
            start(epoch)

        async def on_lost(_):
            results.append(await program.may_write())

        contexts, results = [], []
        listener = await program.election.on_election(start_async if is_async else start, on_lost=on_lost)
        rival = await (await program.rival.create("election", DistributedLeaderElection)).on_election(lambda _: None)
        assert await program.may_write(contexts[0])
        await (program.expire() if ending == "loss" else program.election.resign())
        await sleep(1)
        assert not await program.may_write(contexts[0])
        assert results == [True]
        rival.close()
        await sleep(1)
        assert await program.may_write(contexts[0])
        listener.close()
        assert not await program.may_write(contexts[0])

    run(scenario)


# -- ephemeral entries -------------------------------------------------------------------------------------------------


def test_ephemeral_entry_returns_only_if_its_holder_has_released_normally():
    async def scenario(program):
        def advertise(key):
            return program.stock.put(key, 1, mode=PersistenceMode.EPHEMERAL)

        await advertise("outside")
        async with program.lock:
            await advertise("released")
        await program.keys.lock(1)
        await advertise("unlocked")
        await program.keys.unlock(1)
        with suppress(LeadershipLostError):
            async with program.election.lead():
                await advertise("lost")
                await program.expire()
        await sleep(5)
        assert {key async for key in program.stock} == {"outside", "released", "unlocked"}

    run(scenario)


@pytest.mark.parametrize("is_ephemeral", [False, True])
def test_keys_that_a_holder_has_finished_with_do_not_keep_other_entries_from_returning(is_ephemeral):
    async def scenario(program):
        await program.stock.put("outside", 1, mode=PersistenceMode.EPHEMERAL)
        with suppress(LeadershipLostError):
            async with program.election.lead():
                for number in range(50):
                    key = str(number)
                    if is_ephemeral:
                        await program.stock.put(key, 1, mode=PersistenceMode.EPHEMERAL)
                        await program.stock.remove(key)
                    else:
                        await program.stock.add(key, 1)
                # The command that restores entries lists these keys, and must not outgrow the limit of its size.
                ((_, keys),) = local_client(program.cc).returning._restore_info_by_resource.values()
                assert len(keys) <= 1  # the hashes of two keys may collide
                await program.expire()
        await sleep(5)
        assert await program.stock.get("outside") == 1

    run(scenario)


def test_client_forgets_the_ephemeral_keys_of_released_holders():
    async def scenario(program):
        for key in range(PRUNING_WRITES_MIN + 1):
            async with program.lock:
                await program.stock.put(str(key), 1, mode=PersistenceMode.EPHEMERAL)
        ((_, keys),) = local_client(program.cc).returning._restore_info_by_resource.values()
        assert len(keys) == 2

    run(scenario)
