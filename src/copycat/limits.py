"""A storage for the `limits` library (used by flask-limiter and slowapi) that shares rate limits between processes.

    import copycat.limits
    Limiter(key_func, app=app, storage_uri="copycat:///srv/shop/data")

Importing this module registers the `copycat://` scheme with `limits`.
"""

from collections.abc import Mapping
from contextlib import suppress
from math import floor
from time import time
from typing import Any, ClassVar, Final

import limits

from copycat.blocking import DistributedMap
from copycat.errors import ConflictError, CopycatError
from copycat.plugins import PATIENCE_SECONDS, Location, check_framework, stored_key, stored_ttl

try:
    from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage
    from limits.storage.base import TimestampedSlidingWindow
except ImportError:
    check_framework(limits, "4.1")
    raise

HITS: Final = "limits/hits"
WINDOWS: Final = "limits/windows"
END: Final = " ends"
"""The suffix that turns the key of a fixed window's counter into the key that stores the window's expiry time."""
END_KEY_BYTES: Final = 4095 - len(END)
"""The maximum length of a key to which EXPIRY_KEY_SUFFIX can still be appended."""

Hit = tuple[float, int]
"""The Unix time of a request, and the number of hits that it counts as."""

Hits = DistributedMap[str, int]


class _FullError(Exception):
    """Aborts the update of a moving window when the new hits would exceed the rate limit."""


class CopycatStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport, TimestampedSlidingWindow):
    """A storage backend for `limits`. Counting a hit in a fixed window takes one command.

    Args:
        uri: A directory, such as copycat:///srv/shop/data, or the URL of servers.
        open: Additional arguments for `copycat.open`.
        socket_timeout: The seconds after which calls fail while the cluster is unreachable or unresponsive.
    """

    STORAGE_SCHEME: ClassVar[list[str]] = ["copycat"]

    def __init__(
        self,
        uri: str | None = None,
        wrap_exceptions: bool = False,
        open: Mapping[str, Any] | None = None,
        socket_timeout: float = PATIENCE_SECONDS,
        **options: Any,
    ) -> None:
        super().__init__(uri, wrap_exceptions, **options)
        self._place = Location(uri or "", open, setting="storage_uri", patience=socket_timeout)

    @property
    def base_exceptions(self) -> type[Exception]:
        """The errors that `wrap_exceptions` wraps, and that trigger flask-limiter's `in_memory_fallback`."""
        return CopycatError

    @property
    def _hits(self) -> Hits:
        """The map of hit counters. A second key holds the expiry of each fixed window, in Unix milliseconds."""
        return self._place.handle(HITS, Hits)

    @property
    def _windows(self) -> DistributedMap[str, list[Hit]]:
        """The map that holds the list of hits of each moving window, newest first."""
        return self._place.handle(WINDOWS, DistributedMap[str, list[Hit]])

    def check(self) -> bool:
        """Return whether the storage is reachable."""
        try:
            self._hits.size()
        except CopycatError:
            return False
        return True

    def reset(self) -> int | None:
        """Delete the state of all rate limits, and return how many were deleted."""
        number = self._windows.size() + sum(not key.endswith(END) for key in self._hits.keys())  # noqa: SIM118
        self._hits.clear()
        self._windows.clear()
        return number

    def clear(self, key: str) -> None:
        """Delete the recorded hits of one rate limit."""
        key = _key(key)
        for counts, each in ((self._hits, key), (self._hits, _end(key)), (self._windows, key)):
            counts.remove(each)

    # -- fixed window --------------------------------------------------------------------------------------------------

    def incr(self, key: str, expiry: float, amount: int = 1, elastic_expiry: bool = False) -> int:
        """Add hits to a fixed window and return its new total. The first hit starts a window of `expiry` seconds.

        Args:
            elastic_expiry: Whether every hit restarts the window, as one strategy of `limits` 4 requires.
        """
        key = _key(key)
        ttl = _ttl(expiry)
        hits = self._hits.add(key, amount, ttl=ttl)
        if elastic_expiry:
            self._hits.touch(key, ttl=ttl)
        if elastic_expiry or hits == amount:
            self._hits.start.put(_end(key), int((time() + expiry) * 1000), ttl=ttl)
        return hits

    def get(self, key: str) -> int:
        """Return the number of hits in the current fixed window."""
        return self._window(key)[0]

    def get_expiry(self, key: str) -> float:
        """Return the Unix time at which the fixed window ends, or the current time if there is no window."""
        return self._window(key)[1]

    def _window(self, key: str) -> tuple[int, float]:
        key = _key(key)
        found = self._hits.get_many([key, _end(key)])
        now = time()
        # The expiry is missing if the first hit has not written it yet, or if an outage prevented the write.
        if _end(key) not in found:
            return found.get(key, 0), now
        end = found[_end(key)] / 1000
        return (found.get(key, 0), end) if end > now else (0, now)

    # -- moving window -------------------------------------------------------------------------------------------------

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Record hits in a moving window of `expiry` seconds unless they exceed `limit`. Return True if recorded."""
        # As with Redis, an amount of zero or less is not recorded, and does not refund earlier hits.
        if amount <= 0:
            return self.get_moving_window(key, limit, expiry)[1] + amount <= limit

        def hit(old: list[Hit] | None) -> list[Hit]:
            now = time()
            recent = [each for each in old or () if each[0] >= now - expiry]
            if sum(number for _, number in recent) + amount > limit:
                raise _FullError
            return [(now, amount), *recent]

        try:
            while True:
                # A conflict only means that other processes are recording hits. It is not an outage, so retry.
                with suppress(ConflictError):
                    self._windows.update(_key(key), hit, ttl=_ttl(expiry))
                    return True
        except _FullError:
            return False

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        """Return the time of the oldest hit in a moving window, and the number of hits.

        Only the newest `limit` hits are considered.
        """
        now = time()
        oldest = now
        count = 0
        for moment, number in self._windows.get(_key(key)) or ():
            if count < limit and moment >= now - expiry and number > 0:
                oldest = moment
                count += number
        return oldest, min(count, limit)

    # -- sliding window: the current window plus a weighted share of the previous window -------------------------------

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Record hits in a sliding window unless they exceed `limit`. Return whether they were recorded."""
        before, rest, now_there, _ = self.get_sliding_window(key, expiry)
        earlier = before * rest / expiry
        if amount > limit or floor(earlier + now_there) + amount > limit:
            return False
        current = _key(self.sliding_window_keys(key, expiry, time())[1])
        ttl = _ttl(2 * expiry)
        if floor(earlier + self._hits.add(current, amount, ttl=ttl)) > limit:
            self._hits.add(current, -amount, ttl=ttl)  # concurrent requests used up the limit first
            return False
        return True

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the hit count and remaining TTL of the previous window, followed by those of the current window."""
        now = time()
        before, this = map(_key, self.sliding_window_keys(key, expiry, now))
        found = self._hits.get_many([before, this])
        rest = expiry - now % expiry
        return (
            found.get(before, 0),
            rest if before in found else 0.0,
            found.get(this, 0),
            rest + expiry if found else 0.0,
        )

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Delete the hit counters of the previous and the current window."""
        for each in self.sliding_window_keys(key, expiry, time()):
            self.clear(each)


def _key(key: object) -> str:
    return stored_key(f"{key}")  # the Redis storage also formats it, to add its prefix


def _end(key: str) -> str:
    return stored_key(key, END_KEY_BYTES) + END


def _ttl(expiry: float) -> float:
    return max(stored_ttl(expiry), 0.001)  # a zero-length window expires immediately
