"""A directory can be downgraded in the first minutes after an upgrade, and keeps everything written meanwhile."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from tools.host_simulator.machine import DIRECTORY, SharedMachine, simulate_machine
from tools.release.commits import COMMITS, PREVIOUS_COMMIT
from tools.release.keep import PROGRAM, ReleaseArchive, read_without_downtime
from tools.release.released import released

from copycat.collections import DistributedMap
from copycat.testing.simulator.disk import FaultyDisk
from tests.releases.program import Tally, read, serializer

pytestmark = pytest.mark.simulation

PROCESSES = "abcdef"
EACH_S = 13.0  # so that the one-minute interest timer fires during a process's turn, not at its end


def load(disk: FaultyDisk, directory: Path) -> None:
    """Copy real files to a simulated disk."""
    disk.make_directory(DIRECTORY)
    for path in directory.iterdir():
        disk.open(f"{DIRECTORY}/{path.name}", create=True).write_at(0, path.read_bytes())


def save(disk: FaultyDisk, directory: Path) -> None:
    """Copy the files of a simulated disk to a real directory."""
    directory.mkdir()
    for name in disk.list(DIRECTORY):
        directory.joinpath(name).write_bytes(disk.contents(f"{DIRECTORY}/{name}"))


@pytest.mark.long
@pytest.mark.parametrize("kept", [PREVIOUS_COMMIT], indirect=True, ids=COMMITS.get)
def test_previous_release_opens_directory_after_a_minute_of_takeovers(kept: ReleaseArchive, tmp_path: Path) -> None:
    """A takeover restarts the member, but must not count as the operator's acceptance of the new release."""

    async def work(machine: SharedMachine) -> dict[str, Any]:
        load(machine.disk, kept.directory / "alone")
        for number, name in enumerate(PROCESSES):
            cc = await machine.client(name, serializer=serializer())
            await (await cc.create("since", DistributedMap[str, int])).put(name, number)
            await asyncio.sleep(EACH_S)
            assert cc.holds
            if name != PROCESSES[-1]:
                machine.kill(name)
        found = await read(cc)
        await machine.close(name)
        save(machine.disk, tmp_path / "alone")
        return found

    found = simulate_machine(work, resources=[Tally])

    assert found["paths"] == sorted([*kept.expected["alone"]["paths"], "since"])
    assert read_without_downtime(released(kept.commit), PROGRAM, tmp_path) == found
