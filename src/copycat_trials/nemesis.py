"""The nemesis, which injects faults into a cluster, and the types that define a fault.

Drawing a fault's random arguments is separate from injecting it. A drawn fault is an `Action`, which consists of names,
numbers and times, so it can be saved, replayed or omitted. Drawing must not change the cluster, and injecting must not
use randomness. Injecting must work in any state of the cluster, even if members are already down, have restarted, or
have left.

The faults themselves are defined in the `faults` module.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from inspect import signature
from random import Random
from typing import Any, Generic, Protocol, TypeVar, TypeVarTuple

Ts = TypeVarTuple("Ts")

DECIMAL_PLACES = 3  # drawn numbers are rounded, to keep scripts readable
DELAY_SECONDS_MIN = 10**-DECIMAL_PLACES  # keeps a rounded time from falling in the past
FAULT_SECONDS_MIN = 0.05
FAULT_SEQUENCE_INTERVAL_SECONDS = 0.5

ArgumentValue = str | float | tuple[str, ...]
"""The value of a fault's argument: a host name, a number, or a tuple of host names."""
Arguments = Mapping[str, ArgumentValue]
EndFaultCallback = Callable[[], object]


class FaultTarget(Protocol):
    """A cluster into which faults can be injected: simulated, real processes, or processes that share a directory.

    Some faults need further methods, which must have the same names as in SimulatedCluster.
    """

    @property
    def now(self) -> float:
        """The time since the run started, in seconds."""

    def call_at(self, at: float, call: Callable[[*Ts], object], *arguments: *Ts) -> object:
        """Schedule `call` for the time `at`, in seconds since the run started."""

    def leader(self) -> str:
        """Return the name of the leader, or a best guess if the leader is unknown."""

    def there(self) -> list[str]:
        """Return the names of the members that have been started and have not left the cluster."""

    def living_clients(self) -> list[str]:
        """Return the names of the clients that are still alive."""

    def knows(self, name: str) -> bool:
        """Return whether a member or client with this name has ever been started."""

    def crash(self, *names: str, power: bool = False) -> None:
        """Kill the named members or clients. With `power`, simulate a power failure of their machines."""

    def revive(self, *names: str) -> None:
        """Restart the named members if they are down, unless they are permanently out of service."""

    def pause(self, name: str) -> EndFaultCallback:
        """Pause the named process, and return a function that resumes it."""


G_co = TypeVar("G_co", bound=FaultTarget, covariant=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class Action:
    """One scheduled fault with concrete arguments. Times are in seconds since the run started.

    Attributes:
        at: When the fault starts.
        fault: The name of the fault.
        until: When the fault is undone. None means that it ends by itself, or never.
    """

    at: float
    fault: str
    arguments: Arguments
    until: float | None = None

    def hosts(self) -> Iterator[tuple[str, str]]:
        """Yield (argument name, host name) for each member and client in the action's arguments."""
        for key, value in self.arguments.items():
            if key != "kind" and not isinstance(value, float | int):
                yield from ((key, name) for name in ((value,) if isinstance(value, str) else value))


class FaultArgumentPicker(Generic[G_co]):
    """Picks random members, clients and durations for a fault's arguments, based on the cluster's current state.

    Args:
        duration_max: The maximum duration of a fault, in seconds.
    """

    def __init__(self, cluster: G_co, rng: Random, duration_max: float) -> None:
        self.cluster = cluster
        self.rng = rng
        self.duration_max = duration_max

    def member(self) -> str:
        """Pick a random member, with a bias towards the leader."""
        return self.cluster.leader() if self.rng.random() < 0.4 else self.rng.choice(self.cluster.there())

    def members(self) -> tuple[str, ...]:
        """Pick one random member, or occasionally two or all members."""
        names = self.cluster.there()
        count = self.rng.choice((1, 1, 1, 1, 2, len(names)))
        return (self.member(),) if count == 1 else tuple(self.rng.sample(names, min(count, len(names))))

    def client(self, *, alive_min: int = 1) -> str | None:
        """Pick a random live client, or return None if fewer than `alive_min` clients are alive."""
        alive = self.cluster.living_clients()
        return self.rng.choice(alive) if len(alive) >= alive_min else None

    def hosts(self) -> list[str]:
        """Return the names of all members and live clients, in random order."""
        names = [*self.cluster.there(), *self.cluster.living_clients()]
        self.rng.shuffle(names)
        return names

    def seconds(self, low: float, high: float) -> float:
        """Pick a rounded random number between `low` and `high`, usually a duration."""
        return round(self.rng.uniform(low, high), DECIMAL_PLACES)


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """A type of fault, defined by how its arguments are drawn and how it is injected.

    Attributes:
        draw: Returns random arguments for `begin`, or None if the fault is not possible now.
        begin: Called as `begin(cluster, **arguments)` to inject the fault. It may return a function that ends the
            fault.
        has_duration: Whether the nemesis ends the fault after a random time.
        duration_min: The minimum of that time, in seconds.
        destroys_disk: Whether the fault permanently destroys the disk of its `member` argument.
        may_add_member: Whether its `member` argument may name a new member.
    """

    draw: Callable[[FaultArgumentPicker[Any]], Arguments | None]
    begin: Callable[..., EndFaultCallback | None]
    has_duration: bool = True
    duration_min: float = FAULT_SECONDS_MIN
    destroys_disk: bool = False
    may_add_member: bool = False

    @property
    def argument_names(self) -> tuple[str, ...]:
        """The names of the fault's arguments, as used in scripts."""
        return tuple(signature(self.begin).parameters)[1:]


# -- the nemesis -------------------------------------------------------------------------------------------------------


def random_fault_names(rng: Random, kinds: Sequence[str]) -> Iterator[str]:
    """Yield random elements of `kinds` forever, or nothing if `kinds` is empty."""
    while kinds:
        yield rng.choice(kinds)


class Nemesis:
    """Injects random or scripted faults into a cluster until `stop` is called.

    `stop` does not end the active faults, so the caller must then heal the cluster. Passing the recorded `actions` of a
    random run to `replay` reproduces that run exactly.

    Args:
        faults: The available faults, by name.
        on_change: Called as `on_change(action, has_begun)` when a fault starts or ends.

    Attributes:
        actions: The faults that have been injected so far, in order.
    """

    def __init__(
        self,
        cluster: FaultTarget,
        faults: Mapping[str, Fault],
        on_change: Callable[[Action, bool], object] = lambda _action, _has_begun: None,
    ) -> None:
        self.cluster = cluster
        self.actions: list[Action] = []
        self._faults = faults
        self._on_change = on_change
        self._is_stopped = False

    def start_random(
        self,
        rng: Random,
        kinds: Iterator[str],
        *,
        pause: float,
        length: float,
        first: float = math.inf,
        before: float = math.inf,
        times: float = math.inf,
    ) -> None:
        """Start injecting the faults that `kinds` names, in that order and at random times. Faults may overlap.

        Args:
            pause: The mean interval between the starts of two faults, in seconds.
            length: The maximum duration of a fault, in seconds.
            first: The maximum delay before the first fault, in seconds.
            before: The time from which no further fault starts.
            times: The maximum number of faults.
        """
        cluster, picker = self.cluster, FaultArgumentPicker(self.cluster, rng, length)

        def schedule_next(left: float, longest: float = math.inf) -> None:
            if left > 0 and (name := next(kinds, None)) is not None:
                at = round(cluster.now + DELAY_SECONDS_MIN + min(rng.expovariate(1 / pause), longest), DECIMAL_PLACES)
                cluster.call_at(at, inject, name, left)

        def inject(name: str, left: float) -> None:
            if not self._is_stopped and cluster.now < before:
                schedule_next(left - self.try_inject(picker, name))

        schedule_next(times, first)

    def start_in_order(self, rng: Random, kinds: Sequence[str], *, at: float, length: float) -> None:
        """Start injecting one fault of each type in `kinds`, in order, from the time `at` on.

        If a fault is not possible, for example because members have left, a voter is added and the fault is retried.
        """
        picker, left = FaultArgumentPicker(self.cluster, rng, length), list(kinds)

        def inject_next() -> None:
            if not self._is_stopped and left:
                if self.try_inject(picker, left[0]):
                    del left[0]
                else:
                    self.try_inject(picker, "reinforce")
                self.cluster.call_at(
                    round(self.cluster.now + FAULT_SEQUENCE_INTERVAL_SECONDS, DECIMAL_PLACES), inject_next
                )

        self.cluster.call_at(round(at, DECIMAL_PLACES), inject_next)

    def try_inject(self, picker: FaultArgumentPicker[FaultTarget], name: str) -> bool:
        """Draw and inject the named fault, and return whether that was possible in the cluster's current state."""
        now = self.cluster.now
        fault = self._faults[name]
        arguments = fault.draw(picker) if self.cluster.there() else None
        if arguments is None:
            return False
        until = (
            round(now + picker.seconds(fault.duration_min, picker.duration_max), DECIMAL_PLACES)
            if fault.has_duration
            else None
        )
        self._inject(Action(at=now, fault=name, arguments=arguments, until=until))
        return True

    def replay(self, actions: Sequence[Action]) -> None:
        """Start injecting `actions` at their scheduled times. Overdue actions run immediately."""
        ordered = iter(sorted(actions, key=lambda action: action.at))

        def schedule_next() -> None:
            if (action := next(ordered, None)) is not None:
                self.cluster.call_at(action.at, inject, action)

        def inject(action: Action) -> None:
            if not self._is_stopped:
                self._inject(action)
                schedule_next()

        schedule_next()

    def stop(self) -> None:
        """Stop starting and ending faults. The caller is expected to heal the cluster."""
        self._is_stopped = True

    def _inject(self, action: Action) -> None:
        self.actions.append(action)
        fault = self._faults[action.fault]
        # A replayed action may name a member that joined in the original run, but not in this run.
        if not fault.may_add_member and not all(
            self.cluster.knows(name) for key, name in action.hosts() if key in TARGET_HOST_ARGUMENT_NAMES
        ):
            return
        end = fault.begin(self.cluster, **action.arguments)
        self._on_change(action, True)
        if end is None or action.until is None:
            self._on_change(action, False)
        else:
            self.cluster.call_at(action.until, self._end_fault, action, end)

    def _end_fault(self, action: Action, end: EndFaultCallback) -> None:
        if not self._is_stopped:
            end()
            self._on_change(action, False)


TARGET_HOST_ARGUMENT_NAMES = ("member", "members", "host", "client")
"""The names of the fault arguments that identify the affected hosts. The sides of a partition are not included."""
