"""Tests of the fault-injecting proxy, which forwards data unchanged except for the requested faults."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest

from copycat.testing.processes import free_ports
from copycat.util.address import Address
from copycat_trials.chaos.proxy import Direction, Link
from tests.support.waiting import wait_until

TEXT = bytes(range(256)) * 64


class Echo:
    """A server that sends back what it gets. heard: all that came, on all connections."""

    def __init__(self) -> None:
        self.heard = bytearray()
        self.ends = 0  # of connections
        self.changed = asyncio.Event()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(1 << 16):
                self.heard += data
                self.changed.set()
                writer.write(data)
        except OSError:
            pass
        self.ends += 1
        self.changed.set()
        writer.close()

    async def until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self.changed.clear()
            await self.changed.wait()


@asynccontextmanager
async def linked() -> AsyncIterator[tuple[Link, Echo]]:
    """A link to an echo."""
    here, there = free_ports(2)
    echo = Echo()
    server = await asyncio.start_server(echo.serve, "127.0.0.1", there)
    link = Link("a→b", here, Address("127.0.0.1", there), random=random.Random(1))
    await link.start()
    try:
        yield link, echo
    finally:
        await link.close()
        server.close()
        await server.wait_closed()


@asynccontextmanager
async def dialled(link: Link) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    reader, writer = await asyncio.open_connection(link.address.host, link.address.port)
    try:
        yield reader, writer
    finally:
        writer.close()


async def broken(reader: asyncio.StreamReader) -> bytes:
    """What comes until the connection ends, however it ends."""
    found = b""
    try:
        while data := await reader.read(1 << 16):
            found += data
    except OSError:
        pass
    return found


async def idle() -> None:
    """Let happen, most likely, what must not: never all that must."""
    for _ in range(50):
        await asyncio.sleep(0.001)


async def test_healthy_link_forwards_data_unchanged_in_both_directions() -> None:
    async with linked() as (link, echo), dialled(link) as (reader, writer):
        writer.write(TEXT)
        assert await reader.readexactly(len(TEXT)) == TEXT
        assert bytes(echo.heard) == TEXT
        assert link.connections == 1


async def test_closing_a_connection_closes_the_other_end() -> None:
    async with linked() as (link, echo):
        async with dialled(link) as (reader, writer):
            writer.write(b"x")
            await reader.readexactly(1)
        await echo.until(lambda: echo.ends == 1)
        await wait_until(lambda: not link.connections)


@pytest.mark.parametrize("direction", list(Direction))
async def test_data_held_in_one_direction_arrives_intact_after_release(direction: Direction) -> None:
    async with linked() as (link, echo), dialled(link) as (reader, writer):
        link.hold(direction)
        writer.write(TEXT)
        if direction is Direction.FORWARD:
            await idle()
            assert not echo.heard
        else:
            await echo.until(lambda: bytes(echo.heard) == TEXT)
        link.release(direction)
        assert await reader.readexactly(len(TEXT)) == TEXT


async def test_link_held_twice_stays_blocked_until_both_holds_are_released() -> None:
    async with linked() as (link, echo), dialled(link) as (reader, writer):
        link.hold()
        link.hold(Direction.FORWARD)
        link.release()
        writer.write(b"late")
        await idle()
        assert not echo.heard
        link.release(Direction.FORWARD)
        assert await reader.readexactly(4) == b"late"


async def test_cut_forwards_half_of_the_next_chunk_and_closes_the_connection() -> None:
    async with linked() as (link, echo):
        async with dialled(link) as (reader, writer):
            link.cut()
            writer.write(b"12345678")
            await broken(reader)
            await echo.until(lambda: echo.ends == 1)
            assert bytes(echo.heard) == b"1234"
        async with dialled(link) as (reader, writer):
            writer.write(b"again")
            assert await reader.readexactly(5) == b"again"


async def test_corrupt_flips_one_bit_in_the_next_chunk_only() -> None:
    async with linked() as (link, _), dialled(link) as (reader, writer):
        link.corrupt(Direction.BACKWARD)
        writer.write(b"12345678")
        changed = await reader.readexactly(8)
        assert sum((one ^ other).bit_count() for one, other in zip(changed, b"12345678", strict=True)) == 1
        writer.write(b"12345678")
        assert await reader.readexactly(8) == b"12345678"


async def test_drop_closes_both_ends_and_allows_new_connections() -> None:
    async with linked() as (link, echo):
        async with dialled(link) as (reader, writer):
            writer.write(b"x")
            await reader.readexactly(1)
            link.reset_connections()
            assert await broken(reader) == b""
            await echo.until(lambda: echo.ends == 1)
        async with dialled(link) as (reader, writer):
            writer.write(b"again")
            assert await reader.readexactly(5) == b"again"


async def test_forget_leaves_the_client_side_half_open_until_the_link_is_healed() -> None:
    async with linked() as (link, echo), dialled(link) as (reader, writer):
        writer.write(b"x")
        await reader.readexactly(1)
        link.make_half_open()
        await echo.until(lambda: echo.ends == 1)
        writer.write(b"into the void")
        end = asyncio.ensure_future(broken(reader))
        await idle()
        assert not end.done()
        assert bytes(echo.heard) == b"x"
        link.heal()
        assert await end == b""


async def test_data_in_flight_does_not_reveal_a_half_open_connection_to_the_client() -> None:
    async with linked() as (link, echo), dialled(link) as (reader, writer):
        writer.write(b"x")
        await reader.readexactly(1)
        link.hold()
        writer.write(b"under way")
        await idle()
        link.make_half_open()
        link.release()
        end = asyncio.ensure_future(broken(reader))
        await idle()
        assert not end.done()
        assert bytes(echo.heard) == b"x"
        link.reset_connections()
        assert await end == b""


async def test_refuse_breaks_open_connections_and_rejects_new_connections_until_restart() -> None:
    async with linked() as (link, _):
        async with dialled(link) as (reader, writer):
            writer.write(b"x")
            await reader.readexactly(1)
            link.refuse()
            assert await broken(reader) == b""
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(link.address.host, link.address.port)
        await link.start()
        async with dialled(link) as (reader, writer):
            writer.write(b"again")
            assert await reader.readexactly(5) == b"again"


async def test_link_resets_the_client_connection_if_the_target_is_not_listening() -> None:
    here, nowhere = free_ports(2)
    link = Link("a→b", here, Address("127.0.0.1", nowhere), random=random.Random(1))
    await link.start()
    async with dialled(link) as (reader, _):
        assert await broken(reader) == b""
    await link.close()


async def test_link_enforces_its_delay_and_bandwidth_limit() -> None:
    loop = asyncio.get_running_loop()
    async with linked() as (link, _), dialled(link) as (reader, writer):
        link.delay, link.bytes_per_second = 0.02, 20_000.0
        began = loop.time()
        writer.write(bytes(2_000))
        await reader.readexactly(2_000)
        assert loop.time() - began >= 0.1 + 2 * 0.02  # there all of it, and back the last of it
        link.heal()
        assert not link.delay
        assert not link.bytes_per_second


async def test_heal_clears_repeated_holds_and_pending_faults() -> None:
    async with linked() as (link, _), dialled(link) as (reader, writer):
        link.hold()
        link.hold()
        link.cut()
        link.corrupt()
        link.heal()
        writer.write(TEXT)
        assert await reader.readexactly(len(TEXT)) == TEXT
