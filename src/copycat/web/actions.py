"""The console's actions, as the page requests them.

Minutes can pass between the page that an operator has read and the confirmation. A request therefore says what the
operator saw, and the action is refused if that is no longer true.
"""

from collections import Counter
from typing import Annotated, Final

from msgspec import Meta, Struct

from copycat.adapters.base import ADAPTERS
from copycat.coordination.release import find_holder_to_release
from copycat.coordination.wait_queue import LISTED_REQUESTS_MAX
from copycat.errors import ConfigurationError, NoLeaderError, UnknownResourceError
from copycat.resource.operations import CATALOG, GET
from copycat.web.overview import ConsoleBackend, Reading
from copycat.web.pages import read_session, requests_query


class HandOver(Struct, frozen=True):
    """Makes the member `of` the leader."""

    of: str

    async def perform(self, backend: ConsoleBackend) -> None:
        await backend.transfer_leadership(self.of)


class Snapshot(Struct, frozen=True):
    """Makes the console's own member take a snapshot, provided that `of` is None or its id."""

    of: str | None = None

    async def perform(self, backend: ConsoleBackend) -> None:
        await backend.take_snapshot(self.of)


class EndSession(Struct, frozen=True, kw_only=True):
    """Ends the session `of`.

    Attributes:
        holds: The path of each grant that the operator agreed to take from the session. It must hold no more.
        grant: For a release, the path and the fencing token that the session must still hold. The page sends a token
            above 2**53 as text, because JavaScript would round it.
    """

    of: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    holds: list[str] | None = None
    grant: tuple[str, int | Annotated[str, Meta(pattern=r"^[0-9]{1,20}$")]] | None = None

    async def perform(self, backend: ConsoleBackend) -> None:
        if self.holds is not None or self.grant is not None:
            try:
                await backend.catch_up()
            except NoLeaderError as error:
                raise NoLeaderError(f"the session was not ended, because {error}") from error
            reading = Reading(backend)
            try:
                await self._require_unchanged(reading)
            except ConfigurationError, UnknownResourceError:
                _require_current(reading)
                raise
            _require_current(reading)
        await backend.end_session(self.of)

    async def _require_unchanged(self, reading: Reading) -> None:
        holds = (await read_session(reading, self.of))["holds"]
        # This check comes after the scan of the catalog, so that little time passes until the session is ended.
        if self.grant is not None:
            path, token = self.grant
            await self._require_holder(reading, path, int(token))
        if self.holds is not None and (new := Counter(holds) - Counter(self.holds)):
            paths = ", ".join(f"more of {path!r}" if path in self.holds else repr(path) for path in new)
            raise ConfigurationError(f"the session now also holds {paths}; it was not ended")

    async def _require_holder(self, reading: Reading, path: str, token: int) -> None:
        entry = await reading.run_query(CATALOG, GET, path)
        if entry is None or entry[1] not in ADAPTERS or not ADAPTERS[entry[1]].has_wait_queue:
            raise UnknownResourceError(f"there is no lock at {path!r}; nothing was released")
        listing = await reading.run_query(entry[0], requests_query(entry[1]), LISTED_REQUESTS_MAX)
        session, *_ = find_holder_to_release(path, listing, token)
        if session != self.of:
            raise ConfigurationError(f"token {token} of {path!r} belongs to another session; nothing was released")


def _require_current(reading: Reading) -> None:
    if reading.stale is not None:
        raise NoLeaderError(f"the session was not ended, because only old data could be {reading.stale.describe()}")


ACTIONS: Final[dict[str, type[HandOver | Snapshot | EndSession]]] = {
    "hand over": HandOver,
    "snapshot": Snapshot,
    "end session": EndSession,
}
"""The actions, by the names that the console's `allow` receives. A release is an "end session"."""
