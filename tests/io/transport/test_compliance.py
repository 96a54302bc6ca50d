"""Tests of the transport contract, run against every transport implementation."""

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from copycat.errors import ClosedError, ConfigurationError, HandshakeError, ProtocolError, TooLargeError, TransportError
from copycat.io.transport import Connection, DialError, LocalRegistry, LocalTransport, TcpTransport, Transport
from copycat.io.transport.group import Limits
from copycat.io.transport.loopback import LoopbackTransport
from copycat.io.transport.unix import UnixTransport
from copycat.testing.processes import free_ports
from copycat.util.address import Address
from tests.io.transport.support import Peer
from tests.support.certificates import Certificates
from tests.support.waiting import wait_until

pytestmark = pytest.mark.asyncio

ANY = Address("127.0.0.1", 0)


class World:
    """Makes transports that reach each other, and closes them."""

    def __init__(self, kind: str, directory: Path) -> None:
        self.kind = kind
        self.directory = directory
        self.registry = LocalRegistry()
        self.tls = Certificates(directory).member("a") if kind == "tls" else None
        self.made: list[Transport] = []

    def transport(self, max_connections: int = 100) -> Transport:
        transport: Transport
        if self.kind in ("tcp", "tls"):
            transport = TcpTransport(
                tls=self.tls,
                max_frame=2 * 1024 * 1024,
                max_buffered=8 * 1024 * 1024,
                max_connections=max_connections,
            )
        elif self.kind in ("unix", "loopback"):
            limits = Limits(max_frame=2 * 1024 * 1024, max_buffered=8 * 1024 * 1024, max_connections=max_connections)
            transport = (UnixTransport if self.kind == "unix" else LoopbackTransport)(
                f"{self.directory}/socket", limits
            )
        else:
            transport = LocalTransport(
                self.registry,
                max_frame=2 * 1024 * 1024,
                max_buffered=8 * 1024 * 1024,
                max_connections=max_connections,
            )
        self.made.append(transport)
        return transport


UNIX = pytest.param("unix", marks=pytest.mark.posix)


@pytest.fixture(params=["tcp", "tls", "local", "loopback", UNIX])
async def world(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[World]:
    world = World(request.param, tmp_path)
    yield world
    for transport in world.made:
        await transport.close()


MANY_ADDRESSES = pytest.mark.parametrize("world", ["tcp", "tls", "local"], indirect=True)
NOT_FOR_MEMBERS = pytest.mark.parametrize("world", ["tcp", "local", "loopback", UNIX], indirect=True)


@pytest.mark.long
async def test_handshake_exchanges_hello_messages(world: World) -> None:
    here, there = Peer(), Peer(b"I am b")
    server = await world.transport().listen(ANY, there.accept, there.handle)
    assert server.address.port > 0 or world.kind in ("unix", "loopback")  # their address is only a label
    connection = await world.transport().connect(server.address, b"I am a", here.handle)
    assert connection.peer_hello == b"I am b"
    assert there.hellos == [b"I am a"]
    assert there.connections[0].peer_hello == b"I am a"
    assert connection.remote == str(server.address)
    assert there.connections[0].remote
    assert not connection.is_closed
    assert connection.writable


@pytest.mark.long
async def test_empty_hellos_and_frames_are_delivered(world: World) -> None:
    here, there = Peer(), Peer(b"")
    server = await world.transport().listen(ANY, there.accept, there.handle)
    connection = await world.transport().connect(server.address, b"", here.handle)
    connection.send(b"")
    connection.send_many([])
    await wait_until(lambda: there.frames)
    assert there.frames == [b""]
    assert connection.peer_hello == b""


async def test_send_now_preserves_order_with_buffered_frames(world: World) -> None:
    there = Peer()
    server = await world.transport().listen(ANY, there.accept, there.handle)
    connection = await world.transport().connect(server.address, b"a", Peer().handle)
    connection.send(b"one")
    assert connection.buffered_bytes
    connection.send_now([b"two"])
    connection.send_now([b"three", b"four"])
    await wait_until(lambda: len(there.frames) == 4)
    assert there.frames == [b"one", b"two", b"three", b"four"]


@pytest.mark.long
async def test_frames_keep_their_order_both_ways(world: World) -> None:
    here, there = Peer(), Peer()
    server = await world.transport().listen(ANY, there.accept, there.handle)
    connection = await world.transport().connect(server.address, b"a", here.handle)
    up = [b"up %d " % number + b"x" * (number % 700) for number in range(3000)]
    down = [b"down %d" % number for number in range(3000)]
    for number, frame in enumerate(up):
        connection.send(frame)
        if number % 500 == 0:
            connection.flush()
            await asyncio.sleep(0)
    there.connections[0].send_many(down[:1000])
    there.connections[0].send_many(down[1000:])
    await wait_until(lambda: len(there.frames) == len(up) and len(here.frames) == len(down))
    assert there.frames == up
    assert here.frames == down
    assert there.batches < 600


@pytest.mark.long
async def test_frames_sent_in_one_loop_iteration_arrive_as_one_batch(world: World) -> None:
    here, there = Peer(), Peer()
    server = await world.transport().listen(ANY, there.accept, there.handle)
    connection = await world.transport().connect(server.address, b"a", here.handle)
    for number in range(64):
        connection.send(b"%d" % number)
    assert connection.buffered_bytes > 64 * 8
    await wait_until(lambda: len(there.frames) == 64)
    assert there.batches == 1
    await wait_until(lambda: connection.buffered_bytes == 0)


async def test_frame_at_the_size_limit_is_delivered_and_a_larger_frame_is_refused(world: World) -> None:
    here, there = Peer(), Peer()
    server = await world.transport().listen(ANY, there.accept, there.handle)
    connection = await world.transport().connect(server.address, b"a", here.handle)
    frame = bytes(range(256)) * 8192
    connection.send(frame)
    await wait_until(lambda: there.frames)
    assert there.frames == [frame]
    with pytest.raises(TooLargeError) as caught:
        connection.send(frame + b"x")
    assert (caught.value.size_bytes, caught.value.limit_bytes) == (len(frame) + 1, len(frame))
    with pytest.raises(TooLargeError):
        connection.send_many([b"ok", frame + b"x"])
    assert not connection.is_closed


async def test_frames_sent_during_accept_arrive_after_the_handshake(world: World) -> None:
    here = Peer()
    returned = False

    def accept(hello: bytes, connection: Connection) -> bytes:
        connection.send_many([b"one", b"two"])
        connection.flush()
        return b"hello first"

    def handle(connection: Connection, frames: list[bytes]) -> None:
        assert returned, "the handler ran before connect had returned"
        here.handle(connection, frames)

    server = await world.transport().listen(ANY, accept, here.handle)
    connection = await world.transport().connect(server.address, b"a", handle)
    returned = True
    assert connection.peer_hello == b"hello first"
    await wait_until(lambda: len(here.frames) == 2)
    assert here.frames == [b"one", b"two"]


async def test_client_receives_the_handshake_error_message_from_the_server(world: World) -> None:
    def refuse(hello: bytes, connection: Connection) -> bytes:
        raise HandshakeError(f"this is cluster B, not {hello.decode()} – ask elsewhere")

    peer = Peer()
    server = await world.transport().listen(ANY, refuse, peer.handle)
    transport = world.transport()
    with pytest.raises(HandshakeError, match=r"^this is cluster B, not A – ask elsewhere$"):
        await transport.connect(server.address, b"A", peer.handle)
    assert server.statistics().connections_refused == 1
    assert server.statistics().connections_accepted == 0
    await wait_until(lambda: transport.statistics().connections_open == server.statistics().connections_open == 0)


async def test_exception_in_accept_refuses_the_connection_without_leaking_details(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    def accept(hello: bytes, connection: Connection) -> bytes:
        raise ZeroDivisionError("secret")

    peer = Peer()
    server = await world.transport().listen(ANY, accept, peer.handle)
    with pytest.raises(HandshakeError, match="internal error") as caught:
        await world.transport().connect(server.address, b"A", peer.handle)
    assert "secret" not in str(caught.value)
    assert "accept failed" in caplog.text


@NOT_FOR_MEMBERS
async def test_connections_over_the_limit_are_refused_until_a_slot_is_free(world: World) -> None:
    there = Peer()
    server = await world.transport(max_connections=2).listen(ANY, there.accept, there.handle)
    transport = world.transport()
    first = await transport.connect(server.address, b"1", there.handle)
    await transport.connect(server.address, b"2", there.handle)
    with pytest.raises(HandshakeError, match=r"too many connections \(limit 2\)"):
        await transport.connect(server.address, b"3", there.handle)
    first.close()
    await wait_until(lambda: server.statistics().connections_open == 1)
    await transport.connect(server.address, b"4", there.handle)


async def test_connect_to_a_closed_port_raises_connection_refused(world: World) -> None:
    peer = Peer()
    server = await world.transport().listen(Address("127.0.0.1", free_ports(1)[0]), peer.accept, peer.handle)
    await server.close()
    with pytest.raises(DialError) as caught:
        await world.transport().connect(server.address, b"a", peer.handle)
    assert caught.value.reason == "connection refused"
    assert caught.value.refused
    assert caught.value.tried == {str(server.address): "connection refused"}
    assert isinstance(caught.value, ConnectionError)


async def test_connect_raises_dial_error_if_server_closes_during_handshake(world: World) -> None:
    def accept(hello: bytes, connection: Connection) -> bytes:
        connection.close()
        return b""

    peer = Peer()
    server = await world.transport().listen(ANY, accept, peer.handle)
    with pytest.raises(DialError) as caught:
        await world.transport().connect(server.address, b"a", peer.handle)
    assert caught.value.reason == "closed during handshake"
    assert not caught.value.refused


async def test_close_flushes_frames_and_notifies_both_sides_once(world: World) -> None:
    here, there = Peer(), Peer()
    server = await world.transport().listen(ANY, there.accept, there.handle)
    connection = here.watch(await world.transport().connect(server.address, b"a", here.handle))
    connection.send(b"last words")
    connection.close()
    connection.close()
    assert connection.is_closed
    assert here.closed == [], "callbacks never run inside the call"
    connection.send(b"after the end")
    connection.flush()
    await wait_until(lambda: here.closed and there.closed)
    assert there.frames == [b"last words"]
    assert here.closed == there.closed == [None]
    assert there.connections[0].is_closed


async def test_abort_passes_its_error_to_local_close_callbacks(world: World) -> None:
    here, there = Peer(), Peer()
    server = await world.transport().listen(ANY, there.accept, there.handle)
    connection = here.watch(await world.transport().connect(server.address, b"a", here.handle))
    error = TransportError("enough")
    connection.abort(error)
    connection.abort()
    await wait_until(lambda: here.closed and there.closed)
    assert here.closed == [error]
    assert len(there.closed) == 1


@pytest.mark.parametrize("failure", [ZeroDivisionError("a bug"), ProtocolError("sent nonsense")])
async def test_handler_exception_closes_only_its_own_connection(
    world: World, failure: Exception, caplog: pytest.LogCaptureFixture
) -> None:
    here, there = Peer(), Peer()

    def handle(connection: Connection, frames: list[bytes]) -> None:
        if frames == [b"bad"]:
            raise failure
        there.handle(connection, frames)

    server = await world.transport().listen(ANY, there.accept, handle)
    transport = world.transport()
    bad = here.watch(await transport.connect(server.address, b"a", here.handle))
    good = await transport.connect(server.address, b"b", here.handle)
    bad.send(b"bad")
    await wait_until(lambda: here.closed)
    assert isinstance(there.closed[0], TransportError)
    assert server.statistics().protocol_errors == isinstance(failure, ProtocolError)
    good.send(b"good")
    await wait_until(lambda: there.frames == [b"good"])
    assert str(failure) in caplog.text


async def test_failing_close_callback_does_not_skip_later_callbacks(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    here, there = Peer(), Peer()
    server = await world.transport().listen(ANY, there.accept, there.handle)
    connection = await world.transport().connect(server.address, b"a", here.handle)

    def fail(connection: Connection, error: Exception | None) -> None:
        raise ZeroDivisionError

    connection.on_close.append(fail)
    here.watch(connection)
    connection.close()
    await wait_until(lambda: here.closed)
    assert "on_close callback failed" in caplog.text


@pytest.mark.long
async def test_back_pressure_pauses_and_resumes(world: World) -> None:
    here, there = Peer(), Peer()
    server = await world.transport().listen(ANY, there.accept, there.handle)
    connection = await world.transport().connect(server.address, b"a", here.handle)
    resumed: list[Connection] = []
    connection.on_writable.append(resumed.append)
    there.connections[0].pause_reading()
    sent = 0
    while connection.writable:
        connection.send(b"x" * 100_000)
        sent += 1
        await asyncio.sleep(0)
    assert connection.buffered_bytes > 100_000
    assert not connection.is_closed
    assert resumed == []
    there.connections[0].resume_reading()
    await wait_until(lambda: len(there.frames) == sent)
    await wait_until(lambda: resumed == [connection])
    assert connection.writable


@pytest.mark.long
async def test_a_peer_that_never_reads_is_dropped(world: World) -> None:
    here, there = Peer(), Peer()
    server = await world.transport().listen(ANY, there.accept, there.handle)
    connection = here.watch(await world.transport().connect(server.address, b"a", here.handle))
    there.connections[0].pause_reading()
    while not connection.is_closed:
        connection.send(b"x" * 1_000_000)
        await asyncio.sleep(0)
    await wait_until(lambda: here.closed)
    assert "is not reading" in str(here.closed[0])
    assert connection.buffered_bytes == 0


async def test_buffer_limit_is_enforced_within_a_single_loop_iteration(world: World) -> None:
    here, there = Peer(), Peer()
    server = await world.transport().listen(ANY, there.accept, there.handle)
    connection = here.watch(await world.transport().connect(server.address, b"a", here.handle))
    connection.send_many([b"x" * 1_000_000] * 9)
    assert connection.is_closed
    await wait_until(lambda: here.closed)
    assert "is not reading" in str(here.closed[0])


@MANY_ADDRESSES
async def test_server_close_closes_only_its_own_connections(world: World) -> None:
    here, one, two = Peer(), Peer(b"1"), Peer(b"2")
    listening = world.transport()
    first = await listening.listen(ANY, one.accept, one.handle)
    second = await listening.listen(ANY, two.accept, two.handle)
    transport = world.transport()
    lost = here.watch(await transport.connect(first.address, b"a", here.handle))
    kept = await transport.connect(second.address, b"a", here.handle)
    await first.close()
    await first.close()
    assert one.closed == [None]
    await wait_until(lambda: lost.is_closed)
    assert here.closed == [None]
    kept.send(b"still here")
    await wait_until(lambda: two.frames)


async def test_transport_close_closes_all_servers_and_connections(world: World) -> None:
    here, there = Peer(), Peer()
    transport = world.transport()
    server = await transport.listen(ANY, there.accept, there.handle)
    here.watch(await transport.connect(server.address, b"a", here.handle))
    before = transport.statistics()
    assert before.connections_open == 2
    await transport.close()
    await transport.close()
    assert here.closed == there.closed == [None]
    after = transport.statistics()
    assert after.connections_open == 0
    assert after.bytes_in == before.bytes_in > 0, "counters outlive the server"
    with pytest.raises(ClosedError):
        await transport.connect(server.address, b"a", here.handle)
    with pytest.raises(ClosedError):
        await transport.listen(ANY, there.accept, there.handle)


@MANY_ADDRESSES
async def test_listen_on_an_address_in_use_raises_configuration_error(world: World) -> None:
    peer = Peer()
    server = await world.transport().listen(ANY, peer.accept, peer.handle)
    with pytest.raises(ConfigurationError, match="in use") as caught:
        await world.transport().listen(server.address, peer.accept, peer.handle)
    assert str(server.address) in str(caught.value)
    assert "choose another port" in str(caught.value)


async def test_an_address_can_be_reused_after_close(world: World) -> None:
    here, there = Peer(), Peer()
    transport = world.transport()
    server = await transport.listen(Address("127.0.0.1", free_ports(1)[0]), there.accept, there.handle)
    connection = here.watch(await transport.connect(server.address, b"a", here.handle))
    await server.close()
    await wait_until(lambda: connection.is_closed)
    again = await transport.listen(server.address, there.accept, there.handle)
    assert again.address == server.address
    await transport.connect(server.address, b"b", here.handle)
    assert there.hellos == [b"a", b"b"]


async def test_statistics_count_frames_bytes_and_connections(world: World) -> None:
    here, there = Peer(), Peer()
    server = await world.transport().listen(ANY, there.accept, there.handle)
    transport = world.transport()
    connection = await transport.connect(server.address, b"a", here.handle)
    connection.send_many([b"12345"] * 10)
    await wait_until(lambda: len(there.frames) == 10)
    at_server, at_client = server.statistics(), transport.statistics()
    assert (at_server.frames_in, at_server.frames_out) == (11, 1)
    assert (at_client.frames_in, at_client.frames_out) == (1, 11)
    assert at_server.bytes_in == at_client.bytes_out == 8 + 9 + 10 * 13
    assert at_client.bytes_in == at_server.bytes_out
    assert (at_server.connections_accepted, at_server.connections_open) == (1, 1)
    assert (at_client.connections_dialled, at_client.connections_open) == (1, 1)
    assert at_server.protocol_errors == 0


async def test_cancelled_connect_leaves_no_open_connection(world: World) -> None:
    waiting = asyncio.Event()

    def accept(hello: bytes, connection: Connection) -> bytes:
        waiting.set()
        return b""

    there = Peer()
    server = await world.transport().listen(ANY, accept, there.handle)
    transport = world.transport()
    task = asyncio.create_task(transport.connect(server.address, b"a", there.handle))
    await waiting.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    await wait_until(lambda: server.statistics().connections_open == transport.statistics().connections_open == 0)


async def test_oversized_hello_raises_too_large_error(world: World) -> None:
    there = Peer()
    server = await world.transport().listen(ANY, there.accept, there.handle)
    with pytest.raises(TooLargeError):
        await world.transport().connect(server.address, b"x" * 70_000, there.handle)


@pytest.mark.long
async def test_five_hundred_request_response_round_trips_complete(world: World) -> None:
    done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def echo(connection: Connection, frames: list[bytes]) -> None:
        connection.send_many(frames)
        connection.flush()

    def count(connection: Connection, frames: list[bytes]) -> None:
        assert len(frames) == 1
        number = int(frames[0])
        if number == 500:
            done.set_result(None)
        else:
            connection.send(b"%d" % (number + 1))

    server = await world.transport().listen(ANY, lambda hello, connection: b"", echo)
    connection = await world.transport().connect(server.address, b"", count)
    connection.send(b"0")
    await done


@pytest.mark.parametrize("make", [TcpTransport, LocalTransport])
@pytest.mark.parametrize("option", ["max_frame", "max_buffered", "max_connections", "handshake_timeout"])
async def test_transport_limits_must_be_positive(make: Callable[..., Transport], option: str) -> None:
    with pytest.raises(ConfigurationError, match=option):
        make(**{option: 0})
