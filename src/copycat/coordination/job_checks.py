"""Refuses a job's function before its first call, so that a mistake uses up no run or queue item."""

from functools import partial
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction, signature
from types import FunctionType, MethodType
from typing import Any


def check_takes_one_argument(function: Any, parameter: str) -> None:
    """Raise TypeError if `function` certainly cannot be called with one argument, which errors call `parameter`."""
    # A proxy or a decorator may supply arguments, and still show the signature of the function that it wraps.
    layers = _layers(function)
    if type(layers[-1]) is FunctionType and not any(hasattr(each, "__signature__") for each in layers):
        try:
            signature(function, follow_wrapped=False).bind(None)
        except (TypeError, ValueError) as error:
            raise TypeError(f"Copycat calls {function!r} with one argument, `{parameter}`: {error}") from None


def check_may_run_on_thread(function: object) -> None:
    """Raise TypeError if a call of `function` would not run its body."""
    check_not_generator(function)
    if any(map(iscoroutinefunction, _layers(function))):
        raise not_plain_error(function)


def check_not_generator(function: object) -> None:
    """Raise TypeError if `function` is a generator function."""
    if isgeneratorfunction(function) or isasyncgenfunction(function):
        raise TypeError(f"{function!r} is a generator function, so a call would not run its body: remove `yield`")


def not_plain_error(function: object) -> TypeError:
    """Create the error for an asynchronous function that was passed with `thread=True`."""
    return TypeError(f"thread=True is for plain functions, and {function!r} is asynchronous: remove thread=True")


def _layers(function: Any) -> list[object]:
    """Return `function`, and the callables to which Python itself passes a call of it."""
    kind = type(function)
    if kind in (partial, MethodType):
        return [function, *_layers(function.func if kind is partial else function.__func__)]
    call = next((vars(each)["__call__"] for each in kind.__mro__ if "__call__" in vars(each)), None)
    is_proxy = hasattr(function, "__code__") or hasattr(function, "__wrapped__")
    return [function, call] if type(call) is FunctionType and not is_proxy else [function]
