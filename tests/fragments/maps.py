"""The rows of the pages about maps, sets, caches, values, counters and topics."""

import asyncio
from itertools import pairwise
from types import SimpleNamespace

from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import DistributedTopic
from tests.fragments.checks import printed, record_changes
from tests.fragments.rows import Simulated
from tests.fragments.simulation import KILL, LOST_SESSION, NO_FAULT, Process

Numbers = DistributedMap[str, int]
SHORT_TTL = 12  # replaces the longer lifetimes of the pages, because idle time costs CPU


async def put_all(handle, entries):
    await asyncio.gather(*(handle.put(key, value) for key, value in entries.items()))


def change_flags(run, flags):
    """Let another client add, update and remove flags. Each value is written once. Return the list of the changes."""
    changes = []

    async def write(number):
        key = f"checkout/{number % 5}"
        if number % 4 == 3:
            if await flags.discard(key):
                changes.append((key, None))
        else:
            await flags.put(key, number)
            changes.append((key, number))

    run.write_concurrently(write)
    return changes


async def expiring_entry(run):
    stock = await run.cc.create("stock", Numbers)
    await run.start(lambda process: process.execute(run.text.replace("ttl=3600", f"ttl={SHORT_TTL}")))
    await run.settle()
    await asyncio.sleep(SHORT_TTL + 1)

    assert dict(await stock.items()) == {"apples": 3}


async def range_of_scores(run):
    scores = await run.cc.create("scores", DistributedMap[int, str])
    lasting = range(0, 1000, 35)
    await put_all(scores, dict.fromkeys(lasting, "ann"))

    async def program(process):
        for _ in range(3):
            process.printed.clear()
            await process.execute(scores=await process.cc.create("scores", DistributedMap[int, str]))
            points = [points for points, _ in process.printed]
            assert points == sorted(set(points), reverse=True)
            assert [each for each in points if each in lasting] == [each for each in lasting if 70 <= each < 900][::-1]

    await run.start(program)
    run.write_concurrently(lambda number: scores.put(35 * number + 1, "bob"))
    await run.settle()


async def versioned_write(run):
    stock = await run.cc.create("stock", Numbers)
    await stock.put("apples", 0)
    changes, results = await record_changes(stock), []

    async def program(process):
        handle = await process.cc.create("stock", Numbers)
        for _ in range(4):
            names = await process.execute(stock=handle)
            results.append(names["done"])

    await run.start(program, 3)
    await run.settle()

    assert await stock.get("apples") == len(changes)
    assert 0 < sum(results) <= len(changes) <= sum(results) + run.attempt_count - 3


async def listener(run):
    flags = await run.cc.create("flags", Numbers)
    await put_all(flags, {f"checkout/{number}": -1 for number in range(5)})

    async def program(process):
        names = await process.execute(flags=await process.cc.create("flags", Numbers))
        with names["listener"]:
            process.files["is listening"] = True
            await asyncio.Event().wait()

    async def has_heard_a_late_update():
        await flags.put("checkout/0", late := next(late_values))
        await asyncio.sleep(0.1)
        return all(process.printed[-1:] == [("checkout/0", "is now", late)] for process in run.processes)

    late_values = iter(range(1000, 2000))
    await run.start(program)
    await run.until(lambda: all(process.files for process in run.processes), "the listeners")
    run.write_concurrently(lambda number: flags.put(f"checkout/{number % 5}", number))
    await run.settle(has_heard_a_late_update, "the listeners to hear an update")

    target, other = ([value for *_, value in process.printed] for process in run.processes)
    assert target == sorted(set(target))
    assert [value for value in other if value < 1000] == [*range(24)]


async def live_copy(run):
    flags = await run.cc.create("flags", Numbers)
    await flags.put("checkout/new", 0)

    async def program(process):
        async def write(key, value):
            await process.work()
            process.names["known"][key] = value

        # The last line keeps the block open.
        text = run.text + "    known = local\n    assert len(known) >= 3\n    await asyncio.Event().wait()\n"
        await process.execute(text, flags=await process.cc.create("flags", Numbers), write=write)

    async def are_equal():
        stored = dict(await flags.items())
        return all(process.is_running and dict(process.names.get("known", {})) == stored for process in run.processes)

    await run.start(program)
    await put_all(flags, {"checkout/a": 0, "checkout/b": 0})
    change_flags(run, flags)
    await run.settle(are_equal, "the copies to equal the map")


async def resumed_watch(run):
    flags = await run.cc.create("flags", Numbers)

    async def program(process):
        async def apply(step):
            await process.work()
            process.files.setdefault("applied", []).extend((change.key, change.new) for change in step)

        await process.execute(
            flags=await process.cc.create("flags", Numbers),
            apply=apply,
            load=lambda: process.files.get("version"),
            save=lambda version: process.files.update(version=version),
        )

    def has_applied_all(process):
        applied = process.files["applied"]
        once = [change for position, change in enumerate(applied) if applied[position - 1 : position] != [change]]
        return once[-len(changes) :] == changes

    async def have_begun():
        await flags.add("checkout/first")
        return all(process.files.get("applied") for process in run.processes)

    await run.start(program)
    await run.until(have_begun, "the first step")  # a program answers for the changes from then on
    changes = change_flags(run, flags)
    await run.settle(lambda: all(map(has_applied_all, run.processes)), "every change to be applied")


async def elements_with_lifetimes(run):
    online = await run.cc.create("online", DistributedSet[str])
    await online.add("cy")

    async def program(process):
        await process.execute(run.text.replace("ttl=30", f"ttl={SHORT_TTL}"))
        assert ("cy",) in process.printed

    await run.start(program)
    await run.settle()
    for process in run.processes:
        await run.cluster.run_on(process.host_name, process.cc.close())
    await asyncio.sleep(SHORT_TTL + 1)

    assert await online.members() == ["cy"]


async def cached_page(run):
    pages = await run.cc.create("pages", DistributedCache[str, str])
    await run.start(Process.execute, 3)
    run.write_concurrently(lambda number: pages.put(f"/{number}", "other"), count=4)
    await run.settle()

    assert len(printed(run, "<h1>Hello</h1>")) == 3
    assert 0 < await pages.ttl("/") <= 60


async def swapped_value(run):
    price = await run.cc.create("price", DistributedAtomicValue[int])
    changes = await record_changes(price)
    await run.start(Process.execute, 3)
    await run.settle()
    await price.get()  # the events of earlier changes arrive first

    swaps = [change for change in changes if change.new != 10 and change.new != change.old + 1]
    assert {(change.old, change.new) for change in swaps} <= {(10, 12), (10, 14)}
    assert len(printed(run, True)) <= len(swaps) <= len(printed(run, True)) + run.attempt_count - 3


async def counted_visits(run):
    visits = await run.cc.create("visits", DistributedCounter)
    await run.start(Process.execute)
    await run.settle()

    assert 200 <= await visits.get() <= 100 * run.attempt_count


async def own_message(run):
    news = await run.cc.create("news", DistributedTopic[str])
    heard = []
    await news.on_message(heard.append)
    await run.start(Process.execute)
    await run.settle()
    await news.publish("last")

    assert 2 <= heard.count("hello") <= run.attempt_count
    for process in run.processes:
        may_have_a_gap = run.fault == LOST_SESSION and process.number == 0
        assert may_have_a_gap or ("heard", "hello") in process.printed


async def messages_of_one_key(run):
    orders = await run.cc.create("orders", DistributedTopic[str])
    shown = []

    async def program(process):
        messages = []
        shown.append((process.number, messages))
        handle = await process.cc.create("orders", DistributedTopic[str])
        await process.execute(orders=handle, order=SimpleNamespace(id=process.number), show=messages.append)

    await run.start(program)
    run.write_concurrently(lambda number: orders.publish(f"{number % 3} {number:02}", key=number % 3))
    await run.settle()

    assert any("shipped" in messages for _, messages in shown)
    for key, messages in shown:
        others = [each for each in messages if each != "shipped"]
        assert all(each.startswith(str(key)) for each in others)
        assert all(earlier < later for earlier, later in pairwise(others))


SAVES_IN_FINALLY = """
changes = flags.watch(prefix="checkout/", after=load())
try:
    async for step in changes:
        await apply(step)
finally:
    save(changes.version)
"""
KEEPS_REMOVED_KEYS = """
async with flags.watch() as changes:
    known = {key: value async for key, value in flags.items()}
    async for step in changes:
        known |= {change.key: change.new for change in step}
"""
COPIES_WITH_A_LISTENER = """
known = {}
async def reload():
    async for key, value in flags.items():
        await write(key, value)
with await flags.on_update(lambda change: write(change.key, change.new), on_gap=reload):
    await reload()
    await asyncio.Event().wait()
"""

ROWS = [
    Simulated("map/2", "the updated entry still expires, and the other stays", expiring_entry),
    Simulated("map#ranges/1", "each lasting key of the range appears once, in descending order", range_of_scores),
    Simulated("map#versions/1", "no write overwrites another", versioned_write),
    Simulated("map#listening/1", "updates arrive once and in order, and continue after a gap", listener),
    Simulated(
        "map#a-live-copy/1",
        "the copy equals the map",
        live_copy,
        wrong={KEEPS_REMOVED_KEYS: NO_FAULT, COPIES_WITH_A_LISTENER: NO_FAULT},
    ),
    Simulated(
        "map#watching/1",
        "each change is applied, in order, and only an interrupted step is repeated",
        resumed_watch,
        wrong={SAVES_IN_FINALLY: KILL},
    ),
    Simulated("set/1", "one element ends with its process, and the other with its ttl", elements_with_lifetimes),
    Simulated("cache/1", "every process has the page, and the entry expires", cached_page),
    Simulated("value/1", "a swap replaces only the expected value, and an update loses no write", swapped_value),
    Simulated("counter/1", "each acknowledged call counts, and no call counts twice", counted_visits),
    Simulated("topic/1", "each message is published once, and reaches its sender's listener", own_message),
    Simulated("topic/2", "a listener gets only the messages of its key, once and in order", messages_of_one_key),
]
