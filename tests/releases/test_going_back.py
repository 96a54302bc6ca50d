"""Whoever has upgraded a directory can go back within the first minutes: everything written meanwhile is there."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from tools.host_simulator.machine import DIRECTORY, SharedMachine, simulate_machine
from tools.release.keep import PROGRAM, ReleaseArchive, run_python

from copycat.collections import DistributedMap
from copycat.testing.simulator.disk import FaultyDisk
from tests.releases.program import Tally, read, serializer
from tests.releases.released import released

pytestmark = pytest.mark.simulation

PROCESSES = "abcdef"
EACH_S = 13.0  # the interest of a minute is paid in the midst of it, not at the end


def load(disk: FaultyDisk, directory: Path) -> None:
    """Put real files onto a simulated disk."""
    disk.make_directory(DIRECTORY)
    for path in directory.iterdir():
        disk.open(f"{DIRECTORY}/{path.name}", create=True).write_at(0, path.read_bytes())


def save(disk: FaultyDisk, directory: Path) -> None:
    """Write them out again, as they are now."""
    directory.mkdir()
    for name in disk.list(DIRECTORY):
        directory.joinpath(name).write_bytes(disk.contents(f"{DIRECTORY}/{name}"))


@pytest.mark.long
def test_after_a_minute_in_which_processes_took_over_the_earlier_release_opens_the_directory(
    kept: ReleaseArchive, tmp_path: Path
) -> None:
    """Each takeover is a start of the member, and no sign that somebody is satisfied with the release."""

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
    assert json.loads(run_python(released(kept.commit), tmp_path, str(PROGRAM), "read", str(tmp_path))) == found
