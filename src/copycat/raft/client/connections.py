"""Connections to servers, shared by the clients of one event loop.

Each client has a `Channel`, which it uses like a connection of its own. The frames that all clients send in one
event-loop iteration go out in one write, so the server needs only one read. Many sessions in one process therefore cost
little more than one busy session. If a connection has only one client, the channel adds just one function call.

When the send buffer is full, the clients take turns, and keep-alives go first.

Each response is routed to the channel that sent the request. The channel is found by session id, registration nonce or
request number. Leader notices go to all channels, and a new channel receives the latest notice.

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

from copycat.errors import CopycatError, TransportError
from copycat.io.transport.borrowed_socket import BorrowedSocket
from copycat.io.transport.connection import FairQueue, FramedConnection
from copycat.io.transport.tcp import TcpTransport
from copycat.io.transport.transport import Connection, TlsSource, Transport
from copycat.raft.client.in_flight import HELLO
from copycat.raft.protocol.wire import (
    HEADER_KEEP_ALIVE,
    HEADER_KEEP_ALIVE_ACK,
    HEADER_REGISTERED,
    KEEP_ALIVE_ACK_ENTRY,
    REQUEST_BITS,
    Tag,
    oversized_frame_replacement,
)
from copycat.util.address import Address

_log = logging.getLogger(__name__)

COALESCE_BYTES_MAX = 16 * 1024
"""The maximum number of bytes that are buffered until the end of an event-loop iteration, to share one write.

Beyond this limit, the buffer is written immediately, so that the client notices early if the socket is full.
"""

SESSIONS_PER_KEEP_ALIVE_MAX = 1000

KEEP_ALIVE_DELAY_SECONDS = 0.05
"""How long a keep-alive that is not urgent is delayed, so that it can share a frame with those of other clients."""

CHANNELS_MAX = 1 << (63 - REQUEST_BITS)
"""The maximum number of clients that can ever join one shared connection.

The limit exists because each client's channel gets its own range of request numbers.
"""

_UINT64 = struct_Struct("<Q")

ChannelHandler = Callable[[list[bytes]], object]
"""A callback that receives the frames that arrived together on a channel."""

_KEEP_ALIVE = int(Tag.KEEP_ALIVE)
_REGISTER = int(Tag.REGISTER)
_UNREGISTER = int(Tag.UNREGISTER)
_LEADER_TAG = bytes([Tag.LEADER])
_KEEP_ALIVE_ACK_TAG = bytes([Tag.KEPT])
_TAGS_THAT_CHANGE_ROUTING_STATE = frozenset({_LEADER_TAG, bytes([Tag.REGISTERED])})
_SINGLE_KEEP_ALIVE_ACK_HEADER = HEADER_KEEP_ALIVE_ACK.pack(Tag.KEPT, 1)
_SINGLE_KEEP_ALIVE_ACK_BYTES = HEADER_KEEP_ALIVE_ACK.size + KEEP_ALIVE_ACK_ENTRY.size
_TAGS_ROUTED_BY_SESSION = frozenset({Tag.RESULTS, Tag.REJECTED, Tag.ENDED, Tag.EVENTS, Tag.EVENTS_PART})
_TAGS_ROUTED_BY_REQUEST = frozenset({Tag.ANSWER, Tag.QUERY_REFUSED})


class TrafficCounters(Struct, frozen=True):
    """A sample of a connection's traffic counters, used to detect whether a transfer is making progress.

    Attributes:
        received_bytes: The number of bytes received so far.
        acknowledged_bytes: A counter that grows as the peer acknowledges sent bytes.
        is_receiving: Whether a frame has partly arrived.
        is_sending: Whether the peer has yet to acknowledge some sent data.
        round_trip_seconds: An upper bound on the time that an acknowledgement takes, or 0 if it is unknown.
    """

    received_bytes: int = 0
    acknowledged_bytes: int = 0
    is_receiving: bool = False
    is_sending: bool = False
    round_trip_seconds: float = 0.0

    def has_progressed_since(self, before: "TrafficCounters") -> bool:
        """Return whether a transfer is still in progress and has advanced since the sample `before`."""
        return (self.is_receiving and self.received_bytes > before.received_bytes) or (
            self.is_sending and self.acknowledged_bytes > before.acknowledged_bytes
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
    has_leader_notice: bool = False
    routing_keys: list[int | bytes] = []

    @property
    def first_request_number(self) -> int:
        """The start of this channel's range of request numbers."""
        return self.number << REQUEST_BITS

    @property
    def peer_hello(self) -> bytes:
        """The hello message that the server sent in the handshake."""
        return self.shared.connection.peer_hello

    @property
    def writable(self) -> bool:
        """Whether the client may send more frames.

        This is False while earlier frames of this channel are waiting for space in the send buffer. The client should
        then send only keep-alives.
        """
        return self not in self.shared.queue.sender_queues

    @property
    def traffic(self) -> TrafficCounters:
        """The traffic counters of the underlying connection, which include the traffic of other clients."""
        return self.shared.traffic

    def send(self, frames: list[bytes]) -> None:
        """Send frames in order.

        If other clients share the connection, the frames are written at the end of this event-loop iteration.
        Otherwise, they are written immediately.

        Frames that do not fit in the send buffer wait in a queue. That queue is cleared when the server announces a
        leader, because every client then resends its unanswered requests.
        """
        if not self.is_closed:
            self.shared.send(self, frames)

    def send_deferred_keep_alive(self, keep_alive: bytes) -> None:
        """Send a keep-alive after a short delay, in one frame with the keep-alives of other clients."""
        if not self.is_closed:
            self.shared.send_deferred_keep_alive(self, keep_alive)

    def close(self) -> None:
        """Close the channel. If the underlying connection has no other channel, close the connection too."""
        if not self.is_closed:
            self.is_closed = True
            self.shared.remove_channel(self)

    def close_and_mark_suspect(self) -> None:
        """Close the channel, and mark the connection as possibly dead, so that no new client uses it."""
        self.shared.may_be_dead = True
        self.close()


class SharedConnection:
    """Multiplexes the channels of several clients over one connection.

    The object is created before the server is dialled. Call `attach` once the connection is established.
    """

    def __init__(self, on_end: Callable[["SharedConnection"], object], iteration_end: "IterationEndScheduler") -> None:
        self._iteration_end_scheduler = iteration_end
        self.connection: Connection
        self.queue: FairQueue
        self.may_be_dead = False
        self._remove_from_pool = on_end
        self._channels: dict[int, Channel] = {}
        self._channels_by_routing_key: dict[int | bytes, Channel] = {}  # keyed by session id or registration nonce
        # The channels whose `on_writable` callbacks must run once all their queued frames have been sent.
        self._blocked_channels: dict[Channel, None] = {}
        self._next_channel_number = 0
        self._leader_notice = b""  # the latest LEADER frame
        self._deferred_keep_alives: list[bytes] = []  # the bodies, without headers
        self._keep_alive_timer: asyncio.TimerHandle | None = None
        self._heartbeat: Heartbeat | None = None
        self._borrowed_socket: BorrowedSocket | None = None
        self.may_support_direct_mode = True  # until an attempt to borrow the socket fails

    def attach(self, connection: Connection) -> None:
        """Start using a newly established connection."""
        self.connection = connection
        if isinstance(connection, FramedConnection):
            # An oversized response then fails only the call that requested it.
            connection.set_oversized_frame_handler(oversized_frame_replacement)
            connection.enable_flow_control()
            self._heartbeat = Heartbeat(connection, self._reclaim_socket)
        self.queue = FairQueue(connection, flush_threshold_bytes=COALESCE_BYTES_MAX)
        connection.on_close.append(self._on_closed)
        connection.on_writable.append(self._on_writable)

    @property
    def traffic(self) -> TrafficCounters:
        """The connection's traffic counters. They are all zero if the transport does not report them."""
        connection = self.connection
        if not isinstance(connection, FramedConnection) or (window := connection.window) is None:
            return TrafficCounters()
        return TrafficCounters(
            connection.received_bytes,
            window.acknowledged_bytes,
            connection.is_receiving,
            window.is_awaiting_pong,
            window.round_trip_seconds,
        )

    @property
    def accepts_channels(self) -> bool:
        """Whether another client may add a channel to this connection."""
        return not (self.may_be_dead or self.connection.is_closed or self._next_channel_number == CHANNELS_MAX)

    def borrow_socket(self) -> BorrowedSocket | None:
        """Return a wrapper of the socket through which other threads can make calls, bypassing the event loop.

        Return None unless the connection is idle, has a real socket, and serves only one client.
        """
        connection = self.connection
        if self._borrowed_socket is None and self.may_support_direct_mode:
            with suppress(OSError):
                self._borrowed_socket = BorrowedSocket(connection) if isinstance(connection, FramedConnection) else None
            self.may_support_direct_mode = self._borrowed_socket is not None
        is_alone = len(self._channels) == 1 and not (self._deferred_keep_alives or self.queue.sender_queues)
        return (
            self._borrowed_socket
            if is_alone and self._borrowed_socket is not None and self._borrowed_socket.can_lend_to_threads
            else None
        )

    def _reclaim_socket(self) -> None:
        if self._borrowed_socket is not None:
            self._borrowed_socket.close()

    def add_channel(self, handler: ChannelHandler) -> Channel:
        """Create a channel on this connection. `handler` is not called before the next event-loop iteration."""
        self._reclaim_socket()
        channel = self._channels[self._next_channel_number] = Channel(self, self._next_channel_number, handler)
        self._next_channel_number += 1
        if self.connection.is_closed:
            channel.is_closed = True
        elif self._leader_notice:
            asyncio.get_running_loop().call_soon(self._replay_leader_notice, channel)
        return channel

    def _replay_leader_notice(self, channel: Channel) -> None:
        if not channel.is_closed and not channel.has_leader_notice:
            channel.has_leader_notice = True
            channel.handler([self._leader_notice])

    def remove_channel(self, channel: Channel) -> None:
        """Remove a closed channel, and close the connection if no channel remains."""
        self._reclaim_socket()
        self._channels.pop(channel.number, None)
        self._remove_routes(channel)
        self._blocked_channels.pop(channel, None)
        for frame in self.queue.remove_sender(channel):
            if frame[0] == _UNREGISTER:
                # Still end the session, although the frames that were queued before this one are dropped.
                self.connection.send(frame)
        if not self._channels:
            self._clean_up()
            self.connection.close()

    def send(self, channel: Channel, frames: list[bytes]) -> None:
        """Send a channel's frames, and remember which sessions and registrations belong to this channel."""
        connection = self.connection
        queue = self.queue
        first = frames[0]
        if self._deferred_keep_alives:
            # A client's frames must not overtake its own deferred keep-alive.
            self._flush_keep_alives()
        if first[0] == _KEEP_ALIVE:  # a session's first frame on any connection
            self._add_route(_UINT64.unpack_from(first, HEADER_KEEP_ALIVE.size)[0], channel)
            if queue.sender_queues or not connection.writable:
                # The keep-alive may overtake this channel's queued frames too, because they do not depend on it.
                connection.send(first)
                if len(frames) == 1:
                    return
                frames = frames[1:]
        elif first[0] == _REGISTER:
            if first[1:17] not in self._channels_by_routing_key:
                self._remove_routes(channel)  # the previous session has ended
            self._add_route(first[1:17], channel)
        is_alone = len(self._channels) == 1
        if len(frames) > 1 or not queue.can_send_directly(first):
            queue.send(channel, frames)
            if channel in queue.sender_queues:
                self._blocked_channels[channel] = None
        elif is_alone:  # the common case; `send` would schedule a flush, which costs an event-loop iteration
            connection.send_now(frames)
            return
        else:
            connection.send(first)
        if is_alone or connection.buffered_bytes > COALESCE_BYTES_MAX:
            connection.flush()

    def send_deferred_keep_alive(self, channel: Channel, keep_alive: bytes) -> None:
        """Send a keep-alive. On a shared connection, delay it briefly to combine it with those of other clients."""
        if len(self._channels) == 1:
            self.send(channel, [keep_alive])
            return
        self._deferred_keep_alives.append(keep_alive[HEADER_KEEP_ALIVE.size :])
        if self._keep_alive_timer is None:
            self._keep_alive_timer = asyncio.get_running_loop().call_later(
                KEEP_ALIVE_DELAY_SECONDS, self._flush_keep_alives
            )

    def _flush_keep_alives(self) -> None:
        kept, self._deferred_keep_alives = self._deferred_keep_alives, []
        if self._keep_alive_timer is not None:
            self._keep_alive_timer.cancel()
            self._keep_alive_timer = None
        for at in range(0, len(kept), SESSIONS_PER_KEEP_ALIVE_MAX):
            some = kept[at : at + SESSIONS_PER_KEEP_ALIVE_MAX]
            self.connection.send(HEADER_KEEP_ALIVE.pack(Tag.KEEP_ALIVE, len(some)) + b"".join(some))

    def _add_route(self, name: int | bytes, channel: Channel) -> None:
        if name not in self._channels_by_routing_key:
            self._channels_by_routing_key[name] = channel
            channel.routing_keys.append(name)

    def _remove_routes(self, channel: Channel) -> None:
        for name in channel.routing_keys:
            self._channels_by_routing_key.pop(name, None)
        channel.routing_keys.clear()

    def on_frames(self, _connection: Connection, frames: list[bytes]) -> None:
        """Route incoming frames to their channels, calling each channel's handler once with all of its frames."""
        channels = self._channels
        if len(channels) == 1 and _TAGS_THAT_CHANGE_ROUTING_STATE.isdisjoint([frame[:1] for frame in frames]):
            (alone,) = channels.values()
            alone.handler(frames)
            return
        frames_by_channel: dict[Channel, list[bytes]] = {}
        for frame in frames:
            tag = frame[:1]
            if tag == _LEADER_TAG:
                self._leader_notice = frame
                # The notice may arrive with the server's hello, before `attach` has created the queue.
                if channels:
                    self.queue.remove_all_senders()  # the clients resend these frames
                for channel in channels.values():
                    channel.has_leader_notice = True
                    frames_by_channel.setdefault(channel, []).append(frame)
            elif tag == _KEEP_ALIVE_ACK_TAG and len(frame) > _SINGLE_KEEP_ALIVE_ACK_BYTES:
                self._split_keep_alive_response(frame, frames_by_channel)
            elif (owner := self._find_channel(frame)) is not None:
                frames_by_channel.setdefault(owner, []).append(frame)
        self._iteration_end_scheduler.hold()
        try:
            for channel, channel_frames in frames_by_channel.items():
                if not channel.is_closed:
                    channel.handler(channel_frames)
        finally:
            self._iteration_end_scheduler.release()

    def _find_channel(self, frame: bytes) -> Channel | None:
        """Return the channel that a frame belongs to, or None if that channel has been closed.

        An unknown or malformed frame goes to an arbitrary channel, whose session rejects it.
        """
        tag = frame[0] if frame else 0
        try:
            if tag in _TAGS_ROUTED_BY_SESSION:
                return self._channels_by_routing_key.get(_UINT64.unpack_from(frame, 1)[0])
            if tag in _TAGS_ROUTED_BY_REQUEST:
                return self._channels.get(_UINT64.unpack_from(frame, 1)[0] >> REQUEST_BITS)
            if tag == Tag.KEPT:
                return self._channels_by_routing_key.get(_UINT64.unpack_from(frame, HEADER_KEEP_ALIVE_ACK.size)[0])
            if tag == Tag.REGISTERED:
                _, nonce, session, _, _ = HEADER_REGISTERED.unpack_from(frame)
                if (owner := self._channels_by_routing_key.get(nonce)) is not None:
                    self._add_route(session, owner)
                return owner
            if tag == Tag.REGISTER_REFUSED:
                return self._channels_by_routing_key.get(frame[1:17])
        except StructError:  # the frame is too short for its tag
            pass
        return next(iter(self._channels.values()), None)

    def _split_keep_alive_response(self, frame: bytes, frames_by_channel: dict[Channel, list[bytes]]) -> None:
        """Split a keep-alive response that confirms several sessions into one frame for each session's channel."""
        body = frame[HEADER_KEEP_ALIVE_ACK.size :]
        for at in range(0, len(body), KEEP_ALIVE_ACK_ENTRY.size):
            one = _SINGLE_KEEP_ALIVE_ACK_HEADER + body[at : at + KEEP_ALIVE_ACK_ENTRY.size]
            if (owner := self._find_channel(one)) is not None:
                frames_by_channel.setdefault(owner, []).append(one)

    def _on_writable(self, _connection: Connection) -> None:
        self.queue.send_queued_frames()
        for channel in [each for each in self._blocked_channels if each.writable]:
            del self._blocked_channels[channel]
            for callback in channel.on_writable:
                callback()

    def _clean_up(self) -> None:
        self._remove_from_pool(self)
        if self._heartbeat is not None:
            self._heartbeat.stop()
        self._flush_keep_alives()  # on a closed connection, this only cancels the timer

    def _on_closed(self, _connection: Connection, error: Exception | None) -> None:
        self._clean_up()
        channels, self._channels = self._channels, {}
        for channel in channels.values():
            if channel.is_closed:
                continue  # a callback of another channel has closed it
            channel.is_closed = True
            for callback in channel.on_close:
                callback(error)


# -- pools -------------------------------------------------------------------------------------------------------------


class ConnectionPool:
    """A set of shared connections, one for each server.

    All clients that have the same event loop and the same transport use the same pool.

    Args:
        transport: Used to dial servers.
        is_owned: Whether the pool closes the transport when its last client is removed.
    """

    def __init__(self, transport: Transport, *, is_owned: bool = False) -> None:
        self.transport = transport
        self.is_closed = False
        self._owns_transport = is_owned
        self._loop = asyncio.get_running_loop()
        self.iteration_end_scheduler = IterationEndScheduler(self._loop)
        self.contact_logger = ContactLossLogger()
        self._client_count = 0
        self._connections: dict[Address, SharedConnection] = {}
        self._pending_dials: dict[Address, asyncio.Future[CopycatError | None]] = {}

    def add_client(self) -> None:
        """Record that another client uses this pool."""
        self._client_count += 1

    async def remove_client(self) -> None:
        """Record that a client has stopped using this pool. After the last client, close an owned transport."""
        self._client_count -= 1
        if not self._client_count and self._owns_transport:
            self.is_closed = True
            await self.transport.close()

    async def connect(self, address: Address, handler: ChannelHandler, *, timeout: float) -> Channel:
        """Return a new channel to the server at `address`, dialling the server if there is no usable connection.

        Concurrent callers share one dial. If the dial fails, each of them gets the transport's error.

        Args:
            timeout: The time limit for dialling, in seconds.
        """
        while (shared := self._connections.get(address)) is None or not shared.accepts_channels:
            if (dialling := self._pending_dials.get(address)) is None:
                shared = await self._dial(address, timeout)
                break
            if (error := await asyncio.shield(dialling)) is not None:
                raise error
        return shared.add_channel(handler)

    async def _dial(self, address: Address, timeout: float) -> SharedConnection:
        shared = SharedConnection(lambda ended: self._remove_connection(address, ended), self.iteration_end_scheduler)
        dialled = self._pending_dials[address] = self._loop.create_future()
        failure: CopycatError | None = None
        try:
            shared.attach(await self.transport.connect(address, HELLO, shared.on_frames, timeout=timeout))
            self._connections[address] = shared
            return shared
        except CopycatError as error:
            failure = error
            raise
        finally:
            del self._pending_dials[address]
            # The result is also None if the dialling client was cancelled. Another client then dials.
            dialled.set_result(failure)

    def _remove_connection(self, address: Address, ended: SharedConnection) -> None:
        if self._connections.get(address) is ended:
            del self._connections[address]


_pools: "WeakValueDictionary[tuple[int, int, object], ConnectionPool]" = WeakValueDictionary()
"""The connection pools, keyed by the id of the event loop, the id of the transport, and `tls`.

The ids cannot be reused while a pool exists, because the pool refers to both objects.
"""


def get_pool(transport: Transport | None, tls: TlsSource | None = None) -> ConnectionPool:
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


class IterationEndScheduler:
    """Runs callbacks after all other work that is currently ready on the event loop.

    All clients of a pool share one event-loop callback for this.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._callbacks: list[Callable[[], object]] = []
        self._are_callbacks_postponed = False

    def schedule(self, callback: Callable[[], object]) -> None:
        """Run `callback` once, after the work that is currently ready on the event loop."""
        self._callbacks.append(callback)
        if len(self._callbacks) == 1 and not self._are_callbacks_postponed:
            self._loop.call_soon(self._run)

    def hold(self) -> None:
        """Postpone the scheduled callbacks until `release` is called.

        Use this while responses are dispatched to several clients. Each client may react to its response by making new
        calls, and the scheduled callbacks send those calls. If the callbacks run after all clients have reacted, the
        calls share one write.
        """
        self._are_callbacks_postponed = True

    def release(self) -> None:
        """Schedule the callbacks that were postponed by `hold`."""
        self._are_callbacks_postponed = False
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

SILENCE_THRESHOLD_SECONDS = 2.0
"""How long a server may be silent before the client pings it or logs a loss of contact.

Shorter gaps are normal: after any server restart, a client needs a moment to find another server.
"""

PING_TIMEOUT_SECONDS = 2.0
"""How long the client waits for the response to a ping, in addition to the round-trip time."""


class Heartbeat:
    """Detects a dead connection by pinging the server whenever the server has been silent for a while.

    Pings matter only for idle clients with a long session timeout, whose keep-alives are too rare to reveal a dead
    connection quickly. A client that waits for a lock is idle, for example. With the default session timeout, no ping
    is ever needed. One ping serves all clients of the connection.

    The heartbeat runs until `stop` is called.

    Args:
        reclaim_socket: Takes the socket back from threads that are using it without the event loop.
    """

    def __init__(self, connection: FramedConnection, reclaim_socket: Callable[[], object]) -> None:
        self._connection = connection
        self._reclaim_socket = reclaim_socket
        self._last_received_bytes = connection.received_bytes
        self._is_ping_outstanding = False
        self._timer = asyncio.get_running_loop().call_later(SILENCE_THRESHOLD_SECONDS, self._check_connection)

    def stop(self) -> None:
        """Stop monitoring the connection."""
        self._timer.cancel()

    def _check_connection(self) -> None:
        # After a stall, the event loop reads the data waiting in its sockets before it runs this timer.
        connection = self._connection
        is_silent = connection.received_bytes == self._last_received_bytes
        if is_silent and self._is_ping_outstanding:
            connection.abort(
                TransportError(
                    f"{connection.remote}: silent for {SILENCE_THRESHOLD_SECONDS + PING_TIMEOUT_SECONDS:g} s"
                )
            )
            return
        if is_silent:
            self._reclaim_socket()
            connection.send_ping()
        self._last_received_bytes = connection.received_bytes
        self._is_ping_outstanding = is_silent
        seconds = PING_TIMEOUT_SECONDS + connection.round_trip if is_silent else SILENCE_THRESHOLD_SECONDS
        self._timer = asyncio.get_running_loop().call_later(seconds, self._check_connection)


class ContactLossLogger:
    """Logs when contact with the cluster is lost and when it is restored, once for all clients of a pool.

    Times are in seconds, on the event loop's clock.
    """

    def __init__(self) -> None:
        self._lost_at: float | None = None

    def log_lost(self, since: float, now: float, why: str) -> None:
        """Log that the cluster is unreachable, unless that has already been logged.

        Args:
            since: The time since which no server has confirmed the client's session.
            why: Which servers were tried, and why each attempt failed.
        """
        if self._lost_at is None:
            self._lost_at = since
            _log.warning("no contact with the cluster for %.1f s: %s", now - since, why, extra={"why": why})

    def log_restored(self, now: float, server: str) -> None:
        """Log that contact with the cluster is restored, if its loss was logged. `server` names the new server."""
        if self._lost_at is not None:
            _log.warning("in contact with the cluster again after %.1f s: %s", now - self._lost_at, server)
            self._lost_at = None
