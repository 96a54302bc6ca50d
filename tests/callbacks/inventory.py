"""Finds the public parameters that take a function, and the public calls that return a stream or a live view."""

import inspect
import re
import sys
from collections import abc
from functools import cache
from importlib import import_module

from tools.site.public_names import MODULES, PRIVATE_MEMBERS

from copycat.util.function_checks import signature_of

ASYNCIO, BLOCKING = APIS = ("asyncio", "blocking")

FUNCTION_NAME = re.compile(r"on_\w+|\w*(callback|function|handler|hook|condition|predicate)")
"""The names of parameters that take a function, whatever their annotation says."""


@cache
def public_objects():
    """Return each public class and function with its API and its name."""
    found = {}
    for module_name, listed in MODULES.items():
        module = import_module(module_name)
        for name in listed or getattr(module, "__all__", None) or [each for each in vars(module) if each[0] != "_"]:
            each = getattr(module, name)
            if (inspect.isclass(each) or inspect.isfunction(each)) and each.__module__.startswith("copycat"):
                found.setdefault(each, (BLOCKING if each.__module__.startswith("copycat.blocking") else ASYNCIO, name))
    return found


def public_calls():
    """Yield the API, the name and the function of each public call. An inherited method counts for its public base."""
    for each, (api, name) in public_objects().items():
        if not inspect.isclass(each):
            yield api, name, each
            continue
        bases = [base for base in each.__mro__[1:] if base in public_objects()]
        for member in dir(each):
            is_private = member.startswith("_") and member not in ("__init__", "__call__")
            if is_private or member in PRIVATE_MEMBERS.get(name, "").split():
                continue
            attribute = inspect.getattr_static(each, member, None)
            is_inherited = any(inspect.getattr_static(base, member, None) is attribute for base in bases)
            function = attribute.fget if isinstance(attribute, property) else getattr(attribute, "__func__", attribute)
            if inspect.isfunction(function) and not is_inherited and not is_of_standard_library(function):
                yield api, name if member == "__init__" else f"{name}.{member}", function


def is_of_standard_library(function):
    return function.__module__.partition(".")[0] in sys.stdlib_module_names


def objects_named_by(annotation, function):
    """Return the classes and aliases that an annotation mentions, also if only type checkers import them."""
    text = annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)
    public = {name: each for each, (_, name) in public_objects().items()}
    scope = {**vars(abc), **public, **function.__globals__}
    return [resolve(name, scope) for name in re.findall(r"[A-Za-z_][\w.]*", text)]


def resolve(name, scope):
    module, _, last = name.rpartition(".")
    return getattr(sys.modules.get(module), last, None) or scope.get(last)


def takes_function(parameter, function):
    def describes_function(each):
        if inspect.isclass(each):
            return each is abc.Callable or (getattr(each, "_is_protocol", False) and "__call__" in vars(each))
        return hasattr(each, "__origin__") and "Callable" in str(each)

    named = objects_named_by(parameter.annotation, function)
    return bool(FUNCTION_NAME.fullmatch(parameter.name)) or any(map(describes_function, named))


def function_parameters():
    """Return each parameter that takes a function, as in `("asyncio", "DistributedMap.on_add(on_gap)")`."""
    return {
        (api, f"{name}({parameter.name})")
        for api, name, function in public_calls()
        for parameter in signature_of(function).parameters.values()
        if takes_function(parameter, function)
    }


def calls_returning(is_wanted):
    found = set()
    for api, name, function in public_calls():
        named = objects_named_by(signature_of(function).return_annotation, function)
        if not name.endswith(".__call__") and any(inspect.isclass(each) and is_wanted(each) for each in named):
            found.add((api, name))
    return found


def streams():
    """Return each call whose result is an iterator, as in `("blocking", "DistributedTopic.messages")`."""
    return calls_returning(lambda cls: cls is abc.Iterable or issubclass(cls, abc.AsyncIterable | abc.Iterator))


def views():
    """Return each call whose result is a mirror, or a mapping or set that may change while it is read."""

    def is_view(cls):
        is_container = issubclass(cls, abc.Mapping | abc.Set) and cls.__module__ != "builtins"
        return is_container or any(base.__name__ == "Mirror" for base in cls.__mro__)

    return calls_returning(is_view)
