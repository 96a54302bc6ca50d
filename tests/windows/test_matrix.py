"""Tests of each place for data on Windows, with the blocking API and with asyncio on both kinds of event loop."""

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import copycat
from copycat import blocking
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.testing.processes import free_ports
from tests.support.certificates import Certificates
from tests.windows.programs import Program

pytestmark = pytest.mark.windows

LOOPS = {"proactor": asyncio.ProactorEventLoop, "selector": asyncio.SelectorEventLoop}
OPTIONS: dict[str, Any] = {"session_timeout": 600, "timeout": 100}
LARGE = b"\r\n\x1a\0" * 100_000  # needs several reads

SERVING = """
import os, sys, time
from copycat import blocking
cc = blocking.open(sys.argv[1], shared=True, session_timeout=600, timeout=100)
cc.create("lock", blocking.DistributedLock).lock()
print("serving", os.getpid(), flush=True)
time.sleep(600)
"""


def visit_blocking(target: tuple[Any, ...], disturb: Callable[[], object], **options: Any) -> int:
    with blocking.open(*target, **OPTIONS, **options) as cc:
        stored = cc.create("stored", blocking.DistributedMap)
        stored.put("visits", stored.get("visits", 0) + 1)
        stored.put("large", LARGE)
        disturb()
        with cc.create("lock", blocking.DistributedLock).hold():
            assert stored.get("large") == LARGE
            return stored.get("visits")


async def visit_on_loop(target: tuple[Any, ...], disturb: Callable[[], object], **options: Any) -> int:
    async with copycat.open(*target, **OPTIONS, **options) as cc:
        stored = await cc.create("stored", DistributedMap)
        await stored.put("visits", await stored.get("visits", 0) + 1)
        await stored.put("large", LARGE)
        await asyncio.to_thread(disturb)
        async with (await cc.create("lock", DistributedLock)).hold():
            assert await stored.get("large") == LARGE
            return await stored.get("visits")


@pytest.fixture(params=["blocking", *LOOPS])
def visit(request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture) -> Iterator[Callable[..., int]]:
    """A function that opens a place, writes, calls `disturb`, takes a lock, reads, and returns the number of visits."""

    def visit(*target: Any, disturb: Callable[[], object] = int, **options: Any) -> int:
        if request.param == "blocking":
            return visit_blocking(target, disturb, **options)
        with asyncio.Runner(loop_factory=LOOPS[request.param]) as runner:
            return runner.run(visit_on_loop(target, disturb, **options))

    yield visit
    assert [record.getMessage() for record in caplog.get_records("call") if record.name == "asyncio"] == []


def test_memory_starts_empty_each_time(visit: Callable[..., int]) -> None:
    assert [visit(), visit()] == [1, 1]


def test_directory_keeps_its_data(visit: Callable[..., int], tmp_path: Path) -> None:
    assert [visit(tmp_path / "data"), visit(str(tmp_path / "data"))] == [1, 2]


def test_shared_directory_is_taken_over_with_the_lock_of_a_killed_process(
    visit: Callable[..., int], tmp_path: Path
) -> None:
    with Program("-c", SERVING, tmp_path) as serving:
        process_id = int(serving.wait_for_line(lambda line: line.startswith("serving ")).split()[1])
        assert visit(tmp_path, shared=True, disturb=lambda: serving.kill(process_id)) == 1
    assert visit(tmp_path) == 2


@pytest.mark.long
def test_resources_that_are_not_durable_survive_a_close_but_are_emptied_after_a_kill(tmp_path: Path) -> None:
    """Without a boot id, a kill cannot be told from a power cut, after which such a resource could be outdated."""
    with blocking.open(tmp_path, shared=True, **OPTIONS) as cc:
        cc.create("fast", blocking.DistributedMap, durable=False).put("key", "old")
    with Program("-c", SERVING, tmp_path) as serving:
        process_id = int(serving.wait_for_line(lambda line: line.startswith("serving ")).split()[1])
        with blocking.open(tmp_path, shared=True, **OPTIONS) as cc:
            fast = cc.get("fast", blocking.DistributedMap)
            assert fast.get("key") == "old"
            fast.put("key", "new")
            serving.kill(process_id)
            assert fast.get("key") is None


def test_client_of_servers_with_tls_continues_when_one_stops(visit: Callable[..., int], tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    addresses = {name: f"127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)}
    members = ",".join(f"{name}={address}" for name, address in addresses.items())
    with ExitStack() as stack, ThreadPoolExecutor(3) as threads:

        def start(name: str) -> blocking.Copycat:
            tls = certificates.member(name)
            return stack.enter_context(blocking.open(tmp_path / name, id=name, members=members, tls=tls, **OPTIONS))

        first, *_ = threads.map(start, addresses)
        url = f"copycat://{','.join(addresses.values())}"
        assert visit(url, tls=certificates.user("orders"), disturb=first.close) == 1
