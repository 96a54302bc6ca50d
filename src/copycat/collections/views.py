"""The views through which a transaction reads and writes maps and sets."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar, overload

from copycat.collections import map_machine as machine
from copycat.resource import PersistenceMode, encode_lifetime
from copycat.resource.entries import EntryResult, can_check_lifetimes
from copycat.resource.view import BufferedWrite, ResourceView, TransactionWrites, VersionedValue, WriteResult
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

    async def _read_previous_value(self, earlier: BufferedWrite | None, encoded: bytes, key: K) -> V | None:
        decode: Callable[[bytes | None], V | None] = partial(self._map._decode_or_default, key, None)
        return self._decode_read(encoded, await self._read_after(earlier, encoded), self._map._value_type, decode)

    async def _fetch_entry(self, key: bytes) -> VersionedValue:
        answer: EntryResult | None = await self._query(machine.ENTRY, (key,), "get")
        return VersionedValue(*answer) if answer is not None else VersionedValue(None, 0)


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
        mode: PersistenceMode = _PERSISTENT,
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
