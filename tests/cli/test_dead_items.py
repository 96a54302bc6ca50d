"""Tests of `copycat queue`: `--revive`, `--discard`, and long items."""

import asyncio
import json
from contextlib import suppress
from pathlib import Path

import pytest

import copycat
from copycat.cli.main import main
from copycat.coordination import DistributedQueue


@pytest.mark.long
async def test_queue_command_revives_and_discards_dead_items(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    async def run(*arguments: str) -> tuple[int, str]:
        status = await asyncio.to_thread(main, ["queue", "mail", *arguments, "--members", str(tmp_path)])
        return status, "".join(capfd.readouterr())

    async with copycat.open(tmp_path, shared=True) as cc:
        mail = await cc.create("mail", DistributedQueue[str])
        await mail.put_all(["ann", "bob", "cid", "dan"])
        with suppress(LookupError):
            async with mail.take_many(4, attempts=1):
                raise LookupError("no address")
        await mail.join()
        ann, bob, *_ = [str(each.id) async for each in mail.dead()]

        assert await run("--revive", ann) == (0, "revived: 1\n")
        assert json.loads((await run("--discard", bob, "--json"))[1]) == {"path": "mail", "discarded": 1}
        status, message = await run("--discard", ann)
        assert (status, "no item with the id" in message) == (1, True)
        assert (await run("--revive", "all", "--discard", "all"))[0] == 1
        assert await run("--revive", "all") == (0, "revived: 2\n")
        assert await run("--discard", "all") == (0, "discarded: 0\n")
        assert [(each.item, each.attempts) for each in await mail.waiting()] == [("ann", 0), ("cid", 0), ("dan", 0)]


@pytest.mark.slow
async def test_queue_command_shortens_items_and_delays_except_in_json(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    async def run(*arguments: str) -> list[str]:
        assert await asyncio.to_thread(main, ["queue", str(tmp_path), "mail", *arguments]) == 0
        return capfd.readouterr().out.splitlines()

    letter = "Dear Ann" * 200
    task = {"body": letter, "headers": {"task": "shop.send", "id": "a792"}, "properties": {"delivery_tag": "e147"}}
    async with copycat.open(tmp_path, shared=True) as cc:
        mail = await cc.create("mail", DistributedQueue[object])
        await mail.put(letter, delay=5 * 3600)
        await mail.put(task, delay=3 * 86400)

        lines = await run()
        assert max(map(len, lines)) < 140
        assert any("Dear Ann" in line and "..." in line and line.endswith("in 5.0 h") for line in lines)
        assert any(" shop.send[a792] " in line and line.endswith("in 3.0 d") for line in lines)
        assert [json.loads(line)["item"] for line in await run("--json")] == [letter, task]


@pytest.mark.parametrize("which", ["0", "", "every"])
def test_queue_command_refuses_an_invalid_id(which: str, capfd: pytest.CaptureFixture[str]) -> None:
    with suppress(SystemExit):
        main(["queue", "mail", "--discard", which])
    assert "expected the id of an item" in capfd.readouterr().err
