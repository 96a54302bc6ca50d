"""Searches the source of a user's state machine for lines that break the rules of replication.

The search starts at the commands and hooks, and follows the user's own methods, functions and record classes. It runs
none of them. It can miss a cause, or suspect a harmless line, so its findings are only ever warnings.
"""

import ast
import builtins
import inspect
import linecache
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from types import BuiltinFunctionType, ClassMethodDescriptorType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple

from copycat.io.exact.shapes import classes_in
from copycat.raft.machine.tables import state_annotations
from copycat.raft.protocol.exact import annotations_and_modules
from copycat.raft.protocol.operations import Query, operation_methods
from copycat.raft.protocol.state_machine import StateMachine, StatePart

SORT_ADVICE: Final = "write sorted(...)"
_IGNORE_COMMENT: Final = "# copycat: ignore"

_ADVICE_BY_FUNCTION: Final = {
    r"time\.(time|monotonic)(_ns)?|date(time)?\.(now|utcnow|today)|django\.utils\.timezone\.now": (
        "read the time from self.executor.time, or the date from self.commit.time"
    ),
    r"uuid\.uuid[1467]|secrets\.(token_|rand).*|(System)?Random\.\w+|(posix|nt)\.urandom": (
        "pass the value as an argument, or number things with self.executor.index"
    ),
    r"_?io\.open|os\.getenv|(posix|nt)\.getpid|_socket\.gethostname|builtins\.hash": "pass the value as an argument",
    r"sys\.exit": "raise an error instead",
}
_HOOKS: Final = ("__init__", "configure", "register", "expire", "close", "upgrade", "restored_from_backup")
_MUTATOR: Final = re.compile(r"add|clear|discard|insert|remove|setdefault|sort|update|(append|extend|pop)(left|item)?")
_ORDER_INSENSITIVE: Final = frozenset({"sorted", "set", "frozenset", "len", "any", "all", "max", "min", "sum"})
_UNORDERED_SET: Final = re.compile(r"(<class '|typing\.)?(frozen)?set\b(?!\[(int|bool)\])", re.IGNORECASE)

AttributeClasses = tuple[tuple[str, type], ...]
"""The name of each attribute that has no annotation, and the class of its value."""


class Suspect(NamedTuple):
    """A line that may make members differ. `finding` reads like "shop.py:12 calls uuid4()"."""

    finding: str
    advice: str


@lru_cache(maxsize=1024)
def find_suspects(machine: Any, initial: AttributeClasses = ()) -> tuple[Suspect, ...]:
    """Return the lines of a state machine class that may not do the same on every member and in every replay."""
    found: dict[Suspect, None] = {}
    with suppress(Exception):  # advice must never keep a member from starting
        for each in _Search(machine, initial).run():
            found[each] = None
    return tuple(found)


class _Source:
    """The syntax tree of a function or class, which is empty if there is no source, and the names that it can see."""

    def __init__(self, code: Any) -> None:
        if type(code) is FunctionType:
            names, self._file = code.__globals__, code.__code__.co_filename
            key, local = code.__code__.co_firstlineno, (*code.__code__.co_varnames, *code.__code__.co_cellvars)
        else:
            names = getattr(sys.modules.get(code.__module__), "__dict__", {})
            self._file, key, local = names.get("__file__") or "", code.__name__, ()
        self._lines = linecache.getlines(self._file, names)
        self.tree: Any = _definitions("".join(self._lines)).get(key, ast.Module([], []))
        self._names = {**vars(builtins), **names, **dict.fromkeys(local)}
        for node in ast.walk(self.tree):
            if isinstance(node, ast.Import):
                self._names |= {each.asname or each.name: sys.modules.get(each.name) for each in node.names}
            elif isinstance(node, ast.ImportFrom) and (module := sys.modules.get(node.module or "")):
                self._names |= {each.asname or each.name: vars(module).get(each.name) for each in node.names}

    def resolve(self, node: ast.AST) -> Any:
        """Return the object that a dotted name stands for, or None. Lazy objects, such as settings, stay untouched."""
        if not isinstance(node, ast.Attribute):
            return self._names.get(node.id) if isinstance(node, ast.Name) else None
        owner = self.resolve(node.value)
        return inspect.getattr_static(owner, node.attr, None) if issubclass(type(owner), ModuleType | type) else None

    def suspect(self, node: ast.expr, what: str, advice: str) -> Iterator[Suspect]:
        if _IGNORE_COMMENT not in self._lines[node.lineno - 1]:
            yield Suspect(f"{Path(self._file).name}:{node.lineno} {what}", advice)


class _Search:
    """One search through the code that a state machine class can reach."""

    def __init__(self, machine: Any, initial: AttributeClasses) -> None:
        self._machine = machine
        self._state = {f"self.{name}": hint for name, hint in (dict(initial) | state_annotations(machine)).items()}
        classes = [machine, *classes_in(annotations_and_modules(machine)[0])]
        self._classes = [base for each in classes for base in each.__mro__ if self._is_users(base)]
        self._visited = set[Any]()

    def run(self) -> Iterator[Suspect]:
        for method in operation_methods(self._machine):
            if method.kind is Query and self._is_users(method.function):
                yield from self._changes_in_query(inspect.unwrap(method.function))
            else:
                yield from self._in_function(method.function)
                yield from self._in_function(method.precheck)
        for name in _HOOKS:
            yield from self._in_function(getattr(self._machine, name))

    def _is_users(self, code: Any) -> bool:
        package = str(code.__module__).partition(".")[0]
        file = getattr(sys.modules.get(code.__module__), "__file__", None) or ""
        is_library = package == "copycat" or package in sys.stdlib_module_names or "-packages" in file
        return code is not StateMachine and (package == self._machine.__module__.partition(".")[0] or not is_library)

    def _in_function(self, function: Any) -> Iterator[Suspect]:
        if type(function) in (MethodType, staticmethod, classmethod, property):
            function = function.fget if type(function) is property else function.__func__
        function = inspect.unwrap(function) if type(function) is FunctionType else None
        if type(function) is FunctionType and function not in self._visited and self._is_users(function):
            self._visited.add(function)
            source = _Source(function)
            for statement in [source.tree] if isinstance(source.tree, ast.Lambda) else source.tree.body:
                yield from self._in_code(source, statement)
            yield from self._set_iterations(source)

    def _in_code(self, source: _Source, code: ast.AST) -> Iterator[Suspect]:
        for node in ast.walk(code):
            if isinstance(node, ast.Call) and issubclass(type(cls := source.resolve(node.func)), type):
                yield from self._in_constructor(cls, node)
            elif isinstance(node, ast.Name | ast.Attribute):
                target = source.resolve(node)
                if advice := _advice_for(target):
                    yield from source.suspect(node, f"calls {ast.unparse(node)}()", advice)
                elif target is None and isinstance(node, ast.Attribute):  # the object's class is unknown: try them all
                    for each in self._classes:
                        yield from self._in_function(vars(each).get(node.attr))
                else:
                    yield from self._in_function(target)

    def _in_constructor(self, cls: type, call: ast.Call) -> Iterator[Suspect]:
        """Search a class's hooks, and the defaults of the fields that `call` omits."""
        given = frozenset(each.arg for each in call.keywords)
        if not self._is_users(cls) or (cls, given, len(call.args)) in self._visited:
            return
        self._visited.add((cls, given, len(call.args)))
        for name in ("__init__", "__post_init__", "__attrs_post_init__", "model_post_init"):
            yield from self._in_function(getattr(cls, name, None))
        if None in given or any(isinstance(each, ast.Starred) for each in call.args):
            return
        sources = [_Source(base) for base in reversed(cls.__mro__) if self._is_users(base)]
        fields = {
            ast.unparse(each.target): (source, each.value)
            for source in sources
            for each in source.tree.body
            if isinstance(each, ast.AnnAssign) and "ClassVar" not in ast.unparse(each.annotation)
        }
        for name, (source, default) in [*fields.items()][len(call.args) :]:
            if name not in given and default is not None:
                yield from self._in_code(source, default)

    def _set_iterations(self, source: _Source) -> Iterator[Suspect]:
        nodes = sorted(ast.walk(source.tree), key=lambda node: getattr(getattr(node, "iter", node), "lineno", 0))
        hints = {n.arg: ast.unparse(n.annotation) for n in nodes if isinstance(n, ast.arg) and n.annotation}
        sets = {name for name, hint in (self._state | hints).items() if _UNORDERED_SET.match(str(hint))}
        harmless = set[ast.AST]()
        for node in nodes:
            match node:
                case ast.Call(ast.Name(name), [argument]) if name in _ORDER_INSENSITIVE:
                    harmless.update([argument, *getattr(argument, "generators", ())])
                case ast.SetComp():
                    harmless.update(node.generators)
                case (
                    ast.For(iter=over)
                    | ast.comprehension(iter=over)
                    | ast.List([ast.Starred(over), *_])
                    | ast.Call(ast.Name("list" | "tuple" | "iter" | "enumerate") | ast.Attribute(_, "join"), [over])
                    | ast.Call(ast.Attribute(over, "pop"), [])
                ) if node not in harmless and _is_set(over, sets):
                    what = f"goes over {ast.unparse(over)}, whose order differs between processes"
                    yield from source.suspect(over, what, SORT_ADVICE)

    def _changes_in_query(self, function: Any) -> Iterator[Suspect]:
        source = _Source(function)
        for node in ast.walk(source.tree):
            match node:
                case ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
                    changed: ast.expr = node
                case ast.Call(ast.Attribute(owner, name)) if _MUTATOR.fullmatch(name):
                    changed = owner
                case _:
                    continue
            root = re.match(r"self\.\w+(?![^(]*\()\b", ast.unparse(changed))  # a call may have returned a copy
            hint = self._state.get(root[0]) if root else None
            if root and hint and not (isinstance(hint, type) and issubclass(hint, StatePart)):
                yield from source.suspect(changed, f"changes {root[0]} in a query", "make it a @command")


@lru_cache(maxsize=8)
def _definitions(text: str) -> dict[int | str, ast.AST]:
    """Return a module's functions by first line, and its classes by name. `inspect` would parse it for each class."""
    found: dict[int | str, ast.AST] = {}
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.ClassDef):
            found.setdefault(node.name, node)
        elif isinstance(node, ast.FunctionDef | ast.Lambda):
            found.setdefault([*getattr(node, "decorator_list", ()), node][0].lineno, node)
    return found


def _is_set(node: ast.expr, names: set[str]) -> bool:
    match node:
        case ast.Set() | ast.SetComp() | ast.Call(ast.Name("set" | "frozenset"), [_]):
            return True
        case ast.BinOp(left):
            return _is_set(left, names)
    return ast.unparse(node) in names


def _advice_for(function: Any) -> str | None:
    """Return what to write instead of a call to `function`, or None if the call is not known to be harmful."""
    if type(function) not in (FunctionType, BuiltinFunctionType, MethodType, ClassMethodDescriptorType):
        return None
    name = function.__qualname__
    name = name if "." in name else f"{function.__module__}.{name}"
    return next((advice for pattern, advice in _ADVICE_BY_FUNCTION.items() if re.fullmatch(pattern, name)), None)
