"""Rate limits of all processes together, for `limits`, and so for flask-limiter and slowapi.

    import copycat.limits
    Limiter(key_func, app=app, storage_uri="copycat:///srv/shop/data")

Importing this makes `copycat://` known to `limits`.
"""

import copycat  # noqa: F401  # first: see there what happens if a file of this folder is run

# isort: split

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
"""Follows the key of a fixed window in the key of its end."""
END_KEY_BYTES: Final = 4095 - len(END)
"""The longest key that has room for END behind it."""

Hit = tuple[float, int]
"""When, and how many at once."""

Hits = DistributedMap[str, int]


class _FullError(Exception):
    """One hit more would be too many."""


class CopycatStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport, TimestampedSlidingWindow):
    """A storage of `limits`. To count a hit of a fixed window is one command.

    Args:
        uri: a directory, as copycat:///srv/shop/data, or servers.
        open: arguments of `copycat.open`.
        socket_timeout: the seconds after which calls fail while the cluster is unreachable or silent.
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
        """The errors that `wrap_exceptions` wraps, and that `in_memory_fallback` of flask-limiter takes for an
        outage."""
        return CopycatError

    @property
    def _hits(self) -> Hits:
        """The map of hits by key; and under another key, at which millisecond that ends."""
        return self._place.handle(HITS, Hits)

    @property
    def _windows(self) -> DistributedMap[str, list[Hit]]:
        """The hits of moving windows, the last ones first."""
        return self._place.handle(WINDOWS, DistributedMap[str, list[Hit]])

    def check(self) -> bool:
        """Whether the limits can be asked."""
        try:
            self._hits.size()
        except CopycatError:
            return False
        return True

    def reset(self) -> int | None:
        """Forget all limits. The result is how many there were."""
        number = self._windows.size() + sum(not key.endswith(END) for key in self._hits.keys())  # noqa: SIM118
        self._hits.clear()
        self._windows.clear()
        return number

    def clear(self, key: str) -> None:
        """Forget a limit."""
        key = _key(key)
        for counts, each in ((self._hits, key), (self._hits, _end(key)), (self._windows, key)):
            counts.remove(each)

    # -- fixed window --------------------------------------------------------------------------------------------------

    def incr(self, key: str, expiry: float, amount: int = 1, elastic_expiry: bool = False) -> int:
        """Count hits. The first begins a window of `expiry` seconds. The result is how many there are in it.

        Args:
            elastic_expiry: whether it begins again with each hit, as a strategy of `limits` 4 has it.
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
        """Return how many hits there are in the window."""
        return self._window(key)[0]

    def get_expiry(self, key: str) -> float:
        """Return when the window ends, as `time.time` has it; now, if there is none."""
        return self._window(key)[1]

    def _window(self, key: str) -> tuple[int, float]:
        key = _key(key)
        found = self._hits.get_many([key, _end(key)])
        now = time()
        if _end(key) not in found:  # the first hit has not written it yet, or an outage came in between
            return found.get(key, 0), now
        end = found[_end(key)] / 1000
        return (found.get(key, 0), end) if end > now else (0, now)

    # -- moving window -------------------------------------------------------------------------------------------------

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Count hits, unless there were too many in the last `expiry` seconds. The result is whether they count."""
        if amount <= 0:  # as on Redis, this is not recorded, and gives nothing back
            return self.get_moving_window(key, limit, expiry)[1] + amount <= limit

        def hit(old: list[Hit] | None) -> list[Hit]:
            now = time()
            recent = [each for each in old or () if each[0] >= now - expiry]
            if sum(number for _, number in recent) + amount > limit:
                raise _FullError
            return [(now, amount), *recent]

        try:
            while True:
                # A conflict means that other processes were counting hits, so the cluster is busy and has no outage.
                with suppress(ConflictError):
                    self._windows.update(_key(key), hit, ttl=_ttl(expiry))
                    return True
        except _FullError:
            return False

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        """Return the time of the oldest hit that still counts, and how many do. Only the newest `limit` count."""
        now = time()
        oldest = now
        count = 0
        for moment, number in self._windows.get(_key(key)) or ():
            if count < limit and moment >= now - expiry and number > 0:
                oldest = moment
                count += number
        return oldest, min(count, limit)

    # -- sliding window: this one, and of the one before the share that is not over ------------------------------------

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Count hits, unless that were too many. The result is whether they count."""
        before, rest, now_there, _ = self.get_sliding_window(key, expiry)
        earlier = before * rest / expiry
        if amount > limit or floor(earlier + now_there) + amount > limit:
            return False
        current = _key(self.sliding_window_keys(key, expiry, time())[1])
        ttl = _ttl(2 * expiry)
        if floor(earlier + self._hits.add(current, amount, ttl=ttl)) > limit:
            self._hits.add(current, -amount, ttl=ttl)  # others were faster
            return False
        return True

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """The hits of the window before and for how long they count, and the same of this one."""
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
        """Forget a limit."""
        for each in self.sliding_window_keys(key, expiry, time()):
            self.clear(each)


def _key(key: object) -> str:
    return stored_key(f"{key}")  # the Redis storage also formats it, to add its prefix


def _end(key: str) -> str:
    return stored_key(key, END_KEY_BYTES) + END


def _ttl(expiry: float) -> float:
    return max(stored_ttl(expiry), 0.001)  # a window of no length ends at once
