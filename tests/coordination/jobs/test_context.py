"""Tests that each job gets a copy of the context variables, and that other functions of a user do not."""

import asyncio
from contextvars import ContextVar
from queue import SimpleQueue
from threading import Thread

import pytest

import copycat
from copycat import blocking
from copycat.coordination import DistributedLeaderElection, DistributedQueue
from copycat.util.tasks import call_in_copied_context

user: ContextVar[str] = ContextVar("user", default="nobody")


@pytest.mark.parametrize("kind", ["queue", "periodic"])
async def test_job_sees_the_variables_of_the_caller_but_not_of_earlier_jobs(kind: str) -> None:
    seen: asyncio.Queue[tuple[str, str]] = asyncio.Queue()

    async def job(_: object) -> None:
        before = user.get()
        user.set("job")
        await asyncio.sleep(0)
        seen.put_nowait((before, user.get()))

    async def call() -> None:
        user.set("caller")
        if kind == "queue":
            queue = await cc.create("jobs", DistributedQueue[int])
            await queue.put_all([1, 2])
            await queue.run(job)
        else:
            await cc.run_periodic("job", job, every=0.01)

    async with asyncio.TaskGroup() as tasks, copycat.open() as cc:
        tasks.create_task(call())
        found = [await seen.get(), await seen.get()]
    assert found == [("caller", "job")] * 2


async def test_cancelled_function_cleans_up_in_its_own_context() -> None:
    async def job(_: object) -> str:
        token = user.set("job")
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            user.reset(token)  # raises in any other context
        return user.get()

    async def call() -> str:
        return await call_in_copied_context(job, None)

    task = asyncio.create_task(call())
    await asyncio.sleep(0)
    task.cancel()
    assert await task == "nobody"


async def test_function_of_an_election_runs_in_the_context_of_its_caller() -> None:
    async def lead(_: object) -> None:
        user.set("leader")

    async with copycat.open() as cc:
        await (await cc.create("job", DistributedLeaderElection)).run(lead)
    assert user.get() == "leader"


def test_blocking_listener_keeps_its_variables_between_events() -> None:
    seen: SimpleQueue[str] = SimpleQueue()

    def listener(name: str) -> None:
        seen.put(user.get())
        user.set(name)

    with blocking.open() as cc:
        topic = cc.create("news", blocking.DistributedTopic[str])
        topic.on_message(listener)
        topic.publish("ann")
        topic.publish("bob")
        assert [seen.get(timeout=30), seen.get(timeout=30)] == ["nobody", "ann"]


@pytest.mark.parametrize("kind", ["queue", "periodic"])
def test_blocking_job_does_not_see_the_variables_of_earlier_jobs(kind: str) -> None:
    seen: SimpleQueue[str] = SimpleQueue()

    def job(_: object) -> None:
        seen.put(user.get())
        user.set("job")

    def call() -> None:
        user.set("caller")
        if kind == "queue":
            queue = cc.create("jobs", blocking.DistributedQueue[int])
            queue.put_all([1, 2])
            queue.run(job)
        else:
            cc.run_periodic("job", job, every=0.01)

    with blocking.open() as cc:
        thread = Thread(target=call)
        thread.start()
        found = [seen.get(timeout=30), seen.get(timeout=30)]
    thread.join()
    assert found == ["caller"] * 2
