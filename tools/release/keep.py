"""Archive the data that each release writes, so that tests can check that later releases still read it.

Run `python -m tools.release.keep` once for each release. It creates `stored/COMMIT.tar.xz` for each released commit
that has no archive yet, using that commit's own code. An archive contains:

- The data that `program.py` writes, and that `threaded.py` writes if the release has `copycat.blocking`.
- `told.json`, with the values that these programs read back, and the output of `copycat inspect`.
- The final state of each data directory, as a `*.state` file written by `copycat repair`.
"""

import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any, Final

from tests.releases.commits import COMMITS
from tests.releases.released import ROOT, Release, released

STORED: Final = ROOT / "tests" / "releases" / "stored"
PROGRAM: Final = ROOT / "tests" / "releases" / "program.py"
THREADED: Final = ROOT / "tests" / "releases" / "threaded.py"
RESOURCES: Final = ("--resources", "tests.releases.program:Tally")
THREADED_RESOURCES: Final = ("--resources", "tests.releases.threaded:Bank")
SEEN: Final = (
    ("alone",),
    ("backup",),
    ("a",),
    ("a", "--at", "end", *RESOURCES),
    ("a", "--at", "end", "--resource", "keys", *RESOURCES),
)
"""The arguments of the `copycat inspect` commands whose complete output is archived."""
THREADED_SEEN: Final = (("shared", "--at", "end", *THREADED_RESOURCES), ("etcd",), ("etcd", "--at", "end"))
OF_PROCESSES: Final = ("lock", "socket", "clients")
"""The files through which the processes that share a directory find each other. They are meaningless in a copy."""


def run(release: Release, directory: Path, *arguments: str) -> str:
    """Run Python in `directory` with the `copycat` package of `release`, and return its standard output."""
    environment = release.environment()
    environment["PYTHONPATH"] += f":{ROOT}"
    return subprocess.run(
        [sys.executable, *arguments], env=environment, cwd=directory, check=True, stdout=subprocess.PIPE, text=True
    ).stdout


def keep(commit: str) -> Path:
    """Let the release at `commit` write its sample data, archive the data, and return the archive's path."""
    release = released(commit)
    path = STORED / f"{commit}.tar.xz"
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        told = json.loads(run(release, directory, str(PROGRAM), "write", name))
        copycat = ("-m", "copycat")
        run(release, directory, *copycat, "repair", "alone", "--to", "alone.state", *RESOURCES)
        run(release, directory, *copycat, "repair", "a", "b", "c", "--to", "cluster.state", *RESOURCES)
        seen = list(SEEN)
        if release.has("blocking"):
            run(release, directory, str(THREADED), "write", name)
            with tempfile.TemporaryDirectory() as copy:
                shutil.copytree(name, copy, dirs_exist_ok=True, ignore=shutil.ignore_patterns(*OF_PROCESSES))
                told |= json.loads(run(release, Path(copy), str(THREADED), "read", copy))
            for each in ("shared", "etcd"):
                run(release, directory, *copycat, "repair", each, "--to", f"{each}.state", *THREADED_RESOURCES)
            seen += THREADED_SEEN
        told["inspect"] = [
            (each, json.loads(run(release, directory, *copycat, "inspect", *each, "--json"))) for each in seen
        ]
        (directory / "told.json").write_text(json.dumps(told))
        STORED.mkdir(exist_ok=True)
        with tarfile.open(path, "w:xz", preset=9) as archive:
            for file in sorted(directory.iterdir()):
                archive.add(file, arcname=file.name, filter=_anonymous)
    return path


class Kept:
    """The extracted archive of the data that an earlier release wrote.

    Attributes:
        expected: The contents of `told.json`, which records how that release itself read the data.
    """

    def __init__(self, commit: str, directory: Path) -> None:
        self.commit = commit
        self.directory = directory
        with tarfile.open(STORED / f"{commit}.tar.xz") as archive:
            archive.extractall(directory, filter="data")
        self.told: dict[str, Any] = json.loads((directory / "told.json").read_text())

    def copy(self, directory: Path, *members: str) -> Path:
        """Copy the data directories of `members` into `directory`, so that a test can open them. Return `directory`."""
        for name in members:
            shutil.copytree(self.directory / name, directory / name)
        return directory


def _anonymous(file: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Clear the owner of a tar entry, or return None to exclude the entry if it is one of `RUNTIME_FILES`."""
    file.uid = file.gid = 0
    file.uname = file.gname = ""
    return None if file.name.endswith(tuple(f"/{name}" for name in OF_PROCESSES)) else file


if __name__ == "__main__":
    for each in COMMITS:
        if not (STORED / f"{each}.tar.xz").exists():
            keep(each)
