"""Exports move data from every release to this release, and back to the previous release."""

import json
import tarfile
from pathlib import Path
from typing import Any

import pytest
from tools.release.commits import COMMITS
from tools.release.keep import ARCHIVE_DIRECTORY
from tools.release.released import HERE, Release

from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedMap, DistributedSet
from copycat.portable import export_state, import_state
from copycat.portable.exporting import write_export
from copycat.testing import connect
from tests.portable.support import cluster, export
from tests.releases.program import KEYS, VALUES, Tally, serializer
from tests.releases.support import MixedCluster
from tests.support.process_cluster import client_of, started


@pytest.mark.long
@pytest.mark.parametrize("commit", COMMITS, ids=COMMITS.values())
async def test_everything_in_a_released_backup_is_exported_and_imported(commit: str, tmp_path: Path) -> None:
    with tarfile.open(ARCHIVE_DIRECTORY / f"{commit}.tar.xz") as archive:
        archive.extract("backup", tmp_path, filter="data")
    file = tmp_path / "state.jsonl"
    with file.open("wb") as out:
        told = write_export(str(tmp_path / "backup"), out.write)
    assert told.resources == 5
    left_out = {name: count for name, count in told.left_out.items() if count}
    assert left_out == {"sessions": 1, "ephemeral": 1, "timers": 1, "locks": 2, "elections": 1, "topics": 1}

    replicas, _ = await cluster(Tally)
    cc = await connect(replicas, serializer=serializer())
    await import_state(cc, file, skip=True, keep_lifetimes=True)

    keys = await cc.get("keys", DistributedMap[Any, int])
    assert [await keys.get(key) for key in KEYS] == [100, *range(1, len(KEYS))]
    values = await cc.get("values", DistributedMap[int, Any])
    assert {number: value async for number, value in values.items()} == dict(enumerate(VALUES))
    members = await cc.get("set", DistributedSet[str])
    assert {member async for member in members.members()} == {"stays", "goes"}
    assert await (await cc.get("value", DistributedAtomicValue[int])).get() == 2
    lines = [line for line in file.read_bytes().splitlines()[1:-1] if b'"resource":"tally"' not in line]
    assert export(replicas)[1:-1] == lines


@pytest.mark.long
@pytest.mark.process
@pytest.mark.slow
async def test_exports_go_from_released_servers_to_new_ones_and_back(old: Release, tmp_path: Path) -> None:
    exports: list[Path] = []
    for number, release in enumerate([old, HERE, old]):
        directory = tmp_path / str(number)
        directory.mkdir()
        async with started(MixedCluster(directory, [release])) as servers, client_of(servers) as cc:
            if exports:
                await import_state(cc, exports[-1])
            else:
                users = await cc.create("users", DistributedMap[Any, Any])
                for key, value in (("ann", 41), ((1, b"x"), {"a": (1, 2)})):
                    await users.put(key, value)
                await (await cc.create("tags", DistributedSet[str])).add("red")
            exports.append(directory / "state.jsonl")
            await export_state(cc, exports[-1])

    first, *others = [path.read_text(encoding="utf-8").splitlines() for path in exports]
    assert len(first) == 7
    assert all(lines[1:] == first[1:] for lines in others)
    assert len({json.loads(lines[0])["cluster"] for lines in [first, *others]}) == 3
