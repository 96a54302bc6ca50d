"""`with` for a member of a group. Any thread sees the others. A member that was replaced gets an error when it next
looks.
"""

from collections.abc import Callable
from types import TracebackType
from typing import TypeVar

from copycat import group
from copycat.blocking.bridge import Bridge
from copycat.blocking.holding import PlainScope
from copycat.blocking.mirroring import MapMirror
from copycat.errors import CopycatError
from copycat.resource import Timeout

V = TypeVar("V")


class Team(PlainScope, MapMirror[str, V]):
    """The members of a group by name, for the body of the `with` in which this process is one of them.

    It is a live copy, as `MapMirror`: of one moment, some milliseconds ago. For moments, two members may see
    different teams: what must never be done twice needs a lock besides. When another has joined by the same name, or
    the group was deleted, reading raises that, and so does leaving.
    """

    def __init__(self, bridge: Bridge, awaited: group.Team[V]) -> None:
        super().__init__(bridge, awaited)  # type: ignore[arg-type]  # which has the same methods
        self._team = awaited
        self.name = awaited.name

    def owner(self, thing: object) -> str | None:
        """The member that a thing falls to, such as "shard-7": the same for all who see the same members.

        When a member comes or goes, only what falls to it changes hands.

        Args:
            thing: what can be a key of a map. None: there is no member just now.
        """
        self._copy()
        return self._team.owner(thing)

    def reached(self, version: int | None = None, *, timeout: Timeout = ...) -> None:
        """Wait until this copy has all who joined before this call; otherwise as `MapMirror.reached`."""
        super().reached(version, timeout=timeout)

    def wait_for(self, condition: Callable[[group.Team[V]], object], *, timeout: Timeout = ...) -> None:
        """Wait until `condition(team)` is true: `team.wait_for(lambda team: len(team) >= 3)`.

        It is asked now and whenever a member comes or goes, on the thread that follows them: it must be quick, and
        use nothing but what it is given.

        Args:
            timeout: in seconds; None, the default: no limit. Raises QueryTimeoutError, what `condition` raises, and why
                the copy is no longer updated.
        """
        self._bridge.wait(self._team.wait_for, condition, timeout=timeout)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            super().__exit__(kind, error, trace)
        except CopycatError:
            if error is None:
                raise
