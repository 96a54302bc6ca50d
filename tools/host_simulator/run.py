"""Simulates seeds of a shared directory: processes come and go, and what they saw is judged.

One process at a time may hold the directory, nothing acknowledged may be lost, no lock may have two holders, and no
living process may be taken for dead. In the end, the locks of dead processes must be free at once.

    report = run_shared_seed(7)
    assert not report.problems, report
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random
from typing import Any

from copycat.coordination import DistributedLock
from copycat.errors import ClosedError, CopycatError, DirectoryGoneError, StorageError
from copycat.io.storage.locks import DATA_FILE
from copycat.resource import StateMachine
from copycat.testing.recorder import Recorder
from copycat.testing.simulator.cluster import SimulationError
from copycat.testing.simulator.loop import SimulatedClock
from copycat.util.tasks import TaskOwner
from copycat_trials.faults import FAULTS as ALL_FAULTS
from copycat_trials.nemesis import End, Fault, Nemesis, at_random
from copycat_trials.workload.work import Site
from copycat_trials.workload.workload import MACHINES, RUSH, Workload
from tools.host_simulator.disk import DIRECTORY
from tools.host_simulator.machine import SharedMachine, simulate_machine

SECONDS = 60.0
"""How long processes come and go."""
LIVENESS_SECONDS = 60.0
NOTICED_SECONDS = 1.0
"""Within this, a holder knows that its directory was moved."""
BLINK_SECONDS = 1.0
"""Within this, what a dead process had locked is another's. Sessions last several times as long."""

WORKS = ("election", "ledger", "lock", RUSH)
POLL_SECONDS = 0.05
LONGEST = 8.0  # of a fault, in seconds: more than a session lives
POWER_LOSSES_MAX = DISK_FAILURES_MAX = 2  # each leaves more calls with an unknown outcome


@dataclass(slots=True, kw_only=True)
class SharedReport:
    """The report of a seed. `problems` are what must not be; empty: all is well.

    Attributes:
        faults: what was done, by kind.
    """

    seed: int
    problems: list[str] = field(default_factory=list)
    seconds: float = 0.0
    invoked: int = 0
    ok: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    checked: Counter[str] = field(default_factory=Counter)


def run_shared_seed(seed: int, *, seconds: float = SECONDS) -> SharedReport:
    """Simulate what this seed draws. Always returns: what went wrong is in the report."""
    report = SharedReport(seed=seed)

    async def scenario(machine: SharedMachine) -> None:
        swarm = Swarm(machine, machine.streams["faults"])
        try:
            await swarm.run(seconds)
            await swarm.recover()
            report.problems += swarm.workload.verdicts()
        finally:
            report.seconds = machine.loop.now
            report.faults = machine.faults
            report.invoked = swarm.workload.counts.invoked
            report.ok = swarm.workload.counts.ok
            report.checked = swarm.workload.figures

    try:
        simulate_machine(scenario, seed=seed, resources=MACHINES, keepers=seed % 3 != 2)
    except Exception as error:
        report.problems.append(f"{type(error).__name__}: {error}")
    return report


class MoreMachine(StateMachine, name="copycat.testing.more"):
    """A machine that only some processes can run, and none uses: they take the place of others that hold."""


class Swarm:
    """The processes of a seed, as many as are drawn, each of which works; another follows each that ends. They are the
    ground of faults."""

    def __init__(self, machine: SharedMachine, chooser: Random) -> None:
        self.machine = machine
        self._chooser = chooser
        self._size = chooser.randint(2, 5)
        self._pause = chooser.choice((0.2, 0.5, 2.0))  # between two faults
        self._session_timeout = chooser.choice((3.0, 5.0))
        self._began = 0
        self._moved = 0  # how often the directory was
        self._able = set[str]()  # who can run more than a keeper, and holds instead of one
        self._tasks = TaskOwner("swarm")
        self._tasks.expect_the_end()  # of what is closed while it opens
        self._under_way: dict[asyncio.Task[None], str] = {}  # what a process begins or ends with
        recorder = Recorder(clock=SimulatedClock(lambda: machine.now), seed=machine.streams.seed)
        self.workload = Workload(Site(machine, recorder, pace=chooser.choice((0.3, 1.0))), WORKS)

    def begin(self) -> None:
        """A process more, which may be killed before it is open."""
        self._began += 1
        name = f"process-{self._began}"
        resources = (*MACHINES, MoreMachine) if self._chooser.random() < 0.3 else MACHINES
        if resources is not MACHINES:
            self._able.add(name)
        self._start(name, self.workload.begin(name, session_timeout=self._session_timeout, resources=resources))

    def _start(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        task = self._tasks.start(work, name=name)
        self._under_way[task] = name
        task.add_done_callback(self._done)

    def _done(self, task: "asyncio.Task[None]") -> None:
        name = self._under_way.pop(task)
        error = None if task.cancelled() else task.exception()
        is_excused = self.machine.faults["disk failed"] or isinstance(error, DirectoryGoneError)
        if isinstance(error, StorageError) and is_excused:
            self.machine.kill(name)  # no process held, and it could not: such a program ends
        elif error is not None and not (isinstance(error, ClosedError) and self.machine.clients[name].is_closing):
            self.machine.problems.append(f"{name} could not begin, or not end: {error!r}")

    async def run(self, seconds: float) -> None:
        """Let processes come and go for so long, and faults happen."""
        machine = self.machine
        chooser = self._chooser
        nemesis = Nemesis(self, FAULTS)
        nemesis.draw(chooser, at_random(chooser, OFTEN), pause=self._pause, length=LONGEST, before=seconds)
        while machine.now < seconds:
            while len(machine.living) < self._size and machine.directories.named is not None:
                self.begin()
                await asyncio.sleep(chooser.choice((0, 0, 0.01)))
            await asyncio.sleep(chooser.expovariate(1 / self._pause))
            self._check()

    def _check(self) -> None:
        if self.machine.problems:
            raise SimulationError("; ".join(self.machine.problems))

    # -- the ground of faults ------------------------------------------------------------------------------------------

    @property
    def now(self) -> float:
        """Seconds since the beginning."""
        return self.machine.now

    def call_at(self, at: float, call: Callable[..., object], *arguments: Any) -> None:
        """Call this when `now` is `at`."""
        self.machine.loop.call_at_true(at, call, *arguments)

    def leader(self) -> str:
        """The process that holds the directory, or the first."""
        return self.machine.holder() or self.machine.living[0]

    def there(self) -> list[str]:
        """The processes that were neither killed nor closed."""
        return self.machine.living

    def living_clients(self) -> list[str]:
        """None: every process is a member."""
        return []

    def knows(self, name: str) -> bool:
        """Whether there has ever been a process of this name."""
        return name in self.machine.hosts

    def crash(self, *names: str, power: bool = False) -> None:
        """Kill these, as `kill -9` does; or all, when the machine stops."""
        if power:
            self.machine.lose_power()
        else:
            self.machine.kill(*names)

    def revive(self, *names: str) -> None:
        """Leave them dead: others come."""

    def pause(self, name: str) -> End:
        """Stop a process, perhaps for longer than its session lives. Returns what ends that."""
        self.machine.pause(name)
        return partial(self.machine.resume, name)

    def close(self, members: tuple[str, ...]) -> None:
        """Let these end in order; once they are resumed, if they are paused."""
        for name in members:
            self._start(name, self.machine.close(name))

    def fail_disk(self, seconds: float) -> None:
        """Let no process make anything durable for so long."""
        self.machine.faults["disk failed"] += 1
        self.machine.disk.fail_syncs = True
        self.call_at(self.now + seconds, self.machine.disk.heal)

    def owner(self) -> str | None:
        """The process that has the lock, or had it last, if it lives."""
        lock: Any = self.workload.works["lock"]
        _, owner = lock.holding.latest
        return owner if owner in self.machine.living else None

    def move_directory(self) -> End | None:
        """Move the directory away, as a volume may be. Until it is back no process comes, and none may begin another.
        Returns what puts it back."""
        machine = self.machine
        if machine.directories.named is None or not machine.disk.exists(f"{DIRECTORY}/{DATA_FILE}"):
            return None
        directory = machine.move_directory()
        self._moved = machine.faults["directory moved"]
        self.call_at(self.now + NOTICED_SECONDS, self._check_that_no_process_holds, self._moved)

        def put_back() -> None:
            if machine.directories.named is not None:
                machine.problems.append("one directory: a process began another while it was away")
            machine.put_back(directory)

        return put_back

    def _check_that_no_process_holds(self, moved: int) -> None:
        """moved: which time it was; it may have been put back, and moved again just now."""
        is_away = self.machine.directories.named is None and moved == self._moved
        holder = self.machine.holder() if is_away else None
        if holder is not None and not self.machine.hosts[holder].is_paused:
            self.machine.problems.append(f"one directory: {holder} holds it, and it is not at its path")

    # -- in the end ----------------------------------------------------------------------------------------------------

    async def recover(self) -> None:
        """Wait until the last fault is over, all calls are answered, and nothing is kept by the dead."""
        machine = self.machine
        await asyncio.sleep(LONGEST + 2)
        hosts = machine.hosts
        under_way = self._under_way
        await self._until(lambda: all(hosts[name].is_dead for name in under_way.values()), "processes to begin and end")
        before = self.workload.counts.ok
        while len(machine.living) < 2:
            self.begin()
            await asyncio.sleep(0)
        await self._until(lambda: self.workload.counts.ok > before + 5, "calls to be answered")
        self.workload.stop()
        await self._until(lambda: not self.workload.living, "pending calls to end")
        await self._inherit()
        judge: Any = await machine.client("judge")
        try:
            await machine.run_on("judge", self.workload.say_last(judge))
            await machine.run_on("judge", self.workload.conclude(judge))
        except CopycatError as error:
            raise SimulationError(f"what there is cannot be read in the end: {error!r}") from error
        await self._until(self.workload.is_settled, "all events to be heard")
        if machine.has_keepers and self._able.isdisjoint(machine.living):
            await self._until(lambda: machine.holder() in machine.keepers, "a keeper to hold")
        self._check()

    async def _inherit(self) -> None:
        """A process that has a lock is killed, and the holder of the replica with it."""
        machine = self.machine
        holder = machine.holder() or machine.living[0]
        first = holder if holder in machine.living else machine.living[0]
        await machine.client("heir")
        await machine.run_on(first, self._lock(first))
        waiting = machine.run_on("heir", self._lock("heir"))
        await asyncio.sleep(POLL_SECONDS)
        died = machine.loop.now
        machine.kill(first, holder)
        await waiting
        if (waited := machine.loop.now - died) > BLINK_SECONDS:
            raise SimulationError(f"a will: what {first} had locked when it died was free only after {waited:.1f} s")

    async def _lock(self, name: str) -> int:
        return await (await self.machine.clients[name].create("inherited", DistributedLock)).lock()

    async def _until(self, condition: Callable[[], object], what: str) -> None:
        end = self.machine.loop.now + LIVENESS_SECONDS
        while not condition():
            self._check()
            if self.machine.loop.now >= end:
                raise SimulationError(f"waited {LIVENESS_SECONDS:g} s for {what}")
            await asyncio.sleep(POLL_SECONDS)


KILL = ALL_FAULTS["kill"]
PAUSE = ALL_FAULTS["pause"]

FAULTS: dict[str, Fault] = {
    "kill": KILL,
    "pause": PAUSE,
    "pause-owner": replace(
        PAUSE, draw=lambda chance: {"host": owner} if (owner := chance.ground.owner()) else None, shortest=6.5
    ),
    "close": replace(KILL, begin=Swarm.close, lasts=False),
    "cut-power": replace(
        ALL_FAULTS["cut-power"],
        draw=lambda chance: {"members": ()} if chance.ground.machine.faults["power lost"] < POWER_LOSSES_MAX else None,
    ),
    "fail-disk": Fault(
        draw=lambda chance: (
            {"seconds": chance.seconds(0.01, 1)}
            if chance.ground.machine.faults["disk failed"] < DISK_FAILURES_MAX
            else None
        ),
        begin=Swarm.fail_disk,
        lasts=False,
    ),
    "move-directory": Fault(draw=lambda _chance: {}, begin=Swarm.move_directory),
}
"""Of the faults that there are everywhere those that processes of one machine have, and a few of their own."""
OFTEN = (*FAULTS, *["kill"] * 5, "pause", "pause-owner", "close", "close")
"""They are drawn from these: some more often than others."""
