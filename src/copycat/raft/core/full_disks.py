"""Handling of members whose disks are full: they keep following the leader, but store no new entries.

Such a member still acknowledges its existing entries and responds to heartbeats, so it counts towards leases and reads.
It drops new entries without rejecting the append, because a rejection would make the leader resend them immediately.
The leader therefore sends entries until it reaches its limit on unacknowledged bytes, and then sends only heartbeats.

Once the member has space again, it rejects the next append that would leave a gap in its log. The leader then resends
the missing entries, as after any rejection.

The member reports the full disk in the `hint_index` of a successful `AppendResponse`.

Source: protocol §1.9; reliability §4 "Full disk".
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from copycat.raft.core.membership_log import quorum_size
from copycat.raft.core.snapshot_transfer import ATTEMPTS_BEFORE_BACKOFF

if TYPE_CHECKING:
    from copycat.raft.core.follower import Follower
    from copycat.raft.core.leader import Leader
    from copycat.raft.core.progress import Progress
    from copycat.raft.core.raft import Raft
    from copycat.raft.protocol.messages import Append, AppendResponse


# -- follower side -----------------------------------------------------------------------------------------------------


def is_own_disk_full(raft: Raft) -> bool:
    return raft.member_id in raft.full_disk_members


def append_follows_dropped_entries(raft: Raft, role: Follower, request: Append) -> bool:
    """Return whether `request` continues after entries that this member dropped because its disk is full.

    In that case the local log matches the leader's log, but ends before the append's previous index.
    """
    return is_own_disk_full(raft) and request.previous_index > raft.log.last_index == role.verified_index


def full_disk_hint(raft: Raft) -> int:
    """Return the `hint_index` with which a successful append response reports whether this member's disk is full.

    It is the index after the end of the log if the disk is full, and otherwise 0.
    """
    return raft.log.last_index + 1 if is_own_disk_full(raft) else 0


# -- leader side -------------------------------------------------------------------------------------------------------


def record_disk_state(raft: Raft, member: str, response: AppendResponse) -> None:
    """Record whether a follower's disk is full, from the `hint_index` of its successful append response."""
    if response.hint_index:
        raft.full_disk_members.add(member)
    else:
        raft.full_disk_members.discard(member)


def find_followers_with_full_disk(raft: Raft, role: Leader) -> tuple[list[str], bool]:
    """Find the followers that cannot store entries because their disks are full.

    Returns:
        The ids of those followers, and whether the leader lacks a quorum because of them.
    """
    names = [
        name
        for name, progress in role.members.items()
        if name in raft.full_disk_members or _is_snapshot_stuck(progress)
    ]
    if not names:
        return names, False
    since = raft.now - raft.config.election_timeout_ms
    storing_voters = [
        name
        for name in raft.other_voters
        if name not in names and role.members[name].acknowledged_round_sent_ms >= since
    ]
    return names, len(storing_voters) + raft.is_voter < quorum_size(len(raft.voters)) and not {*names}.isdisjoint(
        raft.other_voters
    )


def _is_snapshot_stuck(progress: Progress) -> bool:
    """Return whether a follower needs a snapshot and has repeatedly failed to store it."""
    return (
        progress.outgoing_snapshot is not None and progress.outgoing_snapshot.failed_attempts >= ATTEMPTS_BEFORE_BACKOFF
    )
