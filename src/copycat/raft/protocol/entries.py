"""The format of a log block's body, which is a sequence of items.

An item is either a batch of commands from one session or an internal entry. It consists of a fixed-size header and an
opaque blob. The leader, and a follower that forwards the item, read only the header. The blob is decoded when the entry
is applied. An item occupies `count` consecutive log indices, one for each command in the batch.

This module also decodes two kinds of blob: session registrations, and the state machine types and commands that all
members support. It ends with small records that members exchange in handshakes, and with helper types for snapshots.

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
    """The type of a log block, which determines the format of its body.

    Ids are never reused. A member halts if it meets an unknown id (protocol §5.7).
    """

    INITIALIZE = 1  # a new leader's first entry, whose body is the active configuration
    ITEMS = 2  # the items collected during one event-loop iteration
    CONFIGURE = 3  # a new configuration, which takes effect as soon as it is appended


class ItemKind(enum.IntEnum):
    """The type of an item within a log block.

    Ids are never reused. A member halts if it meets an unknown id (protocol §5.7).
    """

    COMMANDS = 1  # a session's batch of commands, with its first sequence number, ack and count
    REGISTER = 2  # session 0; the blob is nonce, secret and timeout
    KEEP_ALIVE = 3  # session 0; the blob is a sequence of (session, ack, event ack)
    UNREGISTER = 4  # the client closed its session; the ack field is unused
    EXPIRE = 5  # proposed by the leader; the ack field holds the last activity index that the leader saw
    TICK = 6  # advances log time, so that timers fire when nothing else is appended
    TYPES = 7  # the state machine types that all members support; no other type can be created
    CHECK = 8  # every replica hashes its state as it is after this block
    LEVEL = 9  # feature levels, encoded like TYPES, that apply from the next item on (protocol §7.3)
    ACCESS = 10  # an admin command with its caller, or the owner of a session (protocol §5.10)


COMMANDS: Final = int(ItemKind.COMMANDS)  # a plain int for the hot path, because enum lookups are slow
ITEM_HEADER = Struct("<BQQQII")  # kind, session, first sequence, ack, count, blob length
ITEM_HEADER_BYTES = ITEM_HEADER.size
Item = tuple[int, int, int, int, int, bytes]
"""One item of a block, with its blob not yet decoded: (kind, session, first sequence, ack, count, blob)."""


def pack_item(kind: int, session: int, sequence: int, ack: int, count: int, blob: bytes) -> bytes:
    """Encode one item as its header followed by `blob`."""
    return ITEM_HEADER.pack(kind, session, sequence, ack, count, len(blob)) + blob


def iterate_items(body: bytes) -> Iterator[Item]:
    """Yield the items in the body of a log block, in order.

    Raises:
        ProtocolError: If an item's header or blob is truncated.
    """
    read_header = ITEM_HEADER.unpack_from
    at = 0
    end = len(body)
    while at < end:
        try:
            kind, session, sequence, ack, count, length = read_header(body, at)
        except StructError:
            raise ProtocolError(f"an item header needs {ITEM_HEADER_BYTES} bytes, {end - at} are left") from None
        start = at + ITEM_HEADER_BYTES
        at = start + length
        if at > end:
            raise ProtocolError(f"an item declares a blob of {length} bytes, but only {end - start} are left")
        yield kind, session, sequence, ack, count, body[start:at]


def count_indices(body: bytes) -> int:
    """Return the number of log indices that the items in a block's body occupy."""
    return sum(item[4] for item in iterate_items(body))


class SessionEndReason(enum.IntEnum):
    """The reason why a session ended."""

    UNREGISTERED = 1
    EXPIRED = 2
    UNKNOWN = 3  # the server has no record of the session: it ended long ago, or never existed
    OVERFLOWED = 4  # the session exceeded the limit on unacknowledged events


KEEP_ALIVE = Struct("<QQQ")  # session, ack, event ack
REGISTER = Struct("<16s16sI")  # nonce, secret, timeout in milliseconds
# The client's feature level follows the registration in its frame, and also in the log from Level.EVENTS_IN_PARTS on.
CLIENT_LEVEL = Struct("<H")
# The session's name follows the feature level. It is stored in the log from Level.SESSION_NAMES on.
SESSION_NAME_BYTES_MAX: Final = 64


def read_client_feature_level(registration: bytes, size: int) -> int:
    """Return the feature level that a client announces in its session registration.

    The level follows the fixed part of the registration, which has `size` bytes. Clients of earlier releases announce
    nothing, which means level 1.
    """
    if len(registration) < size + CLIENT_LEVEL.size:
        return Level.FIRST
    level: int = CLIENT_LEVEL.unpack_from(registration, size)[0]
    return level


def read_session_name(registration: bytes, size: int) -> bytes:
    """Return the session name from a registration whose fixed part has `size` bytes, or b"" if it has no name."""
    return registration[size + CLIENT_LEVEL.size :]


SESSION_WINDOW = 8192
"""The maximum number of commands with unacknowledged results in one session.

All replicas must use the same value, so it is not configurable.
"""

RESULTS_BYTES_MAX = 15 << 20
"""The maximum size of the results in one frame.

If a batch's results are sent in one frame, the limit applies to their total size. If they are split across frames, it
applies to each result. All replicas must use the same value.
"""

RESULTS_PART_BYTES = 64 << 10
"""The target size of each part when a batch's results are split. A larger result forms a part of its own."""

SPLIT_RESULTS_BYTES_MAX = 32 << 20
"""The maximum total size of a batch's results when they are split across several frames.

The total is limited because members keep the results in memory until the client acknowledges them. In addition, a
follower may relay the results, and its connection is dropped once 64 MiB are queued for it.
"""

RESULT_BYTES_MAX: Final = SPLIT_RESULTS_BYTES_MAX // 2
"""The size above which a single result can never be kept, and so need not be encoded at all.

It is half of SPLIT_RESULTS_BYTES_MAX. A batch whose results exceed that total gives each result an equal share of it,
and the largest possible share is one half, in a batch of two commands. That share is slightly more than the usual
limit, RESULTS_BYTES_MAX.
"""

TYPE_HEADER = Struct("<HH")  # version, length of the name; then the name


def pack_types(types: Iterable[tuple[str, int]]) -> bytes:
    """Encode state machine types, given as (name, version) pairs."""
    named = [(name.encode(), version) for name, version in types]
    return b"".join(TYPE_HEADER.pack(version, len(name)) + name for name, version in named)


def unpack_types(blob: bytes) -> list[tuple[str, int]]:
    """Decode the (name, version) pairs that `pack_types` encoded.

    Raises:
        ProtocolError: If the blob is malformed.
    """
    types: list[tuple[str, int]] = []
    at = 0
    try:
        while at < len(blob):
            version, length = TYPE_HEADER.unpack_from(blob, at)
            at += TYPE_HEADER.size + length
            if at > len(blob):
                raise ProtocolError(f"a type name of {length} bytes extends past the end of the list of types")
            types.append((blob[at - length : at].decode(), version))
    except (StructError, UnicodeDecodeError) as error:
        raise ProtocolError(f"a set of types cannot be read: {error}") from None
    return types


Capability = tuple[str, int]
"""A state machine type or command that a member supports, as a (name, number) pair.

Members announce their capabilities, and the leader records in the log those that all members have. There are three
forms:

- A type is its name and version.
- A command is a name such as `acme.bank 1: deposit()`, for version 1 of the type, and its operation id.
- An accepted number of arguments is a name such as `acme.bank 1: deposit with 2 arguments()`, and the operation id.

Recording commands protects against a class that has lost a method. A member with such a class would skip the calls when
replaying the log, and silently lose their effects. It cannot halt at every unknown command, because a client can send
ids that no class ever had. So it halts only at a call to a recorded command that it lacks.

Recording also protects against a class that has gained a method, or a parameter with a default. A member with the older
class could not execute such a call, and would diverge. Every member therefore refuses a call that some member cannot
execute.

Members of releases up to 0.3 announce no commands. While there is such a member, only types are recorded.

Source: protocol §4.3.
"""

COMMAND_RECORDING_MARKER: Final = ("copycat 1: record()", 1)
"""A dummy capability that a member announces to show that its release supports command capabilities.

The leader writes the lists of supported commands to the log only if all members announce this marker.
"""

_ARGUMENT_COUNT_PATTERN: Final = re.compile(r"(.*) \d+: .* with (\d+) arguments\(\)", re.DOTALL)


def command_capability(type_name: str, version: int, name: str, operation_id: int) -> Capability:
    """Return the capability stating that a version of a state machine type has the given command.

    Args:
        name: The command's name in the log.
    """
    return f"{type_name} {version}: {name}()", operation_id


def argument_count_capability(type_name: str, version: int, name: str, operation_id: int, count: int) -> Capability:
    """Return the capability stating that a state machine's command accepts `count` arguments."""
    return command_capability(type_name, version, f"{name} with {count} arguments", operation_id)


def accepted_argument_counts(recorded: Iterable[Capability]) -> dict[str, dict[int, set[int] | None]]:
    """Return the argument counts that all members accept, by type name and operation id.

    The value is None for a command whose argument counts no member has announced.
    """
    found: dict[str, dict[int, set[int] | None]] = {}
    for name, operation_id in recorded:
        if call := _ARGUMENT_COUNT_PATTERN.fullmatch(name):
            counts = found.setdefault(call[1], {})
            counts[operation_id] = (counts.get(operation_id) or set()) | {int(call[2])}
    for name, operation_id in recorded:
        if is_command_capability((name, operation_id)):
            found.get(name.partition(": ")[0].rpartition(" ")[0], {}).setdefault(operation_id, None)
    return found


def is_argument_count_capability(recorded: Capability) -> bool:
    """Return whether a recorded capability states how many arguments a command accepts."""
    return _ARGUMENT_COUNT_PATTERN.fullmatch(recorded[0]) is not None


def is_command_capability(recorded: Capability) -> bool:
    """Return whether a recorded capability describes a command rather than a state machine type."""
    return ": " in recorded[0] and recorded[0].endswith("()")


def recorded_command_name(recorded: Iterable[Capability], type_name: str, version: int, operation_id: int) -> str:
    """Look up the name of the command with `operation_id` among the `recorded` capabilities.

    `recorded` lists the types and commands that all members support, according to the log.

    Returns:
        The name, or "" if the command is not listed for this type and version.
    """
    begin = f"{type_name} {version}: "
    names = (name for name, number in recorded if number == operation_id and name.startswith(begin))
    return min((name[len(begin) : -len("()")] for name in names if name.endswith("()")), key=len, default="")


def capabilities_to_record(
    announced: Sequence[Iterable[Capability]], recorded: Iterable[Capability]
) -> list[Capability]:
    """Return the sorted list of supported types and commands that the leader should write to the log.

    The list contains:

    - each type and command that all members support now;
    - each command of the previous list that at least one member still supports.

    The second rule protects a member whose class has lost a command. The command stays listed, so that member halts at
    the next call to the command instead of diverging.

    Args:
        announced: The capabilities of each member.
        recorded: The previous list.
    """
    anywhere = set[Capability]().union(*announced)
    common = anywhere.intersection(*announced)
    if COMMAND_RECORDING_MARKER not in common:
        return sorted(each for each in common if not is_command_capability(each))
    return sorted(common | {each for each in recorded if each in anywhere and is_command_capability(each)})


class MemberStart(NamedTuple):
    """One run of a member's process, identified by a start counter (`number`) and a random value (`mark`).

    The counter is stored in the data directory. Members exchange these records in the handshake, in order to detect a
    data directory that was replaced with an older copy. A member that starts from such a copy reuses a counter value
    that its peers have already seen, perhaps with a different random value. The member then raises its counter above
    the highest value that its peers know, and keeps its random value.

    Source: protocol §2.8, §10.7.
    """

    number: int
    mark: bytes

    def supersedes(self, other: "MemberStart") -> bool:
        """Return whether this run of a member's process makes the run `other` obsolete.

        It does if its start counter is higher, or if the counters are equal but the random values differ.
        """
        return self.number >= other.number and self != other

    def conflicts_with(self, history: Iterable["MemberStart"]) -> bool:
        """Return whether `history` has another run of the member's process with the same start counter.

        A conflict proves that one of the two runs used a copy of the data directory. A counter value that is missing
        from `history` proves nothing, so a history can always be shortened safely.
        """
        return any(start.number == self.number and start.mark != self.mark for start in history)


OWN_STARTS_MAX: Final = 512
"""The maximum number of its own process starts that a member remembers.

Each record takes 13 bytes in the member's metadata and handshake.
"""

PEER_START_HISTORY_MAX: Final = 32
"""The maximum number of process starts that a member remembers for each peer."""


def append_to_start_history(history: Sequence[MemberStart], start: MemberStart, limit: int) -> tuple[MemberStart, ...]:
    """Return a member's `history` of process starts with `start` appended, shortened to at most `limit` records.

    A full history drops a record from the middle, because both ends are needed to detect a copied data directory. The
    oldest records expose a copy that was made early and has been started many times since. The newest records expose a
    copy that was made recently, after many starts.
    """
    if len(history) < limit:
        return (*history, start)
    return (*history[: limit // 2], *history[limit // 2 + 1 :], start)


class Acknowledgement(NamedTuple):
    """The latest acknowledgement that one member has received from another.

    If the sender later lacks what it acknowledged, its data directory was rolled back. Only the latest term is
    retained. An append from a leader also counts, as an acknowledgement of the leader's own durable index.

    Attributes:
        term: The term of the acknowledgement.
        match_index: The index up to which the sender's log was durable.
        voted: Whether the sender voted for the receiver in `term`.
    """

    term: int
    match_index: int
    voted: bool


SnapshotRecord = list[Any]
"""One record of a snapshot: `[kind, *fields]`. `raft.machine.snapshot.SnapshotRecordKind` lists the kinds."""

RECORD_PENDING: Final[SnapshotRecord] = []
"""A sentinel yielded in place of a snapshot record that is not ready yet, so that the consumer can do other work."""


class FragmentedPart(NamedTuple):
    """A `[name, bytes]` part of a state machine's snapshot whose bytes are held as a list of fragments.

    A large part is encoded incrementally, and its fragments are never joined in memory.
    """

    name: str
    fragments: Sequence[bytes]
