"""Decides whether the decorators below `memoize` pass a call's arguments on unchanged.

`functools.wraps` gives a wrapper the signature of the function that it wraps, even if the wrapper adds, drops or
replaces arguments. A key from that signature could then leave out the user whose data is returned. If the forwarding
is unknown, that only costs caching.
"""

import inspect
from itertools import pairwise
from types import FunctionType
from typing import Any

from copycat.function_cache.names import find_definition
from copycat.util.forwarding import Forwarding, FunctionBody, forwarding_of_wrapper


def find_forwarding(function: Any, signature: inspect.Signature | None) -> Forwarding:
    """Return how the wrappers of a function forward their arguments. `signature` is the one that keys rely on."""
    found = Forwarding.ALL_ARGUMENTS
    while hasattr(function, "__wrapped__"):
        found = min(found, forwarding_of_wrapper(function, function.__wrapped__, signature))
        function = function.__wrapped__
    return found


def find_hidden_function(function: Any) -> tuple[Any, Forwarding] | None:
    """Return the function below decorators that omit `functools.wraps`, and how they forward. None if there are none.

    Such a wrapper looks like any closure, but it has taken the name of a function that it encloses. The name of a local
    function cannot be looked up, so a closure that passes on its `*args` or `**kwargs` counts as a wrapper, too.
    """
    outer = inspect.unwrap(function)
    # A chain starts at `outer`, and each of its functions has the next function in its closure. The search ends at a
    # function whose name is now bound to `outer`. Until then, `best` follows the calls with unpacked arguments.
    chains = [[outer]]
    seen = {id(outer)}
    best = [outer]
    for chain in chains:  # breadth first
        wrapper = inspect.unwrap(chain[-1])
        if type(wrapper) is not FunctionType:
            continue
        named: Any = find_definition(wrapper.__module__, wrapper.__qualname__)
        if inspect.isroutine(named) and inspect.unwrap(named) is outer:
            best = chain
            break
        body = FunctionBody(wrapper, [])
        for each in body.enclosed_functions:
            if id(inner := inspect.unwrap(each)) not in seen:
                seen.add(id(inner))
                chains.append([*chain, each])
        if chain == best:
            # A wrapper may first pass the arguments to a check or a logger, so assume the worst of its calls.
            callees = [each for each in chains if each[:-1] == chain and body.unpacks_into(each[-1])]
            best = min(callees, key=_forwarding_of_chain, default=best)
    return (inspect.unwrap(best[-1]), _forwarding_of_chain(best)) if len(best) > 1 else None


def _forwarding_of_chain(chain: list[Any]) -> Forwarding:
    """Return the forwarding from the first function to the last, if each function encloses the next."""
    return min(
        min(forwarding_of_wrapper(inspect.unwrap(wrapper), wrapped, None), find_forwarding(wrapped, None))
        for wrapper, wrapped in pairwise(chain)
    )
