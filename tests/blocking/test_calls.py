"""Tests that blocking calls return the same results as async calls, on any thread."""

import asyncio
import inspect
import subprocess
import sys
import threading
from asyncio import Future
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from copycat import blocking, collections
from copycat.access import Right
from copycat.blocking import (
    DistributedAtomicValue,
    DistributedCounter,
    DistributedLock,
    DistributedMap,
)
from copycat.errors import (
    ClosedError,
    CommandTimeoutError,
    ConfigurationError,
    ResourceTypeError,
    SerializationError,
    UnknownResourceError,
)
from copycat.resource import ConsistencyLevel
from tests.support.machines import Counter, CounterMachine
from tests.support.threads import NewThreads


@pytest.fixture
def users(cc: blocking.Copycat) -> DistributedMap[str, int]:
    return cc.create("users", DistributedMap[str, int])


# -- a Copycat ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("cc", ["by its loop"], indirect=True)  # a member administers
def test_blocking_access_api_grants_revokes_and_logs_user_rights(cc: blocking.Copycat) -> None:
    cc.access.grant("ann", "users", Right.READ, prepare=True)
    cc.access.grant("ann", "users", Right.WRITE, prepare=True)
    cc.access.revoke("ann", "users", Right.READ)

    assert cc.access.show().users == {"ann": {"users": Right.WRITE}}
    assert [(each.caller, each.act) for each in cc.access.log().acts] == [
        ("member/node-1", "grant"),
        ("member/node-1", "grant"),
        ("member/node-1", "revoke"),
    ]


@pytest.mark.long
def test_closed_directory_can_be_reopened_immediately_with_its_data(tmp_path: Path) -> None:
    for expected in (None, 0, 1):
        with blocking.open(tmp_path) as cc:
            users = cc.create("users", DistributedMap[str, int])
            assert users.put("ann", 0 if expected is None else expected + 1) == expected


def test_client_and_replica_share_one_event_loop_thread(tmp_path: Path) -> None:
    threads = NewThreads()
    with blocking.open(tmp_path):
        names = threads.names()

    assert "copycat-blocking" in names
    assert "copycat-node-1" not in names


def test_resources_can_be_looked_up_listed_and_deleted(cc: blocking.Copycat, caplog: pytest.LogCaptureFixture) -> None:
    cc.create("users", DistributedMap)
    cc.create("lock", DistributedLock)

    assert cc.open() is cc
    assert cc.paths() == ["lock", "users"]
    assert cc.paths(resource=DistributedLock) == ["lock"]
    assert cc.get("users", DistributedMap[str, int]).type_arguments == (str, int)
    assert cc.exists("lock")
    assert cc.delete("lock")
    with pytest.raises(UnknownResourceError, match="there is no resource at path 'lock'"):
        cc.get("lock", DistributedLock)
    assert cc.status()["leader"] == cc.leader
    assert not [each for each in caplog.records if each.levelname == "ERROR"]  # the caller knows


@pytest.mark.parametrize("wrong", [collections.DistributedMap, collections.DistributedMap[str, int], dict, 5])
def test_create_rejects_class_that_is_not_a_blocking_resource(cc: blocking.Copycat, wrong: Any) -> None:
    with pytest.raises(ResourceTypeError, match=r"is not a Resource class of copycat\.blocking"):
        cc.create("users", wrong)


def test_create_rejects_async_resource_class_and_suggests_blocking_equivalent(cc: blocking.Copycat) -> None:
    class Own(collections.DistributedSet[str]): ...

    for kind, advice in (
        (collections.DistributedMap, r"use copycat\.blocking\.DistributedMap"),
        (Own, r"write class X\(blocking\.Resource, of=Own\)"),
    ):
        wrong: Any = kind
        with pytest.raises(ResourceTypeError, match=f"it belongs to the async API; {advice}"):
            cc.create("users", wrong)


def test_open_with_id_but_no_members_fails_without_leaking_a_thread() -> None:
    threads = NewThreads()
    with pytest.raises(ConfigurationError, match="id= and members= must be passed together"):
        blocking.open("data", id="a")
    assert "copycat-blocking" not in threads.names()


# -- resources ---------------------------------------------------------------------------------------------------------


def test_blocking_map_methods_return_results_and_raise_errors_directly(users: DistributedMap[str, int]) -> None:
    assert users.put("ann", 1) is None
    assert users.put("ann", 2) == 1
    assert users.remove("ann", 7) is False
    assert users.with_consistency(ConsistencyLevel.SERIALIZABLE).get("ann") == 2
    assert users.with_timeout(5).path == "users"
    with pytest.raises(SerializationError):
        users.put("ann", "two")  # type: ignore[arg-type]  # wrong on purpose
    users.close()
    with pytest.raises(ClosedError, match="this handle on DistributedMap 'users' is closed"):
        users.get("ann")


def test_update_runs_its_function_on_calling_thread_and_allows_nested_calls(
    users: DistributedMap[str, int], cc: blocking.Copycat
) -> None:
    def grow(age: int | None) -> int:
        assert threading.current_thread() is threading.main_thread()
        return (age or 0) + users.size() + 1

    value = cc.create("value", DistributedAtomicValue[int])

    assert [users.update("ann", grow), users.update("ann", grow)] == [1, 3]
    assert value.update(grow) == 2


def test_counter_wait_for_blocks_until_predicate_is_true(cc: blocking.Copycat) -> None:
    left = cc.create("left", DistributedCounter)
    left.set(2)
    coming = [threading.Thread(target=left.add, args=(-1,)) for _ in range(2)]
    for each in coming:
        each.start()

    assert left.wait_for(lambda number: number == 0, timeout=150) == 0
    assert (left.get_and_add(1000), left.start.add().get()) == (0, 1001)
    for each in coming:
        each.join()


@pytest.mark.long
def test_map_iterators_span_multiple_pages_and_can_be_abandoned_early(users: DistributedMap[str, int]) -> None:
    puts = [users.start.put(f"{number:04}", number) for number in range(2500)]
    puts[-1].join()

    assert list(users.items()) == [(f"{number:04}", number) for number in range(2500)]
    assert next(iter(users.keys("11"))) == "1100"
    assert list(users.values("nobody")) == []
    with pytest.raises(ConfigurationError, match="prefix must be a str, bytes or a tuple"):
        users.keys(5)  # type: ignore[arg-type]  # wrong on purpose


def test_custom_blocking_resource_wraps_async_resource_class() -> None:
    class Count(blocking.Resource, of=Counter):
        add = blocking.waits(Counter.add)

    with blocking.open(resources=[CounterMachine]) as cc:
        count = cc.create("count", Count)
        assert [count.add(number)[0] for number in (2, 3)] == [2, 5]
    with pytest.raises(ResourceTypeError, match="is not a Resource class"):
        type("Wrong", (blocking.Resource,), {}, of=dict)


def test_custom_blocking_resource_gets_synchronous_listeners_and_iterators(cc: blocking.Copycat) -> None:
    class Friends(blocking.Resource, of=collections.DistributedSet):
        add = blocking.waits(collections.DistributedSet[str].add)
        names = blocking.waits(collections.DistributedSet[str].members)
        on_add = blocking.waits(collections.DistributedSet[str].on_add)

    friends = cc.create("friends", Friends)
    heard: list[Any] = []

    with friends.on_add(lambda name: heard.append([name, *friends.names()]), on_gap=lambda: None):
        friends.add("ann")
        cc._bridge.callbacks.drain()

    assert heard == [["ann", "ann"]]
    assert str(inspect.signature(Friends.add)).endswith("-> bool")


# -- operations under way ----------------------------------------------------------------------------------------------


def test_started_operations_are_applied_in_call_order(users: DistributedMap[str, int]) -> None:
    puts = [users.start.put("ann", number) for number in range(100)]

    assert [put.get() for put in puts] == [None, *range(99)]
    assert all(put.is_done for put in puts)
    assert users.start.remove("ann", 99).get(timeout=150) is True


def test_started_operation_continues_after_get_times_out(cc: blocking.Copycat) -> None:
    going = threading.Event()

    async def work() -> int:
        await asyncio.to_thread(going.wait)
        return 5

    pending = cc._bridge.start(work)

    with pytest.raises(CommandTimeoutError, match=r"no result within 0\.001 s.*call get\(\) to keep") as caught:
        pending.get(timeout=0.001)
    going.set()
    assert caught.value.operation.get() == 5


def test_failure_of_started_operation_is_logged_if_result_is_never_retrieved(
    users: DistributedMap[str, int], caplog: pytest.LogCaptureFixture
) -> None:
    users.start.put("ann", "two")  # type: ignore[arg-type]  # wrong on purpose
    assert users.size() == 0
    with pytest.raises(SerializationError):
        users.start.put("ann", "two").join()  # type: ignore[arg-type]  # wrong on purpose

    (logged,) = (each.getMessage() for each in caplog.records if each.levelname == "ERROR")
    assert logged.startswith("a call failed, and nobody retrieved its result: SerializationError")


def test_timed_out_command_can_be_waited_for_through_its_timeout_error(cc: blocking.Copycat) -> None:
    def time_out() -> Future[int]:
        loop = asyncio.get_running_loop()
        operation, call = loop.create_future(), loop.create_future()
        call.set_exception(CommandTimeoutError("no answer", operation=operation))
        loop.call_soon(operation.set_result, 5)
        return call

    with pytest.raises(CommandTimeoutError, match="no answer") as caught:
        cc._bridge.wait(time_out)
    assert caught.value.operation.get() == 5


# -- threads -----------------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_concurrent_updates_from_eight_threads_lose_no_increments(users: DistributedMap[str, int]) -> None:
    def count(_thread: int) -> None:
        for _ in range(25):
            users.update("count", lambda number: (number or 0) + 1)

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(count, range(8)))

    assert users.get("count") == 200


# -- what is loaded ----------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize(("name", "unused"), [("DistributedMap", "coordination"), ("DistributedLock", "collections")])
def test_importing_a_resource_class_does_not_load_unrelated_packages(name: str, unused: str) -> None:
    program = f"import sys; from copycat.blocking import open, {name}; sys.exit('copycat.{unused}' in sys.modules)"

    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


def test_call_that_is_cancelled_before_its_first_step_leaves_no_unawaited_coroutine() -> None:
    with blocking.open() as cc:
        work = cc._bridge.copycat.paths()
        pending = blocking.Pending(cc._bridge, lambda: work)
        cc._bridge.wait(lambda: (pending._start_on_loop(), cc._bridge.tasks.cancel_all()))

    assert work.cr_frame is None


def test_start_that_is_interrupted_before_it_reaches_the_loop_leaves_no_call(monkeypatch):
    def interrupt(*_, **__):
        raise KeyboardInterrupt

    with blocking.open() as cc:
        visits = cc.create("visits", DistributedCounter)
        with monkeypatch.context() as patch:
            patch.setattr(visits._bridge._loop, "call_soon_threadsafe", interrupt)
            with pytest.raises(KeyboardInterrupt):
                visits.start.add()

        assert visits.get() == 0
        assert not visits._bridge.pending_calls
