"""The clients of a soak run, which fill the cluster, apply load to it, and check every result."""

import asyncio
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path
from random import Random
from typing import Any, TypeVar

from copycat.access import Right
from copycat.collections import DistributedMap
from copycat.coordination import DistributedQueue, HeldItem
from copycat.errors import (
    AuthenticationError,
    CopycatError,
    IndeterminateError,
    LockLostError,
    Outcome,
    OverloadedError,
    PermissionDeniedError,
    QueueEmptyError,
    RetryableError,
    SessionExpiredError,
    TransportError,
    UnknownResourceError,
)
from copycat.handle import Copycat
from copycat.transaction import Transaction
from tools.soak.bank import Bank
from tools.soak.checks import CounterBounds, FinishedItems, RequiredEvent, SoakError
from tools.soak.cluster import POLL_SECONDS, SoakCluster
from tools.soak.plan import Plan

R = TypeVar("R")

TRANSIENT_ERRORS = (RetryableError, IndeterminateError, SessionExpiredError, LockLostError, TransportError)
"""The errors that kills and a busy host cause. Any other error of an authorized client fails the run."""

APP_USER = "app"  # may use every path
REVOKED_USER = "revoked"  # has the same rights, and a revoked certificate
GUEST_USER = "guest"  # has a valid certificate, and rights only elsewhere

FILL_BATCH_SIZE = 5_000  # entries in one transaction
COUNTER_KEY_COUNT = 1_000  # keys of the map and of etcd that are incremented
FRESH_ITEMS = 30  # items without a TTL that follow each expiring backlog
TTL_SECONDS = 2.0
LARGE_VALUE_BYTES = 100_000
SMALL_QUOTA_BYTES = 50_000


def initial_value(key: int) -> str:
    """Return the value that is stored under `key` when the cluster is filled."""
    return f"{key:040d}"


def etcd_key(text: str) -> str:
    """Encode a key for etcd's JSON API."""
    return b64encode(text.encode()).decode()


ALL_ETCD_COUNTERS = {"key": etcd_key("counter/"), "range_end": etcd_key("counter0")}


class Load:
    """The clients of a soak run, and their record of the writes that the cluster has acknowledged.

    Call `prepare` first. Then repeat each step method in its own task, and finally call `verify`.

    Attributes:
        counts: The number of times that each required event has occurred.
        transient_errors: The number of transient errors, by type.
    """

    def __init__(self, cluster: SoakCluster, plan: Plan) -> None:
        self.counts: Counter[RequiredEvent] = Counter()
        self.transient_errors: Counter[str] = Counter()
        self._cluster = cluster
        self._plan = plan
        self._random = Random(plan.seed)
        self._clients: list[Copycat] = []
        self._map_increments = CounterBounds("map")
        self._bank_increments = CounterBounds("state machine")
        self._etcd_increments = CounterBounds("etcd")
        self._finished_items = FinishedItems()
        self._next_item = 0
        self._next_quota_key = 0

    async def close(self) -> None:
        """Close all clients."""
        await asyncio.gather(*(client.close() for client in self._clients))

    @contextmanager
    def suppress_transient_errors(self) -> Iterator[None]:
        """Count and suppress transient errors."""
        try:
            yield
        except TRANSIENT_ERRORS as error:
            self.transient_errors[type(error).__name__] += 1

    async def retry(self, call: Callable[[], Awaitable[R]]) -> R:
        """Repeat an idempotent call until it succeeds."""
        while True:
            try:
                return await call()
            except TRANSIENT_ERRORS as error:
                self.transient_errors[type(error).__name__] += 1
            await asyncio.sleep(POLL_SECONDS)

    async def connect(self, cluster: SoakCluster, user: str, **options: Any) -> Copycat:
        """Open a client of `user`, which `close` closes."""
        # A client that fails to open is closed, so each attempt needs a new one.
        client = await self.retry(lambda: cluster.client(user, **options).open())
        self._clients.append(client)
        return client

    # -- before the run ----------------------------------------------------------------------------------------------

    async def prepare(self) -> None:
        """Turn on permissions and quotas, create the resources and fill them, and revoke a certificate."""
        self._admin = await self.connect(self._cluster, "admin")
        access = self._admin.access
        await self.retry(partial(access.set_mode, "watch"))
        for user in (APP_USER, REVOKED_USER):
            await self.retry(partial(access.grant, user, "", Right.READ | Right.WRITE | Right.CREATE | Right.LOCK))
            await self.retry(partial(access.grant, user, "etcd", Right.READ | Right.WRITE))
        await self.retry(partial(access.grant, GUEST_USER, "public", Right.READ))
        await self.retry(partial(access.set_mode, "on"))

        self._app = await self.connect(self._cluster, APP_USER)
        # A refusal can also fail the commands that were sent with the refused one, so this client sends nothing else.
        self._quota_client = await self.connect(self._cluster, APP_USER)
        await self.retry(self._create_resources)
        for path, keys in self._filled_maps():
            for start in range(0, len(keys), FILL_BATCH_SIZE):
                await self.retry(partial(self._fill, path, keys[start : start + FILL_BATCH_SIZE]))
        for start in range(0, self._plan.accounts, FILL_BATCH_SIZE):
            stop = min(start + FILL_BATCH_SIZE, self._plan.accounts)
            await self.retry(partial(self._bank.open_accounts, start, stop))
        for path in ("shop", "bank"):
            await self.retry(partial(access.set_quota, path=path, size_bytes=1 << 30))
        await self.retry(partial(access.set_quota, path="limited", size_bytes=SMALL_QUOTA_BYTES))

        # Later refusals prove something only if the same calls succeed before the revocation.
        member = self._cluster.started[0]
        await self.retry(partial(_read_as, self._cluster, member, REVOKED_USER))
        await _read_etcd(self._cluster, REVOKED_USER)
        await self.retry(
            partial(access.revoke_certificate, REVOKED_USER, self._cluster.certificates.serial(REVOKED_USER))
        )

    async def _create_resources(self) -> None:
        self._bank = await self._app.create("bank", Bank)
        self._counters = await self._app.create("shop/counters", DistributedMap[int, int])
        self._large_value_map = await self._app.create("ballast", DistributedMap[int, bytes])
        self._expiring_map = await self._app.create("expiring", DistributedMap[int, int])
        self._jobs = await self._app.create("jobs", DistributedQueue[int])
        self._completions = await self._app.create("completions", DistributedMap[int, int])
        self._quota_map = await self._quota_client.create("limited", DistributedMap[int, bytes])

    def _filled_maps(self) -> Iterator[tuple[str, range]]:
        """Yield the path and keys of each filled map. One map has half of the entries; the others share the rest."""
        half = self._plan.entries // 2
        yield "large", range(half, self._plan.entries)
        for number in range(self._plan.maps):
            yield f"shop/{number}", range(number, half, self._plan.maps)

    async def _fill(self, path: str, keys: range) -> None:
        target = await self._app.create(path, DistributedMap[int, str])

        async def put_all(transaction: Transaction) -> None:
            view = transaction.use(target)
            for key in keys:
                view.put(key, initial_value(key))

        await self._app.transaction(put_all)

    # -- steps -------------------------------------------------------------------------------------------------------

    async def increment_map(self) -> None:
        """Increment a key of a map."""
        key = self._random.randrange(COUNTER_KEY_COUNT)
        await _increment(self._map_increments, key, self._counters.add)
        self.counts[RequiredEvent.MAP_WRITES] += 1

    async def increment_bank(self) -> None:
        """Increment an account of the user's state machine."""
        account = self._random.randrange(self._plan.accounts)
        await _increment(self._bank_increments, account, self._bank.deposit)
        self.counts[RequiredEvent.BANK_WRITES] += 1

    async def increment_etcd(self) -> None:
        """Put a key through a random member's etcd API. The key's version serves as the counter."""
        key = self._random.randrange(COUNTER_KEY_COUNT)
        member = self._random.choice(list(self._cluster.members))
        self._etcd_increments.record_sent(key)
        request = {"key": etcd_key(f"counter/{key}"), "prev_kv": True}
        status, response = await self._cluster.call_etcd(member, APP_USER, "kv/put", request)
        if status == HTTPStatus.OK:
            self._etcd_increments.record_acknowledged(key, int(response.get("prev_kv", {}).get("version", 0)) + 1)
            self.counts[RequiredEvent.ETCD_WRITES] += 1
        else:
            self.transient_errors[f"etcd status {status}" if status else "etcd without a response"] += 1

    async def grow_log(self) -> None:
        """Overwrite a large value to grow the log, so that followers take snapshots.

        Backups alone would cause snapshots only on the leader.
        """
        await self._large_value_map.put(0, self._random.randbytes(LARGE_VALUE_BYTES))

    async def exceed_quota(self) -> None:
        """Write to a path with a small byte quota, and clear the path when a write is refused."""
        self._next_quota_key += 1
        key = self._next_quota_key
        try:
            await self._quota_map.put(key, bytes(SMALL_QUOTA_BYTES // 5))
        except OverloadedError as error:
            if "quota" not in str(error):
                raise
            if await self._quota_map.contains_key(key):
                raise SoakError(f"quota: key {key} was written although the write was refused: {error}") from error
            self.counts[RequiredEvent.QUOTA_REFUSALS] += 1
            await self._quota_map.clear()

    async def back_up(self, file: Path) -> None:
        """Take a backup while the leader computes quota usage, because both scan the state incrementally."""

        async def read_quotas() -> None:
            with self.suppress_transient_errors():
                if any(each.path == "shop" and each.used.size_bytes for each in await self._admin.access.quotas()):
                    self.counts[RequiredEvent.QUOTA_COUNTS] += 1

        async with asyncio.TaskGroup() as group:
            group.create_task(read_quotas())
            group.create_task(self._try_backup(file))

    async def _try_backup(self, file: Path) -> None:
        with self.suppress_transient_errors():
            await self._admin.backup(file, force=True)
            self.counts[RequiredEvent.BACKUPS] += 1

    async def final_backup(self, file: Path) -> None:
        """Take a backup, and retry until it succeeds."""
        await self.retry(partial(self._admin.backup, file, force=True))

    async def probe_access(self, member: str) -> None:
        """If a member is running, check that its native API and its etcd API both refuse unauthorized users."""
        if self._cluster.is_up(member):
            for user in (REVOKED_USER, GUEST_USER):
                self.counts.update(await probe_unauthorized_access(self._cluster, member, user))

    async def expire_map(self) -> None:
        """Make many map entries expire at the same time, and check that only the entry without a TTL remains."""

        async def put_all(transaction: Transaction) -> None:
            view = transaction.use(self._expiring_map)
            for key in range(self._plan.expiring_entries):
                view.put(key, 0, ttl=TTL_SECONDS)
            view.put(-1, 0)

        await self.retry(partial(self._app.transaction, put_all))
        while await self.retry(self._expiring_map.size) > 1:
            await asyncio.sleep(POLL_SECONDS)
        if not await self.retry(partial(self._expiring_map.contains_key, -1)):
            raise SoakError("map: an entry without a time to live was lost in a mass expiry")
        self.counts[RequiredEvent.MAP_EXPIRIES] += 1

    async def expire_queue(self, backup: Path) -> None:
        """Make a backlog of queue items expire at the same time, while a worker takes the fresh items that follow it.

        A concurrent backup forces the leader to take a snapshot while it removes the backlog.
        """
        fresh = range(self._next_item, self._next_item + FRESH_ITEMS)
        self._next_item = fresh.stop

        async def put_all(transaction: Transaction) -> None:
            view = transaction.use(self._jobs)
            for _ in range(self._plan.expiring_items):
                view.put(-1, ttl=TTL_SECONDS)
            for item in fresh:
                view.put(item, id=item, keep_id=600)  # the id makes a retry harmless

        await self.retry(partial(self._app.transaction, put_all))
        while await self.retry(self._jobs.size) > FRESH_ITEMS:
            await asyncio.sleep(0.02)  # the removal takes only a moment, and the worker must not miss it
        async with asyncio.TaskGroup() as group:
            group.create_task(self._try_backup(backup))
            group.create_task(self._drain_queue())

        # The queue is empty, so the items whose completion had an unknown outcome must be finished, too.
        self._finished_items.items.update(fresh)
        self._finished_items.verify(await self.retry(partial(self._completions.get_many, self._finished_items.items)))
        self.counts[RequiredEvent.QUEUE_ITEMS] += len(fresh)
        self.counts[RequiredEvent.QUEUE_EXPIRIES] += 1

    async def _drain_queue(self) -> None:
        async def drain() -> None:
            with suppress(QueueEmptyError):
                while True:
                    async with self._jobs.take(attempts=1_000, timeout=1) as job:
                        await self._finish_job(job)
            await self._jobs.join(timeout=0)  # raises a transient error while an item is not finished

        await self.retry(drain)

    async def _finish_job(self, job: HeldItem[int]) -> None:
        async def complete(transaction: Transaction) -> None:
            completions = transaction.use(self._completions)
            completions.put(job.item, await completions.get(job.item, 0) + 1)
            transaction.use(self._jobs).done(job)

        if job.item < 0:
            raise SoakError("queue: an item was handed out after its time to live")
        self._finished_items.check_not_finished(job.item)
        await self._app.transaction(complete)
        self._finished_items.items.add(job.item)

    # -- after the run -----------------------------------------------------------------------------------------------

    async def verify(self, cluster: SoakCluster) -> None:
        """Raise `SoakError` unless `cluster` contains all acknowledged writes and still refuses unauthorized users."""
        async with await self.connect(cluster, APP_USER) as client:
            for path, keys in self._filled_maps():
                entries = await self.retry(partial(_read_map, client, path))
                if entries != {key: initial_value(key) for key in keys}:
                    raise SoakError(f"map {path}: its {len(entries)} entries are not the {len(keys)} that were written")
            self._map_increments.verify(await self.retry(partial(_read_map, client, "shop/counters")))
            self._finished_items.verify(await self.retry(partial(_read_map, client, "completions")))
            await self.retry(partial(self._verify_bank_and_queue, client))
        self._etcd_increments.verify(await _read_etcd(cluster, APP_USER))
        for member in cluster.members:
            for user in (REVOKED_USER, GUEST_USER):
                await probe_unauthorized_access(cluster, member, user)

    async def _verify_bank_and_queue(self, client: Copycat) -> None:
        bank = await client.get("bank", Bank)
        accounts = await bank.count_accounts()
        if accounts != self._plan.accounts:
            raise SoakError(f"state machine: it has {accounts} accounts, and {self._plan.accounts} were opened")
        self._bank_increments.verify(await bank.balances())
        jobs = await client.get("jobs", DistributedQueue[int])
        if await jobs.size() or await jobs.taken():
            raise SoakError("queue: it has items again, although all were finished or had expired")


async def probe_unauthorized_access(cluster: SoakCluster, member: str, user: str) -> list[RequiredEvent]:
    """Try to read through a member's native API and its etcd API as a user who must be refused.

    Returns:
        An event for each explicit refusal. An unavailable member neither admits nor refuses the user, so it yields
        none.

    Raises:
        SoakError: If a read succeeded.
    """
    refusals = []
    status, _ = await cluster.call_etcd(member, user, "kv/range", {"key": etcd_key("counter/0")})
    if status == HTTPStatus.OK:
        raise SoakError(f"member {member} admitted the user {user!r} at its port for etcd")
    if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
        refusals.append(RequiredEvent.ETCD_REFUSALS)
    try:
        await _read_as(cluster, member, user)
    except AuthenticationError, PermissionDeniedError, UnknownResourceError:
        refusals.append(RequiredEvent.REFUSALS)
    except TRANSIENT_ERRORS:
        pass
    else:
        raise SoakError(f"member {member} admitted the user {user!r}")
    return refusals


async def _read_as(cluster: SoakCluster, member: str, user: str) -> None:
    address = cluster.members.get(member)
    if address is None:
        raise TransportError(f"member {member} was removed")
    async with cluster.client(user, member=address, timeout=3.0) as client:
        counters = await client.get("shop/counters", DistributedMap[int, int])
        await counters.get(0)


async def _read_etcd(cluster: SoakCluster, user: str) -> dict[int, int]:
    """Return the version of each etcd counter key, and retry until some member responds."""
    while True:
        for member in cluster.started:
            status, response = await cluster.call_etcd(member, user, "kv/range", ALL_ETCD_COUNTERS)
            if status == HTTPStatus.OK:
                pairs = response.get("kvs", [])
                return {int(b64decode(each["key"]).partition(b"/")[2]): int(each["version"]) for each in pairs}
        await asyncio.sleep(POLL_SECONDS)


async def _read_map(client: Copycat, path: str) -> dict[int, Any]:
    source = await client.get(path, DistributedMap[int, Any])
    return {key: value async for key, value in source.items()}


async def _increment(increments: CounterBounds, key: int, call: Callable[[int], Awaitable[int]]) -> None:
    increments.record_sent(key)
    try:
        value = await call(key)
    except CopycatError as error:
        if error.outcome is Outcome.NOT_APPLIED:
            increments.record_not_applied(key)
        raise
    increments.record_acknowledged(key, value)
