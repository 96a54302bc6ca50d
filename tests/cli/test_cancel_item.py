"""Tests of `copycat remove` on a queue, and of exporting a queue with the state of version 7."""

import asyncio
import json
from contextlib import suppress

import pytest

import copycat
from copycat.cli.main import main
from copycat.coordination import DistributedLock, DistributedQueue

pytestmark = pytest.mark.slow


async def test_remove_cancels_a_waiting_item_by_the_id_of_its_put(tmp_path, capfd):
    async def remove(*arguments):
        status = await asyncio.to_thread(main, ["remove", "mail", *arguments, "--members", str(tmp_path)])
        return status, "".join(capfd.readouterr())

    async with copycat.open(tmp_path, shared=True) as cc:
        mail = await cc.create("mail", DistributedQueue[str])
        for id_ in "order 7", "order 8", 7:
            await mail.put("reminder", id=id_, delay=3600)

        assert await remove("order 7") == (0, "order 7: cancelled\n")
        async with (await cc.create("lock", DistributedLock)).hold() as held:
            pass
        for arguments, message in [
            (["order 7"], "no waiting item"),
            (["7"], "add --key-json"),
            ([], "name the id"),
            (["order 8", "--guard", f"lock:{held.token}"], "lock"),
        ]:
            status, output = await remove(*arguments)
            assert status != 0
            assert message in output
        assert json.loads((await remove("7", "--key-json", "--json"))[1]) == {"id": 7}
        assert await mail.size() == 1


async def test_queue_with_a_backoff_and_a_delay_is_exported(tmp_path, capfd):
    async with copycat.open(tmp_path / "data") as cc:
        mail = await cc.create("mail", DistributedQueue[str])
        await mail.put("sent")
        await mail.put("refused", id="a")
        async with mail.take():
            with suppress(ConnectionError):
                async with mail.take():
                    raise ConnectionError

    assert await asyncio.to_thread(main, ["export", str(tmp_path / "data")]) == 0
    assert '"refused"' in capfd.readouterr().out
