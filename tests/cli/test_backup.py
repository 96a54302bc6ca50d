"""Tests of `copycat backup` against a real server."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from copycat.cli.command import EXIT_UNAVAILABLE
from copycat.cli.main import main
from tests.support.command_line import copycat, finish, first_line, one_member, start

pytestmark = pytest.mark.process


@pytest.fixture
def members(tmp_path: Path) -> Iterator[str]:
    """The member list of a cluster of one that is open."""
    members = one_member()
    process = start("server", "--id", "a", "--members", members, "--data", str(tmp_path / "a"))
    try:
        assert first_line(process)
        yield members
    finally:
        finish(process)


@pytest.mark.long
def test_backup_reports_its_metadata_and_can_be_inspected(members: str, tmp_path: Path) -> None:
    path = tmp_path / "backup"

    done = copycat("backup", members, str(path), "--json")

    assert done.returncode == 0, done.stderr
    told = json.loads(done.stdout)
    assert (told["path"], told["size"]) == (str(path), path.stat().st_size)
    seen = json.loads(copycat("inspect", str(path), "--json").stdout)
    assert [(each["index"], each["cluster_id"]) for each in seen["snapshots"]] == [(told["index"], told["cluster_id"])]


@pytest.mark.long
def test_backup_overwrites_an_existing_file_only_with_force(members: str, tmp_path: Path) -> None:
    path = tmp_path / "backup"
    path.write_text("mine")

    refused = copycat("backup", members, str(path))
    assert refused.returncode == 1
    assert "already exists: choose another name, or pass --force" in refused.stderr
    assert path.read_text() == "mine"
    forced = copycat("backup", "--members", members, str(path), "--force")
    assert forced.returncode == 0
    assert forced.stdout.startswith(f"{path}: the state of cluster ")


@pytest.mark.long
def test_backup_of_an_unreachable_cluster_fails_without_a_traceback(tmp_path: Path) -> None:
    done = copycat("backup", one_member(), str(tmp_path / "backup"), "--timeout", "0.3")

    assert done.returncode == EXIT_UNAVAILABLE
    assert "connection refused" in done.stderr
    assert "copycat status 127.0.0.1:" in done.stderr
    assert "Traceback" not in done.stderr


def test_backup_without_members_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main(["backup", "FILE"])
    assert ended.value.code == 2
    assert "name the members" in capsys.readouterr().err


@pytest.mark.slow
def test_backup_rejects_a_member_list_given_as_the_file_name(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COPYCAT_MEMBERS", "a=127.0.0.1:1,b=127.0.0.1:2")

    for members in ("a=127.0.0.1:1,b=127.0.0.1:2", "127.0.0.1:2"):
        with pytest.raises(SystemExit):
            main(["backup", members])
        assert f"{members} is a list of members: also name the backup file to write" in capsys.readouterr().err
    assert main(["backup", "at-12:30", "--timeout", "0.1"]) == EXIT_UNAVAILABLE  # a file, and nobody answers
    assert list(tmp_path.iterdir()) == []
