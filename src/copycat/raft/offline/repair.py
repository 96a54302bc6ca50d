"""Recovers as much data as possible from the directories of a broken cluster, and reports what is lost.

Every acknowledged entry is stored on a quorum. If the valid logs of a quorum survive, the most up-to-date of them
therefore has every acknowledged entry. As in an election, that is the log with the highest last term, and then the
highest last index. With fewer valid logs, losses cannot be ruled out, and the operator must decide whether the
remaining data is good enough.

The configuration is taken from the most up-to-date log. A directory counts towards the quorum under the same rules that
servers apply in their handshakes:

- Its member is a voter in that configuration, with the same incarnation (the random id of the directory).
- Its log is not corrupt.
- No other directory shows that it was rolled back to an older copy.

A member whose state machine has diverged still has a correct log, so its log counts. Its state is used only if no other
state is available.

The result of a repair is a backup, from which a new cluster is restored. The old cluster cannot continue, because the
repair may lose votes, entries and data that its members have already made visible.

Source: Raft dissertation §3.6.1.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from copycat.errors import ConfigurationError, ForeignDirectoryError, LogError, StorageError, check
from copycat.io.storage.base import LogBase
from copycat.io.storage.disk import Disk
from copycat.io.storage.inspection import Inspection, read_valid_blocks
from copycat.io.storage.metadata import Metadata
from copycat.io.storage.snapshot_file import SnapshotEncoder, SnapshotFile, SnapshotHeader, parse_snapshot_file_name
from copycat.io.storage.snapshots import BackupFile
from copycat.raft.core.config import RaftConfig
from copycat.raft.core.log_view import LogView
from copycat.raft.core.membership_log import quorum_size
from copycat.raft.core.raft import Raft
from copycat.raft.core.recovering import log_end_if_electable
from copycat.raft.machine.snapshot import capture
from copycat.raft.offline.replay import describe_replayable_indices, latest_configuration, replay
from copycat.raft.protocol.entries import MemberStart
from copycat.raft.protocol.members import STANDALONE_MEMBER, Configuration, Hello, Member
from copycat.raft.protocol.messages import SnapshotId
from copycat.raft.protocol.value_codec import ValueCodec
from copycat.raft.protocol.wire import encode_chunks
from copycat.raft.server.identity import Identity
from copycat.raft.server.incoming import find_rollback_evidence
from copycat.raft.server.machines import MakeMachines
from copycat.raft.server.storage.directory import (
    identity_from_metadata,
    initial_term_and_vote,
    read_earlier_process_starts,
    read_latest_process_starts,
    read_membership,
    read_peer_acks,
)
from copycat.raft.server.storage.durability import find_markers, marked_resource_ids


@dataclass(frozen=True, slots=True, kw_only=True)
class RepairCandidate:
    """A data directory from which a state can be rebuilt, as a possible source for a repair.

    Attributes:
        inspection: The result of inspecting the directory's files.
        log_end: The position at which the valid part of the log ends.
        is_undamaged: Whether the directory has lost no data to corruption.
        diverged_at_index: The index at which the member's state was found to differ from the others, or 0 if it never
            did.
    """

    inspection: Inspection
    log_end: LogBase
    configuration: Configuration
    configuration_index: int
    cluster_id: bytes
    is_undamaged: bool
    diverged_at_index: int

    @property
    def member(self) -> str | None:
        """The id of the member that owns the directory, or None if its metadata is unreadable."""
        return self.inspection.metadata.member_id if self.inspection.metadata is not None else None


@dataclass(frozen=True, slots=True, kw_only=True)
class RepairPlan:
    """The best data directory for a repair, and the data that may be lost by using it.

    Attributes:
        best_candidate: The directory with the most up-to-date usable data.
        possible_losses: Human-readable descriptions of the possible losses. The list is empty if nothing is lost.
    """

    best_candidate: RepairCandidate
    possible_losses: list[str]


def plan_repair(disk: Disk, inspections: Sequence[Inspection]) -> RepairPlan:
    """Choose the most up-to-date directory among the stopped members of a cluster, and list possible losses.

    Raises:
        ConfigurationError: When the directories belong to different clusters, or to no cluster yet.
        LogError: When no state can be rebuilt from any of the directories.
    """
    candidates: list[RepairCandidate] = []
    rejections: list[str] = []
    for found in inspections:
        candidate = _make_candidate(disk, found)
        if candidate is None:
            rejections.append(f"{found.path}: {describe_replayable_indices(found)}")
        else:
            candidates.append(candidate)
    if not candidates:
        raise LogError(f"nothing can be saved. {'; '.join(rejections)}. Restore a backup: `copycat restore`")
    _require_one_cluster(candidates)
    hellos = _build_hellos_from_directories(inspections, candidates)
    stale_copies = [each for each in candidates if _why_directory_is_stale_copy(each, hellos)]
    current = [each for each in candidates if each not in stale_copies] or candidates
    agreeing = [each for each in current if not each.diverged_at_index]
    best = max(agreeing or current, key=_last_term_and_index)
    furthest = max(current, key=_last_term_and_index)
    forks = [
        f"{each.inspection.path}: this older copy has continued alone, to index {each.log_end.index} of term "
        f"{each.log_end.term}. Writes that only this copy acknowledged are not included"
        for each in stale_copies
        if _last_term_and_index(each) > _last_term_and_index(furthest)
    ]
    forks += [
        f"{each.inspection.path}: it was the only voter, and has entries that {furthest.inspection.path} lacks: one "
        "of the two has continued from an older copy. These entries are not included; to keep them, repair this "
        "directory alone"
        for each in current
        if _has_forked_as_sole_voter(disk, each, furthest)
    ]
    losses = _list_possible_losses(best, furthest.configuration, candidates, inspections, hellos)
    return RepairPlan(
        best_candidate=best, possible_losses=_divergence_warnings(best, furthest) + forks + losses + rejections
    )


def write_backup(
    disk: Disk, plan: RepairPlan, make_machines: MakeMachines, codec: ValueCodec, target: BackupFile
) -> SnapshotFile:
    """Replay the log of the best directory, and write the resulting state to `target` as a verified backup.

    On failure, no file is left behind. Errors from `replay`, such as a missing state machine type, propagate.

    Raises:
        StorageError: When the backup cannot be written.
    """
    best = plan.best_candidate
    executor = replay(disk, best.inspection, make_machines, codec)
    check(
        executor.applied_index == best.log_end.index, "the replay must reach the end of the log", executor.applied_index
    )
    if markers := find_markers(disk, best.inspection.path):
        executor.clear_non_durable_resources(executor.applied_index, marked_resource_ids(markers))
    encoder = SnapshotEncoder(
        SnapshotHeader(
            index=best.log_end.index,
            term=best.log_end.term,
            chain=best.log_end.chain,
            time=executor.context.log_time,
            cluster_id=best.cluster_id,
            configuration=best.configuration.encode(),
            configuration_index=best.configuration_index,
        )
    )
    try:
        for chunk in encode_chunks(capture(executor)):
            target.append(encoder.encode_chunks(chunk))
        target.append(encoder.encode_end_mark())
        return target.finish(best.log_end.index)
    except OSError as error:
        raise StorageError(
            f"{target.path} cannot be written: {error.strerror or error}; no partial file was left behind"
        ) from error
    finally:
        target.remove()


def _make_candidate(disk: Disk, found: Inspection) -> RepairCandidate | None:
    """Build a `RepairCandidate` from an inspected directory, or return None if no state can be rebuilt from it.

    Raises:
        ConfigurationError: When the directory belongs to no cluster.
    """
    if not found.last_index:
        return None
    newest = found.newest_valid_snapshot
    if found.first_index > 1 and (newest is None or newest.header.index < found.first_index - 1):
        return None
    configuration, index = latest_configuration(disk, found)
    if configuration is None:
        raise ConfigurationError(f"{found.path}: it contains no member list, so it cannot be repaired")
    known = [found.metadata.cluster_id if found.metadata is not None else b"", configuration.cluster_id]
    return RepairCandidate(
        inspection=found,
        log_end=_find_log_end(disk, found),
        configuration=configuration,
        configuration_index=index,
        cluster_id=next((each for each in known if each), b""),
        is_undamaged=found.faulty_from is None
        and not _has_lost_newer_snapshot(found)
        and not _log_contradicts_snapshot(found),
        diverged_at_index=found.diverged_at,
    )


def _last_term_and_index(candidate: RepairCandidate) -> tuple[int, int]:
    """Return the candidate's (last term, last index), by which logs are compared in a Raft election."""
    return candidate.log_end.term, candidate.log_end.index


def _has_lost_newer_snapshot(found: Inspection) -> bool:
    """Return whether the directory has a corrupt snapshot whose index is beyond the end of its readable data.

    If so, the member has lost entries that it may have acknowledged.
    """
    names = [parse_snapshot_file_name("copycat", damage.path.rpartition("/")[2]) for damage in found.damages]
    return any(named is not None and named[0] > found.last_index for named in names)


def _log_contradicts_snapshot(found: Inspection) -> bool:
    """Return whether the directory's log does not match its snapshot.

    The inspection reports such damage under the path of the directory instead of a file.
    """
    return any(damage.path == found.path for damage in found.damages)


def _find_log_end(disk: Disk, found: Inspection) -> LogBase:
    """Return the position of the last entry in the valid part of the directory's log."""
    end = found.base
    newest = found.newest_valid_snapshot
    if newest is not None and newest.header.index == found.last_index:
        return newest.header.base
    for block in read_valid_blocks(disk, found, found.first_index):
        end = LogBase(block.last_index, block.term, block.chain, block.time)
    check(end.index == found.last_index, "the valid log ends with its last block", end.index, found.last_index)
    return end


def _divergence_warnings(best: RepairCandidate, furthest: RepairCandidate) -> list[str]:
    """Return a warning if a diverged state (one that differs from the other members' states) affects the repair.

    There are two such cases: `best` has a diverged state, or `furthest` was not chosen because it has one.

    Args:
        best: The directory that was chosen for the repair.
        furthest: The directory with the most up-to-date log.
    """
    if best.diverged_at_index:
        return [
            f"{best.inspection.path}: at index {best.diverged_at_index} the state of this member differed from the "
            "other members' states, and there is no way to tell whether the saved state is correct. Also pass the "
            "directory of a member that did not differ; if no majority agreed, restore from the .diverged file of the "
            "leader instead, because replaying a log does not repeat the results that callers got"
        ]
    if _last_term_and_index(furthest) > _last_term_and_index(best):
        return [
            f"{furthest.inspection.path}: its log continues to index {furthest.log_end.index} of term "
            f"{furthest.log_end.term}, and that of {best.inspection.path} to {best.log_end.index} of term "
            f"{best.log_end.term}. Its additional entries may have been acknowledged, but they are not included, "
            f"because its state differed from the other members' states at index {furthest.diverged_at_index}"
        ]
    return []


def _require_one_cluster(candidates: Sequence[RepairCandidate]) -> None:
    """Check that servers on these directories would accept each other as members of one cluster.

    Raises:
        ConfigurationError: When the directories belong to different clusters.
    """
    formed = [each for each in candidates if each.cluster_id]
    clusters = sorted({each.cluster_id for each in formed})
    if len(clusters) > 1:
        names = ", ".join(each.hex()[:8] for each in clusters)
        raise ConfigurationError(f"these directories belong to several clusters: {names}")
    # A restored directory has no cluster id until its new cluster has formed, and its log would outrank the logs of the
    # old cluster.
    restored = [each for each in candidates if not each.cluster_id]
    for each in restored:
        if formed:
            belongs = any(_is_incarnation_in_configuration(other.configuration, each) for other in formed)
        else:
            belongs = each.inspection.base == restored[0].inspection.base
        if not belongs:
            raise ConfigurationError(
                f"{each.inspection.path} was restored from a backup for a different cluster than that of "
                f"{(formed or restored)[0].inspection.path}: pass only the directories of one cluster"
            )


def _is_incarnation_in_configuration(configuration: Configuration, candidate: RepairCandidate) -> bool:
    """Return whether `configuration` lists this very data directory, identified by its random id (incarnation).

    A matching member id is not enough.
    """
    metadata = candidate.inspection.metadata
    return metadata is not None and configuration.incarnations.get(metadata.member_id) == metadata.incarnation


def _load_identity_and_raft(candidate: RepairCandidate, metadata: Metadata) -> tuple[Identity, Raft]:
    """Return the identity and the Raft core that a server would load from this directory."""
    end = candidate.log_end
    term, vote = initial_term_and_vote(metadata, end.term)
    raft = Raft(
        member_id=metadata.member_id,
        memberships=[read_membership(candidate.configuration_index, candidate.configuration.encode())],
        read_membership=read_membership,
        config=RaftConfig(),
        log=LogView(end.index, end.term, end.chain),  # only the end of the log matters here
        term=term,
        vote=vote,
        log_time=end.time,
        random=lambda: 0.0,
        now_ms=0,
        snapshot=SnapshotId(index=end.index, term=end.term, chain=end.chain, time=end.time, size=0),
        is_log_intact=candidate.is_undamaged,
        is_rolled_back=metadata.outdated,
    )
    own = Member(metadata.member_id, STANDALONE_MEMBER.host, STANDALONE_MEMBER.port)  # it is never dialled
    identity = identity_from_metadata(metadata, own, candidate.configuration.all_members, ())
    identity.starts.setdefault(own.id, MemberStart(0, b""))  # a restored directory may never have been started
    identity.raft = raft
    return identity, raft


def _build_hellos_from_directories(
    inspections: Sequence[Inspection], candidates: Sequence[RepairCandidate]
) -> list[Hello]:
    """Build the handshake message (hello) that a server on each directory would send to the other members.

    Directories without a usable log are included, because their metadata can still reveal a rollback of another
    directory.
    """
    log_ends = {
        each.inspection.path: log_end_if_electable(_load_identity_and_raft(each, each.inspection.metadata)[1])
        for each in candidates
        if each.inspection.metadata is not None
    }
    clusters = {each.cluster_id for each in candidates}
    return [
        Hello(
            role="member",
            cluster_id=metadata.cluster_id,
            member_id=metadata.member_id,
            lives=read_latest_process_starts(metadata),
            earlier_starts=read_earlier_process_starts(metadata),
            vouched=read_peer_acks(metadata),
            log_end=log_ends.get(found.path, (0, 0)),
        )
        for found in inspections
        if (metadata := found.metadata) is not None and metadata.cluster_id in clusters
    ]


def _why_directory_is_stale_copy(candidate: RepairCandidate, hellos: Sequence[Hello]) -> str | None:
    """Return why the candidate directory is an outdated copy, or None if there is no evidence of that.

    This detects one case: the directory was copied while its member was the only voter, and another member joined
    afterwards. The handshake messages in `hellos` reveal such a member.
    """
    if candidate.inspection.metadata is None:
        return None
    identity, _ = _load_identity_and_raft(candidate, candidate.inspection.metadata)
    for hello in hellos:
        try:
            identity.check_not_stale_directory_copy(hello)
        except ForeignDirectoryError:
            return f"it is an older copy, from before {hello.member_id} joined"
    return None


def _has_forked_as_sole_voter(disk: Disk, candidate: RepairCandidate, furthest: RepairCandidate) -> bool:
    """Return whether the candidate has committed entries on its own that the most up-to-date log lacks.

    That is the case if the candidate is the only voter in its configuration, and its last entry is missing from the log
    of `furthest`. A sole voter commits every entry that it writes.
    """
    if candidate is furthest or [each.id for each in candidate.configuration.voter_members] != [candidate.member]:
        return False
    end = candidate.log_end
    return end.index > furthest.log_end.index or any(
        block.first_index <= end.index <= block.last_index and (block.term, block.chain) != (end.term, end.chain)
        for block in read_valid_blocks(disk, furthest.inspection, furthest.inspection.first_index)
    )


def _why_excluded_from_quorum(
    candidate: RepairCandidate, configuration: Configuration, hellos: Sequence[Hello]
) -> str | None:
    """Return why the candidate does not count towards a quorum of `configuration`, or None if it counts."""
    metadata = candidate.inspection.metadata
    if not candidate.is_undamaged:
        return "its data is damaged"
    if metadata is None:
        names = [*(each.id for each in configuration.all_members), *configuration.removed]
        is_only_member = len({*names, *(hello.member_id for hello in hellos)}) == 1
        return None if is_only_member else "its metadata is damaged or missing, so its member is not known"
    name = metadata.member_id
    if name in [each.id for each in configuration.learner_members]:
        return f"{name} has no vote, so writes were acknowledged without it"
    if name not in [each.id for each in configuration.voter_members]:
        return f"{name} was removed" if name in configuration.removed else f"{name} is not among the members"
    if configuration.incarnations and not _is_incarnation_in_configuration(configuration, candidate):
        return f"the cluster has recorded a different directory for {name}"
    if metadata.outdated:
        return "it is an older copy, and has not caught up"
    identity, raft = _load_identity_and_raft(candidate, metadata)
    for hello in hellos:
        if why := find_rollback_evidence(identity, raft, hello):
            return f"it is an older copy, or lacks what was there: {why}"
    return _why_directory_is_stale_copy(candidate, hellos)


def _list_possible_losses(
    best: RepairCandidate,
    configuration: Configuration,
    candidates: Sequence[RepairCandidate],
    inspections: Sequence[Inspection],
    hellos: Sequence[Hello],
) -> list[str]:
    """Describe the data that may be lost, or return [] if the valid directories form a quorum of the voters."""
    reasons = [(each, _why_excluded_from_quorum(each, configuration, hellos)) for each in candidates]
    counted = {each.member or configuration.voter_members[0].id for each, why in reasons if why is None}
    voters = len(configuration.members)
    needed = quorum_size(voters)
    if len(counted) >= needed:
        return []
    losses = [
        f"{each.path}: at least indices {max(each.faulty_from, best.log_end.index + 1)} to {each.lost_through_index} "
        "were durable and are damaged or missing"
        for each in inspections
        if each.faulty_from is not None
        and each.lost_through_index is not None
        and each.lost_through_index > best.log_end.index
    ]
    if voters == 1 and not any(each.is_undamaged for each in candidates):
        return losses or [
            f"{best.inspection.path}: durable entries after index {best.log_end.index} are damaged or missing"
        ]
    losses += dict.fromkeys(f"{each.inspection.path} does not count: {why}" for each, why in reasons if why is not None)
    if voters == 1:
        shortfall = f"only {configuration.voter_members[0].id} has a vote, and no intact directory of it was given"
    else:
        shortfall = (
            f"{voters} members have a vote, and {needed} of their directories must be intact to recover every "
            f"acknowledged write; found {len(counted)}"
        )
    return [
        *losses,
        f"{shortfall}. Any writes that the other members acknowledged after index {best.log_end.index} are lost, "
        "and there is no way to tell whether there were any",
    ]
