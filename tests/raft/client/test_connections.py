"""Tests of connections that the clients of one event loop share.

Each client receives only its own responses, and the failure of one client does not affect the others.
"""

import asyncio
import logging
from typing import Any

import pytest

from copycat.errors import CommandTimeoutError, ConnectError, CopycatError
from copycat.io.transport import LocalTransport
from copycat.raft.client import connections as channels
from copycat.raft.client.client import RaftClient
from copycat.raft.client.connections import (
    COALESCE_BYTES_MAX,
    KEEP_ALIVE_DELAY_SECONDS,
    PING_TIMEOUT_SECONDS,
    SILENCE_THRESHOLD_SECONDS,
    ConnectionPool,
    get_pool,
)
from copycat.raft.client.engine import RESPONSE_TIMEOUT_SECONDS_MIN
from copycat.raft.client.options import ClientState
from copycat.raft.protocol.wire import (
    HEADER_BATCH,
    HEADER_KEEP_ALIVE,
    HEADER_KEEP_ALIVE_ACK,
    HEADER_UNREGISTER,
    KEEP_ALIVE_ACK_ENTRY,
    KEEP_ALIVE_ENTRY,
    REQUEST_BITS,
    Tag,
)
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.util.address import Address
from tests.raft.client.loops import ModelCluster, ask, reach, say
from tests.support.virtual_time import now, virtual
from tests.support.waiting import turns


async def beside(cluster: ModelCluster, count: int, **options: Any) -> list[RaftClient]:
    """So many clients with one transport."""
    transport = LocalTransport(cluster.registry)
    return [await cluster.client(transport=transport, seed=seed, **options) for seed in range(1, count + 1)]


def all_say(clients: list[RaftClient], word: str) -> list[asyncio.Future[Any]]:
    """Each a word of its own that begins with this one."""
    return [say(client, f"{word} {number}") for number, client in enumerate(clients)]


# -- one connection ----------------------------------------------------------------------------------------------------


@virtual
async def test_clients_sharing_a_connection_each_receive_their_own_responses() -> None:
    async with ModelCluster() as cluster:
        clients = await beside(cluster, 5)
        assert cluster.a.callers == 1
        assert len({client._engine.session.id for client in clients}) == 5  # type: ignore[union-attr]  # they are open
        for before, word in ((0, "a"), (5, "b"), (10, "c")):
            said, asked = all_say(clients, word), [ask(client) for client in clients]
            assert len({await each for each in said}) == 5
            assert min(await asyncio.gather(*asked)) > before


@virtual
async def test_clients_with_the_same_random_seed_get_distinct_sessions() -> None:
    async with ModelCluster() as cluster:
        shared = LocalTransport(cluster.registry)
        transports = (LocalTransport(cluster.registry), LocalTransport(cluster.registry), shared, shared)
        clients = [await cluster.client(seed=7, transport=each) for each in transports]
        assert len({client.session_id for client in clients}) == 4
        for client in clients:  # and so they have when they begin anew at the same time
            cluster.a.tell(cluster.model.end(client.session_id))
            await reach(client, ClientState.EXPIRED)
        for client in clients:
            await reach(client, ClientState.CONNECTED)
        assert len({client.session_id for client in clients}) == 4


@virtual
async def test_clients_with_separate_transports_use_separate_connections() -> None:
    async with ModelCluster() as cluster:
        for _ in range(3):
            await cluster.client()
        assert cluster.a.callers == 3


@virtual
async def test_small_writes_of_several_clients_are_coalesced_and_large_writes_are_not() -> None:
    async with ModelCluster() as cluster:
        clients = await beside(cluster, 3)
        connection = clients[0]._engine.connector.connection.shared.connection  # type: ignore[union-attr]  # open
        flushed: list[int] = []
        flush = connection.flush

        def note_flush() -> None:
            flushed.append(len(connection._unsent_frames))  # type: ignore[attr-defined]  # frames, which leave now
            flush()

        connection.flush = note_flush  # type: ignore[method-assign]  # watched
        for word, count in (("a", 1), ("b" * COALESCE_BYTES_MAX, 3)):
            flushed.clear()
            await asyncio.gather(*all_say(clients, word))
            assert len([size for size in flushed if size]) == count


@virtual
async def test_client_joining_a_shared_connection_learns_the_leader_immediately() -> None:
    async with ModelCluster() as cluster:
        transport = LocalTransport(cluster.registry)
        await cluster.client(transport=transport, seed=1)
        began = now()
        await cluster.client(transport=transport, seed=2)
        assert now() == began
        assert cluster.a.callers == 1


@virtual
async def test_leader_notice_may_arrive_before_connect_returns(caplog: pytest.LogCaptureFixture) -> None:
    class Slow(LocalTransport):
        async def connect(self, *arguments: Any, **options: Any) -> Any:
            connection = await super().connect(*arguments, **options)
            await asyncio.sleep(0.1)
            return connection

    async with ModelCluster() as cluster:
        client = await cluster.client(transport=Slow(cluster.registry))
        assert client.leader is not None
        await say(client, "a")
    assert caplog.text == ""


@virtual
async def test_shared_connection_closes_only_with_its_last_client() -> None:
    async with ModelCluster() as cluster:
        first, second = await beside(cluster, 2)
        await first.close()
        await turns()
        assert len(cluster.a.connections) == 1
        await say(second, "a")
        await second.close()
        await turns()
        assert cluster.a.connections == []


@virtual
async def test_frames_for_a_closed_client_are_ignored() -> None:
    async with ModelCluster() as cluster:
        first, second, third = await beside(cluster, 3)
        assert first._engine is not None
        gone = first._engine.session.id
        await first.close()
        cluster.a.tell(HEADER_KEEP_ALIVE_ACK.pack(Tag.KEPT, 1) + KEEP_ALIVE_ACK_ENTRY.pack(gone, 1))
        await turns()
        assert {second.state, third.state} == {ClientState.CONNECTED}


@virtual
async def test_batched_keep_alive_response_reaches_each_listed_session() -> None:
    async with ModelCluster() as cluster:
        clients = await beside(cluster, 3)
        sessions = [client._engine.session for client in clients]  # type: ignore[union-attr]  # they are open
        for session in sessions:
            session.keep_alive.is_awaiting_response = True
        kept = b"".join(KEEP_ALIVE_ACK_ENTRY.pack(session.id, 1) for session in sessions[:2])
        cluster.a.tell(HEADER_KEEP_ALIVE_ACK.pack(Tag.KEPT, 2) + kept)
        await turns()
        assert [session.keep_alive.is_awaiting_response for session in sessions] == [False, False, True]


@virtual
async def test_keep_alives_of_idle_clients_are_batched() -> None:
    async with ModelCluster() as cluster:
        clients = await beside(cluster, 5)
        await asyncio.sleep(10)
        said = [frame for frame in cluster.a.frames if frame[0] == Tag.KEEP_ALIVE]
        counts = [HEADER_KEEP_ALIVE.unpack_from(frame)[1] for frame in said]
        assert sum(counts) >= 5 * 9  # a third of 3 s each
        assert max(counts) == 5
        assert len(counts) < sum(counts) / 3
        assert {client.state for client in clients} == {ClientState.CONNECTED}


@virtual
async def test_later_frames_do_not_overtake_a_deferred_keep_alive() -> None:
    async with ModelCluster() as cluster:
        pool = ConnectionPool(LocalTransport(cluster.registry))
        first = await pool.connect(Address.parse("a:1"), _ignore, timeout=2.0)
        second = await pool.connect(Address.parse("a:1"), _ignore, timeout=2.0)
        cluster.a.is_mute = True
        ones = [
            HEADER_KEEP_ALIVE.pack(Tag.KEEP_ALIVE, 1) + bytes([number]) * KEEP_ALIVE_ENTRY.size for number in (1, 2)
        ]
        first.send_deferred_keep_alive(ones[0])
        second.send_deferred_keep_alive(ones[1])
        await turns()
        assert cluster.a.frames == []
        second.send([b"more"])
        await turns()
        both = HEADER_KEEP_ALIVE.pack(Tag.KEEP_ALIVE, 2) + b"".join(one[HEADER_KEEP_ALIVE.size :] for one in ones)
        assert cluster.a.frames == [both, b"more"]
        first.send_deferred_keep_alive(ones[0])
        await asyncio.sleep(KEEP_ALIVE_DELAY_SECONDS)
        await turns()
        assert cluster.a.frames[2:] == [ones[0]]
        second.close()
        first.send_deferred_keep_alive(ones[0])  # nobody is left to wait for
        await turns()
        assert cluster.a.frames[3:] == [ones[0]]


# -- a connection without room for all ---------------------------------------------------------------------------------


async def full(cluster: ModelCluster, count: int, **options: Any) -> tuple[list[RaftClient], Any]:
    """So many clients, and their connection: the server reads nothing, and the first of them has much to say."""
    clients = await beside(cluster, count, **options)
    for connection in cluster.a.connections:
        connection.pause_reading()
    for number in range(40):
        said = say(clients[0], f"{number} " + "b" * 100_000)
        said.add_done_callback(lambda said: said.exception())  # nobody minds whether it fails
    await turns()
    return clients, clients[0]._engine.connector.connection.shared  # type: ignore[union-attr]  # they are open


def words(cluster: ModelCluster) -> list[int]:
    """The sessions of the batches that arrived, in order."""
    return [HEADER_BATCH.unpack_from(frame)[1] for frame in cluster.a.frames if frame[0] == Tag.BATCH]


@pytest.mark.long
@virtual
async def test_congested_connection_is_shared_fairly_between_clients() -> None:
    async with ModelCluster() as cluster:
        clients, shared = await full(cluster, 3, timeout=None)
        assert not shared.connection.writable
        held = shared.connection.buffered_bytes
        much = [say(clients[1], f"{number} " + "c" * 100_000) for number in range(40)]
        little = say(clients[2], "d")
        await turns()
        assert shared.connection.buffered_bytes - held < 1000  # what is much waits where it can be overtaken
        cluster.a.frames.clear()
        for connection in cluster.a.connections:
            connection.resume_reading()
        await little
        await asyncio.gather(*much)
        first, second, third = (client.session_id for client in clients)
        said = words(cluster)
        behind = said[said.index(third) + 1 :]
        assert set(behind[:3]) == {first, second}  # neither waits until the other has done
        assert len(cluster.model.executed) == 81


@virtual
async def test_keep_alives_are_sent_on_a_congested_connection() -> None:
    async with ModelCluster() as cluster:
        clients, shared = await full(cluster, 3, timeout=None)
        cluster.a.frames.clear()
        sent: list[bytes] = []
        send = shared.connection.send

        def note(frame: bytes) -> None:
            sent.append(frame)
            send(frame)

        shared.connection.send = note
        await asyncio.sleep(clients[0].session_timeout / 2)
        kept = b"".join(frame[HEADER_KEEP_ALIVE.size :] for frame in sent if frame[0] == Tag.KEEP_ALIVE)
        assert {each[0] for each in KEEP_ALIVE_ENTRY.iter_unpack(kept)} >= {client.session_id for client in clients[1:]}


@virtual
async def test_client_closing_with_queued_frames_unregisters_without_blocking_other_clients() -> None:
    async with ModelCluster() as cluster:
        clients, shared = await full(cluster, 2)
        session = clients[0].session_id
        await clients[0].close()
        assert not shared.queue.sender_queues
        for connection in cluster.a.connections:
            connection.resume_reading()
        await say(clients[1], "c")
        ends = [frame for frame in cluster.a.frames if frame[0] == Tag.UNREGISTER]
        assert [HEADER_UNREGISTER.unpack_from(frame)[1] for frame in ends] == [session]


@pytest.mark.slow
@virtual
async def test_queued_commands_are_executed_once_after_a_leader_notice() -> None:
    async with ModelCluster() as cluster:
        clients, shared = await full(cluster, 2, timeout=None)
        said = [say(clients[number % 2], f"{number} " + "e" * 100_000) for number in range(40)]
        await turns()
        assert shared.queue.sender_queues
        cluster.a.announce()
        for connection in cluster.a.connections:
            connection.resume_reading()
        await asyncio.gather(*said)
        assert len(cluster.model.executed) == 80
        assert not shared.queue.sender_queues


# -- what goes wrong ---------------------------------------------------------------------------------------------------


@virtual
async def test_all_clients_reconnect_without_losing_calls_when_the_shared_connection_drops() -> None:
    async with ModelCluster() as cluster:
        clients = await beside(cluster, 4)
        cluster.a.drop = lambda frame: frame[0] in (Tag.RESULTS, Tag.ANSWER)
        said, asked = all_say(clients, "a"), [ask(client) for client in clients]
        await turns()
        cluster.a.drop = lambda frame: False
        cluster.a.hang_up(ConnectionResetError("reset"))
        assert len({await each for each in said}) == 4
        assert len(await asyncio.gather(*asked)) == 4
        assert cluster.a.callers == 2
        assert len(cluster.model.executed) == 4


@virtual
async def test_malformed_frame_drops_the_shared_connection_but_no_session() -> None:
    async with ModelCluster() as cluster:
        clients = await beside(cluster, 3)
        for word, nonsense in {"a": b"\xff?", "b": b"", "c": bytes([Tag.RESULTS]), "d": bytes([Tag.KEPT, 9])}.items():
            cluster.a.tell(nonsense)
            for client in clients:
                await reach(client, ClientState.SUSPENDED)
            assert len(await asyncio.gather(*all_say(clients, word))) == 3


@virtual
async def test_client_that_times_out_reconnects_without_disturbing_other_clients() -> None:
    async with ModelCluster() as cluster:
        first, second = await beside(cluster, 2)
        cluster.a.is_mute = True
        said = say(first, "a")
        await asyncio.sleep(RESPONSE_TIMEOUT_SECONDS_MIN / 2)
        cluster.a.is_mute = False
        assert cluster.a.callers == 1
        await said
        assert cluster.a.callers == 2
        assert len(cluster.a.connections) == 2  # the other is content with the one there was
        await say(second, "b")
        assert len(cluster.a.connections) == 2


@virtual
async def test_concurrent_connects_share_one_dial_and_its_error() -> None:
    async with ModelCluster() as cluster:
        await cluster.a.close()
        transport = LocalTransport(cluster.registry)
        dials = 0
        connect = transport.connect

        async def slow(*arguments: Any, **options: Any) -> Any:
            nonlocal dials
            dials += 1
            await asyncio.sleep(0.5)
            return await connect(*arguments, **options)

        transport.connect = slow  # type: ignore[method-assign]  # counted
        pool = ConnectionPool(transport)

        async def try_it() -> None:
            await pool.connect(Address.parse("a:1"), lambda _frames: None, timeout=2.0)

        outcomes = await asyncio.gather(*(try_it() for _ in range(5)), return_exceptions=True)
        assert dials == 1
        assert [type(each) for each in outcomes] == [type(outcomes[0])] * 5
        assert isinstance(outcomes[0], ConnectError)


@virtual
async def test_another_caller_takes_over_a_cancelled_dial() -> None:
    async with ModelCluster() as cluster:
        pool = ConnectionPool(LocalTransport(cluster.registry))
        dials = [asyncio.create_task(pool.connect(Address.parse("a:1"), _ignore, timeout=2.0)) for _ in range(3)]
        await asyncio.sleep(0)
        dials[0].cancel()
        second, third = await dials[1], await dials[2]
        assert second.shared is third.shared
        assert dials[0].cancelled()


def _ignore(_frames: list[bytes]) -> None:
    """Whatever comes."""


@virtual
async def test_pool_does_not_reuse_a_connection_that_closed_while_dialling() -> None:
    async with ModelCluster() as cluster:
        transport = LocalTransport(cluster.registry)
        connect = transport.connect

        async def closed_at_once(*arguments: Any, **options: Any) -> Any:
            connection = await connect(*arguments, **options)
            connection.close()
            await turns()
            return connection

        pool = ConnectionPool(transport)
        transport.connect = closed_at_once  # type: ignore[method-assign]  # for once
        first = await pool.connect(Address.parse("a:1"), _ignore, timeout=2.0)
        assert first.is_closed
        transport.connect = connect  # type: ignore[method-assign]  # as it was
        second = await pool.connect(Address.parse("a:1"), _ignore, timeout=2.0)
        assert not second.is_closed


@virtual
async def test_pool_opens_a_new_connection_at_the_channel_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert (channels.CHANNELS_MAX << REQUEST_BITS) - 1 < 1 << 63
    monkeypatch.setattr(channels, "CHANNELS_MAX", 2)
    async with ModelCluster() as cluster:
        clients = await beside(cluster, 3)
        assert cluster.a.callers == 2
        assert len(await asyncio.gather(*all_say(clients, "a"))) == 3


@virtual
async def test_channel_of_a_lost_connection_reports_close_once_and_ignores_sends() -> None:
    async with ModelCluster() as cluster:
        pool = ConnectionPool(LocalTransport(cluster.registry))
        channel = await pool.connect(Address.parse("a:1"), _ignore, timeout=2.0)
        ends: list[Exception | None] = []
        channel.on_close.append(ends.append)
        cluster.a.hang_up()
        await turns()
        assert channel.is_closed
        channel.send([b"x"])
        channel.close()
        assert len(ends) == 1


@virtual
async def test_shared_connection_forgets_ended_sessions() -> None:
    async with ModelCluster() as cluster:
        first, second = await beside(cluster, 2)
        assert first._engine is not None
        shared = first._engine.connector.connection.shared  # type: ignore[union-attr]  # it is open
        known = len(shared._channels_by_routing_key)
        for _ in range(5):
            cluster.a.tell(cluster.model.end(first._engine.session.id))
            await reach(first, ClientState.EXPIRED)
            await reach(first, ClientState.CONNECTED)
        assert len(shared._channels_by_routing_key) == known
        assert len(await asyncio.gather(*all_say([first, second], "a"))) == 2


# -- pools -------------------------------------------------------------------------------------------------------------


async def test_default_pool_is_shared_until_its_last_client_closes() -> None:
    pool = get_pool(None)
    pool.add_client()
    pool.add_client()
    assert get_pool(None) is pool
    await pool.remove_client()
    assert get_pool(None) is pool
    await pool.remove_client()
    assert pool.is_closed
    anew = get_pool(None)
    assert anew is not pool
    with pytest.raises(CopycatError, match="the transport is closed"):
        await pool.connect(Address.parse("localhost:1"), _ignore, timeout=1.0)
    anew.add_client()
    await anew.remove_client()


@virtual
async def test_caller_supplied_transport_stays_open_after_its_last_client_closes() -> None:
    async with ModelCluster() as cluster:
        transport = LocalTransport(cluster.registry)
        await (await cluster.client(transport=transport)).close()
        await (await cluster.client(transport=transport)).close()
        assert cluster.a.callers == 2


async def test_unreferenced_pool_is_removed_from_the_registry() -> None:
    before = len(channels._pools)
    pool = get_pool(LocalTransport())
    assert len(channels._pools) == before + 1
    del pool
    assert len(channels._pools) == before


# -- with everything around it -----------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize("seed", range(3))
def test_clients_sharing_a_connection_survive_a_server_crash(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        first = await cluster.client("first")
        others = [await cluster.client(f"other-{number}", beside="first") for number in range(8)]
        raft: list[Any] = [each._client for each in (first, *others)]  # as a test may look
        there = raft[0].connected_to
        assert there is not None
        shared = {id(each._engine.connector.connection.shared) for each in raft if each.connected_to == there}
        assert [each.connected_to for each in raft].count(there) > len(shared) == 1
        cluster.crash(there)
        for each in raft:
            await asyncio.wait_for(each.status(), 20)
        await cluster.until(lambda: {each.state for each in raft} == {ClientState.CONNECTED}, 20, "all to be connected")
        assert {each.connected_to for each in raft} & {there} == set()

    simulate(scenario, seed=seed)


# -- a cluster that cannot be reached ----------------------------------------------------------------------------------
#
# What people read when no server can be reached; and that a listening client notices it, however long its session.


@virtual
async def test_losing_and_regaining_cluster_contact_each_log_one_line(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    async with ModelCluster("ab") as cluster:
        transport = LocalTransport(cluster.registry)
        clients = [await cluster.client(seed=seed, transport=transport) for seed in range(3)]
        for host in cluster.hosts.values():
            await host.close()
        await asyncio.sleep(10)
        (lost,) = caplog.messages
        assert lost.startswith("no contact with the cluster for 2.0 s: ")
        assert "a (a:1): connection refused" in lost or "a:1: connection refused" in lost
        for host in cluster.hosts.values():
            await host.open()
        for client in clients:
            await reach(client, ClientState.CONNECTED)
        _, found = caplog.messages
        assert found.startswith("in contact with the cluster again after ")
        assert "connected to " in found


@virtual
async def test_brief_reconnect_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    async with ModelCluster("ab") as cluster:
        client = await cluster.client()
        cluster.host_of(client).hang_up()
        await reach(client, ClientState.SUSPENDED)
        await reach(client, ClientState.CONNECTED)
        await asyncio.sleep(10)
        assert caplog.messages == []


@virtual
async def test_command_timeout_error_lists_each_server_and_its_failure() -> None:
    async with ModelCluster("a") as cluster:
        client = await cluster.client()
        cluster.a.is_mute = True
        called = say(client, "a", timeout=3)
        await asyncio.sleep(0)
        await cluster.a.close()
        with pytest.raises(CommandTimeoutError, match=r"in time; a \(a:1\): connection refused\. It may or may not"):
            await called


@virtual
async def test_idle_client_detects_a_dead_connection_despite_a_long_session_timeout() -> None:
    async with ModelCluster("a") as cluster:
        cluster.model.timeout_ms = 600_000
        client: RaftClient = await cluster.client(session_timeout=600)
        assert client._engine is not None
        assert client._engine.connector.connection is not None
        connection = client._engine.connector.connection.shared.connection
        await asyncio.sleep(60)
        assert cluster.a.callers == 1  # it answers
        began = now()
        connection._transport.write = lambda data: None  # type: ignore[attr-defined]  # nothing gets through any more
        await reach(client, ClientState.SUSPENDED)
        assert now() - began <= 2 * SILENCE_THRESHOLD_SECONDS + PING_TIMEOUT_SECONDS + 0.1
        await reach(client, ClientState.CONNECTED)
