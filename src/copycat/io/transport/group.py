"""The connections of one listener or one dialling loop: their limits, their counters, and how they are closed
together.
"""

import asyncio
import contextlib
import logging
import threading
from typing import Protocol

from msgspec import Struct

from copycat.errors import ClosedError, ConfigurationError, ProtocolError, TooLargeError, TransportError
from copycat.io.transport.frame import MAX_FRAME, MAX_GREETING
from copycat.io.transport.transport import Connection, TransportStatistics
from copycat.util.address import Address
from copycat.util.open_files import is_short_of_descriptors

_log = logging.getLogger(__name__)

SHUTDOWN_GRACE = 1.0
COMPLAINT_INTERVAL = 60.0
COMPLAINTS_MAX = 1024

FRAME_SECONDS = 30.0
PROGRESS_BYTES = 16 << 10
"""A caller has FRAME_SECONDS to complete a frame, and the time starts again after each PROGRESS_BYTES of it."""

OUT_OF_FILES = "too many connections to all ports together: let the process that listens open more files (ulimit -n)"


class GroupedConnection(Protocol):
    """A connection as its group sees it."""

    is_established: bool
    is_to_be_flushed: bool  # at the end of this turn, unless `flush` is called before
    received_bytes: int

    @property
    def is_receiving(self) -> bool:
        """Whether a frame has begun to arrive and is not whole yet."""

    def break_off(self, error: TransportError) -> None:
        """Close the connection gracefully after a protocol error of the peer."""

    def flush(self) -> None:
        """Write what was sent, if anything was."""

    def close(self) -> None:
        """Close in order."""

    def abort(self, error: Exception | None = None) -> None:
        """Drop it now."""


class Limits(Struct, frozen=True, kw_only=True):
    """Bounds of a connection: sizes in bytes, `handshake_timeout` in seconds."""

    max_frame: int = MAX_FRAME
    max_buffered: int = 64 * 1024 * 1024
    max_connections: int = 10_000
    handshake_timeout: float = 5.0

    def __post_init__(self) -> None:
        for name in ("max_frame", "max_buffered", "max_connections", "handshake_timeout"):
            if getattr(self, name) <= 0:
                raise ConfigurationError(f"{name} must be positive, not {getattr(self, name)}")
        if self.max_frame > 0xFFFF_FFFF:
            raise ConfigurationError(f"max_frame must fit 32 bits; {self.max_frame} does not")


class ConnectionGroup:
    """The connections of one listener, or those dialled from one loop, and their counters.

    Args: limits: The limits of the group and of each connection.

    Args:
        extra_descriptors: How many of the descriptors that are kept for files and members its connections may take.
    """

    def __init__(self, limits: Limits, extra_descriptors: int = 0) -> None:
        self.limits = limits
        self._extra_descriptors = extra_descriptors
        self.crowded = f"too many connections (limit {limits.max_connections})"  # what a caller hears beyond that
        self.loop = asyncio.get_running_loop()
        self.connections: dict[GroupedConnection, None] = {}  # in order, so that they end alike each time
        # For callers that are in the middle of a frame: the timer, and the `received_bytes` at which it starts again.
        self.frame_deadlines: dict[GroupedConnection, tuple[asyncio.TimerHandle, int]] = {}
        self.accepted = self.refused = self.dialled = 0
        self.frames_in = self.frames_out = 0
        self.bytes_in = self.bytes_out = 0
        self.protocol_errors = 0
        self.unnamed = 0
        self.is_closed = False
        self._to_be_flushed: list[GroupedConnection] = []
        self._complained: dict[str, float] = {}
        self._emptied: asyncio.Future[None] | None = None

    def statistics(self) -> TransportStatistics:
        return TransportStatistics(
            connections_open=sum(connection.is_established for connection in list(self.connections)),
            connections_accepted=self.accepted,
            connections_refused=self.refused,
            connections_dialled=self.dialled,
            frames_in=self.frames_in,
            frames_out=self.frames_out,
            bytes_in=self.bytes_in,
            bytes_out=self.bytes_out,
            protocol_errors=self.protocol_errors,
            connections_unnamed=self.unnamed,
        )

    def why_full(self, descriptor: int) -> str | None:
        """Return why the connection that was just added, with this descriptor, must be refused; None to accept it."""
        count = len(self.connections)
        if count > self.limits.max_connections:
            return self.crowded
        extra = self._extra_descriptors
        return OUT_OF_FILES if is_short_of_descriptors(descriptor - extra, count - 1) else None

    def limit_frame_time(self, connection: GroupedConnection, *, has_completed_frame: bool) -> None:
        """Start, restart or end the time that a caller has for the rest of a frame, after it has sent some bytes."""
        if (deadline := self.frame_deadlines.get(connection)) is not None:
            if connection.is_receiving and not has_completed_frame and connection.received_bytes < deadline[1]:
                return
            self._cancel_frame_deadline(connection)
        if connection.is_receiving:
            timer = self.loop.call_later(FRAME_SECONDS, self._on_frame_deadline, connection)
            self.frame_deadlines[connection] = (timer, connection.received_bytes + PROGRESS_BYTES)

    def _on_frame_deadline(self, connection: GroupedConnection) -> None:
        connection.break_off(ProtocolError(f"did not finish a frame within {FRAME_SECONDS:g} s"))

    def _cancel_frame_deadline(self, connection: GroupedConnection) -> None:
        if (deadline := self.frame_deadlines.pop(connection, None)) is not None:
            deadline[0].cancel()

    def count_unnamed(self, connection: Connection) -> None:
        """This one has shown no certificate, and was taken because that is optional."""

        def uncount(_connection: Connection, _error: Exception | None) -> None:
            self.unnamed -= 1

        self.unnamed += 1
        connection.on_close.append(uncount)

    def flush_soon(self, connection: GroupedConnection) -> None:
        """At the end of this turn of the loop, once for all connections that have sent something."""
        if not self._to_be_flushed:
            self.loop.call_soon(self._flush)
        self._to_be_flushed.append(connection)

    def _flush(self) -> None:
        connections, self._to_be_flushed = self._to_be_flushed, []
        for connection in connections:
            if not connection.is_to_be_flushed:
                continue  # it was, meanwhile
            try:
                connection.flush()
            except Exception as error:  # costs this connection alone
                _log.exception("a connection could not be written to: %r", error)
                connection.abort(error)

    def discard(self, connection: GroupedConnection) -> None:
        self.connections.pop(connection, None)
        self._cancel_frame_deadline(connection)
        if not self.connections and self._emptied is not None and not self._emptied.done():
            self._emptied.set_result(None)

    def complain(self, host: str, remote: str, reason: str) -> None:
        """Log a peer's offence once a minute per host, so that a port scan does not fill the disk."""
        now = self.loop.time()
        if now - self._complained.get(host, -COMPLAINT_INTERVAL) < COMPLAINT_INTERVAL:
            return
        if len(self._complained) >= COMPLAINTS_MAX:
            self._complained.clear()
        self._complained[host] = now
        _log.warning("connection dropped: %s %s", remote, reason, extra={"remote": remote, "reason": reason})

    def close_nowait(self) -> None:
        """Begin to close every connection; those still on their way are dropped as they arrive."""
        self.is_closed = True
        for connection in list(self.connections):
            connection.close()

    async def close(self) -> None:
        """Close every connection in order, and abort those that take longer than SHUTDOWN_GRACE."""
        self.close_nowait()
        if not self.connections:
            return
        self._emptied = self.loop.create_future()
        await asyncio.wait([self._emptied], timeout=SHUTDOWN_GRACE)
        for connection in list(self.connections):
            connection.abort()
        if self.connections:
            await asyncio.wait([self._emptied], timeout=SHUTDOWN_GRACE)


class GroupedServer:
    """The base of all servers: an open listener, and the group of the connections that it accepted."""

    def __init__(self, transport: "GroupedTransport", address: Address, group: ConnectionGroup) -> None:
        self.address = address
        self._transport = transport
        self._group = group

    def statistics(self) -> TransportStatistics:
        """A snapshot of the counters."""
        return self._group.statistics()

    def stop_listening(self) -> None:
        """Take no more callers. Harmless when repeated."""
        raise NotImplementedError

    def close_nowait(self) -> None:
        """Begin to close, without waiting for the end of it."""
        self.stop_listening()
        self._group.close_nowait()

    async def close(self) -> None:
        """Stop listening and close every connection accepted here. Harmless when repeated."""
        self.close_nowait()
        await self._group.close()
        self._transport.remove_server(self)


class GroupedTransport:
    """The base of all transports: it keeps the servers and connections they made, by event loop.

    A transport may be shared by an application and the replica it embeds, which has its own loop in its own
    thread. So dialled connections are grouped by loop, and the lock guards only the tables of groups and servers.
    """

    def __init__(self, limits: Limits) -> None:
        self.max_frame = limits.max_frame  # the largest it sends, in bytes
        self._limits = limits
        self._lock = threading.Lock()
        self._dialled: dict[asyncio.AbstractEventLoop, ConnectionGroup] = {}
        self._listening: dict[GroupedServer, ConnectionGroup] = {}
        self._past = TransportStatistics()  # of groups that are gone
        self._closed = False

    def statistics(self) -> TransportStatistics:
        """A snapshot of the counters of everything this transport made."""
        with self._lock:
            groups = [*self._dialled.values(), *self._listening.values()]
            total = self._past
        for group in groups:
            total += group.statistics()
        return total

    async def close(self) -> None:
        """Close everything this transport made. Harmless when repeated.

        Asks connections on other event loops to close, and does not wait for them.
        """
        self._closed = True
        here = asyncio.get_running_loop()
        with self._lock:
            groups = list(self._dialled.values())
            opened: list[tuple[GroupedServer | ConnectionGroup, ConnectionGroup]] = [*self._listening.items()]
        for each, group in [*opened, *zip(groups, groups, strict=True)]:
            if group.loop is here:
                await each.close()
            else:
                with contextlib.suppress(RuntimeError):  # that loop is closed, and its connections with it
                    group.loop.call_soon_threadsafe(each.close_nowait)

    def dialling_group(self, hello: bytes) -> ConnectionGroup:
        """The group of connections dialled from the running loop, for a dial with this hello."""
        self.check_open()
        if len(hello) > min(MAX_GREETING, self._limits.max_frame):
            raise too_large(len(hello), min(MAX_GREETING, self._limits.max_frame))
        loop = asyncio.get_running_loop()
        with self._lock:
            group = self._dialled.get(loop)
            if group is None:
                for gone in [other for other in self._dialled if other.is_closed()]:
                    self._past += self._dialled.pop(gone).statistics()
                group = self._dialled[loop] = ConnectionGroup(self._limits)
        return group

    def add_server(self, server: GroupedServer, group: ConnectionGroup) -> None:
        with self._lock:
            self._listening[server] = group

    def remove_server(self, server: GroupedServer) -> None:
        with self._lock:
            group = self._listening.pop(server, None)
            if group is not None:
                self._past += group.statistics()

    def check_open(self) -> None:
        if self._closed:
            raise ClosedError("the transport is closed")


def too_large(size: int, limit: int) -> TooLargeError:
    """The refusal of a frame of `size` bytes."""
    return TooLargeError(f"a frame of {size} bytes exceeds the limit of {limit}", size_bytes=size, limit_bytes=limit)
