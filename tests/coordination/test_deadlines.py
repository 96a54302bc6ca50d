"""Tests, in virtual time, that a timeout limits a release, and all steps of `hold_all` and `create` together."""

import asyncio
import logging
from contextlib import suppress

import pytest

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLeaderElection, DistributedLock, DistributedLocks, hold_all
from copycat.errors import CommandTimeoutError, CopycatError, LockTimeoutError
from copycat.testing import LinkRule, simulate


def run(scenario):
    async def main(cluster):
        cc, other = await cluster.client("program", session_timeout=90), await cluster.client("other")
        await cluster.run_on("program", scenario(cluster, cc, other))

    simulate(main, members=1, seed=1, rule=LinkRule(latency=(0.001, 0.001)))


def stall(cluster, seconds):
    cluster.later(seconds, cluster.partition(["program"], list(cluster.nodes)))


@pytest.mark.parametrize("seconds", [1, None])
@pytest.mark.parametrize("method", ["unlock", "release", "resign"])
def test_only_a_timeout_that_the_program_has_set_limits_a_release_which_then_continues(method, seconds):
    async def scenario(cluster, cc, _):
        handle = await cc.create("it", DistributedLeaderElection if method == "resign" else DistributedLock)
        await (handle.on_election(lambda _: None) if method == "resign" else handle.lock())
        await asyncio.sleep(0.1)
        holder = await (handle.epoch() if method == "resign" else handle.is_locked())
        stall(cluster, 40)
        began = cluster.now
        if seconds is None:
            await getattr(handle, method)()
            assert cluster.now - began >= 40
        else:
            with pytest.raises(CommandTimeoutError) as raised:
                await getattr(handle.with_timeout(seconds), method)()
            assert cluster.now - began == pytest.approx(seconds)
            await raised.value.operation
        assert await (handle.epoch() if method == "resign" else handle.is_locked()) != holder

    run(scenario)


@pytest.mark.parametrize("has_outage", [False, True])
def test_hold_all_ends_by_its_timeout_and_keeps_no_lock(has_outage):
    async def scenario(cluster, cc, other):
        locks, theirs = await cc.create("it", DistributedLocks[int]), await other.create("it", DistributedLocks[int])
        await theirs.lock(3)
        if has_outage:
            cluster.later(0.5, stall, cluster, 10)
        began = cluster.now
        with pytest.raises(LockTimeoutError):
            async with hold_all(*map(locks.hold, range(4)), timeout=1):
                pass
        assert cluster.now - began < 1.06
        await asyncio.sleep(20 if has_outage else 0)
        assert all([await theirs.try_lock(key) for key in range(3)])

    run(scenario)


def test_releases_of_hold_all_share_their_second_in_an_outage():
    async def scenario(cluster, cc, _):
        locks = await cc.create("it", DistributedLocks[int])
        with suppress(ValueError):
            async with hold_all(*map(locks.hold, range(4))):
                stall(cluster, 10)
                began = cluster.now
                raise ValueError
        assert cluster.now - began == pytest.approx(1)

    run(scenario)


@pytest.mark.parametrize(("latency", "succeeds"), [(0.1, True), (0.3, False)])
def test_steps_of_create_share_its_timeout(latency, succeeds):
    async def scenario(cluster, cc, _):
        [member] = cluster.nodes
        cluster.network.set_rule(LinkRule(latency=(latency, latency)), ("program", member), (member, "program"))
        began = cluster.now
        created = None
        with suppress(CopycatError):
            created = await cc.create("it", DistributedMap, durable=False, timeout=1)
        assert (created is not None, cluster.now - began < 1.06) == (succeeds, True)

    run(scenario)


@pytest.mark.parametrize("turns", range(2))
def test_close_logs_no_error_while_hold_all_gets_its_second_lock(turns, caplog):
    async def scenario(_cluster, cc, other):
        async def enter():
            async with hold_all(locks.hold(1), locks.hold(2)):
                await asyncio.sleep(1)

        def on_granted(*arguments):
            if locks._grants:  # the close gets its turn before the task that awaits the second grant
                closes.append(asyncio.create_task(close()))
            pass_on(*arguments)

        async def close():
            for _ in range(turns):
                await asyncio.sleep(0)
            await cc.close()

        locks, closes = await cc.create("it", DistributedLocks[int]), []
        pass_on = locks._on_granted
        locks._on_granted = on_granted
        await asyncio.gather(enter(), return_exceptions=True)
        await closes[0]
        assert await (await other.create("it", DistributedLocks[int])).try_lock(2)

    run(scenario)
    assert [each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR] == []
