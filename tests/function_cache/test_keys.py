"""Tests that different calls never share a result, and that equal calls still do."""

import asyncio
import contextlib
import dataclasses
import functools
import inspect
import sys
from collections import Counter
from itertools import product
from types import ModuleType

import pytest

from copycat import FunctionCache
from copycat.errors import UsageError
from copycat.function_cache.decorators import find_forwarding
from copycat.util.forwarding import Forwarding
from tests.function_cache import generator
from tests.function_cache.support import warnings_in


def passes_through(function):
    return find_forwarding(function, inspect.signature(function)) is Forwarding.ALL_ARGUMENTS


def with_session(function):
    @functools.wraps(function)
    async def wrapper(*args, **kwargs):
        return await function(object(), *args, **kwargs)

    return wrapper


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 50), marks=pytest.mark.long)], ids=str)
async def test_generated_calls_return_what_the_undecorated_function_returns(cc, seeds):
    counts = Counter()
    for seed in seeds:
        assert await generator.compare_calls(FunctionCache(cc), seed, counts) == []
    assert counts["hit"] > 0


@pytest.mark.slow
async def test_similar_arguments_each_have_a_cached_result(memoize, caplog):
    calls = []

    @memoize()
    async def describe(value):
        calls.append(value)
        return repr(value)

    values = [each for family in generator.SIMILAR_ARGUMENTS for each in family]
    for _ in range(2):  # the first result with a label replaces an unlabeled result, which is then computed again
        assert [await describe(each) for each in values] == [*map(repr, values)]
    calls.clear()
    assert [await describe(each) for each in values] == [*map(repr, values)]
    assert [*map(type, calls)] == [generator.OtherCat]
    (warning,) = warnings_in(caplog)
    assert "key=" in warning
    for each in values:
        calls.clear()
        await describe.invalidate(each)
        await describe(each)
        assert calls, each


def test_only_decorators_that_pass_arguments_through_are_trusted():
    texts = {"parameters": "a, b=2, *, k=1", "forwarded": "a, b=b, k=k"}
    transparent = [
        *generator.TRANSPARENT,
        ("*args", "return await f(*args)"),
        ("self, *args, **kwargs", "return await f(self, *args, **kwargs)"),
        (generator.STAR, "return await asyncio.wait_for(f(*args, **kwargs), 1)"),
        (generator.STAR, "return await asyncio.to_thread(f, *args, **kwargs)"),
    ]
    for decorator in transparent + generator.CHANGING:
        namespace = {"functools": functools, "asyncio": asyncio}
        source = generator.decorator_source(*(part.format(**texts) for part in decorator))
        exec(f"{generator.HELPERS}async def function(a, b=2, *, k=1): ...\n{source}", namespace)
        assert passes_through(namespace["function"]) == (decorator in transparent), source


@pytest.mark.long
def test_decorators_of_libraries_and_classes_are_understood(memoize):
    wrapt = pytest.importorskip("wrapt")

    class Counted:
        def __init__(self, function):
            self.function = functools.update_wrapper(self, function).__wrapped__

        def __call__(self, *args, **kwargs):
            return self.function(*args, **kwargs)

    class Injected(Counted):
        def __call__(self, *args, **kwargs):
            return self.function(self, *args, **kwargs)

    @contextlib.contextmanager
    def span():
        yield

    def function(a, b=2): ...

    for decorate in (
        *(Counted, span(), functools.cache, functools.singledispatch, memoize()),
        wrapt.decorator(lambda wrapped, _, args, kwargs: wrapped(*args, **kwargs)),
        pytest.importorskip("pydantic").validate_call,
        pytest.importorskip("asgiref.sync").sync_to_async,
    ):
        assert passes_through(decorate(function)), decorate
    for decorate in Injected, wrapt.decorator(lambda wrapped, _, args, kwargs: wrapped(1, *args, **kwargs)):
        assert not passes_through(decorate(function)), decorate


@pytest.mark.parametrize("has_key", [False, True])
async def test_injecting_decorator_is_cached_only_with_a_key(memoize, has_key, caplog):
    calls = []

    @memoize(**{"key": lambda user: user} if has_key else {"ignore": ["db"]})
    @with_session
    async def greet(db, user):
        calls.append(user)
        return user

    assert [await greet(each) for each in "aba"] == [*"aba"]
    await greet.invalidate("b")
    await greet(user="b")
    assert "".join(calls) == ("abb" if has_key else "abab")
    assert ["key=" in each for each in warnings_in(caplog)] == ([] if has_key else [True])


@pytest.mark.parametrize("ignore", [[], ["cls"]])
async def test_class_method_has_results_for_each_subclass(memoize, ignore):
    calls = []

    class Table:
        @classmethod
        @memoize(ignore=ignore)
        async def find(cls, column="id"):
            calls.append(cls)
            return cls.__name__

    class Users(Table): ...

    assert [await each.find() for each in (Users, Table) * 2] == ["Users", "Table"] * 2
    with pytest.raises(UsageError, match="needs the class"):
        Users.find.invalidate("id")
    await Users.find.invalidate(Users, "id")
    await Users.find()
    assert calls == [Users, Table, Users]


@pytest.mark.parametrize("key", [lambda *args, **kwargs: (args, kwargs), lambda city, unit: (city, unit)])
@pytest.mark.parametrize(("args", "kwargs"), [(["Oslo"], {}), ([], {"city": "Oslo", "unit": "C"})])
async def test_invalidation_finds_another_spelling_of_the_call_below_an_opaque_decorator(memoize, key, args, kwargs):
    numbers = iter(range(9))

    def capitalized(function):
        @functools.wraps(function)
        async def wrapper(*words, **named):
            return await function(*[each.capitalize() for each in words], **named)

        return wrapper

    @memoize(key=key)
    @capitalized
    async def forecast(city, unit="C"):
        return next(numbers)

    assert [await forecast("Oslo", "C") for _ in range(2)] == [0, 0]

    await forecast.invalidate(*args, **kwargs)

    assert await forecast("Oslo", "C") == 1


async def test_invalidate_takes_no_argument_for_the_instance(memoize):
    numbers = iter(range(9))

    class Library:
        @memoize(ignore=["this"])
        async def count(this, author=""):  # noqa: N805
            return next(numbers)

        @staticmethod
        @memoize()
        async def title(text="", other=""):
            return next(numbers)

    library = Library()
    for args, kwargs in (["ann"], {}), ([], {"author": "ann"}):
        with pytest.raises(UsageError, match="needs the instance"):
            library.count.invalidate(*args, **kwargs)
    for author, args in ("ann", [library, "ann"]), ("ann", [None, "ann"]), (None, [None]):
        before = await library.count(author)
        await library.count.invalidate(*args)
        assert await library.count(author) != before
    before = await library.title("a")
    await library.title.invalidate("a")
    assert await library.title("a") != before
    with pytest.raises(TypeError):
        library.title.invalidate(unknown=1)


async def test_bound_methods_of_two_objects_have_their_own_results(cc, caplog):
    @dataclasses.dataclass
    class Shop:
        city: object

        async def describe(self):
            return repr(self)

    for shop in map(Shop, ["Rome", "Oslo", object()]):
        assert await FunctionCache(cc).memoize(ttl=None)(shop.describe)() == repr(shop)
    assert ["key=" in each for each in warnings_in(caplog)] == [True]


@pytest.mark.parametrize("module", ["main", "app.main"])
async def test_programs_with_one_file_name_share_only_invalidations(cc, tmp_path, module):
    calls = []

    def load(folder, text, **options):
        file = tmp_path / folder / "main.py"
        file.parent.mkdir(exist_ok=True)
        file.write_text(f"TEXT = {text!r}\nasync def settings():\n    calls.append(TEXT)\n    return TEXT\n")
        namespace = {"__name__": module, "__file__": str(file), "calls": calls}
        exec(file.read_text(), namespace)
        return FunctionCache(cc).memoize(ttl=None, **options)(namespace["settings"])

    first, second, copied, edited = load("a", "a"), load("b", "b"), load("copy", "a"), load("a", "edited")
    assert [await each() for each in (first, second, first, second, copied, edited)] == [*"ababaa"]
    assert calls == [*"ab"]
    await load("next", "edited and moved").invalidate()
    assert [await first(), await second()] == calls[2:] == [*"ab"]
    assert [await load(each, each, name="shared")() for each in "ab"] == [*"aa"]


WITHOUT_WRAPS = """
def passing(function):
    async def wrapper(*args, **kwargs):
        return await function(*args, **kwargs)
    return wrapper

def injecting(function):
    async def wrapper(*args, **kwargs):
        return await function(*args, user=str(user), **kwargs)
    return wrapper

def explicit(function):
    async def wrapper(page):
        return await function(page, user)
    return wrapper
"""


@pytest.mark.parametrize(
    ("decorators", "is_global"),
    [*product(["passing passing", "injecting", "passing injecting"], [False, True]), ("passing explicit", True)],
)
async def test_decorator_without_wraps_is_cached_only_if_it_passes_through(memoize, decorators, is_global, monkeypatch):
    shop = ModuleType("shop")
    vars(shop).update(memoize=memoize, calls=[])
    if is_global:
        monkeypatch.setitem(sys.modules, "shop", shop)
    above = "".join(f"@{each}\n" for each in ["memoize()", *decorators.split()])
    exec(f"{WITHOUT_WRAPS}{above}async def orders(page, user='all'): calls.append(user)", vars(shop))

    for shop.user in "ann", "bob":
        await shop.orders(1)
    assert shop.calls == (["all"] if decorators == "passing passing" else ["ann", "bob"])


async def test_functions_below_one_decorator_without_wraps_have_their_own_results(cc):
    exec(WITHOUT_WRAPS, namespace := {})

    async def price():
        return "price"

    async def stock():
        return "stock"

    for each in (price, stock) * 2:
        assert await FunctionCache(cc).memoize(ttl=None)(namespace["passing"](each))() == each.__name__


async def test_closure_that_calls_a_helper_is_no_decorator(memoize):
    calls = []

    def record(number):
        calls.append(number)

    @memoize()
    async def total(*numbers):
        record(sum(numbers))
        return numbers and await total(*numbers[1:])

    assert await total(1, 2) == await total(1, 2)
    assert calls == [3, 2, 0]
