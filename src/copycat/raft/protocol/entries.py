"""The contents of a block of the log: items, each the batch of a session or an internal entry.

The body of a block is a run of items. An item is a header of fixed size and an opaque blob. Followers that forward it,
and leaders, read only the header; the blob is decoded when the entry is applied. An item takes `count` consecutive
indices, one for each command of a batch.

Some blobs are read here: registrations of sessions, and the types and commands that all members have. Last stand small
records that members exchange, and parts of snapshots.

Source: protocol §1.1, §5.1, §10.4; docs/decisions/0007-the-block-is-the-unit.md.
"""

import enum
import re
from collections.abc import Iterable, Iterator, Sequence
from struct import Struct
from struct import error as StructError  # noqa: N812  # a class
from typing import Any, Final, NamedTuple

from copycat.errors import ProtocolError
from copycat.raft.protocol.levels import Level


class BlockKind(enum.IntEnum):
    """The kind of a block, which says what it holds. Ids are never reused; an unknown one halts the member (protocol
    §5.7)."""

    INITIALIZE = 1  # a new leader's first entry: its body is the configuration in force
    ITEMS = 2  # a turn's items
    CONFIGURE = 3  # a change of members: its body is the new configuration, in force as soon as it is appended


class ItemKind(enum.IntEnum):
    """The kind of one item. Ids are never reused; an unknown one halts the member (protocol §5.7)."""

    COMMANDS = 1  # a session's batch: session, first sequence, ack, count and the commands' blob
    REGISTER = 2  # session 0; the blob is nonce, secret and timeout
    KEEP_ALIVE = 3  # session 0; the blob is a run of (session, ack, event ack)
    UNREGISTER = 4  # the session's own orderly end; the ack field is unused
    EXPIRE = 5  # proposed by the leader; the ack field carries the last activity index it knew
    TICK = 6  # time passes: fires due timers when nothing else is appended
    TYPES = 7  # the blob names the state machine types every member can run; others cannot be created
    CHECK = 8  # every replica hashes its state as it is after this block
    LEVEL = 9  # the blob names levels, laid out as types are: in force from the next item on (protocol §7.3)
    ACCESS = 10  # the blob says who did what with users and permissions, or whose a session is (protocol §5.10)


COMMANDS: Final = int(ItemKind.COMMANDS)  # for what goes over every batch: to find a member of an enum takes long
ITEM = Struct("<BQQQII")  # kind, session, first sequence, ack, count, blob length
ITEM_BYTES = ITEM.size
Item = tuple[int, int, int, int, int, bytes]
"""One item of a block, its blob still closed: kind, session, first sequence, ack, count, blob."""


def pack_item(kind: int, session: int, sequence: int, ack: int, count: int, blob: bytes) -> bytes:
    """The bytes of one item."""
    return ITEM.pack(kind, session, sequence, ack, count, len(blob)) + blob


def iterate_items(body: bytes) -> Iterator[Item]:
    """The items of a block's body, in order. Raises ProtocolError when a header does not fit its body."""
    read_header = ITEM.unpack_from
    at = 0
    end = len(body)
    while at < end:
        try:
            kind, session, sequence, ack, count, length = read_header(body, at)
        except StructError:
            raise ProtocolError(f"an item header needs {ITEM_BYTES} bytes, {end - at} are left") from None
        start = at + ITEM_BYTES
        at = start + length
        if at > end:
            raise ProtocolError(f"an item names a blob of {length} bytes, {end - start} are left")
        yield kind, session, sequence, ack, count, body[start:at]


def count_of(body: bytes) -> int:
    """Count the indices that the items of a body take."""
    return sum(item[4] for item in iterate_items(body))


class End(enum.IntEnum):
    """The reason why a session ended."""

    UNREGISTERED = 1
    EXPIRED = 2
    UNKNOWN = 3  # to this server: it ended long ago, or never was
    OVERFLOWED = 4  # more events were unacknowledged than a session may have


KEEP_ALIVE = Struct("<QQQ")  # session, ack, event ack
REGISTER = Struct("<16s16sI")  # nonce, secret, timeout in milliseconds
CLIENT_LEVEL = Struct("<H")  # after a registration: in a client's frame, and from Level.EVENTS_IN_PARTS on in the log
NAME_BYTES_MAX: Final = 64  # of a session's name, after that: in the log from Level.SESSION_NAMES on


def client_level(registration: bytes, size: int) -> int:
    """The level of Copycat's own that a client says it knows, after the `size` bytes of its registration.

    Earlier releases say nothing: 1.
    """
    if len(registration) < size + CLIENT_LEVEL.size:
        return Level.FIRST
    level: int = CLIENT_LEVEL.unpack_from(registration, size)[0]
    return level


def client_name(registration: bytes, size: int) -> bytes:
    """Return what a client says its session is called, after the `size` bytes of its registration; b"" for nothing."""
    return registration[size + CLIENT_LEVEL.size :]


SESSION_WINDOW = 8192
"""How many commands a session may have without acknowledged results: part of what replicas compute, so no setting."""

RESULTS_BYTES_MAX = 15 << 20
"""The most that the results of one batch may be together, or, in parts, a single one, so that they fit a frame:
likewise computed alike by all."""

RESULTS_PART_BYTES = 64 << 10
"""Of results in parts, each has about so much; a larger one is a part alone."""

RESULTS_TOGETHER_MAX = 32 << 20
"""The most that a batch returns in parts. Members keep it until the client has it. It may go through a follower, and
the link there is given up when 64 MiB wait for it."""

RESULT_BYTES_MAX: Final = RESULTS_TOGETHER_MAX // 2
"""No batch returns a larger result. This exceeds RESULTS_BYTES_MAX, because in a batch of two that returns more than
RESULTS_TOGETHER_MAX, each result may take its half."""

TYPE = Struct("<HH")  # version, length of the name; then the name


def pack_types(types: Iterable[tuple[str, int]]) -> bytes:
    """A set of state machine types, (name, version) each."""
    named = [(name.encode(), version) for name, version in types]
    return b"".join(TYPE.pack(version, len(name)) + name for name, version in named)


def unpack_types(blob: bytes) -> list[tuple[str, int]]:
    """Unpack what `pack_types` packed. Raises ProtocolError."""
    types: list[tuple[str, int]] = []
    at = 0
    try:
        while at < len(blob):
            version, length = TYPE.unpack_from(blob, at)
            at += TYPE.size + length
            if at > len(blob):
                raise ProtocolError(f"a name of {length} bytes reaches beyond a set of types")
            types.append((blob[at - length : at].decode(), version))
    except (StructError, UnicodeDecodeError) as error:
        raise ProtocolError(f"a set of types cannot be read: {error}") from None
    return types


Recorded = tuple[str, int]
"""A type that may be created, or a command that the classes of all members have, as the log keeps it.

A class that lacks a command would pass over its calls when the log is replayed, and their effects would be gone without
a word. Also a client can send numbers that no class ever had, and these must not stop a member. So members announce the
commands of their classes with the types, and the leader records what all have. A member that meets a call of a recorded
command, and lacks it, halts.

A recorded command looks like a type: `acme.bank 1: deposit()` for version 1, and its number in the place of a type's
version. Members of releases up to 0.3 announce none. While there is one, nothing but types is recorded.

A class may get another method, or a method another parameter, with a default. A member that does not know it yet could
not do the call, and the others would continue without it. So members also announce how many arguments each method
takes, as in `acme.bank 1: deposit with 2 arguments()`. A call that not all can do is refused by every member.

Source: protocol §4.3.
"""

RECORDS: Final = ("copycat 1: record()", 1)
"""Announced with other commands by members that know what these are."""

_CALL: Final = re.compile(r"(.*) \d+: .* with (\d+) arguments\(\)", re.DOTALL)


def recorded_command(type_name: str, version: int, name: str, operation_id: int) -> Recorded:
    """A command that state machines of this type have in this version.

    Args:
        name: what the log knows it by.
    """
    return f"{type_name} {version}: {name}()", operation_id


def recorded_call(type_name: str, version: int, name: str, operation_id: int, count: int) -> Recorded:
    """Return the record of that command with so many arguments."""
    return recorded_command(type_name, version, f"{name} with {count} arguments", operation_id)


def counts_of(recorded: Iterable[Recorded]) -> dict[str, dict[int, set[int] | None]]:
    """By type and command: how many arguments all members take; None for a command of which no member tells."""
    found: dict[str, dict[int, set[int] | None]] = {}
    for name, operation_id in recorded:
        if call := _CALL.fullmatch(name):
            counts = found.setdefault(call[1], {})
            counts[operation_id] = (counts.get(operation_id) or set()) | {int(call[2])}
    for name, operation_id in recorded:
        if is_command((name, operation_id)):
            found.get(name.partition(": ")[0].rpartition(" ")[0], {}).setdefault(operation_id, None)
    return found


def is_call(recorded: Recorded) -> bool:
    """Whether it says how many arguments a command takes."""
    return _CALL.fullmatch(recorded[0]) is not None


def is_command(recorded: Recorded) -> bool:
    """Whether it is a command, and no type."""
    return ": " in recorded[0] and recorded[0].endswith("()")


def name_of_recorded(recorded: Iterable[Recorded], type_name: str, version: int, operation_id: int) -> str:
    """Return what the log knows the command by; "" if not every member had it."""
    begin = f"{type_name} {version}: "
    names = (name for name, number in recorded if number == operation_id and name.startswith(begin))
    return min((name[len(begin) : -len("()")] for name in names if name.endswith("()")), key=len, default="")


def to_record(known: Sequence[Iterable[Recorded]], recorded: Iterable[Recorded]) -> list[Recorded]:
    """Return what the log is to say when members have announced `known`, sorted.

    A type is there while all members can run it. So is a command at first, and then for as long as any has it: who
    lacks it is to halt at its next call, and not to compute something else than the others.
    """
    anywhere = set[Recorded]().union(*known)
    common = anywhere.intersection(*known)
    if RECORDS not in common:
        return sorted(each for each in common if not is_command(each))
    return sorted(common | {each for each in recorded if each in anywhere and is_command(each)})


class MemberStart(NamedTuple):
    """One start of a member: its number, counted in its directory, and a mark drawn at random.

    Members tell each other their starts in their hellos, so that they notice a copy of an older directory.

    A member that is started from a copy of its directory counts on from the number in the copy. Others have seen that
    number already, perhaps with another mark. The member then takes a number above the latest one that they know; the
    mark stays that of the process.

    Source: protocol §2.8, §10.7.
    """

    number: int
    mark: bytes

    def supersedes(self, other: "MemberStart") -> bool:
        """Whether the process of `other` cannot be the latest any more."""
        return self.number >= other.number and self != other

    def conflicts_with(self, history: Iterable["MemberStart"]) -> bool:
        """Whether `history` has another start with this number, which proves that one of the two ran on a copy.

        A number that is missing from `history` proves nothing, so a history can always be shortened safely.
        """
        return any(start.number == self.number and start.mark != self.mark for start in history)


OWN_STARTS_MAX: Final = 512
"""The most earlier starts that a member keeps of itself. Each takes 13 bytes in its metadata and in its hello."""

PEER_STARTS_MAX: Final = 32
"""The most earlier starts that a member keeps of each other member."""


def append_start(history: Sequence[MemberStart], start: MemberStart, limit: int) -> tuple[MemberStart, ...]:
    """Return `history` with `start` at its end, and with at most `limit` starts.

    A full history loses a start from its middle. The oldest starts identify a copy that was started very often. The
    newest identify a copy of a directory that had been started very often.
    """
    if len(history) < limit:
        return (*history, start)
    return (*history[: limit // 2], *history[limit // 2 + 1 :], start)


class Acknowledged(NamedTuple):
    """The acknowledgement of a member to the sender of a hello: in `term`, that everything up to `match_index` is
    durable in its log, and whether it voted for the sender. Earlier terms are left out. Of a leader, appends say it.
    """

    term: int
    match_index: int
    voted: bool


NOT_YET: Final[list[Any]] = []
"""In the place of a record of a snapshot that is still being made: so that who asks for it can do something else
meanwhile."""


class Pieces(NamedTuple):
    """[name, bytes] as a machine's part of a snapshot, with the bytes in pieces.

    Large parts are made in many steps, and their pieces are never joined.
    """

    name: str
    pieces: Sequence[bytes]
