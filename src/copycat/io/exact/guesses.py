"""Verifies that a restore rebuilds what `ExactWriter` omits, so that `pickle=True` keeps all that pickle keeps.

The writer omits a function that `__post_init__` assigns, and guesses that the hook will assign it again. It leaves a
model with a library's value to pydantic, and guesses that validation will build the same value. An attribute with a
wrong guess must be pickled. The other attributes should not be, because pickled classes allow fewer edits.

Commands wait for the answer, so the usual case takes a shortcut: `_HookCheck` runs the hooks on copies that it builds
without the encoding. It can only confirm guesses. If it does not, a trial restore decides, which is ten times as slow.

Source: docs/decisions/0025-the-exact-encoding.md.
"""

from collections import ChainMap
from collections.abc import Generator, Iterable, Iterator, Sequence
from enum import Enum
from functools import partial
from gc import get_referents
from itertools import chain, compress, islice, repeat, starmap
from operator import and_, attrgetter, is_, is_not, itemgetter, methodcaller
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from copycat.io.comparison import Difference, Mismatch, differences, first_difference, outline_of_function
from copycat.io.exact.objects import (
    ABSENT,
    MAPPINGS,
    SEQUENCES,
    RecordClass,
    contents_of,
    fill,
    has_fields,
    has_identity,
    names_used_through,
    record_class,
)
from copycat.io.exact.reader import _assign_column
from copycat.io.exact.trial import TrialRestore
from copycat.io.exact.writer import _LEAF_CLASSES, Attribute, CopyFactory, ExactWriter
from copycat.util.interruptions import is_interruption
from copycat.util.loss_rules import FindHookEffect, HookEffect, LossySnapshotError, is_lock_or_logger

_STEP_OBJECTS: Final = 256  # about a millisecond
_COPIED_COLUMN_MAX: Final = 200 * _STEP_OBJECTS  # a larger record is left to the trial, which takes it in slices
_REDUCED_CALLABLES: Final = (attrgetter, itemgetter, methodcaller)
_PARTS_OF_CALLABLES: Final = {
    MethodType: ("__func__", "__self__"),
    BuiltinFunctionType: ("__name__", "__self__"),
    partial: ("func", "args", "keywords"),
}
_get_definition: Final = attrgetter("__code__", "__module__", "__qualname__")

_Names = frozenset[str] | None
"""The names of the attributes that hooks such as `__post_init__` may read, or None for all attributes."""

_Omitted = list[tuple[RecordClass, dict[str, list[Any]], list[Any]]]
"""For each column of records: their class, the values of their omitted attributes by name, and their copies."""


class StrictTrial(TrialRestore):
    """A trial restore that tolerates no difference. An attribute that differs is pickled instead."""

    def find_wrong_guesses(
        self, attributes: Sequence[Attribute], writer: ExactWriter
    ) -> Generator[None, None, set[str]]:
        """Return the attributes for which a guess of `writer` is wrong. No command may run between the steps."""
        self._shared_ids = writer.shared_ids or set()
        self._omitted_columns = writer.omitted_columns
        wrong = set(writer.wrong_guesses)
        for name, models in writer.validated_models.items():
            are_rebuilt = yield from self._are_validated_alike(models.values())
            if not are_rebuilt or (yield from _share_objects(models, attributes, writer)):
                wrong.add(name)
        for each in attributes:
            if each.name not in writer.guesses or each.name in wrong:
                continue
            if not (yield from self._is_confirmed_by_hooks(each.value, writer)):
                try:
                    yield from self._try_attribute(each, attributes)
                except LossySnapshotError:
                    wrong.add(each.name)
        return wrong

    def _is_confirmed_by_hooks(self, value: Any, writer: ExactWriter) -> Generator[None, None, bool]:
        """Return True if the hooks rebuild all omitted attributes in `value`. False means undecided."""
        # The first attempt copies only the attributes that the hooks mention. It fails if a hook passes its record to
        # a function that reads another attribute, so the second attempt copies all attributes.
        for names in (frozenset[str](), None):
            try:
                yield from _HookCheck(writer, self._find_effect).run(value, names)
            except _UnconfirmedError:
                break
            except Exception as error:  # users' hooks may raise anything
                if is_interruption(error):
                    raise
            else:
                return True
        return False

    def _are_validated_alike(self, models: Iterable[Any]) -> Generator[None, None, bool]:
        """Return whether pydantic builds the same fields from the ordinary encoding of each model."""
        encoding = self._encoding
        for model in models:
            cls = type(model)
            if self._find_effect(cls) is not HookEffect.NONE:
                continue
            get_fields = attrgetter(*record_class(cls).stored_names, "__pydantic_extra__")
            try:
                copy = encoding.convert(encoding.decode(encoding.encode(model)), cls)
                if first_difference(get_fields(model), get_fields(copy)) is not None:
                    return False
            except Exception:  # users' validators and `__eq__` may raise anything
                return False
            yield
        return True

    def _is_loss(self, found: Difference) -> bool:
        # Pickle cannot store an object with hidden contents either, so the loss guard decides about it.
        return found.change not in (Mismatch.TIME_ZONE, Mismatch.HIDDEN) and not isinstance(found.copy, CopyFactory)


def _share_objects(
    models: dict[int, Any], attributes: Sequence[Attribute], writer: ExactWriter
) -> Generator[None, None, bool]:
    """Return whether a model holds a mutable object that is also referenced elsewhere. Validation would copy it."""
    # First collect the objects in the fields of the models. Two fields may share an object, or a field and a pickle.
    inside = set[int]()
    left = [each for model in models.values() for each in vars(model).values()]
    while left:
        value = left.pop()
        if type(value) in _LEAF_CLASSES or isinstance(value, type | Enum | FunctionType | ModuleType):
            continue
        if id(value) not in inside:
            inside.add(id(value))
            left += get_referents(value)  # this also looks into the objects of libraries
            yield
        elif has_identity(value.__class__):
            return True
        if id(value) in writer.pickled_ids and has_identity(value.__class__):
            return True
    # Now search the rest of the state, which ends at the fields of the models.
    visited = set[int]()
    left = [each.value for each in attributes]
    while left:
        value = left.pop()
        if id(value) in inside and has_identity(value.__class__):
            return True
        if type(value) not in _LEAF_CLASSES and id(value) not in visited:
            visited.add(id(value))
            is_model = id(value) in models
            left += record_class(type(value)).other_attributes(value).values() if is_model else contents_of([value])
            yield
    return False


class _UnconfirmedError(Exception):
    """Raised if `_HookCheck` cannot confirm that the hooks rebuild an omitted attribute."""


class _Withheld:
    """A placeholder for a mutable attribute that the hooks do not mention. Using it raises an error."""

    __slots__ = ()

    def _refuse(self, *_arguments: object) -> Any:
        raise RuntimeError("the attribute was not copied")

    __bool__ = __eq__ = __hash__ = __repr__ = __getattribute__ = _refuse


class _HookCheck:
    """Runs the hooks of records on copies, and compares the attributes that the writer has omitted.

    Like the writer, it handles a column of objects at a time. No mutable object of the state ever reaches a hook.

    Each step copies some records with the contents that their hooks read, runs the hooks, compares, and discards the
    copies. A shared object, such as a table to which all records refer, is copied only once, and kept to the end.
    """

    def __init__(self, writer: ExactWriter, find_effect: FindHookEffect) -> None:
        self._omissions = writer.omissions
        self._shared_ids = writer.shared_ids or set()
        self._find_effect = find_effect
        self._left: list[Iterator[Any]] = []
        self._copies: dict[int, Any] = {}  # by the id of the original
        self._ids_in_step: set[int] = set()  # the copies that no shared object contains
        self._omitted_in_step: _Omitted = []
        self._omitted_in_shared: _Omitted = []
        self._is_in_shared = False
        self._unfinished_ids: set[int] = set()  # the shared objects whose contents are being copied

    def run(self, value: Any, names: _Names) -> Iterator[None]:
        """Raise _UnconfirmedError, or a hook's exception, unless the hooks rebuild all that is omitted from `value`."""
        visited = set[int]()  # only shared objects can be met again
        self._left.append(iter([value]))
        while self._left:
            column = [*islice(self._left[-1], _STEP_OBJECTS)]
            if len(column) < _STEP_OBJECTS:
                self._left.pop()
            if shared_ids := self._shared_ids.intersection(map(id, column)):
                distinct = dict(zip(map(id, column), column, strict=True))
                column = [each for key, each in distinct.items() if key not in visited]
                visited |= shared_ids
            for cls, objects in _group_by_class(column).items():
                if has_fields(cls) and record_class(cls).hooks and self._find_effect(cls) is HookEffect.NONE:
                    self._check_records(objects, record_class(cls), names)
                else:
                    self._left.append(contents_of(objects))
            yield
        # Until now, the hook of any record could replace a function in a shared record.
        for each in self._omitted_in_shared:
            self._compare(*each)
            yield

    def _check_records(self, records: list[Any], kind: RecordClass, names: _Names) -> None:
        records = [each for each in records if id(each) not in self._copies]  # the others are compared at the end
        if not records:
            return
        self._unfinished_ids = self._shared_ids.intersection(map(id, records))
        self._copy_records(records, kind, names, is_outermost=True)
        # Only now have all hooks run. The hook of an order may replace the functions of its lines.
        while self._omitted_in_step:
            self._compare(*self._omitted_in_step.pop())
        for key in self._ids_in_step:
            del self._copies[key]
        self._ids_in_step.clear()

    # -- copies --------------------------------------------------------------------------------------------------------

    def _copy_records(self, records: list[Any], kind: RecordClass, names: _Names, *, is_outermost: bool) -> list[Any]:
        """Build records as a restore does: assign the stored attributes, and then run the hooks."""
        copies = [*starmap(kind.allocate, repeat((), len(records)))]
        self._note_copies(records, copies)
        if names is not None:
            names = names_used_through(kind.cls, names)
        columns = {name: [*map(attrgetter(name), records)] for name in kind.stored_names}
        if kind.has_other_attributes(records):
            columns |= kind.other_columns(records)
        if kind.is_model:
            given = map(attrgetter("__pydantic_fields_set__"), records)
            _assign_column(object.__setattr__, copies, "__pydantic_fields_set__", [*map(set, given)])
        stored = {}
        omitted = {}
        for name, values in columns.items():
            if (kind.cls, name) not in self._omissions:
                stored[name] = self._copy(values, names, is_needed=names is None or name in names)
                continue
            omitted[name] = values
            if not _LEAF_CLASSES.isdisjoint(map(type, values)):  # some records have None instead of a function
                stored[name] = [each if type(each) in _LEAF_CLASSES else ABSENT for each in values]
        if omitted:
            (self._omitted_in_shared if self._is_in_shared else self._omitted_in_step).append((kind, omitted, copies))
        # A restore undoes the assignments of each hook to stored attributes, so no later hook may see them.
        for hook in kind.hooks:
            _assign_columns(kind, copies, stored)
            for copy in copies:
                hook(copy)
        if not is_outermost:
            _assign_columns(kind, copies, stored)
        return copies

    def _copy(self, column: list[Any], names: _Names, *, is_needed: bool = True) -> list[Any]:
        """Return deep copies of values. Contents that are not needed are withheld, and checked in a later step."""
        replacements: dict[type, Iterator[Any]] = {}
        for cls, objects in _group_by_class(column).items():
            if is_needed and objects is column:
                return self._copy_once(column, cls, names)
            if is_needed:
                replacements[cls] = iter(self._copy_once(objects, cls, names))
            else:
                replacements[cls] = repeat(_Withheld())
                self._left.append(iter(objects))
        if not replacements:
            return column
        return [next(replacements[type(each)]) if type(each) in replacements else each for each in column]

    def _copy_once(self, objects: list[Any], cls: Any, names: _Names) -> list[Any]:
        """Copy objects of one class, but reuse the copy of a shared object."""
        shared_ids = self._shared_ids.intersection(map(id, objects)) if self._shared_ids else None
        if not shared_ids:
            return self._copy_objects(objects, cls, names)
        if not self._unfinished_ids.isdisjoint(shared_ids):  # in a cycle, a hook would see an incomplete copy
            raise _UnconfirmedError
        if new := {id(each): each for each in objects if id(each) not in self._copies}:
            was_in_shared = self._is_in_shared
            self._is_in_shared = True
            self._unfinished_ids.update(new)
            self._copy_objects([*new.values()], cls, names)
            self._unfinished_ids.difference_update(new)
            self._is_in_shared = was_in_shared
        return [self._copies[id(each)] for each in objects]

    def _copy_objects(self, objects: list[Any], cls: Any, names: _Names) -> list[Any]:
        if len(objects) > _COPIED_COLUMN_MAX:
            raise _UnconfirmedError
        is_tuple = issubclass(cls, tuple)
        if has_fields(cls) and not is_tuple and self._find_effect(cls) is HookEffect.NONE:
            return self._copy_records(objects, record_class(cls), names, is_outermost=False)
        is_container = cls in MAPPINGS or cls in SEQUENCES or (is_tuple and not cls.__dictoffset__)
        if not is_container or cls is ChainMap:
            raise _UnconfirmedError
        # [[a, b], [c]] is copied as the column [a, b, c], which is then split again.
        items = iter(self._copy([*chain.from_iterable(objects)], names))
        if cls in MAPPINGS:
            items = zip(items, self._copy([*chain.from_iterable(map(cls.values, objects))], names), strict=True)
        contents = map(islice, repeat(items), map(len, objects))
        copies: list[Any]
        if is_tuple:
            copies = [tuple.__new__(cls, each) for each in contents]
        elif cls in (list, set, frozenset, dict):
            copies = [*map(cls, contents)]
        else:
            copies = [*map(cls.copy, objects)]  # this keeps the `maxlen` of a deque, and the factory of a defaultdict
            for copy, each in zip(copies, contents, strict=True):
                fill(copy, each)
        self._note_copies(objects, copies)
        return copies

    def _note_copies(self, originals: list[Any], copies: list[Any]) -> None:
        ids = [*map(id, originals)]
        self._copies.update(zip(ids, copies, strict=True))
        if not self._is_in_shared:
            self._ids_in_step.update(ids)

    # -- comparisons ---------------------------------------------------------------------------------------------------

    def _compare(self, kind: RecordClass, omitted: dict[str, list[Any]], copies: list[Any]) -> None:
        built_columns = kind.other_columns(copies)
        for name, values in omitted.items():
            built = built_columns.get(name, [ABSENT] * len(copies))
            are_omitted = [type(each) not in _LEAF_CLASSES for each in values]
            if not self._are_same([*compress(values, are_omitted)], [*compress(built, are_omitted)]):
                raise _UnconfirmedError

    def _are_same(self, values: list[Any], built: list[Any]) -> bool:
        """Return whether each object in `built` is equivalent to the corresponding original in `values`.

        If the original is a bound method of a record, the built method must be bound to the copy of that record.
        """
        if all(map(is_, values, built)) or all(map(is_, self._copies_of(values), built)):
            return True
        # Only the pairs remain in which the built object is neither the value itself nor its copy.
        are_new = [*map(and_, map(is_not, values, built), map(is_not, self._copies_of(values), built))]
        values = [*compress(values, are_new)]
        built = [*compress(built, are_new)]
        classes = [*map(type, values)]
        if classes != [*map(type, built)] or not self._copies.keys().isdisjoint(map(id, values)):
            return False
        for cls in {*classes}:
            are_of_class = [*map(is_, classes, repeat(cls))]
            if not self._have_same_parts([*compress(values, are_of_class)], [*compress(built, are_of_class)], cls):
                return False
        return True

    def _copies_of(self, values: list[Any]) -> Iterator[Any]:
        """Yield the copy of each value, or the value itself if it was not copied."""
        return map(self._copies.get, map(id, values), values)

    def _have_same_parts(self, values: list[Any], built: list[Any], cls: type) -> bool:
        if cls is FunctionType:
            return self._are_same_functions(values, built)
        if cls in _PARTS_OF_CALLABLES:
            getters = map(attrgetter, _PARTS_OF_CALLABLES[cls])
            return all(self._are_same([*map(get, values)], [*map(get, built)]) for get in getters)
        if cls in (list, tuple, dict):
            have_same_lengths = [*map(len, values)] == [*map(len, built)]
            return have_same_lengths and self._are_same([*contents_of(values)], [*contents_of(built)])
        if cls in (int, str):
            return values == built
        if cls in _REDUCED_CALLABLES:
            return self._are_same([each.__reduce__() for each in values], [each.__reduce__() for each in built])
        found = chain.from_iterable(map(partial(differences, with_closures=True), values, built))
        return is_lock_or_logger(cls) or not any(found)

    def _are_same_functions(self, values: list[FunctionType], built: list[FunctionType]) -> bool:
        if [*map(_get_definition, values)] != [*map(_get_definition, built)]:
            return False
        # Most closures hold only their record or its fields, which spares them the slower outlines.
        if [*map(id, self._copies_of(_variables_of(values)))] == [*map(id, _variables_of(built))]:
            return True
        return [*map(outline_of_function, values)] == [*map(outline_of_function, built)]


def _assign_columns(kind: RecordClass, records: list[Any], columns: dict[str, list[Any]]) -> None:
    for name, values in columns.items():
        _assign_column(kind.setter_of(name), records, name, values)


def _variables_of(functions: list[FunctionType]) -> list[Any]:
    """Return the values in the closures of functions, followed by the defaults of their parameters."""
    closures = filter(None, map(attrgetter("__closure__"), functions))
    defaults = filter(None, map(attrgetter("__defaults__"), functions))
    return [*get_referents(*chain.from_iterable(closures)), *chain.from_iterable(defaults)]


def _group_by_class(column: list[Any]) -> dict[type, list[Any]]:
    """Group the mutable objects, containers and records of a column by class, and skip all other values."""
    classes: set[Any] = {*map(type, column)}
    groups = {}
    for cls in classes - _LEAF_CLASSES - {type(ABSENT)}:
        if cls in MAPPINGS or cls in SEQUENCES or has_fields(cls) or has_identity(cls):
            groups[cls] = column if len(classes) == 1 else [each for each in column if type(each) is cls]
    return groups
