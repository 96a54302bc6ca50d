"""One interface to Copycat, Redis and diskcache, for `host_worker`.

Copycat may come from another checkout, so this module imports it late, and uses only its public interface.
"""

import asyncio
import pickle
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from functools import cached_property, partial
from itertools import islice
from typing import Any

VALUE = b"v" * 100
HOT_KEY = "page"
BATCH_SIZE = 1024
BATCH_BYTES_MAX = 2 << 20
CACHE_BYTES_MAX = 1 << 30
RESULT_TTL_SECONDS = 3600


class Store:
    """A connection to one of the compared systems."""

    get: Callable[[str], object]
    put: Callable[[str, bytes], object]
    get_many: Callable[[list[str]], object]

    def __init__(self, location: str) -> None:
        self.location = location
        self.resources = ExitStack()

    def fill(self, keys: Iterable[str], ttl: float | None, value: bytes = VALUE) -> None:
        """Write `value` under each key, as quickly as the system allows."""
        raise NotImplementedError

    def put_with_ttl(self, key: str, value: bytes, ttl: int | None) -> None:
        """Write a key that expires after `ttl` seconds, or never for None."""
        raise NotImplementedError

    @cached_property
    def cached_function(self) -> Callable[[int], object]:
        """The function `price`, with its results cached in the system."""
        raise NotImplementedError

    def create_django_cache(self) -> Any:
        """Create the system's backend for Django's cache."""
        raise NotImplementedError

    @cached_property
    def django_cache(self) -> Any:
        """The system's backend for Django's cache, which holds `HOT_KEY`."""
        from django.conf import settings

        with suppress(RuntimeError):  # raised if the settings are already configured
            settings.configure()
        cache = self.create_django_cache()
        cache.set(HOT_KEY, VALUE, timeout=None)
        return cache


class CopycatStore(Store):
    """A map in a shared directory or on servers.

    Args:
        durable: Whether Django's cache and the rate limit flush their writes. The map always does.
    """

    def __init__(self, location: str, durable: bool = True) -> None:
        from copycat import blocking

        super().__init__(location)
        self._is_durable = durable
        self._open_options: dict[str, Any] = {} if "://" in location else {"shared": True}
        self._copycat = self.resources.enter_context(blocking.open(location, **self._open_options))
        self._values = self._copycat.create("values", blocking.DistributedMap[str, bytes])
        self.get = self._values.get
        self.put = self._values.put
        self.add = self._copycat.create("counter", blocking.DistributedCounter).add

    def fill(self, keys: Iterable[str], ttl: float | None, value: bytes = VALUE) -> None:
        self.call_in_batches(lambda values, key: values.put(key, value, ttl=ttl), keys)

    def call_in_batches(self, call: Callable[[Any, str], Any], keys: Iterable[str]) -> list[float]:
        """Await `call(map, key)` for `BATCH_SIZE` keys at a time, and return the seconds per key of each batch."""
        import copycat
        from copycat.collections import DistributedMap

        async def call_all() -> list[float]:
            latencies = []
            async with copycat.open(self.location, **self._open_options) as cc:
                values = await cc.create("values", DistributedMap[str, bytes])
                for batch in batches(keys):
                    began = time.perf_counter()
                    await asyncio.gather(*[call(values, key) for key in batch])
                    latencies.append((time.perf_counter() - began) / len(batch))
            return latencies

        return asyncio.run(call_all())

    def find_first_key(self) -> str:
        return next(iter(self._values.keys(ordered=True)))

    @cached_property
    def _lock(self) -> Any:
        from copycat import blocking

        return self._copycat.create("lock", blocking.DistributedLock)

    def lock_and_unlock(self) -> None:
        self._lock.unlock(self._lock.lock())

    def enter_and_leave_lock(self) -> None:
        with self._lock:
            pass

    def create_django_cache(self) -> Any:
        from copycat.django import Cache

        return Cache(self.location, {"OPTIONS": {} if self._is_durable else {"DURABLE": False}})

    @cached_property
    def limits_storage(self) -> Any:
        from copycat.limits import CopycatStorage

        return CopycatStorage(f"copycat://{self.location}", **({} if self._is_durable else {"durable": False}))


class CopycatCache(Store):
    """A cache in a shared directory, with a limit so high that it evicts nothing."""

    def __init__(self, location: str, durable: bool) -> None:
        from copycat import blocking

        super().__init__(location)
        self._is_durable = durable
        self._copycat = self.resources.enter_context(blocking.open(location, shared=True, session_timeout=60))
        self._cache = self._copycat.create("cache", blocking.DistributedCache[str, bytes], durable=durable)
        self._cache.set_limit(CACHE_BYTES_MAX)
        self.get = self._cache.get
        self.get_many = self._cache.get_many
        self.put = self._cache.put

    def fill(self, keys: Iterable[str], ttl: float | None, value: bytes = VALUE) -> None:
        import copycat
        from copycat.collections import DistributedCache

        async def put_all() -> None:
            async with copycat.open(self.location, shared=True, session_timeout=60) as cc:
                cache = await cc.create("cache", DistributedCache[str, bytes], durable=self._is_durable)
                for batch in batches(keys, min(BATCH_SIZE, BATCH_BYTES_MAX // len(value))):
                    await asyncio.gather(*[cache.put(key, value, ttl=ttl) for key in batch])

        asyncio.run(put_all())

    def put_concurrently(self, keys: Iterable[str], value: bytes, ttl: int) -> None:
        for call in [self._cache.start.put(key, value, ttl=ttl) for key in keys]:
            call.get()

    def put_with_ttl(self, key: str, value: bytes, ttl: int | None) -> None:
        self._cache.put(key, value, ttl=ttl)

    @cached_property
    def cached_function(self) -> Callable[[int], object]:
        from copycat import FunctionCache

        return FunctionCache(self._copycat).memoize(ttl=RESULT_TTL_SECONDS)(price)

    def create_django_cache(self) -> Any:
        from copycat.django import Cache

        return Cache(self.location, {"OPTIONS": {"DURABLE": self._is_durable, "LIMIT": CACHE_BYTES_MAX}})


class RedisStore(Store):
    """A Redis server behind the Unix socket `location`."""

    def __init__(self, location: str) -> None:
        from redis import Redis

        super().__init__(location)
        self._client = self.resources.enter_context(Redis(unix_socket_path=location, socket_timeout=60))
        self.get = self._client.get
        self.put = self._client.set
        self.add = partial(self._client.incr, "counter")
        self.get_many = self._client.mget

    def put_with_ttl(self, key: str, value: bytes, ttl: int | None) -> None:
        self._client.set(key, value, ex=ttl)

    @cached_property
    def cached_function(self) -> Callable[[int], object]:
        client = self._client

        def cached_price(item: int) -> object:
            key = f"price:{item}"
            if (data := client.get(key)) is None:
                # As with FunctionCache, only one caller computes a missing result.
                with client.lock(f"{key}:lock", timeout=60):
                    if (data := client.get(key)) is None:
                        data = pickle.dumps(price(item))
                        client.set(key, data, ex=RESULT_TTL_SECONDS)
            return pickle.loads(data)

        return cached_price

    def fill(self, keys: Iterable[str], ttl: float | None, value: bytes = VALUE) -> None:
        for batch in batches(keys):
            if ttl is None:
                self._client.mset(dict.fromkeys(batch, value))
                continue
            with self._client.pipeline(transaction=False) as pipeline:
                for key in batch:
                    pipeline.set(key, value, ex=int(ttl))
                pipeline.execute()

    def create_django_cache(self) -> Any:
        from django.core.cache.backends.redis import RedisCache

        return RedisCache(f"unix://{self.location}", {})

    @cached_property
    def limits_storage(self) -> Any:
        from limits.storage import storage_from_string

        return storage_from_string(f"redis+unix://{self.location}")


class DiskcacheStore(Store):
    """A diskcache directory with the default settings, which do not flush each write."""

    def __init__(self, location: str) -> None:
        from diskcache import Cache

        super().__init__(location)
        self._cache = self.resources.enter_context(Cache(location))
        self.get = self._cache.get
        self.put = self._cache.set
        self.get_many = lambda keys: [self.get(key) for key in keys]  # diskcache has no such call

    def put_with_ttl(self, key: str, value: bytes, ttl: int | None) -> None:
        self._cache.set(key, value, expire=ttl)

    @cached_property
    def cached_function(self) -> Callable[[int], object]:
        return self._cache.memoize(expire=RESULT_TTL_SECONDS)(price)

    def fill(self, keys: Iterable[str], ttl: float | None, value: bytes = VALUE) -> None:
        with self._cache.transact():
            for key in keys:
                self._cache.set(key, value, expire=ttl)

    def create_django_cache(self) -> Any:
        from diskcache import DjangoCache

        cache = DjangoCache(f"{self.location}/django", {})
        self.resources.callback(cache.close)
        return cache


class DjangoStore(Store):
    """Another store's backend for Django's cache."""

    def __init__(self, store: Store) -> None:
        super().__init__(store.location)
        self._cache = store.django_cache
        self.get = self._cache.get
        self.get_many = self._cache.get_many

    def fill(self, keys: Iterable[str], ttl: float | None, value: bytes = VALUE) -> None:
        for batch in batches(keys, min(BATCH_SIZE, BATCH_BYTES_MAX // len(value))):
            self._cache.set_many(dict.fromkeys(batch, value), timeout=ttl)


def batches(keys: Iterable[str], size: int = BATCH_SIZE) -> Iterator[list[str]]:
    remaining = iter(keys)
    while batch := list(islice(remaining, size)):
        yield batch


def price(item: int, currency: str = "EUR") -> dict[str, int]:
    """The function that the systems cache. It does no work, so that only the cache is measured."""
    return {currency: item}
