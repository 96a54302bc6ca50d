"""`copycat certificates`: creates a CA for a cluster, and a certificate file for each member and user."""

import json
import re
from argparse import Namespace
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path

from copycat.cli.command import JSON_FLAG, Setting, SettingError, Subcommand, make_boolean_setting
from copycat.cli.files import require_distinct_file_names
from copycat.cli.text import format_table
from copycat.errors import ConfigurationError
from copycat.io.transport.transport import Role
from copycat.raft.protocol.rights import escape_unprintable
from copycat.util.extras import missing_package_message

ADMIN_USER = "admin"
DEFAULT_DIRECTORY = "certificates"

SETTINGS = (
    Setting(
        name="members",
        metavar="IDS",
        is_list=True,
        default=(),
        help="members that need a certificate: a,b,c; a=host:port also adds the host, for browsers and etcd clients",
    ),
    Setting(name="users", metavar="NAMES", is_list=True, default=(), help="users that need a certificate: orders,web"),
    Setting(
        name="directory",
        metavar="DIR",
        default=DEFAULT_DIRECTORY,
        help=f"the directory of the CA, created if missing (default: {DEFAULT_DIRECTORY})",
    ),
    make_boolean_setting("renew", "replace the existing files of these members and users"),
)

EPILOG = """\
example: copycat certificates --members a,b,c --users orders

The first run also creates a CA, and a file for the user admin. Any process with one of these files can use the cluster,
so copy each file only to where it is needed. Keep ca.key here, or better offline: anyone who has it can issue a
certificate for any member or user.

A certificate is valid for two years. Servers and clients log a warning during the last 30 days before it expires. They
pick up a replaced file within a minute, without a restart.

JSON: files, which maps each file to its member or user.

exit status: 0 success; 1 failed (see the message); 2 usage error.
"""

_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:\[\]#-]{0,63}")  # the same rule as for member ids


@Subcommand(
    summary="create TLS certificates for members and users",
    settings=SETTINGS,
    epilog=EPILOG,
    prefix="COPYCAT_CERTIFICATES_",
    arguments=(JSON_FLAG,),
)
def certificates(options: Namespace) -> int:
    """Create the certificate files, and print where to copy each of them."""
    directory = Path(options.directory)
    made = issue_certificates(
        directory,
        requested_roles_by_name(options),
        datetime.now(UTC),
        renew=options.renew,
        hosts=hosts_by_member(options),
    )
    if options.json:
        print(json.dumps({"files": {str(file): f"{role.value} {name}" for file, (role, name) in made.items()}}))
        return 0
    rows = [[str(file), _describe_where_to_install(role, name, directory)] for file, (role, name) in made.items()]
    print(format_table(["file", "goes to"], rows))
    shown = Path(escape_unprintable(str(directory)))
    if (Role.USER, ADMIN_USER) in made.values() and ADMIN_USER not in options.users:
        print(f"The CA in {shown} is new: members and users of another CA do not trust these files.")
    print(f"{shown / 'ca.key'} stays here, or better offline: with it, anyone can pose as any member or user.")
    return 0


def requested_roles_by_name(options: Namespace) -> dict[str, Role]:
    """Return the role (member or user) of each name that needs a certificate.

    Raises:
        SettingError: If no name is given, a name is invalid, or a name is both a member and a user.
    """
    members = [text.partition("=")[0] for text in options.members]  # also accepts a=host:port
    wanted = dict.fromkeys(members, Role.MEMBER) | dict.fromkeys(options.users, Role.USER)
    if not wanted:
        raise SettingError("name the members or users that need a certificate: --members a,b,c --users orders")
    for name in wanted:
        if not _NAME_PATTERN.fullmatch(name):
            raise SettingError(
                f"{name!r} is invalid: use 1 to 64 letters, digits or '._:-', starting with a letter or digit"
            )
    if both := sorted(set(members).intersection(options.users)):
        raise SettingError(f"{both[0]} is a member and a user, and both would have the same file: rename one of them")
    return wanted


def hosts_by_member(options: Namespace) -> dict[str, str]:
    """Return the host of each member that --members lists with an address."""
    addresses = {name: place for name, _, place in (text.partition("=") for text in options.members) if place}
    return {name: (place.rpartition(":")[0] or place).strip("[]") for name, place in addresses.items()}


def issue_certificates(
    directory: Path, wanted: dict[str, Role], now: datetime, *, renew: bool, hosts: Mapping[str, str]
) -> dict[Path, tuple[Role, str]]:
    """Write a certificate file for each name in `wanted`, creating a CA first if there is none.

    Args:
        hosts: The host of each member. By default, a renewed certificate keeps the host in its old file, and `b.2`
            inherits the host of `b`.

    Returns:
        The role and name for each file that was written.

    Raises:
        ConfigurationError: Before anything is written, if a file already exists (or, with `renew`, does not exist), the
            CA is unusable, or the `cryptography` package is missing.
    """
    try:
        from copycat.cli.authority import KEY_FILE, CertificateAuthority, read_certificate_host, write_private_file
    except ModuleNotFoundError as error:
        raise ConfigurationError(
            missing_package_message("making certificates", "cryptography", "certificates")
        ) from error
    is_new = not (directory / KEY_FILE).exists()
    if is_new and (renew or Role.MEMBER not in wanted.values()):
        raise ConfigurationError(
            f"there is no CA in {directory}: run this where you created the other certificates, or name the directory "
            f"of {KEY_FILE} with --directory; to make a new CA, name the members, too"
        )
    if is_new:
        wanted = {**wanted, ADMIN_USER: wanted.get(ADMIN_USER, Role.USER)}
    require_distinct_file_names(wanted, ".pem")
    files = {directory / f"{name}.pem": (role, name) for name, role in wanted.items()}
    for file in files:
        if file.exists() and not renew:
            raise ConfigurationError(f"{file} already exists: leave it out, or give --renew to replace it")
        if renew and not file.exists():
            raise ConfigurationError(f"{file} does not exist: leave out --renew to create it")
    earlier = {
        name: file if renew else _find_predecessor_certificate(role, name, directory)
        for file, (role, name) in files.items()
    }
    host_by_name = {
        name: hosts.get(name) or (read_certificate_host(file) if file else "") for name, file in earlier.items()
    }
    authority = CertificateAuthority.new(now) if is_new else CertificateAuthority.read(directory)
    issued = {file: authority.issue(role, name, now, host=host_by_name[name]) for file, (role, name) in files.items()}
    if is_new:
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigurationError(
                f"{directory} cannot be created: {error.strerror}; name another directory"
            ) from error
        authority.write(directory)
    for file, content in issued.items():
        write_private_file(file, content)
    return files


def _find_predecessor_certificate(role: Role, name: str, directory: Path) -> Path | None:
    """Return the certificate file of the member that `name` replaces, such as b.pem for b.2, or None."""
    replaced, _, number = name.rpartition(".")
    file = directory / f"{replaced}.pem"
    return file if role is Role.MEMBER and number.isdigit() and file.exists() else None


def _describe_where_to_install(role: Role, name: str, directory: Path) -> str:
    if (file := _find_predecessor_certificate(role, name, directory)) is not None:
        return f"the new host of member {file.stem}: copycat server --id {file.stem} --renew --tls {name}.pem ..."
    if role is Role.MEMBER:
        return f"the host of member {name}: copycat server --id {name} --tls {name}.pem ..."
    if name == ADMIN_USER:
        return "operators: copycat status --tls admin.pem ..."
    return f'programs of {name}: copycat.open("copycat://...", tls="{name}.pem")'
