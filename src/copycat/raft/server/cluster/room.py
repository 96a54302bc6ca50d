"""Transfers the leadership of a member that is short of disk space or memory, if a quorum of the others has room.

Only the leader refuses commands, so one member's shortage would otherwise stop all writes. A member announces its
shortage in its hello. While the leader does so, each follower that could lead at once announces its own room.

The successor is the member of that quorum with the *least* room. If the data keeps growing, the successor therefore
refuses commands while a quorum still has its reserves. If all members are short, the leader stays.

A shortage of memory counts only if other programs cause it. A leader whose own data has outgrown its limit or its
machine stays, even if its disk is low too. As a follower it would apply every entry, and grow until it is killed.

Source: protocol §3.10.
"""

import logging
import sys
from collections.abc import Callable

from copycat.raft.core import stalled_disks
from copycat.raft.core.events import LeadershipTransferRequested
from copycat.raft.core.leader import Leader, responsive_members
from copycat.raft.core.membership_log import quorum_size
from copycat.raft.core.raft import Raft
from copycat.raft.server.driver import Driver
from copycat.raft.server.identity import Identity
from copycat.raft.server.memory import MemoryMonitor

_log = logging.getLogger(__name__)


class RoomWatch:
    """Announces this member's room, and gives up its leadership after a shortage of several seconds."""

    def __init__(self) -> None:
        self._waiting_since_ms: int | None = None  # the start of the leader's shortage, or its latest attempt

    def poll(
        self,
        driver: Driver,
        identity: Identity,
        memory: MemoryMonitor,
        announce: Callable[[], None],
        why_not_ready: Callable[[], str | None],
    ) -> None:
        """Call `announce` if `identity.room` has changed, and start a transfer if one is due. Call this each second."""
        raft = driver.raft
        room = _room_to_announce(driver, identity, memory, why_not_ready)
        if room != identity.room:
            identity.room = room
            announce()
        disk_problem = driver.snapshots.disk_space.problem if memory.problem is None else None
        problem = memory.shortage if memory.is_crowded else disk_problem
        if problem is None or not isinstance(raft.role, Leader):
            self._waiting_since_ms = None
            return
        if self._waiting_since_ms is None:
            self._waiting_since_ms = raft.now
        successor = _choose_successor(raft, raft.role, identity)
        if successor is not None and stalled_disks.count_attempt_if_due(raft, self._waiting_since_ms):
            self._waiting_since_ms = raft.now
            _log.warning(
                "%s tries to transfer its leadership to %s, which has enough %s: %s",
                raft.member_id,
                successor,
                "memory" if memory.is_crowded else "disk space",
                problem,
                extra={"member": successor},
            )
            driver.post(LeadershipTransferRequested(successor))


def _choose_successor(raft: Raft, role: Leader, identity: Identity) -> str | None:
    """Return the member with the least room in the quorum with the most room, or None if no quorum has room."""
    voters = responsive_members(raft, role).intersection(raft.other_voters)
    offers = sorted((room, voter) for voter in voters if (room := identity.announced_room.get(voter)))
    quorum = quorum_size(len(raft.voters))
    return offers[-quorum][1] if len(offers) >= quorum else None


def _room_to_announce(
    driver: Driver, identity: Identity, memory: MemoryMonitor, why_not_ready: Callable[[], str | None]
) -> int | None:
    """Return 0 for a shortage, the bytes until the nearest limit if this member offers to lead, or else None."""
    space = driver.snapshots.disk_space
    if space.problem is not None or memory.is_crowded:
        return 0
    is_leader_short = identity.announced_room.get(driver.raft.leader or "") == 0
    in_memory = sys.maxsize if memory.room_bytes is None else memory.room_bytes
    if not is_leader_short or memory.problem is not None or in_memory < 0:
        return None
    would_delay_sessions = driver.is_scanning or driver.raft.disk_stalled or why_not_ready() is not None
    if would_delay_sessions:
        return None
    on_disk = sys.maxsize if space.free_bytes is None else space.free_bytes - space.free_bytes_needed_for_commands
    return max(1, min(on_disk, in_memory))
