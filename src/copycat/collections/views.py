"""The views through which a transaction reads and writes maps and sets."""

from functools import partial
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar, overload

from copycat.collections import map_machine as machine
from copycat.resource import ConsistencyLevel, PersistenceMode, encode_lifetime
from copycat.resource.entries import EntryResult
from copycat.resource.view import ResourceView, TransactionWrites, VersionedValue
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
        super().__init__(handle, machine.WRITE, machine.WRITE_KEEPING)
        self._map = handle

    @overload
    async def get(self, key: K) -> V | None: ...
    @overload
    async def get(self, key: K, default: D) -> V | D: ...
    async def get(self, key: K, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if the key is absent."""
        decode = partial(self._map._decode_or_default, key, default)
        return await self._read_decoded(self._map._encode_key(key), self._map._value_type, decode)

    def put(
        self,
        key: K,
        value: V,
        *,
        ttl: Duration | None = None,
        mode: PersistenceMode = _PERSISTENT,
        keep_ttl: bool = False,
    ) -> None:
        """Set the value of a key, as `DistributedMap.put` does."""
        encoded = self._map._encode_typed_key(key)
        self._write(
            encoded,
            self._map._encode_typed_value(self._preserve_unknown_fields(encoded, self._map._value_type, value)),
            ttl,
            mode,
            keep_ttl,
        )

    def remove(self, key: K) -> None:
        """Remove `key` if it is present."""
        self._write(self._map._encode_key(key), None)

    async def _fetch_entry(self, key: bytes) -> VersionedValue:
        level = ConsistencyLevel.LINEARIZABLE
        answer: EntryResult | None = await self._map.query(machine.ENTRY, key, consistency=level, what="get")
        return VersionedValue(*answer) if answer is not None else VersionedValue(None, 0)


class SetView(ResourceView, Generic[M]):
    """A view for reading and writing a set inside a transaction."""

    def __init__(self, handle: "DistributedSet[M]", write_code: int, contains_code: int) -> None:
        super().__init__(handle, write_code)
        self._contains_code = contains_code
        self._set = handle
        self._removed_members: set[bytes] = set()  # in the current attempt, even if they were added again

    async def contains(self, value: M) -> bool:
        """Return whether the set contains `value`."""
        return await self._read_value(self._set._encode_member(value)) is not None

    def add(self, value: M, *, ttl: Duration | None = None, mode: PersistenceMode = PersistenceMode.PERSISTENT) -> None:
        """Add an element, as `DistributedSet.add` does."""
        member = self._set._encode_typed_member(value)
        self._check_active()
        earlier = self._primary_view._writes.get(member)
        is_added_already = earlier is not None and earlier[0] is not None
        if any(encode_lifetime(ttl, mode)) or not is_added_already:
            self._write(member, b"", ttl, mode)

    def remove(self, value: M) -> None:
        """Remove an element if it is present."""
        member = self._set._encode_member(value)
        self._write(member, None)
        self._primary_view._removed_members.add(member)

    def _start_attempt(self) -> None:
        super()._start_attempt()
        self._removed_members = set()

    def _list_writes(self) -> TransactionWrites:
        written: TransactionWrites = []
        for member, write in self._writes.items():
            # An addition without `ttl` and `mode` leaves an existing element's lifetime, which only a removal ends.
            if member in self._removed_members and write == (b"", 0, 0):
                written += member, None, 0, 0
            written += member, *write
        return written

    async def _fetch_entry(self, key: bytes) -> VersionedValue:
        level = ConsistencyLevel.LINEARIZABLE
        is_member: bool = await self._set.query(self._contains_code, key, consistency=level, what="contains")
        return VersionedValue(b"", 1) if is_member else VersionedValue(None, 0)
