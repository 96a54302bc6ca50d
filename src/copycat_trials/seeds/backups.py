"""Takes backups of a simulated cluster while faults occur, and checks each one."""

import asyncio
from collections.abc import Callable

from copycat.errors import CopycatError, CorruptionError, InvariantError, SnapshotError, check
from copycat.io.storage.snapshot_file import open_snapshot
from copycat.raft.client.backup import fetch_backup
from copycat.raft.machine.snapshot import restore
from copycat.raft.protocol.wire import decode_chunks
from copycat.raft.server.control import ServerControl
from copycat.testing.simulator.cluster import SimulatedCluster
from copycat.testing.simulator.disk import FaultyDisk
from copycat.testing.simulator.loop import Host
from copycat.testing.simulator.network import ADMIN_CERTIFICATE

BACKUP_HOST_NAME = "backups"  # no fault kills this host
BACKUP_PATH = f"{BACKUP_HOST_NAME}/latest.backup"
BACKUP_TIMEOUT_SECONDS = 3.0


def start_backups(cluster: SimulatedCluster, interval: float) -> "asyncio.Task[None]":
    """Take a backup about every `interval` seconds, until the returned task is cancelled."""
    host = Host(cluster.loop, BACKUP_HOST_NAME)
    return host.start(_take_backups(cluster, host, interval))


async def _take_backups(cluster: SimulatedCluster, host: Host, interval: float) -> None:
    transport = cluster.network.transport(host, ADMIN_CERTIFICATE)
    disk = FaultyDisk()
    disk.make_directory(BACKUP_HOST_NAME)
    while True:
        await asyncio.sleep(cluster.streams[BACKUP_HOST_NAME].uniform(0, 2 * interval))
        addresses = [str(member.address) for member in cluster.membership.members]
        acknowledged = cluster.invariants.reads.acknowledged_index
        try:
            await fetch_backup(
                transport,
                addresses,
                BACKUP_PATH,
                force=True,
                timeout=BACKUP_TIMEOUT_SECONDS,
                disk=disk,
                run_job=_run_inline,
            )
            _check_backup(cluster, disk, acknowledged)
        except (CorruptionError, InvariantError, SnapshotError) as error:
            cluster.problems.append(f"at {cluster.now:.3f} s, a backup: {type(error).__name__}: {error}")
        except CopycatError:
            continue  # there is no leader, or its disk is full


async def _run_inline(job: Callable[[], object]) -> None:
    job()


def _check_backup(cluster: SimulatedCluster, disk: FaultyDisk, acknowledged: int) -> None:
    """Check that the backup has every acknowledged entry, and restores to the state that the leader had."""
    file = open_snapshot(disk, BACKUP_PATH)
    check(file.header.index >= acknowledged, "27: a backup lacks acknowledged entries", file.header.index, acknowledged)
    server = cluster.nodes[cluster.leader()].server
    if server is not None and server.driver is not None and server.driver.raft.is_leader:
        executor = ServerControl(server).make_executor()  # a leader knows every feature level that is in force
        restore(executor, decode_chunks(file.chunks()))
        cluster.invariants.compare_state("a backup", executor)
        cluster.invariants.marks.reach("a backup was restored")
