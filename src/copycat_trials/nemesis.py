"""The nemesis, which brings faults about on whatever ground, and what a fault is: how it is drawn, and what it does.

Drawing and doing are separate. A drawn fault is an `Action`: names, numbers and times, which can be written down,
repeated, and left out. So drawing changes nothing, and doing draws nothing. It must work in any state of the ground,
also if members are already down, or up again, or have left.

`faults` has the list.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from inspect import signature
from random import Random
from typing import Any, Generic, Protocol, TypeVar

DIGITS = 3  # of what is drawn: a script is read by people
SOONEST = 10**-DIGITS  # or what is rounded would lie in the past
SHORTEST_SECONDS = 0.05
AGAIN_SECONDS = 0.5

Value = str | float | tuple[str, ...]
"""Of an argument: a host, a number, or some hosts."""
Arguments = Mapping[str, Value]
End = Callable[[], object]


class Ground(Protocol):
    """The ground on which faults happen: a simulated cluster, real processes, or processes that share a directory.

    Some faults ask for more, by the names that it has in a SimulatedCluster.
    """

    @property
    def now(self) -> float:
        """Seconds since the beginning."""

    def call_at(self, at: float, call: Callable[..., object], *arguments: Any) -> object:
        """Call this when `now` is `at`."""

    def leader(self) -> str:
        """The member that leads, or one that might."""

    def there(self) -> list[str]:
        """The members that have come and not left."""

    def living_clients(self) -> list[str]:
        """The clients that have not ended."""

    def knows(self, name: str) -> bool:
        """Whether a member or client of this name has ever come."""

    def crash(self, *names: str, power: bool = False) -> None:
        """Kill these members or clients, or with `power` stop their machines."""

    def revive(self, *names: str) -> None:
        """Start those of them that are down, and still of use."""

    def pause(self, name: str) -> End:
        """Let this process stand still. Returns what ends that."""


G_co = TypeVar("G_co", bound=Ground, covariant=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class Action:
    """The fault of this name begins `at`, with these arguments, and ends at `until`; None: by itself, or never.

    Times in seconds since the beginning.
    """

    at: float
    fault: str
    arguments: Arguments
    until: float | None = None

    def hosts(self) -> Iterator[tuple[str, str]]:
        """Yield the members and clients that it names, each after the name of its argument."""
        for key, value in self.arguments.items():
            if key != "kind" and not isinstance(value, float | int):
                yield from ((key, name) for name in ((value,) if isinstance(value, str) else value))


class Chance(Generic[G_co]):
    """The chance that the arguments of a fault are drawn from: luck, and the ground as it is.

    Args:
        length: of a fault, at most.
    """

    def __init__(self, ground: G_co, chooser: Random, length: float) -> None:
        self.ground = ground
        self.chooser = chooser
        self.length = length

    def member(self) -> str:
        """One of the members, the leader rather than another."""
        return self.ground.leader() if self.chooser.random() < 0.4 else self.chooser.choice(self.ground.there())

    def members(self) -> tuple[str, ...]:
        """One member, mostly; else several, or all."""
        names = self.ground.there()
        count = self.chooser.choice((1, 1, 1, 1, 2, len(names)))
        return (self.member(),) if count == 1 else tuple(self.chooser.sample(names, min(count, len(names))))

    def client(self, *, of: int = 1) -> str | None:
        """A client that lives, if at least so many do."""
        alive = self.ground.living_clients()
        return self.chooser.choice(alive) if len(alive) >= of else None

    def hosts(self) -> list[str]:
        """All, in any order."""
        names = [*self.ground.there(), *self.ground.living_clients()]
        self.chooser.shuffle(names)
        return names

    def seconds(self, low: float, high: float) -> float:
        """Or any other number between them."""
        return round(self.chooser.uniform(low, high), DIGITS)


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """A kind of fault.

    Attributes:
        draw: arguments for `begin`, or None when it cannot be now. begin(ground, **arguments): do it, and return what
            ends it.
        lasts: whether it has an end, no sooner than after `shortest` seconds.
        loses_disk: that of its `member`, for good.
        brings: its `member` may be one more.
    """

    draw: Callable[[Chance[Any]], Mapping[str, Any] | None]
    begin: Callable[..., End | None]
    lasts: bool = True
    shortest: float = SHORTEST_SECONDS
    loses_disk: bool = False
    brings: bool = False

    @property
    def takes(self) -> tuple[str, ...]:
        """The names of its arguments."""
        return tuple(signature(self.begin).parameters)[1:]


# -- the nemesis -------------------------------------------------------------------------------------------------------


def at_random(chooser: Random, kinds: Sequence[str]) -> Iterator[str]:
    """Yield any of these, again and again; without any, nothing."""
    while kinds:
        yield chooser.choice(kinds)


class Nemesis:
    """Brings faults about, from `draw` or `follow` until `stop`. Each ends then at the latest, when all is healed.

    The same calls at the same times carry out both. So repeating the drawn `actions` leaves the same trace.

    Args:
        faults: those that there are, by name. on_change(action, has_begun): one begins or ends. `actions`: what it has
            done, in order.
    """

    def __init__(
        self,
        ground: Ground,
        faults: Mapping[str, Fault],
        on_change: Callable[[Action, bool], object] = lambda _action, _has_begun: None,
    ) -> None:
        self.ground = ground
        self.actions: list[Action] = []
        self._faults = faults
        self._on_change = on_change
        self._is_over = False

    def draw(
        self,
        chooser: Random,
        kinds: Iterator[str],
        *,
        pause: float,
        length: float,
        first: float = math.inf,
        before: float = math.inf,
        times: float = math.inf,
    ) -> None:
        """Begin: a fault of each of these kinds, one after another, some at a time.

        Args:
            pause: seconds between the beginnings of two, on average.
            length: the most that one lasts.
            first: seconds until the first one begins, at most.
            before: none begins at this time or later.
            times: how many begin, at most.
        """
        ground, chance = self.ground, Chance(self.ground, chooser, length)

        def wait(left: float, longest: float = math.inf) -> None:
            if left > 0 and (name := next(kinds, None)) is not None:
                at = round(ground.now + SOONEST + min(chooser.expovariate(1 / pause), longest), DIGITS)
                ground.call_at(at, act, name, left)

        def act(name: str, left: float) -> None:
            if not self._is_over and ground.now < before:
                wait(left - self._try(chance, name))

        wait(times, first)

    def draw_in_order(self, chooser: Random, kinds: Sequence[str], *, at: float, length: float) -> None:
        """Begin: a fault of each of these kinds, in this order, from that time on, each as soon as it can be: some
        need members that have left meanwhile, and then others come."""
        chance, left = Chance(self.ground, chooser, length), list(kinds)

        def act() -> None:
            if not self._is_over and left:
                if self._try(chance, left[0]):
                    del left[0]
                else:
                    self._try(chance, "reinforce")
                self.ground.call_at(round(self.ground.now + AGAIN_SECONDS, DIGITS), act)

        self.ground.call_at(round(at, DIGITS), act)

    def _try(self, chance: Chance[Any], name: str) -> bool:
        """Begin a fault of this kind, if there can be one now."""
        now = self.ground.now
        fault = self._faults[name]
        arguments = fault.draw(chance) if self.ground.there() else None
        if arguments is None:
            return False
        until = round(now + chance.seconds(fault.shortest, chance.length), DIGITS) if fault.lasts else None
        self._do(Action(at=now, fault=name, arguments=arguments, until=until))
        return True

    def follow(self, actions: Sequence[Action]) -> None:
        """Begin: these, in the order of their times. What is late already is done at once."""
        ordered = iter(sorted(actions, key=lambda action: action.at))

        def wait() -> None:
            if (action := next(ordered, None)) is not None:
                self.ground.call_at(action.at, act, action)

        def act(action: Action) -> None:
            if not self._is_over:
                self._do(action)
                wait()

        wait()

    def stop(self) -> None:
        """Begin nothing more, and end nothing more by itself: all will be healed."""
        self._is_over = True

    def _do(self, action: Action) -> None:
        self.actions.append(action)
        fault = self._faults[action.fault]
        # In a cluster that an action was not drawn for, a member that joined there may never have come.
        if not fault.brings and not all(self.ground.knows(name) for key, name in action.hosts() if key in ONE_BY_ONE):
            return
        end = fault.begin(self.ground, **action.arguments)
        self._on_change(action, True)
        if end is None or action.until is None:
            self._on_change(action, False)
        else:
            self.ground.call_at(action.until, self._end, action, end)

    def _end(self, action: Action, end: End) -> None:
        if not self._is_over:
            end()
            self._on_change(action, False)


ONE_BY_ONE = ("member", "members", "host", "client")
"""Arguments that name whom a fault hits, and not on which side they are."""
