"""Matches the keys of stored records with the fields of their classes. See `copycat.util.renames`."""

import enum
import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import lru_cache
from itertools import cycle
from typing import Any, Final, NamedTuple
from zlib import crc32

from copycat.io.exact.objects import RecordClass, has_fields, record_class
from copycat.io.exact.shapes import ANY, Shape, shape_of
from copycat.io.records import has_renames, is_pydantic_class, is_record, is_root_model
from copycat.io.registry import type_name
from copycat.util.class_edits import DroppedValues
from copycat.util.interruptions import is_interruption
from copycat.util.renames import declared_renames
from copycat.util.typedefs import TypeHint

_log = logging.getLogger(__name__)

_DROPPED_DIGESTS_MAX: Final = 3  # a default has at most two forms, so three values prove a loss


class Misfit(NamedTuple):
    """How badly a stored value fits a class. The class with the smallest misfit fits best.

    Attributes:
        contradictions: The number of stored parts that the class does not allow, such as unknown fields.
        missing_fields: The number of the class's fields that are not stored.
    """

    contradictions: int
    missing_fields: int


EXACT_FIT: Final = Misfit(0, 0)


def with_present_names(value: Any, hint: TypeHint, *, beside_dicts: bool) -> Any:
    """Return a value that was decoded without a type, with the keys that msgspec and pydantic expect for `hint`.

    Args:
        beside_dicts: Whether to include the models in unions that also allow a dict.
    """
    return _map_records(value, shape_of(hint), lambda kind, form: _rekey(form, kind.present_keys), beside_dicts)


def with_stored_names(value: Any, hint: TypeHint) -> Any:
    """Undo `with_present_names`."""
    return _map_records(value, shape_of(hint), lambda kind, form: _rekey(form, kind.stored_names))


def find_unknown_fields(value: Any, hint: TypeHint) -> DroppedValues:
    """Log and return the fields that a value, which was decoded without a type, loses in a conversion to `hint`."""
    dropped: DroppedValues = {}

    def note(kind: RecordClass, form: dict[Any, Any]) -> None:
        keeps_unknown_fields = kind.is_model and kind.cls.model_config.get("extra") == "allow"
        if not keeps_unknown_fields:
            for key in warn_of_dropped_fields(kind, tuple(form)):
                note_dropped_value(dropped, kind.cls, key, form[key])

    _map_records(value, shape_of(hint), note)
    return dropped


def note_dropped_value(dropped: DroppedValues, cls: type, key: str, form: object) -> None:
    """Add the stored form of a value that a record class does not read to `dropped`."""
    fact = field_fact(cls.__name__, key)
    digests = dropped.setdefault(fact, set())
    if len(digests) < _DROPPED_DIGESTS_MAX:
        try:
            digests.add(_digest_of(fact, form))
        except Exception as error:  # the `__repr__` of an unpickled object may raise anything
            if is_interruption(error):
                raise
            digests.add("")


def digests_of_defaults(cls: type, form_of: Callable[[str, Any], object] = lambda _name, value: value) -> set[str]:
    """Return the digests that `note_dropped_value` would compute for the constant defaults of a record class.

    Args:
        form_of: Returns the stored form of the default of a field. A pickle or a call holds the object itself.
    """
    kind = record_class(cls)
    found = set()
    for name, default in kind.constant_defaults.items():
        with suppress(Exception):  # the default need not be storable
            form = form_of(name, default)
            if not is_record(type(form)):  # the text of a record may omit a field
                found.add(_digest_of(field_fact(cls.__name__, kind.stored_names[name]), form))
    return found


def field_fact(class_name: str, key: str) -> str:
    """Return the evidence that a record holds data under a stored name. See `Finding.evidence`."""
    return f"field {class_name}.{key}"


def _digest_of(fact: str, form: object) -> str:
    return f"{crc32(ascii((fact, form)).encode()):08x}"


@lru_cache(maxsize=1024)
def warn_of_dropped_fields(kind: RecordClass, keys: tuple[str, ...]) -> list[str]:
    """Return the keys of a stored record that its class does not read, and log them once.

    A start reads the data before it decides to refuse an edit, so the warning must not say that anything is lost.
    """
    if not (unread := unknown_keys(kind, keys)):
        return []
    has_unstored_field = any(kind.key_in(keys, name) not in keys for name in kind.stored_names)
    if declared_renames(kind.cls).keys() >= {*unread}:
        advice = "The class declares their removal"
    elif has_unstored_field:
        advice = "A renamed field needs __renamed__"
    else:  # no field of this class can be the new name
        advice = "If a newer release has added the field, deploy that release here before you set the field"
    names = " or ".join(map(repr, unread))
    _log.warning("%s has no field %s, so it does not read those values. %s", type_name(kind.cls), names, advice)
    return unread


def unknown_keys(kind: RecordClass, keys: Collection[str]) -> list[str]:
    """Return the keys of a stored record that its class does not read."""
    known = {*kind.tag, *(kind.key_in(keys, name) for name in kind.stored_names)}
    return [key for key in keys if key not in known and not str(key).startswith("$")]


def _rekey(form: dict[Any, Any], keys: dict[str, str]) -> dict[Any, Any]:
    return {keys.get(key, key): each for key, each in form.items()}


def _map_records(
    value: Any, shape: Shape, change: Callable[[RecordClass, dict[Any, Any]], Any], beside_dicts: bool = False
) -> Any:
    """Return a copy of a value, in which `change` has replaced each dict that stands for a record."""
    stored = type(value)
    if stored not in (dict, list, tuple) or shape is ANY or not (candidates := shape.candidates(stored)):
        return value
    cls = candidates[0] if len(candidates) == 1 else min(candidates, key=lambda each: misfit(each, value))
    if beside_dicts and cls is dict:
        # Under `Price | dict[str, str]`, a Price with the former name of a field would be read as a dict.
        for model in renamed_models_beside_dict(shape):
            renamed = _map_records(value, shape_of(model), change, beside_dicts)
            if not misfit(model, value).contradictions and _is_validated_as(model, renamed, shape):
                return renamed
    if is_root_model(cls):
        return _map_records(value, shape.fields(cls)["root"], change, beside_dicts)
    if stored is not dict:
        items = zip(value, cycle(_shapes_in_array(cls, shape)))
        return stored(_map_records(each, inner, change, beside_dicts) for each, inner in items)
    if not has_fields(cls):
        fields = shape.fields(dict)  # empty, except for a TypedDict
        _, values = shape.items(cls)
        return {key: _map_records(each, fields.get(key, values), change, beside_dicts) for key, each in value.items()}
    kind = record_class(cls)
    fields = {kind.key_in(value, name): each for name, each in shape.fields(cls).items()}
    form = {key: _map_records(each, fields.get(key, ANY), change, beside_dicts) for key, each in value.items()}
    return change(kind, form)


def _shapes_in_array(cls: type, shape: Shape) -> tuple[Shape, ...]:
    if not has_fields(cls):
        return shape.items(cls)
    # A Struct with `array_like=True` is stored as its tag, if it has one, followed by its fields.
    tag_shapes = [ANY] * len(record_class(cls).tag)
    return *tag_shapes, *shape.fields(cls).values(), ANY


def renamed_models_beside_dict(shape: Shape) -> list[type]:
    """Return the pydantic models with renamed fields in a union such as `Price | dict[str, str]`."""
    return [each for each in shape.members if is_pydantic_class(each) and has_renames(each) and shape.allows(dict)]


def _is_validated_as(model: type, form: Any, union: Shape) -> bool:
    """Return whether pydantic prefers `model` to the other members of a union, as it did before the rename."""
    try:
        return isinstance(_adapter(union).validate_python(form), model)
    except Exception as error:  # validators may raise anything
        if is_interruption(error):
            raise
        return False


@lru_cache(maxsize=1024)
def _adapter(shape: Shape) -> Any:
    from pydantic import TypeAdapter

    return TypeAdapter(shape.hint)


def misfit(cls: type, form: Any) -> Misfit:
    """Return how badly a stored value fits a class."""
    if issubclass(cls, enum.Enum):
        is_unknown_value = all(each.value != form for each in cls)
        return Misfit(contradictions=int(is_unknown_value), missing_fields=0)
    if not has_fields(cls):  # a container fits any value, but a record that fits exactly is preferred
        return Misfit(contradictions=0, missing_fields=1)
    kind = record_class(cls)
    names = [*kind.tag, *kind.stored_names.values()]
    if type(form) is list:
        form = dict(zip(names, form, strict=False))
    elif type(form) is not dict:
        form = {}
    unknown_fields = sum(not str(key).startswith("$") for key in form.keys() - names)
    wrong_tags = sum(form.get(key, tag) != tag for key, tag in kind.tag.items())
    for name, shape in ANY.fields(cls).items():
        # A field such as `kind: Literal["cat"]` acts as a tag.
        if shape.has_literals and kind.stored_names[name] in form:
            wrong_tags += form[kind.stored_names[name]] not in getattr(shape.hint, "__args__", ())
    return Misfit(unknown_fields + wrong_tags, len(set(names) - form.keys()))
