"""Describes a state machine's class as a schema, which the log records. See `copycat.resource.checks.edits`.

Stored data omits whatever its annotation implies: the class of a record, the name of an Enum member, the name of a
parameter, the type that methods expect of a scalar. A schema holds these omissions. `Any`, and thus a missing
annotation, stands for every record and Enum of the state machine's modules.
"""

import enum
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import cycle, islice
from math import isfinite
from sys import stdlib_module_names
from typing import Any, Final

import msgspec

from copycat.io.exact.objects import MAPPINGS, SEQUENCES, has_fields, record_class
from copycat.io.exact.shapes import STANDARD_CLASSES, KnownClasses, Shape, classes_in, shape_of, short_name, text_form
from copycat.io.msgpack import EXTENSION_ENCODERS, SCALAR_OR_NONE_TYPES
from copycat.io.registry import RESERVED_IDS, TypeRegistry, is_copycat_serializable
from copycat.util.class_edits import Declarations, InitialValue
from copycat.util.renames import declared_renames
from copycat.util.typedefs import TypeHint

ANNOTATIONS_MAX: Final = 2000  # a generic class can expand for ever, as in `next: Chain[list[T]]`


class Schema(msgspec.Struct, kw_only=True):
    """The stored form of `Declarations`. An annotation is a position in `annotations`, which starts with None."""

    attributes: dict[str, int]
    defaults: dict[str, InitialValue]
    commands: dict[str, dict[str, int]]
    queries: dict[str, dict[str, int]]
    results: dict[str, int]
    methods: dict[str, dict[str, int]]
    required: dict[str, int]
    annotations: list[list["Alternative"]]
    anything: int = 0  # the position of `Any`, if some annotation allows it
    version: int = 1
    streams: list[str] = []
    dropped: list[str] = []
    pickles: bool | msgspec.UnsetType = msgspec.UNSET  # omitted, so that other classes keep the schema of release 0.12


class Alternative(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A class that an annotation allows.

    Attributes:
        name: The name of the class. It is all that is recorded of an Enum that is stored by name, and of a record that
            has its own serializer.
        untagged: The standard class that stands for a record or an Enum member, or "" if a tag names its class.
        items: The contents of a container, as in `Shape.items`.
        fields: The fields of a record or a TypedDict, by stored name.
        dropped: The fields that `__renamed__` drops. An earlier release that has them has not gained them.
        values: The members of an Enum.
        derived: The attributes besides the fields that a record's hooks assign.
        is_scalar: Whether it is neither a container, a record nor an Enum.
        is_converted: Whether the annotation builds the objects from a scalar, as it builds a Path from a str.
    """

    name: str
    untagged: str = ""
    items: list[int] = []
    fields: dict[str, int] = {}
    dropped: list[str] = []
    values: dict[str, int | float | str] = {}
    derived: list[str] = []
    is_scalar: bool = False
    is_converted: bool = False


ANYTHING: Final = Alternative(name="")


def describe(declared: Declarations, classes: KnownClasses, registry: TypeRegistry) -> str:
    """Return the schema of a class as JSON, which is the same in every process."""
    hints: list[TypeHint] = [None]

    def number(hint: TypeHint) -> int:
        if hint not in hints and len(hints) < ANNOTATIONS_MAX:
            hints.append(hint)
        return hints.index(hint) if hint in hints else 0

    def numbers(named: Mapping[str, TypeHint]) -> dict[str, int]:
        return {name: number(each) for name, each in named.items()}

    def alternative(cls: type, shape: Shape) -> Alternative | None:
        if cls is object:
            schema.anything = number(Any)
            return ANYTHING
        if cls in SCALAR_OR_NONE_TYPES:
            return Alternative(name=cls.__name__, is_scalar=True)
        if text_form(cls) or cls in EXTENSION_ENCODERS:
            # Such as Path or Decimal.
            return Alternative(name=cls.__name__, untagged=untagged_form(cls, shape), is_scalar=True, is_converted=True)
        is_under_any = object in shape.members
        label = (is_under_any and classes.name_of(cls)) or cls.__name__
        registration = registry.find_exact(cls)
        is_custom = registration is not None and (registration.serializer is not None or is_copycat_serializable(cls))
        if has_fields(cls) and not is_custom:
            kind = record_class(cls)
            fields = numbers({kind.stored_names[name]: each.hint for name, each in shape.fields(cls).items()})
            return Alternative(
                name=label,
                untagged=untagged_form(cls, shape),
                fields=fields,
                dropped=_dropped(cls),
                derived=sorted(kind.derived_names),
            )
        if has_fields(cls):  # it has a serializer of its own
            return Alternative(name=label)
        if issubclass(cls, enum.Enum):
            values = {}
            with suppress(Exception):  # `value` may be a user's property
                values = {name: each.value for name, each in cls.__members__.items() if _is_storable_value(each.value)}
            found = Alternative(name=label, untagged=untagged_form(cls, shape), values=values)
            # Under `Any`, a member is stored by name, but state checks hash its value.
            uses_value = found.untagged or is_under_any
            is_by_value = issubclass(cls, enum.Flag) or (registration is None and uses_value)
            return found if values and is_by_value else Alternative(name=label)
        standard = standard_container(cls)
        if standard is None:
            is_built_in = registration is not None and registration.wire_id in RESERVED_IDS  # such as Fraction
            return Alternative(name=cls.__name__, is_scalar=True) if is_built_in else None
        keys = numbers({key: each.hint for key, each in shape.fields(dict).items()}) if cls is dict else {}
        return Alternative(name=standard.__name__, items=[number(e.hint) for e in shape.items(standard)], fields=keys)

    schema = Schema(
        attributes=numbers(declared.attributes),
        defaults=declared.defaults,
        commands={name: numbers(each) for name, each in declared.commands.items()},
        methods={name: numbers(each) for name, each in declared.methods.items()},
        queries={name: numbers(each) for name, each in declared.queries.items()},
        results=numbers(declared.results),
        required=declared.required,
        annotations=[],
        version=declared.version,
        streams=declared.streams,
        dropped=_dropped(declared.cls),
    )
    if declared.pickles:
        schema.pickles = True
        number(Any)  # a pickled object may hold any record
    for shape in map(shape_of, hints):  # the list grows during the iteration
        tagged = classes_under_any(classes) if object in shape.members else classes.subclasses(shape)
        allowed = sorted({*shape.members, *tagged}, key=lambda each: (each.__name__, repr(each)))
        schema.annotations.append([found for each in allowed if (found := alternative(each, shape))])
    return msgspec.json.encode(schema).decode()


@lru_cache(maxsize=64)
def describe_classes(classes: tuple[type, ...]) -> str:
    """Return a schema whose attributes are these pickled classes, named "module:class", or "" if there is none."""
    with suppress(Exception):  # users' annotations may raise anything, which must not fail a snapshot
        attributes: dict[str, Any] = {f"{each.__module__}:{each.__qualname__}": each for each in classes}
        declared = Declarations(cls=object, attributes=attributes)
        return describe(declared, KnownClasses(classes), TypeRegistry()) if classes else ""
    return ""


@lru_cache(maxsize=64)
def recorded_attributes(schema: str) -> Mapping[str, InitialValue | None]:
    """Return the attributes in a schema with their initial values, by stored name."""
    decoded = decode_schema(schema)
    return {name: decoded.defaults.get(name) for name in decoded.attributes}


@lru_cache(maxsize=64)
def recorded_classes(schema: str) -> frozenset[str]:
    """Return the short names of the classes in a schema. None of them is the new name of another one."""
    annotations = decode_schema(schema).annotations if schema else ()
    return frozenset(short_name(each.name) for alternatives in annotations for each in alternatives)


def needs_tags(schema: str, name: str, hint: TypeHint) -> bool:
    """Return whether an attribute's annotation implies a class where the recorded annotation has `Any`."""
    decoded = decode_schema(schema)
    return implies_new_class(decoded, decoded.attributes.get(name, 0), hint)


def implies_new_class(schema: Schema, position: int, hint: TypeHint) -> bool:
    """Return whether `hint` names a class where the recorded annotation number `position` has `Any`.

    An example is `list[Order]` instead of `list[Any]`. The new annotation stores an Order without the name of its
    class, which a member with the recorded annotation needs.
    """
    left = [(position, hint)]
    for number, each in islice(left, ANNOTATIONS_MAX):  # the list grows during the iteration
        alternatives = schema.annotations[number]
        shape = shape_of(each)
        has_replaced_any = ANYTHING in alternatives and object not in shape.members
        if has_replaced_any:
            known = {old.name for old in alternatives if not old.is_scalar}
            if any(cls.__name__ in known or text_form(cls) for cls in classes_in([each])):
                return True
        for old in (old for old in alternatives if old.items):
            items = zip(old.items, cycle(item.hint for item in shape.items(STANDARD_CLASSES[old.name])))
            left += [pair for pair in items if pair not in left]
    return False


@lru_cache(maxsize=64)
def decode_schema(schema: str) -> Schema:
    return msgspec.json.decode(schema, type=Schema)


def _dropped(cls: type) -> list[str]:
    return sorted(old for old, new in declared_renames(cls).items() if new is None)


def classes_under_any(classes: KnownClasses) -> list[type]:
    """Return the records and Enums that a schema lists for the annotation `Any`.

    A schema must be the same in every process, so it omits the classes of Copycat and of the standard library.
    """
    found = (each for each in classes.imported if has_fields(each) or issubclass(each, enum.Enum))
    excluded = (stdlib_module_names - {"types"}) | {"copycat"}  # `make_dataclass` puts its classes into `types`
    return [each for each in found if each.__module__.partition(".")[0] not in excluded]


def _is_storable_value(value: object) -> bool:
    if type(value) is float:
        return isfinite(value)
    return type(value) is int or (type(value) is str and value.encode(errors="ignore").decode() == value)


def untagged_form(cls: type, shape: Shape) -> str:
    """Return the name of the standard class that stands for `cls` under an annotation, or "" if `cls` needs a tag."""
    return next((each.__name__ for each in (dict, list, int, float, str) if cls in shape.candidates(each)), "")


def standard_container(cls: type) -> type | None:
    return next((each for each in (*SEQUENCES, *MAPPINGS) if issubclass(each, cls)), None)
