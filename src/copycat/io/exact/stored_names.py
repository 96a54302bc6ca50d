"""Matches the keys of stored records with the fields of their classes. See `copycat.util.renames`."""

import enum
import logging
from collections.abc import Callable, Collection
from functools import lru_cache
from itertools import cycle
from typing import Any

from copycat.io.exact.objects import RecordClass, has_fields, record_class
from copycat.io.exact.shapes import ANY, Shape, shape_of
from copycat.io.records import has_renames, is_pydantic_class, is_root_model
from copycat.io.registry import type_name
from copycat.util.interruptions import is_interruption
from copycat.util.typedefs import TypeHint

_log = logging.getLogger(__name__)


def with_present_names(value: Any, hint: TypeHint, *, beside_dicts: bool) -> Any:
    """Return a value that was decoded without a type, with the keys that msgspec and pydantic expect for `hint`.

    Args:
        beside_dicts: Whether to include the models in unions that also allow a dict.
    """
    return _map_records(value, shape_of(hint), lambda kind, form: _rekey(form, kind.present_keys), beside_dicts)


def with_stored_names(value: Any, hint: TypeHint) -> Any:
    """Undo `with_present_names`."""
    return _map_records(value, shape_of(hint), lambda kind, form: _rekey(form, kind.stored_names))


def warn_of_unknown_fields(value: Any, hint: TypeHint) -> None:
    """Log the fields that a value, which was decoded without a type, loses when it is converted to `hint`."""

    def warn(kind: RecordClass, form: dict[Any, Any]) -> None:
        if not (kind.is_model and kind.cls.model_config.get("extra") == "allow"):
            warn_of_dropped_fields(kind, tuple(form))

    _map_records(value, shape_of(hint), warn)


@lru_cache(maxsize=1024)
def warn_of_dropped_fields(kind: RecordClass, keys: tuple[str, ...]) -> None:
    """Log, once, the keys of a stored record that its class does not read."""
    if dropped := unknown_keys(kind, keys):
        _log.warning(
            "%s has no field %s, so a process that runs with this class drops those stored values. A renamed field "
            "needs __renamed__",
            type_name(kind.cls),
            " or ".join(map(repr, dropped)),
        )


def unknown_keys(kind: RecordClass, keys: Collection[str]) -> list[str]:
    """Return the keys of a stored record that its class does not read."""
    known = {*kind.tag, *(kind.key_in(keys, name) for name in kind.stored_names)}
    return [key for key in keys if key not in known and not str(key).startswith("$")]


def _rekey(form: dict[Any, Any], keys: dict[str, str]) -> dict[Any, Any]:
    return {keys.get(key, key): each for key, each in form.items()}


def _map_records(
    value: Any, shape: Shape, change: Callable[[RecordClass, dict[Any, Any]], Any], beside_dicts: bool = False
) -> Any:
    stored = type(value)
    if stored not in (dict, list, tuple) or shape is ANY or not (candidates := shape.candidates(stored)):
        return value
    cls = candidates[0] if len(candidates) == 1 else min(candidates, key=lambda each: misfit(each, value))
    for model in renamed_models_beside_dict(shape) if beside_dicts and cls is dict else ():
        renamed = _map_records(value, shape_of(model), change, beside_dicts)
        if not misfit(model, value)[0] and _is_validated_as(model, renamed, shape):
            return renamed
    if is_root_model(cls):
        return _map_records(value, shape.fields(cls)["root"], change, beside_dicts)
    kind = record_class(cls) if has_fields(cls) else None
    if stored is not dict:
        shapes = [*[ANY] * len(kind.tag), *shape.fields(cls).values(), ANY] if kind else shape.items(cls)
        return stored(_map_records(*each, change, beside_dicts) for each in zip(value, cycle(shapes)))
    fields = {kind.key_in(value, n): each for n, each in shape.fields(cls).items()} if kind else shape.fields(dict)
    other = ANY if kind else shape.items(cls)[1]
    form = {key: _map_records(each, fields.get(key, other), change, beside_dicts) for key, each in value.items()}
    return change(kind, form) if kind else form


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


def misfit(cls: Any, form: Any) -> tuple[int, int]:
    """Return how many stored parts contradict a class, and how many of its fields are not stored."""
    if issubclass(cls, enum.Enum):
        return int(all(each.value != form for each in cls)), 0
    if not has_fields(cls):
        return 0, 1
    kind = record_class(cls)
    names = [*kind.tag, *kind.stored_names.values()]
    if type(form) is not dict:
        form = dict(zip(names, form, strict=False)) if type(form) is list else {}
    wrong = sum(not str(key).startswith("$") for key in form.keys() - names)
    wrong += sum(form.get(key, tag) != tag for key, tag in kind.tag.items())
    for name, shape in ANY.fields(cls).items():
        if shape.has_literals and kind.stored_names[name] in form:
            wrong += form[kind.stored_names[name]] not in getattr(shape.hint, "__args__", ())
    return wrong, len(set(names) - form.keys())
