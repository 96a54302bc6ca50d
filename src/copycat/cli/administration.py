"""The commands that manage users: `access`, `grant`, `revoke`, `user` and `quota`.

Each sends a single request to the cluster, without a session.
"""

import asyncio
from argparse import ArgumentTypeError, Namespace
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from copycat.access import Access, AccessLog, Grants, Mode, Record, Refusal, Right, Usage
from copycat.adapters.base import format_inline_value
from copycat.cli.command import (
    CLUSTER_SETTINGS,
    JSON_FLAG,
    Argument,
    SettingError,
    Subcommand,
    make_timeout_setting,
    parse_duration,
    print_result,
)
from copycat.cli.servers import open_cluster_location
from copycat.cli.text import format_table
from copycat.errors import ConfigurationError, CopycatError
from copycat.io.transport.tcp import TcpTransport
from copycat.io.transport.tls import load_tls_contexts
from copycat.io.transport.transport import Transport
from copycat.raft.inquiry import administer
from copycat.raft.protocol.members import Member
from copycat.raft.protocol.rights import (
    PATH_QUOTA_SCOPE,
    USER_QUOTA_SCOPE,
    AdminCommand,
    describe_path_scope,
    describe_quota_key,
    describe_unenforced_permissions,
    format_admin_command,
    format_rights,
    is_random_serial,
    normalize_serial,
    parse_serial,
    qualified_user_name,
    quota_key,
)
from copycat.raft.protocol.status import AccessRequest
from copycat.util.address import Address
from copycat.util.options import BYTES_PER_UNIT, parse_quantity
from copycat.util.typedefs import JsonValue

T = TypeVar("T")

SETTINGS = (*CLUSTER_SETTINGS, make_timeout_setting(30.0, "how long to keep trying (default: 30)"))
RIGHTS_ARGUMENTS = (
    Argument("user", metavar="USER", help="the name in the user's certificate"),
    Argument(
        "rights", metavar="RIGHTS", help="comma-separated: read, write, create, lock, backup, metrics, administer"
    ),
    Argument(
        "path", metavar="PATH", nargs="?", default="", help="this path and all paths below it (default: all paths)"
    ),
    JSON_FLAG,
)

EXIT_STATUS_HELP = """\
exit status: 0 success; 1 failed (see the message); 2 usage error; 3 the cluster refused, or did not respond.
"""


class SessionlessAdminClient:
    """Sends the admin commands of an `Access` object to the cluster without opening a session."""

    def __init__(self, transport: Transport, members: Iterable[Member]) -> None:
        self._transport = transport
        self._addresses = [Address(member.host, member.port) for member in members]

    async def administer(self, act: AdminCommand, *arguments: str | int, timeout: float | None) -> Any:
        """Send an admin command and return its result, like `RaftClient.administer`."""
        return (await administer(self._transport, self._addresses, AccessRequest(act, [*arguments]), timeout)).found


def run_access_action(options: Namespace, action: Callable[[Access], Awaitable[T]], *, may_begin: bool = False) -> T:
    """Run `action` with an `Access` object for the command's target cluster, and return the result.

    Errors from `Access` propagate. See `open_cluster_location` for `may_begin`.

    Raises:
        SettingError: If the user named no members.
    """

    async def connect_and_run() -> T:
        async with open_cluster_location(options, may_begin=may_begin) as (members, client_options):
            transport: Transport = (
                client_options["transport"] if "transport" in client_options else TcpTransport(**client_options)
            )
            try:
                return await action(Access(SessionlessAdminClient(transport, members), options.timeout))
            finally:
                await transport.close()

    return asyncio.run(connect_and_run())


def parse_rights(text: str) -> Right:
    """Parse a comma-separated list of rights.

    Raises:
        SettingError: If a name is not a right.
    """
    known = {str(each.name).lower(): each for each in Right}
    rights = Right(0)
    for name in text.split(","):
        if name not in known:
            raise SettingError(f"{name!r} is not a right: choose from {', '.join(known)}")
        rights |= known[name]
    return rights


# -- access ------------------------------------------------------------------------------------------------------------


ACCESS_EPILOG = f"""\
example: copycat access watch --members 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003
         copycat access log --user orders --since 2h

watch  refuse nothing, but record in `copycat access log` which requests would be refused
on     refuse requests that need a right that was not granted
off    allow everything to every user
show   list the granted rights
log    list changes to permissions, members and backups, and refused requests, in chronological order (UTC)

JSON: mode. For show, also grants, revoked (the latest user for each serial number) and revoked_certificates (every user
and serial, if there are any). For log, acts and refusals.

{EXIT_STATUS_HELP}"""


def _parse_time(text: str) -> datetime:
    """Parse an ISO 8601 time, which defaults to UTC, or a duration before now, such as 2h.

    Raises:
        ArgumentTypeError: If the text is neither.
    """
    try:
        if text[-1:].isalpha() and text[-1] != "Z":
            return datetime.now(UTC) - timedelta(seconds=parse_duration(text))
        moment = datetime.fromisoformat(text)
    except ValueError, OverflowError:
        raise ArgumentTypeError(f"{text!r} is not a time: write an age (15m, 6h, 1d) or 2026-12-20T06:00") from None
    return moment if moment.tzinfo else moment.replace(tzinfo=UTC)


@Subcommand(
    summary="turn permissions on or off, or show them",
    settings=SETTINGS,
    epilog=ACCESS_EPILOG,
    arguments=(
        Argument("action", choices=[*map(str, Mode), "show", "log"], help="the action to perform"),
        Argument(
            "--user",
            metavar="NAME",
            help='with log: only entries of this user or member/ID; "" selects callers without a certificate',
        ),
        Argument(
            "--since", metavar="TIME", type=_parse_time, help="with log: the start time, as 2h or 2026-12-20T06:00"
        ),
        Argument("--until", metavar="TIME", type=_parse_time, help="with log: the end time"),
        JSON_FLAG,
    ),
)
def access(options: Namespace) -> int:
    """Set the permission mode, or print the grants or the access log."""
    if options.action != "log" and (options.user, options.since, options.until) != (None, None, None):
        raise SettingError("--user, --since and --until are only for `copycat access log`")
    if options.since and options.until and options.since > options.until:
        raise SettingError("--since is later than --until")
    if options.action == "show":
        grants = run_access_action(options, lambda access: access.show())
        return print_result(options, describe_grants(grants), _grants_as_json(grants))
    if options.action == "log":
        full_log = run_access_action(options, lambda access: access.log())
        matches = partial(_matches_log_filter, options)
        log = AccessLog([*filter(matches, full_log.acts)], [*filter(matches, full_log.refusals)])
        nothing = "the access log is empty" if log == full_log else "the log has no entries for that user or time"
        return print_result(options, format_access_log(log) or nothing, _access_log_as_json(log))
    run_access_action(options, lambda access: access.set_mode(options.action), may_begin=True)
    return print_result(options, f"permissions: {options.action}", {"mode": options.action})


def describe_grants(grants: Grants) -> str:
    """Format the permission mode, the grants and the revoked certificates as text."""
    rows = [[user, path or "(everywhere)", format_rights(rights)] for user, path, rights in _grant_rows(grants)]
    lines = [f"permissions: {grants.mode}"]
    if rows:
        lines.append(format_table(["user", "path", "rights"], rows))
    lines += [
        f"revoked: certificate {serial} of {format_inline_value(name)}" for name, serial in grants.revoked_certificates
    ]
    return "\n".join(lines)


def _matches_log_filter(options: Namespace, entry: Record | Refusal) -> bool:
    """Return whether a log entry matches --user, --since and --until. Times are compared in whole seconds, as shown."""
    time = entry.time.replace(microsecond=0)
    matches_user = options.user is None or entry.caller == (options.user and qualified_user_name(options.user))
    return matches_user and (options.since or time).replace(microsecond=0) <= time <= (options.until or time)


def format_access_log(log: AccessLog) -> str:
    """Format the admin commands and refused requests of the access log as text, in chronological order."""
    acts = [
        (each, f" ({each.serial or 'no certificate'}): {format_admin_command(each.act, each.arguments)}")
        for each in log.acts
    ]
    refusals = [
        (
            each,
            f": no right to {format_rights(each.rights)} {describe_path_scope(each.path)}"
            + (each.attempt and f": {each.attempt}"),
        )
        for each in log.refusals
    ]
    entries: list[tuple[Record | Refusal, str]] = [*acts, *refusals]
    return "\n".join(
        f"{each.time:%Y-%m-%d %H:%M:%S}Z  {format_inline_value(each.caller or 'a caller without a certificate')}{what}"
        for each, what in sorted(entries, key=lambda entry: entry[0].time)
    )


def _grant_rows(grants: Grants) -> list[tuple[str, str, int]]:
    return [(user, path, rights) for user, at in sorted(grants.users.items()) for path, rights in sorted(at.items())]


def _grants_as_json(grants: Grants) -> dict[str, JsonValue]:
    granted = [
        {"user": user, "path": path, "rights": format_rights(each).split(",")}
        for user, path, each in _grant_rows(grants)
    ]
    certificates = [{"user": user, "serial": serial} for user, serial in grants.revoked_certificates]
    return {
        "mode": grants.mode,
        "grants": granted,
        "revoked": grants.revoked,
        **({"revoked_certificates": certificates} if certificates else {}),
    }


def _access_log_as_json(log: AccessLog) -> dict[str, JsonValue]:
    refusals = [{**asdict(each), "rights": format_rights(each.rights).split(",")} for each in log.refusals]
    entries = {"acts": [*map(asdict, log.acts)], "refusals": refusals}
    return {name: [each | {"time": each["time"].isoformat()} for each in some] for name, some in entries.items()}


# -- grant -------------------------------------------------------------------------------------------------------------


GRANT_EPILOG = f"""\
example: copycat grant orders read,write,create,lock orders

This gives the user orders these rights at the path orders, and at all paths that begin with orders/. Grants are
enforced only while permissions are on. While they are off, the command is refused: run `copycat access watch` first.

JSON: user, rights and path.

{EXIT_STATUS_HELP}"""


@Subcommand(
    summary="grant rights to a user",
    settings=SETTINGS,
    epilog=GRANT_EPILOG,
    arguments=(
        *RIGHTS_ARGUMENTS,
        Argument("--prepare", action="store_true", help="store the grant even while permissions are off"),
    ),
)
def grant(options: Namespace) -> int:
    """Grant rights to a user."""
    rights = parse_rights(options.rights)
    run_access_action(
        options,
        lambda access: access.grant(options.user, options.path, rights, prepare=options.prepare),
        may_begin=options.prepare,
    )
    where = options.path or "everywhere"
    facts = {"user": options.user, "rights": options.rights.split(","), "path": options.path}
    return print_result(
        options, f"{format_inline_value(options.user)} has {options.rights}: {format_inline_value(where)}", facts
    )


# -- revoke ------------------------------------------------------------------------------------------------------------


REVOKE_EPILOG = f"""\
example: copycat revoke orders write orders

Revokes rights that were granted at exactly this path; rights inherited from a parent path remain. `copycat access show`
lists all grants. The user's sessions end, and the user's programs open new sessions. Unless permissions are on, the
user loses nothing yet, and the command says so.

JSON: user, rights, path, and the mode of permissions.

{EXIT_STATUS_HELP}"""


@Subcommand(
    summary="revoke rights from a user",
    settings=SETTINGS,
    epilog=REVOKE_EPILOG,
    arguments=RIGHTS_ARGUMENTS,
)
def revoke(options: Namespace) -> int:
    """Revoke rights from a user."""
    rights = parse_rights(options.rights)

    async def revoke_and_find_mode(access: Access) -> Mode | None:
        mode = await access._find_mode()  # first, because callers may revoke their own right to ask
        await access.revoke(options.user, options.path, rights)
        return mode

    mode = run_access_action(options, revoke_and_find_mode)
    where = f"at {format_inline_value(options.path)}" if options.path else "granted for everywhere"
    facts = {"user": options.user, "rights": options.rights.split(","), "path": options.path, "mode": mode}
    text = f"{format_inline_value(options.user)} has no {options.rights} any more {where}"
    if unenforced := describe_unenforced_permissions(mode):
        text += f", but {unenforced}"
    return print_result(options, text, facts)


# -- user --------------------------------------------------------------------------------------------------------------


USER_EPILOG = f"""\
example: copycat user revoke orders 4F2A

The certificate with this serial number is refused from now on. Other certificates of the same user or member stay
valid. `copycat access log` shows the serial number of each certificate that was used for an admin command.

JSON: user and serial.

{EXIT_STATUS_HELP}"""


@Subcommand(
    summary="revoke a certificate",
    settings=SETTINGS,
    epilog=USER_EPILOG,
    arguments=(
        Argument("action", choices=["revoke"], help="the action to perform"),
        Argument("name", metavar="NAME", help="the name of the user, or the id of the member"),
        Argument("serial", metavar="SERIAL", help="the serial number, in hexadecimal or as openssl prints it"),
        JSON_FLAG,
    ),
)
def user(options: Namespace) -> int:
    """Revoke a certificate."""
    serial = parse_serial(options.serial)
    if options.tls:
        _refuse_serial_of_authority(normalize_serial(serial), options.tls)
    run_access_action(options, lambda access: access.revoke_certificate(options.name, serial))
    facts = {"user": options.name, "serial": serial}
    return print_result(options, f"certificate {serial} of {format_inline_value(options.name)} is revoked", facts)


def _refuse_serial_of_authority(serial: str, tls: str) -> None:
    """Raise ConfigurationError if `serial` is that of a CA in `tls`, whose certificates would all stay valid."""
    try:
        authorities = load_tls_contexts(Path(tls)).client_context.get_ca_certs()
    except ConfigurationError:  # connecting reports this error, unless the target is a directory, which needs no file
        return
    # A CA may have given its own short number to a user, too.
    if is_random_serial(serial) and any(normalize_serial(str(each["serialNumber"])) == serial for each in authorities):
        raise ConfigurationError(
            f"certificate {serial} belongs to a CA, which cannot be revoked: change the CA, as the guide "
            '"Secure a cluster" describes'
        )


# -- quota -------------------------------------------------------------------------------------------------------------


QUOTA_EPILOG = f"""\
example: copycat quota
         copycat quota set --path orders --entries 100000 --bytes 64000000
         copycat quota set --user orders --sessions 50 --commands 1000

Once a quota is exceeded, commands are refused, except for commands that remove data. `set` replaces any earlier quota
of the same user or path, and `remove` deletes it, or fails if there is none. Callers without a certificate share the
quota of `--user ""`. A user without the administer right sees only the quotas that apply to that user's calls.

JSON: for set and remove, user, path and the limits; for show, a list with user, path, limits, used and refusals.

{EXIT_STATUS_HELP}"""


def _parse_size(text: str) -> int:
    """Parse a number of bytes or a size such as 64MiB, raising ArgumentTypeError if it is invalid."""
    try:
        return int(text) if (size := parse_quantity(text, BYTES_PER_UNIT)) is None else size
    except ValueError:
        raise ArgumentTypeError(f"{text!r} is not a number of bytes or a size such as 64MiB") from None


QUOTA_HEADINGS = ("entries", "bytes", "sessions", "commands/s")


@Subcommand(
    summary="set quotas for users and paths, or show their usage",
    settings=SETTINGS,
    epilog=QUOTA_EPILOG,
    arguments=(
        Argument(
            "action", choices=["show", "set", "remove"], nargs="?", default="show", help="the action (default: show)"
        ),
        Argument("--user", metavar="NAME", help="the user to limit, as named in the certificate"),
        Argument("--path", metavar="PATH", help="the path to limit, including all paths below it"),
        Argument("--entries", type=int, metavar="N", help="the maximum number of entries in all resources at the path"),
        Argument(
            "--bytes", type=_parse_size, metavar="N", help="the maximum size of the data at the path, such as 64MiB"
        ),
        Argument("--sessions", type=int, metavar="N", help="the maximum number of sessions of the user"),
        Argument("--commands", type=int, metavar="N", help="the maximum commands per second, for the user or the path"),
        JSON_FLAG,
    ),
)
def quota(options: Namespace) -> int:
    """Set or remove a quota, or print all quotas with their usage."""
    team = {"user": options.user, "path": options.path}
    numbers = {
        "entries": options.entries,
        "size_bytes": options.bytes,
        "sessions": options.sessions,
        "commands": options.commands,
    }
    is_limited = any(each is not None for each in numbers.values())
    if options.action == "show":
        if is_limited or team != {"user": None, "path": None}:
            raise SettingError("to set a limit, write copycat quota set ...")
        found = run_access_action(options, lambda access: access.quotas())
        return print_result(options, describe_quotas(found), [*map(_quota_as_json, found)])
    if (options.user is None) == (options.path is None):
        raise SettingError("name the owner of the quota: --user NAME, or --path PATH")
    if is_limited != (options.action == "set"):
        raise SettingError(
            "name at least one limit, such as --commands 1000" if options.action == "set" else "remove takes no limits"
        )
    path = options.path and options.path.rstrip("/")  # as the cluster stores it
    owner = quota_key(USER_QUOTA_SCOPE, options.user) if path is None else quota_key(PATH_QUOTA_SCOPE, path)
    whose = describe_quota_key(owner)

    async def remove_quota(access: Access) -> None:
        exists = owner in map(_format_quota_owner, await access.quotas())
        # Remove it in any case. A user who may not do so sees only some quotas, and must get the refusal.
        await access.set_quota(**team)
        if not exists:
            raise CopycatError(f"{whose} has no quota, so nothing was removed; copycat quota lists all quotas")

    if is_limited:
        run_access_action(options, lambda access: access.set_quota(**team, **numbers), may_begin=True)
    else:
        run_access_action(options, remove_quota)
    facts = {**team, **{name: number or 0 for name, number in numbers.items()}}
    return print_result(options, f"{format_inline_value(whose)}: {'limited' if is_limited else 'no quota'}", facts)


def describe_quotas(found: Sequence[Usage]) -> str:
    """Format each quota's usage, limits and number of refusals as a table."""
    if not found:
        return "no quotas"
    rows = [
        [
            format_inline_value(describe_quota_key(_format_quota_owner(each))),
            *map(_format_usage, each.used, each.limits),
            f"{each.refusals:,}",
        ]
        for each in found
    ]
    return format_table(["team", *QUOTA_HEADINGS, "refused"], rows)


def _format_usage(used: int, limit: int) -> str:
    return f"{used:,} of {limit:,}" if limit else "-"


def _format_quota_owner(usage: Usage) -> str:
    return (
        quota_key(PATH_QUOTA_SCOPE, usage.path)
        if usage.path is not None
        else quota_key(USER_QUOTA_SCOPE, usage.user or "")
    )


def _quota_as_json(usage: Usage) -> dict[str, JsonValue]:
    return {
        "user": usage.user,
        "path": usage.path,
        "limits": usage.limits._asdict(),
        "used": usage.used._asdict(),
        "refusals": usage.refusals,
    }
