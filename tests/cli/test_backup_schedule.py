"""Backups by themselves, in virtual time."""

import logging
from pathlib import Path

import pytest

from copycat.backups import BackupStatus
from copycat.errors import StorageError
from tests.cli.backup_host import HOUR, MORNING, Host, nothing

FIRST = "copycat-20251220T060000Z.backup"


@pytest.mark.long
def test_backup_is_taken_at_startup_and_then_at_each_interval(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.run((10, lambda: host.there == [FIRST] or pytest.fail(str(host.there))), (13 * HOUR, nothing))

    assert host.there == [FIRST, "copycat-20251220T120000Z.backup", "copycat-20251220T180000Z.backup"]
    assert host.notes[0] == BackupStatus(every_s=6 * HOUR, last="2025-12-20 06:00:00+00:00")


def test_restart_does_not_change_the_time_of_the_next_backup(tmp_path: Path) -> None:
    (tmp_path / "copycat-20251220T030000Z.backup").touch()
    host = Host(tmp_path)
    host.run((3 * HOUR - 1, lambda: host.notes == [] or pytest.fail("too early")), (60, nothing))

    assert host.there == ["copycat-20251220T030000Z.backup", "copycat-20251220T090000Z.backup"]


def test_oldest_backups_are_deleted_only_after_a_new_backup_completes(tmp_path: Path) -> None:
    for name in ("copycat-20251201T000000Z.backup", "copycat-20251202T000000Z.backup", "mine.backup"):
        (tmp_path / name).touch()
    (tmp_path / "copycat-20251203T000000Z.backup.part").touch()  # of an attempt that was killed
    host = Host(tmp_path, keep=2)
    host.is_reachable = False
    host.run(
        (30, lambda: len(host.there) == 4 or pytest.fail(str(host.there))),
        (1, lambda: setattr(host, "is_reachable", True)),
        (70, nothing),
    )

    assert host.there == ["copycat-20251202T000000Z.backup", host.there[1], "mine.backup"]
    assert host.there[1].startswith("copycat-20251220T0601")


def test_failed_backup_is_logged_and_retried_with_backoff(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    host = Host(tmp_path)
    host.is_reachable = False
    host.run((600, lambda: setattr(host, "is_reachable", True)), (600, nothing))

    assert [record.getMessage() for record in caplog.records] == [
        f"no backup: no server answered. Retrying in {seconds} s" for seconds in (60, 120, 240, 480)
    ]
    assert [note.problem for note in host.notes] == [None, *["no server answered"] * 3, None]
    assert len(host.there) == 1


def test_missed_backup_is_logged_and_taken_immediately(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "copycat-20251218T060000Z.backup").touch()
    host = Host(tmp_path)
    host.run((10, nothing))

    assert "the last one was taken at 2025-12-18 06:00:00+00:00" in caplog.text
    assert host.there[-1] == FIRST


def test_moving_a_backup_away_does_not_trigger_an_early_backup(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.run((10, lambda: (tmp_path / FIRST).unlink()), (5 * HOUR, nothing))

    assert host.there == []
    assert len(host.notes) == 1


def test_overdue_backup_is_taken_within_a_minute_after_the_host_wakes(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.run((HOUR, lambda: setattr(host.wall, "ahead_s", MORNING + 10 * HOUR)), (66, nothing))

    assert len(host.there) == 2


def test_backup_dated_in_the_future_does_not_block_new_backups(tmp_path: Path) -> None:
    (tmp_path / "copycat-20351220T060000Z.backup").touch()
    host = Host(tmp_path, keep=1)
    host.run((6 * HOUR + 66, nothing))

    assert host.there == ["copycat-20251220T120000Z.backup"]
    assert len(host.notes) == 2


def test_backups_continue_when_reporting_them_to_the_cluster_fails(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = Host(tmp_path)

    async def refuse(_note: BackupStatus) -> None:
        raise StorageError("refused")

    host.schedule._publish_backup_status = refuse
    with caplog.at_level(logging.WARNING):
        host.run((7 * HOUR, nothing))

    assert len(host.there) == 2
    assert caplog.text.count("may report it as missing: refused") == 2
