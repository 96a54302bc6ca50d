"""Low-level MessagePack helpers: Copycat's extension types, header encoding, and a check of nesting depth.

Types that MessagePack cannot distinguish are encoded as extensions:

    1 tuple, 2 set, 3 frozenset   an array; a set is sorted by the encodings of its members
    4 Decimal                     its text
    5 int beyond 64 bits          two's complement, big-endian
    6 UUID                        16 bytes
    7 datetime, 8 date, 9 time    ISO 8601, with a time zone's offset and without `fold`; a value that a handle stores
                                  may end with the key of its ZoneInfo, as in RFC 9557: [Europe/Rome]
    10 timedelta                  days, seconds, microseconds, 4 bytes each
    11 a registered type          an array of the id or name, and the body: a map of fields, an Enum member's name,
                                  or the bytes that the type's own serializer wrote

Header bytes and lengths follow the MessagePack specification.

Source: protocol §7.1.
"""

import struct
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from operator import eq
from types import NoneType, UnionType
from typing import Any, Final, Union, get_args, get_origin
from uuid import UUID

import msgspec

from copycat.util.typedefs import Decoder, Encoder, TypeHint

TUPLE, SET, FROZENSET, DECIMAL, BIG_INT, UUID_BYTES, DATETIME, DATE, TIME, TIMEDELTA, REGISTERED_TYPE = range(1, 12)
DECODE_ERRORS: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""The exceptions that decoding malformed MessagePack can raise, including those for invalid UTF-8 and deep nesting."""

READABLE_DEPTH_MAX: Final = 256
"""The maximum nesting depth that every member and client can decode, regardless of its current stack depth.

The actual limit depends on the version, and is lowest on Python 3.11, which a member or a client of 0.18 may run. That
fails at 330 levels of values and 990 levels of plain MessagePack, minus the current stack depth. All members must
refuse the same values, so this limit is fixed.
"""

EXACT_VALUE_PREFIX: Final = b"\x92\xadcopycat.exact"
"""The start of the extension for a registered type that wraps the exact encoding of arguments, a result or an event."""

INT_MIN = -(2**63)
INT_MAX = 2**64 - 1

SCALAR_TYPES: Final = frozenset({str, bytes, int, bool, float})  # each has its own MessagePack type
SCALAR_OR_NONE_TYPES: Final = frozenset({*SCALAR_TYPES, type(None)})

keeps_details: Final = ContextVar("copycat_keeps_details", default=False)
"""Whether encoders also write the key of each ZoneInfo, and the unset fields of each model.

Handles do so from `Level.RELEASE_1_0` on. The encodings of state machines and of keys never have these details. A
context variable carries the choice, because custom serializers encode the parts of their objects with public methods.
"""

has_met_varying_zone: Final = ContextVar("copycat_has_met_varying_zone", default=False)
"""Set when the encoder writes only the offset of a zone that needs its name, and reset by whoever handles that.

It spares the calls without such a zone a search. An unrelated value may have left it set, so it proves nothing.
"""


def _encode_iso_with_offset(moment: datetime | time) -> bytes:
    zone = moment.tzinfo
    if zone is not None and zone.__class__ is not timezone:
        key = zone_key(moment)
        if key and keeps_details.get():
            return f"{moment.isoformat()}[{key}]".encode()
        if key or not has_fixed_offset(moment):
            has_met_varying_zone.set(True)
    return moment.isoformat().encode()


def zone_key(moment: datetime | time) -> str | None:
    """Return the key of the ZoneInfo of `moment`, or None if it has no such zone."""
    from zoneinfo import ZoneInfo  # most programs never need it

    return moment.tzinfo.key if isinstance(moment.tzinfo, ZoneInfo) else None


def has_fixed_offset(moment: datetime | time) -> bool:
    """Return whether the `tzinfo` of `moment`, which may have any class, has the same offset all year, or is None."""
    try:
        # A zone that needs a date varies, except for UTC itself, which dateutil reads from a file like any other zone.
        if moment.tzinfo is not None and moment.tzinfo.utcoffset(None) is None and moment.tzname() != "UTC":
            return False
    except AttributeError, TypeError, NotImplementedError:  # its class does not expect None, or has no names
        return False
    # Some classes give their standard offset if they are asked without a date.
    seasons = [moment.replace(month=month, day=1) for month in (1, 7)] if isinstance(moment, datetime) else []
    return all(each.utcoffset() == moment.utcoffset() for each in seasons)


def _attach_zone(moment: Any, key: str) -> Any:
    """Return `moment` in the zone `key`, or unchanged if this host lacks the zone. Its offset decides the `fold`."""
    from zoneinfo import ZoneInfo

    try:
        zone = ZoneInfo(key)
        for fold in (0, 1):  # unlike `astimezone`, this also keeps a local time that the clocks skip
            if (local := moment.replace(tzinfo=zone, fold=fold)).utcoffset() == moment.utcoffset():
                return local
        # The rules of the zone have changed, or differ on this host.
        return moment.astimezone(zone) if isinstance(moment, datetime) and moment.tzinfo else moment
    except LookupError, ValueError, OSError, OverflowError:
        return moment


def unwrap_freezegun_class(cls: Any) -> Any:
    """Return the real `datetime` or `date` class for freezegun's fake subclass, and any other class unchanged.

    While time is frozen, freezegun replaces these two classes in every module, including this module.
    """
    return cls.__base__ if cls.__module__ == "freezegun.api" else cls


def _make_iso_decoder(cls: type[date | time], allows_zone: Callable[[], bool]) -> Callable[[bytes], date | time]:
    read: Callable[[str], date | time] = unwrap_freezegun_class(cls).fromisoformat

    def decode(data: bytes) -> date | time:
        text = data.decode()
        if "[" not in text or not allows_zone():
            return read(text)
        text, _, key = text.removesuffix("]").partition("[")
        moment: date | time = _attach_zone(read(text), key)
        return moment

    return decode


_TIMEDELTA_FORMAT: Final = struct.Struct(">iii")
EXTENSION_ENCODERS: Final[dict[type, tuple[int, Encoder]]] = {
    Decimal: (DECIMAL, lambda value: str(value).encode()),
    UUID: (UUID_BYTES, lambda value: bytes(value.bytes)),
    unwrap_freezegun_class(datetime): (DATETIME, _encode_iso_with_offset),
    unwrap_freezegun_class(date): (DATE, lambda value: value.isoformat().encode()),
    time: (TIME, _encode_iso_with_offset),
    timedelta: (TIMEDELTA, lambda value: _TIMEDELTA_FORMAT.pack(value.days, value.seconds, value.microseconds)),
}
EXTENSION_DECODERS: Final[dict[int, Decoder]] = {
    DECIMAL: lambda data: Decimal(data.decode()),
    BIG_INT: lambda data: int.from_bytes(data, "big", signed=True),
    UUID_BYTES: lambda data: UUID(bytes=data),
    DATETIME: _make_iso_decoder(datetime, keeps_details.get),
    DATE: _make_iso_decoder(date, lambda: False),
    TIME: _make_iso_decoder(time, keeps_details.get),
    TIMEDELTA: lambda data: timedelta(*_TIMEDELTA_FORMAT.unpack(data)),
}
"""In a state machine, these decoders refuse the key of a zone, as members of release 0.18 do."""

STORED_EXTENSION_DECODERS: Final[dict[int, Decoder]] = EXTENSION_DECODERS | {
    DATETIME: _make_iso_decoder(datetime, lambda: True),
    TIME: _make_iso_decoder(time, lambda: True),
}
NATIVELY_ENCODED_TYPES: Final = frozenset(
    {*SCALAR_OR_NONE_TYPES, *EXTENSION_ENCODERS, list, tuple, dict, set, frozenset, object}
)

_ARRAY_FORMAT_CODES: Final = (0x90, 0xDC, 0xDD)
_MAP_FORMAT_CODES: Final = (0x80, 0xDE, 0xDF)
_ARRAY_EXTENSION_CODES: Final = tuple(bytes((code,)) for code in (TUPLE, SET, FROZENSET, REGISTERED_TYPE))
CONTAINER_FORMAT_CODES: Final = frozenset(
    {*range(0x80, 0xA0), *range(0xC7, 0xCA), *range(0xD4, 0xD9), *range(0xDC, 0xE0)}
)
_NON_CONTAINER_FORMAT_CODES: Final = bytes(sorted(set(range(256)) - CONTAINER_FORMAT_CODES))
# The total size of an item, indexed by its first byte. It is 0 for containers and items with a length field.
_ITEM_SIZE_BY_FIRST_BYTE: Final = (
    *(1 for _ in range(0x80)),  # small ints
    *(0 for _ in range(0x80, 0xA0)),  # small maps and arrays
    *range(1, 33),  # short strings
    *(1, 1, 1, 1, 0, 0, 0, 0, 0, 0, 5, 9, 2, 3, 5, 9, 2, 3, 5, 9),  # 0xC0: nil, bools, bytes, extensions, numbers
    *(0 for _ in range(0xD4, 0xE0)),  # extensions, strings, arrays, maps
    *(1 for _ in range(0xE0, 0x100)),  # small negative ints
)
# The number of items in a small map or array, by first byte. A map's keys and values both count.
_ITEM_COUNT_BY_FIRST_BYTE: Final = (*(0 for _ in range(0x80)), *range(0, 32, 2), *range(16))
# The size of the length field, by first byte. Extensions of 1, 2, 4, 8 and 16 bytes have no length field.
_LENGTH_FIELD_SIZES: Final = {
    0xC4: 1, 0xC5: 2, 0xC6: 4, 0xC7: 1, 0xC8: 2, 0xC9: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4, 0xDC: 2, 0xDD: 4, 0xDE: 2, 0xDF: 4,
}  # fmt: skip


def are_all_scalars(members: Iterable[object]) -> bool:
    """Return whether all `members` are scalars, other than NaN, that MessagePack can encode without conversion.

    The loops run in C, which makes this a fast path for most lists and dicts.
    """
    classes = set(map(type, members))
    return classes <= SCALAR_OR_NONE_TYPES and (float not in classes or all(map(eq, members, members)))


def scalar_classes_in(hint: TypeHint) -> tuple[TypeHint, ...]:
    """Return the classes in `hint` if it is a scalar type or a union of scalar types, and otherwise an empty tuple.

    A union of `str` and `bytes` also gives an empty tuple, because msgspec cannot decode it.
    """
    classes = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
    is_flat = all(any(kind is each for each in SCALAR_OR_NONE_TYPES) for kind in classes)
    return classes if is_flat and not {str, bytes} <= {*classes} and hint is not NoneType else ()


def array_header(count: int) -> bytes:
    """Encode the header of an array of `count` items."""
    return _encode_header(_ARRAY_FORMAT_CODES, count)


def map_header(count: int) -> bytes:
    """Encode the header of a map of `count` keys, each followed by its value."""
    return _encode_header(_MAP_FORMAT_CODES, count)


def bytes_header(size: int) -> bytes:
    """Encode the header of a byte string of `size` bytes."""
    if size < 2**8:
        return bytes((0xC4, size))
    if size < 2**16:
        return struct.pack(">BH", 0xC5, size)
    return struct.pack(">BI", 0xC6, size)


def _encode_header(heads: tuple[int, int, int], count: int) -> bytes:
    if count < 16:
        return bytes((heads[0] | count,))
    if count < 2**16:
        return struct.pack(">BH", heads[1], count)
    return struct.pack(">BI", heads[2], count)


def parse_extension_header(data: bytes) -> tuple[int, int, int]:
    """Return the payload offset, payload size and type code of a MessagePack extension, or (0, 0, 0) for other data."""
    head = data[0] if len(data) > 2 else 0
    if head == 0xC7:
        return 3, data[1], data[2]
    if 0xD4 <= head <= 0xD8:
        return 2, 1 << head - 0xD4, data[1]
    if head == 0xC8 or head == 0xC9:
        start = 4 if head == 0xC8 else 6
        return start, int.from_bytes(data[1 : start - 1], "big"), data[start - 1] if len(data) >= start else 0
    return 0, 0, 0


def array_length(data: bytes, start: int = 0) -> int:
    """Return the length in the MessagePack array header at `start`, or -1 if there is none."""
    lead = data[start] if len(data) > start else 0
    if 0x90 <= lead <= 0x9F:
        return lead & 0x0F
    if lead == 0xDC:
        return int.from_bytes(data[start + 1 : start + 3], "big")
    if lead == 0xDD:
        return int.from_bytes(data[start + 1 : start + 5], "big")
    return -1


def tuple_length(data: bytes) -> int:
    """Return the length of an encoded tuple without decoding it, or -1 for other data."""
    if len(data) > 3 and data[0] == 0xC7 and data[2] == TUPLE and 0x90 <= data[3] <= 0x9F:  # most calls' arguments
        return data[3] - 0x90
    start, _, code = parse_extension_header(data)
    return array_length(data, start) if code == TUPLE else -1


def exceeds_nesting_depth(data: bytes, depth: int) -> bool:
    """Return whether the MessagePack `data` nests containers more than `depth` levels deep, without decoding it."""
    # Data with at most `depth` container header bytes cannot be nested too deeply, so it needs no scan.
    return (
        len(data) > depth
        and len(data.translate(None, _NON_CONTAINER_FORMAT_CODES)) > depth
        and _scan_exceeds_depth(data, depth)
    )


def _scan_exceeds_depth(data: bytes, depth: int) -> bool:
    """Scan MessagePack `data` item by item, without recursion, and return whether its nesting exceeds `depth`.

    The scan descends into extensions that contain an array, and skips other extensions. It does not report malformed
    data. The decoder reads in the same order, so it fails at the malformed byte and never reaches the rest.
    """
    position = 0
    outer: list[int] = []  # the number of items left in each enclosing container
    left = 1  # the number of items left in the current container
    with suppress(IndexError):  # the data is truncated; testing for that at each item would be slower
        while True:
            if size := _ITEM_SIZE_BY_FIRST_BYTE[data[position]]:
                position += size
                if left := left - 1:  # most items neither begin nor end a container
                    continue
            elif (head := data[position]) < 0xA0:
                outer.append(left - 1)
                left = _ITEM_COUNT_BY_FIRST_BYTE[head]
                position += 1
            else:
                width = _LENGTH_FIELD_SIZES.get(head, 0)
                body = position + 1 + width
                count = int.from_bytes(data[position + 1 : body], "big") if width else 1 << max(head - 0xD4, 0)
                if head >= 0xDC:
                    outer.append(left - 1)
                    left = count * (2 if head >= 0xDE else 1)
                    position = body
                elif not (0xC7 <= head <= 0xC9 or 0xD4 <= head <= 0xD8):
                    position = body + count
                    left -= 1
                elif data[body : body + 1] in _ARRAY_EXTENSION_CODES:
                    position = body + 1  # the payload is one array, which counts as the item
                else:
                    position = body + 1 + count
                    left -= 1
            if len(outer) > depth:
                return True
            while left <= 0:
                if not outer:
                    return False
                left = outer.pop()
    return False
