"""Encodes frames and decodes a byte stream into frames, without doing any I/O.

The wire format in each direction is:

    preamble   magic b"CPYCAT", version u16            once
    frame      length u32, crc32 u32, payload          repeated

Integers are big-endian, and `length` and `crc32` describe the payload. The client's first frame is its hello. The
server's first frame is one status byte (HANDSHAKE_ACCEPTED or HANDSHAKE_REFUSED), followed by its hello or by the
reason as text. Later frames are opaque to this package.

If the peer has announced support for it, a large frame may be sent in fragments, with other frames in between. The two
highest bits of `length` indicate this: FRAGMENT_FLAG, and also LAST_FRAGMENT_FLAG on the last fragment. Only one frame
is fragmented at a time, and an empty fragment cancels it. Such a peer also echoes *marks*, which are numbered pings for
flow control. A mark has both bits set, no payload, and its number in place of the checksum. Its echo has only
LAST_FRAGMENT_FLAG set.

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

ACCEPTED: Final = b"\x00"
REFUSED: Final = b"\x01"

MAX_FRAME: Final = 16 * 1024 * 1024
# The most that an unidentified peer can make this side buffer. A real hello is a few hundred bytes.
MAX_GREETING: Final = 64 * 1024

HEADER: Final = struct.Struct(">II")  # length, checksum
HEADER_SIZE: Final = HEADER.size

PART: Final = 1 << 31  # set in the length field of a fragment
LAST: Final = 1 << 30  # also set for the last fragment

# The shortest foreign message that is recognized is a TLS alert, of seven bytes. With fewer bytes, wait for more.
_RECOGNISABLE: Final = 7
_HTTP: Final = (
    *(b"GET ", b"HEAD ", b"POST ", b"PUT ", b"DELETE ", b"PATCH ", b"OPTIONS", b"CONNECT", b"TRACE ", b"PRI * "),
    b"HTTP/",
)
_TLS: Final = (b"\x16\x03", b"\x15\x03")  # handshake record (ClientHello), alert record


WHOLE_BYTES: Final = 64 * 1024
"""The size above which a frame is sent in fragments, if the peer supports that. It takes 50 ms at 10 Mbit/s.

On such a connection, this is also each sender's share per round of the fair queue.
"""

PART_MAX: Final = 1 << 20  # keeps the wait short for frames behind a fragment

HEAD_BYTES: Final = 64
"""The number of leading bytes that are retained from an oversized frame while the rest is skipped."""

Instead = Callable[[bytes, int, int], bytes | None]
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


def encode_part(frame: bytes, start: int, end: int) -> bytes:
    """Encode `frame[start:end]` as one fragment of a large frame."""
    payload = memoryview(frame)[start:end]
    size = len(payload) | (PART | LAST if end >= len(frame) else PART)
    return b"".join((HEADER.pack(size, zlib.crc32(payload)), payload))


TAKEN_BACK: Final = HEADER.pack(PART, 0)
"""An empty fragment, which notifies the peer that the rest of a partly sent frame will not follow."""


def encode_mark(number: int) -> bytes:
    """Encode a mark: a numbered ping that the peer echoes once it has read all earlier data."""
    return HEADER.pack(PART | LAST, number)


def encode_echo(number: int) -> bytes:
    """Encode the reply to the peer's mark (flow-control ping) with this number."""
    return HEADER.pack(LAST, number)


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
        "_begun", "_begun_size", "_excess", "_greeted", "_max_frame", "_needed", "_pending", "_started", "echoes",
        "instead", "marks", "peer_version",
    )  # fmt: skip

    def __init__(self, max_frame: int = MAX_FRAME) -> None:
        self.peer_version: int | None = None  # set once the magic matches, even if the version is refused
        self.instead: Instead | None = None
        self.marks: list[int] = []  # received marks; the caller echoes and removes them
        self.echoes: list[int] = []  # received echoes; the caller removes them
        self._excess: _Excess | None = None  # the frame that is being skipped
        self._begun = bytearray()  # the fragments so far; only the leading bytes of an oversized frame
        self._begun_size = 0
        self._max_frame = min(max_frame, LAST - 1)
        self._pending = bytearray()  # a bytearray, so that many tiny reads do not waste memory
        self._needed = _RECOGNISABLE  # the size that `_pending` must reach before it is parsed again
        self._started = False
        self._greeted = False

    @property
    def is_partial(self) -> bool:
        """Whether the decoder is in the middle of a preamble or frame, so that end of stream would be a truncation."""
        return bool(self._pending) or self._begun_size > 0 or self._excess is not None

    def feed(self, data: bytes) -> list[bytes]:
        """Consume received bytes, and return the payloads of all frames that they complete, in order.

        Raises:
            ProtocolError: If the data is invalid. The message is phrased to follow the peer's name, as in "speaks HTTP,
                not Copycat". Valid frames earlier in the same `data` are discarded.
        """
        pending = self._pending
        if not pending and self._greeted and self._excess is None and len(data) > HEADER_SIZE:
            length, checksum = HEADER.unpack_from(data)
            if length == len(data) - HEADER_SIZE <= self._max_frame:  # the common case: exactly one frame
                payload = data[HEADER_SIZE:]
                if zlib.crc32(payload) == checksum:
                    return [payload]
        frames: list[bytes] = []
        offset = 0 if self._excess is None else self._pass_over(self._excess, data, 0, frames)
        if pending:
            pending += data
            if len(pending) < self._needed:
                return []
            data = bytes(pending)
            pending.clear()
        if not self._started:
            offset = self._start(data)
            if not self._started:
                pending += data
                return []
        size = len(data)
        limit = self._max_frame if self._greeted else min(self._max_frame, MAX_GREETING)
        unpack_from = HEADER.unpack_from
        crc32 = zlib.crc32
        needed = HEADER_SIZE
        append = frames.append
        while size - offset >= HEADER_SIZE:
            length, checksum = unpack_from(data, offset)
            if length > limit:
                if frames:
                    limit = self._max_frame  # the handshake frame was earlier in this same data
                if length in (PART | LAST, LAST) and (self._greeted or frames):
                    (self.marks if length & PART else self.echoes).append(checksum)
                    offset += HEADER_SIZE
                    continue
                if length & PART and (self._greeted or frames):
                    part = length & ~(PART | LAST)
                    if part > PART_MAX:
                        raise ProtocolError(f"sent a part of {part} bytes; the limit is {PART_MAX}")
                    end = offset + HEADER_SIZE + part
                    if end > size:
                        needed = end - offset
                        break
                    self._join(data[offset + HEADER_SIZE : end], checksum, frames, is_last=bool(length & LAST))
                    offset = end
                    continue
                if length > limit:
                    if self.instead is None or length > MAX_FRAME or not (self._greeted or frames):
                        raise ProtocolError(f"sent a frame of {length} bytes; the limit is {limit}")
                    excess = self._excess = _Excess(length, checksum)
                    offset = self._pass_over(excess, data, offset + HEADER_SIZE, frames)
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
        self._needed = needed
        if offset < size:
            pending += memoryview(data)[offset:] if offset else data
        if frames:
            self._greeted = True
        return frames

    def _join(self, part: bytes, checksum: int, frames: list[bytes], *, is_last: bool) -> None:
        """Verify and buffer one fragment. After the last fragment, append the reassembled frame to `frames`."""
        if zlib.crc32(part) != checksum:
            raise ProtocolError(f"sent a part of {len(part)} bytes whose checksum does not match")
        begun = self._begun
        limit = self._max_frame
        self._begun_size += len(part)
        if self._begun_size <= limit:
            begun += part
        else:
            if self.instead is None or self._begun_size > MAX_FRAME:
                raise ProtocolError(f"sent a frame of {self._begun_size} bytes or more; the limit is {limit}")
            begun += part[:HEAD_BYTES]
            del begun[HEAD_BYTES:]
        if is_last:
            frames.append(bytes(begun) if self._begun_size <= limit else self._instead(bytes(begun), self._begun_size))
        if is_last or not part:
            self._begun = bytearray()
            self._begun_size = 0

    def _instead(self, head: bytes, size: int) -> bytes:
        """Return the frame to deliver in place of an oversized frame.

        Raises:
            ProtocolError: If no callback is set, or the callback returns None.
        """
        frame = self.instead(head, size, self._max_frame) if self.instead is not None else None
        if frame is None:
            raise ProtocolError(f"sent a frame of {size} bytes; the limit is {self._max_frame}")
        return frame

    def _pass_over(self, excess: "_Excess", data: bytes, offset: int, frames: list[bytes]) -> int:
        """Skip the bytes of an oversized frame in `data`, starting at `offset`, and return the offset after them."""
        part = data[offset : offset + excess.missing]
        excess.head += part[: HEAD_BYTES - len(excess.head)]
        excess.missing -= len(part)
        excess.crc = zlib.crc32(part, excess.crc)
        if not excess.missing:
            self._excess = None
            if excess.crc != excess.checksum:
                raise ProtocolError(f"sent a frame of {excess.size} bytes whose checksum does not match")
            frames.append(self._instead(excess.head, excess.size))
        return offset + len(part)

    def _start(self, data: bytes) -> int:
        """Parse the connection's preamble, and return the offset after it, or 0 if it is still incomplete."""
        if len(data) < _RECOGNISABLE:
            return 0
        if not data.startswith(MAGIC):
            raise ProtocolError(_describe_stranger(data))
        if len(data) < len(PREAMBLE):
            self._needed = len(PREAMBLE)
            return 0
        self.peer_version = int.from_bytes(data[len(MAGIC) : len(PREAMBLE)])
        if self.peer_version != VERSION:
            raise ProtocolError(f"speaks version {self.peer_version} of the wire format; this side speaks {VERSION}")
        self._started = True
        return len(PREAMBLE)


class _Excess:
    """An oversized frame that is being skipped: its leading bytes, its checksum so far, and the bytes remaining."""

    __slots__ = ("checksum", "crc", "head", "missing", "size")

    def __init__(self, size: int, checksum: int) -> None:
        self.size = self.missing = size
        self.checksum = checksum
        self.crc = 0
        self.head = b""


def _describe_stranger(data: bytes) -> str:
    # Use only the first seven bytes, so that the result does not depend on how the stream was split.
    data = data[:_RECOGNISABLE]
    if data.startswith(_HTTP):
        return "speaks HTTP, not Copycat"
    if data.startswith(_TLS):
        return "speaks TLS; this side was started without"
    if data.startswith(b"SSH-"):
        return "speaks SSH, not Copycat"
    return f"does not speak Copycat: it began with {data!r}"
