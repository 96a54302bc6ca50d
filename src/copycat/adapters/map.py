"""The `ResourceAdapter` for maps."""

from asyncio import Future
from collections.abc import AsyncIterator, Iterable
from typing import Any

from copycat.adapters.base import (
    EXPIRY_AND_LISTENER_SECTION_FIELDS,
    CliArguments,
    ConsolePageReader,
    DecodedSnapshot,
    FlatRows,
    ImportEntry,
    KeyLookupResult,
    OutputLine,
    ResourceAdapter,
    SnapshotEntry,
    encode_imported_value,
    format_inline_value,
    format_key,
    format_standalone_value,
    format_value_change,
    output_line,
    parse_page_request,
    snapshot_to_tables,
    value_preview,
)
from copycat.adapters.json_form import key_from_json, key_to_json, value_to_json
from copycat.adapters.key_argument import (
    QueryKeys,
    missing_key_error,
    parse_key_argument,
    parse_key_to_write,
)
from copycat.collections import DistributedMap, map_machine
from copycat.errors import ResourceTypeError
from copycat.resource.state import rows
from copycat.util.typedefs import JsonValue

JsonMap = DistributedMap[JsonValue, JsonValue]


class MapAdapter(ResourceAdapter[JsonMap]):
    """The adapter for `DistributedMap`."""

    name = "map"
    handle = DistributedMap
    accepts_key_argument = shows_size = True
    summary_query = (map_machine.SIZE,)
    required_export_fields = ("key", "value")

    def snapshot_entries(self, section: str, part: FlatRows) -> Iterable[SnapshotEntry] | None:
        return ((key, held, 0) for key, held, _ in rows(part, 3)) if section == "entries" else None

    def entry_to_json(self, key: bytes, value: bytes) -> dict[str, JsonValue]:
        return {"key": key_to_json(key), "value": value_to_json(value)}

    def entry_from_json(self, *json_fields: JsonValue) -> tuple[bytes, bytes]:
        key, value = json_fields
        return key_from_json(key), encode_imported_value(value)

    def import_entry(self, handle: JsonMap, item: ImportEntry) -> Future[bytes | None]:
        return handle.command(map_machine.PUT, item.key, item.value, item.ttl_ms, 0, what="import")

    def query_existing_entry(self, handle: JsonMap, item: ImportEntry) -> Future[KeyLookupResult]:
        return handle.query(map_machine.GET, item.key, what="import")

    def inspect_state(self, parts: DecodedSnapshot) -> JsonValue:
        changes = {"changes": ("version", "key", "old", "new")} if any(name == "changes" for name, _ in parts) else {}
        return snapshot_to_tables(
            parts, {"entries": ("key", "value", "version"), **EXPIRY_AND_LISTENER_SECTION_FIELDS, **changes}
        )

    async def console_page(
        self, reader: ConsolePageReader, target: int, prefix: str, after: str
    ) -> dict[str, JsonValue]:
        size = await reader.run_query(target, map_machine.SIZE)
        last, *items = await reader.query_key_page(
            target, map_machine.PAGE, *parse_page_request(prefix, after), map_machine.ITEMS
        )
        keys = items[::2]
        values = items[1::2]
        entries = [
            {"key": format_key(key), **value_preview(data)}
            for key, data in zip(keys[: reader.rows_per_page], values, strict=False)
        ]
        return {"size": size, "entries": entries, "after": reader.next_page_cursor(last, keys)}

    async def console_rows_of_key(self, reader: ConsolePageReader, target: int, key: bytes) -> dict[str, list[Any]]:
        data = await reader.run_query(target, map_machine.GET, key)
        return {} if data is None else {"entries": [{"key": format_key(key), **value_preview(data)}]}

    async def get(self, handle: JsonMap, arguments: CliArguments) -> AsyncIterator[OutputLine]:
        if arguments.key is None:
            async for key, value in handle.items(arguments.prefix):
                yield output_line(f"{format_inline_value(key)}\t{format_inline_value(value)}", key=key, value=value)
            return
        key = await parse_key_argument(arguments, arguments.key, _query_keys(handle))
        entry = await handle.entry(key)
        if entry is None:
            raise missing_key_error(arguments, key)
        yield output_line(format_standalone_value(entry.value), key=key, value=entry.value, version=entry.version)

    async def put(self, handle: JsonMap, arguments: CliArguments) -> OutputLine:
        if arguments.key is None:
            raise ResourceTypeError(
                f"{arguments.path!r} is a map: name the key, copycat put {arguments.path} KEY VALUE"
            )
        key = await parse_key_to_write(arguments, arguments.key, _query_keys(handle))
        value = arguments.value
        previous = await handle.put(key, value, guard=arguments.guard)
        return output_line(
            f"{format_inline_value(key)}: {format_value_change(previous, value)}",
            key=key,
            value=value,
            previous=previous,
        )

    async def delete(self, handle: JsonMap, arguments: CliArguments) -> OutputLine:
        key = await parse_key_argument(arguments, self.require_key_to_delete(arguments), _query_keys(handle))
        previous = await handle.remove(key, guard=arguments.guard)
        if previous is None:
            raise missing_key_error(arguments, key)
        return output_line(
            f"{format_inline_value(key)}: removed, it was {format_inline_value(previous)}", key=key, previous=previous
        )

    async def watch(self, handle: JsonMap, arguments: CliArguments) -> AsyncIterator[OutputLine]:
        key = None
        if arguments.key is not None:
            key = await parse_key_argument(arguments, arguments.key, _query_keys(handle), reports_guess=True)
        async for changes in handle.watch(key if isinstance(key, str) else arguments.prefix):
            for each in changes:
                if key is None or key == each.key:
                    now = "removed" if each.new is None else format_inline_value(each.new)
                    facts = {"key": each.key, "old": each.old, "new": each.new, "version": each.version}
                    yield output_line(f"{format_inline_value(each.key)}\t{now}", **facts)


def _query_keys(handle: JsonMap) -> QueryKeys:
    return lambda prefix, after: handle.query(map_machine.PAGE, prefix, after, map_machine.KEYS, what="keys")
