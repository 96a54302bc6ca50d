"""Users' keys and values as bytes, and back.

The servers of the shipped resources never decode what users store: they compare and keep bytes. So two keys must be
equal exactly when their bytes are. Plain MessagePack does not do that, because it writes a list, a tuple and a set
alike. Hence there are two encodings, both of version ENCODING_VERSION: keys have one of their own (`keys`), and values
are MessagePack (`values`) with extensions (`msgpack`). Nothing is ever pickled, and decoding imports nothing.

Source: protocol §7.1; Serializer of Copycat (Aug 2015), with MessagePack for its own formats.
"""

import sys
from collections.abc import Callable, Generator, Iterator
from copy import copy
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial, wraps
from itertools import islice
from types import NoneType, UnionType
from typing import Any, Final, TypeGuard, TypeVar, Union, cast, get_args, get_origin, overload
from uuid import UUID

import msgspec

from copycat.errors import DecodeError, RegistrationError, SerializationError, TooLargeError
from copycat.io import keys
from copycat.io.buffer import Buffer, BufferReader, BufferUnderflow, BufferWriter
from copycat.io.msgpack import (
    FLAT,
    READABLE_DEPTH_MAX,
    SIMPLE,
    TUPLE,
    UNREADABLE,
    array_header,
    extension_of,
    is_deeper,
    map_header,
)
from copycat.io.registry import (
    RESERVED_IDS,
    CopycatSerializable,
    Resolver,
    TypeRegistry,
    TypeSerializer,
    is_record,
    type_name,
)
from copycat.io.resolvers import PrimitiveTypeResolver, StdlibTypeResolver
from copycat.io.sizes import PlainSize, ValueSize, encode_within, may_exceed
from copycat.io.values import EncodingWithoutDefaults, ReadyBytes, StoredEncoding, ValueEncoding, encode_plain

__all__ = [
    "ENCODING_VERSION",
    "CopycatSerializable",
    "Resolver",
    "Serializer",
    "TypeSerializer",
    "decode_key",
    "decode_value",
    "encode_key",
    "encode_value",
]

ENCODING_VERSION: Final = 1
VALUE_SIZE_BYTES_MAX: Final = 1024 * 1024
VALUE_DEPTH_MAX: Final = 64
HEAD_BYTES_MAX: Final = 5  # before the bytes of text or bytes

_SAME: Final = (
    str, int, bytes, float, bool, dict, list, tuple, set, frozenset, datetime, date, time, timedelta, Decimal, UUID,
)  # fmt: skip
"""An object of just this class is decoded as one, whatever it holds."""

STEP_COUNT: Final = 64
STEP_COUNT_MAX: Final = 4096
STEP_BYTES: Final = 256 << 10
"""Of an attribute that is encoded in steps: with how many members it begins, and how many and large they become.
States that are compared depend on these."""

COPY_COUNT_MAX: Final = 1024
"""The same of a step for a snapshot."""

MADE_MAX: Final = 1000  # for programs that make types all the time

T = TypeVar("T")
W = TypeVar("W", bound=BufferWriter)


def once_for_each_type(make: Callable[["Serializer", Any], T]) -> Callable[["Serializer", Any], T]:
    """Makes a method answer with what it made for that type before: many handles then share it."""

    @wraps(make)
    def find(serializer: "Serializer", type: Any) -> T:
        made = serializer._made
        try:
            found: T | None = made.get((make, type))
        except TypeError:  # it cannot be looked up, as with a list in an Annotated
            return make(serializer, type)
        if found is None:
            if len(made) >= MADE_MAX:
                made.clear()
            found = made[make, type] = make(serializer, type)
        return found

    return find


class Serializer:
    """Encodes keys and values; knows the types registered with it.

    Any thread may encode and decode; registration is for one thread, before that, or for a `clone()`.

    `max_size` in bytes and `max_depth` in nested containers bound values; beyond 256 handles write none, whatever
    `max_depth` says, because not every Python could read it. All processes of a cluster that share data must register
    the same types with the same ids. `resolvers` run after the built-in ones.
    """

    def __init__(
        self, *resolvers: Resolver, max_size: int = VALUE_SIZE_BYTES_MAX, max_depth: int = VALUE_DEPTH_MAX
    ) -> None:
        self.max_size = max_size
        self.max_depth = max_depth
        self._registry = TypeRegistry()
        self._values = ValueEncoding(self, self._registry)
        self._typed = ValueEncoding(self, self._registry, names_enums=True)
        self._comparable = ValueEncoding(self, self._registry, with_defaults=False, names_enums=True)
        self._lasting = EncodingWithoutDefaults(self, self._registry)
        self._made: dict[Any, Any] = {}  # by `once_for_each_type`
        self.resolve(PrimitiveTypeResolver(), StdlibTypeResolver(), *resolvers)

    # --- registration -------------------------------------------------------------------------------------------------

    def register(self, type: Any, serializer: TypeSerializer | None = None, id: int | None = None) -> "Serializer":
        """Make `type` decode to itself without a type argument; returns the serializer, for chaining.

        `type` is an Enum, a dataclass, a Struct or a CopycatSerializable, or comes with a `serializer`, which then
        also writes its subclasses. `id` (0..65535, of which 128..1023 are reserved) is what the bytes carry; None means
        the class's module and name, which is longer and breaks when the class moves. Keys need an id.

        Raises: RegistrationError if the type or the id is taken, the id is reserved, or nothing can write the type.
        """
        if id is not None and id in RESERVED_IDS:
            raise RegistrationError(f"id {id} of {type_name(type)} is reserved: 128..1023 belong to Copycat")
        return self.register_built_in(type, serializer, id)

    def register_built_in(self, type: Any, serializer: TypeSerializer | None, id: int | None) -> "Serializer":
        """`register` for Copycat's own types, whose ids are the reserved ones."""
        self._registry.add(type, serializer, id)
        return self

    def is_registered(self, type: Any) -> bool:
        """Whether exactly this class is registered."""
        return self._registry.exact(type) is not None

    def resolve(self, *resolvers: Resolver) -> "Serializer":
        """Let each resolver register its types, in order; returns the serializer."""
        for resolver in resolvers:
            resolver.resolve(self)
        return self

    def clone(self) -> "Serializer":
        """An independent serializer that knows the same types, for another event loop."""
        other = Serializer(max_size=self.max_size, max_depth=self.max_depth)
        other._registry.replace(self._registry)
        return other

    # --- keys ---------------------------------------------------------------------------------------------------------

    def encode_key(self, key: Any) -> bytes:
        """The canonical bytes of a map key or set member: equal exactly when the keys are, and of one type.

        Raises: SerializationError for other types (floats, lists, dicts and None among them), lone surrogates and
        tuples deeper than 16; TooLargeError over 4 KiB.
        """
        if key.__class__ is str and key.isascii() and len(key) < keys.KEY_SIZE_BYTES_MAX:  # most are
            text: str = key
            return b"s" + text.encode()
        return keys.encode_key(key, self._registry)

    def decode_key(self, data: bytes, type: Any = Any) -> Any:
        """The key `encode_key` made `data` from. `type` is what it must be (`str`, `tuple[str, int]`, `int | str` …).

        Raises: DecodeError for any other bytes, also those that say a key in another way than `encode_key` does; and
        for a key of another type, as strictly as keys differ: True is no int.
        """
        key = keys.decode_key(data, self._registry)
        if type is not Any and not keys.is_of(key, type):
            raise DecodeError(f"{key!r} is not {type_name(type)}")
        return key

    def key_encoder(self, type: Any, where: str = "") -> Callable[[Any], bytes]:
        """`encode_key`, for keys that are to be read as `type`.

        What it returns also raises SerializationError for a key that `decode_key(data, type)` would refuse.

        Args:
            where: begins the message of that, such as "DistributedMap 'users'".
        """
        return self._key_encoder(type, where) if where else self._shared_key_encoder(type)

    @once_for_each_type
    def _shared_key_encoder(self, type: Any) -> Callable[[Any], bytes]:
        return self._key_encoder(type, "")

    def _key_encoder(self, type: Any, where: str) -> Callable[[Any], bytes]:
        if type is Any:
            return self.encode_key
        encode = keys.encode_key
        registry = self._registry
        size_max = keys.KEY_SIZE_BYTES_MAX

        def encode_checked(key: Any) -> bytes:
            if key.__class__ is str is type and key.isascii() and len(key) < size_max:  # most are
                text: str = key
                return b"s" + text.encode()
            data = encode(key, registry)
            if key.__class__ is type or keys.is_of(key, type):
                return data
            raise _unreadable(f"{key!r} is not {type_name(type)}", type, where)

        return encode_checked

    # --- values -------------------------------------------------------------------------------------------------------

    def encode_value(self, value: object) -> bytes:
        """The canonical bytes of a value.

        Raises: SerializationError for None (it means absent), for types it does not know, for what is nested deeper
        than `max_depth` or contains itself; TooLargeError over `max_size` bytes.
        """
        if value.__class__ is bytes or (value.__class__ is str and value.isascii()):  # many are
            data = encode_plain(value)
        elif value is None:
            raise SerializationError("None cannot be a value: it means absent; remove the value instead")
        else:
            data = self._values.encode(value)
        return self._within_limit(data)

    def _within_limit(self, data: bytes) -> bytes:
        if len(data) > self.max_size:
            raise self._too_large(len(data))
        return data

    def _too_large(self, size: int) -> TooLargeError:
        return TooLargeError(
            f"a value of {size} bytes; the limit is {self.max_size}: store it in parts",
            size_bytes=size,
            limit_bytes=self.max_size,
        )

    def _encode_result(self, value: object) -> bytes:
        """`encode_value` for what a state machine returns, which may refer to one large object many times."""
        if value.__class__ not in SIMPLE and may_exceed(value, self.max_size):
            self._check_size(self._values, value)
        return self.encode_value(value)

    def _check_size(self, encoding: ValueEncoding, value: object) -> None:
        """Raise the error of a value that is too large, without building its encoding."""
        counted = ValueSize(encoding)
        try:
            counted.measure(value)
        except SerializationError:
            if counted.size > self.max_size:
                raise
            return  # the encoding itself finds the error early
        if counted.size > self.max_size:
            raise self._too_large(counted.size)

    def encode_row(self, row: tuple[Any, ...]) -> bytes:
        """`encode_value` of a tuple of None, bools, ints, texts and bytes: quicker, because nothing is looked at."""
        try:
            body = encode_plain(row)
        except (OverflowError, UnicodeEncodeError):
            return self.encode_value(row)
        return self._within_limit(encode_plain(msgspec.msgpack.Ext(TUPLE, body)))

    def row_decoder(self, type: Any, otherwise: Callable[[bytes], Any]) -> Callable[[bytes], Any]:
        """Reads what `encode_row` wrote as `type`, a tuple of such types; `otherwise` reads what does not fit."""
        read = msgspec.msgpack.Decoder(type).decode

        def decode(data: bytes) -> Any:
            start, size, code = extension_of(data)
            if code == TUPLE and len(data) == start + size:
                try:
                    return read(data[start:])
                except UNREADABLE:
                    pass  # a default is missing, say, or a number has more than 64 bits
            return otherwise(data)

        return decode

    def encode_by_type(self, value: object, type: Any) -> bytes | None:
        """Encode what `encode_value` refuses for Enums that are not registered: `type` names them, for who reads it.

        None where it does not. Raises as `encode_value` for anything else.
        """
        if may_exceed(value, self.max_size):
            self._check_size(self._typed, value)
        data = self._within_limit(self._typed.encode(value))
        if is_deeper(data, READABLE_DEPTH_MAX):
            return None
        try:
            return data if self.decode_value(data, type) == value else None
        except DecodeError:
            return None

    @once_for_each_type
    def value_encoder(self, type: Any) -> Callable[[Any], bytes]:
        """`encode_value`, for values that are to be read as `type`, by any process.

        What it returns also raises SerializationError for a value that `decode_value(data, type)` would refuse. To know
        it decodes, unless the value is of a built-in type that `type` names.
        """
        return self._value_encoder(type, "")

    def _value_encoder(self, type: Any, where: str) -> Callable[[Any], bytes]:
        encode = self.encode_value if self.max_depth <= READABLE_DEPTH_MAX else self._encode_readable
        decode = self.decode_value
        if type is Any:
            return encode
        same = _flat_kinds(type) or tuple(each for each in _SAME if type is each)

        def encode_checked(value: Any) -> bytes:
            kind = value.__class__
            is_plain = kind is bytes or (kind is str and value.isascii())
            if is_plain and kind in same and len(value) + HEAD_BYTES_MAX <= self.max_size:  # many are
                return encode_plain(value)
            try:
                data = encode(value)
            except SerializationError:
                if (by_type := self.encode_by_type(value, type)) is None:
                    raise
                return by_type
            if kind in same:
                return data
            try:
                decode(data, type)
            except DecodeError as error:
                raise _unreadable(str(error), type, where) from error
            return data

        return encode_checked

    def stored_encoder(self, type: Any, where: str = "") -> Callable[[Any], bytes]:
        """`value_encoder`, for what programs store. It warns once of each class whose objects come back as less.

        Args:
            where: as of `key_encoder`.
        """
        storing = self._storing(type)
        return storing._value_encoder(type, where) if where else storing.value_encoder(type)

    @once_for_each_type
    def _storing(self, type: Any) -> "Serializer":
        own = copy(self)
        own._made = {}
        own._values = StoredEncoding(self, self._registry, type)
        return own

    def _revised(self, type: Any, stored: bytes | None, value: T) -> T:
        """Return what to give to a `stored_encoder` for a value that a program has made of `stored`.

        That is the value itself, unless `stored` has fields that the classes of this program lack. They are kept.
        """
        if stored is None or value.__class__ in FLAT:
            return value
        try:
            read = self.decode_value(stored, type)
            data = self.stored_encoder(type)(value)
        except SerializationError:  # it was of another type; or the encoder of the handle will say what is wrong
            return value
        kept = self._typed.keep_unknown(value, data, read, stored)
        return value if kept == data else cast("T", ReadyBytes(kept))

    def _encode_readable(self, value: object) -> bytes:
        data = self.encode_value(value)
        if is_deeper(data, READABLE_DEPTH_MAX):
            raise SerializationError(
                f"a value nested deeper than {READABLE_DEPTH_MAX}, which not every Python can read"
            )
        return data

    @overload
    def decode_value(self, data: bytes | bytearray | memoryview) -> Any: ...
    @overload
    def decode_value(self, data: bytes | bytearray | memoryview, type: type[T]) -> T: ...
    @overload
    def decode_value(self, data: bytes | bytearray | memoryview, type: Any) -> Any: ...
    def decode_value(self, data: bytes | bytearray | memoryview, type: Any = Any) -> Any:
        """The value `data` encodes, as `type`; Any means as the built-in or registered type it was.

        `type` may be whatever msgspec understands (`list[User]`, `User | None`, a Literal …). Conversions never lose
        anything: an int is taken for a float, a list for a set or tuple, a map for a dataclass.

        Raises: DecodeError if the bytes are no value or do not fit the type.
        """
        value = self._values.decode(data)
        if value is None:
            raise DecodeError("None cannot be a value: it means absent")
        return value if type is Any or value.__class__ is type else self._values.convert(value, type)

    @once_for_each_type
    def value_decoder(self, type: Any) -> Callable[[bytes], Any]:
        """`decode_value`, for values that are to be read as `type`: quicker where that is text, bytes or a number, or
        several of these."""
        decode = self.decode_value
        if not _flat_kinds(type):
            return partial(decode, type=type)
        read = msgspec.msgpack.Decoder(type).decode

        def decode_simple(data: bytes) -> Any:
            try:
                return read(data)
            except (*UNREADABLE, TypeError):
                return decode(data, type)  # a number beyond 64 bits, or it says what is wrong

        return decode_simple

    def encode_plain(self, value: object) -> bytes:
        """`value` as plain MessagePack, which tells lists from nothing else and knows no registered types.

        Raises: SerializationError for what is nested deeper than 256, which not every Python could read; what msgspec
        raises for types that it does not know.
        """
        return cast(bytes, self._encode_plain_within(value, sys.maxsize, True))

    def _encode_plain_within(self, value: object, size_max: int, is_depth_limited: bool) -> bytes | int:
        """`encode_plain`, but return only the size of a value that has more than `size_max` bytes.

        Unless `is_depth_limited`, any nesting is accepted until Python raises RecursionError.
        """
        try:
            data = encode_within(value, size_max)
            if data is None:
                measured = PlainSize(value, READABLE_DEPTH_MAX)
                if not (is_depth_limited and measured.is_too_deep):
                    return measured.size
            elif not (is_depth_limited and len(data) > READABLE_DEPTH_MAX and is_deeper(data, READABLE_DEPTH_MAX)):
                return data
        except RecursionError:
            if not is_depth_limited:
                raise
        raise SerializationError(f"it is nested deeper than {READABLE_DEPTH_MAX} levels, or contains itself")

    def encode_state(self, value: object) -> bytes:
        """Encode as `encode_value` does, a value of any size, and None too: for what state machines keep in
        snapshots."""
        return self._values.encode(value)

    def encode_attribute(self, value: object, *, to_compare: bool = False) -> Generator[None, None, bytes]:
        """Encode as `encode_state` does, what is read with a type that names Enums, which then need not be registered.

        Of a large dict or list each step encodes some members, for a few milliseconds; `value` must not change
        before the end.

        Args:
            to_compare: as `encode_comparable`.
        """
        if not to_compare:
            whole = list[bytes]()
            for piece in (yield from self.copy_attribute(value)):
                whole.append(piece)
                yield
            return b"".join(whole)
        if not _is_in_steps(value):
            return self._comparable.encode(value)
        pieces = list[bytes]()
        count = STEP_COUNT
        left = _members(value)
        while some := value.__class__(islice(left, count)):
            data = self._comparable.encode(some)
            pieces.append(data)
            count = max(1, min(STEP_COUNT_MAX, count * STEP_BYTES // len(data)))
            yield
        return b"".join(pieces)

    def copy_attribute(self, value: object) -> Generator[None, None, Iterator[bytes]]:
        """Copy an attribute as `encode_attribute` encodes it, in pieces, of which most are encoded when they are asked
        for.

        Copied are values and records that are only ever replaced, or whose fields are. The others are encoded at once,
        because `value` may change after the end.
        """
        if not _is_in_steps(value):
            return iter([self._typed.encode(value)])
        header = map_header if value.__class__ is dict else array_header
        pieces: list[bytes | Callable[[], bytes]] = [header(len(value))]
        left = _members(value)
        count = STEP_COUNT
        while some := value.__class__(islice(left, count)):
            copied = None if len(pieces) == 1 else self._typed.copied(some)  # the first ones tell how large they are
            if copied is None:
                data = self._typed.encode(some)[len(header(len(some))) :]
                count = max(1, min(COPY_COUNT_MAX, count * STEP_BYTES // len(data)))
                pieces.append(data)
            else:
                pieces.append(partial(self._encode_copied, copied, len(header(len(some)))))
            yield
        return (each if isinstance(each, bytes) else each() for each in pieces)

    def _encode_copied(self, copied: Any, skipped: int) -> bytes:
        return self._typed.encode_copied(copied)[skipped:]

    def encode_comparable(self, value: object) -> bytes:
        """Encode as `encode_state` does, without the fields of dataclasses and Structs that have their default.

        Releases of which one has a field more encode alike what both hold. Nothing decodes it.
        """
        return self._comparable.encode(value)

    def encode_lasting(self, value: object, type: Any) -> bytes:
        """Encode a value that is to be read as `type`, without the fields that have their default: what members keep as
        bytes is then the same while the class of some has a field more.

        Raises: as `encode_value`, and SerializationError for a value that `decode_value(data, type)` would refuse.
        """
        if may_exceed(value, self.max_size):
            self._check_size(self._lasting, value)
        data = self._within_limit(self._lasting.encode(value))
        try:
            self.decode_value(data, type)
        except DecodeError as error:
            raise SerializationError(str(error)) from error
        return data

    def decode_state(self, data: bytes, type: Any = Any) -> Any:
        """Decode what `encode_state` encoded, as `decode_value` does it. Raises: DecodeError.

        Of a large dict or list some members are read after the others, so that other threads run in between.
        """
        if len(data) > STEP_BYTES and get_origin(type) in (dict, list):
            return self._values.decode_in_steps(data, type, COPY_COUNT_MAX)
        value = self._values.decode_trusted(data)
        return value if type is Any or value.__class__ is type else self._values.convert(value, type)

    @overload
    def write_object(self, obj: object) -> Buffer: ...
    @overload
    def write_object(self, obj: object, buffer: W) -> W: ...
    def write_object(self, obj: object, buffer: BufferWriter | None = None) -> BufferWriter:
        """Write `obj`, which may be None, to `buffer` and return that; None allocates one and flips it for reading.

        Raises: as `encode_value`; BufferOverflow if the buffer is full.
        """
        target: BufferWriter = Buffer.allocate() if buffer is None else buffer
        data = b"\xc0" if obj is None else self.encode_value(obj)
        target.write_unsigned_int(len(data)).write_bytes(data)
        return target.flip() if buffer is None else target

    def read_object(self, source: BufferReader | bytes, type: Any = Any) -> Any:
        """Read what `write_object` wrote, and leave the buffer after it; `type` as in `decode_value`.

        Raises: DecodeError if the bytes are not an object of the type; the position then stays.
        """
        reader = source if isinstance(source, BufferReader) else Buffer.wrap(source)
        before = reader.position
        try:
            data = reader.read_bytes(reader.read_unsigned_int())
            value = self._values.decode(data)
            return value if type is Any or value.__class__ is type else self._values.convert(value, type)
        except BufferUnderflow as error:
            reader.position = before
            raise DecodeError(f"an object ends early: {error}") from error
        except DecodeError:
            reader.position = before
            raise

    def copy(self, obj: T) -> T:
        """An equal object that shares nothing with `obj`, made by encoding and decoding.

        A dataclass or Struct *within* a container comes back as a dict unless it is registered.
        """
        if obj is None:
            return obj
        kind: Any = obj.__class__
        return cast(T, self.decode_value(self.encode_value(obj), kind if is_record(kind) else Any))


def _is_in_steps(value: object) -> TypeGuard[dict[Any, Any] | list[Any]]:
    kind = value.__class__
    return isinstance(value, dict | list) and (kind is dict or kind is list) and len(value) > STEP_COUNT


def _members(value: dict[Any, Any] | list[Any]) -> Iterator[Any]:
    return iter(value.items() if isinstance(value, dict) else value)


def _flat_kinds(type: Any) -> tuple[Any, ...]:
    """Return the classes that a type names, if these are text, bytes or numbers that msgspec tells apart."""
    kinds = get_args(type) if get_origin(type) in (Union, UnionType) else (type,)
    is_flat = all(any(kind is each for each in FLAT) for kind in kinds)
    return kinds if is_flat and not {str, bytes} <= {*kinds} and type is not NoneType else ()


def _unreadable(why: str, type: Any, where: str) -> SerializationError:
    todo = f"write {type_name(type)}, or give the handle another type"
    if "unions may not contain more than one dataclass" in why:  # says msgspec
        why = f"{type_name(type)} has a union of dataclasses, and a stored value does not say which of them it is"
        todo = "make them msgspec Structs with tag=True"
    return SerializationError(f"{where}{': ' if where else ''}{why}, so it could not be read again: {todo}")


# The serializer of the functions below. Nothing is registered with it, so that no module changes another's encoding.
_DEFAULT: Final = Serializer()

encode_key: Final = _DEFAULT.encode_key
decode_key: Final = _DEFAULT.decode_key
encode_value: Final = _DEFAULT.encode_value
decode_value: Final = _DEFAULT.decode_value
