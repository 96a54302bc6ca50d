"""Encoding and decoding of Raft messages. Only members exchange them, so clients do not import this module.

Source: protocol §10.8.
"""

import struct
from collections.abc import Callable
from operator import attrgetter
from struct import Struct
from typing import Any, get_type_hints

import msgspec

from copycat.errors import ProtocolError
from copycat.io.msgpack import DECODE_ERRORS
from copycat.raft.protocol.messages import (
    Append,
    AppendResponse,
    Install,
    InstallResponse,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from copycat.raft.protocol.wire import Tag, encode_msgpack

_MESSAGE_CLASSES: dict[int, type] = {
    Tag.PRE_VOTE_REQUEST: PreVoteRequest,
    Tag.PRE_VOTE_RESPONSE: PreVoteResponse,
    Tag.VOTE_REQUEST: VoteRequest,
    Tag.VOTE_RESPONSE: VoteResponse,
    Tag.APPEND: Append,
    Tag.APPEND_RESPONSE: AppendResponse,
    Tag.INSTALL: Install,
    Tag.INSTALL_RESPONSE: InstallResponse,
    Tag.TIMEOUT_NOW: TimeoutNow,
}
_TAG_BY_MESSAGE_CLASS = {cls: bytes([tag]) for tag, cls in _MESSAGE_CLASSES.items()}


MessageFields = tuple[Any, ...]
"""The values of a Raft message's fields, in the order that its class declares them, without its blocks."""


def _field_names(cls: type[msgspec.Struct]) -> list[str]:
    return [name for name in cls.__struct_fields__ if name != "blocks"]


def _field_decoder(cls: type, count: int | None = None) -> Callable[[bytes], MessageFields]:
    """Return a function that decodes the first `count` fields of a message, or all fields if `count` is None."""
    hints = get_type_hints(cls)
    # The type is built at run time.
    return msgspec.msgpack.Decoder(tuple[tuple(hints[name] for name in _field_names(cls)[:count])]).decode  # type: ignore[misc]


def _field_getter(names: list[str]) -> Callable[[Message], MessageFields]:
    get = attrgetter(*names)
    # `attrgetter` returns a bare value, not a tuple, for a single name.
    return get if len(names) > 1 else lambda message: (get(message),)


_FIELD_GETTERS = {cls: _field_getter(_field_names(cls)) for cls in _MESSAGE_CLASSES.values()}
_DECODERS_BY_TAG = {tag: (cls, _field_decoder(cls)) for tag, cls in _MESSAGE_CLASSES.items()}
# Keyed by the MessagePack array header.
_APPEND_DECODERS = {0x90 | count: _field_decoder(Append, count) for count in (11, 12)}
APPEND_HEADER_LENGTH_STRUCT = Struct("<I")


def encode_message(message: Message) -> bytes:
    """Encode a Raft message that carries no blocks. Use `encode_append` for an append with blocks."""
    return _TAG_BY_MESSAGE_CLASS[type(message)] + encode_msgpack(_FIELD_GETTERS[type(message)](message))


def encode_append(fields_in_order: MessageFields, records: bytes) -> bytes:
    """Encode an append from its fields, in the order that `Append` declares them, and the raw log records."""
    head = encode_msgpack(fields_in_order)
    return b"".join((_TAG_BY_MESSAGE_CLASS[Append], APPEND_HEADER_LENGTH_STRUCT.pack(len(head)), head, records))


def decode_message(frame: bytes) -> Message:
    """Decode any Raft message other than `Append`.

    Raises:
        ProtocolError: If the frame is malformed.
    """
    try:
        cls, decode = _DECODERS_BY_TAG[frame[0]]
        values = decode(frame[1:])
    except (KeyError, IndexError, *DECODE_ERRORS) as error:
        raise ProtocolError(f"a consensus message cannot be read: {error}") from None
    message: Message = cls(*values)
    return message


def decode_append(frame: bytes) -> tuple[Append, bytes]:
    """Decode an append frame into an `Append` without blocks and the raw log records that follow it.

    Raises:
        ProtocolError: If the frame is malformed.
    """
    try:
        (length,) = APPEND_HEADER_LENGTH_STRUCT.unpack_from(frame, 1)
        end = 1 + APPEND_HEADER_LENGTH_STRUCT.size + length
        if end > len(frame):
            raise ProtocolError(
                f"an append declares a header of {length} bytes, but the whole frame has only {len(frame)}"
            )
        head = frame[1 + APPEND_HEADER_LENGTH_STRUCT.size : end]
        values = _APPEND_DECODERS[head[0]](head)
    except (struct.error, LookupError, *DECODE_ERRORS) as error:
        raise ProtocolError(f"an append cannot be read: {error}") from None
    return Append(*values), frame[end:]
