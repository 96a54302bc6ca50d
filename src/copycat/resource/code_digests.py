"""Computes a digest of the code that each method of a user's state machine may run.

The search follows names: to the user's functions, methods, decorators and constants, but not into libraries. It runs
none of that code. It may miss an edit, or report a harmless edit, so a digest never refuses a start.

A digest comes from the syntax tree without docstrings and annotations, so it depends neither on the layout nor on the
release of Python. If the source is missing, or a deployment has already replaced it, the bytecode stands in for it.

A constant counts by the source of its assignments, because its value may be a process id or a large table. Without
source it does not count. A name that `__renamed__` declares counts as its stored name.
"""

import ast
import linecache
import re
import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from importlib.util import resolve_name
from inspect import getattr_static
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final
from zlib import crc32

from copycat.io.exact.shapes import classes_in
from copycat.raft.machine.tables import PLAIN_TYPES
from copycat.raft.protocol.exact import annotations_and_modules
from copycat.raft.protocol.operations import Method
from copycat.resource.determinism import definitions_in, is_users_module
from copycat.util.renames import declared_renames

_IGNORED_FIELDS: Final = frozenset({"annotation", "returns", "type_params", "kind", "decorator_list"})
_TABLE: Final = re.compile(r"^(\w+)(?::[^=\n]+)? = [\w.]*[\[{(].*(?:\n+[ \t#\]})].*)*", re.MULTILINE)
_TABLE_CHARACTERS_MIN: Final = 20_000

_Renames = frozenset[tuple[str, str]]  # pairs of a present name and a stored name


def code_digest(machine: type, functions: list[Any], attributes: Collection[str]) -> int:
    """Return a digest of some methods, and of all that they reach except for the initial values of `attributes`."""
    return _Search(machine, attributes).digest(functions)


class _Search:
    """Collects the texts of the functions and assignments that some methods reach."""

    def __init__(self, machine: type, attributes: Collection[str]) -> None:
        self._machine = machine
        self._attributes = attributes
        classes = [machine, *classes_in(annotations_and_modules(machine)[0])]
        self._stored = {new: old for each in classes for old, new in declared_renames(each).items() if new}
        self._renames = frozenset(self._stored.items())
        self._texts = set[str]()
        self._names = set[str]()
        self._owners: list[Any] = []  # the classes and modules in which any of the names may be looked up
        self._left: list[tuple[str, Any]] = [("", each) for each in classes]
        self._seen_values: dict[tuple[str, int], object] = {}
        self._seen_variables = set[tuple[int, str]]()

    def digest(self, functions: list[Any]) -> int:
        self._left += [("", each) for each in functions]
        while self._left:
            while self._left:
                self._add_value(*self._left.pop())
            for owner in self._owners:
                for name in self._names.intersection(vars(owner)):
                    if type(owner) is ModuleType:
                        self._add_variable(vars(owner), name)
                    elif self._stored.get(name, name) not in self._attributes or owner not in self._machine.__mro__:
                        self._add_variable(getattr(sys.modules.get(owner.__module__), "__dict__", {}), name, owner)
        return crc32(ascii(sorted(self._texts)).encode())

    def _add_value(self, name: str, value: Any) -> None:
        if (name, id(value)) in self._seen_values:
            return
        self._seen_values[name, id(value)] = value
        machine = self._machine
        if issubclass(type(value), type):
            self._owners += [each for each in value.__mro__ if is_users_module(each.__module__, machine)]
            self._left += _special_methods(value) if name and not issubclass(machine, value) else ()
        elif type(value) is ModuleType:
            self._owners += [value] if is_users_module(value.__name__, machine) else []
        elif type(value) is FunctionType and is_users_module(value.__globals__.get("__name__", ""), machine):
            self._add_text(value.__globals__, *_describe_function(value, self._renames))
            self._left += _enclosed_values(value)
        else:
            self._left += [("", each) for each in _wrapped_functions(value)]

    def _add_text(self, module: dict[str, Any], text: str, names: Collection[str]) -> None:
        self._texts.add(text)
        self._names.update(names)
        for name in names:
            self._add_variable(module, name)

    def _add_variable(self, module: dict[str, Any], name: str, cls: type | None = None) -> None:
        """Add a variable of a module, or of one of its classes, with the statements that assign or import it."""
        variables, key = (module, (id(module), name)) if cls is None else (vars(cls), (id(cls), name))
        if name not in variables or key in self._seen_variables:
            return
        self._seen_variables.add(key)
        self._left.append((name, variables[name]))
        bindings = _bindings(_source(module.get("__file__") or "", module), self._renames)
        for text, names in bindings.assignments.get(name if cls is None else f"{cls.__qualname__}.{name}", ()):
            # A variable such as `app = create_app()` would lead to the whole program.
            self._add_text(module, f"{self._stored.get(name, name)} {text}", names if name.isupper() else ())
        for origin, original in (
            (*bindings.imports.get(name, ()), *bindings.imports.get("*", ())) if cls is None else ()
        ):
            with suppress(ImportError, KeyError):  # the statement has not run
                if is_users_module(absolute := resolve_name(origin, module.get("__package__")), self._machine):
                    self._add_variable(vars(sys.modules[absolute]), name if original == "*" else original)


class _Bindings:
    """The statements of a module that give values to names outside of functions, by qualified name.

    Attributes:
        assignments: The text that stands for each statement, and the names that it uses.
        imports: The module of each `from` statement, and the name in that module.
    """

    def __init__(self, source: str, renames: _Renames) -> None:
        self.assignments: dict[str, list[tuple[str, frozenset[str]]]] = {}
        self.imports: dict[str, list[tuple[str, str]]] = {}
        self._stored = dict(renames)
        with suppress(SyntaxError, ValueError):
            self._add(ast.parse(_TABLE.sub(_shorten_table, source)), "")

    def _add(self, parent: ast.AST, prefix: str) -> None:
        for node in ast.iter_child_nodes(parent):
            match node:
                case ast.Assign(targets, value):
                    self._add_assignment(prefix, targets, value)
                case ast.AnnAssign(target, value=ast.expr() as value) | ast.AugAssign(target, value=value):
                    self._add_assignment(prefix, [target], value)
                case ast.ImportFrom(module, aliases, level):
                    for each in aliases:
                        found = self.imports.setdefault(prefix + (each.asname or each.name), [])
                        found.append(("." * level + (module or ""), each.name))
                case ast.ClassDef(name):
                    self._add(node, f"{prefix}{name}.")
                case ast.If() | ast.Try() | ast.ExceptHandler() | ast.With():
                    self._add(node, prefix)

    def _add_assignment(self, prefix: str, targets: list[ast.expr], value: ast.expr) -> None:
        text, names = _syntax(value, self._stored), _names_in([value])
        for target in targets:
            for each in target.elts if isinstance(target, ast.Tuple) else [target]:
                name = ast.unparse(each).partition("[")[0]
                self.assignments.setdefault(prefix + name, []).append((text, names))


_bindings = lru_cache(maxsize=64)(_Bindings)


def _shorten_table(table: re.Match[str]) -> str:
    """Replace a long literal with a checksum of its text and layout, because parsing it may take seconds."""
    return table[0] if len(table[0]) < _TABLE_CHARACTERS_MIN else f"{table[1]} = {crc32(table[0].encode())}"


def _source(file: str, module: dict[str, Any]) -> str:
    return "".join(linecache.getlines(file, module))


def _names_in(trees: list[Any]) -> frozenset[str]:
    nodes = [node for tree in trees if tree is not None for node in ast.walk(tree)]
    names = [e.id if isinstance(e, ast.Name) else e.attr for e in nodes if isinstance(e, ast.Name | ast.Attribute)]
    return frozenset(name for name in names if not name.endswith("__"))


def _special_methods(cls: type) -> Iterator[tuple[str, Any]]:
    """Yield methods such as `__post_init__`, except for those that Python or a library has generated."""
    for base in cls.__mro__:
        for name, each in vars(base).items():
            is_special = name.endswith("__") and type(each) is FunctionType
            if is_special and each.__code__.co_qualname.endswith(f"{base.__name__}.{name}"):
                yield name, each


def _enclosed_values(function: FunctionType) -> Iterator[tuple[str, Any]]:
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
    """Return a text for a literal in bytecode that is the same in every process."""
    if type(value) in (tuple, frozenset):
        items = [*map(_constant, value)]
        return f"({','.join(items if type(value) is tuple else sorted(items))})"
    return ascii(value) if type(value) in PLAIN_TYPES else ""


@lru_cache(maxsize=4096)
def _describe_function(function: FunctionType, renames: _Renames) -> tuple[str, frozenset[str]]:
    """Return the text that stands for a function, and the names of the globals and attributes that it uses."""
    code = function.__code__
    codes = [*_nested_codes(code)]
    names = frozenset(name for each in codes for name in each.co_names if not name.endswith("__"))
    source = _source(code.co_filename, function.__globals__)
    if code in _compiled_codes(source):
        tree: Any = definitions_in(source)[code.co_firstlineno]
        defaults = _names_in([*tree.args.defaults, *tree.args.kw_defaults])
        return _syntax([tree.args, tree.body], dict(renames)), names | defaults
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


def _syntax(node: Any, stored: Mapping[str, str]) -> str:
    """Like `ast.dump`, but without the empty fields and the empty parts of f-strings, which vary between releases."""
    match node:
        case None | ast.Expr(ast.Constant()):
            return ""
        case list():
            return "".join(_syntax(each, stored) for each in node)
        case ast.JoinedStr(values):
            return "f" + ascii("".join(str(e.value) if type(e) is ast.Constant else _syntax(e, stored) for e in values))
        case ast.Attribute(value, name) | ast.keyword(str(name), value):
            return f"{type(node).__name__}({_syntax(value, stored)},{stored.get(name, name)})"
        case ast.AST():
            fields = ((key, _syntax(each, stored)) for key, each in ast.iter_fields(node) if key not in _IGNORED_FIELDS)
            return f"{type(node).__name__}({','.join(f'{name}={text}' for name, text in fields if text)})"
    return ascii(node)
