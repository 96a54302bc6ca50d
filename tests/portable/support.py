"""Clusters without servers that are exported and imported: time stands still, so nothing else changes."""

from io import BytesIO

from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import (
    DistributedLeaderElection,
    DistributedLock,
    DistributedLocks,
    DistributedQueue,
    DistributedReadWriteLock,
    DistributedSemaphore,
    DistributedTopic,
)
from copycat.etcd.store import EtcdStore
from copycat.handle import Copycat
from copycat.portable.exporting import SnapshotExporter
from copycat.portable.lines import SORT_MEMORY_BYTES, ExternalSorter, encode_json
from copycat.raft.machine.snapshot import capture
from copycat.testing import Replicas, connect

SHIPPED = (
    DistributedMap,
    DistributedSet,
    DistributedCache,
    DistributedAtomicValue,
    DistributedCounter,
    DistributedLock,
    DistributedLocks,
    DistributedLeaderElection,
    DistributedTopic,
    DistributedSemaphore,
    DistributedReadWriteLock,
    DistributedQueue,
    EtcdStore,
)


async def cluster(*resources: object) -> tuple[Replicas, Copycat]:
    """A new one, with a session."""
    replicas = Replicas(*SHIPPED, *resources)
    return replicas, await connect(replicas)


def export(
    replicas: Replicas,
    *,
    names: tuple[str, ...] = (),
    types: tuple[str, ...] = (),
    memory_bytes: int = SORT_MEMORY_BYTES,
) -> list[bytes]:
    """The lines of an export of its state as it is."""
    records = list(capture(replicas.replicas[0].executor))
    with ExternalSorter(memory_bytes) as sorter:
        state = SnapshotExporter(lambda: iter(records), sorter, names, types)
        return [encode_json(state.header_line(b"")), *state.lines()]


def file_of(lines: list[bytes]) -> BytesIO:
    """A file of these lines."""
    return BytesIO(b"\n".join([*lines, b""]))
