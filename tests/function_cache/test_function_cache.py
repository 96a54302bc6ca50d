"""Tests of FunctionCache: keys, result types, one computation for all callers, invalidation, and outages."""

import asyncio
import copy
import dataclasses
import importlib
import inspect
import math
import os
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from functools import cached_property, partial
from pathlib import Path
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import pytest

import copycat
from copycat import FunctionCache, blocking, function_cache
from copycat.access import Right
from copycat.errors import (
    ClosedError,
    ConfigurationError,
    CopycatError,
    PermissionDeniedError,
    SerializationError,
    UsageError,
)
from copycat.plugins import PATIENCE_SECONDS, Location
from copycat.testing import SimulatedCluster, simulate
from copycat.util.fail_fast import FailFast
from copycat_trials.seeds.run import run_seed
from copycat_trials.seeds.settings import Settings
from copycat_trials.workload.rights import open_unprivileged_client
from tests.function_cache.support import Cat, Colour, returning, warnings_in
from tests.function_cache.support import cc as cc
from tests.function_cache.support import memoize as memoize
from tests.support.forked import run
from tests.support.plugin_fixtures import generous_patience as generous_patience
from tests.support.plugin_fixtures import place as place

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


@dataclasses.dataclass
class Dog:
    name: str
    weight: float = 4.0


@dataclasses.dataclass
class Kitten(Cat):
    toy: str = "ball"


class Point(NamedTuple):
    x: int


class Gated:
    """A cached function that returns how often it has been called, once `gate` is set."""

    def __init__(self) -> None:
        self.calls = 0
        self.gate = asyncio.Event()
        self.error: Exception | None = None

    def on(self, cc: copycat.Copycat, ttl: float | None = 600, **options: Any) -> Any:
        """Return the function as one more worker would define it."""

        @FunctionCache(cc).memoize(ttl=ttl, name="gated", **options)
        async def gated(item: int = 0) -> int:
            self.calls += 1
            number = self.calls
            await self.gate.wait()
            if number == 1 and self.error is not None:
                raise self.error
            return number

        return gated


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """In real time, a busy machine must not count as an outage."""
    monkeypatch.setattr(function_cache, "_FAIL_FAST", FailFast.create(60, 60))
    monkeypatch.setattr(function_cache, "OPEN_WAIT_SECONDS", 60)


# -- keys --------------------------------------------------------------------------------------------------------------


async def test_equivalent_calls_share_a_result(memoize: Any) -> None:
    calls = []

    @memoize()
    async def find(a: Any, b: int = 2, **more: int) -> None:
        calls.append(a)

    for call in (find(1), find(1, 2), find(a=1), find(b=2, a=1)):
        assert await call is None
    await find({"x": 1, "y": {8, 0}}, c=1, d=2)
    await find({"y": {0, 8}, "x": 1}, d=2, c=1)

    assert len(calls) == 2


async def test_arguments_of_different_types_have_different_results(memoize: Any) -> None:
    arguments = [1, 1.0, True, "1", b"1", None, [1], (1,), {1}, frozenset({1}), Point(1), Colour.RED, 1 << 70, {1: 1}]
    arguments += [[(1, 1)], [Cat("a")], [Dog("a")], [Cat("b")], [{"name": "a", "weight": 4.0}]]
    arguments += [
        NOON.replace(tzinfo=zone) for zone in (None, UTC, ZoneInfo("Europe/London"), ZoneInfo("Africa/Accra"))
    ]

    @memoize()
    async def describe(value: Any) -> str:
        return repr(value)

    assert [await describe(each) for each in arguments * 2] == [repr(each) for each in arguments * 2]


@pytest.mark.long
async def test_pydantic_and_attrs_arguments_are_keyed_by_their_fields(memoize: Any) -> None:
    pydantic = pytest.importorskip("pydantic")
    attrs = pytest.importorskip("attrs")
    model = pydantic.create_model("Filter", __config__={"extra": "allow"}, limit=(int, 10))
    record = attrs.make_class("Filter", ["limit"])
    calls = []

    @memoize()
    async def search(query: Any) -> None:
        calls.append(query)

    # `model_dump(exclude_unset=True)` tells the first two apart.
    queries = [model(), model(limit=10), model(limit=5), model(page=2), record(10), record(5)]
    for query in queries + copy.deepcopy(queries):
        await search(query)

    assert calls == queries


@pytest.mark.long
async def test_field_that_only_its_model_can_encode_does_not_hide_the_other_fields(memoize: Any) -> None:
    pydantic = pytest.importorskip("pydantic")

    class Link(pydantic.BaseModel):
        url: pydantic.HttpUrl = pydantic.HttpUrl("http://localhost/")
        at: datetime = NOON
        _user: Any = None

    @memoize()
    async def describe(link: Any) -> str:
        return f"{link!r} {link._user}"

    links = [Link(), Link(), *(Link(at=NOON.replace(tzinfo=zone)) for zone in (UTC, ZoneInfo("Europe/London")))]
    links[1]._user = "ann"
    assert [await describe(each) for each in links] == [f"{each!r} {each._user}" for each in links]
    links[1]._user = object()
    with pytest.raises(SerializationError, match="no stable key"):
        await describe(links[1])


async def test_attributes_that_are_not_fields_are_part_of_the_key(memoize: Any) -> None:
    class Pet(Cat):
        def __init__(self, owner: Any) -> None:
            super().__init__("a")
            self.owner = owner

        @cached_property
        def title(self) -> str:
            return self.name.title()

    calls = []

    @memoize()
    async def feed(pet: Any) -> None:
        calls.append((pet.owner, pet.title))

    anns = Pet("ann")
    for pet in (anns, Pet("bob"), anns):
        await feed(pet)

    assert calls == [("ann", "A"), ("bob", "A")]
    with pytest.raises(SerializationError, match="no stable key"):
        await feed(Pet(object()))


@pytest.mark.long
async def test_pydantic_model_with_a_secret_is_an_argument_and_a_result(memoize: Any) -> None:
    pydantic = pytest.importorskip("pydantic")
    model = pydantic.create_model("Login", password=(pydantic.SecretStr, ...))
    logins = [model(password=each) for each in "aba"]
    calls = []

    @memoize()
    async def echo(login: Any) -> model | None:
        calls.append(login)
        return login

    assert [await echo(each) for each in logins] == logins
    assert calls == logins[:2]


async def test_argument_without_stable_key_is_refused_even_before_opening() -> None:
    @FunctionCache(copycat.open("copycat://127.0.0.1:1")).memoize(ttl=1)
    async def load(db: Any) -> None:
        raise AssertionError("the function must not run")

    cycle: list[Any] = []
    cycle.append(cycle)
    for argument in (object(), [object()], Cat(object()), iter([1]), cycle):
        with pytest.raises(SerializationError, match=r"db, of type .* no stable key. Write ignore=\['db'\]"):
            await load(argument)


async def test_methods_can_ignore_self_or_derive_a_key_from_it(memoize: Any) -> None:
    class Shop:
        def __init__(self, city: str) -> None:
            self.city = city

        @memoize(ignore=["self"])
        async def first(self, item: int = 0) -> str:
            return self.city

        @memoize(key=lambda shop, item: (shop.city[0], item))
        async def by_initial(self, item: int) -> str:
            return self.city

    rome, riga, oslo = map(Shop, ("Rome", "Riga", "Oslo"))
    assert [await each.first() for each in (rome, oslo)] == ["Rome", "Rome"]
    assert [await each.by_initial(item=1) for each in (rome, riga, oslo)] == ["Rome", "Rome", "Oslo"]
    with pytest.raises(UsageError, match="needs the instance"):
        oslo.first.invalidate(7)
    await Shop.first.invalidate(oslo)
    assert await oslo.first() == "Oslo"


async def test_functions_with_one_qualified_name_need_names(memoize: Any) -> None:
    def multiplier(factor: int, **options: Any) -> Any:
        @memoize(**options)
        async def multiply(number: int) -> int:
            return factor * number

        return multiply

    double = multiplier(2)
    with pytest.raises(ConfigurationError, match="give each a name="):
        multiplier(3)
    assert (await double(5), await multiplier(3, name="triple")(5)) == (10, 15)


def test_console_of_a_package_refuses_a_second_definition_instead_of_returning_old_results(memoize, monkeypatch):
    monkeypatch.setattr(sys.modules["__main__"], "__spec__", importlib.machinery.ModuleSpec("asyncio.__main__", None))
    console = {"__name__": "__main__", "memoize": memoize}
    exec("@memoize()\nasync def load() -> int: return 1", console)
    with pytest.raises(ConfigurationError, match="give each a name="):
        exec("@memoize()\nasync def load() -> int: return 2", console)


async def test_cell_of_a_notebook_can_run_again_and_be_edited(memoize, monkeypatch):
    monkeypatch.setattr(sys.modules["__main__"], "__spec__", None)
    notebook = {"__name__": "__main__", "memoize": memoize, "calls": []}
    for step in (1, 1, 2):
        exec(f"@memoize()\nasync def load(x: int) -> int:\n    calls.append(x)\n    return x + {step}", notebook)
        assert await notebook["load"](10) == 10 + step

    assert notebook["calls"] == [10, 10]
    with pytest.raises(ConfigurationError, match="give each a name="):
        exec("for _ in range(2):\n    @memoize()\n    async def other() -> int: ...", notebook)


def test_module_can_be_reloaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "reloaded.py").write_text(
        "import copycat\n"
        "cache = globals().get('cache') or copycat.FunctionCache('unused')\n"
        "@cache.memoize(ttl=1)\n"
        "def function(): ...\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module("reloaded")
    before = module.function
    try:
        assert importlib.reload(module).function is not before
    finally:
        del sys.modules["reloaded"]


def test_mistakes_are_reported_when_decorating() -> None:
    memoize = partial(FunctionCache("unused").memoize, ttl=1)

    def generator() -> Iterator[int]:
        yield 1

    async def async_generator() -> AsyncIterator[int]:
        yield 1

    for mistake, message in (
        (lambda: memoize()(generator), "return a list"),
        (lambda: memoize()(async_generator), "return a list"),
        (lambda: memoize()(staticmethod(warnings_in)), "directly above a def"),
        (lambda: memoize()(partial(warnings_in)), "directly above a def"),
        (lambda: memoize(ignore=["db"])(warnings_in), "not parameters"),
        (lambda: memoize(ignore=["caplog"], key=id), "give one of them"),
        (lambda: memoize(ttl=0), "ttl must be more than 0"),
        (lambda: memoize(lock_timeout=-1), "timeout"),
        (lambda: FunctionCache(copycat.open("copycat://127.0.0.1:1"), namespace="a"), "pass it to copycat.open"),
    ):
        with pytest.raises(ConfigurationError, match=message):
            mistake()
    with pytest.raises(TypeError, match="ttl"):
        FunctionCache("unused", ttl=1)
    assert not os.path.exists("unused")


def test_decorated_function_keeps_its_signature_and_kind() -> None:
    async def original(item: int, *, colour: "Colour" = Colour.RED) -> Cat:
        """The docstring."""

    memoize = FunctionCache("unused").memoize(ttl=1)
    decorated = memoize(original)

    assert inspect.signature(decorated) == inspect.signature(original)
    assert (decorated.__name__, decorated.__doc__) == ("original", "The docstring.")
    assert inspect.iscoroutinefunction(decorated)
    assert not inspect.iscoroutinefunction(memoize(warnings_in))


# -- results -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("annotation", "result", "expected"),
    [
        (..., None, None),
        (..., "computing", "computing"),
        (..., {"a": (1, {2})}, {"a": (1, {2})}),
        (Cat | None, None, None),
        ("list[Cat]", [Cat("a", 3)], [Cat("a", 3.0)]),
        (Cat, {"name": "a"}, Cat("a")),
        (Colour, Colour.RED, Colour.RED),
        (float, 0, 0.0),
        (float, math.nan, math.nan),
        ("Undefined", [], []),
        (Cat | Dog | int, 1, 1),
    ],
)
async def test_hit_and_miss_return_the_same_type(memoize: Any, annotation: Any, result: Any, expected: Any) -> None:
    calls: list[Any] = []
    function = returning(memoize, annotation, result, calls)

    assert [repr(await function()), repr(await function())] == [repr(expected)] * 2
    assert len(calls) == 1


@pytest.mark.parametrize(
    ("annotation", "result"),
    [(..., Cat("a")), (Cat, Kitten("a")), (int, "text"), (..., object()), (bytes, bytes(2 << 20))],
    ids=["no annotation", "subclass", "wrong type", "unsupported", "too large"],
)
async def test_result_that_cannot_be_stored_is_returned_unchanged_with_one_warning(
    memoize: Any, annotation: Any, result: Any, caplog: pytest.LogCaptureFixture
) -> None:
    calls: list[Any] = []
    function = returning(memoize, annotation, result, calls)

    assert await function() is await function() is result
    assert len(calls) == 2
    (warning,) = warnings_in(caplog)
    assert "cannot be stored" in warning


@pytest.mark.long
@pytest.mark.parametrize(("user", "computations"), [(None, 1), ("ann", 2)])
async def test_model_is_cached_unless_it_would_lose_a_private_attribute(
    memoize: Any, user: str | None, computations: int
) -> None:
    pydantic = pytest.importorskip("pydantic")

    class Link(pydantic.BaseModel):
        url: pydantic.HttpUrl = pydantic.HttpUrl("http://localhost/")
        rating: float = math.nan
        _user: str | None = None

    link = Link()
    link._user = user
    calls: list[Any] = []
    function = returning(memoize, Link, link, calls)

    assert [(await function())._user, (await function())._user] == [user, user]
    assert len(calls) == computations


async def test_deferred_annotation_may_name_a_class_that_is_not_defined(memoize: Any) -> None:
    @memoize()
    async def function(db: OnlyForTypeCheckers = None) -> Cat | None:  # noqa: F821
        return next(cats)

    cats = map(Cat, "ab")
    assert [await function(), await function()] == [Cat("a")] * 2


async def test_calls_with_an_unstorable_result_do_not_wait_for_each_other(memoize: Any) -> None:
    barrier = asyncio.Barrier(1)

    @memoize()
    async def function() -> object:
        await barrier.wait()
        return object()

    await function()
    barrier = asyncio.Barrier(2)

    assert len(set(await asyncio.gather(function(), function()))) == 2


async def test_result_of_an_earlier_deployment_that_no_longer_fits_is_replaced(memoize: Any) -> None:
    calls: list[Any] = []
    await returning(memoize, str, "a", calls)()
    newer = returning(memoize, Cat, Cat("a"), calls)

    assert [await newer(), await newer()] == [Cat("a")] * 2
    assert calls == ["a", Cat("a")]


async def test_recursive_calls_do_not_wait_for_themselves(memoize: Any) -> None:
    calls = []

    @memoize(ignore=["is_retry"], lock_timeout=None)
    async def fibonacci(number: int, is_retry: bool = False) -> int:
        if not is_retry:
            return (await asyncio.gather(fibonacci(number, True)))[0]
        calls.append(number)
        return number if number < 2 else await fibonacci(number - 1) + await fibonacci(number - 2)

    assert await fibonacci(10) == 55
    assert sorted(calls) == [*range(11)]


# -- invalidation ------------------------------------------------------------------------------------------------------


async def test_invalidation_removes_one_result_or_all_results(cc: copycat.Copycat) -> None:
    gated = Gated()
    gated.gate.set()
    function = gated.on(cc)
    assert [await function(1), await function(2)] == [1, 2]

    await function.invalidate(item=1)
    assert [await function(1), await function(2)] == [3, 2]
    await function.invalidate_all()
    assert [await function(1), await function(2)] == [4, 5]


@pytest.mark.parametrize("method", ["invalidate", "invalidate_all"])
async def test_computation_in_flight_is_not_stored_after_an_invalidation(cc: copycat.Copycat, method: str) -> None:
    gated = Gated()
    function = gated.on(cc)
    stale = asyncio.create_task(function())
    while not gated.calls:  # noqa: ASYNC110
        await asyncio.sleep(0)

    await getattr(gated.on(cc), method)()
    gated.gate.set()

    assert [await stale, await function(), await function()] == [1, 2, 2]


@pytest.mark.parametrize("path", ["functions/gated", "functions/gated/locks"])
async def test_deleted_resource_is_created_again(cc: copycat.Copycat, path: str) -> None:
    gated = Gated()
    gated.gate.set()
    function = gated.on(cc)
    await function(1)

    assert await cc.delete(path)
    assert [await function(2), await function(2)] == [2, 2]


@pytest.mark.usefixtures("patient")
def test_deleted_locks_of_a_def_are_created_again(caplog: pytest.LogCaptureFixture) -> None:
    calls = []
    with blocking.open() as cc:
        function = FunctionCache(cc).memoize(ttl=None, name="plain")(lambda item: calls.append(item) or item)
        function(1)

        assert cc.delete("functions/plain/locks")
        assert [function(2), function(2)] == [2, 2]
    assert calls == [1, 2]
    assert "runs uncached" not in caplog.text


# -- several workers, in virtual time ----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("end", ["returns", "raises", "is cancelled", "is killed"])
def test_one_of_twenty_calls_computes_and_another_takes_over(end: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        gated = Gated()
        gated.error = KeyError() if end == "raises" else None
        first = cluster.run_on("first", gated.on(await cluster.client("first"))())
        await cluster.until(lambda: gated.calls, 30, "a computation")
        other = gated.on(await cluster.client())
        cancelled, *waiters = (asyncio.create_task(other()) for _ in range(19))
        await asyncio.sleep(2)
        cancelled.cancel()
        if end == "is cancelled":
            first.cancel()
        elif end == "is killed":
            cluster.crash("first")
        gated.gate.set()

        expected = 1 if end == "returns" else 2
        assert set(await asyncio.gather(*waiters)) == {expected}
        assert gated.calls == expected
        assert cancelled.cancelled()
        if end == "raises":
            assert first.exception() is gated.error
        await other.invalidate()
        started = cluster.now
        assert await other() == expected + 1
        assert cluster.now - started < 1, "a lock is still held"

    simulate(scenario, members=1)


def test_result_expires_after_its_ttl_which_starts_when_it_is_stored() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        gated = Gated()
        function = gated.on(await cluster.client(), ttl=1)
        cluster.later(3, gated.gate.set)

        assert [await function(), await function()] == [1, 1]
        await asyncio.sleep(1.5)
        assert await function() == 2

    simulate(scenario, members=1)


def test_call_stops_waiting_for_a_stuck_computation_after_lock_timeout() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        gated = Gated()
        function = gated.on(await cluster.client(), lock_timeout=4)
        calls = asyncio.gather(function(), function())
        await asyncio.sleep(3.5)
        assert gated.calls == 1
        await asyncio.sleep(1)
        assert gated.calls == 2
        gated.gate.set()
        await calls

    simulate(scenario, members=1)


@pytest.mark.parametrize("fault", ["crash", "pause"])
def test_outage_calls_the_function_promptly_and_once(fault: str, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        gated = Gated()
        function = gated.on(await cluster.client())
        calls = asyncio.gather(function(), function())
        await asyncio.sleep(1)
        getattr(cluster, fault)(cluster.leader())
        await asyncio.sleep(3 * PATIENCE_SECONDS)
        assert gated.calls == 2, "the waiting call has stopped waiting"

        started = cluster.now
        gated.gate.set()
        assert sorted(await calls) == [1, 2]
        assert await function() == 3
        assert cluster.now - started < 0.1
        with pytest.raises(CopycatError):
            await function.invalidate()

        cluster.heal()
        cluster.revive(*cluster.nodes)
        await asyncio.sleep(5)
        assert [await function(), await function()] == [4, 4]

    simulate(scenario, members=1)
    assert 1 <= len(warnings_in(caplog)) <= 3


def test_full_disk_still_serves_hits_and_does_not_hold_up_misses() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        gated = Gated()
        gated.gate.set()
        function = gated.on(await cluster.client())
        await function(1)
        repair = cluster.fill_disk(cluster.leader(), 1 << 20)
        await asyncio.sleep(5)

        started = cluster.now
        assert [await function(2), await function(2), await function(1)] == [2, 3, 1]
        assert cluster.now - started < 5 * PATIENCE_SECONDS
        repair()

    simulate(scenario, members=1, storage={"free_space_min": 16 << 20})


def test_user_who_may_only_read_gets_hits_and_computes_misses(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        gated = Gated()
        gated.gate.set()
        admin = await cluster.client("admin")
        await gated.on(admin)(1)
        await admin.access.grant("guest", "functions", Right.READ, prepare=True)
        await admin.access.set_mode("on")
        function = gated.on(await open_unprivileged_client(cluster, "admin", "guest"))

        assert [await function(1), await function(2), await function(2)] == [1, 2, 3]
        with pytest.raises(PermissionDeniedError):
            await function.invalidate(1)

    simulate(scenario, members=1)
    (warning,) = warnings_in(caplog)
    assert "guest" in warning


@pytest.mark.slow
def test_worker_that_lost_its_lock_finishes_but_cannot_store_a_stale_result() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        old = Gated()
        stale = asyncio.create_task(old.on(await cluster.client("old", session_timeout=2))())
        await cluster.until(lambda: old.calls, 30, "a computation")
        reconnect = cluster.isolate("old")
        new = Gated()
        new.calls = 100
        function = new.on(await cluster.client())
        await function.invalidate()
        fresh = asyncio.create_task(function())
        await cluster.until(lambda: new.calls > 100, 30, "a computation")
        reconnect()
        await asyncio.sleep(5)

        old.gate.set()
        assert await stale == 1
        cluster.later(1, new.gate.set)
        assert [await function(), await fresh] == [101, 101]

    simulate(scenario, members=1)


@pytest.mark.long
@pytest.mark.simulation
def test_no_result_outlives_its_invalidation_under_random_faults() -> None:
    report = run_seed(0, seconds=15, settings=dataclasses.replace(Settings.of_seed(0), work=("function-cache",)))

    assert not report.problems, report
    assert report.checked["memoized: no result outlives its invalidation"]


# -- threads and processes, in real time -------------------------------------------------------------------------------


@pytest.mark.usefixtures("patient")
async def test_copycat_is_used_only_while_it_is_open() -> None:
    cc = copycat.open()
    calls = []

    @FunctionCache(cc).memoize(ttl=None)
    def count() -> int:
        calls.append(threading.get_ident())
        return len(calls)

    assert [count(), await asyncio.to_thread(count)] == [1, 2]
    async with cc:
        assert [await asyncio.to_thread(count), await asyncio.to_thread(count)] == [3, 3]
        assert count() == 4, "on the Copycat's own event loop, a def cannot wait"
        with pytest.raises(UsageError, match=r"asyncio\.to_thread"):
            count.invalidate()
    assert await asyncio.to_thread(count) == 5
    with pytest.raises(ClosedError):
        count.invalidate_all()
    assert threading.get_ident() not in (calls[1], calls[2]), "the function runs in its caller's thread"


@pytest.mark.usefixtures("patient")
@pytest.mark.long
def test_threads_and_event_loops_share_one_computation(place: Location) -> None:
    calls = []
    started = threading.Barrier(8)
    memoize = FunctionCache(str(place)).memoize(ttl=None, name="shared")

    @memoize
    def plain(item: int) -> Cat:
        calls.append(item)
        return Cat("a")

    @memoize
    async def awaited(item: int) -> Cat:
        return plain.__wrapped__(item)

    async def plain_on_a_loop() -> Cat:
        return plain(1)

    def call(number: int) -> Cat:
        started.wait()
        return plain(1) if number < 4 else asyncio.run(awaited(1) if number < 7 else plain_on_a_loop())

    with ThreadPoolExecutor(8) as pool:
        assert [*pool.map(call, range(8))] == [Cat("a")] * 8
    assert calls == [1]
    plain.invalidate(1)
    assert (plain(1), plain(1), calls) == (Cat("a"), Cat("a"), [1, 1])


@pytest.mark.usefixtures("patient")
def test_exception_of_a_def_reaches_its_caller_and_releases_the_lock() -> None:
    results = iter([StopIteration(), KeyboardInterrupt(), "done"])
    with blocking.open() as cc:

        @FunctionCache(cc).memoize(ttl=None, lock_timeout=None)
        def function() -> str:
            if isinstance(result := next(results), BaseException):
                raise result
            return result

        for error in (StopIteration, KeyboardInterrupt):
            with pytest.raises(error):
                function()
        assert cc.get(cc.paths()[0], blocking.DistributedCache).size() == 0
        assert [function(), function()] == ["done", "done"]


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("end", ["result", "invalidation", "exception"])
def test_later_miss_of_a_def_locks_and_unlocks_together_with_its_writes(end: str) -> None:
    calls = []
    with blocking.open() as cc:

        @FunctionCache(cc).memoize(ttl=None, lock_timeout=None)
        def function(item: int) -> int:
            calls.append(item)
            if calls == [0, 1] and end == "invalidation":
                function.invalidate(1)
            elif calls == [0, 1] and end == "exception":
                raise KeyError
            return item

        function(0)
        session = cc._awaited._client._engine.session  # type: ignore[attr-defined]
        first = session.last_sent_sequence
        with suppress(KeyError):
            function(1)
        assert function(1) == 1
        assert calls == ([0, 1] if end == "result" else [0, 1, 1])
        assert end != "result" or session.last_sent_sequence - first == 2


@pytest.mark.usefixtures("patient")
def test_only_one_of_the_threads_that_miss_together_locks_by_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    have_missed = threading.Barrier(8)
    have_tried = threading.Barrier(8)
    lock_directly = function_cache._CachedCall._lock_directly
    senders = []

    def lock_together(self: Any, *arguments: Any) -> bool:
        have_missed.wait(60)
        is_locked = lock_directly(self, *arguments)
        senders.append(self._computation is not None)
        have_tried.wait(60)
        return is_locked

    with blocking.open() as cc, ThreadPoolExecutor(8) as pool:
        function = FunctionCache(cc).memoize(ttl=None, name="shared")(lambda item: calls.append(item) or item)
        function(0)
        monkeypatch.setattr(function_cache._CachedCall, "_lock_directly", lock_together)
        assert [*pool.map(function, [1] * 8)] == [1] * 8
    assert (calls, sum(senders)) == ([0, 1], 1)


@pytest.mark.long
@pytest.mark.usefixtures("patient")
def test_pytest_fixture_replaces_the_directory(copycat_blocking: blocking.Copycat, tmp_path: Path) -> None:
    numbers = iter(range(2))
    function = FunctionCache(tmp_path / "data").memoize(ttl=None, name="next")(lambda: next(numbers))

    assert [function(), function()] == [0, 0]
    assert copycat_blocking.get("functions/next", blocking.DistributedCache).size() == 1
    assert not (tmp_path / "data").exists()


def test_location_that_does_not_open_delays_only_the_first_call(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    give_up = threading.Event()

    def hang(_: Location) -> None:
        give_up.wait()
        raise OSError("no such device")

    monkeypatch.setattr(Location, "loop", property(hang))
    monkeypatch.setattr(function_cache, "OPEN_WAIT_SECONDS", 0.01)
    cache = FunctionCache("unused")
    function = cache.memoize(ttl=1)(lambda: 1)
    try:
        assert function() == 1
        monkeypatch.setattr(function_cache, "OPEN_WAIT_SECONDS", 1000)
        assert function() == 1
    finally:
        give_up.set()
    with pytest.raises(CopycatError, match="no such device"):
        function.invalidate()
    assert cache._start_opening()[1] == 0
    cache._opening[2].exception()
    assert "still being opened" in warnings_in(caplog)[0]


WORKERS_PROGRAM = """
import os, sys, threading
import copycat
from copycat import function_cache

function_cache.OPEN_WAIT_SECONDS = 60
function_cache._FAIL_FAST = function_cache.FailFast.create(60, 60)
cache = copycat.FunctionCache("data")

@cache.memoize(ttl=600, lock_timeout=None)
def compute(words: set[str]) -> int:
    with open("computations", "a") as file:
        file.write(f"{os.getpid()}\\n")
    if os.path.exists("die"):
        os.remove("die")
        os._exit(9)
    return len(words)

compute(set())  # a preloading parent has opened the directory before it forks
open("die", "w").close()
for _ in range(3):
    if os.fork() == 0:
        threads = [threading.Thread(target=compute, args=[{"a", "b"}]) for _ in range(7)]
        for each in threads:
            each.start()
        for each in threads:
            each.join()
        os._exit(0)
print(sorted(os.waitstatus_to_exitcode(os.wait()[1]) for _ in range(3)), compute({"b", "a"}))
print(cache._target.copycat.paths()[0])
"""


@pytest.mark.long
@pytest.mark.process
@pytest.mark.posix
def test_forked_workers_compute_once_more_after_the_computing_process_dies(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(WORKERS_PROGRAM)

    done = run([sys.executable, "shop.py"], cwd=tmp_path, capture_output=True, text=True, timeout=150)

    assert done.stdout.splitlines() == ["[0, 0, 9] 2", "functions/shop.compute"], done.stderr
    assert len((tmp_path / "computations").read_text().split()) == 3
