"""Tests whether the cached properties of a state machine are caches, which a restore computes again."""

from collections import deque
from collections.abc import Collection
from copy import copy
from typing import Any

from copycat.io.comparison import Difference, Mismatch, differences
from copycat.util import loss_rules


def find_lossy_property(machine: Any, names: Collection[str]) -> str | None:
    """Describe the first of the filled cached properties `names` that would be computed differently after a restore."""
    for name in names:
        try:
            fresh = getattr(_without_caches(machine, names), name)
            found = differences(vars(machine)[name], fresh, with_hidden_contents=True)
            evidence = next((str(each) for each in found if _loses_data(each)), None)
        except Exception as error:  # a user's property may raise anything
            evidence = f"computing it again has raised {error!r}"
        if evidence is not None:
            return (
                f"the cached_property {name!r} of {type(machine).__name__} is not stored, and a restore would compute "
                f"another value: {evidence}. If it holds data, annotate it in the body of the class. If it is a cache, "
                f'call `vars(self).pop("{name}", None)` in each command that changes its inputs. For a table that '
                "queries fill, use a subclass of Derived"
            )
    return None


def _without_caches(machine: Any, names: Collection[str]) -> Any:
    """Return a shallow copy with containers of its own, because a property may also add its result to the state."""
    twin = copy(machine)
    for name, value in vars(machine).items():
        if name in names:
            del vars(twin)[name]
        elif isinstance(value, dict | list | set | deque):
            vars(twin)[name] = copy(value)
    return twin


def _loses_data(found: Difference) -> bool:
    value = found.original
    if found.change is Mismatch.SHARING or (found.change is Mismatch.HIDDEN and loss_rules.is_stateless(value)):
        return False
    owners = (cls for cls, _ in found.attributes)
    return not (loss_rules.is_decimal_bookkeeping(value) or any(map(loss_rules.is_disposable, (type(value), *owners))))
