"""Simulation scripts: an editable text format with the settings of a run, and one line for each fault.

    # All three lose their power at once, while clients write.
    copycat-simulation/1
    seed 7
    seconds 10
    members 3

    3.2 cut-power members=a,b,c until 3.9

Comments begin with #. The first other line names the format. It is followed by a line for each field of
`simulator.Settings` that differs from its default. `seed` determines all randomness, and `seconds` is how long faults
are injected. A line that begins with a number is a fault, with its start time, its name in `faults.FAULTS`, its
arguments, and its end time. A fault without `until` ends by itself, or when the cluster is healed.

A script that was generated from a seed produces the same trace as the seed.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import Field, dataclass, fields
from typing import Any, get_origin

import msgspec

from copycat.errors import ConfigurationError, UsageError
from copycat.testing.simulator.cluster import MEMBER_NAMES, MEMBERS_MAX
from copycat_trials.faults import FAULTS
from copycat_trials.nemesis import Action, ArgumentValue
from copycat_trials.seeds.knobs import parse_knobs
from copycat_trials.seeds.overload import BURSTS
from copycat_trials.seeds.run import Report, Settings, run_seed
from copycat_trials.workload.workload import WORKLOADS

FORMAT = "copycat-simulation/1"
FAULT_GENERATION_SETTINGS = ("fault_pause", "fault_length", "faults", "last")
"""The settings that only control how faults are drawn. Scripts omit them, because they list the faults."""
SETTING_FIELDS_BY_NAME: dict[str, "Field[Any]"] = {
    field.name.replace("_", "-"): field for field in fields(Settings) if field.name not in FAULT_GENERATION_SETTINGS
}


class ScriptError(UsageError, ValueError):
    """A script has a syntax error, or describes a simulation that no cluster could run.

    Attributes:
        line: The line number, counted from 1, or 0 if the error concerns the whole script.
    """

    def __init__(self, message: str, *, line: int = 0) -> None:
        super().__init__(f"line {line}: {message}" if line else message)
        self.line = line


@dataclass(frozen=True, slots=True, kw_only=True)
class Script:
    """A simulation with an explicit list of faults.

    Attributes:
        seconds: How long faults are injected.
        about: A description, which is written as the script's leading comment.
    """

    seed: int
    seconds: float
    settings: Settings
    actions: tuple[Action, ...] = ()
    about: str = ""

    @classmethod
    def of(cls, report: Report) -> "Script":
        """Create a script that reproduces the simulation in `report`."""
        return cls(
            seed=report.seed, seconds=report.fault_seconds, settings=report.settings, actions=tuple(report.actions)
        )

    def run(self) -> Report:
        """Run the script. Failures are returned in the report instead of being raised."""
        return run_seed(self.seed, seconds=self.seconds, settings=self.settings, actions=self.actions)

    def check(self) -> None:
        """Check that the settings are valid, and that a cluster can survive the faults.

        Raises:
            ScriptError: If the script is invalid.
        """
        settings = self.settings
        if not 1 <= settings.members <= MEMBERS_MAX:
            raise ScriptError(f"a cluster must have 1 to {MEMBERS_MAX} members, not {settings.members}")
        if settings.clients < 1:
            raise ScriptError("a script needs at least 1 client")
        if not settings.work or not set(settings.work) <= WORKLOADS.keys():
            raise ScriptError(f"the workloads are {', '.join(WORKLOADS)}, not {' '.join(settings.work) or 'nothing'}")
        if len(BURSTS.keys() & settings.bursts) < len(settings.bursts):
            raise ScriptError(f"the bursts are {', '.join(BURSTS)}, each at most once, not {' '.join(settings.bursts)}")
        if not 0 < self.seconds < math.inf:
            raise ScriptError(f"seconds must be positive and finite, not {self.seconds:g}")
        try:
            settings.config()
            parse_knobs(settings.knobs)
        except (ConfigurationError, ValueError) as error:
            raise ScriptError(str(error)) from error
        _check_hosts(self, [(0, action) for action in self.actions])
        lost = {action.arguments["member"] for action in self.actions if FAULTS[action.fault].destroys_disk}
        if 2 * len(lost) >= settings.members and lost:
            raise ScriptError(
                f"{len(lost)} of {settings.members} members lose their disks: more than a cluster survives"
            )

    def __str__(self) -> str:
        """Return the script in the text format that `parse` reads."""
        lines = [f"# {line}".rstrip() for line in self.about.splitlines()]
        lines += [FORMAT, f"seed {self.seed}", f"seconds {_format_number(self.seconds)}"]
        lines += [
            f"{name} {' '.join(_format_values(value))}"
            for name, field in SETTING_FIELDS_BY_NAME.items()
            if (value := getattr(self.settings, field.name)) != field.default
        ]
        actions = [_format_action(action) for action in self.actions]
        return "\n".join([*lines, *([""] if actions else []), *actions]) + "\n"


def run_script(text: str) -> Report:
    """Parse and run a script.

    Raises:
        ScriptError: If the script is invalid.
    """
    return parse(text).run()


# -- writing -----------------------------------------------------------------------------------------------------------


def _format_values(value: ArgumentValue | tuple[float, ...]) -> Iterator[str]:
    for part in value if isinstance(value, tuple) else (value,):
        yield part if isinstance(part, str) else _format_number(part)


def _format_number(number: float) -> str:
    """Format a number so that parsing it returns exactly the same value."""
    return str(int(number)) if number == int(number) and abs(number) < 1e15 else repr(number)


def _format_action(action: Action) -> str:
    arguments = [f"{name}={','.join(_format_values(value))}" for name, value in action.arguments.items()]
    until = [] if action.until is None else [f"until {_format_number(action.until)}"]
    return " ".join([f"{_format_number(action.at):>8}", action.fault, *arguments, *until])


# -- reading -----------------------------------------------------------------------------------------------------------


def parse(text: str) -> Script:
    """Parse the text of a script.

    Raises:
        ScriptError: If the script is invalid. The message names the line.
    """
    about: list[str] = []
    found: dict[str, Any] = {}
    actions: list[tuple[int, Action]] = []
    has_begun = False
    for number, line in enumerate(text.splitlines(), 1):
        words = line.partition("#")[0].split()
        try:
            if not has_begun:
                has_begun = _is_format_line(words)
                about += [line.strip().removeprefix("#").removeprefix(" ")] if not words and line.strip() else []
            elif words and words[0][0] in "0123456789.-+":
                actions.append((number, _parse_action(words)))
            elif words:
                _parse_setting(words, found)
        except ValueError as error:
            raise ScriptError(str(error), line=number) from None
    if not has_begun:
        raise ScriptError(f"there is no line {FORMAT}")
    script = Script(
        seed=found.pop("seed", 0),
        seconds=found.pop("seconds", None) or _default_duration([action for _, action in actions]),
        settings=Settings(**found),
        actions=tuple(action for _, action in actions),
        about="\n".join(about),
    )
    _check_hosts(script, actions)
    script.check()
    return script


def _is_format_line(words: list[str]) -> bool:
    if words and words != [FORMAT]:
        raise ValueError(f"the first line must be {FORMAT}, not {' '.join(words)!r}")
    return bool(words)


def _default_duration(actions: list[Action]) -> float:
    """Return a duration, in seconds, by which all of `actions` have ended."""
    return 5.0 + math.ceil(max((action.until or action.at for action in actions), default=5.0))


def _parse_setting(words: list[str], found: dict[str, Any]) -> None:
    name = words[0]
    values = words[1:]
    kind: Any  # a type hint
    if name in ("seed", "seconds"):
        key = name
        kind = int if name == "seed" else float
    elif name in SETTING_FIELDS_BY_NAME:
        key = SETTING_FIELDS_BY_NAME[name].name
        kind = SETTING_FIELDS_BY_NAME[name].type
    else:
        raise ValueError(f"there is no setting {name}; there are seed, seconds, {', '.join(SETTING_FIELDS_BY_NAME)}")
    if key in found:
        raise ValueError(f"{name} is set twice")
    if len(values) != 1 and get_origin(kind) is not tuple:
        raise ValueError(f"{name} takes one value, not {len(values)}")
    try:
        found[key] = msgspec.convert(values if get_origin(kind) is tuple else values[0], kind, strict=False)
    except msgspec.ValidationError as error:
        raise ValueError(f"{name} {' '.join(values)}: {error}") from None


def _parse_action(words: list[str]) -> Action:
    if len(words) < 2:
        raise ValueError("the time must be followed by a fault: " + ", ".join(FAULTS))
    at = _parse_number(words[0])
    name = words[1]
    rest = words[2:]
    if name not in FAULTS:
        raise ValueError(f"there is no fault {name}; there are {', '.join(FAULTS)}")
    fault = FAULTS[name]
    until = None
    if len(rest) >= 2 and rest[-2] == "until":
        until = _parse_number(rest[-1])
        rest = rest[:-2]
        if not fault.has_duration:
            raise ValueError(f"{name} has no duration, so it does not take until")
        if until < at:
            raise ValueError(f"it ends at {until:g}, before it begins")
    arguments: dict[str, ArgumentValue] = {}
    for word in rest:
        key, equals, value = word.partition("=")
        if not equals or key not in fault.argument_names:
            raise ValueError(f"{name} takes {_format_argument_usage(fault.argument_names)}, not {word}")
        arguments[key] = ARGUMENT_PARSERS.get(key, _parse_number)(value)
    if missing := [key for key in fault.argument_names if key not in arguments]:
        raise ValueError(f"{name} takes {_format_argument_usage(missing)}, which is missing")
    return Action(at=at, fault=name, arguments={key: arguments[key] for key in fault.argument_names}, until=until)


def _format_argument_usage(names: tuple[str, ...] | list[str]) -> str:
    return " ".join(f"{name}=…" for name in names)


def _parse_number(text: str) -> float:
    try:
        number = float(text)
    except ValueError:
        number = math.nan
    if not math.isfinite(number):
        raise ValueError(f"{text!r} is not a number")
    return number


def _parse_hosts(text: str) -> tuple[str, ...]:
    return tuple(text.split(","))


ARGUMENT_PARSERS: dict[str, Callable[[str], ArgumentValue]] = {
    **dict.fromkeys(("host", "member", "client", "source", "target", "kind"), str),
    **dict.fromkeys(("members", "side", "other", "turned"), _parse_hosts),
}
"""The parser of each non-numeric fault argument, by argument name."""


def initial_host_names(settings: Settings) -> tuple[list[str], list[str]]:
    """Return the names of the initial members and of the clients."""
    return list(MEMBER_NAMES[: settings.members]), [f"client-{number + 1}" for number in range(settings.clients)]


def _check_hosts(script: Script, actions: list[tuple[int, Action]]) -> None:
    members, clients = initial_host_names(script.settings)
    for line, action in sorted(actions, key=lambda each: each[1].at):
        if action.fault == "reinforce" and action.arguments["member"] not in members:
            members.append(str(action.arguments["member"]))
        if action.fault == "join":
            joins = str(action.arguments["member"])
            if joins in members or joins in clients:
                raise ScriptError(f"member={joins}: that name is already in use", line=line)
            members.append(joins)
        for key, name in action.hosts():
            known = members if key.startswith("member") else clients if key == "client" else members + clients
            if name not in known:
                raise ScriptError(f"{key}={name}: there are {', '.join(known)}", line=line)
