"""The former, wrong texts of the fragments in `machines.py`. Each is today's fragment without one correction."""

from tests.fragments.inventory import FRAGMENTS


def with_lines(key, first, last, lines):
    """Return a fragment with `lines` in place of the text from `first` to `last`, which it includes."""
    text = FRAGMENTS[key].text
    start = text.index(first)
    return text[:start] + lines + text[text.index(last, start) + len(last) :]


def with_text(key, present, former):
    return with_lines(key, present, present, former)


def returning_only_new_jobs(key):
    return with_lines(
        key,
        "        for name in [*self.due][:count]:",
        "if job.worker == worker]",
        """\
        names = [*self.due][:count]
        for name in names:
            self.taken[name] = self.due.pop(name)
            self.taken[name].worker = worker
        return names""",
    )


def returning_left(key):
    return with_text(key, "return self.cents(source)", "return left")


ADDS_A_FAILED_JOB_AGAIN = with_text("examples/services/release_2/jobs.py", "name in self.failed:", "False:")

SAVES_IN_FINALLY = with_lines(
    "write-a-resource#events/1",
    "        try:",
    "save(None)",
    """\
        watch = bank.payments.watch(after=load())
        try:
            async for payments in watch:
                print(payments)
        except WatchGapError:
            async with bank.payments.watch() as fresh:
                print(await bank.balance("ann"))
            watch = fresh
        finally:
            save(watch.version)""",
)

PAYS_WITHOUT_CHECK = with_text(
    "write-a-resource#events/1",
    "self.deposit(name, amount)",
    "self.accounts[name] = self.accounts.get(name, 0) + amount",
)

WATCHES_THEN_READS = """
async def follow(flags: Flags) -> AsyncIterator[Flag]:
    async with flags.changed.watch() as changes:
        for flag in await flags.all():
            yield flag
        async for some in changes:
            for flag in some:
                yield flag
"""

OPENS_ON_THE_EVENT_LOOP = with_lines(
    "write-a-plug-in/1",
    "loop, pages = ",
    "reach(pages.add, page)",
    "return await self._place.loop.reach(self._pages.add, page)",
)

TAKES_BEFORE_THE_TIMER = with_text(
    "test-a-state-machine/1",
    "self.executor.schedule(",
    "self.taken[seat] = self.commit.session.id\n        self.executor.schedule(",
)

STOPS_RECORDING_AT_AN_ERROR = with_text(
    "test-under-faults#check-linearizability/1", "suppress(CopycatError)", "suppress()"
)

MODEL_WITHOUT_REFUSALS = with_text("test-under-faults#what-to-record/1", " if balance >= 0 else (None, state)", "")

CLAIMS_IN_A_MAP = with_lines(
    "examples/workers.py",
    "        locks = ",
    "guard=held)",
    """\
        claims = await cc.create("claims", DistributedMap[str, str])
        results = await cc.create("results", DistributedMap[str, str])
        while await results.size() < len(JOBS):
            for job in JOBS:
                if await results.contains_key(job):
                    continue
                if await claims.insert(job, worker, mode=copycat.PersistenceMode.EPHEMERAL):
                    await do(job)
                    await results.put(job, f"done by {worker}")""",
)

PLANS_BY_THE_CLOCK = with_lines(
    "examples/services/release_1/morning.py",
    "        async def plan()",
    "election.keep(plan)",
    """\
        async def plan() -> None:
            while True:
                morning = next_morning(datetime.now(UTC))
                await jobs.add(f"report of {morning:%d %B %Y}", round(morning.timestamp() * 1000))
                await asyncio.sleep((morning - datetime.now(UTC)).total_seconds() + 1)

        await election.run(plan)""",
)
