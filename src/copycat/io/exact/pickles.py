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
import gc
import logging
import pickle
import sys
import threading
from ast import literal_eval
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from copy import deepcopy
from functools import lru_cache, partial
from hashlib import blake2b
from io import BytesIO
from itertools import chain, count, islice
from math import inf
from operator import attrgetter
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final

import msgspec

from copycat.errors import CopycatError, DecodeError, SerializationError, SnapshotError
from copycat.io.comparison import attributes_of, has_native_base
from copycat.io.exact.constants import ITEM_SUFFIX, find_constants, is_compared
from copycat.io.exact.edit_finder import find_class_edits
from copycat.io.exact.guesses import StrictTrial
from copycat.io.exact.objects import ABSENT, _assigned_names, has_fields, is_named_tuple, record_class
from copycat.io.exact.pickled_classes import (
    PICKLING_METHODS,
    added_names,
    filters_attributes,
    has_own_method,
    is_nameless,
    package_of,
)
from copycat.io.exact.pickled_edits import (
    CONVERSION_ADVICE,
    _methods_of,
    advise_on_failed_load,
    advise_on_other_kind,
    check_new_attributes,
    defaulted_names,
    find_unused_attributes,
    initialized_names,
    optional_names,
    private_defaults,
)
from copycat.io.exact.pickled_records import FIELDS_SET, RecordLoader, RecordState, StateReader, make_state_reader
from copycat.io.exact.reader import ExactReader, Strictness, _default
from copycat.io.exact.schema import decode_schema, describe_classes
from copycat.io.exact.shapes import SHARED_PART, _is_typed_dict
from copycat.io.exact.stored_names import digests_of_defaults, note_dropped_value, warn_of_dropped_fields
from copycat.io.exact.writer import (
    PIECE_BYTES,
    Attribute,
    CopyFactory,
    ExactWriter,
    describe_unsupported,
    is_constant_factory,
)
from copycat.io.msgpack import DECODE_ERRORS, SCALAR_OR_NONE_TYPES
from copycat.io.values import encode_plain
from copycat.util.class_edits import ACCEPT_EDITS_ENV_VAR, PICKLE_PART, DroppedValues, Effect, Finding
from copycat.util.collector import paused_collector
from copycat.util.interruptions import is_interruption
from copycat.util.long_steps import LongStep, StepTimer, StepTooLongError
from copycat.util.loss_rules import FindHookEffect
from copycat.util.typedefs import TypeHint
from copycat.util.users_code import is_in_site_packages, is_users_module

if TYPE_CHECKING:
    from copycat.io.exact.codec import ExactEncoding

_log = logging.getLogger(__name__)

_PROTOCOL: Final = 5  # fixed, because members may run different versions of Python
_FRAME_BYTES: Final = 64 << 10  # only the last frame of a pickle, and a frame before a large string, are shorter
_IDS_PER_STEP: Final = 10_000
_SAMPLE_SIZE: Final = 16
_SAMPLE_OBJECTS: Final = 200
_SAMPLE_BYTES: Final = 32 << 10  # the pickler writes frames of 64 KiB, so a sample ends with the first frame
_LOCKS: Final = (type(threading.Lock()), type(threading.RLock()))
_MODEL_ATTRIBUTES: Final = (FIELDS_SET, "__pydantic_extra__")

_Attributes = Sequence[tuple[str, Any, TypeHint]]
_Pieces = dict[str, Iterator[bytes]]
_Trial = Iterator[LongStep | None]


class PickleFallback:
    """Implements `copycat.raft.protocol.exact.PickleCodec`, which documents the methods, for one state machine.

    Args:
        helpers: The attributes of the state machine that are restored by other means, by stored name.
    """

    def __init__(
        self,
        exact: "ExactEncoding",
        machine: Any,
        factories: Mapping[str, Any],
        helpers: Mapping[str, Any],
        find_effect: FindHookEffect,
        timer: StepTimer,
    ) -> None:
        self.edits: list[str] = []
        self.problems: list[str] = []
        self._exact = exact
        self._find_effect = find_effect
        self._machine = machine
        self._owner = type(machine).__name__
        self._factories = factories
        self._timer = timer
        self._has_failed_on_thread = False  # an object may refuse other threads, as an SQLite connection does
        self._has_exceeded_time = False  # only one dump is abandoned, so that the capture ends
        self._avoids_guess = False  # whether an attribute is pickled only because a guess of the writer is wrong
        self._scopes = [*filter(None, map(sys.modules.get, exact._modules)), *type(machine).__mro__]
        # A new process has its own version of each of these objects, so a pickle holds only their names.
        self._named: dict[str, Any] = {}
        for scope in self._scopes:
            for name, value in [*vars(scope).items()]:
                if type(value) is object:  # `REMOVED = object()`
                    self._named[f"marker {name}"] = value
        self._named |= {f"factory {name}": each for name, each in factories.items() if is_nameless(each)}
        self._named |= {f"attribute {name}": each for name, each in helpers.items()}
        self._named["self"] = machine

    def capture(
        self,
        attributes: _Attributes,
        undeclared: Collection[str],
        stored_name: Callable[[str], str],
        *,
        verifies: bool,
        guard: Any,
        allows_guesses: bool,
    ) -> Generator[LongStep | None, None, tuple[_Pieces, list[str], _Trial]]:
        # A capture has three phases: it divides the attributes between the pickler and the exact writer, describes the
        # pickled classes, and loads the pickle as a trial. Commands wait until it returns, but not for its pieces.
        if verifies:
            for problem in self._find_array_views():
                raise SnapshotError(problem)
        pickler = _Pickler(self._named, self._scopes, output := _Output(timer=self._timer))
        pickled: list[str] = []
        trial: _Trial = iter(())
        pieces: _Pieces = {}
        guessed_pieces: _Pieces = {}  # of the whole state, if only wrong guesses cause a pickle
        # The set of pickled attributes grows in rounds. Each round pickles the attributes that are known to be inexact,
        # and gives all others to a new writer. The writer may find more: an attribute that it cannot store, or that
        # shares a mutable object with the pickle. A sample finds most of them in advance, so one round is usual.
        # The loop ends, because each further round moves at least one attribute to the pickler.
        inexact = {*undeclared, *self._sample_inexact(attributes, _SAMPLE_SIZE)}
        while True:
            # In the order of `__init__`, because a key function may read an earlier attribute during a restore.
            ordered = [each for each in vars(self._machine) if each in inexact]
            for name in ordered + sorted(inexact.difference(ordered)):
                if not (yield from self._dump_in_long_step(pickler, name, stored_name(name))):
                    del pickler, output  # they hold a part of the attribute
                    again = self.capture(
                        attributes,
                        undeclared,
                        stored_name,
                        verifies=verifies,
                        guard=guard,
                        allows_guesses=allows_guesses,
                    )
                    return (yield from again)
                pickled.append(name)
                yield None
            rest = [Attribute(*each) for each in attributes if each[0] not in pickled]
            writer = self._writer()
            pieces, inexact = yield from _write_beside_pickle(writer, rest, pickler)
            # Guesses come last, because their check runs hooks, and is wasted on an attribute that is pickled anyway.
            if not inexact and not allows_guesses:
                inexact = yield from self._find_wrong_guesses(rest, writer)
                self._avoids_guess |= bool(inexact)
                if not pickled:
                    guessed_pieces = pieces
            if not inexact:
                break
        if guard is not None:
            guard.start(rest, writer, pieces)
        if pickled:
            part = self._describe(pickler, {stored_name(name): name not in undeclared for name in pickled}, output)
            self.problems = [f"in {self._owner}, {each}" for each in pickler.problems]
            # The pickle is loaded once as a trial, normally between later commands. But a key function may read other
            # attributes, which those commands change. And the caller can fall back on guesses only until this returns.
            must_finish_trial = pickler.refers_to_machine or self._avoids_guess
            del pickler, writer, output  # the trial needs as much memory again
            if verifies:
                trial = yield from self._start_trial(part, pickled)
            else:  # an operation may see these bytes, so they omit what release 0.13 does not write
                part = msgspec.structs.replace(
                    part, fields={}, optional={}, private={}, defaulted=None, enums=[], schema="", defaults=[]
                )
            if must_finish_trial:
                yield from trial
            # References are positions in SHARED_PART, so the parts of two writers fit together only without that part.
            needed = [name for name in guessed_pieces if name in pickled or SHARED_PART in guessed_pieces]
            exact_parts = {stored_name(name): guessed_pieces[name] for name in needed}
            pieces[PICKLE_PART] = _encode_in_pieces(part, exact_parts)
        return pieces, pickled, trial

    def _dump_in_long_step(self, pickler: "_Pickler", name: str, stored: str) -> Generator[LongStep, None, bool]:
        """Pickle an attribute on the thread that the consumer chooses. Return False if the capture must start again."""

        def dump(seconds_max: float = inf) -> None:
            with self._timer.measure(("dump", stored), seconds_max):
                self._dump(pickler, name)

        # After a start, only the load has been measured.
        seconds = self._timer.seconds.get(("dump", stored), self._timer.seconds.get(("load", stored)))
        unmeasured = [getattr(self._machine, name)] if seconds is None else []
        step = LongStep(work=dump, last_seconds=seconds or 0.0, unmeasured=unmeasured)
        if not self._has_failed_on_thread:
            yield step
        if step.has_run:
            self._has_failed_on_thread = not step.has_succeeded
            return step.has_succeeded
        try:
            dump(inf if self._has_exceeded_time else step.seconds_max)
        except StepTooLongError:
            self._has_exceeded_time = True
            return False
        return True

    def _describe(self, pickler: "_Pickler", attributes: dict[str, bool], output: BytesIO) -> "_Part":
        """Return the pickle with a description of its classes, from which a later release finds its edits."""
        machine: Any = type(self._machine)
        names = {}
        fields = {}
        optional = {"self": sorted(optional_names(machine, machine))}
        private = {}
        defaulted = {}
        enums = []
        lacking_schema = []
        cls: Any
        for cls in pickler.classes:
            key = f"{cls.__module__}:{cls.__qualname__}"
            names[key] = sorted(initialized_names(cls))
            if defaults := private_defaults(cls):
                private[key] = sorted(defaults)
            if not is_users_module(cls.__module__, machine):
                continue
            if issubclass(cls, enum.Enum):
                enums.append(key)
            if issubclass(cls, enum.Enum) or _choose_reducer(cls) is _Pickler.reduce_record:
                if cls not in self._exact._classes.imported:  # the schema in the log has the others
                    lacking_schema.append(cls)
            elif has_fields(cls):
                fields[key] = [*record_class(cls).stored_names]
            else:
                optional[key] = sorted(optional_names(cls, machine))
                if with_default := defaulted_names(cls):
                    defaulted[key] = sorted(with_default)
        return _Part(
            module=machine.__module__,
            attributes=attributes,
            classes=names,
            fields=fields,
            optional=optional,
            private=private,
            defaulted=defaulted,
            enums=enums,
            schema=describe_classes(tuple(lacking_schema)),
            defaults=sorted(chain.from_iterable(map(digests_of_defaults, filter(has_fields, lacking_schema)))),
            data=output.getvalue(),
        )

    def find_problems(self, attributes: _Attributes, undeclared: Collection[str], sample_size: int) -> Iterator[str]:
        yield from self._find_array_views()
        for name in (*self._sample_inexact(attributes, sample_size), *undeclared):
            try:
                self._dump(_Pickler(self._named, self._scopes, _Output(_SAMPLE_BYTES)), name)
            except SnapshotError as error:
                yield str(error)

    def restore(
        self,
        data: bytes,
        has_varying_default: Callable[[type, str], bool] | None,
        note_dropped: Callable[[DroppedValues], set[str]],
        *,
        accepts_edits: bool,
    ) -> Iterator[tuple[str, bool, Any]]:
        unpickler = self._unpickler(msgspec.msgpack.decode(data, type=_Part), self._machine)
        del data  # the part has a copy
        yield from self._load(unpickler)
        undeclared = {name for name, is_declared in unpickler.part.attributes.items() if not is_declared}
        unused = find_unused_attributes(self._machine, undeclared, unpickler.part.optional.get("self"))
        dropped = {fact: each.difference(unpickler.part.defaults) for fact, each in unpickler.reader.dropped.items()}
        edits = unpickler.find_edits(has_varying_default, note_dropped(dropped))
        for each in chain(unused if undeclared else (), edits):
            if each.effect is Effect.UNREADABLE and not accepts_edits:
                raise SnapshotError(
                    f"{self._owner} cannot be unpickled: {each.text}. {ACCEPT_EDITS_ENV_VAR}=1 loads them as they are"
                )
            _warn_of_edit(self._machine.__class__, each.text)
            if each.effect is Effect.SUSPECTED:
                self.problems.append(each.text)
            elif each.effect is not Effect.INTENDED:
                self.edits.append(each.text)

    def exact_parts(self, data: bytes) -> dict[str, bytes]:
        try:
            part = msgspec.msgpack.decode(data, type=_Part)
        except DECODE_ERRORS:  # anyone may have written an export
            return {}
        if part.exact:
            _warn_of_import(self._machine.__class__, tuple(part.attributes))
        return part.exact

    def _find_array_views(self) -> Iterator[str]:
        """Report `self.row = self.grid[0]`. After a restore, a write to one array would no longer reach the other."""
        if (numpy := sys.modules.get("numpy")) is None:
            return
        arrays = []
        for name, value in vars(self._machine).items():
            sample = _first_objects_in(value, self._named.values())
            arrays += [(name, each) for each in sample if isinstance(each, numpy.ndarray)]
        # The `base` of a view is the array that owns its memory. A read-only array has no writes to lose.
        owners = {id(each): name for name, each in arrays if each.flags.writeable}
        for name, each in arrays:
            if id(each.base) in owners:
                yield (
                    f"attribute {name!r} of {self._owner} holds a view of an array in {owners[id(each.base)]!r}, and "
                    "pickle=True would restore two separate arrays: store the index of the view, or its `.copy()`"
                )
                return

    def _find_wrong_guesses(self, attributes: list[Attribute], writer: ExactWriter) -> Generator[None, None, set[str]]:
        """Return the attributes that a restore would not build again. Pickling the others would restrict edits."""
        exact = self._exact
        trial = StrictTrial(
            exact._encoding, exact._classes, type(self._machine), self._factories, str, self._find_effect
        )
        return trial.find_wrong_guesses(attributes, writer)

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
        except StepTooLongError:
            raise
        except Exception as error:  # users' `__reduce__` may raise anything
            if isinstance(error, CopycatError):  # it has its own advice
                advice = ""
            elif isinstance(error, RecursionError):
                advice = ": let the objects of a long chain refer to each other by id"
            else:
                advice = (
                    ": keep such an object in a subclass of Derived, or omit it in __getstate__, if it can be built "
                    "again. If it holds data, keep it in a StatePart"
                )
            reason = str(error) or repr(error)
            raise SnapshotError(f"attribute {name!r} of {self._owner} cannot be pickled: {reason}{advice}") from error

    def _start_trial(self, part: "_Part", names: list[str]) -> Generator[None, None, _Trial]:
        """Record the present values of the attributes, and return steps that unpickle and compare them.

        Commands may run between those steps.
        """
        expected = {}
        for name in names:
            expected[name] = yield from self._capture_comparable(getattr(self._machine, name))
        return self._run_trial(part, expected)

    def _run_trial(self, part: "_Part", expected: _Pieces) -> _Trial:
        """Offer the whole trial as a long step, and run it in short steps unless it has passed on another thread."""
        digests = {}
        for name, pieces in expected.items():
            digests[name] = yield from _digest(pieces)
        for is_first_attempt in True, False:
            step = self._make_trial_step(part, digests)
            if not self._has_failed_on_thread:
                yield step
            if step.has_succeeded:
                return
            with suppress(StepTooLongError):
                yield from self._try_to_restore(part, digests, step.seconds_max if is_first_attempt else inf)
                return

    def _make_trial_step(self, part: "_Part", digests: dict[str, bytes]) -> LongStep:
        seconds = self._timer.seconds.copy()  # another thread may be measuring a dump for a quota
        names = zip(digests, part.attributes, strict=True)
        return LongStep(
            work=partial(_finish_trial, self._try_to_restore(part, digests, inf)),
            # The dumps count too, because they are more recent than the loads.
            last_seconds=max((each for (_, stored), each in seconds.items() if stored in part.attributes), default=0.0),
            unmeasured=[
                getattr(self._machine, name, None) for name, stored in names if ("load", stored) not in seconds
            ],
        )

    def _try_to_restore(self, part: "_Part", expected: dict[str, bytes], seconds_max: float) -> Iterator[None]:
        """Raise SnapshotError unless the pickle can be loaded. Many classes can be pickled, but not unpickled."""
        # Pickled objects may refer to the state machine. Their copies get a stand-in, whose attributes are the copies.
        stand_in = object.__new__(type(self._machine))
        vars(stand_in).update((name, each) for name, each in vars(self._machine).items() if name not in expected)
        unpickler = self._unpickler(part, stand_in)
        for name, (*_, value) in zip(expected, self._load(unpickler, seconds_max), strict=True):
            object.__setattr__(stand_in, name, value)
            found = yield from self._capture_comparable(value)
            if expected[name] != (yield from _digest(found)):
                raise SnapshotError(
                    f"attribute {name!r} of {self._owner} would be unpickled with other data, so a state check would "
                    "halt a restored member: let the __getstate__ of each record keep all of its fields"
                )
            yield
        # In a cycle, pickle may hash a record before it has its fields. The exact encoding does not.
        if self._avoids_guess and not all(map(_finds_its_keys, unpickler.memo.copy().values())):
            raise SnapshotError(f"{self._owner} cannot be unpickled: a key refers back to its set or dict: store an id")
        vars(stand_in).clear()

    def _capture_comparable(self, value: Any) -> Generator[None, None, Iterator[bytes]]:
        with suppress(Exception):  # state checks skip such a value
            return (yield from self._exact.comparable(value))
        return iter(())

    def _unpickler(self, part: "_Part", machine: Any) -> "_Unpickler":
        reader = ExactReader(self._exact._encoding, self._exact._classes, Strictness.STATE, is_exact=True)
        return _Unpickler(part, self._named | {"self": machine}, reader, self._timer)

    def _load(self, unpickler: "_Unpickler", seconds_max: float = inf) -> Iterator[tuple[str, bool, Any]]:
        for name, is_declared in unpickler.part.attributes.items():
            try:
                with paused_collector(), self._timer.measure(("load", name), seconds_max):
                    value = unpickler.load_attribute()
            except Exception as error:  # users' `__setstate__` may raise anything
                if isinstance(error, MemoryError | StepTooLongError) or is_interruption(error):
                    raise
                advice = advise_on_failed_load(error, unpickler.classes.values(), unpickler.former_plain_classes())
                reason = error if isinstance(error, CopycatError) else f"{error!r}: {advice}"
                raise SnapshotError(f"attribute {name!r} of {self._owner} cannot be unpickled: {reason}") from error
            yield name, is_declared, value


class _Part(msgspec.Struct, kw_only=True, frozen=True, omit_defaults=True):
    """The contents of PICKLE_PART.

    Attributes:
        module: The name that the module of the state machine had in the writing process.
        attributes: The stored name of each attribute in `data`, and whether the class declared it.
        classes: The attributes that a new object got, by "module:class".
        fields: The fields of each record class that has pickling methods of its own. Release 0.13 ignores them.
        optional: The `optional_names` of each plain class, and under "self" those of the state machine. Since 0.14.
        private: The `private_defaults` of each pydantic model that has any. Since 0.14.
        defaulted: The `defaulted_names` of each plain class that has any. It is None before 0.15.
        enums: The user's classes that are Enums. Since 0.15.
        schema: Of the other records and the Enums that only the pickle reaches. Release 0.13 ignores it, too.
        defaults: The `digests_of_defaults` of those records. Since 1.0.
        exact: The parts that an import reads instead of `data`. They exist only for a state that release 0.13 does not
            pickle, and can therefore import.
    """

    module: str
    attributes: dict[str, bool]
    classes: dict[str, list[str]]
    fields: dict[str, list[str]] = {}
    optional: dict[str, list[str]] = {}
    private: dict[str, list[str]] = {}
    defaulted: dict[str, list[str]] | None = None
    enums: list[str] = []
    schema: str = ""
    defaults: list[str] = []
    exact: dict[str, bytes] = {}
    data: bytes


class _SampleCompleteError(Exception):
    """The pickler has written enough for an inspection."""


class _Output(BytesIO):
    def __init__(self, bytes_max: int = sys.maxsize, timer: StepTimer | None = None) -> None:
        super().__init__()
        self._bytes_max = bytes_max
        self._timer = timer

    def write(self, data: Any, /) -> int:
        view = pickle.PickleBuffer(data).raw()  # an array may be in Fortran order
        if self.tell() + len(view) > self._bytes_max:
            raise _SampleCompleteError
        if self._timer is not None and len(view) >= _FRAME_BYTES:  # a finished pickle is not abandoned
            self._timer.check_deadline()
        return super().write(view)


class _Input(BytesIO):
    def __init__(self, data: bytes, timer: StepTimer) -> None:
        super().__init__(data)
        self._timer = timer

    def read(self, size: int | None = -1, /) -> bytes:
        """Run Python code for each frame of 64 KiB. Otherwise an unpickler could keep the GIL until it has finished."""
        if size is not None and size >= _FRAME_BYTES:
            self._timer.check_deadline()
        return super().read(size)


class _Pickler(pickle.Pickler):
    """The standard pickler, except that records keep their stored names, and some objects are stored by name."""

    def __init__(self, named: Mapping[str, Any], scopes: Sequence[object], output: _Output) -> None:
        super().__init__(output, _PROTOCOL)
        self.classes: list[type] = []
        self.problems: list[str] = []
        self.refers_to_machine = False
        self._names = {id(each): name for name, each in named.items()}
        self._machine: Any = type(named["self"])
        self._scopes = scopes
        # The names of each constant, by id. The pairs hold the object, so that its id is not reused.
        self._constants = defaultdict[int, list[tuple[str, object]]](list)
        self._reducers: dict[type, Callable[[_Pickler, Any], Any] | None] = {}
        self._state_readers: dict[type, StateReader | None] = {}
        self._classes_with_names = {*map(type, named.values())}  # each of their objects must be looked up by its id
        self._additions: list[tuple[Any, dict[str, Any]]] = []
        self._new_probe = partial(_Pickler, named, scopes)

    def dump_attribute(self, value: Any) -> None:
        """Write one attribute of the state machine as a series of pickles with a common memo.

        The first pickle holds the value. Each further pickle holds the attributes that `reduce_subclass` has noted
        while the previous pickle was written. None ends the series.
        """
        self.dump(value)
        while additions := self._additions:
            self._additions = []
            self._omit_unpicklable(additions)
            self.dump(additions)
        self.dump(None)

    def _omit_unpicklable(self, additions: list[tuple[Any, dict[str, Any]]]) -> None:
        """Remove the attributes that the `__getstate__` of a base class omits, if they cannot be pickled.

        Plain pickle loses the picklable ones, too. They are kept, because the base class may not know of them.
        """
        holders = defaultdict[tuple[type, str], list[dict[str, Any]]](list)
        for owner, added in additions:
            if filters_attributes(type(owner)):
                state = owner.__getstate__()
                for name in added.keys() - (state if isinstance(state, dict) else ()):
                    holders[type(owner), name].append(added)
        for (_, name), group in holders.items():
            try:
                self._new_probe(_Output()).dump([added[name] for added in group])
            except Exception:  # users' `__reduce__` may raise anything
                for added in group:
                    del added[name]

    def reducer_override(self, value: Any) -> Any:
        cls = type(value)
        if (read_state := self._state_readers.get(cls)) and (state := read_state(value)):
            return _load_record, (cls,), state, None, None, _load_fields
        if id(value) in self._names:
            self.refers_to_machine |= type(value) is not object  # which is only a marker
            return _load_named, (self._names[id(value)],)
        if cls not in self._reducers:
            self._add_class(cls)
        if id(value) in self._constants:
            self._report_constant(cls, [name for name, _ in self._constants[id(value)]])
        reduce = self._reducers[cls]
        return NotImplemented if reduce is None else reduce(self, value)

    def _add_class(self, cls: type) -> None:
        self._reducers[cls] = _choose_reducer(cls)
        if is_users_module(cls.__module__, self._machine):
            for name, constant in find_constants(cls, self._scopes):
                self._constants[id(constant)].append((name, constant))
                self._classes_with_names.add(type(constant))
        if self._reducers[cls] is _Pickler.reduce_record and cls not in self._classes_with_names:
            self._state_readers[cls] = make_state_reader(record_class(cls))

    def _report_constant(self, cls: type, names: list[str]) -> None:
        holder = names[-1].removesuffix(ITEM_SUFFIX)
        problem = (
            f"the {cls.__name__} in {holder} would come back as a copy that does not equal it: make {cls.__name__} "
            "an Enum, or give it an __eq__ and compare with =="
        )
        # Release 0.13 takes the snapshots of an installed application, and that is right unless the copy is compared.
        if not is_in_site_packages(cls.__module__) or any(is_compared(each, self._machine) for each in names):
            raise SerializationError(problem)
        self.problems = self.problems or [problem]

    def reduce_definition(self, value: Any) -> Any:
        if is_nameless(value) and is_users_module(value.__module__, self._machine):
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

    def reduce_count(self, counter: object) -> Any:
        """Pickle an `itertools.count`, which Python refuses. Only its `repr` shows its position."""
        with suppress(ValueError, SyntaxError):  # a Decimal or a Fraction is no literal
            return count, tuple(map(literal_eval, repr(counter).removeprefix("count(")[:-1].split(", ")))
        return NotImplemented

    def reduce_defaultdict(self, mapping: Any) -> Any:
        """Pickle a defaultdict whose factory is a lambda, by storing one result of the lambda in its place."""
        factory = mapping.default_factory
        is_sampled = isinstance(factory, CopyFactory) or (is_nameless(factory) and is_constant_factory(factory))
        if id(factory) in self._names or not is_sampled:
            return NotImplemented
        return _load_defaultdict, (factory(),), None, None, iter(mapping.items())

    def reduce_record(self, record: Any) -> Any:
        kind = record_class(type(record))
        fields = {}
        for name, key in kind.stored_names.items():
            if (value := getattr(record, name, ABSENT)) is not ABSENT:
                fields[key] = value
        if kind.is_tuple:
            return _load_named_tuple, (kind.cls, fields), getattr(record, "__dict__", None) or None
        others = kind.other_attributes(record)
        if kind.is_model:
            others |= {name: each for name in _MODEL_ATTRIBUTES if (each := getattr(record, name)) is not None}
        if isinstance(record, BaseException):
            others["args"] = record.args
        # The record is created before its fields are loaded, because a field may refer back to it.
        return _load_record, (kind.cls,), (fields, others or None), None, None, _load_fields

    def reduce_subclass(self, value: Any) -> Any:
        """Let the base class pickle an object, and queue the attributes of the subclass for `dump_attribute`."""
        names = added_names(value.__class__)
        self._additions.append((value, {name: each for name, each in attributes_of(value).items() if name in names}))
        return NotImplemented

    def refuse(self, value: Any) -> Any:
        raise SerializationError(describe_unsupported(type(value)))


class _Unpickler(pickle.Unpickler):
    def __init__(self, part: _Part, named: Mapping[str, Any], reader: ExactReader, timer: StepTimer) -> None:
        super().__init__(_Input(part.data, timer))
        self.part = part
        self.reader = reader
        self._machine: Any = type(named["self"])
        self._home = sys.modules.get(self._machine.__module__)
        self.classes: dict[str, type] = {}  # the loaded classes, by their keys in the part
        self._records: dict[type, RecordLoader] = {}  # the classes whose objects were stored by `reduce_record`
        self._contexts: dict[str, tuple[object, ...]] = {
            _load_record.__name__: (self._records,),
            _load_named.__name__: (named,),
            _load_fields.__name__: (self._records, reader),
        }

    def find_edits(self, has_varying_default: Callable[[type, str], bool] | None, facts: set[str]) -> Iterator[Finding]:
        """Say how the present classes misread the objects that were loaded. `facts` show the data that was dropped."""
        for key, cls in self.classes.items():
            # Pickle stores a member as a call with its value, which the constructor of any other class may accept.
            is_former_enum = key in self.part.enums and not issubclass(cls, enum.Enum)
            if is_former_enum and [*self._loaded_objects([cls])]:
                text = f"{cls.__qualname__} was stored as an Enum: {CONVERSION_ADVICE}"
                yield Finding(effect=Effect.UNREADABLE, text=text)
            else:
                yield from self._find_attribute_edits(key, cls)
        if schema := self.part.schema:
            with suppress(Exception):  # users' annotations may raise anything, which must not fail a restore
                classes = tuple(self.classes[each] for each in decode_schema(schema).attributes)
                yield from find_class_edits(schema, classes, self._loaded_objects(classes), has_varying_default, facts)

    def former_plain_classes(self) -> list[type]:
        """Return the record classes that were found so far, and were plain classes when their objects were stored."""
        return [cls for key, cls in self.classes.items() if self._has_become_record(key, cls)]

    def _find_attribute_edits(self, key: str, cls: Any) -> Iterator[Finding]:
        """Compare the attributes that a class gives its objects with the names that the snapshot lists for it."""
        stored = {*self.part.classes[key], *self.part.fields.get(key, ()), *self.part.private.get(key, ())}
        is_from_release_0_13 = not self.part.optional
        if is_from_release_0_13:
            # Members of that release leave a missing private attribute unset, so a default would make members differ.
            stored.update(private_defaults(cls))
        was_plain = self._has_become_record(key, cls)
        has_lost_methods = key in self.part.fields and _choose_reducer(cls) is _Pickler.reduce_record
        if (was_plain or has_lost_methods or _is_typed_dict(cls)) and self._has_damaged_objects(cls):
            text = (
                f"{cls.__qualname__} was stored as another kind of class: {advise_on_other_kind(cls)}. As they are, "
                "its objects lack their data, and the next snapshot would make that loss permanent"
            )
            yield Finding(effect=Effect.UNREADABLE, text=text)
            return
        # Objects that are older than an attribute depend on its default, so without that default it is new again.
        stored -= {name for name in (self.part.defaulted or {}).get(key, ()) if not hasattr(cls, name)}
        # `reduce_record` and the schema handle the fields of all other records.
        checks_fields = was_plain or (has_fields(cls) and key in self.part.fields)
        declared = {*private_defaults(cls), *(record_class(cls).stored_names if checks_fields else ())}
        optional = optional_names(cls, self._machine)
        stored_optional = {*self.part.optional.get(key, ())}
        gained = (initialized_names(cls, self._machine) | declared) - stored
        lost = (stored | (stored_optional - optional)) - initialized_names(cls) - declared
        # An object may lack an optional attribute, so a new name matters only if a former name has gone.
        gained_optional = optional - stored_optional - stored if lost - optional else set()
        if gained or gained_optional:
            objects = [*self._loaded_objects([cls])]
            sets_state = has_own_method(cls, "__setstate__")
            was_record = key in self.part.fields
            yield from check_new_attributes(
                cls,
                gained,
                gained_optional,
                lost,
                objects,
                machine=self._machine,
                sets_state=sets_state,
                was_record=was_record,
                requires_fields=self.part.defaulted is not None,
            )

    def _has_damaged_objects(self, cls: Any) -> bool:
        """Return whether a record class or a TypedDict has misread objects that were pickled as their attributes.

        The `__setstate__` that a library generates expects its own format, and ignores or misplaces any other state.
        """
        memo: dict[int, Any] = self.memo.copy()
        objects = {place: each for place, each in memo.items() if type(each) is cls}
        if not has_fields(cls):  # each object is an empty dict with attributes
            return any(map(vars, objects.values()))
        if record_class(cls).is_model:
            return any(type(getattr(each, FIELDS_SET, None)) is not set for each in objects.values())
        if has_own_method(cls, "__setstate__") or has_own_method(cls, "__reduce__") or not hasattr(cls, "__setstate__"):
            return False
        fields = record_class(cls).stored_names
        used = {*fields, *_assigned_names(_methods_of(cls, self._machine))}
        for place, each in objects.items():
            state = memo.get(place + 1)  # a pickle has the dict of an object's attributes or slots right after it
            if type(state) is dict:
                lost = {name for name in state if getattr(each, str(name), ABSENT) is not state[name]}
                # An attribute that the class no longer uses may go, unless an empty field may be its new name.
                if lost & used or (lost and not all(hasattr(each, name) for name in fields)):
                    return True
        return False

    def _has_become_record(self, key: str, cls: type) -> bool:
        """Return whether a user's record class was a plain class when its objects were stored."""
        if not has_fields(cls) or not is_users_module(cls.__module__, self._machine):
            return False
        if self.part.optional:
            return key in self.part.optional
        # A snapshot of release 0.13 shows this only by the attributes that `__init__` assigned.
        return cls not in self._records and bool({*self.part.classes[key]} - initialized_names(cls))

    def _loaded_objects(self, classes: Collection[type]) -> Iterator[object]:
        """Yield the objects of some classes. This copies the memo, so iterate only if a class was edited."""
        yield from (each for each in self.memo.copy().values() if type(each) in classes)

    def load_attribute(self) -> Any:
        value = self.load()
        while additions := self.load():
            for target, attributes in additions:
                for name, each in attributes.items():
                    object.__setattr__(target, name, each)
        return value

    def find_class(self, module: str, name: str, /) -> Any:
        found = self._find_definition(module, name)
        # Some loaders take objects of this restore as their first arguments, which the pickle cannot hold.
        if module == __name__ and name in self._contexts:
            return partial(found, *self._contexts[name])
        if f"{module}:{name}" in self.part.classes and isinstance(found, type):
            self.classes[f"{module}:{name}"] = found
        return found

    def _find_definition(self, module: str, name: str) -> Any:
        # One process runs the module of the state machine as a script, and another imports it.
        if module == self.part.module:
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
                f"If you have moved or renamed it, write `from ... import ... as {name}` in {module}. If you have "
                "removed it, keep it until all members have a snapshot without its objects"
            ) from error


def _write_beside_pickle(
    writer: ExactWriter, attributes: list[Attribute], pickler: _Pickler
) -> Generator[None, None, tuple[_Pieces, set[str]]]:
    """Capture attributes in the exact encoding. Return their pieces, and the attributes that must be pickled, too."""
    if any(type(each.value) not in SCALAR_OR_NONE_TYPES for each in attributes):  # scalars share no objects
        writer.pickled_ids = yield from _find_pickled_ids(pickler)
    try:
        pieces = yield from writer.write(attributes)
    except Exception:  # users' serializers and properties may raise anything
        return {}, {writer.attribute}
    return pieces, {*writer.losses, *writer.doubts}


def _find_pickled_ids(pickler: _Pickler) -> Generator[None, None, Set[int]]:
    """Return the ids of the objects in a pickler's memo, and perhaps of the pickler's own attributes."""
    if not _is_memo_among_referents():
        with paused_collector():
            return pickler.memo.copy().keys()  # this keeps the GIL for about as long as the pickling has taken
    objects = gc.get_referents(pickler)
    ids = set[int]()
    while objects:
        ids.update(map(id, objects[-_IDS_PER_STEP:]))
        del objects[-_IDS_PER_STEP:]
        yield
    return ids


@lru_cache(maxsize=1)
def _is_memo_among_referents() -> bool:
    """Return whether the garbage collector sees a pickler's memo, which Python does not promise."""
    pickler = pickle.Pickler(BytesIO(), _PROTOCOL)
    pickler.dump([untracked := bytearray()])
    return any(each is untracked for each in gc.get_referents(pickler))


@lru_cache(maxsize=1024)
def _warn_of_import(machine: type, names: tuple[str, ...]) -> None:
    _log.warning(
        "only a member unpickles, so %s of %s is read without what only pickle keeps, such as a function that a "
        "command has assigned to a record: to keep that, move the data with `copycat backup` and `copycat restore`",
        " and ".join(map(repr, names)),
        machine.__name__,
    )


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
            elif not (package_of(module) in sys.stdlib_module_names or is_in_site_packages(module)):
                found += attributes_of(each).values()


def _finish_trial(trial: Iterator[None]) -> None:
    with paused_collector():  # a collection would stop all threads, to visit copies that are about to be freed
        deque(trial, maxlen=0)


def _finds_its_keys(value: object) -> bool:
    """Return False for a set or a dict that holds a key under an outdated hash."""
    keys = set(value) if type(value) is dict else value  # this keeps the stored hashes, which a dict may not compare
    return not isinstance(keys, set | frozenset | dict) or all(map(keys.__contains__, keys))


def _digest(pieces: Iterator[bytes]) -> Generator[None, None, bytes]:
    digest = blake2b()
    with suppress(Exception):  # state checks skip such a value
        for piece in pieces:
            digest.update(piece)
            yield
    return digest.digest()


def _encode_in_pieces(part: _Part, exact_parts: _Pieces) -> Iterator[bytes]:
    encoded = {name: bytearray() for name in exact_parts}
    with suppress(SerializationError):  # only an import needs these parts, so they must not fail the snapshot
        for name, pieces in exact_parts.items():
            for piece in pieces:
                encoded[name] += piece
                yield b""
        part = msgspec.structs.replace(part, exact=encoded)
    data = encode_plain(part)
    for start in range(0, len(data), PIECE_BYTES):
        yield data[start : start + PIECE_BYTES]


def _choose_reducer(cls: Any) -> Callable[[_Pickler, Any], Any] | None:
    if cls is FunctionType or issubclass(cls, type):
        return _Pickler.reduce_definition
    if cls in _LOCKS:
        return _Pickler.reduce_lock
    if cls is count:
        return _Pickler.reduce_count
    if cls is defaultdict:
        return _Pickler.reduce_defaultdict
    if str(cls.__module__).startswith("copycat.raft.machine"):  # a copy of a session or timer would be useless
        return _Pickler.refuse
    if issubclass(cls, enum.Enum):
        return None
    is_plain_record = has_fields(cls) and (record_class(cls).is_tuple or not has_native_base(cls))
    if is_plain_record and not any(has_own_method(cls, each) for each in PICKLING_METHODS):
        return _Pickler.reduce_record
    return _Pickler.reduce_subclass if added_names(cls) else None


def _load_named(named: Mapping[str, Any], name: str) -> Any:
    if name not in named:
        raise DecodeError(f"it refers to the {name}, which no longer exists: put that back")
    return named[name]


def _load_lock(is_reentrant: bool) -> object:
    return threading.RLock() if is_reentrant else threading.Lock()


def _load_defaultdict(sample: Any) -> object:
    return defaultdict(CopyFactory(partial(deepcopy, sample)))


def _load_named_tuple(cls: Any, fields: dict[str, Any]) -> object:
    if not is_named_tuple(cls):
        raise DecodeError(f"{cls.__qualname__} was stored as a named tuple: {CONVERSION_ADVICE}")
    kind = record_class(cls)
    values = [fields[key] if key in fields else _default(kind, name, None) for name, key in kind.stored_names.items()]
    return tuple.__new__(cls, values)


def _load_record(loaded: dict[type, RecordLoader], cls: type) -> object:
    if cls not in loaded:
        if not has_fields(cls) or is_named_tuple(cls):
            raise DecodeError(
                f"{cls.__qualname__} was stored as a record, such as a dataclass, and cannot become a plain class, "
                f"not even in a rollback: {CONVERSION_ADVICE}"
            )
        loaded[cls] = RecordLoader(record_class(cls))
    return loaded[cls].allocate()


def _load_fields(loaded: dict[type, RecordLoader], reader: ExactReader, record: Any, state: RecordState) -> None:
    """Give a record its attributes. Its hooks need not run, because all that they have derived is stored."""
    fields, others = state
    if loaded[type(record)].fill(record, fields, others):
        fields.clear()
        return
    kind = record_class(type(record))
    for key in warn_of_dropped_fields(kind, tuple(fields)):
        note_dropped_value(reader.dropped, kind.cls, key, fields[key])
    attributes = reader.kept_attributes(record, kind, others) if others else {}
    for name in kind.stored_names:
        if (key := kind.key_in(fields, name)) in fields:
            attributes[name] = fields[key]
    # The class may have been another kind of record.
    if not kind.is_model:
        attributes.pop(FIELDS_SET, None)
    elif FIELDS_SET not in attributes:
        attributes[FIELDS_SET] = attributes.keys() & kind.stored_names
        if kind.cls.model_config.get("extra") == "allow":
            attributes["__pydantic_extra__"] = {}
    reader.complete_record(record, attributes)
    fields.clear()  # the unpickler's memo keeps this dict until the end
