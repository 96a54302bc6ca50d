"""A storage for the `limits` library (used by flask-limiter and slowapi) that shares rate limits between processes.

    import copycat.limits
    Limiter(key_func, storage_uri="copycat:///srv/shop/data")

Importing this module registers the `copycat://` scheme with `limits`.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from math import floor
from time import time
from typing import Any, ClassVar, Final

import limits

from copycat import ConsistencyLevel
from copycat.blocking import DistributedMap
from copycat.errors import ConfigurationError, CopycatError, OverloadedError
from copycat.plugins import (
    DEFAULT_SOCKET_TIMEOUT,
    FrameworkLocation,
    check_framework,
    check_redis_options,
    stored_key,
    stored_ttl,
)
from copycat.util.combining import Combiner

try:
    from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage
    from limits.storage.base import TimestampedSlidingWindow
except ImportError:
    check_framework(limits, "4.1")
    raise

HIT_COUNTERS_PATH: Final = "limits/hits"
MOVING_WINDOWS_PATH: Final = "limits/windows"
REDIS_DEFAULT_KEY_PREFIX: Final = "LIMITS"
EXPIRY_KEY_SUFFIX: Final = " ends"
"""Appended to a rate-limit key to form a second key, which stores the time at which the fixed window ends."""
KEY_BYTES_MAX_BEFORE_SUFFIX: Final = 4095 - len(EXPIRY_KEY_SUFFIX)
"""The maximum length of a rate-limit key, in bytes. It leaves room for `EXPIRY_KEY_SUFFIX` within a map key."""

HitRecord = tuple[float, int]
"""A Unix time, and the number of hits that were recorded at that time."""

HitCounterMap = DistributedMap[str, int]
MovingWindowMap = DistributedMap[str, list[HitRecord]]


@dataclass
class _Hit:
    amount: int
    sent_in: HitRecord | None = None  # set during a write, so it remains if the writing thread is interrupted


class CopycatStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport, TimestampedSlidingWindow):
    """A storage backend for `limits`. Counting a hit in a fixed window takes one command.

    Args:
        uri: A directory, such as copycat:///srv/shop/data, or the URL of servers.
        open: Additional arguments for `copycat.open`.
        socket_timeout: The seconds after which calls fail while the cluster is unreachable or unresponsive.
            Unless it is given, calls wait up to 10 seconds for a takeover of the directory.
        durable: With False, hits in a data directory do not wait for the disk, and a power loss resets all limits.

    Raises:
        ConfigurationError: For an option of Redis that would be ignored with harm, such as a `key_prefix` that is not
            the namespace.
    """

    STORAGE_SCHEME: ClassVar[list[str]] = ["copycat"]
    _moving_window_hits: ClassVar = Combiner[_Hit, bool]()  # shared, because each thread may have its own storage

    def __init__(
        self,
        uri: str | None = None,
        wrap_exceptions: bool = False,
        open: Mapping[str, Any] | None = None,
        socket_timeout: float = DEFAULT_SOCKET_TIMEOUT,
        durable: bool = True,
        **options: Any,
    ) -> None:
        super().__init__(uri, wrap_exceptions, **options)
        self._location = FrameworkLocation(uri or "", open, setting="storage_uri", patience=socket_timeout)
        check_redis_options(options, "storage_options")
        # The prefix cannot become the namespace, because the hits that are stored outside it would be forgotten.
        prefix = options.get("key_prefix")
        if prefix and prefix != REDIS_DEFAULT_KEY_PREFIX and not self._location.is_namespaced_by(prefix):
            raise ConfigurationError(
                f"storage_options: key_prefix={prefix!r} does not separate applications in Copycat. Remove it to keep "
                f'the present counts, or add "open": {{"namespace": {prefix.strip(":/")!r}}} to count separately',
                option="key_prefix",
            )
        if not isinstance(durable, bool):
            raise ConfigurationError(
                f"storage_options: durable must be True or False, not {durable!r}", option="durable"
            )
        self._is_durable = durable

    @property
    def base_exceptions(self) -> type[Exception]:
        """The errors that `wrap_exceptions` wraps, and that trigger flask-limiter's `in_memory_fallback`."""
        return CopycatError

    @property
    def _hit_counters(self) -> HitCounterMap:
        """The map from each rate-limit key to its number of hits.

        For a fixed window, the map also stores the window's end time in Unix milliseconds, under `_expiry_key(key)`.
        """
        return self._location.handle(HIT_COUNTERS_PATH, HitCounterMap, durable=self._is_durable)

    @property
    def _moving_windows(self) -> MovingWindowMap:
        """The map that holds the list of hits of each moving window, newest first."""
        return self._location.handle(MOVING_WINDOWS_PATH, MovingWindowMap, durable=self._is_durable)

    def check(self) -> bool:
        """Return whether the storage is reachable."""
        try:
            self._hit_counters.size()
        except CopycatError:
            return False
        return True

    def reset(self) -> int | None:
        """Delete the state of all rate limits, and return how many were deleted."""
        number = 0
        with self._skip_if_missing(HIT_COUNTERS_PATH):
            number += sum(not key.endswith(EXPIRY_KEY_SUFFIX) for key in self._hit_counters.keys())  # noqa: SIM118
            self._hit_counters.clear()
        with self._skip_if_missing(MOVING_WINDOWS_PATH):
            number += self._moving_windows.size()
            self._moving_windows.clear()
        return number

    def clear(self, key: str) -> None:
        """Delete the recorded hits of one rate limit."""
        key = _to_stored_key(key)
        with self._skip_if_missing(HIT_COUNTERS_PATH):
            self._hit_counters.remove(key)
            self._hit_counters.remove(_expiry_key(key))
        with self._skip_if_missing(MOVING_WINDOWS_PATH):
            self._moving_windows.remove(key)

    @contextmanager
    def _skip_if_missing(self, path: str) -> Iterator[None]:
        """Suppress a full cluster's refusal to create the map at `path`: a missing map has nothing to remove."""
        try:
            yield
        except OverloadedError:
            if self._location.copycat.exists(path, timeout=self._location.seconds or ...):
                raise

    # -- fixed window --------------------------------------------------------------------------------------------------

    def incr(self, key: str, expiry: float, amount: int = 1, elastic_expiry: bool = False) -> int:
        """Add hits to a fixed window and return its new total. The first hit starts a window of `expiry` seconds.

        Args:
            elastic_expiry: Whether every hit restarts the window, as one strategy of `limits` 4 requires.
        """
        key = _to_stored_key(key)
        ttl = _window_ttl(expiry)
        hits = self._hit_counters.add(key, amount, ttl=ttl)
        if elastic_expiry:
            self._hit_counters.touch(key, ttl=ttl)
        if elastic_expiry or hits == amount:
            self._hit_counters.start.put(_expiry_key(key), int((time() + expiry) * 1000), ttl=ttl)
        return hits

    def get(self, key: str) -> int:
        """Return the number of hits in the current fixed window."""
        return self._read_fixed_window(key)[0]

    def get_expiry(self, key: str) -> float:
        """Return the Unix time at which the fixed window ends, or the current time if there is no window."""
        return self._read_fixed_window(key)[1]

    def _read_fixed_window(self, key: str) -> tuple[int, float]:
        key = _to_stored_key(key)
        found = self._hit_counters.get_many([key, _expiry_key(key)])
        now = time()
        # The expiry is missing if the first hit has not written it yet, or if an outage prevented the write.
        if _expiry_key(key) not in found:
            return found.get(key, 0), now
        end = found[_expiry_key(key)] / 1000
        return (found.get(key, 0), end) if end > now else (0, now)

    # -- moving window -------------------------------------------------------------------------------------------------

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Record hits in a moving window of `expiry` seconds unless they exceed `limit`. Return True if recorded."""
        # As with Redis, an amount of zero or less is not recorded, and does not refund earlier hits.
        if amount <= 0:
            return self.get_moving_window(key, limit, expiry)[1] + amount <= limit

        # Writes of one window conflict with each other, so the threads of a process share a read and a write.
        windows = self._moving_windows  # storages with the same location and options get the same handle
        record = partial(self._record_hits, windows, _to_stored_key(key), limit, expiry)
        return self._moving_window_hits.call((id(windows), key, limit, expiry), _Hit(amount), record)

    @staticmethod
    def _record_hits(windows: MovingWindowMap, key: str, limit: int, expiry: int, hits: list[_Hit]) -> list[bool]:
        """Record each of `hits` that still fits into a moving window, in order. Return which ones were recorded."""
        ttl = _window_ttl(expiry)
        # A conflict means that another process has recorded its hits. Backing off, as `update` does, would let the
        # requests of this process pile up, and each process has at most one attempt in flight.
        while True:
            entry = windows.entry(key, consistency=ConsistencyLevel.LINEARIZABLE)
            now = time()
            recent = [] if entry is None else [each for each in entry.value if each[0] >= now - expiry]
            room = limit - sum(number for _, number in recent)
            added = 0
            fits, sending = [], []
            for hit in hits:
                is_recorded = hit.sent_in is not None and hit.sent_in in recent
                if is_new := not is_recorded and added + hit.amount <= room:
                    added += hit.amount
                    sending.append(hit)
                fits.append(is_recorded or is_new)
            if not added:
                return fits
            window = [(now, added), *recent]
            for hit in sending:
                hit.sent_in = window[0]
            if entry is None:
                is_written = windows.insert(key, window, ttl=ttl)
            else:
                is_written = windows.replace(key, window, version=entry.version, ttl=ttl)
            if is_written:
                return fits
            for hit in sending:
                hit.sent_in = None  # with a coarse clock, another process may have written an equal record

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        """Return the time of the oldest hit in a moving window, and the number of hits.

        Only the newest `limit` hits are considered.
        """
        now = time()
        oldest = now
        count = 0
        for moment, number in self._moving_windows.get(_to_stored_key(key)) or ():
            if count < limit and moment >= now - expiry and number > 0:
                oldest = moment
                count += number
        return oldest, min(count, limit)

    # -- sliding window: the current window plus a weighted share of the previous window -------------------------------

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Record hits in a sliding window unless they exceed `limit`. Return whether they were recorded."""
        previous_count, previous_ttl, current_count, _ = self.get_sliding_window(key, expiry)
        weighted_previous = previous_count * previous_ttl / expiry
        if amount > limit or floor(weighted_previous + current_count) + amount > limit:
            return False
        current = _to_stored_key(self.sliding_window_keys(key, expiry, time())[1])
        ttl = _window_ttl(2 * expiry)
        if floor(weighted_previous + self._hit_counters.add(current, amount, ttl=ttl)) > limit:
            self._hit_counters.add(current, -amount, ttl=ttl)  # concurrent requests used up the limit first
            return False
        return True

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the hit count and remaining TTL of the previous window, followed by those of the current window."""
        now = time()
        previous_key, current_key = map(_to_stored_key, self.sliding_window_keys(key, expiry, now))
        found = self._hit_counters.get_many([previous_key, current_key])
        remaining = expiry - now % expiry
        return (
            found.get(previous_key, 0),
            remaining if previous_key in found else 0.0,
            found.get(current_key, 0),
            remaining + expiry if found else 0.0,
        )

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Delete the hit counters of the previous and the current window."""
        for each in self.sliding_window_keys(key, expiry, time()):
            self.clear(each)


def _to_stored_key(key: object) -> str:
    return stored_key(f"{key}")  # the Redis storage also formats it, to add its prefix


def _expiry_key(key: str) -> str:
    return stored_key(key, KEY_BYTES_MAX_BEFORE_SUFFIX) + EXPIRY_KEY_SUFFIX


def _window_ttl(expiry: float) -> float:
    return max(stored_ttl(expiry), 0.001)  # a zero-length window expires immediately
