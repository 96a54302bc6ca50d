"""The `ResourceAdapter` for topics."""

from collections.abc import AsyncIterator

from copycat.adapters.base import (
    LISTENER_SECTION_FIELDS,
    CliArguments,
    ConsolePageReader,
    DecodedSnapshot,
    OutputLine,
    ResourceAdapter,
    format_inline_value,
    output_line,
    snapshot_to_tables,
)
from copycat.coordination import DistributedTopic
from copycat.coordination import topic as topic_machine
from copycat.util.typedefs import JsonValue

JsonTopic = DistributedTopic[JsonValue]


class TopicAdapter(ResourceAdapter[JsonTopic]):
    """The adapter for `DistributedTopic`."""

    name = "topic"
    handle = DistributedTopic
    summary_query = (topic_machine.COUNT_LISTENERS,)
    has_only_session_state = True

    def inspect_state(self, parts: DecodedSnapshot) -> JsonValue:
        return snapshot_to_tables([("audience", part) for part in parts], LISTENER_SECTION_FIELDS)

    async def console_page(
        self, reader: ConsolePageReader, target: int, prefix: str, after: str
    ) -> dict[str, JsonValue]:
        return {"listeners": await reader.run_query(target, topic_machine.COUNT_LISTENERS)}

    async def put(self, handle: JsonTopic, arguments: CliArguments) -> OutputLine:
        listener_count = await handle.publish(arguments.value, guard=arguments.guard)
        text = f"{format_inline_value(arguments.value)}: published, to listeners: {listener_count}"
        return output_line(text, message=arguments.value, listeners=listener_count)

    async def watch(self, handle: JsonTopic, arguments: CliArguments) -> AsyncIterator[OutputLine]:
        async for message in handle.messages():
            yield output_line(format_inline_value(message), message=message)
