"""Tests of a client's notifications of session loss and recovery, in virtual time.

A session can be presumed lost by the client's clock, end, turn out to be alive, or be replaced.
"""

import asyncio
from typing import Any

import pytest

from copycat.raft.client.client import RaftClient
from copycat.raft.client.options import ClientState, Loss, Recovery
from copycat.raft.client.session import SESSION_LOST_AFTER_FRACTION
from copycat.raft.protocol.wire import Tag
from tests.raft.client.frames import ended
from tests.raft.client.loops import TIMEOUT, ModelCluster, jump, reach, say
from tests.support.virtual_time import now, virtual
from tests.support.waiting import turns


class Watch:
    """What a client told."""

    def __init__(self, client: RaftClient) -> None:
        self.losses: list[Loss] = []
        self.times: list[float] = []
        self.recoveries: list[int] = []
        client.on_loss(self._lose)
        client.on_recovery(self.recoveries.append)

    def _lose(self, loss: Loss) -> None:
        self.losses.append(loss)
        self.times.append(now())


@virtual
async def test_loss_is_reported_once_after_95_percent_of_the_session_timeout() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(session_timeout=TIMEOUT)
        watch = Watch(client)
        begun = now()
        cluster.a.is_mute = True
        await asyncio.sleep(3 * TIMEOUT)

        assert [(loss.is_over, loss.is_last) for loss in watch.losses] == [(False, False)]
        assert watch.times[0] == pytest.approx(begun + TIMEOUT * SESSION_LOST_AFTER_FRACTION, abs=0.01)
        assert f"for {TIMEOUT * SESSION_LOST_AFTER_FRACTION:.1f} s of a 3 s session" in watch.losses[0].why
        assert client.is_lost


@virtual
async def test_answered_command_extends_the_session_deadline_from_its_send_time() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(session_timeout=TIMEOUT)
        watch = Watch(client)
        await asyncio.sleep(1.5)
        sent = now()
        await say(client, "a")
        cluster.a.is_mute = True
        await asyncio.sleep(2 * TIMEOUT)

        assert watch.times == [pytest.approx(sent + TIMEOUT * SESSION_LOST_AFTER_FRACTION, abs=0.01)]


@virtual
async def test_a_session_kept_alive_is_not_lost() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(session_timeout=TIMEOUT)
        watch = Watch(client)
        await asyncio.sleep(10 * TIMEOUT)

        assert (watch.losses, client.is_lost) == ([], False)


@virtual
async def test_suspected_loss_clears_when_the_session_is_confirmed_and_can_recur() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(session_timeout=TIMEOUT)
        watch = Watch(client)
        for _ in range(2):
            cluster.a.is_mute = True
            await asyncio.sleep(TIMEOUT)
            assert client.is_lost
            cluster.a.is_mute = False
            cluster.a.announce()
            await asyncio.sleep(TIMEOUT / 2)
            assert not client.is_lost

        assert [loss.is_over for loss in watch.losses] == [False, False]
        assert watch.recoveries == []


@virtual
async def test_session_expiry_reports_a_loss_and_the_new_session_a_recovery() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(session_timeout=TIMEOUT)
        watch = Watch(client)
        first = client.session_id
        cluster.model.sessions.clear()
        cluster.a.tell(ended(session=first))
        await reach(client, ClientState.EXPIRED)
        assert client.is_lost or client.session_id != first
        await reach(client, ClientState.CONNECTED)

        assert [(loss.is_over, loss.is_last) for loss in watch.losses] == [(True, False)]
        assert watch.recoveries == [client.session_id]
        assert client.session_id != first
        assert not client.is_lost


@virtual
async def test_suspected_loss_is_followed_by_a_definite_loss_when_the_session_ends() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(session_timeout=TIMEOUT)
        watch = Watch(client)
        first = client.session_id
        cluster.a.is_mute = True
        await asyncio.sleep(TIMEOUT)
        cluster.a.is_mute = False
        cluster.a.tell(ended(session=first))
        await turns()

        assert [loss.is_over for loss in watch.losses] == [False, True]


@virtual
async def test_closing_the_client_reports_a_final_loss() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(session_timeout=TIMEOUT)
        watch = Watch(client)
        await client.close()

        assert [(loss.is_over, loss.is_last) for loss in watch.losses][-1:] == [(True, True)]
        assert client.is_lost


@virtual
async def test_loss_is_final_when_the_client_uses_recovery_close() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(session_timeout=TIMEOUT, recovery=Recovery.CLOSE)
        watch = Watch(client)
        cluster.a.tell(ended(session=client.session_id))
        await reach(client, ClientState.CLOSED)

        assert all(loss.is_over and loss.is_last for loss in watch.losses)
        assert watch.losses
        assert watch.recoveries == []


@virtual
@pytest.mark.stalls
async def test_blocked_event_loop_is_logged_once_and_a_long_block_loses_the_session(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(session_timeout=TIMEOUT)
        await cluster.client(session_timeout=TIMEOUT)  # sees it, too
        watch = Watch(client)
        jump(TIMEOUT / 3)  # until the next keep-alive is due, and no longer
        await asyncio.sleep(0.1)
        assert "blocked" not in caplog.text
        jump(TIMEOUT * 0.8)
        await turns()
        (record,) = [record for record in caplog.records if "blocked" in record.getMessage()]
        assert "the event loop was blocked for" in record.getMessage()
        assert "asyncio.to_thread" in record.getMessage()
        facts: Any = record
        assert facts.blocked_s > TIMEOUT / 3
        assert facts.session_timeout_s == TIMEOUT
        assert watch.losses == []

        cluster.a.is_mute = True
        jump(TIMEOUT)
        assert client.is_lost  # whoever asks before the loop has turned is told so
        await turns()
        assert [loss.is_over for loss in watch.losses] == [False]


@virtual
async def test_keep_alive_response_confirms_the_session_as_of_its_send_time() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(session_timeout=TIMEOUT)
        engine = client._engine
        assert engine is not None
        await asyncio.sleep(TIMEOUT / 2)

        assert any(frame[0] == Tag.KEEP_ALIVE for frame in cluster.a.frames)
        assert engine.session.keep_alive.confirmed_at == pytest.approx(TIMEOUT / 3, abs=0.05)
