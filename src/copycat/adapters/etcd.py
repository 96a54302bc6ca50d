"""The `ResourceAdapter` for the etcd-compatible key-value store."""

from asyncio import Future
from collections.abc import Iterable
from functools import partial
from typing import Final

from copycat.adapters.base import (
    LISTENER_SECTION_FIELDS,
    ConsolePageReader,
    DecodedSnapshot,
    FlatRows,
    ImportEntry,
    KeyLookupResult,
    ResourceAdapter,
    SnapshotEntry,
    decode_page_cursor,
    make_truncated_preview,
    snapshot_to_tables,
    unwrap_result,
)
from copycat.adapters.json_form import bytes_from_json, bytes_to_json, to_readable_json
from copycat.errors import DecodeError
from copycat.etcd import machine as etcd_machine
from copycat.etcd.messages import (
    UNBOUNDED_RANGE_END,
    DeleteRangeRequest,
    KeyValue,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    encode_message,
    message_decoder,
)
from copycat.etcd.store import EtcdStore
from copycat.resource.state import rows
from copycat.util.typedefs import JsonValue

_decode_range: Final = message_decoder(RangeResponse)


class EtcdAdapter(ResourceAdapter[EtcdStore]):
    """The adapter for `EtcdStore`. Keys and values are bytes, usually text. Keys with a lease are not exported."""

    name = "etcd"
    handle = EtcdStore
    required_export_fields = ("key", "value")
    time_field = None
    has_expiry_timers = False
    cli_unsupported_message = "an etcd store: read and write it with etcd's HTTP calls; see copycat server --etcd"

    def snapshot_entries(self, section: str, part: FlatRows) -> Iterable[SnapshotEntry | None] | None:
        if section in ("kept", "lease restart"):  # neither the members' settings nor leases are exported
            return []
        if section != "records":
            return None
        return (None if lease else (key, held, 0) for key, held, *_, lease in rows(part, 6))

    def entry_to_json(self, key: bytes, value: bytes) -> dict[str, JsonValue]:
        return {"key": bytes_to_json(key), "value": bytes_to_json(value)}

    def key_to_json(self, key: bytes) -> JsonValue:
        return bytes_to_json(key)

    def entry_from_json(self, *json_fields: JsonValue) -> tuple[bytes, bytes]:
        key, value = map(bytes_from_json, json_fields)
        if not key:
            raise DecodeError("an etcd key must not be empty")
        return key, value

    def import_entry(self, handle: EtcdStore, item: ImportEntry) -> Future[PutResponse]:
        return handle.put(PutRequest(item.key or b"", item.value or b""))

    def query_existing_entry(self, handle: EtcdStore, item: ImportEntry) -> Future[KeyLookupResult]:
        def decode_stored_value(answer: bytes) -> bytes | None:
            return next((each.value for each in _decode_range(answer).kvs), None)

        return handle.query(
            etcd_machine.READ, encode_message(RangeRequest(item.key or b"")), decode=decode_stored_value, what="import"
        )

    async def size(self, handle: EtcdStore) -> int:
        return (await handle.range(RangeRequest(UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END, count_only=True))).count

    async def clear(self, handle: EtcdStore) -> bool:
        await handle.delete_range(DeleteRangeRequest(UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END))
        return True

    def inspect_state(self, parts: DecodedSnapshot) -> JsonValue:
        """Return the store's current state as JSON values, without its revision history."""
        sections = {
            "revision": ("revision",),
            "kept": ("kept",),
            "records": KeyValue.__struct_fields__,
            "leases": ("id", "ttl", "due", "timer"),
            "addresses": ("member", "urls"),
            **LISTENER_SECTION_FIELDS,
        }
        shown = snapshot_to_tables(
            parts, sections, dict.fromkeys(("key", "value"), partial(to_readable_json, bytes_to_json))
        )
        kept = shown.pop("kept")
        return {**shown, "revision": shown["revision"][0]["revision"], **(kept[0] if kept else {})}

    async def console_page(
        self, reader: ConsolePageReader, target: int, prefix: str, after: str
    ) -> dict[str, JsonValue]:
        begin = prefix.encode()
        behind = decode_page_cursor(after)
        end = begin[:-1] + bytes([begin[-1] + 1]) if begin else UNBOUNDED_RANGE_END  # UTF-8 never ends with 0xFF
        page = RangeRequest(behind + b"\0" if behind else begin or b"\0", end, limit=reader.rows_per_page)
        everything = RangeRequest(b"\0", UNBOUNDED_RANGE_END, count_only=True)
        answers = await reader.run_queries(
            [(target, etcd_machine.READ, encode_message(each)) for each in (everything, page)]
        )
        whole, found = (_decode_range(unwrap_result(answer)) for answer in answers)
        return {
            "size": whole.count,
            "entries": [
                {"key": _decode_for_display(each.key), **make_truncated_preview(each.value, _decode_for_display)}
                for each in found.kvs
            ],
            "after": found.kvs[-1].key.hex() if found.more else None,
        }


def _decode_for_display(data: bytes) -> str:
    """Decode an etcd key or value as UTF-8 for display, escaping any invalid bytes."""
    return data.decode("utf-8", "backslashreplace")
