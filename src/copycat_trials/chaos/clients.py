"""One client process of a chaos run: the usual workload on real servers, and the history that it writes of it.

    python -m copycat_trials.chaos.clients JOB

Its stdin says when to stop. REST ends the calls; the process then prints RESTING and only listens. It ends when it has
heard everything before the last entry of the ledger and the last message of the topic, or when its stdin ends. All
processes use the same resources, with new keys and resources in each era. Besides, they ask each server by itself how
long a ledger is, at SERIALIZABLE.
"""

import asyncio
import json
import logging
import sys
from collections.abc import Coroutine
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, TypeVar

from copycat.errors import CopycatError
from copycat.handle import Copycat
from copycat.raft.client.client import RaftClient
from copycat.raft.protocol.members import parse_members
from copycat.resource import ConsistencyLevel
from copycat.testing.recorder import Recorder
from copycat.testing.simulator.loop import Streams
from copycat.util.clock import SystemClock
from copycat.util.loop_thread import new_event_loop
from copycat.util.tasks import TaskOwner
from copycat_trials.workload.ledger import Ledger
from copycat_trials.workload.reads import look_at
from copycat_trials.workload.work import CALL_SECONDS, Site
from copycat_trials.workload.workload import Workload

WORKS = ("map", "value", "lock", "ledger", "topic", "reads")
REST = "rest"
RESTING = "resting"

NUMBERS_STEP = 1000  # between the process numbers that one client process uses
STAY_SECONDS = 0.05  # between two uses of a lock: eras are short
POLL_SECONDS = 0.05

LOOKERS = 3  # clients of each server that ask nothing else
LOOK_SECONDS = 2.0  # between two of a looker's questions, on average
LOOK_SESSION_SECONDS = 30.0
"""A client that is owed an answer for a second turns away, and never hears what a server that stood still says when it
goes on. So lookers ask seldom, and have sessions that seldom need a word."""

R = TypeVar("R")


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """The arguments of a client process.

    Attributes:
        members: the servers' addresses, as this process reaches them.
        slot: which of the clients it is, from 0 on.
        life: how many client processes there were before it, in all slots; its process numbers are life, life + 1000 ….
        file: where its history goes.
        began: when the run began, in seconds of the monotonic clock.
        era: seconds.
        pace: seconds between two calls of each kind, on average.
        session: its timeout, in seconds.
    """

    members: str
    slot: int
    life: int
    seed: int
    file: str
    began: float
    era: float
    pace: float
    session: float

    def as_text(self) -> str:
        """The job as one argument."""
        return json.dumps(asdict(self))


def client_of(members: str, **options: Any) -> Copycat:
    """A client that keeps to these addresses: what servers say of one another leads around the proxies."""
    return Copycat(RaftClient(parse_members(members), discover=False, **options), timeout=CALL_SECONDS)


class ProcessGround:
    """The ground of a real process. Its `now` is that of all processes of the run, for they read one clock."""

    def __init__(self, job: Job) -> None:
        self.streams = Streams(job.seed)
        self.problems: list[str] = []
        self.rush = asyncio.Event()
        self._job = job
        self._clock = SystemClock()
        self._clients: list[Copycat] = []
        self._tasks = TaskOwner("client", on_failure=lambda error: self.problems.append(repr(error)))

    @property
    def now(self) -> float:
        """Seconds since the run began."""
        return self._clock.monotonic() - self._job.began

    async def client(self, name: str, *, members: str | None = None, **options: Any) -> Copycat:
        """Begin a client of these servers, or of all."""
        client = client_of(self._job.members if members is None else members, name=name, **options)
        self._clients.append(client)
        return await client.open()

    def run_on(self, name: str, work: Coroutine[Any, Any, R]) -> "asyncio.Task[R]":
        """Begin a task."""
        return self._tasks.start(work, name=name)

    def is_dead(self, _name: str) -> bool:
        """False: this process asks."""
        return False

    async def close(self) -> None:
        """End tasks and clients."""
        self._tasks.expect_the_end()
        await self._tasks.close()
        await asyncio.gather(*(client.close() for client in self._clients), return_exceptions=True)


def site_of(job: Job, ground: ProcessGround, recorder: Recorder) -> Site:
    """The place where all processes of a run work."""
    return Site(ground, recorder, pace=job.pace, stay=STAY_SECONDS, era=job.era)


class Worker:
    """Does the job."""

    def __init__(self, job: Job, recorder: Recorder) -> None:
        self._job = job
        self._ground = ProcessGround(job)
        self._workload = Workload(site_of(job, self._ground, recorder), WORKS)

    async def run(self) -> None:
        """Work until told to rest, and listen to the end. Raises what should not have happened."""
        name = f"{self._job.slot}.{self._job.life}"
        try:
            await self._workload.begin(name, session_timeout=self._job.session)
            for number, server in enumerate(self._job.members.split(",") * LOOKERS):
                self._ground.run_on(name, self._look(server, f"{name}/{number}"))
            while self._workload.living or not self._workload.site.is_over:
                await self._pause()
            print(RESTING, flush=True)  # noqa: T201 – to the process that started this one
            while not self._workload.is_settled():
                await self._pause()
        finally:
            await self._ground.close()

    async def _pause(self) -> None:
        if self._ground.problems:
            raise CopycatError("; ".join(self._ground.problems))
        await asyncio.sleep(POLL_SECONDS)

    async def _look(self, server: str, name: str) -> None:
        """Ask one server again and again how long the ledger is, by a client of its own."""
        work = self._workload.works["reads"]
        chooser = self._ground.streams[name]
        reach = partial(self._ground.client, name, members=server, session_timeout=LOOK_SESSION_SECONDS)
        client = await work.insist(reach)
        ledger: Ledger = await work.create(client, work.path, Ledger)
        share = self._workload.site.pace / LOOK_SECONDS
        await work.repeat(chooser, lambda _: look_at(work, name, ledger, ConsistencyLevel.SERIALIZABLE), share=share)

    def rest(self) -> None:
        """Begin nothing more."""
        self._workload.stop()


async def work(job: Job) -> None:
    """Do a job, as stdin says."""
    loop = asyncio.get_running_loop()
    orders = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(orders), sys.stdin)
    with Recorder(job.file, first=job.life, step=NUMBERS_STEP, slot=job.slot) as recorder:
        worker = Worker(job, recorder)
        async with asyncio.TaskGroup() as tasks:
            working = tasks.create_task(worker.run(), name="worker")
            obeying = tasks.create_task(_obey(orders, worker), name="orders")
            await asyncio.wait((working, obeying), return_when=asyncio.FIRST_COMPLETED)
            for task in (working, obeying):
                task.cancel()


async def _obey(orders: asyncio.StreamReader, worker: Worker) -> None:
    """Obey until there are no more orders."""
    while order := await orders.readline():
        if order.decode().strip() == REST:
            worker.rest()


def main() -> int:
    """The whole process."""
    logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(work(Job(**json.loads(sys.argv[1]))))
    return 0


if __name__ == "__main__":
    sys.exit(main())
