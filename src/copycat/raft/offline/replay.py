"""Rebuilds the configuration and the state at a given log index from a data directory.

This needs no server and modifies nothing. The state is rebuilt as at a server's startup: from the newest snapshot at or
before the index, and then from the log.

A single directory does not reveal which of its last entries were committed. A replay applies all of them, although a
leader could still overwrite the uncommitted ones.

Source: protocol §1.8, §8.4.
"""

from collections.abc import Iterator

from copycat.errors import LogError, ProtocolError
from copycat.io.storage.disk import Disk
from copycat.io.storage.inspection import Inspection, read_valid_blocks
from copycat.io.storage.record import Block
from copycat.io.storage.snapshot_file import SnapshotFile
from copycat.raft.machine.executor import LogExecutor
from copycat.raft.protocol.entries import BlockKind
from copycat.raft.protocol.members import Configuration, decode_configuration
from copycat.raft.protocol.value_codec import ValueCodec
from copycat.raft.server.machines import MakeMachines, new_executor
from copycat.raft.server.storage.directory import restore_from_file


def latest_configuration(disk: Disk, found: Inspection) -> tuple[Configuration | None, int]:
    """Return the newest cluster configuration in the directory's log, snapshot or metadata, and its log index.

    The index is 0 for the configuration with which the cluster formed. The configuration is None if the directory has
    none.
    """
    newest: tuple[Configuration | None, int] = None, 0
    for block in read_valid_blocks(disk, found, found.first_index):
        if block.kind != BlockKind.ITEMS:
            newest = _try_decode_configuration(block.body) or newest[0], block.first_index
    if newest[0] is not None:
        return newest
    file = found.newest_valid_snapshot
    if file is not None and (known := _try_decode_configuration(file.header.configuration)) is not None:
        return known, file.header.configuration_index
    metadata = found.metadata
    if metadata is not None and metadata.members:
        return Configuration(cluster_id=metadata.cluster_id, members=metadata.members), 0
    return None, 0


def replay(
    disk: Disk, found: Inspection, make_machines: MakeMachines, codec: ValueCodec, index: int | None = None
) -> LogExecutor:
    """Rebuild the state at log index `index`, and return an executor that holds it.

    Blocks are applied whole, so the state may be slightly past `index`: see `LogExecutor.applied_index`. Errors that
    would halt a member propagate, such as a missing state machine type or a state that cannot be restored.

    Args:
        index: The index to replay to. None means the end of the valid log.

    Raises:
        LogError: When the state at that index can no longer be rebuilt. The message lists the available indices.
    """
    wanted = found.last_index if index is None else index
    begin = _find_starting_snapshot(found, wanted)
    executor = new_executor(make_machines, codec)
    if begin is not None:
        restore_from_file(executor, begin)
    if executor.applied_index < wanted:
        for block in read_valid_blocks(disk, found, executor.applied_index + 1):
            executor.apply(block)
            executor.take_published()
            if executor.applied_index >= wanted:
                break
    if executor.applied_index < wanted:
        raise LogError(f"{found.path}: index {wanted} is not available; {describe_replayable_indices(found)}")
    return executor


def load_oldest_state(found: Inspection, make_machines: MakeMachines, codec: ValueCodec) -> LogExecutor:
    """Return an executor with the oldest state from which the valid log can be replayed to its end.

    Errors from restoring the state propagate, as in `replay`.

    Raises:
        LogError: When the directory has no such state.
    """
    executor = new_executor(make_machines, codec)
    if found.first_index > 1 or found.last_index < found.first_index:
        files = [each.file for each in found.snapshots if each.is_sound and each.index >= found.first_index - 1]
        if not files or files[0] is None:
            raise LogError(f"{found.path}: {describe_replayable_indices(found)}")
        restore_from_file(executor, files[0])
    return executor


def describe_replayable_indices(found: Inspection) -> str:
    """Describe the log indices at which a state can be rebuilt from this directory, for an error message."""
    intact_indices = sorted(report.index for report in found.snapshots if report.is_sound)
    starts = [
        each for each in ([0] if found.first_index == 1 else []) + intact_indices if each >= found.first_index - 1
    ]
    alone = [str(each) for each in intact_indices if not starts or each < starts[0]]
    ranges = [f"from {max(starts[0], 1)} to {max(found.last_index, *starts)}"] if starts and found.last_index else []
    if not alone and not ranges:
        return "the state cannot be rebuilt at any index: there is neither a valid snapshot nor a log from index 1"
    return f"the state can be rebuilt at these indices: {', '.join(alone + ranges)}"


def blocks_in_range(disk: Disk, found: Inspection, first: int, last: int | None) -> Iterator[Block]:
    """Yield the log blocks that contain the indices from `first` to `last`, or to the end if `last` is None.

    Raises:
        LogError: When the log does not contain `first`. The message states the range that it contains.
    """
    if found.last_index < found.first_index:
        raise LogError(f"{found.path}: the log holds no records: it begins after index {found.last_index}")
    if first < found.first_index or first > found.last_index:
        raise LogError(
            f"{found.path}: index {first} is not in the log, which holds {found.first_index} to {found.last_index}"
        )
    for block in read_valid_blocks(disk, found, first):
        if last is not None and block.first_index > last:
            return
        yield block


def _find_starting_snapshot(found: Inspection, wanted: int) -> SnapshotFile | None:
    """Return the newest valid snapshot from which the log can be replayed up to index `wanted`.

    The result is None if the replay can start from an empty state.
    """
    fitting = [
        report
        for report in found.snapshots
        if report.is_sound
        and report.index <= wanted
        and (report.index == wanted or report.index >= found.first_index - 1)
    ]
    if fitting:
        return fitting[-1].file
    if found.first_index > 1 or not 0 < wanted <= found.last_index:
        raise LogError(
            f"{found.path}: the state at index {wanted} cannot be rebuilt; {describe_replayable_indices(found)}"
        )
    return None


def _try_decode_configuration(configuration: bytes) -> Configuration | None:
    try:
        return decode_configuration(configuration)
    except ProtocolError:
        return None
