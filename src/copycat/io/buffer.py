"""Byte buffers with a position, which the serializers of user-defined types write to and read from.

A new buffer is ready for writing. After `flip()`, the written bytes can be read. Numbers are big-endian. A read or
write with `offset=` uses that absolute offset and does not move the position. A failed read or write leaves the
position unchanged.
"""

import struct
from typing import Any, Protocol, Self, TypeVar

from copycat.errors import CopycatError, DecodeError

INITIAL_CAPACITY_BYTES = 4096  # the documented default of `allocate()`
MAX_CAPACITY_BYTES = 2**31 - 1

Read = TypeVar("Read", covariant=True)
Written = TypeVar("Written", contravariant=True)


class BufferUnderflow(CopycatError, EOFError):  # noqa: N818 - the manual's name
    """A read requested more bytes than remain before the buffer's limit."""


class BufferOverflow(CopycatError, OverflowError):  # noqa: N818 - the manual's name
    """A write would exceed the buffer's limit or its maximum capacity."""


class _SharedBytes:
    """The bytes that a buffer shares with its slices.

    Growing the buffer replaces `data`, so a view returned earlier by `memory()` becomes stale.
    """

    __slots__ = ("data",)

    def __init__(self, data: bytearray | memoryview) -> None:
        self.data = data


class _BufferBase:
    """The base class of buffers, which tracks a position, a limit and a mark within a range of shared bytes."""

    __slots__ = ("_is_read_only", "_limit", "_mark", "_offset", "_position", "_shared_bytes", "max_capacity")

    def __init__(
        self, store: _SharedBytes, offset: int, max_capacity: int, limit: int | None, is_read_only: bool
    ) -> None:
        self._shared_bytes = store
        self._offset = offset
        self._position = 0
        self._limit = limit
        self._mark: int | None = None
        self._is_read_only = is_read_only
        self.max_capacity = max_capacity

    @property
    def capacity(self) -> int:
        """The number of bytes currently allocated, which grows up to `max_capacity`."""
        return min(len(self._shared_bytes.data) - self._offset, self.max_capacity)

    @property
    def position(self) -> int:
        """The offset of the next relative read or write, from 0 to the limit.

        Raises:
            IndexError: When set to a value outside that range.
        """
        return self._position

    @position.setter
    def position(self, position: int) -> None:
        if not 0 <= position <= self._effective_limit():
            raise IndexError(f"position {position} is outside 0..{self._effective_limit()}")
        self._position = position

    @property
    def limit(self) -> int:
        """The offset at which reading and writing must stop, or -1 if no limit is set.

        Without a limit, reads stop at the capacity, and writes extend the capacity.
        """
        return -1 if self._limit is None else self._limit

    @limit.setter
    def limit(self, limit: int) -> None:
        if not -1 <= limit <= self.max_capacity:
            raise IndexError(f"limit {limit} is outside 0..{self.max_capacity}, and not -1")
        self._limit = None if limit < 0 else limit
        self._position = min(self._position, self._effective_limit())

    @property
    def remaining(self) -> int:
        """The number of bytes from the position to the limit, or to the maximum capacity if no limit is set."""
        return self._effective_limit() - self._position

    def flip(self) -> Self:
        """Switch from writing to reading.

        This sets the limit to the current position, moves the position to 0, and discards the mark.
        """
        self._limit, self._position, self._mark = self._position, 0, None
        return self

    def mark(self) -> Self:
        """Remember the position for `reset()`."""
        self._mark = self._position
        return self

    def reset(self) -> Self:
        """Move the position back to the mark.

        Raises:
            ValueError: If no mark is set.
        """
        if self._mark is None:
            raise ValueError("reset() without mark()")
        self.position = self._mark
        return self

    def rewind(self) -> Self:
        """Move the position to 0 and discard the mark, leaving the limit unchanged."""
        self._position = 0
        self._mark = None
        return self

    def clear(self) -> Self:
        """Move the position to 0 and discard the limit and the mark, without erasing any bytes."""
        self._position = 0
        self._limit = None
        self._mark = None
        return self

    def skip(self, count: int) -> Self:
        """Advance the position by `count` bytes.

        Raises:
            BufferUnderflow: If `count` is negative or would move the position past the limit.
        """
        if not 0 <= count <= self.remaining:
            raise BufferUnderflow(f"cannot skip {count} bytes, {self.remaining} remain")
        self._position += count
        return self

    def memory(self) -> memoryview:
        """Return a zero-copy view of the bytes from the position to the limit or the capacity.

        The view becomes stale when the buffer grows.
        """
        start = self._offset + self._position
        view = memoryview(self._shared_bytes.data)[start : max(start, self._offset + self._readable_end())]
        return view.toreadonly() if self._is_read_only else view

    def __bytes__(self) -> bytes:
        return bytes(self.memory())

    def _effective_limit(self) -> int:
        return self.max_capacity if self._limit is None else self._limit

    def _readable_end(self) -> int:
        return self.capacity if self._limit is None else min(self._limit, self.capacity)

    def _check_bounds_and_advance(self, size: int, offset: int | None, end: int, error: type[CopycatError]) -> int:
        """Check the bounds of a `size`-byte access, and return its start index in the underlying bytes.

        If `offset` is None, the access is relative and advances the position.
        """
        start = self._position if offset is None else offset
        if start < 0 or size < 0 or start + size > end:
            message = f"{size} bytes at {start} are outside 0..{end}"
            raise error(message) if offset is None else IndexError(message)
        if offset is None:
            self._position = start + size
        return self._offset + start


class _ReadMethod(Protocol[Read]):
    def __call__(self, offset: int | None = None) -> Read: ...


class _WriteMethod(Protocol[Written]):
    def __call__(self, value: Written, offset: int | None = None) -> "Buffer": ...


def _make_read_method(struct_format: str) -> Any:
    packed = struct.Struct(struct_format)

    def read(self: "BufferReader", offset: int | None = None) -> Any:
        """Read one value at `offset`, or otherwise at the position, which then advances."""
        start = self._check_bounds_and_advance(packed.size, offset, self._readable_end(), BufferUnderflow)
        return packed.unpack_from(self._shared_bytes.data, start)[0]

    return read


def _make_write_method(struct_format: str) -> Any:
    packed = struct.Struct(struct_format)

    def write(self: "BufferWriter", value: float, offset: int | None = None) -> "BufferWriter":
        """Write one value at `offset`, or otherwise at the position, which then advances."""
        try:
            data = packed.pack(value)
        except (struct.error, OverflowError) as error:
            raise ValueError(f"{value!r} does not fit {packed.size} bytes: {error}") from error
        return self.write_bytes(data, offset)

    return write


class BufferReader(_BufferBase):
    """The read methods of a buffer.

    Raises:
        BufferUnderflow: If a relative read goes past the limit.
        IndexError: If a read at an absolute offset is outside the limit.
    """

    __slots__ = ()

    read_boolean: _ReadMethod[bool] = _make_read_method(">?")  # 1 byte; anything but 0 is True
    read_byte: _ReadMethod[int] = _make_read_method(">b")  # -128..127
    read_unsigned_byte: _ReadMethod[int] = _make_read_method(">B")
    read_short: _ReadMethod[int] = _make_read_method(">h")  # 2 bytes
    read_unsigned_short: _ReadMethod[int] = _make_read_method(">H")
    read_int: _ReadMethod[int] = _make_read_method(">i")  # 4 bytes
    read_unsigned_int: _ReadMethod[int] = _make_read_method(">I")
    read_long: _ReadMethod[int] = _make_read_method(">q")  # 8 bytes
    read_float: _ReadMethod[float] = _make_read_method(">f")  # 4 bytes
    read_double: _ReadMethod[float] = _make_read_method(">d")  # 8 bytes

    def read_bytes(self, count: int | None = None, offset: int | None = None) -> bytes:
        """Return a copy of the next `count` bytes, or of all bytes up to the limit if `count` is None."""
        if count is None:
            count = max(0, self._readable_end() - (self._position if offset is None else offset))
        start = self._check_bounds_and_advance(count, offset, self._readable_end(), BufferUnderflow)
        return bytes(self._shared_bytes.data[start : start + count])

    def read_string(self, offset: int | None = None) -> str:
        """Read a string that is stored as a u32 length followed by that many bytes of UTF-8.

        Raises:
            DecodeError: If the bytes are not valid UTF-8.
        """
        before = self._position
        try:
            size = self.read_unsigned_int(offset)
            return self.read_bytes(size, None if offset is None else offset + 4).decode()
        except (BufferUnderflow, UnicodeDecodeError) as error:
            self._position = before
            if isinstance(error, BufferUnderflow):
                raise
            raise DecodeError(f"a string at {before if offset is None else offset} is not UTF-8") from error


class BufferWriter(_BufferBase):
    """The write methods of a buffer. Each returns the buffer, so that calls can be chained.

    Raises:
        BufferOverflow: If a relative write goes past the limit or the maximum capacity.
        ValueError: If a number is out of range for its type.
        IndexError: If a write at an absolute offset is outside the limit.
        TypeError: If the buffer is read-only.
    """

    __slots__ = ()

    write_boolean: _WriteMethod[bool] = _make_write_method(">?")
    write_byte: _WriteMethod[int] = _make_write_method(">b")  # -128..127
    write_unsigned_byte: _WriteMethod[int] = _make_write_method(">B")
    write_short: _WriteMethod[int] = _make_write_method(">h")  # 2 bytes
    write_unsigned_short: _WriteMethod[int] = _make_write_method(">H")
    write_int: _WriteMethod[int] = _make_write_method(">i")  # 4 bytes
    write_unsigned_int: _WriteMethod[int] = _make_write_method(">I")
    write_long: _WriteMethod[int] = _make_write_method(">q")  # 8 bytes
    write_float: _WriteMethod[float] = _make_write_method(">f")  # 4 bytes: loses precision
    write_double: _WriteMethod[float] = _make_write_method(">d")  # 8 bytes

    def write_bytes(self, data: bytes | bytearray | memoryview, offset: int | None = None) -> Self:
        """Write `data` without a length prefix."""
        if self._is_read_only:
            raise TypeError("the buffer is read-only")
        start = self._check_bounds_and_advance(len(data), offset, self._effective_limit(), BufferOverflow)
        end = start + len(data)
        old = self._shared_bytes.data
        if end > len(old):
            self._shared_bytes.data = bytearray(min(max(len(old) * 2, end), self._offset + self.max_capacity))
            self._shared_bytes.data[: len(old)] = old
        self._shared_bytes.data[start:end] = data
        return self

    def write_string(self, value: str, offset: int | None = None) -> Self:
        """Write a string as a u32 length followed by its UTF-8 bytes.

        Raises:
            UnicodeEncodeError: If the string contains a lone surrogate. This is a subclass of ValueError.
        """
        data = value.encode()
        return self.write_bytes(struct.pack(">I", len(data)) + data, offset)

    def compact(self) -> Self:
        """Move the unread bytes to the start of the buffer, and prepare to write after them.

        This discards the limit and the mark.
        """
        rest = bytes(self.memory())
        self.write_bytes(rest, 0)
        self._position = len(rest)
        self._limit = None
        self._mark = None
        return self


class Buffer(BufferReader, BufferWriter):
    """A byte buffer that is written, flipped with `flip()`, and then read. It is not thread-safe."""

    __slots__ = ()

    @classmethod
    def allocate(cls, initial_capacity: int = INITIAL_CAPACITY_BYTES, max_capacity: int = MAX_CAPACITY_BYTES) -> Self:
        """Create an empty buffer that doubles in size as needed, up to `max_capacity` bytes.

        Raises:
            ValueError: If `initial_capacity` is negative or greater than `max_capacity`.
        """
        if not 0 <= initial_capacity <= max_capacity:
            raise ValueError(f"initial capacity {initial_capacity} is outside 0..{max_capacity}")
        return cls(_SharedBytes(bytearray(initial_capacity)), 0, max_capacity, None, False)

    @classmethod
    def wrap(cls, data: bytes | bytearray | memoryview) -> Self:
        """Create a fixed-size buffer over `data` without copying. The buffer is read-only if `data` is."""
        view = memoryview(data).cast("B")
        return cls(_SharedBytes(view), 0, len(view), len(view), view.readonly)

    def slice(self, length: int | None = None, offset: int | None = None) -> "Buffer":
        """Return a buffer that shares a range of this buffer's bytes, without moving the position.

        Args:
            length: The size of the slice in bytes. None extends the slice to the limit.
            offset: The start of the slice. None means the current position.

        Raises:
            IndexError: If the range is outside the limit.
        """
        start = self._position if offset is None else offset
        end = self._effective_limit() if length is None else start + length
        if not 0 <= start <= end <= self._effective_limit():
            raise IndexError(f"a slice {start}..{end} is outside 0..{self._effective_limit()}")
        limit = None if length is None and self._limit is None else end - start
        return Buffer(self._shared_bytes, self._offset + start, end - start, limit, self._is_read_only)

    def as_read_only(self) -> "Buffer":
        """Return a buffer with the same bytes, position and limit, whose write methods raise TypeError."""
        other = Buffer(self._shared_bytes, self._offset, self.max_capacity, self._limit, True)
        other._position = self._position
        other._mark = self._mark
        return other
