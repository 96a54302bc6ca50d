"""Sends generated values through each kind of resource, and counts how they come back.

`python -m tests.io.value_campaign 20000` sends that many values. The oracle is `describe`, which shares no code with
the comparison that decides on warnings.
"""

import asyncio
import logging
import sys
from collections import Counter, defaultdict, deque
from contextlib import contextmanager
from functools import partial
from random import Random

from copycat import FunctionCache
from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedCache, DistributedMap
from copycat.coordination import DistributedLocks, DistributedQueue, DistributedTopic
from copycat.errors import DecodeError, SerializationError
from copycat.io.msgpack import warn_time_zone_lost
from copycat.testing import Replicas, connect
from tests.machines.generator import Types, loaded

VALUES_PER_TYPE = 5
RESOURCES = DistributedMap, DistributedCache, DistributedAtomicValue, DistributedQueue, DistributedTopic


def describe(value, converted=(), *, keeps_unset=True):
    """Return all that a program can observe of a value. The classes in `converted` count as their first member.

    Without `keeps_unset`, only a model for partial updates, which has no required field, shows which fields were set.
    """
    cls = type(value)
    for classes in converted:
        cls = classes[0] if cls in classes else cls
    if cls is float and float(value) == value:
        return repr(float(value))
    if isinstance(value, dict):
        parts = [*value.items(), getattr(value, "default_factory", None)]
    elif isinstance(value, list | tuple | set | frozenset | deque):
        parts = [*value, getattr(value, "maxlen", None)]
    elif cls.__name__.startswith(("Record", "Special", "Key")):
        names = {name for base in cls.__mro__ if base.__module__ == cls.__module__ for name in base.__annotations__}
        parts = [(name, getattr(value, name)) for name in sorted({*names, *getattr(value, "__dict__", ())})]
        if keeps_unset or not any(each.is_required() for each in getattr(cls, "model_fields", {}).values()):
            parts.append(getattr(value, "model_fields_set", None))
    else:
        return repr(value)
    texts = [describe(each, converted, keeps_unset=keeps_unset) for each in parts]
    return f"{cls.__name__}({', '.join(sorted(texts) if isinstance(value, set | frozenset) else texts)})"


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
    # Each value must cause its own warning.
    cc.serializer._type_cache.clear()
    warn_time_zone_lost.cache_clear()
    is_function = kind is FunctionCache
    observe = partial(describe, keeps_unset=is_function)
    expected = observe(value)
    with recorded_warnings() as warnings:
        try:
            copy = await (
                send_through_function(cc, hint, value) if is_function else send_through_resource(cc, kind, hint, value)
            )
        except DecodeError:
            return "warned" if warnings else "SILENT"
        except SerializationError:
            return "refused"
    if observe(copy) == expected:
        return "exact" if not warnings else "uncached" if is_function else "FALSE ALARM"
    if warnings and not is_function:
        return "warned"
    conversions = [(float, int), *[(tuple, list)] * is_function]
    return "converted" if observe(copy, conversions) == observe(value, conversions) else "SILENT"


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
