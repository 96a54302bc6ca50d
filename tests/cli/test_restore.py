"""Tests of `copycat restore`, and of starting servers from the restored directories.

The backups come from a replica in the test process.
"""

import asyncio
import json
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

import copycat
from copycat import open_all
from copycat.access import Right
from copycat.cli.main import main
from copycat.cli.server import warn_if_permissions_lack_tls
from copycat.client import CopycatClient
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLeaderElection, DistributedLock
from copycat.errors import UnknownResourceError
from copycat.etcd.store import EtcdStore
from copycat.io.storage import Storage
from copycat.io.storage.segment import segment_file_name
from copycat.io.transport.local import LocalTransport
from copycat.raft.protocol.members import STANDALONE_MEMBER
from copycat.raft.protocol.operations import PersistenceMode
from copycat.replica import CopycatReplica
from copycat.resource.resource import Resource
from copycat.testing.processes import free_ports
from copycat.util.clock import SystemClock
from tests.support.command_line import one_member
from tests.support.machines import Counter

Users = DistributedMap[str, int]


def three() -> str:
    return ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True))


async def backed_up(path: Path, *, resource: type[Resource] | None = None) -> dict[str, int]:
    """A backup of a replica that holds a lock and leads; gives its tokens as they were some time after."""
    resources = [] if resource is None else [resource]
    replica = CopycatReplica(STANDALONE_MEMBER, [STANDALONE_MEMBER], resources=resources, transport=LocalTransport())
    async with replica as cc:
        users = await cc.create("users", Users)
        await users.put("ann", 41)
        await users.put("here", 1, mode=PersistenceMode.EPHEMERAL)
        if resource is not None:
            await cc.create("own", resource)
        lock = await cc.create("lock", DistributedLock)
        election = await cc.create("election", DistributedLeaderElection)
        await lock.lock()
        async with election.lead():
            await cc.backup(path)
        await lock.unlock()
        await users.put("late", 1)
        async with lock.hold() as held, election.lead() as term:
            return {"lock": held.token, "election": term.epoch}


def replicas_of(directory: Path, members: str) -> list[CopycatReplica]:
    return [CopycatReplica(name, members, storage=Storage(directory / name)) for name in "abc"]


@pytest.mark.long
async def test_restore_frees_locks_drops_ephemeral_entries_and_raises_fencing_tokens(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = await backed_up(tmp_path / "backup")
    members = three()
    arguments = ["restore", str(tmp_path / "backup"), "--members", members, "--data", str(tmp_path), "--all", "--json"]

    assert main(arguments) == 0

    told = json.loads(capsys.readouterr().out)
    assert told["index"] > told["backup_index"]
    assert told["directories"] == {name: str(tmp_path / name) for name in "abc"}

    replicas = replicas_of(tmp_path, members)
    async with open_all(*replicas):
        cc = replicas[0]
        users = await cc.get("users", Users)
        assert [item async for item in users.items()] == [("ann", 41)]
        lock = await cc.get("lock", DistributedLock)
        assert not await lock.is_locked()
        token = await lock.lock(timeout=5)
        assert token > before["lock"]
        assert token > told["index"]
        election = await cc.get("election", DistributedLeaderElection)
        async with election.lead(timeout=5) as term:
            assert term.epoch > before["election"]
    assert await lost_nothing_by_a_restart(tmp_path, members)


async def lost_nothing_by_a_restart(directory: Path, members: str) -> bool:

    async with open_all(*replicas_of(directory, members)), CopycatClient(members) as cc:
        return await (await cc.get("users", Users)).get("ann") == 41


@pytest.mark.long
async def test_members_can_be_restored_one_at_a_time(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    await backed_up(tmp_path / "backup")
    members = three()
    for name in "abc":
        arguments = ["--id", name, "--members", members, "--data", str(tmp_path / name)]
        assert main(["restore", str(tmp_path / "backup"), *arguments]) == 0
        assert f"copycat server --id {name} --members {members} --data {tmp_path / name}" in capsys.readouterr().out
    assert await lost_nothing_by_a_restart(tmp_path, members)
    assert main(["inspect", str(tmp_path / "a")]) == 0
    assert "all checksums are right" in capsys.readouterr().out


@pytest.mark.long
async def test_restored_member_starts_even_with_the_join_option_set(tmp_path: Path) -> None:
    await backed_up(tmp_path / "backup")
    members = three()
    for name in "abc":
        arguments = ["--id", name, "--members", members, "--data", str(tmp_path / name)]
        assert main(["restore", str(tmp_path / "backup"), *arguments]) == 0

    for _ in ("first", "later"):
        replicas = [CopycatReplica(name, members, storage=Storage(tmp_path / name), join=name != "a") for name in "abc"]
        async with open_all(*replicas):
            assert await (await replicas[2].get("users", Users)).get("ann") == 41


@pytest.mark.slow
async def test_permissions_are_restored_unless_disabled_by_flag(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    async with copycat.open(tmp_path / "old") as cc:
        await (await cc.create("users", Users)).put("ann", 41)
        await cc.access.grant("ann", "elsewhere", Right.READ, prepare=True)
        await cc.access.set_mode("on")
        await cc.backup(tmp_path / "backup")
    members = f"a=127.0.0.1:{free_ports(1)[0]}"
    for folder, flags in (("strict", []), ("open", ["--without-permissions"])):
        is_open = bool(flags)
        caplog.clear()
        data = str(tmp_path / folder)
        arguments = ["restore", str(tmp_path / "backup"), "--id", "a", "--members", members, "--data", data, *flags]
        assert main(arguments) == 0
        out, err = capsys.readouterr()
        assert ("--tls a.pem" in out, "restore every member with --without-permissions" in err) == (not is_open,) * 2
        replica = CopycatReplica("a", members, storage=Storage(data))
        async with replica, CopycatClient(members) as client:
            warn_if_permissions_lack_tls(replica.server)
            assert ("permissions are on, and without --tls" in caplog.text) is not is_open
            assert await client.paths() == (["users"] if is_open else [])


@pytest.mark.slow
async def test_restoring_custom_resources_requires_the_resources_flag(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    await backed_up(tmp_path / "backup", resource=Counter)
    members = three()
    arguments = ["restore", str(tmp_path / "backup"), "--id", "a", "--members", members, "--data", str(tmp_path / "a")]

    assert main(arguments) == 1
    assert "--resources module:Class" in capsys.readouterr().err
    assert not (tmp_path / "a").exists()
    assert main([*arguments, "--resources", "tests.support.machines:Counter"]) == 0


@pytest.mark.slow
async def test_refused_restore_writes_no_files(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    backup = tmp_path / "backup"
    await backed_up(backup)
    (tmp_path / "b").mkdir()
    (tmp_path / "b" / segment_file_name("copycat", 1, 1)).write_text("mine")
    arguments = ["restore", str(backup), "--members", three(), "--data", str(tmp_path), "--all"]

    assert main(arguments) == 1
    assert f"{tmp_path / 'b'} is not empty" in capsys.readouterr().err
    (tmp_path / "b" / segment_file_name("copycat", 1, 1)).unlink()
    backup.write_bytes(backup.read_bytes()[:-1])
    assert main(arguments) == 1
    assert "nothing was written" in capsys.readouterr().err
    assert sorted(path.name for path in tmp_path.iterdir()) == ["b", "backup"]


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ([], "either --id, or --all"),
        (["--id", "a", "--all"], "either --id, or --all"),
        (["--id", "z"], "--id z is not one of the members: a, b, c"),
    ],
)
def test_usage_error_exits_with_status_2(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], words: str
) -> None:
    with pytest.raises(SystemExit) as ended:
        main(["restore", "FILE", "--members", three(), "--data", str(tmp_path), *arguments])
    assert ended.value.code == 2
    assert words in capsys.readouterr().err


@pytest.mark.long
async def test_resource_created_after_the_backup_is_absent_after_restore(tmp_path: Path) -> None:
    await backed_up(tmp_path / "backup")
    members = one_member()
    arguments = ["--id", "a", "--members", members, "--data", str(tmp_path / "a")]
    assert main(["restore", str(tmp_path / "backup"), *arguments]) == 0
    async with CopycatReplica("a", members, storage=Storage(tmp_path / "a")) as cc:
        with pytest.raises(UnknownResourceError):
            await cc.get("own", Users)
        assert await (await cc.get("users", Users)).get("late") is None


@pytest.mark.long
async def test_interrupted_restore_can_be_rerun_until_the_cluster_has_formed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The existing files can be overwritten safely, because no cluster has used them."""
    await backed_up(tmp_path / "backup")
    members = three()
    arguments = ["restore", str(tmp_path / "backup"), "--members", members, "--data", str(tmp_path / "new"), "--all"]
    assert main(arguments) == 0
    for kept in (("metadata-a",), ("metadata-a", "metadata-b"), ("metadata-a", "metadata-b", "copycat-00000001")):
        for path in (tmp_path / "new" / "b").iterdir():
            if not path.name.startswith(kept):
                path.unlink()
        assert main(arguments) == 0
    assert await lost_nothing_by_a_restart(tmp_path / "new", members)

    capsys.readouterr()
    assert main(arguments) == 1  # now there is a cluster
    assert "is not empty" in capsys.readouterr().err


@pytest.mark.slow
async def test_restore_does_not_overwrite_a_directory_restored_from_another_backup(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    await backed_up(tmp_path / "monday")
    await backed_up(tmp_path / "tuesday", resource=Counter)
    arguments = ["--members", three(), "--data", str(tmp_path / "a"), "--id", "a"]
    own = ["--resources", "tests.support.machines:Counter"]
    assert main(["restore", str(tmp_path / "monday"), *arguments, *own]) == 0
    assert f"--data {tmp_path / 'a'} --resources tests.support.machines:Counter" in capsys.readouterr().out
    assert main(["restore", str(tmp_path / "tuesday"), *arguments, *own]) == 1
    assert "is not empty" in capsys.readouterr().err


@pytest.mark.long
async def test_restore_check_summarizes_the_backup_and_leaves_no_files(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    path, elsewhere = tmp_path / "backup", tmp_path / "elsewhere"
    elsewhere.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(elsewhere))
    await backed_up(path)

    assert await asyncio.to_thread(main, ["restore", str(path), "--check", "--json"]) == 0
    told = json.loads(capfd.readouterr().out)
    assert (told["resources"], told["entries"]) == (3, 1)  # lock and election are there, and free
    assert told["written"].startswith("20")
    path.write_bytes(path.read_bytes()[:-100])
    assert await asyncio.to_thread(main, ["restore", str(path), "--check"]) == 1
    assert "cannot be restored" in capfd.readouterr().err
    assert list(elsewhere.iterdir()) == []


@pytest.mark.long
async def test_restore_check_requires_the_custom_resource_classes(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "backup"
    await backed_up(path, resource=Counter)

    assert await asyncio.to_thread(main, ["restore", str(path), "--check"]) == 1
    assert "--resources" in capfd.readouterr().err
    own = ["--resources", "tests.support.machines:Counter"]
    assert await asyncio.to_thread(main, ["restore", str(path), "--check", *own]) == 0
    assert "resources 4, entries " in capfd.readouterr().out


@pytest.mark.slow
async def test_restore_ignores_and_keeps_the_files_that_a_server_ignores(tmp_path: Path) -> None:
    backup = tmp_path / "copycat-20261220T060000Z.backup"
    await backed_up(backup)
    for name in ("lost+found", ".snapshot", "System Volume Information"):
        (tmp_path / name).mkdir()
    for name in (".DS_Store", "keeper.log", "metadata-notes", f"copycat-{7:020}-1.snapshot.diverged"):
        (tmp_path / name).write_text(name)
    before = set(tmp_path.iterdir())

    for _ in range(2):  # the second restore replaces the files of the first
        assert main(["restore", str(backup), "--data", str(tmp_path)]) == 0

    assert before < set(tmp_path.iterdir())
    async with copycat.open(tmp_path) as cc:
        assert await (await cc.get("users", Users)).get("ann") == 41


@pytest.mark.slow
async def test_marker_of_a_deleted_log_does_not_empty_a_restored_non_durable_map(tmp_path: Path) -> None:
    async with copycat.open(tmp_path / "old") as cc:
        await (await cc.create("users", Users, durable=False)).put("ann", 41)
        await cc.backup(tmp_path / "backup")
    (tmp_path / "unsynced-earlier-boot").touch()

    assert main(["restore", str(tmp_path / "backup"), "--data", str(tmp_path)]) == 0

    async with copycat.open(tmp_path) as cc:
        assert await (await cc.get("users", Users)).get("ann") == 41


@pytest.mark.long
@pytest.mark.parametrize(("removed", "reused"), [("b.2", ["b"]), ("a.2", [])])
async def test_restore_warns_of_an_id_that_a_removed_replacement_may_have_had_in_its_certificate(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], removed: str, reused: list[str]
) -> None:
    members = [f"{name}=127.0.0.1:{port}" for name, port in zip(("a", removed), free_ports(2), strict=True)]
    async with CopycatReplica("a", members[:1], storage=Storage(tmp_path / "a")) as cc:
        async with CopycatReplica(removed, members, storage=Storage(tmp_path / removed), join=True) as replacement:
            await replacement.leave()
        await cc.backup(tmp_path / "backup")

    status = main(["restore", str(tmp_path / "backup"), "--members", three(), "--data", str(tmp_path / "new"), "--all"])

    assert status == 0
    assert re.findall(r"(\S+) was removed from the old cluster", capsys.readouterr().err) == reused


@pytest.mark.slow
@pytest.mark.parametrize("keeps_lifetimes", [False, True])
async def test_restore_prints_the_age_and_the_number_of_expired_entries(keeps_lifetimes, tmp_path, capsys, monkeypatch):
    async with CopycatReplica(STANDALONE_MEMBER, [STANDALONE_MEMBER], transport=LocalTransport()) as cc:
        await (await cc.create("etcd", EtcdStore)).grant_lease(1, 3600)
        await cc.backup(tmp_path / "backup")
    later_ms = SystemClock().wall_ms() + 49 * 3_600_000
    monkeypatch.setattr("copycat.cli.restore.SystemClock", lambda: SimpleNamespace(wall_ms=lambda: later_ms))

    flags = ["--keep-lifetimes"] * keeps_lifetimes
    assert main(["restore", str(tmp_path / "backup"), "--data", str(tmp_path / "data"), *flags]) == 0
    assert (
        bool(re.search(r"; age 2 days, 1:\d\d:\d\d, expired entries 1\n", capsys.readouterr().out)) != keeps_lifetimes
    )
