"""Tests of how a client selects a server, fails over, and reports the servers that it could not use."""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NoReturn

import pytest

from copycat.errors import ClosedError, ConfigurationError, ConnectError, NoLeaderError
from copycat.io.transport import DialError, FrameHandler, LocalTransport, TcpTransport
from copycat.io.transport.connection import FramedConnection
from copycat.raft.client.client import RaftClient
from copycat.raft.client.connections import ConnectionPool
from copycat.raft.client.connector import DIAL_TIMEOUT_SECONDS, Connector
from copycat.raft.client.options import (
    REDIAL_SECONDS_MAX,
    REDIAL_SECONDS_MIN,
    ClientState,
    ConnectionStrategy,
    RaftClientOptions,
    ServerSelection,
)
from copycat.raft.protocol.members import Hello, encode_hello
from copycat.util.address import Address
from copycat.util.tasks import HEAD_START_SECONDS
from tests.raft.client.loops import Host, ModelCluster, reach, say
from tests.support.virtual_time import now, virtual
from tests.support.waiting import turns, wait_until


class Line:
    """A connector that runs, and what it reported."""

    def __init__(self, cluster: ModelCluster, addresses: list[str], *, seed: int = 1) -> None:
        self.events: list[str] = []
        self.frames: list[bytes] = []
        self.connector = Connector(
            RaftClientOptions(addresses),
            ConnectionPool(LocalTransport(cluster.registry)),
            random=random.Random(seed),
            on_frames=self.frames.extend,
            on_connected=lambda: self.events.append(f"connected to {self.connector.member_id}"),
            on_lost=lambda: self.events.append("lost"),
        )

    async def until(self, count: int) -> None:
        """Wait for so many events in all."""
        await wait_until(lambda: len(self.events) >= count)


@asynccontextmanager
async def running(line: Line) -> AsyncIterator[Connector]:
    task = asyncio.get_running_loop().create_task(line.connector.run())
    try:
        yield line.connector
    finally:
        task.cancel()
        await asyncio.wait([task])
        line.connector.disconnect("the client was closed")


# -- which server ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@virtual
async def test_clients_spread_over_the_servers() -> None:
    async with ModelCluster("abc") as cluster:
        for seed in range(60):
            await cluster.client(seed=seed)
        callers = Counter({name: host.callers for name, host in cluster.hosts.items()})
        assert min(callers.values()) >= 10


@virtual
async def test_unreachable_server_is_skipped_without_delay() -> None:
    async with ModelCluster("ab") as cluster:
        await cluster.a.close()
        for seed in range(8):
            line = Line(cluster, ["a:1", "b:1"], seed=seed)
            started = now()
            async with running(line) as connector:
                await line.until(1)
                assert (connector.address, connector.member_id) == ("b:1", "b")
                assert now() - started < REDIAL_SECONDS_MIN / 2


@virtual
async def test_connector_tries_another_server_first_after_losing_a_connection() -> None:
    async with ModelCluster("ab") as cluster:
        line = Line(cluster, ["a:1", "b:1"])
        async with running(line) as connector:
            await line.until(1)
            for _ in range(5):
                first = cluster.hosts[connector.member_id]
                first.hang_up()
                await line.until(len(line.events) + 2)
                assert line.events[-2:] == ["lost", f"connected to {connector.member_id}"]
                assert cluster.hosts[connector.member_id] is not first


@virtual
async def test_leaving_a_server_closes_the_connection_and_drops_late_frames() -> None:
    async with ModelCluster("ab") as cluster:
        line = Line(cluster, ["a:1", "b:1"])
        async with running(line) as connector:
            await line.until(1)
            left = cluster.hosts[connector.member_id]
            await turns()
            line.frames.clear()
            left.tell(b"late")
            connector.disconnect("not useful")
            assert connector.connection is None
            assert connector.failure_by_address[left.address] == "not useful"
            connector.disconnect("again")
            await line.until(3)
            await turns()
            assert left.connections == []
            assert b"late" not in line.frames
            assert line.events.count("lost") == 1


@virtual
async def test_dial_backoff_grows_while_no_server_is_reachable() -> None:
    async with ModelCluster("") as cluster:
        line = Line(cluster, ["x:1"])
        dials: list[float] = []
        registry_find = cluster.registry.find

        def find(address: Address) -> None:
            dials.append(now())
            assert registry_find(address) is None

        cluster.registry.find = find  # type: ignore[method-assign]  # a spy
        async with running(line):
            await asyncio.sleep(60)
        pauses = [later - earlier for earlier, later in itertools.pairwise(dials)]
        assert pauses[0] <= 0.02
        assert all(REDIAL_SECONDS_MAX / 2 <= pause <= REDIAL_SECONDS_MAX for pause in pauses[-5:])


@virtual
async def test_discovered_addresses_are_deduplicated_and_tried() -> None:
    async with ModelCluster("ab") as cluster:
        line = Line(cluster, ["a:1"])
        async with running(line) as connector:
            await line.until(1)
            connector.update_addresses(["b:1", "a:1"])
            assert connector.addresses == ["a:1", "b:1"]
            cluster.a.hang_up()
            await line.until(3)
            assert connector.member_id == "b"
            assert connector.addresses == ["b:1", "a:1"]


@virtual
async def test_connector_raises_closed_error_when_its_transport_is_closed() -> None:
    async with ModelCluster() as cluster:
        line = Line(cluster, ["a:1"])
        await line.connector._pool.transport.close()
        with pytest.raises(ClosedError, match="the transport is closed"):
            await line.connector.run()


class Map(LocalTransport):
    """A network in which some addresses are silent; `dialled` has when each was dialled."""

    def __init__(self, cluster: ModelCluster) -> None:
        super().__init__(cluster.registry)
        self.silent: set[str] = set()
        self.dialled: dict[str, list[float]] = {}

    async def connect(
        self, address: Address, hello: bytes, handler: FrameHandler, *, timeout: float = 5.0
    ) -> FramedConnection:
        self.dialled.setdefault(str(address), []).append(now())
        if str(address) in self.silent:
            await asyncio.sleep(timeout)
            raise DialError(address, f"no answer within {timeout:g} s")
        return await super().connect(address, hello, handler, timeout=timeout)


@virtual
async def test_connector_quickly_finds_the_only_reachable_server() -> None:
    async with ModelCluster("abc") as cluster:
        for seed in range(5):
            line = Line(cluster, ["a:1", "b:1", "c:1"], seed=seed)
            line.connector._pool.transport = net = Map(cluster)
            net.silent = {"a:1", "b:1"}
            began = now()
            async with running(line) as connector:
                await line.until(1)
                assert connector.member_id == "c"
                assert now() - began <= 2 * HEAD_START_SECONDS + 0.01


@virtual
async def test_connector_returns_to_the_seed_address_when_discovered_addresses_are_unreachable() -> None:
    async with ModelCluster("ab") as cluster:
        line = Line(cluster, ["a:1"])
        line.connector._pool.transport = net = Map(cluster)
        net.silent = {"x:1", "y:1", "z:1"}
        async with running(line) as connector:
            await line.until(1)
            connector.update_addresses(["x:1", "y:1", "z:1"])
            for count, seconds in ((3, 1.1), (5, 0.1), (7, 0.1)):  # they are tried before it once
                connector.record_server_response()
                began = now()
                cluster.a.hang_up()
                await line.until(count)
                assert connector.member_id == "a"
                assert now() - began < seconds


@virtual
async def test_connector_leaves_a_leaderless_server_for_a_previously_unreachable_server() -> None:
    async with ModelCluster("ab") as cluster:
        line = Line(cluster, ["a:1", "b:1"])
        line.connector._pool.transport = net = Map(cluster)
        net.silent = {"b:1"}
        async with running(line) as connector:
            await line.until(1)
            connector.record_server_response()
            connector.failure_by_address["b:1"] = "no answer"
            net.silent.clear()
            connector.record_failure("says that there is no leader")
            connector.disconnect("says that there is no leader")
            await line.until(3)
            assert connector.member_id == "b"


@virtual
async def test_addresses_of_former_members_are_forgotten_once_they_fail() -> None:
    async with ModelCluster("ab") as cluster:
        line = Line(cluster, ["a:1"])
        async with running(line) as connector:
            await line.until(1)
            connector.update_addresses(["a:1", "old:1"])
            connector.update_addresses(["a:1", "b:1"])
            assert connector.addresses == ["a:1", "old:1", "b:1"]  # who says so may be behind
            connector.failure_by_address["old:1"] = "connection refused"
            connector.update_addresses(["b:1"])
            assert connector.addresses == ["a:1", "b:1"]
            assert "old:1" not in connector.failure_by_address


# -- what is told of servers -------------------------------------------------------------------------------------------


@virtual
async def test_describe_reports_the_last_outcome_for_each_server() -> None:
    async with ModelCluster("ab") as cluster:
        await cluster.hosts["b"].close()
        line = Line(cluster, ["a:1", "b:1"])
        connector = line.connector
        assert connector.describe() == "none of a:1, b:1 has answered yet, or their host names are still being resolved"
        async with running(line):
            await line.until(1)
            cluster.a.hang_up(ConnectionResetError("broken"))
            await line.until(3)
            connector.record_failure("has no leader")
            assert connector.describe() == "a (a:1): has no leader; b:1: connection refused"
            assert str(connector.build_no_server_error("put")) == (
                "put: no leader answered. a (a:1): has no leader; b:1: connection refused. "
                "Check the addresses, or run: copycat status a:1,b:1"
            )
            connector.record_server_response()
            assert connector.describe() == "connected to a (a:1)"
        assert connector.failure_by_address["a:1"] == "the client was closed"


@virtual
async def test_connector_records_why_a_connection_was_lost() -> None:
    async with ModelCluster() as cluster:
        line = Line(cluster, ["a:1"])
        async with running(line) as connector:
            await line.until(1)
            await cluster.a.close()
            await line.until(2)
            assert connector.failure_by_address == {"a:1": "closed the connection"}


@virtual
async def test_connect_error_lists_every_address_tried_and_its_failure() -> None:
    async with ModelCluster("") as cluster:
        client = cluster.new_client(["x:1", "y:1"])
        started = now()
        with pytest.raises(ConnectError) as caught:
            await client.open(timeout=3)
        assert now() - started == 3
        assert str(caught.value) == (
            "no session within 3 s: no server answered. x:1: connection refused; y:1: connection refused. "
            "Check the addresses, or run: copycat status x:1,y:1"
        )
        assert caught.value.tried == {"x:1": "connection refused", "y:1": "connection refused"}
        assert client.state is ClientState.CLOSED


@virtual
async def test_no_leader_error_reports_the_state_of_each_server() -> None:
    async with ModelCluster("ab") as cluster:
        cluster.model.leader = ""
        client = cluster.new_client()
        with pytest.raises(NoLeaderError) as caught:
            await client.open(timeout=10)
        assert str(caught.value) == (
            "no session within 10 s: no leader answered. a (a:1): no leader for 4 s; b (b:1): has no leader. "
            "Check the addresses, or run: copycat status a:1,b:1"
        )


class Silent(LocalTransport):
    """Nobody answers."""

    async def connect(self, address: Address, *_: object, timeout: float = 5.0) -> NoReturn:
        await asyncio.sleep(timeout)
        raise DialError(address, f"no answer within {timeout:g} s")


@virtual
async def test_dial_to_an_unresponsive_host_times_out_after_five_seconds() -> None:
    client = RaftClient(["x:1"], transport=Silent())
    with pytest.raises(ConnectError, match="x:1: no answer within 5 s"):
        await client.open(timeout=DIAL_TIMEOUT_SECONDS + 1)


async def test_connect_error_identifies_an_http_server() -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        await reader.read()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    client = RaftClient(address)
    with pytest.raises(ConnectError, match=rf"{address}: speaks HTTP, not Copycat\. Check the addresses, or run:"):
        await client.open(timeout=0.3)
    server.close()
    await server.wait_closed()


@pytest.mark.parametrize(
    ("hello", "reason"),
    [
        (b"what?", "the handshake cannot be read"),
        (
            encode_hello(Hello(role="member", versions=(7, 9))),
            "no common protocol version: this side speaks 1 to 1, the other 7 to 9",
        ),
    ],
)
@virtual
async def test_incompatible_server_is_skipped_and_the_reason_reported(hello: bytes, reason: str) -> None:
    async with ModelCluster("ab") as cluster:
        cluster.a.hello = hello
        await cluster.a.close()
        await cluster.a.open()
        client = cluster.new_client(["a:1"])
        with pytest.raises(ConnectError, match=f"a:1: {reason}"):
            await client.open(timeout=1)
        assert (await cluster.client()).connected_to == "b"


# -- one cluster and no other ------------------------------------------------------------------------------------------


@virtual
async def test_client_with_a_session_rejects_servers_of_another_cluster() -> None:
    async with ModelCluster("ab") as cluster:
        cluster.hosts["b"].cluster = b"o" * 16
        client = await cluster.client(["a:1"], discover=False)
        assert client._engine is not None
        connector = client._engine.connector
        connector.update_addresses(["b:1"])
        await cluster.a.close()
        await asyncio.sleep(5)
        assert connector.connection is None
        assert (
            connector.failure_by_address["b:1"]
            == f"belongs to another cluster: {'6f' * 16}, but this client is connected to cluster {'63' * 16}"
        )
        await cluster.a.open()
        await reach(client, ClientState.CONNECTED)
        assert client.connected_to == "a"


@virtual
async def test_client_without_a_session_accepts_a_server_of_any_cluster() -> None:
    async with ModelCluster("ab") as cluster:
        cluster.a.knows_leader = False
        cluster.hosts["b"].cluster = b"o" * 16
        for seed in range(4):
            client = await cluster.client(seed=seed)
            assert client.connected_to == "b"


@virtual
async def test_client_accepts_a_server_that_has_no_cluster_id_yet() -> None:
    async with ModelCluster("ab") as cluster:
        client = await cluster.client(["a:1", "b:1"])
        first = cluster.host_of(client)
        other: Host = cluster.hosts["b" if first is cluster.a else "a"]
        other.cluster = b""
        await first.close()
        await reach(client, ClientState.SUSPENDED)
        await reach(client, ClientState.CONNECTED)
        assert await say(client, "a")
        assert cluster.host_of(client) is other


async def test_refused_tcp_connection_error_names_the_address() -> None:
    transport = TcpTransport()
    client = RaftClient("127.0.0.1:1", transport=transport)
    with pytest.raises(ConnectError, match=r"127\.0\.0\.1:1: connection refused"):
        await client.open(timeout=0.2)
    await transport.close()


# -- preferences -------------------------------------------------------------------------------------------------------
#
# Which server a client prefers, and how patiently it dials.


NAMES = {name: f"{name}:1" for name in "abc"}


def lead(cluster: ModelCluster, name: str, term: int = 1) -> None:
    """From now on the servers name `name` as leader, and say so."""
    cluster.model.leader, cluster.model.term, cluster.model.members = name, term, NAMES
    for host in cluster.hosts.values():
        host.announce()


@virtual
async def test_leader_selection_connects_to_the_leader_and_follows_leader_changes() -> None:
    async with ModelCluster("abc") as cluster:
        lead(cluster, "b")
        for seed in range(6):
            client = await cluster.client(seed=seed, selection=ServerSelection.LEADER)
            await say(client, f"x{seed}")
            assert client.connected_to == "b"
            await client.close()
        client = await cluster.client(selection=ServerSelection.LEADER)
        await say(client, "y")
        lead(cluster, "c", term=2)
        await turns()
        assert await say(client, "z") is not None
        assert client.connected_to == "c"


@virtual
async def test_followers_selection_avoids_the_leader() -> None:
    async with ModelCluster("abc") as cluster:
        lead(cluster, "a")
        for seed in range(6):
            client = await cluster.client(seed=seed, selection=ServerSelection.FOLLOWERS)
            await say(client, f"x{seed}")
            assert client.connected_to in ("b", "c")
            await client.close()


@virtual
@pytest.mark.parametrize("selection", [ServerSelection.LEADER, ServerSelection.FOLLOWERS])
async def test_client_switches_to_a_preferred_server_that_starts_later(selection: ServerSelection) -> None:
    async with ModelCluster("ab") as cluster:
        late = cluster.hosts["b"]
        await late.close()
        clients = [await cluster.client(seed=seed, selection=selection) for seed in range(6)]  # some try it first
        await late.open()
        lead(cluster, "b" if selection is ServerSelection.LEADER else "a")
        await turns()
        for number, client in enumerate(clients):
            await say(client, f"x{number}")
            assert client.connected_to == "b"


@virtual
async def test_client_stays_on_any_server_when_its_preferred_server_is_down() -> None:
    async with ModelCluster("ab") as cluster:
        await cluster.hosts["b"].close()
        lead(cluster, "b")
        client = await cluster.client(selection=ServerSelection.LEADER)
        for number in range(3):
            cluster.a.announce()
            await say(client, f"x{number}")
        assert client.connected_to == "a"
        assert cluster.a.callers <= 2


@virtual
async def test_once_strategy_fails_after_trying_each_server_once() -> None:
    async with ModelCluster("ab") as cluster:
        for host in cluster.hosts.values():
            await host.close()
        client = cluster.new_client(strategy=ConnectionStrategy.ONCE)
        started = now()
        with pytest.raises(ConnectError, match=r"each server was tried once: no server answered\. a:1: .*; b:1: "):
            await client.open(timeout=60)
        assert now() - started < 0.1


@virtual
async def test_once_strategy_closes_the_client_when_reconnecting_fails() -> None:
    async with ModelCluster("a") as cluster:
        client = await cluster.client(strategy=ConnectionStrategy.ONCE)
        await say(client, "x")
        await cluster.a.close()
        cluster.a.hang_up()
        await reach(client, ClientState.CLOSED)
        with pytest.raises(ClosedError):
            say(client, "y")


@virtual
async def test_fibonacci_backoff_delays_follow_the_fibonacci_sequence_up_to_a_cap() -> None:
    delays = ConnectionStrategy.FIBONACCI_BACKOFF.delays(random.Random(1))
    assert [delays.next_delay() for _ in range(9)] == [1, 1, 2, 3, 5, 8, 13, 13, 13]
    delays.reset()
    assert delays.next_delay() == 1
    async with ModelCluster("a") as cluster:
        await cluster.a.close()
        client = cluster.new_client(strategy=ConnectionStrategy.FIBONACCI_BACKOFF)
        started = now()
        with pytest.raises(ConnectError):
            await client.open(timeout=3.5)
        assert now() - started == pytest.approx(3.5)


@pytest.mark.parametrize("option", ["selection", "strategy"])
def test_unknown_value_for_an_enum_option_is_rejected(option: str) -> None:
    with pytest.raises(ConfigurationError, match=f"{option} must be one of .*, not 'nearest'"):
        RaftClient("a:1", **{option: "nearest"})  # type: ignore[arg-type]  # the point
