"""A TCP proxy for the connections from one host to another, which can delay, block, corrupt and break them.

TCP never loses bytes in the middle of a stream: it retransmits them later, or the connection breaks. A simulated black
hole therefore holds the data, and delivers it when the fault ends, unless the connection was closed by then. A fault
can affect a single direction. FORWARD is the direction from the side that opened the connection.
"""

import asyncio
import enum
import random
from dataclasses import dataclass

from copycat.util.address import Address
from copycat.util.tasks import TaskOwner

CHUNK_BYTES = 64 * 1024
THROTTLED_CHUNK_BYTES = 1024  # so that a throttled link delivers data steadily instead of in bursts
LISTEN_BACKLOG = 128


class Direction(enum.Enum):
    """The direction of traffic on a link. FORWARD leads away from the side that opened the connection."""

    FORWARD = "forward"
    BACKWARD = "backward"


BOTH_DIRECTIONS = tuple(Direction)


@dataclass(slots=True)
class DirectionState:
    """The injected faults in one direction of a link.

    Attributes:
        blocking_fault_count: The number of active faults that block this direction. It is open if that is 0.
        pending_truncations: The number of upcoming chunks to cut in half, which also closes their connections.
        pending_bit_flips: The number of upcoming chunks in which to flip a bit.
    """

    open: asyncio.Event
    blocking_fault_count: int = 0
    pending_truncations: int = 0
    pending_bit_flips: int = 0


class Link:
    """A fault-injecting TCP proxy from a local `port` to `target`. Call `start` before use, and `close` after.

    Args:
        random: The generator that chooses which bit to flip.

    Attributes:
        delay: The added latency in each direction, in seconds.
        bytes_per_second: The bandwidth in each direction, or None for no limit.
    """

    def __init__(self, name: str, port: int, target: Address, *, random: random.Random) -> None:
        self.name = name
        self.address = Address("127.0.0.1", port)
        self.target = target
        self.delay = 0.0
        self.bytes_per_second: float | None = None
        self._random = random
        self._directions = {direction: DirectionState(asyncio.Event()) for direction in Direction}
        for lane in self._directions.values():
            lane.open.set()
        self._server: asyncio.Server | None = None
        self._connections: dict[_ProxiedConnection, None] = {}
        self._tasks = TaskOwner(f"link-{name}")

    def __repr__(self) -> str:
        return f"<Link {self.name} to {self.target}>"

    @property
    def connections(self) -> int:
        """The number of connections that are open."""
        return len(self._connections)

    async def start(self) -> None:
        """Start accepting connections. It is safe to call this twice."""
        if self._server is None:
            self._server = await asyncio.start_server(
                self._on_accept, self.address.host, self.address.port, backlog=LISTEN_BACKLOG, limit=CHUNK_BYTES
            )

    def refuse(self) -> None:
        """Refuse new connections and reset existing connections, like a host whose server has died."""
        if self._server is not None:
            self._server.close()
            self._server = None
        self.reset_connections()

    async def close(self) -> None:
        """Stop listening, and reset all connections."""
        self.refuse()
        await self._tasks.close()

    # -- faults ------------------------------------------------------------------------------------------------------

    def hold(self, *directions: Direction) -> None:
        """Block traffic in the given directions, by default both. Connections stay open, and new connections hang."""
        for direction in directions or BOTH_DIRECTIONS:
            lane = self._directions[direction]
            lane.blocking_fault_count += 1
            lane.open.clear()

    def release(self, *directions: Direction) -> None:
        """Undo one `hold`. The held data is delivered once no hold remains."""
        for direction in directions or BOTH_DIRECTIONS:
            lane = self._directions[direction]
            lane.blocking_fault_count = max(0, lane.blocking_fault_count - 1)
            if not lane.blocking_fault_count:
                lane.open.set()

    def reset_connections(self) -> None:
        """Reset every connection, at both ends."""
        for wire in list(self._connections):
            wire.abort()

    def make_half_open(self) -> None:
        """Reset every connection at the server's end only. The client is not notified, and its data is discarded."""
        for wire in list(self._connections):
            wire.make_half_open()

    def cut(self, direction: Direction = Direction.FORWARD) -> None:
        """Forward only half of the next chunk of data, and then close its connection."""
        self._directions[direction].pending_truncations += 1

    def corrupt(self, direction: Direction = Direction.FORWARD) -> None:
        """Flip one bit in the next chunk of data."""
        self._directions[direction].pending_bit_flips += 1

    def heal(self) -> None:
        """Remove all faults. Connections stay open, except that half-open connections are reset."""
        self.delay = 0.0
        self.bytes_per_second = None
        for lane in self._directions.values():
            lane.blocking_fault_count = lane.pending_truncations = lane.pending_bit_flips = 0
            lane.open.set()
        for wire in list(self._connections):
            if wire.is_half_open:
                wire.abort()

    # -- connections -------------------------------------------------------------------------------------------------

    def _on_accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tasks.start(self._serve(reader, writer), name=f"link-{self.name}")

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        wire = _ProxiedConnection(self, reader, writer)
        self._connections[wire] = None
        try:
            await wire.run()
        finally:
            self._connections.pop(wire)
            wire.close()

    async def forward(self, data: bytes, direction: Direction, writer: asyncio.StreamWriter) -> bool:
        """Forward `data`, applying the link's faults. Return False if the connection must be closed."""
        lane = self._directions[direction]
        if self.delay:
            await asyncio.sleep(self.delay)
        if self.bytes_per_second is not None:
            await asyncio.sleep(len(data) / self.bytes_per_second)
        await lane.open.wait()
        if writer.is_closing():
            return False
        if lane.pending_bit_flips:
            lane.pending_bit_flips -= 1
            at = self._random.randrange(len(data))
            data = data[:at] + bytes([data[at] ^ 1 << self._random.randrange(8)]) + data[at + 1 :]
        if lane.pending_truncations:
            lane.pending_truncations -= 1
            writer.write(data[: len(data) // 2])
            await writer.drain()
            return False
        writer.write(data)
        await writer.drain()
        return True

    @property
    def chunk_bytes(self) -> int:
        """The maximum number of bytes to forward at a time."""
        return CHUNK_BYTES if self.bytes_per_second is None else THROTTLED_CHUNK_BYTES


class _ProxiedConnection:
    """One proxied connection, which consists of a socket to the client and a socket to the server."""

    def __init__(self, link: Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.is_half_open = False
        self._link = link
        self._client_streams = reader, writer
        self._server_streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._finished = asyncio.Event()

    async def run(self) -> None:
        """Forward data in both directions until either end closes or a fault breaks the connection."""
        target = self._link.target
        try:
            far = self._server_streams = await asyncio.open_connection(target.host, target.port, limit=CHUNK_BYTES)
        except OSError:
            self.abort()
            return
        async with asyncio.TaskGroup() as tasks:
            pumps = [
                tasks.create_task(self._pump(self._client_streams[0], far[1], Direction.FORWARD)),
                tasks.create_task(self._pump(far[0], self._client_streams[1], Direction.BACKWARD)),
            ]
            await self._finished.wait()
            for pump in pumps:
                pump.cancel()

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: Direction) -> None:
        try:
            while data := await reader.read(self._link.chunk_bytes):
                is_whole = self.is_half_open or await self._link.forward(data, direction, writer)
                if not is_whole and not self.is_half_open:  # it may have become half open during the await
                    break
        except OSError:
            pass  # one end has closed
        if not self.is_half_open or direction is Direction.FORWARD:
            self._finished.set()

    def make_half_open(self) -> None:
        """Reset the connection to the server without notifying the client."""
        if self._server_streams is not None:
            self.is_half_open = True
            self._server_streams[1].transport.abort()

    def close(self) -> None:
        """Close both ends after flushing their buffered data."""
        self._client_streams[1].close()
        if self._server_streams is not None:
            self._server_streams[1].close()

    def abort(self) -> None:
        """Reset both ends."""
        self._finished.set()
        self._client_streams[1].transport.abort()
        if self._server_streams is not None:
            self._server_streams[1].transport.abort()
