"""Earlier releases use a directory that has a `.gitignore`, and leave the file as it is."""

import asyncio
from pathlib import Path

import pytest
from tools.release.released import Release

import copycat
from copycat.collections import DistributedMap
from copycat.io.storage.storage import GITIGNORE


@pytest.mark.long
def test_an_earlier_release_opens_and_inspects_a_directory_with_a_gitignore(old: Release, tmp_path: Path) -> None:
    async def main() -> None:
        async with old.module("").open(str(tmp_path)) as cc:
            await (await cc.create("users", old.module("collections").DistributedMap[str, int])).put("ann", 41)
        (tmp_path / ".gitignore").write_bytes(GITIGNORE)  # a new directory's level would be too high
        async with old.module("").open(str(tmp_path)) as cc:
            assert await (await cc.get("users", old.module("collections").DistributedMap[str, int])).get("ann") == 41
        found = old.module("io.storage.inspection").inspect_directory(
            old.module("io.storage.disk").OsDisk(), str(tmp_path), in_use_by=None
        )
        assert ".gitignore" not in repr(found)
        async with copycat.open(tmp_path) as cc:
            assert await (await cc.get("users", DistributedMap[str, int])).get("ann") == 41

    asyncio.run(main())
    assert (tmp_path / ".gitignore").read_bytes() == GITIGNORE
