"""Tells from the source whether an unpicklable collection in a record holds data, or may be a cache.

A restore leaves such a collection None or empty, and its value does not show whether that matters:

    if self._queue is None:                          if self._sorted is None:
        self._queue = SortedList(key=lambda ...)         self._sorted = SortedList(self.lines, key=lambda ...)
    self._queue.add(job)                             return self._sorted[0]

The left program loses its jobs, so its snapshots must fail. The right program must keep its snapshots, as in release
0.13. A collection counts as data only if some code adds to it after its first use, and no code builds it from the other
attributes of its record. In all other cases, and without source, the member only reports the collection.
"""

import ast
import inspect
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import chain
from typing import Final

from copycat.io.exact.objects import record_class
from copycat.util.users_code import is_users_module

_ADDING_CALL: Final = re.compile(r"(add|append|extend|insert|insort|put|push|heappush|update)\w*")


@lru_cache(maxsize=1024)
def holds_data(record: type, name: str, machine: type) -> bool:
    """Return whether the modules of a record class and a state machine show that the attribute `name` holds data."""
    functions: list[ast.FunctionDef] = []
    for module in {each.__module__ for each in (*record.__mro__, *machine.__mro__)}:
        if is_users_module(module, machine):
            with suppress(KeyError, OSError, TypeError, SyntaxError):  # it has no source, or the file was replaced
                tree = ast.parse(inspect.getsource(sys.modules[module]))
                functions += [each for each in ast.walk(tree) if isinstance(each, ast.FunctionDef)]
    # A restore repeats the hooks, so their writes are never lost. A command may also call a helper with parameters.
    hooks = {each.__name__ for each in record_class(record)._hook_methods if each.__code__.co_argcount == 1}
    functions = [each for each in functions if each.name not in (*hooks, "model_post_init")]
    names = {name, re.sub(r"^_[A-Z]\w*?(?=__)", "", name)}  # `self.__queue` is stored as `_Room__queue`
    names |= {each.name for each in functions if _Uses(each, names).returns_collection()}  # such as a property
    uses = [_Uses(each, names) for each in functions]
    writes = {node for each in uses for node in each.find_writes()}

    creations: list[list[ast.stmt]] = [[node] for each in uses for node in each.find_assignments()]
    repeated = set[ast.AST]()  # the code that runs again after a restore
    for block in chain.from_iterable(each.find_first_uses() for each in uses):
        nodes = {*_nodes_in([*block, *_called_by(block, functions)])}
        if not writes.isdisjoint(nodes):
            repeated |= nodes
            creations.append(block)
    is_built_from_record = any(_reads_owner(each, _called_by(each, functions), names) for each in creations)
    return bool(writes - repeated) and not is_built_from_record


class _Uses:
    """The uses of the collection in one function.

    Args:
        names: The name of the attribute, and the names of the methods that return it.
    """

    def __init__(self, function: ast.FunctionDef, names: set[str]) -> None:
        self._nodes = [*ast.walk(function)]
        self._names = names
        self._variables = set[str]()  # as in `queue = self._queue`
        for node in self._nodes:
            if isinstance(node, ast.Assign) and any(map(self._is_collection, [node.value, *node.targets])):
                self._variables.update(each.id for each in node.targets if isinstance(each, ast.Name))

    def returns_collection(self) -> bool:
        return any(isinstance(each, ast.Return) and self._is_collection(each.value) for each in self._nodes)

    def find_assignments(self) -> Iterator[ast.stmt]:
        """Yield the statements that replace or fill the collection, except for resets such as `self._queue = None`."""
        for node in self._nodes:
            match node:
                case ast.Assign(value=ast.expr() as value) | ast.AnnAssign(value=ast.expr() as value):
                    assigned = {each.attr for each in _targets_of(node) if isinstance(each, ast.Attribute)}
                    if assigned & self._names and ast.unparse(value) not in ("None", "{}", "[]", "()"):
                        yield node
                case ast.Expr(ast.Call(ast.Attribute(target, "update" | "extend"))) if self._is_collection(target):
                    yield node

    def find_writes(self) -> Iterator[ast.AST]:
        """Yield the nodes that replace the collection or add to it, unless they only memoize a result."""
        yield from self.find_assignments()
        for node in self._nodes:
            changed: list[ast.expr] = []
            match node:
                case ast.AugAssign(target) | ast.Call(ast.Name("next"), [target, *_]):
                    changed = [target]
                case ast.Expr(ast.Call(ast.Attribute(table, "put" | "setdefault"), [_, value])):
                    changed = [] if self._memoizes(value) else [table]
                case ast.Expr(ast.Call(ast.Attribute(_, name) | ast.Name(name) as function, arguments)):
                    is_function = name.startswith(("heap", "insort"))  # `heappush(self._queue, job)`
                    if _ADDING_CALL.fullmatch(name):
                        changed = arguments[:1] if is_function else [function]
                case ast.Assign(targets, value) if not self._memoizes(value):
                    changed = [each for each in targets if isinstance(each, ast.Subscript)]
            if any(map(self._is_collection, _nodes_in(changed))):
                yield node

    def _memoizes(self, value: ast.expr) -> bool:
        """Return whether `table[key] = value` only caches a result, because the function looks in `table` first."""
        reads = []
        tests = []
        for node in self._nodes:
            match node:
                case ast.Subscript(table, _, ast.Load()) | ast.Attribute(table, "get") if self._is_collection(table):
                    reads.append(node.lineno)
                case ast.Compare(_, [ast.In() | ast.NotIn()], [table]) if self._is_collection(table):
                    tests.append(node.lineno)
        is_update = any(map(self._is_collection, ast.walk(value)))  # `votes[key] = votes.get(key, 0) + 1`
        return bool(reads) and min(reads + tests) <= value.lineno and not is_update

    def find_first_uses(self) -> Iterator[list[ast.stmt]]:
        """Yield the blocks that run if the collection is absent, None or empty."""
        for node in self._nodes:
            body = getattr(node, "body", None)
            statements = body if isinstance(body, list) else []
            for place, statement in enumerate(statements):
                match statement:
                    case ast.If(test, block, _) if self._tests_presence(test, expected=False):
                        yield block
                    case ast.If(test, [*_, last], block) if self._tests_presence(test, expected=True):
                        yield block + statements[place + 1 :] if isinstance(last, ast.Return) else block
                    case ast.Try(block, handlers) if any(map(self._is_collection, _nodes_in(block))):
                        yield from (each.body for each in handlers)
                    case ast.Assign(_, ast.BoolOp() | ast.IfExp()):  # `self._queue = self._queue or ...`
                        yield [statement]

    def _tests_presence(self, test: ast.expr, *, expected: bool) -> bool:
        match test:
            case ast.UnaryOp(ast.Not(), inner) | ast.Compare(inner, [ast.Is() | ast.Eq()]):
                return self._tests_presence(inner, expected=not expected)
            case ast.Compare(inner, [ast.IsNot() | ast.NotEq()]):
                return self._tests_presence(inner, expected=expected)
            case ast.BoolOp(_, operands):
                return any(self._tests_presence(each, expected=expected) for each in operands)
        return expected and self._is_collection(test)

    def _is_collection(self, node: ast.AST | None) -> bool:
        match node:
            case ast.Attribute(_, name) | ast.Call(ast.Attribute(_, name)):
                return name in self._names
            case ast.Call(ast.Name("getattr" | "hasattr"), [_, ast.Constant(str(name)), *_]):
                return name in self._names
            case ast.NamedExpr(_, value):
                return self._is_collection(value)
        return isinstance(node, ast.Name) and node.id in self._variables


def _called_by(block: list[ast.stmt], functions: list[ast.FunctionDef]) -> list[ast.FunctionDef]:
    called = {ast.unparse(each.func) for each in _nodes_in(block) if isinstance(each, ast.Call)}
    return [each for each in functions if each.name in called or f"self.{each.name}" in called]


def _reads_owner(block: list[ast.stmt], helpers: list[ast.FunctionDef], names: set[str]) -> bool:
    """Return whether the code that creates the collection may take its items from `self`, or from the record."""
    nodes = {*_nodes_in([*block, *helpers])}
    owners = {"self"}
    without_items: list[ast.AST] = []
    for node in nodes:
        match node:
            case ast.Attribute(owner, name) if name in names or any(each.name == name for each in helpers):
                owners.add(ast.unparse(owner))
                without_items.append(node)
            case ast.Lambda() | ast.keyword("key" | "maxlen" | "maxsize"):
                without_items.append(node)
    nodes.difference_update(_nodes_in(without_items))
    return any(isinstance(each, ast.Name) and each.id in owners for each in nodes)


def _targets_of(node: ast.Assign | ast.AnnAssign) -> list[ast.expr]:
    return node.targets if isinstance(node, ast.Assign) else [node.target]


def _nodes_in(trees: Iterable[ast.AST]) -> Iterator[ast.AST]:
    for tree in trees:
        yield from ast.walk(tree)
