"""Refuses a value that a handle would not store whole.

The value is compared with the copy that a reader would get. These differences lose nothing, and are accepted:

- another built-in container, an int for an equal float, a number for an equal Decimal, an Enum for its value, and a
  dict of a record's fields, if the annotation asks for that conversion;
- private attributes, `fold`, the class and name of a fixed offset, and an object that is in two places.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, time
from decimal import Decimal
from enum import Enum
from typing import Any, Final

from copycat.errors import SerializationError
from copycat.io.comparison import Difference, Mismatch, attributes_of, differences, has_native_base
from copycat.io.losses import LossReporter, is_partial_update
from copycat.io.msgpack import SCALAR_OR_NONE_TYPES, has_fixed_offset, zone_key
from copycat.io.records import field_names, generic_origin, is_pydantic_class, is_record, is_root_model
from copycat.io.registry import RESERVED_IDS, TypeRegistry, is_copycat_serializable, type_name
from copycat.io.unset_fields import attributes_by_stored_name
from copycat.util.interruptions import is_interruption

_Pair = tuple[Any, Any, Any]
"""A part of the value, the same part of the copy, and their path, as in `Difference`."""

_SETS: Final = (set, frozenset)
_COLLECTIONS: Final = (list, tuple, deque, *_SETS)
_DICTS: Final = (dict, OrderedDict)
_TIMES: Final = (datetime, time)
# Only pydantic converts a number to a Decimal. It does so for a default, as in `price: Decimal = 0`.
_EXACT_CONVERSIONS: Final = {(int, float), (int, Decimal), (float, Decimal), (bytes, bytearray), (bytearray, bytes)}
_ABSENT: Final = object()
_UNTIL_LEVEL: Final = "until the cluster has raised its feature level: `copycat status` says what it is waiting for"

_ADVICE: Final = {
    Mismatch.CLASS: "convert it to the annotated type, or annotate its own class",
    Mismatch.ITEMS: "declare all its keys, or remove the others",
    Mismatch.TIME_ZONE: 'convert it, as in moment.astimezone(zoneinfo.ZoneInfo("Europe/Rome")) or to datetime.UTC',
    Mismatch.FIELDS_SET: "store model.model_dump(exclude_unset=True) instead",
    Mismatch.LOST_ATTRIBUTE: "make it a field, or begin its name with an underscore if it need not be stored",
}


class WholeValueCheck(LossReporter):
    """Checks the values that are written as one type. It shares the quick checks of `LossReporter`.

    Args:
        keeps_details: Whether the values are encoded with the keys of their zones and the unset fields of their models.
    """

    def __init__(self, hint: Any, decode: Callable[[bytes], Any], registry: TypeRegistry, keeps_details: bool) -> None:
        super().__init__(hint, decode)
        self._registry = registry
        self._keeps_details = keeps_details

    def require_whole(self, value: Any, data: bytes, copy: Any, object_count: int, where: str) -> None:
        """Raise SerializationError, with `where` as its prefix, for a loss. The other arguments are as for `check`."""
        prefix = f"{where}: " if where else ""
        try:
            copy = self._decode(data) if copy is None else copy
            if self._is_intact(value, data, copy, object_count) or not (loss := self._find_loss((value, copy, None))):
                return
        except Exception as error:  # users' serializers, properties and `__eq__` may raise anything
            if is_interruption(error):
                raise
            raise SerializationError(
                f"{prefix}a {type_name(type(value))} could not be read back and compared: {error}: give the handle "
                "its type as a type argument, or register the classes in it"
            ) from error
        raise SerializationError(f"{prefix}{loss}: {_advise(loss)}")

    def _find_loss(self, root: _Pair) -> Difference | None:
        """Return the first difference that is not accepted, or None."""
        visited: dict[tuple[int, int], object] = {}  # derived attributes may form cycles
        left = [root]
        while left:
            original, copy, _ = pair = left.pop()
            cls = original.__class__
            if original is copy or (cls in SCALAR_OR_NONE_TYPES and cls is copy.__class__ and original == copy):
                continue
            if (ids := (id(original), id(copy))) not in visited:
                visited[ids] = pair
                found = self._compare(pair)
                if isinstance(found, Difference):
                    return found
                left += reversed([*found])
        return None

    def _compare(self, pair: _Pair) -> Difference | Iterable[_Pair]:
        """Return the loss of a part, or else its own parts that remain to be compared."""
        original, copy, path = pair
        cls: type = type(original)
        other: type = type(copy)
        if copy is _ABSENT or original is _ABSENT:
            return Difference(Mismatch.LOST_ATTRIBUTE if copy is _ABSENT else Mismatch.ADDED_ATTRIBUTE, *pair)
        if isinstance(original, Enum) is not isinstance(copy, Enum):
            return [(_enum_value(original), _enum_value(copy), path)]
        if (cls, other) in _EXACT_CONVERSIONS and original == copy:
            return ()
        if cls in _COLLECTIONS and other in _COLLECTIONS and _max_length(original) == _max_length(copy):
            return self._compare_collections(pair)
        if cls in _DICTS and other in _DICTS:
            return _compare_dicts(pair)
        if isinstance(original, _TIMES) and isinstance(copy, _TIMES):
            return self._compare_times(pair)
        if cls is dict and is_record(other):
            return _compare_dict_with_record(pair)
        if cls is other and self._is_equal_by_own_serializer(original, copy):
            return ()
        if is_record(cls) and generic_origin(cls) is generic_origin(other) and not has_native_base(cls):
            return self._compare_records(pair)
        found = differences(original, copy, path=path)
        return next((each for each in found if each.change is not Mismatch.SHARING and not _is_private(each)), ())

    def _compare_collections(self, pair: _Pair) -> Difference | Iterable[_Pair]:
        original, copy, path = pair
        if type(original) not in _SETS and type(copy) not in _SETS:
            if len(original) != len(copy):
                return Difference(Mismatch.ITEMS, *pair)
            if self._are_intact(original, copy):
                return ()
            return [(*each, (path, "[{}]", index)) for index, each in enumerate(zip(original, copy, strict=True))]
        if len(copy) < len(original) and type(original) in _SETS:
            return Difference(Mismatch.ITEMS, *pair)
        classes = {*map(type, original), *map(type, copy)}
        if len(classes) == 1 and classes <= SCALAR_OR_NONE_TYPES and {*original} == {*copy}:  # only for speed
            return ()
        path = (path, "{}", "{...}")
        by_key = {_member_key(each): each for each in copy}
        pairs = []
        for member in original:
            match = by_key.get(_member_key(member), _ABSENT)
            # A member differs from its copy if it is NaN, compares by identity, or has been converted to a record.
            if match is _ABSENT or self._find_loss((member, match, path)):
                whole = (each for each in copy if not self._find_loss((member, each, path)))
                if next(whole, _ABSENT) is _ABSENT:
                    pairs.append((member, next(iter(copy), None) if match is _ABSENT else match, path))
                    break
        return pairs

    def _compare_times(self, pair: _Pair) -> Difference | Iterable[_Pair]:
        original, copy, _ = pair
        key = zone_key(original)
        if (key is None or key != zone_key(copy)) and not has_fixed_offset(original):
            if key is None or self._keeps_details:
                return Difference(Mismatch.TIME_ZONE, *pair)
            if self._is_first(Mismatch.TIME_ZONE):
                self._warn(f"a {type_name(type(original))} loses its time zone, {_UNTIL_LEVEL}")
        if original.isoformat() != copy.isoformat():
            return Difference(Mismatch.VALUE, *pair)
        return next((each for each in differences(*pair[:2], path=pair[2]) if each.change is Mismatch.CLASS), ())

    def _compare_records(self, pair: _Pair) -> Difference | Iterable[_Pair]:
        original, copy, path = pair
        cls: type = type(original)
        # `exclude_unset` never omits the root of a RootModel.
        if is_pydantic_class(cls) and not is_root_model(cls) and original.model_fields_set != copy.model_fields_set:
            is_partial = is_partial_update(original, copy)
            if is_partial and self._keeps_details:
                return Difference(Mismatch.FIELDS_SET, *pair)
            if not self._keeps_details and self._is_first((None, cls, Mismatch.FIELDS_SET)) and is_partial:
                self._warn(f"a {type_name(cls)} forgets which of its fields were set, {_UNTIL_LEVEL}")
        before = attributes_of(original)
        after = attributes_of(copy)
        stored = {*field_names(cls), *(getattr(original, "__pydantic_extra__", None) or ())}
        return [
            (before.get(name, _ABSENT), after.get(name, _ABSENT), (path, ".{}", name))
            for name in before | after
            if name in stored or not name.startswith("_")
        ]

    def _is_equal_by_own_serializer(self, original: Any, copy: Any) -> bool:
        """Return whether the program's serializer has restored an object, as far as the object's own `==` can tell.

        The internals of an object of a library, such as a data frame, may differ from those of a faithful copy.
        """
        cls: Any = type(original)
        registration = self._registry.find_for_encoding(cls)
        if registration is None or registration.wire_id in RESERVED_IDS:
            return False
        if registration.serializer is None and not is_copycat_serializable(cls):
            return False
        return cls.__eq__ is not object.__eq__ and (original == copy) is not False  # an array's result is no bool


def _compare_dicts(pair: _Pair) -> Difference | Iterator[_Pair]:
    original, copy, path = pair
    if len(original) != len(copy):
        return Difference(Mismatch.ITEMS, *pair)
    items: Iterable[tuple[Any, Any]] = copy.items()
    if original.keys() == copy.keys():  # the annotation may have changed their order
        by_key = {item[0]: item for item in items}
        items = [by_key[key] for key in original]
    return (
        part
        for index, ((key, before), (new_key, after)) in enumerate(zip(original.items(), items, strict=True))
        for part in ((key, new_key, (path, ".keys()[{}]", index)), (before, after, (path, "[{!r:.60}]", key)))
    )


def _compare_dict_with_record(pair: _Pair) -> Difference | Iterable[_Pair]:
    original, record, path = pair
    cls: type = type(record)
    if is_root_model(cls):
        return [(original, record.root, path)]
    fields = {name: getattr(record, each) for name, each in attributes_by_stored_name(cls).items()}
    fields |= getattr(record, "__pydantic_extra__", None) or {}
    if (config := getattr(cls, "__struct_config__", None)) is not None and config.tag is not None:
        fields[config.tag_field] = config.tag
    return [(each, fields.get(name, _ABSENT), (path, "[{!r:.60}]", name)) for name, each in original.items()]


def _max_length(collection: Any) -> int | None:
    return collection.maxlen if type(collection) is deque else None


def _enum_value(value: Any) -> Any:
    return value.value if isinstance(value, Enum) else value


def _member_key(member: Any) -> object:
    """Return a hashable key that a member of a set shares with its copy, if that is cheaply possible."""
    if type(member) in _COLLECTIONS:
        return frozenset(map(_member_key, member))
    try:
        return hash(_enum_value(member))
    except TypeError:
        return None


def _is_private(found: Difference) -> bool:
    return any(
        name.startswith("_") and not (is_record(cls) and name in field_names(cls)) for cls, name in found.attributes
    )


def _advise(loss: Difference) -> str:
    cls: type = type(loss.original)
    if loss.change is Mismatch.CLASS and is_record(cls):
        name = type_name(cls)
        example = f", as in DistributedMap[str, {name}]" if loss.steps is None else ""
        return (
            f"name {name} in the handle's type argument or in the field's annotation{example}. Where that type is Any, "
            f"you can also register it, as in Serializer().register({name}, id=2000)"
        )
    if loss.attributes and not is_record(loss.attributes[-1][0]):  # an object with its own serializer
        return "let its serializer store that attribute, or begin its name with an underscore if it need not be stored"
    if loss.change is Mismatch.LOST_ATTRIBUTE and loss.steps is not None and loss.steps[1].startswith("["):
        return "make it a field, or remove its key from the dict"
    return _ADVICE.get(loss.change, "only fields are stored, as their annotated types")
