"""Replicas that run different releases of a class."""

from typing import Any

from copycat.raft.protocol.entries import ItemKind, capabilities_to_record, pack_types
from copycat.resource import StateMachine, command
from copycat.testing import Replicas, connect
from copycat.testing.local import ResourceReplica


class Second(StateMachine, name="test.till"):
    cents: int = 0
    tips: int = 0

    @command
    def deposit(self, cents: int, tip: int = 0) -> int:
        self.cents += cents
        self.tips += tip
        return self.cents

    @command
    def empty(self) -> None:
        self.cents = 0


class MixedReplicas:
    """Members of one release each, and a leader who records what all have."""

    def __init__(self, *releases: type[StateMachine]) -> None:
        self.replicas = Replicas(releases[0])
        for release in releases[1:]:
            self.replicas.replicas.append(self._started(release))
        self.record()

    def _started(self, release: type[StateMachine]) -> ResourceReplica:
        """A member that applies the log from its beginning."""
        replica = ResourceReplica([release])
        for block in self.replicas.blocks:
            replica.executor.apply(block)
        return replica

    def record(self) -> None:
        known = [[*each.manager.types, *each.manager.commands] for each in self.replicas.replicas]
        recorded = capabilities_to_record(known, self.replicas.replicas[0].manager.recorded_capabilities)
        self.replicas.append(ItemKind.TYPES, 0, 0, 0, 1, pack_types(recorded))

    def upgrade(self, place: int, release: type[StateMachine] = Second) -> None:
        self.replicas.replicas[place] = self._started(release)
        self.record()

    async def handle(self, release: Any) -> Any:
        return await (await connect(self.replicas)).create("till", release)

    def states(self) -> set[int]:
        """The cents that members have."""
        hosts = [[*each.manager.hosts.values()][-1] for each in self.replicas.replicas]
        return {host.machine.cents for host in hosts}  # type: ignore[attr-defined]  # the machine is of the class above
