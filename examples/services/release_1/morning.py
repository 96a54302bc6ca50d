"""Every day at 09:00 in Rome a report is due. Hosts disagree about time zones, as their data is of different years: so
the elected leader works out the moment, and the cluster is sent a number."""

import asyncio
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

from jobs import Jobs

import copycat
from copycat.atomic import DistributedAtomicValue
from copycat.coordination import DistributedLeaderElection

ROME = ZoneInfo("Europe/Rome")


def next_morning(now: datetime) -> datetime:
    """The next 09:00 in Rome, also where the clocks change in the night before."""
    today = now.astimezone(ROME).replace(hour=9, minute=0, second=0, microsecond=0)
    return today if today > now else today + timedelta(days=1)


async def main() -> None:
    async with copycat.open("copycat://127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003") as cc:
        jobs = await cc.create("jobs", Jobs)
        planned = await cc.create("planned", DistributedAtomicValue[datetime])
        election = await cc.create("planner", DistributedLeaderElection)

        # `jobs` forgets a job that is done, so only `planned` tells the next leader which reports were added.
        async def add_next_report(t: copycat.Transaction) -> datetime:
            now = datetime.now(UTC)
            morning = await t.use(planned).get() or now
            if morning <= now:
                morning = next_morning(morning)  # in the past, if no planner has run for days
                t.submit(jobs, Jobs.add(f"report of {morning:%d %B %Y}", round(morning.timestamp() * 1000)))
                t.use(planned).set(morning.astimezone(UTC))
            return morning

        async def plan() -> None:
            while True:
                morning = await cc.transaction(add_next_report)
                await asyncio.sleep((morning - datetime.now(UTC)).total_seconds() + 1)

        await election.keep(plan)


if __name__ == "__main__":
    asyncio.run(main())
