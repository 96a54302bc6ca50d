"""Searches the source of a user's state machine for lines that break the rules of replication.

The search starts at the commands and hooks, and follows the user's own methods, functions and record classes. It runs
none of them. It can miss a mistake, or suspect a harmless line, so most findings only warn. These are *certain*, unless
the search has guessed the class of an object on its way to them:

- a clock or a random value that is returned, assigned to `self`, or the default of a field;
- a change of a global, or of a class attribute that is no ClassVar;
- an augmented assignment to the state in a query;
- an iterator in a class that commands instantiate.

One kind of edit is refused, too: a new field whose default reads the clock or a random number.
"""

import ast
import builtins
import inspect
import linecache
import logging
import re
import sys
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager, suppress
from enum import IntEnum
from functools import lru_cache, partial
from gc import get_referents
from io import IOBase
from itertools import chain
from pathlib import Path
from types import (
    BuiltinFunctionType,
    ClassMethodDescriptorType,
    FunctionType,
    MethodType,
    MethodWrapperType,
    ModuleType,
)
from typing import Any, Final, NamedTuple

from copycat.errors import CopycatError, SnapshotError
from copycat.io.exact.objects import _assigned_names, _methods_called_from
from copycat.io.exact.shapes import classes_in
from copycat.io.exact.writer import describe_unsupported
from copycat.io.records import default_factory_of, field_names, is_pydantic_class, is_record
from copycat.raft.machine.class_values import (
    CONTAINERS,
    has_mutable_object,
    is_mutable_object,
    own_value_advice,
    shared_values,
)
from copycat.raft.machine.tables import state_annotations
from copycat.raft.protocol.defaults import is_constant
from copycat.raft.protocol.exact import annotations_and_modules
from copycat.raft.protocol.methods import Method, operation_methods
from copycat.raft.protocol.operations import Query
from copycat.raft.protocol.state_machine import INJECTED_ATTRIBUTES, Derived, StateMachine, StatePart
from copycat.util.loss_rules import may_hold_data
from copycat.util.users_code import is_users_module, with_lazy_imports_resolved

_log = logging.getLogger("copycat.resource.determinism")

SORT_ADVICE: Final = "write sorted(...)"
IGNORE_COMMENT: Final = "# copycat: ignore"

_CLOCK_ADVICE: Final = "read the time from self.executor.time, or the date from self.commit.time"
_RANDOM_ADVICE: Final = "pass the value as an argument, or derive ids from self.executor.index"
_ADVICE_BY_FUNCTION: Final = {
    r"time\.(time|monotonic)(_ns)?|date(time)?\.(now|utcnow|today)|django\.utils\.timezone\.now": _CLOCK_ADVICE,
    r"uuid\.uuid[1467]|secrets\.(token_|rand).*|(System)?Random\.\w+|(posix|nt)\.urandom": _RANDOM_ADVICE,
    r"_?io\.open|os\.getenv|(posix|nt)\.getpid|_socket\.gethostname|builtins\.hash": "pass the value as an argument",
    r"sys\.exit": "raise an error instead",
}
_CLOCK_CALLS: Final = {("strftime", 1), ("localtime", 0), ("gmtime", 0), ("ctime", 0), ("asctime", 0)}
"""The calls of the module `time` that read the clock, as pairs of a function name and an argument count.

For example, `time.localtime()` reads the clock, but `time.localtime(seconds)` does not.
"""

_HOOKS: Final = ("configure", "register", "expire", "close", "upgrade", "restored_from_backup")
_MUTATOR: Final = re.compile(
    r"add|clear|discard|insert|remove|setdefault|sort|reverse|rotate|subtract|move_to_end|\w*update|(append|extend|pop)(left|item)?"
)
_MUTATING_FUNCTION: Final = re.compile(r"(heapq\.)?heap(push|pop|pushpop|replace|ify)|(bisect\.)?insort\w*")
# The owner and the first attribute of an expression, such as `self` and `votes` in `self.votes[name].count`.
_ROOT: Final = re.compile(r"(self\.__class__|type\(self\)|\w+)\.(\w+)")
# The names of cache classes in which a read changes the order of eviction.
_CACHE_BY_USE: Final = re.compile(r"LRU|Lru|LFU|TTLCache")
_ORDER_INSENSITIVE: Final = frozenset({"sorted", "set", "frozenset", "len", "any", "all", "max", "min", "sum"})
# The text of a set's annotation or class. Sets of integers are exempt, because their hashes are not randomized.
_UNORDERED_SET: Final = re.compile(r"(<class '|typing\.)?(frozen)?set\b(?!\[(int|bool)\])", re.IGNORECASE)

_AttributeClasses = tuple[tuple[str, type], ...]
"""The name of each attribute of a new state machine, and the class of its value."""


class _Reach(IntEnum):
    """How much is known about the way from a command to some code."""

    GUESSED = 0  # the code belongs to one of several classes that an object may have
    RUN = 1  # it runs, but its value may only be logged
    KEPT = 2  # its value also gets into a result or into the state


class Suspect(NamedTuple):
    """A line that may make members differ, or lose data.

    Attributes:
        finding: A text such as "shop.py:12 calls uuid4()".
        stored_class: A class whose object the line puts into the state. That is harmless if it can be stored.
        class_attribute: The attribute of the class, instead of the resource, that the line changes.
        is_ignored: Whether the line has IGNORE_COMMENT, which silences the report, but not the loss guard.
        is_certain: Whether the finding refuses `create` and `get`.
    """

    finding: str
    advice: str
    stored_class: type | None = None
    class_attribute: str = ""
    is_ignored: bool = False
    is_certain: bool = False

    def __str__(self) -> str:
        return f"{self.finding}: {self.advice}"


def find_suspects(machine: StateMachine) -> tuple[Suspect, ...]:
    """Return the lines of a new state machine's class that may not do the same on every member and in every replay."""
    return tuple(each for each in _all_suspects(machine) if not each.is_ignored)


@lru_cache(maxsize=1024)
def find_certain_mistakes(cls: Any) -> tuple[Suspect, ...]:
    """Return the certain findings in a state machine's class."""
    # `__init__` may need what only members have, so a client runs it only to confirm a finding. Only the object shows
    # whether an attribute is `Derived`.
    assigned = _assigned_names(_methods_called_from(cls, ["__init__"]))
    found = _search(cls, tuple((name, object) for name in sorted(assigned)))
    if any(each.is_certain and not each.is_ignored for each in found):
        with suppress(Exception):  # the members report an error of `__init__`
            found = _all_suspects(cls())
    return tuple(each for each in found if each.is_certain and not each.is_ignored)


def _all_suspects(machine: StateMachine) -> tuple[Suspect, ...]:
    cls: Any = type(machine)
    initial: _AttributeClasses = tuple((name, type(each)) for name, each in vars(machine).items())
    return _search(cls, initial)


def find_class_data(machine: StateMachine) -> tuple[list[str], list[str]]:
    """Return the names of the values in the class body that `ClassValues.watch` must watch.

    The first list has the mutable objects that commands use. The second list has the values in which commands keep
    data. Both lists omit the values that no operation or hook reads.
    """
    cls: Any = type(machine)
    if not machine._infers_state:
        return [], []
    changed = {each.class_attribute for each in _all_suspects(machine)}
    values = shared_values(machine)
    objects = [name for name, each in values.items() if has_mutable_object(each) and not name.isupper()]
    used = [name for name in objects if _is_used_by_commands(cls, name) and _is_read(cls, name)]
    for name in used:
        kind = type(values[name])
        if is_mutable_object(values[name]) and may_hold_data(kind, is_users=is_users_module(kind.__module__, cls)):
            changed.add(name)
    return used, [name for name in values if name in changed and _is_read(cls, name)]


@lru_cache(maxsize=1024)
def _is_used_by_commands(machine: type[StateMachine], name: str) -> bool:
    sources = []
    with logging_search_errors(machine):
        sources = _Search(machine, ()).reachable_sources(())
    nodes = (node for each in sources for node in ast.walk(each.tree))
    return any(isinstance(node, ast.Attribute) and node.attr == name for node in nodes)


def has_varying_default(machine: type, record: type, field: str) -> bool:
    """Return whether the source gives a field a value from the clock, a random number or the process id."""
    found = []
    with logging_search_errors(machine):
        found = [each for each in _Search(machine, ()).in_default(record, field) if not each.is_ignored]
    return any(map(_varies, found))


@lru_cache(maxsize=1024)
def has_varying_initial_value(machine: type, attribute: str) -> bool:
    """Like `has_varying_default`, for an attribute of the state machine. A line with IGNORE_COMMENT counts, too."""
    found: list[Suspect] = []
    with logging_search_errors(machine):
        found += _Search(machine, ()).in_default(machine, attribute, hooks=("__init__",))
    return any(map(_varies, found))


def _varies(suspect: Suspect) -> bool:
    return suspect.advice in (_CLOCK_ADVICE, _RANDOM_ADVICE) or "getpid" in suspect.finding


@lru_cache(maxsize=1024)
def _is_read(machine: type[StateMachine], name: str) -> bool:
    """Return whether an operation or hook reads an attribute."""
    sources = []
    with logging_search_errors(machine):
        sources = _Search(machine, ()).reachable_sources(operation_methods(machine))
    return any(_reads(each.tree, name) for each in sources)


@lru_cache(maxsize=1024)
def _search(machine: type[StateMachine], initial: _AttributeClasses) -> tuple[Suspect, ...]:
    found: dict[Suspect, Suspect] = {}  # a line may be reached in several ways, of which the most certain counts
    with logging_search_errors(machine):
        for each in _Search(machine, initial).run():
            key = each._replace(is_certain=False)
            if each.is_certain or key not in found:
                found[key] = each
    return tuple(found.values())


@contextmanager
def logging_search_errors(machine: type) -> Iterator[None]:
    """Log the failure of a search instead of raising it, because advice must never keep a member from starting."""
    try:
        yield
    except CopycatError as error:  # a mistake in the class, which its registration or its first use reports
        _log.debug("the check of %s has ended early: %r", machine.__name__, error)
    except Exception as error:
        _warn_of_failed_search(machine, repr(error))


@lru_cache(maxsize=1024)
def _warn_of_failed_search(machine: type, error: str) -> None:
    _log.warning("%s cannot be checked completely, so mistakes in it may go unnoticed: %s", machine.__name__, error)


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
        self.tree: Any = definitions_in("".join(self._lines)).get(key, ast.Module([], []))
        # Local variables hide globals, and have unknown values. Imports inside the code are looked up, but never run.
        self._names = {**vars(builtins), **with_lazy_imports_resolved(names), **dict.fromkeys(local)}
        for node in ast.walk(self.tree):
            if isinstance(node, ast.Import):
                self._names |= {each.asname or each.name: sys.modules.get(each.name) for each in node.names}
            elif isinstance(node, ast.ImportFrom) and (module := sys.modules.get(node.module or "")):
                self._names |= {each.asname or each.name: vars(module).get(each.name) for each in node.names}

    def resolve(self, node: ast.AST) -> Any:
        """Return the object that a dotted name stands for, or None if it is unknown.

        Only attributes of modules and classes are read, so that no lazy object, such as Django's settings, is loaded.
        """
        if isinstance(node, ast.Name):
            return self._names.get(node.id)
        if not isinstance(node, ast.Attribute):
            return None
        owner = self.resolve(node.value)
        return inspect.getattr_static(owner, node.attr, None) if issubclass(type(owner), ModuleType | type) else None

    def is_ignored(self, node: ast.expr | ast.stmt) -> bool:
        """Return whether a node has IGNORE_COMMENT. For a function or class, comments in its body do not count."""
        first = _first_line(node)
        last = node.end_lineno
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            last = max(node.lineno, _first_line(node.body[0]) - 1)
        return any(IGNORE_COMMENT in each for each in self._lines[first - 1 : last])

    def suspect(
        self,
        node: ast.expr,
        what: str,
        advice: str,
        stored_class: type | None = None,
        class_attribute: str = "",
        *,
        is_certain: bool = False,
    ) -> Iterator[Suspect]:
        finding = f"{Path(self._file).name}:{node.lineno} {what}"
        yield Suspect(finding, advice, stored_class, class_attribute, self.is_ignored(node), is_certain)


class _Search:
    """One depth-first search through the code that a state machine class can reach.

    Commands and hooks must be deterministic, and may change only stored state. Queries must change nothing, and cached
    queries may read only the state. Each of these three rules has its own traversal, with its own keys in `_visited`,
    so a helper that both a command and a query call is checked against both rules.
    """

    def __init__(self, machine: Any, initial: _AttributeClasses) -> None:
        self._machine = machine
        self._assigned = dict(initial).keys() | INJECTED_ATTRIBUTES
        self._annotated = {name for base in machine.__mro__ for name in getattr(base, "__annotations__", ())}
        hints: dict[str, Any] = {name: each for name, each in initial if machine._infers_state}
        with suppress(SnapshotError):  # the registration reports it
            hints |= {name: each for name, each in state_annotations(machine).items() if not is_constant(each)}
        self._state = {
            f"self.{name}": hint
            for name, hint in hints.items()
            if name not in INJECTED_ATTRIBUTES and not issubclass(dict(initial).get(name, object), Derived)
        }
        self._derived = {name for name, each in initial if issubclass(each, Derived)}
        self._caches_by_use = {f"self.{name}" for name, each in initial if _CACHE_BY_USE.search(each.__name__)}
        self._methods = {_function_of(each) for base in machine.__mro__ for each in vars(base).values()}
        classes = [machine, *classes_in(annotations_and_modules(machine)[0])]
        self._classes = [base for each in classes for base in each.__mro__ if self._is_users(base)]
        self._visited = set[object]()
        self._reaches: dict[object, _Reach] = {}  # of the functions and constructors that commands run

    def run(self) -> Iterator[Suspect]:
        for method in operation_methods(self._machine):
            if method.kind is Query:
                yield from self._changes_in_query(method)
                if method._options.get("_is_cached"):
                    yield from self._in_cached_query(method)
            else:
                yield from self._in_function(method.function, _Reach.KEPT)
                yield from self._in_function(method.precheck, _Reach.RUN)
        for name in _HOOKS:
            if not isinstance(hook := getattr(self._machine, name), Method):
                yield from self._in_function(hook, _Reach.RUN)
        # Search the machine's own `__init__` and defaults, as for a call without arguments.
        yield from self._in_constructor(self._machine, ast.Call(ast.Name(""), [], []), _Reach.KEPT)

    def reachable_sources(self, further: Iterable[Method]) -> list[_Source]:
        """Return the functions that the commands, the hooks and `further` operations may run."""
        list(chain(self.run(), *(self._in_function(each, _Reach.RUN) for each in further)))  # only to fill `_reaches`
        return [_Source(each) for each in self._reaches if type(each) is FunctionType]

    def in_default(
        self, record: type, field: str, hooks: tuple[str, ...] = ("post_init", "post_init__")
    ) -> Iterator[Suspect]:
        """Search the default of a field, and the values that the record's hooks assign to that field."""
        for source in (_Source(base) for base in record.__mro__ if self._is_users(base)):
            for statement in source.tree.body:
                is_hook = getattr(statement, "name", "").endswith(hooks)
                for node in ast.walk(statement) if is_hook else [statement]:
                    match node:
                        case ast.AnnAssign(target, value=ast.expr() as value) | ast.Assign([target], value):
                            if ast.unparse(target).removeprefix("self.") == field:
                                yield from self._in_code(source, value, _Reach.GUESSED)
            if any(getattr(getattr(each, "target", None), "id", "") == field for each in source.tree.body):
                return  # this class overrides the defaults of its bases

    def _is_users(self, code: Any) -> bool:
        return code is not StateMachine and is_users_module(code.__module__, self._machine)

    def _is_new(self, code: object, reach: _Reach) -> bool:
        """Note a visit, and return whether no earlier visit has been as certain."""
        is_new = reach > self._reaches.get(code, -1)
        if is_new:
            self._reaches[code] = reach
        return is_new

    def _in_function(self, function: object, reach: _Reach) -> Iterator[Suspect]:
        function = _function_of(function)
        if function is not None and self._is_users(function) and self._is_new(function, reach):
            source = _Source(function)
            is_own = function in self._methods
            kept = self._kept_nodes(source, reach, is_own=is_own)
            for statement in [source.tree] if isinstance(source.tree, ast.Lambda) else source.tree.body:
                yield from self._in_code(source, statement, min(reach, _Reach.RUN), kept, is_own=is_own)
            yield from self._set_iterations(source)
            yield from self._changed_globals(source, reach)
            if is_own and function.__name__ != "__init__":
                yield from self._lost_changes(source, reach)
                yield from self._stored_objects(source)

    def _kept_nodes(self, source: _Source, reach: _Reach, *, is_own: bool) -> set[ast.AST]:
        """Return the code in a function's results and changes of `self`, and in the local variables that these name."""
        changes = set[ast.AST]()
        for changed, owner, name in _changes(source):
            is_state = name not in self._derived and not _is_class_variable(self._machine, name)
            if owner == "self" and (is_state and reach >= _Reach.RUN if is_own else reach is _Reach.KEPT):
                changes.add(changed)
        kept = set[ast.AST]()
        assignments: dict[ast.AST, list[ast.AST]] = {}  # with their targets
        for node in ast.walk(source.tree):
            match node:
                case ast.Return() if reach is _Reach.KEPT:
                    kept.update(ast.walk(node))
                case ast.Call(function, arguments) if changes & {getattr(function, "value", None), *arguments[:1]}:
                    kept.update(ast.walk(node))
                case ast.Assign() | ast.AnnAssign() | ast.AugAssign():
                    parts = ast.walk(node)
                    assignments[node] = [each for each in parts if type(getattr(each, "ctx", None)) is ast.Store]
                    if not changes.isdisjoint(assignments[node]):
                        kept.update(ast.walk(node))
        named = {each.id for each in kept if isinstance(each, ast.Name)}
        for node, targets in assignments.items():
            if any(isinstance(each, ast.Name) and each.id in named for each in targets):
                kept.update(ast.walk(node))
        return kept

    def _in_code(
        self, source: _Source, code: ast.AST, reach: _Reach, kept: Container[ast.AST] = (), *, is_own: bool = False
    ) -> Iterator[Suspect]:
        """Search a statement or an expression.

        Args:
            kept: The nodes whose reach is KEPT instead of `reach`.
            is_own: Whether `self` is the state machine.
        """
        for node in ast.walk(code):
            inner = _Reach.KEPT if node in kept else reach
            if isinstance(node, ast.Call):
                yield from self._in_call(source, node, inner)
            elif isinstance(node, ast.Name | ast.Attribute):
                target = source.resolve(node)
                if advice := _advice_for(target):
                    # `time.time()`, or `default_factory=uuid4`
                    is_certain = inner is _Reach.KEPT and advice in (_CLOCK_ADVICE, _RANDOM_ADVICE)
                    yield from source.suspect(node, f"calls {ast.unparse(node)}()", advice, is_certain=is_certain)
                elif target is None and isinstance(node, ast.Attribute):
                    if is_own and ast.unparse(node.value) == "self":
                        yield from self._in_function(inspect.getattr_static(self._machine, node.attr, None), inner)
                    for each in self._classes:  # the object's class may be unknown: try them all
                        yield from self._in_function(vars(each).get(node.attr), _Reach.GUESSED)
                else:
                    yield from self._in_function(target, inner)

    def _in_call(self, source: _Source, call: ast.Call, reach: _Reach) -> Iterator[Suspect]:
        target = source.resolve(call.func)
        name = ast.unparse(call.func)
        if issubclass(type(target), type):
            yield from self._in_constructor(target, call, reach)
            if reach >= _Reach.RUN:
                yield from self._iterators_in(target, source, call)
        elif issubclass(type(target), Method) and [*map(ast.unparse, call.args[:1])] == ["self"]:
            # `Base.add(self, item)`, if `add` is an operation
            yield from source.suspect(call, f"does not run {name}", f"write `super().{target.name}(...)`")
        elif (
            type(target) is BuiltinFunctionType
            and (target.__name__, len(call.args)) in _CLOCK_CALLS
            and target.__module__ == "time"
        ):
            yield from source.suspect(call, f"calls {name}()", _CLOCK_ADVICE, is_certain=reach is _Reach.KEPT)

    def _in_constructor(self, cls: type, call: ast.Call, reach: _Reach) -> Iterator[Suspect]:
        """Search a class's hooks, and the defaults of the fields that `call` omits."""
        given = frozenset(each.arg for each in call.keywords)
        if not self._is_users(cls):
            return
        if reach is _Reach.RUN and is_record(cls):  # a record is data, but a plain object may be a stopwatch
            reach = _Reach.KEPT
        if not self._is_new((cls, given, len(call.args)), reach):
            return
        for name in ("__init__", "__post_init__", "__attrs_post_init__", "model_post_init"):
            hook = getattr(cls, name, None)
            # The `__init__` that attrs generates has a source, which calls the factories of the given fields, too.
            if not getattr(getattr(hook, "__code__", None), "co_filename", "").startswith("<attrs generated"):
                yield from self._in_function(hook, reach)
        factories = {each.name: getattr(each.default, "factory", None) for each in getattr(cls, "__attrs_attrs__", ())}
        for name, (source, default) in self._used_defaults(cls, call).items():
            yield from self._in_code(source, default, reach)
            yield from self._in_function(factories.get(name), reach)  # such as a method with `@key.default`

    def _used_defaults(self, cls: type, call: ast.Call) -> dict[str, tuple[_Source, ast.expr]]:
        """Return the default of each field that a call of the class omits."""
        given = {each.arg for each in call.keywords}
        # With `**options` or `*values` in the call, it is unknown which fields get their defaults.
        if None in given or any(isinstance(each, ast.Starred) for each in call.args):
            return {}
        sources = [_Source(base) for base in reversed(cls.__mro__) if self._is_users(base)]
        fields = {}  # in the order of the constructor's parameters: the fields of the base classes come first
        for source in sources:
            for each in source.tree.body:
                if isinstance(each, ast.AnnAssign) and "ClassVar" not in ast.unparse(each.annotation):
                    fields[ast.unparse(each.target)] = source, each.value
        given |= _fields_given_by(call, cls, [*fields])
        return {name: (source, default) for name, (source, default) in fields.items() if default and name not in given}

    def _iterators_in(self, cls: type, source: _Source, call: ast.Call) -> Iterator[Suspect]:
        """Find `_ids = count(1)` in a class body, or `default_factory=count(1).__next__` for an omitted field."""
        if not self._is_users(cls):
            return
        values = {name: each for base in filter(self._is_users, cls.__mro__) for name, each in vars(base).items()}
        names = [name for name, each in values.items() if _is_iterator(each)]
        if is_record(cls):
            fields = [name for name in self._used_defaults(cls, call) if name in field_names(cls)]
            names += [name for name in fields if _draws_from_iterator(default_factory_of(cls, name))]
        for name in names:
            what = f"creates an object with the iterator in {cls.__name__}.{name}, which starts again in a restart"
            advice = f"count in an attribute of {self._machine.__name__}, and pass the number to {cls.__name__}"
            yield from source.suspect(call, what, advice, is_certain=True)

    def _set_iterations(self, source: _Source) -> Iterator[Suspect]:
        """Find `for tag in self.tags` or `list(self.tags)` on a set, but not `sorted(self.tags)`."""
        # Visit the nodes by line. The sort is stable, so a call such as `sorted(...)` precedes its argument, and can
        # mark that argument as harmless. A comprehension has no line number, but its iterable does.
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
                    what = f"iterates over {ast.unparse(over)}, whose order differs between processes"
                    yield from source.suspect(over, what, SORT_ADVICE)

    def _changes_in_query(self, function: object) -> Iterator[Suspect]:
        """Find `self.hits += 1`, or the call of a command, in a query and in the methods that it calls."""
        function = _function_of(function)
        if function is None or (Query, function) in self._visited or not self._is_users(function):
            return
        self._visited.add((Query, function))
        source = _Source(function)
        augmented = {each.target for each in ast.walk(source.tree) if isinstance(each, ast.AugAssign)}
        for changed, owner, name in _changes(source):
            hint = self._state.get(f"{owner}.{name}")
            is_state = hint and not (isinstance(hint, type) and issubclass(hint, StatePart))
            if is_state or self._is_undeclared(changed):
                is_certain = bool(is_state) and changed in augmented
                what = f"changes self.{name} in a query"
                yield from source.suspect(changed, what, "make it a @command", is_certain=is_certain)
        for node in ast.walk(source.tree):
            yield from self._changing_read(source, node)
            match node:
                case ast.Call(ast.Attribute(ast.Name("self"), name)):
                    called: Any = inspect.getattr_static(self._machine, name, None)
                    if issubclass(type(called), Method) and called.kind is not Query:
                        yield from source.suspect(node, f"calls the command {name} in a query", "make it a @command")
                    else:
                        yield from self._changes_in_query(called)

    def _changing_read(self, source: _Source, node: ast.AST) -> Iterator[Suspect]:
        """Find `self.recent.get(key)` on an LRU cache, which decides what a later command evicts."""
        match node:
            case ast.Subscript(owner, ctx=ast.Load()) | ast.Call(ast.Attribute(owner, "get")):
                if (name := ast.unparse(owner)) in self._caches_by_use and name in self._state:
                    yield from source.suspect(owner, f"reorders {name} by reading it in a query", "make it a @command")

    def _in_cached_query(self, function: object) -> Iterator[Suspect]:
        """Find `self.executor.time` or `time.time()` in a query whose result must depend only on the state."""
        function = _function_of(function)
        if function is None or ("cached", function) in self._visited or not self._is_users(function):
            return
        self._visited.add(("cached", function))
        source = _Source(function)
        for node in (each for each in ast.walk(source.tree) if isinstance(each, ast.Name | ast.Attribute)):
            name = ast.unparse(node)
            target = source.resolve(node)
            if name in ("self.commit", "self.executor") or _advice_for(target):
                yield from source.suspect(node, f"uses {name} in a cached query", "remove cached=True")
            members = [vars(each).get(node.attr) for each in self._classes] if isinstance(node, ast.Attribute) else []
            for each in members if target is None else [target]:  # if the object's class is unknown, try them all
                if name.rpartition(".")[0] == "self" or not issubclass(type(each), Method):
                    yield from self._in_cached_query(each)

    def _lost_changes(self, source: _Source, reach: _Reach) -> Iterator[Suspect]:
        """Search a method for changes to attributes that no snapshot holds."""
        classes = {"cls", "type(self)", "self.__class__", *(base.__name__ for base in self._machine.__mro__)}
        for changed, owner, name in _changes(source):
            shared = inspect.getattr_static(self._machine, name, None)
            if issubclass(type(shared), Derived | StatePart):
                continue
            is_own = name in self._assigned or f"self.{name}" in self._state or _assigned_attribute(changed)
            is_certain = reach >= _Reach.RUN and not _is_class_variable(self._machine, name)
            if self._is_undeclared(changed) and not self._machine._pickles:
                # `self.total = 0`, if neither `__init__` nor an annotation declares `total`
                if shared is None:
                    line = f"`self.{name} = ...` in __init__"
                else:
                    line = f"`{name}: {type(shared).__name__} = ...`"
                yield from source.suspect(
                    changed, f"assigns self.{name}, which is not declared as state", f"write {line}"
                )
            elif owner in classes:
                # `Shop.total += 1`
                advice = f"write `self.{name} = ...` in __init__, and change self.{name}"
                is_local_variable = owner == "cls" and "cls" not in [each.arg for each in source.tree.args.args[:1]]
                what = f"changes {owner}.{name}, which is not stored"
                is_certain = is_certain and not is_local_variable
                yield from source.suspect(changed, what, advice, None, name, is_certain=is_certain)
            elif owner == "self" and not is_own and issubclass(type(shared), CONTAINERS):
                # `self.items.append(item)`, if only the body of the class has `items = []`
                advice = own_value_advice(self._machine, name, shared)
                what = f"changes self.{name}, which is not stored"
                yield from source.suspect(changed, what, advice, None, name, is_certain=is_certain)

    def _changed_globals(self, source: _Source, reach: _Reach = _Reach.RUN) -> Iterator[Suspect]:
        """Search a function for changes to variables of modules, which a replay repeats, but no snapshot holds."""
        nodes = [*ast.walk(source.tree)]
        declared = {name for each in nodes if isinstance(each, ast.Global) for name in each.names}
        found: list[ast.expr] = []
        for node in nodes:
            match node:
                case ast.Name(name, ast.Store()) if name in declared:
                    found.append(node)
                case ast.Call(ast.Name("next"), [counter, *_]) if source.resolve(counter) is not None:
                    found.append(counter)
        for changed in _changed_expressions(source):
            while isinstance(changed, ast.Subscript):
                changed = changed.value
            owner = source.resolve(changed.value) if isinstance(changed, ast.Attribute) else None
            if any(owner is each for each in self._machine.__mro__):  # see `_lost_changes`
                continue
            is_assigned = isinstance(changed, ast.Attribute) and isinstance(changed.ctx, ast.Store)
            assigns_global_attribute = is_assigned and owner is not None  # `settings.fee = 1`
            changes_global_container = issubclass(type(source.resolve(changed)), CONTAINERS)  # `ORDERS[key] = order`
            if assigns_global_attribute or changes_global_container:
                found.append(changed)
        for each in found:
            function = getattr(source.tree, "name", "a lambda")
            what = f"changes the global {ast.unparse(each)} in {function}, which is not stored"
            advice = f"keep it in an attribute of {self._machine.__name__}"
            is_declared = isinstance(each, ast.Attribute) and _is_class_variable(source.resolve(each.value), each.attr)
            yield from source.suspect(each, what, advice, is_certain=reach >= _Reach.RUN and not is_declared)

    def _is_undeclared(self, changed: ast.expr) -> bool:
        """Return whether a target is an attribute of the machine whose assignment would make snapshots fail."""
        name = _assigned_attribute(changed)
        is_property = hasattr(type(inspect.getattr_static(self._machine, name, None)), "__set__")
        is_declared = name in self._assigned or name in self._annotated or is_property
        return bool(name and self._machine._infers_state and not is_declared)

    def _stored_objects(self, source: _Source) -> Iterator[Suspect]:
        """Search a method for objects of the user's classes that it creates and puts into the state."""
        if not self._machine._infers_state:
            return
        assignments = [each for each in ast.walk(source.tree) if isinstance(each, ast.Assign)]
        variables = {ast.unparse(each.targets[0]): each.value for each in assignments}
        for node in ast.walk(source.tree):
            match node:
                case ast.Assign([*_, target], value):  # `self.orders[key] = Order()`
                    pass
                case ast.Call(ast.Attribute(target, name), [*_, value]) if _MUTATOR.fullmatch(name):
                    pass
                case _:
                    continue
            value = variables.get(ast.unparse(value), value)  # follow a local variable, as after `order = Order()`
            cls: Any = source.resolve(value.func) if isinstance(value, ast.Call) else None
            root = _ROOT.match(ast.unparse(target))
            if root and root[0] in self._state and issubclass(type(cls), type) and self._is_users(cls):
                hint = self._state[root[0]]
                if not any(isinstance(each, type) and issubclass(each, Derived | StatePart) for each in (cls, hint)):
                    yield from source.suspect(
                        value, f"puts a {cls.__name__} into {root[0]}", describe_unsupported(cls), cls
                    )


def is_ignored(cls: type, member: str) -> bool:
    """Return whether a class declares, assigns or defines a member on a line that ends with IGNORE_COMMENT.

    The member "" stands for the `class` statement itself.
    """
    for source in (_Source(base) for base in cls.__mro__ if is_users_module(base.__module__, cls)):
        for node in ast.walk(source.tree):
            match node:
                case ast.ClassDef() if node is source.tree:
                    names = [""]
                case ast.FunctionDef(name):
                    names = [name]
                case ast.Assign() | ast.AnnAssign():
                    targets = node.targets if isinstance(node, ast.Assign) else [node.target]
                    # Match `name` in the class body, and `self.name` in a method, but not `name[key]` or `name.field`.
                    prefix = "" if node in source.tree.body else r"self\."
                    names = re.findall(rf"{prefix}(\w+)(?![\w\[.])", " ".join(map(ast.unparse, targets)))
                case _:
                    continue
            if member in names and source.is_ignored(node):
                return True
    return False


def _fields_given_by(call: ast.Call, cls: Any, fields: list[str]) -> set[str]:
    """Return the fields that a call of a class passes by position, or under an alias of attrs or pydantic."""
    with suppress(TypeError, ValueError):  # without a signature, the order of the fields decides
        fields = [*inspect.signature(cls).parameters]  # it has the keyword-only fields last
    given = {*fields[: len(call.args)]}
    keywords = [each.arg for each in call.keywords]
    for each in getattr(cls, "__attrs_attrs__", ()):  # the parameter of the field `_key` is `key`
        if getattr(each, "alias", None) in (*given, *filter(None, keywords)):
            given.add(each.name)
    for name, each in cls.model_fields.items() if is_pydantic_class(cls) else ():
        if each.validation_alias and each.validation_alias in keywords:
            given.add(name)
    return given


def _is_class_variable(owner: Any, name: str) -> bool:
    """Return whether `owner` is a class that annotates an attribute with ClassVar."""
    bases = owner.__mro__ if issubclass(type(owner), type) else ()
    return any("ClassVar" in str(getattr(base, "__annotations__", {}).get(name)) for base in bases)


def _is_iterator(value: Any) -> bool:
    """Return whether a value is an iterator other than a file, or the `__next__` of such an iterator."""
    if type(value) is MethodWrapperType:
        value = value.__self__
    return hasattr(type(value), "__next__") and not issubclass(type(value), IOBase)


def _draws_from_iterator(factory: Any) -> bool:
    """Return whether a function is like `ids.__next__`, `partial(next, ids)` or `lambda: next(ids)`."""
    used = [factory]
    if type(factory) is partial:
        used += factory.args
    elif type(factory) is FunctionType:
        used += get_referents(*factory.__closure__ or ())
        used += factory.__defaults__ or ()
        used += map(factory.__globals__.get, factory.__code__.co_names)
    return any(map(_is_iterator, used))


def _first_line(node: ast.expr | ast.stmt) -> int:
    """Return the line on which a node starts, including its decorators."""
    decorators: list[ast.expr] = getattr(node, "decorator_list", [])
    return min([node.lineno, *(each.lineno for each in decorators)])


def _function_of(member: Any) -> FunctionType | None:
    """Return the function that a method, a property or a decorator wraps, or None for any other object."""
    if issubclass(type(member), Method):
        member = member.function
    if type(member) is property:
        member = member.fget
    elif type(member) in (MethodType, staticmethod, classmethod):
        member = member.__func__
    function = inspect.unwrap(member) if type(member) is FunctionType else None
    return function if type(function) is FunctionType else None


def _changes(source: _Source) -> Iterator[tuple[ast.expr, str, str]]:
    """Yield each expression that a function changes, with its start: "self" and "votes" for `self.votes[name]`."""
    for changed in _changed_expressions(source):
        text = ast.unparse(changed)
        # Skip `self.votes.copy().clear()`, because a call may return a copy. Calls inside `[...]` only compute a key.
        if (root := _ROOT.match(text)) and "(" not in re.sub(r"\[.*\]", "", text[root.end() :]):
            yield changed, root[1], root[2]


def _changed_expressions(source: _Source) -> Iterator[ast.expr]:
    """Yield the attributes and items that code assigns or deletes, and the objects of calls such as `append`."""
    for node in ast.walk(source.tree):
        match node:
            case ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
                yield node
            case ast.Call(function, [first, *_]) if _MUTATING_FUNCTION.fullmatch(ast.unparse(function)):
                yield first
            case ast.Call(ast.Attribute(owner, name)) if _MUTATOR.fullmatch(name):
                yield owner


def _reads(node: ast.AST, name: str) -> bool:
    """Return whether code uses an attribute of the machine for anything but changing that attribute."""
    if isinstance(node, ast.Attribute) and node.attr == name:
        return True
    return not _only_changes(node, name) and any(_reads(each, name) for each in ast.iter_child_nodes(node))


def _only_changes(node: ast.AST, name: str) -> bool:
    """Return whether a statement only updates the attribute `name`, so that its reads affect nothing else."""
    match node:
        case ast.If() | ast.While():
            return all(_only_changes(each, name) for each in node.body + node.orelse)
        case ast.Assign([target]) | ast.AugAssign(target) | ast.Delete([target]) | ast.Expr(target):
            return (root := _ROOT.match(ast.unparse(target))) is not None and root[2] == name
    return False


def _assigned_attribute(node: ast.expr) -> str:
    """Return "count" for the target of `self.count = 1`, and "" for other expressions and for mangled names."""
    match node:
        case ast.Attribute(ast.Name("self"), name, ast.Store()) if not name.startswith("__"):
            return name
    return ""


@lru_cache(maxsize=8)
def definitions_in(text: str) -> dict[int | str, ast.AST]:
    """Parse a module's source, and return its functions by first line and its classes by name.

    `inspect.getsource` would be slower, because it parses the whole module again for each class.
    """
    found: dict[int | str, ast.AST] = {}
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.ClassDef):
            found.setdefault(node.name, node)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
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
