"""Group membership for the blocking API.

Any thread can read the member list. If another process replaces this member, the next read raises an error.
"""

from collections.abc import Callable
from types import TracebackType
from typing import Self, TypeVar

from copycat import group
from copycat.blocking.bridge import Bridge
from copycat.blocking.holding import SyncOnlyScope
from copycat.blocking.mirroring import MapMirror
from copycat.errors import CopycatError
from copycat.resource import Timeout

V = TypeVar("V")


class Team(SyncOnlyScope, MapMirror[str, V]):
    """A mapping of a group's members by name. This process is a member while the `with` block runs.

    Like a `MapMirror`, it is a consistent live copy that is a few milliseconds old. Two members may briefly see
    different teams, so work that must never be done twice also needs a lock. If another process joins under the same
    name, or the group is deleted, both reading and leaving the block raise an error.
    """

    def __init__(self, bridge: Bridge, awaited: group.Team[V]) -> None:
        super().__init__(bridge, awaited)  # type: ignore[arg-type]  # which has the same methods
        self._team = awaited
        self.name = awaited.name

    def owner(self, thing: object) -> str | None:
        """Return the name of the member that is responsible for `thing`, or None if the group is empty.

        All processes that see the same members get the same name. When a member joins or leaves, only the keys that
        this member gains or loses change their owner.

        Args:
            thing: Any value that can be a map key, such as "shard-7".
        """
        self._checked_mirror()
        return self._team.owner(thing)

    def reached(self, version: int | None = None, *, timeout: Timeout = ...) -> None:
        """Wait until this local member list includes every member that joined before this call.

        See `MapMirror.reached`.
        """
        super().reached(version, timeout=timeout)

    def wait_for(self, condition: Callable[[group.Team[V]], object], *, timeout: Timeout = ...) -> None:
        """Wait until `condition(team)` is true: `team.wait_for(lambda team: "scheduler" in team)`.

        The condition is checked now and whenever a member joins or leaves. It runs on Copycat's background thread, so
        it must be quick and use only its argument. An exception from `condition`, or an error that stops the updates of
        the member list, is raised here.

        Args:
            timeout: Seconds to wait. The default, like None, means no limit.

        Raises:
            QueryTimeoutError: If the timeout expires.
        """
        self._bridge.wait(self._team.wait_for, condition, timeout=timeout)

    def __enter__(self) -> Self:
        super().__enter__()
        self._team._fence.enter()  # the event loop fences only its own copy of this thread's context
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._team._fence.leave()
        try:
            super().__exit__(kind, error, trace)
        except CopycatError:
            if error is None:
                raise
