"""A workload in which all clients write, read and watch the etcd-compatible store.

Each response includes its revision, so at most one order fits the recorded calls, which `EtcdModel` checks. Each
watcher must see every change once, in that order. A lease must last as long as promised, and its keys must be deleted
when it ends.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

from copycat.errors import ClosedError, CopycatError
from copycat.etcd.messages import (
    EVERYTHING,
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
from copycat.testing.history import History
from copycat.testing.models import EtcdModel
from copycat.testing.recorder import Caller
from copycat.testing.simulator.cluster import EXPIRY_SHARE_MIN
from copycat_trials.workload.work import (
    CALL_SECONDS,
    EXACT,
    RETRY_SECONDS,
    Check,
    Site,
    Work,
    breaches_seen,
    checked,
    linearizable,
    notes,
)

CHANGE = "change"
LEFT = "left"
KEYS = 4
LAST = b"the last"  # the key of the final change, which all watchers wait for
LEASE_SECONDS = 3
KEPT = 5_000  # more than any watcher falls behind
ALL = RangeRequest(EVERYTHING, EVERYTHING)

Change = tuple[str, str | None, str | None]
"""A key, and the `repr` of its record before and after a change. None means that there was no record."""


class EtcdWork(Work):
    """A workload in which every client reads and writes the same few etcd keys, sometimes with a lease."""

    path = "etcd"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._latest: dict[str, KeyEvent] = {}
        self._leases = 0
        self._is_last_written = False

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        store: EtcdStore | None = await self.create_later(client, self.path, EtcdStore)
        if store is None:
            return
        self.ground.run_on(name, self._follow(name, store))
        self.ground.run_on(name, self._keep(store))
        caller = self.recorder.caller(self.path)
        number = 0

        async def act() -> None:
            nonlocal number
            number += 1
            key = b"k%d" % chooser.randrange(KEYS)
            value = f"{name}-{number}"
            match chooser.choice(("put", "put", "put", "get", "cas", "remove", "clear", "lease")):
                case "put":
                    await self._write(store, caller, key, value, 0)
                case "get":
                    await self._read(store, caller, chooser)
                case "cas":
                    found = {kv.key: kv.mod_revision for kv in (await self._read(store, caller, chooser)).kvs}
                    await self._write(store, caller, key, value, 0, found.get(key, 0))
                case "remove" | "clear" as verb:
                    range_end = b"" if verb == "remove" else EVERYTHING
                    remove = partial(store.delete_range, DeleteRangeRequest(key, range_end), timeout=CALL_SECONDS)
                    await caller.record(verb, remove, key=key, result=lambda it: [it.revision, it.deleted > 0])
                case "lease":
                    await self._hold(store, caller, key, value, chooser)

        await self.repeat(chooser, lambda _: self.counted(act))

    async def _keep(self, store: EtcdStore) -> None:
        """Set how many revisions the store retains, as members do when they start."""
        with suppress(CopycatError, TimeoutError):  # earlier releases do not support this
            await store.keep(KEPT, timeout=CALL_SECONDS)

    async def _read(self, store: EtcdStore, caller: Caller, chooser: Random) -> RangeResponse:
        def shown(found: RangeResponse) -> list[Any]:
            return [found.revision, sorted([kv.key, kv.value.decode(), kv.mod_revision, kv.lease] for kv in found.kvs)]

        get = partial(store.range, ALL, consistency=chooser.choice(EXACT), timeout=CALL_SECONDS)
        return await caller.record("get", get, result=shown)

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
            partial(store.txn, request, timeout=CALL_SECONDS),
            key=key,
            value=[value, lease] if put_at is None else [put_at, value, lease],
            result=lambda done: [done.revision, done.succeeded],
        )
        return answer.succeeded

    async def _hold(self, store: EtcdStore, caller: Caller, key: bytes, value: str, chooser: Random) -> None:
        """Create a key with a lease, as an etcd election does, and check that the lease does not expire early."""
        self._leases += 1
        lease = self._leases
        end = self.recorder.caller(self.path)
        end.invoke("lapse", value=lease)
        try:
            promised = self._end_of_a_lease()
            await store.grant_lease(lease, LEASE_SECONDS, timeout=CALL_SECONDS)
            if await self._write(store, caller, key, value, lease, 0) and chooser.random() < 0.7:
                await asyncio.sleep(LEASE_SECONDS * chooser.random())
                again = self._end_of_a_lease()
                if (await store.keep_lease_alive(lease, timeout=CALL_SECONDS)).ttl:
                    promised = again
                await asyncio.sleep(LEASE_SECONDS * chooser.random())
                left = await store.lease_time_to_live(lease, timeout=CALL_SECONDS)
                early = promised - self.ground.now
                if left.ttl < 0 < early:
                    self.report(f"23: lease {lease} was over {early:.3f} s early")
        finally:
            end.info("it ends by itself")

    def _end_of_a_lease(self) -> float:
        """Return the earliest true time at which a lease that starts now may expire, allowing for clock drift."""
        return self.ground.now + LEASE_SECONDS * EXPIRY_SHARE_MIN

    async def _follow(self, name: str, store: EtcdStore) -> None:
        """Record every change to the store until the final key, resuming from the last revision after errors."""
        latest: KeyEvent | None = None
        while True:
            try:
                async for _, events in store.follow(latest.kv.mod_revision if latest is not None else 1):
                    for latest in events:
                        self._latest[name] = latest
                        before = None if latest.prev_kv is None else repr(latest.prev_kv)
                        after = None if latest.is_delete else repr(latest.kv)
                        self.note(CHANGE, [name, latest.kv.key.decode(), before, after])
                    if latest is not None and latest.kv.key == LAST:
                        return
            except ClosedError:
                return
            except CopycatError:
                await asyncio.sleep(RETRY_SECONDS)

    async def conclude(self, client: Copycat) -> None:
        """Wait for all leases to expire, check that their keys were deleted, and write the final key."""
        if not self.is_there:
            return
        store: EtcdStore = await client.create(self.path, EtcdStore)
        while True:
            leases = await store.leases()
            if not leases.ids:
                break
            await asyncio.sleep(RETRY_SECONDS)
        caller = self.recorder.caller(self.path)
        left = (await self._read(store, caller, Random(0))).kvs
        self.note(LEFT, {kv.key.decode(): repr(kv) for kv in left})
        for kv in left:
            if kv.lease:
                self.report(f"20: {kv.key!r} is there, and lease {kv.lease} is over")
        await store.put(PutRequest(LAST))
        self._is_last_written = True

    def is_settled(self) -> bool:
        """Return whether every live watcher has seen the final change."""
        return not self._is_last_written or all(
            latest.kv.key == LAST or self.ground.is_dead(name) for name, latest in self._latest.items()
        )

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        yield linearizable(history, cls.path, EtcdModel(), "10")
        seen: dict[str, list[Change]] = {}  # by client
        for event in notes(history, cls.path, CHANGE):
            name, *change = event.value
            seen.setdefault(name, []).append(tuple(change))
        left = [dict(event.value) for event in notes(history, cls.path, LEFT)]
        breaches = [*breaches_seen(history, cls.path), *_differences(seen, left)]
        yield checked(f"{cls.path}: all see the same changes", sum(map(len, seen.values())), breaches, parts=len(seen))


def _differences(seen: Mapping[str, Sequence[Change]], left: Iterable[Mapping[str, str]]) -> Iterator[str]:
    whole = max(seen.values(), key=len, default=[])
    records: dict[str, str] = {}
    for key, before, after in whole:
        known = records.pop(key, None)
        if before != known:
            yield f"38: no client saw what became of {known} before it was {before}"
        if after is not None:
            records[key] = after
    if records.pop(LAST.decode(), None) is not None:
        yield from (f"38: watchers saw {records}, but the store holds {each}" for each in left if records != each)
    for name, changes in seen.items():
        if [*changes] != [*whole[: len(changes)]]:
            yield f"38: {name} has not seen the changes of the store that others saw"
