"""A msgspec Struct that the functions of `dataclasses` also accept.

Dataclasses slow down program start, because Python compiles up to eight methods for each of them. msgspec defines a
Struct in a twentieth of that time.

Use a real dataclass for results that applications store or pass on. Some web frameworks rebuild such objects from a
dict without calling the constructor, which a Struct does not allow.
"""

from collections.abc import Mapping
from functools import cache
from typing import TYPE_CHECKING, Any, ClassVar

from msgspec import NODEFAULT, Struct

if TYPE_CHECKING:
    from dataclasses import Field


class _LazyDataclassFields:
    """A descriptor that builds `__dataclass_fields__` on first access, so that a Struct passes as a dataclass."""

    def __get__(self, record: object, kind: type[Struct]) -> "Mapping[str, Field[object]]":
        return _build_dataclass_fields(kind)


@cache
def _build_dataclass_fields(kind: type[Struct]) -> "Mapping[str, Field[object]]":
    import dataclasses  # imported lazily, because few programs need it

    from msgspec.structs import fields

    declared = []
    for each in fields(kind):
        given = {"default": each.default, "default_factory": each.default_factory}
        known: Any = {name: value for name, value in given.items() if value is not NODEFAULT}
        declared.append((each.name, each.type, dataclasses.field(**known)))
    made = dataclasses.make_dataclass(kind.__name__, declared, kw_only=True)
    return {each.name: each for each in dataclasses.fields(made)}


class DataStruct(Struct, frozen=True):
    """A frozen Struct that the functions of `dataclasses` also accept."""

    if TYPE_CHECKING:
        __dataclass_fields__: ClassVar[dict[str, Field[Any]]]
    else:
        __dataclass_fields__ = _LazyDataclassFields()
