"""Constructor options that are declared once, as the fields of a frozen, self-validating dataclass.

`help()`, type checkers and `builder()` derive a constructor's parameters from these fields:

    class Server:
        @with_options_signature(ServerOptions)
        def __init__(self, *arguments: Any, **named: Any) -> None:
            options = ServerOptions(*arguments, **named)

    Server("a", members, join=True)

To construct a server from an existing options object, call `Server(**vars(options))`.
"""

import inspect
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, fields
from inspect import cleandoc
from math import inf
from types import UnionType
from typing import Any, ClassVar, Concatenate, Final, Generic, NamedTuple, ParamSpec, TypeVar

from copycat.errors import ConfigurationError
from copycat.util.usage_hints import deprecated

P = ParamSpec("P")
T = TypeVar("T")


class NotGiven:
    """A sentinel default for a parameter for which None is a meaningful value. Create one instance per parameter.

    `help()` shows it as `...` instead of as an object with a memory address.
    """

    def __repr__(self) -> str:
        return "..."


BYTES_PER_UNIT: Final = {
    "B": 1,
    **{f"{letter}iB": 1024**power for power, letter in enumerate("KMGT", 1)},
    **{f"{letter}B": 1000**power for power, letter in enumerate("KMGT", 1)},
}
"""The number of bytes in each size unit."""

MICROSECONDS_PER_UNIT: Final = {
    "us": 1,
    "ms": 1000,
    "s": 10**6,
    "m": 60 * 10**6,
    "h": 3600 * 10**6,
    "d": 86_400 * 10**6,
}
"""The number of microseconds in each time unit."""


def parse_quantity(text: str, units: Mapping[str, int]) -> int | None:
    """Parse a number with a unit from `units`, such as 1.5GiB or 500ms, or return None if `text` has another form."""
    found = re.fullmatch(r"(\d{1,20}(?:\.\d+)?) ?([A-Za-z]+)", text, re.ASCII)
    return round(float(found[1]) * units[found[2]]) if found and found[2] in units else None


def parse_boolean(text: str) -> bool:
    """Parse a word for yes or no, or raise ValueError. An empty text means no."""
    if text.lower() in ("1", "true", "yes", "on"):
        return True
    if text.lower() in ("0", "false", "no", "off", ""):
        return False
    raise ValueError(f"{text!r} is neither yes nor no")


class Range(NamedTuple):
    """The valid range of a numeric option, both in Python and as a command-line flag.

    Attributes:
        unit: The name of the unit, for error messages.
        zero_meaning: A description of what 0 means. If it is set, 0 is valid even below the minimum.
    """

    minimum: float
    maximum: float = inf
    unit: str = ""
    zero_meaning: str = ""

    def contains(self, number: float) -> bool:
        """Return whether `number` is a valid value for the option."""
        return (self.minimum <= number <= self.maximum and number < inf) or (number == 0 and bool(self.zero_meaning))

    def require(self, name: str, number: float) -> None:
        """Raise ConfigurationError if `number` is not a valid value for the option called `name`."""
        if self.contains(number):
            return
        if self.maximum < inf:
            words = f"{self.minimum} to {self.maximum} {self.unit}"
        else:
            words = f"{self.minimum} or more" if self.minimum else f"a number of {self.unit}"
        zero = f", or 0: {self.zero_meaning}" if self.zero_meaning else ""
        raise ConfigurationError(f"{name} is {number!r}; it must be {words}{zero}", option=name)


@dataclass(frozen=True, eq=False, repr=False)  # each generated method adds 0.2 ms to the import time
class Options:
    """The base class of dataclasses that declare and validate a constructor's options.

    Raises:
        ConfigurationError: If a value is invalid, or values contradict each other.
    """

    RANGES: ClassVar[Mapping[str, Range]] = {}

    def __post_init__(self) -> None:
        """Validate and normalize the options. Subclasses override this."""

    def validate_ranges(self) -> None:
        """Raise ConfigurationError if an option that is not None lies outside its range in `RANGES`."""
        for name, within in self.RANGES.items():
            if (number := getattr(self, name)) is not None:
                within.require(name, number)

    def validate_type(self, name: str, expected_type: type | UnionType, description: str) -> None:
        """Raise ConfigurationError if the option `name` is neither None nor of `expected_type`.

        Args:
            description: A description of the expected type, for the error message.
        """
        value = getattr(self, name)
        if value is not None and not isinstance(value, expected_type):
            raise ConfigurationError(f"{name}= must be {description}, not {value!r}", option=name)

    def parse_option(self, name: str, reader: Callable[[Any], object]) -> None:
        """Replace the value of the option `name` with `reader(value)`.

        A ConfigurationError from `reader` is marked as concerning that option.
        """
        with tag_errors_with_option(name):
            self.set_normalized(name, reader(getattr(self, name)))

    def set_normalized(self, name: str, value: object) -> None:
        """Set an option of this frozen instance to its normalized value. Call this only from `__post_init__`."""
        object.__setattr__(self, name, value)

    def values_declared_by(self, options_class: type["Options"]) -> dict[str, Any]:
        """Return the values of the options that `options_class` also declares, by name."""
        return {field.name: getattr(self, field.name) for field in fields(options_class)}


@contextmanager
def tag_errors_with_option(option: str) -> Iterator[None]:
    """Set the `option` attribute of any ConfigurationError raised inside the block, unless it is already set."""
    try:
        yield
    except ConfigurationError as error:
        error.option = error.option or option
        raise


def with_options_signature(
    options_class: Callable[P, "Options"],
) -> Callable[[Callable[..., None]], Callable[Concatenate[Any, P], None]]:
    """Return a decorator that gives a constructor the signature and documentation of an options class."""

    def decorate(construct: Any) -> Any:
        construct.__wrapped__ = options_class.__init__  # `inspect.signature` follows this attribute
        construct.__doc__ = combined_docstring(options_class)
        return construct

    return decorate


def combined_docstring(options_class: Any) -> str:
    """Return the concatenated docstrings of an options class and its base classes."""
    declaring = [each for each in options_class.__mro__ if issubclass(each, Options) and each is not Options]
    return "\n\n".join(cleandoc(each.__doc__ or "") for each in declaring)


class Builder(Generic[T]):
    """Collects keyword arguments for a callable, and then calls it."""

    def __init__(self, factory: Callable[..., T], *arguments: Any) -> None:
        self._factory = factory
        self._arguments = arguments
        self._options: dict[str, Any] = {}

    def set(self, **options: Any) -> "Builder[T]":
        """Set options by name, replacing any earlier values, and return the builder.

        Raises:
            ConfigurationError: If the class has no option of that name. The message lists the valid names.
        """
        parameters = inspect.signature(self._factory).parameters
        takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
        named = (inspect.Parameter.KEYWORD_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
        known = [name for name, each in parameters.items() if each.kind in named]
        unknown = [] if takes_any else [name for name in options if name not in known]
        if unknown:
            owner = getattr(self._factory, "__qualname__", repr(self._factory))
            raise ConfigurationError(f"{owner} has no option {', '.join(unknown)}; it takes {', '.join(known)}")
        self._options.update(options)
        return self

    def build(self) -> T:
        """Create an instance with the collected options. It may be called again to create another instance.

        Exceptions from the constructor propagate.

        Raises:
            ConfigurationError: If a required argument is missing, or an argument is given twice.
        """
        try:
            inspect.signature(self._factory).bind(*self._arguments, **self._options)
        except TypeError as error:
            owner = getattr(self._factory, "__qualname__", repr(self._factory))
            raise ConfigurationError(f"cannot build {owner}: {error}") from error
        return self._factory(*self._arguments, **self._options)


class Buildable:
    """A mixin that adds `builder()` to a class: `X.builder(*arguments).set(option=value).build()`."""

    @classmethod
    @deprecated("call the class with keyword arguments")
    def builder(cls: type[T], *arguments: Any) -> Builder[T]:
        """Return a builder that will call this class with `arguments` and the options that are set on it."""
        return Builder(cls, *arguments)
