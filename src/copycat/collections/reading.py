"""The local reads that maps and caches have in common. See `copycat.resource.local_reads`."""

from collections.abc import Collection, Iterable
from typing import Any, TypeVar

from copycat.collections.watching import MirroredResource, decode_many_values, encode_many_keys
from copycat.resource.local_reads import MISS, LocallyReadResource

K = TypeVar("K")
V = TypeVar("V")


class KeyValueResource(MirroredResource[K, V], LocallyReadResource):
    """The base class of the handles of maps and caches. Its methods return MISS if the server must be asked."""

    def _get_locally(self, key: K, default: Any) -> Any:
        reader = self._local_reader  # `_find_locally` is inlined, because this is the most frequent call
        if reader is None or self._closed or (data := reader.find(self._target, self._encode_key(key))) is MISS:
            return MISS
        return self._decode_or_default(key, default, data)

    def _get_many_locally(self, keys: Iterable[K]) -> Any:
        # An iterator must stay unconsumed for the query.
        if self._local_reader is None or self._closed or not isinstance(keys, Collection):
            return MISS
        encoded = encode_many_keys(self._encode_key, keys)
        found = self._local_reader.find_many(self._target, list(encoded))
        return found if found is MISS else self._decode_many(encoded, found)

    def _decode_many(self, encoded: dict[bytes, K], found: list[bytes | None]) -> dict[K, V]:
        return decode_many_values(encoded, lambda key, value: self._decode_or_default(key, None, value), found)
