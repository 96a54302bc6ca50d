"""Callers, as the log knows them, their rights, and how much of a cluster they may take.

A right holds at a path and everything below it: `orders` covers `orders/eu`, but not `orders2`. A quota is that of a
path, too, or of a user.

Source: protocol §5.10, §5.13.
"""

import enum
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from copycat.errors import ConfigurationError
from copycat.raft.protocol.levels import Level


class Right(enum.IntFlag):
    """The rights of a user at a path.

    Attributes:
        READ: queries, and listening.
        WRITE: commands.
        CREATE: make resources, and delete them.
        LOCK: claim locks and leaderships.
        ADMINISTER: users and rights, members, backups, the whole status
        BACKUP: backups, which have all data
        METRICS: what members count, and nothing else; these three for the whole cluster only.
    """

    READ = 1
    WRITE = 2
    CREATE = 4
    LOCK = 8
    ADMINISTER = 16
    BACKUP = 32  # from Level.BACKUP_RIGHT on
    METRICS = 64  # from Level.METRICS_RIGHT on


ONLY_EVERYWHERE: Final = Right.ADMINISTER | Right.BACKUP | Right.METRICS
"""Rights that hold for the whole cluster, or not at all."""

LATER_RIGHTS: Final = {Right.BACKUP: Level.BACKUP_RIGHT, Right.METRICS: Level.METRICS_RIGHT}
"""Rights that not every release with users knows, and from which level on they can be granted."""

ETCD_PATH: Final = "etcd"
"""Where the keys of etcd's clients are. Their port lets in every caller until a right is granted there."""

NO_RIGHT: Final = Right(0)
"""What an operation needs that only gives back or ends what its own session has."""


class Mode(enum.StrEnum):
    """The mode of permissions. OFF allows everything, WATCH only notes what would be refused, ON refuses it."""

    OFF = "off"
    WATCH = "watch"
    ON = "on"


class Act(enum.StrEnum):
    """The acts of administrators. Names are never reused; an unknown one in the log halts the member."""

    GRANT = "grant"  # user, path, rights
    REVOKE = "revoke"  # user, path, rights
    REVOKE_CERTIFICATE = "revoke certificate"  # user, number
    MODE = "mode"  # a Mode
    SHOW = "show"  # -> mode, grants, revoked certificates
    LOG = "log"  # -> the latest acts; the leader adds what it knows to have been refused
    END_SESSION = "end session"  # id; from Level.SESSION_NAMES on
    QUOTA = "quota"  # "user" or "path", its name, then the four of a Quota; from Level.QUOTAS on, as the next
    QUOTAS = "quotas"  # -> quotas, and how much is used; a leader answers without the log, since 0.9
    OPEN_ETCD = "open etcd"  # from Level.ETCD_STAYS_CLOSED on
    # For these the log only says who did it: the leader notes that first.
    MEMBERS = "members"  # change, member
    BACKUP = "backup"


class Caller(NamedTuple):
    """The caller at the other end of a connection. `name` is `member/ID`, `user/NAME`, or "" for an unknown caller;
    `serial` is the number of the certificate, in hexadecimal."""

    name: str = ""
    serial: str = ""


UNKNOWN_CALLER: Final = Caller()
MEMBER_PREFIX: Final = "member/"
USER_PREFIX: Final = "user/"
ADMINISTRATOR: Final = "user/admin"
"""May do everything, as members may: so a person who can make certificates is never locked out."""


def is_almighty(name: str) -> bool:
    """Whether this caller may do everything, whatever was granted."""
    return name == ADMINISTRATOR or name.startswith(MEMBER_PREFIX)


def full_name(name: str) -> str:
    """`user/orders` of `orders`; `member/a` and `user/orders` as they are."""
    return name if name.startswith((MEMBER_PREFIX, USER_PREFIX)) else USER_PREFIX + name


def plain_serial(serial: str) -> str:
    """The number of a certificate as it is compared: programs show it with colons, zeros in front, or in capitals."""
    return serial.replace(":", "").lower().lstrip("0")


def names_of(rights: int) -> str:
    """`read,write`, as people write it; "" for none."""
    return ",".join(str(each.name).lower() for each in Right if each & rights)


def place_of(path: str) -> str:
    """Say where a right holds, for people."""
    return f"at {path!r}" if path else "in the whole cluster"


def in_words(act: str, arguments: Iterable[str | int]) -> str:
    """An act as one line, for logs and terminals, whatever its author has put into it."""
    has_rights = act in (Act.GRANT, Act.REVOKE)
    shown = [names_of(each) or each if has_rights and isinstance(each, int) else each for each in arguments]
    return " ".join(in_line(word) for each in (act, *shown) if (word := str(each)))


def in_line(word: str) -> str:
    """A name that a user gave, as a part of a line: it begins no other one."""
    return word if word.isprintable() else repr(word)


def one_line(text: str) -> str:
    """A sentence as one line, whatever names users have given to what it is about."""
    return text if text.isprintable() else "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)


class Quota(NamedTuple):
    """The most that a user, or what is stored at a path, may take; 0: any number.

    Entries and bytes are limited for a path, sessions for a user, and commands for either.

    Attributes:
        commands: in a second, on average. The order of the fields is that in the log.
    """

    entries: int = 0
    size_bytes: int = 0
    sessions: int = 0
    commands: int = 0


OF_USER = "user"
OF_PATH = "path"
LIMITED: Final = {OF_USER: ("sessions", "commands"), OF_PATH: ("entries", "size_bytes", "commands")}
UNITS: Final = ("entries", "bytes", "sessions", "commands a second")
QUOTAS_MAX: Final = 1000
NUMBER_MAX: Final = 1 << 53
"""More than there can be of anything, and every program reads it."""


def checked_quota(kind: Any, name: Any, numbers: tuple[Any, ...]) -> Quota:
    """Read the quota in these arguments of an act. Raises ConfigurationError."""
    if kind not in LIMITED or type(name) is not str or len(numbers) != len(Quota._fields):
        raise ConfigurationError("a quota is that of a user or of a path, and has four numbers")
    quota = Quota(*numbers)
    for field, number, unit in zip(Quota._fields, quota, UNITS, strict=True):
        if type(number) is not int or not 0 <= number <= NUMBER_MAX:
            raise ConfigurationError(
                f"a quota of {unit} is a whole number from 1 to {NUMBER_MAX:,}, not {number!r:.50}"
            )
        if number and field not in LIMITED[kind]:
            why = "what is stored belongs to a path" if kind == OF_USER else "a path has none of its own"
            raise ConfigurationError(f"a quota of {unit} is no {kind}'s: {why}")
    if kind == OF_USER and name and is_almighty(full_name(name)):
        raise ConfigurationError(f"{name} may do everything: quotas are for other users")
    return quota


def team_of(kind: str, name: str) -> str:
    """By what the quota is known: `user/orders`, `user/` for callers without a certificate, `path/shop/carts`."""
    return f"{kind}/{name.removeprefix('user/') if kind == OF_USER else name}"


def quotas_in_words(team: str) -> str:
    """Say whose a quota is, for people."""
    kind, _, place = team.partition("/")
    name = in_line(place)
    if kind == OF_USER:
        return f"user {name}" if name else "callers without a certificate"
    return f"path {name}" if name else "the whole cluster"
