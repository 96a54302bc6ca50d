"""Sends generated values through each kind of resource, and counts how they come back.

`python -m tests.io.value_campaign 20000` sends that many values. The oracle is `describe`, which shares no code with
the comparison that decides on refusals.
"""

import asyncio
import logging
import sys
from collections import Counter, defaultdict, deque
from contextlib import contextmanager
from datetime import datetime, time
from enum import Enum
from random import Random
from zoneinfo import ZoneInfo

from copycat import FunctionCache
from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedCache, DistributedMap
from copycat.coordination import DistributedLocks, DistributedQueue, DistributedTopic
from copycat.errors import DecodeError, SerializationError
from copycat.testing import Replicas, connect
from tests.machines.generator import Types, loaded

VALUES_PER_TYPE = 5
RESOURCES = DistributedMap, DistributedCache, DistributedAtomicValue, DistributedQueue, DistributedTopic


def describe(value, *, converts=False):
    """Return all that a program can observe of a value. With `converts`, leave out what conversions may change."""
    if converts and isinstance(value, Enum):
        value = value.value
    cls = type(value)
    name = cls.__name__
    if converts and cls is int and abs(value) < 2**1000 and float(value) == value:
        return repr(float(value))
    if converts and cls in (datetime, time):
        return f"{value.isoformat()} {value.tzinfo if isinstance(value.tzinfo, ZoneInfo) else ''}"
    if isinstance(value, dict):
        parts = [*value.items(), getattr(value, "default_factory", None)]
    elif isinstance(value, list | tuple | set | frozenset | deque):
        parts = [*value, getattr(value, "maxlen", None)]
        name = {"tuple": "list", "frozenset": "set"}.get(name, name) if converts else name
    elif name.startswith(("Record", "Special", "Key")):
        fields = {each for base in cls.__mro__ if base.__module__ == cls.__module__ for each in base.__annotations__}
        others = [each for each in getattr(value, "__dict__", ()) if not (converts and each.startswith("_"))]
        parts = [(each, getattr(value, each)) for each in sorted({*fields, *others})]
        parts.append(getattr(value, "model_fields_set", None))
    else:
        return repr(value)
    texts = [describe(each, converts=converts) for each in parts]
    return f"{name}({', '.join(sorted(texts) if isinstance(value, set | frozenset) else texts)})"


@contextmanager
def recorded_warnings():
    found = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = found.append
    logging.getLogger("copycat").addHandler(handler)
    try:
        yield found
    finally:
        logging.getLogger("copycat").removeHandler(handler)


async def send_through_resource(cc, kind, hint, value):
    handle = await cc.create(kind.__name__, kind[int, hint] if kind in RESOURCES[:2] else kind[hint])
    if kind is DistributedAtomicValue:
        await handle.set(value)
        return await handle.get()
    if kind is DistributedQueue:
        await handle.put(value)
        async with handle.take() as held:
            return held.item
    if kind is DistributedTopic:
        messages = asyncio.Queue()
        await handle.on_message(messages.put_nowait)
        await handle.publish(value)
        message = await asyncio.wait_for(messages.get(), 30)
        await handle.close()
        return message
    await handle.put(0, value)
    return await handle.get(0)


async def send_through_function(cc, hint, value):
    @FunctionCache(cc).memoize(ttl=None)
    async def function() -> hint:
        return value

    await function.invalidate()
    miss, hit = await function(), await function()
    assert describe(miss) == describe(hit)
    return hit


async def find_outcome(cc, kind, hint, value):
    is_function = kind is FunctionCache
    expected = describe(value)
    with recorded_warnings() as warnings:
        try:
            copy = await (
                send_through_function(cc, hint, value) if is_function else send_through_resource(cc, kind, hint, value)
            )
        except DecodeError:
            return "UNREADABLE"
        except SerializationError:
            return "REFUSED NEEDLESSLY" if comes_back_from_plain_encoding(cc.serializer, hint, value) else "refused"
    if warnings:
        return "uncached" if is_function and describe(copy) == expected else "WARNED"
    if describe(copy) == expected:
        return "exact"
    return "converted" if describe(copy, converts=True) == describe(value, converts=True) else "CHANGED"


def comes_back_from_plain_encoding(serializer, hint, value):
    try:
        copy = serializer.decode_value(serializer.value_encoder(hint)(value), hint)
    except SerializationError:
        return False
    return describe(copy, converts=True) == describe(value, converts=True)


async def run_campaign(seeds):
    """Return the number of each outcome by kind of resource, and a description of each failure."""
    counts = defaultdict(Counter)
    failures = []
    for seed in seeds:
        random = Random(seed)
        types = Types(random)
        made = types.any(random.choice([1, 2, 2, 3]))
        async with await connect(Replicas(*RESOURCES, DistributedLocks)) as cc:
            with loaded(f"{types.source}Hint = {made.hint}") as module:
                for _ in range(VALUES_PER_TYPE):
                    source = f"value = {made.value()}\n{made.change('value') if made.change else ''}"
                    exec(source, vars(module))
                    for kind in (*RESOURCES, FunctionCache):
                        outcome = await find_outcome(cc, kind, module.Hint, module.value)
                        await cc.delete(kind.__name__)
                        counts[kind.__name__][outcome] += 1
                        if outcome.isupper():
                            failures.append(f"{outcome}: seed {seed}, {kind.__name__} of {made.hint}: {source!r}")
    return counts, failures


if __name__ == "__main__":
    logging.getLogger().addHandler(logging.NullHandler())
    counts, failures = asyncio.run(run_campaign(range(int(sys.argv[1]) // VALUES_PER_TYPE)))
    sys.stdout.writelines(
        f"{line}\n" for line in [*failures, *(f"{name}: {dict(each)}" for name, each in counts.items())]
    )
    sys.exit(bool(failures))
