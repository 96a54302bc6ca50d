"""Omits the unset fields of pydantic models from a call, so that `exclude_unset` works in the method.

`UserUpdate(name="Ada")` is sent as {"name": "Ada"}, and not as {"name": "Ada", "email": None}.
"""

from typing import Any

from copycat.io.exact.objects import has_fields, record_class
from copycat.io.records import is_pydantic_class


def is_partial_update(cls: Any) -> bool:
    """Return whether `cls` is a pydantic model that has no required field."""
    return is_pydantic_class(cls) and not any(each.is_required() for each in cls.model_fields.values())


def remove_unset_fields(value: Any, form: Any, depth_max: float) -> bool:
    """Remove the fields that pydantic models left unset from an encoded value, and return whether any was removed.

    Only models without required fields are affected, and only their fields that default to None.

    Args:
        form: The dicts and lists as which `value` is encoded. The caller must check that they still decode to `value`.
        depth_max: How many containers or records may enclose a partial update.
    """
    if depth_max < 0 or not isinstance(form, dict | list | tuple):
        return False
    cls = type(value)
    if getattr(cls, "__pydantic_root_model__", False):
        return remove_unset_fields(value.root, form, depth_max - 1)
    has_removed = False
    if isinstance(form, dict) and is_partial_update(cls):
        for name, field in cls.model_fields.items():
            # Another default may differ between the releases of a class, or between processes.
            if field.default is None and name not in value.model_fields_set:
                form.pop(record_class(cls).stored_names[name], None)
                has_removed = True
    for part, part_form in _parts_with_forms(value, form):
        has_removed |= remove_unset_fields(part, part_form, depth_max - 1)
    return has_removed


def _parts_with_forms(value: Any, form: Any) -> list[tuple[Any, Any]]:
    if not isinstance(form, dict):
        return [*zip(value, form, strict=False)] if isinstance(value, list | tuple) else []
    if isinstance(value, dict):
        return [*zip(value.values(), form.values(), strict=False)]
    if not has_fields(type(value)):
        return []
    names = record_class(type(value)).stored_names
    return [(getattr(value, name, None), form[stored]) for name, stored in names.items() if stored in form]
