"""Connections to the other members, and the return path for responses to each client.

Each member dials every other member, and sends on the connection that it dialled, which is called a *link*. It receives
on the connections that the others dialled. Two members thus never compete for one connection, and the member that needs
a broken link redials at once. If that redial is *refused*, the peer is presumed dead, which justifies an early election
(protocol §3.3).

A link may stay open but deliver nothing; it is then redialled (see `LinkMonitor`). While there is no link to a member,
Raft messages use the inbound connection from that member, so that an election does not have to wait for a second dial.
A caller that is not in this member's configuration always gets its responses on its own connection. It may be a leader
that joined while this member was down, and it must bring this member up to date before this member can dial it.

A response reaches a client either over the client's own connection, or through the follower that the client is
connected to.

Source: protocol §2.5, §3.9, §5.8.
"""

import asyncio
import contextlib
import enum
import logging
import math
import random
from collections import deque
from collections.abc import Callable, Container, Iterable
from dataclasses import InitVar, dataclass, field
from struct import Struct as struct_Struct
from typing import Protocol

from msgspec import Struct

from copycat.errors import CopycatError, HandshakeError, TransportError
from copycat.io.transport.connection import SHARE_BYTES, FairQueue, FramedConnection
from copycat.io.transport.frame import MAX_FRAME
from copycat.io.transport.transport import Connection, DialError, FrameHandler, Transport, reason_of
from copycat.raft.core.events import Reachable, SignOfLife, Unreachable
from copycat.raft.protocol.entries import MemberStart
from copycat.raft.protocol.members import Hello, Member, decode_hello, encode_hello
from copycat.raft.protocol.message_wire import encode_message
from copycat.raft.protocol.messages import PollRequest
from copycat.raft.protocol.rights import UNKNOWN_CALLER, Caller
from copycat.raft.protocol.wire import (
    HEADER_ANSWER,
    HEADER_QUERY_REFUSED,
    HEADER_REJECTED,
    HEADER_RELAY,
    HEADER_RESULTS,
    REQUEST_BITS,
    Reason,
    Tag,
    encode_caller,
    instead_of,
)
from copycat.raft.server.identity import Identity
from copycat.util.address import Address
from copycat.util.tasks import TaskOwner
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

LinkEvent = Reachable | Unreachable | SignOfLife


class Peers:
    """Maintains this member's outgoing connections (links) to the other members, and sends frames over them.

    The callbacks run on the event loop.

    Args:
        on_handshake: Called with each new link. It may raise `HandshakeError` to reject the peer.
        post: Receives the events for the Raft core: a link is up, a link is down, or a large frame is still arriving.
        dial_timeout: Seconds to wait for a response, both when dialling and on an established link.
        heartbeat: The maximum number of seconds between dials of a member that is down, and that may restart from a
            rolled-back directory without dialling this member. The handshake then happens before that member votes
            (protocol §2.8).
    """

    def __init__(
        self,
        *,
        transport: Transport,
        identity: Identity,
        handler: FrameHandler,
        greet: Callable[[Connection], None],
        post: Callable[[LinkEvent], None],
        random: random.Random,
        dial_timeout: float,
        heartbeat: float,
    ) -> None:
        self._transport = transport
        self._identity = identity
        self._handler = handler
        self._greet = greet
        self._post = post
        self._random = random
        self._dial_timeout = dial_timeout
        self._heartbeat = heartbeat
        self._tasks = TaskOwner(f"{identity.member.id}-peers")
        self._links: dict[str, Connection] = {}
        self._calls: dict[str, Connection] = {}  # the latest one from each member
        self._unflushed: dict[str, Connection] = {}  # sent to since the last `flush`
        # The members that were sent a frame since the last link check. The set is never iterated, so its order cannot
        # affect determinism.
        self._told: set[str] = set()
        self._checks: dict[str, LinkCheck] = {}
        # Each event is set when that member connects to this one, which cuts the redial backoff short.
        self._called: dict[str, asyncio.Event] = {}
        self._clients_frames = ClientFrames()
        self._timer: asyncio.TimerHandle | None = None
        self._dialled: dict[str, asyncio.Task[None]] = {}
        self.failures: dict[str, str] = {}  # why the last dial of each unreachable member failed

    def start(self) -> None:
        """Start a dial task for each other member that has none. Call this again after members were added."""
        for member in self._others():
            if member.id not in self._dialled:
                self._dialled[member.id] = self._tasks.start(self._keep_dialled(member), name=f"dial-{member.id}")

    def forget_others(self) -> None:
        """Cancel the dial tasks of members that are no longer in the configuration."""
        names = [member.id for member in self._others()]
        for name in [name for name in self._dialled if name not in names]:
            self._dialled.pop(name).cancel()
            self.failures.pop(name, None)

    def redial(self, names: Iterable[str]) -> None:
        """Dial the given members now if they have no link, because they are known to have restarted.

        This cancels any dial that is still waiting for a host that was switched off.
        """
        for name in names:
            if name in self._dialled and name not in self._links and not self._tasks.is_closed:
                self._dialled.pop(name).cancel()
                self.start()

    def _find(self, known: Member) -> Member:
        """Return the member `known` with its current address, or unchanged if it has left the configuration."""
        return next((member for member in self._others() if member.id == known.id), known)

    def _others(self) -> list[Member]:
        return [member for member in self._identity.members if member.id != self._identity.member.id]

    @property
    def up(self) -> list[str]:
        """The sorted ids of the members to which a link is established."""
        return sorted(self._links)

    def is_up(self, member: str) -> bool:
        """Return whether the outgoing connection to `member` is established."""
        return member in self._links

    def called(self, member: str, connection: Connection) -> None:
        """Record a new inbound connection from `member`, which shows that the member is reachable.

        The member may have reconnected because it receives nothing from this one. If so, the outgoing link is
        redialled.
        """
        self._calls[member] = connection
        connection.on_close.append(lambda _connection, _error: self._call_ended(member, connection))
        if (called := self._called.get(member)) is not None:
            called.set()
        if (link := self._links.get(member)) is not None and self._checks[member].calls() is Advice.REDIAL:
            link.abort(TransportError(f"{member} has reconnected"))

    def _call_ended(self, member: str, connection: Connection) -> None:
        if self._calls.get(member) is connection:
            del self._calls[member]

    def send(self, member: str, frame: bytes) -> bool:
        """Queue a frame for `member`, to be written at the next `flush`.

        Returns:
            Whether there was a connection. The frame is still lost if that connection breaks.
        """
        is_clients = frame[0] in OF_CLIENTS
        link = self._links.get(member)
        if link is None:
            # Client frames must stay in order, so they use only the outgoing link of a member that is being dialled.
            link = self._calls.get(member) if not is_clients or member not in self._dialled else None
            if link is None:
                return False
        if is_clients:
            self._clients_frames.send(link, frame)
        else:
            link.send(frame)
        self._unflushed[member] = link
        return True

    def reads_held(self, member: str) -> bool:
        """Return whether `member` can decode appends that carry the leader's own durable index (`held_index`)."""
        return self._identity.reads_held.get(member, False)

    def tell(self, member: str, frame: bytes) -> None:
        """Write a Raft message to `member` immediately, or drop it if there is no connection."""
        link = self._links.get(member) or self._calls.get(member)
        if link is not None:
            link.send_now([frame])
            self._told.add(member)

    def send_all(self, frame: bytes) -> None:
        """Send a frame to every member to which a link is established."""
        for link in self._links.values():
            link.send(frame)

    def flush(self) -> None:
        """Write the frames that `send` has queued since the last flush."""
        if self._unflushed:
            links, self._unflushed = self._unflushed, {}
            self._told.update(links)
            for link in links.values():
                link.flush()

    async def close(self) -> None:
        """Close all outgoing connections, and stop dialling."""
        if self._timer is not None:
            self._timer.cancel()
        self._clients_frames.close()
        links = list(self._links.values())
        try:
            await self._tasks.close()
        finally:
            for link in links:
                link.close()
            self._links.clear()

    # -- liveness checks ---------------------------------------------------------------------------------------------

    def _look(self) -> None:
        """Probe the members that have been silent, and redial the members that have not responded to a probe."""
        told, self._told = self._told, set()
        for member, link in list(self._links.items()):
            call = self._calls.get(member)
            received = [getattr(each, "received_bytes", None) for each in (link, call)]
            if received == [None, None]:
                continue  # this transport does not count received bytes
            is_receiving = getattr(call, "is_receiving", False)
            advice = self._checks[member].look(
                sum(filter(None, received)), is_told=member in told, is_receiving=is_receiving
            )
            if advice is Advice.REDIAL:
                link.abort(TransportError(f"{member} does not answer"))
            elif advice is Advice.ASK:
                link.send(QUESTION)
            if is_receiving and not self._checks[member].silent:
                self._post(SignOfLife(member))
        self._timer = asyncio.get_running_loop().call_later(LOOK_S, self._look) if self._links else None

    # -- dialling ----------------------------------------------------------------------------------------------------

    async def _keep_dialled(self, member: Member) -> None:
        loop = asyncio.get_running_loop()
        called = self._called[member.id] = asyncio.Event()
        self._checks[member.id] = LinkCheck(looks=max(1, round(self._dial_timeout / LOOK_S)))
        backoff = Backoff(0.05, 1.0, random=self._random)
        stood: Address | None = None
        missed = 0  # since the member was last reachable
        while True:
            member = self._find(member)
            places = self._identity.addresses.places_of(member)
            place = places[missed % len(places)]
            address = place.endpoint
            called.clear()
            began = loop.time()
            pause_max = math.inf
            try:
                link = await self._transport.connect(
                    address, encode_hello(self._identity.hello()), self._handler, timeout=self._dial_timeout
                )
                self._meet(place, link)
            except DialError as error:
                self._note_failure(member, place, error.reason)
                # A refused connection shows that the peer is dead only if this address worked before. Otherwise the
                # cause may be a firewall or an outdated address.
                self._post(Unreachable(member.id, error.refused and stood == address))
                if error.refused and self._identity.may_be_overlooked:
                    pause_max = self._heartbeat
            except (CopycatError, OSError) as error:
                self._note_failure(member, place, reason_of(error, address))
                self._post(Unreachable(member.id, False))
            else:
                missed = 0
                backoff.reset()
                stood = address
                await self._until_closed(member.id, link)
                continue
            # The backoff counts from the start of the dial, so a dial that timed out is retried at once. So is the dial
            # of a member that connects to this one, because it is evidently reachable.
            missed += 1
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(began + min(backoff.next_delay(), pause_max)):
                    await called.wait()
                    missed = 0  # the member has just announced its address

    def _note_failure(self, member: Member, place: Member, reason: str) -> None:
        """Record why a dial of `member` failed.

        A failure at a fallback address does not overwrite an earlier reason, because it would mislead the operator.
        """
        if place == member or member.id not in self.failures:
            self.failures[member.id] = reason

    def _meet(self, member: Member, link: Connection) -> None:
        """Check that the expected member answered on a new link, and process its hello.

        Raises:
            HandshakeError: When a different server answered, or the handshake is rejected. The link is then closed.
        """
        try:
            hello = decode_hello(link.peer_hello)
            if hello.role != "member" or hello.member_id != member.id:
                raise HandshakeError(f"{member.address} answered as {hello.member_id!r}, not as {member.id!r}")
            self._greet(link)
        except BaseException:
            link.close()
            raise

    async def _until_closed(self, member: str, link: Connection) -> None:
        closed = asyncio.Event()
        if link.is_closed:
            return
        link.on_close.append(lambda _link, _error: closed.set())
        self._links[member] = link
        self._checks[member].linked()
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(LOOK_S, self._look)
        self.failures.pop(member, None)
        self._post(Reachable(member))
        try:
            await closed.wait()
        finally:
            self._links.pop(member, None)
            link.close()
        self._post(Unreachable(member, False))


LOOK_S = 0.25
PATIENCE_MAX = 16
# A member that connects twice within this many checks is assumed to receive nothing over the outgoing link.
CALLED_LOOKS = 20

QUESTION = encode_message(PollRequest(term=0, last_index=0, last_term=0))
"""A pre-vote request for term 0, which serves as a ping to check that a link still works.

A member in any role responds to it. It has no other effect, because no member votes in a past term.
"""


class Advice(enum.Enum):
    """The action that a `LinkMonitor` recommends for a link."""

    NOTHING = enum.auto()
    ASK = enum.auto()
    REDIAL = enum.auto()


class LinkCheck(Struct, kw_only=True):
    """Detects an outgoing connection that is still open but no longer delivers frames to the peer.

    TCP reports such a failure far too late. After a period of packet loss, a connection stays silent for about as long
    again, because TCP retransmits with exponential backoff. Links are therefore checked a few times a second. A member
    that was sent a frame and stays silent for one check is probed. If it then stays silent for about a second, it is
    redialled. A member that is receiving a large frame cannot respond yet, so it sends a probe itself to show that it
    is alive.

    Silence is measured in checks, not in time. A stalled event loop thus counts only one check, and reads its sockets
    before the next one. There is no work per frame, and no clock is read.

    Source: protocol §3.9.

    Attributes:
        silent_checks_max: The number of silent checks after which the member is redialled. The limit doubles after each
            redial, because the closed link may have been carrying a frame that needs longer.
    """

    looks: int
    silent: int = 0  # checks without incoming data since a frame was sent
    received: int = 0  # as of the last check
    patience: int = 1
    called: int = 0  # checks until the last inbound connection stops counting as recent

    def look(self, received: int, *, is_told: bool, is_receiving: bool) -> Advice:
        """Run one periodic check of the link, and return the action to take.

        Args:
            received: The total number of bytes received from the member on its current connections.
            has_sent: Whether a frame was sent to the member since the last check.
            is_receiving: Whether a frame from the member has partly arrived.
        """
        self.called = max(0, self.called - 1)
        if received != self.received:
            self.received = received
            self.silent = 0
            self.patience = 1
            return Advice.ASK if is_receiving and not is_told else Advice.NOTHING
        if not (is_told or self.silent):
            return Advice.NOTHING
        self.silent += 1
        if self.silent > self.looks * self.patience:
            self.patience = min(2 * self.patience, PATIENCE_MAX)
            return Advice.REDIAL
        return Advice.ASK if self.silent == 1 else Advice.NOTHING

    def linked(self) -> None:
        """Reset the counters after a new link to the member is established."""
        self.silent = self.called = 0

    def calls(self) -> Advice:
        """Return whether to redial after the member has reconnected while the outgoing link is still open.

        The outgoing link is probably broken if a response from the member is overdue, or if the member reconnects
        repeatedly.
        """
        is_doubtful = self.silent > 0 or self.called > 0
        self.called = CALLED_LOOKS
        return Advice.REDIAL if is_doubtful else Advice.NOTHING


OF_CLIENTS = frozenset((Tag.FORWARD, Tag.FORWARD_MANY, Tag.RELAY, Tag.RELAY_MANY))

UNSENT_BYTES_MAX = 64 << 10  # buffered in one link: 50 ms at 10 Mbit/s
WAITING_BYTES_MAX = 64 << 20  # above this, the peer is not reading and the link is aborted
PAUSE_S = 0.002


class ClientFrames:
    """Queues forwarded client frames so that they do not delay Raft messages on the same connection.

    Megabytes of commands or responses could delay a small Raft message for longer than an election timeout. Client
    frames are therefore written to a link only while its send buffer is small. The rest wait here in order, and are
    dropped if the link closes.

    Source: protocol §3.9, §5.8.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[Connection, deque[bytes]] = {}
        self._bytes: dict[Connection, int] = {}
        self._timer: asyncio.TimerHandle | None = None

    def send(self, link: Connection, frame: bytes) -> None:
        """Send `frame` on `link`, or queue it behind earlier frames if the link's send buffer is full."""
        # An earlier frame in this event-loop iteration may have aborted the link, and many more frames may follow.
        if link.is_closed:
            return
        waiting = self._waiting.get(link)
        if waiting is None:
            if link.buffered_bytes <= UNSENT_BYTES_MAX:
                link.send(frame)
                return
            waiting = self._waiting[link] = deque()
            self._bytes[link] = 0
        waiting.append(frame)
        self._bytes[link] += len(frame)
        if self._bytes[link] > WAITING_BYTES_MAX:
            link.abort(TransportError(f"{link.remote} does not read: {self._bytes[link]} bytes wait for it"))
        if self._timer is None:
            self._timer = self._loop.call_later(PAUSE_S, self._go_on)

    def _go_on(self) -> None:
        self._timer = None
        for link, waiting in list(self._waiting.items()):
            while waiting and not link.is_closed and link.buffered_bytes <= UNSENT_BYTES_MAX:
                frame = waiting.popleft()
                self._bytes[link] -= len(frame)
                link.send(frame)
                link.flush()
            if not waiting or link.is_closed:
                del self._waiting[link], self._bytes[link]
        if self._waiting:
            self._timer = self._loop.call_later(PAUSE_S, self._go_on)

    def close(self) -> None:
        """Drop all queued frames, and cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()
        self._waiting.clear()
        self._bytes.clear()


# A connection younger than this proves that its process is alive, so it is not closed as a test.
YOUNG_MS = 5_000
# A live process reconnects within this time, because it redials at once and again after 50 ms.
RETURN_MS = 1_000


class MemberConnections:
    """Tracks the inbound connections of other members, and detects two processes that claim the same member id.

    The process that is already connected wins. To test whether it is still alive, its connection is closed. A live
    process reconnects at once, and the second process is accepted only if that does not happen.
    """

    def __init__(self) -> None:
        self._members: dict[Connection, tuple[Hello, int]] = {}  # latest hello, and its time in ms
        # When each member's connection was closed to test whether its process reconnects.
        self._hung_up_ms: dict[str, int] = {}

    def add(self, connection: Connection, hello: Hello, now_ms: int) -> None:
        """Record the first or a repeated hello that a member has sent on `connection`."""
        if connection.is_closed:
            return  # its close callback has already run, so nothing would remove the entry
        self._members[connection] = (hello, now_ms)

    def remove(self, connection: Connection) -> None:
        """Forget a connection that has closed."""
        self._members.pop(connection, None)

    def who(self, connection: Connection) -> str | None:
        """Return the id of the member that sent a hello on `connection`, or None if there is none."""
        caller = self._members.get(connection)
        return caller[0].member_id if caller is not None else None

    @property
    def standing(self) -> dict[Connection, Hello]:
        """The open member connections, each with the latest hello received on it."""
        return {connection: hello for connection, (hello, _) in self._members.items() if not connection.is_closed}

    def check_only_one(self, hello: Hello, latest: MemberStart | None, now_ms: int) -> None:
        """Reject a hello from a second process that claims the id of a member that is already connected.

        Args:
            latest: The member's latest start that is known locally. The process with that start does not have to wait
                for the other process to reconnect.

        Raises:
            HandshakeError: When another process with this member id is alive, or may still reconnect.
        """
        name = hello.member_id
        start = hello.lives.get(hello.member_id)
        if start is None:
            return
        standing = [
            (connection, since)
            for connection, (other, since) in self._members.items()
            if other.member_id == name and _is_other(other, start) and not connection.is_closed
        ]
        if any(now_ms - since < YOUNG_MS for _, since in standing):
            raise _is_taken(name)
        for connection, _ in standing:
            connection.close()
        self._hung_up_ms = {each: at for each, at in self._hung_up_ms.items() if now_ms - at < RETURN_MS}
        if standing:
            self._hung_up_ms[name] = now_ms
        if start != latest and name in self._hung_up_ms:
            raise _is_taken(name)

    def hang_up_on(self, names: Container[str]) -> None:
        """Close the connections of the members with the given ids."""
        for connection in [each for each, (hello, _) in self._members.items() if hello.member_id in names]:
            connection.close()

    def hang_up_on_earlier(self, starts: dict[str, MemberStart]) -> None:
        """Close the connections of member processes that a later start of the same member has superseded.

        A process that is still alive reconnects, and learns of the later start in the handshake.
        """
        for connection, (hello, _) in list(self._members.items()):
            if hello.member_id in starts and _is_other(hello, starts[hello.member_id]):
                connection.close()


def _is_other(hello: Hello, start: MemberStart) -> bool:
    """Return whether `hello` comes from a different run of the member than the run that `start` identifies."""
    said = hello.lives.get(hello.member_id)
    return said is not None and said.mark != start.mark


def _is_taken(name: str) -> HandshakeError:
    return HandshakeError(
        f"another process is connected as {name}, with the same data or a copy of it: stop one of them; a further "
        "member joins under an id of its own, with an empty directory"
    )


class Origin(Protocol):
    """The return path for responses to a client, either direct or through a follower.

    Two origins that compare equal refer to the same client connection.

    `caller` identifies the user of that connection. It is unknown for a forwarded command batch, because followers add
    no caller header to batches.
    """

    @property
    def caller(self) -> Caller: ...

    def send(self, frame: bytes) -> None:
        """Queue a frame for the client. It is written by `flush`, or at the end of the event-loop iteration.

        If the connection has closed, the frame is dropped, and the client retries on another connection.
        """

    def answer(self, frames: list[bytes]) -> None:
        """Send `frames` in order: immediately to a direct client, or at the next `Peers.flush` through a follower."""

    def flush(self) -> None:
        """Write the frames that `send` has queued."""


UNREAD_BYTES_MAX = 16 << 20
"""The maximum number of bytes queued for one client, or for one connection, before responses are dropped."""


@dataclass(slots=True, eq=False)
class ClientConnection:
    """A direct connection to this server, which one or more clients share.

    When the socket cannot take all responses, each client gets its own queue, and small responses go first. If too many
    bytes are queued, a client that exceeds its share gets a short refusal in place of each response, which makes it
    retry later. The queues are thus bounded, and nothing is lost. If even the refusals pile up, a LEADER notice makes
    all clients resend their requests once the queues have drained.

    Attributes:
        route: The number that identifies this connection in frames forwarded to the leader. It is never reused within a
            process.
        caller: The authenticated user of the connection.
        accepts_split_frames: Whether the clients accept large frames that are split into parts.
    """

    route: int
    connection: Connection
    caller: Caller = UNKNOWN_CALLER
    takes_parts: InitVar[bool] = False
    sessions: set[int] = field(default_factory=set)  # bound here, tracked only on the leader
    # The sessions whose events are sent over this connection, each mapped to the number of its client.
    delivered: dict[int, int] = field(default_factory=dict)
    announced: bytes = b""
    # The sessions in `event_sessions` that the leader has confirmed since the last LEADER notice.
    settled: set[int] = field(default_factory=set)
    has_missed: bool = False
    queue: FairQueue = field(init=False)
    frame_max: int = field(init=False)
    introduction: bytes = field(init=False)  # prefixed to frames that are forwarded to the leader

    def __post_init__(self, takes_parts: bool) -> None:
        if takes_parts and isinstance(self.connection, FramedConnection):
            self.connection.send_ahead_little()
        self.queue = FairQueue(self.connection, together=SHARE_BYTES)
        self.introduction = encode_caller(self.caller)
        self.frame_max = getattr(self.connection, "max_frame", MAX_FRAME)  # a transport may not define it

    def send(self, frame: bytes) -> None:
        if len(frame) > self.frame_max:
            frame = instead_of(frame, len(frame), self.frame_max) or frame
        connection = self.connection
        queue = self.queue
        if queue.passes(frame):
            connection.send(frame)
            if connection.buffered_bytes > queue.together:
                connection.flush()  # keeps `writable` accurate
            return
        client = self._client_of(frame)
        if client is None:
            connection.send(frame)  # small, and not specific to one client
            return
        if self._exceeds_share(client, len(frame)):
            frame = _ask_again_later(frame) or frame
            if queue.lines[client].size + len(frame) > UNREAD_BYTES_MAX:
                self.has_missed = True
                return
        queue.send(client, [frame])

    def _exceeds_share(self, client: int, size: int) -> bool:
        """Return whether `size` more bytes would exceed both the connection's limit and this client's fair share."""
        lines = self.queue.lines
        if client not in lines or self.queue.size + size <= UNREAD_BYTES_MAX:
            return False
        return lines[client].size + size > UNREAD_BYTES_MAX // len(lines)

    def answer(self, frames: list[bytes]) -> None:
        connection = self.connection
        sizes = list(map(len, frames))
        if connection.writable and sum(sizes) <= self.queue.together and max(sizes) <= self.frame_max:
            connection.send_now(frames)
        else:
            for frame in frames:
                self.send(frame)
            connection.flush()

    def flush(self) -> None:
        self.connection.flush()

    def asked(self, frame: bytes) -> None:
        """Record which client sent a QUERY frame, so that its response and its session share one send queue.

        The response carries only the request id, whose high bits are the client's number.
        """
        if len(frame) > _REQUEST_AND_SESSION.size:  # a shorter frame is rejected during decoding
            request, session_id = _REQUEST_AND_SESSION.unpack_from(frame, 1)
            if session_id in self.delivered:
                self.delivered[session_id] = request >> REQUEST_BITS

    def has_room(self, session_id: int) -> bool:
        """Return whether a frame for this session would be written now, without waiting in a queue."""
        return self.connection.writable and not self.has_waiting(session_id)

    def has_waiting(self, session_id: int) -> bool:
        """Return whether frames for this session are still waiting in the send queue."""
        return self._name_of(session_id) in self.queue.lines

    def moved(self, session_id: int) -> None:
        """Drop the queued frames of a session that has moved to another connection, where its client retries."""
        self.queue.forget(self._name_of(session_id))

    def _client_of(self, frame: bytes) -> int | None:
        """Return the key of the per-client send queue for `frame`, or None if it belongs in no such queue.

        None applies to frames for several clients, and for a client that has no session yet. Frames for one client must
        stay in order, because the client ignores responses that are older than data it has already seen.
        """
        if frame[0] in _OF_SESSIONS:
            return self._name_of(_NUMBER.unpack_from(frame, 1)[0])
        if frame[0] in _OF_REQUESTS:
            return int(_NUMBER.unpack_from(frame, 1)[0]) >> REQUEST_BITS
        return None

    def _name_of(self, session_id: int) -> int:
        client = self.delivered.get(session_id, UNKNOWN)
        return client if client != UNKNOWN else -session_id


def _ask_again_later(frame: bytes) -> bytes | None:
    """Return a short OVERLOADED refusal to send in place of a response, so that the client retries later.

    Returns None if this type of frame has no such refusal.
    """
    if frame[0] == Tag.ANSWER:
        _, request, _, _ = HEADER_ANSWER.unpack_from(frame)
        return HEADER_QUERY_REFUSED.pack(Tag.QUERY_REFUSED, request, Reason.OVERLOADED)
    if frame[0] == Tag.RESULTS:  # the session retains the results for the retry
        _, session_id, first, _, _, _ = HEADER_RESULTS.unpack_from(frame)
        return HEADER_REJECTED.pack(Tag.REJECTED, session_id, first, Reason.OVERLOADED)
    return None


UNKNOWN = -1
"""The placeholder for the client number of a session that has not sent a query yet."""

_NUMBER = struct_Struct("<Q")
_REQUEST_AND_SESSION = struct_Struct("<QQ")
_OF_SESSIONS = frozenset({Tag.RESULTS, Tag.REJECTED, Tag.ENDED, Tag.EVENTS, Tag.EVENTS_PART})
_OF_REQUESTS = frozenset({Tag.ANSWER, Tag.QUERY_REFUSED})


@dataclass(slots=True, unsafe_hash=True)
class RelayedClient:
    """The leader's return path to a client that is connected to the follower `member`."""

    member: str
    route: int
    peers: Peers = field(compare=False, repr=False)
    caller: Caller = field(default=UNKNOWN_CALLER, compare=False)

    def send(self, frame: bytes) -> None:
        self.peers.send(self.member, HEADER_RELAY.pack(_RELAY, self.route) + frame)

    def answer(self, frames: list[bytes]) -> None:
        for frame in frames:
            self.send(frame)

    def flush(self) -> None:
        self.peers.flush()


_RELAY = int(Tag.RELAY)  # converted once, because it is on the hot path
