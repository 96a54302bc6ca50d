"""Finds out from the source what the hooks of a record class do outside their record.

A trial restore runs hooks on copies in the live process. A hook that counts its records would count the copies, too,
and a hook that puts its record into an index would replace the real record there. See `copycat.io.exact.trial`.
"""

import ast
import inspect
from functools import lru_cache
from types import FunctionType, ModuleType
from typing import Any

from copycat.io.exact.objects import record_class
from copycat.resource.checks.determinism import _MUTATOR, _Search, _Source, logging_search_errors
from copycat.util.loss_rules import HookEffect


@lru_cache(maxsize=1024)
def find_hook_effect(machine: type, record: type) -> HookEffect:
    """Return the strongest effect of a record's hooks, and of the user's functions that they call."""
    effect = HookEffect.NONE
    with logging_search_errors(machine):
        search = _Search(machine, ())
        left = [_HookSource(each, record, each.__code__.co_varnames[0]) for each in _hook_methods(record)]
        # The search follows calls from the hooks, and tracks the parameter that holds the record in each function.
        visited = set[tuple[FunctionType, str]]()
        for source in left:  # the list grows during the iteration
            if any(search._changed_globals(source)):
                effect = HookEffect.CHANGES_GLOBAL
            for node in ast.walk(source.tree):
                if source.registers_record(node):
                    return HookEffect.REGISTERS_RECORD
                if isinstance(node, ast.Call) and (called := source.follow(node)) is not None:
                    key = called.function, called.record_name
                    if key not in visited and search._is_users(called.function):
                        visited.add(key)
                        left.append(called)
    return effect


def _hook_methods(record: type) -> list[FunctionType]:
    return [each for each in record_class(record)._hook_methods if each.__code__.co_argcount]


class _HookSource(_Source):
    """A hook, or a function that a hook calls.

    Args:
        record_name: The parameter that holds the record, or "".
        receiver: The global object or the class that the first parameter holds, if the function is its method.
    """

    def __init__(self, function: FunctionType, record: type, record_name: str, receiver: object = None) -> None:
        super().__init__(function)
        self.function = function
        self.record_name = record_name
        self._record = record
        if receiver is not None:
            self._names[function.__code__.co_varnames[0]] = receiver

    def resolve(self, node: ast.AST) -> Any:
        """Also resolve the variables of the record's class, and the attributes of global objects."""
        if ast.unparse(node) in (f"type({self.record_name})", f"{self.record_name}.__class__"):
            return self._record
        if not isinstance(node, ast.Attribute):
            return super().resolve(node)
        if ast.unparse(node.value) == self.record_name:
            kind = record_class(self._record)
            is_own = node.attr in kind.stored_names or node.attr in kind.derived_names
            owner = None if is_own else self._record
        else:
            owner = self.resolve(node.value)
        found = None if owner is None else inspect.getattr_static(owner, node.attr, None)
        return None if inspect.isdatadescriptor(found) else found  # the value of a property is not known

    def follow(self, call: ast.Call) -> "_HookSource | None":
        """Return the function that a call such as `register(self)` or `INDEX.add(self)` runs, if it is known."""
        target = self.resolve(call.func)
        function = target.__func__ if type(target) in (classmethod, staticmethod) else target
        if type(function) is not FunctionType:
            return None
        arguments = [ast.unparse(each) for each in call.args]
        receiver = None
        # Add the implicit first argument of a method, so that arguments and parameters match by position.
        if isinstance(call.func, ast.Attribute) and type(target) is not staticmethod and function.__code__.co_argcount:
            owner = self.resolve(call.func.value)
            if type(target) is classmethod:
                receiver = self._record if owner is None else owner
                arguments.insert(0, "cls")
            elif not issubclass(type(owner), ModuleType | type):  # a method of an object
                receiver = owner
                arguments.insert(0, ast.unparse(call.func.value))
        parameters = dict(zip(arguments, function.__code__.co_varnames, strict=False))
        return _HookSource(function, self._record, parameters.get(self.record_name, ""), receiver)

    def registers_record(self, node: ast.AST) -> bool:
        """Return whether a node is like `BY_NAME[name] = self`, or like `LISTENERS.append(self.notify)`."""
        match node:
            case ast.Assign(targets, value):
                holders = [each.value for each in targets if isinstance(each, ast.Subscript | ast.Attribute)]
                return self._holds_record(value) and any(map(self._is_global, holders))
            case ast.Call(ast.Attribute(holder, name), arguments) if _MUTATOR.fullmatch(name):
                return any(map(self._holds_record, arguments)) and self._is_global(holder)
        return False

    def _is_global(self, node: ast.expr) -> bool:
        match node:
            case ast.Subscript(holder) | ast.Call(ast.Attribute(holder, "setdefault" | "get")):
                return self._is_global(holder)
        return self.resolve(node) is not None

    def _holds_record(self, node: ast.expr) -> bool:
        match node:
            case ast.Tuple(items) | ast.List(items) | ast.Dict(_, items) | ast.Call(ast.Attribute(_, "ref"), items):
                return any(map(self._holds_record, items))
            case ast.Attribute(owner) if type(self.resolve(node)) is FunctionType:  # a bound method
                return self._holds_record(owner)
        return ast.unparse(node) == self.record_name
