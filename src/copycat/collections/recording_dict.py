"""Records which entries of a collection a block changes. See `copycat.raft.machine.changes`."""

from collections.abc import Iterator, MutableMapping
from typing import Any, TypeVar

V = TypeVar("V")


class RecordingDict(MutableMapping[bytes, V]):
    """Stands in for the dict `entries` during one block, and records each key that is written or removed.

    The inherited methods, such as `update` and `clear`, use the methods below, so no change goes unrecorded.
    """

    __slots__ = ("changed_keys", "entries", "get", "items")

    def __init__(self, entries: dict[bytes, V]) -> None:
        self.entries = entries
        self.changed_keys: set[bytes] = set()
        self.get = entries.get  # type: ignore[method-assign]  # several times faster than the inherited method
        self.items = entries.items  # type: ignore[method-assign]  # likewise

    def __getitem__(self, key: bytes) -> V:
        return self.entries[key]

    def __contains__(self, key: object) -> bool:
        return key in self.entries

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.entries)

    def __len__(self) -> int:
        return len(self.entries)

    def __setitem__(self, key: bytes, value: V) -> None:
        self.entries[key] = value
        self.changed_keys.add(key)

    def __delitem__(self, key: bytes) -> None:
        del self.entries[key]
        self.changed_keys.add(key)

    def pop(self, key: bytes, *default: Any) -> Any:
        count = len(self.entries)
        value = self.entries.pop(key, *default)
        if len(self.entries) < count:
            self.changed_keys.add(key)
        return value

    def popitem(self, **options: bool) -> tuple[bytes, V]:
        item = self.entries.popitem(**options)
        self.changed_keys.add(item[0])
        return item
