"""The members of a cluster: the id and the address of each, the hello with which they meet, and their list in the log.

A member is written `id=host:port`. Lists of members are read from text, and kept as a `Configuration`, of which the
changes that can be asked for make another one.

Source: protocol §2, §8.1, §10.4, §10.7.
"""

import enum
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import msgspec

from copycat.errors import ConfigurationError, HandshakeError, ProtocolError
from copycat.io.msgpack import UNREADABLE
from copycat.raft.protocol.entries import Acknowledged, MemberStart
from copycat.util.address import Address

MEMBER_ID_BYTES_MAX = 64
_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:\[\]#-]*")


@dataclass(frozen=True, slots=True, order=True)
class Member:
    """One member: `id` is stable for its life (at most 64 bytes), `host:port` is where it is dialled today.

    Raises ConfigurationError for an empty or malformed id or host, or a port outside 1 to 65535.
    """

    id: str
    host: str
    port: int

    def __post_init__(self) -> None:
        if self.id != self.address:  # which stands for an id where a client names servers
            check_id(self.id)
        if not self.host or not 0 < self.port < 65536:
            raise ConfigurationError(f"member {self.id!r} has no usable address: {self.host!r}:{self.port!r}")

    @property
    def address(self) -> str:
        """`host:port`, with an IPv6 host in brackets."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def endpoint(self) -> Address:
        """The address that a transport dials."""
        return Address(self.host, self.port)

    def __str__(self) -> str:
        return self.address if self.id == self.address else f"{self.id}={self.address}"

    @classmethod
    def parse(cls, text: str) -> "Member":
        """Read `id=host:port` or `host:port`; without an id the address itself is the id.

        Raises ConfigurationError saying what was read and what is expected.
        """
        scheme, url, rest = text.strip().partition("://")
        if url:
            raise ConfigurationError(
                f"{text!r} is a URL, and members are named without {scheme}://: write {rest.rstrip('/')!r}, or open "
                "the URL with copycat.open()"
            )
        name, equals, address = text.strip().rpartition("=")
        host, colon, port = address.rpartition(":")
        if not colon or not port.isdecimal():
            raise ConfigurationError(f"member {text!r} is not of the form id=host:port or host:port")
        host = host.removeprefix("[").removesuffix("]")
        return cls(name if equals else address, host, int(port))


def check_id(name: str) -> None:
    """Raise ConfigurationError for what is no id of a member."""
    if not _ID.fullmatch(name) or len(name.encode()) > MEMBER_ID_BYTES_MAX:
        raise ConfigurationError(
            f"member id {name!r} is not usable: give 1 to {MEMBER_ID_BYTES_MAX} letters, digits or '._:-', "
            "starting with a letter or digit"
        )


ALONE = Member("node-1", "local", 2)
"""The member of a cluster of one, which no other dials."""

NO_ADDRESS = "this replica was opened without an address and reaches no other: give id= and members=, as the others do"


def parse_members(members: str | Iterable[str | Member]) -> tuple[Member, ...]:
    """Read a member list given as one comma-separated text, as strings, or as Members; sorted by id.

    Raises ConfigurationError for an empty list, a duplicate id or a duplicate address.
    """
    parsed = _parse(members.split(",") if isinstance(members, str) else members)
    for each in parsed:
        check_id(each.id)
    return parsed


def parse_servers(members: str | Iterable[str | Member]) -> tuple[Member, ...]:
    """Read a list for a client, as `parse_members` does, but take no IPv6 address without brackets: its last part may
    be a port. Raises ConfigurationError.
    """
    parts = members.split(",") if isinstance(members, str) else [*members]
    for text in (part.strip() for part in parts if isinstance(part, str)):
        host, _, port = text.rpartition(":")
        if ":" in host and not set("[=/") & set(text):
            raise ConfigurationError(f"{text!r} has two readings: write [{host}]:{port}, or with a port [{text}]:5001")
    return _parse(parts)


def _parse(parts: Iterable[str | Member]) -> tuple[Member, ...]:
    parsed = [part if isinstance(part, Member) else Member.parse(part) for part in parts if part != ""]
    if not parsed:
        raise ConfigurationError("the member list is empty: name at least one member as id=host:port")
    for what, values in (("id", [m.id for m in parsed]), ("address", [m.address for m in parsed])):
        twice = sorted({value for value in values if values.count(value) > 1})
        if twice:
            raise ConfigurationError(f"two members have the {what} {twice[0]!r}: every {what} must be listed once")
    return tuple(sorted(parsed))


PROTOCOL_VERSIONS = (1, 1)  # lowest and highest this code speaks


class Hello(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The hello with which each side introduces itself when a connection opens (protocol §2.5).

    Attributes:
        role: "member" or "client". Clients leave the member's fields empty.
        cluster_id: empty until the cluster has formed.
        incarnations: of the cluster's members; until it has formed, of those that the sender hears, and its own.
        would_form: until then, the id of the cluster that the sender is ready to form; empty while it knows none.
        members: the ids this member was started with, sorted; compared while forming.
        learners: those of `members` that have no vote. Releases before 0.10 do not tell.
        removed: the receiver, if it has left the cluster. Earlier releases name all that have left.
        list_index: that of the log's entry with the list of members that the sender goes by; -1 for none, or not told.
        versions: lowest and highest protocol version spoken.
        types: the (name, version) of every state machine type this member can run, and their commands: see
            `entries.Recorded`.
        begins_with: the digest of the state a restored member begins with; compared while forming.
        lives: the latest start of each member that the sender knows of, its own among them.
        earlier_starts: starts before those in `lives`, by member; see `Identity.earlier_starts`. Releases up to 0.9
            neither send nor read them.
        vouched: what each member has acknowledged to the sender, or, as its leader, said to have on disk.
        places: the address of each member as the sender knows it, and its own as it is now.
        credentials: opaque; for a later authenticator.
        levels: the highest that this member can go to, by name, see `levels.Level`; 1 for those that are missing.
        level_max: while it is not 0, this member wants no level to be raised beyond it.
        parts: whether the sender takes large frames in parts, see `io.transport.frame`.
        reads_held: whether it reads appends that say how much the leader has on its own disk.
        log_end: the term and index of the last entry of a sender that could be elected; zeros for not told.
        wall_ms: what the sender's clock shows, in milliseconds since 1970; 0 for not told.
    """

    role: str
    versions: tuple[int, int] = PROTOCOL_VERSIONS
    cluster_id: bytes = b""
    member_id: str = ""
    incarnation: bytes = b""
    incarnations: dict[str, bytes] = {}
    would_form: bytes = b""
    removed: tuple[str, ...] = ()
    list_index: int = -1
    members: tuple[str, ...] = ()
    learners: tuple[str, ...] = ()
    types: tuple[tuple[str, int], ...] = ()
    begins_with: bytes = b""
    lives: dict[str, MemberStart] = {}
    vouched: dict[str, Acknowledged] = {}
    places: dict[str, str] = {}
    credentials: bytes = b""
    levels: dict[str, int] = {}
    level_max: int = 0
    parts: bool = False
    reads_held: bool = False
    wall_ms: int = 0
    log_end: tuple[int, int] = (0, 0)
    earlier_starts: dict[str, tuple[MemberStart, ...]] = {}


_decode_hello = msgspec.msgpack.Decoder(Hello).decode


def encode_hello(hello: Hello) -> bytes:
    """The bytes of a hello."""
    return msgspec.msgpack.encode(hello)


def decode_hello(data: bytes) -> Hello:
    """Read a hello. Raises ProtocolError when the bytes are not one."""
    try:
        return _decode_hello(data)
    except UNREADABLE as error:
        raise ProtocolError(f"the handshake cannot be read: {error}") from None


def agree_version(ours: tuple[int, int], theirs: tuple[int, int]) -> int:
    """The highest protocol version both speak. Raises HandshakeError naming both ranges when there is none."""
    version = min(ours[1], theirs[1])
    if version < max(ours[0], theirs[0]):
        raise HandshakeError(
            f"no common protocol version: this side speaks {ours[0]} to {ours[1]}, the other {theirs[0]} to {theirs[1]}"
        )
    return version


FORMER_MAX = 8
"""Addresses of a member that has moved which are remembered as left: more than arguments of old are about."""

REMOVED_MAX = 1000
"""Ids that are kept of those that have left: 64 KiB at most, where an entry may have 1 MiB. After so many removals
what one of them acknowledged counts no more; if it returns, it is refused all the same, by the age of its list.
"""


class Configuration(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The members of a cluster, as an entry of the log has them.

    `members` vote, `passive` ones do not; both in text form, sorted by id.

    A leader's first entry has the present configuration, and each change is an entry with the new one. A configuration
    also lists the ids of the latest members that have left. These do not return, because a member may still count what
    they once acknowledged.

    Attributes:
        removed: the ids that have left last, in that order. A list of more than REMOVED_MAX, as earlier releases make
            them, is shortened by the next removal.
        incarnations: of every member, by id.
        former: the latest addresses that a member has left, by id, newest last.
    """

    cluster_id: bytes
    members: list[str]
    passive: list[str] = []
    removed: list[str] = []
    incarnations: dict[str, bytes] = {}
    former: dict[str, list[str]] = {}

    @property
    def active_members(self) -> list[Member]:
        return [Member.parse(text) for text in self.members]

    @property
    def passive_members(self) -> list[Member]:
        return [Member.parse(text) for text in self.passive]

    @property
    def all_members(self) -> list[Member]:
        """In order of id."""
        return sorted([*self.active_members, *self.passive_members])

    def never_had(self, name: str) -> bool:
        """Whether it is certain that this id is no member, and has never been one."""
        known = [*(member.id for member in self.all_members), *self.removed]
        return name not in known and len(self.removed) < REMOVED_MAX

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)

    def added(self, member: Member, incarnation: bytes) -> "Configuration":
        """With a member more, that has no vote yet. Raises ConfigurationError that says what to do instead."""
        known = {each.id: each for each in self.all_members}
        if member.id in self.removed:
            raise ConfigurationError(
                f"{member.id} was a member once and was removed: join under another id, with an empty directory"
            )
        if member.id in known and self.incarnations.get(member.id) != incarnation:
            raise ConfigurationError(
                f"the cluster knows another {member.id}: remove it, then join under another id, with an empty directory"
            )
        others = [each for each in known.values() if each.id != member.id]
        if any(each.address == member.address for each in others):
            raise ConfigurationError(f"another member is at {member.address}")
        if member.id in known:
            return self
        return self._with(
            passive=[*self.passive_members, member], incarnations={**self.incarnations, member.id: incarnation}
        )

    def moved(self, places: Mapping[str, Member]) -> "Configuration":
        """With members where `places` has them; as it is, if they are there. Two are never at one address: then no
        member moves.
        """
        known = {each.id: each for each in self.all_members}
        left = {name: known[name] for name, place in places.items() if name in known and known[name] != place}
        now = {name: places[name] if name in left else each for name, each in known.items()}
        if not left or len({each.address for each in now.values()}) < len(now):
            return self
        former = dict(self.former)
        for name, before in left.items():
            others = [each for each in former.get(name, []) if each not in (before.address, now[name].address)]
            former[name] = [*others, before.address][-FORMER_MAX:]
        return self._with(
            active=[now[each.id] for each in self.active_members],
            passive=[now[each.id] for each in self.passive_members],
            former=former,
        )

    def promoted(self, name: str) -> "Configuration":
        """With a vote for `name`; as it is, if it has one. Raises ConfigurationError."""
        self._require(name)
        moved = [each for each in self.passive_members if each.id == name]
        passive = [each for each in self.passive_members if each.id != name]
        return self._with(active=[*self.active_members, *moved], passive=passive)

    def demoted(self, name: str) -> "Configuration":
        """Without the vote of `name`; as it is, if it has none. Raises ConfigurationError."""
        self._require(name)
        self._require_another_vote(name)
        moved = [each for each in self.active_members if each.id == name]
        active = [each for each in self.active_members if each.id != name]
        return self._with(active=active, passive=[*self.passive_members, *moved])

    def without(self, name: str) -> "Configuration":
        """Without `name`, for good; as it is, if it has left already. Raises ConfigurationError."""
        if name in self.removed:
            return self
        self._require(name)
        self._require_another_vote(name)
        return self._with(
            active=[each for each in self.active_members if each.id != name],
            passive=[each for each in self.passive_members if each.id != name],
            removed=[*self.removed, name][-REMOVED_MAX:],
            incarnations={each: mark for each, mark in self.incarnations.items() if each != name},
        )

    def _with(
        self,
        *,
        active: list[Member] | None = None,
        passive: list[Member] | None = None,
        removed: list[str] | None = None,
        incarnations: dict[str, bytes] | None = None,
        former: dict[str, list[str]] | None = None,
    ) -> "Configuration":
        incarnations = dict(sorted((self.incarnations if incarnations is None else incarnations).items()))
        former = self.former if former is None else former
        return Configuration(
            cluster_id=self.cluster_id,
            members=self.members if active is None else [str(member) for member in sorted(active)],
            passive=self.passive if passive is None else [str(member) for member in sorted(passive)],
            removed=self.removed if removed is None else removed,
            incarnations=incarnations,
            former={name: former[name] for name in sorted(former) if name in incarnations},
        )

    def _require(self, name: str) -> None:
        known = [each.id for each in self.all_members]
        if name not in known:
            raise ConfigurationError(f"there is no member {name}; there are {', '.join(known)}")

    def _require_another_vote(self, name: str) -> None:
        if [each.id for each in self.active_members] == [name]:
            raise ConfigurationError(f"{name} is the only member with a vote: give another one a vote first")


class Change(enum.StrEnum):
    """The changes that can be asked for."""

    ADD = "add"  # as a member without a vote
    PROMOTE = "promote"  # give it a vote
    DEMOTE = "demote"  # take its vote
    REMOVE = "remove"  # for good
    TRANSFER = "transfer"  # let it lead; changes no configuration


class ChangeRequest(msgspec.Struct, frozen=True):
    """`member` is an id; to add one, its text form, and `incarnation` that of its directory.

    Attributes:
        levels: as in the hello of the one to be added; unset, and not sent, where there is nothing to say.
    """

    change: Change
    member: str
    incarnation: bytes = b""
    levels: dict[str, int] | msgspec.UnsetType = msgspec.UNSET

    @classmethod
    def to_add(cls, member: Member, incarnation: bytes, levels: dict[str, int]) -> "ChangeRequest":
        """Make the request of a member that wants to join."""
        return cls(Change.ADD, str(member), incarnation, levels or msgspec.UNSET)


class ChangeOutcome(msgspec.Struct, frozen=True, omit_defaults=True):
    """`error` is empty when it is done; `is_final` tells whether asking again may help. The rest: as of `index`."""

    index: int = 0
    error: str = ""
    is_final: bool = False
    configuration: bytes = b""


_decode_configuration = msgspec.msgpack.Decoder(Configuration).decode
_decode_change = msgspec.msgpack.Decoder(ChangeRequest).decode
_decode_change_outcome = msgspec.msgpack.Decoder(ChangeOutcome).decode


def decode_configuration(body: bytes) -> Configuration:
    """Raises ProtocolError."""
    try:
        return _decode_configuration(body)
    except UNREADABLE as error:
        raise ProtocolError(f"a configuration cannot be read: {error}") from None


def decode_change_request(data: bytes) -> ChangeRequest:
    """Raises ProtocolError."""
    try:
        return _decode_change(data)
    except UNREADABLE as error:
        raise ProtocolError(f"a change of members cannot be read: {error}") from None


def decode_change_outcome(data: bytes) -> ChangeOutcome:
    """Raises ProtocolError."""
    try:
        return _decode_change_outcome(data)
    except UNREADABLE as error:
        raise ProtocolError(f"the outcome of a change of members cannot be read: {error}") from None
