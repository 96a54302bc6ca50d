"""Finds out whether a member runs other code for a log entry than the code that has first applied it.

The log records the digests of a class's methods as the schema of a second type, whose name ends with `CODE_SUFFIX`. The
real schema thus stays that of release 0.12, which ignores the schemas of types that it lacks.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

import msgspec

from copycat.errors import CopycatError
from copycat.io.storage.record import Block
from copycat.raft.machine.context import ReplicaContext
from copycat.raft.protocol.entries import BlockKind, Capability, ItemKind, iterate_items, recorded_schemas, unpack_types
from copycat.raft.protocol.operations import Command, operation_methods
from copycat.raft.protocol.wire import decode_operations
from copycat.resource.operations import CATALOG, TOGETHER
from copycat.util.class_edits import CODE_SUFFIX, Declarations
from copycat.util.renames import declared_renames

_HOOKS: Final = ("register", "expire", "close")
_UNRECORDED: Final = "?"  # stands for the name of a method whose earlier code is unknown


class _Digests(msgspec.Struct, kw_only=True, frozen=True):
    """The digests of the commands by operation id, of the session hooks, and of the methods that timers could call."""

    version: int
    commands: dict[int, int] = {}
    hooks: int = 0
    methods: dict[str, int] = {}


class _Edits(msgspec.Struct, kw_only=True, frozen=True):
    """The names of the edited methods of one type, by the keys of `_Digests`."""

    commands: dict[int, str]
    hooks: list[str]
    methods: dict[str, str]


class CodeCheck:
    """Compares the code of this process's classes with the digests that one replica has recorded.

    Attributes:
        replayed_edits: The edited methods that the start has replayed.
        replays_unrecorded_code: Whether it has replayed calls without digests, such as those of release 0.12.
    """

    def __init__(self, context: ReplicaContext, declared: Mapping[Capability, Declarations]) -> None:
        self._context = context
        self._declared = declared
        self._own = {key: _digests(e.cls, tuple(e.attributes), tuple(e.methods)) for key, e in declared.items()}
        self.schemas = {_code_key(key): msgspec.json.encode(each).decode() for key, each in self._own.items()}
        self.replayed_edits: list[str] = []
        self.replays_unrecorded_code = False

    def edited_methods(self) -> list[str]:
        """Name the commands and hooks of existing resources whose code is not the code that all members last had."""
        edits = self._compare(self._context.schemas)
        used = [edits[key] for key in edits if self._targets(key)]
        return sorted(name for each in used for name in (*each.commands.values(), *each.hooks))

    def note_replay(self, blocks: Iterable[Block]) -> None:
        """Find the edited or unrecorded methods that the blocks after this replica's state may call."""
        found = set[str]()
        type_names = [name.encode() for name, _ in self._own]
        edits = self._possible_edits(self._context.recorded_capabilities)
        timers = self._first_due_times(edits)
        for block in blocks:
            found.update(name for name, due in timers.items() if due <= block.time)
            is_relevant = block.kind == BlockKind.ITEMS and (edits or any(each in block.body for each in type_names))
            for kind, *_, blob in iterate_items(block.body) if is_relevant else ():
                if kind == ItemKind.TYPES:
                    edits = self._possible_edits(unpack_types(blob))
                    timers = self._first_due_times(edits)
                elif kind == ItemKind.COMMANDS and edits:
                    found.update(self._called_commands(blob, edits))
                elif kind in (ItemKind.REGISTER, ItemKind.UNREGISTER, ItemKind.EXPIRE):
                    found.update(name for each in edits.values() for name in each.hooks)
        self.replayed_edits = sorted(found - {_UNRECORDED})
        self.replays_unrecorded_code = _UNRECORDED in found

    def _possible_edits(self, capabilities: Sequence[Capability]) -> dict[Capability, _Edits]:
        """Like `_compare`, but also with all methods of the types that the log lists without digests."""
        recorded = recorded_schemas(capabilities)
        found = self._compare(recorded)
        for key, own in self._own.items():
            if key in capabilities and not recorded.get(_code_key(key)):
                cls: Any = self._declared[key].cls
                found[key] = _Edits(
                    commands=dict.fromkeys(own.commands, _UNRECORDED),
                    hooks=[_UNRECORDED] if any(map(cls._overrides_hook, _HOOKS)) else [],
                    methods=dict.fromkeys(own.methods, _UNRECORDED),
                )
        return found

    def _called_commands(self, blob: bytes, edits: Mapping[Capability, _Edits]) -> Iterator[str]:
        with suppress(CopycatError, TypeError, ValueError):  # a malformed command has failed on every member
            for target, _, operation_id, *arguments in decode_operations(blob):
                if (target, operation_id) == (CATALOG, TOGETHER) and arguments:
                    yield from self._called_commands(arguments[0], edits)
                # The id is a hash of the method's name, so the type of the target hardly matters.
                yield from (each.commands[operation_id] for each in edits.values() if operation_id in each.commands)

    def _first_due_times(self, edits: Mapping[Capability, _Edits]) -> dict[str, int]:
        """Return when each edited method is first due. The digest of a command covers the timers that it starts."""
        found: dict[str, int] = {}
        for key, each in edits.items():
            for target in self._targets(key):
                for method, timers in self._context.timers.pending_by_method(target).items():
                    for timer in timers if (name := each.methods.get(method, "")) else ():
                        found[name] = min(timer.due, found.get(name, timer.due))
        return found

    def _targets(self, key: Capability) -> list[int]:
        hosts = self._context.user_defined_hosts
        return [target for target, host in hosts.items() if type(host.machine) is self._declared[key].cls]

    def _compare(self, recorded: Mapping[Capability, str]) -> dict[Capability, _Edits]:
        found = {}
        for key, new in self._own.items():
            text = recorded.get(_code_key(key))
            old = msgspec.json.decode(text, type=_Digests) if text else new
            if old != new and old.version == new.version:  # a new version promises to repeat old calls as before
                cls: Any = self._declared[key].cls
                names = {each.operation_id: f"{cls.__name__}.{each.name}" for each in operation_methods(cls)}
                found[key] = _Edits(
                    commands={n: names[n] for n, each in new.commands.items() if old.commands.get(n, each) != each},
                    hooks=[f"a session hook of {cls.__name__}"] if old.hooks != new.hooks else [],
                    methods={n: f"{cls.__name__}.{n}" for n, e in new.methods.items() if old.methods.get(n, e) != e},
                )
        return found


def _code_key(key: Capability) -> Capability:
    return key[0] + CODE_SUFFIX, key[1]


@lru_cache(maxsize=1024)
def _digests(cls: Any, attributes: tuple[str, ...], methods: tuple[str, ...]) -> _Digests:
    from copycat.resource.code_digests import code_digest  # only programs with classes of their own load `ast`

    commands: dict[int, list[Any]] = {}
    for each in operation_methods(cls):
        if issubclass(each.operation, Command):
            commands.setdefault(each.operation_id, []).append(each)
    hooks = [getattr(cls, name) for name in _HOOKS if cls._overrides_hook(name)]
    renames = declared_renames(cls)
    with suppress(Exception):  # advice must never keep a member from starting
        return _Digests(
            version=cls.latest_version,
            commands={number: code_digest(cls, each, attributes) for number, each in sorted(commands.items())},
            hooks=code_digest(cls, hooks, attributes),
            methods={n: code_digest(cls, [getattr(cls, renames.get(n) or n)], attributes) for n in methods},
        )
    return _Digests(version=0)
