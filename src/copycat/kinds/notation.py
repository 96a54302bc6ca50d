"""Converts encoded keys and values to JSON, and back to exactly the same bytes.

Like the servers, this module sees only canonical bytes, never the users' classes. Types that JSON supports are written
directly: strings, 64-bit integers, floats, true, false, null, lists, and dicts with string keys. Any other value is
written as an object with a single member, whose name is a type tag that starts with "$":

    {"$bytes": base64}   {"$int": digits, beyond 64 bits}   {"$float": "nan", "inf" or "-inf"}
    {"$tuple": [...]}    {"$set": [...]}    {"$frozenset": [...]}    {"$dict": [[key, value], ...]}
    {"$decimal": text}   {"$uuid": text}    {"$datetime": ISO 8601}  {"$date": ...}  {"$time": ...}
    {"$timedelta": [days, seconds, microseconds]}
    {"$registered": [id, fields, the name of an Enum's member, or {"$bytes"} of its own serializer]}
    {"$enum": [id, name]}   as a key
    {"$encoded": value}     the encoding of that value, in the state of a user-defined state machine
    {"$raw": base64}        bytes that no Serializer of this release writes

A user's dict that looks like one of these tagged objects is written as a "$dict".
"""

from base64 import b64decode, b64encode
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from math import isfinite
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec

from copycat.errors import CopycatError, DecodeError
from copycat.io.keys import KEY_SIZE_BYTES_MAX
from copycat.io.msgpack import (
    BIG_INT,
    FROZENSET,
    INT_MAX,
    INT_MIN,
    LEAF_READERS,
    LEAVES,
    REGISTERED,
    SET,
    TUPLE,
    UNREADABLE,
    UUID_BYTES,
    array_header,
    map_header,
    unfrozen,
)
from copycat.io.serializer import decode_key, encode_key

MARK: Final = "$"

_AS_IT_IS: Final = frozenset({str, int, bool, type(None)})
_TEXT: Final = frozenset({str})
_SEQUENCES: Final = {TUPLE: "$tuple", SET: "$set", FROZENSET: "$frozenset"}
_LEAVES: Final[dict[str, tuple[Any, Callable[[str], Any]]]] = {
    "$decimal": (Decimal, Decimal),
    "$uuid": (UUID, UUID),
    "$datetime": (unfrozen(datetime), datetime.fromisoformat),
    "$date": (unfrozen(date), date.fromisoformat),
    "$time": (time, time.fromisoformat),
}
_MARKS: Final = {LEAVES[kind][0]: mark for mark, (kind, _) in _LEAVES.items()}
_LENGTH_BYTES: Final = 2  # the size of each element's length prefix in a tuple key

Ext = msgspec.msgpack.Ext


class _Extension(NamedTuple):
    """An undecoded MessagePack extension. Unlike msgspec's `Ext`, it can be used as a dict key."""

    code: int
    data: bytes


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(ext_hook=lambda code, data: _Extension(code, bytes(data))).decode


# -- values ------------------------------------------------------------------------------------------------------------


def show_value(data: bytes) -> Any:
    """Convert an encoded value to its JSON form, or to `{"$raw": ...}` if that would not preserve the exact bytes."""
    try:
        value = _decode(data)
        shown = value if _is_plain(value) else _show(value)
        if (_encode(value) if shown is value else read_value(shown)) == data:
            return shown
    except (*UNREADABLE, ValueError, TypeError, CopycatError):
        pass
    return {"$raw": _base64(data)}


def show_part(data: bytes) -> Any:
    """Convert one part of a state machine's snapshot to JSON, also decoding a separately encoded attribute in it."""
    shown = show_value(data)
    match shown:
        case [str(name), {"$bytes": str(inner)}]:
            attribute = show_value(b64decode(inner))
            if not (attribute.__class__ is dict and "$raw" in attribute):
                return [name, {"$encoded": attribute}]
    return shown


def read_value(shown: Any) -> bytes:
    """Convert the JSON form of a value back to its encoded bytes.

    Raises:
        DecodeError: If the JSON is not a valid value.
    """
    try:
        return _encode(shown if _is_plain(shown) else _pack(shown))
    except OverflowError:  # the value contains an integer over 64 bits
        return _encode(_pack(shown))
    except RecursionError:
        raise DecodeError("the value is nested too deeply") from None
    except UnicodeEncodeError as error:
        raise DecodeError(f"a text has a lone surrogate: {error}") from None


def _is_plain(value: Any) -> bool:
    """Check quickly whether a value is the same in JSON and in MessagePack, and so needs no conversion."""
    kind = value.__class__
    if kind is dict:
        return (
            _TEXT.issuperset(map(type, value))
            and _AS_IT_IS.issuperset(map(type, value.values()))
            and (len(value) != 1 or next(iter(value))[:1] != MARK)
        )
    return _AS_IT_IS.issuperset(map(type, value)) if kind is list else kind in _AS_IT_IS


def _show(value: Any) -> Any:
    kind = value.__class__
    if kind in _AS_IT_IS:
        return value
    if kind is float:
        return value if isfinite(value) else {"$float": str(value)}
    if kind is list:
        return [_show(each) for each in value]
    if kind is bytes:
        return {"$bytes": _base64(value)}
    if kind is _Extension:
        return _show_extension(value)
    if kind is not dict:
        raise TypeError(f"no Serializer writes a {kind.__name__}")
    if _TEXT.issuperset(map(type, value)) and (len(value) != 1 or next(iter(value))[:1] != MARK):
        return {key: _show(each) for key, each in value.items()}
    return {"$dict": [[_show(key), _show(each)] for key, each in value.items()]}


def _show_extension(value: _Extension) -> Any:
    code, data = value
    if code in _SEQUENCES:
        return {_SEQUENCES[code]: [_show(each) for each in _decode(data)]}
    if code == REGISTERED:
        wire_id, body = _decode(data)
        return {"$registered": [wire_id, _show(body)]}
    if code == BIG_INT:
        return {"$int": str(LEAF_READERS[code](data))}
    if code == UUID_BYTES:
        return {"$uuid": str(UUID(bytes=data))}
    if code in _MARKS:
        return {_MARKS[code]: data.decode()}
    duration = LEAF_READERS[code](data)
    return {"$timedelta": [duration.days, duration.seconds, duration.microseconds]}


def _pack(shown: Any) -> Any:
    """Convert the JSON form of a value to an object that msgspec encodes to the value's canonical bytes."""
    kind = shown.__class__
    if kind is dict:
        if len(shown) == 1:
            ((mark, body),) = shown.items()
            if mark[:1] == MARK:
                return _pack_marked(mark, body)
        return {key: _pack(each) for key, each in shown.items()}
    if kind is list:
        return [_pack(each) for each in shown]
    if kind is int and not INT_MIN <= shown <= INT_MAX:
        return Ext(BIG_INT, shown.to_bytes((shown.bit_length() + 8) // 8, "big", signed=True))
    return shown


def _pack_marked(mark: str, body: Any) -> Any:
    """Convert a tagged JSON object, such as `{"$set": [...]}`, to an object that msgspec can encode.

    Raises:
        DecodeError: If the tag is unknown, or the body is invalid for the tag.
    """
    try:
        if mark in _LEAVES:
            kind, read = _LEAVES[mark]
            code, write = LEAVES[kind]
            return Ext(code, write(read(_text(body))))
        return _PACKERS[mark](body)
    except KeyError:
        raise DecodeError(f"{mark!r} is not a type tag that this release supports") from None
    except CopycatError:
        raise
    except (msgspec.MsgspecError, ValueError, TypeError, ArithmeticError) as error:
        raise DecodeError(f"{mark!r} has an invalid value: {error}") from None


def _text(body: Any) -> str:
    if body.__class__ is not str:
        raise TypeError(f"expected a string, not {body!r}")
    return str(body)


def _pack_int(body: Any) -> Any:
    return _pack(int(_text(body)))


def _pack_float(body: Any) -> float:
    if body not in ("nan", "inf", "-inf"):
        raise ValueError(f"{body!r} is neither nan, inf nor -inf")
    return float(body)


def _pack_tuple(body: Any) -> Any:
    return Ext(TUPLE, _encode([_pack(each) for each in _list(body)]))


def _pack_set(code: int, body: Any) -> Any:
    members = sorted({_encode(_pack(_hashable(each))) for each in _list(body)})
    return Ext(code, array_header(len(members)) + b"".join(members))


def _pack_dict(body: Any) -> Any:
    pairs = [(_encode(_pack(_hashable(key))), _encode(_pack(each))) for key, each in _list(body)]
    if len({key for key, _ in pairs}) < len(pairs):
        raise ValueError("a key is there twice")
    return msgspec.Raw(map_header(len(pairs)) + b"".join(part for pair in pairs for part in pair))


def _pack_timedelta(body: Any) -> Any:
    code, write = LEAVES[timedelta]
    days, seconds, microseconds = _list(body)
    return Ext(code, write(timedelta(days, seconds, microseconds)))


def _pack_registered(body: Any) -> Any:
    wire_id, fields = _list(body)
    if wire_id.__class__ not in (int, str):
        raise TypeError(f"a registered type has a number or a name, not {wire_id!r}")
    return Ext(REGISTERED, _encode([wire_id, _pack(fields)]))


def _list(body: Any) -> list[Any]:
    if body.__class__ is not list:
        raise TypeError(f"expected a list, not {body!r}")
    return list(body)


def _hashable(shown: Any) -> Any:
    if shown.__class__ is list or (shown.__class__ is dict and not (len(shown) == 1 and next(iter(shown))[:1] == MARK)):
        raise TypeError(f"{shown!r} can be neither a key nor a member of a set")
    return shown


_PACKERS: Final[dict[str, Callable[[Any], Any]]] = {
    "$bytes": lambda body: b64decode(_text(body), validate=True),
    "$int": _pack_int,
    "$float": _pack_float,
    "$tuple": _pack_tuple,
    "$set": lambda body: _pack_set(SET, body),
    "$frozenset": lambda body: _pack_set(FROZENSET, body),
    "$dict": _pack_dict,
    "$timedelta": _pack_timedelta,
    "$registered": _pack_registered,
    "$encoded": lambda body: _encode(_pack(body)),
    "$raw": lambda body: msgspec.Raw(b64decode(_text(body), validate=True)),
}


# -- raw bytes ---------------------------------------------------------------------------------------------------------


def show_bytes(data: bytes) -> Any:
    """Convert raw bytes to a JSON string if they are valid UTF-8, and otherwise to `{"$bytes": base64}`."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"$bytes": _base64(data)}


def read_bytes(shown: Any) -> bytes:
    """Convert a JSON string or a `{"$bytes": base64}` object back to raw bytes.

    Raises:
        DecodeError: If the JSON is neither.
    """
    try:
        if shown.__class__ is str:
            return str(shown).encode()
        if shown.__class__ is dict and shown.keys() == {"$bytes"}:
            return b64decode(_text(shown["$bytes"]), validate=True)
    except ValueError:
        pass
    raise DecodeError(f"{shown!r} is neither text nor marked as $bytes")


# -- human-readable output ---------------------------------------------------------------------------------------------


def plainly(show: Callable[[bytes], Any], data: bytes) -> Any:
    """Convert `data` to JSON with `to_json`, and remove the type tags to make it easier to read.

    For example, a tuple becomes a list and a UUID becomes a string. Bytes, and values that only the user's program can
    decode, become `{"bytes": hex}`. A dict with non-string keys becomes `{"pairs": [...]}`.
    """
    try:
        return _unmark(show(data))
    except KeyError:
        return {"bytes": data.hex()}


def _unmark(shown: Any) -> Any:
    """Replace the tagged objects in a JSON value with their untagged, human-readable forms.

    Raises:
        KeyError: If a tag has no untagged form.
    """
    if shown.__class__ is list:
        return [*map(_unmark, shown)]
    if shown.__class__ is not dict:
        return shown
    if len(shown) == 1:
        ((mark, body),) = shown.items()
        if mark[:1] == MARK:
            return _PLAIN[mark](body)
    return {key: _unmark(each) for key, each in shown.items()}


_PLAIN: Final[dict[str, Callable[[Any], Any]]] = {
    **dict.fromkeys(("$decimal", "$uuid", "$date", "$time", "$float"), str),
    **dict.fromkeys(_SEQUENCES.values(), _unmark),
    "$bytes": lambda body: {"bytes": b64decode(body).hex()},
    "$int": int,
    "$dict": lambda body: {"pairs": _unmark(body)},
    "$datetime": lambda body: str(datetime.fromisoformat(body)),
    "$timedelta": lambda body: str(timedelta(*body)),
}


# -- keys --------------------------------------------------------------------------------------------------------------


def show_key(data: bytes) -> Any:
    """Convert an encoded map key or set member to its JSON form."""
    try:
        shown = _show_key(data)
        if read_key(shown) == data:
            return shown
    except (*UNREADABLE, ValueError, CopycatError):
        pass
    return {"$raw": _base64(data)}


def read_key(shown: Any) -> bytes:
    """Convert the JSON form of a key back to its canonical bytes.

    Raises:
        DecodeError: If the JSON is not a valid key.
        SerializationError: If `encode_key` does not accept the key.
        TooLargeError: If `encode_key` finds the key too large.
    """
    if shown.__class__ is str:
        return encode_key(shown)
    data = _read_key(shown)
    if len(data) > KEY_SIZE_BYTES_MAX:
        raise DecodeError(f"a key of {len(data)} bytes; the limit is {KEY_SIZE_BYTES_MAX}")
    return data


def _show_key(data: bytes) -> Any:
    tag = data[:1]
    body = data[1:]
    if tag == b"s":
        return body.decode()
    if tag == b"(":
        return {"$tuple": [_show_key(member) for member in _members(body)]}
    if tag == b"e":
        return {"$enum": [int.from_bytes(body[:2], "big"), body[2:].decode()]}
    key = decode_key(data)
    if key.__class__ is int and not INT_MIN <= key <= INT_MAX:
        return {"$int": str(key)}
    return {"$uuid": str(key)} if key.__class__ is UUID else _show(key)


def _members(body: bytes) -> list[bytes]:
    members = []
    position = 0
    while position < len(body):
        start = position + _LENGTH_BYTES
        position = start + int.from_bytes(body[position:start], "big")
        members.append(body[start:position])
    return members


def _read_key(shown: Any) -> bytes:
    if shown.__class__ is not dict:
        if shown is None or shown.__class__ is list:
            raise _no_key(shown)
        return encode_key(shown)
    try:
        ((mark, body),) = shown.items()
        return _KEY_READERS[mark](body)
    except KeyError:
        raise _no_key(shown) from None
    except CopycatError:
        raise
    except (msgspec.MsgspecError, ValueError, TypeError, OverflowError) as error:
        raise DecodeError(f"{shown!r} is not a valid key: {error}") from None


def _no_key(shown: Any) -> DecodeError:
    return DecodeError(f"{shown!r} is not a valid key: use a string, an integer, true, false, or a tagged value")


def _read_tuple(members: Any) -> bytes:
    parts = [_read_key(member) for member in _list(members)]
    return b"(" + b"".join(len(part).to_bytes(_LENGTH_BYTES, "big") + part for part in parts)


def _read_enum(body: Any) -> bytes:
    wire_id, name = _list(body)
    return b"e" + int(wire_id).to_bytes(_LENGTH_BYTES, "big") + _text(name).encode()


_KEY_READERS: Final[dict[str, Callable[[Any], bytes]]] = {
    "$bytes": lambda body: encode_key(b64decode(_text(body), validate=True)),
    "$int": lambda body: encode_key(int(_text(body))),
    "$uuid": lambda body: encode_key(UUID(_text(body))),
    "$tuple": _read_tuple,
    "$enum": _read_enum,
    "$raw": lambda body: b64decode(_text(body), validate=True),
}


def _base64(data: bytes) -> str:
    return b64encode(data).decode()
