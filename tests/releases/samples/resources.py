"""Samples of the built-in resources, of users' machines, and of what Copycat stores for itself.

Every release runs this module, so each function imports what it needs. A reader returns no versions and no tokens,
because a restore or an import changes those. The comparison of the replayed state covers them.
"""

import asyncio
from contextlib import AsyncExitStack, suppress
from contextvars import Context
from datetime import date
from decimal import Decimal
from functools import partial
from inspect import signature
from typing import Any

from copycat import PersistenceMode, Resource, atomic, collections, coordination
from copycat.errors import UnknownResourceError
from tests.releases.program import KEYS, VALUES, Tally
from tests.releases.program import shown as shortened
from tests.releases.samples.support import HOUR, Site, is_at_least

HELD = AsyncExitStack()
"""What the writer holds until it is killed."""


def resource_classes(version: str) -> list[Any]:
    """Return the users' classes of a directory that the release `version` has written."""
    classes: list[Any] = [Tally]
    if is_at_least(version, "0.2"):
        from tests.releases.threaded import Bank

        classes.append(Bank)
    if is_at_least(version, "0.10"):
        from tests.releases.samples.machines import ShopResource

        classes.append(ShopResource)
    if is_at_least(version, "0.13"):
        from tests.releases.pickled import Depot

        classes.append(Depot)
    return classes


def resource_arguments(version: str) -> list[str]:
    """Return the arguments that name those classes for a command."""
    return [word for cls in resource_classes(version) for word in ("--resources", f"{cls.__module__}:{cls.__name__}")]


def importing_classes(site: Site) -> list[Any]:
    """Return classes with `import_state` for the bank and the shop. Pickled state cannot be imported."""
    from tests.releases.threaded import Bank

    class Accounts(Resource, machine=Bank):
        async def import_state(self, machine: Bank) -> None:
            for name, amount in machine.accounts.items():
                await self.submit(Bank.deposit(name, amount))

    classes: list[Any] = [Accounts]
    if site.since("0.10"):
        from tests.releases.samples.machines import ShopResource

        classes.append(ShopResource)
    return classes


async def write_machines(site: Site, name: str = "bob") -> None:
    """Call each machine. This runs once before the snapshot, and once after it."""
    cc = site.cc
    await (await cc.create("machines/tally", Tally)).add(3)
    if site.since("0.2"):
        from tests.releases.threaded import Bank

        await (await cc.create("machines/bank", Bank)).submit(Bank.deposit(name, 50))
    if site.since("0.10"):
        from tests.releases.samples.machines import Customer, Order, Shop, ShopResource

        customer = Customer(name=name, since=date(2020, 2, 29), tags={"new"})
        await (await cc.create("machines/shop", ShopResource)).submit(
            Shop.sell(customer, Order(len(name), Decimal("1.50"), ("tea", name)))
        )


async def write_pickles(site: Site) -> None:
    """Store pickled state. The killed directory has none, because its bytes depend on who writes the snapshot."""
    if site.since("0.13"):
        from tests.releases.pickled import Depot

        depot = await site.cc.create("machines/depot", Depot)
        for name in ("lamp", "sofa"):
            await depot.submit(Depot.store(name, 1))


async def read_machines(site: Site) -> dict[str, Any]:
    cc = site.cc
    found: dict[str, Any] = {}
    with suppress(UnknownResourceError):  # an import skips it
        found["tally calls"] = (await (await cc.get("machines/tally", Tally)).total())[1]
    if site.since("0.2"):
        from tests.releases.threaded import Bank

        bank = await cc.get("machines/bank", Bank)
        found["bank"] = [await bank.submit(Bank.balance(name)) for name in ("anna", "bob")]
    if site.since("0.10"):
        from tests.releases.samples.machines import Shop

        found["shop"] = await (await cc.get("machines/shop", Shop)).submit(Shop.describe())
    if site.since("0.13"):
        from tests.releases.pickled import Depot

        with suppress(UnknownResourceError):  # an import skips it, and the killed directory has none
            found["depot"] = await (await cc.get("machines/depot", Depot)).submit(Depot.describe())
    return found


async def write_entries(site: Site) -> None:
    cc = site.cc
    entries = await cc.create("map", collections.DistributedMap[Any, Any])
    await entries.put("cleared", 1)
    await entries.clear()
    await entries.on_update(lambda _change: None)
    for number, key in enumerate(KEYS):
        await entries.put(key, number)
    await entries.put("values", [each for each in VALUES[:-1] if "tests." not in type(each).__module__])
    await entries.put("brief", 1, ttl=HOUR)
    await entries.put("expired", 1, ttl=0.01)
    await entries.put("ephemeral", 1, mode=PersistenceMode.EPHEMERAL)
    for number in (1, 2):
        await entries.put_if_absent("first", number)
    await entries.replace("first", 1, 3)
    await entries.update("text", lambda number: number + 100)
    await entries.remove(7)
    members = await cc.create("set", collections.DistributedSet[str])
    for member in ("stays", "removed"):
        await members.add(member)
    await members.add("brief", ttl=HOUR)
    await members.remove("removed")
    value = await cc.create("value", atomic.DistributedAtomicValue[int])
    await value.set(1)
    await value.compare_and_set(1, 2)
    await value.get_and_set(3, ttl=HOUR)
    await cc.create("deleted", collections.DistributedMap)
    await cc.delete("deleted")
    if site.since("0.2"):
        counter = await cc.create("counter", atomic.DistributedCounter)
        await counter.set(5)
        await counter.get_and_add(2)
    if site.since("0.8"):
        await counter.add(1, ttl=HOUR)
        await entries.add("hits", 2, ttl=HOUR)
        await entries.touch("first", ttl=2 * HOUR)
    if site.since("0.9"):
        await entries.insert("inserted", 1)
        await entries.discard(True)
    if site.since("0.18"):
        await entries.put("brief", 2, keep_ttl=True)
        await value.set(4, keep_ttl=True)


async def read_entries(site: Site) -> dict[str, Any]:
    cc = site.cc
    entries = await cc.get("map", collections.DistributedMap[Any, Any])
    members = await cc.get("set", collections.DistributedSet[str])
    found = {
        "map": {repr(key): repr(value) async for key, value in entries.items()},
        "set": sorted([member async for member in members.members()]),
        "value": await (await cc.get("value", atomic.DistributedAtomicValue[int])).get(),
    }
    if site.since("0.2"):
        found["counter"] = await (await cc.get("counter", atomic.DistributedCounter)).get()
    return found


async def write_caches(site: Site) -> None:
    cache = await site.cc.create("cache", collections.DistributedCache[str, Any])
    await cache.set_limit(100_000)
    for number in range(12):  # the first entries are evicted
        await cache.put(f"page {number}", str(number) * (10_000 // len(str(number))))
    await cache.touch("page 5", ttl=HOUR)
    await cache.remove("page 6")
    await cache.put_if_absent("brief", 1, ttl=HOUR)
    await cache.add("hits", 2)
    await cache.add_if_present("hits", 3)
    if site.since("0.9"):
        await cache.insert("inserted", 1)
    if site.since("0.10"):
        await cache.replace("inserted", 2)
        for path, cls in ("cache", collections.DistributedCache), ("map", collections.DistributedMap):
            await (await site.cc.create(f"non-durable/{path}", cls, durable=False)).put("key", path)
    if site.since("0.18"):
        await cache.put("brief", 2, keep_ttl=True)


async def read_caches(site: Site) -> dict[str, Any]:
    cache = await site.cc.get("cache", collections.DistributedCache[str, Any])
    keys = ["brief", "hits", "inserted", *(f"page {number}" for number in range(12))]
    found: dict[str, Any] = {"entries": {key: shortened(value) for key, value in (await cache.get_many(keys)).items()}}
    await cache.put("large", "x" * 30_000)
    found["after evictions"] = sorted(await cache.get_many(keys))
    if site.since("0.10"):
        for path, cls in ("cache", collections.DistributedCache), ("map", collections.DistributedMap):
            found[f"non-durable {path}"] = await (await site.cc.get(f"non-durable/{path}", cls)).get("key")
    return found


async def write_locks(site: Site) -> None:
    cc = site.cc
    lock = await cc.create("locks/lock", coordination.DistributedLock)
    await lock.lock()
    await lock.unlock()
    await lock.lock()
    await (await cc.create("locks/election", coordination.DistributedLeaderElection)).on_election(lambda _epoch: None)
    topic = await cc.create("topic", coordination.DistributedTopic[str])
    await topic.on_message(lambda _message: None)
    await topic.publish("hello")
    if site.since("0.2"):
        semaphore = await cc.create("locks/semaphore", coordination.DistributedSemaphore)
        await HELD.enter_async_context(semaphore.hold(limit=4, permits=2))
        rules = await cc.create("locks/read-write", coordination.DistributedReadWriteLock)
        async with rules.write():
            pass
        await HELD.enter_async_context(rules.read())
    if site.since("0.8"):
        keyed = await cc.create("locks/keyed", coordination.DistributedLocks[str])
        async with keyed.hold("free"):
            pass
        await HELD.enter_async_context(keyed.hold("held", lease=HOUR))
        await topic.on_message(lambda _message: None, key="news")
        await topic.publish("hello", key="news")


async def read_locks(site: Site) -> dict[str, Any]:
    cc = site.cc
    found: dict[str, Any] = {}
    with suppress(UnknownResourceError):  # an export has no locks
        found["lock"] = await (await cc.get("locks/lock", coordination.DistributedLock)).is_locked()
        found["has leader"] = await (await cc.get("locks/election", coordination.DistributedLeaderElection)).epoch() > 0
        if site.since("0.2"):
            found["permits"] = await (await cc.get("locks/semaphore", coordination.DistributedSemaphore)).in_use()
            rules = await cc.get("locks/read-write", coordination.DistributedReadWriteLock)
            found["read-write"] = await rules.is_locked()
        if site.since("0.8"):
            keyed = await cc.get("locks/keyed", coordination.DistributedLocks[str])
            found["keyed"] = [await keyed.is_locked(key) for key in ("free", "held")]
    return found


async def write_queue(site: Site) -> None:
    queue = await site.cc.create("queue", coordination.DistributedQueue[str])

    async def fail(**options: Any) -> None:
        with suppress(ValueError):
            async with queue.take(**options):
                raise ValueError("no paper")

    for item in ("done", "dead", "held"):
        await queue.put(item)
    await queue.get()
    await fail(attempts=1)
    await HELD.enter_async_context(queue.take(lease=HOUR))
    if site.since("0.8"):
        await queue.put("done with an id", id="kept", keep_id=HOUR)
        async with queue.take_many(5):
            pass
        await queue.put("pauses after a failure")
        await fail(retry=coordination.Retry(attempts=3, pause=HOUR, pause_max=HOUR))
        await queue.put("put back")
        async with queue.take() as job:
            await queue.put_back(job, counts=True)
        await queue.put("with an id", id="waiting")
        await queue.put("brief", ttl=HOUR)
        await queue.put("expired", ttl=0.01)
        await queue.put_all(["one", "two"])
    await queue.put("delayed", delay=HOUR)
    await queue.put("last", limit=100)
    if site.since("0.18"):
        await queue.put("cancelled", id="cancelled")
        await queue.cancel("cancelled")


async def read_queue(site: Site) -> dict[str, Any]:
    queue = await site.cc.get("queue", coordination.DistributedQueue[str])
    found: dict[str, Any] = {
        "size": await queue.size(),
        "dead": [(dead.item, dead.attempts, getattr(dead, "why", "")) async for dead in queue.dead()],
        "items": [],
    }
    if site.since("0.8"):
        found["id is free"] = {id: await queue.put("again", id=id) for id in ("kept", "waiting", "cancelled")}
    with suppress(TimeoutError):
        while True:
            async with queue.take(timeout=0) as job:
                found["items"].append((job.item, job.attempt))
    return found


async def write_models(site: Site) -> None:
    from tests.releases.samples.machines import Customer, Order

    customers = await site.cc.create("models/pydantic", collections.DistributedMap[str, Customer])
    await customers.put("ann", Customer(name="Ann", since=date(2020, 2, 29), tags={"new"}))
    orders = await site.cc.create("models/attrs", atomic.DistributedAtomicValue[list[Order]])
    await orders.set([Order(1, Decimal("1.50"), ("tea",))])


async def read_models(site: Site) -> list[str]:
    from tests.releases.samples.machines import Customer, Order

    customers = await site.cc.get("models/pydantic", collections.DistributedMap[str, Customer])
    orders = await site.cc.get("models/attrs", atomic.DistributedAtomicValue[list[Order]])
    return [repr(await customers.get("ann")), repr(await orders.get())]


async def write_conflicts(site: Site) -> None:
    """Make a transaction and an update conflict, until they take turns at their hidden locks."""
    from copycat import blocking

    def conflict() -> None:
        with blocking.open(site.directory, shared=True) as cc, blocking.open(site.directory, shared=True) as rival:
            ours, theirs = (each.create("contended", blocking.DistributedMap[str, int]) for each in (cc, rival))
            disturbances = [10, 20, 30]

            def increment(number: int | None) -> int:
                if disturbances:
                    Context().run(theirs.put, "number", (number or 0) + disturbances.pop())
                return (number or 0) + 1

            cc.transaction(lambda t: t.use(ours).put("number", increment(t.use(ours).get("number"))))
            disturbances += [100, 200, 300]
            ours.update("number", increment)

    await asyncio.to_thread(conflict)


async def read_conflicts(site: Site) -> int | None:
    return await (await site.cc.get("contended", collections.DistributedMap[str, int])).get("number")


async def write_access(site: Site) -> None:
    from copycat.access import Right

    access = site.cc.access
    grant = partial(access.grant, prepare=True) if "prepare" in signature(access.grant).parameters else access.grant
    await grant("orders", "map", Right.READ | Right.WRITE)
    await access.revoke("orders", "map", Right.WRITE)
    await access.revoke_certificate("orders", "1a2b")
    if site.since("0.8"):
        await grant("archiver", "", Right.BACKUP)
        await access.set_quota(user="orders", sessions=5, commands=1000)
        await access.set_quota(path="cache", entries=1000, size_bytes=1 << 20)
    if site.since("0.9"):
        await grant("monitor", "", Right.METRICS)
    if site.since("0.10"):
        await access.revoke_certificate("billing", "1a2b")


async def read_access(site: Site) -> dict[str, Any]:
    grants = await site.cc.access.show()
    found = {
        "users": {user: {path: int(each) for path, each in rights.items()} for user, rights in grants.users.items()},
        "revoked": repr(grants.revoked),
    }
    if site.since("0.8"):
        found["quotas"] = [repr((each.user, each.path, each.limits)) for each in await site.cc.access.quotas()]
    return found


def backup_record_class() -> Any:
    from copycat import backups

    return vars(backups).get("BackupStatus") or vars(backups)["BackupNote"]


async def write_backup_record(site: Site) -> None:
    """Store the record as `copycat backup --every` does after a failure."""
    record = backup_record_class()(every_s=21600.0, last="2020-01-02T03:04:05+00:00", problem="the tape is full")
    await (await site.cc.create("copycat/backup", atomic.DistributedAtomicValue[type(record)])).set(record)


async def read_backup_record(site: Site) -> Any:
    with suppress(UnknownResourceError):
        record = await (await site.cc.get("copycat/backup", atomic.DistributedAtomicValue[backup_record_class()])).get()
        return [record.every_s, record.last, record.problem]
    return None


async def write_etcd(site: Site) -> None:
    from copycat.etcd import Etcd
    from tests.etcd.caller import Caller, text

    async with Etcd(site.cc) as app:
        etcd = Caller(app)
        await etcd.post("lease/grant", ID=7, TTL=3600)
        await etcd.post("kv/put", key=text("a"), value=text("1"))
        await etcd.post("kv/put", key=text("leased"), value=text("2"), lease=7)
        await etcd.post("kv/put", key=text("deleted"), value=text("3"))
        put = {"request_put": {"key": text("a"), "value": text(b"\xff")}}
        await etcd.post("kv/txn", compare=[{"key": text("a"), "target": "VERSION", "version": 1}], success=[put])
        await etcd.post("kv/deleterange", key=text("deleted"))
        await etcd.post("kv/compaction", revision=3)


async def read_etcd(site: Site) -> list[Any]:
    from copycat.etcd import Etcd
    from tests.etcd.caller import Caller, text

    async with Etcd(site.cc) as app:
        found = await Caller(app).post("kv/range", key=text(b"\0"), range_end=text(b"\0"))
    return [(each["key"], each["value"], each["version"], each.get("lease")) for each in found["kvs"]]


async def run_job(site: Site, path: str, *outcomes: str) -> list[str]:
    """Let a periodic job have one run for each outcome, and return the times for which the runs were scheduled."""
    times: list[str] = []
    is_done = asyncio.Event()

    async def job(run: Any) -> None:
        if is_done.is_set():
            await asyncio.Event().wait()
        times.append(run.scheduled_at.isoformat())
        outcome = outcomes[len(times) - 1]
        if outcome == "raise":
            raise ValueError("no paper")
        if outcome == "hang":
            is_done.set()
            await asyncio.Event().wait()

    running = asyncio.create_task(site.cc.run_periodic(path, job, every=0.05, shutdown_timeout=0))
    await is_done.wait()
    running.cancel()
    await asyncio.wait([running])
    return times


async def write_periodic(site: Site) -> None:
    await run_job(site, "job", "return", "raise", "hang")


async def read_periodic(site: Site) -> dict[str, Any]:
    record = await (await site.cc.get("job/last-run", atomic.DistributedAtomicValue[Any])).get()
    return {"record": repr(record), "next runs": await run_job(site, "job", "return", "hang")}
