"""Tests of backups of real servers under load: a restore elsewhere has each acknowledged write exactly once."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from copycat.cli.writers import AckTracker, WriteRate, open_writers
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from tests.process.backups import assert_restored, command, wait_for_puts
from tests.support.process_cluster import SESSION_SECONDS, ProcessCluster, client_of, running

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]

WRITERS = 3


async def test_restored_backup_contains_each_acknowledged_write_exactly_once(tmp_path: Path) -> None:
    path, old, new = tmp_path / "backup", tmp_path / "old", tmp_path / "new"
    old.mkdir()
    new.mkdir()
    async with running(old) as cluster:
        writers = await open_writers(cluster.addresses, WRITERS)
        async with client_of(cluster) as client:
            lock = await client.create("lock", DistributedLock)
            await lock.lock()
            pace, tally = WriteRate(batch=20, rest=0.002), AckTracker()
            async with asyncio.TaskGroup() as tasks:
                for writer in writers:
                    tasks.create_task(writer.run(pace, tally))
                await wait_for_puts(cluster, tally, 500)
                before = [(list(writer.acknowledged), max(writer.acknowledged_chain_values)) for writer in writers]
                await command("backup", cluster.addresses, str(path))
                await wait_for_puts(cluster, tally, 300)
                pace.is_over = True
            await lock.unlock()
            token = await lock.lock()
            cluster.kill()
            await asyncio.gather(*(writer.client.close() for writer in writers))

    restored = ProcessCluster(new)
    await command("restore", str(path), "--all", "--members", restored.addresses, "--data", str(new))
    restored.start()
    try:
        await restored.wait_for_leader()
        for writer, (numbers, link) in zip(writers, before, strict=True):
            await assert_restored(restored, writer, numbers, link)
        async with client_of(restored) as client:
            again = await client.get("lock", DistributedLock)
            assert await again.lock(timeout=SESSION_SECONDS / 2) > token  # not when a session ends
    finally:
        restored.kill()


async def test_backup_completes_when_source_leader_is_killed(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster:
        async with client_of(cluster) as client:
            large = await client.create("large", DistributedMap[int, bytes])
            for first in range(0, 400, 40):
                await asyncio.gather(*(large.put(number, bytes(100_000)) for number in range(first, first + 40)))
            leader = await cluster.leader()
            backing = asyncio.ensure_future(command("backup", cluster.addresses, str(tmp_path / "backup")))
            part = tmp_path / "backup.part"

            async def begun() -> dict[str, Any] | None:
                return {} if part.exists() or backing.done() else None

            await cluster.wait_until(begun, "the first pieces")
            cluster.kill([leader])
            await backing
        assert not part.exists()
        assert "all checksums are right" in await command("inspect", str(tmp_path / "backup"))
