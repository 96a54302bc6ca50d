"""Detects that a member applies a log entry with code that was edited after the entry was first applied.

The log records the digests of a class's methods as the schema of a second type, whose name ends with `CODE_SUFFIX`. The
class's own schema therefore has the same format in logs with and without digests.
"""

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, Final
from zlib import crc32

import msgspec

from copycat.errors import CopycatError
from copycat.io.storage.record import Block
from copycat.raft.machine.context import ReplicaContext
from copycat.raft.protocol.entries import BlockKind, Capability, ItemKind, iterate_items, recorded_schemas, unpack_types
from copycat.raft.protocol.operations import Command, operation_methods
from copycat.raft.protocol.wire import decode_operations
from copycat.resource.operations import CATALOG, CREATE, TOGETHER
from copycat.util.class_edits import CODE_SUFFIX, Declarations
from copycat.util.interruptions import is_interruption
from copycat.util.renames import declared_renames

_log = logging.getLogger("copycat.resource.edited_code")

_HOOKS: Final = ("register", "expire", "close")
_UNRECORDED: Final = "?"  # stands for the name of a method whose earlier code is unknown


class _Digests(msgspec.Struct, kw_only=True, frozen=True):
    """The digests of one class.

    Attributes:
        version: The latest version of the class, negated for a search with `stays_near`. Digests are compared only if
            their versions are equal, so the two kinds of search are never compared. It is 0 if the search has failed.
        commands: The digest of each command, by operation id.
        hooks: One digest of all session hooks.
        configure: The digest of the hook `configure`, which may start timers in a new resource.
        methods: The digest of each method that a timer could call, by stored name.
        implicit: See `implicit_digests`.
    """

    version: int
    commands: dict[int, int] = {}
    hooks: int = 0
    configure: int = 0
    methods: dict[str, int] = {}
    implicit: dict[str, int] = {}


class _Edits(msgspec.Struct, kw_only=True, frozen=True):
    """The names of the edited methods of one type, by the keys of `_Digests`."""

    commands: dict[int, str]
    hooks: list[str]
    configure: list[str]
    methods: dict[str, str]


class CodeCheck:
    """Compares the code of this process's classes with the digests that one replica has recorded.

    Attributes:
        replayed_edits: The edited methods that the start has replayed.
        replays_unrecorded_code: Whether the start has replayed calls without digests, such as those of release 0.12.
    """

    def __init__(self, context: ReplicaContext, declared: Mapping[Capability, Declarations]) -> None:
        self._context = context
        self._declared = declared
        self._own = {key: _digests(e.cls, tuple(e.attributes), tuple(e.methods)) for key, e in declared.items()}
        self.schemas = {_code_key(key): msgspec.json.encode(each).decode() for key, each in self._own.items()}
        self.replayed_edits: list[str] = []
        self.replays_unrecorded_code = False

    def edited_methods(self) -> list[str]:
        """Return the names of the commands and hooks of existing resources that differ from the recorded code."""
        edits = self._compare(self._context.schemas)
        names = set[str]()
        for key, each in edits.items():
            if self._targets(key):
                names.update(each.commands.values(), each.hooks, each.configure)
        return sorted(names)

    def edited_method_keys(self, recorded: Mapping[Capability, str]) -> dict[Capability, list[int | str]]:
        """Return the methods that differ from the recorded code, by type, as in `EditedCalls.methods`."""
        found = {}
        for key, each in self._compare(recorded).items():
            methods: list[int | str] = [*each.commands, *each.methods]
            methods += _HOOKS if each.hooks else ()
            methods += ["configure"] if each.configure else ()
            found[key] = methods
        return found

    def checksum(self, key: Capability) -> int:
        """Return a number that identifies this process's code of one type."""
        return crc32(self.schemas[_code_key(key)].encode())

    def compiler(self) -> int:
        """Return the compiler of the digests that come from bytecode, or 0 if all come from source."""
        return max(map(_compiler, self._own.values()), default=0)

    def note_replay(self, blocks: Iterable[Block]) -> None:
        """Set `replayed_edits` and `replays_unrecorded_code` for the blocks that this replica is about to replay.

        This reads the blocks without applying them. A block calls a method through a command, through a hook, or by
        advancing the time until a timer is due.
        """
        found = set[str]()
        edits = self._possible_edits(self._context.recorded_capabilities)
        timers = self._first_due_times(edits)
        downtime_ms = self._context.downtime_ms  # timers run on the log time plus all downtime
        for block in blocks:
            items = iterate_items(block.body) if block.kind == BlockKind.ITEMS else ()
            for kind, _, _, number, _, blob in items:
                if kind == ItemKind.TYPES:  # it records the code that first applied the following entries
                    edits = self._possible_edits(unpack_types(blob))
                    timers = self._first_due_times(edits)
                elif kind == ItemKind.DOWNTIME:
                    downtime_ms += number
                elif kind == ItemKind.COMMANDS and edits:
                    found.update(self._called_commands(blob, edits))
                elif kind in (ItemKind.REGISTER, ItemKind.UNREGISTER, ItemKind.EXPIRE):
                    found.update(name for each in edits.values() for name in each.hooks)
            if timers:
                found.update(name for name, due in timers.items() if due <= block.time + downtime_ms)
        self.replayed_edits = sorted(found - {_UNRECORDED})
        self.replays_unrecorded_code = _UNRECORDED in found

    def _possible_edits(self, capabilities: Sequence[Capability]) -> dict[Capability, _Edits]:
        """Like `_compare`, but also with all methods of the types that the log lists without digests."""
        recorded = recorded_schemas(capabilities)
        found = self._compare(recorded)
        for key, own in self._own.items():
            if key in capabilities and not recorded.get(_code_key(key)):
                found[key] = _all_methods(self._declared[key].cls, own, _UNRECORDED)
        return found

    def _called_commands(self, blob: bytes, edits: Mapping[Capability, _Edits]) -> Iterator[str]:
        """Yield the names of the edited methods that a batch of commands may call, also inside transactions."""
        hosts = self._context.user_defined_hosts
        with suppress(CopycatError, TypeError, ValueError):  # a malformed command has failed on every member
            for target, _, operation_id, *arguments in decode_operations(blob):
                if (target, operation_id) == (CATALOG, TOGETHER) and arguments:
                    yield from self._called_commands(arguments[0], edits)
                elif (target, operation_id) == (CATALOG, CREATE):
                    path, name, version, *_ = arguments
                    edited = edits[name, version].configure if (name, version) in edits else []
                    # `configure` runs only if the resource does not exist yet.
                    if edited and all(each.path != path for each in hosts.values()):
                        yield from edited
                # An unknown target is created during the replay, and may be of any edited type.
                for key, each in edits.items():
                    may_match = target not in hosts or type(hosts[target].machine) is self._declared[key].cls
                    if may_match and operation_id in each.commands:
                        yield each.commands[operation_id]

    def _first_due_times(self, edits: Mapping[Capability, _Edits]) -> dict[str, int]:
        """Return the earliest due time among the pending timers of each edited method.

        Timers that a replayed command starts need no entry, because the command's digest covers their methods.
        """
        found: dict[str, int] = {}
        for key, each in edits.items():
            for target in self._targets(key):
                for method, timers in self._context.timers.pending_by_method(target).items():
                    name = each.methods.get(method)
                    if not name:
                        continue
                    for timer in timers:
                        found[name] = min(timer.due, found.get(name, timer.due))
        return found

    def _targets(self, key: Capability) -> list[int]:
        """Return the ids of the existing resources of a type."""
        hosts = self._context.user_defined_hosts
        return [target for target, host in hosts.items() if type(host.machine) is self._declared[key].cls]

    def _compare(self, recorded: Mapping[Capability, str]) -> dict[Capability, _Edits]:
        """Return the edits of each type whose digests differ from the recorded digests of the same version."""
        found = {}
        for key, new in self._own.items():
            text = recorded.get(_code_key(key))
            old = msgspec.json.decode(text, type=_Digests) if text else new
            if old != new and old.version == new.version:  # a new version promises to repeat old calls as before
                found[key] = _find_edits(self._declared[key].cls, old, new)
        return found


def _compiler(own: _Digests) -> int:
    from copycat.resource.checks.code_digests import compiler_of  # as in `_digests`

    digests = [own.hooks, own.configure, *own.commands.values(), *own.methods.values(), *own.implicit.values()]
    return max(map(compiler_of, digests))


def _find_edits(cls: Any, old: _Digests, new: _Digests) -> _Edits:
    from copycat.resource.checks.code_digests import is_edited  # as in `_digests`

    def edited_keys(before: Mapping[Any, int], after: Mapping[Any, int]) -> list[Any]:
        return [key for key, each in after.items() if is_edited(before.get(key, each), each)]

    names = {each.operation_id: f"{cls.__name__}.{each.name}" for each in operation_methods(cls)}
    found = _Edits(
        commands={number: names[number] for number in edited_keys(old.commands, new.commands)},
        hooks=[f"a session hook of {cls.__name__}"] if is_edited(old.hooks, new.hooks) else [],
        configure=[f"{cls.__name__}.configure"] if is_edited(old.configure, new.configure) else [],
        methods={name: f"{cls.__name__}.{name}" for name in edited_keys(old.methods, new.methods)},
    )
    if not (implicit := edited_keys(old.implicit, new.implicit)):
        return found
    # Any method may run an edited default or validator. Methods that were edited themselves keep their own names.
    others = _all_methods(cls, new, f"{' and '.join(implicit)} (used by {cls.__name__})")
    return _Edits(
        commands=others.commands | found.commands,
        hooks=found.hooks or others.hooks,
        configure=found.configure or others.configure,
        methods=others.methods | found.methods,
    )


def _all_methods(cls: Any, digests: _Digests, name: str) -> _Edits:
    """Count all methods of a class as edited, under one name."""
    return _Edits(
        commands=dict.fromkeys(digests.commands, name),
        hooks=[name] if _own_hooks(cls, *_HOOKS) else [],
        configure=[name] if _own_hooks(cls, "configure") else [],
        methods=dict.fromkeys(digests.methods, name),
    )


def _own_hooks(cls: Any, *names: str) -> list[Any]:
    return [getattr(cls, name) for name in names if cls._overrides_hook(name)]


def _code_key(key: Capability) -> Capability:
    return key[0] + CODE_SUFFIX, key[1]


@lru_cache(maxsize=1024)
def _digests(cls: Any, attributes: tuple[str, ...], methods: tuple[str, ...], *, stays_near: bool = False) -> _Digests:
    # Only programs with classes of their own load `ast`.
    from copycat.resource.checks.code_digests import TooMuchCodeError, code_digest, implicit_digests

    commands: dict[int, list[Any]] = {}
    for each in operation_methods(cls):
        if issubclass(each.operation, Command):
            commands.setdefault(each.operation_id, []).append(each)
    renames = declared_renames(cls)
    digest = partial(code_digest, cls, attributes=attributes, stays_near=stays_near)
    try:
        return _Digests(
            version=-cls.latest_version if stays_near else cls.latest_version,
            commands={number: digest(each) for number, each in sorted(commands.items())},
            hooks=digest(_own_hooks(cls, *_HOOKS)),
            configure=digest(_own_hooks(cls, "configure")),
            implicit=implicit_digests(cls, attributes, stays_near=stays_near),
            methods={name: digest([getattr(cls, renames.get(name) or name)]) for name in methods},
        )
    except TooMuchCodeError:
        return _digests(cls, attributes, methods, stays_near=True)
    except Exception as error:  # advice must never keep a member from starting
        if is_interruption(error):
            raise
        _log.warning("the code of %s cannot be examined, so edits may go unnoticed: %r", cls.__name__, error)
        return _Digests(version=0)
