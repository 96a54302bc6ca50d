"""Decides whether to pass the `PeriodicRun` to a periodic job's function, and the `Term` to an election's function.

`def purge(everything=False)` can take an argument, but its author meant the default. So this module follows the
argument through partials, methods and decorators to the parameter that would receive it. An optional parameter gets the
argument only if its name or annotation asks for it. It keeps its default if it is evidently meant for something else,
and otherwise the function is refused. If it is unclear what a decorator or `*args` does with the argument, the function
gets the argument, and a warning says how to make it clear.
"""

import enum
import logging
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from inspect import CO_VARARGS, Parameter, getattr_static, unwrap
from types import FunctionType, MethodType, NoneType, SimpleNamespace, UnionType
from typing import Any, Final, TypeVar, Union, get_args, get_origin, get_type_hints

from copycat.errors import ConfigurationError
from copycat.util.forwarding import Forwarding, FunctionBody, forwarding_of_wrapper
from copycat.util.function_checks import (
    check_hook,
    signature_of,
    takes_only_packed_arguments,
    with_one_parameter,
)
from copycat.util.interruptions import is_interruption
from copycat.util.tasks import IgnoringArgument

_log = logging.getLogger(__name__)

T = TypeVar("T")

_PLACEHOLDER_NAME: Final = re.compile(
    r"^_?(object|NoneType|ellipsis|default|nothing)$|missing|unset|sentinel|undefined|empty"
    r"|not_?(set|given|implemented)|no_?(run|term|value|arg|default)",
    re.IGNORECASE,
)
"""Matches the names of the classes and Enum members that stand for "no argument" in a default."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Argument:
    """The names by which a function shows that it expects the run or the term. The first of each is the usual name."""

    parameters: tuple[str, ...]
    classes: tuple[str, ...]
    attributes: tuple[str, ...]


_RUN: Final = _Argument(
    parameters=("run", "periodic_run"), classes=("PeriodicRun",), attributes=("scheduled_at", "term")
)
_TERM: Final = _Argument(
    parameters=("term",), classes=("Term", "Grant", "Guard"), attributes=("lost", "wait", "check", "epoch", "in_doubt")
)


class _Use(enum.Enum):
    """What a function would do with the argument."""

    EXPECTS = enum.auto()
    IGNORES = enum.auto()  # it accepts the argument, and never reads it
    LOSES_DEFAULT = enum.auto()  # the argument would replace a default that has another meaning
    AMBIGUOUS = enum.auto()  # the argument would replace a default, which may or may not be intended
    REJECTS = enum.auto()  # it has no parameter for the argument
    UNKNOWN = enum.auto()


def adapt_periodic(
    function: Callable[..., T], path: str, *, is_started: bool, coalesce: bool | None
) -> Callable[[Any], T]:
    """Return a callable that takes the run, and passes it to a periodic job's function unless that is a mistake.

    Args:
        is_started: True for `start_periodic`, which has never passed the run to the decorators of a function without
            parameters. With the older `run_periodic`, programs rely on such decorators getting the run.

    Raises:
        ConfigurationError: If the function does not get the run, and `coalesce` is None.
    """
    if callable(function):  # otherwise the worker explains the order of the arguments
        check_hook(function, "a periodic job")
    is_withheld = is_started and _is_decorated_without_parameters(function)
    adapted = IgnoringArgument(function) if is_withheld else _adapt(function, path, _RUN)[0]
    if coalesce is None and isinstance(adapted, IgnoringArgument):
        raise ConfigurationError(
            f"{path!r}: the function does not get its run, so it cannot tell missed runs apart. Pass coalesce=True "
            "to run once after a downtime, as for a report or a clean-up, or coalesce=False to run once for each "
            "missed time, as for adding a day's interest"
        )
    return adapted


def _is_decorated_without_parameters(function: Callable[..., object]) -> bool:
    inner = unwrap(function, stop=lambda each: not takes_only_packed_arguments(each))
    is_decorated = inner is not function and type(inner) is FunctionType
    return is_decorated and not (inner.__code__.co_argcount or inner.__code__.co_flags & CO_VARARGS)


def adapt_leader(function: Callable[..., T], path: str, *, is_on_thread: bool) -> Callable[[Any], T]:
    """Return a callable that takes the term, and passes it to an election's function unless that is a mistake.

    Args:
        is_on_thread: Whether the function cannot be cancelled, and must therefore watch its term.
    """
    check_hook(function, "the function of a leader")
    adapted, use = _adapt(function, path, _TERM)
    if is_on_thread and use not in (_Use.EXPECTS, _Use.UNKNOWN):
        message = "%r: %r cannot notice a lost leadership: give it the parameter `term`, and return once `term.lost`"
        _log.warning(message, path, function, extra={"path": path})
    return adapted


def _adapt(function: Callable[..., T], path: str, argument: _Argument) -> tuple[Callable[[Any], T], _Use]:
    name = argument.parameters[0]
    if (adapted := with_one_parameter(function, name)) is not function:
        return adapted, _Use.REJECTS
    try:
        use = _find_use(function, 0, frozenset(), argument)
    except Exception as error:  # a built-in function may have no signature, and inspecting a proxy runs its code
        if is_interruption(error):
            raise
        use = _Use.UNKNOWN
    if use in (_Use.LOSES_DEFAULT, _Use.REJECTS):
        return IgnoringArgument(function), use
    if use is _Use.AMBIGUOUS:
        raise TypeError(
            f"{path!r}: the {argument.classes[0]} would replace a default of {_describe(function)}: pass "
            f"`lambda: job()` to keep the default, or `lambda {name}: job({name})`, or name the parameter `{name}`"
        )
    if use is _Use.UNKNOWN and callable(function):
        _log.warning(
            "%r: %s gets the %s as an argument, and may not expect it: pass `lambda: job()`, or `lambda %s: job(%s)`",
            path,
            _describe(function),
            argument.classes[0],
            name,
            name,
            extra={"path": path},
        )
    return function, use


def _find_use(function: Any, position: int, keywords: frozenset[str], argument: _Argument) -> _Use:
    """Return what `function` does with the argument, in a call with `position` earlier arguments and `keywords`."""
    # Partials, bound methods and callable objects only add arguments of their own.
    if type(function) is partial:
        return _find_use(function.func, position + len(function.args), keywords.union(function.keywords), argument)
    if type(function) is MethodType:
        return _find_use(function.__func__, position + 1, keywords, argument)
    wrapped = getattr(function, "__wrapped__", None)
    has_call_method = type(type(function).__call__) in (FunctionType, MethodType) and not isinstance(function, type)
    if wrapped is None and has_call_method:
        return _find_use(_bind_call_method(function), position, keywords, argument)

    body = FunctionBody.read(function, [])
    parameter = _find_parameter(function, position)
    if parameter is None or parameter.name in keywords:
        return _Use.REJECTS
    if parameter.kind is not Parameter.VAR_POSITIONAL:
        return _use_of_parameter(function, body, parameter, argument)

    # The argument goes into `*args`, so `function` is probably a decorator's wrapper. Find the function that it wraps.
    if body is not None and not body.uses_of(parameter.name):
        return _Use.IGNORES
    if position and getattr(function, "__module__", None) == "subprocess":
        return _Use.LOSES_DEFAULT  # `partial(subprocess.run, command)` would take the argument for `bufsize`
    if wrapped is None and body is not None:  # perhaps a decorator without `functools.wraps`
        callees = [each for each in body.enclosed_functions if body.unpacks_into(each)]
        wrapped = callees[0] if len(callees) == 1 else None
    if wrapped is None:
        return _Use.UNKNOWN

    use = _find_use(wrapped, position, keywords, argument)
    if forwarding_of_wrapper(function, wrapped, None) is not Forwarding.ALL_ARGUMENTS:
        # The decorator may pass the argument on, keep it for itself, or insert another argument before it.
        if use in (_Use.LOSES_DEFAULT, _Use.AMBIGUOUS):
            return _Use.AMBIGUOUS
        may_lose_default = _find_use(wrapped, position + 1, keywords, argument) in (_Use.LOSES_DEFAULT, _Use.AMBIGUOUS)
        is_accepted = use in (_Use.EXPECTS, _Use.IGNORES) and not may_lose_default
        return _Use.EXPECTS if is_accepted and _has_parameter_for(wrapped, argument) else _Use.UNKNOWN
    if body is None or body.reads_packed_arguments(wrapped):  # a compiled wrapper may read them too
        # The decorator may need the argument, even if the wrapped function does not.
        return {_Use.LOSES_DEFAULT: _Use.AMBIGUOUS, _Use.IGNORES: _Use.EXPECTS}.get(use, use)
    return use


def _has_parameter_for(function: Any, argument: _Argument) -> bool:
    """Return whether some parameter of a decorated function is evidently meant for the argument.

    Being required is no evidence, because a decorator may supply the parameter, such as the `db` of `job(db)`.
    """
    function = unwrap(function, stop=lambda each: not takes_only_packed_arguments(each))
    body = FunctionBody.read(function, [])
    for each in signature_of(function, follow_wrapped=False).parameters.values():
        if each.kind is Parameter.VAR_KEYWORD:
            continue
        if each.kind is Parameter.VAR_POSITIONAL or each.name == "_":
            return True
        # Give the parameter a default, so that only its name, its annotation and its uses count as evidence.
        if _use_of_parameter(function, body, each.replace(default=False), argument) is not _Use.LOSES_DEFAULT:
            return True
    return False


def _find_parameter(function: Any, position: int) -> Parameter | None:
    """Return the parameter of `function` itself that receives the positional argument at `position`, or None."""
    # A wrapper or a proxy may show the signature of the function that it wraps, so look at the code that is called.
    if type(function) is FunctionType and hasattr(function, "__signature__"):
        function = FunctionType(function.__code__, {}, None, function.__defaults__, function.__closure__)
    elif type(function) is not FunctionType and hasattr(function, "__wrapped__"):
        function = _bind_call_method(function)
    for index, parameter in enumerate(signature_of(function, follow_wrapped=False).parameters.values()):
        is_positional = parameter.kind in (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
        if parameter.kind is Parameter.VAR_POSITIONAL or (is_positional and index == position):
            return parameter
    return None


def _bind_call_method(instance: object) -> Any:
    """Return the `__call__` of an object's class, bound as Python binds it: a static method gets no `self`."""
    return getattr_static(type(instance), "__call__").__get__(instance, type(instance))


def _use_of_parameter(function: Any, body: FunctionBody | None, parameter: Parameter, argument: _Argument) -> _Use:
    """Judge a parameter by its name, its annotation, its default, and the code that reads it."""
    uses = [] if body is None else body.uses_of(parameter.name)
    is_named = parameter.name.strip("_") in argument.parameters
    # A short function may end before it needs its term, so trust the name unless the function loops.
    is_ignored = body is not None and not uses and (body.has_loop or not is_named)
    annotation = _resolve_annotation(function, parameter)
    is_annotated = any(word in argument.classes for word in re.findall(r"\w+", str(annotation)))
    if parameter.default is Parameter.empty or is_named or is_annotated:
        return _Use.IGNORES if is_ignored else _Use.EXPECTS

    # The default may be a substitute for manual calls, or an unrelated object with an attribute of the same name.
    default = parameter.default
    has_attribute = any(getattr_static(default, each, ...) is not ... for each in argument.attributes)
    # As in `tick.scheduled_at`, `isinstance(tick, PeriodicRun)`, or `getattr(tick, "scheduled_at", None)`.
    is_used_like_argument = any(
        attribute in argument.attributes or operand.rpartition(".")[2] in (argument.classes[0], argument.attributes[0])
        for attribute, operand in uses
    )
    may_be_missing = _is_placeholder(default) and not _names_only_other_classes(annotation)
    return _Use.AMBIGUOUS if has_attribute or is_used_like_argument or may_be_missing else _Use.LOSES_DEFAULT


def _is_placeholder(default: object) -> bool:
    """Return whether a default only marks a missing argument, and so says nothing about the expected type."""
    names = [default.__name__ if isinstance(default, type) else type(default).__name__]
    if isinstance(default, enum.Enum):
        names.append(str(default.name))
    return any(map(_PLACEHOLDER_NAME.search, names))


def _resolve_annotation(function: Any, parameter: Parameter) -> object:
    """Return a parameter's annotation with strings evaluated, or unchanged if that fails."""
    try:
        annotated = SimpleNamespace(__annotations__={"parameter": parameter.annotation})
        return get_type_hints(annotated, function.__globals__)["parameter"]
    except Exception as error:  # for example, a name that is imported only for type checkers
        if is_interruption(error):
            raise
    return parameter.annotation


def _names_only_other_classes(annotation: object) -> bool:
    """Return whether an annotation, such as `int | None`, admits only None and specific classes."""
    members = get_args(annotation) if get_origin(annotation) in (Union, UnionType) else (annotation,)
    for member in members:
        cls = get_origin(member) or member
        if not isinstance(cls, type) or cls in (object, Any, Parameter.empty) or getattr(cls, "_is_protocol", False):
            return False
    return annotation is not NoneType


def _describe(function: Any) -> str:
    """Return a function's name and the names of its parameters. Defaults and bound arguments may be secrets."""
    while type(function) is partial:
        function = function.func
    name = getattr(function, "__qualname__", type(function).__name__)
    try:
        return f"{name}({', '.join(signature_of(function).parameters)})"
    except Exception as error:
        if is_interruption(error):
            raise
    return str(name)
