"""Tests of exceptions that user code raises under the blocking API.

An exception in a callback or job ends only that callback or job. An exception in a `with` body propagates to the
caller. This matches the async API, and holds on every thread.
"""

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from copycat import blocking
from copycat.blocking import (
    DistributedAtomicValue,
    DistributedGroup,
    DistributedLeaderElection,
    DistributedLock,
    DistributedLocks,
    DistributedMap,
    DistributedQueue,
    DistributedTopic,
    hold_all,
)
from copycat.errors import ClosedError
from tests.support.exceptions import ERRORS, RaisesOnce

Place = Callable[[blocking.Copycat, RaisesOnce], None]


def on_a_thread(work: Callable[[], object]) -> BaseException | None:
    """Do it on another thread than the main one, where SystemExit ends the program. Returns what it raises."""
    raised: list[BaseException] = []

    def catch() -> None:
        try:
            work()
        except BaseException as error:
            raised.append(error)

    thread = threading.Thread(target=catch, daemon=True)
    thread.start()
    thread.join(10)
    assert not thread.is_alive()
    return raised[0] if raised else None


# -- callbacks and jobs ------------------------------------------------------------------------------------------------


def listen(kind: Any, name: str, change: Callable[[Any, int], object]) -> Place:
    def hear_twice(cc: blocking.Copycat, trip: RaisesOnce) -> None:
        shared = cc.create("shared", kind)
        getattr(shared, name)(trip)
        for number in (1, 2):
            change(shared, number)
        cc._bridge.callbacks.drain()
        assert len(trip.calls) == 2

    return hear_twice


def set_aside(jobs: DistributedQueue[int], number: int) -> None:
    jobs.put(number)
    with jobs.take(attempts=1) as job:
        jobs.put_back(job, counts=True)


def follow_a_mirror(cc: blocking.Copycat, trip: RaisesOnce) -> None:
    users = cc.create("users", DistributedMap[str, int])
    with users.mirror(on_change=trip) as local:
        for number in (1, 2):
            users.put("ann", number)
            local.reached()
        cc._bridge.callbacks.drain()
    assert len(trip.calls) == 2


def run_jobs(cc: blocking.Copycat, trip: RaisesOnce) -> None:
    """The last job closes the queue, which ends the worker."""
    jobs = cc.create("jobs", DistributedQueue[int])
    jobs.put_all(range(4))

    def do(job: Any) -> None:
        if job.item == 3:
            threading.Thread(target=jobs.close).start()
            job.wait()
        else:
            trip(job)

    assert on_a_thread(lambda: jobs.run(do, attempts=1)) is None
    assert [job.item for (job,) in trip.calls] == [0, 1, 2]
    assert next(cc.create("jobs", DistributedQueue[int]).dead()).item == 0


def keep_a_leader(cc: blocking.Copycat, trip: RaisesOnce) -> None:
    election = cc.create("election", DistributedLeaderElection)
    begun = threading.Event()

    def lead(term: Any) -> None:
        begun.set()
        trip(term)

    keeping = threading.Thread(target=election.keep, args=[lead])
    keeping.start()
    assert begun.wait(10)
    while cc.create("election", DistributedLeaderElection).epoch():
        pass  # it resigns, to run for election later
    assert keeping.is_alive()
    election.close()
    keeping.join(10)


def elect(cc: blocking.Copycat, trip: RaisesOnce) -> None:
    election = cc.create("election", DistributedLeaderElection)
    election.on_election(trip)
    while cc.create("election", DistributedLeaderElection).epoch():
        pass  # it resigns, to run for election later
    assert len(trip.calls) == 1


CALLBACKS: dict[str, Place] = {
    "map.on_add": listen(DistributedMap[str, int], "on_add", lambda users, n: users.put(str(n), n)),
    "topic.on_message": listen(DistributedTopic[int], "on_message", lambda news, n: news.publish(n)),
    "value.on_change": listen(DistributedAtomicValue[int], "on_change", lambda value, n: value.set(n)),
    "map.mirror": follow_a_mirror,
    "queue.on_dead": listen(DistributedQueue[int], "on_dead", set_aside),
    "queue.run": run_jobs,
    "election.keep": keep_a_leader,
    "election.on_election": elect,
}


@pytest.mark.nightly_after(17)
@pytest.mark.long
@pytest.mark.parametrize("error", ERRORS)
@pytest.mark.parametrize("place", CALLBACKS)
def test_exception_in_callback_or_job_is_logged_and_client_keeps_working(
    place: str, error: str, cc: blocking.Copycat, caplog: pytest.LogCaptureFixture
) -> None:
    trip = RaisesOnce(ERRORS[error]())

    CALLBACKS[place](cc, trip)

    assert type(trip.error).__name__ in caplog.text
    assert cc.create("another", DistributedMap[str, int]).put("ann", 1) is None


# -- bodies, and functions of calls ------------------------------------------------------------------------------------


def enter(scope: Callable[[], Any], trip: RaisesOnce) -> None:
    with scope() as held:
        trip(held)


def body(kind: Any, scope: Callable[[Any], Any]) -> Callable[[blocking.Copycat, RaisesOnce], object]:
    return lambda cc, trip: enter(partial(scope, cc.create("shared", kind)), trip)


def call(kind: Any, make: Callable[[Any, RaisesOnce], object]) -> Callable[[blocking.Copycat, RaisesOnce], object]:
    return lambda cc, trip: make(cc.create("shared", kind), trip)


def take(jobs: DistributedQueue[int]) -> Any:
    jobs.put(1)
    return jobs.take(timeout=0)


def wait_for_a_change(value: DistributedAtomicValue[int], trip: RaisesOnce) -> None:
    changing = threading.Timer(0.01, value.update, [lambda found: (found or 0) + 1])
    changing.start()
    value.wait_for(lambda found: found is not None and trip(found))
    changing.join()


def wait_in_a_team(workers: DistributedGroup[str], trip: RaisesOnce) -> None:
    with workers.join("w1") as team:
        team.wait_for(trip)


CALLERS: dict[str, Callable[[blocking.Copycat, RaisesOnce], object]] = {
    "lock.hold": body(DistributedLock, lambda lock: lock.hold(timeout=0)),
    "hold_all": body(DistributedLocks[int], lambda locks: hold_all(locks.hold(1), locks.hold(2), timeout=1)),
    "election.lead": body(DistributedLeaderElection, lambda election: election.lead(timeout=0)),
    "queue.take": body(DistributedQueue[int], take),
    "group.join": body(DistributedGroup[str], lambda workers: workers.join("w1")),
    "map.watch": body(DistributedMap[str, int], lambda users: users.watch()),
    "election.run": call(DistributedLeaderElection, lambda election, trip: election.run(trip)),
    "value.update": call(DistributedAtomicValue[int], lambda value, trip: value.update(trip)),
    "map.update": call(DistributedMap[str, int], lambda users, trip: users.update("ann", trip)),
    "transaction": lambda cc, trip: cc.transaction(trip),
    "value.wait_for": call(DistributedAtomicValue[int], lambda value, trip: value.wait_for(trip)),
    "value.wait_for, a change": call(DistributedAtomicValue[int], wait_for_a_change),
    "team.wait_for": call(DistributedGroup[str], wait_in_a_team),
}


@pytest.mark.nightly_after(27)
@pytest.mark.long
@pytest.mark.parametrize("error", ERRORS)
@pytest.mark.parametrize("place", CALLERS)
def test_exception_in_scope_body_or_user_function_propagates_to_caller(
    place: str, error: str, cc: blocking.Copycat
) -> None:
    trip = RaisesOnce(ERRORS[error]())

    assert trip.is_reached_by(on_a_thread(lambda: CALLERS[place](cc, trip)))
    assert on_a_thread(lambda: CALLERS[place](cc, trip)) is None


def test_system_exit_and_keyboard_interrupt_stop_election_keep_on_main_thread(cc: blocking.Copycat) -> None:
    election = cc.create("election", DistributedLeaderElection)
    for ending in (SystemExit, KeyboardInterrupt):
        with pytest.raises(ending):
            election.keep(RaisesOnce(ending()))
    cc.close()
    with pytest.raises(ClosedError):
        election.epoch()
