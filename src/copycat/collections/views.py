"""The views through which a transaction reads and writes maps and sets."""

from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar, overload

import msgspec

from copycat.collections import map_machine as machine
from copycat.errors import UsageError
from copycat.resource import PersistenceMode, encode_lifetime
from copycat.resource.entries import (
    EntryResult,
    Removal,
    can_check_lifetimes,
    check_keep_ttl,
    check_update_function,
    check_update_result,
)
from copycat.resource.state import check_number, checked_add, decode_number
from copycat.resource.view import (
    BufferedWrite,
    ReadingCall,
    ResourceView,
    TransactionWrites,
    VersionedValue,
    WriteResult,
)
from copycat.util.usage_hints import add_usage_hints
from copycat.util.waiting import Duration

if TYPE_CHECKING:
    from copycat.collections.map import DistributedMap
    from copycat.collections.set import DistributedSet

K = TypeVar("K")
V = TypeVar("V")
D = TypeVar("D")
M = TypeVar("M")

_PERSISTENT: Final = PersistenceMode.PERSISTENT


class MapView(ResourceView, Generic[K, V]):
    """A view for reading and writing a map inside a transaction."""

    def __init__(self, handle: "DistributedMap[K, V]") -> None:
        super().__init__(handle, machine.WRITE, machine.WRITE_KEEPING, machine.WRITE_CHECKING)
        self._map = handle

    @overload
    async def get(self, key: K) -> V | None: ...
    @overload
    async def get(self, key: K, default: D) -> V | D: ...
    async def get(self, key: K, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if the key is absent."""
        encoded = self._map._encode_typed_key(key)
        decode = partial(self._map._decode_or_default, key, default)
        return self._decode_read(encoded, await self._read_value(encoded), self._map._value_type, decode)

    def put(
        self,
        key: K,
        value: V,
        *,
        ttl: Duration | None = None,
        mode: PersistenceMode = _PERSISTENT,
        keep_ttl: bool | None = None,
    ) -> WriteResult[V | None]:
        """Set the value of a key, as `DistributedMap.put` does. Awaiting the result reads the previous value.

        After `get`, the transaction raises ApplicationError instead of ending a lifetime, unless `keep_ttl` is given.
        """
        encoded = self._map._encode_typed_key(key)
        earlier = self._write(
            encoded,
            self._map._encode_typed_value(self._preserve_unknown_fields(encoded, self._map._value_type, value)),
            ttl,
            mode,
            keep_ttl,
        )
        return WriteResult(self, "put", self._read_previous_value, earlier, encoded, key)

    def remove(self, key: K) -> WriteResult[V | None]:
        """Remove `key` if it is present. Awaiting the result reads the previous value."""
        encoded = self._map._encode_typed_key(key)
        return WriteResult(self, "remove", self._read_previous_value, self._write(encoded, None), encoded, key)

    def contains_key(self, key: K) -> Coroutine[Any, Any, bool]:
        """Return whether the map contains `key`. The transaction raises UsageError unless this call is awaited."""
        return ReadingCall(self, "contains_key", self._map._encode_typed_key(key), lambda stored: stored is not None)

    def insert(
        self, key: K, value: V, *, ttl: Duration | None = None, mode: PersistenceMode = _PERSISTENT
    ) -> Coroutine[Any, Any, bool]:
        """Set the value of `key` only if the key is absent, and return whether it was set.

        The transaction raises UsageError unless this call is awaited.
        """
        encoded = self._map._encode_typed_key(key)
        data = self._map._encode_typed_value(self._preserve_moved_fields(encoded, self._map._value_type, value))
        encode_lifetime(ttl, mode)  # a mistake must show even while the key is present

        def insert_if_absent(stored: bytes | None) -> bool:
            if stored is None:
                self._primary_view._decoded.pop(encoded, None)  # the new value is not derived from a removed value
                self._write(encoded, data, ttl, mode)
            return stored is None

        return ReadingCall(self, "insert", encoded, insert_if_absent)

    def add(self, key: K, number: int = 1) -> Coroutine[Any, Any, int]:
        """Add `number` to the integer at `key`, keep the entry's lifetime, and return the new value.

        An absent key counts as 0. The transaction raises UsageError unless this call is awaited.

        Raises:
            TypeError: If the value is not an int.
            ValueError: If the sum does not fit in 64 bits.
        """
        self._map._encode_typed_value(check_number(number))  # raises if the handle's value type does not allow ints
        encoded = self._map._encode_typed_key(key)

        def add_to(stored: bytes | None) -> int:
            total = checked_add(0 if stored is None else decode_number(stored), number)
            self._write(encoded, msgspec.msgpack.encode(total), keep_ttl=stored is not None)
            return total

        return ReadingCall(self, "add", encoded, add_to)

    def update(
        self,
        key: K,
        function: Callable[[V | None], V | Removal],
        *,
        ttl: Duration | None = None,
        mode: PersistenceMode = _PERSISTENT,
        keep_ttl: bool | None = None,
    ) -> Coroutine[Any, Any, V | None]:
        """Set `key` to `function(value)`, as `DistributedMap.update` does, and return the new value.

        The transaction raises UsageError unless this call is awaited.
        """
        encoded = self._check_update(key, function, ttl, mode, keep_ttl)
        return ReadingCall(self, "update", encoded, lambda _: self._update_fetched(key, function, ttl, mode, keep_ttl))

    def _check_update(
        self, key: K, function: object, ttl: Duration | None, mode: PersistenceMode, keep_ttl: bool | None
    ) -> bytes:
        """Validate the arguments of `update`, even those that a removal would not use. Return the encoded key."""
        encode_lifetime(ttl, mode)
        check_keep_ttl(keep_ttl)
        check_update_function(function)
        return self._map._encode_typed_key(key)

    def _update_fetched(
        self,
        key: K,
        function: Callable[[V | None], V | Removal],
        ttl: Duration | None,
        mode: PersistenceMode,
        keep_ttl: bool | None,
    ) -> V | None:
        """Update a key that the attempt has read or written. The blocking API calls this on the function's thread."""
        first = self._primary_view
        encoded = self._map._encode_typed_key(key)
        earlier = first._writes.get(encoded)
        stored = first._reads[encoded].value if earlier is None else earlier[0]
        decode: Callable[[bytes | None], V | None] = partial(self._map._decode_or_default, key, None)
        value = check_update_result(function(self._decode_read(encoded, stored, self._map._value_type, decode)))
        if first._writes.get(encoded) is not earlier:
            raise UsageError(
                f"update on {self._map.path!r}: the transaction has written the key {key!r} while the function of "
                "update ran, and that write would be lost: let only the function's result change the key"
            )
        if value is not None:
            self.put(key, value, ttl=ttl, mode=mode, keep_ttl=keep_ttl)
        elif stored is not None:
            self.remove(key)
        return value

    async def _read_previous_value(self, earlier: BufferedWrite | None, encoded: bytes, key: K) -> V | None:
        decode: Callable[[bytes | None], V | None] = partial(self._map._decode_or_default, key, None)
        return self._decode_read(encoded, await self._read_after(earlier, encoded), self._map._value_type, decode)

    async def _fetch_entry(self, key: bytes) -> VersionedValue:
        answer: EntryResult | None = await self._query(machine.ENTRY, (key,), "get")
        return VersionedValue(*answer) if answer is not None else VersionedValue(None, 0)


MAP_VIEW_USAGE_HINTS: Final = {
    "in": "await view.contains_key(key)",
    "[]": "await view.get(key)",
    "[]=": "view.put(key, value)",
    "del": "view.remove(key)",
    "put_if_absent": "await view.insert(key, value)",
    "discard": "await view.contains_key(key), and then view.remove(key)",
    "replace": "await view.get(key), and then view.put(key, value)",
    "compare_and_set": "await view.get(key), and then view.put(key, value)",
    "add(ttl=)": "await view.insert(key, 0, ttl=seconds), and then await view.add(key)",
    ".*": "get, contains_key, put, insert, add, update or remove. Make other calls before or after the transaction",
}
add_usage_hints(MapView, MAP_VIEW_USAGE_HINTS)


class SetView(ResourceView, Generic[M]):
    """A view for reading and writing a set inside a transaction."""

    _read_method = "contains"

    def __init__(self, handle: "DistributedSet[M]", write_code: int, contains_code: int, checking_code: int) -> None:
        super().__init__(handle, write_code, checking_operation_id=checking_code)
        self._contains_code = contains_code
        self._set = handle
        self._removed_members: set[bytes] = set()  # in the current attempt, even if they were added again

    async def contains(self, value: M) -> bool:
        """Return whether the set contains `value`."""
        return await self._read_value(self._set._encode_typed_member(value)) is not None

    def add(
        self,
        value: M,
        *,
        ttl: Duration | None = None,
        mode: PersistenceMode = PersistenceMode.PERSISTENT,
        keep_ttl: bool | None = None,
    ) -> WriteResult[bool]:
        """Add an element, as `DistributedSet.add` does. Awaiting the result reads whether the element is new."""
        member = self._set._encode_typed_member(value)
        if keep_ttl is None and any(encode_lifetime(ttl, mode)):
            keep_ttl = False
        elif keep_ttl is None and not can_check_lifetimes(self._set):
            keep_ttl = True
        earlier = self._write(member, b"", ttl, mode, keep_ttl)
        return WriteResult(self, "add", self._had_presence, earlier, member, False)

    def remove(self, value: M) -> WriteResult[bool]:
        """Remove an element if it is present. Awaiting the result reads whether it was."""
        member = self._set._encode_typed_member(value)
        earlier = self._write(member, None)
        self._primary_view._removed_members.add(member)
        return WriteResult(self, "remove", self._had_presence, earlier, member, True)

    async def _had_presence(self, earlier: BufferedWrite | None, member: bytes, presence: bool) -> bool:
        return (await self._read_after(earlier, member) is not None) == presence

    def _start_attempt(self) -> None:
        super()._start_attempt()
        self._removed_members = set()

    def _must_not_end_lifetime(self, key: bytes) -> bool:
        return True  # programs use `add` as a test, so it is checked even without a read

    def _needs_checking_command(self) -> bool:
        # The older command keeps the lifetime of an element if and only if its write has none.
        return bool(self._checked_keys) or any(
            bool(ttl_ms or mode) == self._keeps_stored_lifetime.get(member, False)
            for member, (_, ttl_ms, mode) in self._writes.items()
            if member not in self._removed_members
        )

    def _list_writes(self) -> TransactionWrites:
        written: TransactionWrites = []
        for member, write in self._writes.items():
            # In the older command, an addition without `ttl` and `mode` would leave the removed element's lifetime.
            if member in self._removed_members and write == (b"", 0, 0):
                written += member, None, 0, 0
            written += member, *write
        return written

    async def _fetch_entry(self, key: bytes) -> VersionedValue:
        is_member: bool = await self._query(self._contains_code, (key,), "contains")
        return VersionedValue(b"", 1) if is_member else VersionedValue(None, 0)
