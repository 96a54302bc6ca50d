"""Run the tests of threads on free-threaded Python: `make threads`.

If that Python is not installed, micromamba installs it in .venv from conda-forge. With --all, further tests and runs
under faults follow, as in `make nightly`.
"""

import os
import shutil
import subprocess
import sys
from argparse import ArgumentParser
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from tools import versions

VERSIONS: Final = "3.15", "3.14"
"""The versions to try, in this order. The older one stands in where no free-threaded 3.15 can be installed."""

INSTALLATION_SECONDS_MAX: Final = 120

PYTEST: Final = "-m", "pytest", "-q", "-p", "no:cacheprovider"

FURTHER_TESTS: Final = ("blocking", "function_cache", "shared", "util")
"""The folders with the most threads. With --all, their quick tests join those of the core."""


def installation_prefix(version: str) -> Path:
    return versions.ENVIRONMENTS_DIRECTORY.parent / f"python{version}t"


def find_python(version: str) -> Path | None:
    """Return the free-threaded interpreter of a version from PATH, pyenv or .venv, or None if there is none."""
    name = f"python{version}t"
    pyenv = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv", "versions")
    for place in (
        shutil.which(name),
        *pyenv.glob(f"{version}*/bin/{name}"),
        installation_prefix(version) / "bin" / name,
    ):
        if place is not None and Path(place).is_file():
            # A pyenv shim may have no interpreter behind it.
            answer = subprocess.run(
                [place, "-c", "import ssl, sys; print(sys.version)"], capture_output=True, text=True
            )
            if "free-threading" in answer.stdout:
                return Path(place)
    return None


def install_python(version: str) -> Path | None:
    """Install the free-threaded interpreter of a version, and return its path, or None if that is impossible."""
    prefix = installation_prefix(version)
    command = ["micromamba", "create", "--yes", "--prefix", str(prefix), "--channel", "conda-forge"]
    command.append(f"python-freethreading={version}")
    with suppress(FileNotFoundError, subprocess.SubprocessError):
        subprocess.run(command, check=True, capture_output=True, timeout=INSTALLATION_SECONDS_MAX)
        return find_python(version)
    shutil.rmtree(prefix, ignore_errors=True)
    return None


def choose_environment(*, has_extras: bool) -> versions.Environment | None:
    """Return an environment with the first of `VERSIONS` that is installed or can be installed."""
    for version in VERSIONS:
        if python := find_python(version) or install_python(version):
            return versions.Environment(name=f"{version}t", python=python, has_extras=has_extras)
        print(f"{version}t is not installed, and micromamba could not install it", flush=True)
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
    if (environment := choose_environment(has_extras=options.all)) is None:
        outcome = "Skipped" if options.allow_missing else "FAILED"
        print(f"{outcome}: install python{VERSIONS[0]}t, or micromamba")
        return 0 if options.allow_missing else 1
    print(f"Testing on {environment.name}", flush=True)
    try:
        python = versions.create_environment(environment)
    except subprocess.CalledProcessError as error:
        print(f"{error.stdout}{environment.name}: FAILED")
        return 1
    runs = list_runs(is_complete=options.all)
    failed = [each for each in runs if subprocess.run([python, *each], cwd=versions.ROOT).returncode]
    for each in failed:
        print(f"{environment.name}: FAILED: python {' '.join(each)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
