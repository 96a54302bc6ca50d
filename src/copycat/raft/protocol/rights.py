"""Callers, access rights, admin commands and quotas, as the log records them.

A right applies to a path and everything below it: `orders` covers `orders/eu`, but not `orders2`. A quota applies to a
path in the same way, or to a user.

Source: protocol §5.10, §5.13.
"""

import enum
import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from copycat.errors import ConfigurationError
from copycat.raft.protocol.levels import Level


class Right(enum.IntFlag):
    """The rights that a user can be granted at a path.

    ADMINISTER, BACKUP and METRICS can be granted only for the whole cluster.

    Attributes:
        READ: Run queries and listen for events.
        WRITE: Run commands.
        CREATE: Create and delete resources.
        LOCK: Acquire locks and take part in leader elections.
        ADMINISTER: Manage users, rights, members and backups, and read the full status.
        BACKUP: Take backups, which contain all data.
        METRICS: Read the members' metrics, and nothing else.
    """

    READ = 1
    WRITE = 2
    CREATE = 4
    LOCK = 8
    ADMINISTER = 16
    BACKUP = 32  # from Level.BACKUP_RIGHT on
    METRICS = 64  # from Level.METRICS_RIGHT on


CLUSTER_WIDE_RIGHTS: Final = Right.ADMINISTER | Right.BACKUP | Right.METRICS
"""The rights that can be granted only for the whole cluster, not at a path."""

REQUIRED_LEVEL_BY_RIGHT: Final = {Right.BACKUP: Level.BACKUP_RIGHT, Right.METRICS: Level.METRICS_RIGHT}
"""The rights that a logged command grants only from a certain feature level on, each with that level."""

ETCD_PATH: Final = "etcd"
"""The resource path under which the keys of etcd clients are stored."""

NO_RIGHT: Final = Right(0)
"""The empty set of rights, for operations that any user may run.

It is used for operations that only release or end something that the caller's session owns, such as a lock.
"""


class Mode(enum.StrEnum):
    """The enforcement mode of permissions.

    OFF allows everything. WATCH allows everything, but records the calls that ON would refuse. ON refuses calls that
    lack a right.
    """

    OFF = "off"
    WATCH = "watch"
    ON = "on"


def describe_unenforced_permissions(mode: str | None) -> str:
    """Return a line for operators if `mode` lets users do what was not granted, or else ""."""
    if mode not in (Mode.OFF, Mode.WATCH):
        return ""
    return f"permissions are {'off' if mode == Mode.OFF else 'only watched'}: every user may read and write everything"


class AdminCommand(enum.StrEnum):
    """The types of admin command. Values are never reused, and an unknown value in the log halts the member.

    The comment on each member lists its arguments, or its result after `->`.
    """

    GRANT = "grant"  # user, path, rights
    REVOKE = "revoke"  # user, path, rights
    REVOKE_CERTIFICATE = "revoke certificate"  # user, serial number; -> a result from level 34 on
    MODE = "mode"  # a Mode
    SHOW = "show"  # -> mode, grants, revoked certificates
    LOG = "log"  # -> the latest admin commands; the leader adds the refusals that it has recorded
    END_SESSION = "end session"  # id; from Level.SESSION_NAMES on
    QUOTA = "quota"  # "user" or "path", its name, and the four limits of a Quota; from Level.QUOTAS on
    QUOTAS = "quotas"  # -> quotas and usage; from Level.QUOTAS on; since 0.9 the leader responds without the log
    OPEN_ETCD = "open etcd"  # from Level.ETCD_STAYS_CLOSED on; sent only by releases up to 0.18
    # For these commands, the log only records the caller. The leader logs that before it performs the command.
    MEMBERS = "members"  # change, member
    BACKUP = "backup"


class Caller(NamedTuple):
    """The authenticated identity at the other end of a connection.

    Attributes:
        name: `member/ID`, `user/NAME`, or "" for an unknown caller.
        serial: The serial number of the caller's certificate, in hexadecimal.
    """

    name: str = ""
    serial: str = ""


UNKNOWN_CALLER: Final = Caller()
MEMBER_PREFIX: Final = "member/"
USER_PREFIX: Final = "user/"
ADMINISTRATOR: Final = "user/admin"
"""The name of the built-in user that has every right.

An operator who can issue certificates can issue one for this user, and so is never locked out.
"""


def is_superuser(name: str) -> bool:
    """Return whether the caller is the built-in administrator or a member, and so has every right without a grant."""
    return name == ADMINISTRATOR or name.startswith(MEMBER_PREFIX)


def qualified_user_name(name: str) -> str:
    """Return `name` with the prefix `user/` added, unless it already starts with `user/` or `member/`."""
    return name if name.startswith((MEMBER_PREFIX, USER_PREFIX)) else USER_PREFIX + name


def normalize_serial(serial: str) -> str:
    """Normalize a certificate's serial number for comparison: lower case, without colons or leading zeros."""
    return serial.replace(":", "").lower().lstrip("0")


_PRINTED_SERIAL_PATTERN: Final = re.compile(
    r"(?:serial ?(?:number)? ?[=:])? ?(?:-?\d+ \((?=.*\)$)|\(negative\) ?)?-?(?:0x)?(?P<digits>[0-9a-f:]+)\)?",
    re.IGNORECASE,
)


def parse_serial(text: str) -> str:
    """Return the hexadecimal digits, with any colons, of a serial number as `openssl x509` prints it.

    `-serial` prints `serial=4F2A`. `-text` prints `Serial Number:`, and then `20266 (0x4f2a)`, or `4f:2a:...` for a
    long number. Digits alone are hexadecimal.

    Raises:
        ConfigurationError: If `text` has none of these forms, or the number is not positive.
    """
    found = _PRINTED_SERIAL_PATTERN.fullmatch(" ".join(text.split()))
    if found is None:
        raise ConfigurationError(
            f"the serial number of a certificate must be hexadecimal, such as 4f2a, not {text!r:.50}. "
            "`openssl x509 -noout -serial -in FILE` prints it"
        )
    if "-" in text or "negative" in text.lower() or not normalize_serial(found["digits"]):
        raise ConfigurationError(
            f"a certificate whose serial number is not positive cannot be revoked: {text!r:.50}. Change the CA instead"
        )
    return found["digits"]


RANDOM_SERIAL_DIGITS_MIN: Final = 14
"""The length from which a serial number counts as random. Of all numbers with 64 random bits, 1 in 4,096 is shorter."""


def is_random_serial(serial: str) -> bool:
    """Return whether a normalized serial number is so long that no other CA has issued it, too."""
    return len(serial) >= RANDOM_SERIAL_DIGITS_MIN


def base_name(name: str) -> str:
    """Return a qualified name without its role and its replacement number: `b` for `member/b.2` and for `user/b`."""
    name = name.partition("/")[2]
    replaced, dot, number = name.rpartition(".")
    return replaced if dot and number.isdecimal() else name


def format_rights(rights: int) -> str:
    """Format a set of rights as comma-separated names, such as `read,write`, or as "" if the set is empty."""
    return ",".join(str(each.name).lower() for each in Right if each & rights)


def describe_path_scope(path: str) -> str:
    """Return a phrase for messages that says where a right applies: at `path`, or in the whole cluster."""
    return f"at {path!r}" if path else "in the whole cluster"


def format_admin_command(act: str, arguments: Iterable[str | int]) -> str:
    """Format an admin command as a single line for logs and terminals, quoting any unprintable arguments."""
    has_rights = act in (AdminCommand.GRANT, AdminCommand.REVOKE)
    shown = [format_rights(each) or each if has_rights and isinstance(each, int) else each for each in arguments]
    return " ".join(quote_unprintable(word) for each in (act, *shown) if (word := str(each)))


def quote_unprintable(word: str) -> str:
    """Quote a user-supplied name that has unprintable characters, so that it cannot forge a line of output."""
    return word if word.isprintable() else repr(word)


def escape_unprintable(text: str) -> str:
    """Escape the unprintable characters in `text`, so that user-supplied names in it cannot forge a line of output."""
    return text if text.isprintable() else "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)


class Quota(NamedTuple):
    """The resource limits for a user or a path. A limit of 0 means unlimited.

    The log stores the fields in this order.

    Attributes:
        entries: The maximum number of entries stored at a path.
        size_bytes: The maximum number of bytes stored at a path.
        sessions: The maximum number of sessions of a user.
        commands: The maximum average number of commands per second, for a user or a path.
    """

    entries: int = 0
    size_bytes: int = 0
    sessions: int = 0
    commands: int = 0


USER_QUOTA_SCOPE = "user"
PATH_QUOTA_SCOPE = "path"
QUOTA_FIELDS_BY_SCOPE: Final = {
    USER_QUOTA_SCOPE: ("sessions", "commands"),
    PATH_QUOTA_SCOPE: ("entries", "size_bytes", "commands"),
}
QUOTA_UNITS: Final = ("entries", "bytes", "sessions", "commands a second")
QUOTAS_MAX: Final = 1000
QUOTA_LIMIT_MAX: Final = 1 << 53
"""The largest quota limit. It exceeds any real usage, and every program can represent it exactly."""


def validate_quota(kind: str, name: str, numbers: tuple[int, ...]) -> Quota:
    """Validate the arguments of a quota admin command, and return them as a `Quota`.

    Raises:
        ConfigurationError: If the arguments are invalid.
    """
    if kind not in QUOTA_FIELDS_BY_SCOPE or type(name) is not str or len(numbers) != len(Quota._fields):
        raise ConfigurationError("a quota is that of a user or of a path, and has four numbers")
    quota = Quota(*numbers)
    for field, number, unit in zip(Quota._fields, quota, QUOTA_UNITS, strict=True):
        if type(number) is not int or not 0 <= number <= QUOTA_LIMIT_MAX:
            raise ConfigurationError(
                f"a quota of {unit} is a whole number from 1 to {QUOTA_LIMIT_MAX:,}, not {number!r:.50}"
            )
        if number and field not in QUOTA_FIELDS_BY_SCOPE[kind]:
            why = "what is stored belongs to a path" if kind == USER_QUOTA_SCOPE else "a path has none of its own"
            raise ConfigurationError(f"a quota of {unit} is no {kind}'s: {why}")
    if kind == USER_QUOTA_SCOPE and name and is_superuser(qualified_user_name(name)):
        raise ConfigurationError(f"{name} may do everything: quotas are for other users")
    return quota


def quota_key(kind: str, name: str) -> str:
    """Return the key that identifies a quota, such as `user/orders` or `path/shop/carts`.

    The key for callers without a certificate is `user/`.
    """
    return f"{kind}/{name.removeprefix('user/') if kind == USER_QUOTA_SCOPE else name}"


def describe_quota_key(key: str) -> str:
    """Describe the user or path that a quota key refers to, for use in messages."""
    kind, _, place = key.partition("/")
    name = quote_unprintable(place)
    if kind == USER_QUOTA_SCOPE:
        return f"user {name}" if name else "callers without a certificate"
    return f"path {name}" if name else "the whole cluster"
