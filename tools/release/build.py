"""Build and verify a release without publishing it: `make release`.

The wheel, the source archive and the release notes are written to `dist`. The release is then installed from each
archive and from a git URL, each time into a new virtual environment, where the README's programs must run.
The release workflow repeats these steps with `--tag`. It publishes the archives and the notes once CI and the nightly
run have passed for the same commit.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from argparse import ArgumentParser
from pathlib import Path
from threading import Timer
from typing import Final

from hatch_build import strip_relative_links

from copycat.util.release import RELEASE
from tools.release.released import ROOT

DIST: Final = ROOT / "dist"
DISTRIBUTION_NAME: Final = f"copycat_raft-{RELEASE}"
WHEEL: Final = DIST / f"{DISTRIBUTION_NAME}-py3-none-any.whl"
SOURCE_ARCHIVE: Final = DIST / f"{DISTRIBUTION_NAME}.tar.gz"
NOTES_FILE: Final = DIST / f"{DISTRIBUTION_NAME}.md"
RELEASE_TESTS: Final = ("tests/project/test_package.py", "tests/releases")
"""The tests of the package and of compatibility. Their `long` cases are left to CI and the nightly run."""
EXAMPLE_TIMEOUT_SECONDS: Final = 60

NEXT_STEPS_TEMPLATE: Final = """
{wheel}
{source}
{notes}
are ready. Nothing is published. This tag starts the workflow that tests the release, and publishes it on PyPI:

  git tag --annotate v{release} {commit} --message "Copycat {release}" && git push origin v{release}

"A release" in CONTRIBUTING.md lists what the first release needs, and the steps after publishing.
"""


class ReleaseError(Exception):
    """The release cannot be built. The message gives the reason and the remedy."""


def git(*arguments: str) -> str:
    """Run git in this repository, and return its output."""
    done = subprocess.run(["git", "-C", str(ROOT), *arguments], capture_output=True, text=True, check=False)
    if done.returncode:
        raise ReleaseError(f"git {arguments[0]}: {done.stderr.strip()}. A release is made in a clone of the repository")
    return done.stdout.strip()


def release_notes(changelog: str, release: str) -> str:
    """Return the release notes: the changelog's upgrade instructions and its section for the latest release.

    Raises:
        ReleaseError: If the latest release in the changelog is not `release`, or has no date.
    """
    head, *sections = re.split(r"^## ", changelog, flags=re.MULTILINE)
    latest, _, text = sections[0].partition("\n")
    if latest != release:
        raise ReleaseError(
            f"the latest release in CHANGELOG.md is {latest}, and src/copycat/util/release.py says {release}: "
            "set both to the version that you are releasing"
        )
    if not re.match(r"\s*\d{4}-\d\d-\d\d", text) or "Not released yet" in text:
        raise ReleaseError(
            f"{release} has no release date in CHANGELOG.md: begin its section with YYYY-MM-DD instead of "
            '"Not released yet", and commit'
        )
    upgrade = head[head.index("**To upgrade**") :]
    return strip_relative_links(f"# Copycat {release}\n\n{upgrade.strip()}\n\n{text.strip()}\n")


def check_committed(status: str) -> None:
    """Raise `ReleaseError` if there are uncommitted changes."""
    if status:
        raise ReleaseError(f"these files are not committed:\n{status}\nCommit them, or put them away with git stash")


def check_untagged(tags: str, release: str) -> None:
    """Raise `ReleaseError` if this release already has a tag."""
    if f"v{release}" in tags.split():
        raise ReleaseError(
            f"{release} was released at the tag v{release}: begin the next one in CHANGELOG.md and "
            f'src/copycat/util/release.py, or build it again with make release ARGS="--tag v{release}"'
        )


def check_tag(tag: str, tags_of_commit: str, release: str) -> None:
    """Raise `ReleaseError` unless `tag` names this release, and is a tag of the commit that is checked out."""
    if tag != f"v{release}":
        raise ReleaseError(f"the tag is {tag}, but src/copycat/util/release.py says {release}: use the tag v{release}")
    if tag not in tags_of_commit.split():
        raise ReleaseError(f"the commit that is checked out does not have the tag {tag}: check out or create that tag")


def run(*command: str | Path, cwd: Path = ROOT, **environment: str) -> None:
    """Run a command. If it fails, raise `ReleaseError` with its output."""
    done = subprocess.run(
        list(map(str, command)), cwd=cwd, env={**os.environ, **environment}, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise ReleaseError(f"{' '.join(map(str, command))} failed:\n{done.stdout}{done.stderr}".rstrip())


def build(commit: str) -> None:
    """Build the source archive, and then build the wheel from that archive, as an installer would.

    The build is reproducible: the same commit yields the same bytes.
    """
    shutil.rmtree(DIST, ignore_errors=True)
    date = git("show", "--no-patch", "--format=%ct", commit)
    run(sys.executable, "-m", "hatchling", "build", "--target", "sdist", "--directory", DIST, SOURCE_DATE_EPOCH=date)
    pip = (sys.executable, "-m", "pip", "--disable-pip-version-check")
    run(*pip, "wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", DIST, SOURCE_ARCHIVE, SOURCE_DATE_EPOCH=date)


def smoke_test(requirement: str, directory: Path) -> None:
    """Install `requirement` into a new environment, check `copycat --version`, and run the README's programs."""
    python = directory / "environment" / "bin" / "python"
    run(sys.executable, "-m", "venv", directory / "environment")
    run(python, "-m", "pip", "--disable-pip-version-check", "install", requirement, cwd=directory)
    copycat = python.with_name("copycat")
    version_output = subprocess.run(
        [copycat, "--version"], cwd=directory, capture_output=True, text=True, check=True
    ).stdout
    if version_output != f"copycat {RELEASE}\n":
        raise ReleaseError(
            f"installed from {requirement}, copycat --version says {version_output.strip()!r}, not {RELEASE}"
        )
    run_readme_programs(python, directory)


def run_readme_programs(python: Path, directory: Path) -> None:
    """Save the programs of the README in `directory`, and run each twice on the same data.

    Raises:
        ReleaseError: If a program fails, or its output is wrong.
    """
    programs = re.findall(r"^```python\n(.*?)^```", (ROOT / "README.md").read_text("utf-8"), re.S | re.M)
    for name, program in zip(("job.py", "logins.py", "mail.py", "tickets.py"), programs, strict=True):
        (directory / name).write_text(program, "utf-8")
    for number in (1, 2):
        with subprocess.Popen([python, "job.py"], cwd=directory, stdout=subprocess.PIPE, text=True) as process:
            kill_timer = Timer(EXAMPLE_TIMEOUT_SECONDS, process.kill)
            kill_timer.start()
            line = process.stdout.readline() if process.stdout is not None else ""
            kill_timer.cancel()
            process.kill()
        if not re.fullmatch(r"process \d+ works\n", line):
            raise ReleaseError(f"run {number} of the README's job.py prints {line!r}")
        outputs = {"tickets.py": f"ticket {number}", "logins.py": f"login {number}", "mail.py": "sending Dear Ann"}
        for name, output in outputs.items():
            done = subprocess.run(
                [python, name],
                cwd=directory,
                capture_output=True,
                text=True,
                timeout=EXAMPLE_TIMEOUT_SECONDS,
                check=False,
            )
            if done.returncode or done.stdout != f"{output}\n":
                raise ReleaseError(f"run {number} of the README's {name} prints {done.stdout!r}\n{done.stderr}")


def main() -> None:
    """Check, test, build and smoke-test the release, and print a line for each step."""
    parser = ArgumentParser(prog="python -m tools.release.build", description=__doc__)
    parser.add_argument("--tag", help="build a release that already has this tag, which must be checked out")
    tag = parser.parse_args().tag
    commit = git("rev-parse", "HEAD")
    check_committed(git("status", "--porcelain"))
    if tag is None:
        check_untagged(git("tag", "--list"), RELEASE)
    else:
        check_tag(tag, git("tag", "--points-at", commit), RELEASE)
    text = release_notes((ROOT / "CHANGELOG.md").read_text("utf-8"), RELEASE)
    print(f"Copycat {RELEASE}, commit {commit[:8]}")
    print(f"testing {' and '.join(RELEASE_TESTS)}, which takes some minutes", flush=True)
    run(sys.executable, "-m", "pytest", "-q", "-m", "not long", *RELEASE_TESTS)
    print("building", flush=True)
    build(commit)
    NOTES_FILE.write_text(text, "utf-8")
    for what in (str(WHEEL), str(SOURCE_ARCHIVE), f"git+file://{ROOT}@{commit}"):
        print(f"installing {what}", flush=True)
        with tempfile.TemporaryDirectory() as directory:
            smoke_test(what, Path(directory))
    wheel, source, notes = (path.relative_to(ROOT) for path in (WHEEL, SOURCE_ARCHIVE, NOTES_FILE))
    if tag is None:
        print(NEXT_STEPS_TEMPLATE.format(release=RELEASE, commit=commit[:8], wheel=wheel, source=source, notes=notes))
    else:
        print(f"{wheel}, {source} and {notes} are ready")


if __name__ == "__main__":
    try:
        main()
    except ReleaseError as error:
        sys.exit(f"no release: {error}")
