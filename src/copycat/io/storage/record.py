"""Log blocks, and the record format in which they are stored on disk and sent to peers.

A *block* is the batch of commands from one event-loop iteration. It has one term, one log time, one checksum, and
`count` consecutive indices. A *record* is an encoded block. The header and the body have separate checksums, so a valid
header still identifies the lost block if the body is corrupt.

    header  magic u16 | version u8 | kind u8 | body length u32 | first index u64 | count u32 | term u64 | time u64
            | wall time u64 | synced index u64 | chain before u32 | header crc32 u32      (little endian, 60 bytes)
    body
    chain after u32, then zeros up to a multiple of 8

`chain` is a running zlib.crc32 over all bodies in the log, so two logs with the same chain at an index are equal up to
that index. `synced_index` is the highest index that the writer knew to be durable. It describes the writer's disk, and
has no meaning for a peer.

A block that skips indices may need a larger count. Its record has version 2, and counts in `WIDE_COUNT_UNIT`.

Source: protocol §1.1, §1.2, §10.3.
"""

import struct
import zlib

import msgspec

from copycat.errors import CorruptionError, ForeignDirectoryError, ProtocolError, broken, check

MAGIC = 0xC7CA
MAGIC_BYTES = MAGIC.to_bytes(2, "little")
FORMAT_VERSION = 1
WIDE_FORMAT_VERSION = 2
COUNT_MAX = (1 << 32) - 1
WIDE_COUNT_UNIT = 1 << 20
ALIGNMENT_BYTES = 8
# Far larger than any real block. The limit only stops a corrupt length from allocating gigabytes.
BODY_BYTES_MAX = 64 << 20

_HEADER = struct.Struct("<HBBIQIQQQQII")
_CHECKSUM_FORMAT = struct.Struct("<I")
_HEADER_CHECKSUM_OFFSET = _HEADER.size - 4  # the header checksum covers everything before itself
HEADER_BYTES = _HEADER.size
CHECKSUM_BYTES = _CHECKSUM_FORMAT.size
_PADDING = [bytes(size) for size in range(ALIGNMENT_BYTES)]

Buffer = bytes | memoryview


class RecordError(CorruptionError):
    """A log record is incomplete or corrupt."""


class RecordVersionError(ForeignDirectoryError):
    """A log record is valid, but has a format version that this release does not support."""


class Block(msgspec.Struct, gc=False):
    """A batch of consecutive log entries, which is stored, replicated and truncated as a unit.

    Attributes:
        time: The log time, in milliseconds.
        wall_ms: The leader's wall-clock time in milliseconds since 1970, from which `Commit.time` is derived.
        chain: The log's running checksum after this block, `zlib.crc32(body, chain_before)`.
    """

    first_index: int
    count: int
    term: int
    kind: int
    time: int
    wall_ms: int
    chain_before: int
    chain: int
    body: bytes

    @property
    def last_index(self) -> int:
        return self.first_index + self.count - 1

    @property
    def size(self) -> int:
        """The size of the body in bytes."""
        return len(self.body)


class Header(msgspec.Struct, gc=False):
    """A decoded record header. `chain`, the running checksum after the body, is 0 until the body has been verified."""

    kind: int
    body_bytes: int
    first_index: int
    count: int
    term: int
    time: int
    wall_ms: int
    synced_index: int
    chain_before: int
    chain: int = 0

    @property
    def last_index(self) -> int:
        return self.first_index + self.count - 1

    def can_follow(self, last_index: int, term: int, chain: int) -> bool:
        """Return whether this block can directly follow a block with the given last index, term and checksum."""
        return self.first_index == last_index + 1 and self.chain_before == chain and self.term >= term

    @property
    def record_bytes(self) -> int:
        """The size of the whole record, padding included."""
        return record_size_for_body(self.body_bytes)


def record_size_for_body(body_bytes: int) -> int:
    """Return the size of a record, including its header and padding, whose body is `body_bytes` long."""
    return -(-(HEADER_BYTES + body_bytes + _CHECKSUM_FORMAT.size) // ALIGNMENT_BYTES) * ALIGNMENT_BYTES


def read_chain_checksum(buffer: Buffer, offset: int) -> int:
    """Read the running checksum that follows a record's body, at `offset` in `buffer`."""
    chain: int = _CHECKSUM_FORMAT.unpack_from(buffer, offset)[0]
    return chain


def encode_record(block: Block, synced_index: int) -> bytes:
    """Encode `block` as a record. `synced_index` is the highest durable index, which must precede the block."""
    body = block.body
    count = block.count
    version = FORMAT_VERSION
    if count > COUNT_MAX:
        version = WIDE_FORMAT_VERSION
        count, rest = divmod(count, WIDE_COUNT_UNIT)
        check(not rest, "a wide block holds whole units of indices", block.count)
    if count < 1 or block.first_index < 1:
        raise broken("a block holds at least one index", block.first_index)
    if not 0 <= synced_index < block.first_index:
        raise broken("a block cannot be durable before it is written", synced_index)
    if len(body) > BODY_BYTES_MAX:
        raise broken("a block body is bounded", len(body))
    head = _HEADER.pack(
        MAGIC,
        version,
        block.kind,
        len(body),
        block.first_index,
        count,
        block.term,
        block.time,
        block.wall_ms,
        synced_index,
        block.chain_before,
        0,
    )[:_HEADER_CHECKSUM_OFFSET]
    padding = _PADDING[-(HEADER_BYTES + len(body) + _CHECKSUM_FORMAT.size) % ALIGNMENT_BYTES]
    return b"".join((head, _CHECKSUM_FORMAT.pack(zlib.crc32(head)), body, _CHECKSUM_FORMAT.pack(block.chain), padding))


def decode_header(buffer: Buffer, offset: int, limit_bytes: int) -> Header:
    """Decode and verify the record header at `offset`, without reading the body.

    Raises:
        RecordError: If the header is incomplete or corrupt, or the body is longer than `limit_bytes`.
        RecordVersionError: If the header is valid but has a newer format version.
    """
    if len(buffer) - offset < HEADER_BYTES:
        raise RecordError(f"record at byte {offset}: the header is truncated")
    magic, version, kind, body_bytes, first, count, term, time, wall_ms, synced, chain_before, checksum = (
        _HEADER.unpack_from(buffer, offset)
    )
    if magic != MAGIC:
        raise RecordError(f"record at byte {offset}: no record begins here")
    if zlib.crc32(buffer[offset : offset + _HEADER_CHECKSUM_OFFSET]) != checksum:
        raise RecordError(f"record at byte {offset}: the header checksum does not match")
    if version != FORMAT_VERSION:
        if version != WIDE_FORMAT_VERSION:
            raise RecordVersionError(f"record at byte {offset}: format version {version}, this release knows 1 and 2")
        count *= WIDE_COUNT_UNIT
        if count <= COUNT_MAX:
            raise RecordError(f"record at byte {offset}: a count of {count} needs no version {version}")
    if body_bytes > limit_bytes:
        raise RecordError(f"record at byte {offset}: a body of {body_bytes} bytes exceeds the limit of {limit_bytes}")
    if first < 1 or count < 1 or synced >= first:
        raise RecordError(f"record at byte {offset}: impossible indices {first}, {count}, {synced}")
    return Header(kind, body_bytes, first, count, term, time, wall_ms, synced, chain_before)


def verify_record(buffer: Buffer, offset: int, limit_bytes: int) -> Header:
    """Verify the whole record at `offset` without copying its body, and return its header.

    Raises:
        RecordError: If the record is incomplete or corrupt, or the body is longer than `limit_bytes`.
        RecordVersionError: If the header is valid but has a newer format version.
    """
    header = decode_header(buffer, offset, limit_bytes)
    start = offset + HEADER_BYTES
    with memoryview(buffer) as view, view[start : start + header.body_bytes] as body:
        _verify_body(buffer, offset, header, body)
    return header


def decode_record(buffer: Buffer, offset: int, limit_bytes: int) -> Block:
    """Verify the record at `offset`, and decode it into a block.

    Raises:
        RecordError: If the record is incomplete or corrupt, or the body is longer than `limit_bytes`.
        RecordVersionError: If the header is valid but has a newer format version.
    """
    header = decode_header(buffer, offset, limit_bytes)
    start = offset + HEADER_BYTES
    body = bytes(buffer[start : start + header.body_bytes])
    _verify_body(buffer, offset, header, body)
    return block_from_header(header, body)


def block_from_header(header: Header, body: bytes) -> Block:
    """Create a block from a body and its record header, whose `chain` checksum must already be set."""
    return Block(
        header.first_index,
        header.count,
        header.term,
        header.kind,
        header.time,
        header.wall_ms,
        header.chain_before,
        header.chain,
        body,
    )


def _verify_body(buffer: Buffer, offset: int, header: Header, body: Buffer) -> None:
    """Verify the checksum and padding of the record at `offset`, and store the checksum in `header.chain`."""
    end = offset + record_size_for_body(header.body_bytes)
    if len(buffer) < end:
        raise RecordError(f"record at byte {offset}: the body is truncated")
    header.chain = zlib.crc32(body, header.chain_before)
    chain_offset = offset + HEADER_BYTES + header.body_bytes
    if read_chain_checksum(buffer, chain_offset) != header.chain:
        raise RecordError(f"record at byte {offset}: the checksum of block {header.first_index} does not match")
    if any(buffer[chain_offset + _CHECKSUM_FORMAT.size : end]):
        raise RecordError(f"record at byte {offset}: the padding of block {header.first_index} is not zero")


def decode_records(buffer: Buffer, max_body: int) -> list[Block]:
    """Decode consecutive records received from a peer. `max_body` is the maximum size of each body in bytes.

    Raises:
        ProtocolError: If a record is invalid, bytes are left over, or a block's index, term or checksum does not
            continue the previous block.
    """
    blocks: list[Block] = []
    offset = 0
    while offset < len(buffer):
        try:
            block = decode_record(buffer, offset, max_body)
        except (RecordError, RecordVersionError) as error:
            raise ProtocolError(f"a peer sent invalid records: {error}") from error
        if blocks:
            previous = blocks[-1]
            if (
                block.first_index != previous.last_index + 1
                or block.chain_before != previous.chain
                or block.term < previous.term
            ):
                raise ProtocolError(f"a peer sent block {block.first_index}, which does not follow its predecessor")
        blocks.append(block)
        offset += record_size_for_body(len(block.body))
    return blocks
