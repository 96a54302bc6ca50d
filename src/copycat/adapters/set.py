"""The `ResourceAdapter` for sets."""

from asyncio import Future
from collections.abc import AsyncIterator, Iterable
from functools import partial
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
    format_inline_value,
    format_key,
    format_standalone_value,
    output_line,
    parse_page_request,
    snapshot_to_tables,
)
from copycat.adapters.json_form import key_from_json, key_to_json
from copycat.adapters.key_argument import (
    QueryKeys,
    missing_key_error,
    parse_key_argument,
    parse_key_to_write,
)
from copycat.collections import DistributedSet
from copycat.collections import set as set_machine
from copycat.util.typedefs import JsonValue

JsonSet = DistributedSet[JsonValue]


class SetAdapter(ResourceAdapter[JsonSet]):
    """The adapter for `DistributedSet`."""

    name = "set"
    handle = DistributedSet
    accepts_key_argument = shows_size = True
    summary_query = (set_machine.SIZE,)
    required_export_fields = ("member",)

    def snapshot_entries(self, section: str, part: FlatRows) -> Iterable[SnapshotEntry] | None:
        return ((member, None, 0) for member in part) if section == "members" else None

    def entry_to_json(self, key: bytes, value: bytes | None) -> dict[str, JsonValue]:
        return {"member": key_to_json(key)}

    def entry_from_json(self, *json_fields: JsonValue) -> tuple[bytes, None]:
        return key_from_json(json_fields[0]), None

    def import_entry(self, handle: JsonSet, item: ImportEntry) -> Future[bool]:
        return handle.command(set_machine.ADD, item.key, item.ttl_ms, 0, what="import")

    def query_existing_entry(self, handle: JsonSet, item: ImportEntry) -> Future[KeyLookupResult]:
        return handle.query(set_machine.CONTAINS, item.key, what="import")

    def inspect_state(self, parts: DecodedSnapshot) -> JsonValue:
        shown = snapshot_to_tables(parts, {"members": ("key",), **EXPIRY_AND_LISTENER_SECTION_FIELDS})
        return {**shown, "members": [row["key"] for row in shown["members"]]}

    async def console_page(
        self, reader: ConsolePageReader, target: int, prefix: str, after: str
    ) -> dict[str, JsonValue]:
        size = await reader.run_query(target, set_machine.SIZE)
        last, *keys = await reader.query_key_page(target, set_machine.PAGE, *parse_page_request(prefix, after))
        return {
            "size": size,
            "members": [*map(format_key, keys[: reader.rows_per_page])],
            "after": reader.next_page_cursor(last, keys),
        }

    async def console_rows_of_key(self, reader: ConsolePageReader, target: int, key: bytes) -> dict[str, list[Any]]:
        return {"members": [format_key(key)]} if await reader.run_query(target, set_machine.CONTAINS, key) else {}

    async def get(self, handle: JsonSet, arguments: CliArguments) -> AsyncIterator[OutputLine]:
        if arguments.key is None:
            async for member in handle.members(arguments.prefix):
                yield output_line(format_inline_value(member), member=member)
            return
        member = await parse_key_argument(arguments, arguments.key, _query_members(handle))
        if not await handle.contains(member):
            raise missing_key_error(arguments, member, "member")
        yield output_line(format_standalone_value(member), member=member)

    async def put(self, handle: JsonSet, arguments: CliArguments) -> OutputLine:
        member = await parse_key_to_write(arguments, arguments.text, _query_members(handle))
        is_new = await handle.add(member, keep_ttl=True, guard=arguments.guard)
        return output_line(
            f"{format_inline_value(member)}: {'added' if is_new else 'a member already'}", member=member, is_new=is_new
        )

    async def delete(self, handle: JsonSet, arguments: CliArguments) -> OutputLine:
        member = await parse_key_argument(arguments, self.require_key_to_delete(arguments), _query_members(handle))
        if not await handle.remove(member, guard=arguments.guard):
            raise missing_key_error(arguments, member, "member")
        return output_line(f"{format_inline_value(member)}: removed", member=member)


def _query_members(handle: JsonSet) -> QueryKeys:
    return partial(handle.query, set_machine.PAGE, what="members")
