"""Tests that a failed fsync ends the server process before it acknowledges data that is not durable."""

import subprocess
import sys
from pathlib import Path

import pytest

from copycat.errors import CommandTimeoutError
from copycat.raft.server.storage.disk import EXIT_STATUS
from tests.support import forked
from tests.support.command_line import finish, first_line
from tests.support.process_cluster import Numbers, ProcessCluster, client_at, client_of
from tests.support.repository import ROOT

pytestmark = [pytest.mark.process, pytest.mark.slow]


def start_failing(cluster: ProcessCluster, name: str, *, syncs: int | None = None) -> "subprocess.Popen[str]":
    """A member whose disk fails after so many syncs; None: when it is told."""
    arguments = [name, cluster.addresses, str(cluster.directory / name), "never" if syncs is None else str(syncs)]
    return forked.Popen(
        [sys.executable, "-m", "tests.process.failing_disk", *arguments],
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def make_fail(process: "subprocess.Popen[str]") -> None:
    """Nothing is synced any more when this returns."""
    assert process.stdin is not None
    process.stdin.write("\n")
    process.stdin.flush()
    assert first_line(process) == "fails from now on\n"


@pytest.mark.long
async def test_server_exits_without_acknowledging_write_when_fsync_fails(tmp_path: Path) -> None:
    cluster = ProcessCluster(tmp_path, 1)
    process = start_failing(cluster, "a")
    try:
        assert first_line(process) == "open\n"
        async with client_at(cluster, "a") as client:
            numbers = await client.create("numbers", Numbers)
            assert await numbers.put("key", 1) is None
            make_fail(process)

            with pytest.raises(CommandTimeoutError) as sent:
                await numbers.put("key", 2, timeout=0.5)
            assert process.wait() == EXIT_STATUS
            _, errors = process.communicate()
            assert "the disk failed, so this process ends now: [Errno 5] a sync failed" in errors

            cluster.start()
            assert await sent.value.operation == 1
            assert await numbers.get("key") == 2
    finally:
        finish(process)
        cluster.kill()


@pytest.mark.long
async def test_cluster_stays_available_after_disk_failure_on_one_member(tmp_path: Path) -> None:
    cluster = ProcessCluster(tmp_path)
    process = start_failing(cluster, "a")
    try:
        cluster.start(["b", "c"])
        assert first_line(process) == "open\n"
        async with client_of(cluster) as client:
            numbers = await client.create("numbers", Numbers)
            assert await numbers.put("key", 0) is None
            make_fail(process)
            puts = [numbers.put("key", number) for number in range(1, 200)]

            assert [await put for put in puts] == list(range(199))
            assert process.wait() == EXIT_STATUS
    finally:
        finish(process)
        cluster.kill()


@pytest.mark.long
@pytest.mark.parametrize(("syncs", "status"), [(2, EXIT_STATUS), (3, EXIT_STATUS), (4, 1)])
async def test_disk_failure_during_cluster_bootstrap_exits_process(syncs: int, status: int, tmp_path: Path) -> None:
    """The first two syncs store the member's identity, and the next two the cluster's. The log is created next."""
    cluster = ProcessCluster(tmp_path, 2)
    process = start_failing(cluster, "a", syncs=syncs)
    try:
        cluster.start(["b"])

        assert process.wait() == status
        assert "Input/output error" in process.communicate()[1]
    finally:
        finish(process)
        cluster.kill()


@pytest.mark.long
@pytest.mark.parametrize("syncs", [0, 1])
def test_disk_failure_at_startup_prints_one_line_error(syncs: int, tmp_path: Path) -> None:
    cluster = ProcessCluster(tmp_path, 1)
    process = start_failing(cluster, "a", syncs=syncs)
    try:
        _, errors = process.communicate()
    finally:
        finish(process)

    assert process.returncode == 1
    assert errors.startswith(f"StorageError: cannot use {tmp_path / 'a'} for data (")
    assert "Input/output error); check the disk" in errors
    assert len(errors.splitlines()) == 1
