"""Rate limits of all processes together, for `limits`, and so for flask-limiter and slowapi.

    import copycat.limits
    Limiter(key_func, app=app, storage_uri="copycat:///srv/shop/data")

Importing this makes `copycat://` known to `limits`.
"""

import copycat  # noqa: F401  # first: see there what happens if a file of this folder is run

# isort: split

from collections.abc import Mapping
from math import floor
from time import time
from typing import Any, ClassVar, Final

import limits

from copycat.blocking import DistributedMap
from copycat.errors import CopycatError
from copycat.plugins import PATIENCE_SECONDS, Location, check_framework

try:
    from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage
    from limits.storage.base import TimestampedSlidingWindow
except ImportError:
    check_framework(limits, "4.1")
    raise

HITS: Final = "limits/hits"
WINDOWS: Final = "limits/windows"

Hit = tuple[float, int]
"""When, and how many at once."""

Hits = DistributedMap[str, int]


class _FullError(Exception):
    """One hit more would be too many."""


class CopycatStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport, TimestampedSlidingWindow):
    """A storage of `limits`. To count a hit of a fixed window is one command.

    uri: a directory, as copycat:///srv/shop/data, or servers. open: arguments of `copycat.open`. socket_timeout: the
    seconds that a request waits for a cluster which is away.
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
        counts = self._hits, self._windows
        number = sum(each.size() for each in counts)
        for each in counts:
            each.clear()
        return number

    def clear(self, key: str) -> None:
        """Forget a limit."""
        for counts, each in ((self._hits, key), (self._hits, _end(key)), (self._windows, key)):
            counts.remove(each)

    # -- fixed window --------------------------------------------------------------------------------------------------

    def incr(self, key: str, expiry: float, amount: int = 1, elastic_expiry: bool = False) -> int:
        """Count hits. The first begins a window of `expiry` seconds. The result is how many there are in it.

        elastic_expiry: whether it begins again with each hit, as a strategy of `limits` 4 has it.
        """
        hits = self._hits.add(key, amount, ttl=expiry)
        if elastic_expiry:
            self._hits.touch(key, ttl=expiry)
        if elastic_expiry or hits == amount:
            self._hits.start.put(_end(key), int((time() + expiry) * 1000), ttl=expiry)
        return hits

    def get(self, key: str) -> int:
        """Return how many hits there are in the window."""
        return self._window(key)[0]

    def get_expiry(self, key: str) -> float:
        """Return when the window ends, as `time.time` has it; now, if there is none."""
        return self._window(key)[1]

    def _window(self, key: str) -> tuple[int, float]:
        found, now = self._hits.get_many([key, _end(key)]), time()
        end = found.get(_end(key), 0) / 1000
        return (found.get(key, 0), end) if end > now else (0, now)

    # -- moving window -------------------------------------------------------------------------------------------------

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Count hits, unless there were too many in the last `expiry` seconds. The result is whether they count."""

        def hit(old: list[Hit] | None) -> list[Hit]:
            now = time()
            recent = [each for each in old or () if each[0] >= now - expiry]
            if sum(number for _, number in recent) + amount > limit:
                raise _FullError
            return [(now, amount), *recent]

        try:
            self._windows.update(key, hit, ttl=expiry)
        except _FullError:
            return False
        return True

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        """Return when the first hit was that still counts, and how many do."""
        now = time()
        recent = [each for each in self._windows.get(key) or () if each[0] >= now - expiry]
        return (recent[-1][0], sum(number for _, number in recent)) if recent else (now, 0)

    # -- sliding window: this one, and of the one before the share that is not over ------------------------------------

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Count hits, unless that were too many. The result is whether they count."""
        before, rest, now_there, _ = self.get_sliding_window(key, expiry)
        earlier = before * rest / expiry
        if floor(earlier + now_there) + amount > limit:
            return False
        current = self.sliding_window_keys(key, expiry, time())[1]
        if floor(earlier + self._hits.add(current, amount, ttl=2 * expiry)) > limit:
            self._hits.add(current, -amount, ttl=2 * expiry)  # others were faster
            return False
        return True

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """The hits of the window before and for how long they count, and the same of this one."""
        now = time()
        before, this = self.sliding_window_keys(key, expiry, now)
        found = self._hits.get_many([before, this])
        rest = expiry - now % expiry
        return found.get(before, 0), rest if before in found else 0.0, found.get(this, 0), rest + expiry

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Forget a limit."""
        for each in self.sliding_window_keys(key, expiry, time()):
            self.clear(each)


def _end(key: str) -> str:
    return f"{key} ends"
