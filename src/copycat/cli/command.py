"""Building blocks for subcommands: settings, log formatting, exit statuses and the `Subcommand` decorator.

A setting has three sources: a flag (`--election-timeout`), an environment variable (`COPYCAT_ELECTION_TIMEOUT`), and a
key (`election-timeout`) in the subcommand's table of the configuration file, such as `[server]`. The first source that
gives a value wins. Otherwise the setting has its default.
"""

import functools
import json
import logging
import os
import re
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from io import BytesIO, TextIOWrapper
from math import ceil, inf, nan
from pathlib import Path
from typing import Any, Final, TextIO

from msgspec import Struct
from msgspec.structs import replace

from copycat.errors import (
    AuthenticationError,
    ConfigurationError,
    ConflictError,
    CopycatError,
    IndeterminateError,
    InvariantError,
    OverloadedError,
    PermissionDeniedError,
    RetryableError,
    SessionExpiredError,
    StorageError,
    TransportError,
)
from copycat.raft.log_format import EscapingFormatter
from copycat.raft.protocol.rights import escape_unprintable
from copycat.util.options import BYTES_PER_UNIT, MICROSECONDS_PER_UNIT, Range, parse_boolean, parse_quantity

# -- settings ----------------------------------------------------------------------------------------------------------

ENVIRONMENT_PREFIX = "COPYCAT_"
CONFIG_FILE_ENV_VAR = "COPYCAT_CONFIG"

BYTE_ORDER_MARK = "\ufeff"


class SettingError(ConfigurationError):
    """A usage error: a setting is missing, cannot be parsed, or conflicts with another setting."""


class Setting(Struct, frozen=True, kw_only=True):
    """A subcommand's setting, which comes from a flag, an environment variable or the configuration file.

    Attributes:
        parse: Converts the text to a value. It raises a ValueError that describes the expected format.
        is_switch: Whether the flag takes no value. The setting is True if the flag is given.
        is_list: Whether the flag may be repeated and takes values that commas or line breaks separate. A list in the
            configuration file is equivalent to its items joined by commas.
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
    is_destructive: bool = False
    required_unless: str = ""

    @property
    def attribute_name(self) -> str:
        return self.name.replace("-", "_")

    def variable(self, prefix: str) -> str:
        """Return the name of this setting's environment variable."""
        return prefix + self.attribute_name.upper()

    def parse_value(self, given: object, source: str) -> Any:
        """Parse a raw value from a flag, an environment variable or the configuration file.

        Raises:
            SettingError: If the value is invalid. The message starts with `source`.
        """
        try:
            if self.is_switch:
                return parse_boolean(strip_bom_and_line_breaks(given))
            if isinstance(given, dict):
                raise ValueError("expected a string, not a table")
            text = (
                ",".join(map(strip_bom_and_line_breaks, given))
                if isinstance(given, list)
                else strip_bom_and_line_breaks(given)
            )
            if self.is_list:
                return [self.parse(part) for part in re.split(r"[,\r\n]", text) if part]
            return self.parse(text)
        except ValueError as error:
            raise SettingError(f"{source}: {error}") from error


def make_boolean_setting(name: str, help: str, *, is_destructive: bool = False) -> Setting:
    """Create a boolean setting that is off by default."""
    return Setting(name=name, is_switch=True, default=False, help=help, is_destructive=is_destructive)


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


def resolve_settings(
    settings: Sequence[Setting],
    options: Namespace,
    *,
    command: str,
    prefix: str,
    environment: Mapping[str, str],
    other_commands: Collection[str] = (),
) -> None:
    """Store the final value of every setting in `options`, which initially holds the parsed flags.

    Args:
        other_commands: The subcommands whose tables the configuration file may also have.

    Raises:
        SettingError: If a value is invalid, the configuration file has an unknown key, or a required setting is
            missing.
    """
    environment = {name.removeprefix(BYTE_ORDER_MARK): value for name, value in environment.items()}
    file = strip_bom_and_line_breaks(options.config or environment.get(CONFIG_FILE_ENV_VAR) or "")
    table = read_config_table(Path(file), command, settings, other_commands) if file else {}
    for setting in settings:
        variable = setting.variable(prefix)
        sources = (
            (getattr(options, setting.attribute_name), f"--{setting.name}"),
            (environment.get(variable), variable),
            (table.get(setting.attribute_name), f"{file} [{command}] {setting.name}"),
        )
        found = next(((value, source) for value, source in sources if value is not None), None)
        if (
            found is None
            and setting.is_required
            and not (setting.required_unless and getattr(options, setting.required_unless))
        ):
            raise SettingError(
                f"{setting.name} is missing: give --{setting.name}, or {variable} in the environment, or "
                f"{setting.name} under [{command}] in a file named with --config"
            )
        setattr(options, setting.attribute_name, setting.default if found is None else setting.parse_value(*found))
        if (
            setting.is_destructive
            and getattr(options, setting.attribute_name)
            and found is not None
            and found[1] == variable
        ):
            print(f"copycat {command}: {variable} in the environment means --{setting.name}", file=sys.stderr)


def replace_python_names_with_flags(text: str, settings: Sequence[Setting]) -> str:
    """Rewrite Python argument names in a library message as command-line flags: `join=True` becomes `--join`.

    Arguments inside a call, such as `copycat.open(directory, shared=True)`, are left unchanged. The exception is
    `transport=TcpTransport(...)`, because the command creates its transport from flags.
    """
    attributes = tuple(setting.attribute_name for setting in settings)
    return _compile_argument_name_pattern(attributes).sub(_format_match_as_flag, text) if attributes else text


@functools.cache
def _compile_argument_name_pattern(attributes: tuple[str, ...]) -> re.Pattern[str]:
    """Return a pattern that matches the given Python argument names in a message.

    It matches `name=` with an optional value, and also a bare name that contains an underscore and so cannot be an
    English word. It skips quoted names, because these come from the user, such as the path of a resource.
    """
    any_of = "|".join(attributes)
    alone = "|".join(name for name in attributes if "_" in name) or "(?!)"
    return re.compile(
        rf"transport=TcpTransport\((?P<made>{any_of})=True\)"
        rf"|(?<![\w.\x22\x27])(?<!\w\()(?<!, )(?P<given>{any_of})=(?:True\b|(?P<value>\d+)\b|(?=[\s,;:]|$))"
        rf"|(?<![\w./\\\x22\x27-])(?<!\w\()(?P<alone>{alone})(?![\w./\\=-])"
    )


def _format_match_as_flag(found: re.Match[str]) -> str:
    name = found["made"] or found["given"] or found["alone"]
    return f"--{name.replace('_', '-')}" + (f" {found['value']}" if found["value"] else "")


def read_config_table(
    file: Path, command: str, settings: Sequence[Setting], other_commands: Collection[str]
) -> dict[str, Any]:
    """Read the subcommand's table from a TOML configuration file, and warn of the parts that no subcommand reads.

    Returns:
        The values by attribute name. The result is empty if the file has no such table.

    Raises:
        SettingError: If the file cannot be read or parsed, or the table has an unknown key.
    """
    import tomllib  # imported lazily: few commands use a configuration file

    try:
        text = decode_text_file(file, sys.stdin.buffer.read() if str(file) == "-" else file.read_bytes())
    except OSError as error:
        raise SettingError(f"{file} cannot be read: {error.strerror}") from error
    try:
        content = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        advice = "; write a path with backslashes in single quotes" if "\\" in text else ""
        raise SettingError(f"{file} is not TOML in UTF-8: {error}{advice}") from error
    table = content.get(command, {})
    if not isinstance(table, dict):
        raise SettingError(f"{file}: {command} is a value, not a table; write [{command}]")
    known = {setting.attribute_name for setting in settings}
    # Only warn: these parts were always ignored, and a server with such a file must still start after an upgrade.
    for warning in _describe_ignored_parts(content, command, known, {command, *other_commands}):
        print(escape_unprintable(f"{file}: {warning}"), file=sys.stderr)
    found = {name.replace("-", "_"): value for name, value in table.items()}
    unknown = sorted(set(found) - known)
    if unknown:
        valid_names = ", ".join(setting.name for setting in settings)
        raise SettingError(
            f"{file} [{command}]: there is no setting {', '.join(unknown)}; the settings are {valid_names}"
        )
    return found


def _describe_ignored_parts(
    content: Mapping[str, object], command: str, attribute_names: Collection[str], commands: Collection[str]
) -> Iterator[str]:
    """Yield a warning for each table that names no subcommand, and one for the settings outside all tables."""
    from difflib import get_close_matches

    misplaced = []
    for name, value in content.items():
        is_table = isinstance(value, dict) or (isinstance(value, list) and dict in map(type, value))
        if is_table and name not in commands:
            likely = get_close_matches(name.lower(), commands, 1)
            advice = f"did you mean [{likely[0]}]?" if likely else f"this command reads [{command}]"
            yield f"[{name}] is ignored, because there is no such command: {advice}"
        elif not is_table and name.replace("-", "_") in attribute_names:
            misplaced.append(name)
    if misplaced:
        yield f"{', '.join(misplaced)} is ignored there: write [{command}] above it"


def strip_bom_and_line_breaks(given: object) -> str:
    """Return a setting's value as text, without a leading byte order mark or trailing line breaks.

    Windows editors and scripts, and files that hold secrets, often add these characters. The value is returned
    unchanged if it is the name of an existing directory. Earlier releases created data directories with such names, and
    a member must not lose the vote that is stored there.
    """
    text = str(given)
    cleaned = text.removeprefix(BYTE_ORDER_MARK).rstrip("\r\n")
    return text if cleaned != text and os.path.isdir(text) else cleaned


def decode_text_file(file: Path, data: bytes) -> str:
    """Decode the contents of a file, and normalize its line endings. Raise SettingError if they are not UTF-8."""
    try:
        return TextIOWrapper(BytesIO(data), "utf-8-sig").read()
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise SettingError(f"{file} must be uncompressed UTF-8, and line {line} is not: save it as UTF-8") from error


def positive_number(text: str) -> float:
    """Parse a finite number greater than 0."""
    try:
        number = float(text)
    except ValueError:
        number = 0.0
    if not 0 < number < float("inf"):
        raise ValueError(f"{text!r} is not a positive number")
    return number


def parse_duration(text: str) -> float:
    """Parse a duration such as 30, 500ms, 90s, 15m, 6h or 1d, and return seconds. A bare number means seconds."""
    microseconds = parse_quantity(f"{text}s" if text[-1:].isdigit() else text, MICROSECONDS_PER_UNIT)
    if microseconds is None:
        raise ValueError(f"{text!r} is not a duration: write seconds, or 90s, 15m, 6h, 1d")
    return microseconds / MICROSECONDS_PER_UNIT["s"]


def positive_duration(text: str) -> float:
    """Parse a duration greater than 0, and return seconds. Scientific notation such as 1e3 is also accepted."""
    try:
        return positive_number(text)
    except ValueError:
        if seconds := parse_duration(text):
            return seconds
        raise


def positive_integer(text: str) -> int:
    """Parse an integer greater than 0."""
    if not (text.isascii() and text.isdigit() and int(text) > 0):
        raise ValueError(f"{text!r} is not a positive integer")
    return int(text)


UNIT_CONVERSIONS: Final = {
    "bytes": (BYTES_PER_UNIT, "B", "a size such as 64MiB"),
    "MiB": (BYTES_PER_UNIT, "MiB", "a size such as 2GiB"),
    "microseconds": (MICROSECONDS_PER_UNIT, "us", "a time such as 0.5ms"),
    "ms": (MICROSECONDS_PER_UNIT, "ms", "a time such as 2s"),
    "seconds": (MICROSECONDS_PER_UNIT, "s", "a time such as 10m"),
}
"""Maps a setting's unit to a tuple: the accepted unit suffixes, the suffix implied by a bare number, and an example."""


def make_number_parser(bounds: Range) -> Callable[[str], float]:
    """Return a parser for numbers within `bounds`.

    The parser accepts a whole number, or a size or duration with a unit suffix, which may convert to a fraction. Its
    error message names the expected unit, in case the user assumed a different unit.
    """
    units, base_unit, example = UNIT_CONVERSIONS.get(bounds.unit, ({}, "", ""))
    span = f"from {ceil(bounds.minimum)} " + (f"to {int(bounds.maximum)}" if bounds.maximum < inf else "up")
    words = " ".join(filter(None, ["a whole number", bounds.unit and f"of {bounds.unit}", span]))

    def read(text: str) -> float:
        number = nan
        if text.isascii() and text.isdigit():
            number = int(text)
        elif (amount := parse_quantity(text, units)) is not None:
            number = amount / units[base_unit] if amount % units[base_unit] else amount // units[base_unit]
        if not bounds.contains(number):
            raise ValueError(f"{text!r} is not {words}" + (f", or {example} within that" if example else ""))
        return number

    return read


def parse_integer(text: str) -> int:
    """Parse an integer, which may be zero or negative."""
    try:
        return int(text)
    except ValueError:
        raise ValueError(f"{text!r} is not an integer") from None


def empty_to_none(text: str) -> str | None:
    """Return the text, or None if it is empty, as when an environment variable is set to ""."""
    return text or None


TLS_SETTING = Setting(
    name="tls",
    metavar="FILE",
    parse=empty_to_none,
    help="use TLS, with a file from `copycat certificates`, or a directory with tls.crt, tls.key and ca.crt",
)
MEMBERS_SETTING = Setting(name="members", metavar="LIST", help="some or all members: host:port,... or id=host:port,...")
MEMBERS_OR_DIRECTORY_SETTING = replace(MEMBERS_SETTING, help=f"{MEMBERS_SETTING.help}; or a shared data directory")
RESOURCES_SETTING = Setting(
    name="resources",
    metavar="MODULE:CLASS",
    is_list=True,
    default=(),
    help="a custom resource or state machine class that the shared directory uses; may be repeated",
)
"""The --resources setting, needed by commands that may have to serve a shared directory themselves."""
CLUSTER_SETTINGS = (MEMBERS_OR_DIRECTORY_SETTING, RESOURCES_SETTING, TLS_SETTING)


def import_resource_classes(names: Sequence[str]) -> list[Any]:
    """Import the classes that `--resources` names. The working directory is added to the module search path."""
    from copycat.resource.loading import load_resources  # imported lazily: few commands need it

    if names and os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    return [resource for name in names for resource in load_resources(name)]


FORCE_SETTING = make_boolean_setting("force", "overwrite an existing file", is_destructive=True)


def make_timeout_setting(default: float, help: str) -> Setting:
    """Create a --timeout setting, in seconds."""
    return Setting(name="timeout", metavar="SECONDS", parse=positive_duration, default=default, help=help)


def make_choice_parser(*names: str) -> Callable[[str], str]:
    """Return a case-insensitive parser that accepts only the given names."""

    def read(text: str) -> str:
        if text.lower() not in names:
            raise ValueError(f"{text!r} is not one of {', '.join(names)}")
        return text.lower()

    return read


# -- logging -----------------------------------------------------------------------------------------------------------


STANDARD_LOG_RECORD_ATTRIBUTES = frozenset(
    {*vars(logging.makeLogRecord({})), "message", "asctime", "taskName", "event", "color_message"}
)
"""Attributes of a log record that are left out of the `extra` field of JSON log lines.

uvicorn adds `color_message`, which repeats the message.
"""


class TextFormatter(EscapingFormatter):
    """Formats log records as plain text, with tracebacks only for bugs and not for expected Copycat errors.

    Args:
        settings: The subcommand's settings. Their Python names in messages are replaced with flags.
    """

    def __init__(self, settings: Sequence[Setting] = ()) -> None:
        super().__init__("%(asctime)s %(levelname)s %(name)s: %(message)s")
        self._settings = settings

    def format(self, record: logging.LogRecord) -> str:
        if not _is_unexpected_error(record):
            record.exc_info = None
        return super().format(record)

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802  # overrides logging.Formatter
        record.message = replace_python_names_with_flags(record.message, self._settings)
        return super().formatMessage(record)


class JsonFormatter(EscapingFormatter):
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
        extra = {name: value for name, value in vars(record).items() if name not in STANDARD_LOG_RECORD_ATTRIBUTES}
        if extra.get("member") == self._member:
            del extra["member"]
        extra["logger"] = record.name
        if record.exc_info and _is_unexpected_error(record):
            extra["traceback"] = self.formatException(record.exc_info)
        line = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "event": getattr(record, "event", None),
            "member": self._member,
            "message": replace_python_names_with_flags(record.getMessage(), self._settings),
            "extra": extra,
        }
        text = json.dumps(line, ensure_ascii=False, default=str)
        # JSON leaves some line separators and terminal control characters unescaped.
        return text if text.isprintable() else json.dumps(line, default=str)


def _is_unexpected_error(record: logging.LogRecord) -> bool:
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


# They warn of an unexpanded path, and of data that an edited class misreads or drops.
_UNSUPPRESSED_LOGGERS = ("copycat.util.place", "copycat.resource.edits", "copycat.io.exact")


@contextmanager
def suppress_logging() -> Iterator[None]:
    """Suppress Copycat's log output within the `with` block, except for the warnings that the user must see.

    The log is meant for programmers. Users of the command line get an error message instead.
    """
    log = logging.getLogger("copycat")
    level = log.level
    kept = {each: each.level for each in map(logging.getLogger, _UNSUPPRESSED_LOGGERS)}
    for each in kept:
        each.setLevel(each.getEffectiveLevel())
    log.setLevel(logging.CRITICAL + 1)
    try:
        yield
    finally:
        log.setLevel(level)
        for each, own_level in kept.items():
            each.setLevel(own_level)


# -- commands ----------------------------------------------------------------------------------------------------------


EXIT_FAILED: Final = 1
"""The exit status for a failed command, including when the requested key or resource does not exist."""
EXIT_WRONG_USAGE: Final = 2
EXIT_UNAVAILABLE: Final = 3
"""The exit status when the cluster is unreachable, has no leader, or refuses the request.

It differs from `EXIT_FAILED` so that scripts can distinguish an outage from a missing key.
"""
INTERRUPTED: Final = 130

_UNAVAILABLE_ERRORS: Final = (
    RetryableError,
    IndeterminateError,
    SessionExpiredError,
    TransportError,
    PermissionDeniedError,
)
_REFUSAL_ERRORS: Final = (AuthenticationError, ConflictError, OverloadedError, PermissionDeniedError)
"""The errors with status 3 for which the cluster did respond."""


class Argument:
    """The parameters for `ArgumentParser.add_argument`, for an argument that comes only from the command line."""

    def __init__(self, *names: str, **keywords: Any) -> None:
        self.names = names
        self.keywords = keywords


JSON_FLAG = Argument("--json", action="store_true", help="print one JSON object")
JSON_LINES_FLAG = Argument("--json", action="store_true", help="print one JSON object per line")
ADDRESSES_ARGUMENT = Argument("addresses", metavar="MEMBERS", nargs="?", help="the same as --members")
PREFIX_ARGUMENT = Argument(
    "prefix", metavar="PREFIX", nargs="?", help="only paths with this prefix; with --members, a single argument is this"
)


def _not_implemented(_options: Namespace) -> int:
    """Raise NotImplementedError. This is the default of `Subcommand.run` until a function is decorated."""
    raise NotImplementedError


class Subcommand(Struct, frozen=True, kw_only=True):
    """A decorator that turns a function into the subcommand `copycat NAME`, where NAME is the function's name.

    The function receives all settings and arguments in one namespace, and returns the exit status. If it raises a
    CopycatError, the message is printed and the exit status is 1, or 3 if the cluster is unavailable or refuses.

    Attributes:
        summary: A one-line description. The help does not list a subcommand without a summary.
        epilog: The end of the help text, with an example and the meaning of the exit statuses.
        prefix: The prefix of the settings' environment variables.
        runs_program: Whether the arguments after `--` are a program to run. `run` receives them as `options.program`.
        unavailable_message: If the command cannot run on this system, a sentence that says so and names an alternative.
    """

    summary: str = ""
    settings: Sequence[Setting] = ()
    arguments: Sequence[Argument] = ()
    epilog: str = ""
    prefix: str = ENVIRONMENT_PREFIX
    runs_program: bool = False
    unavailable_message: str = ""
    name: str = ""
    run: Callable[[Namespace], int] = _not_implemented

    def __call__(self, run: Callable[[Namespace], int]) -> "Subcommand":
        return replace(self, run=run, name=run.__name__.rstrip("_").replace("_", "-"))

    def print_error(self, error: CopycatError, options: Namespace) -> None:
        """Print an error to stderr, with flags in place of Python argument names, and name the flag that caused it."""
        text = replace_python_names_with_flags(str(error), self.settings).removeprefix(f"{self.name}: ")
        option = error.option if isinstance(error, ConfigurationError) else ""
        flag = next((f"--{each.name}" for each in self.settings if each.attribute_name == option), "")
        if flag not in text:
            text = f"{flag}: {text}"
        # Only these errors have line breaks of their own, as in a list of a class's mistakes.
        keeps_lines = isinstance(error, ConfigurationError | StorageError) and not _has_line_break(
            [*vars(options).values()]
        )
        text = "\n".join(map(escape_unprintable, text.split("\n") if keeps_lines else [text]))
        print(f"copycat {self.name}: {text}", file=sys.stderr)


def _has_line_break(value: object) -> bool:
    """Return whether an argument, or a list of arguments, contains a line break."""
    if isinstance(value, list | tuple):
        return any(map(_has_line_break, value))
    return isinstance(value, str | Path) and "\n" in str(value)


def print_result(options: Namespace, text: str, json_value: object, file: TextIO | None = None) -> int:
    """Print and flush a command's result: `json_value` as JSON if --json was given, and `text` otherwise.

    Args:
        file: The stream to write to. None means stdout.

    Returns:
        The exit status 0.
    """
    print(json.dumps(json_value) if options.json else text, file=file, flush=True)
    return 0


def print_error_as_json(error: CopycatError) -> None:
    """Print a JSON line to stderr, so that a script can tell a refusal from an outage: both have the exit status 3."""
    print(json.dumps({"refused": isinstance(error, _REFUSAL_ERRORS), "outcome": error.outcome.value}), file=sys.stderr)


def exit_status_for(error: CopycatError) -> int:
    """Return the exit status for a command that fails with `error`."""
    return EXIT_UNAVAILABLE if isinstance(error, _UNAVAILABLE_ERRORS) else EXIT_FAILED
