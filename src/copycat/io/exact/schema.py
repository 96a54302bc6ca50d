"""Describes a state machine's class, and finds the edits after which its data would be misread.

Stored data omits whatever its annotation implies: the class of a record, the name of an Enum member, the name of a
parameter. A schema holds exactly these omissions. The log records the schema, and a member compares it with its own
class before it reads any data. Edits that a reader notices by itself, such as a new required field, are left to it.

The comparison follows the annotations from each attribute and parameter, so classes can be renamed and moved. `Any`,
and thus a missing annotation, stands for every record and Enum of the state machine's modules.
"""

import enum
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import cycle, islice
from sys import stdlib_module_names
from typing import Any, Final

import msgspec

from copycat.io.exact.objects import MAPPINGS, SEQUENCES, has_fields, record_class
from copycat.io.exact.reader import describe_hint
from copycat.io.exact.shapes import ANY, STANDARD_CLASSES, KnownClasses, Shape, classes_in, shape_of, text_form
from copycat.io.exact.stored_names import unknown_keys
from copycat.io.msgpack import EXTENSION_ENCODERS
from copycat.io.registry import TypeRegistry, is_copycat_serializable
from copycat.util.renames import Declarations, InitialValue, declared_renames
from copycat.util.typedefs import TypeHint

_ANNOTATIONS_MAX: Final = 2000  # a generic class can expand for ever, as in `next: Chain[list[T]]`
_COMPARISONS_MAX: Final = 4 * _ANNOTATIONS_MAX
_ANY_ADVICE: Final = (
    "Any and a missing annotation stand for every class in the state machine's module, so if such a class is never "
    "stored, you can take it out of that module instead"
)


class Schema(msgspec.Struct, kw_only=True):
    """The stored form of `Declarations`. Each number is a position in `annotations`, of which the first is None."""

    attributes: dict[str, int]
    defaults: dict[str, InitialValue]
    commands: dict[str, dict[str, int]]
    methods: dict[str, dict[str, int]]
    annotations: list[list["Alternative"]]
    anything: int = 0  # the position of `Any`, if some annotation allows it
    version: int = 1
    streams: list[str] = []
    dropped: list[str] = []


class Alternative(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A class that an annotation allows, other than a plain scalar.

    Attributes:
        untagged: The standard class that stands for a record or an Enum member, or "" if a tag names its class.
        items: The contents of a container, as in `Shape.items`.
        fields: The fields of a record or a TypedDict, by stored name.
        dropped: The fields that `__renamed__` drops. An earlier release that has them has not gained them.
        values: The members of an Enum.
        is_converted: Whether the annotation builds the objects from a scalar, as it builds a Path from a str.
    """

    name: str
    untagged: str = ""
    items: list[int] = []
    fields: dict[str, int] = {}
    dropped: list[str] = []
    values: dict[str, int | str] = {}
    is_converted: bool = False


_ANYTHING: Final = Alternative(name="")


def describe(declared: Declarations, classes: KnownClasses, registry: TypeRegistry) -> str:
    """Return the schema of a class as JSON, which is the same in every process."""
    hints: list[TypeHint] = [None]

    def number(hint: TypeHint) -> int:
        if hint not in hints and len(hints) < _ANNOTATIONS_MAX:
            hints.append(hint)
        return hints.index(hint) if hint in hints else 0

    def numbers(named: Mapping[str, TypeHint]) -> dict[str, int]:
        return {name: number(each) for name, each in named.items()}

    def alternative(cls: Any, shape: Shape) -> Alternative | None:
        if cls is object:
            schema.anything = number(Any)
            return _ANYTHING
        if text_form(cls) or cls in EXTENSION_ENCODERS:
            return Alternative(name=cls.__name__, untagged=_untagged_form(cls, shape), is_converted=True)
        is_under_any = object in shape.members
        label = (is_under_any and classes.name_of(cls)) or cls.__name__
        registration = registry.find_exact(cls)
        is_custom = registration is not None and (registration.serializer is not None or is_copycat_serializable(cls))
        if has_fields(cls) and not is_custom:
            kind = record_class(cls)
            fields = numbers({kind.stored_names[name]: each.hint for name, each in shape.fields(cls).items()})
            return Alternative(name=label, untagged=_untagged_form(cls, shape), fields=fields, dropped=_dropped(cls))
        if issubclass(cls, enum.Enum):
            values = {name: each.value for name, each in cls.__members__.items() if _is_storable_value(each.value)}
            found = Alternative(name=label, untagged=_untagged_form(cls, shape), values=values)
            # Under `Any`, a member is stored by name, but state checks hash its value.
            is_by_value = issubclass(cls, enum.Flag) or (registration is None and (found.untagged or is_under_any))
            return found if values and is_by_value else None
        standard = _standard_container(cls)
        if standard is None:
            return None
        keys = numbers({key: each.hint for key, each in shape.fields(dict).items()}) if cls is dict else {}
        return Alternative(name=standard.__name__, items=[number(e.hint) for e in shape.items(standard)], fields=keys)

    schema = Schema(
        attributes=numbers(declared.attributes),
        defaults=declared.defaults,
        commands={name: numbers(each) for name, each in declared.commands.items()},
        methods={name: numbers(each) for name, each in declared.methods.items()},
        annotations=[],
        version=declared.version,
        streams=declared.streams,
        dropped=_dropped(declared.cls),
    )
    for shape in map(shape_of, hints):  # the list grows during the iteration
        tagged = _under_any(classes) if object in shape.members else classes.subclasses(shape)
        allowed = sorted({*shape.members, *tagged}, key=lambda each: (each.__name__, repr(each)))
        schema.annotations.append([found for each in allowed if (found := alternative(each, shape))])
    return msgspec.json.encode(schema).decode()


@lru_cache(maxsize=64)
def recorded_attributes(schema: str) -> Mapping[str, InitialValue | None]:
    """Return the attributes in a schema with their initial values, by stored name."""
    decoded = _decode(schema)
    return {name: decoded.defaults.get(name) for name in decoded.attributes}


def needs_tags(schema: str, name: str, hint: TypeHint) -> bool:
    """Return whether an attribute's annotation implies a class where the recorded annotation has `Any`."""
    decoded = _decode(schema)
    left = [(decoded.attributes.get(name, 0), hint)]
    for number, each in islice(left, _ANNOTATIONS_MAX):  # the list grows during the iteration
        alternatives = decoded.annotations[number]
        shape = shape_of(each)
        if _ANYTHING in alternatives and object not in shape.members:
            known = {old.name for old in alternatives}
            if any(cls.__name__ in known or text_form(cls) for cls in classes_in([each])):
                return True
        for old in (old for old in alternatives if old.items):
            items = zip(old.items, cycle(item.hint for item in shape.items(STANDARD_CLASSES[old.name])))
            left += [pair for pair in items if pair not in left]
    return False


@lru_cache(maxsize=64)
def _decode(schema: str) -> Schema:
    return msgspec.json.decode(schema, type=Schema)


def _dropped(cls: type) -> list[str]:
    return sorted(old for old, new in declared_renames(cls).items() if new is None)


def _commands_in(version: int, commands: Mapping[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the parameters of the method that each name in the log calls in a version."""
    parts = ((*key.rpartition(" since "), key) for key in commands)
    found = sorted(
        (int(since), name, key) if name and since.isdecimal() else (1, key, key) for name, _, since, key in parts
    )
    return {name: commands[key] for since, name, key in found if since <= version}


def _under_any(classes: KnownClasses) -> list[type]:
    """Return the records and Enums that every process has, except for those that change with Python's release."""
    found = (each for each in classes.imported if has_fields(each) or issubclass(each, enum.Enum))
    excluded = (stdlib_module_names - {"types"}) | {"copycat"}  # `make_dataclass` puts its classes into `types`
    return [each for each in found if each.__module__.partition(".")[0] not in excluded]


def _is_storable_value(value: object) -> bool:
    return type(value) is int or (type(value) is str and value.encode(errors="ignore").decode() == value)


def _untagged_form(cls: type, shape: Shape) -> str:
    return next((each.__name__ for each in (dict, list, int, str) if cls in shape.candidates(each)), "")


def _contents(shape: Shape) -> Iterator[Shape]:
    """Yield the shapes of the items and fields that an annotation allows."""
    for cls in shape.members:
        fields = shape.fields(cls) if cls is dict or has_fields(cls) else {}
        standard = None if fields else _standard_container(cls)
        yield from fields.values() if standard is None else shape.items(standard)


def _standard_container(cls: type) -> type | None:
    return next((each for each in (*SEQUENCES, *MAPPINGS) if issubclass(each, cls)), None)


class EditFinder:
    """Compares a recorded schema with a class.

    Attributes:
        refusals: Why the class would misread the data, each with a remedy.
        warnings: What the class drops or changes, presumably on purpose.
    """

    def __init__(self, schema: str, classes: KnownClasses) -> None:
        self.refusals: list[str] = []
        self.warnings: list[str] = []
        self._schema = _decode(schema)
        self._classes = classes
        self._left: list[tuple[int, Shape, str, bool]] = []  # the arguments of `_compare_annotation`

    def compare(self, declared: Declarations, timers: Collection[str]) -> None:
        """Compare the attributes, the commands, and the methods that pending `timers` call."""
        schema = self._schema
        owner = declared.cls.__name__
        self._compare_attributes(declared)
        version = min(schema.version, declared.version)  # the code of earlier versions may be removed
        stored, commands = _commands_in(version, schema.commands), _commands_in(version, declared.commands)
        for name in sorted(stored.keys() & commands.keys()):
            self._compare_command(f"{owner}.{name}", stored[name], commands[name])
        for name in sorted(schema.methods.keys() & timers):
            if name in declared.methods:
                self._compare_timer(f"{owner}.{name}", schema.methods[name], declared.methods[name])
            elif name in declared_renames(declared.cls):
                self.warnings.append(f"the timers that call {owner}.{name} are dropped")
            elif not hasattr(declared.cls, name):
                advice = _rename_advice(owner, name, [each for each in declared.methods if each not in schema.methods])
                self.refusals.append(f"a timer calls {name!r}, which {owner} lacks: {advice}")
        seen: list[tuple[int, TypeHint, bool]] = []
        for number, shape, where, is_ordinary in self._left:  # the list grows during the iteration
            if (number, shape.hint, is_ordinary) not in seen and len(seen) < _COMPARISONS_MAX:
                seen.append((number, shape.hint, is_ordinary))
                self._compare_annotation(number, shape, where, is_ordinary)

    def _compare_attributes(self, declared: Declarations) -> None:
        owner = declared.cls.__name__
        first_names = {new: old for old, new in declared_renames(declared.cls).items()}
        stored = {first_names.get(name, name): each for name, each in self._schema.attributes.items()}
        lost = [name for name in stored if name not in (*declared.attributes, *self._schema.streams)]
        gained = [
            name for name in declared.attributes if name not in (*stored, *declared.streams, *self._schema.dropped)
        ]
        if declared.version == self._schema.version:  # otherwise a restore notices a lost attribute that has data
            self._refuse_renames(declared.cls, "attribute", lost, gained)
        self.warnings += [f"{owner} no longer stores the attribute {name!r}" for name in lost]
        annotated = {name for base in declared.cls.__mro__ for name in getattr(base, "__annotations__", ())}
        for name in lost:
            is_value = hasattr(declared.cls, name) and not hasattr(getattr(declared.cls, name), "__get__")
            if is_value and name not in annotated:
                self.refusals.append(
                    f"{owner}.{name} would no longer be stored: restore its annotation, or write `{name}: ClassVar` if "
                    "it is a constant"
                )
        for name, hint in declared.attributes.items():
            self._left.append((stored.get(name, 0), shape_of(hint), f"{owner}.{name}", False))
        for name, before in self._schema.defaults.items():
            if name in declared.defaults:
                self._compare_default(f"{owner}.{name}", before, declared.defaults[name], declared.attributes[name])

    def _compare_default(self, where: str, old: InitialValue, new: InitialValue, hint: TypeHint) -> None:
        # Without an annotation, only the initial value says which class the methods expect.
        if hint is Any and old.kind != new.kind and "NoneType" not in (old.kind, new.kind):
            self.refusals.append(
                f"{where} starts as a {new.kind}, but a stored {old.kind} would stay one: give it an annotation in "
                f"the body of the class, or start it as a {old.kind} and convert it in the upgrade to a new version"
            )
        elif (old.kind, old.digest) != (new.kind, new.digest):
            now = new.text or f"{'another' if old.kind == new.kind else 'a'} {new.kind}"
            self.warnings.append(
                f"{where} starts as {now} instead of {old.text or f'the former {old.kind}'}, also in resources that "
                "have not stored it"
            )

    def _compare_command(self, where: str, stored: dict[str, int], hints: dict[str, TypeHint]) -> None:
        if len(hints) < len(stored) and "*" not in "".join((*stored, *hints)):
            return  # a replay halts at a call with too many arguments
        if self._require_order(f"parameters of {where}", [*stored], [*hints]):
            for (old, number), (name, hint) in zip(stored.items(), hints.items(), strict=False):
                if old.count("*") != name.count("*"):
                    self.refusals.append(
                        f"the log holds calls of {where} with {old}, which {name} would misread: keep that method, "
                        "and give the new method another id"
                    )
                self._left.append((number, shape_of(hint), f"{where}({name})", True))

    def _compare_timer(self, where: str, stored: dict[str, int], hints: dict[str, TypeHint]) -> None:
        if self._require_order(f"parameters of {where}", [*stored], [*hints]):
            # A timer stores each item of `*args` as an argument of its own.
            olds = [*stored, *[each for each in stored if each[0] == "*"] * len(hints)]
            names = [*hints, *[each for each in hints if each[0] == "*"] * len(stored)]
            for old, name in zip(olds, names, strict=False):
                if self._names_class(stored[old], set()):
                    self._left.append((stored[old], shape_of(hints[name]), f"{where}({name})", False))
                elif any(map(has_fields, classes_in([hints[name]]))):
                    self.refusals.append(
                        f"pending timers would pass {where}({name}) dicts instead of records: restore the annotation, "
                        "and schedule another method from now on"
                    )

    def _names_class(self, number: int, seen: set[int]) -> bool:
        """Return whether a recorded annotation names a record or an Enum."""
        seen.add(number)
        alternatives = self._schema.annotations[number]
        inner = {each for old in alternatives if old.items for each in (*old.items, *old.fields.values())} - seen
        return _ANYTHING not in alternatives and (
            any(not (old.items or old.is_converted) for old in alternatives)
            or any(self._names_class(each, seen) for each in inner)
        )

    def _compare_annotation(self, number: int, shape: Shape, where: str, is_ordinary: bool) -> None:
        alternatives = self._schema.annotations[number]
        names = {each.name for each in alternatives}
        count = len(self.refusals)
        is_widened = object in shape.members and _ANYTHING not in alternatives
        for old in alternatives:
            if old == _ANYTHING:  # its objects may be anywhere in a new annotation
                self._left += [(self._schema.anything, each, where, False) for each in _contents(shape)]
            elif is_widened and (old.untagged or (old.is_converted and is_ordinary)):
                self.refusals.append(
                    f"{where} holds {old.name} objects, which would lose their class: restore the annotation"
                )
            elif old.is_converted:
                continue
            elif old.items:
                self._compare_container(old, shape, where, is_ordinary)
            elif (cls := self._reading_class(old, names, shape, where, is_ordinary)) is None:
                continue
            elif old.values:
                self._compare_enum(old, cls)
            else:
                self._compare_record(old, cls, shape, is_ordinary)
        if _ANYTHING in alternatives and object in shape.members and len(self.refusals) > count:
            self.refusals.append(_ANY_ADVICE)

    def _compare_container(self, old: Alternative, shape: Shape, where: str, is_ordinary: bool) -> None:
        for cls in (each for each in shape.candidates(STANDARD_CLASSES[old.name])[:1] if not has_fields(each)):
            if cls in (set, frozenset) and old.name in ("list", "tuple"):
                self.warnings.append(f"{where} was a {old.name} and is a set, so its duplicates and order are dropped")
            keys = [(each, shape.fields(dict).get(key, ANY)) for key, each in old.fields.items()]
            self._left += [(*each, where, is_ordinary) for each in (*zip(old.items, cycle(shape.items(cls))), *keys)]

    def _reading_class(self, old: Alternative, old_names: set[str], shape: Shape, where: str, is_ordinary: bool) -> Any:
        """Return the record class or Enum as which the stored objects are read, or None."""

        def is_alike(cls: type) -> bool:
            return issubclass(cls, enum.Enum) if old.values else has_fields(cls)

        def distance(cls: Any) -> tuple[int, int]:
            if old.values:
                return all(each.value not in old.values.values() for each in cls), 0
            return len(unknown_keys(record_class(cls), old.fields)), len(record_class(cls).stored_names)

        named = () if _ANYTHING.name in old_names else shape.members  # two classes may have one `__name__`
        same = next((each for each in named if each.__name__ == old.name), self._classes.find(old.name))
        if same is None or not is_alike(same) or not shape.allows(same):
            new = [each for each in shape.members if is_alike(each) and each.__name__ not in old_names]
            if same is None and _ANYTHING.name in old_names:
                return self._renamed_class(
                    old, old_names, [*filter(shape.allows, filter(is_alike, _under_any(self._classes)))]
                )
            return min(new, key=distance, default=None) if old.untagged else None
        if not old.untagged or shape.members.keys() <= {int, str, type(None)}:  # an IntEnum has become a plain int
            return same
        findings = self.warnings if is_ordinary and same in shape.members else self.refusals  # a looser argument
        if form := _untagged_form(same, shape):
            chosen = min(filter(is_alike, shape.candidates(STANDARD_CLASSES[form])), key=distance)
            if chosen is not same and chosen.__name__ not in old_names:
                findings.append(
                    f"{where} holds {old.name} objects, which would be read as {chosen.__name__}: put {old.name} first "
                    "in the annotation, and change its fields in a later release"
                )
        else:
            bases = [each.__name__ for each in shape.members if has_fields(each) and issubclass(same, each)]
            findings.append(
                f"{where} holds {old.name} objects, which would lose their class as {describe_hint(shape.hint)}: "
                + (f"write {old.name} | {bases[0]} in the annotation" if bases else "restore the annotation")
            )
        return same

    def _renamed_class(self, old: Alternative, old_names: set[str], allowed: list[Any]) -> Any:
        """Return the new class that replaces a class under `Any`, or None. Refuse unless `ExactReader` finds it."""
        fits = [each for each in allowed if old.fields and not unknown_keys(record_class(each), old.fields)]
        for cls in sorted(allowed, key=lambda each: (each not in fits, each.__name__)):
            names = cls.__members__ if old.values else record_class(cls).stored_names.values()
            if self._classes.name_of(cls) not in old_names and {*old.values, *old.fields}.intersection(names):
                if fits != [cls]:
                    self.refusals.append(
                        f"{old.name} is stored by name: keep the class under that name, and write {cls.__name__} = "
                        f"{old.name} if you have renamed it"
                    )
                return cls
        return None

    def _compare_record(self, old: Alternative, cls: type, shape: Shape, is_ordinary: bool) -> None:
        kind = record_class(cls)
        keys = {name: kind.key_in(old.fields, name) for name in kind.stored_names}
        gained = [name for name, key in keys.items() if key not in (*old.fields, *old.dropped)]
        self._refuse_renames(cls, "field", unknown_keys(kind, old.fields), gained)
        if is_ordinary and old.untagged == "list":
            self._require_order(f"fields of {cls.__name__}", [*old.fields], [*keys.values()])
        for name, each in shape.fields(cls).items():
            self._left.append((old.fields.get(keys[name], 0), each, f"{cls.__name__}.{name}", is_ordinary))

    def _compare_enum(self, old: Alternative, cls: type[enum.Enum]) -> None:
        members = cls.__members__
        wrong = []
        for name, value in old.values.items():
            read = None
            with suppress(ValueError):
                read = cls(value)
            aliases = [members.get(each) for each, other in old.values.items() if other == value]
            if members[name] is not read if name in members else read in members.values() and read not in aliases:
                wrong.append(f"{name} = {value!r}")
        if wrong:
            self.refusals.append(
                f"the members of {cls.__name__} are stored by value, and the values have changed their meaning: write "
                f"{', '.join(wrong)}, and give new members unused values. Write a new name below the former name"
            )

    def _refuse_renames(self, cls: type, what: str, lost: list[str], gained: list[str]) -> None:
        for name in lost if gained else ():
            if name not in declared_renames(cls):
                advice = _rename_advice(cls.__name__, name, gained if len(lost) == 1 else [])
                self.refusals.append(f"{cls.__name__} has lost the {what} {name!r}, and gained {gained}: {advice}")

    def _require_order(self, what: str, stored: list[str], names: list[str]) -> bool:
        is_kept = all(names.index(name) == place for place, name in enumerate(stored) if name in names)
        if not is_kept:
            self.refusals.append(
                f"the {what} are stored by position: keep the order ({', '.join(stored)}), and add new ones at the end"
            )
        return is_kept


def _rename_advice(owner: str, name: str, candidates: list[str]) -> str:
    new = candidates[0] if len(candidates) == 1 else "its new name"
    return f'write __renamed__ = {{"{name}": "{new}"}} in {owner}, or {{"{name}": None}} to drop the data'
