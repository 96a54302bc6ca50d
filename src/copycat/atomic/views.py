"""The view through which a transaction reads and writes an atomic value."""

from typing import TYPE_CHECKING, Final, Generic, TypeVar

from copycat.resource import ConsistencyLevel, PersistenceMode
from copycat.resource.entries import EntryResult
from copycat.resource.view import ResourceView, VersionedValue
from copycat.util.waiting import Duration

if TYPE_CHECKING:
    from copycat.atomic.value import DistributedAtomicValue

V = TypeVar("V")

_VALUE_KEY: Final = b""  # the key under which `Lifetimes` and transactions track the value
_PERSISTENT: Final = PersistenceMode.PERSISTENT


class ValueView(ResourceView, Generic[V]):
    """A view for reading and writing an atomic value inside a transaction."""

    def __init__(
        self, handle: "DistributedAtomicValue[V]", write_code: int, keeping_code: int, entry_code: int
    ) -> None:
        super().__init__(handle, write_code, keeping_code)
        self._entry_code = entry_code
        self._value_handle = handle

    async def get(self) -> V | None:
        """Return the value, or None if there is none."""
        return await self._read_decoded(_VALUE_KEY, self._value_handle._value_type, self._value_handle._decode_value)

    def set(
        self,
        value: V | None,
        *,
        ttl: Duration | None = None,
        mode: PersistenceMode = _PERSISTENT,
        keep_ttl: bool = False,
    ) -> None:
        """Set the value, or remove it if `value` is None, as `DistributedAtomicValue.set` does."""
        data, _, _ = self._value_handle._encode_write_arguments(
            self._preserve_unknown_fields(_VALUE_KEY, self._value_handle._value_type, value), ttl, mode
        )
        self._write(_VALUE_KEY, data, ttl, mode, keep_ttl)

    async def _fetch_entry(self, key: bytes) -> VersionedValue:
        answer: EntryResult | None = await self._value_handle.query(
            self._entry_code, consistency=ConsistencyLevel.LINEARIZABLE, what="get"
        )
        return VersionedValue(*answer) if answer is not None else VersionedValue(None, 0)
