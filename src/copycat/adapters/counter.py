"""The `ResourceAdapter` for counters."""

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
    OutputLine,
    ResourceAdapter,
    SnapshotEntry,
    output_line,
    snapshot_to_tables,
)
from copycat.atomic import DistributedCounter
from copycat.atomic import counter as counter_machine
from copycat.atomic.counter import NUMBER_MAX, NUMBER_MIN
from copycat.errors import DecodeError
from copycat.io.serializer import decode_value, encode_value
from copycat.util.typedefs import JsonValue


class CounterAdapter(ResourceAdapter[DistributedCounter]):
    """The adapter for `DistributedCounter`. A counter at its initial value of 0 counts as empty."""

    name = "counter"
    handle = DistributedCounter
    initial_value = 0
    summary_query = (counter_machine.GET,)

    def snapshot_entries(self, section: str, part: FlatRows) -> Iterable[SnapshotEntry] | None:
        return [(SINGLE_ENTRY_KEY, encode_value(part[0]), 0)] if section == "number" else None

    def entry_from_json(self, *json_fields: JsonValue) -> tuple[None, bytes]:
        (number,) = json_fields
        if type(number) is not int or not NUMBER_MIN <= number <= NUMBER_MAX:
            raise DecodeError(f"a counter's value must be a 64-bit integer, not {number!r}")
        return None, encode_value(number)

    def import_entry(self, handle: DistributedCounter, item: ImportEntry) -> Future[None]:
        return handle.set(decode_value(item.value or b""), ttl=item.ttl_ms / 1000 or None)

    def query_existing_entry(self, handle: DistributedCounter, item: ImportEntry) -> Future[KeyLookupResult]:
        return handle.query(counter_machine.GET, decode=encode_value, what="import")

    async def size(self, handle: DistributedCounter) -> int:
        return int(await handle.get() != 0)

    async def clear(self, handle: DistributedCounter) -> bool:
        await handle.set(0)
        return True

    def inspect_state(self, parts: DecodedSnapshot) -> JsonValue:
        shown = snapshot_to_tables(parts, {"number": ("number",), **EXPIRY_AND_LISTENER_SECTION_FIELDS})
        for lifetime in shown["lifetimes"]:
            del lifetime["key"]  # a counter has no keys
        return {**shown, "number": shown["number"][0]["number"]}

    async def console_page(
        self, reader: ConsolePageReader, target: int, prefix: str, after: str
    ) -> dict[str, JsonValue]:
        return {"number": await reader.run_query(target, counter_machine.GET)}

    async def get(self, handle: DistributedCounter, arguments: CliArguments) -> AsyncIterator[OutputLine]:
        number = await handle.get()
        yield output_line(str(number), value=number)

    async def put(self, handle: DistributedCounter, arguments: CliArguments) -> OutputLine:
        await handle.set(arguments.value, guard=arguments.guard)
        return output_line(str(arguments.value), value=arguments.value)
