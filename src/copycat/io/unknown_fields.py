"""Keeps the stored fields that this program's classes lack, when the program writes back a value that it has read.

Another release of the program has written such fields. docs/how-to/store-your-own-types.md states the rule.
"""

import logging
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property, lru_cache
from typing import Any

import msgspec

from copycat.io.msgpack import SCALAR_OR_NONE_TYPES
from copycat.io.records import is_pydantic_class, is_root_model
from copycat.io.registry import type_name
from copycat.io.values import ValueEncoding

_log = logging.getLogger("copycat.io.values")  # the name by which programs filter warnings about values

_Trees = dict[Any, "ValueTree"]
_encode_quickly = msgspec.msgpack.Encoder(enc_hook=lambda each: is_pydantic_class(type(each)) and vars(each)).encode


def track(encoding: ValueEncoding, value: object, stored: bytes) -> list["ValueTree"]:
    """Return the tree of a value that was just decoded from `stored`, or no tree if it has no unknown fields."""
    with suppress(TypeError, ValueError, OverflowError):
        if _encode_quickly(value) == stored:  # most values end here
            return []
    if encoding.try_encode(value) == stored:
        return []
    tree = ValueTree(encoding, value, stored)
    return [tree] if any(each.unknown for each in tree) else []


class ValueTree:
    """A value's records and containers with their encodings. Create it before the program can change the value."""

    def __init__(self, encoding: ValueEncoding, value: Any, data: bytes) -> None:
        if is_pydantic_class(type(value)):
            encoding = encoding._model_encoding
            while is_root_model(type(value)) and encoding._registry.find_for_encoding(type(value)) is None:
                value = value.root
        self._encoding, self._value, self._data = encoding, value, data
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

    def merge(self, earlier: list["ValueTree"]) -> bytes:
        """Return the encoding with the unknown fields of the `earlier` value that it comes from, or of the last one."""
        source = earlier[-1]
        if len(earlier) > 1:
            source = max(reversed(earlier), key=lambda each: len(each._object_ids & self._object_ids))
        return self._merge(source, {id(each._value): each for tree in earlier for each in tree})

    def _merge(self, old: "ValueTree | None", received: _Trees) -> bytes:
        old = received.get(id(self._value), old)
        origins, unknown = {}, {}
        if old is not None and type(old._value) is type(self._value):
            origins = self._match_items(old, received) if type(self._value) in (list, tuple) else old._children
            unknown = {name: each for name, each in old.unknown.items() if name not in self._encoded}
        merged = {name: each._merge(origins.get(name), received) for name, each in self._children.items()} | unknown
        return self._encoding.join_value(self._data, self._encoded | merged) if merged else self._data

    def _match_items(self, old: "ValueTree", received: _Trees) -> _Trees:
        """Return, by position, the removed item of the `old` list that each new object in this list stands for."""
        present = {id(each._value) for each in self._children.values()}
        added = {at: each for at, each in self._children.items() if id(each._value) not in received}
        removed = {at: each for at, each in old._children.items() if id(each._value) not in present}
        origins = _take_equal_items(added, removed)
        if added and removed:
            for cls in {type(each._value) for item in removed.values() for each in item if each.unknown}:
                _warn_of_guess(type_name(cls))
        if len(self._parts) >= len(old._parts):  # in a shorter list, the positions have probably shifted
            origins |= {at: removed[at] for at in added.keys() & removed.keys()}
        return origins

    @cached_property
    def _fields(self) -> frozenset[tuple[Any, object]]:
        """The name and encoding of each known field. A record's own `==` may ignore fields."""
        return frozenset((name, self._encoding.try_encode(each)) for name, each in self._parts.items())

    @cached_property
    def _object_ids(self) -> set[int]:
        return {id(part) for each in self for part in each._parts.values() if not isinstance(part, int | None)}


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


@lru_cache(maxsize=1024)
def _warn_of_guess(class_name: str) -> None:
    _log.warning(
        "a write replaces a stored %s in a list with a new object, so Copycat must guess whether to give it the fields "
        "that only another release knows: change items in place, and remove and add items in separate updates",
        class_name,
    )
