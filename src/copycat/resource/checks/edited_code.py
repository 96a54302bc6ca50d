"""Detects that a member applies a log entry with code that was edited after the entry was first applied.

The log records the digests of a class's methods as the schema of a second type, whose name ends with `CODE_SUFFIX`. The
class's own schema therefore has the same format in logs with and without digests.
"""

import logging
import sys
from collections.abc import Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, Final
from zlib import crc32

import msgspec

from copycat.raft.machine.host import ReplicaContext
from copycat.raft.machine.leader_notes import UNBRANCHED, noted_digests
from copycat.raft.protocol.entries import Capability
from copycat.raft.protocol.methods import operation_methods
from copycat.raft.protocol.operations import Command
from copycat.util.class_edits import CODE_SUFFIX, Declarations
from copycat.util.interruptions import is_interruption
from copycat.util.renames import declared_renames

_log = logging.getLogger("copycat.resource.edited_code")

_HOOKS: Final = ("register", "expire", "close")
_ALL_HOOKS: Final = "session-hooks"  # which is no method's name


class _Digests(msgspec.Struct, kw_only=True, frozen=True):
    """The digests of one class.

    Attributes:
        version: The latest version of the class, negated for a search with `stays_near`. The two kinds of search are
            never compared. It is 0 if the search has failed.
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
    has_implicit_edits: bool = False


class CodeCheck:
    """Compares the code of this process's classes with the digests that one replica has recorded.

    Attributes:
        bodies: The digests of each type's commands that have defaults. See `leader_notes.BODY`.
        unbranched: The content of each type's note `leader_notes.UNBRANCHED`.
    """

    def __init__(self, context: ReplicaContext, declared: Mapping[Capability, Declarations]) -> None:
        self._context = context
        self._declared = declared
        self._own = {key: _digests(e.cls, tuple(e.attributes), tuple(e.methods)) for key, e in declared.items()}
        self.bodies = {
            key: _body_digests(each.cls, tuple(each.attributes), self._own[key].version)
            for key, each in declared.items()
        }
        self.unbranched = {
            key: _unbranched(each.cls, tuple(each.attributes), tuple(each.methods), self._own[key].version)
            for key, each in declared.items()
        }
        self._edits: dict[tuple[Capability, str], _Edits | None] = {}  # by type and recorded digests
        self.schemas = {_code_key(key): _encode(each) for key, each in self._own.items()}

    def edited_methods(self) -> list[str]:
        """Return the names of the commands and hooks of existing resources that differ from the recorded code."""
        edits = self._compare(self._context.schemas)
        names = set[str]()
        for key, each in edits.items():
            if self._targets(key):
                names.update(each.commands.values(), each.hooks, each.configure)
        return sorted(names)

    def for_own_versions(
        self, schemas: Mapping[Capability, str], recorded: Sequence[Capability]
    ) -> Mapping[Capability, str]:
        """Return `schemas`, with the digests of each later version reduced to those that this class must match."""
        found = dict(schemas)
        for key, own in self._own.items():
            names = noted_digests(UNBRANCHED, key, recorded).get("methods")
            if names is None or not (text := schemas.get(_code_key(key))):
                continue
            later = msgspec.json.decode(text, type=_Digests)
            if 0 < own.version < later.version or later.version < own.version < 0:
                found[_code_key(key)] = _encode(_only_unbranched(later, own, names.split(",")))
        return found

    def edited_method_names(self, recorded: Mapping[Capability, str]) -> dict[Capability, dict[int | str, str]]:
        """Return the methods that differ from the recorded code, by type, as in `EditedCalls.methods`."""
        found = {}
        for key, each in self._compare(recorded).items():
            methods: dict[Any, str] = {**each.commands}
            methods |= each.methods
            methods |= {hook: name for name in each.hooks for hook in _HOOKS}
            methods.update(("configure", name) for name in each.configure)
            found[key] = methods
        return found

    def edited_defaults(
        self, key: Capability, recorded: Mapping[Capability, str], bodies: Mapping[str, str]
    ) -> dict[int, int]:
        """Return the number of parameters of each command that differs from the recorded code only in its defaults."""
        edits = self._compare(recorded).get(key)
        if edits is None or edits.has_implicit_edits:
            return {}
        return {
            number: max(len(each.parameters) for each in methods)
            for number, methods in _commands_by_id(self._declared[key].cls, sys.maxsize).items()
            if (str(number), bodies.get(str(number))) in self.bodies[key].items()
        }

    def checksum(self, key: Capability) -> int:
        """Return a number that identifies this process's code of one type."""
        return crc32(self.schemas[_code_key(key)].encode())

    def compiler(self) -> int:
        """Return the compiler of the digests that come from bytecode, or 0 if all come from source."""
        return max(map(_compiler, self._own.values()), default=0)

    def _targets(self, key: Capability) -> list[int]:
        """Return the ids of the existing resources of a type."""
        hosts = self._context.user_defined_hosts
        return [target for target, host in hosts.items() if type(host.machine) is self._declared[key].cls]

    def _compare(self, recorded: Mapping[Capability, str]) -> dict[Capability, _Edits]:
        """Return the edits of each type whose digests differ from the recorded digests."""
        found = {}
        for key in self._own:
            if text := recorded.get(_code_key(key)):
                if (key, text) not in self._edits:  # the health checks ask each second
                    self._edits[key, text] = self._compare_type(key, text)
                if (edits := self._edits[key, text]) is not None:
                    found[key] = edits
        return found

    def _compare_type(self, key: Capability, recorded: str) -> _Edits | None:
        old = msgspec.json.decode(recorded, type=_Digests)
        new = self._own[key]
        if 0 < old.version < new.version or new.version < old.version < 0:
            new = _as_earlier_version(self._declared[key], old, new)
        # The digests of a later version cover code that this class lacks. See `for_own_versions`.
        return _find_edits(self._declared[key].cls, old, new) if old != new and old.version == new.version else None


def _encode(digests: _Digests) -> str:
    return msgspec.json.encode(digests, enc_hook=int).decode()  # each digest is of a subclass of int


def _as_earlier_version(declared: Declarations, old: _Digests, new: _Digests) -> _Digests:
    """Return the digests of the code that a class runs in the version of `old`.

    Code that branches on the version promises to repeat old calls as before, so it gets its old digest. So does
    `configure`, which registers the operations of all versions.
    """
    from copycat.resource.checks.code_digests import code_digest, reads_version  # as in `_digests`

    cls = declared.cls
    attributes = tuple(declared.attributes)
    stays_near = new.version < 0

    def digest(functions: list[Any], before: int) -> int:
        if reads_version(cls, functions, attributes, stays_near=stays_near):
            return before
        return code_digest(cls, functions, attributes, stays_near=stays_near)

    commands = _commands_by_id(cls, abs(old.version))
    methods = [name for name in old.methods if name in new.methods]
    return _Digests(
        version=old.version,
        commands={
            number: digest(commands[number], each) for number, each in old.commands.items() if number in commands
        },
        hooks=digest(_own_hooks(cls, *_HOOKS), old.hooks),
        configure=old.configure,
        methods={name: digest([_timer_method(cls, name)], old.methods[name]) for name in methods},
        implicit=new.implicit,
    )


def _only_unbranched(later: _Digests, own: _Digests, names: list[str]) -> _Digests:
    """Return the digests of a later version as if they were of this version, without the code that branches."""
    return _Digests(
        version=own.version,
        commands={number: each for number, each in later.commands.items() if str(number) in names},
        hooks=later.hooks if _ALL_HOOKS in names else own.hooks,
        configure=own.configure,
        methods={name: each for name, each in later.methods.items() if name in names},
        implicit=later.implicit,
    )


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
        has_implicit_edits=True,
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


def _commands_by_id(cls: Any, version_max: int) -> dict[int, list[Any]]:
    found: dict[int, list[Any]] = {}
    for each in operation_methods(cls):
        if issubclass(each.operation, Command) and each.since <= version_max:
            found.setdefault(each.operation_id, []).append(each)
    return found


def _timer_method(cls: Any, stored_name: str) -> Any:
    return getattr(cls, declared_renames(cls).get(stored_name) or stored_name)


def _code_key(key: Capability) -> Capability:
    return key[0] + CODE_SUFFIX, key[1]


@lru_cache(maxsize=1024)
def _body_digests(cls: Any, attributes: tuple[str, ...], version: int) -> dict[str, str]:
    """Return `CodeCheck.bodies` of one class, whose `_Digests` have `version`."""
    from copycat.resource.checks.code_digests import body_digest  # as in `_digests`

    return {
        str(number): str(body_digest(cls, methods, attributes, stays_near=version < 0))
        for number, methods in _commands_by_id(cls, sys.maxsize).items()
        if version and any(each.defaults for each in methods)
    }


@lru_cache(maxsize=1024)
def _unbranched(cls: Any, attributes: tuple[str, ...], methods: tuple[str, ...], version: int) -> dict[str, str]:
    """Return `CodeCheck.unbranched` of one class, whose `_Digests` have `version`."""
    from copycat.resource.checks.code_digests import reads_version  # as in `_digests`

    if abs(version) <= cls.type_version:
        return {}
    # Commands that share an id are a branch, too.
    code = {str(number): each for number, each in _commands_by_id(cls, sys.maxsize).items() if len(each) == 1}
    code |= {name: [_timer_method(cls, name)] for name in methods}
    code[_ALL_HOOKS] = _own_hooks(cls, *_HOOKS)
    names = [name for name, each in code.items() if not reads_version(cls, each, attributes, stays_near=version < 0)]
    return {"methods": ",".join(sorted(names))}


@lru_cache(maxsize=1024)
def _digests(cls: Any, attributes: tuple[str, ...], methods: tuple[str, ...], *, stays_near: bool = False) -> _Digests:
    # Only programs with classes of their own load `ast`.
    from copycat.resource.checks.code_digests import TooMuchCodeError, code_digest, implicit_digests

    commands = _commands_by_id(cls, sys.maxsize)
    digest = partial(code_digest, cls, attributes=attributes, stays_near=stays_near)
    try:
        return _Digests(
            version=-cls.latest_version if stays_near else cls.latest_version,
            commands={number: digest(each) for number, each in sorted(commands.items())},
            hooks=digest(_own_hooks(cls, *_HOOKS)),
            configure=digest(_own_hooks(cls, "configure")),
            implicit=implicit_digests(cls, attributes, stays_near=stays_near),
            methods={name: digest([_timer_method(cls, name)]) for name in methods},
        )
    except TooMuchCodeError:
        return _digests(cls, attributes, methods, stays_near=True)
    except Exception as error:  # advice must never keep a member from starting
        if is_interruption(error):
            raise
        _log.warning("the code of %s cannot be examined, so edits may go unnoticed: %r", cls.__name__, error)
        return _Digests(version=0)
