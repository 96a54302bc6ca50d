"""The `ResourceAdapter` for atomic values."""

from asyncio import Future
from collections.abc import AsyncIterator, Iterable

from copycat.adapters.base import (
    EXPIRY_AND_LISTENER_SECTION_FIELDS,
    SINGLE_ENTRY_KEY,
    CliArguments,
    ConsolePageReader,
    DecodedSnapshot,
    FlatRows,
    ImportEntry,
    KeyLookupResult,
    MissingEntryError,
    OutputLine,
    ResourceAdapter,
    SnapshotEntry,
    format_inline_value,
    format_standalone_value,
    format_value_change,
    output_line,
    snapshot_to_tables,
    value_preview,
)
from copycat.atomic import DistributedAtomicValue
from copycat.atomic import value as value_machine
from copycat.util.typedefs import JsonValue

JsonAtomicValue = DistributedAtomicValue[JsonValue]


class ValueAdapter(ResourceAdapter[JsonAtomicValue]):
    """The adapter for `DistributedAtomicValue`."""

    name = "value"
    handle = DistributedAtomicValue

    def snapshot_entries(self, section: str, part: FlatRows) -> Iterable[SnapshotEntry] | None:
        if section != "value":
            return None
        return [] if part[0] is None else [(SINGLE_ENTRY_KEY, part[0], 0)]

    def import_entry(self, handle: JsonAtomicValue, item: ImportEntry) -> Future[None]:
        return handle.command(value_machine.SET, item.value, item.ttl_ms, 0, what="import")

    def query_existing_entry(self, handle: JsonAtomicValue, item: ImportEntry) -> Future[KeyLookupResult]:
        return handle.query(value_machine.GET, what="import")

    async def size(self, handle: JsonAtomicValue) -> int:
        return int(await handle.query(value_machine.GET) is not None)

    async def clear(self, handle: JsonAtomicValue) -> bool:
        await handle.set(None)
        return True

    def inspect_state(self, parts: DecodedSnapshot) -> JsonValue:
        shown = snapshot_to_tables(parts, {"value": ("value", "version"), **EXPIRY_AND_LISTENER_SECTION_FIELDS})
        for lifetime in shown["lifetimes"]:
            del lifetime["key"]  # an atomic value has no keys
        return {**shown, **shown["value"][0]}

    async def console_page(
        self, reader: ConsolePageReader, target: int, prefix: str, after: str
    ) -> dict[str, JsonValue]:
        entry = await reader.run_query(target, value_machine.ENTRY)
        return {"value": None if entry is None else value_preview(entry[0])}

    async def get(self, handle: JsonAtomicValue, arguments: CliArguments) -> AsyncIterator[OutputLine]:
        value = await handle.get()
        if value is None:
            raise MissingEntryError(f"{arguments.path!r} has no value")
        yield output_line(format_standalone_value(value), value=value)

    async def put(self, handle: JsonAtomicValue, arguments: CliArguments) -> OutputLine:
        previous = await handle.get_and_set(arguments.value, keep_ttl=False, guard=arguments.guard)
        return output_line(format_value_change(previous, arguments.value), value=arguments.value, previous=previous)

    async def delete(self, handle: JsonAtomicValue, arguments: CliArguments) -> OutputLine:
        if arguments.key is not None:
            return await super().delete(handle, arguments)
        previous = await handle.get_and_set(None, guard=arguments.guard)
        if previous is None:
            raise MissingEntryError(f"{arguments.path!r} has no value")
        return output_line(f"removed, it was {format_inline_value(previous)}", previous=previous)
