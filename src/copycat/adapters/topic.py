"""The `ResourceAdapter` for topics."""

from collections.abc import AsyncIterator
from typing import Any

from copycat.adapters.base import (
    LISTENER_SECTION,
    CliArguments,
    OutputLine,
    PageReader,
    ResourceAdapter,
    format_inline,
    output_line,
    snapshot_tables,
)
from copycat.coordination import DistributedTopic
from copycat.coordination import topic as topic_machine


class TopicAdapter(ResourceAdapter):
    """The adapter for `DistributedTopic`."""

    name = "topic"
    handle = DistributedTopic
    summary_query = (topic_machine.COUNT_LISTENERS,)
    has_only_session_state = True

    def inspect_state(self, parts: list[Any]) -> Any:
        return snapshot_tables([("audience", part) for part in parts], LISTENER_SECTION)

    async def console_page(self, reader: PageReader, target: int, prefix: str, after: str) -> dict[str, Any]:
        return {"listeners": await reader.run_query(target, topic_machine.COUNT_LISTENERS)}

    async def put(self, handle: DistributedTopic[Any], arguments: CliArguments) -> OutputLine:
        listener_count = await handle.publish(arguments.value, guard=arguments.guard)
        text = f"{format_inline(arguments.value)}: published, to listeners: {listener_count}"
        return output_line(text, message=arguments.value, listeners=listener_count)

    async def watch(self, handle: DistributedTopic[Any], arguments: CliArguments) -> AsyncIterator[OutputLine]:
        async for message in handle.messages():
            yield output_line(format_inline(message), message=message)
