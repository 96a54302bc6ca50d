"""The `ResourceAdapter` for topics."""

from collections.abc import AsyncIterator
from typing import Any

from copycat.coordination import DistributedTopic
from copycat.coordination import topic as topic_machine
from copycat.kinds.kind import AUDIENCE, Asked, PageReader, ResourceKind, Told, in_line, tables, told


class TopicKind(ResourceKind):
    """The adapter for `DistributedTopic`."""

    name = "topic"
    handle = DistributedTopic
    brief = (topic_machine.LISTENERS,)
    is_fleeting = True

    def state(self, parts: list[Any]) -> Any:
        return tables([("audience", part) for part in parts], AUDIENCE)

    async def page(self, reader: PageReader, target: int, prefix: str, after: str) -> dict[str, Any]:
        return {"listeners": await reader.ask_one(target, topic_machine.LISTENERS)}

    async def put(self, handle: DistributedTopic[Any], asked: Asked) -> Told:
        heard = await handle.publish(asked.value, guard=asked.guard)
        text = f"{in_line(asked.value)}: published, to listeners: {heard}"
        return told(text, message=asked.value, listeners=heard)

    async def watch(self, handle: DistributedTopic[Any], asked: Asked) -> AsyncIterator[Told]:
        async for message in handle.messages():
            yield told(in_line(message), message=message)
