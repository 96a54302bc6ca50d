"""Permanent faults, which keep members unavailable even after the cluster is healed.

A cluster must work without a minority of its members. Some members may therefore stay faulty while everything else is
repaired and the final checks run. Only `PermanentFaults.end` removes these faults.
"""

import enum
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from copycat.testing.simulator.cluster import SimulatedCluster

SLOW_DISK_JOB_SECONDS = (0.5, 3.0)
FULL_DISK_FREE_BYTES = 1000  # smaller than any snapshot
# A member with a full disk is first isolated for this long, so that it misses entries that the others compact.
FULL_DISK_ISOLATION_SECONDS = 10.0
RESTART_DELAY_SECONDS = 3.0  # a process that has exited is restarted after this delay, as by a supervisor


class Hindrance(enum.StrEnum):
    """The reason why a simulated member is permanently unavailable."""

    DEAD = "dead"  # its machine has lost power
    FULL = "full"  # its disk is full, and its log is behind
    SLOW = "slow"  # its disk is slow
    CUT = "cut"  # it is partitioned from all hosts, in both directions


class PermanentFaults:
    """Tracks and applies the permanent faults of a simulated cluster's members."""

    def __init__(self, cluster: "SimulatedCluster") -> None:
        self.members: dict[str, Hindrance] = {}
        self._cluster = cluster
        self._heal_callbacks_by_member: dict[str, Callable[[], object]] = {}

    def begin(self, hindrance: Hindrance, *names: str) -> None:
        """Apply a permanent fault to the named members."""
        cluster = self._cluster
        loop = self._cluster.loop
        for name in names:
            self.members[name] = hindrance
            cluster.nodes[name].is_permanently_down = hindrance in (Hindrance.DEAD, Hindrance.FULL)
            if hindrance is Hindrance.FULL:
                loop.call_at_true(loop.now + FULL_DISK_ISOLATION_SECONDS, self._restart_with_full_disk, name)
            self._apply_fault(name, is_cut=hindrance in (Hindrance.FULL, Hindrance.CUT))

    def reapply(self) -> None:
        """Apply the permanent faults again after the cluster was healed."""
        for name in self.members:
            self._apply_fault(name, is_cut=name in self._heal_callbacks_by_member)

    def _apply_fault(self, name: str, *, is_cut: bool) -> None:
        cluster = self._cluster
        hindrance = self.members[name]
        node = self._cluster.nodes[name]
        if is_cut:
            others = [other for other in (*cluster.nodes, *cluster.hosts) if other != name]
            # For a full disk, reset the connections, so that no data is still in flight to the member when it returns.
            self._heal_callbacks_by_member[name] = cluster.partition(
                [name], others, refusing=hindrance is Hindrance.FULL
            )
        if hindrance is Hindrance.DEAD:
            cluster.crash(name, power=True)
        elif hindrance is Hindrance.FULL:
            node.disk.free_bytes = FULL_DISK_FREE_BYTES
        elif hindrance is Hindrance.SLOW:
            node.disk_job_seconds_range = SLOW_DISK_JOB_SECONDS

    def end(self) -> None:
        """Drop all permanent faults, so that the next `heal` of the cluster removes their effects."""
        for name in self.members:
            self._cluster.nodes[name].is_permanently_down = False
        self.members.clear()
        self._heal_callbacks_by_member.clear()

    def _restart_with_full_disk(self, name: str) -> None:
        """Reconnect a member whose disk is full, and keep restarting it whenever its process exits."""
        cluster = self._cluster
        loop = self._cluster.loop
        if self.members.get(name) is not Hindrance.FULL or cluster.nodes[name].has_left:
            return
        if (heal := self._heal_callbacks_by_member.pop(name, None)) is not None:
            heal()
        if not cluster.nodes[name].is_up:
            cluster.start(name)
            cluster.nodes[name].disk.free_bytes = FULL_DISK_FREE_BYTES  # the limit was cleared when the process exited
        loop.call_at_true(loop.now + RESTART_DELAY_SECONDS, self._restart_with_full_disk, name)
