"""Generates signatures, decorators and calls, and compares each cached call with the undecorated function.

`python -m tests.function_cache.generator 20000` runs that many calls. A commit after the number selects a release.
"""

import asyncio
import dataclasses
import enum
import functools
import logging
import sys
from collections import Counter, OrderedDict, deque
from datetime import UTC, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path, PurePosixPath
from random import Random
from zoneinfo import ZoneInfo

from tools.release.released import HERE, released

CALLS_PER_FUNCTION = 40
NIGHT = datetime(2030, 10, 27, 1, 30)
ZONES = None, UTC, timezone(timedelta(), "GMT"), ZoneInfo("Europe/London"), ZoneInfo("Africa/Accra")

Colour = enum.StrEnum("Colour", "red")
Level = enum.IntEnum("Level", "LOW")
Cat, Dog, OtherCat = (dataclasses.make_dataclass(name, ["name"]) for name in ("Cat", "Dog", "Cat"))
OtherCat.__repr__ = lambda _: "another Cat"
Start, Stop = (dataclasses.make_dataclass(name, []) for name in ("Start", "Stop"))


class Pet(Cat):
    __slots__ = ("owner",)

    def __init__(self, owner):
        super().__init__("a")
        self.owner = owner

    def __repr__(self):
        return f"the pet of {self.owner}"


SIMILAR_ARGUMENTS = [
    [1, 1.0, True, Level.LOW, Decimal(1), Decimal("1.0")],
    [0, 0.0, -0.0, None, float("nan")],
    ["red", b"red", Colour.red],
    [[1], (1,), {1}, {Level.LOW}, frozenset({1}), deque([1]), deque([1], 1)],
    [{"red": 1}, {Colour.red: 1}, {"red": Level.LOW}, OrderedDict(red=1)],
    [Cat("a"), Dog("a"), OtherCat("a"), {"name": "a"}],
    [deque([Cat("a")]), deque([Dog("a")]), deque([{"name": "a"}])],
    [Start(), Stop(), {}],
    [Pet("ann"), Pet("bob")],
    [Path("a"), PurePosixPath("a"), "a"],
    [NIGHT.replace(tzinfo=zone, fold=fold) for zone in ZONES for fold in (0, 1)],
    [time(tzinfo=zone) for zone in ZONES],
]

STAR = "*args, **kwargs"
TRANSPARENT = [
    (STAR, "return await f(*args, **kwargs)"),
    (STAR, "log(f, f.__name__, args, kwargs, kwargs.get('a')); result = await f(*args, **kwargs); return result"),
    (STAR, "for _ in range(2):\n  try: return await f(*args, **kwargs)\n  except OSError: pass"),
    (STAR, "return await retry(f, *args, **kwargs)"),
    (STAR, "return await (lambda: f(*args, **kwargs))()"),
    (STAR, "return await functools.partial(f, *args, **kwargs)()"),
    ("{parameters}", "return await f({forwarded})"),
]
CHANGING = [
    (STAR, "return await f(user(), *args, **kwargs)"),
    (STAR, "return await f('a', *args, **kwargs)"),
    (STAR, "return await f(*args, user(), **kwargs)"),
    (STAR, "return await f(*args, b=user(), **kwargs)"),
    (STAR, "return await f(*args, **kwargs, **current)"),
    (STAR, "return await f(*args[::-1], **kwargs)"),
    (STAR, "args = (user(), *args); return await f(*args, **kwargs)"),
    (STAR, "kwargs['b'] = user(); return await f(*args, **kwargs)"),
    (STAR, "kwargs |= current; return await f(*args, **kwargs)"),
    (STAR, "kwargs.setdefault('b', user()); return await f(*args, **kwargs)"),
    (STAR, "alias = kwargs; alias.update(current); return await f(*args, **kwargs)"),
    (STAR, "add_user(kwargs); return await f(*args, **kwargs)"),
    (STAR, "return await call_with_user(f, *args, **kwargs)"),
    (STAR, "return await functools.partial(f, user())(*args, **kwargs)"),
    (STAR, "return await (f(*args, **kwargs) if 'b' in kwargs else f(*args, b=user(), **kwargs))"),
    (STAR, "g = f if 'b' in kwargs else functools.partial(f, b=user()); return await g(*args, **kwargs)"),
    (STAR, "return await (f(*args, **kwargs) if 'b' in kwargs else functools.partial(f, b=user())(*args, **kwargs))"),
    (STAR, "return repr(kwargs.pop('z', None)), await f(*args, **kwargs)"),
    ("request, *args, **kwargs", "return repr(request), await f(*args, **kwargs)"),
    ("*args, z=None, **kwargs", "return repr(z), await f(*args, **kwargs)"),
    ("a='other', *args, **kwargs", "return await f(a, *args, **kwargs)"),
    ("b, a", "return await f(b, a)"),
    ("a, b", "return await f(a=b, b=a)"),
]
HELPERS = """
def log(*parts): pass
def user(): return current['b']
def add_user(options): options['b'] = user()
def retry(function, /, *args, **kwargs): return function(*args, **kwargs)
def call_with_user(function, /, *args, **kwargs): return function(user(), *args, **kwargs)
"""


def decorator_source(parameters, body):
    return f"def decorate(f):\n @functools.wraps(f)\n async def wrapper({parameters}):\n" + "".join(
        [*(f"  {line}\n" for line in body.splitlines()), " return wrapper\nfunction = decorate(function)\n"]
    )


def generate_function(rng):
    """Return the source of a function, the options for `memoize`, and whether its decorators are transparent."""
    names = [*"abc"[: rng.randint(1, 3)]]
    required = rng.randint(0, len(names) - 1)
    parameters = [name if index < required else f"{name}=values[0]" for index, name in enumerate(names)]
    forwarded = [*names]
    ignored = [rng.choice(names)] if rng.random() < 0.3 else []
    used = [name for name in names if name not in ignored]
    if rng.random() < 0.2:
        parameters.insert(1, "/")
    for parameter, forward, use in (
        ("*rest", "*rest", "rest"),
        ("k=1", "k=k", "k"),
        ("**more", "**more", "sorted(more.items())"),
    ):
        if rng.random() < 0.4:
            parameters += ["*", parameter] if use == "k" and "rest" not in used else [parameter]
            forwarded.append(forward)
            used.append(use)
    texts = {"parameters": ", ".join(parameters), "forwarded": ", ".join(forwarded)}
    source = f"async def function({texts['parameters']}):\n runs.append(1)\n"
    source += f" return {rng.choice(['repr', 'list'])}([{', '.join(used)}])\n"
    decorators = [rng.choice(TRANSPARENT if rng.random() < 0.7 else CHANGING) for _ in range(rng.randint(0, 2))]
    source += "".join(decorator_source(*(part.format(**texts) for part in each)) for each in decorators)
    return source, ignored, all(each in TRANSPARENT for each in decorators)


async def outcome_of(function, args, kwargs):
    try:
        return repr(await function(*args, **kwargs))
    except TypeError:
        return None


async def compare_calls(cache, seed, counts):
    """Call one generated function, and return a description of each difference."""
    rng = Random(seed)
    source, ignored, is_transparent = generate_function(rng)
    values = rng.sample(rng.choice(SIMILAR_ARGUMENTS), 2)
    runs = []
    current = {"b": "ann"}
    namespace = {"__name__": __name__, "functools": functools, "values": values, "runs": runs, "current": current}
    exec(HELPERS + source, namespace)
    plain = namespace["function"]
    options = {"ignore": ignored}
    if not is_transparent and rng.random() < 0.3:
        options = {"key": lambda *args, **kwargs: (args, kwargs, current)}
    cached = cache.memoize(ttl=None, name=f"generated-{seed}", **options)(plain)
    problems = []
    for _ in range(CALLS_PER_FUNCTION):
        current["b"] = rng.choice(["ann", "bob"])
        for _ in range(8):  # so that most calls are valid
            args = rng.choices(values, k=rng.randint(0, 3))
            kwargs = {name: rng.choice(values) for name in rng.sample("abckz", rng.randint(0, 2))}
            if expected := await outcome_of(plain, args, kwargs):
                break
        runs.clear()
        found = await outcome_of(cached, args, kwargs)
        counts["different" if found != expected else "invalid" if not found else "computed" if runs else "hit"] += 1
        if found != expected:
            problems.append(f"seed {seed}, {options}, {args}, {kwargs}: {found} instead of {expected}\n{source}")
    return problems


async def main(calls, release):
    kinds = release.module("collections").DistributedCache, release.module("coordination").DistributedLocks
    testing = release.module("testing")
    counts = Counter(different=0)
    for seed in range(calls // CALLS_PER_FUNCTION):
        async with await testing.connect(testing.Replicas(*kinds)) as cc:
            problems = await compare_calls(release.module("function_cache").FunctionCache(cc), seed, counts)
        sys.stdout.writelines(problems[:1])
    sys.stdout.write(f"{dict(counts)}\n")
    return counts["different"] > 0


if __name__ == "__main__":
    logging.disable()
    sys.exit(asyncio.run(main(int(sys.argv[1]), released(sys.argv[2]) if sys.argv[2:] else HERE)))
