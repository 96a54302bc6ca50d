"""The forms in which users pass a function, including the common mistakes."""

import asyncio
from functools import partial
from unittest.mock import create_autospec

PLAIN = frozenset({"def", "method", "partial", "object", "mock"})
ASYNC = frozenset({"async def", "async partial", "async object", "lambda that returns a coroutine"})
MISTAKES = frozenset(
    {"no parameter", "extra parameter", "generator", "async generator", "object whose __getattr__ raises"}
)
SHAPES = sorted(PLAIN | ASYNC | MISTAKES)


def with_parameters(count, body, template="def function({parameters}): return body({parameters})"):
    """Define a function with exactly `count` parameters, as a user would write it."""
    scope = {"body": body, "asyncio": asyncio}
    exec(template.format(parameters="".join(f"p{each}, " for each in range(count))), scope)
    return scope["function"]


def make_function(shape, count, body):
    """Return a function of this shape for a caller that passes `count` arguments. It returns `body()`."""

    def run(*_):
        return body()

    plain = partial(with_parameters, body=run)
    awaiting = partial(plain, template="async def function({parameters}): await asyncio.sleep(0); return body()")

    def instance(**members):
        return type("Handler", (), members)()

    def missing_setting(_self, name):
        raise KeyError(name)

    def mock():  # which claims to be a function with every flag, including that of a generator
        method = create_autospec(instance(handle=plain(count + 1))).handle
        method.side_effect = run
        return method

    coroutine_function = awaiting(count)
    return {
        "def": lambda: plain(count),
        "method": lambda: instance(handle=plain(count + 1)).handle,
        "partial": lambda: partial(plain(count + 1), "bound"),
        "object": lambda: instance(__call__=plain(count + 1)),
        "object whose __getattr__ raises": lambda: instance(__call__=plain(count + 1), __getattr__=missing_setting),
        "mock": mock,
        "async def": lambda: coroutine_function,
        "async partial": lambda: partial(awaiting(count + 1), "bound"),
        "async object": lambda: instance(__call__=awaiting(count + 1)),
        "lambda that returns a coroutine": lambda: with_parameters(
            count, coroutine_function, "function = lambda {parameters}: body({parameters})"
        ),
        "no parameter": lambda: plain(0),
        "extra parameter": lambda: plain(count + 1),
        "generator": lambda: plain(count, template="def function({parameters}): yield body()"),
        "async generator": lambda: plain(count, template="async def function({parameters}): yield body()"),
    }[shape]()
