"""Lets a conditional write match a stored value that is equal to the expected value, but has other bytes.

The servers compare bytes. Equal values can have different bytes: an int that is read as a float, a record from before
its class gained a field, or a dict in another order. Only the handle knows the types, so after a mismatch it reads the
entry, compares the decoded values, and writes by version.

That write is made only if the entry is older than the command that failed. The entry then had the expected value from
that command until the write, and the write overwrites nothing that the program wrote after its call.
"""

from asyncio import CancelledError, Future
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from math import inf
from typing import Any, Final, cast

from copycat.errors import ClosedError, DecodeError, PermissionDeniedError
from copycat.io.msgpack import EXTENSION_ENCODERS, SCALAR_OR_NONE_TYPES, SCALAR_TYPES
from copycat.io.records import field_names, is_record
from copycat.io.serializer import Serializer
from copycat.io.values import PreEncodedValue
from copycat.raft.client.submitter import CopycatFuture, retrieve_exception
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.resource.entries import EntryResult, UpdateDeadline
from copycat.resource.guard import Guards
from copycat.resource.resource import Resource, Timeout
from copycat.util.clock import running_loop
from copycat.util.fences import WriteFence, write_fences
from copycat.util.typedefs import TypeHint

Steps = Generator[Future[Any], None, bool]
"""Yields commands and queries one at a time, and is resumed once each has its result."""

_TYPES_WITH_ONE_ENCODING: Final = (str, bytes, int, bool)
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class Comparison:
    """A call whose first request compares bytes, and which takes further steps if that request returns False.

    The blocking API runs it like a coroutine, on the caller's thread, or passes it to `follow` on the event loop.

    Args:
        after_mismatch: Returns the further steps. Most calls take none, and so never create them.

    Attributes:
        request: The first request, which the caller's thread has encoded, but not sent.
    """

    __slots__ = ("_after_mismatch", "_steps", "request")

    def __init__(self, request: Future[bool], after_mismatch: Callable[[], Steps]) -> None:
        self.request: Any = request  # a `PreparedCall` if the blocking API is only encoding the call
        self._after_mismatch = after_mismatch
        self._steps: Steps | None = None

    def start(self) -> Future[bool]:
        """Return the future of the whole call, or this object if the blocking API is only encoding the call."""
        return self.follow(self.request) if isinstance(self.request, Future) else cast("Future[bool]", self)

    def follow(self, request: Future[bool]) -> Future[Any]:
        """Return the future of the whole call, given the future of its first request."""
        call = _ComparisonFuture(loop=request.get_loop())
        call.what = getattr(request, "what", "a comparison")
        call.decode = None
        call.deadline = inf
        call._request = request
        call._after_mismatch = self._after_mismatch
        call._steps = None
        request.add_done_callback(call._advance)
        return call

    def send(self, _: None) -> Future[Any]:
        """Return the next request. At the end, raise StopIteration with the result."""
        self._steps = self._steps or self._run()
        return next(self._steps)

    def close(self) -> None:
        """Take no further steps."""
        if self._steps is not None:
            self._steps.close()

    def _run(self) -> Steps:
        yield self.request
        return self.request.result() or (yield from self._after_mismatch())


class _ComparisonFuture(CopycatFuture[bool]):
    """The future of a `Comparison`. Callbacks take its steps, because a task would cost more than the call."""

    __slots__ = ("_after_mismatch", "_request", "_steps")

    _after_mismatch: Callable[[], Steps]
    _request: Future[Any]
    _steps: Steps | None

    def cancel(self, msg: Any = None) -> bool:
        """Discard the result. The current request continues, but no other request follows it."""
        if not self.done():
            self._request.cancel()
        return super().cancel(msg)

    def _advance(self, finished: Future[Any]) -> None:
        if self.done():
            retrieve_exception(finished)
            return
        try:
            if self._steps is None:
                if finished.result():
                    self.set_result(True)
                    return
                self._steps = self._after_mismatch()
            self._request = next(self._steps)
        except StopIteration as end:
            self.set_result(end.value)
        except CancelledError:
            super().cancel()
        except Exception as error:
            self.set_exception(error)
        else:
            self._request.add_done_callback(self._advance)


class ConditionalWrite:
    """Writes `new`, or with None removes the entry, if the entry's value equals `expected`.

    Args:
        query: The id and the arguments of the query that returns the entry.
        by_version: Takes a value and a version, and returns the id and the arguments of the command that writes it.
    """

    __slots__ = (
        "_by_version", "_deadline", "_expected", "_failed_at", "_fences", "_guard", "_handle", "_matcher", "_new",
        "_query", "_timeout", "_what",
    )  # fmt: skip

    def __init__(
        self,
        handle: Resource,
        matcher: "ValueMatcher",
        expected: bytes,
        new: bytes | None,
        *,
        query: tuple[Any, ...],
        by_version: Callable[[bytes | None, int], tuple[Any, ...]],
        timeout: Timeout,
        guard: Guards | None,
        what: str,
    ) -> None:
        self._handle = handle
        self._matcher = matcher
        self._expected = expected
        self._new = new
        self._query = query
        self._by_version = by_version
        self._timeout = timeout
        self._guard = guard
        self._what = what
        self._deadline = UpdateDeadline(handle._resolve_timeout(timeout))
        self._failed_at = inf  # a caller whose thread takes the steps has made no later call, and needs no limit

    def start(self, *by_bytes: Any) -> Future[bool]:
        """Submit the command that compares bytes, given its id and arguments. Return whether the call has written."""
        request = self._handle.command(
            *by_bytes, timeout=self._timeout, guard=self._guard, decode=self._note_index, what=self._what
        )
        self._fences: Sequence[WriteFence] = getattr(request, "_fences", ())
        return Comparison(request, self._write_after_mismatch).start()

    def _note_index(self, is_written: bool) -> bool:
        if not is_written and running_loop() is self._handle._owner_loop:
            self._failed_at = self._handle._context.client.result_index
        return is_written

    def _has_outlived_lock(self) -> bool:
        """Return whether the call was made under a lock that has been released. The next holder may have read since."""
        client = self._handle._context.client
        return any(fence.is_released and fence not in write_fences(client) for fence in self._fences)

    def _write_after_mismatch(self) -> Steps:
        handle, matcher, deadline = self._handle, self._matcher, self._deadline
        try:
            deadline.end_read()
            read: Future[EntryResult | None] = handle.query(
                *self._query, consistency=ConsistencyLevel.LINEARIZABLE, timeout=deadline.step_timeout, what=self._what
            )
            yield read
            stored, version = read.result() or (None, 0)
            if stored is None or version > self._failed_at or not matcher.is_any_equal(self._expected, [stored]):
                return False
            if self._has_outlived_lock():
                return False
            value = None if self._new is None else matcher.keep_unknown_fields(stored, self._new)
            deadline.end_read()
            write: Future[bool] = handle.command(
                *self._by_version(value, version), timeout=deadline.step_timeout, guard=self._guard, what=self._what
            )
        except ClosedError, PermissionDeniedError:  # a user may have the right to write, but not to read
            return False
        yield write
        return write.result()


class ValueMatcher:
    """Compares the values of one handle as its type decodes them."""

    def __init__(self, serializer: Serializer, kind: TypeHint) -> None:
        self._serializer = serializer
        self._kind = kind
        self._has_one_encoding = any(kind is each for each in _TYPES_WITH_ONE_ENCODING)

    def are_bytes_decisive(self, expected: object) -> bool:
        """Return whether a stored value can equal `expected` only if it has the same bytes."""
        return self._has_one_encoding or expected is None or (self._kind is Any and type(expected) in SCALAR_TYPES)

    def is_any_equal(self, expected: bytes, stored_values: Iterable[bytes]) -> bool:
        """Return whether one of the stored values equals the expected value. A value of another type equals nothing."""
        decode = self._serializer.value_decoder(self._kind)
        with suppress(DecodeError):
            wanted = decode(expected)
            for stored in stored_values:
                with suppress(DecodeError):
                    if self._are_equal(wanted, decode(stored), decode(stored)):
                        return True
        return False

    def _are_equal(self, wanted: Any, found: Any, found_again: Any) -> bool:
        """Compare two decoded values. Unlike with `==`, classes and all fields count, and NaN equals itself.

        Args:
            found_again: The result of decoding the stored value a second time. A part that differs from `found` comes
                from a default factory such as `uuid4`. No reader gets the same part twice, so it matches anything.
        """
        cls = type(found)
        if type(wanted) is not cls:
            return False
        wanted_parts, found_parts, parts_again = map(self._split, (wanted, found, found_again))
        if wanted_parts is not None and found_parts is not None:
            again = parts_again or {}
            return wanted_parts.keys() == found_parts.keys() and all(
                self._are_equal(wanted_parts[name], part, again.get(name, part)) for name, part in found_parts.items()
            )
        if cls in SCALAR_OR_NONE_TYPES or cls in EXTENSION_ENCODERS:
            return self._comparable(found) != self._comparable(found_again) or (
                self._comparable(found) == self._comparable(wanted)
            )
        encode = self._serializer._enums_by_value_encoding.try_encode
        return (wanted == found) is True or ((data := encode(found)) is not None and data == encode(wanted))

    def _split(self, value: Any) -> dict[object, Any] | None:
        """Return the parts of a container or a record by their positions or names, or None for any other value."""
        cls = value.__class__
        if cls in SCALAR_OR_NONE_TYPES:
            return None
        if isinstance(value, list | tuple):
            return dict(enumerate(value))
        if isinstance(value, dict):
            return {self._comparable(key): each for key, each in value.items()}
        if isinstance(value, set | frozenset):
            return dict.fromkeys(map(self._comparable, value))
        registration = self._serializer._registry.find_for_encoding(cls)
        if not is_record(cls) or (registration is not None and registration.serializer is not None):
            return None
        fields: dict[object, Any] = {name: getattr(value, name, None) for name in field_names(cls)}
        return fields | (getattr(value, "__pydantic_extra__", None) or {})

    def _comparable(self, value: Any) -> object:
        """Return an object that is equal exactly for equal values, given a scalar, a key or a member of a set."""
        cls = type(value)
        if cls is float:
            return cls, value.hex()
        if cls is Decimal:
            return cls, str(value) if value.is_nan() else value
        if isinstance(value, datetime):
            # With `==`, a moment in a repeated hour equals no moment in another zone. `astimezone` could overflow.
            return datetime, value if value.utcoffset() is None else value - _EPOCH
        if isinstance(value, tuple):
            return cls, tuple(map(self._comparable, value))
        return cls, value

    def keep_unknown_fields(self, stored: bytes, new: bytes) -> bytes:
        """Return `new` with the fields of `stored` that this program's classes lack."""
        serializer = self._serializer
        reads = serializer._track_unknown_fields(self._kind, stored, serializer.decode_value(stored, self._kind))
        if not reads:
            return new
        merged = serializer._preserve_unknown_fields(self._kind, reads, serializer.decode_value(new, self._kind))
        return serializer._enforce_max_size(merged.data) if isinstance(merged, PreEncodedValue) else new
