"""The rows of the tutorial, the recipes, and the guides to transactions, errors and consistency."""

import asyncio
import itertools
from textwrap import indent

from copycat import ClientState, Transaction
from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.collections import DistributedMap, DistributedSet
from copycat.coordination import DistributedLeaderElection, DistributedQueue
from copycat.errors import ApplicationError, Outcome, RetryableError, SessionExpiredError
from tests.fragments.checks import printed, record_changes, writing
from tests.fragments.queues import is_drained
from tests.fragments.rows import NoInvariant, Simulated
from tests.fragments.simulation import CANCELLATION, KILL, LOST_SESSION, TIMEOUT, Process, define

Numbers = DistributedMap[str, int]
IMPORTS = {
    each.__name__: each
    for each in (
        DistributedAtomicValue,
        DistributedCounter,
        DistributedLeaderElection,
        DistributedMap,
        DistributedQueue,
        DistributedSet,
    )
}
LATE_SECONDS = 12.0  # the last process comes after the end of any fault


def without_line(text, word):
    """Return `text` without the one line that has `word`, because the page shows the lines of several processes."""
    (line,) = [line for line in text.splitlines(keepends=True) if word in line]
    return text.replace(line, "")


async def event(run):
    async def program(process):
        is_setter = process.number == 2
        if is_setter:
            await asyncio.sleep(0.05)
            is_set.append(True)
        await process.execute(run.text if is_setter else without_line(run.text, ".set("), **IMPORTS)
        assert is_set

    is_set = []
    await run.start(program, 3)
    await run.settle()


def meeting(call, rounds):
    """Return a scenario in which three processes await `call(names, process, round)`. None may pass too early."""

    async def scenario(run):
        arrivals = {number: set() for number in range(1, rounds + 1)}

        async def program(process):
            names = await process.execute(without_line(run.text, "gather("), **IMPORTS)
            if process.number == 2:
                await asyncio.sleep(0.1)
                await asyncio.sleep(LATE_SECONDS if run.is_fault_active or run.attempt_count > 3 else 0)
            for number, came in arrivals.items():  # a restarted program begins with the first round again
                came.add(process.name)
                await call(names, process, number)
                assert len(came) == 3, f"{process.name} passed round {number} with only {came}"

        await run.start(program, 3)
        await run.settle()

    return scenario


async def reserved_ids(run):
    blocks = []

    async def program(process):
        for _ in range(3):
            names = await process.execute(**IMPORTS)
            blocks.append([*process.printed[-1], *names["mine"]])

    await run.start(program, 3)
    await run.settle()

    assert len({*itertools.chain(*blocks)}) == 1000 * len(blocks)


async def multimap(run):
    phones = await run.cc.create("phones", DistributedSet[tuple[str, str]])
    await run.start(lambda process: process.execute(**IMPORTS))
    run.write_concurrently(lambda number: phones.add(("anna", str(number))), count=4)
    await run.settle()

    assert [process.printed for process in run.processes] == [[(["555-0100", "555-0199"],)]] * 2


async def inbox(run):
    queue = await run.cc.create("inbox/w1", DistributedQueue[str])

    async def program(process):
        while True:
            await process.execute(without_line(run.text, ".put("), **IMPORTS)

    (process,) = await run.start(program, 1)
    run.write_concurrently(lambda number: queue.put(f"message {number}"), count=4)
    await run.settle(lambda: is_drained(queue), "the messages to be handled")

    assert sorted(set(process.printed)) == [(f"message {number}",) for number in range(8)]


async def rate_limit(run):
    admitted = []

    async def program(process):
        may = (await process.execute(without_line(run.text, "print("), **IMPORTS))["may"]
        for _ in range(5):
            is_admitted = await may("ann")
            admitted.append(is_admitted)

    await run.start(program, 3)
    await run.settle()

    assert 10 - (run.attempt_count - 3) <= sum(admitted) <= 10


async def debouncing(run):
    definitions = run.text.partition("worker = ")[0]
    edits, indexed = [], []

    async def program(process):
        names = await process.execute(definitions, **IMPORTS)
        if process.number == 2:
            for pause in (0.01, 0.01, 1.0, 0.99, 1.02, 0):  # some edits come while the job runs
                edits.append(run.cluster.now)
                await names["edited"]("home")
                await asyncio.sleep(pause)
            return
        names["print"] = lambda *_: indexed.append(run.cluster.now)
        await names["pending"].run(names["index"])

    pending = await run.cc.create("pending", DistributedQueue[tuple[str, int]])
    *_, editor = await run.start(program, 3)

    async def is_finished():
        return editor.has_ended and await is_drained(pending)

    await run.settle(is_finished, "the last edit to be handled")

    assert indexed[-1] >= edits[-1] + 1
    assert len(indexed) < len(edits)
    assert await (await run.cc.create("edits", Numbers)).is_empty()


async def leaderboard(run):
    await run.start(lambda process: process.execute(**IMPORTS), 3)
    await run.settle()

    points = await (await run.cc.create("points", Numbers)).items()
    ranking = await run.cc.create("ranking", DistributedSet[tuple[int, str]])
    assert await ranking.members(reverse=True) == sorted(((total, name) for name, total in points), reverse=True)
    assert dict(points)["ann"] >= 3 * 1300


async def leaders_address(run):
    address = await run.cc.create("scheduler/address", DistributedAtomicValue[str])
    changes = await record_changes(address)
    text = run.text.replace('"10.0.0.1:8000"', "str(term.epoch)")
    await run.start(lambda process: process.execute(text, **IMPORTS), 3)
    await run.settle()
    await address.get()  # the events of earlier changes arrive first

    epochs = [int(change.new) for change in changes if change.new]
    assert len(epochs) >= 3
    assert epochs == sorted(set(epochs))


async def sale(run):
    stock, sold = await run.cc.create("stock", Numbers), await run.cc.create("sold", DistributedCounter)
    changes = await record_changes(stock)
    await run.start(Process.execute, 3)
    await run.settle()

    assert await sold.get() == sum(change.new == (change.old or 0) - 1 for change in changes) >= 3
    assert all(change.new in (3, (change.old or 0) - 1) for change in changes)


async def sale_exactly_once(run):
    sold = await run.cc.create("sold", DistributedCounter)

    async def program(process):
        counted = await process.cc.create("counted", DistributedSet[int])
        own_sold = await process.cc.create("sold", DistributedCounter)
        if process.number:  # the customer's retry reaches another process
            await asyncio.sleep(1.2)
        for order in range(3):
            await process.execute(Transaction=Transaction, counted=counted, sold=own_sold, order=order)

    await run.start(program)
    await run.settle()

    assert await sold.get() == 3


def account_class(text):
    head = "from copycat.resource import StateMachine, command, query\nclass Account(StateMachine):\n"
    rest = "balance: int = 5\n@query\ndef left(self) -> int: return self.balance\n"
    return [define(head + indent(rest + text, "    "))["Account"]]


async def checked_commands(run):
    (kind,) = run.resources
    accounts = [await run.cc.create(path, kind) for path in "ab"]

    async def program(process):
        first, second = [await process.cc.create(path, kind) for path in "ab"]

        async def withdraw(t):
            t.submit(first, kind.withdraw(1))
            t.submit(second, kind.withdraw(2))

        try:
            while True:
                await process.cc.transaction(withdraw)
        except ApplicationError:
            pass

    await run.start(program)
    await run.settle()

    assert [await account.left() for account in accounts] == [3, 1]


def single_writes(has_written):
    """Return a scenario in which each run of the fragment writes another value. `has_written(process)` is its claim."""

    async def scenario(run):
        changes = await record_changes(users := await run.cc.create("users", Numbers))
        values, claims = itertools.count(), {}

        async def program(process):
            handle = await process.cc.create("users", Numbers)
            for value in itertools.islice(values, 4):
                process.printed.clear()
                stand_in = writing(handle, lambda value=value, **_: value)
                await process.execute(
                    users=stand_in,
                    ages=stand_in,
                    RetryableError=RetryableError,
                    SessionExpiredError=SessionExpiredError,
                )
                claims[value] = has_written(process)

        await run.start(program)
        await run.settle()
        await users.size()  # the events of earlier changes arrive first

        written = [change.new for change in changes]
        assert len(written) == len(set(written))
        assert all(claim in (None, value in written) for value, claim in claims.items())

    return scenario


def reported_outcome(process):
    outcome = process.printed[0][1] if process.printed else Outcome.APPLIED
    return {Outcome.APPLIED: True, Outcome.NOT_APPLIED: False, Outcome.UNKNOWN: None}[outcome]


async def cheap_reads(run):
    users = await run.cc.create("users", Numbers)
    await users.put("ann", 0)

    async def program(process):
        own_users = await process.cc.create("users", Numbers)
        cheap, latest = (await process.execute(users=own_users))["cheap"], 0
        for _ in range(4):
            latest = await own_users.add("ann")
            for _ in range(2):
                latest, earlier = await cheap.get("ann"), latest
                assert latest >= earlier

    await run.start(program)
    run.write_concurrently(lambda _: users.add("ann"), count=4)
    await run.settle()


async def session_states(run):
    async def program(process):
        await process.execute()
        first_session = process.cc._client.session_id
        await process.work()
        await asyncio.sleep(LATE_SECONDS if run.is_fault_active else 0)
        await process.cc.paths()
        await run.until(lambda: process.cc.state is ClientState.CONNECTED, "the connection")
        states = [state for (state,) in process.printed]
        assert (ClientState.EXPIRED in states) == (process.cc._client.session_id != first_session)
        assert states[-1:] in ([], [ClientState.CONNECTED])

    await run.start(program)
    await run.settle()


async def one_seat(run):
    await run.start(Process.execute, 3)
    await run.settle()

    booked = len(printed(run, "booked"))
    assert booked == 1 or (booked == 0 and run.attempt_count > 3)  # an interrupted call may have booked the seat
    assert not await (await run.cc.create("seats", *run.resources)).book(7, "bob")


LATCH_THAT_COUNTS = """
done = await cc.create("import/done", DistributedCounter)
async def finish(part):
    await done.add()
    await done.wait_for(lambda number: number >= 3)
await asyncio.gather(finish(1), finish(2), finish(3))
"""
BARRIER_THAT_COUNTS = """
came = await cc.create("steps", DistributedCounter)
async def step(name, number):
    mine = await came.add()
    full = -(-mine // 3) * 3
    await came.wait_for(lambda number: number >= full)
await asyncio.gather(step("a", 1), step("b", 1), step("c", 1))
"""
BARRIER_OF_A_GROUP = """
from copycat.coordination import DistributedGroup
async def step(name, number):
    async with (await cc.create(f"steps/{number}", DistributedGroup[str])).join(name) as team:
        await team.wait_for(lambda team: len(team) >= 3)
await asyncio.gather(step("a", 1), step("b", 1), step("c", 1))
"""
ONLY_WRITES_ITS_RECORD = """
async def count_order(t):
    t.use(counted).add(order)
    t.use(sold).add()
if not await counted.contains(order):
    await cc.transaction(count_order)
"""
REPEATS_AFTER_ANY_ERROR = """
while True:
    try:
        await users.put("ann", 41, timeout=None)
        break
    except copycat.CopycatError:
        await asyncio.sleep(0.1)
"""

ROWS = [
    NoInvariant(
        "tutorial#1-five-minutes-at-the-prompt/1", "one user's transcript, which tests/project/test_docs.py compares"
    ),
    NoInvariant("tutorial#1-five-minutes-at-the-prompt/2", "the end of that transcript"),
    Simulated(
        "tutorial#2-a-class-of-your-own/1",
        "the seat is booked once",
        one_seat,
        resources=lambda text: [define(text)["Seats"]],
    ),
    NoInvariant("tutorial#3-three-hosts/1", "the arguments of `open`, with an empty body"),
    NoInvariant("tutorial#3-three-hosts/2", "starts examples/workers.py, which has a row"),
    NoInvariant(
        "tutorial#4-servers-and-clients-elsewhere/1", "starts servers; tests/project/test_docs.py parses the commands"
    ),
    NoInvariant("tutorial#4-servers-and-clients-elsewhere/2", "opens a client and a map, and neither reads nor writes"),
    Simulated("tutorial#5-when-something-is-wrong/1", "the printed outcome is true", single_writes(reported_outcome)),
    NoInvariant("recipes/1", "the imports of the recipes"),
    Simulated("recipes#event/1", "no process passes before the event is set, and all pass afterwards", event),
    Simulated(
        "recipes#latch/1",
        "no process passes before all parts are loaded, and all pass afterwards",
        meeting(lambda names, process, _: names["finish"](process.number), rounds=1),
        wrong={LATCH_THAT_COUNTS: LOST_SESSION},
    ),
    Simulated(
        "recipes#barrier/1",
        "no process passes a round before all have come, and all pass every round",
        meeting(lambda names, process, number: names["step"](process.name, number), rounds=2),
        wrong={BARRIER_THAT_COUNTS: CANCELLATION, BARRIER_OF_A_GROUP: KILL},
    ),
    Simulated("recipes#ids/1", "no id is handed out twice", reserved_ids),
    Simulated("recipes#several-values-for-a-key/1", "the list has exactly the values of its key", multimap),
    Simulated("recipes#messages-to-one-process/1", "each message is handled", inbox),
    Simulated("recipes#rate-limit/1", "all processes together admit at most ten calls", rate_limit),
    Simulated("recipes#debouncing/1", "a page is indexed after its last edit, but not after each", debouncing),
    Simulated("recipes#leaderboard/1", "the ranking has each player once, with the points of the map", leaderboard),
    Simulated("recipes#the-leaders-address/1", "no former leader's address replaces a later one", leaders_address),
    Simulated("use-transactions/1", "each apple that leaves the stock is counted as sold", sale),
    Simulated(
        "use-transactions#exactly-once/1",
        "each order counts once, whichever process repeats it",
        sale_exactly_once,
        wrong={ONLY_WRITES_ITS_RECORD: TIMEOUT},
    ),
    Simulated(
        "use-transactions#with-a-state-machine-of-your-own/1",
        "a transaction withdraws from both accounts or from neither, and overdraws neither",
        checked_commands,
        resources=account_class,
    ),
    Simulated(
        "handle-errors/1",
        "the write takes effect at most once, and exactly once if the loop ends",
        single_writes(lambda _: True),
        wrong={REPEATS_AFTER_ANY_ERROR: LOST_SESSION},
    ),
    Simulated("choose-a-consistency-level/1", "reads see the own writes, and never go back in time", cheap_reads),
    Simulated("sessions#the-states-of-a-session/1", "the listener reports each lost session", session_states),
    NoInvariant("durability#caches-and-rate-limits-that-skip-the-flush/1", "creates a cache, and writes nothing"),
    NoInvariant("logging/1", "configures the logging of one process"),
    NoInvariant("logging#a-reader-that-stalls/1", "a line of the log"),
]
