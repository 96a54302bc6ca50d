"""A row for each public stream, listing and live view."""

from collections.abc import Callable
from dataclasses import dataclass

import pytest

from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import DistributedGroup, DistributedQueue, DistributedTopic
from tests.callbacks.functions import calling, set_item_aside
from tests.callbacks.inventory import APIS, ASYNCIO, BLOCKING
from tests.callbacks.programs import Doorbell


@dataclass(frozen=True)
class Source:
    """One call in one API. `open(handle)` makes the call, and `await write(program, handle, number)` adds an item."""

    api: str
    name: str
    resource: type
    open: Callable
    write: Callable
    variant: str = ""

    def __str__(self):
        return f"{self.api} {self.name}{self.variant}"


def sources(resource, method, write, apis=APIS):
    name = f"{resource.__name__}.{method}"
    return [Source(api, name, resource, lambda handle: getattr(handle, method)(), write) for api in apis]


def for_each(rows, is_wanted=lambda _: True):
    marked = [pytest.param(each, marks=[pytest.mark.slow] * (each.api == BLOCKING)) for each in rows if is_wanted(each)]
    return pytest.mark.parametrize("row", marked, ids=str)


def publish_with_key(program, topic, number):
    return program.call(topic.publish, number, key="key")


def ring(program, bell, number):
    return program.call(bell.ring, number)


STREAMS = [
    *sources(DistributedTopic, "messages", calling("publish")),
    *(
        Source(
            api,
            "DistributedTopic.messages",
            DistributedTopic,
            lambda topic: topic.messages(key="key"),
            publish_with_key,
            " with a key",
        )
        for api in APIS
    ),
    *sources(DistributedMap, "watch", calling("put", 2)),
    *sources(DistributedSet, "watch", calling("add")),
    Source(ASYNCIO, "EventStream.watch", Doorbell, lambda bell: bell.rings.watch(), ring),
    Source(BLOCKING, "MachineHandle.watch", Doorbell, lambda bell: bell.watch(Doorbell.rings), ring),
]
"""The iterators that wait for new items."""

LISTINGS = [
    *(each for method in ("keys", "values", "items") for each in sources(DistributedMap, method, calling("put", 2))),
    *sources(DistributedCache, "keys", calling("put", 2)),
    *sources(DistributedSet, "members", calling("add")),
    *sources(DistributedQueue, "dead", set_item_aside),
]
"""The iterators that read the present items, page by page."""

VIEWS = [
    *sources(DistributedMap, "mirror", calling("put", 2)),
    *sources(DistributedCache, "mirror", calling("put", 2)),
    *sources(DistributedSet, "mirror", calling("add")),
    *sources(DistributedAtomicValue, "mirror", calling("set")),
    *sources(DistributedGroup, "join", None),
    *sources(DistributedMap, "as_dict", calling("put", 2), [BLOCKING]),
    *sources(DistributedCache, "as_dict", calling("put", 2), [BLOCKING]),
    *sources(DistributedSet, "as_set", calling("add"), [BLOCKING]),
]
