"""The `ResourceAdapter` for sets."""

from asyncio import Future
from collections.abc import AsyncIterator, Iterable
from typing import Any

from copycat.collections import DistributedSet
from copycat.collections import set as set_machine
from copycat.errors import CopycatError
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
    key_meant,
    key_text,
    place,
    tables,
    told,
)
from copycat.kinds.notation import read_key, show_key


class SetKind(ResourceKind):
    """The adapter for `DistributedSet`."""

    name = "set"
    handle = DistributedSet
    has_keys = is_sized = True
    brief = (set_machine.SIZE,)
    fields = ("member",)

    def held(self, section: str, part: list[Any]) -> Iterable[Held] | None:
        return ((member, None, 0) for member in part) if section == "members" else None

    def show(self, key: bytes, held: Any) -> dict[str, Any]:
        return {"member": show_key(key)}

    def read(self, *shown: Any) -> tuple[bytes, None]:
        return read_key(shown[0]), None

    def write(self, handle: DistributedSet[Any], item: Item) -> Future[Any]:
        return handle.command(set_machine.ADD, item.key, item.ttl_ms, 0, what="import")

    def ask(self, handle: DistributedSet[Any], item: Item) -> Future[Any]:
        return handle.query(set_machine.CONTAINS, item.key, what="import")

    def state(self, parts: list[Any]) -> Any:
        shown = tables(parts, {"members": ("key",), **GOING})
        return {**shown, "members": [row["key"] for row in shown["members"]]}

    async def page(self, reader: PageReader, target: int, prefix: str, after: str) -> dict[str, Any]:
        size = await reader.ask_one(target, set_machine.SIZE)
        last, *keys = await reader.keys(target, set_machine.PAGE, *place(prefix, after))
        return {"size": size, "members": [*map(key_text, keys[: reader.rows])], "after": reader.next_after(last, keys)}

    async def get(self, handle: DistributedSet[Any], asked: Asked) -> AsyncIterator[Told]:
        if asked.key is None:
            async for member in handle.members(asked.prefix):
                yield told(in_line(member), member=member)
            return
        member = await key_meant(asked.key, handle.members())
        if not await handle.contains(member):
            raise CopycatError(f"{asked.path!r} has no member {in_line(member)}")
        yield told(alone(member), member=member)

    async def put(self, handle: DistributedSet[Any], asked: Asked) -> Told:
        is_text = isinstance(asked.value, str)
        member = asked.value if is_text else await key_meant(asked.text, handle.members())
        is_new = await handle.add(member, guard=asked.guard)
        return told(f"{in_line(member)}: {'added' if is_new else 'a member already'}", member=member, is_new=is_new)

    async def delete(self, handle: DistributedSet[Any], asked: Asked) -> Told:
        member = await key_meant(self.key_to_delete(asked), handle.members())
        if not await handle.remove(member, guard=asked.guard):
            raise CopycatError(f"{asked.path!r} has no member {in_line(member)}")
        return told(f"{in_line(member)}: removed", member=member)
