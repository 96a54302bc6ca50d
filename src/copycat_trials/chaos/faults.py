"""The faults of a chaos run, which are injected into real processes and into a proxy on each link.

Most faults are shared with the simulator, and a few exist only for real connections and processes. The same seed draws
the same faults at the same times, but their victims depend on which member is the leader.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING, Final, Protocol, TypeVarTuple

from copycat.testing.recorder import Recorder
from copycat.util.system.commands import HAS_PRLIMIT
from copycat.util.tasks import TaskOwner
from copycat_trials.chaos.proxy import Direction, Link
from copycat_trials.chaos.servers import ChaosServers, TracingError, client_name, strace_unavailable_reason
from copycat_trials.faults import FAULTS, draw_link
from copycat_trials.nemesis import Action, Arguments, EndFaultCallback, Fault, FaultArgumentPicker, Nemesis

if TYPE_CHECKING:
    from copycat.util.typedefs import CoroutineOf

Ts = TypeVarTuple("Ts")

FAULT_INTERVAL_SECONDS = 2.0  # the mean interval between the starts of two faults
LEADER_PAUSE_SECONDS_MIN = 3.0  # long enough for a new leader's writes to exceed the staleness bound of reads
FAULT_SECONDS_MAX = 6.0  # longer than the clients' session timeout
EXITED_SERVER_POLL_SECONDS = 0.1
DISK_FAULT_EXIT_WAIT_SECONDS = 0.3  # time for a member to exit after its disk has failed

LinkDirection = tuple[Link, Direction]


class ClientControl(Protocol):
    """The operations on client processes that faults need."""

    count: int

    def kill(self, slot: int) -> None: ...
    async def restart(self, slot: int) -> None: ...
    def pause(self, slot: int) -> None: ...
    def resume(self, slot: int) -> None: ...


class ProcessFaultTarget:
    """The FaultTarget for real server and client processes.

    Steps that take time run as background tasks, one at a time and in order.

    Args:
        leader: A function that returns the last known leader, or None.

    Attributes:
        fault_counts: How often each fault was injected, by "CATEGORY: VARIANT".
        failed_injections: The faults that turned out to be impossible to inject, with the reason.
    """

    def __init__(
        self, servers: ChaosServers, clients: ClientControl, recorder: Recorder, leader: Callable[[], str | None]
    ) -> None:
        self.fault_counts: Counter[str] = Counter()
        self.failed_injections: dict[str, str] = {}
        self._recorder = recorder
        self._servers = servers
        self._clients = clients
        self._get_known_leader = leader
        self._loop = asyncio.get_running_loop()
        self._started_at = 0.0
        self._failures: list[BaseException] = []
        self._tasks = TaskOwner("faults", on_failure=self._failures.append)
        self._serial_lock = asyncio.Lock()

    async def inject_faults(
        self, seed: int, seconds: float, categories: Iterable[str], excluded: Iterable[str] = ()
    ) -> None:
        """Inject and record faults of the categories `categories` for `seconds`. Call `heal` afterwards.

        Args:
            excluded: The faults to skip, as returned by `find_unsupported_faults`.
        """
        faults = {f"{kind}: {what}": fault for kind, each in FAULTS_BY_CATEGORY.items() for what, fault in each.items()}
        nemesis = Nemesis(self, faults, lambda action, has_begun: self.run_serially(record_fault(action, has_begun)))

        async def record_fault(action: Action, has_begun: bool) -> None:
            if action.fault not in self.failed_injections:
                kind, _, what = action.fault.partition(": ")
                self.fault_counts[action.fault] += has_begun
                facts = {"kind": kind, "what": what, "whom": [name for _, name in action.hosts()]}
                state = "begins" if has_begun else "ends"
                number = nemesis.actions.index(action)
                self._recorder.fault(kind, {**facts, "number": number, "state": state})

        self._started_at, rng = self._loop.time(), Random(f"{seed}/faults")
        names = cycle_fault_names(rng, categories, excluded)
        nemesis.start_random(
            rng, names, pause=FAULT_INTERVAL_SECONDS, length=FAULT_SECONDS_MAX, first=1.0, before=seconds - 0.5
        )
        while self.now < seconds:
            await asyncio.sleep(min(seconds - self.now, EXITED_SERVER_POLL_SECONDS))
            self._reap_exited_servers()
            if self._failures:
                raise self._failures[0]
        nemesis.stop()

    async def heal(self) -> None:
        """Remove all link, disk and clock faults, and resume or restart all servers."""
        await self.run_serially(self._heal())
        self._recorder.fault("heal")

    async def _heal(self) -> None:
        servers = self._servers
        for link in servers.links.values():
            link.heal()
        for name in servers.members:
            servers.untrace(name)
            servers.limit_file_size(name, None)
            servers.shift_clock(name, 0)
            servers.resume(name)
        await asyncio.sleep(DISK_FAULT_EXIT_WAIT_SECONDS)
        self._reap_exited_servers()
        servers.disk_fault_counts.clear()
        await servers.bring_up(servers.members)

    def _reap_exited_servers(self) -> None:
        """Record the servers that have exited by themselves in the history."""
        for name in self._servers.reap_exited():
            self._recorder.fault("ended", name)

    @property
    def now(self) -> float:
        """The time since fault injection started, in seconds."""
        return self._loop.time() - self._started_at

    def call_at(self, at: float, call: Callable[[*Ts], object], *arguments: *Ts) -> None:
        """Schedule `call` for the time `at`, in seconds since fault injection started."""
        self._loop.call_at(self._started_at + at, call, *arguments)

    def run_serially(self, work: "CoroutineOf[None]") -> "asyncio.Task[None]":
        """Start a task that runs `work` after all previously submitted work has finished."""

        async def run_locked() -> None:
            async with self._serial_lock:
                await work

        return self._tasks.start(run_locked(), name="fault")

    def leader(self) -> str:
        """Return the name of the leader, or of the first member if no leader is known."""
        return self._get_known_leader() or self.there()[0]

    def there(self) -> list[str]:
        """Return the names of all members."""
        return list(self._servers.members)

    def living_clients(self) -> list[str]:
        """Return the names of all clients. Killed clients are included, because they are replaced."""
        return [client_name(slot) for slot in range(self._clients.count)]

    def knows(self, name: str) -> bool:
        """Return whether there is a member or client with this name."""
        return name in self.there() or name in self.living_clients()

    # -- processes ---------------------------------------------------------------------------------------------------

    def crash(self, *names: str, power: bool = False) -> None:
        """Send SIGKILL to the named servers and clients. `power` is ignored."""
        self._servers.take_down(name for name in names if name in self._servers.members)
        for slot in self._client_slots(names):
            self._clients.kill(slot)

    def revive(self, *names: str) -> None:
        """Restart the named servers and clients if they are down."""
        self.run_serially(self._revive(names))

    async def _revive(self, names: Sequence[str]) -> None:
        await self._servers.bring_up(name for name in names if name in self._servers.members)
        for slot in self._client_slots(names):
            await self._clients.restart(slot)

    def pause(self, name: str) -> EndFaultCallback:
        """Send SIGSTOP to the named process, and return a function that resumes it."""
        for slot in self._client_slots([name]):
            self._clients.pause(slot)
            return lambda: self._clients.resume(slot)
        self._servers.pause(name)
        return lambda: self._servers.resume(name)

    def pause_while_busy(self, host: str) -> EndFaultCallback:
        """Send SIGSTOP to a server as soon as it is busy, and return a function that resumes it."""

        async def pause() -> None:
            await self._servers.wait_until_busy(host)
            self._servers.pause(host)

        self.run_serially(pause())
        return lambda: self._servers.resume(host)

    def _client_slots(self, names: Iterable[str]) -> list[int]:
        clients = self.living_clients()
        return [clients.index(name) for name in names if name in clients]

    # -- links -------------------------------------------------------------------------------------------------------

    def link_directions(self, some: Iterable[str], others: Iterable[str]) -> Iterator[LinkDirection]:
        """Yield a (proxy, direction) pair for each path by which data flows from hosts in `some` to hosts in `others`.

        This includes the return direction of connections that the hosts in `others` opened.
        """
        some = list(some)
        others = list(others)
        yield from ((link, Direction.FORWARD) for link in self._servers.links_between(some, others))
        yield from ((link, Direction.BACKWARD) for link in self._servers.links_between(others, some))

    def partition(self, side: Sequence[str], other: Sequence[str], *, one_way: bool = False) -> EndFaultCallback:
        """Block traffic from `side` to `other`, and back unless `one_way`. Return a function that unblocks it."""
        held = [*self.link_directions(side, other), *(() if one_way else self.link_directions(other, side))]
        for link, direction in held:
            link.hold(direction)

        def end() -> None:
            for link, direction in held:
                link.release(direction)

        return end

    def isolate(self, name: str) -> EndFaultCallback:
        """Partition one host from all other hosts, and return a function that heals the partition."""
        return self.partition([name], [other for other in (*self.there(), *self.living_clients()) if other != name])

    def slow_link(self, source: str, target: str, latency: float, rate: float) -> EndFaultCallback:
        """Slow down the traffic between two hosts, and return a function that restores it.

        Args:
            latency: The added delay, in seconds.
            rate: The bandwidth, in bytes per second. 0 means no limit.
        """
        links = [link for link, _ in self.link_directions([source], [target])]
        for link in links:
            link.delay = latency
            link.bytes_per_second = rate or None

        def end() -> None:
            for link in links:
                link.delay = 0.0
                link.bytes_per_second = None

        return end

    # -- disks and clocks --------------------------------------------------------------------------------------------

    def slow_disk(self, name: str, seconds: float) -> EndFaultCallback:
        """Delay each of a server's syncs by `seconds`, and return a function that removes the delay."""
        return self._inject_syscall_fault(name, "slow sync", f"fdatasync:delay_enter={int(seconds * 1e6)}")

    def fail_disk(self, name: str) -> EndFaultCallback:
        """Make a server's next sync fail, and return a function that repairs the disk and restarts the server."""
        return self._inject_syscall_fault(name, "sync error", "fdatasync:error=EIO:when=1")

    def fill_disk(self, name: str, free: float) -> EndFaultCallback:
        """Limit a server's files to `free` bytes each, and return a function that removes the limit."""
        self._servers.limit_file_size(name, int(free))
        self._servers.allow_exit_from_disk_fault(name)
        return lambda: self.run_serially(self._repair_disk(name))

    def _inject_syscall_fault(self, name: str, what: str, injection: str) -> EndFaultCallback:
        async def trace() -> None:
            try:
                await self._servers.trace(name, injection)
            except TracingError as error:
                self.failed_injections[f"disk: {what}"] = str(error)

        self._servers.allow_exit_from_disk_fault(name)
        self.run_serially(trace())
        return lambda: self.run_serially(self._repair_disk(name))

    async def _repair_disk(self, name: str) -> None:
        self._servers.untrace(name)
        self._servers.limit_file_size(name, None)
        await asyncio.sleep(DISK_FAULT_EXIT_WAIT_SECONDS)
        self._reap_exited_servers()
        self._servers.allow_exit_from_disk_fault(name, is_over=True)
        await self._servers.bring_up([name])

    def skew(self, name: str, *, jump: float) -> None:
        """Offset a server's wall clock by `jump` seconds."""
        self._servers.shift_clock(name, round(jump))


# -- the table of faults -----------------------------------------------------------------------------------------------


def _draw_leader(picker: FaultArgumentPicker[ProcessFaultTarget]) -> Arguments:
    return {"host": picker.cluster.leader()}


def _draw_leader_isolation_from_members(picker: FaultArgumentPicker[ProcessFaultTarget]) -> Arguments:
    """Draw a partition that separates the leader from the other members, but not from the clients.

    This exposes a leader that acknowledges writes without a quorum, because such writes would be lost.
    """
    leader = picker.cluster.leader()
    return {"side": (leader,), "other": tuple(name for name in picker.cluster.there() if name != leader)}


def _make_one_shot_link_fault(damage_link: Callable[[Link, Direction], object]) -> Fault:
    """Create a fault that applies `damage_link` once to the traffic from one random host to another."""

    def begin(ground: ProcessFaultTarget, source: str, target: str) -> None:
        for lane in ground.link_directions([source], [target]):
            damage_link(*lane)

    return Fault(draw=draw_link, begin=begin, has_duration=False)


KILL = FAULTS["kill"]
PARTITION = FAULTS["partition"]

FAULTS_BY_CATEGORY: Final[Mapping[str, Mapping[str, Fault]]] = {
    "kill": {
        "one": replace(KILL, draw=lambda picker: {"members": (picker.member(),)}),
        "leader": replace(KILL, draw=lambda picker: {"members": (picker.cluster.leader(),)}),
        "all": replace(KILL, draw=lambda picker: {"members": tuple(picker.cluster.there())}),
    },
    "pause": {
        "one": FAULTS["pause"],
        "leader at work": Fault(
            draw=_draw_leader, begin=ProcessFaultTarget.pause_while_busy, duration_min=LEADER_PAUSE_SECONDS_MIN
        ),
    },
    "partition": {
        "leader": replace(FAULTS["isolate"], draw=_draw_leader),
        "leader with clients": replace(PARTITION, draw=_draw_leader_isolation_from_members),
        "halves": PARTITION,
        "one way": FAULTS["one-way-partition"],
        "bridge": FAULTS["bridge"],
    },
    "network": {
        "slow": FAULTS["slow-link"],
        "stall": Fault(
            draw=draw_link, begin=lambda cluster, source, target: cluster.partition([source], [target], one_way=True)
        ),
        "cut": _make_one_shot_link_fault(Link.cut),
        "drop": _make_one_shot_link_fault(lambda link, _: link.reset_connections()),
        "forget": _make_one_shot_link_fault(lambda link, _: link.make_half_open()),
        "corrupt": _make_one_shot_link_fault(Link.corrupt),
    },
    "disk": {"full": FAULTS["fill-disk"], "sync error": FAULTS["fail-disk"], "slow sync": FAULTS["slow-disk"]},
    "clock": {"jump": FAULTS["jump-clock"]},
    "client": {
        "kill": replace(KILL, draw=lambda picker: {"members": (name,)} if (name := picker.client()) else None),
        "pause": FAULTS["pause-client"],
    },
}
"""The faults of a chaos run, by category and variant."""


def find_unsupported_faults(kinds: Sequence[str], why_no_clock: str | None = None) -> dict[str, str]:
    """Return the fault categories and variants among `kinds` that this machine cannot inject, with the reasons.

    Args:
        why_no_clock: The reason why wall clocks cannot be shifted, or None if they can.
    """
    found = {}
    if "clock" in kinds and why_no_clock is not None:
        found["clock"] = why_no_clock
    if "disk" in kinds:
        if not HAS_PRLIMIT:
            found["disk: full"] = "this system has no prlimit, which is needed to limit the size of files"
        no_strace = strace_unavailable_reason()
        if no_strace is not None:
            found["disk: sync error"] = found["disk: slow sync"] = no_strace
        if "disk: full" in found and no_strace is not None:
            found["disk"] = "no disk fault can be injected on this machine"
    return found


def cycle_fault_names(rng: Random, kinds: Iterable[str], excluded: Iterable[str] = ()) -> Iterator[str]:
    """Yield fault names of the form "CATEGORY: VARIANT" forever, in shuffled rounds.

    Every category occurs once before any category repeats, and likewise for the variants of a category.

    Args:
        excluded: The faults to skip, as returned by `find_unsupported_faults`.
    """
    possible = [kind for kind in kinds if kind not in excluded]
    left: dict[str, list[str]] = {kind: [] for kind in possible}
    while possible:
        for kind in rng.sample(possible, len(possible)):
            if not left[kind]:
                names = [name for what in FAULTS_BY_CATEGORY[kind] if (name := f"{kind}: {what}") not in excluded]
                left[kind] = rng.sample(names, len(names))
            yield left[kind].pop()
