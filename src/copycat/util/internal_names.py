"""Keeps the released spellings of internal members working, in classes that users may have subclassed.

Earlier releases spelled some internal members of public classes without an underscore, such as `Storage.open_log`.
Such a member is now called `_open_log_`. As in the `enum` module, the trailing underscore prevents a collision with a
private `_open_log` that a user's subclass may already have.

Copycat uses only the new name, which is an ordinary attribute. The released name is a descriptor, because a
`__getattr__` or `__setattr__` hook would slow down every attribute of the class.
"""

from collections.abc import Callable
from typing import Any, Final, TypeVar

C = TypeVar("C", bound=type)

_MISSING: Final[Any] = object()


def now_internal(*names: str) -> Callable[[C], C]:
    """Return a class decorator that makes each `name` an alias of `_name_`.

    Programs can read, call, assign and delete the alias on an instance, and override it in a subclass or a mixin.
    Assigning to it on an existing class only replaces the alias: nothing but a metaclass could notice that assignment.
    """

    def add_aliases(base: Any) -> Any:
        own_hook = vars(base).get("__init_subclass__")

        def init_subclass(cls: type[Any], /, **options: Any) -> None:
            hook = own_hook.__get__(None, cls) if own_hook else super(base, cls).__init_subclass__
            hook(**options)
            for name in names:
                if not isinstance(_class_attribute(cls, name), ReleasedName):
                    setattr(cls, f"_{name}_", Redirect(name))

        for name in names:
            setattr(base, name, ReleasedName(name))
        base.__init_subclass__ = classmethod(init_subclass)
        base.__dir__ = _dir_without_aliases
        return base

    return add_aliases


class ReleasedName:
    """The released spelling of an internal member. Do not use it in new programs."""

    # An override reaches this descriptor through `super()`. It must bypass the Redirect, which leads to that override.

    def __init__(self, name: str) -> None:
        self._internal = f"_{name}_"

    def __get__(self, instance: object, owner: type) -> Any:
        member = _class_attribute(owner, self._internal)
        if instance is None:
            if member is _MISSING:
                return self
        elif not hasattr(member, "__set__"):
            value = getattr(instance, "__dict__", {}).get(self._internal, _MISSING)
            if value is not _MISSING:
                return value
            if member is _MISSING:
                raise self._missing_error(instance)
        return member.__get__(instance, owner) if hasattr(member, "__get__") else member

    def __set__(self, instance: object, value: object) -> None:
        member = _class_attribute(type(instance), self._internal)
        if hasattr(member, "__set__"):
            member.__set__(instance, value)
        else:
            instance.__dict__[self._internal] = value

    def __delete__(self, instance: object) -> None:
        member = _class_attribute(type(instance), self._internal)
        if hasattr(member, "__delete__"):
            member.__delete__(instance)
        elif instance.__dict__.pop(self._internal, _MISSING) is _MISSING:
            raise self._missing_error(instance)

    def _missing_error(self, instance: object) -> AttributeError:
        return AttributeError(f"{type(instance).__name__!r} object has no attribute {self._internal[1:-1]!r}")


class Redirect:
    """Replaces `_name_` in a class that defines `name` itself, so that Copycat uses that definition."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> Any:
        return getattr(owner if instance is None else instance, self._name)

    def __set__(self, instance: object, value: object) -> None:
        setattr(instance, self._name, value)

    def __delete__(self, instance: object) -> None:
        delattr(instance, self._name)


def _class_attribute(cls: type, name: str) -> Any:
    """Return the first definition of `name` in the method resolution order that is not a Redirect, or _MISSING."""
    for base in cls.__mro__:
        found = vars(base).get(name, _MISSING)
        if found is not _MISSING and not isinstance(found, Redirect):
            return found
    return _MISSING


def _dir_without_aliases(self: object) -> list[str]:
    return [name for name in object.__dir__(self) if not isinstance(_class_attribute(type(self), name), ReleasedName)]
