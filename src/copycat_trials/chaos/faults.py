"""The faults of a chaos run, and the ground on which they happen: real processes, and a proxy on each link.

They are those of simulated clusters, and a few that only real connections and processes have. The same seed draws the
same kinds at the same times, and hits the members that lead then.
"""

import asyncio
import resource
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from random import Random
from typing import Any, Final, Protocol

from copycat.testing.recorder import Recorder
from copycat.util.tasks import TaskOwner
from copycat_trials.chaos.proxy import Direction, Link
from copycat_trials.chaos.servers import ChaosServers, TracingError, client_name, why_no_strace
from copycat_trials.faults import FAULTS, draw_link
from copycat_trials.nemesis import Action, Arguments, Chance, End, Fault, Nemesis

PAUSE_SECONDS = 2.0  # between the beginnings of two faults, on average
LONG = 3.0  # enough for another leader, and for what it writes to be older than any answer may be
LONGEST = 6.0  # of a fault, in seconds; longer than the sessions of clients
BURY_SECONDS = 0.1  # between two looks for members that have ended
END_SECONDS = 0.3  # for a member whose disk has just failed to end

Lane = tuple[Link, Direction]


class Clients(Protocol):
    """The part of client processes that faults need."""

    count: int

    def kill(self, slot: int) -> None: ...
    async def restart(self, slot: int) -> None: ...
    def pause(self, slot: int) -> None: ...
    def resume(self, slot: int) -> None: ...


class Processes:
    """Servers and clients, as the ground of faults, which `suffer` brings about. What takes time is done by a task, one
    thing after another.

    Args:
        leader: who leads, as far as that is known. `done`: how many faults there were, as "KIND: WHAT". `undone`: those
            that could not be done after all, with the reason.
    """

    def __init__(
        self, servers: ChaosServers, clients: Clients, recorder: Recorder, leader: Callable[[], str | None]
    ) -> None:
        self.done: Counter[str] = Counter()
        self.undone: dict[str, str] = {}
        self._recorder = recorder
        self._servers = servers
        self._clients = clients
        self._leader = leader
        self._loop = asyncio.get_running_loop()
        self._began = 0.0
        self._failures: list[BaseException] = []
        self._tasks = TaskOwner("faults", on_failure=self._failures.append)
        self._turn = asyncio.Lock()

    async def suffer(self, seed: int, seconds: float, kinds: Iterable[str], without: Iterable[str] = ()) -> None:
        """Bring about faults of these kinds for so long; what was done is in the recorder. Then call `heal`.

        Args:
            without: what `impossible` found.
        """
        faults = {f"{kind}: {what}": fault for kind, each in KINDS.items() for what, fault in each.items()}
        nemesis = Nemesis(self, faults, lambda action, has_begun: self.in_turn(note(action, has_begun)))

        async def note(action: Action, has_begun: bool) -> None:
            if action.fault not in self.undone:
                kind, _, what = action.fault.partition(": ")
                self.done[action.fault] += has_begun
                facts = {"kind": kind, "what": what, "whom": [name for _, name in action.hosts()]}
                state = "begins" if has_begun else "ends"
                number = nemesis.actions.index(action)
                self._recorder.fault(kind, {**facts, "number": number, "state": state})

        self._began, chooser = self._loop.time(), Random(f"{seed}/faults")
        names = in_turn(chooser, kinds, without)
        nemesis.draw(chooser, names, pause=PAUSE_SECONDS, length=LONGEST, first=1.0, before=seconds - 0.5)
        while self.now < seconds:
            await asyncio.sleep(min(seconds - self.now, BURY_SECONDS))
            self._bury()
            if self._failures:
                raise self._failures[0]
        nemesis.stop()

    async def heal(self) -> None:
        """Make links, disks, clocks and servers work."""
        await self.in_turn(self._heal())
        self._recorder.fault("heal")

    async def _heal(self) -> None:
        servers = self._servers
        for link in servers.links.values():
            link.heal()
        for name in servers.members:
            servers.untrace(name)
            servers.limit_files(name, None)
            servers.shift_clock(name, 0)
            servers.resume(name)
        await asyncio.sleep(END_SECONDS)
        self._bury()
        servers.failing.clear()
        await servers.bring_up(servers.members)

    def _bury(self) -> None:
        """Note which members have ended by themselves."""
        for name in self._servers.bury():
            self._recorder.fault("ended", name)

    @property
    def now(self) -> float:
        """Seconds since the faults began."""
        return self._loop.time() - self._began

    def call_at(self, at: float, call: Callable[..., object], *arguments: Any) -> None:
        """Call this when `now` is `at`."""
        self._loop.call_at(self._began + at, call, *arguments)

    def in_turn(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Do this after all that was begun before."""

        async def do() -> None:
            async with self._turn:
                await work

        return self._tasks.start(do(), name="fault")

    def leader(self) -> str:
        """The member that leads, or the first."""
        return self._leader() or self.there()[0]

    def there(self) -> list[str]:
        """All members."""
        return list(self._servers.members)

    def living_clients(self) -> list[str]:
        """All clients: another takes the place of each that is killed."""
        return [client_name(slot) for slot in range(self._clients.count)]

    def knows(self, name: str) -> bool:
        """Whether there is a member or client of this name."""
        return name in self.there() or name in self.living_clients()

    # -- processes ---------------------------------------------------------------------------------------------------

    def crash(self, *names: str, power: bool = False) -> None:
        """`kill -9` them. There is no power to cut."""
        self._servers.take_down(name for name in names if name in self._servers.members)
        for slot in self._slots(names):
            self._clients.kill(slot)

    def revive(self, *names: str) -> None:
        """Start those that are down."""
        self.in_turn(self._revive(names))

    async def _revive(self, names: Sequence[str]) -> None:
        await self._servers.bring_up(name for name in names if name in self._servers.members)
        for slot in self._slots(names):
            await self._clients.restart(slot)

    def pause(self, name: str) -> End:
        """SIGSTOP. Returns what undoes it."""
        for slot in self._slots([name]):
            self._clients.pause(slot)
            return lambda: self._clients.resume(slot)
        self._servers.pause(name)
        return lambda: self._servers.resume(name)

    def pause_at_work(self, host: str) -> End:
        """SIGSTOP, as soon as this member does something."""

        async def pause() -> None:
            await self._servers.wait_for_work(host)
            self._servers.pause(host)

        self.in_turn(pause())
        return lambda: self._servers.resume(host)

    def _slots(self, names: Iterable[str]) -> list[int]:
        clients = self.living_clients()
        return [clients.index(name) for name in names if name in clients]

    # -- links -------------------------------------------------------------------------------------------------------

    def lanes(self, some: Iterable[str], others: Iterable[str]) -> Iterator[Lane]:
        """Yield what carries data from some to others: of their own connections, and of those of the others."""
        some = list(some)
        others = list(others)
        yield from ((link, Direction.FORWARD) for link in self._servers.links_between(some, others))
        yield from ((link, Direction.BACKWARD) for link in self._servers.links_between(others, some))

    def partition(self, side: Sequence[str], other: Sequence[str], *, one_way: bool = False) -> End:
        """Let nothing pass from one side to the other and, unless `one_way`, back. Returns what ends that."""
        held = [*self.lanes(side, other), *(() if one_way else self.lanes(other, side))]
        for link, direction in held:
            link.hold(direction)

        def end() -> None:
            for link, direction in held:
                link.release(direction)

        return end

    def isolate(self, name: str) -> End:
        """Cut one off from all others. Returns what ends that."""
        return self.partition([name], [other for other in (*self.there(), *self.living_clients()) if other != name])

    def slow_link(self, source: str, target: str, latency: float, rate: float) -> End:
        """Let all that passes between them take so many seconds longer.

        Args:
            rate: bytes a second; 0 is no limit. Returns what ends that.
        """
        links = [link for link, _ in self.lanes([source], [target])]
        for link in links:
            link.delay = latency
            link.bytes_per_second = rate or None

        def end() -> None:
            for link in links:
                link.delay = 0.0
                link.bytes_per_second = None

        return end

    # -- disks and clocks --------------------------------------------------------------------------------------------

    def slow_disk(self, name: str, seconds: float) -> End:
        """Let each sync take that long. Returns what ends that."""
        return self._trace(name, "slow sync", f"fdatasync:delay_enter={int(seconds * 1e6)}")

    def fail_disk(self, name: str) -> End:
        """Let the next sync fail. Returns what ends that."""
        return self._trace(name, "sync error", "fdatasync:error=EIO:when=1")

    def fill_disk(self, name: str, free: float) -> End:
        """Let no file have more bytes. Returns what ends that."""
        self._servers.limit_files(name, int(free))
        self._servers.expect_end(name)
        return lambda: self.in_turn(self._mend_disk(name))

    def _trace(self, name: str, what: str, injection: str) -> End:
        async def trace() -> None:
            try:
                await self._servers.trace(name, injection)
            except TracingError as error:
                self.undone[f"disk: {what}"] = str(error)

        self._servers.expect_end(name)
        self.in_turn(trace())
        return lambda: self.in_turn(self._mend_disk(name))

    async def _mend_disk(self, name: str) -> None:
        self._servers.untrace(name)
        self._servers.limit_files(name, None)
        await asyncio.sleep(END_SECONDS)
        self._bury()
        self._servers.expect_end(name, is_over=True)
        await self._servers.bring_up([name])

    def skew(self, name: str, *, jump: float) -> None:
        """Let a member's wall clock be off by so many seconds."""
        self._servers.shift_clock(name, round(jump))


# -- the list ----------------------------------------------------------------------------------------------------------


def _draw_leader(chance: Chance[Processes]) -> Arguments:
    return {"host": chance.ground.leader()}


def _draw_leader_and_members(chance: Chance[Processes]) -> Arguments:
    """The leader keeps its clients: what it acknowledges now by itself will be gone."""
    leader = chance.ground.leader()
    return {"side": (leader,), "other": tuple(name for name in chance.ground.there() if name != leader)}


def _spoiling(spoil: Callable[[Link, Direction], object]) -> Fault:
    """The fault that does this once to what one host sends to another."""

    def begin(ground: Processes, source: str, target: str) -> None:
        for lane in ground.lanes([source], [target]):
            spoil(*lane)

    return Fault(draw=draw_link, begin=begin, lasts=False)


KILL = FAULTS["kill"]
PARTITION = FAULTS["partition"]

KINDS: Final[Mapping[str, Mapping[str, Fault]]] = {
    "kill": {
        "one": replace(KILL, draw=lambda chance: {"members": (chance.member(),)}),
        "leader": replace(KILL, draw=lambda chance: {"members": (chance.ground.leader(),)}),
        "all": replace(KILL, draw=lambda chance: {"members": tuple(chance.ground.there())}),
    },
    "pause": {
        "one": FAULTS["pause"],
        "leader at work": Fault(draw=_draw_leader, begin=Processes.pause_at_work, shortest=LONG),
    },
    "partition": {
        "leader": replace(FAULTS["isolate"], draw=_draw_leader),
        "leader with clients": replace(PARTITION, draw=_draw_leader_and_members),
        "halves": PARTITION,
        "one way": FAULTS["one-way-partition"],
        "bridge": FAULTS["bridge"],
    },
    "network": {
        "slow": FAULTS["slow-link"],
        "stall": Fault(
            draw=draw_link, begin=lambda ground, source, target: ground.partition([source], [target], one_way=True)
        ),
        "cut": _spoiling(Link.cut),
        "drop": _spoiling(lambda link, _: link.drop()),
        "forget": _spoiling(lambda link, _: link.forget()),
        "corrupt": _spoiling(Link.corrupt),
    },
    "disk": {"full": FAULTS["fill-disk"], "sync error": FAULTS["fail-disk"], "slow sync": FAULTS["slow-disk"]},
    "clock": {"jump": FAULTS["jump-clock"]},
    "client": {
        "kill": replace(KILL, draw=lambda chance: {"members": (chance.client(),)}),
        "pause": FAULTS["pause-client"],
    },
}
"""Every kind of fault, and what it is."""


def impossible(kinds: Sequence[str], why_no_clock: str | None = None) -> dict[str, str]:
    """Return which of these kinds of faults, or what of them, cannot be done on this machine, and why.

    Args:
        why_no_clock: why wall clocks cannot be shifted, if they cannot.
    """
    found = {}
    if "clock" in kinds and why_no_clock is not None:
        found["clock"] = why_no_clock
    if "disk" in kinds:
        if not hasattr(resource, "prlimit"):
            found["disk: full"] = "this system has no prlimit, which makes files unable to grow"
        no_strace = why_no_strace()
        if no_strace is not None:
            found["disk: sync error"] = found["disk: slow sync"] = no_strace
        if "disk: full" in found and no_strace is not None:
            found["disk"] = "nothing of it is possible here"
    return found


def in_turn(chooser: Random, kinds: Iterable[str], without: Iterable[str] = ()) -> Iterator[str]:
    """Yield "KIND: WHAT", again and again: each of these kinds before any comes again, and so everything of a kind.

    Args:
        without: what `impossible` found.
    """
    possible = [kind for kind in kinds if kind not in without]
    left: dict[str, list[str]] = {kind: [] for kind in possible}
    while possible:
        for kind in chooser.sample(possible, len(possible)):
            if not left[kind]:
                names = [name for what in KINDS[kind] if (name := f"{kind}: {what}") not in without]
                left[kind] = chooser.sample(names, len(names))
            yield left[kind].pop()
