"""Calls of several steps have one deadline, and the `operation` of their timeout reports on the whole call."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, ClassVar

import pytest

from copycat import REMOVE, blocking
from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedMap
from copycat.coordination import DistributedQueue
from copycat.errors import CommandTimeoutError, ConflictError, IndeterminateError, UnknownResourceError
from copycat.resource import StateMachine, command
from copycat.testing import LinkRule, SimulatedCluster, simulate
from copycat.testing.processes import free_ports
from tests.support.rivals import as_rival

FAST = LinkRule(latency=(0.001, 0.001))


def cut_off(cluster: SimulatedCluster, seconds: float = 2) -> None:
    cluster.later(seconds, cluster.partition(["caller"], list(cluster.nodes)))


def run(scenario: Callable[..., Any], rule: LinkRule = FAST) -> None:
    async def main(cluster: SimulatedCluster) -> None:
        cc, other = await cluster.client("caller", session_timeout=30), await cluster.client("other")
        await cluster.run_on("caller", scenario(cluster, cc, other))

    simulate(main, 1, seed=1, rule=rule, quiet_ms=0)


@pytest.mark.parametrize("has_conflict", [False, True])
@pytest.mark.parametrize(("before", "after"), [(None, "new"), ("old", "new"), ("old", None)])
@pytest.mark.parametrize("call", ["map", "value", "transaction"])
def test_operation_tells_whether_the_call_has_written(call: str, before: Any, after: Any, has_conflict: bool) -> None:
    async def scenario(cluster: SimulatedCluster, cc: Any, other: Any) -> None:
        kind, key = (DistributedAtomicValue, ()) if call == "value" else (DistributedMap, ("key",))
        own, theirs = await cc.create("data", kind), await other.create("data", kind)
        write = theirs.set if call == "value" else theirs.put
        if before is not None:
            await write(*key, before)

        def change(_found: object) -> object:
            cut_off(cluster)
            return REMOVE if after is None else after

        async def transact(t: Any) -> object:
            view = t.use(own)
            change(await view.get("key"))
            view.remove("key") if after is None else view.put("key", after)
            return after

        with pytest.raises(CommandTimeoutError) as raised:
            await (
                cc.transaction(transact, timeout=1) if call == "transaction" else own.update(*key, change, timeout=1)
            )
        if has_conflict:
            await write(*key, True)  # `put_if_absent` returns this value, which must not count as its success
            with pytest.raises(ConflictError):
                await raised.value.operation
        else:
            assert await raised.value.operation == after
        assert await own.get(*key) == (True if has_conflict else after)

    run(scenario)


def test_operation_of_a_transaction_reports_a_deleted_resource() -> None:
    async def scenario(cluster: SimulatedCluster, cc: Any, other: Any) -> None:
        data = await cc.create("data", DistributedMap)

        async def transact(t: Any) -> None:
            cut_off(cluster)
            t.use(data).put("key", 1)

        with pytest.raises(CommandTimeoutError) as raised:
            await cc.transaction(transact, timeout=1)
        await other.delete("data")
        with pytest.raises(UnknownResourceError):
            await raised.value.operation

    run(scenario)


def test_item_that_a_late_transaction_completes_is_not_reported_as_lost() -> None:
    async def scenario(cluster: SimulatedCluster, cc: Any, other: Any) -> None:
        jobs = await cc.create("jobs", DistributedQueue[str])
        await jobs.put("job")
        async with jobs.take() as job:

            async def transact(t: Any) -> None:
                cut_off(cluster)
                t.use(jobs).done(job)

            with pytest.raises(CommandTimeoutError) as raised:
                await cc.transaction(transact, timeout=1)
            await raised.value.operation
        assert await jobs.size() == 0

    run(scenario)


def test_read_and_write_of_an_update_share_its_timeout() -> None:
    async def scenario(cluster: SimulatedCluster, cc: Any, other: Any) -> None:
        data = await cc.create("data", DistributedMap)
        began = cluster.now
        with pytest.raises(CommandTimeoutError):
            await data.update("key", lambda _: 1, timeout=1)
        assert cluster.now - began < 1.01

    run(scenario, LinkRule(latency=(0.4, 0.4)))


def test_updates_that_wait_for_their_turn_in_an_outage_are_late_by_half_their_timeout() -> None:
    async def scenario(cluster: SimulatedCluster, cc: Any, other: Any) -> None:
        data = await cc.create("data", DistributedMap)
        cut_off(cluster, 3)
        began = cluster.now
        errors = await asyncio.gather(*(data.update("key", bool, timeout=1) for _ in range(3)), return_exceptions=True)
        assert all(isinstance(error, TimeoutError) for error in errors)
        assert cluster.now - began < 1.51

    run(scenario)


def test_update_succeeds_after_waiting_for_its_turn_until_the_deadline() -> None:
    async def scenario(cluster: SimulatedCluster, cc: Any, other: Any) -> None:
        value = await cc.create("value", DistributedAtomicValue)
        stuck = value._update_lock(b"", None)
        await stuck.acquire()
        assert await value.update(lambda _: 1, timeout=1) == 1

    run(scenario, LinkRule(latency=(0.1, 0.1)))


def test_update_that_conflicts_until_its_deadline_says_so() -> None:
    async def scenario(cluster: SimulatedCluster, cc: Any, other: Any) -> None:
        value = await cc.create("value", DistributedAtomicValue)

        def lose(_found: object) -> int:
            value.set(0)
            return 1

        for timeout in (0.7, 0.8, 0.9, 1.0):
            with pytest.raises(ConflictError):
                await value.update(lose, timeout=timeout)

    run(scenario, LinkRule(latency=(0.05, 0.05)))


def test_updates_of_a_hot_key_over_a_slow_link_all_know_their_outcome() -> None:
    async def scenario(cluster: SimulatedCluster, cc: Any, other: Any) -> None:
        values = [await each.create("value", DistributedAtomicValue) for each in (cc, other)]
        updates = [each.update(lambda found: (found or 0) + 1, timeout=1) for each in values * 5]
        outcomes = [type(each) for each in await asyncio.gather(*updates, return_exceptions=True)]
        assert set(outcomes) == {int, ConflictError}
        assert await values[0].get() == outcomes.count(int)

    run(scenario, LinkRule(latency=(0.15, 0.15)))


def test_operation_of_create_raises_if_a_later_step_is_missing() -> None:
    async def scenario(cluster: SimulatedCluster, cc: Any, other: Any) -> None:
        await cc.create("data", DistributedMap, durable=False)
        cut_off(cluster)
        with pytest.raises(CommandTimeoutError) as raised:
            await cc.create("data", DistributedMap, durable=True, timeout=1)
        with pytest.raises(IndeterminateError, match="repeat the call"):
            await raised.value.operation

    run(scenario)


class Brake(StateMachine):
    """Stops the server's thread until the test lets it continue."""

    is_pressed: ClassVar = threading.Event()
    is_released: ClassVar = threading.Event()

    @command
    def press(self) -> None:
        self.is_pressed.set()
        self.is_released.wait(60)


@pytest.fixture(scope="module")
def cc() -> Iterator[blocking.Copycat]:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with (
        blocking.open(id="a", members=f"a={address}", resources=[Brake]),
        blocking.open(f"copycat://{address}", session_timeout=60) as client,
    ):
        yield client


@pytest.mark.slow
@pytest.mark.parametrize("has_conflict", [False, True])
@pytest.mark.parametrize("call", ["update", "transaction"])
def test_blocking_operation_tells_whether_the_call_has_written(cc: Any, call: str, has_conflict: bool) -> None:
    data, brake = cc.create(f"{call} {has_conflict}", blocking.DistributedMap), cc.create("brake", Brake)
    pressing = threading.Thread(target=brake.press)
    Brake.is_pressed.clear()
    Brake.is_released.clear()

    def change(_found: object) -> str:
        if has_conflict:
            as_rival(data.put, "key", True)
        pressing.start()
        assert Brake.is_pressed.wait(60)
        return "new"

    def transact(t: Any) -> str:
        t.use(data).put("key", change(t.use(data).get("key")))
        return "new"

    try:
        with pytest.raises(CommandTimeoutError, match=r"operation\.get\(\)") as raised:
            data.update("key", change, timeout=1) if call == "update" else cc.transaction(transact, timeout=1)
        with pytest.raises(CommandTimeoutError) as again:
            raised.value.operation.get(0)
        assert again.value.operation is raised.value.operation
    finally:
        Brake.is_released.set()
    pressing.join()
    if has_conflict:
        with pytest.raises(ConflictError):
            raised.value.operation.get()
    else:
        assert raised.value.operation.get() == "new"
    assert data.get("key") == (True if has_conflict else "new")


@pytest.mark.slow
def test_time_in_the_function_does_not_count_against_the_write_of_an_update(cc: Any) -> None:
    def slow(_found: object) -> int:
        time.sleep(1.1)
        return 1

    assert cc.create("slow", blocking.DistributedAtomicValue).update(slow, timeout=1) == 1
