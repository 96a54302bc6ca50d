"""Data that a release has stored opens whole. `program.py` writes it, and `tools/release/keep.py` archives it.

The tests in `samples` do the same for the data of plug-ins, and for directories whose process was killed.
"""

import asyncio
import json
import re
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from tools.release.commits import COMMITS, PREVIOUS_COMMIT
from tools.release.keep import (
    PICKLED_PROGRAM,
    PROGRAM,
    RESOURCE_ARGUMENTS,
    THREADED_PROGRAM,
    THREADED_RESOURCE_ARGUMENTS,
    ReleaseArchive,
    last_used_ms,
    read_without_downtime,
)
from tools.release.released import released

import copycat
from copycat.atomic import DistributedAtomicValue
from copycat.cli.main import main
from copycat.collections import DistributedMap, DistributedSet
from copycat.coordination import DistributedLock
from copycat.errors import ConfigurationError
from copycat.io.transport import LocalRegistry
from copycat.portable import export_state, import_state
from copycat.raft.protocol.levels import SERVING_LEVEL_MIN
from copycat.raft.protocol.members import STANDALONE_MEMBER
from tests.releases import pickled, threaded
from tests.releases.clocks import set_clock
from tests.releases.program import MOVED, VALUES, alone, read, replica
from tests.support.stored_names import PICKLE_LOADERS


@pytest.fixture(autouse=True)
def clock_of_archive(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Set the clock to the time at which the test's archive was written."""
    if "kept" in request.fixturenames:
        set_clock(monkeypatch, last_used_ms(request.getfixturevalue("kept").directory))


def formats(directory: Path) -> dict[str, int]:
    """Return the format version of each file, which follows its 8-byte magic number."""
    begins = {path.name: path.read_bytes()[:12] for path in directory.rglob("*") if path.is_file()}
    return {name: struct.unpack_from("<I", data, 8)[0] for name, data in begins.items() if data[:7] == b"COPYCAT"}


@pytest.mark.long
async def test_standalone_member_reads_all_data_and_writes_formats_of_previous_release(
    kept: ReleaseArchive, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    async with alone(kept.copy(tmp_path, "alone")) as cc:
        assert await read(cc) == kept.expected["alone"]
        assert await (await cc.get("lock", DistributedLock)).lock() > 0
        assert (await cc.status())["levels"]["copycat"] >= SERVING_LEVEL_MIN
        await cc.backup(tmp_path / "new")

    written = formats(tmp_path)
    assert {"metadata-a", "metadata-b", "new"} < written.keys()
    previous = ReleaseArchive(PREVIOUS_COMMIT, tmp_path_factory.mktemp("previous"))
    assert set(written.values()) == set(formats(previous.directory / "alone").values())


@pytest.mark.long
async def test_cluster_reads_all_data_and_keeps_grants_of_silent_client(kept: ReleaseArchive, tmp_path: Path) -> None:
    registry, members = LocalRegistry(), list(MOVED.values())
    kept.copy(tmp_path, *MOVED)
    cluster = [replica(name, tmp_path, registry, members) for name in MOVED]
    async with copycat.open_all(*cluster):
        assert await read(cluster[0]) == kept.expected["cluster"]
        again = replica("d", tmp_path, registry, [*members, "d=localhost:9"], join=True)
        with pytest.raises(ConfigurationError, match="d was a member"):
            await again.open()

    assert list(tmp_path.glob("a/*.torn"))


def assert_state(
    kept: ReleaseArchive, state: str, members: list[str], to: Path, resources: Sequence[str] = RESOURCE_ARGUMENTS
) -> None:
    """Assert that replaying these members' logs gives exactly the state that their release had."""
    directories = [str(kept.directory / name) for name in members]

    assert main(["repair", *directories, "--to", str(to / state), *resources]) == 0

    assert (to / state).read_bytes() == (kept.directory / state).read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize(("state", "members"), [("alone.state", ["alone"]), ("cluster.state", ["a", "b", "c"])])
def test_sessions_timers_and_pending_events_are_byte_identical(
    state: str, members: list[str], kept: ReleaseArchive, tmp_path: Path
) -> None:
    assert_state(kept, state, members, tmp_path)


since_0_2 = pytest.mark.parametrize("kept", list(COMMITS)[1:], indirect=True, ids=list(COMMITS.values())[1:])
"""Selects the releases whose archives also contain the data of `threaded.py`."""


@pytest.mark.long
@since_0_2
@pytest.mark.parametrize("directory", ["shared", "etcd"])
def test_queues_semaphores_histories_and_leases_are_byte_identical(
    directory: str, kept: ReleaseArchive, tmp_path: Path
) -> None:
    assert_state(kept, f"{directory}.state", [directory], tmp_path, THREADED_RESOURCE_ARGUMENTS)


@pytest.mark.long
@since_0_2
def test_shared_directory_and_etcd_keys_survive_upgrade_and_rollback(kept: ReleaseArchive, tmp_path: Path) -> None:
    told = {name: kept.expected[name] for name in ("shared", "etcd")}
    kept.copy(tmp_path, *told)
    cc = threaded.shared(tmp_path)
    assert threaded.read(cc) == told["shared"]
    cc.close()
    assert asyncio.run(threaded.read_etcd(tmp_path)) == told["etcd"]

    if kept.commit == PREVIOUS_COMMIT:  # no other release can open the directories now
        assert read_without_downtime(released(kept.commit), THREADED_PROGRAM, tmp_path) == told


@pytest.mark.long
@pytest.mark.parametrize("kept", list(COMMITS)[7:], indirect=True, ids=list(COMMITS.values())[7:])
def test_pickled_state_survives_upgrade_and_rollback(kept: ReleaseArchive, tmp_path: Path) -> None:
    kept.copy(tmp_path, "pickled")
    snapshots = b"".join(path.read_bytes() for path in tmp_path.glob("pickled/*.snapshot"))
    assert [name for name in PICKLE_LOADERS if name.encode() not in snapshots] == []

    with pickled.open_depot(tmp_path) as cc:
        depot = cc.get("depot", pickled.Depot)
        assert depot.describe() == kept.expected["pickled"]
        depot.store("desk", 2)
        described = depot.describe()

    assert "desk" in described[0]
    if kept.commit == PREVIOUS_COMMIT:
        assert read_without_downtime(released(kept.commit), PICKLED_PROGRAM, tmp_path) == {"pickled": described}


def lines(export: Path) -> list[str]:
    """Return the lines about resources, without the remaining delays. A delay of seconds may end during the test."""
    text = re.sub(r',"delay_ms":\d{1,4}\b', "", export.read_text())
    _, *found, _ = re.sub(r'(?<="delay_ms":)\d+', "0", text).splitlines()
    return found


@pytest.mark.long
@since_0_2
async def test_old_export_is_imported_and_exported_unchanged(kept: ReleaseArchive, tmp_path: Path) -> None:
    kept.copy(tmp_path, "shared")
    before, again, imported = kept.directory / "export.jsonl", tmp_path / "again.jsonl", tmp_path / "imported.jsonl"
    async with copycat.open(tmp_path / "shared", shared=True, resources=[threaded.Bank]) as cc:
        await export_state(cc, again)
    async with copycat.open() as cc:
        await import_state(cc, before, skip=True, keep_lifetimes=True)  # the bank, which has no `import_state`
        await export_state(cc, imported)

    resources = lines(before)
    # Only exports after release 0.18 mark the items that were set aside.
    assert [re.sub(r',"set_aside":"[^"]*","attempts":1', "", line) for line in lines(again)] == resources
    assert lines(imported) == [line for line in resources if '"bank"' not in line]


@pytest.mark.long
@pytest.mark.parametrize("file", ["backup", "a/*.snapshot"])
async def test_old_backup_and_snapshot_restore_into_new_cluster(
    file: str, kept: ReleaseArchive, tmp_path: Path
) -> None:
    (source,) = kept.directory.glob(file)
    member = ["--id", STANDALONE_MEMBER.id, "--members", str(STANDALONE_MEMBER), "--data", str(tmp_path / "alone")]

    assert main(["restore", str(source), *member, "--keep-lifetimes", *RESOURCE_ARGUMENTS]) == 0

    async with alone(tmp_path) as cc:
        found = await read(cc)
    free = {"lock": False, "epoch": 0}  # their holders were sessions of the old cluster
    assert found | free == found
    for name in ("paths", "values", "set", "tally"):
        assert found[name] == kept.expected["alone"][name]


@pytest.mark.long
@pytest.mark.parametrize("kept", list(COMMITS)[:1], indirect=True, ids=list(COMMITS.values())[:1])
async def test_backup_of_a_release_without_downtime_counts_its_age(
    kept: ReleaseArchive, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_clock(monkeypatch, 1_801_440_000_000)  # February 2027
    member = ["--id", STANDALONE_MEMBER.id, "--members", str(STANDALONE_MEMBER), "--data", str(tmp_path / "alone")]

    assert main(["restore", str(kept.directory / "backup"), *member, *RESOURCE_ARGUMENTS]) == 0

    async with alone(tmp_path) as cc:
        assert (await read(cc))["set"] == ["stays"]


@pytest.mark.slow
def test_inspect_keeps_all_released_fields(
    kept: ReleaseArchive, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(kept.directory)
    for arguments, told in kept.expected["inspect"]:
        assert main(["inspect", *arguments, "--json"]) == 0
        assert_fields_kept(told, json.loads(capsys.readouterr().out), " ".join(arguments))


def assert_fields_kept(old: Any, new: Any, where: str) -> None:
    """Assert that `new` has every field and value of `old`. New fields and reworded messages are allowed."""
    if isinstance(old, dict):
        assert old.keys() <= new.keys(), where
        for name, value in old.items():
            assert_fields_kept(value, new[name], f"{where}: {name}")
    elif isinstance(old, list):
        assert len(old) == len(new), where
        for number, (one, other) in enumerate(zip(old, new, strict=True)):
            assert_fields_kept(one, other, f"{where}: {number}")
    else:
        assert old == new or " " in str(old), where


def test_field_comparison_detects_removed_fields_and_changed_values() -> None:
    old = {"segments": [{"index": 1}], "notes": ["in these words"]}
    assert_fields_kept(old, {"segments": [{"index": 1, "more": 2}], "notes": ["in other words"]}, "")
    for new in ({"segments": old["segments"]}, {"segments": [{"index": 2}], "notes": old["notes"]}):
        with pytest.raises(AssertionError):
            assert_fields_kept(old, new, "")


@pytest.mark.long
@pytest.mark.parametrize("kept", [PREVIOUS_COMMIT], indirect=True, ids=[COMMITS[PREVIOUS_COMMIT]])
@pytest.mark.parametrize(
    "options", [{}, {"level_max": SERVING_LEVEL_MIN, "level_after": 0}], ids=["within ten minutes", "with level_max"]
)
async def test_previous_release_reopens_directory_after_this_release(
    options: dict[str, int], kept: ReleaseArchive, tmp_path: Path
) -> None:
    async with alone(kept.copy(tmp_path, "alone"), **options) as cc:
        await (await cc.get("set", DistributedSet[str])).clear()
        await cc.backup(tmp_path / "new")

    told = read_without_downtime(released(kept.commit), PROGRAM, tmp_path)

    assert told == {**kept.expected["alone"], "set": []}


@pytest.mark.long
async def test_stored_values_match_in_conditional_writes(kept: ReleaseArchive, tmp_path: Path) -> None:
    async with alone(kept.copy(tmp_path, "alone")) as cc:
        values = await cc.get("values", DistributedMap[int, Any])
        stored = await values.items()
        assert len(stored) == len(VALUES)
        for key, value in stored:
            assert await values.contains_value(value), key
            assert await values.remove(key, value), key
        # The release has written an int.
        assert await (await cc.get("value", DistributedAtomicValue[float])).compare_and_set(2.0, 3.0)
