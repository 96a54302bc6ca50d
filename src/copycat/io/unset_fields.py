"""Stores which fields of a pydantic model were not set, so that `exclude_unset` works on the model that is read.

All fields are stored with their values, because a default may be generated, or may change. From `Level.RELEASE_1_0` on,
the model's map also lists the unset fields under `UNSET_KEY`. Validators and readers of other types must not see that
key. A reader therefore removes the lists, converts the rest, and then finds the model that each map has become.

A *form* is a value as it is encoded or decoded without a type: each unregistered record in it is a dict.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

import msgspec

from copycat.errors import DecodeError
from copycat.io.records import field_names, is_pydantic_class, is_record, is_root_model, pydantic_fields
from copycat.util.renames import former_names

UNSET_KEY: Final = "copycat.unset"
ENCODED_UNSET_KEY: Final = msgspec.msgpack.encode(UNSET_KEY)
NESTING_CLASSES: Final[frozenset[Any]] = frozenset({dict, list, tuple})
"""The classes of the forms that can contain the map of a model."""

UnsetNames = dict[int, tuple[dict[str, Any], list[str]]]
"""The map of each model, which keeps its id in use, and the stored names of its unset fields, by that id."""

_Convert = Callable[[Any, Any], Any]
"""Converts a form to a class."""


def add_unset_names(model: Any, form: dict[str, Any]) -> None:
    """List the unset fields of a model in its map."""
    given = model.__pydantic_fields_set__
    if unset := [stored for name, stored in _stored_names(model.__class__) if name not in given]:
        form[UNSET_KEY] = unset


def take_unset_names(form: Any, data: bytes) -> UnsetNames:
    """Remove the lists of unset fields from `form`, which was decoded from `data`, and return them."""
    found: UnsetNames = {}
    count = data.count(ENCODED_UNSET_KEY)
    forms = [form] if count and form.__class__ in NESTING_CLASSES else []
    while forms:  # one level at a time, because most models are at the top
        for each in forms:
            if each.__class__ is dict and each.get(UNSET_KEY).__class__ is list:
                found[id(each)] = each, each.pop(UNSET_KEY)
        if len(found) == count:
            break
        forms = [
            part
            for each in forms
            for part in (each.values() if each.__class__ is dict else each)
            if part.__class__ in NESTING_CLASSES
        ]
    return found


def restore_unset_names(value: Any, form: Any, unset: UnsetNames, convert: _Convert) -> None:
    """Mark fields as unset in the models of `value`, to which `form` was converted after `take_unset_names`."""
    left = len(unset)
    is_only_model = left == 1 and id(form) in unset and _is_model_with_fields(value.__class__)
    for model, each in [(value, form)] if is_only_model else models_with_forms(value, form, convert):
        if (found := unset.get(id(each))) is not None:
            attributes = attributes_by_stored_name(model.__class__)
            given = model.__pydantic_fields_set__
            for name in found[1]:
                given.discard(attributes.get(name))
            if not (left := left - 1):
                return


def models_with_forms(value: Any, form: Any, convert: _Convert) -> Iterator[tuple[Any, dict[str, Any]]]:
    """Yield each model in `value` with its map in `form`, breadth first. A model without a map is skipped."""
    pairs = [(value, form)]
    while pairs:
        for pair in pairs:
            if pair[1].__class__ is dict and _is_model_with_fields(pair[0].__class__):
                yield pair
        pairs = [
            pair
            for part, each in pairs
            if each.__class__ in NESTING_CLASSES
            for pair in _pair_parts(part, each, convert)
        ]


@lru_cache(maxsize=1024)
def _is_model_with_fields(cls: type) -> bool:
    return is_pydantic_class(cls) and not is_root_model(cls)


def _pair_parts(value: Any, form: Any, convert: _Convert) -> list[tuple[Any, Any]]:
    """Return the fields or items of `value`, each with its part of `form`."""
    cls = value.__class__
    if is_root_model(cls):
        return [(value.root, form)]
    if form.__class__ is dict:
        if isinstance(value, dict):
            if value.keys() <= form.keys():
                return [(each, form[key]) for key, each in value.items()]
            return [*zip(value.values(), form.values(), strict=False)]  # the annotation has converted the keys
        attributes = attributes_by_stored_name(cls)
        extra = getattr(value, "__pydantic_extra__", None) or {}
        return [
            (getattr(value, attributes[name], None) if name in attributes else extra.get(name), each)
            for name, each in form.items()
            if each.__class__ in NESTING_CLASSES
        ]
    if isinstance(value, list | tuple | deque):
        return [*zip(value, form, strict=False)]
    if isinstance(value, set | frozenset):
        return _pair_members(value, form, convert)
    if isinstance(value, msgspec.Struct):  # with `array_like=True`, and possibly a tag before the fields
        return [*zip(msgspec.structs.astuple(value), form[cls.__struct_config__.tag is not None :], strict=False)]
    return []


def _pair_members(members: set[Any] | frozenset[Any], forms: list[Any], convert: _Convert) -> list[tuple[Any, Any]]:
    """Pair the models in a set, which has no order, with their maps, by validating each map again."""
    same = {each: each for each in members}
    pairs = []
    for cls in filter(is_pydantic_class, {*map(type, members)}):
        for form in forms:
            with suppress(DecodeError, KeyError):  # the map belongs to another class
                pairs.append((same[convert(form, cls)], form))
    return pairs


@lru_cache(maxsize=1024)
def _stored_names(cls: type) -> tuple[tuple[str, str], ...]:
    """Return the attribute name and the stored name of each field of a record."""
    names = field_names(cls)
    former = former_names(cls, names)
    stored = getattr(cls, "__struct_encode_fields__", names)
    return tuple((name, former.get(name, each)) for name, each in zip(names, stored, strict=True))


@lru_cache(maxsize=1024)
def attributes_by_stored_name(cls: type) -> dict[str, str]:
    """Return the field of a record that each name in its map is read into. Other classes have no fields."""
    if not is_record(cls):
        return {}
    aliases = {
        alias: name
        for name, field in (pydantic_fields(cls) if is_pydantic_class(cls) else {}).items()
        for alias in getattr(field.validation_alias, "choices", [field.validation_alias])
        if isinstance(alias, str)
    }
    return aliases | {name: name for name in field_names(cls)} | {each: name for name, each in _stored_names(cls)}
