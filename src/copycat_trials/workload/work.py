"""One kind of work: what every client does with one resource, and the judge of what came of it.

A judge knows nothing but the history, so it does not matter where that was written: in memory by a simulation, or by
many processes in files of their own. What the judges of all kinds of work have in common stands below `Work`.
"""

import asyncio
import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import lru_cache
from itertools import islice
from random import Random
from typing import Any, ClassVar, Final, Protocol, TypeVar

from copycat.errors import CopycatError, NotYetSupportedError, Outcome
from copycat.handle import Copycat
from copycat.resource import ConsistencyLevel
from copycat.testing.delivery import Hearing
from copycat.testing.history import INVOKE, NEMESIS, OK, Event, History
from copycat.testing.linearizability import Conclusion, Model, check
from copycat.testing.recorder import Recorder

R = TypeVar("R")


class Chances(Protocol):
    """Random generators by name, each independent of the others."""

    @property
    def seed(self) -> int:
        """The number that all of them are made from."""

    def __getitem__(self, name: str) -> Random:
        """The generator of this name: the same object at every call."""


class ClientGround(Protocol):
    """The ground on which clients work: what a kind of work may ask of its surroundings, and nothing else.

    It is a simulated cluster, a simulated host whose processes share a directory, or a real process and its servers.
    """

    @property
    def streams(self) -> Chances:
        """All that is left to chance."""

    @property
    def problems(self) -> list[str]:
        """The problems so far: what went wrong that must not."""

    @property
    def rush(self) -> asyncio.Event:
        """Set for a moment: all that wait for it make many calls at once."""

    @property
    def now(self) -> float:
        """Seconds, by a clock that is right, and the same for all clients."""

    async def client(self, name: str, **options: Any) -> Copycat:
        """Begin a client, which is open."""

    def run_on(self, name: str, work: Coroutine[Any, Any, R]) -> "asyncio.Task[R]":
        """Begin a task in the process of this client, so that it stops, and ends, with it."""

    def is_dead(self, name: str) -> bool:
        """Whether the process of this client has ended."""


CALL_SECONDS = 20.0
STAY_SECONDS = 0.5
JUDGE = "judge"  # the client that looks at what there is in the end
EXACT = (ConsistencyLevel.LINEARIZABLE, ConsistencyLevel.LINEARIZABLE_LEASE)
"""Reads of these levels have one moment, as long as clocks drift no more than leases allow for; here they never do."""
RETRY_SECONDS = 0.5
REST_SECONDS = 5.0  # each client notices within this that all is over


@dataclass(slots=True)
class Counts:
    """Operations, by what their clients know of them."""

    invoked: int = 0
    ok: int = 0
    fail: int = 0
    unknown: int = 0


class Site:
    """The place where all work is done, and written down.

    Args:
        pace: seconds for each call, on average.
        stay: seconds, at most, between two uses of what one holds.
        era: seconds after which clients turn to new keys and resources, so that each has a history that can be checked;
            0: they never do.
    """

    def __init__(
        self, ground: ClientGround, recorder: Recorder, *, pace: float, stay: float = STAY_SECONDS, era: float = 0.0
    ) -> None:
        self.ground = ground
        self.recorder = recorder
        self.counts = Counts()
        self.pace = pace
        self.stay = stay
        self.is_over = False  # no client shall begin anything more
        self._era = era

    @property
    def era(self) -> int:
        """The number of the present era."""
        return int(self.ground.now / self._era) if self._era else 0


NOTES: Final = "/notes"
"""Ends the path under which clients note what they see of a resource: no operations, so no model need know them."""

BREACH: Final = "breach"  # the note of a client that saw one itself


class Work:
    """Subclass, with `use` and `judge`. One object for all clients of a process, which records what they did.

    Attributes:
        path: of the resource.
    """

    path: ClassVar[str]

    def __init__(self, site: Site) -> None:
        self.site = site
        self.ground = site.ground
        self.recorder = site.recorder
        self.is_there = False  # what `create_later` is to make
        self.hearings: dict[str, Hearing] = {}  # by client, in its newest session
        self._notes = site.recorder.caller(f"{self.path}{NOTES}")

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        """Do all that the client of this name does, until the site `is_over`."""
        raise NotImplementedError

    async def say_last(self, client: Copycat) -> None:
        """Say what all who listen wait for, once no client calls anything more."""

    async def conclude(self, client: Copycat) -> None:
        """Look at what there is in the end, as a client that knows nothing."""

    def is_settled(self) -> bool:
        """Whether everything that is still to arrive has."""
        return True

    @classmethod
    def judge(cls, history: History) -> Iterator["Check"]:
        """The checks of this kind of work. What they know is in the history."""
        raise NotImplementedError

    # -- for those who work --------------------------------------------------------------------------------------------

    def note(self, f: str, value: Any, *, key: Any = None) -> None:
        """Write down something that a client saw: see `notes`."""
        self._notes.invoke(f, key=key)
        self._notes.ok(value)

    def report(self, breach: str) -> None:
        """Write down a breach that a client saw itself, in words after the number of the invariant."""
        self.note(BREACH, breach)

    def bury(self) -> None:
        """Write down that clients which are dead hear nothing more."""
        for name, hearing in self.hearings.items():
            if self.ground.is_dead(name):
                hearing.close()

    def paths(self, path: str) -> list[str]:
        """The paths of a resource that there is anew in each era, up to now."""
        return [f"{path}-{era}" if era else path for era in range(self.site.era + 1)]

    def each_era(self, client: Copycat, path: str, kind: Any) -> Callable[[], Awaitable[Any]]:
        """A function that gives the resource of the present era."""
        current = ""
        found = None

        async def handle() -> Any:
            nonlocal current, found
            newest = self.paths(path)[-1]
            if current != newest:
                current, found = newest, await self.create(client, newest, kind)
            return found

        return handle

    async def create(self, client: Copycat, path: str, kind: Any) -> Any:
        """Create the resource, however long it takes."""
        return await self.insist(lambda: client.create(path, kind))

    async def create_later(self, client: Copycat, path: str, kind: Any) -> Any:
        """Create a resource of a type that the first release does not have; None if some member never knew it."""
        while not self.site.is_over:
            try:
                found = await client.create(path, kind)
            except CopycatError:
                await asyncio.sleep(RETRY_SECONDS)
            else:
                self.is_there = True
                return found
        return None

    async def insist(self, call: Callable[[], Awaitable[R]]) -> R:
        """Call until it is answered."""
        while True:
            try:
                return await call()
            except CopycatError:
                await asyncio.sleep(RETRY_SECONDS)

    async def repeat(
        self,
        chooser: Random,
        act: Callable[[int], Awaitable[object]],
        *,
        bursts: Sequence[int] = (1,),
        share: float = 1.0,
    ) -> None:
        """Act again and again, whatever becomes of it; `act` gets how many calls to make in one turn, one of
        `bursts`. As many are followed by as long a pause: in the end the pace alone says how much was done.

        Args:
            share: of all calls that are made here, where others make the rest.
        """
        while not self.site.is_over:
            calls = chooser.choice(bursts)
            try:
                await act(calls)
            except CopycatError:
                pass  # what it means for the operation was recorded
            await self.rest(chooser.expovariate(share / (self.site.pace * calls)))

    async def rest(self, seconds: float) -> None:
        """Do nothing for so long, or until all is over."""
        while seconds > 0 and not self.site.is_over:
            await asyncio.sleep(min(seconds, REST_SECONDS))
            seconds -= REST_SECONDS

    async def together(self, calls: Iterable[Callable[[], Awaitable[object]]]) -> None:
        """Make these calls in one turn, and wait for all. Raises what the first that failed raised."""
        outcomes = await asyncio.gather(*(call() for call in calls), return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, BaseException):
                raise outcome

    async def counted(self, call: Callable[[], Awaitable[R]]) -> R:
        """Make this call, and count what became of it."""
        counts = self.site.counts
        counts.invoked += 1
        try:
            result = await call()
        except NotYetSupportedError:
            counts.invoked -= 1  # members of an earlier release cannot do it: that says nothing of how the cluster is
            raise
        except CopycatError as error:
            if error.outcome is Outcome.UNKNOWN:
                counts.unknown += 1
            else:
                counts.fail += 1
            raise
        counts.ok += 1
        return result


# -- judges ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """The verdict on one promise.

    Attributes:
        checked: how much there was to look at, in `parts`.
        breaches: in words, after the number of the invariant; empty: none was found.
        undecided: parts of the history for which the time did not suffice.
    """

    name: str
    checked: int
    parts: int = 1
    breaches: tuple[str, ...] = ()
    undecided: int = 0

    @property
    def is_kept(self) -> bool:
        """Whether there was something to look at, and no breach."""
        return not self.breaches and self.checked > 0

    def as_dict(self) -> dict[str, Any]:
        """The same as plain values."""
        return {"ok": self.is_kept, **asdict(self)}


SHOWN_MAX: Final = 10  # breaches of one kind


def checked(name: str, count: int, breaches: Iterable[str], *, parts: int = 1) -> Check:
    """The check with the first of these breaches."""
    return Check(name=name, checked=count, parts=parts, breaches=tuple(islice(breaches, SHOWN_MAX)))


_OF_AN_ERA: Final = re.compile(r"-\d+(?=/|$)")


@lru_cache(maxsize=1024)  # asked for each event
def kind_of(resource: str) -> str:
    """The path without its era: `value` of `value-3`."""
    return _OF_AN_ERA.sub("", resource)


def of_kind(history: History, path: str) -> History:
    """The part of a history that is about the resource at this path, in every era."""
    return replace(history, events=tuple(each for each in history.events if kind_of(each.resource) == path))


STEPS_MAX = 5_000_000  # for each part: some seconds


def linearizable(history: History, path: str, model: Model[Any], rule: str) -> Check:
    """The check that all calls to a resource fit one order of single moments.

    Args:
        rule: the number of the invariant.
    """
    verdict = check(of_kind(history, path), model, steps_max=STEPS_MAX)
    is_kept = verdict.conclusion is Conclusion.LINEARIZABLE
    found = () if is_kept else (f"{rule}: {part}" for part in verdict.explanation.split("\n\n"))
    return replace(
        checked(f"{path}: linearizable", verdict.operations, found, parts=verdict.parts),
        undecided=len(verdict.undecided),
    )


def notes(history: History, path: str, f: str) -> Iterator[Event]:
    """The notes of this name that clients have taken about the resource at this path."""
    place = f"{path}{NOTES}"
    return (each for each in history.events if each.f == f and each.type == OK and kind_of(each.resource) == place)


def breaches_seen(history: History, path: str) -> Iterator[str]:
    """The breaches that clients saw themselves."""
    return (each.value for each in notes(history, path, BREACH))


def is_of_clients(event: Event) -> bool:
    """Whether this is of an operation, and neither a fault nor a note."""
    return event.process != NEMESIS and not event.resource.endswith(NOTES)


# -- who holds what ----------------------------------------------------------------------------------------------------

GRANT = "grant"
USE = "use"


class Held(Protocol):
    """A hold that shows whether it is held still."""

    @property
    def token(self) -> int:
        """Grows from each grant to the next."""

    @property
    def lost(self) -> bool:
        """Whether another may hold it now."""


class HoldingNotes:
    """The notes of who holds a resource, in which `thing` says which part of it is held, if it has parts.

    A client notes a `grant` when it learns of it, and a `use` whenever it has made sure that it still holds. Learning
    may take a while, so a grant alone says nothing of the moment. A client that is sure at two moments has held all the
    time between.
    """

    def __init__(self, recorder: Recorder, path: str) -> None:
        self._caller = recorder.caller(f"{path}{NOTES}")
        self.latest: tuple[int, str] = (0, "")  # the highest token, and who has or had it

    def grant(self, who: str, token: int, *, thing: Hashable = None) -> None:
        """Note that a client has learned that it holds."""
        self._caller.invoke(GRANT, key=thing)
        self._caller.ok([who, token])
        self.latest = max(self.latest, (token, who))

    def use(self, who: str, held: Held, *, thing: Hashable = None, share: int = 1, limit: int = 1) -> bool:
        """Make sure that a client holds so many of `limit`, and note that. The result is whether it does."""
        self._caller.invoke(USE, key=thing, value=[who, held.token, share, limit])
        if held.lost:
            self._caller.fail("it was lost")
            return False
        self._caller.ok()
        return True


@dataclass(slots=True)
class _Thing:
    """A thing that is held, as its holders have noted it so far. Moments are places in the history."""

    owners: dict[int, str] = field(default_factory=dict)  # by token
    latest: dict[str, int] = field(default_factory=dict)  # of each client, the token
    highest: int = 0
    spans: dict[int, list[int]] = field(default_factory=dict)  # by token: the first and the last sure moment
    shares: dict[int, tuple[str, int, int]] = field(default_factory=dict)  # by token: whose, how many, of how many


def judge_holders(history: History, path: str, rule: str, *, is_shared: bool = False) -> Check:
    """The check that no client holds what another was granted since;

    A lock has one holder, and a semaphore no more than it has permits.

    Source: reliability §1 (21, 22).

    Args:
        is_shared: that no more is held than there is.
    """
    things: dict[Hashable, _Thing] = defaultdict(_Thing)
    breaches = [*breaches_seen(history, path)]
    uses = 0
    sure: dict[int | str, tuple[Event, int, int]] = {}  # by process: a use that began, when, and the highest token then
    for moment, event in enumerate(history.events):
        if event.f not in (GRANT, USE) or event.resource != f"{path}{NOTES}":
            continue
        thing = things[event.key]
        if event.f == GRANT and event.type == OK:
            breaches += (f"{rule}: {_name(path, event.key)}: {breach}" for breach in _grant(thing, *event.value))
        elif event.f == USE and event.type == INVOKE:
            sure[event.process] = event, moment, thing.highest
        elif event.f == USE and event.type == OK:
            uses += 1
            begun, since, highest = sure[event.process]
            who, token, share, limit = begun.value
            if token < highest and not is_shared:
                breaches.append(
                    f"{rule}: {_name(path, event.key)}: {who} holds by token {token} while another has {highest}"
                )
            thing.spans.setdefault(token, [since, since])[1] = since
            thing.shares[token] = who, share, limit
    if is_shared:
        for key, thing in things.items():
            breaches += (f"{rule}: {_name(path, key)}: {breach}" for breach in _shares(thing))
    name = f"{path}: no more held than there is" if is_shared else f"{path}: one holder"
    return checked(name, uses, breaches, parts=len(things))


def _grant(thing: _Thing, who: str, token: int) -> Iterator[str]:
    if token in thing.owners:
        yield f"{who} was granted token {token}, as {thing.owners[token]} was before"
    elif token < thing.latest.get(who, 0):
        yield f"{who} was granted token {token} after {thing.latest[who]}"
    thing.owners[token], thing.latest[who] = who, token
    thing.highest = max(thing.highest, token)


def _shares(thing: _Thing) -> Iterator[str]:
    """Yield what was held together, at each moment at which a client began to hold."""
    held: dict[int, int] = {}  # by token: until when
    for token, (begins, ends) in sorted(thing.spans.items(), key=lambda each: each[1]):
        held = {other: until for other, until in held.items() if until > begins} | {token: ends}
        who, _, limit = thing.shares[token]
        shares = [thing.shares[other][1] for other in held]
        if sum(shares) > limit:
            yield f"{who} holds by token {token} while {shares} of {limit} are held"


def _name(path: str, thing: Hashable) -> str:
    return path if thing is None else str(thing)
