"""Run three services in four processes on three servers, and kill one server at regular intervals.

    python -m tools.endurance.services --seconds 300 --every 20

The services are a job scheduler, feature flags that each process mirrors, and seat reservations that expire. The exit
status is 1 if a job was lost or done twice, a mirror differs, or a seat was sold twice.
"""

# the report and the messages of the child processes go to stdout

import argparse
import asyncio
import json
import logging
import random
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import copycat
from copycat import Copycat, Transaction
from copycat.atomic import DistributedCounter
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLeaderElection, DistributedLocks, DistributedQueue, HeldItem, Retry, Term
from copycat.errors import IndeterminateError, RetryableError, SessionError
from copycat.testing.processes import LocalCluster

PROCESSES = 4
DOWN_SECONDS = 5  # of a server that was killed
BAD_EVERY = 50  # of the jobs: no worker can do it
FLAGS = 10
RETRY = Retry(attempts=3, pause=0.2, pause_max=2)


@dataclass
class OldFlag:
    turns: int


@dataclass
class Flag:
    """As the newer half of the processes knows it."""

    turns: int
    owner: str = ""


async def repeat(step: Callable[[], Awaitable[object]], pause: float) -> None:
    while True:
        with suppress(RetryableError, IndeterminateError, SessionError):
            await step()
        await asyncio.sleep(random.uniform(0, 2 * pause))


# -- the services ------------------------------------------------------------------------------------------------------


async def schedule(cc: Copycat) -> None:
    """One of the processes numbers the jobs."""
    jobs, last = await cc.create("jobs", DistributedQueue[int]), await cc.create("last job", DistributedCounter)

    async def plan(t: Transaction) -> None:
        t.use(jobs).put(await t.use(last).get() + 1, delay=random.random())
        t.use(last).add(1)

    async def lead(term: Term) -> None:
        await repeat(partial(cc.transaction, plan, guard=term), 0.1)

    await (await cc.create("scheduler", DistributedLeaderElection)).keep(lead)


async def work(cc: Copycat, *, in_batches: bool) -> None:
    jobs, done = await cc.create("jobs", DistributedQueue[int]), await cc.create("done", DistributedMap[int, int])

    async def finish(some: list[HeldItem[int]], t: Transaction) -> None:
        for job in some:
            t.use(done).put(job.item, await t.use(done).get(job.item, 0) + 1)
        t.use(jobs).done(some)

    async def do(job: HeldItem[int]) -> None:
        await asyncio.sleep(random.uniform(0, 2))
        if job.item % BAD_EVERY == 0:
            raise ValueError("it cannot be done")
        if random.random() < 0.1:
            raise ExceptionGroup("of its tasks", [ConnectionResetError()])
        await cc.transaction(partial(finish, [job]))

    async def do_several() -> None:
        async with jobs.take_many(10, retry=RETRY) as taken:
            for job in [job for job in taken if job.item % BAD_EVERY == 0]:
                await jobs.put_back(job, counts=True)
            await cc.transaction(partial(finish, [job for job in taken if job.item % BAD_EVERY]))

    await (repeat(do_several, 1) if in_batches else jobs.run(do, at_once=2, retry=RETRY))


async def turn_flags(flags: DistributedMap[str, Any]) -> None:
    def turn(flag: Any) -> Any:
        return replace(flag, turns=flag.turns + 1)

    await repeat(lambda: flags.update(f"flag {random.randrange(FLAGS)}", turn), 0.3)


async def sell(cc: Copycat, name: str, bought: list[int]) -> None:
    """All want the same few seats. Some customers leave, and some pay when their hold has ended."""
    holds, sold = [await cc.create(path, DistributedMap[int, str]) for path in ("holds", "sold")]
    counters = await cc.create("counters", DistributedLocks[int])

    async def pay(seat: int, t: Transaction) -> bool:
        if await t.use(holds).get(seat) != name or await t.use(sold).get(seat):
            return False
        t.use(holds).remove(seat)
        t.use(sold).put(seat, name)
        return True

    async def online() -> None:
        seat = int(time.time() * 2) + random.randrange(3)
        if await holds.insert(seat, name, ttl=0.5) and random.random() < 0.7:
            await asyncio.sleep(random.uniform(0, 0.7))
            if await cc.transaction(partial(pay, seat)):
                bought.append(seat)

    async def at_the_counter() -> None:
        seat = -int(time.time() * 2) - random.randrange(3)
        token = await counters.lock(seat, timeout=5)
        try:
            if not await sold.contains_key(seat):
                await asyncio.sleep(0.1)
                await sold.put(seat, name, guard=counters.guard(token))
                bought.append(seat)
        finally:
            await counters.unlock(seat)

    await asyncio.gather(repeat(online, 0.2), repeat(at_the_counter, 0.5))


async def serve(url: str, number: int) -> None:
    """Run all services until a line comes; work on until another does; then print what this process knows."""
    logging.basicConfig(level=logging.CRITICAL)
    name, bought, dead = f"process {number}", list[int](), list[int]()
    async with copycat.open(url, name=name) as cc:
        map_type: type[DistributedMap[str, Any]] = (
            DistributedMap[str, Flag] if number % 2 else DistributedMap[str, OldFlag]
        )
        flags = await cc.create("flags", map_type)
        await (await cc.create("jobs", DistributedQueue[int])).on_dead(lambda each: dead.append(each.item))
        async with flags.mirror() as local, asyncio.TaskGroup() as tasks:
            writers = [tasks.create_task(each) for each in (schedule(cc), turn_flags(flags), sell(cc, name, bought))]
            worker = tasks.create_task(work(cc, in_batches=number >= 2))
            print("ready", flush=True)
            for ending in (writers, [worker]):
                await asyncio.to_thread(input)
                for task in ending:
                    task.cancel()
                await asyncio.wait(ending)
                await flags.size()  # after all that this process has sent
                print("stopped", flush=True)
            await local.reached()
            copy = {key: flag.turns for key, flag in local.items()}
        print(json.dumps({"name": name, "copy": copy, "bought": bought, "dead": dead}))


# -- the servers, and the verdict --------------------------------------------------------------------------------------


async def kill_servers(servers: LocalCluster, seconds: float, every: float) -> int:
    """Kill the leader and another server in turns. Returns how many were killed."""
    count, began = int(seconds // every), time.monotonic()
    for number in range(count):
        await asyncio.sleep(began + (number + 1) * every - time.monotonic())
        leader = (await servers.wait_for_leader())["leader"]
        victim = random.choice([name for name in servers.members if (name == leader) == (number % 2 == 0)])
        servers.kill([victim])
        await asyncio.sleep(min(DOWN_SECONDS, every / 2))
        servers.start([victim])
    return count


async def judge(cc: Copycat, reports: list[dict[str, Any]]) -> list[str]:
    """Print what there is, and return what is wrong with it."""

    async def read(path: str, kind: Any = Any) -> dict[Any, Any]:
        return {key: value async for key, value in (await cc.get(path, DistributedMap[Any, kind])).items()}

    jobs = range(1, await (await cc.get("last job", DistributedCounter)).get() + 1)
    dead = [each.item async for each in (await cc.get("jobs", DistributedQueue[int])).dead()]
    done, flags, sold = await read("done"), await read("flags", Flag), await read("sold")
    sales = [(seat, report["name"]) for report in reports for seat in report["bought"]]
    turns = {key: flag.turns for key, flag in flags.items()}
    print(f"{len(jobs)} jobs: {len(done)} done, {len(dead)} set aside; heard:", [len(each["dead"]) for each in reports])
    print(f"{sum(turns.values())} changes of flags, {len(reports)} copies; {len(sold)} seats sold")
    wrong = {
        "jobs not done once": [job for job in jobs if job % BAD_EVERY and done.get(job) != 1],
        "jobs wrongly set aside, or not": sorted(set(dead) ^ {job for job in jobs if job % BAD_EVERY == 0}),
        "copies that differ": [report["name"] for report in reports if report["copy"] != turns],
        "flags that have lost a field": [key for key, flag in flags.items() if flag.owner != "ann"],
        "seats sold twice": [seat for seat, count in Counter(seat for seat, _ in sales).items() if count > 1],
        "seats that are not their buyer's": [seat for seat, name in sales if sold.get(seat) != name],
    }
    return [f"{what}: {found}" for what, found in wrong.items() if found]


async def run(servers: LocalCluster, seconds: float, every: float) -> list[str]:
    await servers.wait_for_leader()
    url = "copycat://" + ",".join(f"{member.host}:{member.port}" for member in servers.members.values())
    async with copycat.open(url) as cc:
        flags = await cc.create("flags", DistributedMap[str, Flag])
        await asyncio.gather(*(flags.put(f"flag {number}", Flag(0, "ann")) for number in range(FLAGS)))
        pipe = asyncio.subprocess.PIPE
        command = sys.executable, "-m", "tools.endurance.services", "--serve", url
        processes: list[Any] = [
            await asyncio.create_subprocess_exec(*command, str(number), stdin=pipe, stdout=pipe)
            for number in range(PROCESSES)
        ]

        async def answers(*, to_a_line: bool) -> list[bytes]:
            for process in processes * to_a_line:
                process.stdin.write(b"\n")
            return [await process.stdout.readuntil() for process in processes]

        await answers(to_a_line=False)
        print(await kill_servers(servers, seconds, every), "servers were killed")
        await answers(to_a_line=True)
        await (await cc.get("jobs", DistributedQueue[int])).join(timeout=120)
        await answers(to_a_line=True)
        reports = [json.loads((await process.communicate())[0]) for process in processes]
        return await judge(cc, reports)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=300, help="for how long")
    parser.add_argument("--every", type=float, default=20, help="seconds from one killed server to the next")
    parser.add_argument("--serve", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        asyncio.run(serve(options.serve[0], int(options.serve[1])))
        return 0
    with TemporaryDirectory() as directory:
        servers = LocalCluster(Path(directory))
        servers.start()
        try:
            wrong = asyncio.run(run(servers, options.seconds, options.every))
        finally:
            servers.kill()
    print("\n".join(wrong) or "all is well")
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main())
