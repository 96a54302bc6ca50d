"""A member's data directory: loading its contents at startup, and persisting its metadata.

A directory is *rolled back* if it has lost data that the member had acknowledged. The other members detect a rollback;
see the module `incoming`.

A directory can also be restored from a backup. All members of the restored cluster then start with the same state, at
the same log index. If the restore was interrupted, the member refuses to start.

Source: protocol §1, §2.1 to §2.5, §8.8.
"""

import asyncio
import gc
import logging
import random
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from hashlib import blake2b
from typing import Final, NamedTuple, TypeVar

import msgspec

from copycat.errors import (
    ConfigurationError,
    CopycatError,
    CorruptionError,
    DivergenceError,
    ForeignDirectoryError,
    InvariantError,
    SnapshotError,
)
from copycat.io.storage.base import LogBase
from copycat.io.storage.log import Log
from copycat.io.storage.memory import MemoryLog
from copycat.io.storage.metadata import ClockReading, Levels, Metadata, MetadataStoreProtocol, StoredLevelWait
from copycat.io.storage.record import COUNT_MAX, WIDE_COUNT_UNIT, Block
from copycat.io.storage.snapshot_file import SnapshotFile, SnapshotHeader
from copycat.io.storage.snapshots import Snapshots, find_newest_snapshot
from copycat.io.storage.storage import Storage, to_storage_error
from copycat.raft.core.config import RaftConfig
from copycat.raft.core.log_view import LogView
from copycat.raft.core.membership_log import Membership
from copycat.raft.core.raft import MEMBERSHIP_BLOCK_KINDS, Raft
from copycat.raft.machine.executor import LogExecutor
from copycat.raft.machine.skips import clock_index
from copycat.raft.machine.snapshot import restore
from copycat.raft.protocol.entries import (
    OWN_STARTS_MAX,
    Acknowledgement,
    BlockKind,
    MemberStart,
    append_to_start_history,
)
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, Level, unsupported_level_reason
from copycat.raft.protocol.members import STANDALONE_MEMBER, Configuration, Member, decode_configuration
from copycat.raft.protocol.messages import SnapshotId
from copycat.raft.protocol.wire import decode_chunks
from copycat.raft.server.identity import Identity
from copycat.raft.server.memory import MemoryMonitor, total_memory_bytes
from copycat.raft.server.storage.disk import DiskWorker
from copycat.raft.server.storage.durability import SyncPolicy
from copycat.raft.server.storage.start_check import (
    explain_failed_restore,
    has_edited_class,
    may_repeat_edited_calls,
    refuse_edited_calls,
    refuse_misreadings,
    rehearse_log,
)
from copycat.util.collector import mark_state_unused, paused_collector
from copycat.util.process import boot_id

_log = logging.getLogger(__name__)

_DEFAULT_LEADER_LEASE_MS = RaftConfig().lease_ms


class Directory:
    """A member's data directory with its metadata, log and snapshots. It is locked from `open` until `close`.

    Attributes:
        read_boot_id: Returns the id of the running kernel. Simulations replace it.
        sync_policy: Decides which blocks of the open log need no sync. It is None if every block needs one.
    """

    def __init__(self, storage: Storage, member: Member, members: Sequence[Member], random: random.Random) -> None:
        self._storage = storage
        self._member = member
        self._members = members
        self._random = random
        self._metadata_store: MetadataStoreProtocol | None = None
        self._metadata: Metadata | None = None
        self._was_formed_at_open = False
        self.stored_level_wait: StoredLevelWait | None = None  # what `open` has found, and removed from the disk
        self._lease_ms = 0  # the lease duration configured for this run
        self.read_boot_id = boot_id
        self.sync_policy: SyncPolicy | None = None

    @property
    def path(self) -> str:
        """The path of the data directory, for use in messages."""
        return str(self._storage.directory)

    @property
    def has_peers(self) -> bool:
        """Whether the stored cluster has other members."""
        metadata = self._require_metadata()
        return len(metadata.members) + len(metadata.passive) > 1

    def open(self) -> Identity:
        """Lock the directory, increment the start counter in its metadata, and return the member's stored identity.

        A new directory is assigned a random id, called its incarnation.

        Raises:
            DirectoryInUseError: When another server has locked the directory.
            ForeignDirectoryError: When the directory belongs to another member.
            CorruptionError: When the metadata, or the state restored from a backup, is corrupt.
            StorageError: When the directory cannot be read or written.
            ConfigurationError: When the directory was restored from a backup for a different member list.
        """
        self._storage.lock()
        self._metadata_store = store = self._storage.open_metadata()
        try:
            metadata = store.load()
            if metadata is None:
                metadata = Metadata(0, "", self._member.id, self._random.getrandbits(128).to_bytes(16, "big"))
            elif metadata.member_id != self._member.id:
                raise ForeignDirectoryError(
                    f"{self._storage.directory} belongs to member {metadata.member_id!r}, not to {self._member.id!r}: "
                    "give each member a directory of its own"
                )
            self.stored_level_wait = metadata.level_wait or None
            self._metadata = metadata = store.save(_with_new_process_start(metadata, self._random))
        except OSError as error:
            raise to_storage_error(self._storage.directory, error) from error
        self._was_formed_at_open = bool(metadata.members)
        identity = identity_from_metadata(
            metadata, self._member, self._merge_stored_and_given_members(metadata), self._members
        )
        if metadata.begins_with and not metadata.cluster_id:
            identity.refused_until = require_restored_state(self._storage, metadata, self._members).refused_until
        return identity

    def _merge_stored_and_given_members(self, metadata: Metadata) -> list[Member]:
        """Return the member list to start with, and log the addresses that the startup arguments change.

        Once the cluster has formed, the stored list decides who the members are. The startup arguments override only
        their addresses.
        """
        if not metadata.members:
            return list(self._members)
        known = {member.id: member for member in map(Member.parse, metadata.members + metadata.passive)}
        given = {member.id: member for member in self._members}
        for name in sorted(set(given) & set(known)):
            if given[name] != known[name]:
                _log.info("%s is at %s, was at %s", name, given[name].address, known[name].address)
        return [given.get(name, known[name]) for name in sorted(known)]

    def _warn_of_other_member_list(self, configuration: Configuration) -> None:
        """Log how the startup arguments differ from the stored `configuration`."""
        known = {member.id for member in configuration.all_members}
        given = {member.id for member in self._members}
        removed = given.intersection(configuration.removed)
        differences = [
            *(f"{name} was removed" for name in sorted(removed)),
            *(f"{name} is not a member before it starts with join=True" for name in sorted(given - known - removed)),
            *(f"{name} was left out" for name in sorted(known - given)),
        ]
        if differences:
            _log.warning(
                "the member list given is not the cluster's own, which counts: %s",
                "; ".join(differences),
                extra={"given": sorted(given), "known": sorted(known)},
            )

    def save_formed_cluster(self, identity: Identity) -> None:
        """Durably store the id and the members of the newly formed cluster, blocking until they are written."""
        self.make_save_members_job(identity)()

    def make_save_members_job(self, identity: Identity) -> Callable[[], None]:
        """Return a job that stores the current members. Run it on the disk thread, which also stores votes."""
        recorded = sorted(identity.addresses.recorded.values())
        changes: dict[str, object] = {
            "cluster_id": identity.cluster_id,
            "incarnations": dict(identity.incarnations),
            "members": [str(member) for member in recorded if member.id not in identity.learners],
            "passive": [str(member) for member in recorded if member.id in identity.learners],
            **_process_start_metadata_fields(identity),
            "awaits_vote": identity.awaits_promotion,
        }
        return lambda: self._save(**changes)

    def make_mark_diverged_job(self, index: int, advice: str) -> Callable[[], None]:
        """Return a job for the disk thread that records that this member's state diverged at `index`."""
        return lambda: self._save(diverged_at=index, diverged_advice=advice)

    def require_not_diverged(self, *, checks: bool) -> None:
        """Refuse to start if this member's state was found to differ from the state of the other members.

        Args:
            checks: Whether state checks are enabled. If they are not, only a warning is logged.

        Raises:
            DivergenceError: When the directory is marked as diverged.
        """
        index = self._require_metadata().diverged_at
        name = self._member.id
        if not index:
            return
        if checks:
            advice = self._require_metadata().diverged_advice or 'Follow the runbook "states_differ"'
            raise DivergenceError(
                f"{self._storage.directory}: at index {index} the state of member {name} was not that of the others, "
                f"and what it would continue from may hold that state. {advice}. With checks off (check_interval=0) "
                "the member starts all the same",
                index=index,
            )
        _log.warning("%s continues with a state that was not that of the others at index %d", name, index)

    @property
    def _stored_feature_levels(self) -> Levels:
        return self._require_metadata().levels or Levels()

    def require_supported_feature_levels(self, identity: Identity) -> None:
        """Check that this member supports the feature levels that were active when the directory was last used.

        Raises:
            ForeignDirectoryError: When the release or a state machine is too old for those levels.
        """
        if why := unsupported_level_reason(
            self._member.id, self._stored_feature_levels.in_force, identity.levels, identity.types
        ):
            raise ForeignDirectoryError(f"{self._storage.directory}: {why}")

    def save_options_for_commands(self, identity: Identity, *, count_downtime: bool) -> None:
        """Store the options of a sole member that a `copycat` command must keep when it opens the directory."""
        stored = self._require_metadata()
        level_max = identity.level_max or msgspec.UNSET
        counts = msgspec.UNSET if count_downtime else False
        if len(identity.ids) <= 1 and (stored.level_max, stored.count_downtime) != (level_max, counts):
            self._save(level_max=level_max, count_downtime=counts)

    def update_feature_level_age(self, identity: Identity, wall_ms: int) -> int:
        """Return the milliseconds since this member's software last changed the feature levels that it supports.

        A single-member cluster uses this age to decide when to activate new features. If the supported levels have
        changed since the previous run, this method stores the new levels and the current time.

        In a cluster of several members, this method stores nothing and returns 0.
        """
        levels = identity.levels
        known = self._stored_feature_levels
        if len(identity.ids) > 1:
            return 0
        since_ms = known.tried_since_ms if levels == known.tried else None
        if since_ms is None or since_ms > wall_ms:
            # For a new directory, the age counts from 1970.
            is_new = identity.starts[self._member.id].number == 1 and not identity.restored_digest
            since_ms = 0 if is_new else wall_ms
            if levels or known.tried:
                self._save(levels=Levels(known.in_force, levels, since_ms))
        return wall_ms - since_ms

    def make_save_feature_levels_job(self, levels: Mapping[str, int]) -> Callable[[], None]:
        """Return a job for the disk thread that stores the active feature levels.

        The job never lowers a stored level, so it is safe to call this while replaying old log entries.
        """

        def save() -> None:
            known = self._stored_feature_levels
            raised = {name: level for name, level in levels.items() if level > known.in_force.get(name, Level.FIRST)}
            if raised:
                self._save(levels=Levels({**known.in_force, **raised}, known.tried, known.tried_since_ms))

        return save

    def make_save_process_starts_job(self, identity: Identity, *, outdated: bool = False) -> Callable[[], None]:
        """Return a job for the disk thread that stores the latest known start of each member's process.

        Args:
            outdated: Whether to also mark this directory as rolled back, which means that it has lost acknowledged
                data.
        """
        changes = _process_start_metadata_fields(identity)
        if outdated:
            changes["outdated"] = True
        return lambda: self._save(**changes)

    def make_save_peer_acks_job(self, known: Mapping[str, Acknowledgement]) -> Callable[[], None]:
        """Return a job for the disk thread that stores the latest acknowledgement received from each other member."""
        return lambda: self._save(acknowledged=dict(known))

    @property
    def clock_reading(self) -> ClockReading | None:
        """The stored clock reading, or None if there is none."""
        return self._require_metadata().clock or None

    def make_save_clock_reading_job(self, reading: ClockReading) -> Callable[[], None]:
        """Return a job for the disk thread that replaces the stored clock reading."""
        return lambda: self._save(clock=reading)

    def make_save_level_wait_job(self, wait: StoredLevelWait) -> Callable[[], None]:
        """Return a job for the disk thread that stores the wait for a level, for the next start."""
        return lambda: self._save(level_wait=wait)

    @property
    def data_bytes_at_shortage(self) -> int | None:
        """The stored size of the data at the beginning of a shortage of memory, or None if there is no shortage."""
        size = self._require_metadata().data_bytes_at_shortage
        return None if size is msgspec.UNSET else size

    def make_save_shortage_job(self, data_bytes: int | None) -> Callable[[], None]:
        """Return a job for the disk thread that replaces `data_bytes_at_shortage`."""
        return lambda: self._save(data_bytes_at_shortage=msgspec.UNSET if data_bytes is None else data_bytes)

    def clear_rolled_back_flag(self) -> None:
        """Durably clear the flag that marks this directory as having lost acknowledged data.

        Call this on the disk thread, after the member has caught up.
        """
        if self._require_metadata().outdated:
            self._save(outdated=False)

    def save_vote(self, term: int, vote: str, lease_ms: int) -> None:
        """Durably store the term, the vote, and the duration of the leader lease that this member has granted.

        The stored duration is `lease_ms` or this member's configured lease duration, whichever is longer. Call this on
        the disk thread, one call at a time.
        """
        self._save(term=term, vote=vote, lease_ms=_encode_lease(max(lease_ms, self._lease_ms)))

    def _save(self, **changes: object) -> None:
        store = self._metadata_store
        metadata = self._metadata
        if store is None or metadata is None:
            raise InvariantError("the directory must be open before it is written to")
        self._metadata = store.save(msgspec.structs.replace(metadata, **changes))
        if self._metadata.cluster_id and not metadata.cluster_id:
            self._storage.write_gitignore()

    def open_snapshots(self) -> Snapshots:
        """Open the snapshot store of a member whose cluster has formed.

        Raises:
            StorageError: When the snapshots cannot be listed or read.
        """
        return self._storage.open_snapshots(cluster_id=self._require_metadata().cluster_id)

    def open_log(
        self, snapshots: Snapshots, read: Callable[[SnapshotFile], object] = SnapshotFile.verify
    ) -> tuple[SnapshotFile | None, Log | MemoryLog]:
        """Find the newest valid snapshot, and recover the log that follows it.

        Args:
            read: Reads or verifies a snapshot file. If it raises `CorruptionError`, the next older snapshot is tried.
                Other exceptions propagate.

        Returns:
            A (snapshot, log) pair. The snapshot is None if there is no valid snapshot.

        Raises:
            StorageError: When the data cannot be read. This is a `CorruptionError` if the data is corrupt.
        """
        try:
            newest = snapshots.find_newest_valid(read)
        except CorruptionError as error:
            return None, self._recover_log_without_snapshots(snapshots, error)
        except OSError as error:
            raise to_storage_error(self._storage.directory, error) from error
        return newest, self._recover_log(newest)

    def _recover_log_without_snapshots(self, snapshots: Snapshots, why: CorruptionError) -> Log | MemoryLog:
        """Recover the log when every snapshot is corrupt, and quarantine the snapshots.

        A complete log needs no snapshot. With an incomplete log, the member must catch up from the other members.

        Raises:
            CorruptionError: The given `why`, if the log is incomplete and there is no other member.
        """
        try:
            log = self._recover_log(None)
        except CorruptionError:
            raise why from None
        if log.is_faulty:
            _log.error("%s This member does not vote before.", why)
        else:
            _log.warning("no snapshot is sound, but the log is whole and is used alone: %s", why)
        try:
            snapshots.quarantine_all()
        except OSError as error:
            log.close()
            raise to_storage_error(self._storage.directory, error) from error
        return log

    def _recover_log(self, newest: SnapshotFile | None) -> Log | MemoryLog:
        metadata = self._require_metadata()
        log = self._storage.open_log(
            cluster_id=metadata.cluster_id, base=newest.header.base if newest is not None else None
        )
        if log.is_faulty and len(metadata.incarnations) == 1:
            log.close()
            raise CorruptionError(
                f"{self._storage.directory}: block {log.faulty_from} was durable and is damaged, and a cluster of one "
                "has no other copy: restore a backup, or save what comes before it with `copycat repair`"
            )
        if isinstance(log, Log):
            self._storage.update_gitignore()
            # Every member checks for a power loss, because its directory may have been used without an address before.
            policy = SyncPolicy(self._storage, log, self.read_boot_id())
            try:
                policy.recover(is_sole_member=len(metadata.incarnations) == 1)
            except OSError as error:
                log.close()
                raise to_storage_error(self._storage.directory, error) from error
            self.sync_policy = policy if self._member == STANDALONE_MEMBER else None
        return log

    def restore_raft(
        self,
        newest: SnapshotFile | None,
        log: Log | MemoryLog,
        config: RaftConfig,
        random: Callable[[], float],
        now_ms: int,
        wall_ms: int,
    ) -> Raft:
        """Recreate the Raft core from the stored metadata, the `newest` snapshot and the log.

        Args:
            wall_ms: The wall-clock time, to whose index the log of a sole member skips.

        Raises:
            ForeignDirectoryError: When the stored configuration shows that this member was removed.
        """
        metadata = self._require_metadata()
        promised_ms = 0 if metadata.lives[self._member.id][0] == 1 else _decode_lease(metadata.lease_ms)
        self._lease_ms = config.lease_ms
        if promised_ms < config.lease_ms and metadata.lease_ms != _encode_lease(config.lease_ms):
            self._save(lease_ms=_encode_lease(config.lease_ms))
        view = LogView(log.base.index, log.base.term, log.base.chain)
        configuration_indices: list[int] = []
        for first, count, term, kind, size, chain, _time in log.iter_block_info():
            view.append(first, count, term, chain, size)
            if kind in MEMBERSHIP_BLOCK_KINDS:
                configuration_indices.append(first)
        term, vote = initial_term_and_vote(metadata, view.last_term)
        memberships = self._load_memberships(newest, log, configuration_indices, metadata)
        if self._was_formed_at_open:  # a member that has just joined needs to list only some of the others
            self._warn_of_other_member_list(decode_configuration(memberships[-1].body))
        if isinstance(log, Log) and self._may_skip_indices(memberships):
            _skip_to_clock_index(log, view, wall_ms)
        return Raft(
            member_id=self._member.id,
            memberships=memberships,
            read_membership=read_membership,
            config=config,
            log=view,
            term=term,
            vote=vote,
            log_time=max(log.last_time, newest.header.time if newest is not None else 0),
            random=random,
            now_ms=now_ms,
            snapshot=snapshot_id_of(newest) if newest is not None else None,
            is_log_intact=not log.is_faulty,
            is_rolled_back=metadata.outdated,
            lease_ms=promised_ms,
            peer_acknowledgements=read_peer_acks(metadata),
        )

    def _may_skip_indices(self, memberships: list[Membership]) -> bool:
        """Return whether this member may append SKIP blocks to its log at startup.

        It must be the only member of its cluster. The feature level must also be that of release 1.0 or higher, which
        keeps out older releases that cannot apply such blocks.
        """
        level = self._stored_feature_levels.in_force.get(CORE_LEVEL_NAME, Level.FIRST)
        is_alone = not self.has_peers and [*memberships[-1].members] == [self._member.id]
        return is_alone and level >= Level.RELEASE_1_0

    def _load_memberships(
        self, newest: SnapshotFile | None, log: Log | MemoryLog, configuration_indices: list[int], metadata: Metadata
    ) -> list[Membership]:
        """Return the stored cluster configurations, oldest first.

        The oldest configuration comes from the snapshot, or from the metadata if there is no snapshot. Later
        configurations come from the log. Stored configurations take precedence over the startup arguments.
        """
        # A snapshot without a cluster id was restored from a backup before the cluster formed.
        if newest is not None and newest.header.cluster_id:
            first = read_membership(newest.header.configuration_index, newest.header.configuration)
        else:
            formed = Configuration(
                cluster_id=metadata.cluster_id,
                members=metadata.members,
                passive=metadata.passive,
                incarnations=metadata.incarnations,
                refused_until={} if newest is None else decode_configuration(newest.header.configuration).refused_until,
            )
            first = read_membership(0, formed.encode())
        lists = [first]
        for index in configuration_indices:
            if index > first.index:
                (block,) = log.read(index, index, 1)
                lists.append(read_membership(index, block.body))
        # Only the first configuration is known to be committed. Until a later removal is committed, the cluster may
        # still need this member.
        if self._member.id in decode_configuration(first.body).removed:
            raise ForeignDirectoryError(
                f"member {self._member.id!r} was removed by the configuration at index {first.index} of its log: to "
                "come back, join under another id with an empty directory"
            )
        return lists

    def _require_metadata(self) -> Metadata:
        if self._metadata is None:
            raise InvariantError("the directory must be open before its metadata is read")
        return self._metadata

    def close(self) -> None:
        """Unlock the directory. It is safe to call this twice."""
        self._storage.close()


def _skip_to_clock_index(log: Log, view: LogView, wall_ms: int) -> None:
    """Append at most two SKIP blocks up to the clock's index, because the directory may be an old copy.

    They need no sync of their own, because nothing is committed before the first block of the next term is durable.
    """
    missing = clock_index(wall_ms) - log.last_index
    if missing <= 0 or not log.last_index:
        return
    rest = missing % WIDE_COUNT_UNIT if missing > COUNT_MAX else 0
    chain = log.last_chain_checksum
    for count in filter(None, (missing - rest, rest)):
        first = log.last_index + 1
        log.append(Block(first, count, log.last_term, BlockKind.SKIP, log.last_time, wall_ms, chain, chain, b""))
        view.append(first, count, log.last_term, chain, 0)


def identity_from_metadata(
    metadata: Metadata, member: Member, members: Sequence[Member], configured: Sequence[Member]
) -> Identity:
    """Build an `Identity` from the stored `metadata`.

    `member`, `members` and `configured` are passed to `Identity` unchanged.
    """
    return Identity(
        member=member,
        members=members,
        configured=configured,
        incarnation=metadata.incarnation,
        cluster_id=metadata.cluster_id,
        incarnations=dict(metadata.incarnations),
        restored_digest=metadata.begins_with,
        learners=frozenset(Member.parse(text).id for text in metadata.passive),
        starts=read_latest_process_starts(metadata),
        earlier_starts=read_earlier_process_starts(metadata),
        awaits_promotion=metadata.awaits_vote,
    )


def read_latest_process_starts(metadata: Metadata) -> dict[str, MemberStart]:
    """Return the latest known start of each member's process, by member id, as stored in `metadata`."""
    return {name: MemberStart(*start) for name, start in metadata.lives.items()}


def read_earlier_process_starts(metadata: Metadata) -> dict[str, tuple[MemberStart, ...]]:
    """Return the stored history of each member's process starts, without the latest start, by member id."""
    # Skip the ids that have no latest start. Such leftovers occur in a directory that was given a new member id.
    stored = metadata.earlier_starts or {}
    return {name: tuple(map(MemberStart._make, starts)) for name, starts in stored.items() if name in metadata.lives}


def read_peer_acks(metadata: Metadata) -> dict[str, Acknowledgement]:
    """Return the latest acknowledgement received from each other member, by member id, as stored in `metadata`."""
    return {name: Acknowledgement(*each) for name, each in (metadata.acknowledged or {}).items()}


def initial_term_and_vote(metadata: Metadata, last_term: int) -> tuple[int, str]:
    """Return the term and the vote with which a member starts.

    These are the stored term and vote. If the log's `last_term` is higher than the stored term, the result is
    `last_term` and no vote ("").
    """
    return (metadata.term, metadata.vote) if metadata.term >= last_term else (last_term, "")


def _process_start_metadata_fields(identity: Identity) -> dict[str, object]:
    return {"lives": dict(identity.starts), "earlier_starts": dict(identity.earlier_starts) or msgspec.UNSET}


def _with_new_process_start(metadata: Metadata, random: random.Random) -> Metadata:
    """Return a copy of `metadata` that records the start of this process as the member's latest start.

    The previous start moves to the history of earlier starts.
    """
    name = metadata.member_id
    starts = read_latest_process_starts(metadata)
    earlier = read_earlier_process_starts(metadata)
    previous = starts.get(name)
    # A cluster of one needs no history, because no other member could compare it.
    if previous is not None and len(metadata.incarnations) != 1:
        earlier[name] = append_to_start_history(earlier.get(name, ()), previous, OWN_STARTS_MAX)
    starts[name] = new_process_start_record(previous, random)
    unset = msgspec.UNSET
    return msgspec.structs.replace(metadata, lives=starts, earlier_starts=earlier or unset, level_wait=unset)


def new_process_start_record(latest: MemberStart | None, random: random.Random) -> MemberStart:
    """Create the record that identifies a new start of a member's process.

    The record has a random id, and a start counter that is one higher than the counter in `latest`.
    """
    return MemberStart((latest.number if latest is not None else 0) + 1, random.getrandbits(64).to_bytes(8, "big"))


def snapshot_id_of(file: SnapshotFile) -> SnapshotId:
    """Return the `SnapshotId` by which the Raft core refers to a snapshot file."""
    header = file.header
    return SnapshotId(index=header.index, term=header.term, chain=header.chain, time=header.time, size=file.size)


def read_membership(index: int, body: bytes) -> Membership:
    """Decode a configuration entry into the `Membership` of voters and learners that the Raft core uses.

    Raises:
        ProtocolError: When `body` is malformed.
    """
    configuration = decode_configuration(body)
    active = tuple(member.id for member in configuration.voter_members)
    return Membership(index, active, tuple(member.id for member in configuration.learner_members), body)


_LOG_POSITION_STRUCT = struct.Struct("<QQIQ")
_CHUNK_LENGTH_STRUCT = struct.Struct("<I")


def state_digest(base: LogBase, chunks: Iterable[bytes]) -> bytes:
    """Return the BLAKE2b-128 hash of a snapshot.

    The hash covers the snapshot's position in the log (`base`) and its data (`chunks`).
    """
    digest = blake2b(_LOG_POSITION_STRUCT.pack(base.index, base.term, base.chain, base.time), digest_size=16)
    for chunk in chunks:
        digest.update(_CHUNK_LENGTH_STRUCT.pack(len(chunk)))
        digest.update(chunk)
    return digest.digest()


def require_restored_state(storage: Storage, metadata: Metadata, members: Sequence[Member]) -> Configuration:
    """Check that a restored directory is complete and was restored for `members`, and return its configuration.

    Raises:
        CorruptionError: When the restored state is missing or corrupt.
        ConfigurationError: When the directory was restored for a different member list.
    """
    again = "remove the directory and restore the backup again"
    try:
        file = storage.open_snapshots().find_newest_valid()
    except CorruptionError as error:
        raise CorruptionError(f"{error}; {again}") from error
    # A restore writes the metadata with the digest of the state first, then a log segment that starts after the state,
    # and the snapshot last. A missing snapshot thus means that the restore was interrupted. The member must not start
    # with an empty state instead.
    if file is None:
        raise CorruptionError(f"{storage.directory}: the restored state is missing; {again}")
    if state_digest(file.header.base, file.chunks()) != metadata.begins_with:
        raise CorruptionError(f"{file.path}: this is not the state that the member was restored with; {again}")
    configuration = decode_configuration(file.header.configuration)
    restored_for = sorted(Member.parse(text).id for text in configuration.members)
    if restored_for != sorted(member.id for member in members):
        raise ConfigurationError(
            f"{storage.directory} was restored for members {', '.join(restored_for)}: start every member with that list"
        )
    return configuration


def _encode_lease(lease_ms: int) -> int | msgspec.UnsetType:
    """Return the metadata value for a lease duration: UNSET for the default duration, and otherwise `lease_ms`.

    Stored metadata that lacks this field means the default.
    """
    return msgspec.UNSET if lease_ms == _DEFAULT_LEADER_LEASE_MS else lease_ms


def _decode_lease(lease_ms: int | msgspec.UnsetType) -> int:
    return _DEFAULT_LEADER_LEASE_MS if lease_ms is msgspec.UNSET else lease_ms


T = TypeVar("T")

LARGE_STATE_BYTES: Final = 1 << 20
"""The snapshot size from which loading runs on a worker thread, so that it does not block the event loop."""

MEMORY_TO_SNAPSHOT_SIZE_RATIO_MIN: Final = 40
"""A snapshot is preloaded only if the host or container has at least this many times the size of its file.

Preloading means that a standby process loads the snapshot while the active process is still running. Both copies of the
state may then have to fit in one container. If the entries are small, each copy takes 13 times as much memory as the
file.
"""


class InitialState(NamedTuple):
    """The state that a member loads at startup, and the log that follows it.

    Attributes:
        snapshot: The snapshot from which the state was loaded, or None if there is none.
    """

    snapshot: SnapshotFile | None
    log: Log | MemoryLog
    executor: LogExecutor


class PreloadedSnapshot(NamedTuple):
    """State that a standby process loaded from a snapshot, while another process still held the directory's lock.

    An instance can be used for only one startup.

    Attributes:
        memory_monitor: A memory monitor that was created before loading, so that its baseline excludes the loaded
            state.
    """

    header: SnapshotHeader
    executor: LogExecutor
    memory_monitor: MemoryMonitor


def preload_snapshot(
    storage: Storage, make_executor: Callable[[], LogExecutor], memory: MemoryMonitor
) -> PreloadedSnapshot | None:
    """Load the newest snapshot from a data directory that another process has locked. Nothing is written.

    Returns:
        The loaded state, or None if there is no snapshot, if memory is too low for two copies of the state, or if the
        snapshot cannot be read. A read error is reported later, by the regular startup.
    """
    try:
        newest = find_newest_snapshot(storage.disk, storage.directory)
        if newest is None or 0 < total_memory_bytes() < newest.size * MEMORY_TO_SNAPSHOT_SIZE_RATIO_MIN:
            return None
        return PreloadedSnapshot(newest.header, _load_snapshot(newest, make_executor), memory)
    except (CopycatError, OSError) as error:
        _log.debug("cannot preload the snapshot in %s: %s", storage.directory, error)
        return None


def load_initial_state(
    directory: Directory,
    files: Snapshots,
    make_executor: Callable[[], LogExecutor],
    preloaded: PreloadedSnapshot | None = None,
    refuses_edits: bool = False,
) -> InitialState:
    """Load the newest valid snapshot and open the log. If `preloaded` matches that snapshot, its state is reused.

    Errors from restoring the state machines propagate.

    Raises:
        StorageError: When the data cannot be read. This is a `CorruptionError` if the data is corrupt.
        EditedClassError: With `refuses_edits`, when a class would misread a resource that exists at the end of the log.
            In any case, when edited code would repeat calls that no repair can correct.
    """
    states: list[LogExecutor] = []  # the last is from the valid snapshot, earlier ones from corrupt ones

    def read(file: SnapshotFile) -> None:
        if preloaded is not None and preloaded.header == file.header:
            states.append(preloaded.executor)
        else:
            states.append(_load_snapshot(file, make_executor, refuses_edits=refuses_edits))

    with paused_collector():
        try:
            newest, log = directory.open_log(files, read)
        except BaseException:
            # The state is still in the youngest generation. If the traceback does not keep it, the next young
            # collection frees it, and repeated starts on a full disk need not pause the program for a full collection.
            states.clear()
            raise
    executor = states.pop() if newest is not None else make_executor()
    try:
        may_misread = refuses_edits and has_edited_class(executor, log)
        if may_misread or may_repeat_edited_calls(executor, log, has_peers=directory.has_peers):
            log_bytes = sum(size for *_, size, _chain, _time in log.iter_block_info())
            mark_state_unused(executor, files.newest_size_bytes + log_bytes)
            will_halt = rehearse_log(executor, log)
            if may_misread:
                refuse_misreadings(executor, has_peers=directory.has_peers)
            if not will_halt:
                refuse_edited_calls(executor, has_peers=directory.has_peers)
            del executor
            gc.collect()  # two copies of the state may not fit into memory
            executor = _load_snapshot(newest, make_executor) if newest is not None else make_executor()
    except BaseException:
        log.close()
        raise
    return InitialState(newest, log, executor)


def _load_snapshot(
    file: SnapshotFile, make_executor: Callable[[], LogExecutor], *, refuses_edits: bool = False
) -> LogExecutor:
    executor = make_executor()
    mark_state_unused(executor, file.size)
    try:
        with paused_collector():
            restore_from_file(executor, file)
    except SnapshotError as error:
        if refuses_edits:
            explain_failed_restore(executor, error)
        raise
    return executor


def restore_from_file(executor: LogExecutor, file: SnapshotFile) -> None:
    """Restore a new executor from a snapshot file, which is closed even after an error. See `restore`."""
    with closing(file.chunks()) as chunks:
        restore(executor, decode_chunks(chunks))


async def read_in_background(worker: DiskWorker, read: Callable[[], T], drop: Callable[[T], object]) -> T:
    """Run `read` on `worker`, close the worker, and return the result of `read`.

    If the calling task is cancelled, this function still waits for `read` to finish, because `read` is using the data
    directory. The unused result is then passed to `drop` for cleanup.
    """
    found: list[T] = []
    ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def done(error: BaseException | None) -> None:
        if ended.done():
            return
        if error is None:
            ended.set_result(None)
        else:
            ended.set_exception(error)

    worker.submit(lambda: found.append(read()), done)
    try:
        await ended
    except BaseException:
        worker.close()
        for each in found:
            drop(each)
        raise
    worker.close()
    return found[0]
