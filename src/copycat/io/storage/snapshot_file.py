"""The snapshot file format: a header, the snapshot's chunks, and an end mark which proves that the file is complete.

    magic | format version | payload length | payload: a MessagePack map | crc32 of the header
    for each chunk: length | crc32 | bytes
    end mark: a length of zero | number of chunks | size of the file | BLAKE2b-128 of everything before it

Each chunk's checksum locates corruption, and lets a reader use the chunk before reading the rest. Only the end mark can
detect that valid chunks are missing or reordered. Its digest is BLAKE2b rather than another CRC-32, because a snapshot
replaces the whole log and may be gigabytes in size, so missing one error in four billion is too risky. The cost is
small: 2 ms per MiB, on a background thread.

This module does not interpret the chunks. Every read is bounded, and every length is checked against its limit and
against the remaining file size before memory is allocated.

Source: protocol §1.8, §10.12; reliability §4 "Recovery table".
"""

import errno
import hashlib
import re
import struct
import zlib
from collections.abc import Generator
from contextlib import closing

import msgspec

from copycat.errors import CorruptionError, ForeignDirectoryError, LogError, check
from copycat.io.msgpack import DECODE_ERRORS
from copycat.io.storage.base import LogBase
from copycat.io.storage.disk import Disk, File

MAGIC = b"COPYCATS"
FORMAT_VERSION = 1
# Enough for a configuration of thousands of members. The limit stops a corrupt length from allocating gigabytes.
PAYLOAD_BYTES_MAX = 1 << 20
CHUNK_BYTES_MAX = 1 << 20  # three times the largest chunk that is written

_HEADER = struct.Struct("<8sII")
_CHECKSUM = struct.Struct("<I")
_CHUNK_HEADER = struct.Struct("<II")
_END_MARK = struct.Struct("<IQQ")
_DIGEST_BYTES = 16
END_MARK_BYTES = _END_MARK.size + _DIGEST_BYTES
FILE_BYTES_MIN = _HEADER.size + _CHECKSUM.size + END_MARK_BYTES


class SnapshotHeader(msgspec.Struct, frozen=True):
    """The header of a snapshot: its position in the log, and the cluster configuration at that position.

    Attributes:
        index: The last index that the snapshot covers, which is the end of a block.
        term: The term of that entry.
        chain: The log's running checksum at that entry.
        time: The log time of that entry, in milliseconds.
        cluster_id: The cluster's 16-byte id, or empty.
        configuration: The encoded configuration, which this module does not interpret.
        configuration_index: The index at which the configuration was appended, or 0 if it was never in the log.
    """

    index: int
    term: int
    chain: int
    time: int
    cluster_id: bytes
    configuration: bytes
    configuration_index: int

    @property
    def base(self) -> LogBase:
        """The position from which the log continues after this snapshot."""
        return LogBase(self.index, self.term, self.chain, self.time)

    def encode(self) -> bytes:
        problem = _find_invalid_field(self)
        check(problem is None, "the fields of a snapshot's header are in range", problem)
        payload = msgspec.msgpack.encode(self)
        check(len(payload) <= PAYLOAD_BYTES_MAX, "a snapshot's header is small", len(payload))
        checked = _HEADER.pack(MAGIC, FORMAT_VERSION, len(payload)) + payload
        return checked + _CHECKSUM.pack(zlib.crc32(checked))


class SnapshotFile:
    """A snapshot file whose header has been verified. Each call opens the file anew, so any thread may use it.

    The file is deleted once two newer snapshots are durable, but readers that have it open can finish.

    Attributes:
        size: The size of the file in bytes.
    """

    def __init__(self, disk: Disk, path: str, header: SnapshotHeader, size: int) -> None:
        self.path = path
        self.header = header
        self.size = size
        self._disk = disk

    def chunks(self) -> Generator[bytes]:
        """Verify and yield the chunks in order. A missing chunk is detected only at the end of the iteration.

        Close the generator if the iteration may fail. A traceback that refers to it would keep the file open.

        Raises:
            CorruptionError: If the file is corrupt. The message names the file and the offset.
            LogError: If the file was deleted because newer snapshots exist.
        """
        file = self._open()
        try:
            size = file.size()
            digest = hashlib.blake2b(digest_size=_DIGEST_BYTES)
            header = _read_header(file, self.path, size)
            digest.update(header)
            offset = len(header)
            count = 0
            while True:
                frame = _read(file, self.path, offset, min(_CHUNK_HEADER.size, size - offset))
                if len(frame) < _CHUNK_HEADER.size:
                    raise CorruptionError(f"{self.path} at byte {offset}: the snapshot is truncated")
                length, checksum = _CHUNK_HEADER.unpack(frame)
                if length == 0:
                    break
                if length > min(CHUNK_BYTES_MAX, size - offset - _CHUNK_HEADER.size):
                    raise CorruptionError(f"{self.path} at byte {offset}: invalid chunk size of {length} bytes")
                chunk = _read(file, self.path, offset + _CHUNK_HEADER.size, length)
                if len(chunk) < length or zlib.crc32(chunk) != checksum:
                    raise CorruptionError(f"{self.path} at byte {offset}: the checksum of chunk {count} does not match")
                digest.update(frame)
                digest.update(chunk)
                yield chunk
                offset += _CHUNK_HEADER.size + length
                count += 1
            self._verify_end_mark(
                _read(file, self.path, offset, min(END_MARK_BYTES, size - offset)), offset, size, count, digest
            )
        finally:
            file.close()

    def verify(self) -> None:
        """Read the whole file and verify its checksums.

        Raises:
            CorruptionError: If the file is corrupt.
            LogError: If the file was deleted because newer snapshots exist.
        """
        for _ in self.chunks():
            pass

    def read(self, offset: int, length: int) -> bytes:
        """Return `length` raw bytes from `offset`, or fewer at the end of the file.

        Raises:
            CorruptionError: If the disk cannot read the bytes.
            LogError: If the file was deleted because newer snapshots exist.
        """
        with closing(self.open_reader()) as reader:
            return reader.read(offset, length)

    def open_reader(self) -> "SnapshotReader":
        """Open the file and return a reader, for sending the snapshot in chunks.

        Raises:
            LogError: If the file was deleted because newer snapshots exist.
        """
        return SnapshotReader(self.path, self._open(), self.size)

    def _open(self) -> File:
        try:
            return self._disk.open(self.path)
        except FileNotFoundError as error:
            raise LogError(f"{self.path} was removed: newer snapshots exist, so start again with the newest") from error

    def _verify_end_mark(self, mark: bytes, offset: int, size: int, count: int, digest: "hashlib.blake2b") -> None:
        if len(mark) < END_MARK_BYTES:
            raise CorruptionError(f"{self.path} at byte {offset}: the end mark is truncated")
        digest.update(mark[: _END_MARK.size])
        _, stored_count, stored_size = _END_MARK.unpack_from(mark)
        if (stored_count, stored_size) != (count, size) or offset + END_MARK_BYTES != size:
            raise CorruptionError(
                f"{self.path} at byte {offset}: the end mark records {stored_count} chunks in {stored_size} bytes; "
                f"there are {count} in {size}"
            )
        if digest.digest() != mark[_END_MARK.size :]:
            raise CorruptionError(f"{self.path} at byte {offset}: the digest of the whole snapshot does not match")


class SnapshotReader:
    """An open snapshot file, which stays readable even if newer snapshots cause it to be deleted.

    Use it on one thread at a time, and close it afterwards.
    """

    def __init__(self, path: str, file: File, size: int) -> None:
        self.size = size
        self._path = path
        self._file = file

    def read(self, offset: int, length: int) -> bytes:
        """Return `length` raw bytes from `offset`, or fewer at the end of the file.

        Raises:
            CorruptionError: If the disk cannot read the bytes.
        """
        check(offset >= 0 and length >= 0, "a read stays within the file", offset, length)
        return _read(self._file, self._path, offset, max(0, min(length, self.size - offset)))

    def close(self) -> None:
        self._file.close()


class SnapshotEncoder:
    """Produces the bytes of a snapshot file incrementally. `size` is the number of bytes produced so far."""

    def __init__(self, header: SnapshotHeader) -> None:
        self.size = 0
        self._header: bytes | None = header.encode()
        self._chunk_count = 0
        self._digest = hashlib.blake2b(digest_size=_DIGEST_BYTES)

    def encode_chunks(self, *chunks: bytes) -> bytes:
        """Encode chunks of 1 to CHUNK_BYTES_MAX bytes each. The first result also includes the file header."""
        pieces = [self._take_pending_header()]
        for data in chunks:
            check(0 < len(data) <= CHUNK_BYTES_MAX, "a chunk of a snapshot is bounded, and not empty", len(data))
            pieces += (_CHUNK_HEADER.pack(len(data), zlib.crc32(data)), data)
        self._chunk_count += len(chunks)
        return self._update_digest_and_size(b"".join(pieces))

    def encode_end_mark(self) -> bytes:
        """Encode the end mark, which must be written after the last chunk."""
        begun = self._take_pending_header()
        mark = _END_MARK.pack(0, self._chunk_count, self.size + len(begun) + END_MARK_BYTES)
        counted = self._update_digest_and_size(begun + mark)
        self.size += _DIGEST_BYTES
        return counted + self._digest.digest()

    def _take_pending_header(self) -> bytes:
        header, self._header = self._header, None
        return header or b""

    def _update_digest_and_size(self, data: bytes) -> bytes:
        self._digest.update(data)
        self.size += len(data)
        return data


_NOT_A_SNAPSHOT = "this is not a snapshot"


def advise_on_backup(problem: str) -> str:
    """Return what to do about a backup, given the message of the CorruptionError that reading it has raised."""
    if _NOT_A_SNAPSHOT in problem:
        return (
            "name a file exactly as `copycat backup` wrote it, uncompressed; for example, run gunzip -c FILE.gz > FILE"
        )
    return "use another backup, or if this file is a copy, copy the original again in binary mode"


def open_snapshot(disk: Disk, path: str) -> SnapshotFile:
    """Read and verify the header of the snapshot file at `path`, and return a `SnapshotFile`.

    Raises:
        CorruptionError: If the header is corrupt.
        ForeignDirectoryError: If the file has an unknown format version.
    """
    with closing(disk.open(path)) as file:
        size = file.size()
        data = _read_header(file, path, size)
    try:
        header = msgspec.msgpack.decode(data[_HEADER.size : -_CHECKSUM.size], type=SnapshotHeader)
    except DECODE_ERRORS as error:
        raise CorruptionError(f"{path} at byte {_HEADER.size}: the header cannot be read: {error}") from None
    if problem := _find_invalid_field(header):
        raise CorruptionError(f"{path} at byte {_HEADER.size}: the header is invalid: {problem}")
    return SnapshotFile(disk, path, header, size)


def snapshot_file_name(name: str, index: int, term: int) -> str:
    return f"{name}-{index:020}-{term}.snapshot"


def parse_snapshot_file_name(name: str, file_name: str) -> tuple[int, int] | None:
    """Return the index and term in a file name, or None if it is not a snapshot of the log `name`."""
    match = re.fullmatch(re.escape(name) + r"-(\d{20})-(\d{1,20})\.snapshot", file_name)
    return (int(match[1]), int(match[2])) if match else None


def _read_header(file: File, path: str, size: int) -> bytes:
    """Read a snapshot file's header, verify its checksum, and return its raw bytes.

    Raises:
        CorruptionError: If the header is corrupt.
        ForeignDirectoryError: If the file has an unknown format version.
    """
    head = _read(file, path, 0, min(size, _HEADER.size))
    if len(head) < _HEADER.size:
        raise CorruptionError(f"{path} at byte 0: the header is truncated")
    magic, version, payload_bytes = _HEADER.unpack(head)
    if magic != MAGIC:
        raise CorruptionError(f"{path} at byte 0: {_NOT_A_SNAPSHOT}")
    rest_bytes = payload_bytes + _CHECKSUM.size
    if payload_bytes > PAYLOAD_BYTES_MAX or rest_bytes > size - len(head):
        raise CorruptionError(f"{path} at byte 0: invalid header size of {payload_bytes} bytes")
    header = head + _read(file, path, len(head), rest_bytes)
    checked = len(head) + payload_bytes
    if len(header) < checked + _CHECKSUM.size:
        raise CorruptionError(f"{path} at byte 0: the header is truncated")
    if zlib.crc32(header[:checked]) != _CHECKSUM.unpack_from(header, checked)[0]:
        raise CorruptionError(f"{path} at byte 0: the checksum of the header does not match")
    if version != FORMAT_VERSION:
        raise ForeignDirectoryError(
            f"{path}: format version {version}; this release knows {FORMAT_VERSION}: start the release that wrote it"
        )
    return header


def _find_invalid_field(header: SnapshotHeader) -> str | None:
    """Return a description of the first header field that is out of range, or None if all fields are valid."""
    if not 1 <= header.index < 2**63:
        return f"index {header.index}"
    if not 1 <= header.term < 2**63:
        return f"term {header.term}"
    if not 0 <= header.chain < 2**32:
        return f"chain {header.chain}"
    if not 0 <= header.time < 2**63:
        return f"time {header.time}"
    if len(header.cluster_id) not in (0, 16):
        return f"a cluster id of {len(header.cluster_id)} bytes"
    if not 0 <= header.configuration_index <= header.index:
        return f"configuration index {header.configuration_index}"
    return None


def _read(file: File, path: str, offset: int, length: int) -> bytes:
    """Read bytes from a snapshot file, and report an unreadable sector (EIO) as CorruptionError."""
    try:
        return file.read(offset, length)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        raise CorruptionError(f"{path} at byte {offset}: the disk cannot read it") from error
