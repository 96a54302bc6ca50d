"""`copycat export` and `copycat import` between real servers."""

import asyncio
import json
import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import copycat
from copycat.cli.main import main
from copycat.collections import DistributedMap
from copycat.portable import export_state
from tests.support import forked
from tests.support.command_line import COPYCAT, finish, first_line, one_member, start
from tests.support.repository import ROOT

pytestmark = pytest.mark.process


def lines_of(path: Path) -> list[str]:
    """All but the first, which tells exports apart."""
    return path.read_text(encoding="utf-8").splitlines()[1:]


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[str]]:
    """The member lists of two clusters of one."""
    members = [one_member(), one_member()]
    started = [
        start("server", "--id", "a", "--members", each, "--data", str(tmp_path_factory.mktemp("data")))
        for each in members
    ]
    try:
        assert all(map(first_line, started))
        asyncio.run(fill(members[0]))
        yield members
    finally:
        for process in started:
            finish(process)


async def fill(members: str) -> None:
    async with copycat.CopycatClient(members) as cc:
        users = await cc.create("users", DistributedMap)
        await asyncio.gather(*(users.put(f"müller {number}", (number, b"\x00")) for number in range(3000)))


@pytest.mark.long
def test_export_and_import_round_trip_between_clusters(
    clusters: list[str], tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    one, other = clusters
    first, second = tmp_path / "first.jsonl", tmp_path / "second.jsonl"

    assert main(["export", one, "--output", str(first), "--json"]) == 0
    told = json.loads(capfd.readouterr().out)
    assert (told["path"], told["resources"], told["entries"]) == (str(first), 1, 3000)
    assert first.stat().st_mode & 0o077 == 0

    for _ in range(2):  # the second time it is all there
        assert main(["import", str(first), other, "--json"]) == 0
        told = json.loads(capfd.readouterr().out)
        assert told.pop("age") >= 0
        assert told == {"resources": 1, "entries": 3000, "skipped": [], "expired": 0}
    assert main(["export", other, "--output", str(second)]) == 0

    assert lines_of(second) == lines_of(first)
    assert main(["export", one, "--output", str(first)]) == 1
    assert "already exists: choose another name, or pass --force" in capfd.readouterr().err
    assert main(["export", one, "--output", str(first), "--force"]) == 0
    assert sorted(os.listdir(tmp_path)) == ["first.jsonl", "second.jsonl"]


@pytest.mark.long
def test_export_and_import_work_through_pipes(clusters: list[str]) -> None:
    out = forked.run([*COPYCAT, "export", clusters[0]], capture_output=True, timeout=150, check=True)
    assert out.stderr.startswith(b"exported: the state at index ")

    into = [*COPYCAT, "import", "-", clusters[1], "--replace"]
    done = forked.run(into, input=out.stdout, capture_output=True, timeout=150, check=True)
    assert re.fullmatch(rb"-: written; resources 1, entries 3,000; age 0:\d\d:\d\d, expired entries 0\n", done.stdout)

    cut = forked.run(into, input=out.stdout[:-9], capture_output=True, timeout=150, check=False)
    assert cut.returncode == 1
    assert b"copycat import: -, line 3003: " in cut.stderr


@pytest.mark.long
@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="this system has no /dev/full")
def test_export_reports_a_full_disk_on_stdout(clusters: list[str]) -> None:
    with open("/dev/full", "wb") as full:
        done = forked.run([*COPYCAT, "export", clusters[0]], stdout=full, stderr=subprocess.PIPE, check=False)
    assert done.returncode == 1
    assert done.stderr == (
        b"copycat export: stdout cannot be written: No space left on device; the export is incomplete\n"
    )


@pytest.mark.long
def test_backup_file_is_exported_without_contacting_a_server(
    clusters: list[str], tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COPYCAT_MEMBERS", clusters[0])  # for other commands
    backup, file = tmp_path / "backup", tmp_path / "file"
    assert main(["backup", clusters[0], str(backup)]) == 0

    assert main(["export", "--backup", str(backup), "--names", "us*", "--type", "map", "--output", str(file)]) == 0
    assert len(lines_of(file)) == 3002

    backup.write_bytes(backup.read_bytes()[:-1000])
    assert main(["export", "--backup", str(backup), "--output", str(tmp_path / "none")]) == 1
    assert f"{backup} at byte " in capfd.readouterr().err
    assert sorted(os.listdir(tmp_path)) == ["backup", "file"]


@pytest.mark.slow
def test_export_of_an_unknown_resource_lists_the_existing_resources(
    clusters: list[str], capfd: pytest.CaptureFixture[str]
) -> None:
    assert main(["export", clusters[0], "--names", "user"]) == 1

    out, err = capfd.readouterr()
    assert out == ""
    assert "there is no resource 'user'; there are: 'users'" in err


@pytest.mark.long
def test_commands_in_the_export_how_to_guide_work(clusters: list[str], tmp_path: Path) -> None:
    page = (ROOT / "docs" / "how-to" / "export-and-import.md").read_text(encoding="utf-8")
    commands = [line.removeprefix("$ ") for line in page.splitlines() if line.startswith("$ copycat ")]
    assert [command.split()[1] for command in commands] == ["export", "import"]

    for command in commands:
        line = re.sub(r"127\.0\.0\.1:500\d(,127\.0\.0\.1:500\d)*", clusters[0], command)
        line = line.replace("127.0.0.1:6001", clusters[1]).replace("copycat", shlex.join(COPYCAT), 1)
        done = subprocess.run(line, shell=True, cwd=tmp_path, capture_output=True, text=True, timeout=150, check=False)
        assert done.returncode == 0, f"{command}: {done.stderr}"

    assert main(["export", clusters[1], "--output", str(tmp_path / "there.jsonl")]) == 0
    assert lines_of(tmp_path / "there.jsonl") == lines_of(tmp_path / "users.jsonl")


async def test_export_state_exports_an_embedded_replica(tmp_path: Path) -> None:
    async with copycat.open(tmp_path / "data") as cc:
        await (await cc.create("users", DistributedMap)).put("ann", 41)

        done = await export_state(cc, tmp_path / "state.jsonl")

    assert (done.resources, done.entries, done.left_out["sessions"]) == (1, 1, 1)
    assert lines_of(tmp_path / "state.jsonl")[1] == '{"resource":"users","key":"ann","value":41}'


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (["export"], "name either the members"),
        (["export", "127.0.0.1:1", "--backup", "FILE"], "name either the members"),
        (["import", "FILE"], "name the members"),
        (["import", "FILE", "127.0.0.1:1", "--merge", "--replace"], "either --merge or --replace"),
    ],
)
def test_usage_error_exits_with_status_2(arguments: list[str], why: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main(arguments)
    assert ended.value.code == 2
    assert why in capsys.readouterr().err
