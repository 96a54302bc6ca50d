"""Tests that members report an overdue or failed scheduled backup."""

from datetime import UTC, datetime

import pytest

from copycat.atomic import DistributedAtomicValue
from copycat.backups import BACKUP_STATUS_PATH, BackupStatus
from copycat.collections import DistributedMap
from copycat.io.transport.local import LocalTransport
from copycat.raft.protocol.members import STANDALONE_MEMBER
from copycat.replica import CopycatReplica

DAY = 86_400.0


def alone() -> CopycatReplica:
    """A cluster of one, on this loop."""
    return CopycatReplica(STANDALONE_MEMBER, [STANDALONE_MEMBER], transport=LocalTransport(), thread=False)


def ago(seconds: float) -> str:
    return str(datetime.fromtimestamp(datetime.now(UTC).timestamp() - seconds, UTC))


def told(cc: CopycatReplica) -> list[tuple[str, str]]:
    """The problems there are now."""
    cc.server.health.run_checks()
    return [(problem.name, problem.text) for problem in cc.server.health.problems.current]


async def test_overdue_backup_is_reported_until_next_backup_completes() -> None:
    async with alone() as cc:
        assert told(cc) == []  # none is wanted
        note = await cc.create(BACKUP_STATUS_PATH, DistributedAtomicValue[BackupStatus])
        assert told(cc) == []

        await note.set(BackupStatus(every_s=DAY, last=ago(1.2 * DAY)))
        assert told(cc) == []
        late = ago(1.3 * DAY)
        await note.set(BackupStatus(every_s=DAY, last=late))
        assert told(cc) == [
            ("no_backup", f"no backup: a backup is due every 24 h, and the last backup was taken at {late}")
        ]
        await note.set(BackupStatus(every_s=DAY, last=ago(0)))
        assert told(cc) == []


async def test_failing_backups_are_reported_until_schedule_is_cleared() -> None:
    async with alone() as cc:
        note = await cc.create(BACKUP_STATUS_PATH, DistributedAtomicValue[BackupStatus])
        await note.set(BackupStatus(every_s=DAY, problem="the disk is full"))
        assert told(cc) == [("no_backup", "no backup: the disk is full; no backup has been taken yet")]
        await note.set(None)
        assert told(cc) == []


@pytest.mark.parametrize("found", [5, "daily", {"every_s": "often"}, {"every_s": 1, "last": "yesterday"}])
async def test_unrelated_value_at_backup_status_path_is_ignored(found: object) -> None:
    async with alone() as cc:
        await (await cc.create(BACKUP_STATUS_PATH, DistributedAtomicValue)).set(found)
        assert told(cc) == []


async def test_other_resource_type_at_backup_status_path_is_ignored() -> None:
    async with alone() as cc:
        await cc.create(BACKUP_STATUS_PATH, DistributedMap)
        assert told(cc) == []
