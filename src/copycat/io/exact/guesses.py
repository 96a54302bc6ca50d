"""Verifies that a restore rebuilds what `ExactWriter` omits, so that `pickle=True` keeps all that pickle keeps.

The writer omits a function that `__post_init__` assigns, and guesses that the hook will assign it again. It leaves a
model with a library's value to pydantic, and guesses that validation will build the same value. An attribute with a
wrong guess must be pickled. The other attributes should not be, because pickled classes cannot be renamed or imported.

Commands wait for the answer, so the usual case takes a shortcut: `_HookCheck` runs the hooks on copies that it builds
without the encoding. It can only confirm guesses. If it does not, a trial restore decides, which is ten times as slow.

Source: docs/decisions/0025-the-exact-encoding.md.
"""

from collections.abc import Generator, Iterable, Iterator, Sequence
from enum import Enum
from functools import partial
from gc import get_referents
from itertools import chain, islice, repeat, starmap
from operator import attrgetter, is_, itemgetter, methodcaller
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from copycat.io.comparison import Difference, Mismatch, differences, first_difference, outline_of_function
from copycat.io.exact.objects import (
    ABSENT,
    MAPPINGS,
    SEQUENCES,
    RecordClass,
    contents_of,
    has_fields,
    has_identity,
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


class StrictTrial(TrialRestore):
    """A trial restore that tolerates no difference. An attribute that differs is pickled instead."""

    _excuses_unsteady_values = False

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
            if not (yield from _HookCheck(writer, self._find_effect).confirms(each.value)):
                try:
                    yield from self._try_attribute(each, attributes)
                except LossySnapshotError:
                    wrong.add(each.name)
        return wrong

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
        return found.change is not Mismatch.TIME_ZONE and not isinstance(found.copy, CopyFactory)


def _share_objects(
    models: dict[int, Any], attributes: Sequence[Attribute], writer: ExactWriter
) -> Generator[None, None, bool]:
    """Return whether a model holds a mutable object that is also referenced elsewhere. Validation would copy it."""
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
        raise _UnconfirmedError

    __bool__ = __eq__ = __hash__ = __repr__ = __getattribute__ = _refuse


class _HookCheck:
    """Runs the hooks of records on copies, and compares the attributes that the writer has omitted.

    Like the writer, it handles a column of objects at a time. No mutable object of the state ever reaches a hook.
    """

    def __init__(self, writer: ExactWriter, find_effect: FindHookEffect) -> None:
        self._omissions = writer.omissions
        self._shared_ids = writer.shared_ids or set()
        self._find_effect = find_effect
        self._left: list[Iterator[Any]] = []
        self._copies: dict[int, Any] = {}  # of the current step, by the id of the original
        self._omitted: list[tuple[str, list[Any], list[Any]]] = []  # a name, its values, and the copied records

    def confirms(self, value: Any) -> Generator[None, None, bool]:
        """Return True if the hooks build all that is omitted from `value` as it is now. False means undecided."""
        visited = set[int]()  # only shared objects can be met again
        self._left.append(iter([value]))
        while self._left:
            column = [*islice(self._left[-1], _STEP_OBJECTS)]
            if len(column) < _STEP_OBJECTS:
                self._left.pop()
            if self._shared_ids:
                column = [*{id(each): each for each in column if id(each) not in visited}.values()]
                visited |= self._shared_ids.intersection(map(id, column))
            try:
                for cls, objects in _group_by_class(column).items():
                    if has_fields(cls) and record_class(cls).hooks and self._find_effect(cls) is HookEffect.NONE:
                        self._check_records(objects, record_class(cls))
                    else:
                        self._left.append(contents_of(objects))
            except Exception as error:  # users' hooks may raise anything
                if is_interruption(error):
                    raise
                return False
            yield
        return True

    def _check_records(self, records: list[Any], kind: RecordClass) -> None:
        self._copy_records(records, kind, is_outermost=True)
        # Only now have all hooks run. The hook of an order may replace the functions of its lines.
        for name, values, copies in self._omitted:
            for value, copy in zip(values, copies, strict=True):
                is_stored = type(value) in _LEAF_CLASSES
                if not is_stored and not self._is_same(value, getattr(copy, name, ABSENT)):
                    raise _UnconfirmedError
        self._omitted.clear()
        self._copies.clear()

    def _copy_records(self, records: list[Any], kind: RecordClass, *, is_outermost: bool) -> list[Any]:
        """Build records as a restore does: assign the stored attributes, and then run the hooks."""
        copies = [*starmap(kind.allocate, repeat((), len(records)))]
        self._copies.update(zip(map(id, records), copies, strict=True))
        columns = {name: [*map(attrgetter(name), records)] for name in kind.stored_names}
        if kind.has_other_attributes(records):
            columns |= kind.other_columns(records)
        if kind.is_model:
            given = [set(each.__pydantic_fields_set__) for each in records]
            _assign_column(object.__setattr__, copies, "__pydantic_fields_set__", [*given])
        for name, values in columns.items():
            if (kind.cls, name) in self._omissions:
                self._omitted.append((name, values, copies))
                stored = [each if type(each) in _LEAF_CLASSES else ABSENT for each in values]
            else:
                stored = self._copy(values, is_needed=not is_outermost or name in kind.names_in_hooks)
            _assign_column(kind.setter_of(name), copies, name, stored)
        for hook in kind.hooks:
            for copy in copies:
                hook(copy)
        return copies

    def _copy(self, column: list[Any], *, is_needed: bool = True) -> list[Any]:
        """Return deep copies of values. Contents that are not needed are withheld, and checked in a later step."""
        if len(column) > _COPIED_COLUMN_MAX:
            raise _UnconfirmedError
        replacements: dict[type, Iterator[Any]] = {}
        for cls, objects in _group_by_class(column).items():
            if is_needed and objects is column:
                return self._copy_objects(column, cls)
            if is_needed:
                replacements[cls] = iter(self._copy_objects(objects, cls))
            else:
                replacements[cls] = repeat(_Withheld())
                self._left.append(iter(objects))
        if not replacements:
            return column
        return [next(replacements[type(each)]) if type(each) in replacements else each for each in column]

    def _copy_objects(self, objects: list[Any], cls: Any) -> list[Any]:
        if not self._shared_ids.isdisjoint(map(id, objects)):  # a shared object may lead to the whole state
            raise _UnconfirmedError
        if has_fields(cls) and not record_class(cls).is_tuple and self._find_effect(cls) is HookEffect.NONE:
            return self._copy_records(objects, record_class(cls), is_outermost=False)
        if cls not in (list, tuple, set, frozenset, dict):
            raise _UnconfirmedError
        # [[a, b], [c]] is copied as the column [a, b, c], which is then split again.
        items = iter(self._copy([*chain.from_iterable(objects)]))
        if cls is dict:
            items = zip(items, self._copy([*chain.from_iterable(map(dict.values, objects))]), strict=True)
        copies = [cls(islice(items, len(each))) for each in objects]
        self._copies.update(zip(map(id, objects), copies, strict=True))
        return copies

    def _is_same(self, value: Any, built: Any) -> bool:
        """Return whether a hook has built `value` again. A method of a record must be a method of its copy."""
        if value is built or self._copies.get(id(value), value) is built:
            return True
        cls = type(value)
        if cls is not type(built) or id(value) in self._copies:
            return False
        if cls is FunctionType:
            return outline_of_function(value) == outline_of_function(built)
        if cls is MethodType:
            return value.__func__ is built.__func__ and self._is_same(value.__self__, built.__self__)
        if cls is BuiltinFunctionType:
            return value.__name__ == built.__name__ and self._is_same(value.__self__, built.__self__)
        if cls is partial:
            if (value.keywords or built.keywords) and not self._is_same(value.keywords, built.keywords):
                return False
            return self._is_same((value.func, *value.args), (built.func, *built.args))
        if cls in (list, tuple):
            return len(value) == len(built) and (all(map(is_, value, built)) or all(map(self._is_same, value, built)))
        if cls is dict:
            return [*value] == [*built] and all(map(self._is_same, value.values(), built.values()))
        if cls in (int, str):
            return bool(value == built)
        if cls in _REDUCED_CALLABLES:
            return self._is_same(value.__reduce__(), built.__reduce__())
        return is_lock_or_logger(cls) or not any(differences(value, built, with_closures=True))


def _group_by_class(column: list[Any]) -> dict[type, list[Any]]:
    """Return the objects that can change, or can contain such objects."""
    classes: set[Any] = {*map(type, column)}
    groups = {}
    for cls in classes - _LEAF_CLASSES - {type(ABSENT)}:
        if cls in MAPPINGS or cls in SEQUENCES or has_fields(cls) or has_identity(cls):
            groups[cls] = column if len(classes) == 1 else [each for each in column if type(each) is cls]
    return groups
