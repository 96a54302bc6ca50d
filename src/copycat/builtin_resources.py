"""The built-in resources that every server supports, and a factory for such a server.

This module avoids importing client-only code, because the background server of a shared directory loads it.
"""

from collections.abc import Iterable
from functools import partial
from typing import Any

from copycat import atomic, collections, coordination
from copycat.backups import describe_backup_problem
from copycat.etcd.store import EtcdStore
from copycat.meter import Meter
from copycat.raft.machine.executor import LogExecutor, Machines
from copycat.raft.machine.host import ReplicaContext
from copycat.raft.protocol.members import Member
from copycat.raft.protocol.state_machine import StateMachine
from copycat.raft.protocol.value_codec import ValueCodec
from copycat.raft.server.control import ServerControl
from copycat.raft.server.health import HealthChecks
from copycat.raft.server.machines import MakeMachines
from copycat.raft.server.server import RaftServer
from copycat.resource.loading import exported_resource_classes, state_machine_classes
from copycat.resource.manager import ResourceManager
from copycat.resource.resource import Resource

BUILTIN_RESOURCES: tuple[type[Resource], ...] = (
    *exported_resource_classes(atomic, collections, coordination),
    EtcdStore,
)
"""The built-in resource classes, which every server allows."""


def machine_factory(resources: Iterable[type[Resource | StateMachine]] = ()) -> MakeMachines:
    """Return a factory for a server's state machines, which allows the built-in resources and `resources`.

    Raises:
        ConfigurationError: If `resources` is invalid.
    """
    allowed = state_machine_classes([*BUILTIN_RESOURCES, *resources])

    def make_machines(context: ReplicaContext, codec: ValueCodec) -> Machines:
        return ResourceManager(context, codec, allowed)

    return make_machines


def make_server(
    member: str | Member,
    members: str | Iterable[str | Member],
    *,
    resources: Iterable[type[Resource | StateMachine]] = (),
    **options: Any,
) -> RaftServer:
    """Create a server that hosts the built-in resources and `resources`. `options` are passed to RaftServer.

    Raises:
        ConfigurationError: If the members, resources or options are invalid.
    """
    server = RaftServer(member, members, machines=machine_factory(resources), **options)
    server.health.add_state_check("no_backup", partial(_check_backups, server.health))
    ServerControl(server).set_metrics_reader(Meter(server).read)
    return server


def _check_backups(health: HealthChecks, executor: LogExecutor) -> str | None:
    """Return a description of a failing or overdue backup, or None.

    Every member runs this health check, not only the leader. Otherwise, a leader change would clear the old leader's
    warning, as if a backup had succeeded.
    """
    return describe_backup_problem(executor.machines, health.now_ms())
