"""Archive the data that each release writes, so that tests can check that later releases still read it.

Run `python -m tools.release.keep` once for each release. It creates the archives that a released commit lacks, using
that commit's own code. `stored/COMMIT.tar.xz` contains:

- The data that `program.py` writes, and that `threaded.py` writes if the release has `copycat.blocking`.
- The data that `pickled.py` writes, if the release has `pickle=True`.
- `told.json`, with the values that these programs read back, and the output of `copycat inspect`.
- The final state of each data directory, as a `*.state` file written by `copycat repair`.

`stored/COMMIT-samples.tar.xz` has data of every built-in type and plug-in of the release. It contains:

- The two directories, the backup and the export that `samples/program.py` writes.
- `told.json`, with the values that this program reads back from each of them.
- `killed.state`, which is the state after a replay of the killed directory's log.
"""

import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any, Final

from copycat.io.storage.disk import OsDisk
from copycat.io.storage.metadata import read_metadata_copies
from copycat.util.clock import SystemClock
from tools.release.commits import COMMITS
from tools.release.released import ROOT, Release, released

ARCHIVE_DIRECTORY: Final = ROOT / "tests" / "releases" / "stored"
PROGRAM: Final = ROOT / "tests" / "releases" / "program.py"
THREADED_PROGRAM: Final = ROOT / "tests" / "releases" / "threaded.py"
PICKLED_PROGRAM: Final = ROOT / "tests" / "releases" / "pickled.py"
SAMPLES_PROGRAM: Final = ("-m", "tests.releases.samples.program")
RESOURCE_ARGUMENTS: Final = ("--resources", "tests.releases.program:Tally")
THREADED_RESOURCE_ARGUMENTS: Final = ("--resources", "tests.releases.threaded:Bank")
INSPECT_ARGUMENTS: Final = (
    ("alone",),
    ("backup",),
    ("a",),
    ("a", "--at", "end", *RESOURCE_ARGUMENTS),
    ("a", "--at", "end", "--resource", "keys", *RESOURCE_ARGUMENTS),
)
"""The arguments of the `copycat inspect` commands whose complete output is archived."""
THREADED_INSPECT_ARGUMENTS: Final = (
    ("shared", "--at", "end", *THREADED_RESOURCE_ARGUMENTS),
    ("etcd",),
    ("etcd", "--at", "end"),
)
RUNTIME_FILES: Final = ("lock", "socket", "clients")
"""The files through which the processes that share a directory find each other. They are meaningless in a copy."""


def run_python(release: Release, directory: Path, *arguments: str) -> str:
    """Run Python in `directory` with the `copycat` package of `release`, and return its standard output."""
    environment = release.environment()
    environment["PYTHONPATH"] += f":{ROOT}"
    return subprocess.run(
        [sys.executable, *arguments], env=environment, cwd=directory, check=True, stdout=subprocess.PIPE, text=True
    ).stdout


def last_used_ms(directory: Path) -> int:
    """Return the latest wall-clock reading of the data directories in `directory`, or the present if they have none."""
    members = [str(each) for each in directory.iterdir() if each.is_dir()]
    copies = [copy for each in members for copy in read_metadata_copies(OsDisk(), each).values()]
    return max((copy.clock.wall_ms for copy in copies if copy and copy.clock), default=SystemClock().wall_ms())


def read_without_downtime(release: Release, program: Path, directory: Path) -> Any:
    """Return the values that `program` reads with `release`, if it starts right after the data was last used."""
    clock = ("-m", "tests.releases.clocks", str(last_used_ms(directory)))
    return json.loads(run_python(release, directory, *clock, str(program), "read", str(directory)))


def archive_release(commit: str) -> Path:
    """Let the release at `commit` write its sample data, archive the data, and return the archive's path."""
    release = released(commit)
    path = ARCHIVE_DIRECTORY / f"{commit}.tar.xz"
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        expected = json.loads(run_python(release, directory, str(PROGRAM), "write", name))
        copycat = ("-m", "copycat")
        run_python(release, directory, *copycat, "repair", "alone", "--to", "alone.state", *RESOURCE_ARGUMENTS)
        run_python(release, directory, *copycat, "repair", "a", "b", "c", "--to", "cluster.state", *RESOURCE_ARGUMENTS)
        inspections = list(INSPECT_ARGUMENTS)
        if release.has("blocking"):
            run_python(release, directory, str(THREADED_PROGRAM), "write", name)
            with tempfile.TemporaryDirectory() as copy:
                shutil.copytree(name, copy, dirs_exist_ok=True, ignore=shutil.ignore_patterns(*RUNTIME_FILES))
                expected |= json.loads(run_python(release, Path(copy), str(THREADED_PROGRAM), "read", copy))
            for each in ("shared", "etcd"):
                run_python(
                    release, directory, *copycat, "repair", each, "--to", f"{each}.state", *THREADED_RESOURCE_ARGUMENTS
                )
            inspections += THREADED_INSPECT_ARGUMENTS
        if release.has("io/exact/pickles"):
            expected |= json.loads(run_python(release, directory, str(PICKLED_PROGRAM), "write", name))
        expected["inspect"] = [
            (each, json.loads(run_python(release, directory, *copycat, "inspect", *each, "--json")))
            for each in inspections
        ]
        (directory / "told.json").write_text(json.dumps(expected))
        _pack(directory, path)
    return path


def archive_samples(commit: str) -> Path:
    """Let the release at `commit` write data of all its types and plug-ins, and return the path of the archive."""
    path = ARCHIVE_DIRECTORY / f"{commit}-samples.tar.xz"
    with tempfile.TemporaryDirectory() as name:
        write_samples(released(commit), COMMITS[commit], Path(name))
        _pack(Path(name), path)
    return path


def write_samples(release: Release, version: str, directory: Path) -> None:
    """Fill `directory` with the contents of an archive of samples."""
    run_python(release, directory, *SAMPLES_PROGRAM, "write", version, ".")
    (directory / "told.json").write_text(run_python(release, directory, *SAMPLES_PROGRAM, "read", version, "."))
    run_python(release, directory, *SAMPLES_PROGRAM, "replay", version, ".")


def _pack(directory: Path, path: Path) -> None:
    with tarfile.open(path, "w:xz", preset=9) as archive:
        for file in sorted(directory.iterdir()):
            archive.add(file, arcname=file.name, filter=_filter_tar_entry)


class ReleaseArchive:
    """The extracted archive of the data that an earlier release wrote.

    Args:
        suffix: "-samples" selects the archive of samples.

    Attributes:
        expected: The contents of `told.json`, which records how that release itself read the data.
    """

    def __init__(self, commit: str, directory: Path, suffix: str = "") -> None:
        self.commit = commit
        self.directory = directory
        with tarfile.open(ARCHIVE_DIRECTORY / f"{commit}{suffix}.tar.xz") as archive:
            archive.extractall(directory, filter="data")
        self.expected: dict[str, Any] = json.loads((directory / "told.json").read_text())

    def copy(self, directory: Path, *members: str) -> Path:
        """Copy the data directories of `members` into `directory`, so that a test can open them. Return `directory`."""
        for name in members:
            shutil.copytree(self.directory / name, directory / name)
        return directory


def _filter_tar_entry(file: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Clear the owner of a tar entry, or return None to exclude the entry if it is one of `RUNTIME_FILES`."""
    file.uid = file.gid = 0
    file.uname = file.gname = ""
    return None if file.name.endswith(tuple(f"/{name}" for name in RUNTIME_FILES)) else file


if __name__ == "__main__":
    for each in COMMITS:
        if not (ARCHIVE_DIRECTORY / f"{each}.tar.xz").exists():
            archive_release(each)
        if not (ARCHIVE_DIRECTORY / f"{each}-samples.tar.xz").exists():
            archive_samples(each)
