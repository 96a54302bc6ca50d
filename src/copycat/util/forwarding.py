"""Finds out what a function does with its arguments, and whether a decorator passes them on unchanged.

`functools.wraps` gives a wrapper the signature of the function that it wraps, whatever it passes. Only the wrapper's
code shows what it does. Its source may be missing, so this module reads the bytecode.

A wrapper passes its arguments through if it never changes its parameters, and each call of the wrapped function lists
exactly these parameters. An instruction that this module does not know counts as a change.
"""

import dis
import enum
import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from types import CodeType, FunctionType, MemberDescriptorType
from typing import Any, Final

_TRANSPARENT_MODULES: Final = ("functools.", "asgiref.sync.", "pydantic.", "copycat.function_cache.")
"""Modules whose wrappers add nothing to a call, but reach the function by a way that their bytecode does not show."""

_LOADS: Final = ("LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL")
_STORES: Final = ("STORE_FAST", "STORE_DEREF")
_CALLS: Final = ("CALL", "CALL_KW", "CALL_FUNCTION_EX")
_PACKING: Final = frozenset(
    {"BUILD_LIST", "BUILD_MAP", "BUILD_TUPLE", "LIST_EXTEND", "DICT_MERGE", "CALL_INTRINSIC_1", "PUSH_NULL"}
)
"""The instructions that collect the arguments of a call."""

_DICT_MUTATORS: Final = frozenset({"pop", "popitem", "clear", "update", "setdefault", "__setitem__", "__delitem__"})
_HELPER_DEPTH_MAX: Final = 4


class Forwarding(enum.IntEnum):
    """How much of a call is known to reach the wrapped function unchanged."""

    UNKNOWN = 0
    POSITIONAL_ARGUMENTS = 1
    ALL_ARGUMENTS = 2


def forwarding_of_wrapper(wrapper: Any, wrapped: Any, signature: inspect.Signature | None) -> Forwarding:
    """Return how one wrapper forwards its arguments. Its parameters must agree with `signature`, if that is given."""
    bound = []
    if hasattr(wrapper, "_self_wrapper"):  # wrapt calls this with the function, the instance, args and kwargs
        wrapper = wrapper._self_wrapper
        bound = [wrapped, None]
    elif inspect.ismethod(wrapper):  # the wrapper passes `self` on like any other argument
        wrapper = wrapper.__func__
    module = wrapper.__globals__.get("__name__") if type(wrapper) is FunctionType else type(wrapper).__module__
    if f"{module}.".startswith(_TRANSPARENT_MODULES):
        return Forwarding.ALL_ARGUMENTS
    if module == "decorator":  # this package calls the user's wrapper with the function and the arguments
        wrapper = inspect.getclosurevars(wrapper).nonlocals.get("caller")
        bound = [wrapped]
    body = FunctionBody.read(wrapper, bound)
    if body is None or not (bound or signature is None or body.agrees_with(signature)):
        return Forwarding.UNKNOWN
    return min(body.forwardings(wrapped, _HELPER_DEPTH_MAX), default=Forwarding.UNKNOWN)


@dataclass(slots=True)
class _Instruction:
    """An instruction, in a form that is the same for all versions of Python.

    Attributes:
        name: The operation. "load" stands for a variable with its attributes, such as `self.function`.
        argument: The dotted name of a variable, or a constant.
        is_called: Whether the loaded object is called, rather than passed to a call.
        stack_size: The size of the value stack after the instruction, if no jump is taken.
    """

    name: str
    argument: Any = None
    is_called: bool = False
    stack_size: int = 0


class FunctionBody:
    """The instructions of a wrapper, or of a function that it calls, whose first parameters have the values `bound`."""

    def __init__(self, function: FunctionType, bound: list[Any]) -> None:
        code = function.__code__
        names, self._star, self._double_star = inspect.getargs(code)
        positional = names[: code.co_argcount]
        self._positional = positional[len(bound) :]
        self._keyword_only = names[code.co_argcount :]
        self._defaults = dict(zip(positional[::-1], (function.__defaults__ or ())[::-1], strict=False))
        self._defaults |= function.__kwdefaults__ or {}
        self._instructions = _read_instructions(code)
        # The values that names have before the call. None stands for an unknown value, such as that of a local.
        self._variables = function.__globals__ | dict.fromkeys(code.co_varnames + code.co_cellvars)
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            try:
                self._variables[name] = cell.cell_contents
            except ValueError:  # it is not assigned yet
                self._variables[name] = None
        self._variables.update(zip(positional, bound, strict=False))
        self.enclosed_functions = [
            each for name in code.co_freevars if type(each := self._variables[name]) is FunctionType
        ]

    @staticmethod
    def read(function: Any, bound: list[Any]) -> "FunctionBody | None":
        """Return the body of a function, method or callable object, or None if it is not written in Python."""
        if inspect.ismethod(function):
            bound = [function.__self__, *bound]
            function = function.__func__
        elif type(function) is not FunctionType:
            bound = [function, *bound]
            function = type(function).__call__
        return FunctionBody(function, bound) if type(function) is FunctionType else None

    def agrees_with(self, signature: inspect.Signature) -> bool:
        """Return whether the named parameters have the order and the defaults that `signature` claims."""
        claimed = signature.parameters
        common = [name for name in self._positional if name in claimed]
        if common != [*claimed][: len(common)]:
            return False
        for name, default in self._defaults.items():
            if name in claimed:
                if repr(claimed[name].default) != repr(default):
                    return False
            elif name not in self._keyword_only:  # only a keyword can be added without moving the other parameters
                return False
        return True

    @property
    def has_loop(self) -> bool:
        """Whether the code contains a loop."""
        return any("BACKWARD" in each.name for each in self._instructions)

    def uses_of(self, variable: str) -> list[tuple[str, str]]:
        """Return a pair for each read of a variable: the attribute that is read or "", and the next operand.

        The next operand is the variable or constant that follows, such as `Term` in `isinstance(variable, Term)`.
        """
        uses = []
        for each, following in pairwise(self._instructions):
            if each.name == "load":
                name, *attributes = each.argument.split(".")
                if name == variable:
                    uses.append((attributes[0] if attributes else "", str(following.argument)))
        return uses

    def reads_packed_arguments(self, wrapped: object) -> bool:
        """Return whether the code reads its `*args` more often than it calls `wrapped`."""
        calls = [*self.forwardings(wrapped, _HELPER_DEPTH_MAX)]
        # The wrappers of `_TRANSPARENT_MODULES` make one call that their bytecode does not show.
        return len(self.uses_of(self._star or "")) > max(1, len(calls))

    def unpacks_into(self, function: object) -> bool:
        """Return whether the code has `*args` or `**kwargs`, and calls `function` with unpacked arguments."""
        callees = []  # a stack of the functions that are loaded, but not yet called
        for each in self._instructions if self._star or self._double_star else ():
            if each.is_called:
                callees.append(self._resolve(each.argument))
            elif each.name in _CALLS and callees and callees.pop() is function and each.name == "CALL_FUNCTION_EX":
                return True
        return False

    def forwardings(self, wrapped: object, depth: int) -> Iterator[Forwarding]:
        """Yield the forwarding of each call of `wrapped`, also through a helper as in `retry(wrapped, *args)`."""
        for index, each in enumerate(self._instructions):
            if each.name != "load" or self._resolve(each.argument) is not wrapped:
                continue
            found = self._forwarding_at(index + 1, depth)
            is_followed_by_arguments = found is not Forwarding.UNKNOWN
            if is_followed_by_arguments and self._moves_arguments(index):
                found = Forwarding.UNKNOWN
            if each.is_called:
                yield found
                continue
            helper, position = self._receiver_of(index)
            # `wrapped` is an argument of `helper`. Bind it to that parameter, and examine the helper's calls of it.
            body = FunctionBody.read(helper, [*[None] * position, wrapped]) if depth else None
            inner = [*body.forwardings(wrapped, depth - 1)] if body else []
            # Other uses, such as `signature(wrapped)`, are not followed by the arguments.
            if inner or helper is partial or is_followed_by_arguments:
                yield min([found, *inner])

    def _forwarding_at(self, start: int, depth: int) -> Forwarding:
        """Compare the arguments that are loaded between `start` and the next call with the parameters."""
        # Collect the variables and the keyword names, up to the first instruction that does more than pack them.
        loaded: list[str] = []
        keywords: list[object] = []
        ending = ""
        for each in self._instructions[start:]:
            if each.name == "load" and not each.is_called:
                loaded.append(each.argument)
            elif each.name == "constant" and isinstance(each.argument, str | tuple):
                if self._star and self._star not in loaded:  # it precedes `*args`, so it is no keyword
                    break
                keywords += [each.argument] if isinstance(each.argument, str) else each.argument
            elif each.name not in _PACKING:
                ending = each.name
                break
        positional = [name for name in (*self._positional, self._star) if name]
        named = [name for name in (*self._keyword_only, self._double_star) if name]
        # The call may pass the last positional parameters by keyword. The others must come first, and in order.
        leading = positional[: len([name for name in positional if name not in keywords])]
        if loaded[: len(leading)] != leading or any(self._changes(name, depth) for name in positional):
            return Forwarding.UNKNOWN
        loads_only_parameters = ending in _CALLS and sorted(loaded) == sorted(positional + named)
        keywords_match = [name for name in loaded[len(leading) :] if name != self._double_star] == keywords
        if loads_only_parameters and keywords_match and not any(self._changes(name, depth) for name in named):
            return Forwarding.ALL_ARGUMENTS
        return Forwarding.POSITIONAL_ARGUMENTS if positional and leading == positional else Forwarding.UNKNOWN

    def _moves_arguments(self, function_index: int) -> bool:
        """Return whether a call loads the parameters in the right order, but may pass them at other positions.

        Examples are `wrapped(*args[1:])`, `wrapped(args)` for `*args`, and `wrapped("text", first)`.
        """
        is_direct_call = self._instructions[function_index].is_called
        has_constant = False
        for index, each in enumerate(self._instructions[function_index + 1 :], function_index + 1):
            if each.name == "constant":
                has_constant = True
            elif each.name == "load":
                consumer = self._consumer_of(index)
                # The name of a keyword is a constant too, but the value that follows it goes into a dict.
                is_positional = each.argument in self._positional and not consumer.endswith(("_MAP", "DICT_MERGE"))
                if is_direct_call and has_constant and is_positional:
                    return True
                if is_direct_call and each.argument == self._star:
                    return consumer not in ("CALL_FUNCTION_EX", "LIST_EXTEND")
                # A helper, or a wrapper for wrapt, gets the tuple as an ordinary argument.
                if each.argument == (self._star or "args"):
                    return consumer not in (*_CALLS, *_PACKING)
            elif each.name not in _PACKING:
                break
        return False

    def _consumer_of(self, index: int) -> str:
        """Return the name of the instruction that uses the value loaded at `index`, or of a jump that comes first."""
        stack_size = self._instructions[index].stack_size
        for each in self._instructions[index + 1 :]:
            if each.stack_size <= stack_size:
                return each.name
        return ""

    def _changes(self, name: str, depth: int, is_dict: bool = False) -> bool:
        """Return whether the code assigns a parameter, or may change the dict of keyword arguments in it."""
        is_dict = is_dict or name == (self._double_star or "kwargs")
        for index, each in enumerate(self._instructions):
            if each.name == "store" and each.argument == name:
                return True
            if not is_dict or each.name != "load":
                continue
            variable, _, attribute = each.argument.partition(".")
            if variable == name and (attribute in _DICT_MUTATORS if attribute else self._changes_dict(index, depth)):
                return True
        return False

    def _changes_dict(self, index: int, depth: int) -> bool:
        """Return whether the dict loaded at `index` is changed by an item assignment or a helper, or is aliased."""
        following = [each.name for each in self._instructions[index + 1 :]]
        if following[0] in ("DICT_MERGE", "store"):
            return following[0] == "store"
        # Look at the instruction that ends the statement, to find `kwargs[name] = value` and `del kwargs[name]`.
        ends = ("store", "POP_", "RETURN_", "STORE_", "DELETE_")
        is_argument = following[0] in _CALLS
        if not is_argument and next((name for name in following if name.startswith(ends)), "").endswith("_SUBSCR"):
            return True
        helper, position = self._receiver_of(index)
        body = FunctionBody.read(helper, []) if depth else None
        names = body._positional[position : position + 1] if body else []
        return any(body and body._changes(name, depth - 1, is_dict=True) for name in names)

    def _receiver_of(self, index: int) -> tuple[object, int]:
        """Return the function that is passed the variable at `index`, or None, and the position of that argument."""
        position = 0
        for each in reversed(self._instructions[:index]):
            if each.is_called:
                return self._resolve(each.argument), position
            if each.name not in ("load", "constant", "PUSH_NULL"):
                break
            position += each.name != "PUSH_NULL"
        return None, 0

    def _resolve(self, dotted_name: str) -> object:
        """Return the value of a variable or its attribute, or None if it is unknown. This runs no property."""
        name, *attributes = dotted_name.split(".")
        found = self._variables.get(name)
        for attribute in attributes:
            member = inspect.getattr_static(found, attribute, None)
            is_method = type(member) is FunctionType and member is getattr(type(found), attribute, None)
            found = getattr(found, attribute, None) if is_method or type(member) is MemberDescriptorType else member
        return found


def _read_instructions(code: CodeType) -> list[_Instruction]:
    """Return the instructions of a function, followed by those of the functions that it defines."""
    found = [_Instruction("start")]
    stack_size = 0
    for each in dis.get_instructions(code):
        stack_size += dis.stack_effect(each.opcode, each.arg, jump=False)
        name = each.opname
        last = found[-1]
        if name.startswith(_LOADS + _STORES):
            # One instruction may access two variables.
            first, *others = each.argval if isinstance(each.argval, tuple) else (each.argval,)
            is_called = "NULL" in each.argrepr.split()  # a NULL on the stack marks the function of a call
            operation = "load" if name.startswith(_LOADS) else "store"
            found.append(_Instruction(operation, first, is_called, stack_size - len(others)))
            found += [_Instruction("load" if "_LOAD" in name else "store", other) for other in others]
        elif name == "LOAD_ATTR" and last.name == "load":
            last.argument += f".{each.argval}"
            last.is_called |= "NULL|self" in each.argrepr
        elif name in ("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT"):
            found.append(_Instruction("constant", each.argval))
        elif name in ("EXTENDED_ARG", "NOP"):
            continue
        else:
            # A NULL directly before the call stands for the missing `**kwargs`.
            if name == "PUSH_NULL" and last.name == "load":
                last.is_called = dis.opname[code.co_code[each.offset + 2]] != "CALL_FUNCTION_EX"
            found.append(_Instruction(name))
        found[-1].stack_size = stack_size
    nested = (each for each in code.co_consts if isinstance(each, CodeType))
    return found + [instruction for each in nested for instruction in _read_instructions(each)]
