"""Keeps the stored fields that this program's classes lack, when the program writes back a value that it has read.

Another release of the program has written such fields. Each record of the new value gets the unknown fields of:

1. itself, if it is an object that the program has read, wherever it has moved;
2. otherwise, in a list, an equal item that has left that list;
3. otherwise, outside lists, the record that was in its place.

In a list, a new object at the position of a removed item may be an edited copy of that item, or a newcomer. If the item
has unknown fields, either guess may be wrong, so the write is refused. So is an edited copy that has moved.

The first rule needs the identities of the decoded objects, so a read records them before the program can move them.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from types import NoneType, UnionType
from typing import Any, Final, Literal, Union, get_args, get_origin, get_type_hints, is_typeddict

import msgspec

from copycat.errors import SerializationError
from copycat.io.msgpack import SCALAR_OR_NONE_TYPES
from copycat.io.records import field_types, is_pydantic_class, is_record, is_root_model, unwrap_alias
from copycat.io.registry import type_name
from copycat.io.unset_fields import ENCODED_UNSET_KEY, UNSET_KEY
from copycat.io.values import ValueEncoding, encode_plain
from copycat.util.typedefs import TypeHint

_Trees = dict[Any, "ValueTree"]

FindMoved = Callable[["ValueTree"], _Trees]
"""Takes a new value, and returns the trees of the objects in it that were read elsewhere, by the objects' ids."""

_SEQUENCES: Final = (list, tuple)

_READS_PER_KEY_MAX: Final = 8
"""How many recent reads of one key `ReadObjects` keeps, so that a loop of reads does not fill the memory."""


class ValueTree:
    """A value's records and containers with their encodings. Create it before the program can change the value."""

    def __init__(self, encoding: ValueEncoding, value: Any, data: bytes) -> None:
        if is_pydantic_class(type(value)):
            encoding = encoding._model_encoding
            while is_root_model(type(value)) and encoding._registry.find_for_encoding(type(value)) is None:
                value = value.root
        self._encoding = encoding
        self._value = value
        self._data = data
        self._parts, self._encoded, self.unknown = encoding.split_value(value, data)
        self._children: _Trees = {
            name: ValueTree(encoding, part, self._encoded[name])
            for name, part in self._parts.items()
            if type(part) not in SCALAR_OR_NONE_TYPES and name in self._encoded
        }

    def __iter__(self) -> Iterator["ValueTree"]:
        yield self
        for child in self._children.values():
            yield from child

    def merge(self, earlier: list["ValueTree"], find_moved: FindMoved | None) -> bytes:
        """Return the encoding with the unknown fields of the `earlier` value that it comes from, or of the last one.

        Raises:
            SerializationError: If a new object may stand for a list's removed item that has unknown fields.
        """
        source = earlier[-1] if earlier else None
        if len(earlier) > 1:  # a transaction has read or written the key several times
            source = max(reversed(earlier), key=lambda tree: len(tree._object_ids & self._object_ids))
        moved = find_moved(self) if find_moved else {}
        received = moved | {id(part._value): part for tree in earlier for part in tree}
        return self._merge(source, received, {id(part._value) for part in self})

    def _merge(self, old: "ValueTree | None", received: _Trees, kept: set[int]) -> bytes:
        """Return the encoding with unknown fields.

        Args:
            old: The part of the earlier value that this part replaces, if any.
            received: All parts of the earlier values, by the id of their object.
            kept: The ids of all objects in the new value.
        """
        old = received.get(id(self._value), old)
        origins: _Trees = {}
        unknown: dict[Any, bytes] = {}
        if old is not None and type(old._value) in _SEQUENCES and type(self._value) in _SEQUENCES:
            origins = self._match_items(old, received, kept)
        elif old is not None and type(old._value) is type(self._value):
            origins = old._children
            unknown = {name: data for name, data in old.unknown.items() if name not in self._encoded}
            if still_unset := [name for name in old._unset_names if encode_plain(name) in unknown]:
                unknown[ENCODED_UNSET_KEY] = encode_plain(self._unset_names + still_unset)
        merged = {name: each._merge(origins.get(name), received, kept) for name, each in self._children.items()}
        merged |= unknown
        return self._encoding.join_value(self._data, self._encoded | merged) if merged else self._data

    def _match_items(self, old: "ValueTree", received: _Trees, kept: set[int]) -> _Trees:
        """Return, by position, the removed item of the `old` list that each new object in this list is equal to."""
        present = {id(item._value) for item in self._children.values()}
        added = {at: item for at, item in self._children.items() if id(item._value) not in received}
        removed = {at: item for at, item in old._children.items() if id(item._value) not in present}
        origins = _take_equal_items(added, removed)
        new_parts = {id(each) for item in added.values() for part in item for each in part._parts.values()}
        for at, item in removed.items():
            for part in item:
                if part.unknown and id(part._value) not in kept and (at in added or part._has_text_in(new_parts)):
                    raise SerializationError(
                        f"a new object replaces a stored {type_name(type(part._value))} at position {at} of a list. "
                        "That record has fields that only another release of this program knows, and it is unclear "
                        "whether the new object should get them: change the item in place, or remove it in one update "
                        "and add the new one in another. To drop all such fields, write replace(key, value, "
                        "version=entry.version)"
                    )
        return origins

    def _has_text_in(self, object_ids: set[int]) -> bool:
        """Return whether a text that was decoded for this record is one of some objects, as it is in an edited copy."""
        return any(
            type(part) is str
            and id(part) in object_ids
            # Unrelated records share single characters, defaults and the values of a Literal.
            and len(part) > 1
            and name in self._encoded
            and repr(part) not in repr(field_types(self._value.__class__))
            for name, part in self._parts.items()
        )

    @property
    def _unset_names(self) -> list[str]:
        data = self._encoded.get(ENCODED_UNSET_KEY)
        names = None if data is None else self._encoding.decode(data)
        return names if isinstance(names, list) else []

    @cached_property
    def _fields(self) -> frozenset[tuple[Any, object]]:
        """The name and encoding of each known field. A record's own `==` may ignore fields."""
        return frozenset((name, self._encoding.try_encode(each)) for name, each in self._parts.items())

    @cached_property
    def _object_ids(self) -> set[int]:
        """The ids of all parts, which even an edited copy shares with its original. Unrelated values share ints."""
        return {id(part) for each in self for part in each._parts.values() if not isinstance(part, int | None)}


class ReadObjects:
    """The objects that a transaction has read from a map, so that they keep their own fields under another key."""

    def __init__(self) -> None:
        self._recent_reads: dict[bytes, list[Iterable[int]]] = {}  # for each key, the ids of each read's objects
        self.has_unknown_fields = False
        # The key and the tree of each object, by its id. A value without unknown fields has no tree, and is kept as is.
        self._origins: dict[int, tuple[bytes, object]] = {}

    def add(self, key: bytes, value: object, trees: list[ValueTree]) -> None:
        """Record a value that was read from `key`, with the result of `UnknownFieldFinder.track`."""
        origins = {id(value): (key, value)}
        for tree in trees:
            self.has_unknown_fields = True
            origins |= {id(each._value): (key, each) for each in tree}
        reads = self._recent_reads.setdefault(key, [])
        if len(reads) == _READS_PER_KEY_MAX:
            for object_id in reads.pop(0):
                self._origins.pop(object_id, None)
        reads.append(origins)
        self._origins |= origins

    def find_moved(self, key: bytes, written: ValueTree) -> _Trees:
        """Return, by object id, the tree of each object in `written` that the transaction has read earlier.

        Objects from `key` itself count too, because the transaction may have removed that key meanwhile.
        """
        moved = {}
        for part in written:
            origin_key, origin = self._origins.get(id(part._value), (key, None))
            if isinstance(origin, ValueTree):
                moved[id(part._value)] = origin
            elif origin_key != key:
                # A part of `written` has no unknown fields, so as its own origin it inherits none.
                moved[id(part._value)] = part
        return moved


class UnknownFieldFinder:
    """Finds the stored values of one type that have unknown fields.

    Every read of a transaction pays for this check, and few values have such fields. msgspec therefore first compares
    the stored names with an outline of the type, without decoding the values of the fields.
    """

    def __init__(self, encoding: ValueEncoding, hint: TypeHint) -> None:
        self._encoding = encoding
        outline: Any = NoneType
        if not encoding._registry.has_records():
            with suppress(NameError, AttributeError, TypeError, ValueError):  # such as an unresolved annotation
                outline = self._outline(hint, ())
        self._check_names = msgspec.msgpack.Decoder(outline).decode

    def track(self, value: object, stored: bytes) -> list[ValueTree]:
        """Return the tree of a value that was just decoded from `stored`, or no tree if it has no unknown fields."""
        try:
            self._check_names(stored)
        except msgspec.DecodeError:
            if self._encoding.try_encode(value) != stored:
                tree = ValueTree(self._encoding, value, stored)
                return [tree] if any(each.unknown for each in tree) else []
        return []

    def _outline(self, hint: Any, enclosing: tuple[TypeHint, ...]) -> Any:
        """Return a type for msgspec that accepts no encoding of `hint` with unknown fields.

        `Raw` accepts a part that cannot hold a record. `NoneType` refuses a part that needs the slower check.
        """
        if hint in enclosing:  # a recursive type
            return NoneType
        enclosing = (*enclosing, hint)
        cls = get_origin(hint) or hint
        if cls is Literal or hint is Ellipsis or hint is None:
            return msgspec.Raw
        if (aliased := unwrap_alias(hint)) is not hint:
            return self._outline(aliased, enclosing)
        is_union = cls in (Union, UnionType)
        if not (is_union or isinstance(cls, type)):
            return NoneType
        if not is_union and is_record(cls):
            return self._outline_record(cls, field_types(hint), enclosing)
        arguments = get_type_hints(cls).values() if is_typeddict(cls) else get_args(hint)
        parts = [self._outline(each, enclosing) for each in arguments if each is not NoneType]
        if all(each is msgspec.Raw for each in parts):
            return msgspec.Raw
        if cls is list or cls is dict:
            return cls[parts[0]] if cls is list else cls[Any, parts[-1]]
        return parts[0] | None if is_union and len(parts) == 1 else NoneType

    def _outline_record(self, cls: type, hints: dict[str, TypeHint], enclosing: tuple[TypeHint, ...]) -> Any:
        if is_root_model(cls):
            return NoneType
        layout = self._encoding._record_layout(cls)
        parts: dict[str, Any] = {name: msgspec.Raw for name, _ in layout.tag}
        for attribute, name in layout.fields:
            # A converter may turn an untyped field into a record.
            parts[name] = NoneType if hints[attribute] is Any else self._outline(hints[attribute], enclosing)
        if not layout.is_array:
            parts[UNSET_KEY] = msgspec.Raw
        names = {f"field_{number}": name for number, name in enumerate(parts)}  # a stored name may be no identifier
        fields = [(attribute, parts[name], None) for attribute, name in names.items()]
        return msgspec.defstruct(
            "Outline", fields, rename=names, array_like=layout.is_array, forbid_unknown_fields=True, gc=False
        )


def _take_equal_items(added: _Trees, removed: _Trees) -> _Trees:
    """Remove the items with equal fields from both dicts, and return the removed items by their new positions."""
    positions = defaultdict[object, list[int]](list)
    for at, each in reversed(removed.items()):
        positions[type(each._value), each._fields].append(at)
    origins = {}
    for at, each in [*added.items()]:
        if found := positions[type(each._value), each._fields]:
            origins[at] = removed.pop(found.pop())
            del added[at]
    return origins
