"""`copycat replay`: tests a new release of the user's classes by applying a real cluster's log with them."""

import json
import os
import subprocess
import sys
from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import astuple
from pathlib import Path

from copycat.cli.command import FAILED, JSON, Argument, Setting, SettingError, Subcommand, resources_of
from copycat.cli.files import readable
from copycat.cli.inspect import MACHINE_SETTINGS, find, machines_of_options
from copycat.errors import ConfigurationError, CopycatError
from copycat.io.serializer import Serializer
from copycat.io.storage.storage import ReadOnlyDisk
from copycat.raft.offline.answers import ReplayedCommand, answers, digests_of_states
from copycat.raft.offline.replay import oldest_state
from copycat.raft.server.machines import MakeMachines
from copycat.shipped import machines_for

EPILOG = """\
example: copycat replay data/a --resources acme.bank:Bank
         copycat replay monday.backup --resources acme.bank:Bank --old ../release-1

The command is read-only and needs no server. It applies the directory's log, starting at the oldest snapshot. For a
backup, it only checks that the classes can load the state. With --old, it also applies the log with the classes of the
same names in that folder, and reports the first command whose result differs. Exception messages are allowed to differ.

JSON: first_index, last_index, commands and difference.

exit status: 0 no difference; 1 a member with these classes would halt, or compute a different result (the message says
where); 2 usage error.
"""

OWN_SETTINGS = (
    *(each for each in MACHINE_SETTINGS if each.name == "resources"),
    Setting(
        name="old", metavar="FOLDER", help="a folder with the modules of the earlier release, to compare results with"
    ),
)


@Subcommand(
    summary="test a new release of your classes on real data",
    settings=OWN_SETTINGS,
    epilog=EPILOG,
    arguments=(
        Argument("path", metavar="DIR|FILE", help="a member's data directory, or a snapshot or backup"),
        JSON,
    ),
)
def replay(options: Namespace) -> int:
    """Apply the log with the user's classes, and print the first unsupported command or difference."""
    if not options.resources:
        raise SettingError("--resources is needed: name the classes to test with this data")
    options.machine = None
    with readable(options.path) as options.path:
        return _replay(options)


class Rehearsal:
    """Applies a stored log with one release of the user's classes.

    `state_digests` is filled in once `results` has been exhausted.
    """

    def __init__(self, path: str, machines: MakeMachines) -> None:
        self._disk = ReadOnlyDisk()
        self._found = find(self._disk, path)
        self._executor = oldest_state(self._found, machines, Serializer())
        self.first_index = self._executor.applied_index + 1
        self.last_index = self._found.last_index
        self.states: dict[str, str] = {}

    @property
    def answers(self) -> Iterator[ReplayedCommand]:
        """Apply the log, and yield the result of each command in order. Raise any error that would halt a member."""
        yield from answers(self._disk, self._found, self._executor)
        self.states = digests_of_states(self._executor)


def _replay(options: Namespace) -> int:
    rehearsal = Rehearsal(options.path, machines_of_options(options))
    if options.old is None:
        count, found = _find_misunderstood(rehearsal)
    else:
        with _earlier(options) as lines:
            count, found = _compare(rehearsal, lines)
    if options.json:
        indices = {"first_index": rehearsal.first_index, "last_index": rehearsal.last_index}
        print(json.dumps({**indices, "commands": count, "difference": found or None}))
        return FAILED if found else 0
    if found:
        print(found)
        return FAILED
    log = f"from index {rehearsal.first_index} to {rehearsal.last_index}" if count else "no log, but the state"
    compared = ", and each answers as before" if options.old is not None else ""
    print(f"all is well: {log}, {count:,} commands of your own resources{compared}")
    return 0


def _find_misunderstood(rehearsal: Rehearsal) -> tuple[int, str]:
    """Return the number of commands, and a message about the first that the new classes do not support, or ""."""
    count = 0
    found = ""
    for answer in rehearsal.answers:
        count += 1
        if not answer.is_understood and not found:
            found = (
                f"index {answer.index}: {answer.call} {answer.result}; nothing is done. If the earlier release did "
                "something there, its effect would be lost: --old FOLDER compares the two"
            )
    return count, found


def _compare(rehearsal: Rehearsal, lines: Iterator[str]) -> tuple[int, str]:
    """Compare each command's result and the final state with the old release's output in `lines`.

    Returns:
        The number of commands compared, and a description of the first difference, or "" if there is none.
    """
    count = 0
    for count, answer in enumerate(rehearsal.answers, 1):
        said = _read(next(lines, ""))
        before = ReplayedCommand(*said) if isinstance(said, list) else None
        if before is None:
            raise ConfigurationError(f"the earlier release stopped before index {answer.index}")
        if (answer.index, answer.digest) != (before.index, before.digest):
            return count, f"index {answer.index}: {answer.call} {answer.result}; before, it {before.result}"
    said = _read(next(lines, ""))
    states = said.get("states") if isinstance(said, dict) else None
    if not isinstance(states, dict):
        raise ConfigurationError("the earlier release did not reach the end of the log")
    names = dict.fromkeys([*states, *rehearsal.states])
    apart = [name for name in names if states.get(name) != rehearsal.states.get(name)]
    return count, f"every command answers as before, but the state differs: {'; '.join(apart)}" if apart else ""


def _read(line: str) -> object:
    """Parse one JSON line from the old release's process. Return None at the end of its output.

    Raises:
        ConfigurationError: If the line reports an error.
    """
    if not line:
        return None
    said: object = json.loads(line)
    if isinstance(said, dict) and "error" in said:
        raise ConfigurationError(f"the earlier release cannot apply this log: {said['error']}")
    return said


@contextmanager
def _earlier(options: Namespace) -> Iterator[Iterator[str]]:
    """Replay the log with the old release's classes in a subprocess, and yield an iterator over its output lines.

    A separate process is needed because the modules of both releases have the same names. It runs `_print_results`.
    """
    folder = Path(options.old)
    if not folder.is_dir():
        raise SettingError(f"--old {options.old}: there is no such folder")
    command = [sys.executable, "-m", __name__, os.path.abspath(options.path), *options.resources]
    path = os.pathsep.join(filter(None, [str(folder.resolve()), os.environ.get("PYTHONPATH")]))
    with subprocess.Popen(
        command, cwd=folder, env={**os.environ, "PYTHONPATH": path}, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            yield iter(process.stdout or ())
        finally:
            process.kill()


def _print_answers(path: str, *resources: str) -> None:
    """Print one JSON line with the result of each command, and a last line with digests of the final state."""
    try:
        rehearsal = Rehearsal(path, machines_for(resources_of(resources)))
        for answer in rehearsal.answers:
            print(json.dumps(astuple(answer)))
        print(json.dumps({"states": rehearsal.states}))
    except CopycatError as error:
        print(json.dumps({"error": str(error)}))


if __name__ == "__main__":
    _print_answers(*sys.argv[1:])
