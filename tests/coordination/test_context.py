"""Tests that each call of a user's function starts from a fresh copy of the context variables."""

import asyncio
from contextvars import ContextVar, copy_context
from queue import SimpleQueue
from threading import Thread

import pytest

import copycat
from copycat import blocking
from copycat.coordination import DistributedLeaderElection, DistributedQueue
from copycat.util.listeners import Listeners
from copycat.util.tasks import call_user_function

user: ContextVar[str] = ContextVar("user", default="nobody")


@pytest.mark.parametrize("kind", ["queue", "election", "periodic"])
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
        elif kind == "election":
            election = await cc.create("job", DistributedLeaderElection)
            await election.run(job)
            await election.keep(job)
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
        return await call_user_function(job, None)

    task = asyncio.create_task(call())
    await asyncio.sleep(0)
    task.cancel()
    assert await task == "nobody"


def test_plain_listener_leaves_no_variable_set() -> None:
    listeners: Listeners[str] = Listeners()
    listeners.add(user.set)
    context = copy_context()
    context.run(listeners.notify, "listener")
    assert user not in context


@pytest.mark.parametrize("kind", ["queue", "election", "periodic", "listener"])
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
        elif kind == "election":
            election = cc.create("job", blocking.DistributedLeaderElection)
            election.run(job)
            election.keep(job)
        elif kind == "periodic":
            cc.run_periodic("job", job, every=0.01)
        else:
            topic = cc.create("news", blocking.DistributedTopic[int])
            topic.on_message(job)
            topic.start.publish(1)
            topic.start.publish(2)

    with blocking.open() as cc:
        thread = Thread(target=call)
        thread.start()
        found = [seen.get(timeout=30), seen.get(timeout=30)]
        if kind == "listener":
            thread.join()
    thread.join()
    assert found == ["nobody" if kind == "listener" else "caller"] * 2
