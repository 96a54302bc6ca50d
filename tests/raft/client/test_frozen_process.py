"""Calls of a client whose process was frozen for longer than its session lasts. In virtual time."""

import asyncio
from collections.abc import Callable

import pytest

from copycat.errors import IndeterminateError, SessionExpiredError
from copycat.raft.client.client import RaftClient
from copycat.raft.client.options import Recovery
from copycat.raft.protocol.wire import Tag
from tests.raft.client.loops import TIMEOUT, ModelCluster, ask, jump, say
from tests.support.virtual_time import now, virtual
from tests.support.waiting import turns

PAUSE = 3 * TIMEOUT


class Clock:
    """The loop's time, and the pauses that it has missed."""

    def __init__(self) -> None:
        self.asleep = 0.0
        self.stepped = 0.0

    def monotonic(self) -> float:
        return now()

    def boottime_ms(self) -> int:
        return round((now() + self.asleep) * 1000)

    def wall_ms(self) -> int:
        return round((now() + self.asleep + self.stepped) * 1000)


def stop_process(_clock: Clock) -> None:
    jump(PAUSE)


def suspend_machine(clock: Clock) -> None:
    clock.asleep += PAUSE


def restore_snapshot(clock: Clock) -> None:
    clock.stepped += PAUSE


Freeze = Callable[[Clock], None]
freezes = pytest.mark.parametrize("freeze", [stop_process, suspend_machine, restore_snapshot])


def expire(cluster: ModelCluster, client: RaftClient) -> None:
    """End the session. The client learns of it from the answer to its next frame."""
    cluster.model.end(client.session_id)


@freezes
@virtual
async def test_calls_after_a_process_pause_succeed_in_order_in_the_next_session(freeze: Freeze) -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(clock=(clock := Clock()))
        first = client.session_id
        await say(client, "before")
        freeze(clock)
        expire(cluster, client)

        _, _, seen = await asyncio.gather(say(client, "a"), say(client, "b"), ask(client))

        assert list(cluster.model.executed) == ["before", "a", "b"]
        assert seen == 3
        assert client.session_id != first


@virtual
async def test_query_waits_for_commands_carried_over_to_the_next_session() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        jump(PAUSE)
        expire(cluster, client)
        cluster.model.is_full = True
        command = say(client, "a")
        query = ask(client)
        await asyncio.sleep(1)
        cluster.model.is_full = False

        assert await query == 1
        await command


@pytest.mark.long
@freezes
@virtual
async def test_call_after_a_freeze_uses_the_old_session_if_it_survived(freeze: Freeze) -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(clock=(clock := Clock()))
        first = client.session_id
        freeze(clock)
        began = now()

        await say(client, "a")

        assert client.session_id == first
        assert now() - began < 0.01


@virtual
async def test_wall_clock_jump_does_not_report_a_session_loss() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(clock=(clock := Clock()))
        losses: list[object] = []
        client.on_loss(losses.append)
        restore_snapshot(clock)

        await say(client, "a")

        assert losses == []


@freezes
@virtual
async def test_a_command_in_flight_stays_indeterminate_and_is_not_repeated(freeze: Freeze) -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(clock=(clock := Clock()))
        cluster.a.drop = lambda frame: frame[0] == Tag.RESULTS
        in_flight = say(client, "in flight")
        await turns()
        cluster.a.drop = lambda _frame: False
        freeze(clock)
        expire(cluster, client)

        await say(client, "after")

        assert isinstance(in_flight.exception(), IndeterminateError)
        assert list(cluster.model.executed) == ["in flight", "after"]


@virtual
async def test_only_commands_called_after_the_loss_carry_over_to_the_next_session() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        await cluster.a.close()
        await turns()
        before = say(client, "before", timeout=None)
        await asyncio.sleep(PAUSE)
        expire(cluster, client)
        after = say(client, "after", timeout=None)
        timed_out = say(client, "timed out", timeout=0.1)
        await asyncio.wait([timed_out])
        await cluster.a.open()

        await after

        assert isinstance(before.exception(), SessionExpiredError)
        assert timed_out.exception() is not None
        assert list(cluster.model.executed) == ["after"]


@virtual
async def test_call_cancelled_by_a_loss_callback_is_not_sent_in_the_next_session() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        jump(PAUSE)
        expire(cluster, client)
        write = say(client, "under the lock")
        client.on_loss(lambda _loss: write.cancel())

        await say(client, "other")

        assert list(cluster.model.executed) == ["other"]


@virtual
async def test_call_after_a_freeze_fails_when_the_client_uses_recovery_close() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(recovery=Recovery.CLOSE)
        jump(PAUSE)
        expire(cluster, client)

        with pytest.raises(SessionExpiredError):
            await say(client, "a")
        await client.close()

        assert cluster.model.executed == {}


@pytest.mark.parametrize("has_expired", [False, True])
@virtual
async def test_close_sends_a_call_that_is_waiting_for_session_confirmation(has_expired: bool) -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        jump(PAUSE)
        if has_expired:
            expire(cluster, client)
        write = say(client, "a")

        await client.close()

        assert write.result() == cluster.model.executed["a"]
        assert cluster.model.sessions == {}


@freezes
@virtual
async def test_call_queued_behind_a_disk_full_write_carries_over_to_the_next_session(freeze: Freeze) -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(clock=(clock := Clock()))
        cluster.model.is_full = True
        refused = say(client, "refused", timeout=None)
        await asyncio.sleep(1)
        freeze(clock)
        expire(cluster, client)
        cluster.model.is_full = False

        await say(client, "after")

        assert isinstance(refused.exception(), SessionExpiredError)
        assert list(cluster.model.executed) == ["after"]
