"""The rows of the page about maps."""

from copycat.collections import DistributedMap
from tests.fragments.rows import Simulated
from tests.fragments.simulation import KILL, NO_FAULT


def change_flags(run, flags, prefix="checkout/"):
    """Let another client add, update and remove flags. Each value is written once. Return the list of the changes."""
    changes = []

    async def write(number):
        key = f"{prefix}{number % 5}"
        if number % 4 == 3:
            if await flags.discard(key):
                changes.append((key, None))
        else:
            await flags.put(key, number)
            changes.append((key, number))

    run.write_concurrently(write)
    return changes


async def resumed_watch(run):
    flags = await run.cc.create("flags", DistributedMap[str, int])

    async def program(process):
        async def apply(step):
            await process.work()
            process.files.setdefault("applied", []).extend((change.key, change.new) for change in step)

        await process.execute(
            flags=await process.cc.create("flags", DistributedMap[str, int]),
            apply=apply,
            load=lambda: process.files.get("version"),
            save=lambda version: process.files.update(version=version),
        )

    def has_applied_all(process):
        applied = process.files.get("applied", [])
        once = [change for position, change in enumerate(applied) if applied[position - 1 : position] != [change]]
        return once[-len(changes) :] == changes

    processes = await run.start(program)
    # A program is responsible for the changes from its first step on.
    for number in range(1000, 2000):
        if all(each.files.get("applied") for each in processes):
            break
        await flags.put("checkout/first", number)
    changes = change_flags(run, flags)
    await run.settle(lambda: all(map(has_applied_all, processes)), "every change to be applied")


async def copy_from_watch(run):
    flags = await run.cc.create("flags", DistributedMap[str, int])

    async def program(process):
        await process.execute(flags=await process.cc.create("flags", DistributedMap[str, int]))

    async def are_equal():
        stored = dict(await flags.items())
        return all(process.names.get("known") == stored for process in run.processes)

    await run.start(program)
    change_flags(run, flags)
    await run.settle(are_equal, "the copies to equal the map")


SAVES_IN_FINALLY = """
changes = flags.watch(prefix="checkout/", after=load())
try:
    async for step in changes:
        await apply(step)
finally:
    save(changes.version)
"""

ROWS = [
    Simulated(
        "map#watching/1",
        "each change is applied, in order; only an interrupted step is repeated",
        resumed_watch,
        wrong={SAVES_IN_FINALLY: KILL},
    ),
    Simulated("map#watching/2", "the copy equals the map", copy_from_watch),
]
