"""A linearizability workload for a cache.

Entries may be evicted at any time, but a replaced, removed or evicted value must never reappear. A final step checks
that the least recently used entry is evicted first.
"""

from collections.abc import Iterator
from functools import partial
from random import Random

from copycat.collections import DistributedCache
from copycat.collections.cache import ENTRY_OVERHEAD_BYTES
from copycat.handle import Copycat
from copycat.testing.history import UNSTATED, History, Operation
from copycat.testing.linearizability import IMPOSSIBLE, Impossible, Model
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    LINEARIZABLE_LEVELS,
    CheckResult,
    ResourceWorkload,
    check_linearizable,
    make_check_result,
    reported_violations,
)

KEY_COUNT = 6
CACHE_CAPACITY_BYTES = 3 * (ENTRY_OVERHEAD_BYTES + 20)  # enough for about half of the keys
EXPECTED_FINAL_KEYS = "acd"


class CacheModel(Model[str | None]):
    """A model of one cache key, whose entry may be evicted at any time.

    The operations are `put`, `add` (which puts only if the key is absent), `remove` and `get`.
    """

    def initial(self) -> str | None:
        return None

    def apply(self, state: str | None, operation: Operation) -> tuple[str | bool | None, str | None]:
        match operation.f:
            case "put":
                return None, operation.argument
            case "remove":
                return None, None
            case "add":
                return state is None, operation.argument if state is None else state
            case "get":
                return state, state
        raise self.stranger(operation)

    def step(self, state: str | None, operation: Operation) -> str | Impossible | None:
        # An eviction can precede any add, so an add with an unknown outcome can succeed in every state. The checker
        # also tries the orders in which it has no effect.
        if operation.f == "add" and (operation.result is True or operation.ended is None):
            return str(operation.argument)
        if operation.f not in ("add", "get") or operation.result is UNSTATED:
            return self.apply(state, operation)[1]
        if operation.f == "add":
            return IMPOSSIBLE if state is None else state
        return operation.result if operation.result in (None, state) else IMPOSSIBLE


class CacheWorkload(ResourceWorkload):
    """A workload in which every client writes, touches and reads more keys than the cache can hold."""

    path = "cache"

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        cache: DistributedCache[str, str] | None = await self.create_when_supported(
            client, self.path, DistributedCache[str, str]
        )
        if cache is None:
            return
        await self.retry_until_success(partial(cache.set_limit, CACHE_CAPACITY_BYTES))
        caller = self.recorder.caller(self.path)
        number = 0

        async def run_step() -> None:
            nonlocal number
            number += 1
            key = f"k{rng.randrange(KEY_COUNT)}"
            value = f"{name}-{number}"
            match rng.choice(("put", "put", "add", "get", "get", "touch", "remove")):
                case "put":
                    ttl = rng.choice((None, None, 1.0))
                    put = partial(cache.put, key, value, ttl=ttl, timeout=CALL_TIMEOUT_SECONDS)
                    await caller.record("put", put, key=key, value=value, result=lambda _: None)
                case "get":
                    get = partial(
                        cache.get, key, consistency=rng.choice(LINEARIZABLE_LEVELS), timeout=CALL_TIMEOUT_SECONDS
                    )
                    await caller.record("get", get, key=key)
                case "add":
                    add = partial(cache.put_if_absent, key, value, timeout=CALL_TIMEOUT_SECONDS)
                    await caller.record("add", add, key=key, value=value)
                case "touch":
                    await cache.touch(key, timeout=CALL_TIMEOUT_SECONDS)
                case _:
                    remove = partial(cache.remove, key, timeout=CALL_TIMEOUT_SECONDS)
                    await caller.record("remove", remove, key=key, result=lambda _: None)

        await self.repeat(rng, lambda _: self.call_and_count_outcome(run_step))

    async def read_final_state(self, client: Copycat) -> None:
        """Check that a full cache evicts its least recently used entry, and that a mirror sees the eviction."""
        if not self.is_resource_created:
            return
        cache: DistributedCache[str, str] = await client.create(f"{self.path}/last", DistributedCache[str, str])
        await cache.set_limit(CACHE_CAPACITY_BYTES)
        for key in "ab":
            await cache.put(key, "")
        async with cache.mirror() as local:
            await self._force_eviction(cache)
            await local.reached()
            copy = sorted(local)
        left = list(await cache.get_many("abcd"[at] for at in range(4)))
        if left != [*EXPECTED_FINAL_KEYS]:
            self.report_violation(
                f"10: b was least recently used and should have been evicted, but the keys are: {left}"
            )
        if copy != [*EXPECTED_FINAL_KEYS]:
            self.report_violation(f"38: b should have been evicted, but the mirror has: {copy}")

    async def _force_eviction(self, cache: DistributedCache[str, str]) -> None:
        await cache.put("c", "")
        await cache.touch("a")
        await cache.put("d", "")

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        entries = check_linearizable(history, cls.path, CacheModel(), "10")
        yield entries
        yield make_check_result(
            f"{cls.path}: the least recently used key is evicted",
            entries.checked,
            reported_violations(history, cls.path),
        )
