"""Simulation of rolling upgrades, in which the members of a cluster run different releases.

    old = Release.of(OldBank, level=34)
    simulate(scenario, resources=[Bank], releases=dict.fromkeys("abc", old), quiet_ms=3000)

The scenario then calls `cluster.releases.upgrade("a")`. A release consists of a list of resource classes and the
highest Copycat feature level that it supports. Like a real earlier release, a member cannot apply a log whose feature
level it does not support.

Source: protocol §7.3.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from copycat.builtin_resources import BUILTIN_RESOURCES, machine_factory
from copycat.errors import check
from copycat.io.serializer import Serializer
from copycat.raft.machine.host import ReplicaContext
from copycat.raft.protocol.levels import (
    BUILTIN_TYPE_PREFIX,
    CORE_LEVEL_NAME,
    SERVING_LEVEL_MIN,
    Level,
    cap_levels,
    is_type_newer_than,
)
from copycat.raft.protocol.value_codec import ValueCodec
from copycat.raft.server.machines import MakeMachines
from copycat.resource.loading import state_machine_classes
from copycat.resource.manager import ResourceManager
from copycat.testing.simulator.node import status_of
from copycat.util.options import Range

if TYPE_CHECKING:
    from copycat.testing.simulator.cluster import SimulatedCluster


@dataclass(frozen=True, slots=True)
class Release:
    """The state machines and server options, such as `level_max=34`, of a simulated software release."""

    machines: MakeMachines
    options: Mapping[str, Any] = field(default_factory=dict)

    @classmethod
    def of(cls, *resources: Any, level: int | None = None, **options: Any) -> "Release":
        """Create a release that has `resources` in addition to the built-in resources.

        Args:
            level: The highest Copycat feature level that the release supports. The built-in resources then have the
                versions of that level's release. None means the current release.

        Raises:
            ConfigurationError: If the resource classes are invalid, or `level` is below `SERVING_LEVEL_MIN`.
        """
        return cls(
            machine_factory(resources) if level is None else _earlier_release_machines(resources, level), options
        )

    @property
    def max_levels(self) -> dict[str, int]:
        """The highest value that this release allows for each feature level, keyed by the level's name."""
        return cap_levels(self.machines(ReplicaContext(), Serializer()).levels, self.options.get("level_max") or 0)


class Releases:
    """Tracks which release each member of a simulated cluster runs.

    Members that are not listed in `others` run `latest`, including members that join later.
    """

    def __init__(self, cluster: "SimulatedCluster", latest: Release, others: Mapping[str, Release]) -> None:
        self.latest = latest
        self._release_by_member = dict(others)
        self._replaced_releases: dict[str, list[Release]] = {}  # by member
        self._cluster = cluster

    def __getitem__(self, name: str) -> Release:
        """Return the release that the named member will run at its next start."""
        return self._release_by_member.get(name, self.latest)

    @property
    def members_to_upgrade(self) -> list[str]:
        """The names of the members that still need an upgrade to the latest release.

        Members that have stopped permanently are omitted.
        """
        return [
            name for name, node in self._cluster.nodes.items() if name in self._release_by_member and node.may_start
        ]

    def upgrade(self, name: str, to: Release | None = None) -> None:
        """Switch a member to the release `to`, by default the latest, and restart the member if it is running."""
        cluster = self._cluster
        if self.members_to_upgrade == [name] and self[name].machines is self.latest.machines:
            cluster.invariants.marks.reach("one member held a level back")
        cluster.note("member upgraded", name)
        replaced = self._replaced_releases.setdefault(name, [])
        if name in cluster.nodes:  # a member that has yet to join has run no release
            replaced.append(self[name])
        self._release_by_member.pop(name, None)
        if to is not None:
            self._release_by_member[name] = to
        if name in cluster.nodes and cluster.nodes[name].is_up:
            cluster.crash(name)
            cluster.start(name)

    def in_force(self, name: str = CORE_LEVEL_NAME) -> list[int]:
        """Return the current value of the named feature level at each running member, ordered by member name."""
        states = [status_of(node.server) for _, node in sorted(self._cluster.nodes.items())]
        return [status.levels.get(name, Level.FIRST) for status in states if status is not None]

    def are_feature_levels_at_max(self) -> bool:
        """Return whether all running members use the highest feature levels that the latest release supports."""
        return all(set(self.in_force(name)) == {level} for name, level in self.latest.max_levels.items())

    def check(self, levels: Mapping[str, int]) -> None:
        """Check that every member supports and allows the feature levels that were just raised.

        An earlier release of a member counts too, because the leader may have proposed the levels while that one ran.
        """
        if self._replaced_releases:
            self._cluster.invariants.marks.reach("a level rose after members were upgraded")
        for member in self._cluster.membership.members:
            allowed = [each.max_levels for each in (*self._replaced_releases.get(member.id, ()), self[member.id])]
            for name, level in levels.items():
                is_wanted = any(each.get(name, Level.FIRST) >= level for each in allowed)
                check(is_wanted, "a level rises when every member wants it", member.id, name)


def _earlier_release_machines(resources: Iterable[Any], level: int) -> MakeMachines:
    Range(SERVING_LEVEL_MIN).require("level", level)
    # Only these classes are filtered, because the names of the trials' state machines have the built-in prefix, too.
    shipped = state_machine_classes(BUILTIN_RESOURCES)
    allowed = state_machine_classes(
        [*(each for each in shipped if not is_type_newer_than(each.type_name, level)), *resources]
    )

    class EarlierResourceManager(ResourceManager):
        """A ResourceManager that is limited to the given feature level, and to the built-in types of that level."""

        def __init__(self, context: ReplicaContext, codec: ValueCodec) -> None:
            super().__init__(context, codec, allowed)

        @property
        def levels(self) -> dict[str, int]:
            levels = super().levels
            built_in = {name: highest for name, highest in levels.items() if name.startswith(BUILTIN_TYPE_PREFIX)}
            return levels | cap_levels(built_in, level) | {CORE_LEVEL_NAME: level}

    return EarlierResourceManager
