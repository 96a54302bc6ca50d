"""A copy of a map or a set in this process that follows it, for plain reads.

The mirror reads the map page by page while others write, so its pages are of different moments. Then it applies every
change since before the first page. Of a key that has changed since, the last change is right; of any other, its page.
So the copy is the map at one moment, and it continues from there index by index.
"""

import logging
from asyncio import Future
from collections.abc import Callable, ItemsView, Iterable, Iterator, Mapping, ValuesView
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Any, ClassVar, Generic, Self, TypeVar

from msgspec import Struct

from copycat.collections.watching import Prefix, Watching, encode_prefix, walk
from copycat.errors import (
    ConfigurationError,
    CopycatError,
    DecodeError,
    Outcome,
    UnknownResourceError,
    WatchGapError,
)
from copycat.resource import ConsistencyLevel, Resource, ResourceContext, Timeout
from copycat.resource.event_stream import Feed, Mirror, change_index, readable
from copycat.resource.state import Change
from copycat.util.waiting import is_met

_log = logging.getLogger(__name__)

K = TypeVar("K")
V = TypeVar("V")


@dataclass(frozen=True, slots=True)
class MapChange(Generic[K, V]):
    """A change of one key. `old` is None when it was added, `new` when it was removed.

    version: the log index at which it happened: the version of `new`.
    """

    key: K
    old: V | None
    new: V | None
    version: int


class Mirrored(Struct, Generic[K, V], frozen=True, kw_only=True):
    """The functions of a map or a set that its mirror needs. Keys and values are canonical bytes, until `read` makes a
    change of them. The members of a set are keys, each with the value True.

    ask: builds the question for the page after a key. pairs: finds keys and values in such a page.
    """

    handle: Resource
    feed: Feed
    ask: Callable[[bytes], tuple[Any, ...]]
    pairs: Callable[[list[bytes]], Iterable[tuple[bytes, bytes]]]
    read: Callable[[Change], "MapChange[K, V]"]
    encode_key: Callable[[Any], bytes]
    encode_value: Callable[[Any], bytes]


class EntriesMirror(Mirror, Generic[K, V]):
    """The base of the live copies of maps and sets, which have every change."""

    def __init__(self, of: Mirrored[K, V], on_change: Callable[[Any], object] | None) -> None:
        super().__init__(of.handle, of.feed, on_change)
        self._of = of
        self._entries: dict[bytes, tuple[K, V]] = {}  # by canonical bytes, which tell 1 from True
        self._unreadable: dict[bytes, bytes] = {}  # what is not of this handle's types, as it travels
        self._version = 0

    def __repr__(self) -> str:
        return f"<{self._what}: {len(self._entries)} entries, version {self._version}>"

    # -- reading -------------------------------------------------------------------------------------------------------

    @property
    def version(self) -> int:
        """The log index up to which every change is in this copy."""
        return self._version

    def __len__(self) -> int:
        return len(self._checked())

    def __iter__(self) -> Iterator[K]:
        return iter([key for key, _ in list(self._checked().values())])

    def _checked(self) -> dict[bytes, tuple[K, V]]:
        self._require_shown()
        return self._entries

    # -- waiting -------------------------------------------------------------------------------------------------------

    async def reached(self, version: int | None = None, *, timeout: Timeout = ...) -> None:
        """Wait until this copy has everything that was written, by any client, before this call; or up to a `version`,
        as of an entry or a change.

        Raises QueryTimeoutError; ConfigurationError for a version that the cluster has not come to; and why the copy
        is no longer updated.
        """
        self._require_shown()
        if version is not None and self._version >= version:
            return
        seconds = self._handle._seconds(timeout)
        now = await self._feed.now(seconds)
        if version is not None and not 0 <= version <= now:
            raise ConfigurationError(f"{self._what}: the cluster is at version {now}, and has no {version!r} yet")
        self._feed.hurry()
        until = now if version is None else version
        await self._wait(lambda: self._version >= until, seconds, f"version {until}")

    async def wait_for(self, condition: Callable[[Self], object], *, timeout: Timeout = ...) -> None:
        """Wait until `condition(self)` is true: `await local.wait_for(lambda flags: len(flags) >= 3)`.

        It is asked now and at every index that changes something, so it sees each state, however briefly it lasts, but
        for those that a gap has swallowed.

        timeout: in seconds; 0: not at all; None, the default: no limit. Raises QueryTimeoutError, what `condition`
        raises, and why the copy is no longer updated.
        """
        await self._wait(partial(is_met, condition, self), self._handle._seconds_to_wait(timeout), "the condition")

    # -- following -----------------------------------------------------------------------------------------------------

    async def _begin(self, timeout: Timeout, *, is_first: bool) -> None:
        await self._feed.open(None)
        changes = await self._load(timeout)
        self._why_over = None
        if is_first:
            self._take_on(changes)
        else:
            self._show(changes)
        self._version = self._feed.version

    async def _advance(self) -> None:
        try:
            changes = await self._feed.take()
        except WatchGapError as gap:
            _log.info("%s is read again: %s", self._what, gap)
            await self._feed.skip(None)
            self._show(await self._load(None))
        else:
            for _, together in groupby(changes, change_index):
                self._show(list(together))
        self._version = self._feed.version

    async def _load(self, timeout: Timeout) -> list[Change]:
        """Read the map, while others write. Returns what is different here, all of one index."""
        while True:
            fresh = {key: value async for key, value in walk(partial(self._page, timeout), self._of.pairs)}
            try:
                await self._lay_over(fresh, timeout)
                break
            except WatchGapError as gap:
                _log.info("%s is read once more: %s", self._what, gap)
                await self._feed.skip(timeout)
        here = {key: self._of.encode_value(value) for key, (_, value) in self._entries.items()}
        self._unreadable.clear()
        index = self._feed.version
        gone = [(index, key, old, None) for key, old in here.items() if key not in fresh]
        return [*gone, *((index, key, here.get(key), new) for key, new in fresh.items() if here.get(key) != new)]

    def _page(self, timeout: Timeout, after: bytes) -> Future[list[Any]]:
        level = ConsistencyLevel.SERIALIZABLE
        return self._handle.query(*self._of.ask(after), consistency=level, timeout=timeout, what="mirror")

    async def _lay_over(self, fresh: dict[bytes, bytes], timeout: Timeout) -> None:
        """Apply the changes since, so that what was read is of one moment."""
        has_more = True
        while has_more:
            for _, key, _, new in await self._feed.take(timeout):
                if new is None:
                    fresh.pop(key, None)
                else:
                    fresh[key] = new
            has_more = self._feed.has_more

    def _show(self, changes: list[Change]) -> None:
        """Go on by changes that belong together."""
        if changes:
            told = self._take_on(changes)
            self._version = changes[0][0]
            if told:
                self._tell(told)
            self._ask_conditions()

    def _tell(self, changes: "list[MapChange[K, V]]") -> None:
        self._listeners.notify(changes)

    def _take_on(self, changes: list[Change]) -> "list[MapChange[K, V]]":
        """Other threads may be reading: they never see a part of a step."""
        read = list(readable(self._of.read, changes))
        last = {key: new for _, key, _, new in changes}  # a timer may have removed what is written at the same index
        written: dict[bytes, tuple[K, V]] = {}
        for key, change in read:
            if change.new is not None and last[key] is not None:
                written[key] = change.key, change.new
        removed = last.keys() - written.keys()
        replaced = [self._entries.get(key) for key in written]  # kept until all is done: they may have a `__del__`
        entries = self._entries.copy() if removed and len(changes) > 1 else self._entries
        entries.update(written)  # at one stroke
        for key in removed:
            entries.pop(key, None)
        self._entries = entries
        for key, new in last.items():
            self._unreadable.pop(key, None)
            if new is not None and key in removed:
                self._unreadable[key] = new
        del replaced
        return [change for _, change in read]


class MapMirror(EntriesMirror[K, V], Mapping[K, V]):
    """A live copy of a map, or of the keys with a prefix: a Mapping, for the body of its `async with`.

    It shows the map as it was at one log index, `version`: some milliseconds ago, or when there was contact with the
    cluster last. Each iteration shows one moment. When it cannot continue, as when the map was deleted, reading raises
    why, as it raises ClosedError after the body. Whose user may not read the map any more gets PermissionDeniedError or
    UnknownResourceError, and the copy again some seconds after the right is back.

    An entry that this handle cannot read is left out, and logged; asking for its key raises DecodeError.
    """

    def __getitem__(self, key: K) -> V:
        encoded = self._of.encode_key(key)
        entry = self._checked().get(encoded)
        if entry is not None:
            return entry[1]
        if encoded in self._unreadable:
            raise DecodeError(f"{self._what}: the value of key {key!r} is of another type; the log says which")
        raise KeyError(key)

    def items(self) -> ItemsView[K, V]:
        """The pairs of keys and values."""
        return _Items(self)

    def values(self) -> ValuesView[V]:
        """The values."""
        return _Values(self)


class _Items(ItemsView[K, V]):
    _mapping: MapMirror[K, V]

    def __iter__(self) -> Iterator[tuple[K, V]]:
        return iter(list(self._mapping._checked().values()))


class _Values(ValuesView[V]):
    _mapping: MapMirror[Any, V]

    def __iter__(self) -> Iterator[V]:
        return iter([value for _, value in list(self._mapping._checked().values())])


class MirroredResource(Resource, Generic[K, V]):
    """The base of the handles of maps and caches: keys and values as they travel, what watches them, and live copies.

    _operations: those of its machine to watch, to stop that, and to ask for changes. _deleted: the event at its end.
    """

    _operations: ClassVar[tuple[int, int, int]]
    _deleted: ClassVar[int]

    def __init__(self, context: ResourceContext) -> None:
        super().__init__(context)
        self._key = context.serializer.encode_key
        self._value = context.serializer.encode_value
        self._key_type, self._value_type = context.type_arguments or (Any, Any)
        self._new_key = context.serializer.key_encoder(self._key_type, self._where)  # what is written must be readable
        self._new_value = context.serializer.stored_encoder(self._value_type, self._where)
        self._decode_value = context.serializer.value_decoder(self._value_type)
        self._first = self  # of this handle and its twins: the one that listens, until it is closed
        self._watching = Watching(self, *self._operations)

    def _feed(self, prefix: bytes) -> Feed:
        """The changes of keys that begin with these bytes."""
        self.on_event(self._deleted, self._on_deleted, keeps_handle=False)
        return self._watching.feed(self, prefix)

    def _mirror(
        self,
        prefix: Prefix | None,
        ask: Callable[[bytes], tuple[Any, ...]],
        on_change: Callable[[list[MapChange[K, V]]], object] | None,
    ) -> MapMirror[K, V]:
        """ask: builds the question for the page after a key, with keys and values in turn."""
        of: Mirrored[K, V] = Mirrored(
            handle=self,
            feed=self._feed(encode_prefix(self._key, prefix)),
            ask=ask,
            pairs=lambda page: zip(page[::2], page[1::2], strict=True),
            read=self._change,
            encode_key=self._key,
            encode_value=self._value,
        )
        return MapMirror(of, on_change)

    def _change(self, change: Change) -> MapChange[K, V]:
        """Raises DecodeError if the key or its new value cannot be read. An old one that cannot be is as none."""
        index, key, old, new = change
        shown = self.decode_key(key, self._key_type)
        value = self._found(shown, None, new)
        try:
            return MapChange(shown, self._found(shown, None, old), value, index)
        except DecodeError:
            return MapChange(shown, None, value, index)

    def _found(self, key: K, default: Any, data: bytes | None, outcome: Outcome = Outcome.NOT_APPLIED) -> Any:
        """Decode a value, if there is one. outcome: of the command that it came with."""
        if data is None:
            return default
        try:
            return self._decode_value(data)
        except DecodeError:  # once more, for an error that names the key: too dear to be written each time
            return self.decode(data, self._value_type, f"key {key!r}", outcome)

    def _on_deleted(self, _index: int) -> None:
        kind = type(self).machine_class().type_name.partition(".")[2]
        self._end_listeners(UnknownResourceError(f"{kind} {self.path!r} was deleted"))

    def _end_listeners(self, why: CopycatError) -> None:
        self._watching.end(why)
