"""End-to-end recovery test: take a scheduled backup under load, lose all members, verify the backup and restore it."""

import asyncio
import shutil
import signal
from pathlib import Path

import pytest

from copycat.cli.writers import AckTracker, WriteRate, open_writers
from tests.process.backups import assert_restored, command, wait_for_puts
from tests.support.command_line import finish, first_line, start, without_load_warnings
from tests.support.process_cluster import ProcessCluster, running

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]

WRITERS = 2


async def test_scheduled_backup_restores_acknowledged_writes_after_loss_of_all_members(
    tmp_path: Path,
) -> None:
    backups, old, new = tmp_path / "backups", tmp_path / "old", tmp_path / "new"
    old.mkdir()
    new.mkdir()
    async with running(old) as cluster:
        writers = await open_writers(cluster.addresses, WRITERS)
        pace, tally = WriteRate(batch=20, rest=0.002), AckTracker()
        async with asyncio.TaskGroup() as tasks:
            for writer in writers:
                tasks.create_task(writer.run(pace, tally))
            await wait_for_puts(cluster, tally, 500)
            before = [(list(writer.acknowledged), max(writer.acknowledged_chain_values)) for writer in writers]
            schedule = start("backup", cluster.addresses, str(backups), "--every", "6h")
            try:
                assert "the state of cluster" in await asyncio.to_thread(first_line, schedule)
                await wait_for_puts(cluster, tally, 300)
                pace.is_over = True
                schedule.send_signal(signal.SIGTERM)
                _, error = await asyncio.to_thread(schedule.communicate)
            finally:
                finish(schedule)
        assert (schedule.returncode, without_load_warnings(error)) == (0, "")
        cluster.kill()
        await asyncio.gather(*(writer.client.close() for writer in writers))
    shutil.rmtree(old)

    (backup,) = backups.iterdir()
    assert f"resources {WRITERS}, entries " in await command("restore", str(backup), "--check")
    restored = ProcessCluster(new)
    await command("restore", str(backup), "--all", "--members", restored.addresses, "--data", str(new))
    restored.start()
    try:
        await restored.wait_for_leader()
        for writer, (numbers, link) in zip(writers, before, strict=True):
            await assert_restored(restored, writer, numbers, link)
    finally:
        restored.kill()
