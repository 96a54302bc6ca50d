"""Encodes values as MessagePack, and decodes them.

An unregistered dataclass or Struct is encoded as a plain map, so the reader must supply its type to get the class back.
Dicts keep their order, so the same items in a different order are a different value. All NaNs have the same encoding,
but 0.0 and -0.0 have different encodings.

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
"""The minimum number of items for which a container is inspected in bulk rather than item by item."""

EXACT: Final = FLAT - {float}
"""The scalar types that never need conversion before encoding. `float` is excluded because NaN must be normalized."""

encode_plain: Final = msgspec.msgpack.Encoder().encode


class _Shape(msgspec.Struct, frozen=True, dict=True):
    """Describes how a dataclass or Struct is encoded.

    Attributes:
        fields: The attribute name and the encoded name of each field.
        tag: The name and value of a tagged Struct's tag field, or an empty tuple.
        is_array: Whether the record is encoded as an array instead of a map.
        defaults: The default values, by attribute name, of the fields that have a default.
        is_native: Whether msgspec's own encoding of the record is identical to Copycat's.
    """

    fields: tuple[tuple[str, str], ...]
    tag: tuple[tuple[str, str | int], ...]
    is_array: bool
    defaults: dict[str, Any]
    is_native: bool

    @cached_property
    def getters(self) -> list[Callable[[Any], Any]]:
        """An attribute getter for each field, in field order."""
        return [attrgetter(attribute) for attribute, _ in self.fields]


class _Nesting(threading.local):
    """The per-thread recursion depth of custom serializers, which may call the encoding again for nested objects."""

    level = 0


class ValueEncoding:
    """Encodes and decodes values for a `Serializer`.

    Args:
        serializer: The serializer whose `max_depth` applies, and which is passed to custom serializers.
        registry: The registered types.
        with_defaults: Whether to write fields that have their default value.
        enums_by_value: Whether to encode a member of an unregistered Enum as its value. The reader must then decode the
            data with a type that includes the Enum.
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
        """Return the canonical encoding of a value, which may be None.

        Raises:
            SerializationError: If the value has an unsupported type, is nested too deeply, or contains itself.
        """
        if value.__class__ in SIMPLE and value == value:  # excludes NaN
            try:
                return encode_plain(value)
            except (OverflowError, UnicodeEncodeError):
                pass  # the general path below handles these cases
        try:
            try:
                return encode_plain(self._plain(value, self._serializer.max_depth, True))
            except OverflowError:  # a container has an int over 64 bits, so inspect every item
                return encode_plain(self._plain(value, self._serializer.max_depth, False))
        except UnicodeEncodeError as error:
            raise SerializationError(f"a text in the value has a lone surrogate: {error}") from error
        except RecursionError as error:
            raise SerializationError("the value is nested too deeply, or contains itself") from error

    def _plain(self, value: Any, depth: int, trusting: bool) -> Any:
        """Convert `value` to an object that msgspec can encode directly, without modifying `value`.

        Args:
            value: The value to convert.
            depth: The number of further levels of nesting that are allowed.
            use_fast_path: Whether to assume that the ints in a container fit in 64 bits. If an int does not, msgspec
                raises OverflowError later.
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
        """Convert the items of a large container in bulk, or return None if they must be converted individually.

        The caller does the individual conversion, because an extra stack frame per level of nesting would reach
        Python's recursion limit sooner.
        """
        if len(members) < MANY or depth <= 0:
            return None
        if not self._with_defaults:
            return self._columns(members, depth, trusting)
        return members if trusting and self._are_native(members, depth) else None

    def _are_native(self, members: Collection[Any], depth: int) -> bool:
        """Return whether msgspec can encode all `members` directly, with the same result as converting them first.

        Dataclasses and Structs are checked in bulk, one field at a time, without running Python code for each item.
        That takes a tenth of the time.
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
        """Convert records of a single class to one list per field, for comparing the states of cluster members.

        A field is omitted if it has its default value in every record. The result must depend only on the records'
        values, never on which path is faster, because other cluster members may run a version of the class with another
        field.

        Returns:
            The lists by field name, or None if the items are not unregistered records of a single class.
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
        parts = [map_header(len(value))]  # encoded directly, because an Ext cannot be a dict key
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
        """A hook that is called once for each dataclass or Struct class, before its first instance is encoded."""

    def _too_deep(self) -> SerializationError:
        return SerializationError(
            f"a value nested deeper than {self._serializer.max_depth}, or one that contains itself"
        )

    # --- preserving unknown fields ------------------------------------------------------------------------------------

    def keep_unknown(self, value: Any, data: bytes, read: Any, stored: bytes) -> bytes:
        """Return the encoding of a modified value, with the stored fields that this program's classes lack added back.

        An unknown field is copied, without being decoded, to the record at the same location in the new value, provided
        that the record has the same class.

        Args:
            value: The new value.
            data: The encoding of `value`.
            old_value: The result of decoding `stored`, which lacks the unknown fields.
            stored: The encoding of the previous value.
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
        """Return whether a class is a list, tuple, dict or record that is encoded item by item, in order."""
        registration = self._registry.writer_of(kind)
        if registration is not None and (registration.serializer is not None or is_serializable(kind)):
            return False
        return kind in (list, tuple, dict) or is_record(kind)

    def _body(self, data: bytes) -> bytes:
        """Return the array or map inside an encoded tuple or registered record. Return other data unchanged."""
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
        """Preserve the unknown fields of an `array_like` Struct, which are at the end of its encoded array."""
        shape = self._shape_of(value.__class__)
        for place, get in zip(range(len(shape.tag), min(len(now), len(was))), shape.getters, strict=False):
            now[place] = self.keep_unknown(get(value), now[place], get(read), was[place])
        return now + was[len(now) :]

    def _keep_in_list(self, value: Any, now: list[bytes], read: Any, was: list[bytes]) -> list[bytes]:
        """Preserve the unknown fields of a list's items, by matching each new item with a stored item.

        An unchanged item is matched by value, even if it has moved. A changed item is matched by position, unless the
        list has become shorter, because the item might then receive the fields of a different item.
        """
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

    # --- deferred encoding --------------------------------------------------------------------------------------------

    def copied(self, members: Any) -> Any:
        """Copy the items of a dict or list, so that they can be encoded later even if the originals change.

        Only immutable values, and records whose fields are annotated as immutable, can be copied quickly. The caller
        must own the container, because it may be returned without being copied.

        Returns:
            The copy, or None if the items must be encoded immediately.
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
        except msgspec.ValidationError:  # a record lacks an attribute
            return None
        return dict(zip(members, rows, strict=True)) if members.__class__ is dict else rows

    def encode_copied(self, members: Any) -> bytes:
        """Encode the items that `copy_for_encoding` returned.

        Raises:
            SerializationError: If `encode` would refuse the items, or a field that is annotated as immutable contains a
                mutable object.
        """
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
        """Decode `data` to the built-in or registered type that it was encoded from.

        Raises:
            DecodeError: If `data` is not a valid encoding, or is nested too deeply.
        """
        if data.__class__ is not bytes:
            data = _as_bytes(data)
        if data and data[0] in CONTAINER_HEADS and is_deeper(data, self._serializer.max_depth):
            raise DecodeError(f"a value nested deeper than {self._serializer.max_depth}")
        return self.decode_trusted(data)

    def decode_trusted(self, data: bytes) -> Any:
        """Like `decode`, but skip the check of nesting depth."""
        try:
            return self._decode_any(data)
        except DecodeError:
            raise
        except Exception as error:  # custom serializers may raise any exception on invalid bytes
            if is_of_signal_handler(error):
                raise
            raise DecodeError(f"{len(data)} bytes are not a value: {error}") from error

    def decode_in_steps(self, data: bytes, kind: Any, count: int) -> Any:
        """Decode a large dict or list as `target_type`, `count` items at a time, so that other threads can run.

        The result is the same as that of `decode_trusted` followed by `convert`. A dict is first split into a flat list
        of encoded keys and values. No other thread runs during the split, which would take three times as long if it
        built a dict.
        """
        is_dict = get_origin(kind) is dict
        try:
            left = iter(self._decode_raw_list(_as_array(data) if is_dict else data))
        except Exception:  # not a map or array, but it may still convert to the type
            return self.convert(self.decode_trusted(data), kind)
        of_members = [list[each] for each in get_args(kind)]  # type: ignore[valid-type]  # keys, then values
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
        """Convert a decoded value to `target_type`.

        Raises:
            DecodeError: If the value does not match the type.
        """
        try:
            if isinstance(kind, type) and isinstance(value, kind) and not isinstance(value, int):
                return value
            return msgspec.convert(value, kind, builtin_types=_BUILT_IN_TYPES, dec_hook=_as_instance)
        except Exception as error:
            if not isinstance(error, msgspec.ValidationError) and is_of_signal_handler(error):  # this check is slow
                raise
            # msgspec converts values to Enum members but rejects the members themselves, so retry with their values.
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
    """Return `bytes(data)`, but refuse an int instead of allocating that many zero bytes.

    A client can put an int into the log in place of a command's arguments, and a MemoryError would halt every member.
    The error message is the same as decoding those zero bytes would produce, so all releases return the same result.

    Raises:
        DecodeError: If `data` is an int, and that many zero bytes would not be a valid value.
    """
    if data.__class__ is int and 1 < data <= sys.maxsize - sys.getsizeof(b""):
        raise DecodeError(f"{data} bytes are not a value: MessagePack data is malformed: trailing characters (byte 1)")
    return bytes(data)


def _as_array(data: bytes) -> bytes:
    """Convert an encoded MessagePack map to an encoded array of alternating keys and values.

    Raises:
        ValueError: If `data` is not a map.
    """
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
    """A value that is already encoded, which `StoredEncoding` passes through unchanged."""

    __slots__ = ("data",)

    def __init__(self, data: bytes) -> None:
        self.data = data


class StoredEncoding(ValueEncoding):
    """Encodes the values that a handle stores, and warns about classes that would be lost when they are read as `type`.

    One warning is logged for each class whose objects would be decoded as a base class or a dict.
    """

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
    """Return the dataclasses and Structs that appear in a type annotation, including in their fields.

    Return None if an annotation cannot be resolved.
    """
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
            except Exception:  # for example, the class is local to a function
                return None
    return found


class EncodingWithoutDefaults(ValueEncoding):
    """An encoding that omits fields that have their default value, and can be decoded normally.

    All cluster members then write the same bytes, even if some run a version of a class with an additional field.
    """

    def __init__(self, serializer: "Serializer", registry: TypeRegistry) -> None:
        super().__init__(serializer, registry, with_defaults=False, names_enums=True)

    def _together(self, members: Collection[Any], depth: int, trusting: bool) -> None:
        """Disable bulk conversion, because its column-wise output cannot be decoded."""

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
    """Return whether the values of an Enum are all strings, or all ints that fit in 64 bits."""
    values = [member.value for member in kind]
    return all(type(each) is str for each in values) or all(
        type(each) is int and INT_MIN <= each <= INT_MAX for each in values
    )


def _is_default(shape: _Shape, attribute: str, member: Any) -> bool:
    default = shape.defaults.get(attribute, shape)
    return default.__class__ is member.__class__ and bool(default == member)


def _defaults(kind: Any) -> dict[str, Any]:
    """Return the default values of a dataclass's or Struct's fields, calling default factories where needed."""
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
    """Return a type `list[S]` for copying records of a class in bulk, where S is a new Struct with the same fields.

    Return None if the class has a field that may be mutable, or if msgspec would encode it differently from Copycat.
    """
    shape = _shape(kind, {})
    if not shape.is_native or any(attribute != name for attribute, name in shape.fields):
        return None
    try:
        hints = get_type_hints(kind)
    except Exception:  # for example, the class is local to a function
        return None
    if not shape.fields or not all(_never_changes(hints.get(name)) for name, _ in shape.fields):
        return None
    row = msgspec.defstruct(kind.__name__, [(name, Any) for name, _ in shape.fields], gc=False)
    return list[row]  # type: ignore[valid-type]  # the Struct is created at run time


def _never_changes(kind: Any) -> bool:
    """Return whether a type annotation allows only immutable scalars and Enum members."""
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
    """Return `value` with every Enum member in it replaced by that member's value."""
    if isinstance(value, enum.Enum):
        return value.value
    if value.__class__ in (list, tuple, set, frozenset):
        return value.__class__(map(_lowered, value))
    if value.__class__ is dict:
        return {_lowered(key): _lowered(each) for key, each in value.items()}
    return value
