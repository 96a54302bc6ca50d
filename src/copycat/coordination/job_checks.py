"""Adapts or refuses a job's function before its first call, so that a mistake uses up no run or queue item."""

import logging
from collections.abc import Callable
from functools import partial
from inspect import (
    Parameter,
    isasyncgenfunction,
    iscoroutinefunction,
    isgeneratorfunction,
    signature,
    unwrap,
)
from types import FunctionType, MethodType
from typing import Any, TypeVar

from copycat.util.tasks import IgnoringArgument, not_async_error

_log = logging.getLogger(__name__)

T = TypeVar("T")


def with_one_parameter(function: Callable[..., T], parameter: str) -> Callable[[Any], T]:
    """Return `function`, adapted if it takes no argument. Raise TypeError if it takes neither one nor none."""
    try:
        check_takes_one_argument(function, parameter)
    except TypeError as mistake:
        try:
            signature(function, follow_wrapped=False).bind()
        except (TypeError, ValueError):
            raise mistake from None
        return IgnoringArgument(function)
    return function


def adapt_periodic(function: Callable[..., T], *, is_started: bool) -> Callable[..., T]:
    """Return a periodic job's function, adapted if it needs no argument and does not ask for the run.

    Args:
        is_started: True for `start_periodic`. With the older `run_periodic`, programs rely on decorators that use the
            run themselves, around functions without a parameter.
    """
    try:
        found = signature(_without_decorators(function), follow_wrapped=False)
        found.bind()
    except (TypeError, ValueError):
        return function
    first = next(iter(found.parameters.values()), None)
    if first is None or first.kind in (Parameter.KEYWORD_ONLY, Parameter.VAR_KEYWORD):
        wants_run = not is_started
    elif first.name.strip("_") in ("", "run", "periodic_run") or "PeriodicRun" in str(first.annotation):
        wants_run = True
    elif first.kind is Parameter.VAR_POSITIONAL:  # it may use the run, unless it is like `partial(subprocess.run, …)`
        has_options = any(each.kind is Parameter.KEYWORD_ONLY for each in found.parameters.values())
        wants_run = not (has_options and isinstance(function, partial) and function.args)
    elif wants_run := first.default is None or first.default is ... or type(first.default) is object:
        _log.warning(
            "%r gets the PeriodicRun as `%s`: name that parameter `run`, or pass a lambda", function, first.name
        )
    return function if wants_run else IgnoringArgument(function)


def _without_decorators(function: Any) -> Any:
    """Return `function` without the decorators that only pass their arguments on."""
    if type(function) is partial:
        return partial(_without_decorators(function.func), *function.args, **function.keywords)
    if type(function) is MethodType:
        return MethodType(_without_decorators(function.__func__), function.__self__)
    return unwrap(function, stop=lambda each: not _passes_arguments_on(each))


def warn_if_term_is_ignored(function: Callable[[Any], T], path: str) -> Callable[[Any], T]:
    """Return an election's function for a thread, and warn if nothing can stop it when its term ends."""
    if isinstance(function, IgnoringArgument):
        message = "%r: %r cannot notice a lost leadership: give it the parameter `term`, and return once `term.lost`"
        _log.warning(message, path, function, extra={"path": path})
    return function


def check_not_plain_def(function: object) -> None:
    """Raise TypeError for an undecorated plain `def`. A lambda or a decorator may well return an awaitable."""
    inner = _layers(function)[-1]
    is_def = type(inner) is FunctionType and inner.__name__ != "<lambda>"
    if is_def and not (iscoroutinefunction(inner) or hasattr(inner, "__wrapped__") or _passes_arguments_on(inner)):
        raise not_async_error(function)


def _passes_arguments_on(wrapper: Any) -> bool:
    """Return whether `wrapper` takes only `*args, **kwargs`, as that of `transaction.atomic` does."""
    parameters = signature(wrapper, follow_wrapped=False).parameters.values()
    return [each.kind for each in parameters] == [Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD]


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
    if kind in (partial, IgnoringArgument, MethodType):
        return [function, *_layers(function.__func__ if kind is MethodType else function.func)]
    call = next((vars(each)["__call__"] for each in kind.__mro__ if "__call__" in vars(each)), None)
    is_proxy = hasattr(function, "__code__") or hasattr(function, "__wrapped__")
    return [function, call] if type(call) is FunctionType and not is_proxy else [function]
