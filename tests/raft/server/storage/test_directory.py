"""Tests that a starting member loads a large state on a thread, so that the program's event loop keeps running."""

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest

import copycat
from copycat.collections import DistributedMap
from copycat.raft.server import server
from copycat.raft.server.storage import directory as beginning


@pytest.fixture
async def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory with a snapshot, which counts as large."""
    async with copycat.open(tmp_path / "data") as cc:
        await (await cc.create("users", DistributedMap[str, int])).put("ann", 41)
        await cc.backup(tmp_path / "taken.backup")
    monkeypatch.setattr(server, "LARGE_STATE_BYTES", 1)
    return tmp_path / "data"


class Reader:
    """Reads when it may, and knows on which thread."""

    def __init__(self) -> None:
        self.threads: list[threading.Thread] = []
        self.began, self.may = threading.Event(), threading.Event()

    def __call__(self, *arguments: Any) -> beginning.InitialState:
        self.threads.append(threading.current_thread())
        self.began.set()
        self.may.wait(10)
        return beginning.load_initial_state(*arguments)


@pytest.fixture
def reader(monkeypatch: pytest.MonkeyPatch) -> Reader:
    reader = Reader()
    monkeypatch.setattr(server, "load_initial_state", reader)
    return reader


@pytest.mark.long
async def test_event_loop_keeps_running_while_large_state_is_loaded(data: Path, reader: Reader) -> None:
    asyncio.get_running_loop().call_soon(reader.may.set)  # never called, if the loop waited
    async with copycat.open(data) as cc:
        assert await (await cc.create("users", DistributedMap[str, int])).get("ann") == 41

    assert threading.current_thread() not in reader.threads


@pytest.mark.slow
async def test_cancelled_open_releases_the_data_directory(data: Path, reader: Reader) -> None:
    opening = asyncio.create_task(copycat.open(data).__aenter__())
    await asyncio.to_thread(reader.began.wait)
    opening.cancel()
    reader.may.set()
    with pytest.raises(asyncio.CancelledError):
        await opening

    async with copycat.open(data) as cc:
        assert await (await cc.create("users", DistributedMap[str, int])).get("ann") == 41


async def test_open_fails_if_state_cannot_be_read(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: Any) -> None:
        raise ValueError("unreadable")

    monkeypatch.setattr(server, "load_initial_state", fail)
    with pytest.raises(ValueError, match="unreadable"):
        async with copycat.open(data):
            pass
