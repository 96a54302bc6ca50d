"""Tests of the frame codec.

The decoded frames do not depend on how the stream is chunked, and any input yields frames or `ProtocolError`.
"""

import contextlib
import itertools
import struct
import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from copycat.errors import ProtocolError
from copycat.io.transport.frame import (
    CANCELLATION_FRAGMENT,
    FRAGMENT_BYTES_MAX,
    FRAGMENT_FLAG,
    HANDSHAKE_BYTES_MAX,
    HEADER,
    MAX_FRAME,
    OVERSIZED_FRAME_BYTES_KEPT,
    PREAMBLE,
    FrameDecoder,
    OversizedFrameHandler,
    encode_fragment,
    encode_frame,
    encode_frames,
    encode_ping,
    encode_pong,
)


def reason_of(data: bytes, max_frame: int = 1024) -> str:
    with pytest.raises(ProtocolError) as caught:
        FrameDecoder(max_frame).feed(data)
    return str(caught.value)


@pytest.mark.long
@given(payloads=st.lists(st.binary(max_size=300)), cuts=st.lists(st.integers(0, 4000)))
def test_any_chunking_gives_the_same_frames(payloads: list[bytes], cuts: list[int]) -> None:
    stream = PREAMBLE + encode_frames(payloads)
    places = sorted({min(cut, len(stream)) for cut in cuts} | {0, len(stream)})
    decoder = FrameDecoder()
    frames = [frame for begin, end in itertools.pairwise(places) for frame in decoder.feed(stream[begin:end])]
    assert frames == payloads
    assert not decoder.has_partial_frame


@pytest.mark.long
@given(payloads=st.lists(st.binary(max_size=40), max_size=5))
def test_decoder_handles_input_one_byte_at_a_time(payloads: list[bytes]) -> None:
    decoder = FrameDecoder()
    stream = PREAMBLE + encode_frames(payloads)
    assert [frame for byte in stream for frame in decoder.feed(bytes([byte]))] == payloads


@pytest.mark.long
@given(garbage=st.binary(max_size=400), valid_start=st.booleans(), chunk=st.integers(1, 50))
def test_decoder_raises_only_protocol_error_on_random_bytes(garbage: bytes, valid_start: bool, chunk: int) -> None:
    decoder = FrameDecoder(64)
    stream = (PREAMBLE if valid_start else b"") + garbage
    with contextlib.suppress(ProtocolError):
        for begin in range(0, len(stream), chunk):
            for frame in decoder.feed(stream[begin : begin + chunk]):
                assert len(frame) <= 64


@pytest.mark.long
@given(payloads=st.lists(st.binary(min_size=1, max_size=50), min_size=1, max_size=5), data=st.data())
def test_flipped_bit_never_yields_a_corrupted_frame(payloads: list[bytes], data: st.DataObject) -> None:
    """The decoded frames must be a prefix of the encoded frames, whichever bit is flipped.

    The exception is the top bit of a length, which marks a part of a message. No checksum covers it.
    """
    stream = bytearray(PREAMBLE + encode_frames(payloads))
    flags = {8 * len(PREAMBLE + encode_frames(payloads[:count])) + 7 for count in range(len(payloads))}
    bit = data.draw(st.integers(0, len(stream) * 8 - 1).filter(lambda bit: bit not in flags))
    stream[bit // 8] ^= 1 << bit % 8
    decoder = FrameDecoder()
    frames: list[bytes] = []
    try:
        for byte in bytes(stream):
            frames += decoder.feed(bytes([byte]))
    except ProtocolError:
        pass
    assert frames == payloads[: len(frames)]
    assert len(frames) < len(payloads)


@pytest.mark.parametrize("cut", [8, 1, 3])
@pytest.mark.parametrize(
    ("stream", "reason"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", "speaks HTTP, not Copycat"),
        (b"HTTP/1.1 400 Bad Request\r\n", "speaks HTTP, not Copycat"),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "speaks HTTP, not Copycat"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", "speaks TLS; this side was started without TLS"),
        (b"\x15\x03\x01\x00\x02\x02\x28", "speaks TLS; this side was started without TLS"),
        (b"SSH-2.0-OpenSSH_9.6\r\n", "speaks SSH, not Copycat"),
        (b"\x00" * 20, r"does not speak Copycat: it began with b'\x00\x00\x00\x00\x00\x00\x00'"),
        (b"CPYCAT\x00\x07", "speaks version 7 of the wire format; this side speaks 1"),
        (PREAMBLE + HEADER.pack(1025, 0), "sent a frame of 1025 bytes; the limit is 1024"),
        (PREAMBLE + HEADER.pack(2, 7) + b"hi", "sent a frame of 2 bytes whose checksum does not match"),
    ],
)
def test_foreign_protocol_is_identified_regardless_of_chunking(stream: bytes, reason: str, cut: int) -> None:
    decoder = FrameDecoder(1024)

    def feed_all() -> None:
        for begin in range(0, len(stream), cut):
            decoder.feed(stream[begin : begin + cut])

    with pytest.raises(ProtocolError) as caught:
        feed_all()
    assert str(caught.value) == reason


def test_decoder_records_the_peer_version_when_rejecting_it() -> None:
    decoder = FrameDecoder()
    with pytest.raises(ProtocolError):
        decoder.feed(b"CPYCAT\x00\x07")
    assert decoder.peer_version == 7


def test_handshake_size_limit_applies_only_to_the_first_frame() -> None:
    big = b"x" * (HANDSHAKE_BYTES_MAX + 1)
    assert str(HANDSHAKE_BYTES_MAX) in reason_of(PREAMBLE + encode_frame(big), max_frame=10**6)
    assert FrameDecoder().feed(PREAMBLE + encode_frames([b"hello", big])) == [b"hello", big]
    decoder = FrameDecoder()
    assert decoder.feed(PREAMBLE + encode_frame(b"hello")) == [b"hello"]
    assert decoder.feed(encode_frame(big)) == [big]


def test_declared_frame_length_does_not_preallocate_memory() -> None:
    decoder = FrameDecoder()
    decoder.feed(PREAMBLE + encode_frame(b"hello"))
    decoder.feed(HEADER.pack(16 * 1024 * 1024, 0) + b"abc")
    assert decoder.has_partial_frame
    assert len(decoder._unparsed_bytes) == 11


def test_truncated_frame_leaves_the_decoder_in_partial_state() -> None:
    decoder = FrameDecoder()
    assert decoder.feed(PREAMBLE + encode_frame(b"hello")[:-1]) == []
    assert decoder.has_partial_frame


def test_frame_wire_format_is_stable() -> None:
    """A change of these bytes requires a new `VERSION`."""
    assert PREAMBLE == b"CPYCAT\x00\x01"
    assert encode_frame(b"abc") == struct.pack(">II", 3, zlib.crc32(b"abc")) + b"abc"
    assert encode_frames([b"abc", b""]) == encode_frame(b"abc") + bytes(8)


@pytest.mark.slow
@given(
    sizes=st.lists(st.integers(1, 300), min_size=1, max_size=8), cuts=st.lists(st.integers(0, 3000)), limit=st.just(100)
)
def test_oversized_frame_is_replaced_by_a_placeholder_regardless_of_chunking(
    sizes: list[int], cuts: list[int], limit: int
) -> None:
    payloads = [b"hello", *(bytes([number]) * size for number, size in enumerate(sizes))]
    stream = PREAMBLE + encode_frames(payloads)
    decoder = FrameDecoder(limit)
    decoder.on_oversized_frame = lambda head, size, most: head[:1] + f"{len(head)} of {size}, {most}".encode()
    places = sorted({min(cut, len(stream)) for cut in cuts} | {0, len(stream)})
    frames = [frame for begin, end in itertools.pairwise(places) for frame in decoder.feed(stream[begin:end])]
    assert frames == [
        each if len(each) <= limit else each[:1] + f"{OVERSIZED_FRAME_BYTES_KEPT} of {len(each)}, {limit}".encode()
        for each in payloads
    ]
    assert not decoder.has_partial_frame


def test_oversized_frame_raises_protocol_error_if_no_placeholder_applies() -> None:
    def decoder(instead: OversizedFrameHandler) -> FrameDecoder:
        made = FrameDecoder(100)
        made.on_oversized_frame = instead
        assert made.feed(PREAMBLE + encode_frame(b"hello")) == [b"hello"]
        return made

    large = encode_frame(bytes(101))
    with pytest.raises(ProtocolError, match="sent a frame of 101 bytes; the limit is 100"):
        decoder(lambda head, size, limit: None).feed(large)
    with pytest.raises(ProtocolError, match="whose checksum does not match"):
        decoder(lambda head, size, limit: head).feed(large[:-1] + b"?")
    with pytest.raises(ProtocolError, match="the limit is 100"):  # nobody sends as much: it is not what it seems
        decoder(lambda head, size, limit: head).feed(HEADER.pack(MAX_FRAME + 1, 0))
    stranger = FrameDecoder(100)
    stranger.on_oversized_frame = lambda head, size, limit: head
    with pytest.raises(ProtocolError, match="the limit is 100"):
        stranger.feed(PREAMBLE + large)


# -- frames in parts, and marks ----------------------------------------------------------------------------------------


def greeted(max_frame: int = MAX_FRAME) -> FrameDecoder:
    decoder = FrameDecoder(max_frame)
    decoder.feed(PREAMBLE + encode_frame(b"hello"))
    return decoder


def in_parts(frame: bytes, size: int) -> list[bytes]:
    return [encode_fragment(frame, start, min(start + size, len(frame))) for start in range(0, len(frame), size)]


@pytest.mark.long
@given(large=st.binary(min_size=1, max_size=300), size=st.integers(1, 100), chunk=st.integers(1, 200))
def test_fragmented_frame_is_reassembled_around_interleaved_frames_and_marks(
    large: bytes, size: int, chunk: int
) -> None:
    decoder, parts = greeted(), in_parts(large, size)
    stream = b"".join(part + encode_frame(b"s%d" % at) + encode_ping(at) for at, part in enumerate(parts))
    frames = [frame for at in range(0, len(stream), chunk) for frame in decoder.feed(stream[at : at + chunk])]
    small = [b"s%d" % at for at in range(len(parts))]
    assert frames == [*small[:-1], large, small[-1]]
    assert decoder.received_pings == list(range(len(parts)))
    assert not decoder.has_partial_frame


def test_cancelled_fragmented_frame_is_discarded() -> None:
    decoder = greeted()
    assert decoder.feed(encode_fragment(b"ab", 0, 1)) == []
    assert decoder.has_partial_frame
    assert decoder.feed(CANCELLATION_FRAGMENT) == []
    assert not decoder.has_partial_frame
    assert decoder.feed(b"".join(in_parts(b"cd", 1))) == [b"cd"]


def test_fragments_exceeding_the_frame_limit_raise_or_yield_a_placeholder() -> None:
    parts = in_parts(b"x" * 2000, 500)
    strict = greeted(1024)
    with pytest.raises(ProtocolError, match="1500 bytes or more; the limit is 1024"):
        strict.feed(b"".join(parts))
    lenient = greeted(1024)
    lenient.on_oversized_frame = lambda head, size, limit: b"%d %d %d" % (len(head), size, limit)
    assert [frame for part in parts for frame in lenient.feed(part)] == [b"%d 2000 1024" % OVERSIZED_FRAME_BYTES_KEPT]
    assert lenient.feed(encode_frame(b"next")) == [b"next"]


def test_corrupt_oversized_or_pre_handshake_fragments_are_rejected() -> None:
    assert "the limit is" in reason_of(PREAMBLE + encode_fragment(b"hello", 0, 5))
    damaged = encode_fragment(b"ab", 0, 1)[:-1] + b"c"
    with pytest.raises(ProtocolError, match="a part of 1 bytes whose checksum does not match"):
        greeted().feed(damaged)
    with pytest.raises(ProtocolError, match="the limit is"):
        greeted().feed(HEADER.pack(FRAGMENT_FLAG | FRAGMENT_BYTES_MAX + 1, 0))


def test_decoder_collects_the_mark_numbers_of_echo_frames() -> None:
    decoder = greeted()
    assert decoder.feed(encode_pong(7) + encode_pong(2**32 - 1)) == []
    assert decoder.received_pongs == [7, 2**32 - 1]
