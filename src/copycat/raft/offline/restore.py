"""Restores a backup as the beginning of a new cluster, with the same state, and nothing else from the old cluster.

Everything that could be confused is different: the cluster id, which is computed when the cluster forms, the
incarnations of the members, and the indices, which also are fencing tokens, versions and session ids. The indices
continue above all that the old cluster can have used: see `Gap`.

The first release restored members without that gap. They could elect a leader in an early term, and commit what the
logs of the others would replace. Their state stands at another index, so members restored by the two releases do not
form a cluster.

The same backup, restored with the same classes, gives the same state on every member, to the byte. The members compare
its digest before they form a cluster.

Source: protocol §8.8.
"""

import random
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

import msgspec

from copycat.errors import ConfigurationError, CopycatError, CorruptionError, StorageError
from copycat.io.storage.base import LogBase
from copycat.io.storage.disk import Disk
from copycat.io.storage.metadata import Levels, Metadata, read_copies
from copycat.io.storage.record import Block, encode_record
from copycat.io.storage.segment import SEGMENT_HEADER_BYTES, Segment, SegmentHeader
from copycat.io.storage.snapshot_file import SnapshotHeader, open_snapshot
from copycat.io.storage.storage import GITIGNORE_FILE, LOCK_FILE, Storage, explain
from copycat.raft.machine.executor import LogExecutor
from copycat.raft.machine.snapshot import capture, restore
from copycat.raft.protocol.entries import BlockKind, ItemKind, pack_item
from copycat.raft.protocol.members import Configuration, Member
from copycat.raft.protocol.operations import ValueCodec
from copycat.raft.protocol.wire import decode_chunks, encode_chunks
from copycat.raft.server.directory import digest_of
from copycat.raft.server.machines import MakeMachines, new_executor

METADATA = "metadata-"
OUR_FILES = (METADATA, "copycat-")
NO_DATA = (LOCK_FILE, GITIGNORE_FILE)  # `rm data/*` leaves the latter

INDICES_A_MS: Final = 1000
PIECES_MS: Final = (4_000_000, 20_000, 100, 1)  # the largest has less than 2**32 indices, which a block can count
TERMS: Final = sum(larger // size for larger, size in pairwise(PIECES_MS))
FIRST_MS: Final = 1_767_225_600_000  # the year 2026 begins: no release was there
DAY_MS: Final = 86_400_000
DAYS_MAX: Final = 100 * 366  # a clock that is further ahead is wrong


@dataclass(frozen=True, slots=True, kw_only=True)
class Gap:
    """The indices that a restored cluster leaves out, so that none is used twice: their records, and the last of them.

    Fencing tokens, versions and session ids are indices. The cluster that was backed up may have gone on, and the same
    backup may have been restored before, into a cluster that this one does not know. All of them share the time. No
    cluster makes a million entries a second, and the first one began in 2026. So a restored member begins at a million
    for each second since then: above every index handed out so far, and below those of members restored later.

    The state itself stands where, by that measure, the last entry of the backup was written: at the same index on every
    member. The rest of the way is made of entries that do nothing, in each member's log, which every release can read.
    Members are restored at different moments, so their logs end at different places, and the log of the first leader
    counts. Raft's rule holds for these logs, too: where two have an entry of the same index and term, they are equal up
    to there. For that the time is cut into pieces, each size as often as it fits: blocks of the largest size, which
    all logs have in common, in one term; then one block of each smaller size, in a term that says how many there are
    in it. Elections begin with the terms above.

    Attributes:
        term: the highest before any election.
        is_unsure: the clock is behind the backup, so it is not known how much has passed, and indices may come again
            that another restored cluster has used.
    """

    records: bytes
    last_index: int
    term: int
    is_unsure: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Restored:
    """The state of a backup, as a new cluster begins with it. `backup` is the header of the file.

    Attributes:
        base: where the state stands.
        gap: the indices after it that are left out.
    """

    backup: SnapshotHeader
    base: LogBase
    gap: Gap
    digest: bytes
    executor: LogExecutor


def read_backup(
    disk: Disk,
    path: str,
    make_machines: MakeMachines,
    codec: ValueCodec,
    now_ms: int,
    *,
    without_permissions: bool = False,
) -> Restored:
    """Verify all of a backup, and make its state that of a new cluster. Nothing is written.

    Raises: CorruptionError, saying where it is damaged; what halts a member: a missing type, a state that cannot be
    restored; StorageError if it cannot be read.

    Args:
        now_ms: the wall clock's.
        without_permissions: they are off in the new cluster, whatever they were.
    """
    try:
        file = open_snapshot(disk, path)
        file.verify()
        executor = new_executor(make_machines, codec)
        restore(executor, decode_chunks(file.chunks()))
    except CorruptionError as error:
        raise CorruptionError(
            f"{error}. The backup cannot be restored, and nothing was written: use another"
        ) from error
    except CopycatError:
        raise
    except OSError as error:
        raise StorageError(f"{path} cannot be read: {error.strerror or error}") from error
    header = file.header
    executor.restart_as_new_cluster(index_of_state(header.index, executor.context.wall_ms))
    if without_permissions and executor.access.is_used:
        executor.access.open_to_all()
    base = LogBase(executor.applied_index, header.term, header.chain, executor.context.time)
    digest = digest_of(base, encode_chunks(capture(executor)))
    return Restored(backup=header, base=base, gap=gap_behind(base, now_ms), digest=digest, executor=executor)


def write_directory(
    storage: Storage, restored: Restored, member: Member, members: Sequence[Member], random: random.Random
) -> None:
    """Make a new data directory for `member`, one of `members`, that begins with this state; durable when it returns.

    Raises: as `require_free`, and DirectoryInUseError, and leaves it as it was; StorageError, and leaves nothing in it.
    """
    storage.lock()
    try:
        require_free(storage, restored)
        try:
            _clear(storage)
            _write(storage, restored, member, members, random)
        except BaseException as error:
            _clear(storage)
            if isinstance(error, OSError) and not isinstance(error, CopycatError):
                raise explain(storage.directory, error) from error
            raise
    finally:
        storage.close()


def require_free(storage: Storage, restored: Restored) -> None:
    """Raises ConfigurationError if there is anything in the directory, but for what the same backup was restored to,
    whole or half, and no cluster was formed with: then restoring it again loses nothing.
    """
    disk = storage.disk
    directory = storage.directory
    try:
        there = [name for name in disk.list(directory) if name not in NO_DATA] if disk.exists(directory) else []
        copies = read_copies(disk, directory).values() if there else []
    except OSError as error:
        raise explain(directory, error) from error
    is_ours = all(name.startswith(OUR_FILES) for name in there)
    is_unused = any(copies) and all(
        copy is None or (copy.begins_with == restored.digest and not copy.cluster_id) for copy in copies
    )
    if there and not (is_ours and (is_unused or all(name.startswith(METADATA) for name in there))):
        raise ConfigurationError(
            f"{directory} is not empty, it holds {there[0]}: restore into a new directory; nothing was written"
        )


def _clear(storage: Storage) -> None:
    """Remove what was restored; the metadata last, because it says what the rest is."""
    disk = storage.disk
    directory = storage.directory
    names = [name for name in disk.list(directory) if name not in NO_DATA]
    for name in sorted(names, key=lambda name: name.startswith(METADATA)):
        disk.remove(f"{directory}/{name}")


def _write(
    storage: Storage, restored: Restored, member: Member, members: Sequence[Member], random: random.Random
) -> None:
    disk = storage.disk
    directory = storage.directory
    base = restored.base
    gap = restored.gap
    incarnation = random.getrandbits(128).to_bytes(16, "big")
    keeper = storage.open_metadata()
    keeper.load()
    in_force = restored.executor.context.levels
    levels = Levels(in_force) if in_force else msgspec.UNSET
    keeper.save(Metadata(gap.term, "", member.id, incarnation, begins_with=restored.digest, levels=levels))
    header = SegmentHeader(
        generation=1,
        first_index=base.index + 1,
        previous_term=base.term,
        chain=base.chain,
        synced_index=gap.last_index,
        previous_time=base.time,
        voids_older=True,
    )
    segment = Segment(disk, directory, "copycat", header, SEGMENT_HEADER_BYTES)
    segment.create(gap.records)
    segment.close()
    configuration = Configuration(cluster_id=b"", members=[str(each) for each in members])
    writer = storage.open_snapshots().begin(
        SnapshotHeader(
            index=base.index,
            term=base.term,
            chain=base.chain,
            time=base.time,
            cluster_id=b"",
            configuration=configuration.encode(),
            configuration_index=0,
        )
    )
    for chunk in encode_chunks(capture(restored.executor)):
        writer.write(chunk)
    writer.finish()


def index_of_state(last_index: int, written_ms: int) -> int:
    """Return the index at which the state of a backup goes on whose last entry was written at `written_ms` by the wall
    clock."""
    since_ms = min(max(written_ms - FIRST_MS, 0), DAYS_MAX * DAY_MS)
    return max(last_index, since_ms * INDICES_A_MS) + 1


def gap_behind(base: LogBase, now_ms: int) -> Gap:
    """Return the gap that follows `base`, the state of a backup, in the log of a member that is restored now.

    Raises: ConfigurationError for a clock that cannot be right.
    """
    if (days := (now_ms - FIRST_MS) // DAY_MS) > DAYS_MAX:
        raise ConfigurationError(f"the clock of this host is {days // 366} years ahead: set it, and restore again")
    passed_ms = now_ms - FIRST_MS - base.index // INDICES_A_MS
    is_unsure = passed_ms <= 0
    index = base.index
    chain = base.chain
    records = list[bytes]()
    for piece_ms, term in _pieces(PIECES_MS[1] if is_unsure else passed_ms):
        count = piece_ms * INDICES_A_MS
        wall_ms = FIRST_MS + (index + count) // INDICES_A_MS
        body = pack_item(ItemKind.TICK, 0, 0, 0, count, b"")
        before, chain = chain, zlib.crc32(body, chain)
        block = Block(index + 1, count, base.term + term, BlockKind.ITEMS, base.time, wall_ms, before, chain, body)
        records.append(encode_record(block, base.index))
        index += count
    return Gap(records=b"".join(records), last_index=index, term=base.term + TERMS, is_unsure=is_unsure)


def _pieces(passed_ms: int) -> Iterator[tuple[int, int]]:
    """The time of each block, and its term after that of the backup."""
    blocks, rest = divmod(passed_ms, PIECES_MS[0])
    yield from [(PIECES_MS[0], 0)] * blocks
    term = 0
    for larger, size in pairwise(PIECES_MS):
        count, rest = divmod(rest, size)
        if count:
            yield count * size, term + count
        term += larger // size
