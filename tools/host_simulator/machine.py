"""Simulate, in virtual time, processes of one host that each call `copycat.open(…, shared=True)`.

The processes share one disk, local sockets, and file locks that are released when their owner dies. Any process can be
killed, paused or closed at any moment, and new processes can start.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any, TypeVar

from copycat.errors import ConfigurationError, CopycatError
from copycat.io.storage.storage import Storage
from copycat.io.transport.local import LocalTransport
from copycat.io.transport.transport import Accept, Connection, DialError, FrameHandler, Server, Transport
from copycat.raft.machine.executor import CommittedBlock, Ended, Outcome
from copycat.raft.protocol.entries import End
from copycat.raft.protocol.members import Member
from copycat.raft.server.driver import Driver, Observer
from copycat.raft.server.server import RaftServer
from copycat.resource.loading import machines_of
from copycat.shared.copycat import SharedCopycat
from copycat.shared.files import SameLoop, Surroundings
from copycat.shared.holder import Doors, MakeServer
from copycat.shared.keeping import Company, Keeper
from copycat.shipped import machines_for
from copycat.testing.simulator.cluster import SimulationError
from copycat.testing.simulator.disk import FaultyDisk, SimulatedWorker
from copycat.testing.simulator.loop import Host, Streams, VirtualLoop
from copycat.testing.simulator.network import LinkRule, SimulatedNetwork
from copycat.testing.simulator.node import DISK_SECONDS, SmallSegments
from copycat.util.address import Address
from tools.host_simulator.disk import DIRECTORY, Directories, Locks, ProcessDisk

T = TypeVar("T")

MEMBER = Member("node-1", "local", 2)
SOCKET = LinkRule(latency=(0.00001, 0.0002))
KEEPER_SECONDS = (0.1, 0.5)
"""The range of times that a keeper process takes to start."""
STAY_SECONDS, TRIAL_SECONDS = 0.2, 2.0
"""Timeouts for keeper processes. They are shorter than in production, so that a run starts many keepers."""
KEEPER_END_SECONDS = 15.0
"""The time within which a keeper process must exit after its last client. It exits at once unless its disk fails."""
END_SECONDS = (0.0, 0.02)
"""The range of delays until a dead process's locks are released. Its connections may be seen to close earlier."""


class Farewells(Observer):
    """A server observer that calls `on_unregistered(session)` for each session that was closed cleanly."""

    def __init__(self, on_farewell: Callable[[int], object]) -> None:
        self._on_farewell = on_farewell

    def applied(self, driver: Driver, block: CommittedBlock, outcomes: Sequence[Outcome]) -> None:
        for outcome in outcomes:
            if isinstance(outcome, Ended) and outcome.why is End.UNREGISTERED:
                self._on_farewell(outcome.session)


class PathTransport:
    """Simulates a Unix socket inside the shared directory, whose address changes when the directory is replaced."""

    def __init__(self, network: Transport, directories: Directories) -> None:
        self._network = network
        self._directories = directories
        self.statistics = network.statistics
        self.close = network.close

    def _found(self, address: Address) -> Address:
        if self._directories.named is None:
            raise DialError(address, "no such file", refused=True)
        return Address(f"{address.host}-{self._directories.named}", address.port)

    async def connect(
        self, address: Address, hello: bytes, handler: FrameHandler, *, timeout: float = 5.0
    ) -> Connection:
        """Connect to the socket in the directory that is currently at the shared path."""
        return await self._network.connect(self._found(address), hello, handler, timeout=timeout)

    async def listen(self, address: Address, accept: Accept, handler: FrameHandler) -> Server:
        """Listen on a socket in the directory that is currently at the shared path."""
        return await self._network.listen(self._found(address), accept, handler)


class SharedMachine:
    """A simulated host whose named processes each open the same shared directory. `client` starts a process.

    Args:
        resources: The user-defined resource classes that the processes allow.
        keepers: Whether a keeper process takes over the directory once several processes use it. In production, this
            happens if there are no user-defined classes.

    Attributes:
        problems: Descriptions of the invariant violations found so far.
    """

    def __init__(self, seed: int = 0, resources: Iterable[Any] = (), *, keepers: bool = False) -> None:
        loop = asyncio.get_running_loop()
        if not isinstance(loop, VirtualLoop):
            raise ConfigurationError("a simulated machine must run on a VirtualLoop")
        self.loop = loop
        self.streams = Streams(seed)
        self.disk = FaultyDisk()
        self.network = SimulatedNetwork(loop, self.streams["network"], rule=SOCKET)
        self.hosts: dict[str, Host] = {}
        self.clients: dict[str, SharedCopycat] = {}
        self.keepers: dict[str, Keeper] = {}
        self.problems: list[str] = []
        self.faults: Counter[str] = Counter()
        self.end_seconds = END_SECONDS
        self.rush = asyncio.Event()  # workloads expect this attribute, as on SimulatedCluster
        self.locks: Locks = {}
        self.directories = Directories()
        self._disks: dict[str, ProcessDisk] = {}
        self._resources = tuple(resources)
        self.has_keepers = keepers
        self._boots = 1
        self._workers: dict[str, list[SimulatedWorker]] = {}  # the disk workers of each process
        self._works: dict[str, dict[asyncio.Task[Any], None]] = {}  # the running tasks of each process
        self._closing: dict[str, None] = {}
        self._is_over = False
        loop.set_exception_handler(self._unhandled)

    def process(
        self, name: str, *, timeout: float | None = None, resources: Iterable[Any] | None = None, **options: Any
    ) -> SharedCopycat:
        """Create a process, and return its `SharedCopycat` without opening it. `options` are passed to that class."""
        allowed = self._resources if resources is None else tuple(resources)
        host, around, storage, make = self._begin(name, allowed)
        company = Company(self.start_keeper, stay=STAY_SECONDS, trial=TRIAL_SECONDS)
        is_usual = self.has_keepers and allowed == self._resources
        cc = host.call(
            lambda: SharedCopycat(
                storage,
                make,
                transport=LocalTransport(),
                timeout=timeout,
                surroundings=around,
                name=name,
                names=_names(allowed),
                company=company if is_usual else None,
                **options,
            )
        )
        self.clients[name] = cc
        return cc

    def _begin(self, name: str, allowed: tuple[Any, ...]) -> tuple[Host, Surroundings, Storage, MakeServer]:
        """Create a simulated process, and return its host, environment, storage and server factory."""
        host = self.hosts[name] = Host(self.loop, name)
        disk = self._disks[name] = ProcessDisk(self.disk, self.locks, name, self.problems, self.directories)
        chooser = self.streams[f"process {name}"]
        storage = SmallSegments(DIRECTORY, disk=disk, free_space_min=0)

        disk_chooser = self.streams[f"disk {name}"]

        def work(*_: Any) -> SimulatedWorker:
            worker = SimulatedWorker(host, self.disk, lambda: disk_chooser.uniform(*DISK_SECONDS), lambda: None)
            self._workers.setdefault(name, []).append(worker)
            return worker

        def make(doors: Doors, on_fatal: Callable[[BaseException], None]) -> RaftServer:
            return RaftServer(
                MEMBER,
                [MEMBER],
                machines=machines_for(allowed),
                storage=storage,
                transport=LocalTransport(),
                doors=doors,
                on_fatal=on_fatal,
                check_interval=0,
                clock=host.clock,
                random=disk_chooser,
                worker=work,
                observer=Farewells(self._ended),
            )

        surroundings = Surroundings(
            bury=bool,  # simulated processes have no children
            disk=disk,
            boot=f"boot-{self._boots}",
            socket=lambda _path: PathTransport(self.network.transport(host), self.directories),
            thread=SameLoop,
            random=chooser,
            clock=host.clock,
            nonces=chooser.randbytes,
        )
        return host, surroundings, storage, make

    async def start_keeper(self) -> None:
        """Start a keeper process after a random delay.

        The keeper only serves the directory. It can be killed, paused and closed like any other process.
        """
        begins = self.loop.now + self.streams["keepers"].uniform(*KEEPER_SECONDS)
        self.loop.call_at_true(begins, self._begin_keeper)

    def _begin_keeper(self) -> None:
        if self._is_over:
            return
        name = f"keeper-{len(self.keepers) + 1}"
        host, around, storage, make = self._begin(name, self._resources)
        keeper = self.keepers[name] = host.call(
            lambda: Keeper(storage, around, make, _names(self._resources), trial=TRIAL_SECONDS)
        )
        self.faults["keeper began"] += 1

        async def keep() -> None:
            try:
                await keeper.keep()
            finally:
                self.loop.call_at_true(self.loop.now, self.kill, name)

        self.run_on(name, keep())

    async def client(self, name: str, **options: Any) -> SharedCopycat:
        """Create a process, open its `SharedCopycat`, and return that handle."""
        cc = self.process(name, **options)
        return await self.run_on(name, cc.open())

    def run_on(self, name: str, work: Coroutine[Any, Any, T]) -> "asyncio.Task[T]":
        """Start a task in the process `name`, so that the task is paused and killed together with the process."""
        task = self.hosts[name].start(work, name=f"{name}-work")
        self._works.setdefault(name, {})[task] = None
        task.add_done_callback(lambda _task: self._works[name].pop(task))
        return task

    def _ended(self, session: int) -> None:
        """Record a problem if a session was closed while its process is alive and not closing.

        Only a session's own client may close it cleanly, or another process that knows that the client is dead.
        """
        for name in self.living:
            cc: Any = self.clients[name]
            if cc._session.session_id == session and not cc.is_closing:
                self.problems.append(f"a will: the session of live process {name} was closed at {self.loop.now:.3f} s")

    def _unhandled(self, _loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        if not self._is_over:
            self.problems.append(f"at {self.loop.now:.3f} s: {context.get('message')}: {context.get('exception')!r}")

    # -- process state -------------------------------------------------------------------------------------------------

    @property
    def now(self) -> float:
        """The seconds of virtual time since the simulation started, without any process's clock drift."""
        return self.loop.now

    def is_dead(self, name: str) -> bool:
        """Return whether the process `name` has exited or was killed."""
        return self.hosts[name].is_dead

    @property
    def living(self) -> list[str]:
        """The names of the processes that have been neither killed nor closed. Keeper processes are excluded."""
        return [name for name in self.clients if not self.hosts[name].is_dead and name not in self._closing]

    def holder(self) -> str | None:
        """Return the name of the process that runs the directory's replica.

        Return None during a takeover, or while no process needs the replica.
        """
        return next((name for name in self.hosts if self._holds(name)), None)

    def _holds(self, name: str) -> bool:
        return not self.hosts[name].is_dead and (self.clients.get(name) or self.keepers[name]).holds

    # -- faults --------------------------------------------------------------------------------------------------------

    def kill(self, *names: str) -> None:
        """Kill processes as `kill -9` does, while the host stays up. Their pending disk writes may be partly done."""
        for name in names:
            host = self.hosts[name]
            if not host.is_dead:
                self.faults["holder killed" if self._holds(name) else "client killed"] += 1
                host.kill()
                self.network.went_down(host, dark=False)
                for worker in self._workers.pop(name, ()):
                    worker.tear(self.streams["crash"])
                    self.disk.stop_after = None
                ends = self.loop.now + self.streams["ends"].uniform(*self.end_seconds)
                self.loop.call_at_true(ends, self._disks[name].end)

    def lose_power(self) -> None:
        """Simulate a power failure: all processes die, and the disk loses a random part of the unsynced data."""
        self.kill(*self.hosts)
        self.faults["power lost"] += 1
        for disk in self._disks.values():
            disk.end()
        self.disk.crash(self.streams["crash"])
        self._boots += 1

    def move_directory(self) -> str:
        """Move the shared directory away, as `mv` does, and return the name to pass to `restore_directory`."""
        self.faults["directory moved"] += 1
        moved, self.directories.named = self.directories.named, None
        if moved is None:
            raise SimulationError("there is no directory to move")
        return moved

    def put_back(self, moved: str) -> None:
        """Move a directory back to the shared path. Any directory that is now at that path is lost."""
        self.directories.named = moved

    def pause(self, name: str) -> None:
        """Pause a process until `resume` is called, as SIGSTOP does."""
        self.faults["holder paused" if self._holds(name) else "client paused"] += 1
        self.hosts[name].pause()

    def resume(self, name: str) -> None:
        """Undo one call of `pause`."""
        self.hosts[name].resume()

    async def close(self, name: str) -> None:
        """Shut a process down cleanly: cancel its tasks, close its `SharedCopycat`, and exit.

        A paused process shuts down only after it is resumed.
        """
        if name in self.keepers:
            self.faults["keeper told to end"] += 1
            self.hosts[name].call(self.keepers[name].end)
            return
        self.faults["holder closed" if self._holds(name) else "client closed"] += 1
        self._closing[name] = None
        await self.hosts[name].start(self._end_work(name), name=f"{name}-close")
        self.kill(name)

    async def _end_work(self, name: str) -> None:
        works = list(self._works.get(name, ()))
        for work in works:
            work.cancel()
        if works:
            await asyncio.wait(works)
        await self.clients[name].close()

    async def _see_keepers_off(self) -> None:
        """Wait for the keeper processes to exit, which they must do once no process uses the directory."""
        for name in self.keepers:
            while self.hosts[name].is_paused:
                self.resume(name)
        until = self.loop.now + KEEPER_END_SECONDS
        while staying := [name for name in self.keepers if not self.hosts[name].is_dead]:
            if self.loop.now > until:
                self.problems.append(f"a keeper stays although no process uses the directory: {', '.join(staying)}")
                return
            await asyncio.sleep(0.01)

    async def end(self) -> None:
        """Close all live processes, and clean up the tasks of the dead processes."""
        if not self.loop.has_failed:
            for name in self.living:
                while self.hosts[name].is_paused:
                    self.resume(name)
                try:
                    await self.close(name)
                except CopycatError as error:
                    self.problems.append(f"{name} could not be closed: {error!r}")
            await self._see_keepers_off()
        self._is_over = True
        for host in self.hosts.values():
            await host.bury()


def _names(resources: Iterable[Any]) -> list[str]:
    return [machine.type_name for machine in machines_of(resources)]


def simulate_machine(
    scenario: Callable[[SharedMachine], Coroutine[Any, Any, T]],
    *,
    seed: int = 0,
    resources: Iterable[Any] = (),
    keepers: bool = False,
) -> T:
    """Run `scenario` on a new simulated host in virtual time, and return its result.

    Exceptions from the scenario propagate.

    Raises:
        SimulationError: If an invariant was violated.
    """

    async def main() -> T:
        machine = SharedMachine(seed, resources, keepers=keepers)
        try:
            result = await scenario(machine)
        finally:
            await machine.end()
        if machine.problems:
            raise SimulationError(f"seed {seed}: {'; '.join(machine.problems)}")
        return result

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(main())
