"""Finds constants such as `GOLD = Tier()`. A pickle restores them as copies, after which `tier == GOLD` is false.

Storing only their names would lose what commands change in them, and let an edit rewrite the stored data.
"""

import ast
import inspect
import sys
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import islice
from typing import Final

from copycat.util.users_code import is_users_module

_ITEMS_MAX: Final = 1000  # of each table in a module
ITEM_SUFFIX: Final = "[...]"


def find_constants(cls: type, scopes: Sequence[object]) -> Iterator[tuple[str, object]]:
    """Yield the name and the value of each constant of `cls` in `scopes`, if that class compares by identity.

    The values of a dict have a name such as "TIERS[...]".
    """
    is_plain = all(getattr(cls, each) is getattr(object, each) for each in ("__eq__", "__reduce__", "__reduce_ex__"))
    if is_plain and not issubclass(cls, type):
        for scope in (*scopes, sys.modules.get(cls.__module__, cls), *cls.__mro__):
            for name, held in vars(scope).copy().items():
                items: Iterable[object]
                label = name
                if type(held) is dict:  # `TIERS = {"gold": Tier()}`
                    label += ITEM_SUFFIX  # `name in TIERS` compares only the keys
                    items = held.values()
                elif type(held) in (list, tuple, set):  # `TIERS = [Tier()]`
                    items = held
                else:  # `GOLD = Tier()`
                    items = [held]
                yield from ((label, each) for each in [*islice(items, _ITEMS_MAX)] if type(each) is cls)


@lru_cache(maxsize=1024)
def is_compared(name: str, machine: type) -> bool:
    """Return whether the user's source compares a constant, or uses it as a key. A copy then gives another result."""
    for module_name, module in [*sys.modules.items()]:
        if not is_users_module(module_name, machine):
            continue
        try:
            source = inspect.getsource(module)
        except OSError, TypeError:  # it has no source file
            continue
        for node in ast.walk(ast.parse(source)) if name.removesuffix(ITEM_SUFFIX) in source else ():
            if any(_refers_to(each, name) for each in _compared_operands(node)):
                return True
    return False


def _compared_operands(node: ast.AST) -> Sequence[ast.expr | None]:
    """Return the operands that a node compares or hashes."""
    match node:
        case ast.Compare(_, _, [ast.Constant()]):  # `GOLD is None` is also false for a copy
            return []
        case ast.Compare(left, _, others):
            return [left, *others]
        case ast.Dict(operands):
            return operands
        case ast.Call(ast.Attribute(table, "index" | "count"), arguments):
            return [table, *arguments]
        case ast.Set(keys) | ast.Call(ast.Attribute(_, "get" | "setdefault" | "add" | "remove" | "discard"), keys):
            return keys[:1] if isinstance(node, ast.Call) else keys
        case ast.MatchValue(operand) | ast.Subscript(_, operand):
            return [operand]
    return []


def _refers_to(node: ast.expr | None, name: str) -> bool:
    match node:
        case ast.Name(found) | ast.Attribute(_, found):
            return found == name
        case ast.Subscript(table):  # `TIERS["gold"]`
            return _refers_to(table, name.removesuffix(ITEM_SUFFIX))
        case ast.Tuple(items) | ast.List(items):
            return any(_refers_to(each, name) for each in items)
    return False
