"""What runs when a session or a leadership ends, and in which order.

Several tests guard against fixes that look attractive, and would harm a released program. Their docstrings say how.
"""

import asyncio
import gc
import sqlite3

import pytest

from copycat.blocking import leading
from copycat.collections import DistributedMap, DistributedSet
from copycat.coordination import (
    DistributedLeaderElection,
    DistributedLock,
    DistributedQueue,
    DistributedSemaphore,
    DistributedTopic,
)
from tests.callbacks.inventory import ASYNCIO, BLOCKING
from tests.callbacks.programs import in_apis

pytestmark = pytest.mark.slow

PAGE = "topics/callbacks.md"


@pytest.fixture(autouse=True)
def _patient_with_threads(request, monkeypatch):
    """Lift the limits in real time, which a thread on a busy host may exceed. A test of a limit sets it again."""
    if request.node.callspec.params["api"] == BLOCKING:
        monkeypatch.setattr("copycat.coordination.election.BODY_EXIT_GRACE_SECONDS", 3600)
        monkeypatch.setattr(leading, "ON_LOST_WAIT_SECONDS", 3600)


async def occupy_listeners(program, steps=None):
    """Start a slow listener of a topic, and return the function that lets it finish."""
    begun = []
    callback, release = program.slow(begun.append, lambda _: steps is None or steps.append("job started"))
    topic = await program.create(DistributedTopic, "jobs")
    await program.call(topic.on_message, callback, on_gap=lambda: None)
    await program.call(topic.publish, 1)
    await program.until(lambda: begun)
    return release


async def lead(program, callback=None, on_lost=None, steps=None):
    """Become the leader. Return the election, the listener, and the list of the default callbacks' calls."""
    steps = [] if steps is None else steps
    election = await program.create(DistributedLeaderElection)
    listener = await program.call(
        election.on_election,
        callback or (lambda _: steps.append("elected")),
        on_lost=on_lost or (lambda _: steps.append("lost")),
    )
    await program.until(lambda: steps)
    return election, listener, steps


async def add_successor(program, steps):
    successor = await program.create(DistributedLeaderElection)
    await program.call(successor.on_election, lambda _: steps.append("successor elected"))


# -- closing -----------------------------------------------------------------------------------------------------------


@in_apis()
async def test_closing_the_handle_calls_on_lost_once_before_the_successor_is_elected(program):
    election, _, steps = await lead(program)
    await add_successor(program, steps)
    await program.call(election.close)
    assert steps[:2] == ["elected", "lost"]
    await program.call(election.close)
    await program.settle()
    assert (steps, program.logged()) == (["elected", "lost", "successor elected"], [])


@in_apis()
async def test_closing_the_listener_first_prevents_on_lost(program):
    """A program whose `on_lost` ends the process needs this way to stop."""
    election, listener, steps = await lead(program)
    listener.close()
    await program.call(election.close)
    await program.call(program.cc.close)
    assert steps == ["elected"]


@in_apis()
async def test_closing_the_handle_of_a_candidate_calls_nothing(program):
    _, _, steps = await lead(program)
    candidate = await program.create(DistributedLeaderElection)
    await program.call(candidate.on_election, steps.append, on_lost=steps.append)
    await program.call(candidate.close)
    await program.settle()
    assert steps == ["elected"]


@pytest.mark.parametrize("delay", [0, 0.05, 0.2, 0.45])
@in_apis(ASYNCIO)
async def test_concurrent_closes_both_wait_for_the_cleanup_and_for_on_lost(program, delay):
    steps = []

    async def work(_epoch):
        steps.append("elected")
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.1)
            steps.append("cleaned up")

    async def stop(_epoch):
        await asyncio.sleep(0.4)
        steps.append("stopped")

    async def close_after(seconds):
        await asyncio.sleep(seconds)
        await election.close()
        assert "stopped" in steps

    election, _, _ = await lead(program, work, stop, steps)
    await add_successor(program, steps)
    await asyncio.gather(close_after(0), close_after(delay))
    await program.settle()
    assert (steps, program.logged()) == (["elected", "cleaned up", "stopped", "successor elected"], [])


@in_apis(ASYNCIO)
async def test_closing_waits_one_second_for_on_lost_and_then_warns_and_lets_it_continue(program):
    steps = []
    save, release = program.slow(after=lambda _: steps.append("saved"))
    election, _, _ = await lead(program, on_lost=save, steps=steps)
    start = program.now()
    await election.close()
    assert (program.now() - start, len(program.logged("on_lost has not returned"))) == (pytest.approx(1), 1)
    release()
    await program.settle()
    assert steps == ["elected", "saved"]


@pytest.mark.parametrize("iterations", range(6))
@pytest.mark.parametrize("is_in_lambda", [False, True])
@in_apis(ASYNCIO)
async def test_closing_calls_on_lost_only_if_the_async_callback_has_begun(program, iterations, is_in_lambda):
    steps = []

    async def work(_epoch):
        steps.append("elected")

    election = await program.create(DistributedLeaderElection)
    callback = (lambda epoch: work(epoch)) if is_in_lambda else work
    await election.on_election(callback, on_lost=lambda _: steps.append("lost"))
    for _ in range(iterations):
        await asyncio.sleep(0)
    await election.close()
    await program.settle()
    gc.collect()
    assert steps in ([], ["elected", "lost"])


@in_apis(ASYNCIO)
async def test_closing_cancels_the_on_lost_of_an_earlier_term(program):
    standby = []
    stand_by, _ = program.slow(lambda _: standby.append(asyncio.current_task()))
    election, listener, _ = await lead(program, on_lost=stand_by)
    await election.resign()
    listener.close()
    await election.close()
    assert ([each.cancelled() for each in standby], program.logged()) == ([True], [])


@in_apis(ASYNCIO)
async def test_cancelled_close_still_calls_on_lost(program):
    steps = []

    async def work(_epoch):
        steps.append("elected")
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.5)

    election, _, _ = await lead(program, work, steps=steps)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(election.close(), 0.1)
    assert (steps, election.is_closed) == (["elected", "lost"], True)


@pytest.mark.parametrize("method", ["resign", "close"])
@in_apis(ASYNCIO)
async def test_on_lost_that_resigns_or_closes_during_a_close_starts_no_new_term(program, method):
    steps = []

    async def stop(_epoch):
        await getattr(election, method)()
        await asyncio.sleep(0.1)
        steps.append("stopped")

    election, _, _ = await lead(program, on_lost=stop, steps=steps)
    await election.close()
    assert (steps, program.logged()) == (["elected", "stopped"], [])


@pytest.mark.parametrize("closer", ["callback", "on_lost", "another listener"])
@in_apis(BLOCKING)
async def test_blocking_callback_that_closes_the_handle_does_not_wait_for_its_own_thread(program, closer):
    election = await program.create(DistributedLeaderElection)
    topic = await program.create(DistributedTopic)
    steps = []

    def step(name):
        if name == closer:
            election.close()
        steps.append(name)

    topic.on_message(step, on_gap=lambda: None)
    election.on_election(lambda _: step("callback"), on_lost=lambda _: step("on_lost"))
    await program.until(lambda: steps)
    if closer == "on_lost":
        election.resign()
    elif closer == "another listener":
        topic.publish(closer)
    await program.until(lambda: "on_lost" in steps)
    await program.settle()
    assert ([each for each in steps if each != "another listener"], program.logged()) == (["callback", "on_lost"], [])


# -- the listeners' thread ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("resource", "method"),
    [
        (DistributedLock, "hold"),
        (DistributedSemaphore, "hold"),
        (DistributedLeaderElection, "lead"),
        (DistributedQueue, "take"),
    ],
)
@in_apis()
async def test_holder_sees_its_loss_while_a_listener_is_busy(program, resource, method):
    handle = await program.create(resource)
    if resource is DistributedQueue:
        await program.call(handle.put, 1)
    held, _ = await program.keep_open(
        getattr(handle, method)(**{"limit": 1} if resource is DistributedSemaphore else {})
    )
    await occupy_listeners(program)
    await program.on_loop(program.client.expire)
    await program.until(lambda: held.lost)


@in_apis(ASYNCIO)
async def test_async_listener_does_not_delay_on_lost(program):
    _, _, steps = await lead(program)
    await occupy_listeners(program)
    await program.lose_session()
    assert steps == ["elected", "lost", "elected"]


@in_apis(BLOCKING)
async def test_on_lost_overtakes_a_busy_listener_and_runs_once(program, monkeypatch):
    monkeypatch.setattr(leading, "ON_LOST_WAIT_SECONDS", 0.01)
    _, _, steps = await lead(program)
    program.cc.on_state_change(lambda _: steps.append("state"))
    release = await occupy_listeners(program, steps)
    await program.on_loop(program.client.expire)
    await program.until(lambda: "lost" in steps)
    release()
    await program.settle()
    assert steps == ["elected", "lost", "job started", "state", "state", "elected"]


@pytest.mark.parametrize("ending", ["session", "handle", "Copycat"])
@in_apis(BLOCKING)
async def test_on_lost_that_overtakes_its_callback_runs_again_before_the_next_term(program, monkeypatch, ending):
    """The first call misses the work that is still starting, and a later second call would stop the next term."""
    monkeypatch.setattr(leading, "ON_LOST_WAIT_SECONDS", 0.01)
    monkeypatch.setattr("copycat.coordination.election.BODY_EXIT_GRACE_SECONDS", 0.01)
    monkeypatch.setattr("copycat.blocking.callbacks.CALLBACK_DRAIN_SECONDS", 0.01)
    monkeypatch.setattr("copycat.testing.local.CLOSE_GRACE_SECONDS", 0.01)
    steps = []
    callback, release = program.slow(lambda _: steps.append("starting"), lambda _: steps.append("started"))
    election, _, _ = await lead(program, callback, steps=steps)
    if ending == "session":
        await program.on_loop(program.client.expire)
    else:
        (election if ending == "handle" else program.cc).close()
    await program.until(lambda: "lost" in steps)
    release()
    expected = ["starting", "lost", "started", "lost"] + (["starting", "started"] if ending == "session" else [])
    await program.until(lambda: len(steps) >= len(expected))
    assert steps == expected


@in_apis(BLOCKING)
async def test_next_term_waits_for_an_on_lost_on_its_own_thread(program, monkeypatch):
    monkeypatch.setattr(leading, "ON_LOST_WAIT_SECONDS", 0.01)
    steps = []
    on_lost, finish = program.slow(lambda _: steps.append("stopping"), lambda _: steps.append("stopped"))
    election, _, _ = await lead(program, on_lost=on_lost, steps=steps)
    release = await occupy_listeners(program, steps)
    await program.on_loop(program.client.expire)
    await program.until(lambda: "stopping" in steps)
    release()
    await program.until(lambda: "job started" in steps and election.epoch())
    finish()
    await program.settle()
    assert steps == ["elected", "stopping", "job started", "stopped", "elected"]


@in_apis(BLOCKING)
async def test_term_that_ends_before_its_callback_has_begun_calls_nothing(program):
    release = await occupy_listeners(program)
    election = await program.create(DistributedLeaderElection)
    steps = []
    election.on_election(lambda epoch: steps.append(("elected", epoch)), on_lost=lambda _: steps.append("lost"))
    await program.until(election.epoch)
    await program.on_loop(program.client.expire)
    await program.until(election.epoch)
    release()
    await program.settle()
    assert steps == [("elected", election.epoch())]


@in_apis(BLOCKING)
async def test_on_lost_runs_on_the_thread_of_its_callback_even_if_that_thread_was_busy(program):
    connections = []  # SQLite refuses other threads

    def connect(_epoch):
        connections.append(sqlite3.connect(":memory:"))

    await lead(program, connect, lambda _: connections.pop().close(), steps=connections)
    release = await occupy_listeners(program)
    await program.on_loop(program.client.lose)
    release()
    await program.settle()
    assert (connections, program.errors()) == ([], [])


# -- gaps --------------------------------------------------------------------------------------------------------------


@in_apis()
async def test_on_gap_repairs_a_copy(program):
    flags = await program.create(DistributedMap)
    known = {}

    async def reload():
        known.update({key: value async for key, value in flags.items()})

    await program.call(flags.put, "missed", 1)
    on_gap = reload if program.api == ASYNCIO else lambda: known.update(flags.items())
    await program.call(flags.on_update, print, on_gap=on_gap)
    await program.lose_session()
    assert known == {"missed": 1}


@in_apis(ASYNCIO)
async def test_task_that_on_gap_starts_may_wait_for_the_next_event(program):
    prices = await program.create(DistributedTopic)
    heard = asyncio.Queue()
    tasks = []
    await prices.on_message(heard.put_nowait, on_gap=lambda: tasks.append(asyncio.create_task(heard.get())))
    await program.lose_session()
    await prices.publish(3)
    assert await tasks[0] == 3


@in_apis(ASYNCIO)
async def test_slow_on_gap_of_one_listener_keeps_the_order_between_listeners(program):
    """If only the listener's own events waited for `on_gap`, the removal would overtake the addition."""
    online = await program.create(DistributedSet)
    known = set()
    alert, release = program.slow()
    await online.on_add(known.add, on_gap=alert)
    await online.on_remove(known.discard, on_gap=lambda: None)
    await program.lose_session()
    await online.add("ann")
    await online.remove("ann")
    await online.add("bob")
    assert known == set()
    release()
    await program.settle()
    assert known == {"bob"}
