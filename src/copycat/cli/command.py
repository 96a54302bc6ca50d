"""Commands in general: their settings, their log, and the form in which each describes itself.

A setting is called `election-timeout` as a flag, `COPYCAT_ELECTION_TIMEOUT` in the environment, and `election-timeout`
in the file's table of the command, such as `[server]`. The first of these that names it wins, else it has its default.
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
ENCODINGS = (  # by how a file begins; that of UTF-32 begins like that of UTF-16
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)

_YES = {"1", "true", "yes", "on"}
_NO = {"0", "false", "no", "off", ""}


class SettingError(ConfigurationError):
    """A setting is missing, cannot be read, or does not go with another: a mistake in how the command was called."""


class Setting(Struct, frozen=True, kw_only=True):
    """One setting. `parse` reads its text and raises ValueError, whose message says what it should be.

    Attributes:
        is_switch: a flag without a value, True when given.
        is_list: may be repeated, and holds several parted by commas. In a file, a list stands for its parts with commas
            between them.
        is_daring: a switch that lets a command destroy something. The command says so when the environment sets it.
        unless: a switch with which a required one may be missing; it stands before this one.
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
        """The name in the environment."""
        return prefix + self.attribute.upper()

    def read(self, given: Any, source: str) -> Any:
        """The value of what `source` gave. Raises SettingError that names the source."""
        try:
            if self.is_switch:
                return _boolean(clean(given))
            if isinstance(given, dict):
                raise ValueError("it is a table, and should be a text")
            text = ",".join(map(clean, given)) if isinstance(given, list) else clean(given)
            return [self.parse(part) for part in text.split(",") if part] if self.is_list else self.parse(text)
        except ValueError as error:
            raise SettingError(f"{source}: {error}") from error


def switch(name: str, help: str, *, is_daring: bool = False) -> Setting:
    """Make a setting that is off, unless its flag is given."""
    return Setting(name=name, is_switch=True, default=False, help=help, is_daring=is_daring)


def add_flags(parser: ArgumentParser, settings: Sequence[Setting]) -> None:
    """Give `parser` a flag for each setting, and --config. What is not given stays None until `resolve`."""
    for setting in settings:
        flag = f"--{setting.name}"
        if setting.is_switch:
            parser.add_argument(flag, action="store_const", const="yes", help=setting.help)
        elif setting.is_list:
            parser.add_argument(flag, action="append", metavar=setting.metavar, help=setting.help)
        else:
            parser.add_argument(flag, metavar=setting.metavar or setting.name.upper(), help=setting.help)
    parser.add_argument(
        "--config", metavar="FILE", help="a TOML file with settings, in a table named after the command; - is stdin"
    )


def resolve(
    settings: Sequence[Setting], given: Namespace, *, command: str, prefix: str, environment: Mapping[str, str]
) -> None:
    """Put the value of every setting into `given`, which holds what the flags gave.

    Raises SettingError for a value that cannot be read, a name the file should not hold, and a missing setting.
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
    """Translate what the library says to programs, for a person at the prompt: `tls=` and `join=True` are flags there.

    Calls are left as they are, such as `copycat.open(directory, shared=True)`; but a transport is made from flags.
    """
    attributes = tuple(setting.attribute for setting in settings)
    return _arguments_of(attributes).sub(_as_flag, text) if attributes else text


@functools.cache
def _arguments_of(attributes: tuple[str, ...]) -> re.Pattern[str]:
    """Finds these in a text: with what follows them; alone, if they are no words of English.

    What stands in quotes is a user's, such as the path of a resource.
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
    """The command's table, by attribute; empty when the file has none. Raises SettingError."""
    import tomllib  # here, because few commands are given a file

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
    if outside:  # as ever, and a server with such a file is to go on after an upgrade
        print(f"{file}: {', '.join(outside)} is ignored there: write [{command}] above it", file=sys.stderr)
    found = {name.replace("-", "_"): value for name, value in table.items()}
    unknown = sorted(set(found) - known)
    if unknown:
        takes = ", ".join(setting.name for setting in settings)
        raise SettingError(f"{file} [{command}]: there is no setting {', '.join(unknown)}; it takes {takes}")
    return found


def clean(given: object) -> str:
    """The text of a value, without what an editor or a script from Windows, or a secret's file, has left around it.

    A directory whose name does end so is still found: earlier releases made such, and it holds a member's vote.
    """
    text = str(given)
    cleaned = text.removeprefix(BYTE_ORDER_MARK).rstrip("\r\n")
    return text if cleaned != text and os.path.isdir(text) else cleaned


def _decode(file: Path, data: bytes) -> str:
    """The text of a file in UTF-8, or in what its byte order mark says, with plain line ends. Raises SettingError."""
    encoding = next((name for mark, name in ENCODINGS if data.startswith(mark)), "utf-8")
    if encoding == "utf-8" and b"\0" in data:
        raise SettingError(f"{file} looks like UTF-16 without a byte order mark: save it as UTF-8")
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        if not encoding.startswith("utf-8"):
            raise SettingError(
                f"{file} begins as {encoding.upper()} and continues otherwise: save it as UTF-8"
            ) from error
        line = data.count(b"\n", 0, error.start) + 1
        byte = data[error.start : error.start + 1]
        raise SettingError(
            f"{file} is not UTF-8, but perhaps Windows-1252, in which the byte 0x{byte.hex()} of line {line} is "
            f"{byte.decode('cp1252', 'replace')!r}: save it as UTF-8"
        ) from error
    return text.replace("\r\n", "\n").replace("\r", "\n")


def positive_number(text: str) -> float:
    """A number above 0."""
    try:
        number = float(text)
    except ValueError:
        number = 0.0
    if not 0 < number < float("inf"):
        raise ValueError(f"{text!r} is not a number above 0")
    return number


def duration(text: str) -> float:
    """Seconds, or what follows the number: 30, 500ms, 90s, 15m, 6h, 1d."""
    microseconds = amount_of(f"{text}s" if text[-1:].isdigit() else text, TIMES)
    if microseconds is None:
        raise ValueError(f"{text!r} is no time: write seconds, or 90s, 15m, 6h, 1d")
    return microseconds / TIMES["s"]


def positive_duration(text: str) -> float:
    """The same, above 0; seconds may be written as in 1e3, too."""
    try:
        return positive_number(text)
    except ValueError:
        if seconds := duration(text):
            return seconds
        raise


def positive_integer(text: str) -> int:
    """An integer above 0."""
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
"""By what a bare number counts: the units that may be named instead, which of them it is, and an example."""


def number_in(within: Range) -> Callable[[str], float]:
    """Reads whole numbers in this range, and sizes or times that name their unit, which may come to a fraction.

    Its message names the unit, for those who gave another.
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
    """Any integer."""
    try:
        return int(text)
    except ValueError:
        raise ValueError(f"{text!r} is not an integer") from None


def named_or_none(text: str) -> str | None:
    """A name; None for a variable that is set to nothing."""
    return text or None


TLS = Setting(
    name="tls",
    metavar="FILE",
    parse=named_or_none,
    help="use TLS, with a file from `copycat certificates`, or a directory with tls.crt, tls.key and ca.crt",
)
SOME_MEMBERS = Setting(name="members", metavar="LIST", help="some or all members: host:port,... or id=host:port,...")
SERVERS = replace(SOME_MEMBERS, help=f"{SOME_MEMBERS.help}; or a directory that programs share")
RESOURCES = Setting(
    name="resources",
    metavar="MODULE:CLASS",
    is_list=True,
    default=(),
    help="a resource or state machine of your own in that directory; may be repeated",
)
"""Goes with SERVERS where a command may have to hold the directory."""
CLUSTER = (SERVERS, RESOURCES, TLS)


def resources_of(names: Sequence[str]) -> list[Any]:
    """The classes that `--resources` names. Modules are looked for in the working directory, too."""
    from copycat.resource.loading import load_resources  # here, because few commands need resources

    if names and os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    return [resource for name in names for resource in load_resources(name)]


FORCE = switch("force", "replace an existing file", is_daring=True)


def timeout(default: float, help: str) -> Setting:
    """Make the setting for how long to try, in seconds."""
    return Setting(name="timeout", metavar="SECONDS", parse=positive_duration, default=default, help=help)


def one_of(*names: str) -> Callable[[str], str]:
    """A reader that takes these names only, in any case."""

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


# -- log lines: for people, for programs as JSON objects, or none -----------------------------------------------------


KNOWN = frozenset({*vars(logging.makeLogRecord({})), "message", "asctime", "taskName", "event", "color_message"})
"""What is no fact of its own in `extra`; the last is uvicorn's, the message once more."""


class TextFormatter(logging.Formatter):
    """Leaves out the trace of errors that tell a person what to do; a bug's is kept.

    Args:
        settings: of the command, whose flags are named instead of arguments.
    """

    def __init__(self, settings: Sequence[Setting] = ()) -> None:
        super().__init__("%(asctime)s %(levelname)s %(name)s: %(message)s")
        self._settings = settings

    def format(self, record: logging.LogRecord) -> str:
        if not _is_bug(record):
            record.exc_info = None
        return super().format(record)

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802  # its name in logging
        record.message = with_flags(record.message, self._settings)
        return super().formatMessage(record)


class JsonFormatter(logging.Formatter):
    """Gives `time`, `level`, `event` (null for most), `member`, `message`, and all else in `extra`.

    Args:
        member: whose log it is. One that a line speaks of is in `extra`.
        settings: as for TextFormatter.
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
    """Have all that is logged written there, from this level on. No write to stderr or stdout blocks afterwards."""
    from copycat.cli.output import StderrHandler, write_in_background  # here, because few commands run for long

    write_in_background(formatter)
    handler = StderrHandler()
    handler.setFormatter(formatter)
    logging.basicConfig(level=level.upper(), handlers=[handler])


@contextmanager
def quiet() -> Iterator[None]:
    """Nothing is logged meanwhile: that is for who writes programs, and people hear of it as an error. Only the warning
    about a path that was not expanded remains."""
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
"""Also: it is not there."""
WRONG_USAGE: Final = 2
NO_ANSWER: Final = 3
"""The cluster cannot be reached, has no leader, or refuses: so a script can tell that from what is not there."""
INTERRUPTED: Final = 130

_NO_ANSWER: Final = (
    RetryableError,
    IndeterminateError,
    SessionExpiredError,
    TransportError,
    PermissionDeniedError,
)


class Argument:
    """An argument that is no setting, as `ArgumentParser.add_argument` takes it."""

    def __init__(self, *names: str, **described: Any) -> None:
        self.names = names
        self.described = described


JSON = Argument("--json", action="store_true", help="print one JSON object")
JSON_LINES = Argument("--json", action="store_true", help="print JSON objects, one on each line")
ADDRESSES = Argument("addresses", metavar="MEMBERS", nargs="?", help="the same as --members")


def _undecorated(_options: Namespace) -> int:
    """Stand for the function of a subcommand until it has one."""
    raise NotImplementedError


class Subcommand(Struct, frozen=True, kw_only=True):
    """One command, `copycat NAME`: decorates the function of that name, which does the work.

    The function is given every setting and argument, and returns the exit status. Raises CopycatError, whose message is
    printed, for exit status 1, or 3 when it means that a cluster gave no answer.

    Attributes:
        summary: one line; a command without one is not listed.
        epilog: an example, and what the exit statuses mean.
        prefix: of the settings' names in the environment.
        runs_program: what stands after -- is a program with its arguments, and reaches `run` as `options.program`.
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
        """Print what it says, in the words of the command line, with the flag that is at fault."""
        text = with_flags(str(error), self.settings).removeprefix(f"{self.name}: ")
        option = error.option if isinstance(error, ConfigurationError) else ""
        flag = next((f"--{each.name}" for each in self.settings if each.attribute == option), "")
        if flag not in text:
            text = f"{flag}: {text}"
        if isinstance(error, _NO_ANSWER):  # servers have made these words, of names that users gave
            from copycat.raft.protocol.rights import one_line

            text = one_line(text)
        print(f"copycat {self.name}: {text}", file=sys.stderr)


def tell(options: Namespace, text: str, facts: object, to: TextIO | None = None) -> int:
    """Print a result at once: a text for a person, or these facts as JSON for a program. Returns the exit status 0.

    Args:
        to: instead of stdout.
    """
    print(json.dumps(facts) if options.json else text, file=to, flush=True)
    return 0


def status_of(error: CopycatError) -> int:
    """The exit status of a command that ends with this error."""
    return NO_ANSWER if isinstance(error, _NO_ANSWER) else FAILED
