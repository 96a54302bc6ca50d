"""Connections to servers, shared by the clients of one event loop.

Each client has a `Channel`, which it uses like a connection of its own. What many clients send in one turn leaves in
one write, and costs the server one read and one turn. So a process with many sessions costs both sides little more than
one busy session. A client that has a connection for itself pays for one function call. When the connection has no room
for all, it takes a share from each client after the other, and keep-alives go first.

A response goes to the channel that sent the request. It names a session, the nonce of a registration or the number of a
request, and each of these came from one channel. LEADER notices go to all channels, and the latest one also to channels
that join later.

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
"""Frames of one turn leave together, up to so many bytes. Beyond that the connection must say whether it takes more."""

KEPT_MAX = 1000
"""So many sessions are kept alive by one frame."""

TOGETHER_SECONDS = 0.05
"""How long a keep-alive that may wait does so, for those of other clients."""

CHANNELS_MAX = 1 << (63 - REQUEST_BITS)
"""So many clients a connection can have in its life: each has numbers of its own for requests."""

_NUMBER = struct_Struct("<Q")

ChannelHandler = Callable[[list[bytes]], object]
"""Takes the frames that arrived together on a channel."""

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
    """The bytes that a connection has carried so far, and whether more is under way: `is_receiving` a frame has begun
    to arrive; `is_sending` something has left, and the other side's system has not acknowledged it.

    Attributes:
        round_trip: how long an answer of that system takes at most, in seconds; 0 if that is not known.
    """

    received: int = 0
    heard: int = 0
    is_receiving: bool = False
    is_sending: bool = False
    round_trip: float = 0.0

    def goes_on(self, before: "Carried") -> bool:
        """Whether data has moved since `before`, and still does."""
        return (self.is_receiving and self.received > before.received) or (
            self.is_sending and self.heard > before.heard
        )


class Channel(Struct, eq=False):
    """One client's part of a connection.

    Attributes:
        handler: gets every frame until it is closed.
        on_close: called once, when the connection is lost, with the error if there was one; not after `close`.
        on_writable: called whenever `writable` is True again.
    """

    shared: "SharedConnection"
    number: int
    handler: ChannelHandler
    on_close: list[Callable[[Exception | None], object]] = []
    on_writable: list[Callable[[], object]] = []
    is_closed: bool = False
    is_told: bool = False  # of who leads, or that no member does
    names: list[int | bytes] = []  # of sessions and registrations that it owns

    @property
    def first_request(self) -> int:
        """The number from which its requests are counted."""
        return self.number << REQUEST_BITS

    @property
    def peer_hello(self) -> bytes:
        """The server's hello."""
        return self.shared.connection.peer_hello

    @property
    def writable(self) -> bool:
        """False while frames of this client wait for room. Keep-alives go first; anything else should wait, too."""
        return self not in self.shared.queue.lines

    @property
    def flow(self) -> Carried:
        """The bytes that move on the connection, also for other clients."""
        return self.shared.flow

    def send(self, frames: list[bytes]) -> None:
        """Send these frames, in order: now if no other client shares the connection, else when this turn is over.

        What the connection has no room for waits. When another leader is named it is dropped, because each client then
        sends again what is unanswered.
        """
        if not self.is_closed:
            self.shared.send(self, frames)

    def send_when_convenient(self, keep_alive: bytes) -> None:
        """Send this within a moment, together with those of other clients."""
        if not self.is_closed:
            self.shared.send_when_convenient(self, keep_alive)

    def close(self) -> None:
        """Take no further frame. The connection ends in order when no channel is left."""
        if not self.is_closed:
            self.is_closed = True
            self.shared.leave(self)

    def abandon(self) -> None:
        """Close, and let no other client join this connection: the server may have lost it already."""
        self.shared.is_in_doubt = True
        self.close()


class SharedConnection:
    """A connection and its channels. `connection` is set once it was dialled."""

    def __init__(self, on_end: Callable[["SharedConnection"], object], turn_end: "TurnEnd") -> None:
        self._turn_end = turn_end
        self.connection: Connection
        self.queue: FairQueue
        self.is_in_doubt = False
        self._on_end = on_end
        self._channels: dict[int, Channel] = {}
        self._owners: dict[int | bytes, Channel] = {}  # of sessions by id, of registrations by nonce
        self._waiting: dict[Channel, None] = {}  # whose `on_sent` is due when all of theirs has left
        self._next_number = 0
        self._notice = b""  # the latest LEADER frame
        self._kept: list[bytes] = []  # what keep-alives say that wait for others
        self._alarm: asyncio.TimerHandle | None = None
        self._heartbeat: Heartbeat | None = None
        self._tap: Tap | None = None
        self.may_have_tap = True  # until that was tried in vain

    def begin(self, connection: Connection) -> None:
        """The connection was dialled."""
        self.connection = connection
        if isinstance(connection, FramedConnection):
            connection.replace_large(instead_of)  # it fails only the call that asked for it
            if _takes_parts(connection):
                connection.send_ahead_little()
                self._heartbeat = Heartbeat(connection, self._close_tap)
        self.queue = FairQueue(connection, together=TOGETHER_BYTES_MAX)
        connection.on_close.append(self._closed)
        connection.on_writable.append(self._writable)

    @property
    def flow(self) -> Carried:
        """The bytes that move on it. Of a transport that does not tell: nothing."""
        connection = self.connection
        if not isinstance(connection, FramedConnection):
            return Carried()
        received = connection.received_bytes
        is_receiving = connection.is_receiving
        if (window := connection.window) is None:  # an earlier release tells only what has not left yet
            return Carried(received, -connection.buffered_bytes, is_receiving, connection.buffered_bytes > 0)
        return Carried(received, window.heard, is_receiving, window.is_awaited, window.round_trip)

    @property
    def takes_more(self) -> bool:
        """Whether another client may join."""
        return not (self.is_in_doubt or self.connection.is_closed or self._next_number == CHANNELS_MAX)

    def tap(self) -> Tap | None:
        """The way of other threads to it; None unless it is idle, has a socket, and serves one client."""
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
        """A channel more. `handler` is not called before the caller's turn is over."""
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
        """A channel was closed."""
        self._close_tap()
        self._channels.pop(channel.number, None)
        self._disown(channel)
        self._waiting.pop(channel, None)
        for frame in self.queue.forget(channel):
            if frame[0] == _UNREGISTER:
                self.connection.send(frame)  # its session ends without what came before
        if not self._channels:
            self._ended()
            self.connection.close()

    def send(self, channel: Channel, frames: list[bytes]) -> None:
        """Send a channel's frames, and remember which sessions and registrations belong to this channel."""
        connection = self.connection
        queue = self.queue
        first = frames[0]
        if self._kept:
            self._send_kept()  # what a client sends does not overtake what it sent before
        if first[0] == _KEEP_ALIVE:  # what a session begins with on any connection
            self._own(_NUMBER.unpack_from(first, HEADER_KEEP_ALIVE.size)[0], channel)
            if queue.lines or not connection.writable:
                connection.send(first)  # ahead of its own, too: what came before does not depend on it
                if len(frames) == 1:
                    return
                frames = frames[1:]
        elif first[0] == _REGISTER:
            if first[1:17] not in self._owners:
                self._disown(channel)  # the session before is over
            self._own(first[1:17], channel)
        is_alone = len(self._channels) == 1
        if len(frames) > 1 or not queue.passes(first):
            queue.send(channel, frames)
            if channel in queue.lines:
                self._waiting[channel] = None
        else:
            connection.send(first)  # as nearly always
        if is_alone or connection.buffered_bytes > TOGETHER_BYTES_MAX:
            connection.flush()

    def send_when_convenient(self, channel: Channel, keep_alive: bytes) -> None:
        """Send a keep-alive, when others share the connection together with theirs."""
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
        """Everything that arrived together: to each channel what is its own, together."""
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
                if channels:  # this may come with the server's hello, before `begin`
                    self.queue.forget_all()  # all of it is sent again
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
        """The channel that a frame is for; None if it has closed. Any channel may get, and refuse, a frame that no
        server sends."""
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
        except StructError:  # too short for what it is
            pass
        return next(iter(self._channels.values()), None)

    def _share_kept(self, frame: bytes, shares: dict[Channel, list[bytes]]) -> None:
        """One frame confirms many sessions: give each client the part about its own."""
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
        self._send_kept()  # on a connection that is closed, that only cancels its timer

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
    """The connections of those clients of the running loop that have one transport: one to each server.

    Args:
        transport: dials.
        is_owned: whether it is closed with the last client.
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
        """A client begins to use it."""
        self._users += 1

    async def leave(self) -> None:
        """A client uses it no longer."""
        self._users -= 1
        if not self._users and self._is_owned:
            self.is_closed = True
            await self.transport.close()

    async def connect(self, address: Address, handler: ChannelHandler, *, timeout: float) -> Channel:
        """A channel to the server at `address`: of the connection there is, or of one that is dialled within `timeout`
        seconds.

        Raises what `Transport.connect` raises, also for the others that wait for the same dial.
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
            dialled.set_result(failure)  # None, too, when the client that dialled gave up: then another does

    def _forget(self, address: Address, ended: SharedConnection) -> None:
        if self._open.get(address) is ended:
            del self._open[address]


_pools: "WeakValueDictionary[tuple[int, int, object], ConnectionPool]" = WeakValueDictionary()
"""By loop and transport, whose ids are theirs alone as long as their pool refers to them; and by `tls`."""


def pool_of(transport: Transport | None, tls: TlsSource | None = None) -> ConnectionPool:
    """The pool of the running loop's clients with this transport; None: of those that have none of their own, and the
    same `tls`.

    Raises ConfigurationError when that cannot be used.
    """
    key = (id(asyncio.get_running_loop()), id(transport), os.fspath(tls) if isinstance(tls, os.PathLike) else tls)
    pool = _pools.get(key)
    if pool is None or pool.is_closed:
        is_owned = transport is None
        dials = TcpTransport(tls=tls) if transport is None else transport
        pool = _pools[key] = ConnectionPool(dials, is_owned=is_owned)
    return pool


class TurnEnd:
    """Calls back when everything that is ready to run now has run. For all clients of a loop that is one callback of
    the loop's."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._callbacks: list[Callable[[], object]] = []
        self._is_held = False

    def call(self, callback: Callable[[], object]) -> None:
        """Call this then, once."""
        self._callbacks.append(callback)
        if len(self._callbacks) == 1 and not self._is_held:
            self._loop.call_soon(self._run)

    def hold(self) -> None:
        """Several clients are about to get their answers. Until `release`, none of their turns ends: else what follows
        the first answer would leave without the rest."""
        self._is_held = True

    def release(self) -> None:
        """All have their answers."""
        self._is_held = False
        if self._callbacks:
            self._loop.call_soon(self._run)

    def _run(self) -> None:
        callbacks, self._callbacks = self._callbacks, []
        for callback in callbacks:
            try:
                callback()
            except Exception as error:  # costs its own client
                self._loop.call_exception_handler({"message": "a client could not send", "exception": error})


# -- silence -----------------------------------------------------------------------------------------------------------

SILENT_SECONDS = 2.0
"""A client that is without a server for less finds another, as after every restart of one."""

ANSWER_SECONDS = 2.0


class Heartbeat:
    """Finds out that a connection is dead although no client has anything to say on it. Watches it until `stop`.

    A client that waits for a lock only listens, and its keep-alives are as rare as its session is long. So whenever a
    server was silent for a moment, it is asked for a sign of life, once for all clients of the connection. Sessions of
    the usual length say enough for that not to happen. The server must be one that echoes marks.

    Args:
        close_tap: takes the connection back from other threads.
    """

    def __init__(self, connection: FramedConnection, close_tap: Callable[[], object]) -> None:
        self._connection = connection
        self._close_tap = close_tap
        self._received = connection.received_bytes
        self._is_asked = False
        self._timer = asyncio.get_running_loop().call_later(SILENT_SECONDS, self._look)

    def stop(self) -> None:
        """Look no more."""
        self._timer.cancel()

    def _look(self) -> None:
        # A loop that stood still has read what waited in its sockets before this is called.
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
    """Tells people that the cluster cannot be reached, and that it can be again: once for all clients of a pool.

    Times are the loop's, in seconds.
    """

    def __init__(self) -> None:
        self._lost_at: float | None = None

    def lost(self, since: float, now: float, why: str) -> None:
        """Since then no server confirms some client's session.

        Args:
            why: what was tried, and why it failed.
        """
        if self._lost_at is None:
            self._lost_at = since
            _log.warning("no contact with the cluster for %.1f s: %s", now - since, why, extra={"why": why})

    def found(self, now: float, server: str) -> None:
        """`server` confirms a session."""
        if self._lost_at is not None:
            _log.warning("in contact with the cluster again after %.1f s: %s", now - self._lost_at, server)
            self._lost_at = None
