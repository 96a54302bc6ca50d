"""Run the tests of threads on free-threaded Python: `make threads`.

If that Python is not installed, micromamba installs it in .venv from conda-forge. With --all, further tests and runs
under faults follow, as in `make nightly`.
"""

import shutil
import subprocess
import sys
from argparse import ArgumentParser
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from tools import versions

VERSION: Final = "3.14t"
PACKAGE: Final = "python-freethreading=3.14"
INSTALLATION_SECONDS_MAX: Final = 120

PYTEST: Final = "-m", "pytest", "-q", "-p", "no:cacheprovider"

FURTHER_TESTS: Final = ("blocking", "function_cache", "shared", "util")
"""The folders with the most threads. With --all, their quick tests join those that every Python runs."""


def find_or_install_python() -> Path | None:
    """Return the path of the interpreter, or None if it is missing and cannot be installed."""
    if (python := versions.find_python(VERSION)) is not None or shutil.which("micromamba") is None:
        return python
    prefix = versions.ENVIRONMENTS_DIRECTORY.parent / f"python{VERSION}"
    command = ["micromamba", "create", "--yes", "--quiet", "--prefix", str(prefix), "--channel", "conda-forge", PACKAGE]
    with suppress(subprocess.SubprocessError):
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=INSTALLATION_SECONDS_MAX)
        return versions.find_python(VERSION)
    shutil.rmtree(prefix, ignore_errors=True)
    return None


def list_runs(*, is_complete: bool) -> list[Sequence[str]]:
    """Return the interpreter's arguments for each run."""
    if not is_complete:
        return [[*PYTEST, "tests/threads"]]
    chosen = versions.pytest_paths([*FURTHER_TESTS, *versions.QUICK_TESTS])
    chosen += versions.pytest_paths([*versions.SLOW_TESTS, *versions.DEV_TOOL_TESTS], "--ignore=")
    return [
        [*PYTEST, "tests/threads"],
        [*PYTEST, "-m", "not (slow or long or process or nightly)", *chosen],
        ["-m", "copycat", "chaos", "--seconds", "60", "--faults", "kill,pause,partition,client"],
        ["-m", "tools.endurance.threads", "servers", "--seconds", "60"],
        ["-m", "tools.endurance.threads", "directory", "--seconds", "60"],
    ]


def main(arguments: Sequence[str] | None = None) -> int:
    parser = ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--all", action="store_true", help="add the quick tests, a chaos run and endurance runs")
    parser.add_argument("--allow-missing", action="store_true", help="succeed if that Python cannot be installed")
    options = parser.parse_args(arguments)
    if (base := find_or_install_python()) is None:
        outcome = "skipped" if options.allow_missing else "FAILED"
        print(f"{VERSION}: {outcome}, because it is not installed. Install python{VERSION} or micromamba")
        return 0 if options.allow_missing else 1
    environment = versions.Environment(
        version=VERSION, python=base, has_oldest_dependencies=False, has_extras=options.all
    )
    try:
        python = versions.create_environment(environment)
    except subprocess.CalledProcessError as error:
        print(f"{error.stdout}{environment}: FAILED")
        return 1
    runs = list_runs(is_complete=options.all)
    failed = [each for each in runs if subprocess.run([python, *each], cwd=versions.ROOT).returncode]
    for each in failed:
        print(f"{VERSION}: FAILED: python {' '.join(each)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
