"""Tests that the commands on the manual's backup page work as written, in order."""

import asyncio
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from copycat.collections import DistributedMap
from copycat.testing.processes import LocalCluster, clean_environment
from tests.support import forked
from tests.support.process_cluster import client_of
from tests.support.repository import ROOT

pytestmark = [pytest.mark.process, pytest.mark.slow]

PAGE = ROOT / "docs" / "how-to" / "back-up-and-restore.md"


def commands() -> list[str]:
    """The lines of its code blocks that are commands, in order; but for those about backups that are taken by
    themselves, which never end: `test_backups_by_themselves` has these."""
    found = re.findall(r"^(?:\$ )?(copycat .+)$", PAGE.read_text(encoding="utf-8"), re.MULTILINE)
    found = [command for command in found if "data/" not in command.split()]  # see tests/operations
    found = [command for command in found if "--resources" not in command]  # see tests/project/test_docs.py
    return [command for command in found if "backups/" not in command and "copycat/backup" not in command]


@pytest.mark.long
async def test_documented_backup_and_restore_commands_work_in_sequence(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    directory.mkdir()
    cluster = LocalCluster(directory)
    servers: list[subprocess.Popen[bytes]] = []
    done = []
    try:
        cluster.start()
        await cluster.wait_for_leader()
        async with client_of(cluster) as client:
            await (await client.create("users", DistributedMap[str, int])).put("ann", 41)
        for command in commands():
            if "--id a" in command:
                cluster.kill()
            for words in on_each_host(command, cluster):
                if words[0] == "server":
                    servers.append(started(words, tmp_path))
                else:
                    ended = await asyncio.to_thread(run, words, tmp_path)
                    assert ended.returncode == 0, f"{command}: {ended.stderr}"
            done.append(words[0])
            if servers:
                async with client_of(cluster) as client:
                    assert await (await client.get("users", DistributedMap[str, int])).get("ann") == 41
        assert done == ["backup", "inspect", "restore", "restore", "server", "repair"]
    finally:
        cluster.kill()
        for server in servers:
            server.kill()
            server.wait()


def on_each_host(command: str, cluster: LocalCluster) -> list[list[str]]:
    """The words of the command, at the addresses that are free here; for each member, if it makes or starts one."""
    for number, member in enumerate(cluster.members.values(), 1):
        command = command.replace(f"10.0.0.{number}:5001", member.address)
    names = cluster.members if "--id a" in command else ["a"]
    return [
        shlex.split(command.replace("--id a", f"--id {name}").replace("restored/a", f"restored/{name}"))[1:]
        for name in names
    ]


def run(words: list[str], directory: Path) -> "subprocess.CompletedProcess[str]":
    return forked.run(
        [sys.executable, "-m", "copycat", *words],
        cwd=directory,
        env=clean_environment(),
        capture_output=True,
        text=True,
        timeout=150,
    )


def started(words: list[str], directory: Path) -> "subprocess.Popen[bytes]":
    return forked.Popen(
        [sys.executable, "-m", "copycat", *words], cwd=directory, env=clean_environment(), stdout=subprocess.DEVNULL
    )
