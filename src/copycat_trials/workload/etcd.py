"""A workload in which all clients write, read and watch the etcd-compatible store.

`EtcdModel` checks that the calls are linearizable. Each response includes the store's revision, so at most one order of
the calls is valid. Each watcher must see every change once, in that order. A lease must not expire early, and its keys
must be deleted when it expires.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from random import Random

from copycat.errors import ClosedError, CopycatError
from copycat.etcd.messages import (
    UNBOUNDED_RANGE_END,
    Compare,
    CompareTarget,
    DeleteRangeRequest,
    KeyEvent,
    PutRequest,
    RangeRequest,
    RangeResponse,
    TxnRequest,
)
from copycat.etcd.store import EtcdStore
from copycat.handle import Copycat
from copycat.testing.history import UNSTATED, History, Operation
from copycat.testing.linearizability import IMPOSSIBLE, Impossible
from copycat.testing.models import EtcdModel, EtcdState
from copycat.testing.recorder import Caller
from copycat.testing.simulator.cluster import EARLIEST_EXPIRY_TIMEOUT_FRACTION
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    LINEARIZABLE_LEVELS,
    RETRY_SECONDS,
    CheckResult,
    ResourceWorkload,
    WorkloadContext,
    check_linearizable,
    filter_by_path,
    find_observations,
    make_check_result,
    reported_violations,
)

WATCHED_CHANGE_EVENT_NAME = "change"
FINAL_RECORDS_EVENT_NAME = "left"
KEY_COUNT = 4
END_OF_RUN_KEY = b"the last"  # the key of the final change, which all watchers wait for
LEASE_SECONDS = 3
RETAINED_REVISIONS = 5_000  # more than any watcher falls behind
ALL_KEYS_REQUEST = RangeRequest(UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END)

Change = tuple[str, str | None, str | None]
"""A change to an etcd key, as (key, `repr` of the old record, `repr` of the new record). None means no record."""


class PrunedEtcdModel(EtcdModel):
    """An EtcdModel that uses the revisions in one history to shorten the search, without changing the verdict.

    Exactly one call creates each revision. So a call with an unknown outcome cannot have created a revision that a
    completed write reports as its own, and it explains no result if its revision is above all reported ones. Without
    this rule, the search tries every order of such calls at each dead end, because each order gives another state.
    """

    def __init__(self, operations: Iterable[Operation]) -> None:
        answered = [each for each in operations if each.result is not UNSTATED]
        writes = [each for each in answered if each.f not in self.reads and each.result[1]]
        self._last_revision = max((each.result[0] for each in answered), default=0)
        self._claimed_revisions = {(each.resource, each.result[0]) for each in writes}

    def step(self, state: EtcdState, operation: Operation) -> EtcdState | Impossible:
        after = super().step(state, operation)
        if operation.ended is not None or after is IMPOSSIBLE or after == state:
            return after
        revision = after[0]
        is_claimed = (operation.resource, revision) in self._claimed_revisions
        return IMPOSSIBLE if is_claimed or revision > self._last_revision else after

    def expected(self, state: EtcdState, operation: Operation) -> str:
        if operation.ended is None:
            return f"another call created revision {state[0] + 1}, or no call saw that revision"
        return super().expected(state, operation)


class EtcdWorkload(ResourceWorkload):
    """A workload in which every client reads and writes the same few etcd keys, sometimes with a lease."""

    path = "etcd"

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._latest_event_by_client: dict[str, KeyEvent] = {}
        self._lease_count = 0
        self._is_end_of_run_key_written = False

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        store: EtcdStore | None = await self.create_when_supported(client, self.path, EtcdStore)
        if store is None:
            return
        self.environment.run_on(name, self._watch_changes(name, store))
        self.environment.run_on(name, self._set_history_retention(store))
        caller = self.recorder.caller(self.path)
        number = 0

        async def run_step() -> None:
            nonlocal number
            number += 1
            key = b"k%d" % rng.randrange(KEY_COUNT)
            value = f"{name}-{number}"
            match rng.choice(("put", "put", "put", "get", "cas", "remove", "clear", "lease")):
                case "put":
                    await self._write(store, caller, key, value, 0)
                case "get":
                    await self._read(store, caller, rng)
                case "cas":
                    found = {kv.key: kv.mod_revision for kv in (await self._read(store, caller, rng)).kvs}
                    await self._write(store, caller, key, value, 0, found.get(key, 0))
                case "remove" | "clear" as verb:
                    range_end = b"" if verb == "remove" else UNBOUNDED_RANGE_END
                    remove = partial(
                        store.delete_range, DeleteRangeRequest(key, range_end), timeout=CALL_TIMEOUT_SECONDS
                    )
                    await caller.record(verb, remove, key=key, result=lambda it: [it.revision, it.deleted > 0])
                case "lease":
                    await self._write_with_lease(store, caller, key, value, rng)

        await self.repeat(rng, lambda _: self.call_and_count_outcome(run_step))

    async def _set_history_retention(self, store: EtcdStore) -> None:
        """Set how many revisions the store retains, as members do when they start."""
        with suppress(CopycatError, TimeoutError):  # a fault may be under way
            await store.set_history_length(RETAINED_REVISIONS, timeout=CALL_TIMEOUT_SECONDS)

    async def _read(self, store: EtcdStore, caller: Caller, rng: Random) -> RangeResponse:
        def to_history_value(found: RangeResponse) -> list[int | list[list[bytes | str | int]]]:
            return [found.revision, sorted([kv.key, kv.value.decode(), kv.mod_revision, kv.lease] for kv in found.kvs)]

        get = partial(
            store.range, ALL_KEYS_REQUEST, consistency=rng.choice(LINEARIZABLE_LEVELS), timeout=CALL_TIMEOUT_SECONDS
        )
        return await caller.record("get", get, result=to_history_value)

    async def _write(
        self, store: EtcdStore, caller: Caller, key: bytes, value: str, lease: int, put_at: int | None = None
    ) -> bool:
        """Write a key, and return whether it was written.

        Args:
            put_at: If given, the key is written only if this is its modification revision.
        """
        compare = () if put_at is None else (Compare(key, CompareTarget.MOD, wanted=put_at),)
        request = TxnRequest(compare, (PutRequest(key, value.encode(), lease),))
        answer = await caller.record(
            "put" if put_at is None else "cas",
            partial(store.txn, request, timeout=CALL_TIMEOUT_SECONDS),
            key=key,
            value=[value, lease] if put_at is None else [put_at, value, lease],
            result=lambda done: [done.revision, done.succeeded],
        )
        return answer.succeeded

    async def _write_with_lease(self, store: EtcdStore, caller: Caller, key: bytes, value: str, rng: Random) -> None:
        """Create a key with a lease, as an etcd election does, and check that the lease does not expire early."""
        self._lease_count += 1
        lease = self._lease_count
        end = self.recorder.caller(self.path)
        end.invoke("lapse", value=lease)
        try:
            promised = self._earliest_lease_expiry()
            await store.grant_lease(lease, LEASE_SECONDS, timeout=CALL_TIMEOUT_SECONDS)
            if await self._write(store, caller, key, value, lease, 0) and rng.random() < 0.7:
                await asyncio.sleep(LEASE_SECONDS * rng.random())
                again = self._earliest_lease_expiry()
                if (await store.keep_lease_alive(lease, timeout=CALL_TIMEOUT_SECONDS)).ttl:
                    promised = again
                await asyncio.sleep(LEASE_SECONDS * rng.random())
                left = await store.lease_time_to_live(lease, timeout=CALL_TIMEOUT_SECONDS)
                early = promised - self.environment.now
                if left.ttl < 0 < early:
                    self.report_violation(f"23: lease {lease} expired {early:.3f} s early")
        finally:
            end.info("it ends by itself")

    def _earliest_lease_expiry(self) -> float:
        """Return the earliest time at which a lease that is granted now may expire, allowing for clock drift."""
        return self.environment.now + LEASE_SECONDS * EARLIEST_EXPIRY_TIMEOUT_FRACTION

    async def _watch_changes(self, name: str, store: EtcdStore) -> None:
        """Watch the store and record every change, until END_OF_RUN_KEY is written.

        After an error, the watch resumes from the last revision that it saw.
        """
        latest: KeyEvent | None = None
        while True:
            try:
                async for _, events in store.follow(latest.kv.mod_revision if latest is not None else 1):
                    for latest in events:
                        self._latest_event_by_client[name] = latest
                        before = None if latest.prev_kv is None else repr(latest.prev_kv)
                        after = None if latest.is_delete else repr(latest.kv)
                        self.record_observation(
                            WATCHED_CHANGE_EVENT_NAME, [name, latest.kv.key.decode(), before, after]
                        )
                    if latest is not None and latest.kv.key == END_OF_RUN_KEY:
                        return
            except ClosedError:
                return
            except CopycatError:
                await asyncio.sleep(RETRY_SECONDS)

    async def read_final_state(self, client: Copycat) -> None:
        """Wait for all leases to expire, check that their keys were deleted, and write the final key."""
        if not self.is_resource_created:
            return
        store: EtcdStore = await client.create(self.path, EtcdStore)
        while True:
            leases = await store.leases()
            if not leases.ids:
                break
            await asyncio.sleep(RETRY_SECONDS)
        caller = self.recorder.caller(self.path)
        left = (await self._read(store, caller, Random(0))).kvs
        self.record_observation(FINAL_RECORDS_EVENT_NAME, {kv.key.decode(): repr(kv) for kv in left})
        for kv in left:
            if kv.lease:
                self.report_violation(f"20: {kv.key!r} still exists, although its lease {kv.lease} has ended")
        await store.put(PutRequest(END_OF_RUN_KEY))
        self._is_end_of_run_key_written = True

    def have_all_events_arrived(self) -> bool:
        """Return whether every live watcher has seen the final change."""
        return not self._is_end_of_run_key_written or all(
            latest.kv.key == END_OF_RUN_KEY or self.environment.is_dead(name)
            for name, latest in self._latest_event_by_client.items()
        )

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        model = PrunedEtcdModel(filter_by_path(history, cls.path).operations())
        yield check_linearizable(history, cls.path, model, "10")
        seen: dict[str, list[Change]] = {}  # by client
        for event in find_observations(history, cls.path, WATCHED_CHANGE_EVENT_NAME):
            name, *change = event.value
            seen.setdefault(name, []).append(tuple(change))
        left = [dict(event.value) for event in find_observations(history, cls.path, FINAL_RECORDS_EVENT_NAME)]
        violations = [*reported_violations(history, cls.path), *_watch_violations(seen, left)]
        yield make_check_result(
            f"{cls.path}: all see the same changes", sum(map(len, seen.values())), violations, parts=len(seen)
        )


def _watch_violations(seen: Mapping[str, Sequence[Change]], left: Iterable[Mapping[str, str]]) -> Iterator[str]:
    whole = max(seen.values(), key=len, default=[])
    records: dict[str, str] = {}
    for key, before, after in whole:
        known = records.pop(key, None)
        if before != known:
            yield f"38: no watcher saw the change from {known} to {before}"
        if after is not None:
            records[key] = after
    if records.pop(END_OF_RUN_KEY.decode(), None) is not None:
        yield from (f"38: watchers saw {records}, but the store holds {each}" for each in left if records != each)
    for name, changes in seen.items():
        if [*changes] != [*whole[: len(changes)]]:
            yield f"38: {name} saw different changes than the other watchers"
