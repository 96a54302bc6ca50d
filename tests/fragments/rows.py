"""The kinds of row in the table of fragments. `table.py` lists the modules that have rows."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Simulated:
    """A fragment that runs from the page's text on a simulated cluster, once for each fault.

    Attributes:
        invariant: What the fragment is for, such as "the copy equals the map".
        scenario: A coroutine function that takes a `Run`, starts the programs, and asserts the invariant.
        resources: A function that takes the fragment's text, and returns the classes that the members need.
        wrong: Texts that a reader might write in its place, each with a fault under which it breaks the invariant. They
            show that the scenario can fail.
        exempt: The faults that the page itself warns of, each with the sentence that does so.
    """

    key: str
    invariant: str
    scenario: Callable
    resources: Callable = lambda _: ()
    wrong: Mapping[str, str] = field(default_factory=dict)
    exempt: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Tested:
    """A fragment that needs threads, a shell or a framework, so that tests with real processes run its text.

    Attributes:
        tests: The tests that assert the invariant, as "tests/folder/test_file.py::test_name".
    """

    __test__ = False

    key: str
    invariant: str
    tests: tuple[str, ...]


@dataclass(frozen=True)
class SameAs:
    """A fragment whose text is part of another fragment, which has the invariant."""

    key: str
    other: str


@dataclass(frozen=True)
class NoInvariant:
    """A fragment that no second client and no fault can make wrong, and the reason."""

    key: str
    reason: str
