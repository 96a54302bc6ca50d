"""Pages and watches of maps, sets and caches, for programs.

Each page is a query of its own, so pages see different moments. An entry that exists all the time comes exactly once.
One that is added or removed meanwhile comes once at most.

`Watching` listens for what is new in what a handle watches: see `watched_machine`.
"""

from asyncio import Future
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Generator, Iterable
from functools import partial
from typing import Any, Final, TypeVar

from copycat.collections.watched_machine import NEWS
from copycat.errors import ConfigurationError, CopycatError
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.resource import HandoverFuture, OnEnd, OnGap, Resource, Subscription, Timeout
from copycat.resource.event_stream import Feed
from copycat.util.first_guesses import explain
from copycat.util.listeners import Listener

K = TypeVar("K")
V = TypeVar("V")
T = TypeVar("T")

Prefix = str | bytes | tuple[Any, ...]
"""What keys begin with: a text or bytes, or the first members of a tuple."""

Part = tuple[Any, ...]
"""The first members of keys that are tuples: a range may begin or end there."""

PAGE_KEYS_MAX: Final = 1000
PAGE_BYTES_MAX: Final = 256 * 1024
"""A page ends with either: small enough not to delay others, large enough to be few."""

LOOKED_AT_MAX: Final = 10_000
"""It also ends with so many keys that were looked at, for the entries of many may have gone."""


def make_page(
    after: bytes, keys: Iterable[bytes] | None, show: Callable[[bytes], tuple[bytes, ...] | None]
) -> list[bytes | None]:
    """The answer to a query for the page after `after`: the key to go on after, or None if this is the last, and what
    `show` makes of each key; None where there is no entry any more.

    An empty page without `keys`, which are not in order yet: then ask again with the same `after`.
    """
    if keys is None:
        return [after]
    page: list[bytes | None] = [None]
    count = size = 0
    for looked_at, key in enumerate(keys, 1):
        shown = show(key)
        if shown is not None:
            page += shown
            count += 1
            size += sum(map(len, shown))
        if count == PAGE_KEYS_MAX or size >= PAGE_BYTES_MAX or looked_at == LOOKED_AT_MAX:
            page[0] = key
            break
    return page


def encode_prefix(encode_key: Callable[[Any], bytes], prefix: Prefix | None) -> bytes:
    """Encode the beginning that keys must have: of texts, of bytes, of tuples, or for None of every key.

    Raises ConfigurationError for another type, SerializationError and TooLargeError as a key.
    """
    if prefix is None:
        return b""
    if prefix.__class__ not in (str, bytes, tuple):
        raise ConfigurationError(f"a prefix is str, bytes or a tuple, of keys of that type, not {prefix!r}")
    return encode_key(prefix)


def question(
    encode_key: Callable[[Any], bytes],
    encode_own: Callable[[Any], bytes],
    operations: tuple[int, int],
    prefix: Prefix | None,
    start: Any,
    stop: Any,
    reverse: bool | None,
    ordered: bool,
) -> Callable[[bytes], tuple[Any, ...]]:
    """Build the question for the page after a key: the query's id, then the arguments that say of which keys.

    encode_own: of keys as the handle has them: a bound of another type is a mistake. Of a tuple the first members do.
    operations: the id of the query for pages in the order of canonical bytes, and that for ranges.

    Raises ConfigurationError, SerializationError and TooLargeError for what cannot be a prefix or a bound.
    """
    begin = encode_prefix(encode_key, prefix)
    pages, ranges = operations
    if ordered.__class__ is not bool:
        raise ConfigurationError(f"ordered is True or False, not {ordered!r}")
    if start is None and stop is None and reverse is None and not ordered:
        return lambda after: (pages, begin, after)
    if reverse is not None and reverse.__class__ is not bool:
        raise ConfigurationError(f"reverse is True or False, not {reverse!r}")
    low, high = (
        b"" if bound is None else encode_key(bound) if bound.__class__ is tuple else encode_own(bound)
        for bound in (start, stop)
    )
    return lambda after: (ranges, begin, low, high, after, bool(reverse))


class Listing(AsyncIterator[T]):
    """Keys, values or members, read a page at a time: `async for key in users.keys()`. `await users.keys()` makes a
    list of them."""

    def __init__(self, items: AsyncGenerator[T, None]) -> None:
        self._items = items

    def __aiter__(self) -> AsyncIterator[T]:
        return self._items

    def __anext__(self) -> Awaitable[T]:
        return self._items.__anext__()

    def __await__(self) -> Generator[Any, None, list[T]]:
        return self._all().__await__()

    async def _all(self) -> list[T]:
        return [item async for item in self._items]

    async def aclose(self) -> None:
        """Read no more, as with an asynchronous generator."""
        await self._items.aclose()


explain(Listing, {"for": "async for, or await it for a list"})


def walk(ask: Callable[[bytes], Future[list[Any]]], read: Callable[[list[bytes]], Iterable[T]]) -> Listing[T]:
    """Every item of every page. `ask` starts the query for what follows a key, `read` makes items of its answer."""
    return Listing(_walk(ask, read))


async def _walk(
    ask: Callable[[bytes], Future[list[Any]]], read: Callable[[list[bytes]], Iterable[T]]
) -> AsyncGenerator[T, None]:
    after: bytes | None = b""
    while after is not None:
        after, *page = await ask(after)
        for item in read(page):
            yield item


def encode_several(encode_key: Callable[[K], bytes], keys: Iterable[K]) -> dict[bytes, K]:
    """Keys whose values are read at one moment, by their canonical bytes.

    Raises ConfigurationError for one text, whose letters are not meant, and for keys that a dict takes for one.
    """
    if isinstance(keys, str | bytes):
        raise ConfigurationError(f"get_many takes several keys, such as a list of them, not {keys!r}")
    encoded = {encode_key(key): key for key in keys}
    if len(set(encoded.values())) < len(encoded):
        raise ConfigurationError("get_many answers a dict, which takes some of these keys for one: ask one by one")
    return encoded


def decode_several(encoded: dict[bytes, K], read: Callable[[K, bytes], V], answer: list[bytes | None]) -> dict[K, V]:
    """The values by key, of those that have one."""
    found = zip(encoded.values(), answer, strict=True)
    return {key: read(key, value) for key, value in found if value is not None}


class Watching:
    """The prefixes that a handle and its twins watch. watch, unwatch, changes: the operations of its machine, see
    `WatchedMachine.register_watching`."""

    def __init__(self, handle: Resource, watch: int, unwatch: int, changes: int) -> None:
        self._handle = handle  # the one that listens
        self._watch = watch
        self._unwatch = unwatch
        self._changes = changes
        self._subscriptions: dict[bytes, Subscription[int]] = {}

    def feed(self, asking: Resource, prefix: bytes) -> Feed:
        """The changes under a prefix. asking: the handle or the twin that asks for them."""

        def ask(after: int, level: ConsistencyLevel, timeout: Timeout) -> Future[Any]:
            return asking.query(self._changes, prefix, after, consistency=level, timeout=timeout, what="watch")

        return Feed(f"watch on {asking.path!r}", partial(self._hear, prefix), ask)

    def end(self, why: CopycatError) -> None:
        """There will be nothing new."""
        for subscription in list(self._subscriptions.values()):
            subscription.end(why)

    def _hear(
        self, prefix: bytes, callback: Callable[[int], object], on_gap: OnGap, on_end: OnEnd
    ) -> HandoverFuture[Listener[int]]:
        subscription = self._subscriptions.get(prefix)
        if subscription is None:
            self._handle.on_event(NEWS, self._on_news, keeps_handle=False)
            subscription = self._handle.subscription(
                "changes",
                lambda: self._handle.command(self._watch, prefix, what="watch"),
                lambda: self._end_watch(prefix),
            )
        added = subscription.add(callback, on_gap, on_end)
        self._subscriptions[prefix] = subscription
        return added

    def _end_watch(self, prefix: bytes) -> Future[None]:
        self._subscriptions.pop(prefix, None)
        return self._handle.command(self._unwatch, prefix, timeout=None, what="close a listener")

    def _on_news(self, index: int, prefix: bytes) -> None:
        if prefix in self._subscriptions:
            self._subscriptions[prefix].notify(index)
