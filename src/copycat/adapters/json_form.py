"""Converts encoded keys and values to JSON, and back to exactly the same bytes.

Like the servers, this module sees only canonical bytes, never the users' classes. Types that JSON supports are written
directly: strings, 64-bit integers, floats, true, false, null, lists, and dicts with string keys. Any other value is
written as an object with a single member, whose name is a type tag that starts with "$":

    {"$bytes": base64}   {"$int": digits, beyond 64 bits}   {"$float": "nan", "inf" or "-inf"}
    {"$tuple": [...]}    {"$set": [...]}    {"$frozenset": [...]}    {"$dict": [[key, value], ...]}
    {"$decimal": text}   {"$uuid": text}    {"$datetime": ISO 8601}  {"$date": ...}  {"$time": ...}
    {"$datetime": "2027-03-27T09:00:00+01:00[Europe/Rome]"}   with the key of a time zone, which a "$time" may have too
    {"$timedelta": [days, seconds, microseconds]}
    {"$registered": [id, fields, the name of an Enum's member, or {"$bytes"} of its own serializer]}
    {"$enum": [id, name]}   as a key
    {"$encoded": value}     the encoding of that value, in the state of a user-defined state machine
    {"$raw": base64}        bytes that no Serializer of this release writes

A user's dict that looks like one of these tagged objects is written as a "$dict".
"""

import struct
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from math import isfinite
from typing import Any, Final, NamedTuple, TypeAlias
from uuid import UUID

import msgspec

from copycat.errors import CopycatError, DecodeError
from copycat.io.keys import KEY_DEPTH_MAX, KEY_SIZE_BYTES_MAX
from copycat.io.msgpack import (
    BIG_INT,
    DECODE_ERRORS,
    EXTENSION_DECODERS,
    EXTENSION_ENCODERS,
    FROZENSET,
    INT_MAX,
    INT_MIN,
    REGISTERED_TYPE,
    SET,
    TUPLE,
    UUID_BYTES,
    array_header,
    map_header,
    unwrap_freezegun_class,
)
from copycat.io.serializer import decode_key, encode_key
from copycat.util.typedefs import JsonValue

_Encodable: TypeAlias = (
    JsonValue | bytes | msgspec.msgpack.Ext | msgspec.Raw | Sequence["_Encodable"] | Mapping[str, "_Encodable"]
)
"""An object that msgspec can encode as MessagePack directly, without an `enc_hook`."""

TAG_PREFIX: Final = "$"

_JSON_SCALAR_TYPES: Final = frozenset({str, int, bool, type(None)})
_JSON_KEY_TYPES: Final = frozenset({str})
_SEQUENCE_TAG_BY_EXTENSION_CODE: Final = {TUPLE: "$tuple", SET: "$set", FROZENSET: "$frozenset"}
_CLASS_AND_PARSER_BY_TAG: Final[dict[str, tuple[type, Callable[[str], Decimal | UUID | date | time]]]] = {
    "$decimal": (Decimal, Decimal),
    "$uuid": (UUID, UUID),
    "$datetime": (unwrap_freezegun_class(datetime), datetime.fromisoformat),
    "$date": (unwrap_freezegun_class(date), date.fromisoformat),
    "$time": (time, time.fromisoformat),
}
_TEXT_TAG_BY_EXTENSION_CODE: Final = {
    EXTENSION_ENCODERS[kind][0]: mark for mark, (kind, _) in _CLASS_AND_PARSER_BY_TAG.items()
}
_LENGTH_PREFIX_BYTES: Final = 2  # the size of each element's length prefix in a tuple key

Ext = msgspec.msgpack.Ext


class _Extension(NamedTuple):
    """An undecoded MessagePack extension. Unlike msgspec's `Ext`, it can be used as a dict key."""

    code: int
    data: bytes


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(ext_hook=lambda code, data: _Extension(code, bytes(data))).decode


# -- values ------------------------------------------------------------------------------------------------------------


def value_to_json(data: bytes) -> JsonValue:
    """Convert an encoded value to its JSON form.

    If that form would not convert back to exactly the same bytes, return `{"$raw": base64}` instead.
    """
    try:
        value = _decode(data)
        shown = value if _is_already_json(value) else _to_json(value)
        if (_encode(value) if shown is value else value_from_json(shown)) == data:
            return shown
    except (*DECODE_ERRORS, ValueError, TypeError, OverflowError, struct.error, CopycatError):
        pass
    return {"$raw": _encode_base64(data)}


def snapshot_part_to_json(data: bytes) -> JsonValue:
    """Convert one chunk of a user-defined state machine's snapshot to JSON.

    A chunk may be a pair of an attribute's name and its encoded value. That value is then converted to JSON as well,
    and tagged as `$encoded`.
    """
    shown = value_to_json(data)
    match shown:
        case [str(name), {"$bytes": str(inner)}]:
            attribute = value_to_json(b64decode(inner))
            if not (attribute.__class__ is dict and "$raw" in attribute):
                return [name, {"$encoded": attribute}]
    return shown


def value_from_json(json_value: JsonValue) -> bytes:
    """Convert the JSON form of a value back to its encoded bytes.

    Raises:
        DecodeError: If the JSON is not a valid value.
    """
    try:
        return _encode(json_value if _is_already_json(json_value) else _json_to_encodable(json_value))
    except OverflowError:  # the value contains an integer over 64 bits
        return _encode(_json_to_encodable(json_value))
    except RecursionError:
        raise DecodeError("the value is nested too deeply") from None
    except UnicodeEncodeError as error:
        raise DecodeError(f"a string contains a lone surrogate: {error}") from None


def _is_already_json(value: Any) -> bool:
    """Check quickly whether a value is the same in JSON and in MessagePack, and so needs no conversion."""
    cls = value.__class__
    if cls is dict:
        return (
            _JSON_KEY_TYPES.issuperset(map(type, value))
            and _JSON_SCALAR_TYPES.issuperset(map(type, value.values()))
            and (len(value) != 1 or next(iter(value))[:1] != TAG_PREFIX)
        )
    return _JSON_SCALAR_TYPES.issuperset(map(type, value)) if cls is list else cls in _JSON_SCALAR_TYPES


def _to_json(value: Any) -> JsonValue:
    cls = value.__class__
    if cls in _JSON_SCALAR_TYPES:
        scalar: JsonValue = value
        return scalar
    if cls is float:
        return value if isfinite(value) else {"$float": str(value)}
    if cls is list:
        return [_to_json(each) for each in value]
    if cls is bytes:
        return {"$bytes": _encode_base64(value)}
    if cls is _Extension:
        return _extension_to_json(value)
    if cls is not dict:
        raise TypeError(f"the Serializer does not support a {cls.__name__}")
    if _JSON_KEY_TYPES.issuperset(map(type, value)) and (len(value) != 1 or next(iter(value))[:1] != TAG_PREFIX):
        return {key: _to_json(each) for key, each in value.items()}
    return {"$dict": [[_to_json(key), _to_json(each)] for key, each in value.items()]}


def _extension_to_json(value: _Extension) -> JsonValue:
    code, data = value
    if code in _SEQUENCE_TAG_BY_EXTENSION_CODE:
        return {_SEQUENCE_TAG_BY_EXTENSION_CODE[code]: [_to_json(each) for each in _decode(data)]}
    if code == REGISTERED_TYPE:
        wire_id, body = _decode(data)
        return {"$registered": [wire_id, _to_json(body)]}
    if code == BIG_INT:
        return {"$int": str(EXTENSION_DECODERS[code](data))}
    if code == UUID_BYTES:
        return {"$uuid": str(UUID(bytes=data))}
    if code in _TEXT_TAG_BY_EXTENSION_CODE:
        return {_TEXT_TAG_BY_EXTENSION_CODE[code]: data.decode()}
    if code not in EXTENSION_DECODERS:
        raise TypeError(f"the Serializer does not support the extension type {code}")
    duration = EXTENSION_DECODERS[code](data)
    return {"$timedelta": [duration.days, duration.seconds, duration.microseconds]}


def _json_to_encodable(json_value: Any) -> _Encodable:
    """Convert the JSON form of a value to an object that msgspec encodes to the value's canonical bytes."""
    cls = json_value.__class__
    if cls is dict:
        if len(json_value) == 1:
            ((mark, body),) = json_value.items()
            if mark[:1] == TAG_PREFIX:
                return _pack_tagged(mark, body)
        return {key: _json_to_encodable(each) for key, each in json_value.items()}
    if cls is list:
        return [_json_to_encodable(each) for each in json_value]
    if cls is int and not INT_MIN <= json_value <= INT_MAX:
        return Ext(BIG_INT, json_value.to_bytes((json_value.bit_length() + 8) // 8, "big", signed=True))
    scalar: JsonValue = json_value
    return scalar


def _pack_tagged(tag: str, body: JsonValue) -> _Encodable:
    """Convert a tagged JSON object, such as `{"$set": [...]}`, to an object that msgspec can encode.

    Raises:
        DecodeError: If the tag is unknown, or the body is invalid for the tag.
    """
    try:
        if tag in _CLASS_AND_PARSER_BY_TAG:
            kind, read = _CLASS_AND_PARSER_BY_TAG[tag]
            code, write = EXTENSION_ENCODERS[kind]
            text, suffix = (
                _split_zone(_require_str(body)) if tag in ("$datetime", "$time") else (_require_str(body), "")
            )
            return Ext(code, write(read(text)) + suffix.encode())
        return _PACKER_BY_TAG[tag](body)
    except KeyError:
        raise DecodeError(f"{tag!r} is not a type tag that this release supports") from None
    except CopycatError:
        raise
    except (msgspec.MsgspecError, ValueError, TypeError, ArithmeticError) as error:
        raise DecodeError(f"{tag!r} has an invalid value: {error}") from None


def _split_zone(text: str) -> tuple[str, str]:
    """Split off a suffix such as `[Europe/Rome]`. The zone is not looked up, because this host may lack it."""
    moment, bracket, rest = text.partition("[")
    return (moment, bracket + rest) if rest.endswith("]") else (text, "")


def _format_datetime(text: str) -> str:
    moment, suffix = _split_zone(text)
    return f"{datetime.fromisoformat(moment)}{suffix}"


def _require_str(body: JsonValue) -> str:
    if body.__class__ is not str:
        raise TypeError(f"expected a string, not {body!r}")
    return str(body)


def _pack_int(body: JsonValue) -> _Encodable:
    return _json_to_encodable(int(_require_str(body)))


def _pack_float(body: Any) -> float:
    if body not in ("nan", "inf", "-inf"):
        raise ValueError(f"{body!r} is neither nan, inf nor -inf")
    return float(body)


def _pack_tuple(body: JsonValue) -> Ext:
    return Ext(TUPLE, _encode([_json_to_encodable(each) for each in _require_list(body)]))


def _pack_set(code: int, body: JsonValue) -> Ext:
    members = sorted({_encode(_json_to_encodable(_require_hashable(each))) for each in _require_list(body)})
    return Ext(code, array_header(len(members)) + b"".join(members))


def _pack_dict(body: JsonValue) -> msgspec.Raw:
    pairs = [
        (_encode(_json_to_encodable(_require_hashable(key))), _encode(_json_to_encodable(each)))
        for key, each in _require_list(body)
    ]
    if len({key for key, _ in pairs}) < len(pairs):
        raise ValueError("a key occurs twice")
    return msgspec.Raw(map_header(len(pairs)) + b"".join(part for pair in pairs for part in pair))


def _pack_timedelta(body: JsonValue) -> Ext:
    code, write = EXTENSION_ENCODERS[timedelta]
    days, seconds, microseconds = _require_list(body)
    return Ext(code, write(timedelta(days, seconds, microseconds)))


def _pack_registered(body: JsonValue) -> Ext:
    wire_id, fields = _require_list(body)
    if wire_id.__class__ not in (int, str):
        raise TypeError(f"a registered type's id must be a number or a name, not {wire_id!r}")
    return Ext(REGISTERED_TYPE, _encode([wire_id, _json_to_encodable(fields)]))


def _require_list(body: Any) -> list[Any]:
    if body.__class__ is not list:
        raise TypeError(f"expected a list, not {body!r}")
    return list(body)


def _require_hashable(json_value: Any) -> Any:
    if json_value.__class__ is list or (
        json_value.__class__ is dict and not (len(json_value) == 1 and next(iter(json_value))[:1] == TAG_PREFIX)
    ):
        raise TypeError(f"{json_value!r} can be neither a key nor a member of a set")
    return json_value


_PACKER_BY_TAG: Final[dict[str, Callable[[JsonValue], _Encodable]]] = {
    "$bytes": lambda body: b64decode(_require_str(body), validate=True),
    "$int": _pack_int,
    "$float": _pack_float,
    "$tuple": _pack_tuple,
    "$set": lambda body: _pack_set(SET, body),
    "$frozenset": lambda body: _pack_set(FROZENSET, body),
    "$dict": _pack_dict,
    "$timedelta": _pack_timedelta,
    "$registered": _pack_registered,
    "$encoded": lambda body: _encode(_json_to_encodable(body)),
    "$raw": lambda body: msgspec.Raw(b64decode(_require_str(body), validate=True)),
}


# -- raw bytes ---------------------------------------------------------------------------------------------------------


def bytes_to_json(data: bytes) -> JsonValue:
    """Convert raw bytes to a JSON string if they are valid UTF-8, and otherwise to `{"$bytes": base64}`."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"$bytes": _encode_base64(data)}


def bytes_from_json(json_value: Any) -> bytes:
    """Convert a JSON string or a `{"$bytes": base64}` object back to raw bytes.

    Raises:
        DecodeError: If the JSON is neither.
    """
    try:
        if json_value.__class__ is str:
            return str(json_value).encode()
        if json_value.__class__ is dict and json_value.keys() == {"$bytes"}:
            return b64decode(_require_str(json_value["$bytes"]), validate=True)
    except ValueError:
        pass
    raise DecodeError(f"{json_value!r} is neither text nor marked as $bytes")


# -- human-readable output ---------------------------------------------------------------------------------------------


def to_readable_json(to_json: Callable[[bytes], JsonValue], data: bytes) -> Any:
    """Convert `data` to JSON with `to_json`, and remove the type tags to make it easier to read.

    For example, a tuple becomes a list and a UUID becomes a string. Bytes, and values that only the user's program can
    decode, become `{"bytes": hex}`. A dict with non-string keys becomes `{"pairs": [...]}`.
    """
    try:
        return _remove_tags(to_json(data))
    except KeyError:
        return {"bytes": data.hex()}


def _remove_tags(json_value: Any) -> JsonValue:
    """Replace the tagged objects in a JSON value with their untagged, human-readable forms.

    Raises:
        KeyError: If a tag has no untagged form.
    """
    if json_value.__class__ is list:
        return [*map(_remove_tags, json_value)]
    if json_value.__class__ is not dict:
        scalar: JsonValue = json_value
        return scalar
    if len(json_value) == 1:
        ((tag, body),) = json_value.items()
        if tag[:1] == TAG_PREFIX:
            return _READABLE_FORM_BY_TAG[tag](body)
    return {key: _remove_tags(each) for key, each in json_value.items()}


_READABLE_FORM_BY_TAG: Final[dict[str, Callable[[Any], JsonValue]]] = {
    **dict.fromkeys(("$decimal", "$uuid", "$date", "$time", "$float"), str),
    **dict.fromkeys(_SEQUENCE_TAG_BY_EXTENSION_CODE.values(), _remove_tags),
    "$bytes": lambda body: {"bytes": b64decode(body).hex()},
    "$int": int,
    "$dict": lambda body: {"pairs": _remove_tags(body)},
    "$datetime": _format_datetime,
    "$timedelta": lambda body: str(timedelta(*body)),
}


# -- keys --------------------------------------------------------------------------------------------------------------


def key_to_json(data: bytes) -> JsonValue:
    """Convert an encoded map key or set member to its JSON form."""
    try:
        shown = _key_to_json(data)
        if key_from_json(shown) == data:
            return shown
    except (*DECODE_ERRORS, ValueError, CopycatError):
        pass
    return {"$raw": _encode_base64(data)}


def key_from_json(json_value: JsonValue) -> bytes:
    """Convert the JSON form of a key back to its canonical bytes.

    Raises:
        DecodeError: If the JSON is not a valid key.
        SerializationError: If `encode_key` does not accept the key.
        TooLargeError: If `encode_key` finds the key too large.
    """
    if json_value.__class__ is str:
        return encode_key(json_value)
    data = _key_from_json(json_value)
    if len(data) > KEY_SIZE_BYTES_MAX:
        raise DecodeError(f"a key of {len(data)} bytes; the limit is {KEY_SIZE_BYTES_MAX}")
    return data


def _key_to_json(data: bytes) -> JsonValue:
    tag = data[:1]
    body = data[1:]
    if tag == b"s":
        return body.decode()
    if tag == b"(":
        return {"$tuple": [_key_to_json(member) for member in _split_tuple_key(body)]}
    if tag == b"e":
        return {"$enum": [int.from_bytes(body[:2], "big"), body[2:].decode()]}
    key = decode_key(data)
    if key.__class__ is int and not INT_MIN <= key <= INT_MAX:
        return {"$int": str(key)}
    return {"$uuid": str(key)} if key.__class__ is UUID else _to_json(key)


def _split_tuple_key(body: bytes) -> list[bytes]:
    members = []
    position = 0
    while position < len(body):
        start = position + _LENGTH_PREFIX_BYTES
        position = start + int.from_bytes(body[position:start], "big")
        members.append(body[start:position])
    return members


def _key_from_json(json_value: Any, depth: int = 0) -> bytes:
    if json_value.__class__ is not dict:
        if json_value is None or json_value.__class__ is list:
            raise _invalid_key_error(json_value)
        return encode_key(json_value)
    try:
        ((tag, body),) = json_value.items()
        return _tuple_key_from_json(body, depth + 1) if tag == "$tuple" else _KEY_ENCODER_BY_TAG[tag](body)
    except KeyError:
        raise _invalid_key_error(json_value) from None
    except CopycatError:
        raise
    except (msgspec.MsgspecError, ValueError, TypeError, OverflowError) as error:
        raise DecodeError(f"{json_value!r} is not a valid key: {error}") from None


def _invalid_key_error(json_value: JsonValue) -> DecodeError:
    return DecodeError(f"{json_value!r} is not a valid key: use a string, an integer, true, false, or a tagged value")


def _tuple_key_from_json(members: JsonValue, depth: int) -> bytes:
    if depth > KEY_DEPTH_MAX:
        raise DecodeError(f"a key has tuples nested deeper than {KEY_DEPTH_MAX} levels")
    parts = [_key_from_json(member, depth) for member in _require_list(members)]
    return b"(" + b"".join(len(part).to_bytes(_LENGTH_PREFIX_BYTES, "big") + part for part in parts)


def _enum_key_from_json(body: JsonValue) -> bytes:
    wire_id, name = _require_list(body)
    return b"e" + int(wire_id).to_bytes(_LENGTH_PREFIX_BYTES, "big") + _require_str(name).encode()


_KEY_ENCODER_BY_TAG: Final[dict[str, Callable[[JsonValue], bytes]]] = {
    "$bytes": lambda body: encode_key(b64decode(_require_str(body), validate=True)),
    "$int": lambda body: encode_key(int(_require_str(body))),
    "$uuid": lambda body: encode_key(UUID(_require_str(body))),
    "$enum": _enum_key_from_json,
    "$raw": lambda body: b64decode(_require_str(body), validate=True),
}


def _encode_base64(data: bytes) -> str:
    return b64encode(data).decode()
