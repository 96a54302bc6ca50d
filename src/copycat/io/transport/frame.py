"""Encodes frames and decodes a byte stream into frames, without doing any I/O.

The wire format in each direction is:

    preamble   magic b"CPYCAT", version u16            once
    frame      length u32, crc32 u32, payload          repeated

Integers are big-endian, and `length` and `crc32` describe the payload. The client's first frame is its hello. The
server's first frame is one status byte (HANDSHAKE_ACCEPTED or HANDSHAKE_REFUSED), followed by its hello or by the
reason as text. Later frames are opaque to this package.

If the peer has announced support for it, a large frame may be sent in fragments, with other frames in between. The two
highest bits of `length` indicate this: FRAGMENT_FLAG, and also LAST_FRAGMENT_FLAG on the last fragment. Only one frame
is fragmented at a time, and an empty fragment cancels it. Such a peer also responds to numbered flow-control pings. A
ping has both bits set, no payload, and its number in place of the checksum. Its pong has only LAST_FRAGMENT_FLAG set.

Incoming data is untrusted. Frame lengths are limited, and the limit is small until the handshake is complete. Memory
use grows with the bytes received, never with the announced length. The first bytes from a foreign client are used to
identify its protocol, because "speaks HTTP, not Copycat" is much easier to debug than "bad magic".

Source: protocol §10.6.
"""

import struct
import zlib
from collections.abc import Callable
from typing import Final

from copycat.errors import ProtocolError

MAGIC: Final = b"CPYCAT"
VERSION: Final = 1
PREAMBLE: Final = MAGIC + struct.pack(">H", VERSION)

HANDSHAKE_ACCEPTED: Final = b"\x00"
HANDSHAKE_REFUSED: Final = b"\x01"

MAX_FRAME: Final = 16 * 1024 * 1024
# The most that an unidentified peer can make this side buffer. A real hello is a few hundred bytes.
HANDSHAKE_BYTES_MAX: Final = 64 * 1024

HEADER: Final = struct.Struct(">II")  # length, checksum
HEADER_SIZE: Final = HEADER.size

FRAGMENT_FLAG: Final = 1 << 31  # set in the length field of a fragment
LAST_FRAGMENT_FLAG: Final = 1 << 30  # also set for the last fragment

# The shortest foreign message that is recognized is a TLS alert, of seven bytes. With fewer bytes, wait for more.
_PROTOCOL_DETECTION_BYTES: Final = 7
_HTTP_PREFIXES: Final = (
    *(b"GET ", b"HEAD ", b"POST ", b"PUT ", b"DELETE ", b"PATCH ", b"OPTIONS", b"CONNECT", b"TRACE ", b"PRI * "),
    b"HTTP/",
)
_TLS_PREFIXES: Final = (b"\x16\x03", b"\x15\x03")  # handshake record (ClientHello), alert record


UNFRAGMENTED_BYTES_MAX: Final = 64 * 1024
"""The size above which a frame is sent in fragments, if the peer supports fragments.

Sending this many bytes takes 50 ms at 10 Mbit/s. On a connection with fragments, this is also how much each sender may
send per round of a `FairQueue`.
"""

FRAGMENT_BYTES_MAX: Final = 1 << 20  # keeps the wait short for frames behind a fragment

OVERSIZED_FRAME_BYTES_KEPT: Final = 64
"""The number of leading bytes that are retained from an oversized frame while the rest is skipped."""

OversizedFrameHandler = Callable[[bytes, int, int], bytes | None]
"""A callback that returns a substitute for an oversized frame, given its leading bytes, its size and the limit."""


def encode_frame(payload: bytes) -> bytes:
    """Return `payload` with a frame header prepended. The caller must check the size limit."""
    return HEADER.pack(len(payload), zlib.crc32(payload)) + payload


def encode_frames(payloads: list[bytes]) -> bytes:
    """Encode each payload as a frame, and join the frames in order for a single write."""
    if len(payloads) == 1:
        return encode_frame(payloads[0])
    pack = HEADER.pack
    crc32 = zlib.crc32
    parts: list[bytes] = []
    append = parts.append
    for payload in payloads:
        append(pack(len(payload), crc32(payload)))
        append(payload)
    return b"".join(parts)


def encode_fragment(frame: bytes, start: int, end: int) -> bytes:
    """Encode `frame[start:end]` as one fragment of a large frame."""
    payload = memoryview(frame)[start:end]
    size = len(payload) | (FRAGMENT_FLAG | LAST_FRAGMENT_FLAG if end >= len(frame) else FRAGMENT_FLAG)
    return b"".join((HEADER.pack(size, zlib.crc32(payload)), payload))


CANCELLATION_FRAGMENT: Final = HEADER.pack(FRAGMENT_FLAG, 0)
"""An empty fragment, which notifies the peer that the rest of a partly sent frame will not follow."""


def encode_ping(number: int) -> bytes:
    """Encode a numbered flow-control ping, to which the peer responds once it has read all earlier data.

    The protocol reference calls a ping a "mark", and its pong an "echo".
    """
    return HEADER.pack(FRAGMENT_FLAG | LAST_FRAGMENT_FLAG, number)


def encode_pong(number: int) -> bytes:
    """Encode the response to the peer's flow-control ping with this number."""
    return HEADER.pack(LAST_FRAGMENT_FLAG, number)


class FrameDecoder:
    """Decodes one direction of a connection's byte stream into frames, however the bytes are split across reads.

    After `feed` has raised an exception, the decoder is unusable and the connection must be closed.

    Args:
        max_frame: The maximum payload size in bytes. The first frame, the handshake, is also limited to
            HANDSHAKE_BYTES_MAX.

    Attributes:
        on_oversized_frame: A callback for a frame that is larger than `max_frame`, but within the default limit
            MAX_FRAME that other processes may use. The frame is skipped, and the callback's result is delivered
            instead. If the callback is None or returns None, the frame is a protocol error.
    """

    __slots__ = (
        "_bytes_needed",
        "_fragment_buffer",
        "_fragment_total_bytes",
        "_has_handshake",
        "_has_preamble",
        "_max_frame_bytes",
        "_oversized_frame",
        "_unparsed_bytes",
        "on_oversized_frame",
        "peer_version",
        "received_pings",
        "received_pongs",
    )  # fmt: skip

    def __init__(self, max_frame: int = MAX_FRAME) -> None:
        self.peer_version: int | None = None  # set once the magic matches, even if the version is refused
        self.on_oversized_frame: OversizedFrameHandler | None = None
        self.received_pings: list[int] = []  # the caller removes them and sends pongs
        self.received_pongs: list[int] = []  # the caller removes them
        self._oversized_frame: _OversizedFrame | None = None  # the frame that is being skipped
        self._fragment_buffer = bytearray()  # the fragments so far; only the leading bytes of an oversized frame
        self._fragment_total_bytes = 0
        self._max_frame_bytes = min(max_frame, LAST_FRAGMENT_FLAG - 1)
        self._unparsed_bytes = bytearray()  # a bytearray, so that many tiny reads do not waste memory
        # The size that `_unparsed_bytes` must reach before it is parsed again.
        self._bytes_needed = _PROTOCOL_DETECTION_BYTES
        self._has_preamble = False
        self._has_handshake = False

    @property
    def has_partial_frame(self) -> bool:
        """Whether the decoder is in the middle of a preamble or frame, so that end of stream would be a truncation."""
        return bool(self._unparsed_bytes) or self._fragment_total_bytes > 0 or self._oversized_frame is not None

    def feed(self, data: bytes) -> list[bytes]:
        """Consume received bytes, and return the payloads of all frames that they complete, in order.

        Raises:
            ProtocolError: If the data is invalid. The message is phrased to follow the peer's name, as in "speaks HTTP,
                not Copycat". Valid frames earlier in the same `data` are discarded.
        """
        pending = self._unparsed_bytes
        if not pending and self._has_handshake and self._oversized_frame is None and len(data) > HEADER_SIZE:
            length, checksum = HEADER.unpack_from(data)
            if length == len(data) - HEADER_SIZE <= self._max_frame_bytes:  # the common case: exactly one frame
                payload = data[HEADER_SIZE:]
                if zlib.crc32(payload) == checksum:
                    return [payload]
        frames: list[bytes] = []
        offset = (
            0 if self._oversized_frame is None else self._skip_oversized_frame(self._oversized_frame, data, 0, frames)
        )
        if pending:
            pending += data
            if len(pending) < self._bytes_needed:
                return []
            data = bytes(pending)
            pending.clear()
        if not self._has_preamble:
            offset = self._parse_preamble(data)
            if not self._has_preamble:
                pending += data
                return []
        size = len(data)
        limit = self._max_frame_bytes if self._has_handshake else min(self._max_frame_bytes, HANDSHAKE_BYTES_MAX)
        unpack_from = HEADER.unpack_from
        crc32 = zlib.crc32
        needed = HEADER_SIZE
        append = frames.append
        while size - offset >= HEADER_SIZE:
            length, checksum = unpack_from(data, offset)
            if length > limit:
                if frames:
                    limit = self._max_frame_bytes  # the handshake frame was earlier in this same data
                if length in (FRAGMENT_FLAG | LAST_FRAGMENT_FLAG, LAST_FRAGMENT_FLAG) and (
                    self._has_handshake or frames
                ):
                    (self.received_pings if length & FRAGMENT_FLAG else self.received_pongs).append(checksum)
                    offset += HEADER_SIZE
                    continue
                if length & FRAGMENT_FLAG and (self._has_handshake or frames):
                    part = length & ~(FRAGMENT_FLAG | LAST_FRAGMENT_FLAG)
                    if part > FRAGMENT_BYTES_MAX:
                        raise ProtocolError(f"sent a part of {part} bytes; the limit is {FRAGMENT_BYTES_MAX}")
                    end = offset + HEADER_SIZE + part
                    if end > size:
                        needed = end - offset
                        break
                    self._add_fragment(
                        data[offset + HEADER_SIZE : end], checksum, frames, is_last=bool(length & LAST_FRAGMENT_FLAG)
                    )
                    offset = end
                    continue
                if length > limit:
                    if self.on_oversized_frame is None or length > MAX_FRAME or not (self._has_handshake or frames):
                        raise ProtocolError(f"sent a frame of {length} bytes; the limit is {limit}")
                    excess = self._oversized_frame = _OversizedFrame(length, checksum)
                    offset = self._skip_oversized_frame(excess, data, offset + HEADER_SIZE, frames)
                    continue
            begin = offset + HEADER_SIZE
            end = begin + length
            if end > size:
                needed = end - offset
                break
            payload = data[begin:end]
            if crc32(payload) != checksum:
                raise ProtocolError(f"sent a frame of {length} bytes whose checksum does not match")
            append(payload)
            offset = end
        self._bytes_needed = needed
        if offset < size:
            pending += memoryview(data)[offset:] if offset else data
        if frames:
            self._has_handshake = True
        return frames

    def _add_fragment(self, part: bytes, checksum: int, frames: list[bytes], *, is_last: bool) -> None:
        """Verify and buffer one fragment. After the last fragment, append the reassembled frame to `frames`."""
        if zlib.crc32(part) != checksum:
            raise ProtocolError(f"sent a part of {len(part)} bytes whose checksum does not match")
        begun = self._fragment_buffer
        limit = self._max_frame_bytes
        self._fragment_total_bytes += len(part)
        if self._fragment_total_bytes <= limit:
            begun += part
        else:
            if self.on_oversized_frame is None or self._fragment_total_bytes > MAX_FRAME:
                raise ProtocolError(f"sent a frame of {self._fragment_total_bytes} bytes or more; the limit is {limit}")
            begun += part[:OVERSIZED_FRAME_BYTES_KEPT]
            del begun[OVERSIZED_FRAME_BYTES_KEPT:]
        if is_last:
            frames.append(
                bytes(begun)
                if self._fragment_total_bytes <= limit
                else self._substitute_oversized_frame(bytes(begun), self._fragment_total_bytes)
            )
        if is_last or not part:
            self._fragment_buffer = bytearray()
            self._fragment_total_bytes = 0

    def _substitute_oversized_frame(self, head: bytes, size: int) -> bytes:
        """Return the frame to deliver in place of an oversized frame.

        Raises:
            ProtocolError: If no callback is set, or the callback returns None.
        """
        frame = (
            self.on_oversized_frame(head, size, self._max_frame_bytes) if self.on_oversized_frame is not None else None
        )
        if frame is None:
            raise ProtocolError(f"sent a frame of {size} bytes; the limit is {self._max_frame_bytes}")
        return frame

    def _skip_oversized_frame(self, excess: "_OversizedFrame", data: bytes, offset: int, frames: list[bytes]) -> int:
        """Skip the bytes of an oversized frame in `data`, starting at `offset`, and return the offset after them."""
        part = data[offset : offset + excess.remaining_bytes]
        excess.prefix += part[: OVERSIZED_FRAME_BYTES_KEPT - len(excess.prefix)]
        excess.remaining_bytes -= len(part)
        excess.running_crc = zlib.crc32(part, excess.running_crc)
        if not excess.remaining_bytes:
            self._oversized_frame = None
            if excess.running_crc != excess.expected_checksum:
                raise ProtocolError(f"sent a frame of {excess.size} bytes whose checksum does not match")
            frames.append(self._substitute_oversized_frame(excess.prefix, excess.size))
        return offset + len(part)

    def _parse_preamble(self, data: bytes) -> int:
        """Parse the connection's preamble, and return the offset after it, or 0 if it is still incomplete."""
        if len(data) < _PROTOCOL_DETECTION_BYTES:
            return 0
        if not data.startswith(MAGIC):
            raise ProtocolError(_describe_foreign_protocol(data))
        if len(data) < len(PREAMBLE):
            self._bytes_needed = len(PREAMBLE)
            return 0
        self.peer_version = int.from_bytes(data[len(MAGIC) : len(PREAMBLE)])
        if self.peer_version != VERSION:
            raise ProtocolError(f"speaks version {self.peer_version} of the wire format; this side speaks {VERSION}")
        self._has_preamble = True
        return len(PREAMBLE)


class _OversizedFrame:
    """An oversized frame that is being skipped: its leading bytes, its checksum so far, and the bytes remaining."""

    __slots__ = ("expected_checksum", "prefix", "remaining_bytes", "running_crc", "size")

    def __init__(self, size: int, checksum: int) -> None:
        self.size = self.remaining_bytes = size
        self.expected_checksum = checksum
        self.running_crc = 0
        self.prefix = b""


def _describe_foreign_protocol(data: bytes) -> str:
    # Use only the first seven bytes, so that the result does not depend on how the stream was split.
    data = data[:_PROTOCOL_DETECTION_BYTES]
    if data.startswith(_HTTP_PREFIXES):
        return "speaks HTTP, not Copycat"
    if data.startswith(_TLS_PREFIXES):
        return "speaks TLS; this side was started without TLS"
    if data.startswith(b"SSH-"):
        return "speaks SSH, not Copycat"
    return f"does not speak Copycat: it began with {data!r}"
