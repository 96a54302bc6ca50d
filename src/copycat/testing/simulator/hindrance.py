"""Faults that keep members away until the verdict: repairing the cluster does not end them, `Hindrances.end` does.

A cluster must work without a minority of its members. So some may stay hindered while everything else is repaired and
the verdict is reached.
"""

import enum
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from copycat.testing.simulator.cluster import SimulatedCluster

SLOW_SECONDS = (0.5, 3.0)  # for each job of a disk
FREE_BYTES = 1000  # on a disk that is full: less than any snapshot
AWAY_SECONDS = 10.0  # a member with a full disk is cut off so long: then it lacks what the others have truncated
AGAIN_SECONDS = 3.0  # after which a process that ended is started again, as by a supervisor


class Hindrance(enum.StrEnum):
    """A hindrance: the way in which a member is of no use."""

    DEAD = "dead"  # its machine is gone
    FULL = "full"  # its disk is, and it has missed something
    SLOW = "slow"  # its disk is
    CUT = "cut"  # no link works, in either direction


class Hindrances:
    """The members of a cluster that are hindered for good, and how."""

    def __init__(self, cluster: "SimulatedCluster") -> None:
        self.members: dict[str, Hindrance] = {}
        self._cluster = cluster
        self._cuts: dict[str, Callable[[], object]] = {}  # by member, what mends it

    def begin(self, hindrance: Hindrance, *names: str) -> None:
        """From now on these are hindered."""
        cluster = self._cluster
        loop = self._cluster.loop
        for name in names:
            self.members[name] = hindrance
            cluster.nodes[name].is_away = hindrance in (Hindrance.DEAD, Hindrance.FULL)
            if hindrance is Hindrance.FULL:
                loop.call_at_true(loop.now + AWAY_SECONDS, self._come_back, name)
            self._hinder(name, is_cut=hindrance in (Hindrance.FULL, Hindrance.CUT))

    def renew(self) -> None:
        """All has been mended: but not this."""
        for name in self.members:
            self._hinder(name, is_cut=name in self._cuts)

    def _hinder(self, name: str, *, is_cut: bool) -> None:
        cluster = self._cluster
        hindrance = self.members[name]
        node = self._cluster.nodes[name]
        if is_cut:
            others = [other for other in (*cluster.nodes, *cluster.hosts) if other != name]
            # With a disk that is full it lacks everything when it is back, and nothing is on its way to it.
            self._cuts[name] = cluster.partition([name], others, refusing=hindrance is Hindrance.FULL)
        if hindrance is Hindrance.DEAD:
            cluster.crash(name, power=True)
        elif hindrance is Hindrance.FULL:
            node.disk.free_bytes = FREE_BYTES
        elif hindrance is Hindrance.SLOW:
            node.disk_seconds = SLOW_SECONDS

    def end(self) -> None:
        """Hinder no member any more, once the cluster is healed."""
        for name in self.members:
            self._cluster.nodes[name].is_away = False
        self.members.clear()
        self._cuts.clear()

    def _come_back(self, name: str) -> None:
        """Bring the member back, with a disk that is full; and again, whenever its process has ended for that."""
        cluster = self._cluster
        loop = self._cluster.loop
        if self.members.get(name) is not Hindrance.FULL or cluster.nodes[name].has_left:
            return
        if (mend := self._cuts.pop(name, None)) is not None:
            mend()
        if not cluster.nodes[name].is_up:
            cluster.start(name)
            cluster.nodes[name].disk.free_bytes = FREE_BYTES  # which ended with the process
        loop.call_at_true(loop.now + AGAIN_SECONDS, self._come_back, name)
