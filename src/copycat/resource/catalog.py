"""The state machine with the id 0, which creates, finds and deletes resources.

Source: protocol §7.2.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain, islice
from typing import Any

from copycat.errors import (
    ConfigurationError,
    CopycatError,
    Outcome,
    PermissionDeniedError,
    SerializationError,
    UnknownResourceTypeError,
)
from copycat.raft.machine.failures import exception_to_failure
from copycat.raft.machine.host import MachineHost, ReplicaContext
from copycat.raft.machine.sessions import ServerSession
from copycat.raft.machine.user_rights import denial_message, unknown_resource_failure
from copycat.raft.protocol.entries import (
    is_command_capability,
)
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.operations import OperationFailure, WireOperation
from copycat.raft.protocol.rights import NO_RIGHT, Right
from copycat.raft.protocol.state_machine import (
    Commit,
    Executor,
    StateMachine,
    explain_other_first_version,
)
from copycat.raft.protocol.value_codec import ValueCodec
from copycat.raft.protocol.wire import decode_operations
from copycat.raft.server.storage.start_check import accepts_edits
from copycat.resource.atomic_groups import AtomicRunner
from copycat.resource.checks.edits import EditCheck
from copycat.resource.operations import (
    CATALOG,
    CREATE,
    DELETE,
    EXISTS,
    GET,
    LIST,
    NON_DURABLE_TYPE_NAMES,
    PAGE_ITEMS_MAX,
    PATHS,
    RIGHTS,
    SCHEMA,
    SCHEMAS,
    SESSIONS,
    SESSIONS_BY_ID,
    SET_DURABLE,
    SUPPORTS_NON_DURABLE,
    TOGETHER,
    Entry,
    check_path,
    check_type,
    is_durable,
)
from copycat.resource.session_hooks import SessionHooks
from copycat.resource.state import FlatRows, iter_parts, rows

SessionRow = list[int | str]
"""The public fields of a session: `[id, timeout in ms, name]`."""


class Catalog(StateMachine, name="copycat.catalog", version=1):
    """The state machine that maps paths to resources, and creates and deletes resources.

    The catalog shares `hosts` and `session_hooks` with the `ResourceManager`. It updates both whenever it creates or
    deletes a resource.
    """

    def __init__(
        self,
        hosts: dict[int, MachineHost],
        session_hooks: SessionHooks,
        types: dict[tuple[str, int], type[StateMachine]],
        edit_check: EditCheck,
        atomic_runner: AtomicRunner,
        context: ReplicaContext,
        codec: ValueCodec,
    ) -> None:
        self._hosts = hosts
        self._session_hooks = session_hooks
        self._types = types
        self._edit_check = edit_check
        self._context = context
        self._codec = codec
        self._atomic_runner = atomic_runner
        self._entries: dict[str, Entry] = {}  # in id order; entries are never mutated
        self._paths: list[str] = []  # sorted, for pagination

    def configure(self, executor: Executor) -> None:
        # The required rights depend on the path argument, so these operations check the rights themselves. A member
        # that is short of memory accepts CREATE only for an existing path, which uses no additional memory. Clients
        # send such a CREATE to get a handle, and they need the handle to remove entries and free memory.
        executor.register_command(CREATE, self._create_or_refuse, needs=NO_RIGHT, frees=self._path_exists)
        executor.register_command(DELETE, self._delete, needs=NO_RIGHT, frees=True)
        executor.register_command(TOGETHER, self._run_atomically, needs=NO_RIGHT)
        executor.register_command(SET_DURABLE, self._set_durable, needs=NO_RIGHT, frees=True)
        executor.register_query(SUPPORTS_NON_DURABLE, self._supports_non_durable, needs=NO_RIGHT)
        executor.register_query(SCHEMAS, self._list_schemas, needs=NO_RIGHT)
        executor.register_query(SCHEMA, self._get_schema, needs=NO_RIGHT)
        executor.register_query(GET, self._get, needs=NO_RIGHT)
        executor.register_query(EXISTS, self._exists, needs=NO_RIGHT)
        executor.register_query(PATHS, self._list_paths, needs=NO_RIGHT)
        executor.register_query(LIST, self._list_entries, needs=NO_RIGHT)
        executor.register_query(SESSIONS, self._list_sessions, needs=Right.ADMINISTER)
        executor.register_query(SESSIONS_BY_ID, self._get_sessions, needs=NO_RIGHT)
        executor.register_query(RIGHTS, self._get_rights, needs=NO_RIGHT)

    def _create_or_refuse(self, commit: Commit, *arguments: Any) -> Entry | OperationFailure:
        """Create a resource. Report any error with the outcome NOT_APPLIED, because nothing was created."""
        try:
            return self._create(commit, *arguments)
        except Exception as error:
            return exception_to_failure(error, Outcome.NOT_APPLIED)

    def _path_exists(self, path: str, *_: str | int) -> bool:
        """Return whether a resource exists at `path`."""
        return path in self._entries

    def _create(self, commit: Commit, path: str, type_name: str, type_version: int, encoding: int) -> Entry:
        check_path(path)
        if type(type_name) is not str or type(type_version) is not int or type(encoding) is not int:
            raise SerializationError("a resource is created with a type name, a type version and an encoding version")
        entry = self._entries.get(path)
        rights = self._context.rights
        if entry is not None and self._is_visible(path):
            if rights is not None and not rights.rights_at(path):
                rights.authorize(Right.CREATE, path)  # records that this call would be refused
            check_type(entry, path, type_name, type_version)
            return entry
        if rights is not None and not rights.authorize(Right.CREATE, path):
            raise PermissionDeniedError(denial_message(rights.name, Right.CREATE, path))
        asked = type_name, type_version
        if asked not in self._context.recorded_capabilities or is_command_capability(asked):
            raise UnknownResourceTypeError(
                f"resources of type {type_name!r} version {type_version} cannot be created, because not every member "
                "is known to run it: start each with it, as resources=[...] or --resources module:Class"
            )
        try:
            self._create_host(commit.index, path, type_name, type_version)
        except Exception:
            self._context.timers.cancel_all(commit.index)
            raise
        self._entries[path] = entry = [commit.index, type_name, type_version, encoding]
        insort(self._paths, path)
        return entry

    def _create_host(self, resource_id: int, path: str, type_name: str, type_version: int) -> None:
        machine = self._types.get((type_name, type_version))
        if machine is None:
            if reason := explain_other_first_version(self._types.values(), type_name, type_version):
                raise MissingTypeError(f"this process cannot run the resource at {path!r}, because {reason}")
            raise MissingTypeError(
                f"there is a resource of type {type_name!r} version {type_version} at {path!r}, and this process "
                "was started without it: start it with resources=[...] or --resources module:Class. If the class has "
                f"another name now, give it name={type_name!r} in its class statement. To remove the class, start with "
                "it once more, delete any resources that it still has, and shut down gracefully"
            )
        where = f"resource {path!r} of type {type_name!r} version {type_version}"
        host = self._hosts[resource_id] = MachineHost(resource_id, machine(), self._context, self._codec, where, path)
        self._session_hooks.add(host)
        if host.user_state is not None:
            # Most programs have no classes of their own.
            from copycat.resource.checks.determinism import find_class_data, has_varying_default
            from copycat.resource.checks.hook_effects import find_hook_effect

            host.user_state.class_values.watch(*find_class_data(host.machine))
            host.user_state.find_hook_effect = partial(find_hook_effect, host.user_state._class)
            host.user_state.has_varying_default = partial(has_varying_default, machine)
            host.user_state.accepts_edits = accepts_edits()
            self._edit_check.warn(host)

    def _is_visible(self, path: str) -> bool:
        """Return whether the caller has any right at `path`. Without a right, the resource appears not to exist."""
        rights = self._context.rights
        return rights is None or rights.can_see_path(path)

    def _delete(self, commit: Commit, path: str, resource_id: int) -> bool | OperationFailure:
        entry = self._entries.get(path)
        if entry is None or resource_id not in (0, entry[0]) or not self._is_visible(path):
            return False
        rights = self._context.rights
        if rights is not None and not rights.authorize(Right.CREATE, path):
            return rights.denial_result(Right.CREATE, path)
        del self._entries[path]
        del self._paths[bisect_left(self._paths, path)]
        host = self._hosts.pop(entry[0])
        self._session_hooks.remove(host.target)
        self._context.non_durable_targets.discard(host.target)
        self._context.timers.cancel_all(host.target)
        # This comes last: if it raises, the exception is the result, but the resource is deleted anyway.
        host.delete()
        return True

    def _get_schema(self, commit: Commit, path: str) -> str:
        return self._hosts[self._entries[path][0]].recorded_schema if self._exists(commit, path) else ""

    def _list_schemas(self, commit: Commit, with_evidence: bool = False) -> list[list[Any]]:
        check = self._edit_check
        rights = self._context.rights
        found = []
        hosts = check.hosts_by_type()
        for key, schema in self._context.schemas.items():
            readable = [e for e in hosts.get(key, ()) if rights is None or rights.has_rights(Right.READ, e.path)]
            if not readable:
                found.append([*key, ""])
            else:
                evidence = (check.timer_calls(readable), sorted(check.evidence(readable))) if with_evidence else ()
                found.append([*key, schema, *evidence])
        return found

    def restored_from_backup(self) -> None:
        self._edit_check.forget_schemas_of_lost_fields()

    def _supports_non_durable(self, commit: Commit) -> OperationFailure | None:
        if self._context.has_level(Level.NON_DURABLE_RESOURCES):
            return None
        return self._hosts[CATALOG].unknown_operation_failure("query", SUPPORTS_NON_DURABLE)

    def _set_durable(self, commit: Commit, *arguments: Any) -> OperationFailure | None:
        """Record whether a map or cache is durable.

        The caller needs the right to delete the resource, because a resource that is not durable may lose data.
        """
        if not self._context.has_level(Level.NON_DURABLE_RESOURCES):
            return self._hosts[CATALOG].unknown_operation_failure("command", SET_DURABLE)
        target, durable = arguments
        host = self._hosts.get(target)
        if host is None or not self._is_visible(host.path):
            return unknown_resource_failure(target)
        rights = self._context.rights
        if rights is not None and not rights.authorize(Right.CREATE, host.path):
            return rights.denial_result(Right.CREATE, host.path)
        if host.machine.type_name not in NON_DURABLE_TYPE_NAMES:
            raise ConfigurationError(f"{host.description} is always durable")
        self._entries[host.path] = self._entries[host.path][:4] + ([] if durable else [False])
        targets = self._context.non_durable_targets
        (targets.discard if durable else targets.add)(host.target)
        return None

    def _run_atomically(self, commit: Commit, *arguments: Any) -> Any:
        if not self._context.has_level(Level.TRANSACTIONS):
            return self._hosts[CATALOG].unknown_operation_failure("command", TOGETHER)
        return self._atomic_runner.run(commit, *arguments)

    def paths_written_by(self, operation: WireOperation) -> set[str]:
        """Return the paths of the resources that a catalog command may create, modify or delete.

        The set is empty for a malformed command, which will be refused.
        """
        _, _, kind, argument, *_ = *operation, None
        if kind in (CREATE, DELETE) and argument.__class__ is str:
            return {argument}
        if kind != TOGETHER or argument.__class__ is not bytes:
            return set()
        try:
            targets = {each[0] for each in decode_operations(argument)}
            return {self._hosts[each].path for each in targets if each in self._hosts}
        except CopycatError, LookupError, TypeError:
            return set()

    def hosts_below(self, path: str) -> Iterator[MachineHost]:
        """Yield the `MachineHost` of the resource at `path`, and of each resource whose path starts with `path/`."""
        if path in self._entries:
            yield self._hosts[self._entries[path][0]]
        prefix = f"{path}/" if path else ""
        for each in self._iter_paths_from(prefix, ""):
            if not each.startswith(prefix):
                return
            yield self._hosts[self._entries[each][0]]

    def snapshot(self) -> Iterator[FlatRows]:
        """Return the catalog's snapshot as a sequence of lists.

        The first list names the resource types and commands that every member supports. The other lists contain the
        path and the catalog entry of each resource.
        """
        return chain([list(self._context.recorded_capabilities)], iter_parts(self._entries.copy().items()))

    def restore(self, parts: Iterable[FlatRows]) -> None:
        """Recreate every resource. Each resource's state is restored later, from its own snapshot parts."""
        self._context.is_recreating_from_snapshot = True
        try:
            left = iter(parts)
            self._context.recorded_capabilities = next(left)
            for part in left:
                for path, entry in rows(part, 2):
                    self._create_host(entry[0], path, entry[1], entry[2])
                    self._entries[path] = entry
                    if not is_durable(entry):
                        self._context.non_durable_targets.add(entry[0])
        finally:
            self._context.is_recreating_from_snapshot = False
        self._session_hooks.on_snapshot_restored(self._context.sessions)
        self._paths = sorted(self._entries)

    def _get(self, commit: Commit, path: str) -> Entry | None:
        entry = self._entries[path][:4] if path in self._entries else None
        rights = self._context.rights
        if entry is None or rights is None or rights.rights_at(path):
            return entry
        return entry if rights.authorize(Right.READ, path) else None

    def _exists(self, commit: Commit, path: str) -> bool:
        return path in self._entries and self._is_visible(path)

    def _list_paths(self, commit: Commit, prefix: str, type_name: str | None, after: str, limit: int) -> list[str]:
        found: list[str] = []
        for path in self._iter_paths_from(prefix, after):
            if len(found) >= min(limit, PAGE_ITEMS_MAX) or not path.startswith(prefix):
                break
            if (type_name is None or self._entries[path][1] == type_name) and self._is_visible(path):
                found.append(path)
        return found

    def _list_entries(self, commit: Commit, prefix: str, after: str, limit: int) -> list[list[str | int]]:
        return [[path, *self._entries[path]] for path in self._list_paths(commit, prefix, None, after, limit)]

    def _list_sessions(self, commit: Commit, after: int, limit: int, part: str = "") -> list[SessionRow]:
        behind = (each for each in self._context.sessions if each.id > after and part in each.name)
        return [_session_row(each) for each in islice(behind, min(limit, PAGE_ITEMS_MAX))]

    def _get_rights(self, commit: Commit, paths: list[str]) -> list[int]:
        rights = self._context.rights
        return [int(~Right(0)) if rights is None else rights.rights_at(path) for path in paths[:PAGE_ITEMS_MAX]]

    def _get_sessions(self, commit: Commit, ids: list[int]) -> list[SessionRow]:
        rights = self._context.rights
        if rights is not None and not rights.has_rights(Right.ADMINISTER, ""):
            return []
        found = map(self._context.sessions.get, ids[:PAGE_ITEMS_MAX])
        return [_session_row(each) for each in found if each is not None]

    def _iter_paths_from(self, prefix: str, after: str) -> Iterator[str]:
        start = bisect_left(self._paths, prefix)
        if after:
            start = max(start, bisect_right(self._paths, after))
        return (self._paths[at] for at in range(start, len(self._paths)))


class MissingTypeError(UnknownResourceTypeError, ImportError):
    """Raised when the log creates a resource of a type that this member was not started with. The member halts.

    An exception from a command normally becomes the command's result. Here, that would make the replicas diverge,
    because the members that have the type succeed. This class therefore derives from ImportError, on which the executor
    halts the member.
    """


def _session_row(session: ServerSession) -> SessionRow:
    """Return the public fields of a session, without its secret."""
    return [session.id, session.timeout_ms, session.name]
