"""Pickles the attributes that the exact encoding cannot store, for a class that is declared with `pickle=True`.

No list of types covers the objects of all libraries, but nearly all of them can be pickled. An attribute is pickled if
the exact encoding would refuse or change anything in it, or if it shares a mutable object with a pickled attribute. All
of these attributes go through one pickler, so an object in two places stays one object.

Unpickling runs code. It is therefore applied only to a member's snapshot, and only if that member's class has the
keyword. Pickles differ between members that have equal states, so they are never compared.

Pickles contain the name of this module and of its functions that begin with `_load`. These names must never change.

Source: docs/decisions/0025-the-exact-encoding.md.
"""

import enum
import logging
import pickle
import sys
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Generator, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import lru_cache, partial
from hashlib import blake2b
from io import BytesIO
from itertools import chain, islice
from operator import attrgetter
from types import FunctionType, MemberDescriptorType
from typing import TYPE_CHECKING, Any, Final

import msgspec

from copycat.errors import CopycatError, DecodeError, SerializationError, SnapshotError
from copycat.io.comparison import attributes_of, has_native_base
from copycat.io.exact.edit_finder import find_class_edits
from copycat.io.exact.objects import ABSENT, _assigned_names, has_fields, record_class
from copycat.io.exact.reader import ExactReader, Strictness, _can_hold, _default
from copycat.io.exact.schema import decode_schema, describe_classes
from copycat.io.exact.stored_names import warn_of_dropped_fields
from copycat.io.exact.trial import StrictTrial
from copycat.io.exact.writer import (
    PIECE_BYTES,
    Attribute,
    CopyFactory,
    ExactWriter,
    describe_unsupported,
    is_constant_factory,
)
from copycat.io.msgpack import SCALAR_OR_NONE_TYPES
from copycat.io.values import encode_plain
from copycat.util.class_edits import ACCEPT_EDITS_ENV_VAR, PICKLE_PART
from copycat.util.collector import paused_collector
from copycat.util.interruptions import is_interruption
from copycat.util.typedefs import TypeHint
from copycat.util.users_code import is_in_site_packages, is_users_module

if TYPE_CHECKING:
    from copycat.io.exact.codec import ExactEncoding

_log = logging.getLogger(__name__)

_PROTOCOL: Final = 5  # fixed, because members may run different versions of Python
_SAMPLE_SIZE: Final = 16
_SAMPLE_OBJECTS: Final = 200
_SAMPLE_BYTES: Final = 32 << 10  # the pickler writes frames of 64 KiB, so a sample ends with the first frame
_CONSTANT_ITEMS_MAX: Final = 1000  # of each table in a module
_LOCKS: Final = (type(threading.Lock()), type(threading.RLock()))
_PICKLING_METHODS: Final = ("__reduce_ex__", "__reduce__", "__getstate__", "__setstate__")
_RECORD_LIBRARIES: Final = ("builtins", "dataclasses", "attr", "msgspec", "pydantic")
_MODEL_ATTRIBUTES: Final = ("__pydantic_fields_set__", "__pydantic_extra__")

_Attributes = Sequence[tuple[str, Any, TypeHint]]
_Pieces = dict[str, Iterator[bytes]]


class PickleFallback:
    """Implements `copycat.raft.protocol.exact.PickleCodec`, which documents the methods, for one state machine.

    Args:
        helpers: The attributes of the state machine that are restored by other means, by stored name.
    """

    def __init__(
        self, exact: "ExactEncoding", machine: Any, factories: Mapping[str, Any], helpers: Mapping[str, Any]
    ) -> None:
        self.edits: list[str] = []
        self._exact = exact
        self._machine = machine
        self._owner = type(machine).__name__
        self._factories = factories
        self._avoids_guess = False  # whether an attribute is pickled only because a guess of the writer is wrong
        # A new process has its own version of each of these objects, so a pickle holds only their names.
        scopes = self._scopes = [*filter(None, map(sys.modules.get, exact._modules)), *type(machine).__mro__]
        self._named: dict[str, Any] = {
            **{f"marker {name}": e for scope in scopes for name, e in [*vars(scope).items()] if type(e) is object},
            **{f"factory {name}": each for name, each in factories.items() if _is_nameless(each)},
            **{f"attribute {name}": each for name, each in helpers.items()},
            "self": machine,
        }

    def capture(
        self,
        attributes: _Attributes,
        undeclared: Collection[str],
        stored_name: Callable[[str], str],
        *,
        verifies: bool,
        guard: Any,
        allows_guesses: bool,
    ) -> Generator[None, None, tuple[_Pieces, list[str]]]:
        if verifies:
            for problem in self._find_array_views():
                raise SnapshotError(problem)
        pickler = _Pickler(self._named, self._scopes, output := _Output())
        pickled: list[str] = []
        pieces: _Pieces = {}
        inexact = {*undeclared, *self._sample_inexact(attributes, _SAMPLE_SIZE)}
        while True:
            # In the order of `__init__`, because a key function may read an earlier attribute during a restore.
            for name in dict.fromkeys(each for each in (*vars(self._machine), *sorted(inexact)) if each in inexact):
                self._dump(pickler, name)
                pickled.append(name)
                yield
            rest = [Attribute(*each) for each in attributes if each[0] not in pickled]
            writer = self._writer()
            if any(type(each.value) not in SCALAR_OR_NONE_TYPES for each in rest):
                with paused_collector():
                    writer.pickled_ids = pickler.memo.copy().keys()
            try:
                pieces = yield from writer.write(rest)
                inexact = {*writer.losses, *writer.doubts}
            except Exception:  # users' serializers and properties may raise anything
                inexact = {writer.attribute}
            if not inexact and not allows_guesses and not self._avoids_guess:  # one trial covers all attributes
                inexact = yield from self._find_wrong_guesses(rest, writer)
                self._avoids_guess = bool(inexact)
            if not inexact:
                break
        if guard is not None:
            guard.start(rest, writer, pieces)
        if pickled:
            part = _Part(
                module=type(self._machine).__module__,
                attributes={stored_name(name): name not in undeclared for name in pickled},
                classes={f"{e.__module__}:{e.__qualname__}": sorted(_initialized_names(e)) for e in pickler.classes},
                schema=describe_classes(tuple(filter(self._needs_schema, pickler.classes))),
                data=output.getvalue(),
            )
            refers_to_machine = pickler.refers_to_machine
            del pickler, writer, output  # the trial needs as much memory again
            trial: Iterator[None] = iter(())
            if verifies:
                trial = yield from self._start_trial(part, pickled)
            # A key function may read the other attributes, which commands would change. And only until this method
            # returns can the caller try again with guesses.
            if refers_to_machine or self._avoids_guess:
                yield from trial
            pieces[PICKLE_PART] = chain((b"" for _ in trial), _encode_in_pieces(part))
        return pieces, pickled

    def find_problems(self, attributes: _Attributes, undeclared: Collection[str], sample_size: int) -> Iterator[str]:
        yield from self._find_array_views()
        for name in (*self._sample_inexact(attributes, sample_size), *undeclared):
            try:
                self._dump(_Pickler(self._named, self._scopes, _Output(_SAMPLE_BYTES)), name)
            except SnapshotError as error:
                yield str(error)

    def restore(self, data: bytes, *, accepts_edits: bool) -> Iterator[tuple[str, bool, Any]]:
        part = msgspec.msgpack.decode(data, type=_Part)
        return self._load(msgspec.structs.replace(part, classes={}) if accepts_edits else part, self._machine)

    def _find_array_views(self) -> Iterator[str]:
        """Report `self.row = self.grid[0]`. After a restore, a write to one array would no longer reach the other."""
        if (numpy := sys.modules.get("numpy")) is None:
            return
        arrays = [
            (name, each)
            for name, value in vars(self._machine).items()
            for each in _first_objects_in(value, self._named.values())
            if isinstance(each, numpy.ndarray)
        ]
        owners = {id(each): name for name, each in arrays if each.flags.writeable}
        for name, each in arrays:
            if id(each.base) in owners:
                yield (
                    f"attribute {name!r} of {self._owner} holds a view of an array in {owners[id(each.base)]!r}, and "
                    "pickle=True would restore two separate arrays: store the index of the view, or its `.copy()`"
                )
                return

    def _find_wrong_guesses(self, attributes: _Attributes, writer: ExactWriter) -> Generator[None, None, set[str]]:
        """Return the attributes that a restore would not build again. Pickling the others would restrict edits."""
        trial = StrictTrial(self._exact._encoding, self._exact._classes, type(self._machine), self._factories, str)
        return writer.with_copies | (yield from trial.find_changed(attributes, writer))

    def _needs_schema(self, cls: type) -> bool:
        """Return whether a class is a user's record or Enum that the schema of the state machine does not cover."""
        is_described = issubclass(cls, enum.Enum) or _choose_reducer(cls) is _Pickler.reduce_record
        is_users = is_users_module(cls.__module__, type(self._machine))
        return is_described and is_users and cls not in self._exact._classes.imported

    def _writer(self, sample_size: int | None = None) -> ExactWriter:
        exact = self._exact
        return ExactWriter(
            exact._encoding, exact._classes, self._factories, keeps_identity=True, sample_size=sample_size
        )

    def _sample_inexact(self, attributes: _Attributes, sample_size: int) -> Iterator[str]:
        """Yield the attributes whose first items already show that the exact encoding does not suffice."""
        for each in attributes:
            writer = self._writer(sample_size)
            with suppress(Exception):  # users' serializers and properties may raise anything
                list(writer.write([Attribute(*each)]))
                if not (writer.losses or writer.doubts):
                    continue
            yield each[0]

    def _dump(self, pickler: "_Pickler", name: str) -> None:
        try:
            with paused_collector():
                pickler.dump_attribute(getattr(self._machine, name))
        except _SampleCompleteError:
            pass
        except Exception as error:  # users' `__reduce__` may raise anything
            if isinstance(error, CopycatError):  # it has its own advice
                advice = ""
            elif isinstance(error, RecursionError):
                advice = ": let the objects of a long chain refer to each other by id"
            else:
                advice = ": keep such an object in a subclass of Derived or StatePart, or omit it in __getstate__"
            reason = str(error) or repr(error)
            raise SnapshotError(f"attribute {name!r} of {self._owner} cannot be pickled: {reason}{advice}") from error

    def _start_trial(self, part: "_Part", names: list[str]) -> Generator[None, None, Iterator[None]]:
        """Capture what state checks see of the attributes. Commands may run between the steps that are returned."""
        expected = {}
        for name in names:
            expected[name] = yield from self._capture_comparable(getattr(self._machine, name))
        return self._try_to_restore(part, expected)

    def _try_to_restore(self, part: "_Part", expected: _Pieces) -> Iterator[None]:
        """Raise SnapshotError unless the pickle can be loaded. Many classes can be pickled, but not unpickled."""
        stand_in = object.__new__(type(self._machine))
        vars(stand_in).update((name, each) for name, each in vars(self._machine).items() if name not in expected)
        for name, (*_, value) in zip(expected, self._load(part, stand_in), strict=True):
            object.__setattr__(stand_in, name, value)
            found = yield from self._capture_comparable(value)
            if (yield from _digest(expected[name])) != (yield from _digest(found)):
                raise SnapshotError(
                    f"attribute {name!r} of {self._owner} would be unpickled with other data, so a state check would "
                    "halt a restored member: let the __getstate__ of each record keep all of its fields"
                )
            yield
        vars(stand_in).clear()

    def _capture_comparable(self, value: Any) -> Generator[None, None, Iterator[bytes]]:
        with suppress(Exception):  # state checks skip such a value
            return (yield from self._exact.comparable(value))
        return iter(())

    def _load(self, part: "_Part", machine: Any) -> Iterator[tuple[str, bool, Any]]:
        reader = ExactReader(self._exact._encoding, self._exact._classes, Strictness.STATE, is_exact=True)
        unpickler = _Unpickler(part, self._named | {"self": machine}, reader)
        for name, is_declared in part.attributes.items():
            try:
                with paused_collector():
                    value = unpickler.load_attribute()
            except Exception as error:  # users' `__setstate__` may raise anything
                if isinstance(error, MemoryError) or is_interruption(error):
                    raise
                advice = "use the versions of its classes that have stored it, or correct their __reduce__"
                reason = error if isinstance(error, CopycatError) else f"{error!r}: {advice}"
                raise SnapshotError(f"attribute {name!r} of {self._owner} cannot be unpickled: {reason}") from error
            yield name, is_declared, value
        self.edits = unpickler.find_edits()
        for text in self.edits:
            _warn_of_edit(machine.__class__, text)
        # In a cycle, pickle may hash a record before it has its fields. The exact encoding does not.
        if self._avoids_guess and not all(map(_finds_its_keys, unpickler.memo.copy().values())):
            raise SnapshotError(f"{self._owner} cannot be unpickled: a key refers back to its set or dict: store an id")


class _Part(msgspec.Struct, kw_only=True, frozen=True, omit_defaults=True):
    """The contents of PICKLE_PART.

    Attributes:
        module: The name that the module of the state machine had in the writing process.
        attributes: The stored name of each attribute in `data`, and whether the class declared it.
        classes: The attributes that a new object got, by "module:class".
        schema: Of the records and Enums that only the pickle reaches. Release 0.13 neither writes nor reads it.
    """

    module: str
    attributes: dict[str, bool]
    classes: dict[str, list[str]]
    schema: str = ""
    data: bytes


class _SampleCompleteError(Exception):
    """The pickler has written enough for an inspection."""


class _Output(BytesIO):
    def __init__(self, bytes_max: int = sys.maxsize) -> None:
        super().__init__()
        self._bytes_max = bytes_max

    def write(self, data: Any, /) -> int:
        view = pickle.PickleBuffer(data).raw()  # an array may be in Fortran order
        if self.tell() + len(view) > self._bytes_max:
            raise _SampleCompleteError
        return super().write(view)


class _Pickler(pickle.Pickler):
    """The standard pickler, except that records keep their stored names, and some objects are stored by name."""

    def __init__(self, named: Mapping[str, Any], scopes: Sequence[object], output: _Output) -> None:
        super().__init__(output, _PROTOCOL)
        self.classes: list[type] = []
        self.refers_to_machine = False
        self._names = {id(each): name for name, each in named.items()}
        self._machine: Any = type(named["self"])
        self._scopes = scopes
        self._constants: dict[int, tuple[str, object]] = {}  # holds each object, so that its id is not reused
        self._reducers: dict[type, Callable[[_Pickler, Any], Any] | None] = {}
        self._additions: list[tuple[Any, dict[str, Any]]] = []
        self._new_probe = partial(_Pickler, named, scopes)
        self._kept: dict[tuple[type, str, type], bool] = {}

    def dump_attribute(self, value: Any) -> None:
        self.dump(value)
        while additions := self._additions:
            self._additions = []
            self.dump([(owner, {n: e for n, e in own.items() if self._keeps(owner, n, e)}) for owner, own in additions])
        self.dump(None)

    def _keeps(self, owner: object, name: str, value: object) -> bool:
        """Return False for an unpicklable attribute that the `__getstate__` of a base class omits on purpose."""
        key = type(owner), name, type(value)
        if key not in self._kept:
            self._kept[key] = True
            if _filters_attributes(type(owner)):
                try:
                    self._new_probe(_Output(_SAMPLE_BYTES)).dump(value)
                except Exception as error:  # users' `__reduce__` may raise anything
                    self._kept[key] = isinstance(error, _SampleCompleteError)
        return self._kept[key]

    def reducer_override(self, value: Any) -> Any:
        if id(value) in self._names:
            self.refers_to_machine |= type(value) is not object  # which is only a marker
            return _load_named, (self._names[id(value)],)
        cls = type(value)
        if cls not in self._reducers:
            self._reducers[cls] = _choose_reducer(cls)
            if is_users_module(cls.__module__, self._machine):
                self._constants |= {id(each): (name, each) for name, each in _find_constants(cls, self._scopes)}
        if id(value) in self._constants:
            raise SerializationError(
                f"the {cls.__name__} in {self._constants[id(value)][0]} would come back as a copy that does not equal "
                f"it: make {cls.__name__} an Enum, or give it an __eq__ and compare with =="
            )
        reduce = self._reducers[cls]
        return NotImplemented if reduce is None else reduce(self, value)

    def reduce_definition(self, value: Any) -> Any:
        if _is_nameless(value) and is_users_module(value.__module__, self._machine):
            keyword = "class" if isinstance(value, type) else "def"
            raise SerializationError(
                f"{value.__qualname__} has no name that can be imported: define it with `{keyword}` at the top of a "
                "module, or as a method"
            )
        if isinstance(value, type):
            self.classes.append(value)
        return NotImplemented

    def reduce_lock(self, lock: object) -> Any:
        if repr(lock).startswith("<locked"):  # an RLock has no method for this
            raise SerializationError("a lock in it is held between commands: use a bool for that")
        return _load_lock, (type(lock) is not _LOCKS[0],)

    def reduce_defaultdict(self, mapping: Any) -> Any:
        factory = mapping.default_factory
        is_sampled = isinstance(factory, CopyFactory) or (_is_nameless(factory) and is_constant_factory(factory))
        if id(factory) in self._names or not is_sampled:
            return NotImplemented
        return _load_defaultdict, (factory(),), None, None, iter(mapping.items())

    def reduce_record(self, record: Any) -> Any:
        kind = record_class(type(record))
        fields = {
            key: e for name, key in kind.stored_names.items() if (e := getattr(record, name, ABSENT)) is not ABSENT
        }
        if kind.is_tuple:
            return _load_named_tuple, (kind.cls, fields), getattr(record, "__dict__", None) or None
        others = kind.other_attributes(record)
        if kind.is_model:
            others |= {name: each for name in _MODEL_ATTRIBUTES if (each := getattr(record, name)) is not None}
        return _load_record, (kind.cls,), (fields, others or None), None, None, _load_fields

    def reduce_subclass(self, value: Any) -> Any:
        names = _added_names(value.__class__)
        self._additions.append((value, {name: each for name, each in attributes_of(value).items() if name in names}))
        return NotImplemented

    def refuse(self, value: Any) -> Any:
        raise SerializationError(describe_unsupported(type(value)))


class _Unpickler(pickle.Unpickler):
    def __init__(self, part: _Part, named: Mapping[str, Any], reader: ExactReader) -> None:
        super().__init__(BytesIO(part.data))
        self._part = part
        self._machine: Any = type(named["self"])
        self._home = sys.modules.get(self._machine.__module__)
        self._edits: list[str] = []
        self._contexts: dict[str, object] = {_load_named.__name__: named, _load_fields.__name__: reader}

    def find_edits(self) -> list[str]:
        """Say how the present classes misread the objects that were loaded."""
        if schema := self._part.schema:
            with suppress(Exception):  # users' annotations may raise anything, which must not fail a restore
                classes = tuple(self._find_definition(*each.split(":")) for each in decode_schema(schema).attributes)
                return [*self._edits, *find_class_edits(schema, classes)]
        return self._edits

    def load_attribute(self) -> Any:
        value = self.load()
        while additions := self.load():
            for target, attributes in additions:
                for name, each in attributes.items():
                    object.__setattr__(target, name, each)
        return value

    def find_class(self, module: str, name: str, /) -> Any:
        found = self._find_definition(module, name)
        if module == __name__ and name in self._contexts:
            return partial(found, self._contexts[name])
        if (stored := self._part.classes.get(f"{module}:{name}")) is not None and isinstance(found, type):
            self._check_new_attributes(found, {*stored})
        return found

    def _check_new_attributes(self, cls: type, stored: set[str]) -> None:
        if _has_own(cls, "__setstate__"):
            return
        gone = set() if has_fields(cls) else stored - _initialized_names(cls)
        for new in sorted(_initialized_names(cls, self._machine) - stored):
            default = getattr(cls, new, ABSENT)
            lacks_default = default is ABSENT or isinstance(default, MemberDescriptorType)
            if gone:  # a default would hide the values of a renamed attribute
                advice = f"they have {min(gone)!r} instead, so set it in __setstate__"
            elif lacks_default or not isinstance(default, Hashable):
                advice = f"set it in __setstate__, or write `{new} = ...` in the class if that value is immutable"
            else:
                continue
            text = f"the stored objects of {cls.__qualname__} lack the attribute {new!r}: {advice}"
            # An error here also halts a member that installs a snapshot. `_edits` only refuses a start.
            if lacks_default and not is_in_site_packages(cls.__module__):
                raise DecodeError(f"{text}. {ACCEPT_EDITS_ENV_VAR}=1 loads them as they are")
            self._edits.append(text)

    def _find_definition(self, module: str, name: str) -> Any:
        # One process runs the module of the state machine as a script, and another imports it.
        if module == self._part.module:
            with suppress(AttributeError):
                return attrgetter(name)(self._home)
            runs_as_script = self._home is sys.modules.get("__main__")
            if runs_as_script and module not in sys.modules:  # an import could run the script a second time
                module = "__main__"
        try:
            return super().find_class("__main__" if module == "__mp_main__" else module, name)
        except (ImportError, AttributeError) as error:
            raise DecodeError(
                f"{module}.{name} is stored, but not found ({error}): install the version of the library that has it. "
                f"If you have moved or renamed it, write `from ... import ... as {name}` in {module}"
            ) from error


@lru_cache(maxsize=1024)
def _warn_of_edit(machine: type, text: str) -> None:
    _log.warning("%s may misread data of another release: %s", machine.__name__, text)


def _first_objects_in(value: Any, skipped: Iterable[object]) -> Iterator[Any]:
    """Yield a sample of the objects in containers and users' classes. What a library holds is its own concern."""
    visited = {*map(id, skipped)}
    found = [value]
    for each in islice(found, _SAMPLE_OBJECTS):  # the list grows during the iteration
        if type(each) not in SCALAR_OR_NONE_TYPES and id(each) not in visited:
            visited.add(id(each))
            yield each
            module = type(each).__module__
            if isinstance(each, dict | list | tuple | deque):
                found += islice(each.values() if isinstance(each, dict) else each, _SAMPLE_SIZE)
            elif not (_package(module) in sys.stdlib_module_names or is_in_site_packages(module)):
                found += attributes_of(each).values()


def _finds_its_keys(value: object) -> bool:
    keys = set(value) if type(value) is dict else value  # this keeps the stored hashes, which a dict may not compare
    return not isinstance(keys, set | frozenset | dict) or all(map(keys.__contains__, keys))


def _digest(pieces: Iterator[bytes]) -> Generator[None, None, bytes]:
    digest = blake2b()
    with suppress(Exception):  # state checks skip such a value
        for piece in pieces:
            digest.update(piece)
            yield
    return digest.digest()


def _encode_in_pieces(part: _Part) -> Iterator[bytes]:
    data = encode_plain(part)
    for start in range(0, len(data), PIECE_BYTES):
        yield data[start : start + PIECE_BYTES]


def _choose_reducer(cls: Any) -> Callable[[_Pickler, Any], Any] | None:
    if cls is FunctionType or issubclass(cls, type):
        return _Pickler.reduce_definition
    if cls in _LOCKS:
        return _Pickler.reduce_lock
    if cls is defaultdict:
        return _Pickler.reduce_defaultdict
    if str(cls.__module__).startswith("copycat.raft.machine"):  # a copy of a session or timer would be useless
        return _Pickler.refuse
    if issubclass(cls, enum.Enum):
        return None
    is_plain_record = has_fields(cls) and (record_class(cls).is_tuple or not has_native_base(cls))
    if is_plain_record and not any(_has_own(cls, each) for each in _PICKLING_METHODS):
        return _Pickler.reduce_record
    return _Pickler.reduce_subclass if _added_names(cls) else None


def _find_constants(cls: type, scopes: Sequence[object]) -> Iterator[tuple[str, object]]:
    """Yield the objects of a user's class that a module or class holds, and that no copy would equal.

    Storing only their names would lose what commands change in them, and let an edit rewrite the stored data.
    """
    is_plain = all(getattr(cls, each) is getattr(object, each) for each in ("__eq__", "__reduce__", "__reduce_ex__"))
    if is_plain and not issubclass(cls, type):
        for scope in (*scopes, sys.modules.get(cls.__module__, cls), *cls.__mro__):
            for name, held in vars(scope).copy().items():
                items: Iterable[object]
                if type(held) is dict:  # `TIERS = {"gold": Tier()}`
                    items = held.values()
                elif type(held) in (list, tuple, set):  # `TIERS = [Tier()]`
                    items = held
                else:  # `GOLD = Tier()`
                    items = [held]
                yield from ((name, each) for each in [*islice(items, _CONSTANT_ITEMS_MAX)] if type(each) is cls)


def _has_own(cls: type, method: str) -> bool:
    """Return whether a class has a method in Python that no library for records has given it."""
    function = getattr(cls, method, None)
    module = getattr(function, "__globals__", {}).get("__name__", "builtins")
    return _package(module) not in _RECORD_LIBRARIES


def _filters_attributes(cls: Any) -> bool:
    used_names = getattr(getattr(cls.__getstate__, "__code__", None), "co_names", ())
    return cls.__reduce__ is object.__reduce__ and not {"vars", "__dict__"}.isdisjoint(used_names)


def _package(module: object) -> str:
    return str(module).partition(".")[0]


def _is_nameless(definition: object) -> bool:
    return isinstance(definition, FunctionType | type) and "<" in definition.__qualname__


@lru_cache(maxsize=1024)
def _added_names(cls: type) -> set[str]:
    """Return the attributes that a class adds to a base such as Random or Counter, whose `__reduce__` omits them."""
    base = next(each for each in cls.__mro__ if vars(each).keys() & _PICKLING_METHODS)
    subclasses = cls.__mro__[: cls.__mro__.index(base)] if base is not object else ()
    bodies = [vars(each) for each in subclasses if _package(each.__module__) != _package(base.__module__)]
    methods = [each for body in bodies for each in body.values() if type(each) is FunctionType]
    with_default = {name for body in bodies for name, each in body.items() if type(each) in SCALAR_OR_NONE_TYPES}
    return _assigned_names(methods) | {name for name in with_default if not name.startswith("__")}


@lru_cache(maxsize=1024)
def _initialized_names(cls: type, machine: type | None = None) -> set[str]:
    """Return the attributes, other than fields, that each new object gets. With `machine`, omit libraries."""
    bases = [each for each in cls.__mro__ if machine is None or is_users_module(each.__module__, machine)]
    if cls not in bases or issubclass(cls, enum.Enum):
        return set()
    if has_fields(cls):
        return record_class(cls).derived_names
    constructors = (vars(each).get("__init__") for each in bases)
    return _assigned_names([each for each in constructors if type(each) is FunctionType])


def _load_named(named: Mapping[str, Any], name: str) -> Any:
    if name not in named:
        raise DecodeError(f"it refers to the {name}, which no longer exists: put that back")
    return named[name]


def _load_lock(is_reentrant: bool) -> object:
    return threading.RLock() if is_reentrant else threading.Lock()


def _load_defaultdict(sample: Any) -> object:
    return defaultdict(CopyFactory(partial(deepcopy, sample)))


def _load_named_tuple(cls: Any, fields: dict[str, Any]) -> object:
    kind = record_class(cls)
    names = kind.stored_names.items()
    return tuple.__new__(cls, [fields[key] if key in fields else _default(kind, name, None) for name, key in names])


def _load_record(cls: type) -> object:
    return record_class(cls).allocate()


def _load_fields(reader: ExactReader, record: Any, state: tuple[dict[str, Any], dict[str, Any] | None]) -> None:
    """Give a record its attributes. Its hooks need not run, because all that they have derived is stored."""
    fields, others = state
    kind = record_class(type(record))
    warn_of_dropped_fields(kind, tuple(fields))
    attributes = {name: each for name, each in others.items() if _can_hold(record, name)} if others else {}
    attributes |= {name: fields[key] for name in kind.stored_names if (key := kind.key_in(fields, name)) in fields}
    reader.complete_record(record, attributes)
    fields.clear()  # the unpickler's memo keeps this dict until the end
