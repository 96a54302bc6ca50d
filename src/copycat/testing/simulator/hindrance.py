"""Permanent faults, which keep members unavailable even after the cluster is healed.

A cluster must work without a minority of its members. Some members may therefore stay faulty while everything else is
repaired and the final checks run. Only `PermanentFaults.end` removes these faults.
"""

import enum
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from copycat.testing.simulator.cluster import SimulatedCluster

SLOW_SECONDS = (0.5, 3.0)
FREE_BYTES = 1000  # smaller than any snapshot
# A member with a full disk is first isolated for this long, so that it misses entries that the others compact.
AWAY_SECONDS = 10.0
AGAIN_SECONDS = 3.0  # a process that has exited is restarted after this delay, as by a supervisor


class Hindrance(enum.StrEnum):
    """The reason why a simulated member is permanently unavailable."""

    DEAD = "dead"  # its machine has lost power
    FULL = "full"  # its disk is full, and its log is behind
    SLOW = "slow"  # its disk is slow
    CUT = "cut"  # it is partitioned from all hosts, in both directions


class Hindrances:
    """Tracks and applies the permanent faults of a simulated cluster's members."""

    def __init__(self, cluster: "SimulatedCluster") -> None:
        self.members: dict[str, Hindrance] = {}
        self._cluster = cluster
        self._cuts: dict[str, Callable[[], object]] = {}

    def begin(self, hindrance: Hindrance, *names: str) -> None:
        """Apply a permanent fault to the named members."""
        cluster = self._cluster
        loop = self._cluster.loop
        for name in names:
            self.members[name] = hindrance
            cluster.nodes[name].is_away = hindrance in (Hindrance.DEAD, Hindrance.FULL)
            if hindrance is Hindrance.FULL:
                loop.call_at_true(loop.now + AWAY_SECONDS, self._come_back, name)
            self._hinder(name, is_cut=hindrance in (Hindrance.FULL, Hindrance.CUT))

    def renew(self) -> None:
        """Apply the permanent faults again after the cluster was healed."""
        for name in self.members:
            self._hinder(name, is_cut=name in self._cuts)

    def _hinder(self, name: str, *, is_cut: bool) -> None:
        cluster = self._cluster
        hindrance = self.members[name]
        node = self._cluster.nodes[name]
        if is_cut:
            others = [other for other in (*cluster.nodes, *cluster.hosts) if other != name]
            # For a full disk, reset the connections, so that no data is still in flight to the member when it returns.
            self._cuts[name] = cluster.partition([name], others, refusing=hindrance is Hindrance.FULL)
        if hindrance is Hindrance.DEAD:
            cluster.crash(name, power=True)
        elif hindrance is Hindrance.FULL:
            node.disk.free_bytes = FREE_BYTES
        elif hindrance is Hindrance.SLOW:
            node.disk_seconds = SLOW_SECONDS

    def end(self) -> None:
        """Drop all permanent faults, so that the next `heal` of the cluster removes their effects."""
        for name in self.members:
            self._cluster.nodes[name].is_away = False
        self.members.clear()
        self._cuts.clear()

    def _come_back(self, name: str) -> None:
        """Reconnect a member whose disk is full, and keep restarting it whenever its process exits."""
        cluster = self._cluster
        loop = self._cluster.loop
        if self.members.get(name) is not Hindrance.FULL or cluster.nodes[name].has_left:
            return
        if (mend := self._cuts.pop(name, None)) is not None:
            mend()
        if not cluster.nodes[name].is_up:
            cluster.start(name)
            cluster.nodes[name].disk.free_bytes = FREE_BYTES  # the limit was cleared when the process exited
        loop.call_at_true(loop.now + AGAIN_SECONDS, self._come_back, name)
