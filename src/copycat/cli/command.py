"""Building blocks for subcommands: settings, log formatting, exit statuses and the `Subcommand` decorator.

A setting has three sources: a flag (`--election-timeout`), an environment variable (`COPYCAT_ELECTION_TIMEOUT`), and a
key (`election-timeout`) in the subcommand's table of the configuration file, such as `[server]`. The first source that
gives a value wins. Otherwise the setting has its default.
"""

import codecs
import functools
import json
import logging
import os
import re
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from math import ceil, inf, nan
from pathlib import Path
from typing import Any, Final, TextIO

from msgspec import Struct
from msgspec.structs import replace

from copycat.errors import (
    ConfigurationError,
    CopycatError,
    IndeterminateError,
    InvariantError,
    PermissionDeniedError,
    RetryableError,
    SessionExpiredError,
    TransportError,
)
from copycat.util.options import SIZES, TIMES, Range, amount_of

# -- settings ----------------------------------------------------------------------------------------------------------

PREFIX = "COPYCAT_"
CONFIG_VARIABLE = "COPYCAT_CONFIG"

BYTE_ORDER_MARK = "\ufeff"
# UTF-32 comes before UTF-16, because its little-endian byte order mark starts with the same bytes.
ENCODINGS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)

_YES = {"1", "true", "yes", "on"}
_NO = {"0", "false", "no", "off", ""}


class SettingError(ConfigurationError):
    """A usage error: a setting is missing, cannot be parsed, or conflicts with another setting."""


class Setting(Struct, frozen=True, kw_only=True):
    """A subcommand's setting, which comes from a flag, an environment variable or the configuration file.

    Attributes:
        parse: Converts the text to a value. It raises a ValueError that describes the expected format.
        is_switch: Whether the flag takes no value. The setting is True if the flag is given.
        is_list: Whether the flag may be repeated and takes comma-separated values. A list in the configuration file is
            equivalent to its items joined by commas.
        is_destructive: Whether this switch lets the command destroy data. The command prints a notice if an environment
            variable turns on such a switch.
        required_unless: The name of a switch that makes this required setting optional. That switch must come earlier
            in the list of settings.
    """

    name: str
    help: str
    parse: Callable[[str], Any] = str
    default: Any = None
    metavar: str | None = None
    is_switch: bool = False
    is_list: bool = False
    is_required: bool = False
    is_daring: bool = False
    unless: str = ""

    @property
    def attribute(self) -> str:
        return self.name.replace("-", "_")

    def variable(self, prefix: str) -> str:
        """Return the name of this setting's environment variable."""
        return prefix + self.attribute.upper()

    def read(self, given: Any, source: str) -> Any:
        """Parse a raw value from a flag, an environment variable or the configuration file.

        Raises:
            SettingError: If the value is invalid. The message starts with `source`.
        """
        try:
            if self.is_switch:
                return _boolean(clean(given))
            if isinstance(given, dict):
                raise ValueError("expected a string, not a table")
            text = ",".join(map(clean, given)) if isinstance(given, list) else clean(given)
            return [self.parse(part) for part in text.split(",") if part] if self.is_list else self.parse(text)
        except ValueError as error:
            raise SettingError(f"{source}: {error}") from error


def switch(name: str, help: str, *, is_daring: bool = False) -> Setting:
    """Create a boolean setting that is off by default."""
    return Setting(name=name, is_switch=True, default=False, help=help, is_daring=is_daring)


def add_flags(parser: ArgumentParser, settings: Sequence[Setting]) -> None:
    """Add a flag for each setting to `parser`, and also --config.

    A flag that is not given stays None until `resolve_settings` runs.
    """
    for setting in settings:
        flag = f"--{setting.name}"
        if setting.is_switch:
            parser.add_argument(flag, action="store_const", const="yes", help=setting.help)
        elif setting.is_list:
            parser.add_argument(flag, action="append", metavar=setting.metavar, help=setting.help)
        else:
            parser.add_argument(flag, metavar=setting.metavar or setting.name.upper(), help=setting.help)
    parser.add_argument(
        "--config", metavar="FILE", help="a TOML file with settings in a table named after the command; - reads stdin"
    )


def resolve(
    settings: Sequence[Setting], given: Namespace, *, command: str, prefix: str, environment: Mapping[str, str]
) -> None:
    """Store the final value of every setting in `options`, which initially holds the parsed flags.

    Raises:
        SettingError: If a value is invalid, the configuration file has an unknown key, or a required setting is
            missing.
    """
    environment = {name.removeprefix(BYTE_ORDER_MARK): value for name, value in environment.items()}
    file = clean(given.config or environment.get(CONFIG_VARIABLE) or "")
    table = read_table(Path(file), command, settings) if file else {}
    for setting in settings:
        variable = setting.variable(prefix)
        sources = (
            (getattr(given, setting.attribute), f"--{setting.name}"),
            (environment.get(variable), variable),
            (table.get(setting.attribute), f"{file} [{command}] {setting.name}"),
        )
        found = next(((value, source) for value, source in sources if value is not None), None)
        if found is None and setting.is_required and not (setting.unless and getattr(given, setting.unless)):
            raise SettingError(
                f"{setting.name} is missing: give --{setting.name}, or {variable} in the environment, or "
                f"{setting.name} under [{command}] in a file named with --config"
            )
        setattr(given, setting.attribute, setting.default if found is None else setting.read(*found))
        if setting.is_daring and getattr(given, setting.attribute) and found is not None and found[1] == variable:
            print(f"copycat {command}: {variable} in the environment means --{setting.name}", file=sys.stderr)


def with_flags(text: str, settings: Sequence[Setting]) -> str:
    """Rewrite Python argument names in a library message as command-line flags: `join=True` becomes `--join`.

    Arguments inside a call, such as `copycat.open(directory, shared=True)`, are left unchanged. The exception is
    `transport=TcpTransport(...)`, because the command creates its transport from flags.
    """
    attributes = tuple(setting.attribute for setting in settings)
    return _arguments_of(attributes).sub(_as_flag, text) if attributes else text


@functools.cache
def _arguments_of(attributes: tuple[str, ...]) -> re.Pattern[str]:
    """Return a pattern that matches the given Python argument names in a message.

    It matches `name=` with an optional value, and also a bare name that contains an underscore and so cannot be an
    English word. It skips quoted names, because these come from the user, such as the path of a resource.
    """
    any_of = "|".join(attributes)
    alone = "|".join(name for name in attributes if "_" in name) or "(?!)"
    return re.compile(
        rf"transport=TcpTransport\((?P<made>{any_of})=True\)"
        rf"|(?<![\w.\x22\x27])(?<!\w\()(?<!, )(?P<given>{any_of})=(?:True\b|(?P<value>\d+)\b|(?=[\s,;:]|$))"
        rf"|(?<![\w./\x22\x27-])(?<!\w\()(?P<alone>{alone})(?![\w./=-])"
    )


def _as_flag(found: re.Match[str]) -> str:
    name = found["made"] or found["given"] or found["alone"]
    return f"--{name.replace('_', '-')}" + (f" {found['value']}" if found["value"] else "")


def read_table(file: Path, command: str, settings: Sequence[Setting]) -> dict[str, Any]:
    """Read the subcommand's table from a TOML configuration file.

    Returns:
        The values by attribute name. The result is empty if the file has no such table.

    Raises:
        SettingError: If the file cannot be read or parsed, or the table has an unknown key.
    """
    import tomllib  # imported lazily: few commands use a configuration file

    try:
        content = tomllib.loads(_decode(file, sys.stdin.buffer.read() if str(file) == "-" else file.read_bytes()))
    except OSError as error:
        raise SettingError(f"{file} cannot be read: {error.strerror}") from error
    except tomllib.TOMLDecodeError as error:
        raise SettingError(f"{file} is not TOML: {error}") from error
    table = content.get(command, {})
    if not isinstance(table, dict):
        raise SettingError(f"{file}: {command} is a value, not a table; write [{command}]")
    known = {setting.attribute for setting in settings}
    outside = [name for name, value in content.items() if name.replace("-", "_") in known and type(value) is not dict]
    # Only warn: such keys were always ignored, and a server with such a file must still start after an upgrade.
    if outside:
        print(f"{file}: {', '.join(outside)} is ignored there: write [{command}] above it", file=sys.stderr)
    found = {name.replace("-", "_"): value for name, value in table.items()}
    unknown = sorted(set(found) - known)
    if unknown:
        takes = ", ".join(setting.name for setting in settings)
        raise SettingError(f"{file} [{command}]: there is no setting {', '.join(unknown)}; it takes {takes}")
    return found


def clean(given: object) -> str:
    """Return a value as text, without a leading byte order mark or trailing line breaks.

    Windows editors and scripts, and files that hold secrets, often add these characters. They are kept if a directory
    with exactly that name exists, because earlier releases created such directories, and they hold a member's vote.
    """
    text = str(given)
    cleaned = text.removeprefix(BYTE_ORDER_MARK).rstrip("\r\n")
    return text if cleaned != text and os.path.isdir(text) else cleaned


def _decode(file: Path, data: bytes) -> str:
    """Decode a file as UTF-8, or as its byte order mark indicates, and normalize the line endings.

    Raises:
        SettingError: If the file cannot be decoded.
    """
    encoding = next((name for mark, name in ENCODINGS if data.startswith(mark)), "utf-8")
    if encoding == "utf-8" and b"\0" in data:
        raise SettingError(f"{file} looks like UTF-16 without a byte order mark: save it as UTF-8")
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        if not encoding.startswith("utf-8"):
            raise SettingError(
                f"{file} has a {encoding.upper()} byte order mark, but other content: save it as UTF-8"
            ) from error
        line = data.count(b"\n", 0, error.start) + 1
        byte = data[error.start : error.start + 1]
        raise SettingError(
            f"{file} is not UTF-8, but perhaps Windows-1252, in which the byte 0x{byte.hex()} of line {line} is "
            f"{byte.decode('cp1252', 'replace')!r}: save it as UTF-8"
        ) from error
    return text.replace("\r\n", "\n").replace("\r", "\n")


def positive_number(text: str) -> float:
    """Parse a finite number greater than 0."""
    try:
        number = float(text)
    except ValueError:
        number = 0.0
    if not 0 < number < float("inf"):
        raise ValueError(f"{text!r} is not a number above 0")
    return number


def duration(text: str) -> float:
    """Parse a duration such as 30, 500ms, 90s, 15m, 6h or 1d, and return seconds. A bare number means seconds."""
    microseconds = amount_of(f"{text}s" if text[-1:].isdigit() else text, TIMES)
    if microseconds is None:
        raise ValueError(f"{text!r} is not a duration: write seconds, or 90s, 15m, 6h, 1d")
    return microseconds / TIMES["s"]


def positive_duration(text: str) -> float:
    """Parse a duration greater than 0, and return seconds. Scientific notation such as 1e3 is also accepted."""
    try:
        return positive_number(text)
    except ValueError:
        if seconds := duration(text):
            return seconds
        raise


def positive_integer(text: str) -> int:
    """Parse an integer greater than 0."""
    if not (text.isascii() and text.isdigit() and int(text) > 0):
        raise ValueError(f"{text!r} is not an integer above 0")
    return int(text)


UNITS: Final = {
    "bytes": (SIZES, "B", "a size such as 64MiB"),
    "MiB": (SIZES, "MiB", "a size such as 2GiB"),
    "microseconds": (TIMES, "us", "a time such as 0.5ms"),
    "ms": (TIMES, "ms", "a time such as 2s"),
    "seconds": (TIMES, "s", "a time such as 10m"),
}
"""Maps a setting's unit to a tuple: the accepted unit suffixes, the suffix implied by a bare number, and an example."""


def number_in(within: Range) -> Callable[[str], float]:
    """Return a parser for numbers within `bounds`.

    The parser accepts a whole number, or a size or duration with a unit suffix, which may convert to a fraction. Its
    error message names the expected unit, in case the user assumed a different unit.
    """
    units, own, example = UNITS.get(within.unit, ({}, "", ""))
    span = f"from {ceil(within.least)} " + (f"to {int(within.most)}" if within.most < inf else "on")
    words = " ".join(filter(None, ["a whole number", within.unit and f"of {within.unit}", span]))

    def read(text: str) -> float:
        number = nan
        if text.isascii() and text.isdigit():
            number = int(text)
        elif (amount := amount_of(text, units)) is not None:
            number = amount / units[own] if amount % units[own] else amount // units[own]
        if not within.has(number):
            raise ValueError(f"{text!r} is not {words}" + (f", or {example} within that" if example else ""))
        return number

    return read


def integer(text: str) -> int:
    """Parse an integer, which may be zero or negative."""
    try:
        return int(text)
    except ValueError:
        raise ValueError(f"{text!r} is not an integer") from None


def named_or_none(text: str) -> str | None:
    """Return the text, or None if it is empty, as when an environment variable is set to ""."""
    return text or None


TLS = Setting(
    name="tls",
    metavar="FILE",
    parse=named_or_none,
    help="use TLS, with a file from `copycat certificates`, or a directory with tls.crt, tls.key and ca.crt",
)
SOME_MEMBERS = Setting(name="members", metavar="LIST", help="some or all members: host:port,... or id=host:port,...")
SERVERS = replace(SOME_MEMBERS, help=f"{SOME_MEMBERS.help}; or a shared data directory")
RESOURCES = Setting(
    name="resources",
    metavar="MODULE:CLASS",
    is_list=True,
    default=(),
    help="a custom resource or state machine class that the shared directory uses; may be repeated",
)
"""The --resources setting, needed by commands that may have to serve a shared directory themselves."""
CLUSTER = (SERVERS, RESOURCES, TLS)


def resources_of(names: Sequence[str]) -> list[Any]:
    """Import the classes that `--resources` names. The working directory is added to the module search path."""
    from copycat.resource.loading import load_resources  # imported lazily: few commands need it

    if names and os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    return [resource for name in names for resource in load_resources(name)]


FORCE = switch("force", "overwrite an existing file", is_daring=True)


def timeout(default: float, help: str) -> Setting:
    """Create a --timeout setting, in seconds."""
    return Setting(name="timeout", metavar="SECONDS", parse=positive_duration, default=default, help=help)


def one_of(*names: str) -> Callable[[str], str]:
    """Return a case-insensitive parser that accepts only the given names."""

    def read(text: str) -> str:
        if text.lower() not in names:
            raise ValueError(f"{text!r} is not one of {', '.join(names)}")
        return text.lower()

    return read


def _boolean(text: str) -> bool:
    if text.lower() in _YES:
        return True
    if text.lower() in _NO:
        return False
    raise ValueError(f"{text!r} is neither yes nor no")


# -- logging -----------------------------------------------------------------------------------------------------------


KNOWN = frozenset({*vars(logging.makeLogRecord({})), "message", "asctime", "taskName", "event", "color_message"})
"""Attributes of a log record that are left out of the `extra` field of JSON log lines.

uvicorn adds `color_message`, which repeats the message.
"""


class TextFormatter(logging.Formatter):
    """Formats log records as plain text, with tracebacks only for bugs and not for expected Copycat errors.

    Args:
        settings: The subcommand's settings. Their Python names in messages are replaced with flags.
    """

    def __init__(self, settings: Sequence[Setting] = ()) -> None:
        super().__init__("%(asctime)s %(levelname)s %(name)s: %(message)s")
        self._settings = settings

    def format(self, record: logging.LogRecord) -> str:
        if not _is_bug(record):
            record.exc_info = None
        return super().format(record)

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802  # overrides logging.Formatter
        record.message = with_flags(record.message, self._settings)
        return super().formatMessage(record)


class JsonFormatter(logging.Formatter):
    """Formats each log record as one JSON object.

    The fields are `time`, `level`, `event` (null for most records), `member`, `message`, and `extra` with all other
    attributes.

    Args:
        member: The id of the member that writes the log. If a record refers to another member, that id is in `extra`.
        settings: The subcommand's settings. Their Python names in messages are replaced with flags.
    """

    def __init__(self, member: str, settings: Sequence[Setting] = ()) -> None:
        super().__init__()
        self._member = member
        self._settings = settings

    def format(self, record: logging.LogRecord) -> str:
        extra: dict[str, Any] = {name: value for name, value in vars(record).items() if name not in KNOWN}
        if extra.get("member") == self._member:
            del extra["member"]
        extra["logger"] = record.name
        if record.exc_info and _is_bug(record):
            extra["traceback"] = self.formatException(record.exc_info)
        line = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "event": getattr(record, "event", None),
            "member": self._member,
            "message": with_flags(record.getMessage(), self._settings),
            "extra": extra,
        }
        return json.dumps(line, ensure_ascii=False, default=str)


def _is_bug(record: logging.LogRecord) -> bool:
    error = record.exc_info[1] if record.exc_info else None
    return not isinstance(error, CopycatError) or isinstance(error, InvariantError)


def log_to_stderr(level: str, formatter: logging.Formatter) -> None:
    """Send log records of `level` and above to stderr, and make writes to stderr and stdout non-blocking."""
    # Imported lazily, because only long-running commands need it.
    from copycat.cli.output import StderrHandler, write_in_background

    write_in_background(formatter)
    handler = StderrHandler()
    handler.setFormatter(formatter)
    logging.basicConfig(level=level.upper(), handlers=[handler])


@contextmanager
def quiet() -> Iterator[None]:
    """Suppress Copycat's log output within the `with` block, except for the warning about an unexpanded path.

    The log is meant for programmers. Users of the command line get an error message instead.
    """
    log = logging.getLogger("copycat")
    level = log.level
    places = logging.getLogger("copycat.util.place")
    places_level = places.level
    places.setLevel(places.getEffectiveLevel())
    log.setLevel(logging.CRITICAL + 1)
    try:
        yield
    finally:
        log.setLevel(level)
        places.setLevel(places_level)


# -- commands ----------------------------------------------------------------------------------------------------------


FAILED: Final = 1
"""The exit status for a failed command, including when the requested key or resource does not exist."""
WRONG_USAGE: Final = 2
NO_ANSWER: Final = 3
"""The exit status when the cluster is unreachable, has no leader, or refuses the request.

It differs from `EXIT_FAILED` so that scripts can distinguish an outage from a missing key.
"""
INTERRUPTED: Final = 130

_NO_ANSWER: Final = (
    RetryableError,
    IndeterminateError,
    SessionExpiredError,
    TransportError,
    PermissionDeniedError,
)


class Argument:
    """The parameters for `ArgumentParser.add_argument`, for an argument that comes only from the command line."""

    def __init__(self, *names: str, **described: Any) -> None:
        self.names = names
        self.described = described


JSON = Argument("--json", action="store_true", help="print one JSON object")
JSON_LINES = Argument("--json", action="store_true", help="print one JSON object per line")
ADDRESSES = Argument("addresses", metavar="MEMBERS", nargs="?", help="the same as --members")


def _undecorated(_options: Namespace) -> int:
    """Raise NotImplementedError. This is the default of `Subcommand.run` until a function is decorated."""
    raise NotImplementedError


class Subcommand(Struct, frozen=True, kw_only=True):
    """A decorator that turns a function into the subcommand `copycat NAME`, where NAME is the function's name.

    The function receives all settings and arguments in one namespace, and returns the exit status. If it raises a
    CopycatError, the message is printed and the exit status is 1, or 3 if the cluster is unavailable.

    Attributes:
        summary: A one-line description. The help does not list a subcommand without a summary.
        epilog: The end of the help text, with an example and the meaning of the exit statuses.
        prefix: The prefix of the settings' environment variables.
        runs_program: Whether the arguments after `--` are a program to run. `run` receives them as `options.program`.
    """

    summary: str = ""
    settings: Sequence[Setting] = ()
    arguments: Sequence[Argument] = ()
    epilog: str = ""
    prefix: str = PREFIX
    runs_program: bool = False
    name: str = ""
    run: Callable[[Namespace], int] = _undecorated

    def __call__(self, run: Callable[[Namespace], int]) -> "Subcommand":
        return replace(self, run=run, name=run.__name__.rstrip("_").replace("_", "-"))

    def tell(self, error: CopycatError) -> None:
        """Print an error to stderr, with flags in place of Python argument names, and name the flag that caused it."""
        text = with_flags(str(error), self.settings).removeprefix(f"{self.name}: ")
        option = error.option if isinstance(error, ConfigurationError) else ""
        flag = next((f"--{each.name}" for each in self.settings if each.attribute == option), "")
        if flag not in text:
            text = f"{flag}: {text}"
        # The message comes from a server and may contain user-supplied names, so keep it on one line.
        if isinstance(error, _NO_ANSWER):
            from copycat.raft.protocol.rights import one_line

            text = one_line(text)
        print(f"copycat {self.name}: {text}", file=sys.stderr)


def tell(options: Namespace, text: str, facts: object, to: TextIO | None = None) -> int:
    """Print and flush a command's result: `json_value` as JSON if --json was given, and `text` otherwise.

    Args:
        file: The stream to write to. None means stdout.

    Returns:
        The exit status 0.
    """
    print(json.dumps(facts) if options.json else text, file=to, flush=True)
    return 0


def status_of(error: CopycatError) -> int:
    """Return the exit status for a command that fails with `error`."""
    return NO_ANSWER if isinstance(error, _NO_ANSWER) else FAILED
