"""Data directories, and the results of repairing them."""

from pathlib import Path

from copycat.io.serializer import Serializer
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.inspection import Inspection, inspect_directory
from copycat.io.storage.snapshots import BackupFile
from copycat.io.storage.storage import ReadOnlyDisk
from copycat.raft.machine.single import SingleMachine
from copycat.raft.offline.repair import RepairPlan, plan_repair, write_backup
from copycat.raft.offline.restore import read_backup
from copycat.raft.protocol.state_machine import StateMachine
from copycat.raft.server.machines import MakeMachines
from tests.support.loop_cluster import LoopCluster, Notebook, add


def machines(kind: type[StateMachine] = Notebook) -> MakeMachines:
    return lambda context, codec: SingleMachine(kind(), context, codec)


def inspect_members(directory: Path, *names: str) -> list[Inspection]:
    return [inspect_directory(ReadOnlyDisk(), str(directory / name)) for name in names]


def repair_plan_of(directory: Path, *names: str) -> RepairPlan:
    return plan_repair(ReadOnlyDisk(), inspect_members(directory, *names))


def state_after_repair(salvage: RepairPlan, path: Path) -> Notebook:
    """The state in the backup that is written."""
    target = BackupFile(OsDisk(), str(path), force=False)
    file = write_backup(ReadOnlyDisk(), salvage, machines(), Serializer(), target)
    assert file.header.index == salvage.best_candidate.log_end.index
    restored = read_backup(OsDisk(), str(path), machines(), Serializer(), 0)
    machine = restored.executor.machines.hosts[0].machine
    assert isinstance(machine, Notebook)
    return machine


async def write_directories(directory: Path, size: int = 3, count: int = 10) -> None:
    """Directories of members that held the same when they stopped."""
    async with LoopCluster(size, directory) as cluster:
        client = await cluster.client()
        for number in range(1, count + 1):
            assert await add(client, 1) == number
        await cluster.level()
