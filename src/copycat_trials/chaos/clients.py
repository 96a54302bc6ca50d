"""One client process of a chaos run, which runs the standard workload on real servers and records a history.

    python -m copycat_trials.chaos.clients JOB

When the process reads STOP_COMMAND on stdin, it stops sending requests, prints STOPPED_REPLY, and only listens. It
exits when it has received the final ledger entry and the final topic message, or when stdin is closed.

All client processes use the same resources, and switch to new keys and resources in each time period, called an era.
They also read a ledger's length from each server individually, at SERIALIZABLE consistency.
"""

import asyncio
import json
import logging
import sys
from dataclasses import asdict, dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from copycat.errors import CopycatError
from copycat.handle import Copycat
from copycat.raft.client.client import RaftClient
from copycat.raft.protocol.members import parse_members
from copycat.resource import ConsistencyLevel
from copycat.testing.recorder import Recorder
from copycat.testing.simulator.loop import RandomStreams
from copycat.util.clock import SystemClock
from copycat.util.loop_thread import new_event_loop
from copycat.util.tasks import TaskOwner
from copycat_trials.workload.ledger import Ledger
from copycat_trials.workload.reads import record_read
from copycat_trials.workload.work import CALL_TIMEOUT_SECONDS, WorkloadContext
from copycat_trials.workload.workload import WorkloadRunner

if TYPE_CHECKING:
    from copycat.util.typedefs import CoroutineOf

CHAOS_WORKLOADS = ("map", "value", "lock", "ledger", "topic", "reads")
STOP_COMMAND = "rest"
STOPPED_REPLY = "resting"

PROCESS_NUMBER_STEP = 1000  # between the history process numbers of one client process
LOCK_CHECK_INTERVAL_SECONDS = 0.05  # short, because clients soon switch to a new lock
POLL_SECONDS = 0.05

READ_CLIENTS_PER_SERVER = 3  # clients that only send SERIALIZABLE reads to one server
READ_INTERVAL_SECONDS = 2.0  # the mean interval between one reader's requests
READER_SESSION_TIMEOUT_SECONDS = 30.0
"""The session timeout of the clients that read from a single server.

These clients try to catch a server that sends a stale response right after a pause, so their connections must survive
the pause. A client drops its connection if a request or keep-alive is unanswered for a second. A long timeout makes
keep-alives rare, so a keep-alive is less likely to fall within the pause.
"""

R = TypeVar("R")


@dataclass(frozen=True, slots=True, kw_only=True)
class ChaosClientJob:
    """The arguments of a client process.

    Attributes:
        members: The server addresses that this process connects to.
        slot: The index of this client, from 0. A replacement process gets the same slot.
        start_number: How many client processes were started earlier, in all slots. The process numbers in its history
            are `start_number`, `start_number + 1000`, and so on.
        file: The path of its history file.
        run_started_at: The start of the run, in seconds on the monotonic clock.
        era: How long the same keys and resources are used, in seconds.
        pace: The mean interval between two calls of each workload, in seconds.
        session: The session timeout, in seconds.
    """

    members: str
    slot: int
    start_number: int
    seed: int
    file: str
    run_started_at: float
    era: float
    pace: float
    session: float

    def to_json(self) -> str:
        """Encode the job as a single command-line argument."""
        return json.dumps(asdict(self))


def create_client(members: str, **options: Any) -> Copycat:
    """Create a client that connects only to the addresses in `members`.

    Discovery is disabled, because the servers' real addresses would bypass the fault-injecting proxies.
    """
    return Copycat(RaftClient(parse_members(members), discover=False, **options), timeout=CALL_TIMEOUT_SECONDS)


class ProcessEnvironment:
    """The environment in which a workload runs inside a real process: its clock, clients and tasks.

    All processes of a run read the same clock, so their `now` values are comparable.
    """

    def __init__(self, job: ChaosClientJob) -> None:
        self.streams = RandomStreams(job.seed)
        self.problems: list[str] = []
        self.rush = asyncio.Event()
        self._job = job
        self._clock = SystemClock()
        self._clients: list[Copycat] = []
        self._tasks = TaskOwner("client", on_failure=lambda error: self.problems.append(repr(error)))

    @property
    def now(self) -> float:
        """The time since the run started, in seconds."""
        return self._clock.monotonic() - self._job.run_started_at

    async def client(self, name: str, *, members: str | None = None, **options: Any) -> Copycat:
        """Open a client of the servers in `members`, by default of all servers."""
        client = create_client(self._job.members if members is None else members, name=name, **options)
        self._clients.append(client)
        return await client.open()

    def run_on(self, name: str, work: "CoroutineOf[R]") -> "asyncio.Task[R]":
        """Start a background task in this process."""
        return self._tasks.start(work, name=name)

    def is_dead(self, _name: str) -> bool:
        """Return False, because all clients live in the calling process."""
        return False

    async def close(self) -> None:
        """Cancel the tasks, and close the clients."""
        self._tasks.announce_shutdown()
        await self._tasks.close()
        await asyncio.gather(*(client.close() for client in self._clients), return_exceptions=True)


def create_workload_context(
    job: ChaosClientJob, environment: ProcessEnvironment, recorder: Recorder
) -> WorkloadContext:
    """Create the WorkloadContext for a client process, with the timing settings of `job`."""
    return WorkloadContext(
        environment, recorder, pace=job.pace, lock_check_interval_max=LOCK_CHECK_INTERVAL_SECONDS, era=job.era
    )


class ClientWorker:
    """Runs the workloads of one client process."""

    def __init__(self, job: ChaosClientJob, recorder: Recorder) -> None:
        self._job = job
        self._environment = ProcessEnvironment(job)
        self._workload = WorkloadRunner(create_workload_context(job, self._environment, recorder), CHAOS_WORKLOADS)

    async def run(self) -> None:
        """Run the workloads until they are stopped, then wait until all events have been received.

        Raises:
            CopycatError: If a workload reported a problem.
        """
        name = f"{self._job.slot}.{self._job.start_number}"
        try:
            await self._workload.start_client(name, session_timeout=self._job.session)
            for number, server in enumerate(self._job.members.split(",") * READ_CLIENTS_PER_SERVER):
                self._environment.run_on(name, self._read_from_server_repeatedly(server, f"{name}/{number}"))
            while self._workload.active_clients or not self._workload.context.is_stopped:
                await self._check_problems_then_sleep()
            print(STOPPED_REPLY, flush=True)  # noqa: T201 – to the process that started this one
            while not self._workload.have_all_events_arrived():
                await self._check_problems_then_sleep()
        finally:
            await self._environment.close()

    async def _check_problems_then_sleep(self) -> None:
        if self._environment.problems:
            raise CopycatError("; ".join(self._environment.problems))
        await asyncio.sleep(POLL_SECONDS)

    async def _read_from_server_repeatedly(self, server: str, name: str) -> None:
        """Repeatedly read the ledger's length from one server, through a dedicated client."""
        work = self._workload.workloads["reads"]
        rng = self._environment.streams[name]
        reach = partial(self._environment.client, name, members=server, session_timeout=READER_SESSION_TIMEOUT_SECONDS)
        client = await work.retry_until_success(reach)
        ledger: Ledger = await work.create(client, work.path, Ledger)
        share = self._workload.context.mean_call_interval / READ_INTERVAL_SECONDS
        await work.repeat(rng, lambda _: record_read(work, name, ledger, ConsistencyLevel.SERIALIZABLE), share=share)

    def stop_requests(self) -> None:
        """Stop sending new requests."""
        self._workload.stop()


async def run_job(job: ChaosClientJob) -> None:
    """Run a client job until it finishes or stdin is closed."""
    loop = asyncio.get_running_loop()
    orders = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(orders), sys.stdin)
    with Recorder(job.file, first=job.start_number, step=PROCESS_NUMBER_STEP, slot=job.slot) as recorder:
        worker = ClientWorker(job, recorder)
        async with asyncio.TaskGroup() as tasks:
            working = tasks.create_task(worker.run(), name="worker")
            obeying = tasks.create_task(_read_commands(orders, worker), name="orders")
            await asyncio.wait((working, obeying), return_when=asyncio.FIRST_COMPLETED)
            for task in (working, obeying):
                task.cancel()


async def _read_commands(orders: asyncio.StreamReader, worker: ClientWorker) -> None:
    """Handle commands from the parent process until stdin is closed."""
    while order := await orders.readline():
        if order.decode().strip() == STOP_COMMAND:
            worker.stop_requests()


def main() -> int:
    """Run the client job that is given on the command line."""
    logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(run_job(ChaosClientJob(**json.loads(sys.argv[1]))))
    return 0


if __name__ == "__main__":
    sys.exit(main())
