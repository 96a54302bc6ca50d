"""Tests of the warnings and errors about a class that only some processes of a shared directory have."""

import asyncio
import os
import sys
from collections.abc import Coroutine
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from tools.host_simulator.machine import SameLoopRunner, SharedMachine, simulate_machine

import copycat
from copycat.collections import DistributedMap
from copycat.errors import NoLeaderError, QueryTimeoutError, UnknownResourceTypeError
from copycat.io.storage.snapshot_file import SnapshotFile
from copycat.shared.takeover import CLASS_DIGESTS_MAX, ServingPriority, TakeoverPolicy, lacks_class
from copycat.testing.processes import free_ports
from copycat.util.gate import close_descriptor
from tests.support.machines import Counter


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[list[str]]:
    return [vars(each)["processes"] for each in caplog.records if "class 'test.counter', which other" in each.message]


async def create_counter(machine: SharedMachine, name: str, path: str = "counter") -> None:
    await machine.run_on(name, machine.clients[name].create(path, Counter))


@pytest.mark.parametrize("neighbour", ["lacks it", "has it", "was killed", "has closed"])
def test_creator_is_warned_once_of_live_processes_without_the_class(
    neighbour: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(machine: SharedMachine) -> None:
        await machine.client("service", resources=[Counter] if neighbour == "has it" else [])
        await machine.client("script", resources=[Counter])
        if neighbour == "was killed":
            machine.kill("service")
        elif neighbour == "has closed":
            await machine.close("service")
        await asyncio.sleep(1)
        await machine.run_on("script", machine.clients["script"].create("numbers", DistributedMap))
        assert warnings_in(caplog) == []
        await create_counter(machine, "script")
        await create_counter(machine, "script", "another")

    simulate_machine(scenario)

    assert warnings_in(caplog) == ([["service"]] if neighbour == "lacks it" else [])


def test_creator_is_not_warned_while_a_dedicated_server_has_the_class(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(machine: SharedMachine) -> None:
        await machine.client("server", resources=[Counter], priority=ServingPriority.SERVER)
        await machine.client("service", resources=[])
        await machine.client("script", resources=[Counter])
        await create_counter(machine, "script")

    simulate_machine(scenario)

    assert warnings_in(caplog) == []


def test_list_of_classes_that_is_cut_off_never_denies_a_class() -> None:
    names = [f"shop.class{number}" for number in range(2 * CLASS_DIGESTS_MAX)]
    disk: Any = None
    listed = TakeoverPolicy(disk, "data", names, now=float).listed_class_digests

    assert not any(lacks_class(listed, name) for name in names)
    assert any(lacks_class(listed, f"other.{name}") for name in names)


def test_calls_name_the_missing_class_until_a_process_with_it_serves(monkeypatch: pytest.MonkeyPatch) -> None:
    run = SameLoopRunner.run

    async def load_slowly(runner: SameLoopRunner, work: Coroutine[Any, Any, Any]) -> Any:
        await asyncio.sleep(3)  # longer than a dial waits
        return await run(runner, work)

    async def scenario(machine: SharedMachine) -> None:
        service = await machine.client("service", resources=[])
        hits = await machine.run_on("service", service.create("hits", DistributedMap[str, int]))
        await machine.client("script", resources=[Counter])
        await create_counter(machine, "script")

        async def fail_repeatedly() -> None:
            message = r"cannot serve data: .* 'test\.counter' .* copycat server --data data --shared --resources"
            for _ in range(6):
                with pytest.raises(NoLeaderError, match=message):
                    await hits.put("page", 1, timeout=1)
                with pytest.raises(QueryTimeoutError, match=message):
                    await hits.get("page", timeout=1)

        async def put(timeout: float) -> None:
            await hits.put("page", 2, timeout=timeout)

        with monkeypatch.context() as patch:
            patch.setattr(SameLoopRunner, "run", load_slowly)
            await machine.close("script")
            await asyncio.sleep(5)
            await machine.run_on("service", fail_repeatedly())
        waiting = machine.run_on("service", put(60))
        await machine.client("again", resources=[Counter])
        await waiting
        assert not service._missing_classes.explain_outage()

    simulate_machine(scenario)


async def test_refused_creation_in_a_cluster_names_the_serving_process(tmp_path: Path) -> None:
    members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("ab", free_ports(2), strict=True))
    async with AsyncExitStack() as stack:

        async def start(name: str, *resources: Any) -> Any:
            cc = copycat.open(tmp_path / name, shared=True, id=name, members=members, resources=resources)
            return await stack.enter_async_context(cc)

        service, capable = await asyncio.gather(start("a"), start("b", Counter))
        shop = await start("a", Counter)

        with pytest.raises(UnknownResourceTypeError) as caught:
            await shop.create("counter", Counter)
        assert f"{service.serving_process}, serves {tmp_path / 'a'} without the class" in str(caught.value)
        with pytest.raises(UnknownResourceTypeError, match="the serving process of another host may lack it"):
            await capable.create("counter", Counter)


async def test_error_about_a_missing_class_keeps_no_snapshot_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with copycat.open(tmp_path, shared=True, resources=[Counter]) as cc:
        await cc.create("counter", Counter)
        await cc.server.take_snapshot()  # type: ignore[attr-defined]
    readers = []
    chunks = SnapshotFile.chunks

    def record(file: SnapshotFile) -> Any:
        readers.append(chunks(file))
        return readers[-1]

    monkeypatch.setattr(SnapshotFile, "chunks", record)

    with pytest.raises(UnknownResourceTypeError):
        await copycat.open(tmp_path, shared=True).open()

    assert readers
    assert not any(each.gi_suspended for each in readers)


def test_descriptor_can_be_closed_after_the_modules_are_unloaded(monkeypatch: pytest.MonkeyPatch) -> None:
    reader, writer = os.pipe()
    with monkeypatch.context() as patch:
        patch.delitem(sys.modules, "os")
        close_descriptor(writer)

    assert os.read(reader, 1) == b""
    close_descriptor(reader)
