"""Connections to the other members, and the way back to each client.

Each member dials every other one, and sends on the connection that it dialled. It receives on the connections that the
others dialled. So two members never compete over one connection, and the member that needs a broken link redials at
once. If that redial is *refused*, this is the evidence for an early election (protocol §3.3).

A connection may stand but be silent; then it is dialled again (`LinkCheck`). While there is no link to a member,
consensus messages use the connection that the member has opened, so that an election need not wait for a second dial. A
caller that this member does not know as a member is always answered on its own connection. It may be a leader that
joined while this member was away, and must bring this member up to date before it can be dialled.

An answer reaches its client over the client's own connection, or through the follower that it is connected to.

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
    """The outgoing links of one member.

    greet(link) and post(event) are called on the loop; `greet` may raise HandshakeError. `post` takes what the core
    should know of a link: that it stands, that it does not, and, a few times a second, that a large frame is
    arriving.

    Args:
        dial_timeout: how long to wait for an answer, in seconds, to a dial or on a link.
        heartbeat: the longest pause, in seconds, between dials of a member that is down and may come back as an older
            copy that does not dial this one. It is then greeted before it votes (protocol §2.8).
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
        self._calls: dict[str, Connection] = {}  # the latest connection that each member has opened
        self._unflushed: dict[str, Connection] = {}  # sent to since `flush`
        self._told: set[str] = set()  # members sent to since the last look; never iterated, so order does not matter
        self._checks: dict[str, LinkCheck] = {}
        self._called: dict[str, asyncio.Event] = {}  # set when a member connects, to end the pause before its redial
        self._clients_frames = ClientFrames()
        self._timer: asyncio.TimerHandle | None = None
        self._dialled: dict[str, asyncio.Task[None]] = {}
        self.failures: dict[str, str] = {}  # why the latest dial of each unreachable member failed

    def start(self) -> None:
        """Dial every other member, and keep dialling; again when there are more."""
        for member in self._others():
            if member.id not in self._dialled:
                self._dialled[member.id] = self._tasks.start(self._keep_dialled(member), name=f"dial-{member.id}")

    def forget_others(self) -> None:
        """Stop dialling those that are no longer members."""
        names = [member.id for member in self._others()]
        for name in [name for name in self._dialled if name not in names]:
            self._dialled.pop(name).cancel()
            self.failures.pop(name, None)

    def redial(self, names: Iterable[str]) -> None:
        """These have started: dial those without a link now, also if a dial waits for a machine that was off."""
        for name in names:
            if name in self._dialled and name not in self._links and not self._tasks.is_closed:
                self._dialled.pop(name).cancel()
                self.start()

    def _find(self, known: Member) -> Member:
        """The member with its present address; `known` itself, if it is no longer a member."""
        return next((member for member in self._others() if member.id == known.id), known)

    def _others(self) -> list[Member]:
        return [member for member in self._identity.members if member.id != self._identity.member.id]

    @property
    def up(self) -> list[str]:
        """The members whose link stands, in order."""
        return sorted(self._links)

    def is_up(self, member: str) -> bool:
        """Whether the link to this member stands."""
        return member in self._links

    def called(self, member: str, connection: Connection) -> None:
        """A member has connected, so it can be reached. Perhaps it did because it does not hear us."""
        self._calls[member] = connection
        connection.on_close.append(lambda _connection, _error: self._call_ended(member, connection))
        if (called := self._called.get(member)) is not None:
            called.set()
        if (link := self._links.get(member)) is not None and self._checks[member].calls() is Advice.REDIAL:
            link.abort(TransportError(f"{member} has called again"))

    def _call_ended(self, member: str, connection: Connection) -> None:
        if self._calls.get(member) is connection:
            del self._calls[member]

    def send(self, member: str, frame: bytes) -> bool:
        """Send a frame if there is a connection. Returns whether there was; the frame may still be lost with it."""
        is_clients = frame[0] in OF_CLIENTS
        link = self._links.get(member)
        if link is None:
            # Clients' frames keep their order, so they wait for the link.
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
        """Whether this member reads appends that say how much the leader has on its own disk."""
        return self._identity.reads_held.get(member, False)

    def tell(self, member: str, frame: bytes) -> None:
        """Send a frame of consensus now, if there is a connection."""
        link = self._links.get(member) or self._calls.get(member)
        if link is not None:
            link.send_now([frame])
            self._told.add(member)

    def send_all(self, frame: bytes) -> None:
        """Send to every member whose link stands."""
        for link in self._links.values():
            link.send(frame)

    def flush(self) -> None:
        """Write what was sent this turn."""
        if self._unflushed:
            links, self._unflushed = self._unflushed, {}
            self._told.update(links)
            for link in links.values():
                link.flush()

    async def close(self) -> None:
        """Close every link and stop dialling."""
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

    # -- whether they are heard --------------------------------------------------------------------------------------

    def _look(self) -> None:
        """Ask the members that are silent, and redial those that do not answer."""
        told, self._told = self._told, set()
        for member, link in list(self._links.items()):
            call = self._calls.get(member)
            received = [getattr(each, "received_bytes", None) for each in (link, call)]
            if received == [None, None]:
                continue  # a transport that does not tell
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
        stood: Address | None = None  # where it was last
        missed = 0  # dials since it could be reached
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
                # Refusal is evidence only after a link: before, it may be a firewall or an address that has moved.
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
            # Counted from the beginning of the dial: one that timed out has waited long enough. A member that connects
            # can be reached, and is redialled at once.
            missed += 1
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(began + min(backoff.next_delay(), pause_max)):
                    await called.wait()
                    missed = 0  # it has said where it is

    def _note_failure(self, member: Member, place: Member, reason: str) -> None:
        """Note why a member cannot be reached where it should be; what is wrong elsewhere would only mislead."""
        if place == member or member.id not in self.failures:
            self.failures[member.id] = reason

    def _meet(self, member: Member, link: Connection) -> None:
        """Greet the member. Raises HandshakeError, and closes the link, if another answered or it refuses this one."""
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
CALLED_LOOKS = 20  # a member that connects twice within so many looks does not hear us

QUESTION = encode_message(PollRequest(term=0, last_index=0, last_term=0))
"""Any member answers this, in any role, and it changes nothing, because members do not vote in a term that is over."""


class Advice(enum.Enum):
    """The advice what to do about a link."""

    NOTHING = enum.auto()
    ASK = enum.auto()
    REDIAL = enum.auto()


class LinkCheck(Struct, kw_only=True):
    """Whether one member still hears us, which the end of a link tells far too late.

    A link that loses packets for a while stands, and stays silent for as long again when it loses none any more: TCP
    repeats what was not acknowledged ever more seldom. So links are looked at, a few times a second. A member that was
    sent something and says nothing for a look is asked; if it says nothing for a second then, it is dialled again. A
    member that takes in a large frame cannot answer yet: so one that has received part of a frame, and has nothing to
    say, says so.

    Silence is counted in looks, not in time: a loop that stood still has looked once, and reads what waited in its
    sockets before it looks again. Nothing is done for each frame, and no clock is read.

    Source: protocol §3.9.

    Attributes:
        looks: after so many without a frame, the member is dialled again. The closed link may have carried a frame that
            takes longer, so each time twice as many are allowed.
    """

    looks: int
    silent: int = 0  # looks without a frame since something was sent
    received: int = 0  # bytes, at the last look
    patience: int = 1
    called: int = 0  # for how many more looks its latest connection counts

    def look(self, received: int, *, is_told: bool, is_receiving: bool) -> Advice:
        """received: bytes from this member on the connections there are. is_told: something was sent since the last
        look. is_receiving: a frame of its has begun to arrive.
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
        """Start over: there is a new link to the member."""
        self.silent = self.called = 0

    def calls(self) -> Advice:
        """The member has connected, though there is a link to it. It may not hear that link: most likely so if it owes
        us an answer, or connects again and again.
        """
        is_doubtful = self.silent > 0 or self.called > 0
        self.called = CALLED_LOOKS
        return Advice.REDIAL if is_doubtful else Advice.NOTHING


OF_CLIENTS = frozenset((Tag.FORWARD, Tag.FORWARD_MANY, Tag.RELAY, Tag.RELAY_MANY))

UNSENT_BYTES_MAX = 64 << 10  # that wait within a link: 50 ms at 10 Mbit/s
WAITING_BYTES_MAX = 64 << 20  # beyond, the link is given up, as one whose other end does not read
PAUSE_S = 0.002  # until a full link is looked at again


class ClientFrames:
    """Clients' frames on their way between members, which let the members' own messages pass.

    Both go over one link. Megabytes of commands, or of answers, would keep a few words of consensus waiting for longer
    than an election timeout. So a link is handed no more of them than it has room for. The others wait here, in order,
    until it has sent those, and are dropped when it ends.

    Source: protocol §3.9, §5.8.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[Connection, deque[bytes]] = {}
        self._bytes: dict[Connection, int] = {}
        self._timer: asyncio.TimerHandle | None = None

    def send(self, link: Connection, frame: bytes) -> None:
        """Send it when there is room, after all that was sent here before."""
        if link.is_closed:  # perhaps by an earlier frame of this turn, and any number may follow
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
        """Drop all that waits."""
        if self._timer is not None:
            self._timer.cancel()
        self._waiting.clear()
        self._bytes.clear()


YOUNG_MS = 5_000  # a connection younger than this proves that its process is alive, and is not closed to test it
RETURN_MS = 1_000  # a live process whose connection was closed is back within this: it dials at once, and 50 ms later


class MemberConnections:
    """The connections that other members have opened, and which start of each member it was.

    If two processes claim to be the same member, the connected one wins. To test it we close its connection: a live
    process reconnects at once, and the other is let in only if that has not happened.
    """

    def __init__(self) -> None:
        self._members: dict[Connection, tuple[Hello, int]] = {}  # what was said last, since when
        self._hung_up_ms: dict[str, int] = {}  # when a member's connection was closed to see whether it comes back

    def add(self, connection: Connection, hello: Hello, now_ms: int) -> None:
        """The member has said hello on this connection, for the first time or again."""
        if connection.is_closed:
            return  # its end was reported before, and will not be again
        self._members[connection] = (hello, now_ms)

    def remove(self, connection: Connection) -> None:
        """Remove a connection that has ended."""
        self._members.pop(connection, None)

    def who(self, connection: Connection) -> str | None:
        """The id of the member that has opened this connection."""
        caller = self._members.get(connection)
        return caller[0].member_id if caller is not None else None

    @property
    def standing(self) -> dict[Connection, Hello]:
        """The latest hello on each connection that is open."""
        return {connection: hello for connection, (hello, _) in self._members.items() if not connection.is_closed}

    def check_only_one(self, hello: Hello, latest: MemberStart | None, now_ms: int) -> None:
        """Make sure that this hello is not from a second process of a member that is connected. Raises HandshakeError.

        `latest` is the start of it that is known here: that one is never kept waiting.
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
        """Close the connections of these members."""
        for connection in [each for each, (hello, _) in self._members.items() if hello.member_id in names]:
            connection.close()

    def hang_up_on_earlier(self, starts: dict[str, MemberStart]) -> None:
        """Close connections of members of which a later start is known. A live process reconnects, and learns of it."""
        for connection, (hello, _) in list(self._members.items()):
            if hello.member_id in starts and _is_other(hello, starts[hello.member_id]):
                connection.close()


def _is_other(hello: Hello, start: MemberStart) -> bool:
    """Whether this hello is from another process of the same member than the one that made this start."""
    said = hello.lives.get(hello.member_id)
    return said is not None and said.mark != start.mark


def _is_taken(name: str) -> HandshakeError:
    return HandshakeError(
        f"another process is connected as {name}, with the same data or a copy of it: stop one of them; a further "
        "member joins under an id of its own, with an empty directory"
    )


class Origin(Protocol):
    """A way back to a client. Two that compare equal are the same connection of the same client.

    `caller` says whose connection that is. Of a batch that a follower has passed on, which it leaves as it is, it does
    not.
    """

    @property
    def caller(self) -> Caller: ...

    def send(self, frame: bytes) -> None:
        """Send if the connection still stands; otherwise the frame is dropped, and the client asks again elsewhere.

        It leaves with `flush`, or at the end of this turn of the loop.
        """

    def answer(self, frames: list[bytes]) -> None:
        """Send all these, in order: at once, or, through another member, with the next `Peers.flush`."""

    def flush(self) -> None:
        """Write what was sent."""


UNREAD_BYTES_MAX = 16 << 20
"""What may wait for a client, or together for those on one connection, before answers to it are dropped."""


@dataclass(slots=True, eq=False)
class ClientConnection:
    """A connection of clients to this very server. `route` is its number for the leader, never reused in a process;
    `caller` says whose it is;

    When there is no room for all answers, those of each client wait in a line of their own, and small ones go first. If
    very much waits, those with more than their share get a word in the place of an answer, which makes them ask for it
    again, later than for those before it. So nothing waits here without bound, and nothing is lost. Should even such
    words pile up, a notice makes all clients ask again once they have read.

    Attributes:
        takes_parts: whether they take large frames in parts.
    """

    route: int
    connection: Connection
    caller: Caller = UNKNOWN_CALLER
    takes_parts: InitVar[bool] = False
    sessions: set[int] = field(default_factory=set)  # that live here, while this server leads
    delivered: dict[int, int] = field(default_factory=dict)  # sessions whose events go down here: which client's
    announced: bytes = b""  # the LEADER frame it was sent last
    settled: set[int] = field(default_factory=set)  # those of `delivered` that a leader has confirmed since
    has_missed: bool = False
    queue: FairQueue = field(init=False)
    frame_max: int = field(init=False)
    introduction: bytes = field(init=False)  # what goes before its frames when they are passed on

    def __post_init__(self, takes_parts: bool) -> None:
        if takes_parts and isinstance(self.connection, FramedConnection):
            self.connection.send_ahead_little()
        self.queue = FairQueue(self.connection, together=SHARE_BYTES)
        self.introduction = encode_caller(self.caller)
        self.frame_max = getattr(self.connection, "max_frame", MAX_FRAME)  # a transport need not tell

    def send(self, frame: bytes) -> None:
        if len(frame) > self.frame_max:
            frame = instead_of(frame, len(frame), self.frame_max) or frame
        connection = self.connection
        queue = self.queue
        if queue.passes(frame):
            connection.send(frame)
            if connection.buffered_bytes > queue.together:
                connection.flush()  # so that `writable` knows
            return
        client = self._client_of(frame)
        if client is None:
            connection.send(frame)  # little, and for many
            return
        if self._exceeds_share(client, len(frame)):
            frame = _ask_again_later(frame) or frame
            if queue.lines[client].size + len(frame) > UNREAD_BYTES_MAX:
                self.has_missed = True
                return
        queue.send(client, [frame])

    def _exceeds_share(self, client: int, size: int) -> bool:
        """Whether too much waits, and more than others have for this client."""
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
        """A QUERY came. Its answer will name only the request: remember which client has requests of such numbers."""
        if len(frame) > _REQUEST_AND_SESSION.size:  # a shorter one is refused when it is decoded
            request, session_id = _REQUEST_AND_SESSION.unpack_from(frame, 1)
            if session_id in self.delivered:
                self.delivered[session_id] = request >> REQUEST_BITS

    def has_room(self, session_id: int) -> bool:
        """Whether what is sent to this session now would leave, and not wait behind more for it."""
        return self.connection.writable and not self.has_waiting(session_id)

    def has_waiting(self, session_id: int) -> bool:
        """Whether something that was sent to this session has not left yet."""
        return self._name_of(session_id) in self.queue.lines

    def moved(self, session_id: int) -> None:
        """The session lives on another connection now: drop what waits here, its client asks for it there."""
        self.queue.forget(self._name_of(session_id))

    def _client_of(self, frame: bytes) -> int | None:
        """A key for the client that a frame is for; None if it is for many, or for one that has no session yet.

        Frames for one client keep their order: it would ignore answers older than what it has seen.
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
    """Make the frame after which a client asks for this answer again, after a pause; None: there is none."""
    if frame[0] == Tag.ANSWER:
        _, request, _, _ = HEADER_ANSWER.unpack_from(frame)
        return HEADER_QUERY_REFUSED.pack(Tag.QUERY_REFUSED, request, Reason.OVERLOADED)
    if frame[0] == Tag.RESULTS:  # which the session keeps
        _, session_id, first, _, _, _ = HEADER_RESULTS.unpack_from(frame)
        return HEADER_REJECTED.pack(Tag.REJECTED, session_id, first, Reason.OVERLOADED)
    return None


UNKNOWN = -1
"""A client whose session has not asked anything yet."""

_NUMBER = struct_Struct("<Q")
_REQUEST_AND_SESSION = struct_Struct("<QQ")
_OF_SESSIONS = frozenset({Tag.RESULTS, Tag.REJECTED, Tag.ENDED, Tag.EVENTS, Tag.EVENTS_PART})
_OF_REQUESTS = frozenset({Tag.ANSWER, Tag.QUERY_REFUSED})


@dataclass(slots=True, unsafe_hash=True)
class RelayedClient:
    """A client connected to the follower `member`."""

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


_RELAY = int(Tag.RELAY)  # looked up once: many frames have it
