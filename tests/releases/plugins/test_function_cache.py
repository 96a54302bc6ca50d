"""Tests that workers of the previous and of this release share cached results, and invalidate each other."""

import sys

import pytest
from tools.release.released import HERE

from tests.support.forked import run

pytestmark = [pytest.mark.long, pytest.mark.process]

PROGRAM = """
import collections, dataclasses, datetime, decimal, enum, functools, pathlib, sys, zoneinfo
import copycat, pydantic
from copycat import blocking, function_cache

function_cache._FAIL_FAST = function_cache.FailFast.create(60, 60)
worker, *steps = sys.argv[1:]
noon = datetime.datetime(2030, 1, 1, 12, tzinfo=zoneinfo.ZoneInfo("Europe/Oslo"))

@dataclasses.dataclass
class Answer:
    worker: str
    at: datetime.datetime | None = None

class Link(pydantic.BaseModel):
    url: pydantic.HttpUrl = pydantic.HttpUrl("http://localhost/")

def logged(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))

def with_db(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, db=object(), **kwargs))

with blocking.open("data") as cc:
    memoize = functools.partial(copycat.FunctionCache(cc).memoize, ttl=None)

    @memoize()
    @logged
    def plain(value, other=2, *rest, **more) -> Answer:
        return Answer(worker, noon if value is None else None)

    @memoize(key=lambda value, db: value)
    @with_db
    def keyed(value, db=None) -> Answer:
        return Answer(worker)

    class Shop:
        @memoize(ignore=["self"], name="named")
        def method(self, value) -> Answer:
            return Answer(worker)

    values = [None, 1.5, {"b": {1, 2}, "a": (b"", [True])}, noon, noon.date(), decimal.Decimal(1), Answer("a"), Link()]
    values += [enum.Enum("Colour", "RED").RED, pathlib.Path("a"), collections.deque([1])]
    calls = [(plain, each) for each in values] + [(keyed, 1), (Shop.method, Shop(), 1)]
    for step in steps:
        if step == "call":
            print("".join(function(*args).worker for function, *args in calls))
        else:
            for function, *args in calls:
                function.invalidate(*args)
"""
CALLS = 13


def test_releases_in_different_directories_share_results_and_invalidations(old, tmp_path):
    pytest.importorskip("pydantic")

    def work(release, worker, *steps):
        script = tmp_path / worker / "shop.py"
        script.parent.mkdir()
        script.write_text(PROGRAM)
        command = [sys.executable, str(script), worker, *steps]
        done = run(command, cwd=tmp_path, env=release.environment(), capture_output=True, text=True, timeout=150)
        assert done.returncode == 0, done.stderr
        return done.stdout.split()

    assert work(old, "a", "call") == ["a" * CALLS]
    assert work(HERE, "b", "call", "invalidate", "call") == ["a" * CALLS, "b" * CALLS]
    work(old, "c", "invalidate")
    assert work(HERE, "d", "call") == ["d" * CALLS]
    assert work(old, "e", "call") == ["d" * CALLS]
