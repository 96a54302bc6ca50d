"""Tells from the source whether an unpicklable collection in a record holds data, or may be a cache.

A restore leaves such a collection None or empty, and its value does not show whether that matters:

    if self._queue is None:                          if self._sorted is None:
        self._queue = SortedList(key=lambda ...)         self._sorted = SortedList(self.lines, key=lambda ...)
    self._queue.add(job)                             return self._sorted[0]

The left program loses its jobs, so its snapshots must fail. The right program must keep its snapshots, as in release
0.13. A collection counts as data only if some code adds to it after its first use, and no code builds it from the other
attributes of its record. In all other cases, and without source, the member only reports the collection.

A restore also resets a lambda that a command has assigned to a record. That loses nothing if the program assigns the
attribute again before each read. The same holds for a collection that the program clears or replaces before each use.
"""

import ast
import inspect
import re
import sys
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import chain, pairwise, takewhile
from typing import Final

from copycat.io.exact.objects import record_class
from copycat.util.users_code import is_users_module

_ADDING_CALL: Final = re.compile(r"(add|append|extend|insert|insort|put|push|heappush|update)\w*")


@lru_cache(maxsize=1024)
def holds_data(record: type, name: str, machine: type) -> bool:
    """Return whether the modules of a record class and a state machine show that the attribute `name` holds data."""
    functions = _functions_in(_parse_modules(record, machine))
    # A restore repeats the hooks, so their writes are never lost. A command may also call a helper with parameters.
    hooks = {hook.__name__ for hook in record_class(record)._hook_methods if hook.__code__.co_argcount == 1}
    functions = [function for function in functions if function.name not in (*hooks, "model_post_init")]
    names = _spellings_of(name)
    # A function that returns the collection, such as a property, is another name for it.
    names |= {function.name for function in functions if _Uses(function, names).returns_collection()}
    lookups = {function.name for function in functions if _Uses(function, names).returns_entry()}
    uses = [_Uses(function, names, lookups) for function in functions]
    writes = {node for use in uses for node in use.find_writes(uses)}

    creations: list[list[ast.stmt]] = [[node] for use in uses for node in use.find_assignments()]
    repeated = set[ast.AST]()  # the code that runs again after a restore
    for block in chain.from_iterable(use.find_first_uses() for use in uses):
        nodes = {*_nodes_in([*block, *_called_by(block, functions)])}
        if not writes.isdisjoint(nodes):
            repeated |= nodes
            creations.append(block)
    # The first use after a restore repeats its own writes, so only other writes can be lost.
    if writes <= repeated:
        return False
    # A collection that is built from the record's other attributes is an index, which its first use builds again.
    if any(_reads_owner(block, _called_by(block, functions), names) for block in creations):
        return False
    # A scratch collection carries nothing from one call to the next.
    return not is_assigned_before_each_use(record, name, machine)


@lru_cache(maxsize=1024)
def is_assigned_before_each_use(record: type, name: str, machine: type) -> bool:
    """Return whether the user's code always assigns a record's attribute `name` before it reads that attribute.

    A call of the attribute's `clear()` counts as an assignment. Only the modules of `record` and `machine` are
    searched. If they never read the attribute, the result is False.
    """
    modules = _parse_modules(record, machine)
    functions = _functions_in(modules)
    names = _spellings_of(name)
    # Methods of several classes may have one name, which counts only if all of them assign the attribute.
    setters = {each.name for each in functions}
    setters -= {each.name for each in functions if not _always_assigns(each.body, "self", names, ())}
    harmless_reads = set(_expressions_that_ignore_contents(modules, names))
    harmless_calls = {each.func for each in harmless_reads if isinstance(each, ast.Call)}

    def follows_assignment(read: ast.Attribute, visited: set[str]) -> bool:
        function = next((each for each in functions if read in ast.walk(each)), None)
        if function is None:
            return False
        owner = ast.unparse(read.value)
        aliases = names | {read.attr}  # `read` may be a property that returns the attribute
        # An earlier `return` does not matter here, because it also skips the read.
        if any(_always_assigns([each], owner, aliases, setters) for each in _statements_before(read, function)):
            return True
        # Otherwise, each caller of this method must have assigned the attribute.
        may_ask_callers = owner == "self" and function.name not in visited
        # If the method only returns the attribute, a caller may instead clear or discard the result.
        results = [each.value for each in ast.walk(function) if isinstance(each, ast.Return)]
        exempt = harmless_reads | harmless_calls if read.attr in names and read in results else ()
        return may_ask_callers and are_all_prepared({function.name}, visited | {function.name}, exempt)

    def are_all_prepared(attributes: set[str], visited: set[str], exempt: Container[ast.expr]) -> bool:
        reads = []
        for node in _nodes_in(modules):
            match node:
                case ast.Attribute(_, attribute, ast.Load()) if attribute in attributes:
                    reads.append(node)
                case ast.Call(_, arguments) if any(getattr(each, "value", None) in attributes for each in arguments):
                    return False  # such as `getattr(self, "rule")`
        return bool(reads) and all(each in exempt or follows_assignment(each, visited) for each in reads)

    return are_all_prepared(names, set(), harmless_reads)


def _expressions_that_ignore_contents(modules: list[ast.Module], names: set[str]) -> Iterator[ast.expr]:
    """Yield the expressions that may refer to a collection, but do not read its items.

    For example, this yields `self.table` for each of these lines:

        self.table.clear()
        table = self.table; table.clear()
        if self.table is None: self.table = {}

    It also yields each expression whose result is unused, such as the statement `self.get_table()`.

    Args:
        names: The name of the collection's attribute, with and without Python's mangling of private names.
    """
    for node in _nodes_in(modules):
        match node:
            case ast.Call(ast.Attribute(value, "clear")) | ast.Expr(value):
                yield value
            case ast.If(ast.Compare(ast.Attribute(owner) as value, [ast.Is()], [ast.Constant(None)]), block):
                if _always_assigns(block, ast.unparse(owner), names, ()):
                    yield value
        body = getattr(node, "body", None)
        for statement, following in pairwise(body if isinstance(body, list) else []):
            match statement:
                case ast.Assign([ast.Name(variable)], value) if ast.unparse(following) == f"{variable}.clear()":
                    yield value


def _statements_before(read: ast.AST, function: ast.FunctionDef) -> Iterator[ast.stmt]:
    """Yield the statements of `function` that always run before the expression `read` is evaluated."""
    for node in ast.walk(function):
        for block in (getattr(node, "body", None), getattr(node, "orelse", None)):
            if isinstance(block, list) and read in _nodes_in(block):
                yield from takewhile(lambda each: read not in ast.walk(each), block)


def _always_assigns(block: list[ast.stmt], owner: str, names: set[str], setters: Container[str]) -> bool:
    """Return whether a list of statements assigns an attribute, whichever branches it takes.

    Args:
        owner: The source text of the object that has the attribute, such as "self".
        names: The name of the attribute, with and without Python's mangling of private names.
        setters: The names of the methods that always assign the attribute. A call of one counts as an assignment.
    """
    for statement in block:
        match statement:
            case ast.Assign([ast.Attribute(target, name)]) | ast.AnnAssign(ast.Attribute(target, name)):
                assigns = name in names and ast.unparse(target) == owner
            case ast.Expr(ast.Call(ast.Attribute(ast.Attribute(target, name), "clear"), [], [])) if name in names:
                assigns = ast.unparse(target) == owner
            case ast.Expr(ast.Call(ast.Attribute(target, name))):
                assigns = name in setters and ast.unparse(target) == owner
            case ast.If(_, first, second):
                assigns = all(_always_assigns(each, owner, names, setters) for each in (first, second))
            case _:
                assigns = isinstance(statement, ast.Raise)
        if assigns:
            return True
        if any(isinstance(each, ast.Return) for each in ast.walk(statement)):
            break
    return False


class _Uses:
    """The uses of the collection in one function.

    Args:
        names: The name of the attribute, and the names of the methods that return it.
        lookups: The names of the methods that return one of its entries.
    """

    def __init__(self, function: ast.FunctionDef, names: set[str], lookups: Container[str] = ()) -> None:
        self._function_name = function.name
        self._lookups = lookups
        self._nodes = [*ast.walk(function)]
        self._names = names
        self._variables = set[str]()  # as in `queue = self._queue`
        for node in self._nodes:
            if isinstance(node, ast.Assign) and any(map(self._is_collection, [node.value, *node.targets])):
                self._variables.update(each.id for each in node.targets if isinstance(each, ast.Name))

    def returns_collection(self) -> bool:
        return any(isinstance(each, ast.Return) and self._is_collection(each.value) for each in self._nodes)

    def returns_entry(self) -> bool:
        results = [each for each in self._nodes if isinstance(each, ast.Return)]
        return any(map(self._is_lookup, _nodes_in(results)))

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

    def find_writes(self, all_functions: list["_Uses"]) -> Iterator[ast.AST]:
        """Yield the nodes that replace the collection or add to it, unless they only memoize a result."""
        yield from self.find_assignments()
        for node in self._nodes:
            changed: list[ast.expr] = []
            match node:
                case ast.AugAssign(target) | ast.Call(ast.Name("next"), [target, *_]):
                    changed = [target]
                case ast.Expr(ast.Call(ast.Attribute(table, "put" | "setdefault"), [_, value])):
                    changed = [] if self._memoizes(table, value, all_functions) else [table]
                case ast.Expr(ast.Call(ast.Attribute(_, name) | ast.Name(name) as function, arguments)):
                    is_function = name.startswith(("heap", "insort"))  # `heappush(self._queue, job)`
                    if _ADDING_CALL.fullmatch(name):
                        changed = arguments[:1] if is_function else [function]
                case ast.Assign(targets, value):
                    entries = [each for each in targets if isinstance(each, ast.Subscript)]
                    changed = [each for each in entries if not self._memoizes(each, value, all_functions)]
            if any(map(self._is_collection, _nodes_in(changed))):
                yield node

    def _memoizes(self, target: ast.expr, value: ast.expr, all_functions: list["_Uses"]) -> bool:
        """Return whether writing `value` to the collection in `target` only caches a result that can be computed again.

        That is assumed if this function, or each of its callers, first looks up an entry of the collection, and the
        new value is not computed from that entry.
        """
        if not any(map(self._is_collection, ast.walk(target))) or self._depends_on_entry(value):
            return False
        if self._follows_lookup(value):
            return True
        calls = [(caller, call) for caller in all_functions for call in caller._find_calls(self._function_name)]
        for caller, call in calls:
            arguments = call.args + [each.value for each in call.keywords]
            if not caller._follows_lookup(call) or any(map(caller._depends_on_entry, arguments)):
                return False
        return bool(calls)

    def _find_calls(self, method: str) -> Iterator[ast.Call]:
        for node in self._nodes:
            match node:
                case ast.Call(ast.Attribute(_, name)) if name == method:
                    yield node

    def _follows_lookup(self, store: ast.expr) -> bool:
        reads = []
        tests = []
        for node in self._nodes:
            match node:
                case ast.expr() if self._is_lookup(node):
                    reads.append(node.lineno)
                case ast.Compare(_, [ast.In() | ast.NotIn()], [table]) if self._is_collection(table):
                    tests.append(node.lineno)
        return bool(reads) and min(reads + tests) <= store.lineno

    def _is_lookup(self, node: ast.AST) -> bool:
        match node:
            case ast.Subscript(table, _, ast.Load()) | ast.Attribute(table, "get") if self._is_collection(table):
                return True
            case ast.Call(ast.Attribute(_, name)):
                return name in self._lookups
        return False

    def _depends_on_entry(self, value: ast.expr) -> bool:
        """Return whether the expression `value` uses an entry of the collection, directly or through a variable.

        For example, `count + 1` does so after `count = votes.get(key, 0)`.
        """
        variables = set[str]()  # those whose latest assignment has used an entry

        def uses_entry(node: ast.AST) -> bool:
            match node:
                case ast.Name(name) if name in variables:
                    return True
                case ast.Call(ast.Attribute(_, name)) if name == self._function_name:
                    return False  # a recursive function computes one result from others
            is_entry = self._is_collection(node) or self._is_lookup(node)
            return is_entry or any(map(uses_entry, ast.iter_child_nodes(node)))

        assignments = [each for each in self._nodes if isinstance(each, ast.Assign) and each.lineno < value.lineno]
        for assignment in sorted(assignments, key=lambda each: each.lineno):
            assigned = {each.id for each in assignment.targets if isinstance(each, ast.Name)}
            may_compute = isinstance(assignment.value, ast.BoolOp | ast.IfExp)  # `memo.get(key) or compute(key)`
            if uses_entry(assignment.value) and not may_compute:
                variables |= assigned
            else:
                variables -= assigned
        return uses_entry(value)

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


def _parse_modules(record: type, machine: type) -> list[ast.Module]:
    trees = []
    for module in {each.__module__ for each in (*record.__mro__, *machine.__mro__)}:
        if is_users_module(module, machine):
            with suppress(KeyError, OSError, TypeError, SyntaxError):  # it has no source, or the file was replaced
                trees.append(ast.parse(inspect.getsource(sys.modules[module])))
    return trees


def _functions_in(modules: list[ast.Module]) -> list[ast.FunctionDef]:
    return [each for each in _nodes_in(modules) if isinstance(each, ast.FunctionDef)]


def _spellings_of(name: str) -> set[str]:
    return {name, re.sub(r"^_[A-Z]\w*?(?=__)", "", name)}  # `self.__queue` is stored as `_Room__queue`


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
