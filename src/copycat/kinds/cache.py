"""The `ResourceAdapter` for caches."""

from asyncio import Future
from collections.abc import AsyncIterator, Iterable
from typing import Any

from copycat.collections import DistributedCache
from copycat.collections import cache as cache_machine
from copycat.errors import CopycatError, ResourceTypeError
from copycat.kinds.kind import (
    GOING,
    Asked,
    Held,
    Item,
    PageReader,
    ResourceKind,
    Told,
    alone,
    in_line,
    read_held,
    tables,
    told,
)
from copycat.kinds.notation import read_key, show_key, show_value
from copycat.resource.state import rows


class CacheKind(ResourceKind):
    """The adapter for `DistributedCache`. An export contains the cache's entries, but not its size limit."""

    name = "cache"
    handle = DistributedCache
    has_keys = is_sized = True
    brief = (cache_machine.SIZE,)
    fields = ("key", "value")

    def held(self, section: str, part: list[Any]) -> Iterable[Held] | None:
        if section == "limit":
            return []
        return ((key, held, 0) for key, held in rows(part, 2)) if section == "entries" else None

    def show(self, key: bytes, held: Any) -> dict[str, Any]:
        return {"key": show_key(key), "value": show_value(held)}

    def read(self, *shown: Any) -> tuple[bytes, bytes]:
        key, value = shown
        return read_key(key), read_held(value)

    def write(self, handle: DistributedCache[Any, Any], item: Item) -> Future[Any]:
        return handle.command(cache_machine.PUT, item.key, item.value, item.ttl_ms, what="import")

    def ask(self, handle: DistributedCache[Any, Any], item: Item) -> Future[Any]:
        return handle.query(cache_machine.GET, item.key, what="import")

    def state(self, parts: list[Any]) -> Any:
        shown = tables(parts, {"limit": ("limit", "dropped"), "entries": ("key", "value"), **GOING})
        return {**shown, **shown["limit"][0]}

    async def page(self, reader: PageReader, target: int, prefix: str, after: str) -> dict[str, Any]:
        size, used, limit, dropped = await reader.ask_one(target, cache_machine.FIGURES)
        return {"size": size, "used_bytes": used, "limit_bytes": limit, "dropped": dropped}

    async def get(self, handle: DistributedCache[Any, Any], asked: Asked) -> AsyncIterator[Told]:
        if asked.key is None:
            raise ResourceTypeError(f"{asked.path!r} is a cache: name the key, copycat get {asked.path} KEY")
        value = await handle.get(asked.key)
        if value is None:
            raise CopycatError(f"{asked.path!r} has no key {in_line(asked.key)}")
        yield told(alone(value), key=asked.key, value=value)

    async def put(self, handle: DistributedCache[Any, Any], asked: Asked) -> Told:
        if asked.key is None:
            raise ResourceTypeError(f"{asked.path!r} is a cache: name the key, copycat put {asked.path} KEY VALUE")
        if not await handle.put(asked.key, asked.value, guard=asked.guard):
            raise CopycatError(f"{asked.path!r} has a size limit that is too small for this value")
        return told(f"{in_line(asked.key)}: {in_line(asked.value)}", key=asked.key, value=asked.value)

    async def delete(self, handle: DistributedCache[Any, Any], asked: Asked) -> Told:
        key = self.key_to_delete(asked)
        if not await handle.remove(key, guard=asked.guard):
            raise CopycatError(f"{asked.path!r} has no key {in_line(key)}")
        return told(f"{in_line(key)}: removed", key=key)
