"""Commands reach a cluster through its members' addresses, or through a directory that programs share."""

import asyncio
import json
from pathlib import Path

import pytest

from copycat import open as open_copycat
from copycat import open_all
from copycat.cli.command import EXIT_UNAVAILABLE, EXIT_WRONG_USAGE
from copycat.cli.main import main
from copycat.collections import DistributedMap
from copycat.testing.processes import free_ports


async def run(*arguments: str | Path) -> int:
    """The exit status of a command, beside this loop."""
    return await asyncio.to_thread(main, [str(each) for each in arguments])


@pytest.mark.long
async def test_commands_connect_to_the_process_serving_a_shared_directory(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    data, backup, lines = tmp_path / "data", tmp_path / "new.backup", tmp_path / "new.jsonl"
    async with open_copycat(data, shared=True) as cc:
        users = await cc.create("users", DistributedMap[str, int])
        await users.put("ann", 41)

        assert await run("status", data) == 0
        assert "node-1 leads term 1" in capfd.readouterr().out.splitlines()
        assert await run("backup", data, backup) == 0
        assert await run("export", data, "--output", lines) == 0
        await users.put("ann", 42)
        assert await run("import", lines, data, "--replace") == 0
        assert await users.get("ann") == 41
    assert await run("inspect", backup) == 0


@pytest.mark.long
async def test_commands_open_a_shared_directory_that_is_not_in_use(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    data, backup = tmp_path / "data", tmp_path / "new.backup"
    async with open_copycat(data, shared=True) as cc:
        await (await cc.create("users", DistributedMap[str, int])).put("ann", 41)

    assert await run("put", "users", "bob", "42", "--members", data) == 0
    assert await run("backup", data, backup) == 0
    assert await run("get", "users", "--members", data) == 0
    assert capfd.readouterr().out.endswith("ann\t41\nbob\t42\n")


@pytest.mark.slow
async def test_commands_open_a_directory_whose_lock_file_was_deleted(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    async with open_copycat(tmp_path) as cc:
        await (await cc.create("users", DistributedMap[str, int])).put("ann", 41)
    (tmp_path / "lock").unlink()  # as Windows advises if Linux did not close the directory

    assert await run("get", "users", "ann", "--members", tmp_path) == 0
    assert capfd.readouterr().out == "41\n"


async def test_directory_without_copycat_data_is_rejected_and_left_unchanged(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "mine").touch()
    with pytest.raises(SystemExit, match=f"{EXIT_WRONG_USAGE}"):
        await run("resources", "--members", tmp_path)
    assert f"{tmp_path} is not a Copycat data directory: name the directory that your" in capfd.readouterr().err
    assert [each.name for each in tmp_path.iterdir()] == ["mine"]


@pytest.mark.slow
async def test_commands_given_a_shared_directory_reach_the_other_members_by_address(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True))
    copycats = [open_copycat(tmp_path / name, id=name, members=members, shared=name == "a") for name in "abc"]
    async with open_all(*copycats):
        assert await run("status", tmp_path / "a", "--json") == 0
        answers = json.loads(capfd.readouterr().out)["members"]
        assert sorted(answer["id"] for answer in answers.values()) == ["a", "b", "c"]
        assert await run("backup", tmp_path / "a", tmp_path / "new.backup") == 0  # of the leader, whoever that is
    assert await run("get", "users", "--members", tmp_path / "a") == EXIT_UNAVAILABLE
    assert f"no process of this host has {tmp_path / 'a'} open, and a command can" in capfd.readouterr().err


async def test_status_explains_why_a_directory_cannot_be_queried(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    async with open_copycat(tmp_path):
        assert await run("status", tmp_path) == EXIT_UNAVAILABLE
        assert "which does not share it: name its address instead" in capfd.readouterr().err
    assert await run("status", tmp_path) == EXIT_UNAVAILABLE
    assert f"no process has {tmp_path} open; to see what is in it: copycat inspect {tmp_path}" in capfd.readouterr().err
    with pytest.raises(SystemExit, match=f"{EXIT_WRONG_USAGE}"):
        await run("status", tmp_path / "missing")
    assert "and there is no such directory" in capfd.readouterr().err
