"""Matches the keys of stored records with the fields of their classes. See `copycat.util.renames`."""

import enum
import logging
from collections.abc import Callable, Collection
from functools import lru_cache
from itertools import cycle
from types import NoneType
from typing import Any

from copycat.io.exact.objects import RecordClass, has_fields, record_class
from copycat.io.exact.shapes import ANY, Shape, shape_of
from copycat.io.records import is_root_model
from copycat.io.registry import type_name
from copycat.util.typedefs import TypeHint

_log = logging.getLogger(__name__)


def with_present_names(value: Any, hint: TypeHint) -> Any:
    """Return a value that was decoded without a type, with the keys that msgspec and pydantic expect for `hint`."""
    return _map_records(value, shape_of(hint), lambda kind, form: _rekey(form, kind.present_keys))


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


def _map_records(value: Any, shape: Shape, change: Callable[[RecordClass, dict[Any, Any]], Any]) -> Any:
    stored = type(value)
    if stored not in (dict, list, tuple) or shape is ANY or not (candidates := shape.candidates(stored)):
        return value
    cls = candidates[0] if len(candidates) == 1 else min(candidates, key=lambda each: misfit(each, value))
    if cls is dict:
        cls = _renamed_model_beside_dict(value, shape) or dict
    if is_root_model(cls):
        return _map_records(value, shape.fields(cls)["root"], change)
    kind = record_class(cls) if has_fields(cls) else None
    if stored is not dict:
        shapes = [*[ANY] * len(kind.tag), *shape.fields(cls).values(), ANY] if kind else shape.items(cls)
        return stored(_map_records(*each, change) for each in zip(value, cycle(shapes)))
    fields = {kind.key_in(value, n): each for n, each in shape.fields(cls).items()} if kind else shape.fields(dict)
    other = ANY if kind else shape.items(cls)[1]
    form = {key: _map_records(each, fields.get(key, other), change) for key, each in value.items()}
    return change(kind, form) if kind else form


def _renamed_model_beside_dict(form: dict[Any, Any], shape: Shape) -> type | None:
    """Return the model with renamed fields in a union such as `Price | dict[str, str]`, if `form` is no such dict."""
    cls: type
    for cls in filter(has_fields, shape.members):
        if record_class(cls).present_keys and not misfit(cls, form)[0]:
            allowed = shape.items(dict)[1].members.keys()
            if allowed <= {str, NoneType} and not allowed >= set(map(type, form.values())):
                return cls
    return None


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
