"""Everything that can be said of a member: each option, its default, and what it may be."""

import logging
from collections.abc import Iterable, Mapping
from dataclasses import KW_ONLY, dataclass
from random import Random
from typing import ClassVar

from copycat.errors import ConfigurationError
from copycat.io.storage.storage import Storage
from copycat.io.transport.transport import TlsSource, Transport
from copycat.raft.core.config import RaftConfig
from copycat.raft.protocol.members import Member, parse_members
from copycat.raft.server.memory import Memory, MemoryWatch
from copycat.util.address import Address
from copycat.util.options import SIZES, Options, Range, amount_of

_log = logging.getLogger(__name__)

MEBIBYTE = 1 << 20
MEMORY_LIMIT_LEAST = 16 * MEBIBYTE  # less than Python itself takes: a smaller number was meant in another unit
CHECK_SECONDS = 600
LEVEL_AFTER_SECONDS = 600.0  # after an upgrade, to see whether to go back


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerLimits:
    """The limits of a server. Sizes are in bytes, times in ms. Raises ConfigurationError for a limit that is not
    positive.

    Attributes:
        max_block_bytes: a turn's commands are cut into blocks of about this size; a larger batch makes a block alone.
        max_batch_bytes: the most one client sends as a batch: its largest command, or many small ones.
        max_pending_bytes: commands that wait for the disk; beyond, it refuses them, and clients come back later.
        max_held_bytes: frames that came before this leader was ready, or before it knew that it leads.
        max_waiting_queries: queries that wait for a state to be reached.
        session_timeout_ms_min: the range of clients' session timeouts.
        session_timeout_ms_max: the range of clients' session timeouts.
    """

    max_block_bytes: int = 256 << 10
    max_batch_bytes: int = MEBIBYTE + 4096
    max_pending_bytes: int = 64 * MEBIBYTE
    max_held_bytes: int = 16 * MEBIBYTE
    max_waiting_queries: int = 100_000
    session_timeout_ms_min: int = 100
    session_timeout_ms_max: int = 3_600_000

    def __post_init__(self) -> None:
        for name in self.__slots__:
            if getattr(self, name) <= 0:
                raise ConfigurationError(f"{name} must be positive, not {getattr(self, name)}", option=name)
        if self.session_timeout_ms_min > self.session_timeout_ms_max:
            raise ConfigurationError(
                f"session_timeout_ms_min ({self.session_timeout_ms_min}) exceeds session_timeout_ms_max "
                f"({self.session_timeout_ms_max})",
                option="session_timeout_ms_min",
            )


@dataclass(frozen=True)
class MemberOptions(Options):
    """Options of a member.

    Attributes:
        member: this member's id, one of those in `members`. It may be the Member itself.
        members: every member, this one included, such as a=h1:5001,b=h2:5001. It may be a list of strings or Members
            (see `parse_members`).
        storage: where data is kept; None keeps it in memory, where it dies with the process. With StorageLevel.MEMORY
            the member is a new one at each start.
        listen: where to listen, if not at this member's address in `members`. None: there if that is an IP address or
            localhost, else at all addresses.
        tls: use TLS, with the PEM file that `copycat certificates` made for this member, or a directory with tls.crt,
            tls.key and ca.crt. It may be an ssl.SSLContext. None: no TLS, and then only this host is listened to.
        tls_optional: with `tls`: also accept connections without TLS, while a cluster moves to it.
        transport: instead of TCP, and of `tls`.
        config: times of consensus.
        limits: what is taken from clients.
        join: with a new directory: join the cluster of the other `members`. One or some of them are enough; without it,
            they form a new cluster.
        vote: ask for a vote, as soon as it has caught up; False: it stays without one.
        check_interval: seconds between two comparisons of all members' states, while this member is the leader; 0: this
            member never compares. One whose state differs halts. With 0 it also starts with a state that was found to
            differ.
        level_max: the highest level of the cluster while this member belongs to it, so that you can go back to an
            earlier release; without it, levels rise ten minutes after all members were upgraded. What is in force
            already stays (protocol §7.3).
        level_after: seconds for which all members must have run without a change before this one, as the leader, raises
            levels; until then you can go back to the release before. 0: at once.
        memory_limit: memory that this process may use, such as 512MiB, with a bare number in MiB for the flag and in
            bytes for Python; above, a leader accepts only commands that remove data; 0: no limit. What your program
            takes itself counts.
        random: the only source of randomness; None for the operating system's.
    """

    member: str | Member
    members: str | Iterable[str | Member]
    _: KW_ONLY
    storage: Storage | None = None
    listen: str | Address | None = None
    transport: Transport | None = None
    tls: TlsSource | None = None
    tls_optional: bool = False
    config: RaftConfig | None = None
    limits: ServerLimits | None = None
    join: bool = False
    vote: bool = True
    check_interval: float = CHECK_SECONDS
    level_max: int | None = None
    level_after: float = LEVEL_AFTER_SECONDS
    memory_limit: int | str = 0
    random: Random | None = None

    RANGES: ClassVar[Mapping[str, Range]] = {
        "check_interval": Range(0.05, 366 * 86400, "seconds", zero="never"),
        "level_after": Range(0, unit="seconds", zero="at once"),
        "level_max": Range(1),
        "memory_limit": Range(0, unit="bytes", zero="no limit"),
    }

    def __post_init__(self) -> None:
        super().__post_init__()
        self.expect("members", Iterable, "text, as 'a=h1:5001,b=h2:5001', or a list")
        self.expect("listen", str | Address, "an address, as '0.0.0.0:5001'")
        if isinstance(self.memory_limit, str) and (size := amount_of(self.memory_limit, SIZES)) is not None:
            self.settle("memory_limit", size)
        self.expect("memory_limit", int | float, "a number of bytes, or a size such as '512MiB'")
        self.expect("check_interval", int | float, "a number of seconds")
        self.expect("level_max", int, "a level, as 10")
        self.expect("level_after", int | float, "a number of seconds")
        self.read("members", parse_members)
        self.settle("member", self.own)
        self.expect_ranges()
        if self.transport is not None and (self.tls is not None or self.tls_optional):
            raise ConfigurationError("transport= and tls= do not go together: give TcpTransport(tls=...)", option="tls")

    @property
    def everyone(self) -> tuple[Member, ...]:
        """All members, this one included."""
        return parse_members(self.members)

    @property
    def own(self) -> Member:
        """This member, as it stands among all. Raises ConfigurationError if it does not."""
        for each in self.everyone:
            if self.member in (each, each.id, str(each)):
                return each
        names = ", ".join(map(str, self.everyone))
        told = repr(self.member) if isinstance(self.member, str) else self.member
        raise ConfigurationError(
            f"member {told} is not in the member list {names}: name it there, or give the id of one that is",
            option="members",
        )

    def watch(self, memory: Memory) -> MemoryWatch:
        """A watch that keeps what this member takes within its limit."""
        limit = int(self.memory_limit)
        if 0 < limit < MEMORY_LIMIT_LEAST:
            _log.warning(
                "memory_limit is %d bytes, less than any process takes, so every write will be refused: for mebibytes "
                'write memory_limit="%dMiB"',
                limit,
                limit,
            )
        return MemoryWatch(limit, self.own.id, memory)

    @property
    def numbers(self) -> dict[str, int]:
        """Return the options that are numbers, and hold for any process that keeps the directory of this member."""
        given = {"memory_limit": self.memory_limit or None, "level_max": self.level_max}
        return {name: int(value) for name, value in given.items() if value is not None}


def listen_address(member: Member, listen: str | Address | None) -> Address:
    """Return where to listen: at the given address; otherwise at the advertised one if that is an IP address or
    localhost; otherwise on all interfaces. Never at a name, which may not resolve yet."""
    if isinstance(listen, Address):
        return listen
    if listen is not None:
        return Address.parse(listen)
    advertised = member.endpoint
    literal = advertised.is_loopback or all(letter in "0123456789.:" for letter in member.host) or ":" in member.host
    return advertised if literal else Address("::", member.port)
