"""The rows of the pages about locks, elections and groups."""

import asyncio
from types import SimpleNamespace

from copycat import coordination
from copycat.collections import DistributedMap
from copycat.coordination import DistributedGroup, DistributedLock, DistributedLocks
from tests.fragments.checks import Holders, printed, record_changes, with_work, writing
from tests.fragments.inventory import FRAGMENTS
from tests.fragments.rows import NoInvariant, Simulated
from tests.fragments.simulation import LOST_SESSION, Process

IMPORTS = {name: getattr(coordination, name) for name in coordination.__all__}


def exclusion(*calls, tasks=1):
    """Return a scenario in which each block of the fragment makes one of `calls`, and all programs must finish."""

    async def scenario(run):
        holders = Holders(run)

        async def program(process):
            names = {
                **IMPORTS,
                "lock": await process.cc.create("lock", DistributedLock),
                "orders": await process.cc.create("orders", DistributedLocks[int]),
                "stay": lambda *things, **options: holders.stay(process, *things, **options),
            }

            async def repeat():
                for _ in range(2):
                    await process.execute(with_work(run.text, *calls), **names)

            await run_together(repeat() for _ in range(tasks))

        await run.start(program, 3)
        await run.settle()

        assert holders.entry_count >= 3 * 2 * tasks * len(calls)

    return scenario


async def run_together(coroutines):
    """Like `gather`, but the first error ends all the coroutines."""
    try:
        async with asyncio.TaskGroup() as group:
            for each in coroutines:
                group.create_task(each)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def guarded_write(run):
    changes = await record_changes(stock := await run.cc.create("stock", DistributedMap[str, int]))

    async def program(process):
        lock = await process.cc.create("lock", DistributedLock)
        own_stock = await process.cc.create("stock", DistributedMap[str, int])
        for _ in range(3):
            await process.execute(lock=lock, stock=writing(own_stock, lambda guard: guard.token))

    await run.start(program, 3)
    await run.settle()
    await stock.size()  # the events of earlier changes arrive first

    tokens = [change.new for change in changes]
    assert len(tokens) >= 9
    assert tokens == sorted(set(tokens))


async def fencing_token(run):
    tokens = []

    async def program(process):
        async def put(_report, fence):
            tokens.append(fence)
            await process.work()

        lock = await process.cc.create("lock", DistributedLock)
        for _ in range(3):
            await process.execute(lock=lock, report="report", store=SimpleNamespace(put=put))

    await run.start(program, 3)
    await run.settle()

    assert len(tokens) >= 9
    assert tokens == sorted(set(tokens))


async def team_of_two(run):
    workers = await run.cc.create("workers", DistributedGroup[str])
    (process,) = await run.start(Process.execute, 1)  # a second process would take these names away
    run.write_concurrently(lambda _: workers.members(), count=4)
    await run.settle()

    if run.fault != LOST_SESSION:  # the page says that the others then see the process leave
        output = [" ".join(map(str, line)) for line in process.printed[-2:]]
        assert output == FRAGMENTS["group/2"].text.splitlines()
    assert printed(run, "w1 has")
    await run.until(lambda: is_empty(workers), "the members to leave")


async def is_empty(group):
    return not await group.members()


async def shared_shards(run):
    results = await run.cc.create("results", DistributedMap[int, str])
    holders = Holders(run)

    async def program(process):
        async def compute(shard):
            await holders.stay(process, shard)
            return process.name

        workers = await process.cc.create("workers", DistributedGroup[str])
        own_results = await process.cc.create("results", DistributedMap[int, str])
        async with workers.join(process.name) as team:
            while await own_results.size() < 6:
                for shard in range(6):
                    await process.execute(**IMPORTS, team=team, shard=shard, results=own_results, compute=compute)
                await asyncio.sleep(0.2)

    await run.start(program, 3)
    await run.settle()

    assert await results.size() == 6


OWNER_WITHOUT_A_LOCK = """
if team.owner(shard) == team.name:
    await results.put(shard, await compute(shard))
"""
LOCK_THAT_CANCELS_NOTHING = """
await lock.lock()
try:
    print("no other process writes invoices")
finally:
    await lock.unlock()
"""

ROWS = [
    Simulated(
        "lock/2",
        "one process at a time is inside",
        exclusion("stay()"),
        wrong={LOCK_THAT_CANCELS_NOTHING: LOST_SESSION},
    ),
    Simulated("lock#guards/1", "no write takes effect after that of a later holder", guarded_write),
    Simulated("lock#why-the-token-is-there/1", "each holder has a larger token than the one before", fencing_token),
    Simulated("lock#one-for-each-of-many-things/1", "one process at a time has the order", exclusion("stay(4711)")),
    Simulated("lock#several-at-a-time/1", "one process at a time has the three locks", exclusion("stay(7, 8, 0)")),
    Simulated("lock#read-write-lock/1", "a writer is alone", exclusion("stay(is_shared=True)", "stay()")),
    Simulated("lock#semaphore/1", "at most four tasks are inside", exclusion("stay(limit=4)", tasks=2)),
    Simulated("election/2", "one process at a time leads, and each gets its turn", exclusion("stay()")),
    Simulated("group/1", "the program prints what the page shows, and its members leave", team_of_two),
    NoInvariant("group/2", "the output of group/1, whose test compares it"),
    Simulated(
        "group#share-out-work/1",
        "one process at a time computes a shard, and every shard gets a result",
        shared_shards,
        wrong={OWNER_WITHOUT_A_LOCK: LOST_SESSION},
    ),
]
