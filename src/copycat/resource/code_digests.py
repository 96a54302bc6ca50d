"""Computes a digest of the code that each method of a user's state machine may run.

The search follows names: to the user's functions, methods, decorators and constants, but not into libraries. It runs
none of that code. It may miss an edit, or report a harmless edit, so a digest never refuses a start.

A digest comes from the syntax tree without docstrings and annotations, so it depends neither on the layout nor on the
release of Python. If the source is missing, or a deployment has already replaced it, the bytecode stands in for it.
"""

import ast
import linecache
from collections.abc import Collection, Iterator
from contextlib import suppress
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from inspect import getattr_static
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final
from zlib import crc32

from copycat.io.exact.shapes import classes_in
from copycat.raft.machine.tables import PLAIN_TYPES
from copycat.raft.protocol.exact import annotations_and_modules
from copycat.raft.protocol.operations import Method
from copycat.resource.determinism import definitions_in, is_users_module

_IGNORED_FIELDS: Final = frozenset({"annotation", "returns", "type_params", "kind", "decorator_list"})


def code_digest(machine: type, functions: list[Any], attributes: Collection[str]) -> int:
    """Return a digest of some methods, and of all that they reach except for the initial values of `attributes`."""
    texts = set[str]()
    names = set[str]()
    owners: list[Any] = []  # the classes and modules in which any of `names` may be looked up
    seen: dict[tuple[str, int], object] = {}
    left = [("", each) for each in (*functions, machine, *classes_in(annotations_and_modules(machine)[0]))]
    while left:
        for name, value in left:  # the list grows during the iteration
            if (name, id(value)) in seen:
                continue
            seen[name, id(value)] = value
            if issubclass(type(value), type):
                owners += [each for each in value.__mro__ if is_users_module(each.__module__, machine)]
                left += _special_methods(value) if name and not issubclass(machine, value) else ()
            elif type(value) is ModuleType:
                owners += [value] if is_users_module(value.__name__, machine) else []
            elif type(value) is FunctionType and is_users_module(value.__globals__.get("__name__", ""), machine):
                text, used = _describe_function(value)
                texts.add(text)
                names |= used
                left += _variables(value, used)
            else:
                left += [("", each) for each in _wrapped_functions(value)]
                # A container with a name in lower case is more likely a cache than a table.
                if name and (name.isupper() or type(value) not in (list, dict, set)) and (text := _constant(value)):
                    texts.add(f"{name} {text}")
        left = [
            (name, vars(each)[name])
            for each in owners
            for name in names.intersection(vars(each))
            if (name, id(vars(each)[name])) not in seen and not (name in attributes and each in machine.__mro__)
        ]
    return crc32(ascii(sorted(texts)).encode())


def _special_methods(cls: type) -> Iterator[tuple[str, Any]]:
    """Yield methods such as `__post_init__`, except for those that Python or a library has generated."""
    for base in cls.__mro__:
        for name, each in vars(base).items():
            is_special = name.endswith("__") and type(each) is FunctionType
            if is_special and each.__code__.co_qualname.endswith(f"{base.__name__}.{name}"):
                yield name, each


def _variables(function: FunctionType, names: frozenset[str]) -> Iterator[tuple[str, Any]]:
    yield from ((name, function.__globals__[name]) for name in names if name in function.__globals__)
    yield "defaults", (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable has no value yet
            yield name, cell.cell_contents


def _wrapped_functions(value: Any) -> list[Any]:
    if type(value) in (dict, list, tuple):  # such as a table of handlers
        return [each for each in (value.values() if type(value) is dict else value) if type(each) is FunctionType]
    if type(value) in (staticmethod, classmethod, property):
        return [value.fget, value.fset] if type(value) is property else [value.__func__]
    if issubclass(type(value), Method):
        return [value.function, value.precheck]
    return [getattr_static(value, name, None) for name in ("__wrapped__", "func")]


def _constant(value: Any) -> str:
    """Return a text that is the same in every process, or "" for an object whose text may not be."""
    cls = type(value)
    if cls in (dict, list, tuple, set, frozenset):
        items = [*map(_constant, value.items() if cls is dict else value)]
        return f"({','.join(sorted(items) if cls in (dict, set, frozenset) else items)})"
    if issubclass(cls, Enum):
        return _constant(value._value_)
    return ascii(value) if cls in PLAIN_TYPES or cls in (Decimal, date, timedelta) else ""


@lru_cache(maxsize=4096)
def _describe_function(function: FunctionType) -> tuple[str, frozenset[str]]:
    """Return the text that stands for a function, and the names of the globals and attributes that it uses."""
    code = function.__code__
    codes = [*_nested_codes(code)]
    names = frozenset(name for each in codes for name in each.co_names if not name.endswith("__"))
    source = "".join(linecache.getlines(code.co_filename, function.__globals__))
    if code in _compiled_codes(source):
        tree: Any = definitions_in(source)[code.co_firstlineno]
        return _syntax([tree.args, tree.body]), names
    return ascii([(each.co_code, each.co_names, _constant(each.co_consts)) for each in codes]), names


@lru_cache(maxsize=8)
def _compiled_codes(source: str) -> frozenset[CodeType]:
    with suppress(SyntaxError, ValueError):
        return frozenset(_nested_codes(compile(source, "<source>", "exec", dont_inherit=True)))
    return frozenset()


def _nested_codes(code: CodeType) -> Iterator[CodeType]:
    yield code
    for each in code.co_consts:
        if type(each) is CodeType:
            yield from _nested_codes(each)


def _syntax(node: Any) -> str:
    """Like `ast.dump`, but without the empty fields and the empty parts of f-strings, which vary between releases."""
    match node:
        case None | ast.Expr(ast.Constant()):
            return ""
        case list():
            return "".join(map(_syntax, node))
        case ast.JoinedStr(values):
            return "f" + ascii("".join(str(e.value) if type(e) is ast.Constant else _syntax(e) for e in values))
        case ast.AST():
            fields = ((name, _syntax(each)) for name, each in ast.iter_fields(node) if name not in _IGNORED_FIELDS)
            return f"{type(node).__name__}({','.join(f'{name}={text}' for name, text in fields if text)})"
    return ascii(node)
