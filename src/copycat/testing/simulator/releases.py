"""Members of different releases: a cluster that is upgraded member by member.

    old = Release.of(OldBank, level=1)
    simulate(scenario, resources=[Bank], releases=dict.fromkeys("abc", old), quiet_ms=3000)

and in the scenario `cluster.releases.upgrade("a")`. A release is a list of resource classes, and the highest level of
Copycat that it knows. A member that knows less than a level in force cannot continue with that log, like a real earlier
release.

Source: protocol §7.3.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedMap, DistributedSet
from copycat.coordination import DistributedLeaderElection, DistributedLock, DistributedTopic
from copycat.errors import check
from copycat.io.serializer import Serializer
from copycat.raft.machine.host import ReplicaContext
from copycat.raft.protocol.levels import OWN, Level, within
from copycat.raft.protocol.operations import ValueCodec
from copycat.raft.server.machines import MakeMachines
from copycat.resource.loading import machines_of
from copycat.resource.manager import ResourceManager
from copycat.shipped import SHIPPED, machines_for
from copycat.testing.simulator.node import status_of

if TYPE_CHECKING:
    from copycat.testing.simulator.cluster import SimulatedCluster

FIRST = (
    *(DistributedMap, DistributedSet, DistributedAtomicValue),
    *(DistributedLock, DistributedLeaderElection, DistributedTopic),
)
"""What was in the first release already."""


@dataclass(frozen=True, slots=True)
class Release:
    """A release that a server runs, and options of it, such as `level_max=1`."""

    machines: MakeMachines
    options: Mapping[str, Any] = field(default_factory=dict)

    @classmethod
    def of(cls, *resources: Any, level: int | None = None, **options: Any) -> "Release":
        """One with these resources beside those that are shipped.

        Raises ConfigurationError.

        Args:
            level: Copycat's own, up to which it knows what to do, with the resources that the first release has, in
                their first versions; None: all as it is now.
        """
        return cls(machines_for(resources) if level is None else _earlier(resources, level), options)

    @property
    def wanted(self) -> dict[str, int]:
        """Return how far it lets a cluster go, by name."""
        return within(self.machines(ReplicaContext(), Serializer()).levels, self.options.get("level_max") or 0)


class Releases:
    """The releases that the members of a cluster run: `latest`, also those that join, but for those in `others`."""

    def __init__(self, cluster: "SimulatedCluster", latest: Release, others: Mapping[str, Release]) -> None:
        self.latest = latest
        self._others = dict(others)
        self._has_changed = False
        self._cluster = cluster

    def __getitem__(self, name: str) -> Release:
        """Return what this member runs from its next start on."""
        return self._others.get(name, self.latest)

    @property
    def behind(self) -> list[str]:
        """The members that do not run the latest as it is, and are still of use."""
        return [name for name, node in self._cluster.nodes.items() if name in self._others and node.may_start]

    def upgrade(self, name: str, to: Release | None = None) -> None:
        """Let a member go on with this release, None for the latest: it starts again, unless it is down."""
        cluster = self._cluster
        if self.behind == [name] and self[name].machines is self.latest.machines:
            cluster.invariants.marks.reach("one member held a level back")
        cluster.note("member upgraded", name)
        self._has_changed = True
        self._others.pop(name, None)
        if to is not None:
            self._others[name] = to
        if name in cluster.nodes and cluster.nodes[name].is_up:
            cluster.crash(name)
            cluster.start(name)

    def in_force(self, name: str = OWN) -> list[int]:
        """The level of this name at each member that runs, in order."""
        states = [status_of(node.server) for _, node in sorted(self._cluster.nodes.items())]
        return [status.levels.get(name, Level.FIRST) for status in states if status is not None]

    def are_level(self) -> bool:
        """Whether every member that runs is at the highest levels of the latest release."""
        return all(set(self.in_force(name)) == {level} for name, level in self.latest.wanted.items())

    def check(self, levels: Mapping[str, int]) -> None:
        """A level has risen: no member may be unable to go on, or have held it back."""
        if self._has_changed:
            self._cluster.invariants.marks.reach("a level rose after members were upgraded")
        for member in self._cluster.membership.members:
            wanted = self[member.id].wanted
            for name, level in levels.items():
                check(
                    wanted.get(name, Level.FIRST) >= level, "a level rises when every member wants it", member.id, name
                )


def _earlier(resources: Iterable[Any], level: int) -> MakeMachines:
    allowed = machines_of([*(each for each in SHIPPED if each in FIRST), *resources])
    first = {machine.type_name: machine.type_version for machine in machines_of(SHIPPED)}

    class Earlier(ResourceManager):
        """Knows Copycat's own level up to this one, and no later versions of what is shipped."""

        def __init__(self, context: ReplicaContext, codec: ValueCodec) -> None:
            super().__init__(context, codec, allowed)

        @property
        def levels(self) -> dict[str, int]:
            return {name: first.get(name, highest) for name, highest in super().levels.items()} | {OWN: level}

    return Earlier
