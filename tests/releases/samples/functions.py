"""Samples of cached functions. Releases since 0.10 run this module.

Keys contain the names of this module, of its functions and of its classes, so do not rename them.
"""

import collections
import dataclasses
import enum
import functools
import importlib
import sys
import tempfile
from collections.abc import Callable
from datetime import datetime
from decimal import Decimal
from pathlib import Path, PurePosixPath
from typing import Any
from zoneinfo import ZoneInfo

import pydantic

import copycat
from copycat import function_cache
from tests.releases.samples.support import HOUR, OPEN, Site

NOON = datetime(2030, 1, 1, 12, tzinfo=ZoneInfo("Europe/Oslo"))

SCRIPT = "def price(item: str) -> str:\n    return WORKER\n"
"""A module outside a package. The label of its results has a digest of this text."""


class Colour(enum.Enum):
    RED = 1


@dataclasses.dataclass
class Answer:
    worker: str
    at: datetime | None = None


class Link(pydantic.BaseModel):
    url: pydantic.HttpUrl = pydantic.HttpUrl("http://localhost/")


ARGUMENTS = [
    *(None, 1, 1.0, True, 1.5, {"b": {1, 2}, "a": (b"", [True])}, NOON, NOON.date(), Decimal(1), Answer("a"), Link()),
    *(Colour.RED, PurePosixPath("a"), collections.deque([1])),
]


def logged(function: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


def call_all(site: Site, worker: str) -> dict[str, Any]:
    """Call each function, and return the results, which name the worker that has computed them."""
    # Without this, a busy machine would make a call run uncached.
    function_cache._FAIL_FAST = function_cache.FailFast.create(120, 120)
    memoize = functools.partial(copycat.FunctionCache(site.directory, **OPEN).memoize, ttl=None)

    @memoize(ttl=HOUR)
    @logged
    def plain(value: Any, other: int = 2, *rest: Any, **more: Any) -> Answer:
        return Answer(worker, NOON if value is None else None)

    @memoize(key=lambda value, db: value)
    def keyed(value: int, db: object) -> Answer:
        return Answer(worker)

    class Shop:
        @memoize(ignore=["self"], name="named")
        def method(self, value: int) -> Answer:
            return Answer(worker)

    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "prices.py").write_text(SCRIPT)
        sys.path.insert(0, folder)
        script: Any = importlib.import_module("prices")
        script.WORKER = worker
        found = {"script": memoize()(script.price)("tea")}
    found |= {repr(each): repr(plain(each)) for each in ARGUMENTS}
    found |= {"keyed": repr(keyed(1, object())), "method": repr(Shop().method(1))}
    found["invalidated"] = repr(plain("invalidated"))
    plain.invalidate("invalidated")
    return found


def write_functions(site: Site) -> None:
    call_all(site, "writer")


def read_functions(site: Site) -> dict[str, Any]:
    return call_all(site, "reader")
