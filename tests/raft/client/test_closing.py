"""`close()` sends the commands that cannot leave at once, and still ends soon if no server takes them."""

import asyncio

import pytest

from copycat.errors import ClosedError
from copycat.raft.client import session
from copycat.raft.client.engine import CLOSE_TIMEOUT_SECONDS
from copycat.raft.client.options import ClientState
from copycat.raft.protocol.entries import SESSION_WINDOW
from copycat.raft.protocol.wire import Tag
from tests.raft.client.loops import ModelCluster, reach, say
from tests.support.virtual_time import now, virtual


@pytest.mark.long
@virtual
async def test_close_sends_commands_queued_beyond_the_session_window() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        called = [say(client, str(number)) for number in range(SESSION_WINDOW + 10)]
        await client.close()

        assert all(await asyncio.gather(*called))
        assert client.has_left


@virtual
async def test_close_keeps_sending_the_backlog_while_results_arrive(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "SESSION_WINDOW", 1)
    async with ModelCluster() as cluster:
        client = await cluster.client(session_timeout=60)
        (connection,) = cluster.a.connections
        send = connection.send_many
        call_later = asyncio.get_running_loop().call_later
        monkeypatch.setattr(type(connection), "send_many", lambda _, frames: call_later(0.4, send, frames))
        called = [say(client, str(number)) for number in range(10)]
        await client.close()

        assert all(await asyncio.gather(*called))


@virtual
async def test_close_sends_commands_submitted_during_a_reconnect() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        cluster.a.hang_up()
        await reach(client, ClientState.SUSPENDED)
        called = say(client, "a")
        await client.close()

        assert await called
        assert client.has_left


@virtual
async def test_close_abandons_the_backlog_if_no_server_responds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "SESSION_WINDOW", 1)
    async with ModelCluster() as cluster:
        client = await cluster.client()
        cluster.a.is_mute = True
        say(client, "a").add_done_callback(asyncio.Future.exception)
        unsent = say(client, "b")
        started = now()
        await client.close()

        assert now() - started < 1.1 * CLOSE_TIMEOUT_SECONDS
        with pytest.raises(ClosedError, match="closed before it was sent"):
            await unsent


@virtual
async def test_close_retries_a_command_rejected_by_an_overloaded_leader() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        cluster.model.is_overloaded = True
        asyncio.get_running_loop().call_later(0.05, setattr, cluster.model, "is_overloaded", False)
        called = say(client, "a")
        await client.close()

        assert await called


@virtual
async def test_close_sends_unregister_to_an_unresponsive_server() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        cluster.a.is_mute = True
        say(client, "a").add_done_callback(asyncio.Future.exception)
        await client.close()

        assert Tag.UNREGISTER in [frame[0] for frame in cluster.a.frames]
