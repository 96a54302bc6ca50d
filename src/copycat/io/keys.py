"""The canonical encoding of map keys and set members: two keys are equal exactly when their bytes are equal.

An encoded key is one tag byte followed by a body, and is at most 4 KiB long. Each key has exactly one encoding:

    s UTF-8 | b bytes | i shortest two's complement, big-endian | t | f | u 16 bytes
    e u16 id, member name (an Enum registered with an id) | ( u16 length and key, for each member of a tuple

Types are distinguished: `True`, `1` and `"1"` are three different keys. Floats cannot be keys, because equal floats
need not have the same bytes. Lists and dicts cannot be keys, because they are mutable.

Source: protocol §7.1.
"""

import enum
import struct
from collections.abc import Callable, Hashable
from itertools import product
from math import prod
from types import UnionType
from typing import Annotated, Any, Final, Literal, TypeAlias, TypeVar, Union, get_args, get_origin
from uuid import UUID

from copycat.errors import DecodeError, SerializationError, TooLargeError
from copycat.io.registry import TypeRegistry, enum_member_by_name, enum_member_name, type_name, unsupported_type_error

Key: TypeAlias = str | bytes | int | UUID | enum.Enum | tuple["Key", ...]
"""A value that can be a map key or a set member."""

KEY_SIZE_BYTES_MAX: Final = 4096
KEY_DEPTH_MAX: Final = 16

_SHAPES_MAX: Final = 256  # the combinations of the unions in a tuple type grow exponentially

_UINT16: Final = struct.Struct(">H")
_UINT32: Final = struct.Struct(">I")
_INT_LENGTH_SORT_BIAS: Final = 1 << 31
_ALLOWED_KEY_TYPES_TEXT: Final = "str, bytes, int, bool, UUID, an Enum registered with an id, and tuples of these"


def encode_key(key: Key, registry: TypeRegistry) -> bytes:
    """Return the canonical encoding of a key.

    Raises:
        SerializationError: If the key has an unsupported type (such as float, list, dict or None), contains a lone
            surrogate, or nests tuples more than 16 deep.
        TooLargeError: If the encoding is larger than 4 KiB.
    """
    data = _encode_tuple(key, KEY_DEPTH_MAX, registry) if type(key) is tuple else _encode(key, KEY_DEPTH_MAX, registry)
    if len(data) > KEY_SIZE_BYTES_MAX:
        raise _too_large_error(len(data))
    return data


def decode_key(data: bytes, registry: TypeRegistry) -> Key:
    """Decode a key that was encoded by `encode_key`.

    Raises:
        DecodeError: If `data` is not the canonical encoding of a key.
    """
    data = bytes(data)
    if len(data) > KEY_SIZE_BYTES_MAX:
        raise DecodeError(f"a key of {len(data)} bytes; the limit is {KEY_SIZE_BYTES_MAX}")
    return _decode(data, KEY_DEPTH_MAX, registry)


def key_sort_order(data: bytes) -> bytes:
    """Return a sort key for an encoded map key, so that numbers sort by value, and tuples element by element.

    Keys are grouped by type, and Enum members sort by name. If `data` already sorts correctly, it is returned
    unchanged. Malformed `data` raises no error, because servers store any bytes that clients send as a key.
    """
    return _key_sort_order(data, KEY_DEPTH_MAX)


def tuple_prefix_end(prefix: bytes) -> bytes:
    """Return the sort key that follows those of all tuples that begin with an encoded `prefix`. b"" if it is no tuple.

    An escaped zero byte within an element starts like the end of an element, so a common prefix of sort keys proves
    nothing. The next byte tells them apart: it is 0xff in an escape, and no element starts with that byte.
    """
    return key_sort_order(prefix) + b"\xff" if prefix.startswith(b"(") else b""


def _key_sort_order(data: bytes, depth: int) -> bytes:
    tag = data[:1]
    # A longer integer is further from zero. Integers of the same length and sign sort in two's complement order.
    if tag == b"i":
        size = len(data) if data[1:2] < b"\x80" else -len(data)
        return tag + _UINT32.pack(_INT_LENGTH_SORT_BIAS + size) + data[1:]
    if tag == b"t":
        return b"ft"  # right after False
    if tag != b"(" or depth == 0:
        return data
    ranks = [tag]
    position = 1
    while position < len(data):
        start = position + _UINT16.size
        position = start + int.from_bytes(data[position:start], "big")
        # Terminate each element with a zero byte, so that it sorts before any longer element that it is a prefix of.
        ranks += _key_sort_order(data[start:position], depth - 1).replace(b"\0", b"\0\xff"), b"\0"
    return b"".join(ranks)


def matches_type(key: Any, annotation: Any) -> bool:
    """Return whether `key` matches a type annotation. The match is strict: for example, True does not match `int`."""
    if annotation is Any or key.__class__ is annotation:
        return True
    # A NewType, a type alias.
    named = getattr(annotation, "__supertype__", None) or getattr(annotation, "__value__", None)
    if named is not None:
        return matches_type(key, named)
    if isinstance(annotation, TypeVar):  # used in the user's generic code
        return matches_type(key, annotation.__bound__ or Any)
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if annotation is object or annotation is Hashable or origin is Hashable:
        return True
    if origin is Union or origin is UnionType:
        return any(matches_type(key, each) for each in arguments)
    if origin is Annotated:
        return matches_type(key, arguments[0])
    if origin is Literal:
        return any(key.__class__ is each.__class__ and key == each for each in arguments)
    if origin is not tuple or key.__class__ is not tuple:
        return False
    if arguments[1:] == (...,):
        arguments = arguments[:1] * len(key)
    return len(key) == len(arguments) and all(map(matches_type, key, arguments))


def type_matcher(annotation: Any) -> Callable[[Any], bool]:
    """Return a function like `matches_type`, which accepts the usual keys without examining the annotation again."""
    shapes = _matching_shapes(annotation)

    def matches(key: Any) -> bool:
        shape = tuple(map(type, key)) if key.__class__ is tuple else key.__class__
        return shape in shapes or matches_type(key, annotation)

    return matches


def _matching_shapes(annotation: Any) -> set[Any]:
    """Return classes, and tuples of the classes of a flat tuple's elements, of which every key matches."""
    if (named := getattr(annotation, "__supertype__", None)) is not None:
        return _matching_shapes(named)
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is Union or origin is UnionType:
        return set().union(*map(_matching_shapes, arguments))
    if origin is Annotated:
        return _matching_shapes(arguments[0])
    if origin is tuple:
        elements = list(map(_matching_shapes, arguments))
        return set(product(*elements)) if prod(map(len, elements)) <= _SHAPES_MAX else set()
    return {annotation} if origin is None and isinstance(annotation, type) else set()


def _encode(key: Any, depth: int, registry: TypeRegistry) -> bytes:
    cls = key.__class__
    if cls is str:
        try:
            text: bytes = key.encode()
            return b"s" + text
        except UnicodeEncodeError as error:
            raise SerializationError(f"key {key!r} has a lone surrogate, which UTF-8 cannot express") from error
    if cls is int:
        bits: int = key.bit_length()
        # Check the size first, to avoid copying a huge number.
        if bits > KEY_SIZE_BYTES_MAX * 8:
            raise _too_large_error(bits // 8 + 1)
        return b"i" + bytes(key.to_bytes((bits + 8) // 8, "big", signed=True))
    if cls is bytes:
        return b"b" + bytes(key)
    if cls is bool:
        return b"t" if key else b"f"
    if cls is UUID:
        return b"u" + bytes(key.bytes)
    if cls is tuple:
        return _encode_tuple(key, depth, registry)
    if isinstance(key, enum.Enum):
        return _encode_enum(key, registry)
    base = next((each for each in cls.__mro__ if each in (str, bytes, int, tuple, UUID)), None)
    if base is not None:
        raise SerializationError(
            f"key {key!r} is a {type_name(cls)}, which would come back as {base.__name__}; convert it first"
        )
    raise unsupported_type_error(
        f"{key!r} of type {type_name(cls)} cannot be a key; allowed are {_ALLOWED_KEY_TYPES_TEXT}", key
    )


def _encode_tuple(key: tuple[Any, ...], depth: int, registry: TypeRegistry) -> bytes:
    if depth == 0:
        raise SerializationError(f"a key of tuples nested deeper than {KEY_DEPTH_MAX}")
    data = b"("
    for member in key:
        if type(member) is str and member.isascii():  # the common case, without a call
            part = b"s" + member.encode()
        else:
            part = _encode(member, depth - 1, registry)
        size = len(part)
        if size + len(data) > KEY_SIZE_BYTES_MAX:  # also keeps the u16 length from overflowing
            raise _too_large_error(len(data) + _UINT16.size + size)
        data += size.to_bytes(2) + part
    return data


def _encode_enum(key: enum.Enum, registry: TypeRegistry) -> bytes:
    registration = registry.find_exact(key.__class__)
    if registration is None or not isinstance(registration.wire_id, int):
        name = type_name(key.__class__)
        raise SerializationError(f"key {key!r}: register {name} with an id to use its members as keys")
    return b"e" + _UINT16.pack(registration.wire_id) + enum_member_name(key).encode()


def _decode(data: bytes, depth: int, registry: TypeRegistry) -> Key:
    tag = data[:1]
    body = data[1:]
    if tag == b"s":
        try:
            return body.decode()
        except UnicodeDecodeError as error:
            raise DecodeError(f"a text key is not UTF-8: {error}") from error
    if tag == b"i":
        number = int.from_bytes(body, "big", signed=True)
        if len(body) != (number.bit_length() + 8) // 8:
            raise DecodeError("an integer key is not in its canonical length")
        return number
    if tag == b"b":
        return body
    if tag == b"(":
        return _decode_tuple(body, depth, registry)
    if tag == b"u" and len(body) == 16:
        return UUID(bytes=body)
    if tag == b"e" and len(body) >= _UINT16.size:
        return _decode_enum(body, registry)
    if data == b"t" or data == b"f":
        return data == b"t"
    raise DecodeError(f"not a key: {data[:16]!r}, {len(data)} bytes")


def _decode_tuple(body: bytes, depth: int, registry: TypeRegistry) -> tuple[Key, ...]:
    if depth == 0:
        raise DecodeError(f"a key of tuples nested deeper than {KEY_DEPTH_MAX}")
    members = []
    position = 0
    while position < len(body):
        start = position + _UINT16.size
        if start > len(body):
            raise DecodeError("a tuple key ends within a length")
        position = start + _UINT16.unpack_from(body, position)[0]
        if position > len(body):
            raise DecodeError("a tuple key ends within a member")
        members.append(_decode(body[start:position], depth - 1, registry))
    return tuple(members)


def _decode_enum(body: bytes, registry: TypeRegistry) -> enum.Enum:
    wire_id = _UINT16.unpack_from(body)[0]
    registration = registry.find_by_id(wire_id)
    if registration is None:
        raise DecodeError(f"no Enum is registered with id {wire_id}")
    try:
        return enum_member_by_name(registration.cls, body[_UINT16.size :].decode())
    except UnicodeDecodeError as error:
        raise DecodeError(f"the name of a member of {type_name(registration.cls)} is not UTF-8") from error


def _too_large_error(size: int) -> TooLargeError:
    return TooLargeError(
        f"a key of {size} bytes; the limit is {KEY_SIZE_BYTES_MAX}: use a shorter one",
        size_bytes=size,
        limit_bytes=KEY_SIZE_BYTES_MAX,
    )
