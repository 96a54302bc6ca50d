"""The `ResourceAdapter` for caches."""

from asyncio import Future
from collections.abc import AsyncIterator, Iterable
from functools import partial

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
    format_standalone_value,
    output_line,
    snapshot_to_tables,
)
from copycat.adapters.json_form import key_from_json, key_to_json, value_to_json
from copycat.adapters.key_argument import (
    missing_key_error,
    parse_json_key,
    report_guess,
    require_known_key_type,
)
from copycat.collections import DistributedCache
from copycat.collections import cache as cache_machine
from copycat.errors import CopycatError, ResourceTypeError
from copycat.resource.state import rows
from copycat.util.typedefs import JsonValue

JsonCache = DistributedCache[JsonValue, JsonValue]


class CacheAdapter(ResourceAdapter[JsonCache]):
    """The adapter for `DistributedCache`."""

    name = "cache"
    handle = DistributedCache
    accepts_key_argument = shows_size = True
    summary_query = (cache_machine.SIZE,)
    required_export_fields = ("key", "value")

    def snapshot_entries(self, section: str, part: FlatRows) -> Iterable[SnapshotEntry] | None:
        if section == "insertions":  # the log indexes of insertions mean nothing to another cluster
            return []
        return ((key, held, 0) for key, held in rows(part, 2)) if section == "entries" else None

    def entry_to_json(self, key: bytes, value: bytes) -> dict[str, JsonValue]:
        return {"key": key_to_json(key), "value": value_to_json(value)}

    def entry_from_json(self, *json_fields: JsonValue) -> tuple[bytes, bytes]:
        key, value = json_fields
        return key_from_json(key), encode_imported_value(value)

    def import_entry(self, handle: JsonCache, item: ImportEntry) -> Future[bool]:
        return handle.command(cache_machine.PUT, item.key, item.value, item.ttl_ms, what="import")

    def query_existing_entry(self, handle: JsonCache, item: ImportEntry) -> Future[KeyLookupResult]:
        return handle.query(cache_machine.GET, item.key, what="import")

    def inspect_state(self, parts: DecodedSnapshot) -> JsonValue:
        shown = snapshot_to_tables(
            parts, {"limit": ("limit", "dropped"), "entries": ("key", "value"), **EXPIRY_AND_LISTENER_SECTION_FIELDS}
        )
        return {**shown, **shown["limit"][0]}

    async def console_page(
        self, reader: ConsolePageReader, target: int, prefix: str, after: str
    ) -> dict[str, JsonValue]:
        size, used, limit, dropped = await reader.run_query(target, cache_machine.FIGURES)
        return {"size": size, "used_bytes": used, "limit_bytes": limit, "dropped": dropped}

    async def get(self, handle: JsonCache, arguments: CliArguments) -> AsyncIterator[OutputLine]:
        if arguments.key is None:
            raise ResourceTypeError(f"{arguments.path!r} is a cache: name the key, copycat get {arguments.path} KEY")
        key = _parse_key(arguments, arguments.key)
        value = await handle.get(key)
        if value is None:
            raise missing_key_error(arguments, key)
        yield output_line(format_standalone_value(value), key=key, value=value)

    async def put(self, handle: JsonCache, arguments: CliArguments) -> OutputLine:
        if arguments.key is None:
            raise ResourceTypeError(
                f"{arguments.path!r} is a cache: name the key, copycat put {arguments.path} KEY VALUE"
            )
        key = _parse_key(arguments, arguments.key)
        if arguments.may_read and not arguments.is_key_json:
            query_keys = partial(handle.query, cache_machine.KEYS, what="keys")
            if not await require_known_key_type(arguments, arguments.key, key, query_keys):
                report_guess(arguments, arguments.key)
        if not await handle.put(key, arguments.value, guard=arguments.guard):
            raise CopycatError(f"{arguments.path!r} has a size limit that is too small for this value")
        return output_line(
            f"{format_inline_value(key)}: {format_inline_value(arguments.value)}", key=key, value=arguments.value
        )

    async def delete(self, handle: JsonCache, arguments: CliArguments) -> OutputLine:
        key = _parse_key(arguments, self.require_key_to_delete(arguments))
        if not await handle.remove(key, guard=arguments.guard):
            raise missing_key_error(arguments, key)
        return output_line(f"{format_inline_value(key)}: removed", key=key)


def _parse_key(arguments: CliArguments, text: str) -> JsonValue:
    """Return the key that the user typed. Entries may be evicted at any time, so they do not decide its type."""
    return parse_json_key(text) if arguments.is_key_json else text
