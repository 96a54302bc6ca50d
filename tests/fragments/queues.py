"""The rows of the page about queues, and of the workers on the page about stopping."""

from collections import Counter
from smtplib import SMTPServerDisconnected
from types import SimpleNamespace

from copycat import Transaction
from copycat.collections import DistributedMap
from copycat.coordination import DistributedQueue
from tests.fragments.checks import Holders, printed, record_changes
from tests.fragments.rows import NoInvariant, Simulated, Tested
from tests.fragments.simulation import KILL, LOST_SESSION, NEW_LEADER, NO_FAULT, Process

Mail = DistributedQueue[str]
ITEM_COUNT = 8


async def is_drained(*queues):
    return not any([await queue.size() or await queue.taken() for queue in queues])


async def one_item(run):
    mail = await run.cc.create("mail", Mail)
    await run.start(Process.execute, 3)
    await run.settle()

    assert len(printed(run, "sending")) >= 3
    # An interrupted program leaves an item behind. So does one that is cut off before it can mark its item as done.
    assert await mail.size() <= run.attempt_count - 3 + (run.fault == LOST_SESSION)


def workers(*paths, failures=0):
    """Return a scenario of workers for the queues `paths`. The first `failures` attempts of each item raise."""

    async def scenario(run):
        queues = [await run.cc.create(path, Mail) for path in paths]
        holders, attempts, sent = Holders(run), Counter(), Counter()

        async def program(process):
            async def send_item(item):
                with holders.enter(process, process.name, limit=4):
                    await holders.stay(process, item)
                attempts[item] += 1
                if attempts[item] <= failures:
                    raise SMTPServerDisconnected
                sent[item] += 1

            async def send(job):
                await send_item(job.item)

            handles = {path: await process.cc.create(path, Mail) for path in paths}
            await process.execute(**handles, smtp=SimpleNamespace(send=send_item), send=send)

        await run.start(program)
        run.write_concurrently(lambda number: queues[number % len(paths)].put(f"item {number}"), ITEM_COUNT // 2)
        await run.settle(lambda: is_drained(*queues), "the queues to be drained")

        assert len(sent) == ITEM_COUNT
        if run.fault in (NO_FAULT, NEW_LEADER):  # no worker loses an item
            assert set(sent.values()) == {1}

    return scenario


async def revived_items(run):
    mail = await run.cc.create("mail", DistributedQueue[str | int])
    items = ["first", 2, "third", "fourth"]  # the program cannot decode the number
    for item in items:
        await mail.put(item)
        try:
            async with mail.take(attempts=1):
                raise ValueError
        except ValueError:
            pass

    async def program(process):
        await process.execute(mail=await process.cc.create("mail", Mail))

    await run.start(program)
    await run.settle()

    assert [each.item for each in await mail.waiting()] == items
    assert [each async for each in mail.dead()] == []


async def item_with_an_id(run):
    mail = await run.cc.create("mail", Mail)

    async def program(process):
        await process.execute(mail=await process.cc.create("mail", Mail))

    await run.start(program, 3)
    await run.settle()

    assert await mail.size() == 1


async def write_exactly_once(run):
    mail = await run.cc.create("mail", Mail)
    changes = await record_changes(await run.cc.create("sent", DistributedMap[str, bool]))

    async def program(process):
        own_mail, sent = (
            await process.cc.create("mail", Mail),
            await process.cc.create("sent", DistributedMap[str, bool]),
        )
        while True:
            await process.execute(mail=own_mail, sent=sent, Transaction=Transaction)

    await run.start(program)
    run.write_concurrently(lambda number: mail.put(f"item {number}"), ITEM_COUNT // 2)
    await run.settle(lambda: is_drained(mail), "the queue to be drained")

    assert sorted(change.key for change in changes) == [f"item {number}" for number in range(ITEM_COUNT)]


WRITES_BEFORE_THE_ITEM_IS_DONE = """
async with mail.take() as job:
    await sent.put(job.item, True)
"""

ROWS = [
    Simulated("queue/2", "each program that puts an item also does one", one_item),
    Simulated("queue#a-worker/1", "each item is done, by one worker at a time, four at once", workers("mail")),
    NoInvariant("queue#the-states-of-an-item/1", "a diagram"),
    Simulated(
        "queue#items-that-fail/1", "an item that fails is tried again until it is done", workers("mail", failures=1)
    ),
    Simulated("queue#items-that-fail/2", "each item that was set aside waits again, once", revived_items),
    Tested(
        "stopping#on-sigterm/1",
        "after SIGTERM the worker exits, and its job finishes or uses up no attempt",
        ("tests/stops/test_page.py::test_asyncio_worker_of_the_manual_stops_on_sigterm",),
    ),
    Tested(
        "stopping#on-sigterm/2",
        "after SIGTERM the worker exits, and an interrupted item is done again",
        (
            "tests/blocking/test_finished_jobs.py::test_job_of_the_manual_sees_the_stop_and_uses_up_no_attempt",
            "tests/fragments/test_blocking_worker.py::test_each_video_is_rendered_whole",
        ),
    ),
    Simulated("queue#each-item-once/1", "the queue has the item once", item_with_an_id),
    Simulated(
        "queue#write-exactly-once/1",
        "each item is written exactly once",
        write_exactly_once,
        wrong={WRITES_BEFORE_THE_ITEM_IS_DONE: KILL},
    ),
    Simulated(
        "queue#several-queues/1",
        "the items of all queues are done, with one limit for all",
        workers("urgent", "usual", "bulk"),
    ),
]
