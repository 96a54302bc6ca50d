"""Shrinks a failing simulation to less time and fewer faults, clients and members, preserving the failure.

Removing any part changes the run, which may then pass or fail for another reason. Each candidate is therefore run, and
accepted only if it violates the same rule. The result is a local minimum: no single part can be removed from it.
"""

import math
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from copycat.errors import UsageError
from copycat_trials.faults import FAULTS
from copycat_trials.nemesis import DECIMAL_PLACES, Action, ArgumentValue
from copycat_trials.seeds.run import Report, Settings
from copycat_trials.seeds.script import SETTING_FIELDS_BY_NAME, Script, ScriptError, initial_host_names

SHRINK_RUNS_MAX = 200
"""The default limit on candidate runs. For a one-minute simulation, they take a few minutes."""
DEFAULT_SETTINGS = Settings()
SEPARATELY_SHRUNK_SETTINGS = ("members", "clients", "work", "bursts")  # reduced, instead of being reset
WARM_UP_SECONDS = 1.0  # by then, most clusters have a leader and active clients

_SEED_AND_TIME_PREFIX_PATTERN = re.compile(r"^(seed -?\d+: )?(at [\d.]+ s(, member \w+)?: )?")
_INVARIANT_NUMBER_PATTERN = re.compile(r"(?:^|: )(\d\d?): ")


def problem_signature(problem: str) -> str:
    """Return a key that identifies a failure across runs: its invariant number, or its message without details."""
    rule = _INVARIANT_NUMBER_PATTERN.search(problem)
    if rule is not None:
        return rule[1]
    summary = _SEED_AND_TIME_PREFIX_PATTERN.sub("", problem).partition(": ")[0]
    return re.sub(r"[\d.]+", "n", summary)


def shrink(
    script: Script,
    *,
    tries: int = SHRINK_RUNS_MAX,
    run: Callable[[Script], Report] = Script.run,
    tell: Callable[[str], object] = lambda _: None,
) -> Script:
    """Find a smaller script that fails in the same way as `script`, using at most `tries` runs.

    The failure to preserve is the first problem that `script` reports.

    Args:
        tell: Called with a progress message at each step.

    Raises:
        UsageError: If `script` does not fail.
    """
    return _Shrinker(script, tries, run, tell).result()


class _Shrinker:
    def __init__(
        self, script: Script, tries: int, run: Callable[[Script], Report], tell: Callable[[str], object]
    ) -> None:
        report = run(script)
        if not report.problems:
            raise UsageError(f"there is nothing to shrink: with seed {script.seed} and these faults nothing fails")
        self._smallest_failing_script = script
        self._original = script
        self._failure_signature = problem_signature(report.problems[0])
        self._report = report
        self._run_script = run
        self._report_progress = tell
        self._runs_max = tries
        self._run_count = 0
        self._seen_scripts = {str(script)}
        tell(f"looking for a smaller script with this failure: {report.problems[0]}")

    def result(self) -> Script:
        steps = (
            self._shorten_run,
            self._remove_fault_types,
            self._remove_faults,
            self._remove_hosts_from_faults,
            partial(self._remove_items_of_setting, "bursts"),
            partial(self._remove_items_of_setting, "work"),
            partial(self._reduce_host_count, "clients"),
            partial(self._reduce_host_count, "members"),
            self._shift_faults_earlier,
            self._round_times,
            self._reset_settings_to_defaults,
            partial(self._remove_items_of_setting, "knobs"),
        )
        before = None
        while before != str(self._smallest_failing_script) and self._run_count < self._runs_max:
            before = str(self._smallest_failing_script)
            for step in steps:
                step()
        said = next(
            problem for problem in self._report.problems if problem_signature(problem) == self._failure_signature
        )
        about = f"{said}\nShrunk from seed {self._original.seed}, which fails in the same way."
        return replace(self._smallest_failing_script, about=about)

    def _try_candidate(self, candidate: Script, what: str) -> bool:
        """Run `candidate`, and adopt it as the best script if it fails in the same way. Return whether it did."""
        text = str(candidate)
        if text in self._seen_scripts or self._run_count >= self._runs_max:
            return False
        self._seen_scripts.add(text)
        try:
            candidate.check()
        except ScriptError:
            return False  # a cluster is not required to survive this script
        self._run_count += 1
        report = self._run_script(candidate)
        if self._failure_signature not in map(problem_signature, report.problems):
            return False
        self._smallest_failing_script = candidate
        self._report = report
        settings = candidate.settings
        self._report_progress(
            f"{self._run_count:4} of {self._runs_max}: {what}: faults {len(candidate.actions)}, "
            f"seconds {candidate.seconds:g}, members {settings.members}, clients {settings.clients}"
        )
        return True

    # -- removing parts ----------------------------------------------------------------------------------------------

    def _shorten_run(self) -> None:
        failed_at = math.ceil(self._report.seconds)
        for seconds in (failed_at, *(self._smallest_failing_script.seconds * part for part in (0.25, 0.5, 0.75))):
            seconds = round(seconds, 1)
            if WARM_UP_SECONDS <= seconds < self._smallest_failing_script.seconds:
                kept = tuple(action for action in self._smallest_failing_script.actions if action.at < seconds)
                if self._try_candidate(
                    replace(self._smallest_failing_script, seconds=seconds, actions=kept), "less time"
                ):
                    break

    def _remove_fault_types(self) -> None:
        for name, _ in Counter(action.fault for action in self._smallest_failing_script.actions).most_common():
            kept = tuple(action for action in self._smallest_failing_script.actions if action.fault != name)
            self._try_candidate(replace(self._smallest_failing_script, actions=kept), f"without {name}")

    def _remove_faults(self) -> None:
        """Try removing all faults, then each half, and so on down to single faults (ddmin, Zeller and Hildebrandt)."""
        size = len(self._smallest_failing_script.actions)
        while size:
            start = 0
            while start < len(self._smallest_failing_script.actions):
                actions = self._smallest_failing_script.actions
                kept = actions[:start] + actions[start + size :]
                if not self._try_candidate(replace(self._smallest_failing_script, actions=kept), "fewer faults"):
                    start += size
            size //= 2

    def _remove_hosts_from_faults(self) -> None:
        number = 0
        while number < len(self._smallest_failing_script.actions):
            for smaller in _variants_without_one_host(self._smallest_failing_script.actions[number]):
                actions = (
                    *self._smallest_failing_script.actions[:number],
                    smaller,
                    *self._smallest_failing_script.actions[number + 1 :],
                )
                if self._try_candidate(replace(self._smallest_failing_script, actions=actions), "fewer hosts hit"):
                    break
            else:
                number += 1

    def _remove_items_of_setting(self, name: str) -> None:
        for gone in getattr(self._smallest_failing_script.settings, name):
            script = self._smallest_failing_script
            kept: Any = tuple(item for item in getattr(script.settings, name) if item != gone)
            self._try_candidate(replace(script, settings=replace(script.settings, **{name: kept})), f"without {gone}")

    def _reduce_host_count(self, hosts: str) -> None:
        for count in range(1, getattr(self._smallest_failing_script.settings, hosts)):
            if self._try_candidate(resize_cluster(self._smallest_failing_script, **{hosts: count}), f"fewer {hosts}"):
                break

    # -- simplifying values ------------------------------------------------------------------------------------------

    def _shift_faults_earlier(self) -> None:
        early = min((action.at for action in self._smallest_failing_script.actions), default=0.0) - WARM_UP_SECONDS
        if early > 0:
            actions = tuple(
                _transform_action_times(action, lambda time: round(time - early, DECIMAL_PLACES))
                for action in self._smallest_failing_script.actions
            )
            seconds = round(max(self._smallest_failing_script.seconds - early, WARM_UP_SECONDS), DECIMAL_PLACES)
            self._try_candidate(replace(self._smallest_failing_script, actions=actions, seconds=seconds), "sooner")

    def _round_times(self) -> None:
        for digits in (0, 1):
            actions = tuple(
                _transform_action_times(action, partial(round, ndigits=digits))
                for action in self._smallest_failing_script.actions
            )
            seconds = float(math.ceil(self._smallest_failing_script.seconds))
            if self._try_candidate(
                replace(self._smallest_failing_script, actions=actions, seconds=seconds), "round numbers"
            ):
                break

    def _reset_settings_to_defaults(self) -> None:
        """Try resetting all settings to their defaults at once, and otherwise each setting individually."""
        names = [
            field.name for field in SETTING_FIELDS_BY_NAME.values() if field.name not in SEPARATELY_SHRUNK_SETTINGS
        ]
        for group in (names, *([name] for name in names)):
            usual = {name: getattr(DEFAULT_SETTINGS, name) for name in group}
            settings = replace(self._smallest_failing_script.settings, **usual)
            if (
                self._try_candidate(replace(self._smallest_failing_script, settings=settings), "usual settings")
                and group is names
            ):
                break


def _transform_action_times(action: Action, move: Callable[[float], float]) -> Action:
    """Return a copy of `action` with `move` applied to its start and end times."""
    return replace(action, at=move(action.at), until=None if action.until is None else move(action.until))


def _variants_without_one_host(action: Action) -> Iterator[Action]:
    """Yield every copy of `action` that has one host removed from one of its host lists."""
    for name, value in action.arguments.items():
        if isinstance(value, tuple) and len(value) > 1:
            for gone in value:
                rest = tuple(host for host in value if host != gone)
                yield replace(action, arguments={**action.arguments, name: rest})


def resize_cluster(script: Script, **hosts: Any) -> Script:
    """Return a copy of `script` with a new number of `members` or `clients`.

    Faults on hosts that no longer exist are dropped.
    """
    settings = replace(script.settings, **hosts)
    remaining_hosts = {name for names in initial_host_names(settings) for name in names}
    remaining_hosts |= {
        str(action.arguments["member"]) for action in script.actions if FAULTS[action.fault].may_add_member
    }
    return replace(script, settings=settings, actions=tuple(_restrict_to_hosts(script.actions, remaining_hosts)))


def _restrict_to_hosts(actions: Sequence[Action], remaining_hosts: Iterable[str]) -> Iterator[Action]:
    for action in actions:
        arguments: dict[str, ArgumentValue] = {
            name: tuple(host for host in value if host in remaining_hosts) if isinstance(value, tuple) else value
            for name, value in action.arguments.items()
        }
        hosts = [value for name, value in arguments.items() if name != "kind"]
        if all(value in remaining_hosts if isinstance(value, str) else value != () for value in hosts):
            yield replace(action, arguments=arguments)
