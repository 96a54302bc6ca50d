"""How often a run or a queue item is executed under crashes, stalls, shutdowns and outages."""

import asyncio
import logging
import time
from contextlib import suppress
from datetime import timedelta
from functools import partial, wraps
from itertools import pairwise

import pytest

import copycat
from copycat.atomic import DistributedAtomicValue
from copycat.coordination import DistributedQueue, Retry
from copycat.periodic.status import JobStatus
from copycat.testing import simulate
from copycat.testing.processes import free_ports
from copycat.util.tasks import check_may_be_async
from tests.periodic.support import START, Workers, do_nothing, read_record, simulated


async def add_worker(cluster, name, job, session_timeout=2, **options):
    cc = await cluster.client(name, session_timeout=session_timeout)
    return cc, cluster.run_on(name, cc.run_periodic("job", job, **{"every": 5, **options}))


@pytest.mark.long
@pytest.mark.parametrize(("retry", "limit"), [(Retry(attempts=1), 5), (Retry(attempts=6), 6)])
@pytest.mark.parametrize("harm", ["crash", "stall"])
def test_run_that_harms_its_worker_backs_off_and_fails_so_that_later_runs_happen(harm, retry, limit):
    async def scenario(cluster):
        async def job(name, run):
            if run.scheduled_at > START + timedelta(seconds=5):
                later.set()
                return
            starts.append(cluster.now)
            harmed.put_nowait(name)
            await asyncio.sleep(60)

        starts, later, harmed = [], asyncio.Event(), asyncio.Queue()
        cc, _ = await add_worker(cluster, "w", partial(job, "w"), retry=retry)
        for number in range(limit):
            name = await harmed.get()
            if harm == "stall":
                cluster.later(3, cluster.pause(name))
            else:
                cluster.crash(name)
                cc, _ = await add_worker(cluster, f"w{number}", partial(job, f"w{number}"), retry=retry)
        await asyncio.wait_for(later.wait(), 20)
        assert len(starts) == limit
        assert all(b - a > 2**number for number, (a, b) in enumerate(pairwise(starts[:5])))
        assert f"in {limit} attempts" in (await read_record(cc)).last_error

    simulate(scenario, 1)


@pytest.mark.parametrize("stop", ["close", "cancel", "cancel twice", "kill during the drain", "outage"])
@pytest.mark.parametrize("seconds", [0, 1])
def test_shutdown_or_outage_does_not_count_as_a_crash(stop, seconds):
    async def scenario(cluster):
        async def job(run):
            started.set()
            with suppress(asyncio.CancelledError):  # returning after a cancellation does not finish the run
                await asyncio.sleep(60)

        started = asyncio.Event()
        cc, task = await add_worker(cluster, "w", job, every=1, shutdown_timeout=seconds)
        await started.wait()
        first = (await read_record(cc)).current
        assert first.unreported_epochs == (first.epoch,)
        if stop == "close":
            await cc.close()
        elif stop == "outage":
            cluster.later(3, cluster.isolate("w"))
            started.clear()
            await started.wait()
        else:
            task.cancel()
            await asyncio.sleep(0.1)
            if stop == "cancel twice":
                task.cancel()
            elif stop != "cancel":
                cluster.crash("w")
            await asyncio.sleep(1.2)
        record = await read_record(await cluster.client())
        assert (record.last_run, first.epoch in record.current.unreported_epochs) == (None, False)

    simulate(scenario, 1)


@pytest.mark.slow
@simulated
async def test_run_that_returns_during_an_outage_is_recorded_in_the_next_session(workers):
    workers.run_seconds = 1
    await workers.add("w1")
    await workers.sleep_until(10.5)
    workers.cluster.later(8, workers.cluster.isolate("w1"))
    await workers.sleep_until(27)

    assert workers.finished == [10, 20]


@pytest.mark.long
@pytest.mark.parametrize("error", [None, "ValueError: no paper"])
async def test_run_that_blocks_its_real_loop_until_the_loss_is_not_repeated(error):
    async def job(run):
        runs.append(run.scheduled_at)
        if len(runs) == 2:
            task.cancel()
            return
        while "lost" not in repr(run):
            time.sleep(0.01)
        if error:
            raise ValueError("no paper")

    runs = []
    (port,) = free_ports(1)
    async with (
        copycat.CopycatReplica("a", f"a=127.0.0.1:{port}"),
        copycat.open(f"copycat://127.0.0.1:{port}", session_timeout=1.5) as cc,
    ):
        task = asyncio.create_task(cc.run_periodic("job", job, every=0.1))
        await asyncio.wait([task])
        assert (runs[1] - runs[0], (await read_record(cc)).last_error) == (timedelta(seconds=0.1), error)


@pytest.mark.long
async def test_rare_run_that_blocks_its_real_loop_and_raises_is_recorded_at_once():
    async def job(run):
        runs.append(run.scheduled_at)
        while "lost" not in repr(run):
            time.sleep(0.01)
        raise ValueError("no paper")

    runs = []
    (port,) = free_ports(1)
    async with (
        copycat.CopycatReplica("a", f"a=127.0.0.1:{port}"),
        copycat.open(f"copycat://127.0.0.1:{port}", session_timeout=1.5) as cc,
        copycat.open(f"copycat://127.0.0.1:{port}") as observer,
    ):
        await cc.start_periodic("job", job, every=10**8, first_run_now=True)
        while not runs or not (record := await read_record(observer)).last_run:
            await asyncio.sleep(0.05)
            assert len(runs) <= 1
        assert record.last_error == "ValueError: no paper"


@pytest.mark.slow
@simulated
async def test_late_record_does_not_move_the_next_run_back(workers):
    workers.run_seconds = 0.5
    await workers.add("w1", every=2)
    cc = await workers.add("w2", every=2)
    seen = []
    value = await cc.get("job/last-run", DistributedAtomicValue)
    await value.on_change(lambda change: seen.append(change.new["next_run"]))
    await workers.sleep_until(2.2)
    workers.cluster.later(11, workers.cluster.isolate("w1"))
    await workers.sleep_until(19)

    assert workers.finished == [2, *range(2, 20, 2)]
    assert seen == sorted(seen)


@pytest.fixture
def uncaptured_log(caplog):
    caplog.set_level(logging.CRITICAL, "copycat")


@pytest.mark.slow
@pytest.mark.usefixtures("uncaptured_log")  # xdist cannot report a lone surrogate
@simulated
async def test_retries_are_counted_across_workers_and_the_error_outlasts_a_success(workers):
    workers.errors = [OSError("\udcff")] * 3
    retry = Retry(attempts=3)
    first = await workers.add("w1", retry=retry)
    cc = await workers.add("w2", retry=retry)
    await workers.sleep_until(12)
    await first.close()
    await workers.sleep_until(21)

    assert workers.started == [("w1", 10), ("w1", 10), ("w2", 10), ("w2", 20)]
    record = await read_record(cc)
    assert (record.error, record.last_error, record.last_error_at.second) == (None, r"OSError: \udcff", 12)


@pytest.mark.slow
def test_full_cluster_starts_a_run_whose_calls_and_retries_work():
    simulate(lambda cluster: run_on_a_full_disk(Workers(cluster)), 1, storage={"free_space_min": 16 << 20})


async def run_on_a_full_disk(workers):
    async def job(run):
        runs.append((run.scheduled_at.second, await cc.exists("job")))
        if len(runs) == 1:
            raise ValueError

    runs, cluster = [], workers.cluster
    cc, _ = await add_worker(cluster, "w", job, every=10, retry=Retry(attempts=2))
    await workers.sleep_until(2)
    make_room = cluster.fill_disk(cluster.leader(), 1_000_000)
    await workers.sleep_until(19)
    assert runs == [(10, True)] * 2
    record = await read_record(cc)
    assert (record.current, record.last_run) == (None, None)
    make_room()
    await workers.sleep_until(28)

    assert runs[2:] == [(20, True)]


@pytest.mark.slow
def test_hung_run_and_the_backlog_after_it_are_each_reported_once(caplog):
    def warnings():
        return [each.message for each in caplog.records if each.name == "copycat.periodic"]

    async def scenario(workers: Workers):
        workers.run_seconds = 60
        cc = await workers.add("w1", every=2, shutdown_timeout=0)
        await workers.sleep_until(3.9)
        assert not warnings()
        await workers.sleep_until(4.5)
        assert "took longer" in warnings()[0]
        await workers.sleep_until(9)
        await cc.close()
        workers.run_seconds = 0
        await workers.add("w2", every=2)
        await workers.sleep_until(11)
        _, backlog = warnings()
        assert ("backlog" in backlog, "coalesce=True" in backlog, workers.finished) == (True, True, [2, 4, 6, 8, 10])

    simulated(scenario)()


@pytest.mark.slow
@simulated
async def test_plain_function_with_a_result_is_called_once_and_its_correction_is_accepted(workers):
    def job(run):
        runs.append(run.scheduled_at.second)
        return result(run)

    async def be_refused(cc):
        with pytest.raises(TypeError, match="async def"):
            await cc.run_periodic("job", job, every=5)

    runs, result = [], id
    await asyncio.gather(*[be_refused(await workers.cluster.client()) for _ in range(3)])
    assert runs == [5]
    result = do_nothing
    cc, _ = await add_worker(workers.cluster, "w", job)
    assert "async def" in (await read_record(cc)).error
    await workers.sleep_until(11)
    assert runs == [5, 10]


@simulated
async def test_plain_function_without_a_result_is_refused_before_any_call(workers):
    class Job:
        def send(self, argument):
            with suppress(OSError):
                pytest.fail("it was called")

    cc = await workers.cluster.client()
    queue = await cc.create("jobs", DistributedQueue)
    for start in (queue.run, partial(cc.run_periodic, "job", every=3600)):
        with pytest.raises(TypeError, match="async def"):
            await start(partial(Job().send))


def test_no_callable_that_may_return_an_awaitable_is_refused():
    @wraps(lambda run: None)
    def decorated(run):
        try:
            return do_nothing(run)
        finally:
            run.term.check()

    class Job:
        async def __call__(self, run):
            pass

    for each in (decorated, Job(), partial(do_nothing), lambda run: run or None, lambda run: run if run else None):
        check_may_be_async(each)


@simulated
async def test_failed_task_group_in_a_job_does_not_stop_the_worker(workers):
    async def fail():
        raise ValueError

    async def job(argument):
        calls.append(type(argument).__name__)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(fail())

    calls = []
    cc, _ = await add_worker(workers.cluster, "w", job, every=2)
    queue = await cc.create("jobs", DistributedQueue)
    await queue.put(1)
    workers.cluster.run_on("w", queue.run(job, attempts=2))
    await workers.sleep_until(5)

    assert sorted(calls) == ["HeldItem"] * 2 + ["PeriodicRun"] * 2


@simulated
async def test_awaiting_a_cancelled_task_after_a_failed_task_group_fails_the_attempt(workers):
    async def fail():
        raise ValueError

    async def job(argument):
        calls.append(type(argument).__name__)
        with pytest.raises(ExceptionGroup):
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(fail())
        helper = asyncio.create_task(asyncio.sleep(9))
        helper.cancel()
        await helper

    calls = []
    cc, _ = await add_worker(workers.cluster, "w", job, every=2)
    queue = await cc.create("jobs", DistributedQueue)
    await queue.put(1)
    workers.cluster.run_on("w", queue.run(job, attempts=2))
    await workers.sleep_until(5)

    assert sorted(calls) == ["HeldItem"] * 2 + ["PeriodicRun"] * 2


@simulated
async def test_cancelling_the_task_of_a_periodic_run_ends_that_task(workers):
    async def job(_):
        tasks.append(asyncio.current_task())
        asyncio.get_running_loop().call_later(0.5, tasks[-1].cancel)
        helper = asyncio.create_task(asyncio.sleep(9))
        try:
            await asyncio.sleep(1)
        finally:
            helper.cancel()
            await helper

    tasks = []
    await add_worker(workers.cluster, "w", job, every=2)
    await workers.sleep_until(5)

    assert [task.cancelled() for task in tasks] == [True, True]  # a new task makes the next run


@simulated
async def test_item_that_stalls_its_worker_uses_up_attempts_although_the_session_survives(workers):
    async def job(item):
        attempts.append(item.attempt)
        cluster.later(0, lambda: cluster.later(3, cluster.pause("w", cluster.leader())))
        await asyncio.sleep(60)

    attempts, cluster = [], workers.cluster
    queue = await (await cluster.client("w", session_timeout=2)).create("jobs", DistributedQueue)
    await queue.put(1)
    cluster.run_on("w", queue.run(job, attempts=2))
    await workers.sleep_until(14)

    assert attempts == [1, 2]


@pytest.mark.slow
def test_run_that_outlives_five_workers_is_failing_until_it_finishes(caplog):
    async def scenario(workers: Workers):
        workers.run_seconds = 5
        observer = await workers.cluster.client()
        failing = []
        for number in range(7):
            cc = await workers.add(f"w{number}", shutdown_timeout=0 if number < 6 else 10)
            await workers.sleep_until(10.5)
            await cc.close()
            failing.append(JobStatus(record=await read_record(observer), epoch=0).is_failing)
        assert failing == [False] * 5 + [True, False]

    simulated(scenario)()
    assert "has been interrupted 5 times" in caplog.text
