"""Framing without I/O: bytes in, whole frames out.

On the wire, in each direction:

    preamble   magic b"CPYCAT", version u16            once
    frame      length u32, crc32 u32, payload          again and again

Integers are big-endian; `length` and `crc32` are those of the payload. The first frame of the dialler is its hello.
That of the listener is one status byte (ACCEPTED or REFUSED), then its hello or the reason as text. Later frames are
opaque to this package.

To a side that has said it takes them, a large frame may leave in parts, with other frames in between. The two highest
bits of `length` say so: PART, and LAST for the last one. One frame at a time does; an empty part takes it back. Such a
side also answers marks (`window`): both bits and no payload are one, with a number in the place of the checksum, and
LAST alone is its echo.

What arrives is not trusted. A length is accepted only up to a limit, which is small until both hellos have arrived.
Memory grows with the bytes that came, never with the length announced. The first bytes tell what a stranger speaks,
because "speaks HTTP, not Copycat" saves an hour that "bad magic" costs.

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
# A stranger may make us hold this much before it has said who it is; a hello is a few hundred bytes.
MAX_GREETING: Final = 64 * 1024

HEADER: Final = struct.Struct(">II")  # length, checksum
HEADER_SIZE: Final = HEADER.size

PART: Final = 1 << 31  # in the length: this is a part of a frame
LAST: Final = 1 << 30  # and the last one

# A TLS alert is seven bytes and the shortest thing worth recognising: with fewer than seven, wait for more.
_RECOGNISABLE: Final = 7
_HTTP: Final = (
    *(b"GET ", b"HEAD ", b"POST ", b"PUT ", b"DELETE ", b"PATCH ", b"OPTIONS", b"CONNECT", b"TRACE ", b"PRI * "),
    b"HTTP/",
)
_TLS: Final = (b"\x16\x03", b"\x15\x03")  # handshake record (ClientHello), alert record


WHOLE_BYTES: Final = 64 * 1024
"""To a side that takes parts, a larger frame leaves in parts, and a share is so much: 50 ms at 10 Mbit/s."""

PART_MAX: Final = 1 << 20  # bytes of a part: what comes after it should not wait for long

HEAD_BYTES: Final = 64
"""So much is kept of a frame that is passed over."""

Instead = Callable[[bytes, int, int], bytes | None]
"""Given the first bytes of a frame that is too large, its size and the limit: the frame to hand over in its place."""


def encode_frame(payload: bytes) -> bytes:
    """One frame: header and payload. The caller checks the size limit."""
    return HEADER.pack(len(payload), zlib.crc32(payload)) + payload


def encode_frames(payloads: list[bytes]) -> bytes:
    """All frames in order, joined once, ready for a single write."""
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
    """Encode what `frame` has from `start` to `end`, as a part of it."""
    payload = memoryview(frame)[start:end]
    size = len(payload) | (PART | LAST if end >= len(frame) else PART)
    return b"".join((HEADER.pack(size, zlib.crc32(payload)), payload))


TAKEN_BACK: Final = HEADER.pack(PART, 0)
"""After some parts of a frame: the others will not come."""


def encode_mark(number: int) -> bytes:
    """Encode a mark, which the other side echoes when it has read all that was sent before."""
    return HEADER.pack(PART | LAST, number)


def encode_echo(number: int) -> bytes:
    """The answer to a mark."""
    return HEADER.pack(LAST, number)


class FrameDecoder:
    """Turns one direction of a connection into frames, however its bytes were cut.

    `max_frame` bounds a payload in bytes; the first frame, the greeting, is bounded by the smaller of that and
    MAX_GREETING. After `feed` has raised, the decoder is spent: drop the connection.

    Attributes:
        instead: what to do about a frame beyond `max_frame`, if it is one that others may send, of MAX_FRAME at most:
            it is passed over, and another handed over in its place. None, or if that gives None: it is an offence.
    """

    __slots__ = (
        "_begun", "_begun_size", "_excess", "_greeted", "_max_frame", "_needed", "_pending", "_started", "echoes",
        "instead", "marks", "peer_version",
    )  # fmt: skip

    def __init__(self, max_frame: int = MAX_FRAME) -> None:
        self.peer_version: int | None = None  # known once the magic was right, even if the version is refused
        self.instead: Instead | None = None
        self.marks: list[int] = []  # that have come, to be echoed; reading them removes them
        self.echoes: list[int] = []  # likewise, of marks of this side
        self._excess: _Excess | None = None  # while one is passed over
        self._begun = bytearray()  # of a frame that comes in parts; only its head, if it is too large
        self._begun_size = 0
        self._max_frame = min(max_frame, LAST - 1)
        self._pending = bytearray()  # a bytearray, so that a peer sending two bytes at a time cannot bloat us
        self._needed = _RECOGNISABLE  # bytes from which `_pending` is worth looking at again
        self._started = False
        self._greeted = False

    @property
    def is_partial(self) -> bool:
        """True in the middle of a preamble or frame: an end of stream here is a truncation."""
        return bool(self._pending) or self._begun_size > 0 or self._excess is not None

    def feed(self, data: bytes) -> list[bytes]:
        """All frames that `data` completes, in order; each is one slice of what arrived.

        Raises: ProtocolError, with a reason that follows the peer's name in a sentence ("speaks HTTP, not
        Copycat"). Frames completed by the same bytes before the offence are dropped with the connection.
        """
        pending = self._pending
        if not pending and self._greeted and self._excess is None and len(data) > HEADER_SIZE:
            length, checksum = HEADER.unpack_from(data)
            if length == len(data) - HEADER_SIZE <= self._max_frame:  # one frame and no more, as nearly always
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
                    limit = self._max_frame  # the greeting was among these very frames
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
        """A part came of the frame that comes in parts."""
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
        """Make what to hand over in the place of a frame that is too large. Raises ProtocolError."""
        frame = self.instead(head, size, self._max_frame) if self.instead is not None else None
        if frame is None:
            raise ProtocolError(f"sent a frame of {size} bytes; the limit is {self._max_frame}")
        return frame

    def _pass_over(self, excess: "_Excess", data: bytes, offset: int, frames: list[bytes]) -> int:
        """Skip what `data` holds from `offset` on of a frame that is too large; returns where that ends."""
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
        """Read the preamble; the offset after it, or 0 with `_started` still False when it is incomplete."""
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
    """A frame that is passed over: its first bytes, and how many are still to come."""

    __slots__ = ("checksum", "crc", "head", "missing", "size")

    def __init__(self, size: int, checksum: int) -> None:
        self.size = self.missing = size
        self.checksum = checksum
        self.crc = 0
        self.head = b""


def _describe_stranger(data: bytes) -> str:
    # Only the first seven bytes are looked at, so the answer does not depend on how the stream was cut.
    data = data[:_RECOGNISABLE]
    if data.startswith(_HTTP):
        return "speaks HTTP, not Copycat"
    if data.startswith(_TLS):
        return "speaks TLS; this side was started without"
    if data.startswith(b"SSH-"):
        return "speaks SSH, not Copycat"
    return f"does not speak Copycat: it began with {data!r}"
