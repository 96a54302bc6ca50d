"""Tests that `locks` and `release` name the keys of a lock table, and that listings take a directory as an argument."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

import copycat
from copycat.cli.main import main
from copycat.coordination import DistributedLocks, DistributedQueue
from copycat.coordination.wait_queue import LISTED_REQUESTS_MAX
from copycat.handle import Copycat

Run = Callable[..., Awaitable[str]]

pytestmark = pytest.mark.long


@pytest.fixture
async def cc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Copycat]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("COPYCAT_MEMBERS", raising=False)
    async with copycat.open(tmp_path / "data", shared=True) as opened:
        yield opened


@pytest.fixture
def run(capfd: pytest.CaptureFixture[str]) -> Run:
    async def call(*arguments: str) -> str:
        assert await asyncio.to_thread(main, arguments) == 0
        return capfd.readouterr().out

    return call


async def test_locks_lists_the_awaited_key_first_and_release_finds_its_token(cc: Copycat, run: Run) -> None:
    orders = await cc.create("orders", DistributedLocks)
    await asyncio.gather(orders.lock("a\nb"), *(orders.lock(number) for number in range(LISTED_REQUESTS_MAX)))
    token = await orders.lock(4711)
    waiting = orders.lock(4711)
    assert await orders.try_lock(4711) is None  # which comes after that

    _, first, second, *others, last = (await run("locks", "data")).splitlines()
    assert first.startswith("orders[4711] ")
    assert f"token {token} " in first
    assert second.startswith('"orders[a\\nb]" ')
    assert (len(others), last.split()) == (LISTED_REQUESTS_MAX - 2, ["orders", "lock-table", "2", "more"])
    listed = json.loads(await run("locks", "data", "--json"))
    assert [each["key"] for each in (*listed["holders"][:2], *listed["line"])] == [4711, "a\nb", 4711]
    assert f"'orders', key 4711, token {token}," in await run("release", "data", "orders", str(token))
    waiting.cancel()


async def test_first_argument_is_the_directory_unless_members_is_set(cc: Copycat, run: Run) -> None:
    await cc.create("orders", DistributedLocks)
    await cc.create("database", DistributedLocks)
    await cc.create("mail", DistributedQueue)

    for command in ("locks", "resources"):
        for arguments, paths in {
            ("data",): {"database", "orders"},
            ("data", "or"): {"orders"},
            ("data", "--members", "data"): {"database"},
        }.items():
            lines = (await run(command, *arguments, "--json")).splitlines()
            assert {json.loads(line)["path"] for line in lines} - {"mail"} == paths
    assert "waiting: 0" in await run("queue", "data", "mail")
