"""Fixtures and sample values for the tests of cached functions."""

import dataclasses
import enum
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import pytest

import copycat
from copycat import FunctionCache, function_cache
from copycat.collections import DistributedCache
from copycat.coordination import DistributedLocks
from copycat.testing import Replicas, connect


@dataclasses.dataclass
class Cat:
    name: str
    weight: float = 4.0


class Colour(enum.Enum):
    RED = 1


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.name == function_cache.__name__]


@pytest.fixture
async def cc() -> AsyncIterator[copycat.Copycat]:
    async with await connect(Replicas(DistributedCache, DistributedLocks)) as cc:
        yield cc


@pytest.fixture
def memoize(cc: copycat.Copycat) -> Callable[..., Any]:
    return partial(FunctionCache(cc).memoize, ttl=None)


def returning(memoize: Any, annotation: Any, result: Any, calls: list[Any]) -> Any:
    async def function(db: "OnlyForTypeCheckers" = None):  # noqa: F821
        calls.append(result)
        return result

    if annotation is not ...:
        function.__annotations__["return"] = annotation
    return memoize(name="returning")(function)
