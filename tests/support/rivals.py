"""Lets a transaction's function cause its own conflict."""

from collections.abc import Callable
from contextvars import copy_context
from typing import ParamSpec, TypeVar

from copycat.resource.attempts import Attempt
from copycat.util.fences import drop_fences

P = ParamSpec("P")
R = TypeVar("R")


def as_rival(function: Callable[P, R], /, *arguments: P.args, **options: P.kwargs) -> R:
    """Call `function` as another task would. Unlike a new context, this keeps the simulator's host."""
    context = copy_context()
    context.run(drop_fences, lambda fence: isinstance(fence, Attempt))
    return context.run(function, *arguments, **options)
