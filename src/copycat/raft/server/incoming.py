"""The entrance of a member: who is calling, who may come in, and where each frame goes.

A caller introduces itself in its hello: as a member, which sends consensus messages, or as a client, which sends
requests. Bytes that cannot be read end their own connection and nothing else. The judge decides who may come in, also
at the ports at which a member answers other programs than Copycats.

A member is one process with one directory, whose state never goes back. But an operator may restore a directory from a
copy, or start a copy elsewhere. So members count their starts. Others recognise a copy if they know of a later start
than it does, or if it lacks something that it acknowledged to them since its last start. The member learns this before
its vote can leave, because votes only travel on links where the other side has said hello. It then takes a number above
all known starts, and has no vote until a leader has refilled it.

Source: protocol §2.5, §2.8; reliability §4 "Network".
"""

import logging
import random
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from copycat.errors import (
    NOT_ALLOWED,
    AuthenticationError,
    ForeignDirectoryError,
    HandshakeError,
    NoLeaderError,
    ProtocolError,
)
from copycat.io.storage.record import decode_records
from copycat.io.transport.transport import Connection, Principal, Server, Transport
from copycat.raft.core.events import LogAnnounced
from copycat.raft.core.raft import Raft
from copycat.raft.core.recovering import has_forgotten
from copycat.raft.protocol.members import Hello, agree_version, decode_hello, encode_hello
from copycat.raft.protocol.message_wire import decode_append, decode_message
from copycat.raft.protocol.messages import Append
from copycat.raft.protocol.rights import (
    ETCD_PATH,
    MEMBER_PREFIX,
    UNKNOWN_CALLER,
    Caller,
    Mode,
    Right,
    is_almighty,
    plain_serial,
)
from copycat.raft.protocol.status import Details, StaleAnswer, decode_details
from copycat.raft.protocol.wire import CALLER_BYTES_MAX, HEADER_STATUS, Tag, encode_msgpack, unpack
from copycat.raft.server.clients import ClientRequests
from copycat.raft.server.connections import ClientConnection, MemberConnections
from copycat.raft.server.identity import Identity
from copycat.raft.server.membership import check_belongs
from copycat.raft.server.rules import is_removed_member
from copycat.raft.server.status import PUBLIC
from copycat.raft.server.strays import Strays
from copycat.util.address import Address

if TYPE_CHECKING:
    from copycat.raft.server.server import RaftServer

RULES_ANSWER_SECONDS = 0.5
RULES_APPLY_SECONDS = 0.2
"""How long a status or a scrape waits for the leader, and then for the rules. Health checks give up after 1 s."""


class Judge:
    """The judge of one server, on its event loop."""

    def __init__(self, server: "RaftServer") -> None:
        self._server = server

    @property
    def has_cases(self) -> bool:
        """Whether there is any caller to refuse. May be asked on any thread."""
        return bool(self._server.identity.removed) or self._is_administered

    @property
    def is_strict(self) -> bool:
        """Whether permissions are on."""
        driver = self._server.driver
        return driver is not None and driver.executor.access.mode == Mode.ON

    def check_welcome(self, principal: Principal | None, role: str = "client") -> None:
        """Make sure that a certificate is not revoked, and not that of a member that was removed. Raises
        AuthenticationError.

        Args:
            role: "member" for who calls as one, and learns of its removal from our hello; as a client it would have all
                rights.
        """
        driver = self._server.driver
        caller = caller_of(principal)
        if len(" ".join(caller).encode()) > CALLER_BYTES_MAX:
            raise AuthenticationError(f"{NOT_ALLOWED}the name in the certificate is too long")
        if driver is not None and driver.executor.access.is_revoked(caller):
            raise AuthenticationError(f"{NOT_ALLOWED}certificate {caller.serial} of {caller.name} is revoked")
        if role == "client" and is_removed_member(self._server.identity, caller):
            raise AuthenticationError(f"{NOT_ALLOWED}{caller.name} has left the cluster")

    @property
    def is_current(self) -> bool:
        """Whether this member has everything that is committed, but for a moment. May be asked on any thread."""
        driver = self._server.driver
        return driver is not None and driver.requests.rules.look()

    @property
    def why_undecided(self) -> str:
        """The reason for a caller who is neither admitted nor refused."""
        own = self._server.member.id
        return f"unavailable: {own} does not know the current access rules yet: ask another member"

    async def confirm_rules(self, wait_seconds: float, answer_seconds: float) -> bool:
        """See `RulesCheck.confirm`."""
        driver = self._server.driver
        if driver is None:
            raise NoLeaderError(self.why_undecided)
        return await driver.requests.rules.confirm(wait_seconds, answer_seconds)

    async def refresh_rules(self) -> None:
        """Bring `knows_rules` up to date, as far as that is possible promptly."""
        driver = self._server.driver
        if driver is None or not self.should_refresh_rules:
            return
        if self.has_leader:
            with suppress(NoLeaderError):
                await self.confirm_rules(RULES_APPLY_SECONDS, RULES_ANSWER_SECONDS)
        else:
            await driver.requests.rules.search_log(RULES_ANSWER_SECONDS)

    @property
    def should_refresh_rules(self) -> bool:
        """Whether this member may lack a change of the rules, and has a leader to ask or a log to search."""
        driver = self._server.driver
        if driver is None or self.is_current:
            return False
        return self.has_leader or (driver.requests.rules.relies_on_log and not driver.requests.rules.are_stored)

    @property
    def has_leader(self) -> bool:
        """Whether this member leads, or can reach its leader. May be asked on any thread."""
        driver = self._server.driver
        return driver is not None and driver.requests.known_leader is not None

    @property
    def knows_rules(self) -> bool:
        """Whether this member may decide who sees its status and metrics.

        These are needed most during an outage, so a member that has lost its leader keeps the rules that it knew last,
        also across a restart.
        """
        driver = self._server.driver
        if driver is None:
            return False
        rules = driver.requests.rules
        return rules.are_known or (not self.has_leader and rules.are_stored)

    def is_unsecured(self, principal: Principal | None) -> bool:
        """Whether neither this member nor the caller has a certificate, and this member knows of no rules."""
        return principal is None and self._server.certificate is None and not self._is_administered

    @property
    def _is_administered(self) -> bool:
        driver = self._server.driver
        return driver is not None and driver.executor.access.is_used

    def acts_for(self, principal: Principal | None) -> bool:
        """Whether this member does itself what a client of etcd asks for. Otherwise that is done as the caller, and
        judged with the other commands: where it gets its place in the log.

        Who used that port before there were rights does so until an administrator speaks of it. May be asked on any
        thread.
        """
        driver = self._server.driver
        if driver is None or not driver.executor.access.is_used:
            return self.is_unsecured(principal)
        access = driver.executor.access
        if access.mode == Mode.OFF or access.is_etcd_closed:
            return False
        rights = access.rights_of(caller_of(principal))
        return rights is not None and bool((Right.READ | Right.WRITE) & ~rights.at(ETCD_PATH))


def caller_of(principal: Principal | None) -> Caller:
    """Return who has this certificate, as the log knows them."""
    if principal is None:
        return UNKNOWN_CALLER
    return Caller(f"{principal.role.value}/{principal.name}", plain_serial(principal.serial))


async def listen_to_refuse(transport: Transport, address: Address, why: str) -> Server:
    """Listen in the place of a member that has halted, until the server is closed: its callers learn why, and not only
    that no process is there. Raises as `Transport.listen`."""

    def refuse(_greeting: bytes, _connection: Connection) -> bytes:
        raise HandshakeError(why)

    return await transport.listen(address, refuse, lambda _connection, _frames: None)


_log = logging.getLogger(__name__)


STATUS_BYTES_MAX = 1 << 20
"""Left in a frame for the status itself, where queries are answered with it."""


class IncomingFrames:
    """The handlers of every connection of one server: those it accepted, and the greetings of those it dialled."""

    def __init__(
        self,
        server: "RaftServer",
        random: random.Random,
        max_body: int,
        now_ms: Callable[[], int],
    ) -> None:
        self._server = server
        self.judge = Judge(server)
        self._max_body = max_body
        # Drawn at random, so that an answer meant for an earlier start of this server reaches no client.
        self._route = random.getrandbits(62)
        self._members = MemberConnections()
        self._strays = Strays(now_ms)
        self._now_ms = now_ms
        self._clients: dict[Connection, ClientConnection] = {}
        self._unaware: set[Connection] = set()  # of clients whose hello was answered before there was a cluster
        self._awaiting_rules: set[Connection] = set()  # of clients whose status waits for `Judge.refresh_rules`

    # -- greetings ---------------------------------------------------------------------------------------------------

    def accept(self, greeting: bytes, connection: Connection) -> bytes:
        """Answer a caller's hello with ours. Raises HandshakeError with the reason for the caller to read."""
        return self._accept(greeting, connection, caller_of(principal_of(connection)))

    def accept_own(self, greeting: bytes, connection: Connection) -> bytes:
        """Accept as `accept` does, callers at an extra listener of this member: a program that embeds a member, or
        shares its directory, acts as that member, unless it says for whom it calls.
        """
        principal = principal_of(connection)
        own = Caller(MEMBER_PREFIX + self._server.identity.member.id)
        return self._accept(greeting, connection, own if principal is None else caller_of(principal))

    def _accept(self, greeting: bytes, connection: Connection, caller: Caller) -> bytes:
        try:
            hello = decode_hello(greeting)
        except ProtocolError as error:
            raise HandshakeError(str(error)) from error
        check_certificate(hello, connection, self._server.identity)
        self.judge.check_welcome(principal_of(connection), hello.role)
        if hello.role == "member" and self._server.identity.has_removed(hello):
            pass  # our hello tells it of its removal; its frames are ignored
        elif hello.role == "member":
            self.greet(hello)
            self.hear_from(hello, connection)
            self._server.links.peers.called(hello.member_id, connection)
            self._member_called(hello.member_id)
        elif hello.role == "client":
            agree_version(self._server.identity.hello().versions, hello.versions)
            self._client_called(connection, caller, takes_parts=hello.parts)
        else:
            raise HandshakeError(f"role {hello.role!r} is neither 'member' nor 'client'")
        return self._own_hello(to=hello.member_id)

    def _own_hello(self, to: str = "") -> bytes:
        """Return what this member says of itself, and what time it is here."""
        return encode_hello(replace(self._server.identity.hello(to=to), wall_ms=self._server.health.now_ms()))

    @property
    def callers(self) -> list[Caller]:
        """List who is connected, members and clients."""
        return [caller_of(principal_of(each)) for each in (*self._clients, *self._members.standing)]

    def hang_up_on_revoked(self) -> None:
        """Close connections whose certificate was revoked. They are refused when they dial again."""
        driver = self._server.driver
        if driver is not None and driver.executor.access.revoked:
            for connection in [*self._clients, *self._members.standing]:
                if driver.executor.access.is_revoked(caller_of(principal_of(connection))):
                    connection.close()

    def greet(self, hello: Hello) -> None:
        """Take in another member's hello, over whichever connection it came. Raises HandshakeError."""
        server = self._server
        identity = self._server.identity
        try:
            self._strays.screen(identity, hello)
            formed = identity.hear(hello)
        except ForeignDirectoryError as error:
            server.refused_for_good(error)
            raise HandshakeError(str(error)) from error
        if formed:
            server.formed()
        if server.driver is not None:
            check_belongs(server.driver.raft, hello)
        self._members.check_only_one(hello, identity.starts.get(hello.member_id), self._now_ms())
        if identity.may_be_overlooked:
            server.links.peers.redial(identity.started_since(hello))
        if hello.member_id in identity.ids and identity.note_starts(hello):  # a stray's claims must not spread
            server.links.own_membership.save_starts()
            self._members.hang_up_on_earlier(identity.starts)
        if identity.note_place(hello):
            server.links.own_membership.member_moved(hello.member_id)
        if server.driver is not None and (why := why_outdated(identity, server.driver.raft, hello)):
            server.links.own_membership.outdated(hello, why)
        if server.driver is not None:
            server.driver.post(LogAnnounced(hello.member_id, *hello.log_end))
        server.health.clocks.heard(hello.member_id, hello.wall_ms)

    def hear_from(self, hello: Hello, connection: Connection) -> None:
        """From now on take frames on this connection as those of the member that said this hello.

        The sender may not know a member that is connected here. Then send IDENTITY, which makes that member dial it.
        """
        connection.on_close.append(self._member_left)
        if any(overlooks(hello, each) for each in self._members.standing.values()):
            self.tell_members()
        self._said(hello, connection)

    def _said(self, hello: Hello, connection: Connection) -> None:
        self._members.add(connection, hello, self._now_ms())
        self._note_heard()
        if self._server.identity.form_if_all_agree():
            self._server.formed()

    def _note_heard(self) -> None:
        """Tell the other members, while there is no cluster, whenever this one hears others than before."""
        identity = self._server.identity
        if identity.is_formed:
            return
        before = identity.hello()
        identity.heard = tuple(self._members.standing.values())
        if identity.hello() != before:
            self.tell_members()

    def tell_members(self) -> None:
        """Say hello again to all members, on the connections that they have opened and on those that we have."""
        frame = bytes([_IDENTITY]) + self._own_hello()
        for connection in self._members.standing:
            connection.send(frame)

    def hang_up_on_removed(self) -> None:
        """Close the connections of removed members: they reconnect, and learn of their removal."""
        identity = self._server.identity
        self._members.hang_up_on(identity.removed)
        for connection in [*self._clients]:
            if is_removed_member(identity, caller_of(principal_of(connection))):
                connection.close()

    def _member_called(self, member: str) -> None:
        """The member reconnected, so earlier replies of its may be lost."""
        driver = self._server.driver
        if driver is not None and driver.raft.leader == member:
            driver.requests.announce(again=True)

    def _client_called(self, connection: Connection, caller: Caller, *, takes_parts: bool) -> None:
        self._route += 1
        client = ClientConnection(self._route, connection, caller, takes_parts=takes_parts)
        self._clients[connection] = client
        connection.on_close.append(self._client_left)
        if not self._server.identity.is_formed:
            self._unaware.add(connection)
        if self._server.driver is not None:
            self._server.driver.requests.connected(client)

    def _member_left(self, connection: Connection, _error: Exception | None) -> None:
        self._members.remove(connection)
        self._note_heard()

    def _client_left(self, connection: Connection, _error: Exception | None) -> None:
        self._unaware.discard(connection)
        client = self._clients.pop(connection, None)
        if client is not None and self._server.driver is not None:
            self._server.driver.requests.disconnected(client)

    def admit_early_callers(self, requests: ClientRequests) -> None:
        """The driver has started: clients that came before are clients now.

        Those that came before the cluster formed must dial again, and learn its id: they may belong to another one.
        """
        for connection in [*self._unaware]:
            del self._clients[connection]
            connection.close()
        self._unaware.clear()
        for client in self._clients.values():
            requests.connected(client)

    # -- frames ------------------------------------------------------------------------------------------------------

    def on_frames(self, connection: Connection, frames: list[bytes]) -> None:
        """Everything that arrived together on one connection. Raises ProtocolError, which costs the connection."""
        member = self._members.who(connection)
        if member is not None:
            for frame in frames:
                self._from_member(connection, member, frame)
            return
        client = self._clients.get(connection)
        driver = self._server.driver
        if client is None:
            return
        if driver is not None and len(frames) == 1 and frames[0][:1] == _QUERY:
            driver.requests.query_from_client(client, frames[0])
            return
        if driver is not None and _ONLY_BATCHES.issuperset([frame[:1] for frame in frames]):
            driver.requests.batches_from_client(client, frames)
            return
        for frame in frames:
            self._from_client(client, frame)

    def _from_client(self, client: ClientConnection, frame: bytes) -> None:
        if not frame:
            raise ProtocolError("a client sent an empty frame")
        if frame[0] == _STATUS:
            _, request = unpack(HEADER_STATUS, frame)
            details = decode_details(frame[HEADER_STATUS.size :])
            if not _needs_rules(client.caller) or not self.judge.should_refresh_rules:
                self._tell_status(client, request, details, knows_rules=self.judge.knows_rules)
            elif client.connection in self._awaiting_rules or self._server._tasks.is_closed:  # at most one task each
                self._tell_status(client, request, details, knows_rules=False)
            else:
                self._awaiting_rules.add(client.connection)
                self._server._tasks.start(self._tell_status_later(client, request, details), name="status")
        elif (driver := self._server.driver) is not None:
            driver.requests.from_client(client, frame)

    async def _tell_status_later(self, client: ClientConnection, request: int, details: Details | None) -> None:
        try:
            await self.judge.refresh_rules()
        finally:
            self._awaiting_rules.discard(client.connection)
        if not client.connection.is_closed:
            self._tell_status(client, request, details, knows_rules=self.judge.knows_rules)

    def _tell_status(
        self, client: ClientConnection, request: int, details: Details | None, *, knows_rules: bool
    ) -> None:
        stale = self._read_stale(client, details)
        is_whole = self._may_see_all(client)
        if not is_whole or knows_rules or not _needs_rules(client.caller):
            client.send(self._server.status_frame(request, details, is_whole=is_whole, stale=stale))
            return
        status = self._server.status().as_dict()
        told = {name: status[name] for name in (*PUBLIC, "why_no_leader", "why_not_ready")}  # for health checks
        if stale is not None:
            told["details"] = {"queries": stale}
        client.send(HEADER_STATUS.pack(Tag.STATUS_ANSWER, request) + encode_msgpack(told))

    def _read_stale(self, client: ClientConnection, details: Details | None) -> StaleAnswer | None:
        """Answer the queries that came with a request for the status; None if there are none, or no state yet."""
        driver = self._server.driver
        if driver is None or details is None or details.queries is None:
            return None
        size_max = client.frame_max - STATUS_BYTES_MAX if client.connection.writable else 0
        return driver.requests.read_stale(client, [*map(bytes, details.queries)], size_max)

    def _may_see_all(self, client: ClientConnection) -> bool:
        """Whether this client may see the whole status of a server."""
        driver = self._server.driver
        rights = driver.executor.access.rights_of(client.caller) if driver is not None else None
        return rights is None or rights.has(Right.ADMINISTER, "")

    def _from_member(self, connection: Connection, member: str, frame: bytes) -> None:
        tag = frame[0] if frame else 0
        if tag == _IDENTITY:
            try:
                check_certificate(hello := decode_hello(frame[1:]), connection, self._server.identity)
                self.greet(hello)
            except HandshakeError as error:
                raise ProtocolError(str(error)) from error
            self._said(hello, connection)
            return
        driver = self._server.driver
        if driver is None:
            # Not formed: no vote, no entry, no promise. But the sender has a cluster, and had none when it said hello.
            # Releases that form a cluster of all members they have heard do not always say so: make it say hello again.
            connection.close()
            return
        if tag == _APPEND:
            driver.receive(member, self._read_append(frame))
        elif (to_requests := TO_REQUESTS.get(tag)) is not None:
            to_requests(driver.requests, member, frame)
        else:
            driver.receive(member, decode_message(frame))

    def _read_append(self, frame: bytes) -> Append:
        """Check that the blocks of an append follow the place that it names, and one another. Raises ProtocolError."""
        append, records = decode_append(frame)
        blocks = decode_records(records, self._max_body)
        if blocks:
            first = blocks[0]
            follows = (first.first_index, first.chain_before) == (append.previous_index + 1, append.previous_chain)
            if not follows or blocks[-1].term > append.term:
                raise ProtocolError(f"an append of term {append.term} after {append.previous_index} holds other blocks")
        append.blocks = blocks
        return append


_QUERY = bytes([Tag.QUERY])
_ONLY_BATCHES = frozenset({bytes([Tag.BATCH])})
_IDENTITY, _APPEND, _STATUS = int(Tag.IDENTITY), int(Tag.APPEND), int(Tag.STATUS)  # looked up once, for every frame

TO_REQUESTS: dict[int, Callable[[ClientRequests, str, bytes], None]] = {
    Tag.FORWARD: lambda requests, member, frame: requests.from_follower(member, frame),
    Tag.RELAY: lambda requests, _member, frame: requests.from_leader(frame),
    Tag.FORWARD_MANY: lambda requests, member, frame: requests.many_from_follower(member, frame),
    Tag.RELAY_MANY: lambda requests, _member, frame: requests.many_from_leader(frame),
    Tag.STATE_REPORT: lambda requests, member, frame: requests.checks.reported(member, frame[1:]),
    Tag.STATE_VERDICT: lambda requests, member, frame: requests.checks.found(member, frame[1:]),
}


def _needs_rules(caller: Caller) -> bool:
    """Whether the caller sees the whole status only at a member that knows the rules.

    Operators must see why a member is behind. They call as `admin` or as a member, or without a certificate where the
    cluster has none.
    """
    return bool(caller.name) and not is_almighty(caller.name)


def principal_of(connection: Connection) -> Principal | None:
    """Return who is at the other end, by its certificate. A transport need not tell."""
    return getattr(connection, "principal", None)


def overlooks(hello: Hello, other: Hello) -> bool:
    """Whether the sender of `hello` has a cluster, and does not know of the sender of `other`, or not where it is."""
    address = other.places.get(other.member_id)
    return bool(hello.cluster_id and hello.places and address) and hello.places.get(other.member_id) != address


def why_outdated(identity: Identity, raft: Raft, hello: Hello) -> str | None:
    """Return how another member's hello shows that this one's data is older than what it once acknowledged; None if it
    is not."""
    name = identity.member.id
    latest = hello.lives.get(name)
    if latest is not None and latest.supersedes(identity.starts[name]):
        return f"{hello.member_id} knows of a later start of {name}"
    if (forgotten := identity.forgotten_start(hello)) is not None:
        return f"{hello.member_id} knows of a later start of {name}, number {forgotten.number}"
    acknowledged = hello.vouched.get(name)
    if acknowledged is None or not has_forgotten(raft, acknowledged):
        return None
    term = acknowledged.term
    index = acknowledged.match_index
    if term > raft.term:
        return f"{hello.member_id} has heard {name} in term {term}, and {name} knows of term {raft.term} only"
    if raft.durable_index < index:
        return f"{name} has acknowledged index {index} to {hello.member_id}, and holds {raft.durable_index}"
    return f"{name} has voted for {hello.member_id} in term {term}, and does not know of it"


def check_certificate(hello: Hello, connection: Connection, identity: Identity) -> None:
    """Make sure that the other side is the member it says it is, as far as its certificate tells.

    Whether a caller without a certificate is taken has been decided by the transport. Raises AuthenticationError.
    """
    principal = principal_of(connection)
    name = hello.member_id
    if principal is None or hello.role != "member":
        return
    if not principal.is_member(name):
        raise AuthenticationError(
            f"{NOT_ALLOWED}the certificate shown is that of {principal}, and not of member {name!r}"
        )
    if name != principal.name and principal.name in identity.removed and name not in identity.ids:
        raise AuthenticationError(
            f"{NOT_ALLOWED}{principal} was removed, and its certificate with it: make one for {name!r}"
        )
