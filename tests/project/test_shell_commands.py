"""Tests that the manual's shell commands run, page by page on one cluster, unless a table lists a reason to skip.

A code block without a language contains shell commands. If some of its lines begin with `$`, the other lines are the
expected output.
"""

import asyncio
import re
import shlex
from collections.abc import Coroutine, Iterator
from pathlib import Path
from typing import Any, Final

import pytest

import copycat
from copycat import CopycatReplica, Storage, StorageLevel
from copycat.cli.main import main
from copycat.testing.processes import free_ports
from copycat.util.loop_thread import LoopThread
from tests.platforms import WINDOWS
from tests.support.manual import INTERNAL, PAGES, page_name

ELSEWHERE: Final = {
    "README.md": "tools/release/build.py installs it; the others are of this repository",
    "docs/first-hour.md": "tests/fragments/test_first_hour.py",
    "docs/how-to/back-up-and-restore.md": "tests/process/pages/test_backup_page.py",
    "docs/how-to/secure-a-cluster.md": "tests/process/pages/test_secure_page.py",
    "docs/how-to/run-postgresql-with-patroni.md": "tests/etcd/patroni_page.py",
    "docs/resources/etcd.md": "tests/etcd/test_page.py",
    "docs/reference/command-line.md": "tests/cli",
}
"""Pages whose commands another test runs, or all of them cannot be run."""

NOT_HERE: Final = {
    "useradd": "needs root",
    "install -D": "needs root",
    "/opt/": "needs root",
    "cp deploy": "needs systemd",
    "systemctl": "needs systemd",
    "docker": "needs Docker; tests/deploy",
    "kubectl": "needs Kubernetes; tests/deploy",
    **dict.fromkeys(("for pod in", "done", '"command":'), "is part of a kubectl step; tests/deploy"),
    "pip install": "needs a package index",
    "cc = await": "is a line of Python",
    "python": "tests/project/test_docs.py",
    "pytest": "tests/project/test_docs.py",
    "uwsgi": "tests/process/pages/test_one_worker.py",
    "celery": "tests/celery",
    "AIRFLOW__": "needs Airflow",
    "limit=": "needs a shell",
    "echo": "needs a shell",
    ". .venv/bin/activate": "needs a shell",
    **dict.fromkeys(("users=", "printf"), "needs a shell; tests/fragments/test_shell.py"),
    "copycat server": "tests/process starts servers",
    "copycat console": "runs until it is interrupted; tests/cli/test_console.py",
    "copycat access": "needs certificates; tests/cli/test_administration.py",
    "copycat grant": "needs certificates; tests/cli/test_administration.py",
    "copycat member remove": "needs a fourth member; tests/process/test_members.py",
    "copycat member transfer eu": "needs members in three regions; tests/cli/test_member.py",
    "copycat locks": "shows what two hosts do; tests/cli/test_shell.py",
    "copycat bench": "takes a minute; tests/cli/test_bench.py",
    "copycat replay": "needs two releases of a program; tests/cli/test_replay.py",
    **({"copycat lock ": "does not work on Windows"} if WINDOWS else {}),
}
"""How lines begin that are not run here, and why."""

BLOCK: Final = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
FIRST: Final = "docs/how-to/use-the-shell.md"
"""Writes what other pages read."""

TLS: Final = re.compile(r"(--tls |COPYCAT_TLS=)\S+|\ncertificates are good .*")
"""Is left out, for handshakes take longer than all the rest; so is what is said of it."""

HOSTS: Final = {
    "a": "10.0.0.1:5001|127.0.0.1:[56]001",
    "b": "10.0.0.2:5001|127.0.0.1:5002",
    "c": "10.0.0.3:5001|127.0.0.1:5003",
}
"""The members of this cluster, and where they are on the pages."""

ADDRESS: Final = re.compile(r"(?:[\w.-]+|\[[\da-f:]+\]):\d+\b")


def typed(page: Path) -> Iterator[tuple[str, str]]:
    """Each line that is typed, and what the page shows then, if it does."""
    for language, block in BLOCK.findall(page.read_text(encoding="utf-8")):
        lines = [line.strip() for line in block.replace("\\\n", " ").splitlines()]
        if any(line.startswith("$ ") for line in lines):
            for part in "\n".join(["", *lines]).split("\n$ ")[1:]:
                line, _, shown = part.partition("\n")
                yield line, shown
        elif not language and not lines[0].startswith(">>> "):
            yield from ((line, "") for line in lines)


def alike(text: str) -> list[list[str]]:
    """The words of each line, whatever their numbers and addresses are."""
    return [re.sub(r"\S*\d\S*", "#", line).split() for line in text.splitlines()]


class ThreadCluster:
    """Three members, on a thread of their own."""

    def __init__(self) -> None:
        self._thread = LoopThread("cluster")
        self.addresses = {each: f"127.0.0.1:{port}" for each, port in zip(HOSTS, free_ports(3), strict=True)}

    def __enter__(self) -> "ThreadCluster":
        self._thread.start()
        members = ",".join(f"{each}={address}" for each, address in self.addresses.items())
        replicas = (CopycatReplica(each, members, storage=Storage(level=StorageLevel.MEMORY)) for each in HOSTS)
        self._opened = copycat.open_all(*replicas)
        self._run(self._opened.__aenter__())
        return self

    def __exit__(self, *raised: object) -> None:
        self._run(self._opened.__aexit__(None, None, None))
        self._thread.close_and_wait()

    def _run(self, work: Coroutine[Any, Any, Any]) -> None:
        asyncio.run_coroutine_threadsafe(work, self._thread.loop).result(30)

    def words(self, line: str) -> list[str]:
        """Split a line of a page, and replace its addresses with those of this cluster.

        Any other address fails the test before the command runs, because it may belong to somebody else's host.
        """
        for each, places in HOSTS.items():
            line = re.sub(places, self.addresses[each], line)
        words = shlex.split(TLS.sub("", line), comments=True)
        foreign = set(ADDRESS.findall(" ".join(words))) - set(self.addresses.values())
        assert not foreign, f"{line}: {sorted(foreign)} is not in HOSTS; add it there, or add the line to NOT_HERE"
        return words


@pytest.mark.parametrize("address", ["10.1.0.1:5001", "127.0.0.1:7", "eu.example.com:5001", "[::1]:5001"])
def test_command_with_an_address_outside_the_test_cluster_is_not_run(address: str) -> None:
    with pytest.raises(AssertionError, match=re.escape(f"['{address}'] is not in HOSTS")):
        ThreadCluster().words(f"copycat status --members a=10.0.0.1:5001,eu={address}")


@pytest.mark.slow
def test_documented_shell_commands_produce_documented_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("nightly.sh").write_text("#!/bin/sh\n")
    Path("nightly.sh").chmod(0o700)
    ran, differing = 0, {}
    with ThreadCluster() as cluster:
        for page in sorted(PAGES, key=lambda page: page_name(page) != FIRST):
            if page_name(page) in ELSEWHERE or page_name(page).startswith(INTERNAL):
                continue
            with monkeypatch.context() as shell:
                for line, shown in typed(page):
                    if line.startswith(tuple(NOT_HERE)):
                        continue
                    command, *words = cluster.words(line)
                    if command == "export":
                        for each in words:
                            shell.setenv(*each.split("=", 1))
                        continue
                    assert command == "copycat", f"{page_name(page)}: {line}: run it, or say why not"
                    capsys.readouterr()
                    status = main(words)
                    out, err = capsys.readouterr()
                    ran += 1
                    if status or (shown and alike(TLS.sub("", shown)) != alike(out)):
                        differing[f"{page_name(page)}: {line}"] = (status, out + err)

    assert not differing, "\n".join(f"{line} {found}" for line, found in differing.items())
    assert ran > 20


def test_every_skip_entry_matches_a_documented_command() -> None:
    lines = [line for page in PAGES if page_name(page) not in ELSEWHERE for line, _ in typed(page)]

    assert [begins for begins in NOT_HERE if not any(line.startswith(begins) for line in lines)] == []
