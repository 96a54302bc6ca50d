"""Django's sessions, in a map of their own: it has no limit, so a full cache logs no user out."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, cast

from django.contrib.sessions.backends.cache import SessionStore as CachedSessionStore

from copycat.collections import DistributedMap
from copycat.django.apps import shared_location
from copycat.django.cache import Cache
from copycat.django.live_copy import Stored
from copycat.plugins import TROUBLE

_log = logging.getLogger(__name__)

PATH: Final = "django/sessions"

Sessions = DistributedMap[str, Stored]


class SessionStore(CachedSessionStore):
    """The session store for `SESSION_ENGINE = "copycat.django"`. A session goes when it expires, by itself."""

    cache_key_prefix = ""

    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(session_key)
        self._cache = SessionCache()

    def load(self) -> dict[str, Any]:
        """Load the session. Trouble is raised: Django's own method takes it for the end of the session, and then has
        the browser forget its cookie."""
        if self.session_key is not None:
            with _ended_by_others():
                if (found := self._cache.get(self.cache_key)) is not None:
                    return cast(dict[str, Any], found)
        self._session_key = None
        return {}

    async def aload(self) -> dict[str, Any]:
        """Load the session, as `load` does."""
        if self.session_key is not None:
            with _ended_by_others():
                if (found := await self._cache.aget(self.cache_key)) is not None:
                    return cast(dict[str, Any], found)
        self._session_key = None
        return {}

    @classmethod
    def clear_expired(cls) -> None:
        """Nothing to clear."""


@contextmanager
def _ended_by_others() -> Iterator[None]:
    """A key that no session has, or what cannot be read, is the end of a session."""
    try:
        yield
    except TROUBLE:
        raise
    except Exception as error:
        _log.info("a session begins again: %s", error)


class SessionCache(Cache):
    """The cache that Django's own session store takes. A session that is not kept is an error."""

    _forgiven = _unkept = ()
    _has_parts = False  # those that a small session replaces would stay, for a map drops nothing

    def __init__(self) -> None:
        super().__init__("/", {"TIMEOUT": None})
        self._location = shared_location(is_for_requests=True)

    def make_key(self, key: str, version: int | None = None) -> str:
        """A session has the key that its cookie says."""
        return key

    def _entries(self) -> Any:
        return self._location.handle(PATH, Sessions)
