"""Identifies the calls of a cached function.

The key of a call is the digest of its arguments, and is the same in every release and install directory. Calls of two
programs, or with arguments that differ only in their variant, can therefore have one key. Such a call stores a label
with its result. A call that finds another call's label continues under a key that it derives from that label. Each
label contains a new fencing token, so removing the first entry also makes all derived keys unreachable.
"""

import inspect
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256
from types import EllipsisType, NoneType
from typing import Any

from copycat.errors import SerializationError, UsageError
from copycat.function_cache.arguments import ArgumentEncoder, KnownClasses
from copycat.function_cache.decorators import find_forwarding, find_hidden_function
from copycat.function_cache.names import find_definition, identify_program, qualified_name, short_digest, subclasses_of
from copycat.io.serializer import Serializer
from copycat.io.values import encode_plain
from copycat.util.forwarding import Forwarding
from copycat.util.function_checks import signature_of
from copycat.util.interruptions import is_interruption

_Positional = tuple[Any, ...]
_Keywords = dict[str, Any]


@dataclass(slots=True, kw_only=True)
class CallIdentity:
    """All that distinguishes a call from the other calls of its function.

    Attributes:
        program: See `identify_program`.
        needs_label: Whether a result without a label belongs to another call. Otherwise it is this call's result,
            which may have been stored before results had labels.
        doubt: Why the call cannot be identified, and must not be cached, or "".
    """

    key: str = ""
    variant: str = ""
    program: tuple[str, ...] = ()
    needs_label: bool = False
    doubt: str = ""

    def make_label(self, token: int) -> str:
        """Return the label for a result that was computed under the lock with `token`, or "" if it needs none."""
        return ":".join((str(token), self.variant, *self.program)) if self.variant or self.program else ""

    def matches(self, label: str) -> bool:
        """Return whether the result with this label, which may be empty, is a result of this call."""
        if not label:
            return not self.needs_label
        variant, *program = label.partition(":")[2].split(":")
        return variant == self.variant and not (program and self.program and {*program}.isdisjoint(self.program))

    def derive_key(self, label: str) -> str:
        """Return the key for this call's result while its own key holds another call's result, with `label`."""
        return f"{self.key}/{short_digest((label, self.variant, self.program[:1]))}"


class CallIdentifier:
    """Identifies the calls of one function.

    Args:
        is_named: Whether the user has named the function, so that all functions with that name share their results.
    """

    def __init__(
        self,
        function: Any,
        signature: inspect.Signature,
        serializer: Serializer,
        *,
        path: str,
        ignored: set[str],
        key_function: Callable[..., object] | None,
        is_named: bool,
    ) -> None:
        self._inner = inspect.unwrap(function)
        self._signature = signature
        self._serializer = serializer
        self._path = path
        self._ignored = ignored
        self._key_function = key_function
        self._function = function
        self._is_named = is_named
        self._own_program = () if is_named else identify_program(self._inner)
        self._known_classes: KnownClasses = {}
        self._first_parameter = next(iter(signature.parameters), "")
        self._class_name = self._inner.__qualname__.rpartition(".")[0]
        method = inspect.unwrap(function, stop=inspect.ismethod)
        self._is_bound = inspect.ismethod(method)
        self._bound_object = method.__self__ if self._is_bound and not is_named and key_function is None else None
        self._separates_subclasses = not is_named and self._first_parameter in ignored

    @cached_property
    def _forwarding(self) -> Forwarding:
        """What the decorators do. It is found at the first call, when their helpers have been defined."""
        found = find_forwarding(self._function, self._signature)
        # A wrapper without `functools.wraps` shows its true signature, so `key=` gets the right arguments.
        return min(found, self._hidden[1]) if self._hidden and self._key_function is None else found

    @cached_property
    def _hidden(self) -> tuple[Any, Forwarding] | None:
        return find_hidden_function(self._function)

    @cached_property
    def _program(self) -> tuple[str, ...]:
        """See `identify_program`. All functions below one decorator without `functools.wraps` have one cache."""
        if self._is_named or self._hidden is None:
            return self._own_program
        function = self._hidden[0]
        return tuple(short_digest((qualified_name(function), each)) for each in identify_program(function) or [""])

    def identify(self, args: _Positional, kwargs: _Keywords) -> CallIdentity:
        """Return the identity of a call.

        Raises:
            SerializationError: If an argument has no stable key.
        """
        if self._key_function is None and self._forwarding is not Forwarding.ALL_ARGUMENTS:
            return CallIdentity(doubt="a decorator below memoize may add, drop or change arguments")
        values = None if self._forwarding is Forwarding.UNKNOWN else self._values_by_signature(args, kwargs)
        given = None
        if values is not None and self._forwarding is Forwarding.POSITIONAL_ARGUMENTS:
            # `key=` cannot tell defaults, keywords and positional arguments apart, but the decorator can.
            given = len(args), sorted(kwargs)
        if values is None and (values := self._values_by_key_function(args, kwargs)) is None:
            return CallIdentity(doubt="the arguments do not fit the signature of the function or of its key=")
        receiver = self._bound_object
        if self._separates_subclasses and self._is_method:
            # A subclass may override whatever the method uses, even if the instance does not matter.
            cls = _class_of(values[self._first_parameter])
            receiver = None if cls.__qualname__ == self._class_name else cls
        return self._identify_values(values, receiver, given)

    def _values_by_signature(self, args: _Positional, kwargs: _Keywords) -> Mapping[str, Any] | None:
        if (bound := _bind(self._signature, args, kwargs)) is None:
            return None
        bound.apply_defaults()
        if self._key_function is None:
            return bound.arguments
        if self._forwarding is Forwarding.ALL_ARGUMENTS:
            return {"key": self._key_function(*bound.args, **bound.kwargs)}
        return self._values_by_key_function(bound.args, bound.kwargs)

    def _values_by_key_function(self, args: _Positional, kwargs: _Keywords) -> Mapping[str, Any] | None:
        if self._key_function is None or (self._key_signature and _bind(self._key_signature, args, kwargs) is None):
            return None
        return {"key": self._key_function(*args, **kwargs)}

    @cached_property
    def _key_signature(self) -> inspect.Signature | None:
        with suppress(ValueError):  # some built-in functions have no signature
            return None if self._key_function is None else signature_of(self._key_function)
        return None

    def _identify_values(
        self, values: Mapping[str, Any], receiver: object = None, given: object = None
    ) -> CallIdentity:
        encoder = ArgumentEncoder(self._serializer, self._known_classes)
        digest = sha256()
        variants = [] if given is None else [encode_plain(given)]
        for name, value in values.items():
            try:
                if name not in self._ignored:
                    key, variant = encoder.encode(value)
                    digest.update(encode_plain([name, key]))
                    variants.append(variant)
            except (SerializationError, RecursionError) as error:
                advice = f"Write ignore=[{name!r}] if it does not affect the result. Otherwise, "
                raise SerializationError(
                    f"{self._path}: {name}, of type {type(value).__qualname__}, has no stable key. "
                    f"{'' if self._key_function else advice}"
                    "key= must be a function of the arguments that returns plain data, such as a tuple of ids"
                ) from error
        if receiver is not None:
            encoder.needs_label |= not self._is_bound
            try:
                variants += encoder.encode(receiver)
            except SerializationError, RecursionError:
                encoder.doubt = f"it is bound to a {type(receiver).__qualname__}, which has no stable key"
        return CallIdentity(
            key=digest.hexdigest(),
            variant=short_digest(encode_plain(variants)) if any(variants) else "",
            program=self._program,
            needs_label=encoder.needs_label,
            doubt=encoder.doubt,
        )

    def keys_to_invalidate(self, args: _Positional, kwargs: _Keywords) -> list[str]:
        """Return each key under which some worker may have cached a call.

        Raises:
            UsageError: If the function is a method, and the arguments lack the instance or class.
            TypeError: If the arguments do not fit the function.
        """
        keys = []
        if self._may_lack_receiver(args, kwargs):
            first = self._first_parameter
            is_placeholder = args and first in self._ignored and type(args[0]) in (NoneType, EllipsisType, object)
            if not is_placeholder:
                raise UsageError(
                    f"invalidate() of a method needs the {'class' if first == 'cls' else 'instance'}: "
                    f"write {self._inner.__name__}.invalidate({first}, ...)"
                )
            if args[0] is None:  # which may be the method's first real argument just as well
                keys.append(self.identify((None, *args), kwargs).key)
        keys.append(self.identify(args, kwargs).key)
        if self._forwarding is not Forwarding.ALL_ARGUMENTS:
            # The call may have spelled out a default, or passed by position what is a keyword here. The signature shows
            # that, but a decorator may have moved the arguments, so `key=` may raise anything.
            try:
                if (values := self._values_by_signature(args, kwargs)) is not None:
                    keys.append(self._identify_values(values).key)
            except Exception as error:
                if is_interruption(error):
                    raise
        if not any(keys) and (self._key_function or self._forwarding is Forwarding.ALL_ARGUMENTS):
            (self._key_signature or self._signature).bind(*args, **kwargs)  # raises the TypeError
        return sorted({*keys} - {""})

    def _may_lack_receiver(self, args: _Positional, kwargs: _Keywords) -> bool:
        """Return whether the arguments fit `shop.price.invalidate(7)`, for which Python does not pass `shop`."""
        if not self._is_method:
            return False
        classes = (*_class_of(args[0]).__mro__, *type(args[0]).__mro__) if args else ()
        for cls in classes:
            member = vars(cls).get(self._inner.__name__)
            if cls.__qualname__ == self._class_name or (member and inspect.unwrap(member) is self._inner):
                return False
        signatures = [self._signature]
        if self._key_signature and self._forwarding is not Forwarding.ALL_ARGUMENTS:
            signatures.append(self._key_signature)
        return any(_bind(each, (None, *args), kwargs) is not None for each in signatures)

    @cached_property
    def _is_method(self) -> bool:
        """Whether Python passes an instance or a class first. The class does not exist yet when `memoize` runs."""
        if self._is_bound or not self._class_name or self._class_name.endswith("<locals>"):
            return self._first_parameter == "self"
        owner = find_definition(self._inner.__module__, self._class_name)
        for cls in [owner] if isinstance(owner, type) else subclasses_of(object):
            if cls.__qualname__ == self._class_name and self._inner.__name__ in vars(cls):
                return not isinstance(vars(cls)[self._inner.__name__], staticmethod)
        return self._first_parameter in ("self", "cls")


def _bind(signature: inspect.Signature, args: _Positional, kwargs: _Keywords) -> inspect.BoundArguments | None:
    try:
        return signature.bind(*args, **kwargs)
    except TypeError:
        return None


def _class_of(receiver: object) -> type:
    return receiver if isinstance(receiver, type) else receiver.__class__
