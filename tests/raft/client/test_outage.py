"""A call with a `FailFast` timeout fails in an outage, and waits for a cluster that is only busy."""

import asyncio
from collections.abc import Awaitable
from typing import Any

import pytest

from copycat.errors import CommandTimeoutError, CopycatError, Outcome, OverloadedError, QueryTimeoutError
from copycat.raft.client.connections import Channel, TrafficCounters
from copycat.raft.client.direct_mode import PreparedCall
from copycat.raft.client.options import ClientState
from copycat.raft.protocol.wire import HEADER_BATCH, Reason, Tag
from copycat.resource.subscription import Subscription
from copycat.util.fail_fast import FailFast
from copycat.util.waiting import check_timeout
from tests.raft.client.frames import rejected
from tests.raft.client.loops import ModelCluster, ask, reach, say
from tests.support.virtual_time import now, virtual

FAST = FailFast.create(1.5, 30.0)
AT_ONCE = 0.02


async def failure(call: Awaitable[Any], kind: type[CopycatError], cause: str) -> float:
    """Return the seconds until a call fails with this error."""
    began = now()
    with pytest.raises(kind, match=cause):
        await call
    return now() - began


def refuse_writes(cluster: ModelCluster, refused: set[bytes], reason: Reason = Reason.NO_SPACE) -> None:
    """Refuse each batch that has one of these words, as a leader with a full disk does."""
    serve = cluster.model.serve

    def serve_or_refuse(frame: bytes, connection: Any) -> list[bytes]:
        if frame[0] == Tag.BATCH and any(word in frame for word in refused):
            _, session, first, *_ = HEADER_BATCH.unpack_from(frame)
            return [rejected(first, reason, "the disk is full", session=session)]
        return serve(frame, connection)

    cluster.model.serve = serve_or_refuse  # type: ignore[method-assign]  # a fault


@virtual
async def test_fail_fast_calls_fail_immediately_after_one_wait_for_an_unreachable_server() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(session_timeout=60)
        await cluster.a.close()
        await reach(client, ClientState.SUSPENDED)
        patient = say(client, "patient")

        assert await failure(say(client, "a", timeout=FAST), CopycatError, "refused") == pytest.approx(1.5, abs=AT_ONCE)
        assert await failure(say(client, "b", timeout=FAST), CopycatError, "refused") < AT_ONCE
        assert await failure(ask(client, timeout=FAST), QueryTimeoutError, "refused") < AT_ONCE

        await cluster.a.open()
        await patient
        assert await ask(client, timeout=FAST) == 1


@pytest.mark.parametrize("patience", [0.1, 1.5, 5.0])
@virtual
async def test_fail_fast_calls_fail_immediately_after_one_wait_for_a_silent_server(patience: float) -> None:
    timeout = FailFast.create(patience, 30.0)
    async with ModelCluster() as cluster:
        client = await cluster.client(session_timeout=60)
        await asyncio.sleep(3)  # an idle server owes nothing
        cluster.a.is_mute = True
        first = say(client, "a", timeout=timeout)
        await asyncio.sleep(patience * 0.9)

        waited = await failure(ask(client, timeout=timeout), QueryTimeoutError, "silent for|no leader|no answer for")
        assert waited == pytest.approx(patience * 0.1, abs=AT_ONCE)
        assert isinstance(first.exception(), CommandTimeoutError)
        later = say(client, "b", timeout=timeout)
        assert await failure(later, CopycatError, "not sent") < AT_ONCE
        assert later.exception().outcome is Outcome.NOT_APPLIED  # type: ignore[union-attr]  # it has failed

        cluster.a.is_mute = False
        cluster.a.announce()
        await asyncio.sleep(AT_ONCE)
        assert await ask(client, timeout=timeout) == 1


@pytest.mark.long
@pytest.mark.parametrize("patience", [0.1, 1.5])
@virtual
async def test_fail_fast_call_waits_for_a_slow_server_up_to_its_limit(patience: float) -> None:
    timeout = FailFast.create(patience, 30.0)
    async with ModelCluster() as cluster:
        client = await cluster.client(session_timeout=60)
        until = now() + 6
        cluster.a.drop = lambda frame: frame[0] == Tag.RESULTS and now() < until
        await say(client, "slow", timeout=timeout)
        assert now() >= until

        until = now() + 100
        waited = await failure(say(client, "stuck", timeout=timeout), CommandTimeoutError, "no answer came in time")
        assert waited == pytest.approx(30, abs=AT_ONCE)


@virtual
async def test_fail_fast_call_keeps_waiting_while_a_large_frame_arrives(monkeypatch: pytest.MonkeyPatch) -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(session_timeout=60)
        began = now()
        flow = property(lambda _: TrafficCounters(received_bytes=int(1000 * min(now() - began, 4)), is_receiving=True))
        monkeypatch.setattr(Channel, "traffic", flow)
        cluster.a.is_mute = True

        assert 4 < await failure(ask(client, timeout=FAST), QueryTimeoutError, "no answer") < 7


@virtual
async def test_fail_fast_calls_fail_while_an_earlier_write_waits_for_disk_space() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        refused = {b"patient"}
        refuse_writes(cluster, refused)
        patient = say(client, "patient")

        assert await failure(ask(client, timeout=FAST), QueryTimeoutError, "disk is full") < 1.5 + AT_ONCE
        assert await failure(say(client, "a", timeout=FAST), OverloadedError, "disk is full") < AT_ONCE

        refused.clear()
        await patient
        assert await ask(client, timeout=FAST) == 1


@virtual
async def test_refused_fail_fast_write_does_not_block_later_calls() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        refused = {b"put"}
        refuse_writes(cluster, refused)
        began = now()
        calls = [say(client, "put", timeout=FAST) for _ in range(20)]
        calls += [ask(client, timeout=FAST), say(client, "remove", timeout=FAST)]
        *puts, read, removal = await asyncio.gather(*calls, return_exceptions=True)
        assert {type(each) for each in puts} == {OverloadedError}
        assert isinstance(read, int)
        assert isinstance(removal, int)
        assert now() - began < AT_ONCE

        await failure(say(client, "put", timeout=FAST), OverloadedError, "disk is full")
        await asyncio.sleep(60)
        refused.clear()
        began = now()
        await say(client, "put", timeout=FAST)
        assert now() - began < AT_ONCE


@pytest.mark.slow
@virtual
async def test_many_refused_fail_fast_writes_end_within_the_fail_fast_timeout() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        refuse_writes(cluster, {b"put"}, Reason.NO_MEMORY)
        serve = cluster.model.serve

        def serve_slowly(frame: bytes, connection: Any) -> list[bytes]:
            asyncio.get_running_loop().call_later(0.01, cluster.a.tell, *serve(frame, connection))
            return []

        cluster.model.serve = serve_slowly  # type: ignore[method-assign]  # a round trip takes time
        began = now()
        puts = asyncio.gather(*(say(client, "put", timeout=FAST) for _ in range(500)), return_exceptions=True)
        await say(client, "remove", timeout=FAST)

        assert {type(each) for each in await puts} == {OverloadedError}
        assert now() - began < 1.6


@virtual
async def test_listener_backs_off_between_registrations_that_fail_fast() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(session_timeout=60)
        attempts: list[asyncio.Future[Any]] = []

        def listen() -> asyncio.Future[Any]:
            attempts.append(say(client, f"listen {len(attempts)}", timeout=FAST))
            return attempts[-1]

        subscription = Subscription[str]("news", listen, lambda: say(client, "unlisten"), client)
        await subscription.add(print, on_gap=lambda: None)
        await cluster.a.close()
        await reach(client, ClientState.SUSPENDED)
        subscription.ask_again()
        await asyncio.sleep(5)
        assert len(attempts) < 20

        await cluster.a.open()
        await asyncio.sleep(1)
        assert attempts[-1].exception() is None


def test_prepared_call_keeps_its_fail_fast_timeout() -> None:
    left = PreparedCall(b"", check_timeout(FAST), None, "get").seconds_left
    assert isinstance(left, FailFast)
    assert (left.outage_seconds, left.limit) == (1.5, 30.0)


@pytest.mark.parametrize(
    ("has_successor", "limit", "takeover_seconds", "expected"),
    [(True, 30, 10, 10), (False, 30, 10, 1.5), (True, 30, 0, 1.5), (True, 30, 4, 4), (True, 3, 10, 3)],
)
@virtual
async def test_call_waits_for_a_successor_within_its_limits(
    has_successor: bool, limit: float, takeover_seconds: float, expected: float
) -> None:
    timeout = FailFast.create(1.5, limit, takeover_seconds)
    async with ModelCluster() as cluster:
        client = await cluster.client(session_timeout=60, has_successor=lambda: has_successor)
        await cluster.a.close()
        await reach(client, ClientState.SUSPENDED)

        waited = await failure(say(client, "a", timeout=timeout), CopycatError, "refused")
        assert waited == pytest.approx(expected, abs=AT_ONCE)
        await asyncio.sleep(10 - expected)
        assert await failure(say(client, "b", timeout=timeout), CopycatError, "refused") < AT_ONCE


@virtual
async def test_each_takeover_is_awaited_anew() -> None:
    timeout = FailFast.create(1.5, 30, 10).with_remaining(0.01)
    async with ModelCluster() as cluster:
        client = await cluster.client(session_timeout=60, has_successor=lambda: True)
        for count in (1, 2):
            await cluster.a.close()
            await asyncio.sleep(3)
            calls = asyncio.gather(say(client, f"w{count}", timeout=timeout), ask(client, timeout=timeout))
            await asyncio.sleep(4)
            await cluster.a.open()
            assert (await calls)[1] == count
