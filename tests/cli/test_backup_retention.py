"""Tests that the backups of an empty cluster or folder never replace the backups that have the data."""

import asyncio
import time

import pytest

import copycat
from copycat.cli import backup
from copycat.cli.main import main
from copycat.errors import NoLeaderError
from copycat.io.storage.snapshot_file import SnapshotEncoder, SnapshotHeader
from copycat.testing.processes import free_ports
from tests.cli.backup_host import HOUR, MORNING, Host, nothing
from tests.support.command_line import finish, start


def content(cluster, size):
    header = SnapshotHeader(
        index=1, term=1, chain=0, time=0, cluster_id=bytes([cluster]) * 16, configuration=b"", configuration_index=0
    )
    encoder = SnapshotEncoder(header)
    return encoder.encode_chunks(bytes(size)) + encoder.encode_end_mark()


def name_of(number):
    return time.strftime(backup.FILE_NAME_FORMAT, time.gmtime(MORNING + number * 6 * HOUR))


def take(directory, clusters, keep=2):
    """Back up each (cluster, size) with a restarted schedule, and return the numbers of the backups that are left."""
    for number, (cluster, size) in enumerate(clusters):

        async def write(path, data=content(cluster, size)):  # noqa: B008  # binds this round's values
            path.write_bytes(data)

        host = Host(directory, keep=keep)
        host.wall.ahead_s += number * 6 * HOUR
        host.schedule._take_backup = write
        host.run((1, nothing))
    return [number for number in range(len(clusters)) if (directory / name_of(number)).exists()]


@pytest.mark.parametrize(("keep", "left"), [(1, [2, 7]), (2, [2, 6, 7])])
def test_newest_backup_of_an_earlier_cluster_stays_and_is_named_once(tmp_path, caplog, keep, left):
    assert take(tmp_path, [(1, 500)] * 3 + [(2, 10)] * 5, keep) == left
    (warning,) = caplog.messages
    assert f"{name_of(2)} of cluster 01010101" in warning


@pytest.mark.slow
def test_series_of_empty_clusters_loses_the_smallest_backups(tmp_path):
    assert take(tmp_path, [(1, 500), *((cluster, 10) for cluster in range(2, 21))]) == [0, *range(6, 20)]


def test_clusters_that_answer_in_turn_keep_one_backup_each(tmp_path):
    assert take(tmp_path, [(1, 10), (2, 10)] * 3, keep=1) == [4, 5]


def test_backup_dated_in_the_future_is_not_its_clusters_newest(tmp_path):
    (tmp_path / name_of(1000)).write_bytes(content(1, 10))
    assert take(tmp_path, [(1, 10), (2, 10), (2, 10)]) == [0, 2]


def test_backup_that_cannot_be_read_is_kept(tmp_path, monkeypatch):
    def open_snapshot(disk, path, real=backup.open_snapshot):
        if path.endswith(name_of(0)):
            raise PermissionError(path)
        return real(disk, path)

    monkeypatch.setattr(backup, "open_snapshot", open_snapshot)
    assert take(tmp_path, [(1, 500), (2, 10), (2, 10)], keep=1) == [0, 2]


@pytest.mark.slow
@pytest.mark.parametrize("leftovers", [[], ["lost+found"], [".gitignore", "lock"]])
@pytest.mark.parametrize("command", [["backup"], ["export", "--output"]])
def test_folder_without_data_is_neither_saved_nor_changed(tmp_path, capfd, command, leftovers):
    data = tmp_path / "data"
    data.mkdir()
    for name in leftovers:
        (data / name).touch()
    (tmp_path / "good").write_text("data")
    assert main([*command, str(tmp_path / "good"), "--force", "--members", str(data)]) == 1
    assert "whether its volume is mounted" in capfd.readouterr().err
    assert sorted(each.name for each in data.iterdir()) == leftovers
    assert (tmp_path / "good").read_text() == "data"


@pytest.mark.long
async def test_backup_forms_no_cluster_in_the_directory_of_a_member_that_never_had_one(tmp_path):
    members = [f"node-{number}=127.0.0.1:{port}" for number, port in enumerate(free_ports(2), 1)]
    with pytest.raises(NoLeaderError):
        await copycat.open(tmp_path, id="node-1", members=members, timeout=0.1)
    assert await asyncio.to_thread(main, ["backup", str(tmp_path), str(tmp_path / "file")]) == 1


@pytest.mark.long
def test_schedule_retries_a_folder_without_data_and_records_nothing_there(tmp_path):
    data = tmp_path / "data"
    data.mkdir()
    process = start("backup", str(data), str(tmp_path / "backups"), "--every", "6h")
    try:
        assert "Retrying in 60 s" in process.stderr.readline()
        assert "cannot record" in process.stderr.readline()
        assert process.poll() is None
    finally:
        finish(process)
    assert [*data.iterdir(), *(tmp_path / "backups").iterdir()] == []
    assert main(["put", "users", "ann", "41", "--members", str(data)]) == 0
