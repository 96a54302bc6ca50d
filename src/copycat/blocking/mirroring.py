"""`with` for live copies. Any thread reads one directly; the event loop keeps it up to date."""

from collections.abc import Callable, ItemsView, Iterable, Iterator, Mapping, Set, ValuesView
from contextlib import suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar

from copycat.blocking.bridge import Bridge
from copycat.errors import ClosedError, ForkedError
from copycat.resource import Timeout, event_stream

if TYPE_CHECKING:
    from copycat import atomic, collections  # noqa: F401  # named by the bases of classes
    from copycat.collections import watching

A = TypeVar("A", bound=event_stream.Mirror)
E = TypeVar("E", bound="watching.EntriesMirror[Any, Any]")
K = TypeVar("K")
V = TypeVar("V")


class Mirror(Generic[A]):
    """The base of live copies, each in front of one that is awaited."""

    _is_left = True  # nothing follows the resource for this one

    def __init__(self, bridge: Bridge, awaited: A) -> None:
        self._bridge = bridge
        self._awaited = awaited

    def __repr__(self) -> str:
        return repr(self._awaited)

    def _copy(self) -> A:
        if self._bridge.is_inherited:
            raise ForkedError("this copy is kept up to date in the parent process only: make another here")
        return self._awaited

    def __enter__(self) -> Self:
        try:
            self._is_left = False
            self._bridge.wait(self._awaited.__aenter__)
        except BaseException:
            self.close()  # Ctrl-C may come when it has begun
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with suppress(ClosedError, ForkedError):
            self._bridge.wait(self._awaited.__aexit__, None, None, None)
        self._is_left = True

    def __del__(self) -> None:
        """Ctrl-C, or what another signal handler raises, may come when this is left, before a line of that has run."""
        if not self._is_left:
            self.close()

    def close(self) -> None:
        """Stop following, as when the body is left; idempotent."""
        self._bridge.tell(self._awaited.close)


class EntriesMirror(Mirror[E]):
    """The base of the live copies of maps and sets."""

    @property
    def version(self) -> int:
        """The log index up to which every change is in this copy."""
        return self._awaited.version

    def __len__(self) -> int:
        return len(self._copy())

    def reached(self, version: int | None = None, *, timeout: Timeout = ...) -> None:
        """Wait until this copy has everything that was written, by any client, before this call; or up to a `version`,
        as of an entry or a change.

        Raises QueryTimeoutError; ConfigurationError for a version that the cluster has not come to; and why the copy
        is no longer updated.
        """
        self._bridge.wait(self._awaited.reached, version, timeout=timeout)


class MapMirror(EntriesMirror["collections.MapMirror[K, V]"], Mapping[K, V]):
    """A live copy of a map, or of the keys with a prefix: a Mapping, for the body of its `with`, and for any thread.

    It shows the map as it was at one log index, `version`: some milliseconds ago, or when there was contact with the
    cluster last. Each iteration shows one moment. When it cannot continue, as when the map was deleted, reading raises
    why, as it raises ClosedError after the body.
    """

    def __getitem__(self, key: K) -> V:
        return self._copy()[key]

    def __iter__(self) -> Iterator[K]:
        return iter(self._copy())

    def items(self) -> ItemsView[K, V]:
        """The pairs of keys and values."""
        return self._copy().items()

    def values(self) -> ValuesView[V]:
        """The values."""
        return self._copy().values()

    def wait_for(self, condition: Callable[[Mapping[K, V]], object], *, timeout: Timeout = ...) -> None:
        """Wait until `condition(copy)` is true: `local.wait_for(lambda flags: len(flags) >= 3)`.

        It is asked now and at every index that changes something, on the thread that follows the map: it must be quick,
        and use nothing but what it is given, so it sees each state, however briefly it lasts, but for those that a gap
        has swallowed.

        Args:
            timeout: in seconds; 0: not at all; None, the default: no limit. Raises QueryTimeoutError, what `condition`
                raises, and why the copy is no longer updated.
        """
        self._bridge.wait(self._awaited.wait_for, condition, timeout=timeout)


class SetMirror(EntriesMirror["collections.SetMirror[K]"], Set[K]):
    """A live copy of a set, or of the members with a prefix: a Set, for the body of its `with`, and for any thread.

    It is of one moment, and ends, as a `MapMirror` does. `&`, `|`, `-` and `^` make a frozenset.
    """

    def __contains__(self, value: object) -> bool:
        return value in self._copy()

    def __iter__(self) -> Iterator[K]:
        return iter(self._copy())

    @classmethod
    def _from_iterable(cls, members: Iterable[Any]) -> frozenset[Any]:
        return frozenset(members)

    def wait_for(self, condition: Callable[[Set[K]], object], *, timeout: Timeout = ...) -> None:
        """Wait until `condition(copy)` is true, as with `MapMirror.wait_for`."""
        self._bridge.wait(self._awaited.wait_for, condition, timeout=timeout)


class ValueMirror(Mirror["atomic.ValueMirror[V]"], Generic[V]):
    """A live copy of a value, for the body of its `with`, and for any thread.

    It shows the value as it was some milliseconds ago, or when there was contact with the cluster last, and never an
    older one than before. Of writes in quick succession it may show only the last. It ends as a `MapMirror` does.
    """

    @property
    def value(self) -> V | None:
        """The value, or None. Raises DecodeError while it is of another type."""
        return self._copy().value

    def reached(self, *, timeout: Timeout = ...) -> None:
        """Wait until this copy has what was written, by any client, before this call.

        Raises QueryTimeoutError, and why the copy is no longer updated.
        """
        self._bridge.wait(self._awaited.reached, timeout=timeout)

    def wait_for(self, condition: Callable[[V | None], object], *, timeout: Timeout = ...) -> None:
        """Wait until `condition(value)` is true: `local.wait_for(lambda price: price == 3)`. It is asked now, and for
        every value that this copy shows, on the thread that follows the value: it must be quick.

        Args:
            timeout: in seconds; 0: not at all; None, the default: no limit. Raises QueryTimeoutError, what `condition`
                raises, and what reading does.
        """
        self._bridge.wait(self._awaited.wait_for, condition, timeout=timeout)
