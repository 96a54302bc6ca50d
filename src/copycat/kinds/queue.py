"""The `ResourceAdapter` for queues."""

from asyncio import Future
from collections.abc import AsyncIterator, Iterable
from typing import Any

from copycat.coordination import DistributedQueue, queue_machine
from copycat.coordination.claim_queue import UNKNOWN_AGE
from copycat.errors import ResourceTypeError
from copycat.kinds.claimed import claim_tables, claims_page
from copycat.kinds.kind import (
    Asked,
    Held,
    Item,
    PageReader,
    ResourceKind,
    Told,
    found_or_raised,
    in_line,
    is_error,
    told,
    value_text,
)
from copycat.kinds.notation import show_key, show_value
from copycat.resource.state import rows


class QueueKind(ResourceKind):
    """The adapter for `DistributedQueue`. A queue may hold equal items, and each item stores its own due time."""

    name = "queue"
    is_claimed = is_awaited = True
    handle = DistributedQueue
    is_sized = True
    brief = (queue_machine.SIZE,)
    fields = ("item",)
    time = "delay_ms"
    noted = ("ttl_ms", "id", "keep_id_ms")
    is_keyed = is_timed = False

    def held(self, section: str, part: list[Any]) -> Iterable[Held] | None:
        if section not in ("items", "dead"):
            return None
        return ((id_.to_bytes(8, "big"), held, due) for id_, held, _, due in rows(part, 4))

    def notes(self, section: str, part: list[Any], now: int) -> Iterable[tuple[bytes, dict[str, Any]]] | None:
        if section != "marks":
            return None
        return (
            (place.to_bytes(8, "big"), _notes(id_, keep_ms, until - now))
            for place, id_, keep_ms, until, _ in rows(part, 5)
        )

    def show(self, key: bytes, held: Any) -> dict[str, Any]:
        return {"item": show_value(held)}

    def write(self, handle: DistributedQueue[Any], item: Item) -> Future[Any]:
        notes = item.notes
        if not notes:
            return handle.command(queue_machine.PUT, item.value, item.ttl_ms, 0, what="import")
        marks = notes.get("ttl_ms", 0), notes.get("id"), notes.get("keep_id_ms", 0)
        return handle.command(queue_machine.ADD, 0, item.value, item.ttl_ms, *marks, what="import")

    def ask(self, handle: DistributedQueue[Any], item: Item) -> None:
        return None

    async def empty(self, handle: DistributedQueue[Any]) -> bool:
        return False

    def state(self, parts: list[Any]) -> Any:
        item = ("id", "value", "attempts", "due")
        sections = {
            "items": item,
            "dead": item,
            "reasons": ("id", "why"),
            "history": ("id", "since"),
            "ids": ("key", "timer"),
            "marks": ("id", "key", "keep_ms", "until", "timer"),
        }
        return claim_tables(parts, ("lease_ms", "attempts", "item"), sections)

    async def page(self, reader: PageReader, target: int, prefix: str, after: str) -> dict[str, Any]:
        questions = (queue_machine.SIZE,), (queue_machine.DEAD, 0), (queue_machine.DEAD_AND_WHY, 0)
        size, dead, explained = await reader.ask([(target, *each) for each in questions])
        # Members that run an earlier release do not report why an item was dead-lettered.
        why = {} if is_error(explained) else dict(zip(explained[::4], explained[3::4], strict=True))
        dead_rows = [
            {"id": id_, "attempts": attempts, "why": why.get(id_, ""), **value_text(data)}
            for id_, data, attempts in zip(*[iter(found_or_raised(dead)[: 3 * reader.rows])] * 3, strict=True)
        ]
        listed = await _listed(reader, target)
        return {**await claims_page(reader, target), "items": found_or_raised(size), "dead": dead_rows, **listed}

    async def get(self, handle: DistributedQueue[Any], asked: Asked) -> AsyncIterator[Told]:
        waiting = await handle.size()
        yield told(str(waiting), waiting=waiting)

    async def put(self, handle: DistributedQueue[Any], asked: Asked) -> Told:
        if asked.guard is not None:
            raise ResourceTypeError(
                f"{asked.path!r} is a queue, which does not support guards for put: leave --guard out"
            )
        await handle.put(asked.value)
        return told(f"{in_line(asked.value)}: put", item=asked.value)


async def _listed(reader: PageReader, target: int) -> dict[str, Any]:
    """Query a queue's first waiting items and the items that workers have taken, for the console.

    Both lists are empty if the members run an earlier release.
    """
    pages = await reader.ask([(target, each, reader.rows) for each in (queue_machine.NEXT, queue_machine.TAKEN)])
    waiting, taken = ([] if is_error(page) else [*rows(page, 5)] for page in pages)
    names = await reader.session_names(session for *_, session in taken) if taken else {}

    def shown(id_: int, data: bytes, attempts: int, age_ms: int) -> dict[str, Any]:
        return {
            "id": id_,
            "attempts": attempts,
            "age_ms": None if age_ms == UNKNOWN_AGE else age_ms,
            **value_text(data),
        }

    return {
        "next": [{**shown(*item), "delay_ms": delay_ms} for *item, delay_ms in waiting],
        "taken": [{**shown(*item), "session": session, "name": names.get(session, "")} for *item, session in taken],
    }


def _notes(id_: bytes | None, keep_ms: int, rest_ms: int) -> dict[str, Any]:
    """Return the optional export fields of a queue item. `ttl_ms` is omitted unless the remaining time is positive."""
    named = {} if id_ is None else {"id": show_key(id_)}
    return {**named, **({"keep_id_ms": keep_ms} if keep_ms else {}), **({"ttl_ms": rest_ms} if rest_ms > 0 else {})}
