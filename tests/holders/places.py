"""Each place from which a holder can write. A place is the holder's body, and arranges one `cell.write_late()`."""

import asyncio
import contextvars
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass

from copycat.coordination import DistributedLock
from copycat.errors import LostError
from tests.callbacks.inventory import APIS, ASYNCIO, BLOCKING
from tests.holders.holders import Kind, entered

LATE = "late"
THREADS_INHERIT_CONTEXT = sys.flags.thread_inherit_context  # the default without a GIL
# There, asyncio itself passes whatever a pool's worker has inherited on to the worker's coroutines.
POOL_APIS = (BLOCKING,) if THREADS_INHERIT_CONTEXT else APIS


@dataclass(frozen=True)
class Place:
    name: str
    arrange: Callable
    apis: tuple[str, ...] = APIS
    uses_thread: bool = False
    outlives_body: bool = False
    applies_to: Callable = lambda holder: True


def in_body(write=None):
    """Return a body that drops its cancellation, if it gets one, and then calls `write(cell)`."""
    return lambda cell: cell.write_late(write)


async def in_handler(cell):
    try:
        await cell.interruption()
    except BaseException:
        await cell.write_late()
        raise


async def in_finally(cell):
    try:
        await cell.interruption()
    finally:
        await cell.write_late()


async def put_again(cell):
    with suppress(LostError):
        await cell.put()
    await cell.put()


def started_by(start):
    """Return a body that calls `start(cell)`, and then stays until the write, or only until its loss."""

    async def arrange(cell):
        await cell.call(start, cell)
        await (cell.interruption() if cell.case.place.outlives_body else cell.stay())

    return arrange


def task(cell):
    cell.program.in_background(cell.write_late())


def timer(cell):
    asyncio.get_running_loop().call_later(0, task, cell)


def to_thread(cell):
    cell.program.in_background(asyncio.to_thread(cell.write_from_thread))


def executor(cell):
    asyncio.get_running_loop().run_in_executor(None, cell.write_from_thread)


def thread(cell, *write):
    threading.Thread(target=cell.write_from_thread, args=write).start()


def thread_with_context(cell):
    threading.Thread(target=contextvars.copy_context().run, args=(cell.write_from_thread,)).start()


def pool(cell):
    workers = ThreadPoolExecutor(1)
    workers.submit(cell.write_from_thread)
    workers.shutdown(wait=False)


def listener(cell):
    return cell.topic.on_message(cell.as_callback(cell.write_late), on_gap=lambda: None)


def on_lost(cell):
    cell.on_lost = cell.write_late


async def in_transaction(cell):
    async def write(transaction):
        transaction.use(cell.values).put("key", LATE)

    await cell.call(
        cell.program.cc.transaction, write if cell.api == ASYNCIO else lambda t: t.use(cell.values).put("key", LATE)
    )


async def in_inner_block(cell):
    async with entered(cell, (await cell.program.create(DistributedLock, "inner")).hold()):
        await cell.put()


def put_with_guard(cell):
    return cell.call(cell.values.put, "key", LATE, guard=cell.guard)


async def put_through_another_copycat(cell):
    await cell.program.on_loop(cell.successor_values.put, "key", LATE)


PLACES = [
    Place("body", in_body()),
    Place("body after a refusal", in_body(put_again)),
    Place("handler", in_handler),
    Place("finally", in_finally),
    Place("inner block", in_body(in_inner_block)),
    Place("transaction", in_body(in_transaction)),
    Place("update", in_body(lambda cell: cell.call(cell.values.update, "key", lambda _: LATE))),
    Place("user's class", in_body(lambda cell: cell.call(cell.ledger.record, LATE))),
    Place("deletion", in_body(lambda cell: cell.call(cell.program.cc.delete, cell.ledger.path))),
    Place("start", in_body(lambda cell: cell.call(lambda: cell.values.start.put("key", LATE).get())), (BLOCKING,)),
    Place("dict", in_body(lambda cell: cell.call(cell.values.as_dict().__setitem__, "key", LATE)), (BLOCKING,)),
    Place("another Copycat", in_body(put_through_another_copycat), (ASYNCIO,)),
    Place("task", started_by(task), (ASYNCIO,)),
    Place("task that outlives the body", started_by(task), (ASYNCIO,), outlives_body=True),
    Place("timer", started_by(timer), (ASYNCIO,)),
    Place("empty context", started_by(lambda cell: contextvars.Context().run(task, cell)), (ASYNCIO,)),
    Place("to_thread", started_by(to_thread), (ASYNCIO,), uses_thread=True),
    Place("to_thread that outlives the body", started_by(to_thread), (ASYNCIO,), uses_thread=True, outlives_body=True),
    Place("run_in_executor", started_by(executor), tuple(set(POOL_APIS) - {BLOCKING}), uses_thread=True),
    Place("thread", started_by(thread), uses_thread=True),
    Place("thread pool", started_by(pool), POOL_APIS, uses_thread=True),
    Place("thread with a copied context", started_by(thread_with_context), uses_thread=True),
    Place(
        "copied context that outlives the body",
        started_by(thread_with_context),
        uses_thread=True,
        outlives_body=True,
    ),
    Place(
        "thread with a guard",
        started_by(lambda cell: thread(cell, put_with_guard)),
        uses_thread=True,
        applies_to=lambda holder: holder.has_guard,
    ),
    Place("listener", started_by(listener)),
    Place("on_lost", started_by(on_lost), applies_to=lambda holder: holder.kind is Kind.CANDIDATE),
]
