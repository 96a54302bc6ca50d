"""Run the tests on each installed Python version, with the oldest and the newest dependencies: `make versions`.

The oldest Python gets the oldest dependencies that pyproject.toml allows, and all other versions get the newest. Each
combination has its own virtual environment in .venv/versions, which is recreated daily and whenever the requirements
change.
"""

import os
import re
import shutil
import subprocess
import sys
import time
import tomllib
from argparse import ArgumentParser
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import date
from functools import partial
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).parent.parent
HOME: Final = ROOT / ".venv" / "versions"

EXTRAS: Final = ("fast", "cli", "certificates", "web", "examples")
"""The extras that users install. Development tools are listed in requirements-dev.lock instead."""

TOOLS: Final = ("hypothesis", "prometheus_client", "pytest", "pytest-asyncio", "pytest-timeout", "PyYAML")

OF_PYTHON: Final = (
    *("atomic", "collections", "coordination", "resource", "raft/client/test_submitter.py", "io/test_values.py"),
    *("test_handle.py", "test_transaction.py", "test_errors.py", "testing/simulator/test_loop.py"),
    *("util/test_data_struct.py", "util/test_first_guesses.py", "util/test_tasks.py", "blocking/test_calls.py"),
)
"""The quick tests that run on every Python version. None of them starts a process or depends on the machine's speed."""

OF_DEPENDENCIES: Final = (
    *("io/test_serializer.py", "cli/test_certificates.py", "web/test_serving.py", "etcd/test_http2.py"),
    *(f"frameworks/test_{each}.py" for each in ("celery_urls", "celery_broker", "channels", "django", "limits")),
)
"""The additional quick tests that run with the oldest dependencies and on the newest Python."""

NOT_QUICK: Final = ("resource/test_effort.py", "resource/test_turns.py", "collections/test_through_a_server.py")
"""The test files that a quick run skips, because they measure performance, are slow, or use the network."""

OF_TOOLS: Final = (
    *("site", "benchmarks", "releases/test_interface.py", "releases/test_build.py"),
    *("blocking/test_generated.py", "deploy/test_manifests.py", "test_package.py"),
)
"""The tests that are skipped because they need development tools that these environments lack."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """A combination to test: one Python version, with either the oldest or the newest dependencies.

    Attributes:
        has_extras: Whether the optional dependencies are installed, too.
    """

    version: str
    python: Path
    is_oldest: bool
    has_extras: bool

    def __str__(self) -> str:
        return f"{self.version}-{'oldest' if self.is_oldest else 'newest'}"


def project() -> dict[str, Any]:
    found: dict[str, Any] = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    return found


def supported() -> list[str]:
    """Return the Python versions in the package's classifiers, oldest first."""
    return re.findall(r":: (3\.\d+)", " ".join(project()["classifiers"]))


def oldest(requirement: str) -> str:
    """Pin a requirement to its lower bound.

    Raises:
        ValueError: If the requirement has no lower bound.
    """
    pinned, count = re.subn(r">=([\d.]+)[^;]*", r"==\1", requirement, count=1)
    if not count:
        raise ValueError(f"{requirement!r} has no lower bound")
    return pinned


def requirements(trial: Trial) -> list[str]:
    """Return the requirements to install in a test environment."""
    extras = [each for extra in EXTRAS if trial.has_extras for each in project()["optional-dependencies"][extra]]
    wanted = [oldest(each) if trial.is_oldest else each for each in (*project()["dependencies"], *extras)]
    pinned = (ROOT / "requirements-dev.lock").read_text("utf-8").splitlines()
    return [*wanted, *(each for each in pinned if each.partition("==")[0] in TOOLS)]


def find(version: str) -> Path | None:
    """Return the path of the interpreter for a Python version, or None if that version is not installed.

    The candidates are the running interpreter, PATH, pyenv, and directories such as .venv/python3.14.
    """
    name = f"python{version}"
    pyenv = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv", "versions")
    own = HOME.parent / name / "bin" / name
    places = [sys.executable, shutil.which(name), *pyenv.glob(f"{version}.*/bin/{name}"), own]
    ask = "import ssl, sys; print(*sys.version_info[:2], sep='.')"
    for place in places:
        if place is not None and Path(place).is_file():
            # A pyenv shim may have no interpreter behind it.
            answer = subprocess.run([place, "-c", ask], capture_output=True, text=True)
            if answer.stdout.strip() == version:
                return Path(place)
    return None


def trials(pythons: dict[str, Path], versions: Sequence[str], *, is_quick: bool) -> Iterator[Trial]:
    """Yield the environments to test with the installed `pythons`, slowest first.

    Args:
        versions: All supported Python versions, oldest first.
    """
    if versions[0] in pythons:
        yield Trial(version=versions[0], python=pythons[versions[0]], is_oldest=True, has_extras=True)
    later = [each for each in pythons if each != versions[0]] or list(pythons)
    for version in reversed(later):
        has_extras = version == later[-1] or not is_quick
        yield Trial(version=version, python=pythons[version], is_oldest=False, has_extras=has_extras)


def prepare(trial: Trial) -> Path:
    """Create the virtual environment unless it is up to date, and return the path of its interpreter.

    Raises:
        CalledProcessError: If creating the environment or installing a package fails.
    """
    home = HOME / str(trial)
    wanted = requirements(trial)
    python = home / "bin" / "python"
    stamp = home / ".set-up"
    made_of = repr((trial, wanted, date.today()))
    if not stamp.exists() or stamp.read_text() != made_of:
        run = partial(subprocess.run, check=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        run([trial.python, "-m", "venv", "--clear", "--without-pip", home])
        pip = [sys.executable, "-m", "pip", "--python", python, "install"]
        run([*pip, "--disable-pip-version-check", "--no-compile", *wanted])
        (site,) = home.glob("lib/python*/site-packages")
        (own,) = Path(sys.prefix).glob("lib/python*/site-packages/copycat_raft-*.dist-info")
        shutil.copytree(own, site / own.name)  # imitates `pip install -e .` without another build
        (site / "copycat.pth").write_text(f"{ROOT / 'src'}\n")
        stamp.write_text(made_of)
    return python


def paths(tests: Sequence[str], flag: str = "") -> list[str]:
    return [f"{flag}tests/{each}" for each in tests]


def attempt(trial: Trial, tests: Sequence[str], *, is_quick: bool) -> bool:
    """Run the tests in one environment, print the outcome, and return whether they passed."""
    began = time.monotonic()
    chosen = [*OF_PYTHON, *(OF_DEPENDENCIES if trial.has_extras else ())]
    quick = ["-m", "not (long or slow or process)", *paths(chosen), *paths(NOT_QUICK, "--ignore=")]
    whole = ["-m", "not long", *paths(OF_TOOLS, "--ignore=")]
    try:
        pytest = [str(prepare(trial)), "-m", "pytest", "-q", "-p", "no:cacheprovider"]
        pytest += [*(quick if is_quick else whole), *tests]
        done = subprocess.run(pytest, cwd=ROOT, check=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    except subprocess.CalledProcessError as error:
        print(f"{error.stdout}{trial}: FAILED", flush=True)
        return False
    print(f"{trial}: {done.stdout.splitlines()[-1]}; {time.monotonic() - began:.0f} s in all", flush=True)
    return True


def main() -> int:
    parser = ArgumentParser(description=__doc__, epilog="Other arguments are for pytest.", allow_abbrev=False)
    parser.add_argument(
        "--quick", action="store_true", help="run only the tests that CI runs, about a minute for each Python"
    )
    parser.add_argument(
        "--only", default="", help="run only the environments whose names contain this text, such as 3.13 or oldest"
    )
    options, tests = parser.parse_known_args()
    versions = supported()
    pythons = {version: python for version in versions if (python := find(version))}
    for version in sorted({*versions} - pythons.keys()):
        print(f"{version}: skipped, because this machine does not have it", flush=True)
    chosen = [each for each in trials(pythons, versions, is_quick=options.quick) if options.only in str(each)]
    with ThreadPoolExecutor(2) as pool:
        return not all(list(pool.map(partial(attempt, tests=tests, is_quick=options.quick), chosen)))


if __name__ == "__main__":
    sys.exit(main())
