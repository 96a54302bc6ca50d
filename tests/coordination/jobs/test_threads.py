"""With `thread=True`, plain functions run on threads, and keep their grants until they have returned."""

import asyncio
import logging
import signal
from contextlib import contextmanager
from functools import partial
from threading import Barrier, Event, get_ident
from weakref import WeakSet

import anyio
import pytest

import copycat
from copycat import blocking
from copycat.atomic import DistributedCounter
from copycat.coordination import DistributedLeaderElection, DistributedLock, DistributedQueue
from copycat.util.collector import paused_collector
from tests.coordination.jobs.support import each_kind, wait, work
from tests.periodic.support import read_record


@pytest.fixture(autouse=True)
def short_grace(monkeypatch):
    monkeypatch.setattr("copycat.raft.client.client.CALLBACK_TIMEOUT_SECONDS", 0.01)
    monkeypatch.setattr("copycat.coordination.jobs.threads.LONG_WAIT_SECONDS", 0.01)


@pytest.mark.slow
@each_kind
@pytest.mark.parametrize("stop", ["close", "cancel", "anyio"])
async def test_next_worker_starts_only_after_the_thread_has_returned(tmp_path, caplog, kind, stop):
    def job(argument):
        started.set()
        getattr(argument, "term", argument).wait(30)
        told.set()
        may_return.wait(30)

    async def next_job(_):
        taken_over.set()

    async def work_in_scope():
        with scope:
            await work(cc, kind, job)

    started, told, may_return, taken_over = (Event() for _ in range(4))
    handler = signal.getsignal(signal.SIGINT)
    scope = anyio.CancelScope()
    async with copycat.open(tmp_path, shared=True) as other, copycat.open(tmp_path, shared=True) as cc:
        await (await cc.create("unrelated", DistributedLock)).lock()
        stopping = first = asyncio.create_task(work_in_scope())
        await wait(started)
        second = asyncio.create_task(work(other, kind, next_job, thread=False))
        if stop == "close":
            stopping = asyncio.create_task(cc.close())
            await (await other.create("unrelated", DistributedLock)).lock(timeout=20)
        else:
            (first if stop == "cancel" else scope).cancel()
        await wait(told)
        await asyncio.sleep(0.1)
        assert (stopping.done(), taken_over.is_set()) == (False, False)
        assert caplog.text.count("'job': still waiting") == 1
        may_return.set()
        await wait(taken_over)
    await asyncio.gather(first, second, stopping, return_exceptions=True)
    assert (first.cancelled(), scope.cancelled_caught) == (stop == "cancel", stop == "anyio")
    assert signal.getsignal(signal.SIGINT) is handler


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0, 0.01])
async def test_run_that_returns_after_the_shutdown_timeout_is_recorded(tmp_path, seconds):
    def job(run):
        started.set()
        run.term._ended_event.wait(30)
        Event().wait(0.1)

    started = Event()
    async with asyncio.TaskGroup() as tasks, copycat.open(tmp_path) as cc:
        tasks.create_task(cc.run_periodic("job", job, every=0.01, shutdown_timeout=seconds, thread=True))
        await wait(started)
    async with copycat.open(tmp_path) as cc:
        assert (await read_record(cc)).last_success is not None


@each_kind
async def test_lambda_that_needs_the_event_loop_is_called_there(kind):
    async with copycat.open() as cc:
        counter = await cc.create("runs", DistributedCounter)
        task = asyncio.create_task(work(cc, kind, lambda _: counter.add(1), thread=False))
        await counter.wait_for(lambda count: count > 0, timeout=20)
    await asyncio.gather(task, return_exceptions=True)


@each_kind
async def test_thread_that_closes_its_copycat_does_not_wait_for_itself(kind):
    def job(loop, _):
        asyncio.run_coroutine_threadsafe(cc.close(), loop).result(20)
        closed.set()

    closed = Event()
    async with copycat.open() as cc:
        await asyncio.gather(work(cc, kind, partial(job, asyncio.get_running_loop())), return_exceptions=True)
    assert closed.is_set()


async def test_items_run_concurrently_and_any_exception_only_fails_its_item():
    def job(held):
        together.wait(20)
        if held.item < len(errors):
            raise errors[held.item]

    errors = [ValueError, SystemExit, StopIteration, asyncio.CancelledError]
    together = Barrier(5)
    async with asyncio.TaskGroup() as tasks, copycat.open() as cc:
        queue = await cc.create("jobs", DistributedQueue[int])
        await queue.put_all([*range(5)])
        tasks.create_task(queue.run(job, at_once=5, attempts=1, thread=True))
        await queue.join(timeout=20)
        assert sorted([each.item async for each in queue.dead()]) == [0, 1, 2, 3]


@pytest.mark.slow
@each_kind
async def test_generator_function_is_refused(copycat_async, kind):
    def job(_):
        yield

    with pytest.raises(TypeError, match="generator"):
        await work(copycat_async, kind, job)


@pytest.mark.slow
@each_kind
@pytest.mark.parametrize("shape", ["function", "decorated", "lambda", "object"])
async def test_only_the_option_decides_where_a_callable_runs(kind, shape):
    def count(_):
        threads.append(get_ident())
        called.set()
        return len(threads)

    @contextmanager
    def atomic():
        yield

    class Job:
        __call__ = staticmethod(count)

    job = {"function": count, "decorated": atomic()(count), "lambda": lambda _: count(None), "object": Job()}[shape]
    threads, called = [], Event()
    async with copycat.open() as cc:
        with pytest.raises(TypeError, match="pass thread=True"):
            await work(cc, kind, job, thread=False)
        assert threads == [get_ident()]
        called.clear()
        task = asyncio.create_task(work(cc, kind, job))
        await wait(called)
    await asyncio.gather(task, return_exceptions=True)
    assert threads[1] != get_ident()


async def test_waiting_worker_with_the_option_is_not_refused_for_the_mistake_of_the_leader():
    def job(_):
        calls.append(1)
        if len(calls) == 2:
            repeated.set()
        return len(calls)

    calls, repeated = [], Event()
    async with asyncio.TaskGroup() as tasks, copycat.open() as cc:
        leader = asyncio.create_task(work(cc, "periodic", job, thread=False))
        tasks.create_task(work(cc, "periodic", job))
        with pytest.raises(TypeError, match="pass thread=True"):
            await leader
        await wait(repeated)


@each_kind
async def test_async_function_is_refused(copycat_async, kind):
    with pytest.raises(TypeError, match="remove thread=True"):
        await work(copycat_async, kind, asyncio.sleep)


@pytest.mark.slow
async def test_election_returns_the_result_of_the_thread_unless_it_is_a_coroutine(copycat_async):
    election = await copycat_async.create("job", DistributedLeaderElection)
    assert await election.run(lambda _: 7, thread=True) == 7
    with pytest.raises(TypeError, match="remove thread=True"):
        await election.run(lambda _: asyncio.sleep(0), thread=True)


@pytest.mark.slow
@pytest.mark.parametrize("resource", [DistributedQueue, DistributedLeaderElection])
async def test_closed_handle_keeps_its_grant_until_the_thread_has_returned(copycat_async, monkeypatch, resource):
    monkeypatch.setattr("copycat.coordination.claims.BODY_EXIT_GRACE_SECONDS", 0.01)
    started, may_return, taken_over = Event(), Event(), Event()
    handle = await copycat_async.create("job", resource)
    if resource is DistributedQueue:
        await handle.put(1)
    first = asyncio.create_task(handle.run(lambda _: (started.set(), may_return.wait(30)), thread=True))
    await wait(started)
    await handle.close()
    handle = await copycat_async.create("job", resource)
    second = asyncio.create_task(handle.run(lambda _: taken_over.set(), thread=True))
    await asyncio.sleep(0.1)
    assert not taken_over.is_set()
    may_return.set()
    await wait(taken_over)
    await handle.close()
    await asyncio.gather(first, second, return_exceptions=True)


@pytest.mark.slow
async def test_thread_guards_a_write_of_the_blocking_api_with_its_term(tmp_path):
    def job(term):
        with blocking.open(tmp_path, shared=True) as own:
            return own.create("runs", blocking.DistributedCounter).add(1, guard=term)

    async with copycat.open(tmp_path, shared=True) as cc:
        assert await (await cc.create("job", DistributedLeaderElection)).run(job, thread=True) == 1


@pytest.mark.slow
@pytest.mark.parametrize("call", ["done", "put_back"])
async def test_item_that_is_passed_to_another_copycat_uses_up_an_attempt(tmp_path, call):
    def job(held):
        with blocking.open(tmp_path, shared=True) as own:
            jobs = own.create("jobs", blocking.DistributedQueue)
            own.transaction(lambda t: t.use(jobs).done(held)) if call == "done" else jobs.put_back(held)

    async with asyncio.TaskGroup() as tasks, copycat.open(tmp_path, shared=True) as cc:
        queue = await cc.create("jobs", DistributedQueue)
        await queue.put(1)
        tasks.create_task(queue.run(job, attempts=1, thread=True))
        await queue.join(timeout=20)
        assert ["through another Copycat" in each.why async for each in queue.dead()] == [True]


async def test_put_back_through_another_handle_returns_that_item_and_no_other():
    async with copycat.open() as cc:
        first, second = [await cc.create("jobs", DistributedQueue) for _ in range(2)]
        await first.put_all(["a", "b"])
        async with first.take() as job, second.take():
            await second.put_back(job)
            assert [each.item for each in await first.waiting()] == ["a"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["periodic", "queue"])
@pytest.mark.parametrize("api", ["async", "thread", "blocking"])
async def test_failed_jobs_free_their_variables_without_the_cycle_collector(caplog, kind, api):
    def job(_):
        alive.add(variable := Event())
        counts.append(len(alive))
        if len(counts) == 8:
            done.set()
        raise KeyError(id(variable))

    async def async_job(_):
        job(None)

    def start(cc, queue, function, **options):
        queue.put_all(range(8))
        return (
            queue.run(function, **options) if kind == "queue" else cc.run_periodic("j", function, every=0.01, **options)
        )

    caplog.set_level(logging.CRITICAL, "copycat")  # captured records would keep the tracebacks
    alive, counts, done = WeakSet(), [], Event()
    with paused_collector():
        if api == "blocking":
            cc = await asyncio.to_thread(blocking.open)
            running = asyncio.to_thread(lambda: start(cc, cc.create("q", blocking.DistributedQueue), job))
        else:
            cc = await copycat.open()
            queue = await cc.create("q", DistributedQueue)
            running = start(cc, queue, job if api == "thread" else async_job, thread=api == "thread")
        task = asyncio.create_task(running)
        await wait(done)
        await (asyncio.to_thread(cc.close) if api == "blocking" else cc.close())
        await asyncio.gather(task, return_exceptions=True)
    assert max(counts) <= 3


@pytest.mark.slow
async def test_timeout_around_close_ends_the_wait_for_a_thread():
    started, may_return, tasks = Event(), Event(), asyncio.all_tasks()
    async with copycat.open() as cc:
        worker = asyncio.create_task(work(cc, "keep", lambda: (started.set(), may_return.wait(30))))
        await wait(started)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(cc.close(), 0.1)
        assert not worker.done()
        may_return.set()
        await worker
    assert asyncio.all_tasks() == tasks
