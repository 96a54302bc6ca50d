"""The `ResourceAdapter` for the etcd-compatible key-value store."""

from asyncio import Future
from collections.abc import Iterable
from functools import partial
from typing import Any, Final

from copycat.errors import DecodeError
from copycat.etcd import machine as etcd_machine
from copycat.etcd.messages import (
    EVERYTHING,
    DeleteRangeRequest,
    KeyValue,
    PutRequest,
    RangeRequest,
    RangeResponse,
    encode_message,
    message_decoder,
)
from copycat.etcd.store import EtcdStore
from copycat.kinds.kind import (
    AUDIENCE,
    Held,
    Item,
    PageReader,
    ResourceKind,
    cut,
    found_or_raised,
    key_of,
    tables,
)
from copycat.kinds.notation import plainly, read_bytes, show_bytes
from copycat.resource.state import rows

_decode_range: Final = message_decoder(RangeResponse)


class EtcdKind(ResourceKind):
    """The adapter for `EtcdStore`. Keys and values are bytes, usually text. Keys with a lease are not exported."""

    name = "etcd"
    handle = EtcdStore
    fields = ("key", "value")
    time = None
    is_timed = False
    elsewhere = "a store of etcd: read and write it with etcd's HTTP calls, see copycat server --etcd"

    def held(self, section: str, part: list[Any]) -> Iterable[Held | None] | None:
        if section != "records":
            return None
        return (None if lease else (key, held, 0) for key, held, *_, lease in rows(part, 6))

    def show(self, key: bytes, held: Any) -> dict[str, Any]:
        return {"key": show_bytes(key), "value": show_bytes(held)}

    def show_key(self, key: bytes) -> Any:
        return show_bytes(key)

    def read(self, *shown: Any) -> tuple[bytes, bytes]:
        key, value = map(read_bytes, shown)
        if not key:
            raise DecodeError("an etcd key must not be empty")
        return key, value

    def write(self, handle: EtcdStore, item: Item) -> Future[Any]:
        return handle.put(PutRequest(item.key or b"", item.value or b""))

    def ask(self, handle: EtcdStore, item: Item) -> Future[Any]:
        def stored(answer: bytes) -> bytes | None:
            return next((each.value for each in _decode_range(answer).kvs), None)

        return handle.query(
            etcd_machine.READ, encode_message(RangeRequest(item.key or b"")), decode=stored, what="import"
        )

    async def size(self, handle: EtcdStore) -> int:
        return (await handle.range(RangeRequest(EVERYTHING, EVERYTHING, count_only=True))).count

    async def empty(self, handle: EtcdStore) -> bool:
        await handle.delete_range(DeleteRangeRequest(EVERYTHING, EVERYTHING))
        return True

    def state(self, parts: list[Any]) -> Any:
        """Return the store's current state as JSON values, without its revision history."""
        sections = {
            "revision": ("revision",),
            "kept": ("kept",),
            "records": KeyValue.__struct_fields__,
            "leases": ("id", "ttl", "due", "timer"),
            "addresses": ("member", "urls"),
            **AUDIENCE,
        }
        shown = tables(parts, sections, dict.fromkeys(("key", "value"), partial(plainly, show_bytes)))
        kept = shown.pop("kept")
        return {**shown, "revision": shown["revision"][0]["revision"], **(kept[0] if kept else {})}

    async def page(self, reader: PageReader, target: int, prefix: str, after: str) -> dict[str, Any]:
        begin = prefix.encode()
        behind = key_of(after)
        end = begin[:-1] + bytes([begin[-1] + 1]) if begin else EVERYTHING  # UTF-8 never ends with 0xFF
        page = RangeRequest(behind + b"\0" if behind else begin or b"\0", end, limit=reader.rows)
        everything = RangeRequest(b"\0", EVERYTHING, count_only=True)
        answers = await reader.ask([(target, etcd_machine.READ, encode_message(each)) for each in (everything, page)])
        whole, found = (_decode_range(found_or_raised(answer)) for answer in answers)
        return {
            "size": whole.count,
            "entries": [{"key": _text(each.key), **cut(each.value, _text)} for each in found.kvs],
            "after": found.kvs[-1].key.hex() if found.more else None,
        }


def _text(data: bytes) -> str:
    """Decode an etcd key or value as UTF-8 for display, escaping any invalid bytes."""
    return data.decode("utf-8", "backslashreplace")
