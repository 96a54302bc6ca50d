"""Names that an object answers to, although `dir`, `help`, editors and type checkers do not know them.

First guesses of people who know other libraries, such as `counter.incr()`, do not work: the error names the call that
there is. Former names, which were public by accident and have an underscore now, keep working.

A documented name that has a better twin stays in sight, and is `deprecated`: editors strike it through.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import wraps
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

if TYPE_CHECKING:
    from typing_extensions import deprecated as deprecated
else:

    def deprecated(instead):
        """Programs print nothing, and need no other library."""
        return lambda old: old


C = TypeVar("C", bound=type[Any])
F = TypeVar("F", bound=Callable[..., Any])

SIGNS: Final = {
    "()": (),
    "[]": ("__getitem__",),
    "[]=": ("__setitem__",),
    "del": ("__delitem__",),
    "in": ("__contains__",),
    "len()": ("__len__",),
    "+=": ("__iadd__",),
    "for": ("__iter__",),
    "async for": ("__aiter__",),
    "with": ("__enter__", "__exit__"),
    "async with": ("__aenter__", "__aexit__"),
}
"""What stands in a program for a special method."""


def explain(kind: type[Any], instead: Mapping[str, str]) -> None:
    """Have the objects of a class explain what does not work with them.

    Args:
        instead: what to write, by name, by one of the SIGNS, or by a method and an argument that it does not take, as
            "get(block=)" or "delete(key)". That costs each call 0.15 µs, or 2 % of a put among many: after "blocking "
            it is left to the class whose calls wait. Those of the classes above it stay.
    """
    known: dict[str, str] = {**getattr(kind, "_instead", {}), **instead}
    kind._instead = known
    if known.keys() - SIGNS.keys():  # it slows down each attribute
        kind.__getattr__ = _explain_name
    if "()" in instead:
        kind.__init__ = _explain_making(kind.__init__, instead["()"])
    for sign in SIGNS.keys() & instead.keys():
        for method in SIGNS[sign]:
            setattr(kind, method, _refusal(sign, instead[sign]))
    if "len()" in instead:
        kind.__bool__ = _is_there
    for method in {
        guess.partition("(")[0] for guess in instead if "(" in guess and guess not in SIGNS and " " not in guess
    }:
        setattr(kind, method, explained(getattr(kind, method), instead))


def explained(function: F, instead: Mapping[str, str] | None = None) -> F:
    """Have a plain function answer an argument that it does not take with what to write: as `instead` says, or with the
    parameters that it has."""

    @wraps(function)
    def call(*given: Any, **named: Any) -> Any:
        try:
            return function(*given, **named)
        except TypeError:
            if answer := _explain_arguments(function, len(given), named, instead or {}):
                raise TypeError(answer) from None
            raise

    return cast("F", call)


def formerly(*names: str, **renamed: str) -> Callable[[C], C]:
    """Have the objects of a class answer to what earlier releases called their members: `@formerly("end")`.

    Args:
        names: each is `_name` now.
        renamed: by its former name, what a member is called now. Those of the classes above it stay.
    """

    def keep(kind: Any) -> Any:
        kind._former = {**getattr(kind, "_former", {}), **{name: f"_{name}" for name in names}, **renamed}
        kind.__getattr__ = _explain_name
        return kind

    return keep


def without_await(instead: Mapping[str, str]) -> dict[str, str]:
    """The same for a class whose calls wait."""
    return {
        guess.removeprefix("async ").removeprefix("blocking "): call.replace("await ", "").replace("async ", "")
        for guess, call in instead.items()
    }


def _explain_name(self: object, name: str) -> Any:
    """Called for what an object does not have."""
    if now := getattr(type(self), "_former", {}).get(name):
        return getattr(self, now)
    kind = type(self).__name__
    call = getattr(type(self), "_instead", {}).get(name)
    if call is None:
        raise AttributeError(f"{kind!r} object has no attribute {name!r}", name=name, obj=self)
    raise AttributeError(f"{kind} has no {name!r}: write {call}")


def _explain_arguments(
    function: Callable[..., Any], count: int, named: Iterable[str], instead: Mapping[str, str]
) -> str | None:
    """count: of those without a keyword. None: there is nothing to add to what Python says."""
    from difflib import get_close_matches
    from inspect import signature

    name = function.__name__
    parameters = signature(function).parameters
    known = [each for each in parameters if each != "self"]
    if count > sum(each.kind is not each.KEYWORD_ONLY for each in parameters.values()):
        for guess, call in instead.items():
            if guess.startswith(f"{name}(") and "=" not in guess:
                return f"there is no {guess}: write {call}"
    for guess in named:
        if guess not in known:
            near = [f"{each}=" for each in get_close_matches(guess, known, n=1)]
            call = instead.get(f"{name}({guess}=)") or "".join(near) or f"{name}({', '.join(known)})"
            return f"{name}() takes no {guess}=: write {call}"
    return None


def _explain_making(make: Callable[..., None], call: str) -> Callable[..., None]:
    """A handle is made of what Copycat has, which is no text and creates nothing itself."""

    @wraps(make)
    def init(self: object, *given: Any, **named: Any) -> None:
        guessed = (*given, *named.values())
        if not guessed or hasattr(guessed[0], "create") or any(isinstance(each, str) for each in guessed):
            raise TypeError(f"a {type(self).__name__} is not made like this: write {call}")
        make(self, *given, **named)

    return init


def _refusal(sign: str, call: str) -> Callable[..., Any]:
    def refuse(self: object, *_: object) -> Any:
        raise TypeError(f"{sign!r} does not work with a {type(self).__name__}: write {call}")

    return refuse


def _is_there(_: object) -> bool:
    """An object with a length would be asked for that."""
    return True
