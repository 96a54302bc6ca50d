"""Tells resources that a session has started or ended.

Source: protocol §5.7.
"""

from collections.abc import Callable, Iterable, Mapping

from copycat.raft.machine.host import MachineHost
from copycat.raft.machine.sessions import ServerSession
from copycat.raft.protocol.state_machine import (
    Derived,
    StateMachine,
    is_for_found_sessions,
    is_for_own_sessions,
)

_STALE_TARGETS_MAX = 64  # deleted resources that a session's `used` set may contain before it is pruned


class SessionHooks(Derived):
    """Decides which resources are notified when a session starts or ends.

    A resource is notified through the session hooks of its state machine: `register`, `expire` and `close`. With many
    resources and many sessions, calling every hook would stall the members. Calls are therefore skipped where possible:

    - A state machine that overrides no hook is never called.
    - A hook decorated with `own_sessions` or `found_sessions` is called only for sessions that have sent a command to
      its resource.

    Snapshots do not record which resources a session has used. For a session that was loaded from a snapshot, the two
    decorators therefore differ:

    - An `own_sessions` hook is always called.
    - A `found_sessions` hook is called only if its state machine has looked up the session.

    Args:
        hosts: The `MachineHost` of each resource, by resource id. The catalog maintains this mapping.
    """

    def __init__(self, hosts: Mapping[int, MachineHost]) -> None:
        self._hosts = hosts
        self._hosts_with_start_hook: dict[int, MachineHost] = {}
        self._hosts_with_end_hook: dict[int, MachineHost] = {}  # notified about every session; also keyed by target
        # The id of the newest session in the snapshot, and the resources that any restored session may have used.
        self._restored_sessions_usage: tuple[int, set[int]] = 0, set()

    def add(self, host: MachineHost) -> None:
        """Register the session hooks of a newly created resource."""
        machine = host.machine
        if _is_overridden(machine, "register"):
            self._hosts_with_start_hook[host.target] = host
        if not all(map(is_for_own_sessions, _session_end_hooks(machine))):
            self._hosts_with_end_hook[host.target] = host

    def remove(self, target: int) -> None:
        """Unregister a deleted resource."""
        self._hosts_with_start_hook.pop(target, None)
        self._hosts_with_end_hook.pop(target, None)
        self._restored_sessions_usage[1].discard(target)

    def record_resource_use(self, session: ServerSession, target: int) -> None:
        """Record that `session` has sent a command to the resource `target`, if that resource exists."""
        if target in self._hosts:
            session.mark_machine_used(target)
            if len(session.used_machine_ids) > _STALE_TARGETS_MAX + 2 * len(self._hosts):
                session.used_machine_ids = set(self._hosts.keys() & session.used_machine_ids)

    def on_snapshot_restored(self, sessions: Iterable[ServerSession]) -> None:
        """Record the sessions that were loaded from a snapshot, and the resources that they may have used.

        Call this after all resources have been recreated, but before any resource has looked up a session.
        """
        unknown = {
            target
            for target, host in self._hosts.items()
            if not all(map(is_for_found_sessions, [*_session_end_hooks(host.machine), *host.state_part_leave_hooks]))
        }
        self._restored_sessions_usage = max((session.id for session in sessions), default=0), unknown

    def notify_session_started(self, session: ServerSession) -> None:
        """Call the resources' hooks for a new session, in the order of the resource ids."""
        for host in tuple(self._hosts_with_start_hook.values()):
            host.session_started(session)

    def notify_session_ended(self, session: ServerSession, expired: bool) -> None:
        """Call the resources' hooks for an ended session, in the order of the resource ids."""
        hosts, (newest, unknown) = self._hosts, self._restored_sessions_usage
        used = {*self._hosts_with_end_hook, *session.used_machine_ids}
        for target in sorted(used | unknown if session.id <= newest else used):
            if (host := hosts.get(target)) is not None and not host.machine._ignores_end_of_session(session.id):
                host.session_ended(session, expired)


def _session_end_hooks(machine: StateMachine) -> list[Callable[..., None]]:
    """Return the session-end hooks, `expire` and `close`, that the machine overrides."""
    return [getattr(machine, hook) for hook in ("expire", "close") if _is_overridden(machine, hook)]


def _is_overridden(machine: StateMachine, hook: str) -> bool:
    """Return whether the machine overrides `hook`, either in its class or with an instance attribute."""
    return getattr(machine._bound_hook(hook), "__func__", None) is not getattr(StateMachine, hook)
