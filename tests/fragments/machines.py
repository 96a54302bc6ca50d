"""The rows of the guides to state machines, plug-ins, the blocking API and tests, and of their examples."""

import asyncio
import itertools
from contextlib import aclosing, contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from typing import Any

import pytest

import copycat.resource
from copycat.collections import DistributedMap
from copycat.errors import ApplicationError, CopycatError, WatchGapError
from copycat.resource import Resource
from copycat.testing.history import Operation
from copycat.testing.linearizability import Model, check
from copycat.testing.models import MapModel
from copycat.testing.recorder import Recorder
from tests.fragments import former_machines as former
from tests.fragments.checks import Holders
from tests.fragments.inventory import FRAGMENTS
from tests.fragments.rows import NoInvariant, SameAs, Simulated, Tested
from tests.fragments.simulation import CANCELLATION, KILL, LOST_SESSION, NO_FAULT, TIMEOUT, Process, define

BANK = "write-a-resource/1"
FLAGS = "examples/services/release_1/flags.py"
JOBS = "examples/services/release_1/jobs.py"
NEW_JOBS = "examples/services/release_2/jobs.py"


@cache
def names_of(text):
    """Return what a fragment defines, given the names that its page has introduced. Its program does not run."""
    names = {name: getattr(copycat.resource, name) for name in copycat.resource.__all__}
    names |= {each.__name__: each for each in (Any, Model, Operation, WatchGapError, dataclass)}
    if "(Bank)" in text:
        names["Bank"] = class_of(BANK, "Bank")
    return dict(define(text.replace("\nasyncio.run(main())", ""), **names))


def class_of(key, name):
    return names_of(FRAGMENTS[key].text)[name]


def own(name):
    """Return the `resources` of a row whose fragment defines the class."""
    return lambda text: [names_of(text)[name]]


def other(key, name):
    """Return the `resources` of a row whose fragment uses the class of another fragment."""
    return lambda _: [class_of(key, name)]


class Tally:
    """Sums the amounts of calls. A call that has neither returned nor been refused may count or not."""

    def __init__(self):
        self._calls = []

    @contextmanager
    def call(self, amount, refusal=ApplicationError):
        self._calls.append(outcomes := {0, amount})
        try:
            yield
        except refusal:
            outcomes.discard(amount)
        else:
            outcomes.discard(0)

    @property
    def possible_sums(self):
        return set(map(sum, itertools.product(*self._calls)))


# -- banks, counters and timers ----------------------------------------------------------------------------------------


async def deposits_add_up(run):
    machine, tally = names_of(run.text)["Bank"], Tally()

    async def program(process):
        bank = await process.cc.create("bank", machine)
        for amount in (50, -60, 7, -41):
            with tally.call(amount):
                await bank.deposit("ann", amount)
            assert await bank.balance("ann") >= 0

    await run.start(program)
    await run.settle()
    assert await (await run.cc.create("bank", machine)).balance("ann") in tally.possible_sums


async def transfers_add_up(run):
    names, tally = names_of(run.text), Tally()
    ledger = await run.cc.create("ledger", names["Ledger"])
    await ledger.transfer("bank", "ann", 100)

    async def program(process):
        handle = await process.cc.create("ledger", names["Ledger"])
        for source, target, cents in (("ann", "bob", 70), ("bob", "ann", 11), ("ann", "bob", 23), ("bob", "ann", 5)):
            with tally.call(cents if target == "bob" else -cents, names["OverdrawnError"]):
                assert await handle.transfer(source, target, cents) >= 0

    await run.start(program)
    await run.settle()
    bob = await ledger.balance("bob")
    assert bob in tally.possible_sums
    assert (await ledger.balance("ann"), await ledger.balance("bank")) == (100 - bob, -100)
    assert await ledger.transfer("bank", "bank", 1) == -100


async def hits_count_once(run):
    machine, tally, results = names_of(run.text)["Counter"], Tally(), []

    async def program(process):
        hits = await process.cc.create("hits", machine)
        for _ in range(4):
            with tally.call(1):
                results.append(await hits.hit())

    await run.start(program)
    await run.settle()
    assert len(set(results)) == len(results)
    assert await (await run.cc.create("hits", machine)).hit() - 1 in tally.possible_sums


@cache
def journal_resource(text):
    class JournalResource(Resource, machine=names_of(text)["Journal"]):
        pass

    return JournalResource


async def lines_are_appended_once(run):
    """The simulator's clients use resources, so the example's state machine runs as one."""
    names, resource, positions = names_of(run.text), journal_resource(run.text), {}

    async def program(process):
        journal = await process.cc.create("journal", resource)
        for number in range(4):
            line = f"{process.name} {process.attempt_count} {number}"
            positions[line] = await journal.submit(names["Append"](line))

    await run.start(program)
    await run.settle()
    journal = await run.cc.create("journal", resource)
    lines = [line.partition(": ")[2] for line in await journal.submit(names["Lines"]())]
    assert len(set(lines)) == len(lines)
    assert all(lines[position - 1] == line for line, position in positions.items())


def observed_hall(text):
    """Return the fragment with a hold of three seconds, and a subclass that reports how long each seat stayed held."""
    assert "60_000" in text
    return f"""{text.replace("60_000", "3_000")}

class ObservedHall(Hall):
    held_at: dict[Seat, int] = {{}}
    durations: list[int] = []

    @command
    def note_and_hold(self, seat: Seat) -> None:
        self.held_at[seat] = self.executor.time
        self.hold(seat)

    def free(self, seat: Seat) -> None:
        self.durations.append(self.executor.time - self.held_at[seat])
        super().free(seat)

    @query
    def report(self) -> tuple[int, list[int]]:
        return len(self.timers), self.durations
"""


async def seat_is_freed_after_the_latest_hold(run):
    names = names_of(observed_hall(run.text))
    hall = await run.cc.create("hall", names["ObservedHall"])

    async def program(process):
        handle = await process.cc.create("hall", names["ObservedHall"])
        for seat in "ABA":
            await handle.note_and_hold(names["Seat"](seat))
            await process.work(0.3)

    async def are_all_free():
        return all(process.has_ended for process in run.processes) and (await hall.report())[0] == 0

    await run.start(program)
    await run.settle(are_all_free, "all seats to be free")
    assert min((await hall.report())[1]) >= 3_000


async def seat_has_one_taker(run):
    machine, takings = names_of(run.text)["Seats"], []
    seats = await run.cc.create("seats", machine)
    with pytest.raises(CopycatError):
        await seats.take("4B", -1)
    assert await seats.count() == 0, "a refused call has taken a seat"

    async def program(process):
        handle = await process.cc.create("seats", machine)
        while True:
            called_at = run.cluster.now
            if await handle.take("4A", 1):
                return takings.append((called_at, run.cluster.now))
            await process.work(0.2)

    async def are_all_free():
        return all(process.has_ended for process in run.processes) and await seats.count() == 0

    await run.start(program, 3)
    await run.settle(are_all_free, "all seats to be free")
    for calls in itertools.combinations(takings, 2):
        assert max(map(max, calls)) - min(map(min, calls)) > 0.99


# -- events ------------------------------------------------------------------------------------------------------------


async def payments_are_followed(run):
    names, paid = names_of(run.text), {}
    bank = await run.cc.create("bank", names["PayingBank"])
    with suppress(ApplicationError):
        await bank.pay("ann", -1)
    assert await bank.balance("ann") == 0

    async def program(process):
        defined = await process.execute(
            **{name: each for name, each in names.items() if name[0] != "_"},
            load=lambda: process.files.get("version"),
            save=lambda version: process.files.update(version=version),
        )
        handle = await process.cc.create("bank", names["PayingBank"])
        await defined["follow"](handle)

    async def pay(number):
        await bank.pay("ann", number + 1)
        paid[number + 1] = sum(paid) + number + 1

    def has_seen_all(process):
        """A program is responsible for the payments after the first that it has seen, or after a balance."""
        latest = None
        for (shown,) in process.printed:
            if isinstance(shown, int):
                latest = sum(balance <= shown for balance in paid.values())
            else:
                assert latest is None or shown[0].amount <= latest + 1, "a payment was missed"
                latest = max(latest or 0, shown[0].amount)
        return latest == len(paid)

    async def have_all_caught_up():
        if all(map(has_seen_all, run.processes)):
            return True
        await pay(len(paid))  # a follower that has missed a payment reveals that with the next
        return False

    await run.start(program)
    run.write_concurrently(pay, count=6)
    await run.settle(have_all_caught_up, "every payment to be seen")


async def flags_are_followed(run, text, machine, write):
    """Run `follow`. Each write makes a new state, and no state may be skipped or come back once the watch has begun."""
    flags, states = await run.cc.create("flags", machine), []

    async def program(process):
        names = await process.execute(text, suppress=suppress, WatchGapError=WatchGapError, **ANNOTATIONS)
        seen = process.files["seen"] = []
        async with aclosing(names["follow"](await process.cc.create("flags", machine))) as changes:
            async for flag in changes:
                seen.append(flag)
                await process.work(0.001)

    async def record(number):
        await write(flags, number)
        states.extend(await flags.all())

    def has_seen_all(process):
        seen = process.files.get("seen")
        assert not seen or all(earlier != later for earlier, later in itertools.pairwise(seen)), "a state was repeated"
        return bool(seen) and seen == states[-len(seen) :]

    await record(0)
    processes = await run.start(program, 3)
    run.write_concurrently(lambda number: record(number + 1), count=5, pause=0)
    await run.settle(lambda: all(map(has_seen_all, processes)), "each state to be seen once, in order")


ANNOTATIONS = {"Flags": object, "Flag": object, "AsyncIterator": list}
FOLLOW = "state-machine-examples#feature-flags/1"
NEW_FLAGS = "examples/services/release_2/flags.py"


def turn(flags, number):
    return flags.turn("search", number % 2 == 0)


def roll_out(flags, number):
    return flags.roll_out("search", number)


def follow_flags(run):
    return flags_are_followed(run, run.text, class_of(NEW_FLAGS, "Flags"), roll_out)


def publish_flags(write):
    return lambda run: flags_are_followed(run, FRAGMENTS[FOLLOW].text, names_of(run.text)["Flags"], write)


# -- jobs --------------------------------------------------------------------------------------------------------------


async def jobs_are_done(run):
    machine, done, holders = names_of(run.text)["Jobs"], [], Holders(run)
    jobs = await run.cc.create("jobs", machine)

    async def program(process):
        handle = await process.cc.create("jobs", machine)
        while True:
            for name in (taken := await handle.take()):
                with holders.enter(process, name):
                    await process.work()
                done.append(name)
                await handle.done(name)
            await process.work(0.005 if taken else 3)

    async def are_all_done():
        return not any((await jobs.counts()).values())

    names = [f"job {number}" for number in range(8)]
    await asyncio.gather(*(jobs.add(name, 0) for name in names))
    await asyncio.sleep(0.5)  # their timers make them due
    await run.start(program)
    await run.settle(are_all_done, "all jobs to be done")
    assert sorted(set(done)) == names
    assert len(done) <= len(names) + (run.fault != NO_FAULT)


MORNING = datetime(2026, 1, 5, 8, tzinfo=UTC)
PLANNERS_LAG = timedelta(seconds=3)


async def reports_are_due_once(run, days_without_planner=2):
    """The planners start just before 09:00 by their clocks, which are a little behind those of the members."""
    machine, done = class_of(JOBS, "Jobs"), []
    text = run.text.replace("from jobs import Jobs\n", "").replace("datetime.now(UTC)", "read_clock()")
    jobs = await run.cc.create("jobs", machine)
    began = run.cluster.now
    for name, node in run.cluster.nodes.items():
        run.cluster.skew(name, jump=MORNING.timestamp() - node.clock.wall_ms() / 1000)

    async def plan(process, lag=PLANNERS_LAG):
        if process.number == 1:
            await asyncio.sleep(0.1)  # so that the target of the fault leads
        await process.execute(
            text, Jobs=machine, read_clock=lambda: MORNING - lag + timedelta(seconds=run.cluster.now - began)
        )

    async def do_due_jobs():
        for name in await jobs.take(10):
            done.append(name)
            await jobs.done(name)

    async def is_tomorrow_planned():
        await do_due_jobs()
        is_late = run.cluster.now > began + PLANNERS_LAG.seconds
        return is_late and await jobs.counts() == {"waiting": 1, "due": 0, "taken": 0}

    if days_without_planner:
        earlier = Process(run, 9, None, {})
        await earlier.open()
        with suppress(TimeoutError):
            async with asyncio.timeout(0.3):
                await plan(earlier, timedelta(days=days_without_planner, hours=1))
    await run.start(plan)
    await run.settle(is_tomorrow_planned, "the next report to be planned")
    assert len(set(done)) == len(done), "a report was repeated"
    days = range(MORNING.day - days_without_planner, MORNING.day + 1)
    assert done == [f"report of {day:02} January 2026" for day in days]


async def workers_share_jobs(run):
    holders, finished, changes = Holders(run), set(), []
    results = await run.cc.create("results", DistributedMap[str, str])
    await results.on_update(changes.append)

    async def program(process):
        async def do(job):
            await holders.stay(process, job)
            finished.add((job, f"done by {process.name}"))

        names = await process.execute(__name__="workers")
        names["do"] = do
        await names["main"](process.name)

    await run.start(program)
    await run.settle()
    stored = await results.items()
    assert len(stored) == 6
    assert set(stored) <= finished
    assert changes == [], "a result was overwritten"
    assert holders.entry_count <= len(stored) + (run.fault != NO_FAULT)


# -- records and histories ---------------------------------------------------------------------------------------------


async def record_is_read_whole(run):
    user = names_of(run.text)["User"]
    people = await run.cc.create("people", DistributedMap[str, user])

    processes = await run.start(lambda process: process.execute())
    run.write_concurrently(lambda number: people.put("ann", user(f"Ann {number}", number)), count=4)
    await run.settle()
    for process in processes:
        (found,) = process.printed[-1]
        assert (found.name, found.age) in {("Ann", 41), (f"Ann {found.age}", found.age)}


async def history_is_checked(run):
    work, recorder, numbers = names_of(run.text)["work"], Recorder(), itertools.count()

    async def program(process):
        users = await process.cc.create("users", DistributedMap[str, int])
        try:
            await work(recorder.caller(), users, next(numbers))
        except CopycatError as error:
            raise AssertionError("an error has ended the recording before the check") from error

    await run.start(program)
    await run.settle()
    verdict = check(recorder.history, MapModel())
    assert verdict, verdict.explanation


async def model_accepts_the_bank(run):
    recorder = Recorder()

    async def program(process):
        bank, caller = await process.cc.create("bank", class_of(BANK, "Bank")), recorder.caller()
        for amount in (50, -200, 7, -30):
            with suppress(ApplicationError):
                await caller.record("deposit", partial(bank.deposit, "ann", amount), value=amount)

    await run.start(program)
    await run.settle()
    model = names_of(run.text)["BankModel"]()
    verdict = check(recorder.history, model)
    assert verdict, verdict.explanation
    liar = recorder.caller()
    liar.invoke("deposit", value=1)
    liar.ok(1_000_000)
    assert not check(recorder.history, model)


def own_tests(*names):
    return tuple(f"tests/fragments/test_machines.py::{name}" for name in names)


ON_PROCESSES = own_tests("test_blocking_fragment_keeps_its_invariant")
BANK_INVARIANT = "each deposit counts once, and no balance is below zero"
LEDGER_INVARIANT = "each transfer counts once, no money is lost, and no customer is overdrawn"
FLAGS_INVARIANT = "a follower gets each state of a flag once, in order"
JOBS_INVARIANT = "each job is done, by one worker at a time; only an interrupted job is repeated"
OUTPUT_OF_PYTEST = "It shows the output of pytest, which tests/project/test_docs.py compares with a real run."

ROWS = [
    Simulated(BANK, BANK_INVARIANT, deposits_add_up, own("Bank")),
    NoInvariant("write-a-resource/2", "It shows the output of the program above, which has its data to itself."),
    NoInvariant("write-a-resource#command-log-snapshot-and-replay/1", "It is a diagram."),
    NoInvariant("write-a-resource#the-report-at-the-start/1", "It shows a warning."),
    Simulated(
        "write-a-resource#timers/1",
        "a seat is freed, but not before the full delay after its latest hold",
        seat_is_freed_after_the_latest_hold,
        lambda text: [names_of(observed_hall(text))["ObservedHall"]],
    ),
    Simulated(
        "write-a-resource#events/1",
        "no payment overdraws an account, and a follower misses none",
        payments_are_followed,
        own("PayingBank"),
        wrong={former.SAVES_IN_FINALLY: KILL, former.PAYS_WITHOUT_CHECK: NO_FAULT},
    ),
    NoInvariant("write-a-resource#type-checkers/1", "It configures mypy."),
    Simulated(
        FOLLOW, FLAGS_INVARIANT, follow_flags, other(NEW_FLAGS, "Flags"), wrong={former.WATCHES_THEN_READS: NO_FAULT}
    ),
    SameAs("state-machine-examples#ledger-on-sqlite/1", "examples/services/release_1/ledger.py"),
    NoInvariant("state-machine-examples#run-them/1", "It starts a member, and makes no call."),
    Tested(
        "write-a-plug-in/1",
        "each visit counts once, and an outage does not stop the caller's event loop",
        (*ON_PROCESSES, *own_tests("test_plug_in_lets_the_event_loop_run_while_the_server_is_down")),
    ),
    Tested("use-copycat-without-async/1", "one process at a time writes in the block", ON_PROCESSES),
    Tested("use-copycat-without-async#like-a-dict-or-a-set/1", "an assignment is stored", ON_PROCESSES),
    Tested("use-copycat-without-async#many-calls-at-once/1", "after the last join, all puts are stored", ON_PROCESSES),
    Tested("use-copycat-without-async#resources-of-your-own/1", "each deposit counts once", ON_PROCESSES),
    Tested("use-copycat-without-async#rare-cases/1", "each deposit counts once", ON_PROCESSES),
    Simulated("store-your-own-types/1", "a reader gets a whole record that a client wrote", record_is_read_whole),
    NoInvariant("store-your-own-types#register-a-type/1", "It configures a serializer, and makes no call."),
    NoInvariant("store-your-own-types#write-a-serializer/1", "It converts a value inside one process."),
    Simulated(
        "test-a-state-machine/1",
        "a seat has one taker at a time, and is free again afterwards",
        seat_has_one_taker,
        own("Seats"),
        wrong={former.TAKES_BEFORE_THE_TIMER: NO_FAULT},
    ),
    NoInvariant("test-a-state-machine/2", OUTPUT_OF_PYTEST),
    Simulated("test-under-faults/1", "each hit counts once", hits_count_once, own("Counter")),
    NoInvariant("test-under-faults/2", OUTPUT_OF_PYTEST),
    Simulated(
        "test-under-faults#check-linearizability/1",
        "the recording outlasts faults, and the checker accepts a correct map",
        history_is_checked,
        wrong={former.STOPS_RECORDING_AT_AN_ERROR: TIMEOUT},
    ),
    NoInvariant("test-under-faults#check-linearizability/2", "It shows an explanation of the checker."),
    Simulated(
        "test-under-faults#what-to-record/1",
        "the model accepts the manual's bank, and refuses a wrong balance",
        model_accepts_the_bank,
        other(BANK, "Bank"),
        wrong={former.MODEL_WITHOUT_REFUSALS: NO_FAULT},
    ),
    Tested("test-your-program/1", "a name is registered at most once", ON_PROCESSES),
    NoInvariant("test-your-program/2", OUTPUT_OF_PYTEST),
    Tested(
        "test-your-program#test-what-happens-when-a-lock-is-lost/1",
        "the end of the session cancels the body; no other client or member exists",
        own_tests("test_printed_loss_of_a_lock_cancels_the_body"),
    ),
    Simulated("examples/custom_resource.py", BANK_INVARIANT, deposits_add_up, own("Bank")),
    Simulated(
        "examples/raft_only.py",
        "each line is appended once, at the position that its caller was told",
        lines_are_appended_once,
        lambda text: [journal_resource(text)],
    ),
    Simulated(
        "examples/workers.py",
        "each job is done, by one worker at a time, and its result is written once",
        workers_share_jobs,
        wrong={former.CLAIMS_IN_A_MAP: LOST_SESSION},
    ),
    Simulated(FLAGS, FLAGS_INVARIANT, publish_flags(turn), own("Flags")),
    Simulated(NEW_FLAGS, FLAGS_INVARIANT, publish_flags(roll_out), own("Flags")),
    *(
        Simulated(key, JOBS_INVARIANT, jobs_are_done, own("Jobs"), wrong={former.returning_only_new_jobs(key): fault})
        for key, fault in ((JOBS, TIMEOUT), (NEW_JOBS, CANCELLATION))
    ),
    *(
        Simulated(key, LEDGER_INVARIANT, transfers_add_up, own("Ledger"), wrong={former.returning_left(key): NO_FAULT})
        for key in ("examples/services/release_1/ledger.py", "examples/services/release_2/ledger.py")
    ),
    Simulated(
        "examples/services/release_1/morning.py",
        "each day has exactly one report",
        reports_are_due_once,
        other(JOBS, "Jobs"),
        wrong={former.PLANS_BY_THE_CLOCK: NO_FAULT},
    ),
]
