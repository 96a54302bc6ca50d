"""Options that are declared once, as the fields of a frozen class that checks itself.

`help()`, type checkers and `builder()` know the arguments of a constructor from these fields:

    class Server:
        @takes(ServerOptions)
        def __init__(self, *arguments: Any, **named: Any) -> None:
            options = ServerOptions(*arguments, **named)

    Server("a", members, join=True)

With an object of them at hand, it is `Server(**vars(options))`.
"""

import inspect
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, fields
from inspect import cleandoc
from math import inf
from typing import Any, ClassVar, Concatenate, Final, Generic, NamedTuple, ParamSpec, TypeVar

from copycat.errors import ConfigurationError
from copycat.util.first_guesses import deprecated

P = ParamSpec("P")
T = TypeVar("T")


class NotGiven:
    """The default of an argument for which None has a meaning. Make one for each.

    Help shows it as `...`, and not as an object at some address.
    """

    def __repr__(self) -> str:
        return "..."


SIZES: Final = {
    "B": 1,
    **{f"{letter}iB": 1024**power for power, letter in enumerate("KMGT", 1)},
    **{f"{letter}B": 1000**power for power, letter in enumerate("KMGT", 1)},
}
"""In bytes."""

TIMES: Final = {"us": 1, "ms": 1000, "s": 10**6, "m": 60 * 10**6, "h": 3600 * 10**6, "d": 86_400 * 10**6}
"""In microseconds."""


def amount_of(text: str, units: Mapping[str, int]) -> int | None:
    """Read a number that names one of these units, such as 1.5GiB or 500ms; None for any other text."""
    found = re.fullmatch(r"(\d{1,20}(?:\.\d+)?) ?([A-Za-z]+)", text, re.ASCII)
    return round(float(found[1]) * units[found[2]]) if found and found[2] in units else None


class Range(NamedTuple):
    """The numbers that an option takes, in Python and as a flag.

    Attributes:
        unit: what they count.
        zero: what 0 means, if it is taken whatever the least is.
    """

    least: float
    most: float = inf
    unit: str = ""
    zero: str = ""

    def has(self, number: float) -> bool:
        """Whether the option takes this number."""
        return (self.least <= number <= self.most and number < inf) or (number == 0 and bool(self.zero))

    def require(self, name: str, number: float) -> None:
        """Raise ConfigurationError, unless the option of this name takes the number."""
        if self.has(number):
            return
        if self.most < inf:
            words = f"{self.least} to {self.most} {self.unit}"
        else:
            words = f"{self.least} or more" if self.least else f"a number of {self.unit}"
        zero = f", or 0: {self.zero}" if self.zero else ""
        raise ConfigurationError(f"{name} is {number!r}; it must be {words}{zero}", option=name)


@dataclass(frozen=True, eq=False, repr=False)  # each method that is generated costs every program 0.2 ms
class Options:
    """The base of these classes.

    Making one raises ConfigurationError for values that cannot be, or contradict one another.
    """

    RANGES: ClassVar[Mapping[str, Range]] = {}

    def __post_init__(self) -> None:
        """Check them, and give them their usual form."""

    def expect_ranges(self) -> None:
        """Raise ConfigurationError for an option that is given, and not within its range."""
        for name, within in self.RANGES.items():
            if (number := getattr(self, name)) is not None:
                within.require(name, number)

    def expect(self, name: str, kind: Any, words: str) -> None:
        """Raise ConfigurationError if this option is given and not of this kind, which people know by these words."""
        value = getattr(self, name)
        if value is not None and not isinstance(value, kind):
            raise ConfigurationError(f"{name}= is {words}, not {value!r}", option=name)

    def read(self, name: str, reader: Callable[[Any], object]) -> None:
        """Give an option the form that `reader` makes of it."""
        with at_fault(name):
            self.settle(name, reader(getattr(self, name)))

    def settle(self, name: str, value: object) -> None:
        """Give an option its usual form. Only for `__post_init__`."""
        object.__setattr__(self, name, value)

    def part(self, kind: type["Options"]) -> dict[str, Any]:
        """Those that `kind` declares, too, by name."""
        return {field.name: getattr(self, field.name) for field in fields(kind)}


@contextmanager
def at_fault(option: str) -> Iterator[None]:
    """Give this name to the ConfigurationError that is raised inside, unless it has one."""
    try:
        yield
    except ConfigurationError as error:
        error.option = error.option or option
        raise


def takes(kind: Callable[P, "Options"]) -> Callable[[Callable[..., None]], Callable[Concatenate[Any, P], None]]:
    """Say of a constructor that its arguments are those of this class, with their types, defaults and explanations."""

    def decorate(construct: Any) -> Any:
        construct.__wrapped__ = kind.__init__  # where `inspect.signature` looks
        construct.__doc__ = explanation(kind)
        return construct

    return decorate


def explanation(kind: Any) -> str:
    """Return what a class of options says of them, with what it inherits."""
    declaring = [each for each in kind.__mro__ if issubclass(each, Options) and each is not Options]
    return "\n\n".join(cleandoc(each.__doc__ or "") for each in declaring)


class Builder(Generic[T]):
    """Collects options for one callable and calls it. Options are the callable's own keyword arguments."""

    def __init__(self, factory: Callable[..., T], *arguments: Any) -> None:
        self._factory = factory
        self._arguments = arguments
        self._options: dict[str, Any] = {}

    def set(self, **options: Any) -> "Builder[T]":
        """Set options by name; a later value replaces an earlier one. Returns the builder.

        Raises: ConfigurationError for a name the class does not take, listing those it takes.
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
        """Make one instance; may be called again for another one with the same options.

        Raises: ConfigurationError if a required argument is missing or given twice; whatever the class raises itself.
        """
        try:
            inspect.signature(self._factory).bind(*self._arguments, **self._options)
        except TypeError as error:
            owner = getattr(self._factory, "__qualname__", repr(self._factory))
            raise ConfigurationError(f"cannot build {owner}: {error}") from error
        return self._factory(*self._arguments, **self._options)


class Buildable:
    """Gives a class its `builder()`: `X.builder(*arguments).set(option=value).build()`."""

    @classmethod
    @deprecated("call the class with keyword arguments")
    def builder(cls: type[T], *arguments: Any) -> Builder[T]:
        """A builder that will call this class with `arguments` and the options set."""
        return Builder(cls, *arguments)
