"""Connections to servers, shared by the clients of one event loop.

Each client has a `Channel`, which it uses like a connection of its own. The frames that all clients send in one
event-loop iteration go out in one write, which costs the server one read and one iteration. A process with many
sessions therefore costs both sides little more than one busy session. For a client that does not share its connection,
the overhead is one function call. When the send buffer is full, the clients are served round-robin, and keep-alives go
first.

Each response is routed to the channel that sent the request, by its session id, registration nonce or request number.
LEADER notices go to all channels, and the latest notice is replayed to channels that are added later.

Source: protocol §5; docs/decisions/0007-the-block-is-the-unit.md.
"""

import asyncio
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from struct import Struct as struct_Struct
from struct import error as StructError  # noqa: N812  # a class
from weakref import WeakValueDictionary

from msgspec import Struct

from copycat.errors import CopycatError, ProtocolError, TransportError
from copycat.io.transport.connection import FairQueue, FramedConnection
from copycat.io.transport.tap import Tap
from copycat.io.transport.tcp import TcpTransport
from copycat.io.transport.transport import Connection, TlsSource, Transport
from copycat.raft.client.in_flight import HELLO
from copycat.raft.protocol.members import decode_hello
from copycat.raft.protocol.wire import (
    HEADER_KEEP_ALIVE,
    HEADER_KEPT,
    HEADER_REGISTERED,
    KEPT_SESSION,
    REQUEST_BITS,
    Tag,
    instead_of,
)
from copycat.util.address import Address

_log = logging.getLogger(__name__)

TOGETHER_BYTES_MAX = 16 * 1024
"""The frames of one event-loop iteration are coalesced into one write, up to this many bytes.

Beyond that, the connection is flushed to find out whether it can accept more.
"""

KEPT_MAX = 1000

TOGETHER_SECONDS = 0.05
"""How long a keep-alive that is not urgent is delayed, so that it can share a frame with those of other clients."""

CHANNELS_MAX = 1 << (63 - REQUEST_BITS)
"""The maximum number of channels over a connection's lifetime. Each channel needs its own range of request numbers."""

_NUMBER = struct_Struct("<Q")

ChannelHandler = Callable[[list[bytes]], object]
"""A callback that receives the frames that arrived together on a channel."""

_KEEP_ALIVE = int(Tag.KEEP_ALIVE)
_REGISTER = int(Tag.REGISTER)
_UNREGISTER = int(Tag.UNREGISTER)
_LEADER = bytes([Tag.LEADER])
_KEPT = bytes([Tag.KEPT])
_NOTED = frozenset({_LEADER, bytes([Tag.REGISTERED])})
_ONE_KEPT = HEADER_KEPT.pack(Tag.KEPT, 1)
_ONE_KEPT_SIZE = HEADER_KEPT.size + KEPT_SESSION.size
_OF_SESSIONS = frozenset({Tag.RESULTS, Tag.REJECTED, Tag.ENDED, Tag.EVENTS, Tag.EVENTS_PART})
_OF_REQUESTS = frozenset({Tag.ANSWER, Tag.QUERY_REFUSED})


class Carried(Struct, frozen=True):
    """A sample of a connection's traffic counters, used to detect whether a transfer is making progress.

    Attributes:
        received_bytes: The number of bytes received so far.
        acknowledged_bytes: A counter that grows as the peer acknowledges sent bytes.
        is_receiving: Whether a frame has partly arrived.
        is_sending: Whether the peer has yet to acknowledge some sent data.
        round_trip: An upper bound on the time that an acknowledgement takes, in seconds, or 0 if it is unknown.
    """

    received: int = 0
    heard: int = 0
    is_receiving: bool = False
    is_sending: bool = False
    round_trip: float = 0.0

    def goes_on(self, before: "Carried") -> bool:
        """Return whether a transfer is still in progress and has advanced since the sample `before`."""
        return (self.is_receiving and self.received > before.received) or (
            self.is_sending and self.heard > before.heard
        )


class Channel(Struct, eq=False):
    """One client's view of a connection that it may share with other clients.

    Attributes:
        handler: Receives the channel's frames until the channel is closed.
        on_close: Callbacks that run once when the connection is lost, with the error if there was one. They do not run
            after `close`.
        on_writable: Callbacks that run whenever `writable` becomes True again.
        has_leader_notice: Whether the channel has received a LEADER frame.
        routing_keys: The session ids and registration nonces whose responses go to this channel.
    """

    shared: "SharedConnection"
    number: int
    handler: ChannelHandler
    on_close: list[Callable[[Exception | None], object]] = []
    on_writable: list[Callable[[], object]] = []
    is_closed: bool = False
    is_told: bool = False
    names: list[int | bytes] = []

    @property
    def first_request(self) -> int:
        """The start of this channel's range of request numbers."""
        return self.number << REQUEST_BITS

    @property
    def peer_hello(self) -> bytes:
        """The hello message that the server sent in the handshake."""
        return self.shared.connection.peer_hello

    @property
    def writable(self) -> bool:
        """False while this channel's frames are queued for buffer space. Only keep-alives should be sent then."""
        return self not in self.shared.queue.lines

    @property
    def flow(self) -> Carried:
        """The traffic counters of the underlying connection, which include the traffic of other clients."""
        return self.shared.flow

    def send(self, frames: list[bytes]) -> None:
        """Send frames in order: immediately, or at the end of this loop iteration if the connection is shared.

        Frames that do not fit in the send buffer are queued. A leader notice drops the queue, because each client then
        resends its unanswered requests.
        """
        if not self.is_closed:
            self.shared.send(self, frames)

    def send_when_convenient(self, keep_alive: bytes) -> None:
        """Send a keep-alive after a short delay, in one frame with the keep-alives of other clients."""
        if not self.is_closed:
            self.shared.send_when_convenient(self, keep_alive)

    def close(self) -> None:
        """Close the channel. When its last channel is closed, the connection is closed cleanly."""
        if not self.is_closed:
            self.is_closed = True
            self.shared.leave(self)

    def abandon(self) -> None:
        """Close the channel, and stop new clients from using the connection, which the server may have lost."""
        self.shared.is_in_doubt = True
        self.close()


class SharedConnection:
    """Multiplexes the channels of several clients over one connection. `attach` sets `connection` after dialling."""

    def __init__(self, on_end: Callable[["SharedConnection"], object], turn_end: "TurnEnd") -> None:
        self._turn_end = turn_end
        self.connection: Connection
        self.queue: FairQueue
        self.is_in_doubt = False
        self._on_end = on_end
        self._channels: dict[int, Channel] = {}
        self._owners: dict[int | bytes, Channel] = {}  # keyed by session id or registration nonce
        # The channels whose `on_writable` callbacks must run once all their queued frames have been sent.
        self._waiting: dict[Channel, None] = {}
        self._next_number = 0
        self._notice = b""  # the latest LEADER frame
        self._kept: list[bytes] = []  # the bodies, without headers
        self._alarm: asyncio.TimerHandle | None = None
        self._heartbeat: Heartbeat | None = None
        self._tap: Tap | None = None
        self.may_have_tap = True  # until an attempt to borrow the socket fails

    def begin(self, connection: Connection) -> None:
        """Start using a newly established connection."""
        self.connection = connection
        if isinstance(connection, FramedConnection):
            # An oversized response then fails only the call that requested it.
            connection.replace_large(instead_of)
            if _takes_parts(connection):
                connection.send_ahead_little()
                self._heartbeat = Heartbeat(connection, self._close_tap)
        self.queue = FairQueue(connection, together=TOGETHER_BYTES_MAX)
        connection.on_close.append(self._closed)
        connection.on_writable.append(self._writable)

    @property
    def flow(self) -> Carried:
        """The connection's traffic counters. They are all zero if the transport does not report them."""
        connection = self.connection
        if not isinstance(connection, FramedConnection):
            return Carried()
        received = connection.received_bytes
        is_receiving = connection.is_receiving
        # With a server of an older release, only the number of unsent bytes is known.
        if (window := connection.window) is None:
            return Carried(received, -connection.buffered_bytes, is_receiving, connection.buffered_bytes > 0)
        return Carried(received, window.heard, is_receiving, window.is_awaited, window.round_trip)

    @property
    def takes_more(self) -> bool:
        """Whether another client may add a channel to this connection."""
        return not (self.is_in_doubt or self.connection.is_closed or self._next_number == CHANNELS_MAX)

    def tap(self) -> Tap | None:
        """Return the object through which other threads can use the socket directly.

        Return None unless the connection is idle, has a real socket, and serves only one client.
        """
        connection = self.connection
        if self._tap is None and self.may_have_tap:
            with suppress(OSError):
                self._tap = Tap(connection) if isinstance(connection, FramedConnection) else None
            self.may_have_tap = self._tap is not None
        is_alone = len(self._channels) == 1 and not (self._kept or self.queue.lines)
        return self._tap if is_alone and self._tap is not None and self._tap.may_open else None

    def _close_tap(self) -> None:
        if self._tap is not None:
            self._tap.close()

    def join(self, handler: ChannelHandler) -> Channel:
        """Create a channel on this connection. `handler` is not called before the next event-loop iteration."""
        self._close_tap()
        channel = self._channels[self._next_number] = Channel(self, self._next_number, handler)
        self._next_number += 1
        if self.connection.is_closed:
            channel.is_closed = True
        elif self._notice:
            asyncio.get_running_loop().call_soon(self._tell, channel)
        return channel

    def _tell(self, channel: Channel) -> None:
        if not channel.is_closed and not channel.is_told:
            channel.is_told = True
            channel.handler([self._notice])

    def leave(self, channel: Channel) -> None:
        """Remove a closed channel, and close the connection if no channel remains."""
        self._close_tap()
        self._channels.pop(channel.number, None)
        self._disown(channel)
        self._waiting.pop(channel, None)
        for frame in self.queue.forget(channel):
            if frame[0] == _UNREGISTER:
                # Still end the session, although the frames that were queued before this one are dropped.
                self.connection.send(frame)
        if not self._channels:
            self._ended()
            self.connection.close()

    def send(self, channel: Channel, frames: list[bytes]) -> None:
        """Send a channel's frames, and remember which sessions and registrations belong to this channel."""
        connection = self.connection
        queue = self.queue
        first = frames[0]
        if self._kept:
            # A client's frames must not overtake its own deferred keep-alive.
            self._send_kept()
        if first[0] == _KEEP_ALIVE:  # a session's first frame on any connection
            self._own(_NUMBER.unpack_from(first, HEADER_KEEP_ALIVE.size)[0], channel)
            if queue.lines or not connection.writable:
                # The keep-alive may overtake this channel's queued frames too, because they do not depend on it.
                connection.send(first)
                if len(frames) == 1:
                    return
                frames = frames[1:]
        elif first[0] == _REGISTER:
            if first[1:17] not in self._owners:
                self._disown(channel)  # the previous session has ended
            self._own(first[1:17], channel)
        is_alone = len(self._channels) == 1
        if len(frames) > 1 or not queue.passes(first):
            queue.send(channel, frames)
            if channel in queue.lines:
                self._waiting[channel] = None
        else:
            connection.send(first)  # the common case
        if is_alone or connection.buffered_bytes > TOGETHER_BYTES_MAX:
            connection.flush()

    def send_when_convenient(self, channel: Channel, keep_alive: bytes) -> None:
        """Send a keep-alive. On a shared connection, delay it briefly to combine it with those of other clients."""
        if len(self._channels) == 1:
            self.send(channel, [keep_alive])
            return
        self._kept.append(keep_alive[HEADER_KEEP_ALIVE.size :])
        if self._alarm is None:
            self._alarm = asyncio.get_running_loop().call_later(TOGETHER_SECONDS, self._send_kept)

    def _send_kept(self) -> None:
        kept, self._kept = self._kept, []
        if self._alarm is not None:
            self._alarm.cancel()
            self._alarm = None
        for at in range(0, len(kept), KEPT_MAX):
            some = kept[at : at + KEPT_MAX]
            self.connection.send(HEADER_KEEP_ALIVE.pack(Tag.KEEP_ALIVE, len(some)) + b"".join(some))

    def _own(self, name: int | bytes, channel: Channel) -> None:
        if name not in self._owners:
            self._owners[name] = channel
            channel.names.append(name)

    def _disown(self, channel: Channel) -> None:
        for name in channel.names:
            self._owners.pop(name, None)
        channel.names.clear()

    def on_frames(self, _connection: Connection, frames: list[bytes]) -> None:
        """Route incoming frames to their channels, calling each channel's handler once with all of its frames."""
        channels = self._channels
        if len(channels) == 1 and _NOTED.isdisjoint([frame[:1] for frame in frames]):
            (alone,) = channels.values()
            alone.handler(frames)
            return
        shares: dict[Channel, list[bytes]] = {}
        for frame in frames:
            tag = frame[:1]
            if tag == _LEADER:
                self._notice = frame
                # The notice may arrive with the server's hello, before `attach` has created the queue.
                if channels:
                    self.queue.forget_all()  # the clients resend these frames
                for channel in channels.values():
                    channel.is_told = True
                    shares.setdefault(channel, []).append(frame)
            elif tag == _KEPT and len(frame) > _ONE_KEPT_SIZE:
                self._share_kept(frame, shares)
            elif (owner := self._owner_of(frame)) is not None:
                shares.setdefault(owner, []).append(frame)
        self._turn_end.hold()
        try:
            for channel, its in shares.items():
                if not channel.is_closed:
                    channel.handler(its)
        finally:
            self._turn_end.release()

    def _owner_of(self, frame: bytes) -> Channel | None:
        """Return the channel that a frame belongs to, or None if that channel has been closed.

        An unknown or malformed frame goes to an arbitrary channel, whose session rejects it.
        """
        tag = frame[0] if frame else 0
        try:
            if tag in _OF_SESSIONS:
                return self._owners.get(_NUMBER.unpack_from(frame, 1)[0])
            if tag in _OF_REQUESTS:
                return self._channels.get(_NUMBER.unpack_from(frame, 1)[0] >> REQUEST_BITS)
            if tag == Tag.KEPT:
                return self._owners.get(_NUMBER.unpack_from(frame, HEADER_KEPT.size)[0])
            if tag == Tag.REGISTERED:
                _, nonce, session, _, _ = HEADER_REGISTERED.unpack_from(frame)
                if (owner := self._owners.get(nonce)) is not None:
                    self._own(session, owner)
                return owner
            if tag == Tag.REGISTER_REFUSED:
                return self._owners.get(frame[1:17])
        except StructError:  # the frame is too short for its tag
            pass
        return next(iter(self._channels.values()), None)

    def _share_kept(self, frame: bytes, shares: dict[Channel, list[bytes]]) -> None:
        """Split a KEPT frame that confirms several sessions into one frame for each session's channel."""
        body = frame[HEADER_KEPT.size :]
        for at in range(0, len(body), KEPT_SESSION.size):
            one = _ONE_KEPT + body[at : at + KEPT_SESSION.size]
            if (owner := self._owner_of(one)) is not None:
                shares.setdefault(owner, []).append(one)

    def _writable(self, _connection: Connection) -> None:
        self.queue.send_waiting()
        for channel in [each for each in self._waiting if each.writable]:
            del self._waiting[channel]
            for callback in channel.on_writable:
                callback()

    def _ended(self) -> None:
        self._on_end(self)
        if self._heartbeat is not None:
            self._heartbeat.stop()
        self._send_kept()  # on a closed connection, this only cancels the timer

    def _closed(self, _connection: Connection, error: Exception | None) -> None:
        self._ended()
        channels, self._channels = self._channels, {}
        for channel in channels.values():
            if channel.is_closed:
                continue  # a callback of another channel has closed it
            channel.is_closed = True
            for callback in channel.on_close:
                callback(error)


def _takes_parts(connection: Connection) -> bool:
    try:
        return decode_hello(connection.peer_hello).parts
    except ProtocolError:
        return False  # the connector reports it


# -- pools -------------------------------------------------------------------------------------------------------------


class ConnectionPool:
    """The connections that the clients with the same event loop and transport share, one for each server.

    Args:
        transport: Used to dial servers.
        is_owned: Whether the pool closes the transport when its last client is removed.
    """

    def __init__(self, transport: Transport, *, is_owned: bool = False) -> None:
        self.transport = transport
        self.is_closed = False
        self._is_owned = is_owned
        self._loop = asyncio.get_running_loop()
        self.turn_end = TurnEnd(self._loop)
        self.contact = Contact()
        self._users = 0
        self._open: dict[Address, SharedConnection] = {}
        self._dialling: dict[Address, asyncio.Future[CopycatError | None]] = {}

    def enter(self) -> None:
        """Record that another client uses this pool."""
        self._users += 1

    async def leave(self) -> None:
        """Record that a client has stopped using this pool. After the last client, close an owned transport."""
        self._users -= 1
        if not self._users and self._is_owned:
            self.is_closed = True
            await self.transport.close()

    async def connect(self, address: Address, handler: ChannelHandler, *, timeout: float) -> Channel:
        """Return a new channel to the server at `address`, dialling it if there is no usable connection.

        Errors of `Transport.connect` are raised in every client that is waiting for the same dial.

        Args:
            timeout: The time limit for dialling, in seconds.
        """
        while (shared := self._open.get(address)) is None or not shared.takes_more:
            if (dialling := self._dialling.get(address)) is None:
                shared = await self._dial(address, timeout)
                break
            if (error := await asyncio.shield(dialling)) is not None:
                raise error
        return shared.join(handler)

    async def _dial(self, address: Address, timeout: float) -> SharedConnection:
        shared = SharedConnection(lambda ended: self._forget(address, ended), self.turn_end)
        dialled = self._dialling[address] = self._loop.create_future()
        failure: CopycatError | None = None
        try:
            shared.begin(await self.transport.connect(address, HELLO, shared.on_frames, timeout=timeout))
            self._open[address] = shared
            return shared
        except CopycatError as error:
            failure = error
            raise
        finally:
            del self._dialling[address]
            # The result is also None if the dialling client was cancelled. Another client then dials.
            dialled.set_result(failure)

    def _forget(self, address: Address, ended: SharedConnection) -> None:
        if self._open.get(address) is ended:
            del self._open[address]


_pools: "WeakValueDictionary[tuple[int, int, object], ConnectionPool]" = WeakValueDictionary()
"""The connection pools, keyed by the id of the event loop, the id of the transport, and `tls`.

The ids cannot be reused while a pool exists, because the pool refers to both objects.
"""


def pool_of(transport: Transport | None, tls: TlsSource | None = None) -> ConnectionPool:
    """Return the connection pool for the running event loop and `transport`, creating it if necessary.

    Clients whose `transport` is None share a TCP pool if they have the same `tls`.

    Raises:
        ConfigurationError: If `tls` cannot be used.
    """
    key = (id(asyncio.get_running_loop()), id(transport), os.fspath(tls) if isinstance(tls, os.PathLike) else tls)
    pool = _pools.get(key)
    if pool is None or pool.is_closed:
        is_owned = transport is None
        dials = TcpTransport(tls=tls) if transport is None else transport
        pool = _pools[key] = ConnectionPool(dials, is_owned=is_owned)
    return pool


class TurnEnd:
    """Runs callbacks after all other work that is currently ready on the event loop.

    All clients of a pool share one event-loop callback for this.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._callbacks: list[Callable[[], object]] = []
        self._is_held = False

    def call(self, callback: Callable[[], object]) -> None:
        """Run `callback` once, after the work that is currently ready on the event loop."""
        self._callbacks.append(callback)
        if len(self._callbacks) == 1 and not self._is_held:
            self._loop.call_soon(self._run)

    def hold(self) -> None:
        """Postpone the callbacks until `release`, while responses are dispatched to several clients.

        Otherwise, the calls that follow the first client's response would be sent separately from the rest.
        """
        self._is_held = True

    def release(self) -> None:
        """Schedule the callbacks that were postponed by `hold`."""
        self._is_held = False
        if self._callbacks:
            self._loop.call_soon(self._run)

    def _run(self) -> None:
        callbacks, self._callbacks = self._callbacks, []
        for callback in callbacks:
            try:
                callback()
            except Exception as error:  # must not affect other clients
                self._loop.call_exception_handler({"message": "a client could not send", "exception": error})


# -- silence -----------------------------------------------------------------------------------------------------------

SILENT_SECONDS = 2.0
"""How long a server may be silent before the client pings it or logs a loss of contact.

Shorter gaps are normal: after any server restart, a client needs a moment to find another server.
"""

ANSWER_SECONDS = 2.0
"""How long the client waits for the response to a ping, in addition to the round-trip time."""


class Heartbeat:
    """Detects that an idle connection is dead, by pinging the server. It runs until `stop` is called.

    A client that waits for a lock only listens, and if its session timeout is long, its keep-alives are rare. So
    whenever the server has been silent for a while, one ping is sent on behalf of all clients of the connection.
    Sessions with the usual timeout send enough keep-alives that this never happens. The server must be recent enough to
    respond to pings.

    Args:
        reclaim_socket: Takes the socket back from threads that use it in direct mode.
    """

    def __init__(self, connection: FramedConnection, close_tap: Callable[[], object]) -> None:
        self._connection = connection
        self._close_tap = close_tap
        self._received = connection.received_bytes
        self._is_asked = False
        self._timer = asyncio.get_running_loop().call_later(SILENT_SECONDS, self._look)

    def stop(self) -> None:
        """Stop monitoring the connection."""
        self._timer.cancel()

    def _look(self) -> None:
        # After a stall, the event loop reads the data waiting in its sockets before it runs this timer.
        connection = self._connection
        is_silent = connection.received_bytes == self._received
        if is_silent and self._is_asked:
            connection.abort(TransportError(f"{connection.remote}: silent for {SILENT_SECONDS + ANSWER_SECONDS:g} s"))
            return
        if is_silent:
            self._close_tap()
            connection.ask()
        self._received = connection.received_bytes
        self._is_asked = is_silent
        seconds = ANSWER_SECONDS + connection.round_trip if is_silent else SILENT_SECONDS
        self._timer = asyncio.get_running_loop().call_later(seconds, self._look)


class Contact:
    """Logs when contact with the cluster is lost and when it is restored, once for all clients of a pool.

    Times are in seconds, on the event loop's clock.
    """

    def __init__(self) -> None:
        self._lost_at: float | None = None

    def lost(self, since: float, now: float, why: str) -> None:
        """Log that the cluster is unreachable, unless that has already been logged.

        Args:
            since: The time since which no server has confirmed the client's session.
            why: Which servers were tried, and why each attempt failed.
        """
        if self._lost_at is None:
            self._lost_at = since
            _log.warning("no contact with the cluster for %.1f s: %s", now - since, why, extra={"why": why})

    def found(self, now: float, server: str) -> None:
        """Log that contact with the cluster is restored, if its loss was logged. `server` names the new server."""
        if self._lost_at is not None:
            _log.warning("in contact with the cluster again after %.1f s: %s", now - self._lost_at, server)
            self._lost_at = None
