"""The rows of the calls that hold something: locks, permits, leaderships, memberships and the items of a queue."""

import asyncio
from dataclasses import replace
from functools import partial

from copycat.atomic import DistributedCounter
from copycat.coordination import (
    DistributedLeaderElection,
    DistributedLock,
    DistributedLocks,
    DistributedReadWriteLock,
    DistributedSemaphore,
    hold_all,
)
from copycat.errors import LockTimeoutError
from tests.outcomes.row import GROUP, QUEUE, RIVAL_SECONDS, Kind, Row, calling, name_of, write_later

BODY_SECONDS = 0.003
KEY, SECOND_KEY = 7, 8


def block(make_scope):
    """Return a row's `call` that runs a short body in the scope that `make_scope(cell)` returns."""

    async def call(cell):
        async with make_scope(cell) as held:
            cell.enter()
            await asyncio.sleep(BODY_SECONDS)
            cell.finished_count = len(held) if isinstance(held, list) else 1

    return call


def explicit(acquire, release):
    """Return a row's `call` that acquires without a block, and then calls `release(handle, token)`."""

    async def call(cell):
        if token := await acquire(cell):
            cell.enter()
            await cell.timed(release(cell.limited_handle, token))

    return call


# -- locks, permits and leaderships ------------------------------------------------------------------------------------


def claims_on(resource, exclusive_scope, **options):
    """Return a function that makes two rows for a call: in the second, the caller has to wait for a rival.

    `exclusive_scope(cell, timeout=…)` gives the observer everything that the caller could hold.
    """

    async def is_left(cell):
        try:
            async with exclusive_scope(cell, timeout=0.2):
                return False
        except LockTimeoutError:
            return True

    async def start_rival(cell):
        holds = asyncio.Event()

        async def rival():
            async with exclusive_scope(cell, timeout=None):
                holds.set()
                await cell.has_begun.wait()
                await asyncio.sleep(RIVAL_SECONDS)

        cell.start_on_observer(rival())
        await holds.wait()

    def rows(methods, call, variant="", **more):
        calls = " ".join(name_of(resource, each) for each in methods.split())
        more = {"calls": calls, "grants": 1} | options | more
        row = Row(variant=variant, kind=Kind.CLAIM, resource=resource, call=call, is_left=is_left, **more)
        return [row, replace(row, variant=f"{variant} with a rival".strip(), prepare=start_rival)]

    return rows


def both_locks(handles, timeout):
    return hold_all(handles["main"].hold(), handles["second"].hold(), timeout=timeout)


def both_keys(handle, timeout):
    return hold_all(handle.hold(KEY), handle.hold(SECOND_KEY), timeout=timeout)


def unlock_key(handle, token):
    return handle.unlock(KEY, token)


async def run_as_leader(cell):
    async def lead():
        cell.enter()
        await asyncio.sleep(BODY_SECONDS)

    await cell.handle.run(lead, timeout=cell.timeout)


async def stand_and_resign(cell):
    elected = asyncio.get_running_loop().create_future()
    listener = await cell.limited_handle.on_election(lambda epoch: elected.done() or elected.set_result(epoch))
    try:
        cell.enter()
        await asyncio.wait([elected], timeout=3 * RIVAL_SECONDS)
        if elected.done():
            await cell.timed(cell.limited_handle.resign(elected.result()))
    finally:
        listener.close()


on_lock = claims_on(DistributedLock, lambda cell, timeout: cell.observed.hold(timeout=timeout))
on_two_locks = claims_on(
    DistributedLock, lambda cell, timeout: both_locks(cell.theirs, timeout), others={"second": DistributedLock}
)
on_keys = claims_on(DistributedLocks[int], lambda cell, timeout: both_keys(cell.observed, timeout))
on_rules = claims_on(DistributedReadWriteLock, lambda cell, timeout: cell.observed.write(timeout=timeout))
on_permits = claims_on(
    DistributedSemaphore, lambda cell, timeout: cell.observed.hold(limit=2, permits=2, timeout=timeout)
)
on_election = claims_on(DistributedLeaderElection, lambda cell, timeout: cell.observed.lead(timeout=timeout))

LOCKS = [
    *on_lock("hold", block(calling("hold"))),
    *on_lock("hold", block(calling("hold", lease=60)), "with a lease"),
    *on_lock("lock unlock", explicit(calling("lock"), DistributedLock.unlock)),
    *on_lock("try_lock", explicit(calling("try_lock"), DistributedLock.unlock)),
    *on_lock("acquire release", explicit(calling("acquire"), lambda handle, _: handle.release())),
    *on_keys("hold", block(calling("hold", KEY))),
    *on_keys("lock unlock", explicit(calling("lock", KEY), unlock_key)),
    *on_keys("try_lock", explicit(calling("try_lock", KEY), unlock_key)),
    *on_rules("read", block(calling("read"))),
    *on_rules("write", block(calling("write"))),
    *on_permits("hold", block(calling("hold", limit=2))),
    *on_election("lead", block(calling("lead"))),
    *on_election("run", run_as_leader),
    *on_election("on_election resign", stand_and_resign),
    *on_two_locks("", block(lambda cell: both_locks(cell.mine, cell.timeout)), calls="hold_all", grants=2),
    *on_keys("", block(lambda cell: both_keys(cell.handle, cell.timeout)), "of keys", calls="hold_all", grants=2),
]

# -- memberships, and writes in a block --------------------------------------------------------------------------------


async def join_and_wait(cell):
    async with cell.limited_handle.join("worker", "info") as team:
        cell.enter()
        await cell.timed(team.reached(timeout=cell.timeout))
        await cell.timed(team.wait_for(len, timeout=cell.timeout))


async def write_in_block(cell, is_guarded):
    async with cell.mine["lock"].hold(timeout=cell.timeout) as held:
        cell.enter()
        await cell.inner_write(cell.handle.add(guard=held if is_guarded else None, timeout=cell.timeout))


membership = partial(Row, kind=Kind.CLAIM, resource=GROUP, is_left=lambda cell: cell.observed.members(), grants=1)

BLOCKS = [
    membership(calls="DistributedGroup.join", call=block(lambda cell: cell.limited_handle.join("worker", "info"))),
    membership(calls="Team.reached Team.wait_for", call=join_and_wait),
    *(
        Row(
            calls="DistributedCounter.add",
            variant="with a guard" if is_guarded else "in a lock's block",
            resource=DistributedCounter,
            others={"lock": DistributedLock},
            call=partial(write_in_block, is_guarded=is_guarded),
            state=lambda cell: cell.observed.get(),
            is_left=lambda cell: cell.theirs["lock"].is_locked(),
            grants=1,
        )
        for is_guarded in (False, True)
    ),
]

# -- items -------------------------------------------------------------------------------------------------------------


def put_items(cell):
    """Put an item for each grant of the row. A single item has an id, which only `put` can give it."""
    return cell.observed.put("a", id="a") if cell.row.grants == 1 else cell.observed.put_all(["a", "b"])


async def put_items_later(cell):
    write_later(cell, partial(put_items, cell))


async def items_state(cell):
    """Return the waiting items with their used attempts, and the dead items."""
    waiting = sorted((each.item, each.attempts) for each in await cell.observed.waiting())
    return waiting, [each.item async for each in cell.observed.dead()]


async def get(cell):
    item = await cell.handle.get(timeout=cell.timeout)
    cell.enter()
    cell.finished_count = 1
    return item


async def put_back(cell):
    async with cell.handle.take(timeout=cell.timeout) as job:
        cell.enter()
        await cell.timed(cell.limited_handle.put_back(job))


async def finish_in_transaction(cell):
    async def finish(t):
        t.use(cell.mine["count"]).add()
        t.use(cell.handle).done(job)

    async with cell.handle.take(timeout=cell.timeout) as job:
        cell.enter()
        await cell.inner_write(cell.cc.transaction(finish, timeout=cell.timeout))


def item_rows(calls, call, kind=Kind.ITEM, grants=1, **options):
    """Return two rows for a call: in the second, the caller has to wait for the items."""
    row = Row(
        calls=calls,
        kind=kind,
        resource=QUEUE,
        prepare=put_items,
        call=call,
        state=items_state,
        is_left=lambda cell: cell.observed.taken(),
        grants=grants,
        **options,
    )
    return [row, replace(row, variant="of an empty queue", prepare=put_items_later)]


ITEMS = [
    *item_rows("DistributedQueue.get", get),
    *item_rows("DistributedQueue.take", block(calling("take"))),
    *item_rows("DistributedQueue.take_many", block(calling("take_many", 5)), grants=2),
    *item_rows("DistributedQueue.put_back", put_back),
    *item_rows(
        "DistributedQueue.take Copycat.transaction",
        finish_in_transaction,
        Kind.ITEM_IN_TRANSACTION,
        others={"count": DistributedCounter},
    ),
]

CLAIMS = [*LOCKS, *BLOCKS, *ITEMS]
