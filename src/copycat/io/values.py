"""Values as MessagePack, and back.

A dataclass or a Struct that is not registered becomes a plain map, and needs a type to be decoded as itself. Dicts keep
their order, so two orders are two values. There is one NaN, and there are two zeros, 0.0 and -0.0.

Source: protocol §7.1.
"""

import builtins
import dataclasses
import enum
import logging
import sys
import threading
from collections.abc import Callable, Collection
from functools import cached_property, lru_cache
from itertools import chain, islice
from operator import attrgetter
from types import UnionType
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    Final,
    ForwardRef,
    Literal,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

from copycat.errors import DecodeError, SerializationError
from copycat.io.buffer import Buffer
from copycat.io.msgpack import (
    BIG_INT,
    CONTAINER_HEADS,
    CORE_TYPES,
    FLAT,
    FROZENSET,
    INT_MAX,
    INT_MIN,
    LEAF_READERS,
    LEAVES,
    REGISTERED,
    SET,
    SIMPLE,
    TUPLE,
    array_header,
    extension_of,
    is_deeper,
    is_flat,
    is_of_signal_handler,
    map_header,
    unfrozen,
)
from copycat.io.registry import (
    Registration,
    TypeRegistry,
    is_record,
    is_serializable,
    member_name,
    member_named,
    type_name,
)

if TYPE_CHECKING:
    from copycat.io.serializer import Serializer

_log = logging.getLogger(__name__)

_NAN: Final = float("nan")
_BUILT_IN_TYPES: Final = (bytes, bytearray, *LEAVES)
_VALUE_TYPES: Final = (
    "str, bytes, int, float, bool, list, tuple, dict, set, frozenset, Decimal, UUID, datetime, date, time, timedelta, "
    "dataclasses, msgspec Structs and registered types"
)

MANY: Final = 16
"""So many members of a container are looked at together."""

EXACT: Final = FLAT - {float}
"""Flat, whatever they are; some floats are no numbers."""

encode_plain: Final = msgspec.msgpack.Encoder().encode


class _Shape(msgspec.Struct, frozen=True, dict=True):
    """The form in which a dataclass or Struct becomes a map: attribute and encoded name of each field, and a Struct's
    tag.

    Attributes:
        defaults: of the fields that have one.
    """

    fields: tuple[tuple[str, str], ...]
    tag: tuple[tuple[str, str | int], ...]
    is_array: bool
    defaults: dict[str, Any]
    is_native: bool  # msgspec writes the same

    @cached_property
    def getters(self) -> list[Callable[[Any], Any]]:
        """The functions that take each field of an object."""
        return [attrgetter(attribute) for attribute, _ in self.fields]


class _Nesting(threading.local):
    """The number of serializers of registered types that call one another, in this thread: they may come back to us."""

    level = 0


class ValueEncoding:
    """The values of one serializer, whose limit on depth holds and to whom users' own code is referred.

    Args:
        with_defaults: whether to write fields that have their default.
        names_enums: whether a member of an Enum that is not registered is its value: for what is read with a type that
            names the Enum.
    """

    def __init__(
        self,
        serializer: "Serializer",
        registry: TypeRegistry,
        *,
        with_defaults: bool = True,
        names_enums: bool = False,
    ) -> None:
        self._with_defaults = with_defaults
        self._names_enums = names_enums
        self._serializer = serializer
        self._registry = registry
        self._shapes: dict[Any, _Shape] = {}
        self._nesting = _Nesting()
        self._decode_raw_list = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
        self._decode_any: Callable[[bytes | memoryview], Any] = msgspec.msgpack.Decoder(ext_hook=self._extension).decode

    # --- writing ------------------------------------------------------------------------------------------------------

    def encode(self, value: Any) -> bytes:
        """The canonical bytes of a value, None included.

        Raises: SerializationError for unknown types, and for what is nested too deeply or contains itself.
        """
        if value.__class__ in SIMPLE and value == value:  # a NaN is not
            try:
                return encode_plain(value)
            except (OverflowError, UnicodeEncodeError):
                pass  # it is walked, which knows what to do
        try:
            try:
                return encode_plain(self._plain(value, self._serializer.max_depth, True))
            except OverflowError:  # somewhere in a flat list is an int beyond 64 bits: look at every member
                return encode_plain(self._plain(value, self._serializer.max_depth, False))
        except UnicodeEncodeError as error:
            raise SerializationError(f"a text in the value has a lone surrogate: {error}") from error
        except RecursionError as error:
            raise SerializationError("the value is nested too deeply, or contains itself") from error

    def _plain(self, value: Any, depth: int, trusting: bool) -> Any:
        """Return what MessagePack can encode in the place of `value`, which stays untouched.

        `depth` containers may still be opened. When `trusting`, ints are taken to fit 64 bits; the encoder objects.
        """
        kind = value.__class__
        if kind in FLAT:
            if kind is float and value != value:  # NaN
                return _NAN
            if kind is int and not INT_MIN <= value <= INT_MAX:
                return msgspec.msgpack.Ext(BIG_INT, value.to_bytes((value.bit_length() + 8) // 8, "big", signed=True))
            return value
        leaf = LEAVES.get(kind)
        if leaf is not None:
            return msgspec.msgpack.Ext(leaf[0], leaf[1](value))
        if depth <= 0:
            raise self._too_deep()
        if kind is list:
            return self._plain_list(value, depth, trusting)
        if kind is dict:
            return self._plain_dict(value, depth, trusting)
        if kind is tuple:
            return msgspec.msgpack.Ext(TUPLE, encode_plain(self._plain_list(value, depth, trusting)))
        if kind is set or kind is frozenset:
            members = sorted(encode_plain(self._plain(each, depth - 1, trusting)) for each in value)
            code = SET if kind is set else FROZENSET
            return msgspec.msgpack.Ext(code, array_header(len(members)) + b"".join(members))
        return self._plain_object(value, depth, trusting)

    def _plain_list(self, value: Any, depth: int, trusting: bool) -> Any:
        if trusting and is_flat(value):
            return value
        together = self._together(value, depth - 1, trusting)
        return [self._plain(each, depth - 1, trusting) for each in value] if together is None else together

    def _together(self, members: Collection[Any], depth: int, trusting: bool) -> Any:
        """The members of a container, where they need not be looked at one by one; else None.

        Callers look at each themselves: a call more for each level would let Python give up earlier.
        """
        if len(members) < MANY or depth <= 0:
            return None
        if not self._with_defaults:
            return self._columns(members, depth, trusting)
        return members if trusting and self._are_native(members, depth) else None

    def _are_native(self, members: Collection[Any], depth: int) -> bool:
        """Whether msgspec itself writes just what `_plain` would make of these, dataclasses among them.

        They are looked at together, field by field, with nothing made or run for each: a tenth of the time.
        """
        kinds = set(map(type, members))
        if kinds <= FLAT:
            return float not in kinds or is_flat(members)
        if len(kinds) > 1 or depth <= 0:
            return False
        (kind,) = kinds
        if kind is list:
            return self._are_native([*chain.from_iterable(members)], depth - 1)
        if not is_record(kind) or self._registry.writer_of(kind) is not None:
            return False
        shape = self._shape_of(kind)
        return shape.is_native and all(
            set(map(type, map(get, members))) <= EXACT or self._are_native([*map(get, members)], depth - 1)
            for get in shape.getters
        )

    def _columns(self, members: Collection[Any], depth: int, trusting: bool) -> dict[str, Any] | None:
        """Records of one class to be compared: each field of all, without those that have their default everywhere.

        None for other members. What it is must follow from the members alone, and not from what is quicker: members of
        the cluster may have another field.
        """
        kinds = set(map(type, members))
        kind = kinds.pop()
        if kinds or not is_record(kind) or self._registry.writer_of(kind) is not None:
            return None
        shape = self._shape_of(kind)
        columns = dict[str, Any]()
        for (attribute, name), get in zip(shape.fields, shape.getters, strict=True):
            column = [*map(get, members)]
            default = shape.defaults.get(attribute, shape)
            if {type(default)} != set(map(type, column)) or column.count(default) < len(column):
                columns[name] = self._plain_list(column, depth, trusting)
        return columns

    def _plain_dict(self, value: dict[Any, Any], depth: int, trusting: bool) -> Any:
        if trusting and is_flat(value):
            if is_flat(value.values()):
                return value
            together = self._together(value.values(), depth - 1, trusting)
            if together is None:
                return {key: self._plain(each, depth - 1, trusting) for key, each in value.items()}
            return value if self._with_defaults else [[*value], together]
        parts = [map_header(len(value))]  # written by hand: an extension cannot be the key of a Python dict
        for key, each in value.items():
            if is_record(key.__class__) and self._registry.writer_of(key.__class__) is None:
                raise SerializationError(f"register {type_name(key.__class__)} to use it as the key of a dict")
            parts.append(encode_plain(self._plain(key, depth - 1, trusting)))
            parts.append(encode_plain(self._plain(each, depth - 1, trusting)))
        return msgspec.Raw(b"".join(parts))

    def _plain_object(self, value: Any, depth: int, trusting: bool) -> Any:
        kind = value.__class__
        registration = self._registry.writer_of(kind)
        if registration is None:
            if is_record(kind):
                return self._plain_record(value, depth, trusting)
            if self._names_enums and isinstance(value, enum.Enum) and _has_plain_values(kind):
                member_name(value)  # refuses a combination of flags, which could not be read
                return value.value
            if (leaf := LEAVES.get(unfrozen(kind))) is not None:
                return msgspec.msgpack.Ext(leaf[0], leaf[1](value))
            raise SerializationError(_refusal(value))
        body: Any
        if registration.serializer is not None or is_serializable(kind):
            writer = Buffer.allocate(64)
            self._nesting.level += 1
            try:
                if self._nesting.level > self._serializer.max_depth:
                    raise self._too_deep()
                if registration.serializer is not None:
                    registration.serializer.write(value, writer, self._serializer)
                else:
                    value.write_object(writer, self._serializer)
            finally:
                self._nesting.level -= 1
            body = bytes(writer.flip())
        elif isinstance(value, enum.Enum):
            body = member_name(value)
        else:
            body = self._plain_record(value, depth - 1, trusting)
        return msgspec.msgpack.Ext(REGISTERED, encode_plain([registration.wire_id, body]))

    def _plain_record(self, value: Any, depth: int, trusting: bool) -> Any:
        shape = self._shape_of(value.__class__)
        if depth <= 0:
            raise self._too_deep()
        plain: dict[str, Any] = dict(shape.tag)
        for attribute, name in shape.fields:
            member = getattr(value, attribute)
            if member is msgspec.UNSET or (not self._with_defaults and _is_default(shape, attribute, member)):
                continue
            plain[name] = self._plain(member, depth - 1, trusting)
        return list(plain.values()) if shape.is_array and self._with_defaults else plain

    def _shape_of(self, kind: Any) -> _Shape:
        shape = self._shapes.get(kind)
        if shape is None:
            self._meet(kind)
            shape = self._shapes[kind] = _shape(kind, {} if self._with_defaults else _defaults(kind))
        return shape

    def _meet(self, kind: Any) -> None:
        """Called with each class of records before the first of them is written."""

    def _too_deep(self) -> SerializationError:
        return SerializationError(
            f"a value nested deeper than {self._serializer.max_depth}, or one that contains itself"
        )

    # --- writing again ------------------------------------------------------------------------------------------------

    def keep_unknown(self, value: Any, data: bytes, read: Any, stored: bytes) -> bytes:
        """Add to `data`, the bytes of `value`, the fields that records have in `stored`, and lost when that was `read`.

        Such a field stays with the record in the same place, if that is of the same class. It is never decoded.
        """
        kind = value.__class__
        if kind is not read.__class__ or data == stored or not self._has_members(kind):
            return data
        body = self._body(data)
        was = self._body(stored)
        if _is_map(body) and _is_map(was):
            members = self._keep_in_map(value, self._pairs(body), read, self._pairs(was))
            body = map_header(len(members)) + b"".join(chain.from_iterable(members.items()))
        elif _is_array(body) and _is_array(was):
            keep = self._keep_in_row if is_record(kind) else self._keep_in_list
            parts = keep(value, self._parts(body), read, self._parts(was))
            body = array_header(len(parts)) + b"".join(parts)
        start, _, code = extension_of(data)
        if code == REGISTERED:
            body = array_header(2) + self._parts(data[start:])[0] + body
        return encode_plain(msgspec.msgpack.Ext(code, body)) if start else body

    def _has_members(self, kind: Any) -> bool:
        """Whether its objects are written member by member, and in an order that is theirs."""
        registration = self._registry.writer_of(kind)
        if registration is not None and (registration.serializer is not None or is_serializable(kind)):
            return False
        return kind in (list, tuple, dict) or is_record(kind)

    def _body(self, data: bytes) -> bytes:
        """The array or map within a tuple, or a registered record; of others, the bytes themselves."""
        start, _, code = extension_of(data)
        return data[start:] if code == TUPLE else self._parts(data[start:])[1] if code == REGISTERED else data

    def _parts(self, array: bytes) -> list[bytes]:
        return [*map(bytes, self._decode_raw_list(array))]

    def _pairs(self, data: bytes) -> dict[bytes, bytes]:
        parts = self._parts(_as_array(data))
        return dict(zip(parts[::2], parts[1::2], strict=True))

    def _keep_in_map(
        self, value: Any, now: dict[bytes, bytes], read: Any, was: dict[bytes, bytes]
    ) -> dict[bytes, bytes]:
        if value.__class__ is dict:
            known = {name: (value[key], read[key]) for name, key in zip(now, value, strict=False) if key in read}
        else:
            fields = self._shape_of(value.__class__).fields
            known = {encode_plain(name): (getattr(value, each), getattr(read, each)) for each, name in fields}
            now |= {name: part for name, part in was.items() if name not in known and name not in now}
        for name in known.keys() & now.keys() & was.keys():
            now[name] = self.keep_unknown(known[name][0], now[name], known[name][1], was[name])
        return now

    def _keep_in_row(self, value: Any, now: list[bytes], read: Any, was: list[bytes]) -> list[bytes]:
        """Keep them in a Struct that is `array_like`: what is unknown stands at its end."""
        shape = self._shape_of(value.__class__)
        for place, get in zip(range(len(shape.tag), min(len(now), len(was))), shape.getters, strict=False):
            now[place] = self.keep_unknown(get(value), now[place], get(read), was[place])
        return now + was[len(now) :]

    def _keep_in_list(self, value: Any, now: list[bytes], read: Any, was: list[bytes]) -> list[bytes]:
        """A member that has not changed is found wherever it is now. One that has is known by its position, unless the
        list is shorter than it was: then it might get what belonged to another."""
        if len(read) != len(was) or is_flat(read):
            return now
        places: dict[bytes, list[int]] = {}
        for place in reversed(range(len(read))):
            places.setdefault(self.encode(read[place]), []).append(place)
        origins = [places[part].pop() if places.get(part) else None for part in now]
        changed = {*chain.from_iterable(places.values())} if len(now) >= len(was) else set()
        for place, found in enumerate(origins):
            origin = place if found is None and place in changed else found
            if origin is not None:
                now[place] = self.keep_unknown(value[place], now[place], read[origin], was[origin])
        return now

    # --- writing later ------------------------------------------------------------------------------------------------

    def copied(self, members: Any) -> Any:
        """A dict or list of its own as something to be encoded later, when what it holds may have changed; or None.

        That is quick for what never changes itself, and for records whose fields are annotated as that. Others are
        to be encoded at once.
        """
        values = members.values() if members.__class__ is dict else members
        if members.__class__ is dict and not is_flat(members):
            return None
        if is_flat(values):
            return members
        kinds = set(map(type, values))
        kind = kinds.pop()
        if kinds or not is_record(kind) or self._registry.writer_of(kind) is not None:
            return None
        copy = _row_of(kind)
        if copy is None:
            return None
        try:
            rows = msgspec.convert([*values], copy, from_attributes=True)
        except msgspec.ValidationError:  # one lacks an attribute
            return None
        return dict(zip(members, rows, strict=True)) if members.__class__ is dict else rows

    def encode_copied(self, members: Any) -> bytes:
        """Encode what `copied` returned, as it was then. Raises SerializationError as `encode`, and for a field that
        can change although it is annotated as what cannot."""
        values = [*members.values()] if members.__class__ is dict else members
        kind = values[0].__class__
        if kind not in FLAT:
            kinds = set[Any]()
            for get in self._shape_of(kind).getters:
                kinds.update(map(type, map(get, values)))
            if kinds <= EXACT:
                try:
                    return encode_plain(members)
                except (OverflowError, UnicodeEncodeError):
                    pass
            if changing := next((each for each in kinds if each.__hash__ is None), None):
                raise SerializationError(
                    f"a field of {type_name(kind)} holds a {type_name(changing)}, and is annotated as something else"
                )
        return self.encode(members)

    # --- reading ------------------------------------------------------------------------------------------------------

    def decode(self, data: bytes | bytearray | memoryview) -> Any:
        """The value `data` encodes, as the built-in or registered type it was. Raises: DecodeError."""
        if data.__class__ is not bytes:
            data = _as_bytes(data)
        if data and data[0] in CONTAINER_HEADS and is_deeper(data, self._serializer.max_depth):
            raise DecodeError(f"a value nested deeper than {self._serializer.max_depth}")
        return self.decode_trusted(data)

    def decode_trusted(self, data: bytes) -> Any:
        """Decode as `decode` does, bytes that are known not to be nested too deeply."""
        try:
            return self._decode_any(data)
        except DecodeError:
            raise
        except Exception as error:  # registered types run code of their own, which may raise anything on bad bytes
            if is_of_signal_handler(error):
                raise
            raise DecodeError(f"{len(data)} bytes are not a value: {error}") from error

    def decode_in_steps(self, data: bytes, kind: Any, count: int) -> Any:
        """Decode as `decode_trusted` and `convert` do, a `dict[..., ...]` or `list[...]`: `count` members at a time.

        A dict is parted as a list of its keys and values. No other thread runs until it is, and as a dict that would
        take three times as long.
        """
        is_dict = get_origin(kind) is dict
        try:
            left = iter(self._decode_raw_list(_as_array(data) if is_dict else data))
        except Exception:  # it is something else, and the type may yet take that
            return self.convert(self.decode_trusted(data), kind)
        of_members = [list[each] for each in get_args(kind)]  # type: ignore[valid-type]  # of keys, of values
        found = dict[Any, Any]()
        values = list[Any]()
        while some := [*islice(left, 2 * count if is_dict else count)]:
            if is_dict:
                keys = self._decode_members(some[::2], of_members[0])
                found.update(zip(keys, self._decode_members(some[1::2], of_members[1]), strict=True))
            else:
                values += self._decode_members(some, of_members[0])
        return found if is_dict else values

    def _decode_members(self, members: list[msgspec.Raw], kind: Any) -> Any:
        return self.convert(self.decode_trusted(array_header(len(members)) + b"".join(members)), kind)

    def convert(self, value: Any, kind: Any) -> Any:
        """A decoded value as `kind`. Raises: DecodeError if it does not fit."""
        try:
            if isinstance(kind, type) and isinstance(value, kind) and not isinstance(value, int):
                return value
            return msgspec.convert(value, kind, builtin_types=_BUILT_IN_TYPES, dec_hook=_as_instance)
        except Exception as error:
            if not isinstance(error, msgspec.ValidationError) and is_of_signal_handler(error):  # which is slow
                raise
            # msgspec makes Enums from values but does not take members, so it gets those.
            try:
                lowered = _lowered(value)
                return msgspec.convert(lowered, kind, builtin_types=_BUILT_IN_TYPES, dec_hook=_as_instance)
            except Exception as again:
                if is_of_signal_handler(again):
                    raise
                raise DecodeError(f"the value is not {type_name(kind)}: {error}") from error

    def _extension(self, code: int, data: memoryview) -> Any:
        if code == TUPLE:
            return tuple(_array(self._decode_any(data)))
        if code == SET:
            return set(_array(self._decode_any(data)))
        if code == FROZENSET:
            return frozenset(_array(self._decode_any(data)))
        if code == REGISTERED:
            return self._decode_registered(*_array(self._decode_any(data)))
        read = LEAF_READERS.get(code)
        if read is None:
            raise DecodeError(f"unknown extension {code}")
        return read(bytes(data))

    def _decode_registered(self, wire_id: int | str, body: Any) -> Any:
        registration = self._registry.by_id(wire_id)
        if registration is None:
            raise DecodeError(f"no type is registered as {wire_id!r}; register the same types in every process")
        kind = registration.kind
        if body.__class__ is bytes:
            return self._read_registered(registration, body)
        if issubclass(kind, enum.Enum):
            return member_named(kind, body)
        if not is_record(kind):
            raise DecodeError(f"{type_name(kind)} wants bytes, not {body.__class__.__name__}")
        return self.convert(body, kind)

    def _read_registered(self, registration: Registration, body: bytes) -> Any:
        kind = registration.kind
        reader = Buffer.wrap(body)
        self._nesting.level += 1
        try:
            if self._nesting.level > self._serializer.max_depth:
                raise DecodeError(f"a value nested deeper than {self._serializer.max_depth}")
            if registration.serializer is not None:
                value = registration.serializer.read(kind, reader, self._serializer)
            elif is_serializable(kind):
                value = kind()
                value.read_object(reader, self._serializer)
            else:
                raise DecodeError(f"{type_name(kind)} has no serializer that reads bytes")
        finally:
            self._nesting.level -= 1
        if reader.remaining:
            raise DecodeError(f"{reader.remaining} bytes too many for {type_name(kind)}")
        return value


def _as_bytes(data: Any) -> bytes:
    """Return `bytes(data)`, without allocating the zero bytes that it would make of a number.

    A client can put a number into the log in the place of a command's arguments, and a MemoryError would halt every
    member. The error here is the one that decoding those zero bytes gives, so all releases have the same result.

    Raises:
        DecodeError: `data` is a number of bytes that cannot be a value.
    """
    if data.__class__ is int and 1 < data <= sys.maxsize - sys.getsizeof(b""):
        raise DecodeError(f"{data} bytes are not a value: MessagePack data is malformed: trailing characters (byte 1)")
    return bytes(data)


def _as_array(data: bytes) -> bytes:
    """Turn a MessagePack map into the array of its keys and values. Raises ValueError for what is no map."""
    if not _is_map(data):
        raise ValueError("it is no map")
    size = {0xDE: 3, 0xDF: 5}.get(data[0], 1)
    count = data[0] & 0x0F if size == 1 else int.from_bytes(data[1:size], "big")
    return array_header(2 * count) + data[size:]


def _is_map(data: bytes) -> bool:
    return data[0] & 0xF0 == 0x80 or data[0] in (0xDE, 0xDF)


def _is_array(data: bytes) -> bool:
    return data[0] & 0xF0 == 0x90 or data[0] in (0xDC, 0xDD)


class ReadyBytes:
    """The bytes of a value, which a `StoredEncoding` takes as they are."""

    __slots__ = ("data",)

    def __init__(self, data: bytes) -> None:
        self.data = data


class StoredEncoding(ValueEncoding):
    """Encodes what a handle stores, to be read as `type`. Warns of each class once whose objects come back as less."""

    def __init__(self, serializer: "Serializer", registry: TypeRegistry, type: Any) -> None:
        super().__init__(serializer, registry)
        self._type = type
        self._named = _records_in(type)

    def encode(self, value: Any) -> bytes:
        return value.data if value.__class__ is ReadyBytes else ValueEncoding.encode(self, value)

    def _meet(self, kind: Any) -> None:
        if self._named is None or kind in self._named or self._registry.writer_of(kind) is not None:
            return
        base = next((each for each in kind.__mro__ if each in self._named), dict)
        _log.warning(
            "objects of %s are stored where %s is read, and come back as %s: register the class with the serializer, "
            "or name it as type argument of the handle",
            type_name(kind),
            type_name(self._type),
            type_name(base),
        )


def _records_in(type: Any) -> set[Any] | None:
    """Find the dataclasses and Structs that a type names, also in their fields; None: that cannot be known."""
    found = set[Any]()
    left = [type]
    while left:
        each = left.pop()
        kind = get_origin(each) or each
        if kind is Literal:
            continue
        left += get_args(each)
        if isinstance(kind, str | ForwardRef):
            return None
        if isinstance(kind, builtins.type) and is_record(kind) and kind not in found:
            found.add(kind)
            try:
                left += get_type_hints(kind).values()
            except Exception:  # of a class within a function, say
                return None
    return found


class EncodingWithoutDefaults(ValueEncoding):
    """Leaves out the fields that have their default, and is decoded as any other.

    So members of a cluster write the same while the class of some has a field more.
    """

    def __init__(self, serializer: "Serializer", registry: TypeRegistry) -> None:
        super().__init__(serializer, registry, with_defaults=False, names_enums=True)

    def _together(self, members: Collection[Any], depth: int, trusting: bool) -> None:
        """Look at each, because what is compared in columns cannot be decoded."""

    def _plain_record(self, value: Any, depth: int, trusting: bool) -> Any:
        shape = self._shape_of(value.__class__)
        if depth <= 0 or not shape.is_array:
            return super()._plain_record(value, depth, trusting)
        fields = (self._plain(getattr(value, attribute), depth - 1, trusting) for attribute, _ in shape.fields)
        return [*dict(shape.tag).values(), *fields]


def _refusal(value: Any) -> str:
    kind = value.__class__
    if isinstance(value, enum.Enum):
        return f"{value!r}: register {type_name(kind)} to use its members as values"
    if is_serializable(kind):
        return f"{type_name(kind)} writes itself, but must be registered to be read again"
    base = next((each for each in kind.__mro__[1:] if each in CORE_TYPES), None)
    if base is not None:
        return f"a {type_name(kind)} would come back as {base.__name__}: convert it, or register it with a serializer"
    return f"a {type_name(kind)} cannot be a value; allowed are {_VALUE_TYPES}"


@lru_cache(maxsize=1024)
def _has_plain_values(kind: type[enum.Enum]) -> bool:
    """Whether each member can be found by its value in MessagePack: all are texts, or all numbers of 64 bits."""
    values = [member.value for member in kind]
    return all(type(each) is str for each in values) or all(
        type(each) is int and INT_MIN <= each <= INT_MAX for each in values
    )


def _is_default(shape: _Shape, attribute: str, member: Any) -> bool:
    default = shape.defaults.get(attribute, shape)
    return default.__class__ is member.__class__ and bool(default == member)


def _defaults(kind: Any) -> dict[str, Any]:
    """The defaults of its fields; of a factory, what it makes now."""
    found: Any = msgspec.structs.fields(kind) if issubclass(kind, msgspec.Struct) else dataclasses.fields(kind)
    defaults: dict[str, Any] = {}
    for each in found:
        if not _is_missing(each.default):
            defaults[each.name] = each.default
        elif not _is_missing(each.default_factory):
            defaults[each.name] = each.default_factory()
    return defaults


def _is_missing(default: Any) -> bool:
    return default is msgspec.NODEFAULT or default is dataclasses.MISSING


def _shape(kind: Any, defaults: dict[str, Any]) -> _Shape:
    if not issubclass(kind, msgspec.Struct):
        is_native = not issubclass(kind, (*SIMPLE, list, tuple, dict, set, frozenset))
        return _Shape(
            tuple((each.name, each.name) for each in dataclasses.fields(kind)), (), False, defaults, is_native
        )
    fields = tuple((each.name, each.encode_name) for each in msgspec.structs.fields(kind))
    config = kind.__struct_config__
    tag = () if config.tag is None else ((str(config.tag_field), config.tag),)
    is_native = not (tag or config.array_like or config.omit_defaults)
    return _Shape(fields, tag, config.array_like, defaults, is_native)


@lru_cache(maxsize=1024)
def _row_of(kind: Any) -> Any:
    """list[...] of a Struct with the same fields, into which many objects are copied together; None for a class with a
    field that may change, or that msgspec writes otherwise."""
    shape = _shape(kind, {})
    if not shape.is_native or any(attribute != name for attribute, name in shape.fields):
        return None
    try:
        hints = get_type_hints(kind)
    except Exception:  # of a class within a function, say
        return None
    if not shape.fields or not all(_never_changes(hints.get(name)) for name, _ in shape.fields):
        return None
    row = msgspec.defstruct(kind.__name__, [(name, Any) for name, _ in shape.fields], gc=False)
    return list[row]  # type: ignore[valid-type]  # made now


def _never_changes(kind: Any) -> bool:
    """Whether what is annotated so can only be replaced."""
    origin = get_origin(kind)
    if origin is Annotated:
        return _never_changes(get_args(kind)[0])
    if origin in (Union, UnionType):
        return all(map(_never_changes, get_args(kind)))
    is_enum = isinstance(kind, type) and issubclass(kind, enum.Enum)
    return is_enum or origin is Literal or kind in FLAT or kind in LEAVES


def _array(value: Any) -> Any:
    if value.__class__ is not list:
        raise DecodeError("an extension holds no array")
    return value


def _as_instance(kind: Any, value: Any) -> Any:
    if not isinstance(value, kind):
        raise TypeError(f"expected {type_name(kind)}, got {type_name(value.__class__)}")
    return value


def _lowered(value: Any) -> Any:
    """`value` with Enum members replaced by their values."""
    if isinstance(value, enum.Enum):
        return value.value
    if value.__class__ in (list, tuple, set, frozenset):
        return value.__class__(map(_lowered, value))
    if value.__class__ is dict:
        return {_lowered(key): _lowered(each) for key, each in value.items()}
    return value
