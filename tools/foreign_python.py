"""Installs a Python for another system or processor, with the pinned packages, for `make windows` and `make arm`."""

import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from subprocess import DEVNULL, STDOUT
from tempfile import TemporaryFile
from typing import Final

from packaging.requirements import Requirement

ROOT: Final = Path(__file__).parent.parent

LINTERS: Final = frozenset({"ast_serialize", "grimp", "import-linter", "librt", "mypy", "ruff"})
"""The packages in requirements-dev.lock that only `make check` needs."""

STEP_SECONDS_MAX: Final = 300
"""The time limit of each command of the set-up."""


class SetUpError(Exception):
    """Python, or the program that runs it on this host, cannot be installed."""


def run_step(*command: str | Path, environment: dict[str, str] | None = None) -> None:
    """Run a command of the set-up, and show its output only if it fails."""
    with TemporaryFile() as output:  # not a pipe, because Wine's services would keep it open
        try:
            subprocess.run(
                command, stdin=DEVNULL, stdout=output, stderr=STDOUT, env=environment, timeout=STEP_SECONDS_MAX
            ).check_returncode()
        except (OSError, subprocess.SubprocessError) as error:
            output.seek(0)
            raise SetUpError(f"{error}\n{output.read().decode(errors='replace')}") from None


def build_once(directory: Path, inputs: object, build: Callable[[], None]) -> None:
    """Build a directory from scratch, unless an earlier build from the same inputs has finished."""
    stamp = directory / ".set-up"
    if not stamp.exists() or stamp.read_text("utf-8") != repr(inputs):
        print(f"setting up {directory.relative_to(ROOT)} (first time only)", flush=True)
        shutil.rmtree(directory, ignore_errors=True)
        build()
        stamp.write_text(repr(inputs), "utf-8")


def pinned_requirements(**markers: str) -> list[str]:
    """Return the pinned packages for a platform, without markers, which pip would evaluate for this host."""
    lines = (ROOT / "requirements-dev.lock").read_text("utf-8").splitlines()
    return [
        f"{each.name}{each.specifier}"
        for each in (Requirement(line) for line in lines if line and not line.startswith("#"))
        if each.name not in LINTERS and (each.marker is None or each.marker.evaluate(markers))
    ]


def download_python(home: Path, platform: str, version: str) -> None:
    """Install conda-forge's Python for `platform`, such as "win-64", in `home`."""
    if not shutil.which("micromamba"):
        raise SetUpError(
            "micromamba, which downloads Python, is not on PATH. Install it as described in "
            "https://mamba.readthedocs.io, or with: conda install --channel conda-forge micromamba"
        )
    run_step(
        *("micromamba", "create", "--yes", "--quiet", "--no-pyc", "--prefix", home, "--platform", platform),
        *("--override-channels", "--channel", "conda-forge", f"python={version}"),
    )


def install_wheels(site_packages: Path, platforms: Sequence[str], version: str, requirements: Sequence[str]) -> None:
    """Install wheels that have one of the platform tags `platforms`, for Python `version`."""
    run_step(
        *(sys.executable, "-m", "pip", "install", "--disable-pip-version-check", "--no-compile", "--no-deps"),
        *("--target", str(site_packages), *(f"--platform={each}" for each in platforms), "--python-version", version),
        *("--only-binary", ":all:", *requirements),
    )


def install_copycat(site_packages: Path, source: str) -> None:
    """Imitate `pip install -e .`, with the entry points, without another build."""
    for old in site_packages.glob("copycat_raft-*.dist-info"):
        shutil.rmtree(old)
    (own,) = Path(sys.prefix).glob("lib/python*/site-packages/copycat_raft-*.dist-info")
    shutil.copytree(own, site_packages / own.name)
    (site_packages / "copycat.pth").write_text(f"{source}\n")
