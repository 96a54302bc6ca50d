"""The view through which a transaction reads and writes an atomic value."""

from typing import TYPE_CHECKING, Final, Generic, TypeVar

from copycat.resource import PersistenceMode
from copycat.resource.entries import EntryResult
from copycat.resource.view import ResourceView, VersionedValue, refuse_use_as_value
from copycat.util.waiting import Duration

if TYPE_CHECKING:
    from copycat.atomic.value import DistributedAtomicValue

V = TypeVar("V")

_VALUE_KEY: Final = b""  # the key under which `Lifetimes` and transactions track the value
_PERSISTENT: Final = PersistenceMode.PERSISTENT


class ValueView(ResourceView, Generic[V]):
    """A view for reading and writing an atomic value inside a transaction."""

    def __init__(
        self,
        handle: "DistributedAtomicValue[V]",
        write_code: int,
        keeping_code: int,
        entry_code: int,
        checking_code: int,
    ) -> None:
        super().__init__(handle, write_code, keeping_code, checking_code)
        self._entry_code = entry_code
        self._value_handle = handle

    async def get(self) -> V | None:
        """Return the value, or None if there is none."""
        handle = self._value_handle
        return self._decode_read(
            _VALUE_KEY, await self._read_value(_VALUE_KEY), handle._value_type, handle._decode_value
        )

    def set(
        self,
        value: V | None,
        *,
        ttl: Duration | None = None,
        mode: PersistenceMode = _PERSISTENT,
        keep_ttl: bool | None = None,
    ) -> None:
        """Set the value, or remove it if `value` is None, as `DistributedAtomicValue.set` does.

        After `get`, the transaction raises ApplicationError instead of ending a lifetime, unless `keep_ttl` is given.
        """
        data, _, _ = self._value_handle._encode_write_arguments(
            self._preserve_unknown_fields(_VALUE_KEY, self._value_handle._value_type, value), ttl, mode
        )
        self._write(_VALUE_KEY, data, ttl, mode, keep_ttl)

    async def _fetch_entry(self, key: bytes) -> VersionedValue:
        answer: EntryResult | None = await self._query(self._entry_code, (), "get")
        return VersionedValue(*answer) if answer is not None else VersionedValue(None, 0)


refuse_use_as_value(ValueView, "await view.get()")
