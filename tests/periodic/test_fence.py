"""A run that has lost its term may write until a later term begins."""

import asyncio
import threading
from asyncio import create_task, sleep
from contextlib import suppress
from contextvars import copy_context

import pytest

from copycat import blocking
from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLeaderElection, DistributedLock
from copycat.errors import LeadershipLostError, Outcome, SessionExpiredError
from copycat.testing import Replicas, VirtualLoop, connect, local_client
from tests.coordination.fences import start_ending_session
from tests.support.waiting import block_until

RESOURCES = DistributedLeaderElection, DistributedAtomicValue, DistributedMap, DistributedLock


async def put(cc, sent):
    assert await sent.put("ann", 1) is None


async def put_with_guard(cc, sent):
    async with await cc.create("lock", DistributedLock) as held:
        assert await sent.put("ann", 1, guard=held) is None


async def transact(cc, sent):
    async def record(transaction):
        view = transaction.use(sent)
        view.put("ann", (await view.get("ann") or 0) + 1)

    await cc.transaction(record)


def write_after_a_loss(write, *, has_rival):
    """Let a run lose its term, and then write. Return the error or None, and the stored value."""

    async def main():
        async def job():
            began.set()
            try:
                await sleep(100)
            finally:
                await sleep(1)
                try:
                    await write(cc, sent)
                except LeadershipLostError as error:
                    outcome.set_result(error)
                else:
                    outcome.set_result(None)

        began, outcome = asyncio.Event(), asyncio.get_running_loop().create_future()
        cluster = Replicas(*RESOURCES)
        async with await connect(cluster) as cc, await connect(cluster) as rival:
            sent = await cc.create("sent", DistributedMap[str, int])
            worker = create_task(cc.run_periodic("job", job, every=86400, coalesce=False, first_run_now=True))
            await began.wait()
            local_client(cc).expire()
            if has_rival:  # its term has ended again by the time of the write
                async with (await rival.create("job", DistributedLeaderElection)).lead():
                    pass
            async with asyncio.timeout(60):
                result = await outcome, await sent.get("ann")
            worker.cancel()
            return result

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(main())


@pytest.mark.parametrize("write", [put, put_with_guard, transact])
def test_lone_worker_records_its_effect_after_a_loss(write):
    assert write_after_a_loss(write, has_rival=False) == (None, 1)


@pytest.mark.parametrize("write", [put, put_with_guard, transact])
def test_write_is_refused_once_a_later_term_has_begun(write):
    error, stored = write_after_a_loss(write, has_rival=True)
    assert (error.outcome, stored) == (Outcome.NOT_APPLIED, None)


@pytest.mark.parametrize("has_rival", [False, True])
def test_write_that_was_queued_before_the_loss_can_be_retried_by_a_lone_worker(has_rival):
    def queue_write():
        start_ending_session(cc._bridge._client)
        return sent._awaited.put("ann", 1)

    def job():
        if outcomes:
            return
        try:
            cc._bridge.wait(queue_write)
        except SessionExpiredError as error:
            outcomes.append(error.outcome)
            if has_rival:
                with cc.create("job", blocking.DistributedLeaderElection).lead():
                    pass
            with suppress(LeadershipLostError):
                sent.put("ann", 2)
        finally:
            outcomes.append(sent.get("ann"))
            has_ended.set()

    outcomes, has_ended = [], threading.Event()
    with blocking.open() as cc:
        sent = cc.create("sent", blocking.DistributedMap[str, int])
        cc.start_periodic("job", job, every=86400, coalesce=False, first_run_now=True)
        block_until(has_ended.is_set)
    assert outcomes == [Outcome.NOT_APPLIED, None if has_rival else 2]


def test_run_is_not_fenced_while_the_cluster_lacks_the_check(monkeypatch):
    monkeypatch.setattr("copycat.periodic.fence.CHECK_NO_LATER_TERM", 6)
    assert write_after_a_loss(put, has_rival=False) == (None, 1)


def test_task_of_a_finished_run_may_write_in_a_later_term():
    async def main():
        async def job():
            contexts.append(copy_context())

        contexts = []
        async with await connect(Replicas(*RESOURCES)) as cc:
            sent = await cc.create("sent", DistributedMap[str, int])
            worker = create_task(cc.run_periodic("job", job, every=86400, coalesce=False, first_run_now=True))
            await sleep(5)
            local_client(cc).expire()
            await sleep(5)
            assert await contexts[0].run(sent.put, "ann", 1) is None
            worker.cancel()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())
